//! A full disk refuses only new records. Groups and queues keep working in the disk reserve, but leave the cleaner its
//! part of it.

use corelog_base::io::time::Nanos;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AckAction, CommittedOffset, GROUPS_TOPIC, GroupCommit, Message, QueueAck, QueueConfigure,
    QueueDescribe, QueueDescribeReply, QueueFetch, QueueFetchReply, QueueSettings, Space,
    TopicDescribe,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::ShardConfig;
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{Client, Frame, World, batch, produce};

use super::data::{fetch_of, records};
use super::rebuilding::leader;

const SEGMENT_BYTES: u64 = 128 << 10;
/// Four segments each for the metadata, the cleaner, and group and queue state.
const RESERVE_BYTES: u64 = 12 * SEGMENT_BYTES;
const CLEANER_LEVEL_BYTES: u64 = 8 * SEGMENT_BYTES;
/// Each commit writes at least one block, so these write ten times the reserve.
const COMMITS: u64 = 10 * RESERVE_BYTES / BLOCK_BYTES as u64;
const JOBS_PER_BATCH: u32 = 100;
const STEP: Nanos = Nanos::from_millis(5);

fn configure(config: &mut ShardConfig) {
    config.log.segment_bytes = SEGMENT_BYTES;
    config.frame_bytes_max = 64 << 10;
    config.log.lanes_per_shard = 1;
    config.groups.snapshot_bytes = 4 << 10;
}

fn jobs(partition: PartitionId) -> Vec<u8> {
    produce(partition, Durability::QuorumDurable, 1, &batch(&"x".repeat(200), JOBS_PER_BATCH))
}

fn create_queue(partition: PartitionId) -> QueueConfigure {
    let dead_letter_topic = "t.dead".into();
    let settings = Some(QueueSettings { dead_letter_topic, ..QueueSettings::default() });
    QueueConfigure { partition, queue: "q".into(), settings, ..QueueConfigure::default() }
}

fn commit(partition: PartitionId, offset: u64) -> GroupCommit {
    let offset = CommittedOffset { partition, offset: Offset(offset), ..Default::default() };
    GroupCommit { group: "g".into(), offsets: vec![offset], ..GroupCommit::default() }
}

/// Simulates another program taking up space, so that the disk stays full even though the cleaner reclaims padding
/// between the records.
fn keep_full(world: &mut World) {
    world.disk_bytes_max -= world.free_bytes().saturating_sub(RESERVE_BYTES - SEGMENT_BYTES);
}

/// Leases one job at a time, and acknowledges each in the next request.
struct Worker {
    next: QueueFetch,
}

impl Worker {
    fn new(partition: PartitionId) -> Self {
        let queue = "q".into();
        Self { next: QueueFetch { partition, queue, records_max: 1, ..QueueFetch::default() } }
    }

    fn on_reply(&mut self, frame: &Frame, action: AckAction) {
        assert_eq!(frame.kind, FrameKind::QueueFetchReply, "{:?}", frame.error());
        let QueueFetchReply { lease, records, .. } =
            QueueFetchReply::decode(&frame.control).unwrap();
        let first = records.first().expect("jobs wait").offset;
        self.next.acks = vec![QueueAck { lease, first, count: 1, action, ..QueueAck::default() }];
    }
}

/// A single broker whose disk is full of jobs.
struct FullBroker {
    world: World,
    client: Client,
    partition: PartitionId,
}

impl FullBroker {
    fn new() -> Self {
        let mut world = World::with(1, configure);
        world.disk_bytes_max = RESERVE_BYTES + (2 << 20);
        let client = world.client(0);
        let partition = world.create_topic(client, "t", 1).places[0].partition;
        world.create_topic(client, "t.dead", 1);
        let mut broker = Self { world, client, partition };
        while broker.produce().is_ok() {}
        broker.call(&TopicDescribe { name: GROUPS_TOPIC.into() });
        broker.world.pass(Nanos::from_secs(1));
        // These commits trigger the lane checkpoint below which the cleaner can reclaim the jobs' padding.
        for offset in 0..30 {
            broker.call(&GroupCommit { group: "early".into(), ..commit(partition, offset) });
        }
        broker.world.pass(Nanos::from_secs(5));
        keep_full(&mut broker.world);
        while broker.produce().is_ok() {}
        broker
    }

