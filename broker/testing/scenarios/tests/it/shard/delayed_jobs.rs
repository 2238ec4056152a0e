//! Tests backlogs of delayed jobs: how many bytes a queue reads for them, and the size limit of its index.

use std::ops::Range;

use corelog_base::io::random::Random;
use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::batch::{BatchBuilder, Header, NewRecord};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::queue_headers::NOT_BEFORE_MS;
use corelog_protocol::message::{
    AckAction, QueueAck, QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, Space, Status,
    StatusReply,
};
use corelog_sim::scene::{Client, World};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Time until the first job may be due.
const LEAD_MS: u64 = 2 * MINUTE_MS;
const AGE_WHEN_DUE_MS: i64 = 1_234;

#[derive(Clone, Copy)]
struct Backlog {
    jobs: usize,
    job_bytes: usize,
    jobs_per_batch: usize,
    /// The jobs' due times are spread randomly over this span.
    span_ms: u64,
    window_bytes: u32,
    segment_bytes: u64,
    memory_bytes: usize,
}

/// 2 GB, with the default window and the smallest default budget.
const FULL: Backlog = Backlog {
    jobs: 25_000,
    job_bytes: 80_000,
    jobs_per_batch: 1,
    span_ms: 6 * HOUR_MS,
    window_bytes: 32 << 20,
    segment_bytes: 128 << 20,
    memory_bytes: 256 << 20,
};
const SMALL: Backlog = Backlog {
    jobs: 400,
    span_ms: 20 * MINUTE_MS,
    window_bytes: 1 << 20,
    segment_bytes: 4 << 20,
    ..FULL
};
const TINY_JOBS: Backlog = Backlog { job_bytes: 1, jobs_per_batch: 500, ..SMALL };

/// A batch with a job for each of these due times.
pub fn delayed_batch(value: &[u8], due_times: &[i64]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 10_000);
    for due in due_times {
        let timestamp = due - AGE_WHEN_DUE_MS;
        let due = due.to_string();
        let headers = [Header { name: NOT_BEFORE_MS, value: Some(due.as_bytes()) }];
        builder
            .push(&NewRecord { timestamp, key: None, value: Some(value), headers: &headers })
            .unwrap();
    }
    builder.take(Vec::new())
}

struct Scene {
    world: World,
    client: Client,
    partition: PartitionId,
    /// The due time of each job, by offset.
    due_times: Vec<i64>,
    /// Due time and offset of each delivery.
    delivered: Vec<(i64, u64)>,
}

impl Scene {
    /// The broker has restarted, so no job is in its cache.
    fn new(backlog: Backlog) -> Self {
        let mut world = World::with(1, move |config| {
            config.memory_bytes = backlog.memory_bytes;
            config.frame_bytes_max =
                config.frame_bytes_max.max(backlog.jobs_per_batch * (backlog.job_bytes + 60));
            config.log.segment_bytes = backlog.segment_bytes;
        });
        let (client, partitions) = world.orders(1);
        let partition = partitions[0];
        let settings =
            Some(QueueSettings { window_bytes: backlog.window_bytes, ..Default::default() });
        world.call(
            client,
            1,
            &QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() },
        );

        let mut random = Random::new(1);
        let draw = |_| world.now.wall.0 + (LEAD_MS + random.below(backlog.span_ms)) as i64;
        let due_times: Vec<_> = (0..backlog.jobs).map(draw).collect();
        let value = vec![b'x'; backlog.job_bytes];
        for times in due_times.chunks(backlog.jobs_per_batch) {
            world.commit(client, partition, &delayed_batch(&value, times));
        }

