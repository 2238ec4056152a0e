//! Sends records with deadlines to three brokers, which are killed and paused. The topic's contents must match each
//! reported result and resolution.

use std::collections::{BTreeMap, VecDeque};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::{Builder, Durability, Error, Offset, Record, Report, Resolution, ShardId};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::NameTag;
use corelog_protocol::message::Hello;
use corelog_protocol::preamble::Preamble;
use corelog_protocol::produce::Produce;
use corelog_protocol::random::Random;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::until;

use crate::support::{corelogd, in_folder, scaled, seed};

const TOPIC: &str = "orders";
const PARTITIONS: u32 = 3;
const PATIENCE: Duration = Duration::from_secs(300);

#[derive(Debug)]
enum Outcome {
    Acknowledged(Option<Offset>),
    Failed(Error),
    /// The outcome was unknown at the deadline.
    Resolved(Resolution),
}

#[test]
fn gateway_that_resends_never_stored_orders_stores_each_once() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        let client = brokers.admin_client()?;
        until("the topic", || client.admin().create_topic_if_missing(TOPIC, PARTITIONS).is_ok())?;

        let builder = brokers.client_builder();
        let must_stop = AtomicBool::new(false);
        let results = std::thread::scope(|scope| {
            let load = scope.spawn(|| run_gateway(builder, &must_stop));
            let disturbed = disturb(&mut brokers);
            must_stop.store(true, Ordering::Relaxed);
            disturbed.and(load.join().expect("the load does not panic"))
        })?;

        let mut stored = BTreeMap::new();
        let mut latest = BTreeMap::new();
        for record in client.read_to_end(TOPIC)? {
            let record = record?;
            let number = u64::from_le_bytes(record.key().context("no key")?.try_into()?);
            stored.insert(number, record.offset());
            let before = latest.insert((record.partition(), number % 2), number);
            ensure!(before < Some(number), "record {number} follows {before:?}");
        }
        judge(&results, &stored)
    })
}

/// Kills and pauses one broker at a time, or two, which costs the quorum.
pub(super) fn disturb(brokers: &mut Brokers) -> Result<()> {
    let mut random = Random::new(seed());
    for _ in 0..scaled(10, 100, 500) {
        let first = random.below(3) as usize;
        let victims = &[first, (first + 1) % 3][..if random.chance(1, 4) { 2 } else { 1 }];
        let length = Duration::from_millis(random.below(1_500));
        if random.chance(1, 2) {
            victims.iter().try_for_each(|at| brokers.kill(*at))?;
            sleep(length);
            victims.iter().try_for_each(|at| brokers.start(*at).map(drop))?;
        } else {
            victims.iter().try_for_each(|at| brokers.freeze(*at, true))?;
            sleep(length);
            // A broker that is killed now loses the requests that have piled up in its sockets.
            if random.chance(1, 3) {
                brokers.kill(first)?;
                brokers.start(first)?;
            }
            victims.iter().try_for_each(|at| brokers.freeze(*at, false))?;
        }
        sleep(Duration::from_millis(random.below(1_500)));
    }
    Ok(())
}

/// Every third attempt has a deadline long enough for any outage, and must not fail along with its neighbours.
fn is_patient(attempt: u64) -> bool {
    attempt.is_multiple_of(3)
}

/// Places orders until it must stop, and sends again exactly those that were never stored. Even attempts use the polled
/// producer. Returns the order and the outcome of each attempt.
fn run_gateway(builder: Builder, must_stop: &AtomicBool) -> Result<Vec<(u64, Outcome)>> {
    let (sender, finished) = channel();
    let on_result = move |attempt: u64, result: Result<&Report, &Error>| match result {
        Ok(report) => _ = sender.send((attempt, Outcome::Acknowledged(report.offset))),
        Err(Error::OutcomeUnknown(pending)) => {
            let sender = sender.clone();
            pending.on_resolved(move |resolution| {
                _ = sender.send((attempt, Outcome::Resolved(resolution)));
            });
        }
        Err(error) => _ = sender.send((attempt, Outcome::Failed(error.clone()))),
    };
    let threaded = builder.clone().connect_lazy()?.producer().on_delivery(on_result.clone());
    let mut polled = builder.polled()?;

    let mut random = Random::new(seed());
    let (mut orders, mut outcomes, mut unplaced) = (Vec::new(), BTreeMap::new(), VecDeque::new());
    let mut new_orders = (0u64..).take_while(|_| !must_stop.load(Ordering::Relaxed));
    let mut progress_at = Instant::now();
    loop {
        let attempt = orders.len() as u64;
        if let Some(order) = unplaced.pop_front().or_else(|| new_orders.next()) {
            let short = Duration::from_micros(250 << random.below(13));
            let (key, value) = (attempt.to_le_bytes(), order.to_le_bytes());
            let deadline = if is_patient(attempt) { PATIENCE } else { short };
            let record = Record::to(TOPIC).key(&key).value(&value).deadline(deadline);
            match attempt.is_multiple_of(2) {
                true => polled.send(&record, attempt)?,
                false => threaded.send(&record, attempt)?,
            }
            orders.push(order);
        } else if outcomes.len() == orders.len() {
            return Ok(orders.into_iter().zip(outcomes.into_values()).collect());
        }

        polled.poll(&on_result)?;
        sleep(Duration::from_millis(random.below(5)));
        for (attempt, outcome) in finished.try_iter() {
            if matches!(outcome, Outcome::Failed(_) | Outcome::Resolved(Resolution::NeverStored)) {
                unplaced.push_back(orders[attempt as usize]);
            }
            ensure!(
                outcomes.insert(attempt, outcome).is_none(),
                "attempt {attempt} has two outcomes"
            );
            progress_at = Instant::now();
        }
        ensure!(progress_at.elapsed() < PATIENCE, "some attempts get no final outcome");
    }
}

