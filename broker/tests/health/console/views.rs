//! Every view: for an admin, for users who may only read, and without a quorum.

use std::time::Duration;

use corelog::group::{GroupConfig, ResetTo};
use corelog::queue::QueueConfig;
use corelog::transaction::TransactionalConfig;
use corelog::{Header, Position, Record};

use super::actions::{FORMS, post_all};
use super::{ATTACK, ATTACK_SHOWN, Scene, hostile};
use crate::until;

const DENIED: &str = "User:reader lacks";
const UNKNOWN: &str = "no contact with a quorum";

/// The address of a view, and a text that it shows: to an admin, to `reader`, and to an admin without a quorum.
struct View {
    name: &'static str,
    address: &'static str,
    admin: &'static str,
    reader: &'static str,
    outage: &'static str,
}

const fn view(
    name: &'static str,
    address: &'static str,
    [admin, reader, outage]: [&'static str; 3],
) -> View {
    View { name, address, admin, reader, outage }
}

const VIEWS: [View; 19] = [
    view("health", "health", ["3 of 3", DENIED, "no quorum for the metadata"]),
    view("topics", "topics", ["salaries", "orders", UNKNOWN]),
    view("records", "topic?topic=orders", [ATTACK_SHOWN, ATTACK_SHOWN, UNKNOWN]),
    view(
        "partitions",
        "topic?topic=orders&tab=partitions",
        ["Broker 3", "Broker 3", "cannot know leaders and offsets"],
    ),
    view(
        "settings",
        "topic?topic=orders&tab=settings",
        ["retention.ms2592000000", "retention.ms2592000000", "whether the settings have changed"],
    ),
    view("groups", "groups", [ATTACK_SHOWN, ATTACK_SHOWN, UNKNOWN]),
    view("group", "group?name={}", ["orders/2", "orders/2", UNKNOWN]),
    view("queues", "queues", ["orders.dead", "hidden", UNKNOWN]),
    view("queue", "queue?topic=orders&queue=default", ["leased", "leased", UNKNOWN]),
    view("transactions", "transactions", [ATTACK_SHOWN, ATTACK_SHOWN, UNKNOWN]),
    view(
        "brokers",
        "brokers",
        [concat!(env!("CARGO_PKG_VERSION"), "I/O backendio_uring"), DENIED, "Lanes ledunknown"],
    ),
    view("lanes", "lanes", ["Lane 3healthyBroker", DENIED, "cannot know the leaders"]),
    view("lane", "lane?lane=3", ["Busiest partitions", DENIED, "Busiest partitions"]),
    view("bucket", "bucket", ["has no bucket", DENIED, "has no bucket"]),
    view("clients", "clients", [ATTACK_SHOWN, DENIED, "No answer from broker 2, 3"]),
    view("users", "users", [ATTACK_SHOWN, DENIED, UNKNOWN]),
    view("graphs", "graphs", ["Age of the oldest due job", DENIED, "Busiest core"]),
    view("core", "core?broker=2&shard=0", ["Fetched", DENIED, "Fetched"]),
    view(
        "topic-graphs",
        "topic?topic=orders&tab=graphs",
        ["Records per second", DENIED, "Records per second"],
    ),
];

#[test]
fn views_follow_the_rights_of_their_user_and_report_a_lost_quorum() {
    let mut scene = Scene::<3>::start();
    let (client, admin) = (scene.client.clone(), scene.client.admin());
    admin.create_topic("orders", 3).unwrap();
    admin.create_topic("salaries", 1).unwrap();
    let headers = [Header { name: ATTACK, value: Some(ATTACK.as_bytes()) }];
    for partition in 0..3 {
        let record =
            Record::to("orders").partition(partition).key(ATTACK).value(ATTACK).headers(&headers);
        client.producer().send(&record).unwrap().wait().unwrap();
    }
    let mut member = client
        .join(GroupConfig::new(ATTACK, ["orders"]).assume_done_on_next_recv().instance(ATTACK))
        .unwrap();
    let _ = member.recv_blocking(crate::PATIENCE).unwrap().unwrap();
    let mut worker = client.queue(QueueConfig::new("orders")).unwrap();
    worker.recv_blocking(crate::PATIENCE).unwrap().unwrap().reject(ATTACK).wait().unwrap();
    let _job = worker.recv_blocking(crate::PATIENCE).unwrap().unwrap();
    let mut producer = client
        .transactional(TransactionalConfig::new(ATTACK).timeout(Duration::from_secs(900)))
        .unwrap();
    let mut transaction = producer.begin();
    transaction.send(&Record::to("salaries").value("1")).unwrap().flush_blocking().unwrap();

    let browser = &scene.browser;
    scene.log_in("admin");
    for view in &VIEWS {
        browser.visit(&hostile(view.address));
        browser.sees("#content", view.admin);
        browser.check_page(view.name);
    }
    browser.visit("groups?filter=orders");
    browser.sees("tbody", ATTACK_SHOWN);
    browser.visit("graphs");
    browser.sees(".keys", ATTACK_SHOWN);
    browser.click_on(".plot.opens");
    browser.sees("h1", "Causes at");
    let moment = browser.evaluate("location.hash.slice(1)").as_str().unwrap().to_owned();
    browser.assert_no_script_errors();

    scene.log_in("reader");
    for (address, text) in
        VIEWS.iter().map(|view| (view.address, view.reader)).chain([(&*moment, DENIED)])
    {
        browser.visit(&hostile(address));
        browser.sees("main", text);
        assert_eq!(browser.text("main [data-action]"), "", "{address}");
        assert!(!browser.text("main").contains("salaries"), "{address}");
    }
    assert_eq!(post_all(browser), [403; FORMS.len()]);

    scene.log_in("monitor");
    for view in VIEWS.iter().filter(|view| view.reader == DENIED) {
        browser.visit(view.address);
        browser.sees("#content", view.admin);
    }
    browser.visit("topic?topic=orders");
    browser.sees("#content", "User:monitor lacks Read");
    assert_eq!(post_all(browser), [403; FORMS.len()]);

    scene.log_in("admin");
    browser.visit("topics");
    browser.click("Create topic");
    scene.brokers[1..].iter_mut().for_each(crate::cluster::Broker::kill);
    browser.sees("#content", UNKNOWN);
    browser.type_into("topic", "late");
    browser.sees(".preview", UNKNOWN);
    assert_eq!(browser.text("dialog button:disabled"), "Create topic");
    browser.click("Cancel");
    assert_eq!(post_all(browser), [503; FORMS.len()]);
    for view in &VIEWS {
        browser.visit(&hostile(view.address));
        browser.sees("#content", view.outage);
        let text = until(|| browser.text("#content"), |text| !text.contains("Loading"));
        assert!(
            !text.contains("There are no") && !text.contains("No transaction"),
            "{}: {text}",
            view.name
        );
        if ["health", "topics", "records", "brokers", "groups"].contains(&view.name) {
            browser.check_page(&format!("{}-without-quorum", view.name));
        }
    }
    browser.visit(&moment);
    browser.sees("#content", "The slowest requests");
    browser.assert_no_script_errors();
    scene.brokers[0].kill();
    browser.sees("#banner", "does not answer");
}

#[test]
fn page_of_clients_shows_the_largest_accounts_and_leads_to_the_connections_of_one() {
    let scene = Scene::<1>::start();
    let admin = scene.client.admin();
    admin.create_topic("orders", 300).unwrap();
    let plan = admin.plan_reset("shop", "orders", ResetTo::Position(Position::End)).unwrap();
    admin.reset_group("shop", &plan).unwrap();

    let browser = &scene.browser;
    scene.log_in("monitor");
    browser.visit("clients");
    browser.sees("#content h2", "Largest accounts");
    let groups_of_admin = "[...document.querySelector('#content tbody').rows]
        .find((row) => row.cells[0].textContent === 'User:admin')?.cells[7].textContent ?? ''";
    until(
        || browser.evaluate(groups_of_admin),
        |text| text.as_str().is_some_and(|text| text.contains("KiB")),
    );

    browser.click("User:admin");
    until(
        || browser.text("#content"),
        |text| text.contains(ATTACK_SHOWN) && !text.contains("superuser"),
    );
    browser.assert_no_script_errors();
}
