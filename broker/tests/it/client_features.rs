//! Tests the features of the client crate against a real broker, over real sockets and files.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use corelog::{
    Builder, Client, Compression, ConsumedRecord, Consumer, ConsumerConfig, Durability, Error,
    Header, ObjectiveState, Offset, OutOfRange, PackFault, Position, Record, TopicSettings,
    UNPACKED_BYTES_MAX, pack_batch, partition_of_key,
};
use corelog_broker::Broker;
use corelog_kafka::codec::Records;
use corelog_kafka::message::{ProduceRequest, ProduceRequestPartition, ProduceRequestTopic};
use corelog_protocol::batch::{BATCH_HEADER_BYTES, BatchBuilder, BatchView, NewRecord};
use futures_core::Stream;

use crate::kafka_nodes::ask;
use crate::support::{PATIENCE, eventually, real_directory, small_config, with_shards};

/// Waits until the broker's response has moved the consumer to this offset of `t`.
#[track_caller]
fn wait_for_position(consumer: &Consumer, partition: u32, offset: Offset) {
    eventually(PATIENCE, || {
        let position = consumer.position("t", partition);
        (position == Some(offset)).then_some(()).ok_or(position)
    });
}

/// A broker with a topic `t`.
struct Host {
    broker: Option<Broker>,
    _directory: tempfile::TempDir,
}

impl Host {
    /// Starts a broker and creates `t` with this many partitions. Without direct I/O, prints why the test is skipped
    /// and returns `None`.
    fn start(partitions: u32) -> Option<Self> {
        let directory = real_directory()?;
        let broker =
            Some(Broker::start(with_shards(small_config(directory.path()), 2)).expect("it starts"));
        let host = Self { broker, _directory: directory };
        host.client().admin().create_topic("t", partitions).expect("created");
        Some(host)
    }

    fn broker(&self) -> &Broker {
        self.broker.as_ref().expect("it runs")
    }

    fn builder(&self) -> Builder {
        Client::builder().address(self.broker().address())
    }

    fn client(&self) -> Client {
        self.builder().connect().expect("a client")
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if let Some(broker) = self.broker.take() {
            broker.stop();
        }
    }
}

/// Returns the values of partition 0 from `offset` to `end`, in order.
fn read(client: &Client, offset: u64, end: u64) -> Vec<Vec<u8>> {
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(offset)));
    let mut values = Vec::new();
    while offset + (values.len() as u64) < end {
        let batch = consumer.poll(PATIENCE).expect("sound data").expect("there is more");
        for record in batch.records() {
            assert_eq!(record.offset, Offset(offset + values.len() as u64));
            values.push(record.value.expect("a value").to_vec());
        }
    }
    values
}

#[test]
fn compressed_batches_round_trip() {
    let Some(host) = Host::start(1) else { return };
    let mut sent: Vec<Vec<u8>> = Vec::new();
    let mut saved = Vec::new();
    for compression in [Compression::None, Compression::Lz4, Compression::Zstd] {
        let linger = Duration::from_millis(200);
        let client = host.builder().compression(compression).linger(linger).connect();
        let client = client.expect("a client");
        let mut producer = client.producer();
        for number in 0..2000 {
            let value = format!("{compression}: order {number}, 3 apples, paid").into_bytes();
            let key = format!("customer {}", number % 10);
            let headers = [Header { name: "unit", value: Some(b"apple") }];
            let record = Record::to("t").key(&key).value(&value).headers(&headers);
            producer.send_and_forget(&record).expect("accepted");
            sent.push(value);
        }
        producer.flush().expect("flushed");
        let counters = client.counters();
        assert_eq!((counters.records_failed, counters.records_delivered), (0, 2000));
        saved.push(counters.bytes_saved * 100 / (counters.bytes_saved + counters.bytes_sent));
    }
    println!("saved, in percent: {saved:?}");
    assert!(saved[0] == 0 && saved[1] > 50 && saved[2] > 60, "{saved:?}");
    let client = host.client();
    assert!(read(&client, 0, 6000) == sent);
    // Starts in the middle of a batch.
    assert!(read(&client, 4321, 6000) == sent[4321..]);
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Offset(Offset(5000)));
    let batch = consumer.poll(PATIENCE).expect("sound data").expect("there is more");
    assert_eq!(batch.compression, Compression::Zstd);
    let record = batch.records().next().expect("a record");
    assert_eq!(record.key, Some(&b"customer 0"[..]));
    let headers: Vec<Header<'_>> = record.headers.collect();
    assert_eq!(headers, [Header { name: "unit", value: Some(b"apple") }]);
}