fn judge(attempts: &[(u64, Outcome)], stored: &BTreeMap<u64, Offset>) -> Result<()> {
    let (mut counts, mut copies) = (BTreeMap::new(), BTreeMap::new());
    for (attempt, (order, outcome)) in (0..).zip(attempts) {
        let found = stored.get(&attempt).copied();
        let (kind, is_true) = match outcome {
            Outcome::Acknowledged(offset) => ("acknowledged", *offset == found),
            Outcome::Failed(error) => ("failed", error.is_definite() && found.is_none()),
            Outcome::Resolved(Resolution::Stored(report)) => ("stored", report.offset == found),
            Outcome::Resolved(Resolution::NeverStored) => ("never stored", found.is_none()),
            Outcome::Resolved(Resolution::Indeterminate(_)) => ("indeterminate", false),
        };
        ensure!(is_true, "attempt {attempt} has got {outcome:?}, and is at {found:?}");
        ensure!(
            kind == "acknowledged" || !is_patient(attempt),
            "attempt {attempt} had time, and has got {outcome:?}"
        );
        *counts.entry(kind).or_insert(0) += 1;
        *copies.entry(order).or_insert(0) += u32::from(found.is_some());
    }
    println!("{} orders, {counts:?}", copies.len());
    ensure!(copies.values().all(|count| *count == 1), "an order is not stored exactly once");
    ensure!(counts.len() == 4, "the faults have not caused all kinds of outcome");
    Ok(())
}

/// Also prints the median latencies of the producer and of a raw socket, which run alternately. Both sleep while
/// waiting for responses.
#[test]
fn polled_producer_starts_no_thread() -> Result<()> {
    in_folder(|folder| {
        let brokers = Brokers::running(corelogd(), folder, 1, &base_config(1))?;
        let client = brokers.admin_client()?;
        let partition = client.admin().create_topic(TOPIC, 1)?.places[0].partition;

        let mut socket = TcpStream::connect(brokers.addresses()[0])?;
        socket.set_nodelay(true)?;
        let mut hello = Preamble { shard: ShardId(0) }.encode().to_vec();
        Hello::new("raw").encode(1, &mut hello);
        call(&mut socket, &hello, FrameKind::HelloReply)?;

        // Avoid the fsync, whose variance would hide the difference.
        let durability = Durability::LeaderMemory;
        let record = Record::to(TOPIC).value(&[7; 100]).level(durability);
        let mut builder = BatchBuilder::new(1 << 10, 1);
        builder.push(&NewRecord { value: record.value, ..NewRecord::default() })?;
        let batch = builder.finish();
        let produce = Produce {
            partition,
            name_tag: NameTag::UNSTATED,
            timeout_ms: 0,
            durability,
            want_stages: false,
            check_delays: false,
            sent_before: false,
            former: None,
        };
        let request = [&produce.encode_head(2, batch.len())[..], batch].concat();

        let thread_count = || std::fs::read_dir("/proc/self/task").map(Iterator::count);
        let threads_before = thread_count()?;
        let mut producer = brokers.client_builder().polled()?;
        let mut times = [Vec::new(), Vec::new()];
        for tag in 0..10_000 {
            let begun = Instant::now();
            call(&mut socket, &request, FrameKind::ProduceAck)?;
            times[0].push(begun.elapsed());

            let begun = Instant::now();
            producer.send(&record, tag)?;
            while producer.records_queued() > 0 {
                producer.wait(PATIENCE, |_, result| assert!(result.is_ok(), "{result:?}"))?;
            }
            times[1].push(begun.elapsed());
        }
        ensure!(thread_count()? <= threads_before, "the producer has started a thread");

        let [raw, polled] = times.map(|mut times| *times.select_nth_unstable(5_000).1);
        println!("median of a raw socket: {raw:?}, of the polled producer: {polled:?}");
        Ok(())
    })
}

/// The broker writes a short reply in one piece, so a single read returns it.
fn call(socket: &mut TcpStream, request: &[u8], expected: FrameKind) -> Result<()> {
    socket.write_all(request)?;
    let mut reply = [0; 1 << 10];
    let count = socket.read(&mut reply)?;
    let header = FrameHeader::decode(&reply[..count], 1 << 10)?;
    ensure!(header.kind == expected && header.frame_bytes() == count, "{header:?}");
    Ok(())
}
