//! Consumers with a backlog, which may be slow, far away, or behind in one partition. The tests count bytes and fetches.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::STEP_WORK_MAX;
use corelog_kafka::KafkaError;
use corelog_kafka::message::FetchRequest;
use corelog_protocol::Durability;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::FetchReply;
use corelog_sim::kafka::batches_of;

use self::Protocol::{Kafka, Native};
use super::bucket::scene::attachment;
use super::data::fetch_of;
use super::world::{Client, World, batch, kafka_fetch, produce};

const LARGE_RECORD_BYTES: usize = 50_000;
const WORK_PER_RECORD: Nanos = Nanos::from_millis(200);
const DISTANCE: Nanos = Nanos::from_millis(100);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Protocol {
    Native,
    Kafka,
}

/// A restarted broker with the default memory budget, whose topic has one record per batch.
struct Backlog {
    world: World,
    partitions: Vec<PartitionId>,
    ends: Vec<u64>,
    /// Stored bytes per record, excluding indexes.
    record_bytes: u64,
    bucket_bytes: Rc<Cell<u64>>,
}

/// A consumer with its protocol's default limits.
struct Consumer {
    protocol: Protocol,
    client: Client,
    /// In the order of the next request.
    positions: Vec<Position>,
    partition_bytes_max: i32,
    next_fetch_at: Monotonic,
}

#[derive(Clone, Copy)]
struct Position {
    index: usize,
    offset: u64,
}

#[derive(Debug)]
struct Cost {
    fetches: u64,
    /// Bytes read from the disk and the bucket, as a percentage of the stored bytes that the consumers received.
    read_percent: u64,
}

impl Backlog {
    /// `layout` gives the partition index of each record.
    fn new(
        shards: u16,
        count: u32,
        value_bytes: usize,
        layout: impl Iterator<Item = usize>,
    ) -> Self {
        let mut world = World::with(shards, |config| {
            config.log.segment_bytes = 8 << 20;
            config.log.scrub_bytes_per_second = 0;
            config.frame_bytes_max = 1 << 20;
        });
        let (client, partitions) = world.orders(count);
        let batch = batch(&"x".repeat(value_bytes), 1);
        let mut ends = vec![0; partitions.len()];
        for indexes in layout.collect::<Vec<_>>().chunks(500_000 / value_bytes) {
            for &index in indexes {
                world.queue(
                    client,
                    &produce(partitions[index], Durability::QuorumDurable, 1, &batch),
                );
                ends[index] += 1;
            }
            world.run();
            assert_eq!(
                world.take(client).iter().flat_map(|ack| ack.offset()).count(),
                indexes.len()
            );
        }

        let lanes = world.nodes.iter().flat_map(|node| node.shard.lane_counters());
        let stored_bytes: u64 = lanes.map(|(_, log)| log.bytes_data + log.bytes_padding).sum();
        let record_bytes = stored_bytes / ends.iter().sum::<u64>();
        world.crash_and_restart(shards);
        Self { world, partitions, ends, record_bytes, bucket_bytes: Rc::default() }
    }

    /// 120 MB of large records, spread evenly.
    fn of_large_records(count: u32) -> Self {
        Self::new(1, count, LARGE_RECORD_BYTES, (0..count as usize).cycle().take(2_400))
    }

    fn move_to_bucket(&mut self) {
        let client = self.world.client(0);
        self.world.ask(client, 1, &attachment());
        self.world.pass(Nanos::from_secs(120));
        self.record_bytes = LARGE_RECORD_BYTES as u64;

        let bucket_bytes = Rc::clone(&self.bucket_bytes);
        self.world.bucket_fault = Some(Box::new(move |order| {
            if let BucketRequest::Get { range: Some(range), .. } = order {
                bucket_bytes.update(|bytes| bytes + range.len() as u64);
            }
            None
        }));
    }

    fn disk_bytes(&self) -> u64 {
        let lanes = self.world.nodes.iter().flat_map(|node| node.shard.lane_counters());
        lanes.map(|(_, log)| log.reads_cold_bytes).sum()
    }

    fn read_bytes(&self) -> u64 {
        self.disk_bytes() + self.bucket_bytes.get()
    }

    /// Creates a consumer of all partitions that has already read `percent` percent of each.
    fn consumer(&mut self, protocol: Protocol, percent: u64) -> Consumer {
        let client = match protocol {
            Native => self.world.client(0),
            Kafka => self.world.connect_kafka(0),
        };
        let position_of = |(index, end)| Position { index, offset: end * percent / 100 };
        Consumer {
            protocol,
            client,
            positions: self.ends.iter().enumerate().map(position_of).collect(),
            partition_bytes_max: 1 << 20,
            next_fetch_at: self.world.now.monotonic,
        }
    }

    fn kafka_request(consumer: &Consumer) -> FetchRequest {
        let topic_of = |position: &Position| {
            let mut topic = kafka_fetch("orders", position.index as i32, position.offset as i64)
                .topics
                .remove(0);
            topic.partitions[0].partition_max_bytes = consumer.partition_bytes_max;
            topic
        };
        let topics = consumer.positions.iter().map(topic_of).collect();
        FetchRequest {
            topics,
            max_bytes: 50 << 20,
            min_bytes: 1,
            max_wait_ms: 500,
            ..Default::default()
        }
    }

