//! Brokers come back with empty data directories and unchanged settings.

use std::fs;
use std::path::PathBuf;

use corelog::{Client, Position, Record};
use corelog_controller::admission::FOUNDING_DELAY;

use super::running::Process;
use super::write_config;
use crate::support::{PATIENCE, eventually, real_directory, reserve_address};

fn send(client: &Client, value: &str) {
    client.producer().send(&Record::to("orders").value(value)).unwrap().wait().unwrap();
}

#[test]
fn members_that_have_all_lost_their_data_form_no_second_cluster() {
    let Some(directory) = real_directory() else { return };
    let addresses = [(); 2].map(|()| reserve_address());
    let configs = [1, 2].map(|number| {
        let folder = directory.path().join(number.to_string());
        fs::create_dir(&folder).unwrap();
        let lines = format!(
            "listen = '{}'\n[cluster]\nid = '{}'\nbroker = {number}\nbrokers = ['1@{}', '2@{}']",
            addresses[number - 1],
            "c0".repeat(16),
            addresses[0],
            addresses[1]
        );
        write_config(&folder, &lines)
    });
    let start = |config: &PathBuf| Process::start(config, |it| it);
    let move_data = |from: &str, to: &str| {
        for config in &configs {
            _ = fs::remove_dir_all(config.with_file_name(to));
            fs::rename(config.with_file_name(from), config.with_file_name(to)).unwrap();
        }
    };

    let brokers = configs.each_ref().map(start);
    eventually(PATIENCE, || brokers[0].client().admin().create_topic_if_missing("orders", 1));
    for config in &configs {
        eventually(PATIENCE, || fs::metadata(config.with_added_extension("founded")));
    }
    drop(brokers);

    move_data("data", "unmounted");
    let brokers = configs.each_ref().map(start);
    brokers[0].logged("shows that its cluster exists");
    let admin = brokers[0].client().admin().timeout(2 * FOUNDING_DELAY.as_duration());
    admin.create_topic("orders", 1).expect_err("there is no cluster");
    drop(brokers);

    move_data("unmounted", "data");
    let brokers = configs.each_ref().map(start);
    eventually(PATIENCE, || brokers[0].client().admin().describe_topic("orders"));
}

#[test]
fn running_consumer_does_not_apply_its_position_to_a_new_cluster() {
    let Some(directory) = real_directory() else { return };
    let config = write_config(directory.path(), &format!("listen = '{}'", reserve_address()));
    let broker = Process::start(&config, |it| it);
    let old = broker.client();
    old.admin().create_topic("orders", 1).unwrap();
    send(&old, "old");
    let mut consumer = old.consumer();
    consumer.assign("orders", 0, Position::Beginning);
    consumer.poll(PATIENCE).unwrap().unwrap();
    drop(broker);

    // The new cluster gets its records at another address, so that they are there when the consumer reconnects.
    fs::remove_dir_all(directory.path().join("data")).unwrap();
    let broker = Process::start(&config, |it| it.args(["--listen", "127.0.0.1:0"]));
    let new = broker.client();
    new.admin().create_topic("orders", 1).unwrap();
    send(&new, "first");
    send(&new, "second");
    drop(broker);

    let _broker = Process::start(&config, |it| it);
    let error = consumer.poll(PATIENCE).expect_err("the first record is not skipped");
    assert!(error.to_string().contains("this is a new cluster"), "{error}");
}
