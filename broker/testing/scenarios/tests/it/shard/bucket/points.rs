//! Restore points, and the brokers that are restored from them (I30).

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    BucketAction, BucketOperate, DeleteRecords, QueueAck, QueueFetch, TRANSACTIONS_TOPIC,
    transaction_home,
};
use corelog_remote_log::cut::{CutMessage, CutStep};
use corelog_restore::{PointChoice, Request, RestoreError};
use corelog_sim::restore::request;

use super::compaction::compacted;
use super::reading::evicted;
use super::scene::{MOMENT, Scene};

/// Begins a restore point, and withholds one of its steps from a lane on another broker. Returns that lane's partition,
/// and the version of the request.
fn stall_point(scene: &mut Scene, step: CutStep) -> (PartitionId, u64) {
    let late = (scene.cluster.metadata_leader().unwrap() + 1) % 3;
    scene.cluster.withhold(move |said| {
        let is_step = || CutMessage::decode(&said.control).unwrap().1 == CutMessage::Do(step);
        said.kind == FrameKind::PeerCut && said.to == late && is_step()
    });
    (scene.partitions[late], scene.operate(BucketAction::Checkpoint))
}

#[test]
fn restored_broker_has_records_offsets_and_jobs_up_to_its_point_and_takes_new_ones() {
    let (mut scene, partition) = evicted();
    let (mut producer, group, jobs) = (scene.producer(), scene.group_at(2), scene.partitions[2]);
    let job = scene.lease_new_job(jobs);
    scene.produce(jobs, "waiting");
    scene.accept(&mut producer, &job).unwrap();
    scene.stage(&mut producer, &group, partition, 1).unwrap();
    scene.commit(&mut producer);
    scene.checkpoint();
    scene.produce(partition, "after the point");

    let mut restored = scene.successor(PointChoice::Newest);
    restored.produce(partition, "after the restore");
    restored.evict(partition);
    restored.restart_all();
    assert_eq!(restored.values(partition), ["the first record", "after the restore"]);
    assert_eq!(restored.committed_offset(&group, partition), Some(1));
    assert_eq!(restored.jobs_after(MOMENT, jobs), ["waiting"]);

    restored.checkpoint();
    assert_eq!(restored.drill().values(partition), ["the first record", "after the restore"]);
}

#[test]
fn transaction_that_is_decided_between_the_cuts_of_two_lanes_voids_the_attempt() {
    let mut scene = Scene::with_bucket();
    let early = scene.cluster.metadata_leader().unwrap();
    let mut producer =
        scene.init(&scene.name_at(early, TRANSACTIONS_TOPIC, transaction_home), 60_000);

    let (late, version) = stall_point(&mut scene, CutStep::Take);
    let partitions = [scene.partitions[early], late];
    partitions.iter().for_each(|partition| scene.write(&mut producer, *partition, "half"));
    scene.commit(&mut producer);
    scene.pass(MOMENT);
    scene.cluster.stop_withholding();
    scene.await_point(version);

    let mut restored = scene.drill();
    assert_eq!(partitions.map(|partition| restored.values(partition)), [["half"]; 2]);
}

/// Writes an output to a lane that has taken its cut, and then lets `record_progress` use one that has not.
fn output_then_progress(scene: &mut Scene, record_progress: impl FnOnce(&mut Scene)) {
    let early = scene.partitions[scene.cluster.metadata_leader().unwrap()];
    let (_, version) = stall_point(scene, CutStep::Take);
    scene.produce(early, "output");
    record_progress(scene);
    scene.cluster.stop_withholding();
    scene.await_point(version);

    assert_eq!(scene.drill().values(early), ["output"]);
}

#[test]
fn point_with_a_commit_of_a_group_has_the_output_before_it() {
    let mut scene = Scene::with_bucket();
    let late = (scene.cluster.metadata_leader().unwrap() + 1) % 3;
    let (group, input) = (scene.group_at(late), scene.partitions[late]);
    scene.produce(input, "input");

    output_then_progress(&mut scene, |scene| scene.commit_offset(&group, input, 1));
    assert_eq!(scene.drill().committed_offset(&group, input), Some(1));
}

