//! A queue's workers share each job's delivery attempts, so a broken worker must not use them up.

use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AckAction, QueueAck, QueueConfigure, QueueDescribe, QueueDescribeReply, QueueFetch,
    QueueFetchReply, QueueSettings, QueueWatch,
};
use corelog_sim::scene::{Client, World, batch};

const TICKS_PER_SECOND: u64 = 20;

/// A queue that allows five deliveries per job.
struct Scene {
    world: World,
    admin: Client,
    partition: PartitionId,
    workers: Vec<Worker>,
    /// The job that fails on every worker.
    poison: Option<Offset>,
    tick: u64,
}

/// Takes one job at a time. Its id is its index plus one.
struct Worker {
    client: Client,
    /// How long one job takes. `None` means that the worker is broken and fails each job immediately.
    job_seconds: Option<u64>,
    /// The tick of the next fetch, which carries `answers`.
    busy_until: u64,
    answers: Vec<QueueAck>,
    deliveries: u32,
}

impl Scene {
    fn new(backoff_ms: u32, job_seconds: &[Option<u64>]) -> Self {
        let mut world = World::new(1);
        let (admin, partitions) = world.orders(1);
        let partition = partitions[0];
        let settings =
            Some(QueueSettings { backoff_ms, lease_ms: 600_000, ..QueueSettings::default() });
        world.call(
            admin,
            1,
            &QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() },
        );

        let worker = |&job_seconds: &Option<u64>| Worker {
            client: world.client(0),
            job_seconds,
            busy_until: 0,
            answers: Vec::new(),
            deliveries: 0,
        };
        let workers = job_seconds.iter().map(worker).collect();
        Self { world, admin, partition, workers, poison: None, tick: 0 }
    }

    fn send(&mut self, jobs: u32) {
        self.world.commit(self.admin, self.partition, &batch("job", jobs as _));
    }

    /// Acknowledges the worker's last job, and returns whether it received another one.
    fn fetch(&mut self, index: usize) -> bool {
        let worker = &mut self.workers[index];
        let fetch = QueueFetch {
            partition: self.partition,
            queue: "q".into(),
            worker: index as u64 + 1,
            records_max: 1,
            acks: std::mem::take(&mut worker.answers),
            ..QueueFetch::default()
        };
        let reply =
            QueueFetchReply::decode(&self.world.call(worker.client, 1, &fetch).control).unwrap();
        let Some(job) = reply.records.first() else { return false };

        let fails = worker.job_seconds.is_none() || self.poison == Some(job.offset);
        let action = if fails { AckAction::Release } else { AckAction::Accept };
        worker.answers.push(QueueAck {
            lease: reply.lease,
            first: job.offset,
            count: 1,
            action,
            ..Default::default()
        });
        worker.busy_until = self.tick + worker.job_seconds.unwrap_or(0) * TICKS_PER_SECOND;
        worker.deliveries += 1;
        true
    }

    fn work(&mut self, seconds: u64) {
        for _ in 0..seconds * TICKS_PER_SECOND {
            for index in 0..self.workers.len() {
                while self.workers[index].busy_until <= self.tick && self.fetch(index) {}
            }
            self.world.pass(Nanos::from_millis(1_000 / TICKS_PER_SECOND));
            self.tick += 1;
        }
    }

    fn accepted_and_rejected(&mut self) -> (u64, u64) {
        let describe =
            QueueDescribe { partition: self.partition, queue: "q".into(), ..Default::default() };
        let reply =
            QueueDescribeReply::decode(&self.world.call(self.admin, 1, &describe).control).unwrap();
        (reply.queues[0].accepted, reply.queues[0].rejected)
    }

    fn named_workers(&mut self) -> Vec<u64> {
        let named = |fault| match fault {
            Fault::WorkerFailing { worker, .. } => Some(worker),
            _ => None,
        };
        self.world.consumer_faults().into_iter().filter_map(named).collect()
    }
}

#[test]
fn broken_worker_is_slowed_and_named_and_only_the_poison_job_is_rejected() {
    for backoff_ms in [0, 1_000] {
        let mut scene = Scene::new(backoff_ms, &[Some(1), Some(1), Some(1), None]);
        scene.poison = Some(Offset(20));
        scene.send(200);
        scene.work(75);

        assert_eq!(scene.accepted_and_rejected(), (199, 1));
        assert!(scene.workers[3].deliveries < 20, "{}", scene.workers[3].deliveries);
        assert_eq!(scene.named_workers(), [4]);
    }
}

#[test]
fn last_deliveries_wait_for_a_healthy_worker_with_a_long_job() {
    let mut scene = Scene::new(0, &[Some(60), None, None]);
    scene.send(3);
    scene.work(59);
    scene.workers[0].job_seconds = Some(0);
    scene.work(2);
    assert_eq!(scene.accepted_and_rejected(), (3, 0));
}

#[test]
fn last_deliveries_wait_for_a_healthy_worker_that_is_busy_in_another_partition() {
    let mut scene = Scene::new(1_000, &[Some(0), None]);
    scene.send(1);
    scene.work(1);

    scene.workers[0].busy_until = 100 * TICKS_PER_SECOND;
    scene.work(40);
    scene.send(20);
    scene.work(60);
    assert_eq!(scene.accepted_and_rejected(), (21, 0));
}

#[test]
fn retry_goes_to_an_idle_worker_that_has_only_watched() {
    let mut scene = Scene::new(0, &[Some(0), None]);
    scene.send(1);
    assert!(scene.fetch(1));
    let idle = scene.workers[0].client;
    scene.world.ask(
        idle,
        2,
        &QueueWatch { partition: scene.partition, queue: "q".into(), wait_ms: 5_000 },
    );

    assert!(!scene.fetch(1));
    assert!(QueueFetchReply::decode(&scene.world.take_one(idle).control).unwrap().more);
    assert!(scene.fetch(0));
}

#[test]
fn mended_worker_gets_its_full_rate_back() {
    let mut scene = Scene::new(0, &[Some(1), None]);
    scene.send(100);
    scene.work(20);
    assert_eq!(scene.named_workers(), [2]);

    scene.workers[1].job_seconds = Some(0);
    scene.work(12);
    assert_eq!(scene.accepted_and_rejected(), (100, 0));
    assert!(scene.named_workers().is_empty());
}

#[test]
fn poison_job_does_not_wait_for_a_worker_that_has_left() {
    let mut scene = Scene::new(0, &[Some(0), Some(0)]);
    scene.work(1);
    let left = scene.workers.remove(1);
    scene.world.hang_up(left.client);

    scene.poison = Some(Offset(0));
    scene.send(1);
    scene.work(1);
    assert_eq!(scene.accepted_and_rejected(), (0, 1));
    assert!(scene.named_workers().is_empty());
}
