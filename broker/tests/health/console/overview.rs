//! The figures that an operator sees first, for the cluster, a topic, and its lane.

use corelog::{Offset, Record, TopicConfig, TopicSettings};

use crate::browser::Browser;
use crate::cluster::{prepared, start};
use crate::until;

#[test]
fn first_page_shows_load_latency_and_space_and_leads_to_the_busiest_topic_and_its_lane() {
    let (browser, mut brokers) = (Browser::start(), prepared::<3>());
    let client = start(&mut brokers);
    let sees_under_load = |selector: &str, text: &str| {
        let look = || {
            let record = Record::to("orders").partition(0).value("x");
            client.producer().send(&record).unwrap().wait().unwrap();
            browser.text(selector)
        };
        until(look, |shown| shown.contains(text));
    };

    browser.open(brokers[0].admin);
    sees_under_load("[data-title='Bytes per second'] .keys", "B/s");
    sees_under_load("[data-title='Produce latency'] .keys", "p99");
    sees_under_load("[data-title='Busiest topics'] .keys", "orders");
    browser.sees("tr:last-child [data-label='Fullest disk']", "%");

    browser.click("orders");
    browser.click_on(".tabs [href$=partitions]");
    browser.click_on("[data-label=Lane] a");
    sees_under_load("[data-label=Partition] a", "orders");

    brokers[2].kill();
    browser.click("Overview");
    browser.sees("tr:last-child", "unreachable");
    assert_eq!(browser.text("tr:last-child [data-label='Fullest disk']"), "–");
    browser.sees(".finding", "reference/health-checks.md#broker_unreachable");
    browser.assert_no_script_errors();
}

#[test]
fn topic_counts_its_remaining_records_and_gives_a_bound_if_it_is_compacted() {
    let (browser, mut brokers) = (Browser::start(), prepared::<1>());
    let client = start(&mut brokers);
    let admin = client.admin();
    for policy in ["delete", "compact"] {
        let configs = [TopicConfig { name: "cleanup.policy".into(), value: policy.into() }];
        admin.create_topic_with_configs(policy, TopicSettings::new(2), &configs).unwrap();
        for partition in [0, 0, 0, 1, 1] {
            let record = Record::to(policy).partition(partition).key("k").value("x");
            client.producer().send(&record).unwrap().wait().unwrap();
        }
    }
    admin.delete_records("delete", 0, Offset(1)).unwrap();

    browser.open(brokers[0].admin);
    for (topic, count) in [("delete", "Records4"), ("compact", "Records, at most5")] {
        browser.visit(&format!("topic?topic={topic}"));
        until(|| browser.text(".figures > :first-child"), |shown| shown == count);
    }
    browser.assert_no_script_errors();
}
