//! Tests that brokers connect to each other, over real sockets and files.

use std::net::SocketAddr;
use std::path::Path;

use corelog::Client;
use corelog_broker::Broker;

use crate::support::{PATIENCE, real_directory, reserve_address, small_config};

fn start(directory: &Path, number: u32, addresses: &[SocketAddr]) -> Broker {
    let mut config = small_config(directory);
    config.listen = addresses[number as usize - 1];
    config.cluster.id = "0123456789abcdef0123456789abcdef".into();
    config.cluster.broker = number;
    config.cluster.brokers =
        (1..).zip(addresses).map(|(number, address)| format!("{number}@{address}")).collect();
    Broker::start(config).expect("it starts")
}

/// Waits until the broker counts this many links to other brokers.
fn wait_for_links(broker: &Broker, wanted: u64) {
    let client = Client::builder().address(broker.address()).connect().expect("a client");
    crate::support::eventually(PATIENCE, || {
        let status = client.admin().status("peer_links_up").expect("answered");
        assert_eq!(status.names, ["peer_links_up"]);
        if status.shards[0].values == [wanted] { Ok(()) } else { Err((wanted, status)) }
    });
}

#[test]
fn brokers_connect_and_reconnect_after_a_restart() {
    let Some(first_directory) = real_directory() else { return };
    let Some(second_directory) = real_directory() else { return };
    let addresses = [reserve_address(), reserve_address()];
    let first = start(first_directory.path(), 1, &addresses);
    wait_for_links(&first, 0);
    let second = start(second_directory.path(), 2, &addresses);
    wait_for_links(&first, 1);
    wait_for_links(&second, 1);
    second.abort();
    wait_for_links(&first, 0);
    let second = start(second_directory.path(), 2, &addresses);
    wait_for_links(&first, 1);
    wait_for_links(&second, 1);
    second.stop();
    first.stop();
}
