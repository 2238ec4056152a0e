//! Sends records with deadlines to three brokers, which are killed and paused. The topic's contents must match each
//! reported result.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use corelog::{Builder, Durability, Error, Offset, Record, Report, ShardId};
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

/// The result of each record, by record number. Even numbers belong to the polled producer.
type Results = BTreeMap<u64, Result<Option<Offset>, Error>>;

#[test]
fn each_result_at_a_deadline_is_true() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        let client = brokers.admin_client()?;
        until("the topic", || client.admin().create_topic_if_missing(TOPIC, PARTITIONS).is_ok())?;

        let builder = brokers.client_builder();
        let must_stop = AtomicBool::new(false);
        let results = std::thread::scope(|scope| {
            let load = scope.spawn(|| send(builder, &must_stop));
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

fn disturb(brokers: &mut Brokers) -> Result<()> {
    let mut random = Random::new(seed());
    for _ in 0..scaled(10, 100, 500) {
        let at = random.below(3) as usize;
        let length = Duration::from_millis(random.below(1_500));
        if random.chance(1, 2) {
            brokers.kill(at)?;
            sleep(length);
            brokers.start(at)?;
        } else {
            brokers.freeze(at, true)?;
            sleep(length);
            brokers.freeze(at, false)?;
        }
        sleep(Duration::from_millis(random.below(1_500)));
    }
    Ok(())
}

/// Every third record has a deadline long enough for any outage, and must not fail along with its neighbours.
fn is_patient(number: u64) -> bool {
    number.is_multiple_of(3)
}

fn send(builder: Builder, must_stop: &AtomicBool) -> Result<Results> {
    let (sender, results) = channel();
    let on_result = move |number: u64, result: Result<&Report, &Error>| {
        _ = sender.send((number, result.map(|report| report.offset).map_err(Clone::clone)));
    };
    let threaded = builder.clone().connect_lazy()?.producer().on_delivery(on_result.clone());
    let mut polled = builder.polled()?;

    let mut random = Random::new(seed());
    let mut number = 0u64;
    while !must_stop.load(Ordering::Relaxed) {
        let short = Duration::from_micros(250 << random.below(13));
        let key = number.to_le_bytes();
        let record =
            Record::to(TOPIC).key(&key).deadline(if is_patient(number) { PATIENCE } else { short });
        if number.is_multiple_of(2) {
            polled.send(&record, number)?;
        } else {
            threaded.send(&record, number)?;
            polled.poll(&on_result)?;
            sleep(Duration::from_millis(random.below(10)));
        }
        number += 1;
    }
    polled.close_within(PATIENCE, &on_result);
    threaded.close_within(PATIENCE)?;

    let results: Results = results.try_iter().collect();
    ensure!(results.len() as u64 == number, "{} results for {number} records", results.len());
    Ok(results)
}

fn judge(results: &Results, stored: &BTreeMap<u64, Offset>) -> Result<()> {
    let mut counts = BTreeMap::new();
    for (number, result) in results {
        let found = stored.get(number).copied();
        let (kind, is_true) = match result {
            Ok(offset) => ("stored", *offset == found),
            Err(error) if error.is_definite() => ("never stored", found.is_none()),
            Err(_) => ("unknown", true),
        };
        ensure!(is_true, "record {number} has got {result:?}, and is at {found:?}");
        ensure!(
            result.is_ok() || !is_patient(*number),
            "record {number} had time, and has got {result:?}"
        );
        *counts.entry(kind).or_insert(0) += 1;
    }
    println!("{counts:?}");
    ensure!(counts.len() == 3, "the faults have not caused all kinds of results");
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