    /// Returns the offsets of the batches for each position.
    fn call(&mut self, consumer: &Consumer) -> Vec<Vec<u64>> {
        if consumer.protocol == Kafka {
            self.world.kafka_ask(consumer.client, 12, 1, &Self::kafka_request(consumer));
            let (_, response) =
                self.until(|world| world.kafka_take::<FetchRequest>(consumer.client, 12));
            let answers = response.responses.iter().flat_map(|topic| &topic.partitions);
            return answers
                .inspect(|answer| assert_eq!(answer.error_code, KafkaError::NONE))
                .map(|answer| {
                    batches_of(&answer.records).iter().map(|batch| batch.base_offset).collect()
                })
                .collect();
        }

        let wanted: Vec<_> = consumer
            .positions
            .iter()
            .map(|position| (self.partitions[position.index], position.offset))
            .collect();
        self.world.ask(consumer.client, 1, &fetch_of(&wanted, 500, 1));
        let frame = self.until(|world| world.take(consumer.client).pop());
        let reply = FetchReply::decode(&frame.control).unwrap();
        let parts = reply.split(&frame.payload).unwrap();
        parts
            .map(|(_, entries)| {
                Entries::new(entries).map(|entry| entry.unwrap().0.base_offset.0).collect()
            })
            .collect()
    }

    fn until<T>(&mut self, take_reply: impl Fn(&mut World) -> Option<T>) -> T {
        for _ in 0..1_000 {
            if let Some(reply) = take_reply(&mut self.world) {
                return reply;
            }
            self.world.pass(Nanos::from_millis(1));
        }
        panic!("no reply");
    }

    /// Fetches once and returns the number of records. As in the Java consumer, partitions that returned records move
    /// to the end.
    fn fetch(&mut self, consumer: &mut Consumer) -> u64 {
        let found = self.call(consumer);
        let mut served = Vec::new();
        for (position, offsets) in std::mem::take(&mut consumer.positions).into_iter().zip(&found) {
            let end = position.offset + offsets.len() as u64;
            assert!(offsets.iter().copied().eq(position.offset..end));
            let list = if offsets.is_empty() { &mut consumer.positions } else { &mut served };
            list.push(Position { offset: end, ..position });
        }
        consumer.positions.append(&mut served);
        found.iter().map(|offsets| offsets.len() as u64).sum()
    }

    /// Runs the consumers to the end of the log. Each is delayed by `distance` after every fetch, and by `work` after
    /// every record.
    fn catch_up(&mut self, mut consumers: Vec<Consumer>, distance: Nanos, work: Nanos) -> Cost {
        let read_before = self.read_bytes();
        let mut fetches = 0;
        let mut records = 0;
        while let Some(consumer) =
            consumers.iter_mut().min_by_key(|consumer| consumer.next_fetch_at)
        {
            let now = self.world.now.monotonic;
            self.world.pass(consumer.next_fetch_at.max(now) - now);
            let count = self.fetch(consumer);
            consumer.next_fetch_at = self.world.now.monotonic + distance + Nanos(count * work.0);
            records += count;
            fetches += 1;
            assert!(fetches < 5_000, "no progress");

            let is_behind = |position: &Position| position.offset < self.ends[position.index];
            consumers.retain(|consumer| consumer.positions.iter().any(is_behind));
        }

        // Later consumers must not find any of this data in memory.
        self.world.pass(Nanos::from_secs(5));
        let read_percent =
            (100 * (self.read_bytes() - read_before)).div_ceil(records * self.record_bytes);
        Cost { fetches, read_percent }
    }

    /// `count` consumers of each protocol begin at different positions.
    #[track_caller]
    fn assert_read_once(&mut self, count: u64, work: Nanos) {
        for protocol in [Native, Kafka] {
            let consumers =
                (0..count).map(|number| self.consumer(protocol, 100 * number / count)).collect();
            let cost = self.catch_up(consumers, Nanos(0), work);
            println!("{count} of {protocol:?} with {work:?} for a record: {cost:?}");
            assert!(cost.read_percent <= 115, "{protocol:?}: {cost:?}");
        }
    }
}

#[test]
fn fast_and_slow_consumers_read_the_disk_once() {
    let mut backlog = Backlog::of_large_records(48);
    for (count, work) in [(1, Nanos(0)), (1, WORK_PER_RECORD), (10, WORK_PER_RECORD)] {
        backlog.assert_read_once(count, work);
    }
}

#[test]
fn fast_and_slow_consumers_read_the_bucket_once() {
    let mut backlog = Backlog::of_large_records(24);
    backlog.move_to_bucket();
    let disk_bytes = backlog.disk_bytes();
    for (count, work) in [(1, Nanos(0)), (1, WORK_PER_RECORD), (10, WORK_PER_RECORD)] {
        backlog.assert_read_once(count, work);
    }
    assert_eq!(backlog.disk_bytes(), disk_bytes);
}

