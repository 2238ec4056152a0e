//! One broker has a wrong clock, cannot use the bucket, or has lost its disk. No record is deleted based on that
//! broker's view (I33).

use std::panic::catch_unwind;

use corelog_base::io::time::{Nanos, Wall};
use corelog_base::planted::{self, Bug};
use corelog_controller::admission::AdmissionWait;
use corelog_protocol::message::{BucketAction, Operate, Operation, TopicSettings};
use corelog_sim::bucket::unavailable;
use corelog_sim::cluster::number;

use super::reading::evicted;
use super::scene::{HOUR_MS, Scene, attachment};
use crate::shard::delayed_jobs::delayed_batch;

const DAY_MS: i64 = 24 * HOUR_MS.cast_signed();
/// A few of these are less than the hour from which a startup delays expiry by itself.
const STEP_MS: i64 = 10 * 60_000;
/// Long enough for a fault to be recognized, and for the leadership transfers.
const HANDOVER: Nanos = Nanos::from_secs(25);

impl Scene {
    fn restart_with_clocks(&mut self, jumps_ms: [i64; 3]) {
        (0..3).for_each(|broker| self.cluster.kill(broker));
        for (broker, jump_ms) in jumps_ms.into_iter().enumerate() {
            self.cluster.world(broker).now.wall.0 += jump_ms;
            self.cluster.restart(broker);
        }
        self.pass(Nanos::from_secs(4));
    }

    fn leads_anything(&self, broker: usize) -> bool {
        self.cluster.metadata_leader() == Some(broker)
            || self.partitions.iter().any(|partition| self.leader(*partition) == broker)
    }
}

#[test]
fn clock_that_is_ahead_expires_nothing_and_gives_its_leaderships_away() {
    run_with_clock_ahead(DAY_MS);
    run_with_clock_ahead(STEP_MS);
}

/// The retention is three steps, and the clock is four ahead.
fn run_with_clock_ahead(step_ms: i64) {
    let (mut scene, partition) = evicted();
    scene.configure("retention.ms", &(3 * step_ms).to_string());
    scene.produce(partition, "on the disks");

    scene.restart_with_clocks([0, 4 * step_ms, 0]);
    assert_eq!(scene.leader(partition), 1);
    scene.pass(HANDOVER);
    assert!(!scene.leads_anything(1));
    assert_eq!(scene.values(partition), ["the first record", "on the disks"]);

    scene.cluster.world(1).now.wall.0 -= 4 * step_ms;
    scene.pass(HANDOVER);
    assert_eq!(scene.leader(partition), 1);
    assert_eq!(scene.values(partition), ["the first record", "on the disks"]);
}

#[test]
fn leader_whose_clock_jumps_ahead_delivers_no_delayed_job_early() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.create_queue(partition);
    let due = scene.wall().0 + STEP_MS;
    scene.produce_batch(partition, &delayed_batch(b"job", &[due])).unwrap();
    assert_eq!(scene.jobs_after(Nanos::from_secs(2), partition), [""; 0]);

    scene.cluster.world(1).now.wall.0 += 2 * STEP_MS;
    for wait in [Nanos(0), Nanos::from_secs(3), HANDOVER] {
        assert_eq!(scene.jobs_after(wait, partition), [""; 0]);
    }
    (0..3).for_each(|broker| scene.cluster.world(broker).now.wall = Wall(due));
    assert_eq!(scene.jobs_after(HANDOVER, partition), ["job"]);
}

#[test]
fn draining_broker_takes_restore_points_if_only_its_clock_is_right() {
    let mut scene = Scene::with_bucket();
    let controller = scene.cluster.metadata_leader().unwrap();
    let (ahead, draining) = ((controller + 1) % 3, (controller + 2) % 3);
    let operation = Operation::Drain { broker: number(draining) };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });

    scene.cluster.world(controller).now.wall.0 -= DAY_MS;
    scene.cluster.world(ahead).now.wall.0 += DAY_MS;
    scene.pass(HANDOVER);
    assert_eq!(scene.cluster.metadata_leader(), Some(draining));
    scene.checkpoint();
}