        let mut scene = Self { world, client, partition, due_times, delivered: Vec::new() };
        scene.restart();
        scene
    }

    fn restart(&mut self) {
        self.world.crash_and_restart(1);
        self.client = self.world.client(0);
    }

    /// Returns an empty reply while the broker loads the queue.
    fn fetch(&mut self, acks: Vec<QueueAck>) -> QueueFetchReply {
        let fetch = QueueFetch {
            partition: self.partition,
            queue: "q".into(),
            records_max: 500,
            acks,
            ..Default::default()
        };
        self.world.ask(self.client, 1, &fetch);
        loop {
            match self.world.take(self.client).pop() {
                Some(reply) if reply.kind == FrameKind::Error => return QueueFetchReply::default(),
                Some(reply) => return QueueFetchReply::decode(&reply.control).unwrap(),
                None => self.world.pass(Nanos::from_millis(1)),
            }
        }
    }

    /// Accepts all due jobs every five seconds.
    fn work_for(&mut self, length_ms: u64) {
        for _ in 0..length_ms.div_ceil(5_000) {
            self.world.pass(Nanos::from_secs(5));
            let mut reply = self.fetch(Vec::new());
            while reply.more || !reply.records.is_empty() {
                let mut acks = Vec::new();
                for record in &reply.records {
                    let due = self.due_times[record.offset.0 as usize];
                    assert!(due <= self.world.now.wall.0, "job {} is early", record.offset);
                    assert_eq!(record.timestamp_ms, due - AGE_WHEN_DUE_MS);
                    assert_eq!(record.headers[0].value, Some(due.to_string().into_bytes()));
                    self.delivered.push((due, record.offset.0));
                    acks.push(QueueAck {
                        lease: reply.lease,
                        first: record.offset,
                        count: 1,
                        action: AckAction::Accept,
                        ..Default::default()
                    });
                }
                reply = self.fetch(acks);
            }
        }
    }

    fn counter(&mut self, name: &str) -> u64 {
        let reply = self.world.call(self.client, 1, &Status::default());
        StatusReply::decode(&reply.control).unwrap().total(name).unwrap()
    }

    /// Bytes read from disk since the last startup, including the log's index pages.
    fn read_bytes(&mut self) -> usize {
        self.counter("log_reads_cold_bytes") as usize
    }

    fn assert_each_job_came_once_and_in_order(&self) {
        assert_eq!(self.delivered.len(), self.due_times.len());
        assert!(self.delivered.is_sorted_by(|earlier, later| earlier < later));
    }
}

/// Delivers a backlog. Returns the bytes read per byte of job data.
fn reads_per_job(backlog: Backlog, restarts: u64) -> f64 {
    let mut scene = Scene::new(backlog);
    let mut read_bytes = 0;
    for _ in 0..=restarts {
        scene.work_for((LEAD_MS + backlog.span_ms + MINUTE_MS) / (restarts + 1));
        read_bytes += scene.read_bytes();
        scene.restart();
    }
    scene.assert_each_job_came_once_and_in_order();

    let reads = read_bytes as f64 / (backlog.jobs * backlog.job_bytes) as f64;
    println!(
        "{} jobs within {} ms, {restarts} restarts: {reads:.2}",
        backlog.jobs, backlog.span_ms
    );
    reads
}

#[test]
fn jobs_with_random_due_times_are_read_three_times_at_most() {
    assert!(reads_per_job(SMALL, 0) <= 3.0);
    assert!(reads_per_job(Backlog { span_ms: 20_000, ..SMALL }, 0) <= 3.0);
}

#[test]
fn jobs_that_are_due_at_once_are_read_three_times_at_most() {
    let backlog = Backlog { span_ms: 1, ..SMALL };
    assert!(reads_per_job(backlog, 0) <= 3.0);
    assert!(
        reads_per_job(Backlog { jobs: 8_000, job_bytes: 2_000, jobs_per_batch: 8, ..backlog }, 0)
            <= 3.0
    );
}

#[test]
fn job_is_read_without_the_rest_of_its_batch() {
    assert!(reads_per_job(Backlog { jobs_per_batch: 12, ..SMALL }, 0) <= 3.0);

    let backlog = Backlog { jobs: 1_500, job_bytes: 5_000, jobs_per_batch: 150, ..SMALL };
    assert!(reads_per_job(backlog, 0) <= 3.0);
}

