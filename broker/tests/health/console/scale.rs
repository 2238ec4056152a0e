//! Measures the console on a large cluster. Prints figures, but makes no assertions about timing. `.ci/long console`
//! runs it with a release build of the broker.

use std::time::{Duration, Instant};

use corelog::group::ResetTo;
use corelog::queue::{QueueConfig, QueueStart};
use corelog::{Client, Position, Record};

use crate::browser::Browser;
use crate::cluster::{Broker, prepared, start};
use crate::until;

fn start_large<const N: usize>() -> ([Broker; N], Client) {
    let mut brokers = prepared::<N>();
    for broker in &mut brokers {
        broker.set("LOG_SEGMENT_BYTES", 256 << 20).command.env_remove("CORELOG_MEMORY_IO_BYTES");
    }
    let client = start(&mut brokers);
    (brokers, client)
}

#[test]
#[ignore = "a measurement"]
fn lists_of_10_000_topics_and_1_000_groups() {
    let (browser, (brokers, client)) = (Browser::start(), start_large::<3>());
    std::thread::scope(|scope| {
        for first in 0..20 {
            let client = &client;
            scope.spawn(move || {
                for number in (first..10_000).step_by(20) {
                    let (admin, topic, group) =
                        (client.admin(), format!("topic-{number}"), format!("group-{number}"));
                    admin.create_topic(&topic, 2).unwrap();
                    client.producer().send(&Record::to(&topic).value("x")).unwrap().wait().unwrap();
                    if number < 1_000 {
                        let plan = admin
                            .plan_reset(&group, &topic, ResetTo::Position(Position::Beginning))
                            .unwrap();
                        admin.reset_group(&group, &plan).unwrap();
                    }
                    if number < 100 {
                        admin
                            .create_queue(&QueueConfig::new(&topic), QueueStart::Beginning)
                            .unwrap();
                    }
                }
            });
        }
    });
    std::thread::sleep(Duration::from_secs(10));
    browser.open(brokers[0].admin);
    browser.sees("main", "Brokers up");
    for (address, text) in [
        ("topics", "of 10,001"),
        ("topics?sort=size", "orders"),
        ("topics?filter=topic-9876", "topic-9876"),
        ("groups", "of 1,000"),
        ("groups?filter=group-987", "group-987"),
        ("queues", "of 100"),
        ("queues?filter=topic-98", "topic-98"),
        ("transactions", "No transaction"),
        ("brokers", "Broker 3"),
        ("lanes", "Lane 3"),
        ("clients", "native"),
        ("graphs", "Busy share"),
        ("topic?topic=topic-5", "1 shown"),
    ] {
        // The page measures the time itself, from the address change until the text appears.
        let script = format!(
            "new Promise(done => {{ const begun = performance.now(); location.hash = {address:?}; \
             const timer = setInterval(() => content.textContent.includes({text:?}) && \
             (clearInterval(timer), done(Math.round(performance.now() - begun))), 5) }})"
        );
        browser.visit("users");
        browser.sees("#content", "no key");
        println!("{address}: {} ms", browser.evaluate(&script));
    }
}

#[test]
#[ignore = "a measurement"]
fn latency_of_a_producer_beside_a_search_through_1_gb() {
    let ([broker], client) = start_large::<1>();
    client.admin().create_topic("hay", 4).unwrap();
    let (producer, hay) = (client.producer(), vec![b'.'; 1_000]);
    for _ in 0..1_000 {
        (0..999).for_each(|_| producer.send_and_forget(&Record::to("hay").value(&hay)).unwrap());
        producer.send(&Record::to("hay").value(&hay)).unwrap().wait().unwrap();
    }
    std::thread::sleep(Duration::from_secs(10));
    let search = || {
        let mut answer = broker.get("/api/records?topic=hay&text=needle").json();
        while let Some(scan) = answer["scan"].as_str() {
            answer = broker.get(&format!("/api/records?topic=hay&scan={scan}")).json();
        }
        assert!(
            answer["bytes"].as_u64() >= Some(1_000_000_000) && answer["failed_partitions"] == 0,
            "{answer}"
        );
    };
    let median_beside = |work: &(dyn Fn() + Sync)| {
        let (begun, mut times) = (Instant::now(), Vec::new());
        std::thread::scope(|scope| {
            let worker = scope.spawn(work);
            while !worker.is_finished() {
                let sent_at = Instant::now();
                producer
                    .send(&Record::to("orders").partition(0).value("x"))
                    .unwrap()
                    .wait()
                    .unwrap();
                times.push(sent_at.elapsed());
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        times.sort();
        (times[times.len() / 2], begun.elapsed())
    };
    until(|| broker.get("/healthz"), |answer| answer.status == 200);
    for _ in 0..3 {
        let (alone, _) = median_beside(&|| std::thread::sleep(Duration::from_secs(10)));
        let (beside, time) = median_beside(&search);
        println!(
            "median alone {alone:.0?}, beside a search of {time:.0?}: {beside:.0?}, ratio {:.2}",
            beside.div_duration_f64(alone)
        );
    }
}
