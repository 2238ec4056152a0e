//! Work queues while the disk is slow, connections close, and the broker stops.

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    AckAction, LeaseEnd, QueueAck, QueueConfigure, QueueDelete, QueueFetch, QueueFetchReply,
    QueueSettings, QueueWatch, TopicAlter, TopicChanges, TopicSettings,
};
use corelog_sim::scene::{Client, World, batch};

#[test]
fn watch_does_not_reveal_a_queue_whose_creation_may_be_lost() {
    let mut world = World::new(1);
    let (creator, partitions) = world.orders(1);
    let (partition, worker) = (partitions[0], world.client(0));
    world.commit(creator, partition, &batch("x", 1));
    world.is_disk_held = true;
    let (queue, settings) = (String::from("q"), Some(QueueSettings::default()));
    let create =
        QueueConfigure { partition, queue: queue.clone(), settings, ..QueueConfigure::default() };
    world.ask(creator, 1, &create);
    world.ask(worker, 2, &QueueWatch { partition, queue, wait_ms: 100 });
    world.pass(Nanos::from_millis(500));
    assert!(world.take(worker).is_empty());
    world.release_disk();
    assert_eq!(world.take_one(worker).kind, FrameKind::QueueFetchReply);
}

/// A queue with leases of one minute and one job, on one of two shards.
struct Scene {
    world: World,
    partition: PartitionId,
}

impl Scene {
    fn new() -> Self {
        let mut world = World::new(2);
        let (client, partitions) = world.orders(1);
        let partition = partitions[0];
        world.commit(client, partition, &batch("job", 1));
        let settings = Some(QueueSettings { lease_ms: 60_000, ..QueueSettings::default() });
        let create =
            QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
        world.call(client, 1, &create);
        Self { world, partition }
    }

    fn request(&self, worker: u64, records_max: u32) -> QueueFetch {
        let (partition, queue) = (self.partition, "q".into());
        QueueFetch { partition, queue, worker, records_max, ..QueueFetch::default() }
    }

    fn call(&mut self, client: Client, request: &QueueFetch) -> QueueFetchReply {
        QueueFetchReply::decode(&self.world.call(client, 1, request).control).unwrap()
    }

    /// Leases the job as worker 1.
    fn lease(&mut self, client: Client) -> u64 {
        let reply = self.call(client, &self.request(1, 1));
        assert_eq!(reply.records.len(), 1);
        reply.lease
    }

    /// Acknowledges as worker 1. Returns the cause if the acknowledgment is refused.
    fn ack(&mut self, client: Client, lease: u64, action: AckAction) -> Option<LeaseEnd> {
        let acks = vec![QueueAck { lease, count: 1, action, ..QueueAck::default() }];
        self.call(client, &QueueFetch { acks, ..self.request(1, 0) }).refusal_at(0)
    }

    /// Waits, then returns the delivery count with which another worker receives the job.
    fn delivery_after(&mut self, seconds: u64) -> Option<u32> {
        self.world.pass(Nanos::from_secs(seconds));
        let other = self.world.client(0);
        self.call(other, &self.request(2, 1)).records.first().map(|record| record.deliveries)
    }
}

/// On one of the two shards, the worker's requests are forwarded.
#[test]
fn job_of_a_dead_worker_returns_after_the_grace_through_either_shard() {
    for shard in 0..2 {
        let mut scene = Scene::new();
        let worker = scene.world.client(shard);
        let lease = scene.lease(worker);
        assert_eq!(scene.delivery_after(20), None);
        scene.world.hang_up(worker);
        assert_eq!([4, 2].map(|seconds| scene.delivery_after(seconds)), [None, Some(2)]);
        let worker = scene.world.client(shard);
        assert_eq!(scene.ack(worker, lease, AckAction::Accept), Some(LeaseEnd::WorkerGone));
    }
}

#[test]
fn worker_that_reconnects_within_the_grace_keeps_its_job() {
    let mut scene = Scene::new();
    let [first, second] = [0, 1].map(|shard| scene.world.client(shard));
    let lease = scene.lease(first);
    scene.world.hang_up(first);
    assert_eq!(scene.delivery_after(4), None);
    assert_eq!(scene.ack(second, lease, AckAction::Renew), None);
    assert_eq!(scene.delivery_after(50), None);
}

#[test]
fn detached_lease_outlives_its_worker_and_a_crash_of_the_broker() {
    let mut scene = Scene::new();
    let worker = scene.world.client(0);
    let lease = scene.lease(worker);
    assert_eq!(scene.ack(worker, lease, AckAction::Detach), None);
    scene.world.hang_up(worker);
    assert_eq!(scene.delivery_after(50), None);
    scene.world.crash_and_restart(2);
    // The first request loads the queue, and is refused while it loads.
    let other = scene.world.client(0);
    scene.world.call(other, 1, &scene.request(2, 0));
    assert_eq!([1, 55, 6].map(|seconds| scene.delivery_after(seconds)), [None, None, Some(2)]);
}

#[test]
fn time_in_which_the_broker_is_stopped_does_not_use_up_a_lease() {
    let mut scene = Scene::new();
    let worker = scene.world.client(0);
    let lease = scene.lease(worker);
    scene.world.advance(Nanos::from_secs(600));
    assert_eq!(scene.ack(worker, lease, AckAction::Accept), None);
}

#[test]
fn fetch_that_is_reported_as_lost_while_it_waits_costs_no_delivery() {
    let mut scene = Scene::new();
    let worker = scene.world.client(0);
    let mut requests = Vec::new();
    scene.request(1, 1).encode(1, &mut requests);
    QueueFetch { lost_end: 1, ..scene.request(1, 0) }.encode(2, &mut requests);
    scene.world.send(worker, &requests);
    assert_eq!(scene.delivery_after(1), Some(1));
}

