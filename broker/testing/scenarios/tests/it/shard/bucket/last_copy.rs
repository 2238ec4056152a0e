//! One copy of a record is lost or unreadable, and the broker must not destroy the other one (I27, I28).

use std::cell::RefCell;
use std::rc::Rc;

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::time::Nanos;
use corelog_protocol::message::{BucketAction, BucketOperate, Operate, Operation, TopicDelete};
use corelog_restore::PointChoice;
use corelog_sim::bucket::unavailable;
use corelog_sim::scene::topic_create;

use super::compaction::compacted;
use super::reading::evicted;
use super::scene::{EVICTION, HOUR_MS, Scene, attachment};

/// Long enough for a lane's housekeeping, and for several upload or inspection attempts.
const HOUSEKEEPING: Nanos = Nanos::from_secs(70);

fn is_read_of_pack(request: &BucketRequest) -> bool {
    matches!(request, BucketRequest::Get { name, .. } if name.ends_with(".pack"))
}

fn lose_and_repair(scene: &mut Scene, objects: &[Box<str>]) {
    scene.lose(objects);
    assert!(scene.verify().may_evict());
}

#[test]
fn passing_error_of_the_disk_costs_a_single_copy_no_record() {
    let mut scene = Scene::with_bucket().successor(PointChoice::Newest);
    let partition = scene.partitions[1];
    scene.checkpoint();
    scene.configure("local.retention.ms", "3600000");
    scene.set_bucket_down(true);
    scene.produce(partition, "the only copy");
    scene.evict(partition);
    scene.restart_all();

    // The simulated disk returns an error for a read past the end of a file.
    let mut files = scene.cluster.world(0).files.iter_mut();
    let (path, bytes) = files
        .find(|(_, bytes)| String::from_utf8_lossy(bytes).contains("the only copy"))
        .map(|(path, bytes)| (path.clone(), std::mem::take(bytes)))
        .unwrap();
    scene.set_bucket_down(false);
    scene.pass(HOUSEKEEPING);
    assert_eq!(scene.objects_with("the only copy"), []);
    scene.cluster.world(0).files.insert(path, bytes);

    scene.configure("local.retention.ms", "0");
    (0..2).for_each(|_| scene.evict(partition));
    scene.checkpoint();
    assert_eq!(scene.values(partition), ["the only copy"]);
    assert_eq!(scene.drill().values(partition), ["the only copy"]);
}

#[test]
fn daily_renewal_keeps_a_record_that_only_the_backup_has_intact() {
    let (original, partition) = compacted();
    let mut scene = original.successor(PointChoice::Newest);
    scene.checkpoint();
    scene.produce(partition, "new=value");
    scene.checkpoint();
    assert!(scene.cluster.world(0).corrupt(b"other=ke") > 0);

    scene.cluster.world(0).now.wall.0 += 25 * HOUR_MS as i64;
    scene.pass(Nanos(2 * HOUSEKEEPING.0));
    scene.checkpoint();
    assert_eq!(scene.drill().values(partition), ["k=old", "other=kept", "new=value"]);
}

#[test]
fn records_of_a_lost_object_are_uploaded_again_if_the_disks_have_them() {
    for kind in [".pack", ".catalog", ".root"] {
        let (mut scene, partition) = evicted();
        let mut producer = scene.producer();
        scene.configure("local.retention.ms", "3600000");
        scene.write(&mut producer, partition, "aborted");
        scene.abort(&mut producer);
        scene.produce(partition, "on three disks");
        scene.checkpoint();

        let lost = if kind == ".pack" {
            scene.objects_with("on three disks")
        } else {
            scene.bucket().names(kind)
        };
        let expected = ["the first record", "on three disks"];
        lose_and_repair(&mut scene, &lost);
        scene.configure("local.retention.ms", "0");
        scene.evict(partition);
        scene.checkpoint();
        assert!(!scene.is_in_a_segment("on three disks"), "{kind}");
        assert!(scene.verify().may_evict(), "{kind}");

        for scene in &mut [scene.drill(), scene] {
            assert_eq!(
                scene.read_at(scene.leader(partition), partition).values,
                expected,
                "{kind}"
            );
        }
    }
}