#[test]
fn broker_that_trusts_its_own_clock_is_caught() {
    let scenario = || run_with_clock_ahead(STEP_MS);
    assert!(catch_unwind(|| planted::with(Bug::OwnClockTrusted, scenario)).is_err());
}

#[test]
fn records_of_a_clock_that_was_behind_keep_their_age_and_expire_by_the_majority() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.configure("retention.ms", &(3 * STEP_MS).to_string());

    scene.restart_with_clocks([0, -4 * STEP_MS, 0]);
    scene.produce(partition, "fresh");
    scene.restart_with_clocks([0, 4 * STEP_MS, 0]);
    assert_eq!(scene.values(partition), ["fresh"]);

    scene.restart_with_clocks([4 * STEP_MS, 4 * STEP_MS, 0]);
    let query = corelog_protocol::message::OffsetsQuery::bounds(partition);
    assert_eq!(scene.query(query).log_start.0, 1);
}

#[test]
fn offsets_that_a_slow_clock_has_stamped_do_not_expire_at_the_next_coordinator() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |shard| {
        shard.groups.offsets_retention_ms = 60_000
    });
    let (mut producer, group, partition) =
        (scene.producer(), scene.group_at(1), scene.partitions[0]);
    scene.produce(partition, "read");
    scene.pass(Nanos::from_secs(61));

    scene.cluster.world(1).now.wall.0 -= 9 * DAY_MS;
    scene.stage(&mut producer, &group, partition, 1).unwrap();
    scene.commit(&mut producer);
    scene.pass(HANDOVER);
    assert!(!scene.leads_anything(1));
    assert_eq!(scene.committed_offset(&group, partition), Some(1));
}

#[test]
fn broker_without_the_bucket_leads_nothing_until_its_access_returns() {
    let mut scene = Scene::with_shards(&[2; 3], TopicSettings::unlimited(6), |_| {});
    scene.attach(&attachment()).unwrap();
    let broker = scene.cluster.metadata_leader().unwrap();
    scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "uploaded"));

    scene.cluster.world(broker).bucket_fault = Some(Box::new(|request| Some(unavailable(request))));
    scene.checkpoint();
    scene.pass(HANDOVER);
    assert!(!scene.leads_anything(broker));
    assert_eq!(scene.drill().values(scene.partitions[broker]), ["uploaded"]);

    scene.cluster.world(broker).bucket_fault = None;
    scene.pass(HANDOVER);
    assert!(scene.leads_anything(broker));
}

#[test]
fn outage_of_the_bucket_for_all_brokers_moves_no_leadership() {
    let mut scene = Scene::with_bucket();
    let lanes = |scene: &Scene| scene.cluster.shard(0).view().state().lanes().to_vec();
    let before = lanes(&scene);

    scene.set_bucket_down(true);
    scene.operate(BucketAction::Checkpoint);
    scene.pass(HANDOVER);
    scene.set_bucket_down(false);
    scene.pass(HANDOVER);
    assert_eq!(lanes(&scene), before);
}

#[test]
fn empty_disks_give_up_no_lane_until_the_bucket_is_detached() {
    let mut scene = Scene::with_shards(&[1; 5], TopicSettings::unlimited(5), |shard| {
        shard.accepts_lost_files = true
    });
    scene.attach(&attachment()).unwrap();
    let replicas = scene.cluster.shard(0).view().state().lanes()[0].replicas.clone();
    let [kept, first, second] = [0, 1, 2].map(|at| replicas[at].broker.0 as usize - 1);

    for broker in [first, second] {
        scene.cluster.kill(broker);
        scene.cluster.restart_wiped(broker);
    }
    scene.pass(HANDOVER);
    let waiting = |scene: &Scene| scene.cluster.shard(kept).waiting_claims(scene.cluster.now());
    assert!(waiting(&scene).contains(&(number(first), AdmissionWait::BucketMayHaveMore)));

    scene.operate(BucketAction::Detach);
    scene.pass(HANDOVER);
    assert_eq!(waiting(&scene), []);
}