/// A topic `jobs` with the policy `queue`, in segments of 256 KiB.
struct Jobs {
    world: World,
    client: Client,
    partition: PartitionId,
}

impl Jobs {
    fn new() -> Self {
        let mut world = World::with(1, |config| {
            (config.log.lanes_per_shard, config.log.segment_bytes) = (1, 256 << 10);
            config.frame_bytes_max = 32 << 10;
        });
        let client = world.client(0);
        let topic = world.create_topic_with(client, "jobs", TopicSettings::queue(1));
        Self { world, client, partition: topic.places[0].partition }
    }

    fn create_queue(&mut self, name: &str) {
        let settings = Some(QueueSettings { lease_ms: 3_600_000, ..QueueSettings::default() });
        let (partition, queue) = (self.partition, name.into());
        let create = QueueConfigure { partition, queue, settings, ..Default::default() };
        // The first attempt may have to wait for the controller.
        self.world.call(self.client, 1, &create);
        assert_eq!(self.world.call(self.client, 1, &create).kind, FrameKind::QueueDescribeReply);
    }

    /// Sends `batches` batches of ten 1,000-byte jobs.
    fn send(&mut self, batches: u32) {
        for _ in 0..batches {
            self.world.commit(self.client, self.partition, &batch(&"x".repeat(1_000), 10));
        }
    }

    /// Leases all jobs, and accepts those for which `keeps` returns false. Returns the offsets.
    fn work(&mut self, queue: &str, keeps: impl Fn(u64) -> bool) -> Vec<u64> {
        let (partition, mut acks, mut offsets) = (self.partition, Vec::new(), Vec::new());
        loop {
            let (queue, records_max) = (queue.into(), 100);
            let fetch = QueueFetch { partition, queue, acks, records_max, ..Default::default() };
            let reply = self.world.call(self.client, 1, &fetch);
            let QueueFetchReply { lease, records, .. } =
                QueueFetchReply::decode(&reply.control).unwrap();
            if records.is_empty() {
                return offsets;
            }
            offsets.extend(records.iter().map(|record| record.offset.0));
            let accepted = records.iter().filter(|record| !keeps(record.offset.0));
            let accept = |first| QueueAck { lease, first, count: 1, ..QueueAck::default() };
            acks = accepted.map(|record| accept(record.offset)).collect();
        }
    }

    /// Lets the cleaner work, and returns the number of jobs whose bytes are still on the disk.
    fn stored_jobs(&mut self) -> usize {
        self.world.pass(Nanos::from_secs(300));
        let bytes = self.world.files.values().flatten();
        bytes.filter(|byte| **byte == b'x').count() / 1_000
    }

    fn restart(&mut self) {
        self.world.crash_and_restart(1);
        self.client = self.world.client(0);
        let (partition, queue) = (self.partition, "a".into());
        // The first request loads the queues.
        self.world.call(self.client, 1, &QueueFetch { partition, queue, ..Default::default() });
    }
}

#[test]
fn finished_jobs_free_their_space_around_unfinished_ones_which_stay() {
    let mut jobs = Jobs::new();
    jobs.create_queue("a");
    jobs.send(300);
    let is_unfinished = |offset| offset % 1_000 == 5;
    assert_eq!(jobs.work("a", is_unfinished).len(), 3_000);
    let stored = jobs.stored_jobs();
    assert!(stored < 800, "{stored} jobs are stored");
    // A later queue gets the rest, without waiting for the removed jobs.
    jobs.restart();
    jobs.create_queue("b");
    assert_eq!(jobs.work("b", |_| false), [5, 1_005, 2_005]);
}

#[test]
fn job_stays_without_a_queue_and_until_the_last_queue_has_finished_it() {
    let mut jobs = Jobs::new();
    jobs.send(300);
    assert!(jobs.stored_jobs() >= 3_000);
    ["a", "b"].into_iter().for_each(|name| jobs.create_queue(name));
    jobs.work("a", |_| false);
    assert!(jobs.stored_jobs() >= 3_000);
    jobs.restart();
    assert_eq!(jobs.work("b", |_| false).len(), 3_000);
    let stored = jobs.stored_jobs();
    assert!(stored < 800, "{stored} jobs are stored");
}

#[test]
fn new_partition_keeps_its_jobs_for_a_queue_that_has_not_reached_it_yet() {
    let mut jobs = Jobs::new();
    ["a", "b", "c"].into_iter().for_each(|name| jobs.create_queue(name));
    let first = jobs.partition;
    let changes = TopicChanges { partitions: Some(2), ..TopicChanges::default() };
    let alter = TopicAlter { name: "jobs".into(), changes, configs: Vec::new(), timeout_ms: 0 };
    jobs.world.call(jobs.client, 1, &alter);
    jobs.partition = jobs.world.describe(jobs.client, "jobs").places[1].partition;
    jobs.send(300);
    for name in ["a", "c"] {
        jobs.create_queue(name);
        jobs.work(name, |_| false);
    }
    // Both partitions have two queues now, but not the same ones.
    jobs.world.call(
        jobs.client,
        1,
        &QueueDelete { partition: first, queue: "c".into(), forget: false },
    );
    jobs.world.pass(Nanos::from_secs(30));
    jobs.create_queue("b");
    assert_eq!(jobs.work("b", |_| false).len(), 3_000);
    jobs.world.call(
        jobs.client,
        1,
        &QueueDelete { partition: jobs.partition, queue: "c".into(), forget: false },
    );
    let stored = jobs.stored_jobs();
    assert!(stored < 800, "{stored} jobs are stored");
}
