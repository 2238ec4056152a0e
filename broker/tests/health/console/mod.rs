//! Clicks through the console of a cluster under load.

use std::time::{Duration, Instant};

use corelog::access::{AccessEdit, Operation, Pattern, Principal, ResourceKind, Rule};
use corelog::{Client, Header, Login, Profile, Record, Tls};
use corelog_broker::keys::ClusterKey;
use serde_json::json;

use crate::browser::Browser;
use crate::cluster::{prepared, start};
use crate::{load, until};

const ATTACK: &str = "<img src=x onerror=window.attacked=1><script>window.attacked=1</script>";
const ENTER: char = '\u{e007}';

#[test]
fn every_page_shows_the_live_cluster_and_a_killed_broker() {
    let (browser, mut brokers) = (Browser::start(), prepared::<3>());
    brokers[0]
        .set("CORES", format!("{0},{0}", corelog_tuning::allowed_cores()[0]))
        .set("RUNTIME_SHARE_CORES", true);
    let client = start(&mut brokers);
    let _load = load::start(&client);
    browser.open(brokers[0].admin);
    browser.sees("main", "No problems");
    browser.sees("main", "3 of 3");
    browser.check_layout("health");
    browse_records(&browser, &client);

    browser.click("Groups");
    browser.sees("tbody", "billingstableincremental1");
    browser.sees("[data-label=Topics]", "orders");
    browser.check_layout("groups");
    browser.click("billing");
    browser.sees("tbody", "orders/2");
    browser.check_layout("group");
    browser.click("Queues");
    browser.sees("tbody", "mails.dead");
    browser.check_layout("queues");
    browser.click("mails.dead");
    browser.sees(".record", "mailbox is full");
    browser.click("Brokers");
    browser.sees(".heat", "Shard 1");
    let shards = "document.querySelectorAll('.heat [data-level]:last-child').length";
    until(|| browser.evaluate(shards), |it| *it == 4);
    let is_busy = "[...document.querySelectorAll('.heat i')].some(it => parseInt(it.title) > 0)";
    until(|| browser.evaluate(is_busy), |it| it.as_bool().unwrap());
    browser.check_layout("brokers");
    let errors = browser.post("/se/log", &json!({ "type": "browser" }));
    assert!(errors.as_array().unwrap().iter().all(|it| it["source"] == "network"), "{errors}");

    let background = || browser.evaluate("getComputedStyle(document.body).backgroundColor");
    let light = background();
    browser.click("◐");
    assert_ne!(background(), light);
    let killed_at = Instant::now();
    brokers[2].kill();
    browser.sees("#banner", &format!("broker 3 ({}) is unreachable", brokers[2].address));
    println!("the console showed the killed broker after {:.2?}", killed_at.elapsed());
    browser.sees(".badge", "unreachable");
    browser.check_layout("brokers-dark");
    brokers[1].kill();
    browser.click("Health");
    browser.sees(".finding", "no quorum for the metadata");
    browser.check_layout("health-dark");
    brokers[0].kill();
    browser.sees("#banner", "does not answer");
}

