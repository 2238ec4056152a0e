//! Attaching a bucket. Only one cluster may write to it.

use std::cell::RefCell;
use std::rc::Rc;

use corelog_base::io::bucket::{BucketError, BucketErrorKind, BucketRequest};
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_controller::LaneReplica;
use corelog_protocol::ids::{BrokerId, ClusterId};
use corelog_protocol::message::{BucketAction, BucketOperate, OffsetsQuery, TopicSettings};
use corelog_sim::bucket::{SimBucket, unavailable};

use super::reading::evicted;
use super::scene::{EVICTION, FAILOVER, Scene, attachment};

#[test]
fn existing_records_are_uploaded_after_the_attachment() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.produce(partition, "the first record");
    scene.evict(partition);

    scene.attach(&attachment()).unwrap();
    assert_eq!(scene.bucket().names("probes/"), []);
    assert_eq!(scene.drill().values(partition), ["the first record"]);
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("the first record"));
}

#[test]
fn attachment_names_the_broker_that_cannot_delete_or_that_sees_another_bucket() {
    let faults: [fn(&mut corelog_sim::scene::World); 2] = [
        |world| world.bucket = SimBucket::default(),
        |world| {
            let fault = |request: &BucketRequest| {
                matches!(request, BucketRequest::Delete { .. }).then(|| unavailable(request))
            };
            world.bucket_fault = Some(Box::new(fault));
        },
    ];
    for fault in faults {
        let mut scene = Scene::new();
        let broker = if scene.cluster.metadata_leader() == Some(2) { 1 } else { 2 };
        fault(scene.cluster.world(broker));

        let reason = scene.attach(&attachment()).unwrap_err();
        assert!(reason.contains(&format!("broker {}", broker + 1)), "{reason}");
        assert_eq!(scene.bucket().names("claims/"), []);
    }
}

#[test]
fn attachment_needs_definite_answers_about_an_existing_and_a_missing_object() {
    for is_about_existing in [true, false] {
        let mut scene = Scene::new();
        let bucket = scene.bucket();
        scene.set_bucket_fault(move |request| {
            let exists = bucket.content(request.name()).is_some();
            let is_hit = match request {
                BucketRequest::Create { .. } => is_about_existing && exists,
                BucketRequest::Get { .. } => !is_about_existing && !exists,
                _ => false,
            };
            (is_hit && request.name().starts_with("probes/")).then(|| unavailable(request))
        });

        let reason = scene.attach(&attachment()).unwrap_err();
        assert_eq!(reason.contains("s3:ListBucket"), !is_about_existing, "{reason}");
    }
}

/// In `object_store` 852 and 829, a successful conditional PUT reported an error.
#[test]
fn claim_and_point_count_although_their_answers_are_lost_or_wrong() {
    for kind in [BucketErrorKind::Unavailable, BucketErrorKind::Exists] {
        let mut scene = Scene::new();
        let bucket = scene.bucket();
        scene.set_bucket_fault(move |request| {
            matches!(request, BucketRequest::Create { .. }).then(|| {
                _ = bucket.execute(request, Wall(0));
                // The test of the store needs a definite answer to its second write.
                let is_refused = bucket.content(request.name()).is_some_and(|stored| {
                    matches!(request, BucketRequest::Create { content, .. } if *content != stored)
                });
                let kind = if is_refused { BucketErrorKind::Exists } else { kind };
                Err(BucketError::new(kind, request.name(), ""))
            })
        });

        scene.attach(&attachment()).unwrap();
        assert_eq!(scene.record().generation, 1);
    }
}

#[test]
fn empty_cluster_is_refused_a_used_bucket_and_is_told_of_restore() {
    let (used, _) = evicted();
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.cluster = ClusterId(2));
    scene.cluster.brokers.iter_mut().for_each(|member| member.world.bucket = used.bucket());

    let reason = scene.attach(&BucketOperate { takes_over: true, ..attachment() }).unwrap_err();
    assert!(reason.contains("corelogd restore"), "{reason}");
}

#[test]
fn recovered_metadata_only_reads_the_bucket() {
    let scene = Scene::with_bucket();
    let replica = LaneReplica { broker: BrokerId(1), directory: DirectoryId(0) };
    let recovered =
        scene.cluster.shard(0).view().state().recovered(Vec::new(), std::iter::repeat(replica));
    assert!(!recovered.bucket().unwrap().is_in_use());
}