#[test]
fn point_with_an_accepted_job_has_the_output_before_it() {
    let mut scene = Scene::with_bucket();
    let jobs = scene.partitions[(scene.cluster.metadata_leader().unwrap() + 1) % 3];
    let job = scene.lease_new_job(jobs);
    let acks =
        vec![QueueAck { lease: job.lease, first: job.offset, count: 1, ..QueueAck::default() }];
    let accept = QueueFetch { partition: jobs, queue: job.queue, acks, ..QueueFetch::default() };

    output_then_progress(&mut scene, |scene| _ = scene.call(jobs, &accept).unwrap());
    assert_eq!(scene.drill().jobs_after(Nanos::from_secs(60), jobs), [""; 0]);
}

#[test]
fn point_has_the_records_that_are_deleted_between_its_cut_and_its_upload() {
    let mut scene = Scene::with_bucket();
    scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "trimmed"));

    let (partition, version) = stall_point(&mut scene, CutStep::Store);
    scene.call(partition, &DeleteRecords { partition, before: Offset(1), timeout_ms: 0 }).unwrap();
    scene.cluster.stop_withholding();
    scene.await_point(version);

    assert_eq!(scene.drill().values(partition), ["trimmed"]);
}

#[test]
fn first_attempt_succeeds_although_compaction_is_due_between_its_cut_and_its_upload() {
    let (mut scene, _) = compacted();
    scene.configure("max.compaction.lag.ms", "1000");
    let attempts = |scene: &Scene| -> u64 {
        (0..3).map(|broker| scene.cluster.shard(broker).counters().restore_point_attempts).sum()
    };
    let before = attempts(&scene);
    scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "k=at the cut"));

    // Resending the previous step keeps the lane in the attempt, as if it were waiting for its turn to upload.
    let takes = Rc::new(RefCell::new(Vec::new()));
    let seen = Rc::clone(&takes);
    let late = (scene.cluster.metadata_leader().unwrap() + 1) % 3;
    scene.cluster.withhold(move |said| {
        if said.kind != FrameKind::PeerCut || said.to != late {
            return false;
        }
        let message = CutMessage::decode(&said.control).unwrap().1;
        if message == CutMessage::Do(CutStep::Take) {
            seen.borrow_mut().push(said.clone());
        }
        message == CutMessage::Do(CutStep::Store)
    });
    let version = scene.operate(BucketAction::Checkpoint);
    let partition = scene.partitions[late];
    scene.produce(partition, "k=after the cut");

    let take = takes.borrow()[0].clone();
    for _ in 0..30 {
        scene.cluster.deliver(&take);
        scene.pass(Nanos::from_secs(1));
    }
    let follower = (late + 1) % 3;
    assert!(!scene.read_at(follower, partition).values.contains(&"k=at the cut".into()));
    scene.cluster.stop_withholding();
    scene.await_point(version);

    assert_eq!(attempts(&scene), before + 1);
    assert_eq!(scene.drill().values(partition).last().unwrap(), "k=at the cut");
}

/// Without this wait, a busy producer would make every attempt fail.
#[test]
fn commit_waits_while_the_lanes_take_their_cuts() {
    let mut scene = Scene::with_bucket();
    let mut producer = scene.producer();
    scene.write(&mut producer, scene.partitions[0], "held");

    let is_cutting = Rc::new(Cell::new(false));
    let seen = Rc::clone(&is_cutting);
    scene.cluster.withhold(move |said| {
        let is_take = said.kind == FrameKind::PeerCut
            && CutMessage::decode(&said.control).unwrap().1 == CutMessage::Do(CutStep::Take);
        seen.set(seen.get() || is_take);
        is_take
    });
    scene.ask(0, &BucketOperate::of(BucketAction::Checkpoint));
    scene.until(|_| is_cutting.get().then_some(()));

    let commit = scene.ask(0, &producer.end(true));
    scene.pass(Nanos::from_millis(100));
    assert!(scene.poll(commit).is_none());

    scene.cluster.stop_withholding();
    scene.wait(commit).unwrap();
}