#[test]
fn invalid_compressed_batches_give_typed_errors_and_can_be_skipped() {
    // Only a broker that does not check them stores such batches.
    let Some(directory) = real_directory() else { return };
    let mut config = small_config(directory.path());
    config.kafka.check_compressed = false;
    let host = Host { broker: Some(Broker::start(config).unwrap()), _directory: directory };
    let client = host.client();
    client.admin().create_topic("t", 1).unwrap();
    let mut builder = BatchBuilder::new(1 << 16, 10);
    for _ in 0..3 {
        let value = Some(&[b'v'; 200][..]);
        builder.push(&NewRecord { timestamp: 7, value, ..NewRecord::default() }).expect("small");
    }
    let plain = builder.finish().to_vec();
    let header = *BatchView::parse(&plain).expect("sound").header();
    let forge = |records: &[u8]| {
        let mut batch = vec![0; BATCH_HEADER_BYTES];
        batch.extend_from_slice(records);
        header.seal(Compression::Zstd, &mut batch);
        batch
    };
    // A Zstandard frame that expands to blocks of 128 KiB of zeros: magic, a window of 1 MiB, then blocks of 4 bytes.
    let blocks = UNPACKED_BYTES_MAX / (128 << 10) + 1;
    let mut bomb = vec![0x28, 0xb5, 0x2f, 0xfd, 0, 0x50];
    for block in 0..blocks {
        let word = u32::from(block + 1 == blocks) | 1 << 1 | (128 << 10) << 3;
        bomb.extend_from_slice(&word.to_le_bytes()[..3]);
        bomb.push(0);
    }
    let garbage = forge(b"no frame of any codec");
    for batch in [plain.clone(), forge(&bomb), garbage, pack_batch(Compression::Lz4, plain)] {
        let length = (batch.len() as u32 + 5).to_be_bytes();
        let records =
            Records::Bytes([&[0; 8][..], &length, &[255, 255, 255, 255, 2], &batch].concat());
        let partition_data = vec![ProduceRequestPartition { index: 0, records }];
        let topic_data =
            vec![ProduceRequestTopic { name: "t".into(), partition_data, ..Default::default() }];
        let request =
            ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data };
        ask(host.broker().kafka_addresses()[0], &request, 9).unwrap();
    }

    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Beginning);
    let mut seen = Vec::new();
    let mut faults = Vec::new();
    while seen.len() < 6 {
        match consumer.poll(PATIENCE) {
            Ok(batch) => {
                seen.extend(batch.expect("there is more").records().map(|record| record.offset.0));
            }
            Err(failed) => {
                let Error::Unpack { first, end, fault } = failed.error else { panic!("{failed}") };
                faults.push((first.0, end.0, fault));
                consumer.seek("t", 0, Position::Offset(end));
            }
        }
    }
    assert_eq!(seen, [0, 1, 2, 9, 10, 11]);
    assert_eq!(faults, [(3, 6, PackFault::TooLarge), (6, 9, PackFault::Garbage)]);
    assert_eq!(client.counters().protocol_errors, 0);
}