#[test]
fn secured_console_asks_for_a_login_until_a_user_is_logged_in() {
    let (browser, [mut broker]) = (Browser::start(), prepared::<1>());
    let (key, key_path) = (
        ClusterKey::generate("admin", &"secret".into()).unwrap(),
        broker.folder.path().join("cluster.key"),
    );
    key.save(&key_path).unwrap();
    broker.set("SECURITY_KEY", key_path.display()).start();
    broker.await_health();
    let tls = Tls {
        authorities_pem: key.authorities_pem(),
        server_name: key.server_name().into(),
        certificate: None,
    };
    let profile = Profile {
        tls: Some(tls),
        login: Some(Login::password("admin", "secret")),
        ..Profile::default()
    };
    let admin =
        Client::builder().address(broker.address).profile(&profile).connect().unwrap().admin();
    admin.create_topic("orders", 1).unwrap();
    admin.create_topic("salaries", 1).unwrap();
    let rule = Rule::allow(
        Principal::user("shop").unwrap(),
        Operation::Read,
        ResourceKind::Topic,
        Pattern::from_text("orders"),
    );
    admin.create_user("shop", "apples", &[AccessEdit::AddRule(rule)]).unwrap();

    browser.open(broker.admin);
    browser.type_into("user", "admin");
    browser.type_into("password", &format!("wrong{ENTER}"));
    browser.sees("#problem", "password or token is wrong");
    browser.check_layout("login");
    browser.evaluate("document.querySelector('[name=password]').value = ''");
    browser.type_into("password", &format!("secret{ENTER}"));
    browser.sees("main", "No problems");
    browser.sees("#source", "User:admin");
    browser.check_layout("logged-in");
    browser.click("Log out");

    browser.type_into("user", "shop");
    browser.type_into("password", &format!("apples{ENTER}"));
    until(|| browser.text("tbody a"), |it| it == "orders");
    assert_eq!(browser.text("nav a:not([hidden])"), "Topics\nGroups\nQueues");
    browser.check_layout("weak-user");
    admin.delete_user("shop").unwrap();
    browser.sees("form", "Password");
}

fn browse_records(browser: &Browser, client: &Client) {
    client.admin().create_topic("samples", 2).unwrap();
    let sample = Record::to("samples").partition(0);
    let send = |record: Record<'_>| client.producer().send(&record).unwrap().wait().unwrap();
    send(
        sample
            .key(ATTACK)
            .value(ATTACK)
            .headers(&[Header { name: ATTACK, value: Some(ATTACK.as_bytes()) }]),
    );
    send(sample.key("customer-7").value(r#"{"id":12345678901234567890,"tags":["a,b"]}"#));
    send(sample.value(b"\x00\xff\x10binary bytes of a record"));
    send(sample.value(&"long".repeat(10_000)));
    (4..30).for_each(|_| _ = send(sample.value("plain")));
    send(sample.partition(1).value("in the second partition"));
    std::thread::sleep(Duration::from_millis(5));
    let between = browser.evaluate("new Date().toISOString().slice(0, -1)");
    std::thread::sleep(Duration::from_millis(5));
    send(sample.value("late"));

    browser.click("Topics");
    browser.sees("tbody", "samples");
    browser.sees("[data-label=Size]", "KiB");
    until(|| browser.text("[data-label='Records/s']"), |rates| rates.lines().any(|it| it != "0"));
    browser.check_layout("topics");
    browser.type_into("filter", "samp");
    until(|| browser.text("tbody a"), |it| it == "samples");
    browser.click("samples");
    let begins_at = |offset: u64| {
        until(
            || browser.text(".record:first-of-type strong"),
            |it| *it == format!("Offset {offset}"),
        )
    };
    begins_at(11);
    browser.click("Oldest");
    begins_at(0);
    browser.sees(".record", "00 ff 10");
    browser.sees(".record", "The first 32.0 KiB of 39.1 KiB");
    browser.check_layout("records");
    for (format, text, attacks) in [
        ("JSON", "\"id\": 12345678901234567890,\n", 4),
        ("Hex", "3c 69 6d 67", 1),
        ("Text", "{\"id\":1234567890123", 4),
    ] {
        browser.click(format);
        browser.sees(".record", text);
        assert_eq!(browser.text(".record").matches(ATTACK).count(), attacks);
        assert_eq!(
            browser.evaluate("[window.attacked, document.querySelector('main img, main script')]"),
            json!([null, null])
        );
    }
    browser.click("Newer");
    begins_at(20);
    // The keys that this input takes depend on the locale.
    browser.evaluate(&format!("Object.assign(document.querySelector('[name=time]'), {{ value: {between} }}).dispatchEvent(new Event('change'))"));
    begins_at(30);
    browser.type_into("offset", &format!("7{ENTER}"));
    begins_at(7);
    browser.type_into("partition", &format!("1{ENTER}"));
    browser.sees(".record", "in the second partition");
}