#[test]
fn neither_an_undamaged_lane_nor_a_later_claim_uploads_records_again() {
    let mut scene = Scene::with_bucket();
    scene.configure("local.retention.ms", "3600000");
    scene.produce(scene.partitions[0], "in another lane");
    scene.produce(scene.partitions[1], "in a lost pack");
    scene.checkpoint();
    scene.operate(BucketAction::Hold);
    let lost = scene.objects_with("in a lost pack");
    lose_and_repair(&mut scene, &lost);

    scene.operate(BucketAction::Detach);
    scene.attach(&attachment()).unwrap();
    for text in ["in another lane", "in a lost pack"] {
        assert_eq!(scene.objects_with(text).len(), 1, "{text}");
    }
}

#[test]
fn erasure_finds_the_first_upload_of_a_record_that_was_uploaded_again() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    let other = scene.create(&topic_create("other", 3))[1];
    scene.configure("remote.storage.enable", "false");
    scene.produce(partition, "in a lost pack");
    scene.checkpoint();
    scene.produce(partition, "a secret");
    scene.produce(other, "the neighbor");
    scene.evict(other);
    scene.checkpoint();
    let lost = scene.objects_with("in a lost pack");
    lose_and_repair(&mut scene, &lost);
    assert_eq!(scene.objects_with("a secret").len(), 2);

    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });
    let operation = Operation::Erase { lanes: Vec::new() };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
    scene.pass(HOUSEKEEPING);
    scene.checkpoint();
    scene.verify();
    assert_eq!(scene.objects_with("a secret"), []);
    assert_eq!(scene.values(other), ["the neighbor"]);
}

#[test]
fn missing_pack_stops_the_eviction_also_during_a_verification() {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { point_interval_ms: Some(5_000), ..attachment() }).unwrap();
    for text in ["slow pack", "lost pack"] {
        scene.produce(scene.partitions[1], text);
        scene.checkpoint();
    }
    scene.evict(scene.partitions[1]);
    let slow = scene.objects_with("slow pack").remove(0);
    scene.set_bucket_fault(move |request| (*request.name() == *slow).then(|| unavailable(request)));
    scene.operate(BucketAction::Verify);

    scene.objects_with("lost pack").iter().for_each(|name| scene.bucket().tamper(name, None));
    scene.pass(EVICTION);
    assert!(!scene.record().may_evict());
}

#[test]
fn corrupt_pack_stays_a_finding_until_it_is_put_back_and_needs_no_second_verification() {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { point_interval_ms: Some(5_000), ..attachment() }).unwrap();
    scene.produce(scene.partitions[1], "the record");
    scene.evict(scene.partitions[1]);
    let pack = scene.objects_with("the record").remove(0);
    let content = scene.bucket().content(&pack).unwrap();
    scene.bucket().tamper(&pack, Some(vec![0; content.len()].into()));

    scene.verify();
    scene.pass(EVICTION);
    assert!(!scene.record().may_evict());

    scene.bucket().tamper(&pack, Some(content));
    scene.pass(EVICTION);
    assert!(scene.record().may_evict());
}

#[test]
fn verification_goes_on_behind_its_last_catalog_after_a_failure() {
    let mut scene = Scene::with_bucket();
    scene.partitions.into_iter().for_each(|partition| scene.produce(partition, "the record"));
    scene.checkpoint();

    let packs = Rc::new(RefCell::new(Vec::new()));
    let seen = Rc::clone(&packs);
    scene.set_bucket_fault(move |request| {
        if !is_read_of_pack(request) {
            return None;
        }
        seen.borrow_mut().push(request.name().to_owned());
        (seen.borrow().len() == 3).then(|| unavailable(request))
    });
    assert!(scene.verify().may_evict());

    let packs = packs.take();
    assert_eq!(packs.len(), 4, "{packs:?}");
    assert_eq!(packs[2], packs[3]);
}