/// Sends `v0`, `v1` … to partition `number % partitions`, and waits until all are acknowledged. Consumers can then read
/// them.
fn send_numbered(client: &Client, numbers: std::ops::Range<u64>, partitions: u64) {
    let mut producer = client.producer();
    for number in numbers {
        let value = format!("v{number}");
        let partition = (number % partitions) as u32;
        let record = Record::to("t").partition(partition).value(&value).timestamp_ms(number as i64);
        producer.send_and_forget(&record).expect("accepted");
    }
    producer.flush().expect("flushed");
}

/// Blocks on a future using only the standard library, since the client needs no async runtime.
fn block_on<F: Future>(future: F) -> F::Output {
    struct Unpark(std::thread::Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}

#[test]
fn iterator_stream_and_batch_access_can_be_mixed() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    // Creates at least ten batches.
    for part in 0..10 {
        send_numbered(&client, part * 300..part * 300 + 300, 1);
    }
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Beginning);
    let mut next = 0;
    let mut expect = |record: &ConsumedRecord| {
        assert_eq!(record.offset(), Offset(next));
        assert_eq!(record.value(), Some(format!("v{next}").as_bytes()));
        assert_eq!((record.topic(), record.partition()), ("t", 0));
        assert_eq!(record.timestamp_ms(), next as i64);
        assert!(record.append_time_ms() > 1_700_000_000_000);
        next += 1;
    };
    for record in consumer.records().take(7) {
        expect(&record.expect("sound data"));
    }
    assert_eq!(consumer.position("t", 0), Some(Offset(7)));
    for _ in 0..5 {
        let record = consumer.next_record(PATIENCE).expect("sound data").expect("there is more");
        expect(&record);
    }
    // Reads a stream of records and one of batches, without a runtime.
    for _ in 0..20 {
        let record = block_on(poll_fn(|cx| Pin::new(&mut consumer).poll_next(cx)));
        expect(&record.expect("it does not end").expect("sound data"));
    }
    let mut batches = consumer.batches();
    let batch = block_on(poll_fn(|cx| Pin::new(&mut batches).poll_next(cx)));
    for record in batch.expect("it does not end").expect("sound data") {
        expect(&record);
    }
    let record = consumer.next_record(PATIENCE).expect("sound data").expect("there is more");
    expect(&record);
    let batch = block_on(consumer.next_batch()).expect("sound data");
    batch.into_iter().for_each(|record| expect(&record));
    // Reads the remaining records until the consumer is idle.
    let left = 3000 - consumer.position("t", 0).expect("known").0;
    let mut records = consumer.into_iter().until_idle(PATIENCE);
    for record in records.by_ref().take(left as usize) {
        expect(&record.expect("sound data"));
    }
    assert!(records.until_idle(Duration::from_millis(700)).next().is_none());
    assert_eq!(next, 3000);
}

#[test]
fn consumer_iterator_waits_for_later_records() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::End);
    let (sender, receiver) = std::sync::mpsc::channel();
    let reader = std::thread::spawn(move || {
        for record in consumer {
            let record = record.expect("sound data");
            // A record can be sent to another thread.
            sender.send(record.clone()).expect("the test is receiving");
            if record.value() == Some(b"last") {
                break;
            }
        }
    });
    let producer = client.producer();
    let mut sent = 0;
    // The consumer resolves `End` only when it starts to fetch. Until it receives a record, its start position may be
    // after the last record sent.
    while receiver.recv_timeout(Duration::from_millis(20)).is_err() {
        producer.send(&Record::to("t").value("first")).expect("accepted").wait().expect("stored");
        sent += 1;
    }
    producer.send(&Record::to("t").value("last")).expect("accepted").wait().expect("stored");
    let last = receiver.iter().last().expect("the last one");
    assert_eq!((last.value(), last.offset()), (Some(&b"last"[..]), Offset(sent)));
    reader.join().expect("it ends");
}