    fn produce(&mut self) -> Result<Offset, ErrorCode> {
        self.world.send(self.client, &jobs(self.partition));
        self.reply().offset()
    }

    fn call(&mut self, message: &impl Message) -> Frame {
        keep_full(&mut self.world);
        self.world.ask(self.client, 1, message);
        self.reply()
    }

    fn reply(&mut self) -> Frame {
        let mut replies = (0..1_000).filter_map(|_| {
            self.world.pass(STEP);
            self.world.take(self.client).pop()
        });
        replies.next().expect("each request is answered")
    }

    fn pause_cleaner(&mut self, is_paused: bool) {
        self.call(&Space { pause_cleaner: Some(is_paused), ..Space::default() });
    }

    /// Commits with a paused cleaner until the broker refuses. Returns the free bytes that are left.
    fn spend_reserve(&mut self) -> u64 {
        self.pause_cleaner(true);
        let partition = self.partition;
        let is_refused = |offset| self.call(&commit(partition, offset)).kind == FrameKind::Error;
        assert!((0..COMMITS).any(is_refused));
        assert_eq!(self.call(&commit(partition, COMMITS)).error().code, ErrorCode::StorageFull);
        self.world.free_bytes()
    }
}

#[test]
fn group_commits_ten_times_the_reserve_on_a_full_disk_and_reading_goes_on() {
    let mut broker = FullBroker::new();
    let partition = broker.partition;
    for offset in 0..COMMITS {
        let reply = broker.call(&commit(partition, offset));
        assert_ne!(reply.kind, FrameKind::Error, "{offset}: {:?}", reply.error());
        assert!(broker.world.free_bytes() >= CLEANER_LEVEL_BYTES, "{offset}");
    }
    assert_eq!(broker.produce(), Err(ErrorCode::StorageFull));
    let fetched = records(&broker.call(&fetch_of(&[(partition, 0)], 0, 0)));
    assert!(!fetched[0].1.is_empty());
}

#[test]
fn queue_is_created_worked_off_and_described_on_a_full_disk_while_dead_letters_wait() {
    let mut broker = FullBroker::new();
    let partition = broker.partition;
    assert_eq!(broker.call(&create_queue(partition)).kind, FrameKind::QueueDescribeReply);
    let mut worker = Worker::new(partition);
    worker.on_reply(&broker.call(&worker.next), AckAction::Reject);
    for _ in 0..=1_000 {
        worker.on_reply(&broker.call(&worker.next), AckAction::Accept);
    }
    let counts = |broker: &mut FullBroker| {
        let reply = broker.call(&QueueDescribe { partition, ..QueueDescribe::default() });
        let status = QueueDescribeReply::decode(&reply.control).unwrap().queues.remove(0);
        (status.accepted, status.rejecting, status.rejected)
    };
    assert_eq!(counts(&mut broker), (1_000, 1, 0));
    broker.world.disk_bytes_max *= 2;
    broker.world.pass(Nanos::from_secs(5));
    assert_eq!(counts(&mut broker), (1_000, 0, 1));
}

#[test]
fn state_leaves_the_cleaner_its_part_of_the_reserve_and_goes_on_after_cleaning() {
    let mut broker = FullBroker::new();
    assert!(broker.spend_reserve() >= CLEANER_LEVEL_BYTES);
    broker.pause_cleaner(false);
    broker.world.pass(Nanos::from_secs(10));
    let reply = broker.call(&commit(broker.partition, COMMITS));
    assert_ne!(reply.kind, FrameKind::Error);
}

/// Three brokers, and a queue on a partition that accepts no more jobs.
struct FullCluster {
    cluster: Cluster,
    partition: PartitionId,
    small_disks: Vec<usize>,
    leader: usize,
    client: Client,
}

