//! Browsing, searching and the live tail.

use std::time::Duration;

use corelog::{Header, Record};

use super::{ATTACK, ATTACK_SHOWN};
use crate::browser::{Browser, ENTER};
use crate::cluster::{prepared, start};
use crate::until;

/// Waits until the list has the records with these partitions and offsets.
#[track_caller]
fn sees_places(browser: &Browser, places: &[&str]) {
    until(|| browser.text("summary strong"), |shown| *shown == places.join("\n"));
}

#[test]
fn records_of_all_partitions_are_browsed_decoded_searched_and_tailed() {
    let (browser, mut brokers) = (Browser::start(), prepared::<1>());
    let client = start(&mut brokers);
    client.admin().create_topic("samples", 2).unwrap();
    let sample = Record::to("samples").partition(0);
    let send = |record: Record<'_>| {
        client.producer().send(&record).unwrap().wait().unwrap();
        // Gives each record a distinct append time.
        std::thread::sleep(Duration::from_millis(2));
    };
    send(
        sample
            .key(ATTACK)
            .value(ATTACK)
            .headers(&[Header { name: ATTACK, value: Some(b"trace-9") }]),
    );
    send(
        sample
            .partition(1)
            .key("customer-7")
            .value(r#"{"id":12345678901234567890,"tags":["a,b"]}"#),
    );
    send(sample.key("customer-77").value(b"\x00\xff\x10binary bytes of a record"));
    send(sample.value(&("long".repeat(10_000) + "customer-7")));
    (0..60).for_each(|_| send(sample.value("plain")));
    let between = browser.evaluate("Math.ceil(Date.now() / 1000) * 1000");
    until(
        || browser.evaluate(&format!("Date.now() > {between}")),
        |has_passed| *has_passed == true,
    );
    send(sample.partition(1).value("late"));

    browser.open(brokers[0].admin);
    browser.visit("topic?topic=samples");
    browser.sees(".scan", "50 shown");
    assert!(browser.text("summary strong").starts_with("1:1\n0:62\n0:61\n"));
    browser.click("More");
    browser.sees(".scan", "65 shown · no further records");
    assert!(browser.text("summary strong").ends_with("0:2\n0:1\n1:0\n0:0"));

    browser.click("Oldest first");
    until(|| browser.text("summary strong"), |places| places.starts_with("0:0\n1:0\n0:1\n"));
    for place in ["0:0", "1:0", "0:1", "0:2"] {
        browser.click(place);
    }
    browser.sees("details dl", "The first 32.0 KiB of 39.1 KiB");
    browser.sees("pre.hex", "00 ff 10");
    browser.sees("details pre", "\"id\": 12345678901234567890,\n");
    assert_eq!(browser.text("details pre").matches(ATTACK_SHOWN).count(), 3);
    browser.check_page("records-unfolded");
    for (format, text) in
        [("hex", "7b 22 69 64"), ("text", "{\"id\":1234567890123"), ("json", "\"tags\": [\n")]
    {
        browser.visit(&format!("topic?topic=samples&partition=1&offset=0&format={format}"));
        browser.sees("details[open] pre", text);
    }
    browser.visit(&format!("topic?topic=samples&time={between}"));
    sees_places(&browser, &["1:1"]);

    browser.visit("topic?topic=samples");
    browser.type_into("text", &format!("customer-7{ENTER}"));
    sees_places(&browser, &["0:2", "0:1", "1:0"]);
    browser.sees(".scan", "3 found · searched all 65 offsets");
    browser.check_page("search");
    for (place, found) in
        [("key", &["0:1", "1:0"][..]), ("exact-key", &["1:0"]), ("value", &["0:2"])]
    {
        browser.fill("[name=in]", place);
        sees_places(&browser, found);
    }
    browser.visit("topic?topic=samples&text=trace-9&in=header");
    sees_places(&browser, &["0:0"]);

    browser.click("Live tail");
    browser.sees(".scan", "Live · 0 new");
    browser.check_page("tail");
    browser.visit("topic?topic=samples&tab=live&text=new");
    browser.sees(".scan", "Live · 0 new");
    assert_eq!(browser.evaluate("document.querySelector('[name=in]').value"), "");
    // The tail may still be looking up the partitions' end offsets.
    until(
        || (send(sample.partition(1).value("new")), browser.text("summary")).1,
        |shown| shown.contains("new"),
    );
    send(sample.value("other"));
    send(sample.value("newest"));
    browser.sees("summary strong", "0:64");
    assert!(!browser.text("summary").contains("other"));
    client
        .admin()
        .alter_topic("samples", corelog::TopicChanges { partitions: Some(3), ..Default::default() })
        .unwrap();
    send(sample.partition(2).value("in a new partition"));
    browser.sees("details:first-child", "2:0");
    browser.click("Stop");
    browser.sees(".scan", "Stopped");
    browser.check_page("tail");
    browser.assert_no_script_errors();
}

#[test]
fn long_search_shows_its_progress_and_can_be_stopped_and_continued() {
    let (browser, mut brokers) = (Browser::start(), prepared::<1>());
    brokers[0].set("LOG_SEGMENT_BYTES", 16 << 20);
    let producer = start(&mut brokers).producer();
    producer.send(&Record::to("orders").partition(1).value("needle")).unwrap().wait().unwrap();
    // More than the console reads in three seconds.
    let hay = vec![b'.'; 100_000];
    for number in 0..1_600 {
        producer
            .send(&Record::to("orders").partition(number % 3).value(&hay))
            .unwrap()
            .wait()
            .unwrap();
    }
    browser.open(brokers[0].admin);
    browser.sees("main", "Brokers up");
    // Click from within the page, since on a busy machine the search could finish before an external click arrives.
    browser.evaluate(
        "void setInterval(() => document.querySelector('.scan progress:not([hidden])') && \
        !window.clicked && (window.clicked = true, document.querySelector('.scan \
        button').click()), 10)",
    );
    browser.visit("topic?topic=orders&text=needle");
    browser.sees(".scan button", "Search further");
    let progress = browser.evaluate("document.querySelector('progress').value").as_f64().unwrap();
    assert!(progress < 1.0 && browser.text(".scan").starts_with("0 found"), "{progress}");
    browser.check_page("search-stopped");
    browser.click("Search further");
    browser.sees(".scan", "1 found · searched all 1,604 offsets");
}