#[test]
fn pause_seek_and_resume_work_inside_a_batch() {
    let Some(host) = Host::start(2) else { return };
    let client = host.client();
    send_numbered(&client, 0..2000, 2);
    let mut consumer = client.consumer();
    for partition in 0..2 {
        consumer.assign("t", partition, Position::Beginning);
    }
    let mut next = [0u64; 2];
    let mut take = |consumer: &mut Consumer, patience| {
        let record = consumer.next_record(patience).expect("sound data")?;
        let at = &mut next[record.partition() as usize];
        assert_eq!(record.offset(), Offset(*at));
        let number = *at * 2 + u64::from(record.partition());
        assert_eq!(record.value(), Some(format!("v{number}").as_bytes()));
        *at += 1;
        Some(record.partition())
    };
    let first = take(&mut consumer, PATIENCE).expect("there is more");
    // The rest of the paused partition's batch is held back. The other partition is delivered completely.
    consumer.pause("t", first);
    for _ in 0..1000 {
        assert_eq!(take(&mut consumer, PATIENCE), Some(1 - first));
    }
    assert_eq!(take(&mut consumer, Duration::from_millis(700)), None);
    assert_eq!(consumer.position("t", first), Some(Offset(1)));
    consumer.resume("t", first);
    for _ in 0..999 {
        assert_eq!(take(&mut consumer, PATIENCE), Some(first));
    }
    // Seeks back with each kind of position.
    for (position, expected) in [
        (Position::Beginning, 0),
        (Position::Offset(Offset(17)), 17),
        (Position::Offset(Offset(999)), 999),
    ] {
        consumer.seek("t", 1, position);
        let record = consumer.next_record(PATIENCE).expect("sound data").expect("it is there");
        assert_eq!((record.partition(), record.offset()), (1, Offset(expected)));
    }
    consumer.seek("t", 1, Position::End);
    wait_for_position(&consumer, 1, Offset(1000));
    assert!(consumer.next_record(Duration::from_millis(100)).expect("sound data").is_none());
    send_numbered(&client, 2001..2002, 2);
    let record = consumer.next_record(PATIENCE).expect("sound data").expect("it is there");
    assert_eq!(record.value(), Some(&b"v2001"[..]));
}

#[test]
fn seek_by_time_finds_the_first_record_at_or_after_it() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    let producer = client.producer();
    let mut reports = Vec::new();
    for number in 0..3 {
        let value = format!("v{number}");
        let sent = producer.send(&Record::to("t").value(&value)).expect("accepted");
        reports.push(sent.wait().expect("stored"));
        // Gives each append its own millisecond.
        std::thread::sleep(Duration::from_millis(5));
    }
    let mut consumer = client.consumer();
    consumer.assign("t", 0, Position::Beginning);
    for (number, report) in (0..).zip(&reports) {
        consumer.seek("t", 0, Position::AppendTime(report.append_time_ms));
        let record = consumer.next_record(PATIENCE).expect("sound data").expect("it is there");
        assert_eq!(record.offset(), Offset(number));
    }
    client.admin().create_topic("old", 1).expect("created");
    let old = Record::to("old").value("x").timestamp_ms(5);
    producer.send(&old).expect("accepted").wait().expect("stored");
    let found = |at| client.admin().offsets("old", 0, at).expect("answered");
    assert_eq!(found(Position::HighestTimestamp).timestamp_ms, Some(5));
    assert_eq!(found(Position::Time(6)).found, Offset(1));
    assert_eq!(found(Position::AppendTime(6)).found, Offset(0));
    // A time after all records means the end.
    consumer.seek("t", 0, Position::Time(reports[2].append_time_ms + 3_600_000));
    wait_for_position(&consumer, 0, Offset(3));
    assert!(consumer.next_record(Duration::from_millis(100)).expect("sound data").is_none());
    assert_eq!(consumer.position("t", 0), Some(Offset(3)));
}