#[test]
fn outdated_directories_give_the_bucket_up_and_get_it_back_only_with_take_over() {
    let (mut scene, partition) = evicted();
    scene.checkpoint();
    let backups = [0, 1, 2].map(|broker| scene.cluster.back_up(broker));
    scene.produce(partition, "only in the later point");
    scene.checkpoint();

    (0..3).for_each(|broker| scene.cluster.kill(broker));
    (0..3).for_each(|broker| scene.cluster.restart_with(broker, &backups[broker]));
    scene.pass(FAILOVER);
    assert!(!scene.record().is_in_use());
    assert_eq!(scene.values(partition), ["the first record"]);
    assert_eq!(scene.drill().values(partition), ["the first record", "only in the later point"]);

    assert!(scene.attach(&attachment()).unwrap_err().contains("--take-over"));
    scene.attach(&BucketOperate { takes_over: true, ..attachment() }).unwrap();
    assert!(scene.verify().may_evict());
    assert_eq!(scene.drill().values(partition), ["the first record"]);
}

#[test]
fn detached_bucket_is_still_read_and_gets_no_more_objects() {
    let (mut scene, partition) = evicted();
    scene.operate(BucketAction::Detach);
    let names = scene.bucket().names("");

    scene.evict(partition);
    scene.restart_all();
    scene.assert_settled(partition, &["the first record"]);
    assert_eq!(scene.bucket().names(""), names);
}

#[test]
fn cluster_goes_on_with_an_empty_bucket_after_the_operator_has_accepted_the_loss_of_the_old_one() {
    let (mut scene, partition) = evicted();
    scene.produce(partition, "still on the disks");
    scene.checkpoint();
    scene.bucket().names("").iter().for_each(|name| scene.bucket().tamper(name, None));
    assert!(scene.verify().is_emptied());
    assert_eq!(scene.bucket().names("claims/"), []);

    scene.attach(&BucketOperate { takes_over: true, ..attachment() }).unwrap();
    assert!(scene.loss().contains("offsets 0 to"));
    scene.accept_loss();
    scene.evict(partition);
    assert!(!scene.is_in_a_segment("still on the disks"));

    scene.checkpoint();
    for scene in &mut [scene.drill(), scene] {
        assert_eq!(scene.query(OffsetsQuery::bounds(partition)).log_start.0, 0);
        let reading = scene.read_at(scene.leader(partition), partition);
        assert_eq!(reading.corrupt_count, 1);
        assert_eq!(reading.values, ["still on the disks"]);
    }
}

#[test]
fn take_over_claims_the_bucket_again_before_the_cluster_has_noticed_that_it_is_empty() {
    let (mut scene, _) = evicted();
    scene.lose_all("");

    scene.attach(&BucketOperate { takes_over: true, ..attachment() }).unwrap();
    assert_eq!(scene.bucket().names("claims/"), ["claims/00000002".into()]);
}

/// A delayed request from a failed attachment recreates the claim after the store has lost the real one. The cluster
/// cannot tell this claim from that of an unrelated cluster with the same id, so an operator must delete it.
#[test]
fn stale_bucket_claim_blocks_uploads_until_an_operator_deletes_it() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    scene.produce(partition, "the first record");

    let timed_out = Rc::new(RefCell::new(None));
    let late = Rc::clone(&timed_out);
    scene.set_bucket_fault(move |request| match request {
        BucketRequest::Create { name, .. } if name.starts_with("claims/") => {
            timed_out.replace(Some(request.clone()));
            Some(unavailable(request))
        }
        _ => None,
    });
    scene.attach(&attachment()).unwrap_err();
    scene.set_bucket_fault(|_| None);
    scene.attach(&attachment()).unwrap();
    scene.evict(partition);
    assert!(!scene.is_in_a_segment("the first record"));

    scene.lose_all("claims/");
    scene.bucket().execute(&late.take().unwrap(), Wall(0)).unwrap();
    scene.operate(BucketAction::Checkpoint);
    scene.until_record(|record| !record.is_in_use());
    assert_eq!(scene.values(partition), ["the first record"]);

    let take_over = BucketOperate { takes_over: true, ..attachment() };
    assert!(scene.attach(&take_over).unwrap_err().contains("records of another cluster"));
    scene.lose_all("claims/");
    scene.attach(&take_over).unwrap();
    assert!(scene.verify().may_evict());
    assert_eq!(scene.drill().values(partition), ["the first record"]);
}
