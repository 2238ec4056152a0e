//! Sample traffic: a small web shop with JSON records, keys and headers.
//!
//! ```text
//! visitors ─┬─▶ page-views ─▶ group analytics, which reads in bursts and so has a lag
//!           ├─▶ stock (compacted)
//!           └─▶ orders ─▶ group billing ─┬─▶ payments
//!                                        └─▶ mails (queue) ─▶ worker ─▶ mails.dead
//! ```
//!
//! The user may delete a topic or reset a group in the console. An error therefore never stops a part of the shop: the
//! part reports the error and restarts.

use std::f64::consts::TAU;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use corelog::group::{Commits, GroupConfig};
use corelog::queue::QueueConfig;
use corelog::{Admin, Client, Header, Producer, Record, TopicSettings};
use corelog_protocol::random::Random;
use corelog_rig::interrupt::Interrupt;
use serde_json::{Value, json};

use super::screen::LOOK_INTERVAL;

pub const ORDERS: &str = "orders";
const PAGE_VIEWS: &str = "page-views";
const PAYMENTS: &str = "payments";
const STOCK: &str = "stock";
const MAILS: &str = "mails";

/// Keeps disk usage bounded, however long the shop runs.
const RETENTION: Duration = Duration::from_secs(2 * 3600);
/// The number of visitors rises and falls with this period, so that the graphs are not flat.
const WAVE: Duration = Duration::from_secs(180);
/// How often the `analytics` group catches up.
const ANALYTICS_PAUSE: Duration = Duration::from_secs(15);
const RESTART_PAUSE: Duration = Duration::from_secs(5);

/// Article number, name, and price in cents.
const PRODUCTS: [(&str, &str, u64); 8] = [
    ("TEA-101", "Sencha, 100 g", 890),
    ("TEA-204", "Earl Grey, 250 g", 1_250),
    ("COF-310", "Espresso beans, 1 kg", 2_490),
    ("COF-322", "Filter coffee, 500 g", 1_190),
    ("POT-007", "Cast iron teapot", 4_900),
    ("MUG-042", "Stoneware mug", 1_400),
    ("GRD-500", "Hand grinder", 6_950),
    ("FLT-080", "Paper filters", 390),
];
const NAMES: [&str; 10] =
    ["ada", "grace", "alan", "edsger", "barbara", "leslie", "radia", "ken", "frances", "tony"];
const CITIES: [&str; 6] = ["Lisbon", "Osaka", "Toronto", "Nairobi", "Hamburg", "Melbourne"];
const CUSTOMERS: u64 = 400;

pub fn create_topics(admin: &Admin) -> Result<()> {
    let retention_ms = Some(RETENTION.as_millis() as u64);
    for (name, partitions) in [(ORDERS, 6), (PAGE_VIEWS, 12), (PAYMENTS, 3)] {
        let settings = TopicSettings { retention_ms, ..TopicSettings::new(partitions) };
        admin.create_topic_with(name, settings)?;
    }
    admin.create_topic_with(STOCK, TopicSettings::compacted(1))?;
    admin.create_topic_with(MAILS, TopicSettings::queue(2))?;
    Ok(())
}

/// A part of the shop. It runs until it is interrupted or fails.
type Part = fn(&Client, &Interrupt) -> Result<()>;

/// Runs all parts until interrupted.
pub fn run(client: &Client, interrupt: &Interrupt) {
    let parts: [(&str, Part); 5] = [
        ("visitors", visit),
        ("billing", bill),
        ("billing", bill),
        ("analytics", analyze),
        ("mails", deliver_mails),
    ];
    std::thread::scope(|scope| {
        for (name, part) in parts {
            scope.spawn(move || {
                while let Err(error) = part(client, interrupt)
                    && !interrupt.is_raised()
                {
                    eprintln!("the shop's {name}: {error:#}");
                    pause(RESTART_PAUSE, interrupt);
                }
            });
        }
    });
}

fn pause(time: Duration, interrupt: &Interrupt) {
    let begin = Instant::now();
    while begin.elapsed() < time && !interrupt.is_raised() {
        sleep(LOOK_INTERVAL);
    }
}

/// Sends an event as JSON, and waits for its acknowledgment. All events of one visit share the same `trace`.
fn publish(producer: &Producer, topic: &str, key: &str, trace: &str, event: &Value) -> Result<()> {
    let headers = [("content-type", "application/json"), ("trace-id", trace)]
        .map(|(name, value)| Header { name, value: Some(value.as_bytes()) });
    let value = event.to_string();
    producer.send(&Record::to(topic).key(key).value(&value).headers(&headers))?.wait()?;
    Ok(())
}

fn pick<T: Copy>(random: &mut Random, choices: &[T]) -> T {
    choices[random.below(choices.len() as u64) as usize]
}