#[test]
fn offset_out_of_range_fails_or_resets_as_configured() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    send_numbered(&client, 0..10, 1);
    let at = |out_of_range| {
        let config = ConsumerConfig::default().out_of_range(out_of_range);
        let mut consumer = client.consumer_with(config);
        consumer.assign("t", 0, Position::Offset(Offset(50)));
        consumer
    };
    let mut telling = at(OutOfRange::Error);
    let error = telling.next_record(PATIENCE).expect_err("it tells");
    let (offset, log_start, committed_end) = (Offset(50), Offset(0), Offset(10));
    assert_eq!(error.error, Error::OffsetOutOfRange { offset, log_start, committed_end });
    telling.seek("t", 0, Position::Offset(Offset(9)));
    let record = telling.next_record(PATIENCE).expect("sound data").expect("it is there");
    assert_eq!(record.offset(), Offset(9));

    let mut earliest = at(OutOfRange::Earliest);
    let record = earliest.next_record(PATIENCE).expect("sound data").expect("it is there");
    assert_eq!(record.offset(), Offset(0));

    let mut latest = at(OutOfRange::Latest);
    wait_for_position(&latest, 0, Offset(10));
    assert!(latest.next_record(Duration::from_millis(300)).expect("sound data").is_none());
    send_numbered(&client, 10..11, 1);
    let record = latest.next_record(PATIENCE).expect("sound data").expect("it is there");
    assert_eq!(record.offset(), Offset(10));
    assert_eq!(client.counters().positions_moved, 2);
}

#[test]
fn fetch_ahead_stays_within_its_budget() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    let mut producer = client.producer();
    let value = vec![b'v'; 100_000];
    for _ in 0..100 {
        producer.send_and_forget(&Record::to("t").value(&value)).expect("accepted");
    }
    producer.flush().expect("flushed");
    let config = ConsumerConfig::default().ahead_bytes_max(1 << 20).partition_bytes_max(300_000);
    let mut consumer = client.consumer_with(config);
    consumer.assign("t", 0, Position::Beginning);
    let first = consumer.next_record(PATIENCE).expect("sound data").expect("it is there");
    assert_eq!(first.offset(), Offset(0));
    // The client prefetches while the application consumes nothing, and then stops.
    eventually(PATIENCE, || (client.counters().records_fetched > 1).then_some(()).ok_or("none"));
    let mut before = 0;
    loop {
        std::thread::sleep(Duration::from_millis(200));
        let fetched = client.counters().records_fetched;
        if fetched == before {
            break;
        }
        before = fetched;
    }
    // The budget holds 10 records of 100,000 bytes. One batch may exceed it, and one fetch was in flight.
    assert!((2..=16).contains(&before), "{before} records ahead");
    let rest = consumer.records().until_idle(PATIENCE).take(99);
    let rest: Result<Vec<_>, _> = rest.collect();
    assert_eq!(rest.expect("sound data").len(), 99);
    assert!(consumer.next_record(Duration::from_millis(700)).expect("sound data").is_none());
}

#[test]
fn latency_objective_is_reported_as_met_or_missed() {
    let Some(host) = Host::start(1) else { return };
    let (sender, receiver) = std::sync::mpsc::channel();
    let send = |client: &Client| {
        let producer = client.producer();
        producer.send(&Record::to("t").value("v")).expect("accepted").wait().expect("stored");
    };
    // An objective of one hour for an fsync, which every machine meets.
    let client = host.builder().objective(Duration::from_secs(3_600)).connect().expect("a client");
    assert_eq!(client.objective().map(|report| report.state), Some(ObjectiveState::Measuring));
    while client.objective().is_some_and(|report| report.state == ObjectiveState::Measuring) {
        send(&client);
    }
    let report = client.objective().expect("it has one");
    assert_eq!(report.state, ObjectiveState::Met);
    assert!(report.p99 <= report.goal && report.records_per_second > 0, "{report:?}");

    // An objective of one microsecond, which no network meets.
    let goal = Duration::from_micros(1);
    let builder = host.builder().objective(goal).on_objective(move |report| {
        sender.send(*report).expect("the test is receiving");
    });
    let client = builder.connect().expect("a client");
    let report = loop {
        send(&client);
        if let Ok(report) = receiver.try_recv() {
            break report;
        }
    };
    assert_eq!((report.state, report.goal), (ObjectiveState::Missed, goal));
    assert!(report.p99 > goal);
    assert!(host.client().objective().is_none(), "who states none has none");
}