impl FullCluster {
    fn new(is_leader_full: bool) -> Self {
        let mut cluster = Cluster::with(&[1; 3], configure);
        cluster.pass(Nanos::from_secs(3));
        let partition = cluster.create_topic("t", 1, None, Nanos::from_secs(2)).places[0].partition;
        let leader = leader(&mut cluster, partition);
        let small_disks: Vec<usize> = (0..3).filter(|at| is_leader_full || *at != leader).collect();
        for &at in &small_disks {
            cluster.world(at).disk_bytes_max = RESERVE_BYTES + (3 << 20);
        }
        let client = cluster.world(leader).client(0);
        let mut full = Self { cluster, partition, small_disks, leader, client };
        for _ in 0..3 {
            while full.send(&jobs(partition)).offset().is_ok() {}
            full.cluster.pass(Nanos::from_secs(5));
            full.keep_full();
            full.find_leader();
        }
        assert_eq!(full.call(&create_queue(partition)).kind, FrameKind::QueueDescribeReply);
        full
    }

    fn keep_full(&mut self) {
        self.small_disks.iter().for_each(|at| keep_full(self.cluster.world(*at)));
    }

    fn find_leader(&mut self) {
        self.leader = leader(&mut self.cluster, self.partition);
        self.client = self.cluster.world(self.leader).client(0);
    }

    fn send(&mut self, frame: &[u8]) -> Frame {
        self.cluster.world(self.leader).send(self.client, frame);
        self.reply()
    }

    fn call(&mut self, message: &impl Message) -> Frame {
        self.keep_full();
        self.cluster.world(self.leader).ask(self.client, 1, message);
        self.reply()
    }

    fn reply(&mut self) -> Frame {
        let mut replies = (0..2_000).filter_map(|_| {
            self.cluster.pass(STEP);
            self.cluster.world(self.leader).take(self.client).pop()
        });
        replies.next().expect("each request is answered")
    }

    /// Processes jobs. Leadership may move once to each replica that still has space in its last segment.
    fn work(&mut self, jobs: u64) {
        let (mut worker, mut moves) = (Worker::new(self.partition), 0);
        for job in 0..jobs {
            let reply = self.call(&worker.next);
            let has_moved =
                reply.kind == FrameKind::Error && reply.error().code != ErrorCode::StorageFull;
            if has_moved && moves < 2 {
                moves += 1;
                self.follow_new_leader();
            } else {
                assert_ne!(reply.kind, FrameKind::Error, "job {job}: {:?}", reply.error());
                worker.on_reply(&reply, AckAction::Accept);
            }
        }
    }

    fn follow_new_leader(&mut self) {
        self.cluster.pass(Nanos::from_secs(10));
        self.find_leader();
        // The first request loads the queue.
        self.call(&create_queue(self.partition));
        self.cluster.pass(Nanos::from_secs(1));
    }
}

#[test]
fn queue_writes_ten_times_the_reserve_on_three_full_disks_and_survives_a_failover() {
    let mut full = FullCluster::new(true);
    full.work(COMMITS);
    full.cluster.kill(full.leader);
    full.follow_new_leader();
    full.work(200);
}

#[test]
fn full_followers_clean_their_reserves_while_their_leader_has_room() {
    let mut full = FullCluster::new(false);
    full.work(COMMITS / 4);
    assert_eq!(full.send(&jobs(full.partition)).offset(), Err(ErrorCode::StorageFull));
}

#[test]
fn leader_stops_the_state_before_its_followers_lose_the_cleaners_room() {
    let mut full = FullCluster::new(false);
    let pause = |cluster: &mut Cluster, is_paused| {
        let request = Space { pause_cleaner: Some(is_paused), ..Space::default() };
        (0..3).for_each(|at| drop(cluster.call(at, &request, STEP)));
    };
    pause(&mut full.cluster, true);
    let fetch = Worker::new(full.partition).next;
    assert!((0..COMMITS).any(|_| full.call(&fetch).kind == FrameKind::Error));
    assert_eq!(full.call(&fetch).error().code, ErrorCode::StorageFull);
    pause(&mut full.cluster, false);
    full.cluster.pass(Nanos::from_secs(10));
    full.work(200);
}
