//! A disk or bucket read counts against its client's quota, and is canceled when the client disconnects (I21).

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_kafka::message::{
    ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic, encode_request,
};
use corelog_protocol::access::{
    Operation, Pattern, Quota, QuotaEntity, QuotaKind, ResourceKind, Rule,
};
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AccessEdit, Fetch, Message, OffsetSearch, Offsets, OffsetsQuery, OffsetsReply, QueueConfigure,
    QueueDescribe, QueueSettings, QueueWatch,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::Event;

use super::{Client, World, batch, certificate, log_in, produce, set, shop};
use crate::shard::bucket::scene::{EVICTION, attachment};
use crate::shard::data::{fetch_of, records};
use crate::shard::world::{kafka_produce, security};

const BATCHES: u64 = 100;
const BATCH_BYTES: usize = 50_000;
const BYTES_OUT: u64 = 100_000;
const SECOND: Nanos = Nanos::from_secs(1);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Source {
    Disk,
    Bucket,
}

/// Each source, for a client on the partition's shard and for one on the other shard.
const CASES: [(Source, usize); 4] =
    [(Source::Disk, 0), (Source::Disk, 1), (Source::Bucket, 0), (Source::Bucket, 1)];

/// A broker with two shards, and a partition whose records are not cached. Batch `n` has the timestamp `n`.
struct Backlog {
    world: World,
    partition: PartitionId,
    bucket_bytes: Rc<Cell<u64>>,
}

fn right() -> Rule {
    Rule::allow(shop(), Operation::All, ResourceKind::Topic, Pattern::from_text("*"))
}

impl Backlog {
    fn new(source: Source) -> Self {
        let mut world = World::with(2, |config| {
            config.security = Some(security());
            config.log.scrub_bytes_per_second = 0;
        });
        let on_queues =
            Rule::allow(shop(), Operation::All, ResourceKind::Group, Pattern::from_text("*"));
        world.change_access(&[right(), on_queues].map(AccessEdit::AddRule));
        let admin = world.superuser(0);
        let partition = world.create_topic(admin, "orders", 1).places[0].partition;
        // The last 40 batches fill the segments that are not evicted.
        for timestamp in 0..BATCHES as i64 + 40 {
            let mut builder = BatchBuilder::new(1 << 20, 1);
            let value = Some(&[b'v'; BATCH_BYTES][..]);
            builder.push(&NewRecord { timestamp, value, ..NewRecord::default() }).unwrap();
            world.commit(admin, partition, builder.finish());
        }
        if source == Source::Bucket {
            world.ask(admin, 2, &attachment());
            world.pass(EVICTION);
            world.pass(EVICTION);
        }
        world.crash_and_restart(2);
        world.pass(Nanos::from_secs(5));

        let bucket_bytes = Rc::new(Cell::new(0));
        let counted = Rc::clone(&bucket_bytes);
        world.bucket_fault = Some(Box::new(move |request| {
            if let BucketRequest::Get { range: Some(range), .. } = request {
                counted.set(counted.get() + range.len() as u64);
            }
            None
        }));
        let mut backlog = Self { world, partition, bucket_bytes };
        assert_eq!(backlog.local_start() >= BATCHES, source == Source::Bucket);
        backlog
    }

    fn local_start(&mut self) -> u64 {
        let admin = self.world.superuser(0);
        let query = OffsetsQuery {
            search: Some(OffsetSearch::LocalStart),
            ..OffsetsQuery::bounds(self.partition)
        };
        let reply = self.world.call(admin, 2, &Offsets { partitions: vec![query] });
        OffsetsReply::decode(&reply.control).unwrap().partitions[0].offset_at.unwrap().0
    }

    fn read_bytes(&self) -> u64 {
        let lanes = self.world.nodes.iter().flat_map(|node| node.shard.lane_counters());
        self.bucket_bytes.get() + lanes.map(|(_, counters)| counters.reads_cold_bytes).sum::<u64>()
    }

    /// Lookups that jump through the backlog, so that each needs a separate read.
    fn lookups(&self) -> Offsets {
        let query = |number: u64| OffsetsQuery {
            search: Some(OffsetSearch::Timestamp((number * 37 % BATCHES) as i64)),
            ..OffsetsQuery::bounds(self.partition)
        };
        Offsets { partitions: (0..1_024).map(query).collect() }
    }

    fn create_queue(&mut self, client: Client) {
        let (partition, settings) = (self.partition, Some(QueueSettings::default()));
        let configure =
            QueueConfigure { partition, queue: "jobs".into(), settings, ..Default::default() };
        // The first request starts the replay of the queues.
        for _ in 0..2 {
            self.world.ask(client, 2, &configure);
            self.world.pass(Nanos::from_millis(500));
        }
    }