#[test]
fn delivery_reports_level_and_error_of_each_record() {
    let Some(host) = Host::start(1) else { return };
    let client = host.builder().durability(Durability::LeaderMemory).connect().expect("a client");
    let producer = client.producer();
    // Uses the default durability level, and then a per-record level.
    let record = Record::to("t").value("v");
    let report = producer.send(&record).expect("accepted").wait().expect("stored");
    assert!(report.append_time_ms > 1_700_000_000_000);
    let durable = record.level(Durability::QuorumDurable);
    let report = block_on(producer.send(&durable).expect("accepted")).expect("stored");
    assert_eq!((report.level, report.offset), (Durability::QuorumDurable, Some(Offset(1))));
    // Reports by callback, with the tag of the send.
    let (sender, receiver) = std::sync::mpsc::channel();
    let calling = producer.on_delivery(move |tag, outcome| {
        sender
            .send((tag, outcome.map(|report| report.offset).map_err(Clone::clone)))
            .expect("the test is receiving");
    });
    calling.send(&durable, 77).expect("accepted");
    assert_eq!(receiver.recv_timeout(PATIENCE), Ok((77, Ok(Some(Offset(2))))));
    calling.flush().expect("flushed");
    // A record that can never be stored fails with a definite error that is not retryable.
    let missing = producer.send(&record.partition(9)).expect("accepted");
    let error = missing.wait().expect_err("there is no partition 9");
    let topic: Arc<str> = "t".into();
    assert_eq!(error, Error::UnknownPartition { topic, partition: 9 });
    assert!(error.is_definite() && !error.may_retry());
    let missing = producer.send(&Record::to("missing").value("v")).expect("accepted");
    let error = missing.wait().expect_err("there is no such topic");
    assert_eq!(error, Error::UnknownTopic("missing".into()));
    assert!(error.is_definite() && !error.may_retry());
    let huge = vec![0; 17 << 20];
    let error = producer.send(&Record::to("t").value(&huge)).expect_err("no frame holds it");
    assert!(matches!(error, Error::InvalidRecord(_)) && error.is_definite() && !error.may_retry());
    // A full buffer is temporary: the error is definite and retryable.
    assert!(Error::Full.is_definite() && Error::Full.may_retry());
}

#[test]
fn flush_waits_for_all_records_and_keys_keep_their_partition() {
    let Some(host) = Host::start(8) else { return };
    let client = host.builder().linger(Duration::from_secs(600)).connect().expect("a client");
    let mut producer = client.producer();
    let mut sent = Vec::new();
    for number in 0..400u32 {
        let key = format!("customer {number}");
        let record = Record::to("t").key(&key).value("v");
        sent.push((key.clone(), producer.send(&record).expect("accepted")));
    }
    // Without the flush the records would linger for ten minutes.
    producer.flush().expect("flushed");
    for (key, delivery) in sent {
        assert!(delivery.is_done());
        let report = delivery.wait().expect("stored");
        assert_eq!(report.partition, partition_of_key(key.as_bytes(), 8));
    }
    // A flush also waits for all callbacks. A flush inside a callback does not wait.
    let called = Arc::new(AtomicUsize::new(0));
    let (counter, inside) = (Arc::clone(&called), producer.clone());
    let calling = producer.on_delivery(move |_, outcome| {
        outcome.expect("stored");
        std::thread::sleep(Duration::from_millis(10));
        assert_eq!(inside.clone().flush(), Err(Error::WouldDeadlock));
        counter.fetch_add(1, Ordering::Relaxed);
    });
    (0..8).for_each(|tag| calling.send(&Record::to("t").value("v"), tag).expect("accepted"));
    calling.flush().expect("flushed");
    assert_eq!(called.load(Ordering::Relaxed), 8);
}