/// Generates 10 to 50 page views per second. Every fifth page view leads to an order.
fn visit(client: &Client, interrupt: &Interrupt) -> Result<()> {
    let (producer, begin) = (client.producer(), Instant::now());
    let mut random = Random::new(corelog_rig::unix_nanos());
    let mut stock = [0; PRODUCTS.len()];
    let mut orders = 0;
    while !interrupt.is_raised() {
        let per_second = 30.0 + 20.0 * (TAU * begin.elapsed().div_duration_f64(WAVE)).sin();
        sleep(Duration::from_secs_f64(1.0 / per_second));
        let (number, trace) = (random.below(CUSTOMERS), format!("{:016x}", random.next_u64()));
        let customer = format!("customer-{number}");
        let product = random.below(PRODUCTS.len() as u64) as usize;
        let (sku, name, cents) = PRODUCTS[product];
        let view = json!({
            "customer": customer,
            "path": format!("/products/{sku}"),
            "device": pick(&mut random, &["phone", "phone", "desktop", "tablet"]),
            "referrer": pick(&mut random, &["search", "newsletter", "direct"]),
            "load_ms": 40 + random.below(300),
        });
        publish(&producer, PAGE_VIEWS, &customer, &trace, &view)?;
        if !random.chance(1, 5) {
            continue;
        }
        let quantity = 1 + random.below(3);
        let order = json!({
            "order": format!("A-{}", 10_000 + orders),
            "customer": customer,
            "email": address(number, orders),
            "city": CITIES[number as usize % CITIES.len()],
            "items": [{ "sku": sku, "name": name, "quantity": quantity, "cents": cents }],
            "total_cents": quantity * cents,
        });
        publish(&producer, ORDERS, &customer, &trace, &order)?;
        orders += 1;
        if stock[product] < quantity {
            stock[product] += 100 + random.below(100);
        }
        stock[product] -= quantity;
        let level = json!({ "sku": sku, "name": name, "in_stock": stock[product] });
        publish(&producer, STOCK, sku, &trace, &level)?;
    }
    Ok(())
}

/// The email address for an order. Orders 1 and 3 of every 150 get a bad address, so that dead letters appear right
/// after the start.
fn address(customer: u64, order: u64) -> String {
    let name = NAMES[customer as usize % NAMES.len()];
    match order % 150 {
        1 => format!("{name}{customer}.example.org"),
        3 => format!("{name}{customer}@down.example"),
        _ => format!("{name}{customer}@example.org"),
    }
}

/// A member of the `billing` group. It charges each order and queues the order's receipt.
fn bill(client: &Client, interrupt: &Interrupt) -> Result<()> {
    let commits = Commits::Every(Duration::from_secs(1));
    let mut member = client
        .join(GroupConfig::new("billing", [ORDERS]).assume_done_on_next_recv().commits(commits))?;
    let (producer, mut random) = (client.producer(), Random::new(corelog_rig::unix_nanos()));
    while !interrupt.is_raised() {
        let Some(record) = member.recv_blocking(LOOK_INTERVAL)? else { continue };
        let order: Value =
            serde_json::from_slice(record.value().unwrap_or_default()).unwrap_or_default();
        // The user may have written other records into the topic.
        let Some(id) = order["order"].as_str() else { continue };
        let trace = record.headers().find(|header| header.name == "trace-id");
        let trace = trace.and_then(|header| header.value).unwrap_or_default();
        let trace = String::from_utf8_lossy(trace);
        let is_paid = !random.chance(1, 25);
        let payment = json!({
            "order": id,
            "cents": order["total_cents"],
            "method": pick(&mut random, &["card", "card", "invoice", "wallet"]),
            "status": if is_paid { "paid" } else { "declined" },
        });
        publish(&producer, PAYMENTS, id, &trace, &payment)?;
        let template = if is_paid { "receipt" } else { "payment-declined" };
        let mail = json!({ "to": order["email"], "template": template, "order": id });
        publish(&producer, MAILS, id, &trace, &mail)?;
    }
    Ok(())
}

/// The member of the `analytics` group. It reads for two seconds and then pauses.
fn analyze(client: &Client, interrupt: &Interrupt) -> Result<()> {
    let mut member =
        client.join(GroupConfig::new("analytics", [PAGE_VIEWS]).assume_done_on_next_recv())?;
    while !interrupt.is_raised() {
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(2) && !interrupt.is_raised() {
            member.recv_batch_blocking(LOOK_INTERVAL)?;
        }
        pause(ANALYTICS_PAUSE, interrupt);
    }
    Ok(())
}

/// The queue's worker. A mail with a malformed address becomes a dead letter immediately. A mail with an unreachable
/// address becomes one after three deliveries.
fn deliver_mails(client: &Client, interrupt: &Interrupt) -> Result<()> {
    let (first, longest) = (Duration::from_secs(1), Duration::from_secs(5));
    let config = QueueConfig::new(MAILS).deliveries_max(3).backoff(first, longest);
    let mut worker = client.queue(config)?;
    while !interrupt.is_raised() {
        let Some(job) = worker.recv_blocking(LOOK_INTERVAL)? else { continue };
        let mail: Value =
            serde_json::from_slice(job.value().unwrap_or_default()).unwrap_or_default();
        match mail["to"].as_str().and_then(|address| address.split_once('@')) {
            None => job.reject("the address has no @"),
            Some((_, "down.example")) => job.fail("the mail server down.example does not answer"),
            Some(_) => job.accept(),
        };
    }
    Ok(())
}