    /// Holds all reads, calls `begin` to start some and `end` to remove their client, and then releases the reads.
    /// Returns the bytes read from then on, excluding reads that were already submitted.
    fn bytes_read_after(
        &mut self,
        begin: impl FnOnce(&mut World),
        end: impl FnOnce(&mut World),
    ) -> u64 {
        self.world.is_disk_held = true;
        self.world.held_lane = self.lane();
        self.world.held_bucket_requests = Some(Vec::new());
        let bytes_at_first = self.read_bytes();
        begin(&mut self.world);
        end(&mut self.world);

        let orders = self.world.held_bucket_requests.take().unwrap();
        assert!(!orders.is_empty() || self.read_bytes() > bytes_at_first, "no read has begun");
        orders
            .iter()
            .for_each(|(shard, request)| self.world.complete_bucket_request(*shard, request));
        let bytes_before = self.read_bytes();
        self.world.release_disk();
        self.world.pass(Nanos::from_secs(3));
        self.read_bytes() - bytes_before
    }

    fn lane(&self) -> Option<corelog_protocol::ids::LaneId> {
        let topic = self.world.nodes[0].shard.view().topic("orders")?;
        topic.partitions().next().map(|(_, assignment)| assignment.lane)
    }

    fn assert_idle(&self) {
        assert!(self.world.nodes.iter().all(|node| node.shard.is_idle()));
    }
}

fn kafka_lookup(timestamp: i64) -> Vec<u8> {
    let partitions = vec![ListOffsetsRequestPartition { timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsRequestTopic { name: "orders".into(), partitions }];
    encode_request(&ListOffsetsRequest { topics, ..Default::default() }, 5, 1, "test")
}

/// The quota for this duration, plus the one read that may start just before the client goes into debt.
fn allowed_bytes(seconds: u64) -> u64 {
    seconds * BYTES_OUT + 600_000
}

#[test]
fn lookups_count_against_the_quota_by_the_bytes_that_they_read() {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        backlog.world.change_access(&[set(QuotaKind::BytesOut, BYTES_OUT)]);
        let client = log_in(&mut backlog.world, shard).unwrap();
        let (lookups, bytes_before) = (backlog.lookups(), backlog.read_bytes());
        backlog.world.ask(client, 2, &lookups);
        backlog.world.pass(Nanos::from_secs(15));

        let read_bytes = backlog.read_bytes() - bytes_before;
        assert!(read_bytes <= allowed_bytes(5), "{source:?} {shard}: {read_bytes}");
        let reply = OffsetsReply::decode(&backlog.world.take_one(client).control).unwrap();
        assert_eq!(reply.partitions[1].offset_at, Some(Offset(37)));
        assert_eq!(reply.partitions[1_023].error, Some(ErrorCode::QuotaExceeded));
    }
}

#[test]
fn lookup_ends_although_its_debt_outlasts_the_result_of_its_load() {
    let mut backlog = Backlog::new(Source::Bucket);
    backlog.world.change_access(&[set(QuotaKind::BytesOut, 2_000)]);
    let client = log_in(&mut backlog.world, 0).unwrap();
    let mut lookup = backlog.lookups();
    lookup.partitions = vec![lookup.partitions[1]];
    backlog.world.ask(client, 2, &lookup);
    backlog.world.pass(Nanos::from_secs(400));

    let reply = OffsetsReply::decode(&backlog.world.take_one(client).control).unwrap();
    assert_eq!(reply.partitions[0].offset_at, Some(Offset(37)));
}

#[test]
fn lookups_of_a_kafka_client_count_against_the_quota() {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        backlog.world.change_access(&[set(QuotaKind::BytesOut, BYTES_OUT)]);
        let client = backlog.world.connect_kafka_with(shard, certificate());
        let bytes_before = backlog.read_bytes();
        (0..100).for_each(|number| backlog.world.queue(client, &kafka_lookup(number * 37 % 100)));
        backlog.world.pass(Nanos::from_secs(10));

        let read_bytes = backlog.read_bytes() - bytes_before;
        assert!(
            (BYTES_OUT..=allowed_bytes(10)).contains(&read_bytes),
            "{source:?} {shard}: {read_bytes}"
        );
    }
}

