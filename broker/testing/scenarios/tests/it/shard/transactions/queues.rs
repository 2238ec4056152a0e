//! Tests jobs that transactions write and accept (T4).

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    DeleteRecords, QueueConfigure, QueueDelete, QueueFetch, QueueFetchReply, QueueSettings,
    TopicSettings, TransactionAcceptance,
};

use super::producer::Producer;
use super::scene::{MOMENT, Scene};

const LEASE_MS: u32 = 2_000;
/// Long enough for a lease to expire, and for its job to be available again.
pub const REDELIVERY: Nanos = Nanos::from_secs(10);

impl Scene {
    /// Creates the queue "q".
    pub fn create_queue(&mut self, partition: PartitionId) {
        let settings = Some(QueueSettings { lease_ms: LEASE_MS, ..QueueSettings::default() });
        let create =
            QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
        self.call(partition, &create).unwrap();
    }

    /// Leases all available jobs. Returns the value and the acceptance of each.
    pub fn lease(&mut self, partition: PartitionId) -> Vec<(String, TransactionAcceptance)> {
        let queue = String::from("q");
        let fetch =
            QueueFetch { partition, queue: queue.clone(), records_max: 100, ..Default::default() };
        let reply = self.call(partition, &fetch).unwrap();
        let QueueFetchReply { lease, records, .. } =
            QueueFetchReply::decode(&reply.control).unwrap();
        let jobs = records.into_iter().map(|record| {
            let value = String::from_utf8_lossy(&record.value.unwrap_or_default()).into_owned();
            let (queue, offset) = (queue.clone(), record.offset);
            (value, TransactionAcceptance { partition, queue, lease, offset })
        });
        jobs.collect()
    }

    /// Advances time, and returns the values of the jobs that a worker then receives.
    pub fn jobs_after(&mut self, length: Nanos, partition: PartitionId) -> Vec<String> {
        self.pass(length);
        self.lease(partition).into_iter().map(|(value, _)| value).collect()
    }

    /// Creates the queue, adds the job "job", and leases it.
    pub fn lease_new_job(&mut self, partition: PartitionId) -> TransactionAcceptance {
        self.create_queue(partition);
        self.produce(partition, "job");
        self.lease(partition).pop().expect("the job").1
    }

    pub fn accept(
        &mut self,
        producer: &mut Producer,
        job: &TransactionAcceptance,
    ) -> Result<(), ErrorCode> {
        let mut write = producer.write(&[]);
        write.acceptances.push(job.clone());
        self.call(job.partition, &write).map(drop)
    }
}

#[test]
fn queue_delivers_committed_jobs_and_neither_aborted_ones_nor_markers() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.create_queue(partition);
    scene.write(&mut producer, partition, "aborted");
    scene.produce(partition, "plain");
    assert_eq!(scene.jobs_after(MOMENT, partition), [""; 0]);
    scene.abort(&mut producer);
    scene.write(&mut producer, partition, "committed");
    assert_eq!(scene.jobs_after(MOMENT, partition), ["plain"]);
    scene.commit(&mut producer);
    assert_eq!(scene.jobs_after(MOMENT, partition), ["committed"]);
}

#[test]
fn staged_job_outlives_its_lease_and_its_leader_until_the_outcome_finishes_or_releases_it() {
    for (commit, redelivered) in [(true, &[][..]), (false, &["job"])] {
        let mut scene = Scene::new();
        let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
        let job = scene.lease_new_job(partition);
        scene.accept(&mut producer, &job).unwrap();
        assert_eq!(scene.jobs_after(REDELIVERY, partition), [""; 0]);
        scene.fail_over(1);
        assert_eq!(scene.jobs_after(REDELIVERY, partition), [""; 0]);
        // The next leader has to load the queue to apply the outcome.
        scene.restart(1);
        scene.restart_all();
        scene.try_end(&mut producer, commit).unwrap();
        assert_eq!(scene.jobs_after(REDELIVERY, partition), redelivered);
    }
}