/// The helper thread unpacks such a batch in several excerpts.
#[test]
fn tiny_job_of_a_costly_batch_costs_about_one_block() {
    let backlog = Backlog {
        jobs: 10_000,
        job_bytes: 30,
        jobs_per_batch: 10_000,
        span_ms: 100 * HOUR_MS,
        ..SMALL
    };
    let mut scene = Scene::new(backlog);

    // The cleaner would move the batch out of its nearly empty segment.
    scene.world.call(scene.client, 1, &Space { pause_cleaner: Some(true), ..Space::default() });
    scene.work_for(LEAD_MS - MINUTE_MS);
    let read_before = scene.read_bytes();
    scene.work_for(20 * MINUTE_MS);

    let read_bytes = scene.read_bytes() - read_before;
    assert!((1..=6_000 * scene.delivered.len()).contains(&read_bytes), "{read_bytes}");
}

#[test]
fn each_new_leader_reads_the_jobs_once_more_at_most() {
    assert!(reads_per_job(SMALL, 2) <= 3.0 + 2.0);
}

#[test]
#[ignore = "needs 3 GB of memory: .ci/long queues"]
fn two_gigabytes_of_jobs_are_read_three_times_at_most_and_once_for_a_new_leader() {
    assert!(reads_per_job(FULL, 0) <= 3.0);
    assert!(reads_per_job(Backlog { span_ms: 1, ..FULL }, 0) <= 3.0);
    assert!(reads_per_job(FULL, 1) <= 3.0 + 1.0);

    let small_jobs = Backlog { jobs: 400_000, job_bytes: 5_000, jobs_per_batch: 150, ..FULL };
    assert!(reads_per_job(small_jobs, 0) <= 3.0);
}

/// Watches the first three minutes with due jobs, after the queue has read the due times.
fn assert_reads_follow_due_jobs(backlog: Backlog) {
    let mut scene = Scene::new(backlog);
    scene.work_for(LEAD_MS - MINUTE_MS);
    let read_before = scene.read_bytes();
    scene.work_for(4 * MINUTE_MS);

    let read_bytes = scene.read_bytes() - read_before;
    let due_bytes = scene.delivered.len() * backlog.job_bytes;
    println!("{due_bytes} bytes were due, and {read_bytes} were read");
    assert!((1..=2 * due_bytes).contains(&read_bytes));
}

#[test]
fn queue_with_reminders_reads_only_those_that_fall_due() {
    assert_reads_follow_due_jobs(Backlog { span_ms: HOUR_MS, window_bytes: 32 << 20, ..SMALL });
}

#[test]
#[ignore = "needs 1 GB of memory: .ci/long queues"]
fn queue_with_400_megabytes_of_reminders_reads_only_those_that_fall_due() {
    assert_reads_follow_due_jobs(Backlog { jobs: 5_000, ..FULL });
}

#[test]
fn worker_that_comes_by_rarely_finds_the_index_still_there() {
    let mut scene = Scene::new(Backlog { jobs: 2_000, span_ms: 1, ..TINY_JOBS });
    scene.work_for(10_000);
    let read_before = scene.read_bytes();
    scene.world.pass(Nanos::from_secs(80));
    scene.work_for(10_000);
    assert_eq!(scene.read_bytes(), read_before);
}

fn assert_jobs_fit(jobs: usize, memory_bytes: usize) {
    let mut scene = Scene::new(Backlog { jobs, memory_bytes, ..TINY_JOBS });
    scene.work_for(30_000);
    assert_eq!(scene.counter("queue_records_held_back"), 0);
    assert_eq!(scene.counter("queue_state_bytes") / jobs as u64, 24);
}

#[test]
fn sixteenth_of_a_million_jobs_fits_a_sixteenth_of_the_default_budget() {
    assert_jobs_fit(1_000_000 / 16, FULL.memory_bytes / 16);
}

#[test]
#[ignore = "takes long: .ci/long queues"]
fn million_jobs_fit_the_default_budget() {
    assert_jobs_fit(1_000_000, FULL.memory_bytes);
}

/// The number of waiting keys, or of retries, that the manual promises.
const KEYS_PROMISED: usize = 160_000;