#[test]
fn small_records_of_many_partitions_are_read_once_also_if_some_partitions_begin_early() {
    let mut backlog = Backlog::new(1, 300, 900, (0..300).cycle().take(45_000));
    backlog.assert_read_once(1, Nanos(0));
    backlog.assert_read_once(10, Nanos(0));

    // A consumer fetches each partition as soon as it has looked up the offset.
    for protocol in [Native, Kafka] {
        let mut consumer = backlog.consumer(protocol, 0);
        let late: Vec<_> =
            consumer.positions.extract_if(.., |position| position.index % 3 > 0).collect();
        backlog.fetch(&mut consumer);
        consumer.positions.extend(late);
        let cost = backlog.catch_up(vec![consumer], Nanos(0), Nanos(0));
        assert!(cost.read_percent <= 115, "{protocol:?}: {cost:?}");
    }
}

#[test]
fn quiet_partitions_stay_beside_a_busy_one_whose_blocks_they_share() {
    let layout = (0..30_000).map(|number| if number % 3 == 0 { number / 3 % 20 } else { 0 });
    Backlog::new(1, 20, 900, layout).assert_read_once(1, Nanos(0));
}

#[test]
fn partition_that_is_far_behind_does_not_hold_up_the_others() {
    let mut backlog = Backlog::new(1, 8, 10_000, (0..8).cycle().take(12_000));
    for protocol in [Native, Kafka] {
        let mut consumer = backlog.consumer(protocol, 95);
        consumer.positions[0].offset = 0;
        (0..10).for_each(|_| _ = backlog.fetch(&mut consumer));
        let behind = consumer.positions.iter().filter(|position| position.offset < backlog.ends[0]);
        assert_eq!(behind.map(|position| position.index).collect::<Vec<_>>(), [0], "{protocol:?}");
    }
}

/// Kafka needs 6 fetches.
#[test]
fn distant_consumer_gets_160_mb_in_at_most_9_fetches() {
    for (shards, records_in_a_row) in [(1, 1), (1, 100), (8, 1)] {
        let layout = (0..3_200).map(|number| number / records_in_a_row % 32);
        let mut backlog = Backlog::new(shards, 32, LARGE_RECORD_BYTES, layout);
        let consumer = backlog.consumer(Kafka, 0);
        backlog.world.step_work_max = 0;
        let cost = backlog.catch_up(vec![consumer], DISTANCE, Nanos(0));
        println!("{shards} shards, {records_in_a_row} in a row: {cost:?}");
        assert!(cost.fetches <= 9, "{shards} shards: {cost:?}");
        assert!(backlog.world.step_work_max <= STEP_WORK_MAX);
    }
}

/// Kafka needs 9 fetches.
#[test]
fn distant_consumer_gets_10_mib_of_one_partition_however_many_shards_are_idle() {
    for shards in [1, 8] {
        let mut backlog =
            Backlog::new(shards, 32, LARGE_RECORD_BYTES, std::iter::repeat_n(5, 1_600));
        let consumer = Consumer { partition_bytes_max: 10 << 20, ..backlog.consumer(Kafka, 0) };
        let cost = backlog.catch_up(vec![consumer], DISTANCE, Nanos(0));
        println!("{shards} shards: {cost:?}");
        assert!(cost.fetches <= 10, "{shards} shards: {cost:?}");
    }
}

#[test]
fn consumer_on_a_slow_link_keeps_its_connection_while_a_large_response_arrives() {
    let mut backlog = Backlog::new(1, 8, LARGE_RECORD_BYTES, (0..8).cycle().take(400));
    let mut consumer = backlog.consumer(Kafka, 0);
    backlog.fetch(&mut consumer);

    let world = &mut backlog.world;
    world.link(consumer.client).is_stalled = true;
    world.kafka_ask(consumer.client, 12, 1, &Backlog::kafka_request(&consumer));
    while world.kafka_take::<FetchRequest>(consumer.client, 12).is_none() {
        // The link carries 100 KB/s.
        let bytes = world.complete_stalled_send(consumer.client);
        assert!(bytes <= 2_000_000);
        world.pass(Nanos::from_millis(bytes as u64 / 100));
        assert!(!world.is_closed(consumer.client));
    }
}

#[test]
fn read_ahead_of_departed_consumers_is_bounded_and_makes_way_for_a_new_one() {
    let mut backlog = Backlog::new(1, 32, LARGE_RECORD_BYTES, (0..32).cycle().take(3_200));
    for percent in (20..100).step_by(5) {
        let mut departed = backlog.consumer(Kafka, percent);
        departed.partition_bytes_max = 150_000;
        backlog.fetch(&mut departed);
    }
    backlog.world.pass(Nanos::from_secs(5));
    let bytes = backlog.world.nodes[0].memory.used_bytes();
    assert!((48 << 20..=100 << 20).contains(&bytes), "{bytes}");

    backlog.world.pass(Nanos::from_secs(600));
    let mut consumer = backlog.consumer(Kafka, 0);
    backlog.fetch(&mut consumer);
    assert!(backlog.fetch(&mut consumer) as usize * LARGE_RECORD_BYTES > 16 << 20);
}