#[test]
fn job_is_accepted_by_at_most_one_transaction() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    let [mut slow, mut quick] = ["slow", "quick"].map(|name| scene.init(name, 60_000));
    let expired = scene.lease_new_job(partition);
    scene.pass(REDELIVERY);
    assert_eq!(scene.accept(&mut slow, &expired), Err(ErrorCode::LeaseEnded));
    scene.pass(REDELIVERY);
    let (_, job) = scene.lease(partition).pop().expect("a second delivery");
    assert_eq!(scene.accept(&mut slow, &expired), Err(ErrorCode::LeaseEnded));
    scene.accept(&mut quick, &job).unwrap();
    assert_eq!(scene.accept(&mut slow, &job), Err(ErrorCode::LeaseEnded));
    scene.abort(&mut slow);
    scene.commit(&mut quick);
    assert_eq!(scene.accept(&mut quick, &job), Err(ErrorCode::LeaseEnded));
    assert_eq!(scene.jobs_after(REDELIVERY, partition), [""; 0]);
}

#[test]
fn staged_job_survives_snapshots_of_its_queue() {
    for (commit, redelivered) in [(true, &[][..]), (false, &["job"])] {
        let mut scene =
            Scene::with(TopicSettings::unlimited(3), |config| config.groups.snapshot_bytes = 1_024);
        let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
        let job = scene.lease_new_job(partition);
        scene.accept(&mut producer, &job).unwrap();
        let mut other = scene.init("other", 60_000);
        for _ in 0..50 {
            scene.produce(partition, "other");
            let (_, job) = scene.lease(partition).pop().unwrap();
            scene.accept(&mut other, &job).unwrap();
            scene.commit(&mut other);
        }
        scene.pass(Nanos::from_secs(3));
        assert!(scene.cluster.counter(1, 0, "queue_snapshots") > 0);
        scene.fail_over(1);
        assert_eq!(scene.jobs_after(REDELIVERY, partition), [""; 0]);
        scene.try_end(&mut producer, commit).unwrap();
        assert_eq!(scene.jobs_after(REDELIVERY, partition), redelivered);
    }
}

#[test]
fn transaction_ends_although_its_staged_job_or_its_queue_was_removed() {
    let removals: [fn(&mut Scene, PartitionId); 3] = [
        |scene, partition| {
            let delete = DeleteRecords { partition, before: Offset(1), timeout_ms: 0 };
            scene.call(partition, &delete).unwrap();
        },
        |scene, partition| {
            let delete = QueueDelete { partition, queue: "q".into(), forget: false };
            scene.call(partition, &delete).unwrap();
            scene.create_queue(partition);
        },
        |scene, partition| {
            let (queue, settings) = ("q".into(), Some(QueueSettings::default()));
            let restart =
                QueueConfigure { partition, queue, settings, restart: true, ..Default::default() };
            scene.call(partition, &restart).unwrap();
        },
    ];
    // A queue that starts over has not seen the job.
    let jobs: [&[&str]; 3] = [&["next"], &["job", "next"], &["job", "next"]];
    for (remove, jobs) in removals.into_iter().zip(jobs) {
        for commit in [true, false] {
            let mut scene = Scene::new();
            let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
            let job = scene.lease_new_job(partition);
            scene.accept(&mut producer, &job).unwrap();
            scene.write(&mut producer, scene.partitions[2], "result");
            remove(&mut scene, partition);
            scene.pass(MOMENT);
            scene.try_end(&mut producer, commit).unwrap();
            scene.assert_settled(scene.partitions[2], &["result"][..usize::from(commit)]);
            scene.produce(partition, "next");
            scene.restart_all();
            assert_eq!(scene.jobs_after(REDELIVERY, partition), jobs);
        }
    }
}

#[test]
fn queue_delivers_no_job_of_an_open_batch_in_which_the_log_starts() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.create_queue(partition);
    scene.produce_batch(partition, &producer.batch(partition, &["a", "b", "c"])).unwrap();
    scene.call(partition, &DeleteRecords { partition, before: Offset(1), timeout_ms: 0 }).unwrap();
    assert_eq!(scene.jobs_after(MOMENT, partition), [""; 0]);
    scene.commit(&mut producer);
    assert_eq!(scene.jobs_after(MOMENT, partition), ["b", "c"]);
}