/// An empty queue with these settings, on a shard with the smallest default budget.
fn empty_queue(settings: QueueSettings) -> Scene {
    let mut world = World::with(1, |config| config.memory_bytes = FULL.memory_bytes);
    let (client, partitions) = world.orders(1);
    let (partition, settings) = (partitions[0], Some(settings));
    let queue = QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
    // A queue that is ordered by key first needs a topic metadata change, so the request is sent twice.
    world.call(client, 1, &queue);
    world.pass(Nanos::from_secs(1));
    assert_eq!(world.call(client, 1, &queue).kind, FrameKind::QueueDescribeReply);
    Scene { world, client, partition, due_times: Vec::new(), delivered: Vec::new() }
}

impl Scene {
    /// Appends a job for each number, which is also its key.
    fn send_keyed(&mut self, keys: Range<usize>, delay_ms: u64) {
        let due = (self.world.now.wall.0 + delay_ms as i64).to_string();
        let headers = [Header { name: NOT_BEFORE_MS, value: Some(due.as_bytes()) }];
        for keys in keys.collect::<Vec<_>>().chunks(500) {
            let mut builder = BatchBuilder::new(1 << 20, 10_000);
            for key in keys {
                let (timestamp, key) = (self.world.now.wall.0, key.to_be_bytes());
                let record =
                    NewRecord { timestamp, key: Some(&key), value: None, headers: &headers };
                builder.push(&record).unwrap();
            }
            self.world.commit(self.client, self.partition, builder.finish());
        }
    }

    /// The offsets of the next jobs that arrive within half a minute.
    fn next_offsets(&mut self) -> Vec<u64> {
        for _ in 0..30 {
            let jobs = self.fetch(Vec::new()).records;
            if !jobs.is_empty() {
                return jobs.iter().map(|job| job.offset.0).collect();
            }
            self.world.pass(Nanos::from_secs(1));
        }
        Vec::new()
    }
}

#[test]
fn due_job_passes_the_promised_number_of_delayed_keys() {
    let mut scene = empty_queue(QueueSettings { order_by_key: true, ..Default::default() });
    scene.send_keyed(0..KEYS_PROMISED, 24 * HOUR_MS);
    scene.send_keyed(KEYS_PROMISED..KEYS_PROMISED + 1, 0);
    assert_eq!(scene.next_offsets(), [KEYS_PROMISED as u64]);
    assert_eq!(scene.world.consumer_faults(), []);
}

#[test]
fn due_job_passes_the_promised_number_of_retries() {
    let mut scene = empty_queue(QueueSettings::default());
    scene.send_keyed(0..KEYS_PROMISED, 0);
    let (mut random, mut released) = (Random::new(1), 0);
    let mut reply = scene.fetch(Vec::new());
    while reply.more || !reply.records.is_empty() {
        released += reply.records.len();
        let releases = reply.records.iter().map(|job| QueueAck {
            lease: reply.lease,
            first: job.offset,
            count: 1,
            action: AckAction::Release,
            time_ms: (HOUR_MS + random.below(HOUR_MS)) as u32,
            ..Default::default()
        });
        let releases = releases.collect();
        reply = scene.fetch(releases);
    }
    assert_eq!(released, KEYS_PROMISED);

    scene.send_keyed(KEYS_PROMISED..KEYS_PROMISED + 1, 0);
    assert_eq!(scene.next_offsets(), [KEYS_PROMISED as u64]);
}

#[test]
fn jobs_beyond_the_bound_of_the_index_wait_and_are_reported_and_none_is_lost() {
    let mut scene =
        Scene::new(Backlog { jobs: 60_000, span_ms: 1, memory_bytes: 8 << 20, ..TINY_JOBS });
    scene.work_for(30_000);
    let held_back = scene.counter("queue_records_held_back");
    let faults = scene.world.consumer_faults();
    assert!(
        matches!(faults[..], [Fault::QueueHoldsBack { records, .. }] if records == held_back),
        "{faults:?}"
    );

    scene.work_for(LEAD_MS);
    scene.assert_each_job_came_once_and_in_order();
    assert_eq!(scene.world.consumer_faults(), []);
}