#[test]
fn loads_count_against_the_quota_although_their_fetches_take_little() {
    for shard in 0..2 {
        let mut backlog = Backlog::new(Source::Bucket);
        backlog.world.change_access(&[set(QuotaKind::BytesOut, BYTES_OUT)]);
        let client = log_in(&mut backlog.world, shard).unwrap();
        let bytes_before = backlog.read_bytes();

        // Each fetch times out before the bucket responds, so it gets no records.
        for number in 0..100 {
            backlog.world.held_bucket_requests = Some(Vec::new());
            let fetch = fetch_of(&[(backlog.partition, 99 - number)], 10, 1);
            backlog.world.ask(client, 2, &Fetch { bytes_max: 1, ..fetch });
            backlog.world.pass(Nanos::from_millis(100));
            for (shard, request) in backlog.world.held_bucket_requests.take().unwrap() {
                backlog.world.complete_bucket_request(shard, &request);
            }
            backlog.world.run();
        }
        let read_bytes = backlog.read_bytes() - bytes_before;
        assert!((BYTES_OUT..=allowed_bytes(10)).contains(&read_bytes), "{shard}: {read_bytes}");
    }
}

/// Uses `request` to start a queue's reads, and checks that its client is charged for them until it disconnects.
fn check_reads_of_a_queue<M: Message>(request: impl Fn(PartitionId) -> M) {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        backlog.world.change_access(&[set(QuotaKind::BytesOut, BYTES_OUT)]);
        let (partition, client) = (backlog.partition, log_in(&mut backlog.world, shard).unwrap());
        let bytes_before = backlog.read_bytes();
        backlog.create_queue(client);
        backlog.world.ask(client, 3, &request(partition));
        backlog.world.pass(Nanos::from_secs(3));
        let read_bytes = backlog.read_bytes() - bytes_before;
        assert!(
            (1..=allowed_bytes(4) + (1 << 20)).contains(&read_bytes),
            "{source:?} {shard}: {read_bytes}"
        );

        backlog.world.hang_up(client);
        backlog.world.pass(Nanos::from_secs(30));
        assert_eq!(backlog.read_bytes() - bytes_before, read_bytes, "{source:?} {shard}");
    }
}

fn description(partition: PartitionId) -> QueueDescribe {
    QueueDescribe { partition, queue: "jobs".into(), oldest_max: 1, ..Default::default() }
}

fn watch(partition: PartitionId) -> QueueWatch {
    QueueWatch { partition, queue: "jobs".into(), wait_ms: 500 }
}

#[test]
fn scan_for_the_description_of_a_queue_counts_against_the_quota_and_ends_with_its_connection() {
    check_reads_of_a_queue(description);
}

#[test]
fn scan_for_an_observer_without_a_quota_counts_against_the_owner_of_the_queue() {
    check_scan_for_an_observer(shop().into());
}

#[test]
fn scan_for_an_observer_counts_against_an_owner_whose_quota_is_per_client_id() {
    check_scan_for_an_observer(QuotaEntity::Client { user: Some(shop()), id: "*".into() });
}

fn check_scan_for_an_observer(entity: QuotaEntity) {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        let quota = Quota { entity: entity.clone(), kind: QuotaKind::BytesOut, limit: BYTES_OUT };
        backlog.world.change_access(&[AccessEdit::SetQuota(quota)]);
        let owner = log_in(&mut backlog.world, shard).unwrap();
        let bytes_before = backlog.read_bytes();
        backlog.create_queue(owner);
        backlog.world.hang_up(owner);

        let observer = backlog.world.superuser(shard);
        backlog.world.ask(observer, 3, &description(backlog.partition));
        backlog.world.pass(Nanos::from_secs(3));
        let read_bytes = backlog.read_bytes() - bytes_before;
        assert!(
            (1..=allowed_bytes(4) + (1 << 20)).contains(&read_bytes),
            "{source:?} {shard}: {read_bytes}"
        );
    }
}

#[test]
fn read_ahead_for_a_worker_counts_against_the_quota_and_ends_with_its_connection() {
    check_reads_of_a_queue(watch);
}

#[test]
fn read_of_the_bucket_that_outlives_its_worker_counts_against_that_workers_quota() {
    for shard in 0..2 {
        let mut backlog = Backlog::new(Source::Bucket);
        // One batch is 25 s of this quota.
        backlog.world.change_access(&[set(QuotaKind::BytesOut, 2_000)]);
        let (partition, worker) = (backlog.partition, log_in(&mut backlog.world, shard).unwrap());
        backlog.create_queue(worker);
        let begin = |world: &mut World| {
            world.ask(worker, 3, &watch(partition));
            world.pass(Nanos::from_millis(100));
        };
        let read_bytes = backlog.bytes_read_after(begin, |world| world.hang_up(worker));
        assert!((1..=allowed_bytes(0) + (1 << 20)).contains(&read_bytes), "{shard}: {read_bytes}");

        let client = log_in(&mut backlog.world, shard).unwrap();
        let (lookups, bytes_before) = (backlog.lookups(), backlog.read_bytes());
        backlog.world.ask(client, 2, &lookups);
        backlog.world.pass(SECOND);
        assert_eq!(backlog.read_bytes(), bytes_before, "{shard}");
    }
}