#[test]
fn point_is_taken_although_any_broker_fails_at_any_step() {
    for step in [CutStep::Prepare, CutStep::Hold, CutStep::Take, CutStep::Store] {
        for broker in 0..3 {
            let mut scene = Scene::with_bucket();
            scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "before"));
            let (_, version) = stall_point(&mut scene, step);
            scene.fail_over(broker);
            scene.await_point(version);

            let mut restored = scene.drill();
            assert_eq!(
                scene.partitions.map(|partition| restored.values(partition)),
                [["before"]; 3]
            );
        }
    }
}

#[test]
pub fn surviving_producer_cannot_commit_the_rest_of_a_transaction_that_the_restore_has_cut() {
    let mut scene = Scene::with_bucket();
    let (mut producer, [first, second, _]) = (scene.producer(), scene.partitions);
    scene.checkpoint();
    scene.write(&mut producer, first, "lost half");

    let mut restored = scene.successor(PointChoice::Newest);
    let written = restored.try_write(&mut producer, second, "other half");
    assert!(written.and_then(|()| restored.try_end(&mut producer, true)).is_err());
    restored.assert_settled(second, &[]);
}

#[test]
fn open_transaction_is_aborted_and_a_decided_one_is_finished() {
    let mut scene = Scene::with_bucket();
    let (mut open, mut decided) = (scene.init("open", 60_000), scene.producer());
    for partition in scene.partitions {
        scene.write(&mut open, partition, "open");
        scene.write(&mut decided, partition, "decided");
    }
    scene.withhold(crate::shard::transactions::scene::is_decision);
    let home = scene.home_of(&decided);
    scene.ask(scene.leader(home), &decided.end(true));
    scene.pass(MOMENT);
    scene.checkpoint();

    let mut restored = scene.drill();
    scene
        .partitions
        .into_iter()
        .for_each(|partition| restored.assert_settled(partition, &["decided"]));
}

/// Redpanda 10099 deleted objects too early.
#[test]
fn newest_point_restores_after_every_order_of_uploads_points_and_a_sweep() {
    let (mut scene, partition) = evicted();
    scene.checkpoint();
    let (bucket, moments) = (scene.bucket(), Rc::new(RefCell::new(Vec::new())));
    let seen = Rc::clone(&moments);
    scene.set_bucket_fault(move |_| {
        let mut seen = seen.borrow_mut();
        if seen
            .last()
            .is_none_or(|last: &corelog_sim::bucket::SimBucket| last.names("") != bucket.names(""))
        {
            seen.push(bucket.snapshot());
        }
        None
    });

    scene.evict(partition);
    scene.checkpoint();
    scene.verify();
    scene.checkpoint();
    let moments = moments.take();
    assert!(moments.len() > 20, "{}", moments.len());
    for objects in moments {
        assert_eq!(
            scene.restore(&objects, &request(scene.wall())).unwrap().values(partition),
            ["the first record"]
        );
    }
}

#[test]
fn restore_refuses_a_point_that_lacks_an_object_and_names_its_records() {
    let (mut scene, _) = evicted();
    scene.checkpoint();
    scene.bucket().tamper(&scene.objects_with("the first record")[0], None);

    match scene.restore(&scene.bucket(), &request(scene.wall())).err() {
        Some(RestoreError::Defects { list, .. }) => assert!(list.contains("is missing"), "{list}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn drill_changes_no_object() {
    let (mut scene, partition) = evicted();
    let point = PointChoice::Exactly(scene.checkpoint());
    let names = scene.bucket().names("");

    let mut drill =
        scene.restore(&scene.bucket(), &Request { point, ..request(scene.wall()) }).unwrap();
    drill.evict(partition);
    drill.pass(Nanos::from_secs(120));
    assert_eq!(drill.values(partition), ["the first record"]);
    assert_eq!(scene.bucket().names(""), names);
}