#[test]
fn send_all_uses_one_batch_and_tells_which_record_failed() {
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    let (producer, record) = (client.producer(), Record::to("t").value("v"));
    assert_eq!(producer.send_all(&[]).wait().unwrap(), []);
    for (round, last) in [(1, 49), (2, 99)] {
        assert_eq!(producer.send_all(&[record; 50]).wait().unwrap()[49].offset, Some(Offset(last)));
        assert_eq!(client.counters().batches_sent, round);
    }
    let error = producer.send_all(&[record, record.partition(9), record]).wait().unwrap_err();
    assert!(matches!(error.results[..], [Ok(_), Err(Error::UnknownPartition { .. }), Ok(_)]));
    assert!(error.to_string().starts_with("1 of 3 records failed"), "{error}");
}

#[test]
fn consumer_far_behind_is_served_from_read_ahead() {
    let Some(directory) = real_directory() else { return };
    // The tail cache of this budget holds half of the records.
    let mut config = small_config(directory.path());
    config.memory.shard_bytes = 16 << 20;
    let broker = Broker::start(config).expect("it starts");
    let client = Client::builder().address(broker.address()).memory_max(1 << 20).connect().unwrap();
    client.admin().create_topic("t", 1).expect("created");
    let values: Vec<_> = (0..1_000u32).map(|it| it.to_be_bytes().repeat(3_000)).collect();
    let records: Vec<_> = values.iter().map(|it| Record::to("t").value(it)).collect();
    client.producer().send_all(&records).wait().expect("waits for room in the budget");

    assert!(read(&client, 0, 1_000) == values);
    assert!(client.admin().status("").unwrap().total("log_reads_ahead_served") > Some(0));
}

#[test]
fn cache_grows_into_the_spare_memory_of_the_host_and_returns_it_after_a_purge() {
    let memory = corelog_tuning::Cgroup::of_this_process();
    let half = memory.usable_memory_bytes().map(|bytes| bytes / 2);
    if memory.available_memory_bytes < half.max(Some(2 << 30)) {
        return corelog_testhost::skip("the host has little spare memory");
    }
    let Some(host) = Host::start(1) else { return };
    let client = host.client();
    let total = |name| client.admin().status("").unwrap().total(name).unwrap();

    // Beyond 48 MiB, the cache needs prepared pages.
    let value = vec![7; 500 << 10];
    eventually(PATIENCE, || {
        client.producer().send_all(&[Record::to("t").value(&value); 8]).wait().unwrap();
        (total("tail_cache_spare_bytes") > 64 << 20).then_some(()).ok_or("the cache stays small")
    });
    assert!(total("memory_used_bytes") < 48 << 20);
    assert!(total("tail_cache_us") > 0);

    client.admin().delete_and_purge_topic("t").unwrap();
    eventually(PATIENCE, || {
        (total("tail_cache_spare_bytes") < 16 << 20).then_some(()).ok_or("the cache stays large")
    });
}

#[test]
fn thirty_days_in_the_settings_hold_although_the_default_retention_is_shorter() {
    let Some(directory) = real_directory() else { return };
    let mut config = small_config(directory.path());
    config.log.retention_ms = 60_000;
    let broker = Broker::start(config).expect("it starts");
    let client = Client::builder().address(broker.address()).connect().expect("a client");

    let usual = client.admin().create_topic("usual", 1).expect("created");
    assert_eq!(usual.settings.retention_ms, Some(60_000));

    let settings = TopicSettings { retention_ms: Some(30 * 86_400_000), ..TopicSettings::new(1) };
    let month = client.admin().create_topic_with("month", settings).expect("created");
    assert_eq!(month.settings.retention_ms, settings.retention_ms);
}