#[test]
fn consumer_of_a_backlog_gets_its_quota_and_does_not_pay_twice() {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        backlog.world.change_access(&[set(QuotaKind::BytesOut, BYTES_OUT)]);
        let client = log_in(&mut backlog.world, shard).unwrap();
        let (began, mut offset) = (backlog.world.now.monotonic, 0);
        backlog.world.ask(client, 2, &fetch_of(&[(backlog.partition, offset)], 500, 1));
        while offset < BATCHES {
            // The backlog amounts to 50 s worth of quota.
            assert!(
                backlog.world.now.monotonic < began + Nanos::from_secs(65),
                "{source:?} {shard}: {offset}"
            );
            backlog.world.pass(Nanos::from_millis(20));
            if let Some(reply) = backlog.world.take(client).pop() {
                if reply.kind != corelog_protocol::frame::FrameKind::Error {
                    offset += records(&reply)[0].1.len() as u64;
                }
                backlog.world.ask(client, 2, &fetch_of(&[(backlog.partition, offset)], 500, 1));
            }
        }
    }
}

#[test]
fn lookups_and_loads_end_when_their_connection_closes() {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        let (lookups, fetch) = (backlog.lookups(), fetch_of(&[(backlog.partition, 20)], 5_000, 1));
        let client = log_in(&mut backlog.world, shard).unwrap();
        let bytes = backlog.bytes_read_after(
            |world| world.ask(client, 2, &lookups),
            |world| world.hang_up(client),
        );
        assert_eq!(bytes, 0, "{source:?} {shard}");
        backlog.assert_idle();

        let client = log_in(&mut backlog.world, shard).unwrap();
        let bytes = backlog
            .bytes_read_after(|world| world.ask(client, 2, &fetch), |world| world.hang_up(client));
        assert_eq!(bytes, 0, "{source:?} {shard}");
        backlog.assert_idle();
    }
}

#[test]
fn lookups_end_with_their_right_although_unread_replies_keep_the_connection_open() {
    for (source, shard) in CASES {
        let mut backlog = Backlog::new(source);
        let lookups = backlog.lookups();
        let client = log_in(&mut backlog.world, shard).unwrap();
        backlog.world.link(client).is_stalled = true;
        backlog.world.ask(
            client,
            2,
            &Offsets { partitions: vec![OffsetsQuery::bounds(backlog.partition)] },
        );

        let revoke = |world: &mut World| {
            world.change_access(&[AccessEdit::RemoveRule(right())]);
            world.pass(SECOND);
        };
        let bytes = backlog.bytes_read_after(|world| world.ask(client, 3, &lookups), revoke);
        assert_eq!(bytes, 0, "{source:?} {shard}");
        assert!(!backlog.world.is_closed(client));
    }
}

fn tell_peer_closed(world: &mut World, client: Client) {
    let conn = Conn { index: client.link as u32, generation: world.link(client).generation };
    world.tell(client.shard, Event::PeerClosed { conn });
}

#[test]
fn paused_connection_whose_client_has_left_reads_no_more_but_stores_its_last_write() {
    for shard in 0..2 {
        let mut backlog = Backlog::new(Source::Bucket);
        let client = backlog.world.connect_kafka_with(shard, certificate());
        let mut write = kafka_produce("orders", 0, &batch("last", 1));
        write.acks = 0;
        let requests =
            [kafka_lookup(10), kafka_lookup(50), encode_request(&write, 9, 3, "test")].concat();

        let bytes = backlog.bytes_read_after(
            |world| world.send(client, &requests),
            |world| tell_peer_closed(world, client),
        );
        assert_eq!(bytes, 0, "{shard}");
        let admin = backlog.world.superuser(0);
        assert_eq!(backlog.world.committed_end(admin, backlog.partition), BATCHES + 41);
    }
}

#[test]
fn write_that_has_arrived_is_stored_although_its_connection_closes_at_once() {
    for shard in 0..2 {
        let mut backlog = Backlog::new(Source::Disk);
        let (partition, lookups) = (backlog.partition, backlog.lookups());
        let client = log_in(&mut backlog.world, shard).unwrap();
        let begin = |world: &mut World| {
            world.ask(client, 2, &lookups);
            for durability in [Durability::None, Durability::QuorumDurable] {
                world.send(client, &produce(partition, durability, 3, &batch("last", 1)));
            }
        };
        backlog.bytes_read_after(begin, |world| world.hang_up(client));

        let admin = backlog.world.superuser(0);
        assert_eq!(backlog.world.committed_end(admin, partition), BATCHES + 42);
    }
}
