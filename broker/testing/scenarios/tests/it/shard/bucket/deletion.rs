//! Inspections and sweeps. The bucket has the only copy of old records (I28).

use corelog_base::io::bucket::BucketRequest;
use corelog_base::io::time::{Nanos, Wall};
use corelog_controller::bucket::BucketCondition;
use corelog_protocol::message::{BucketAction, BucketOperate, Operate, Operation, TopicDelete};
use corelog_restore::{Mode, PointChoice, Request};
use corelog_sim::bucket::unavailable;
use corelog_sim::restore::{request, restore};

use super::reading::evicted;
use super::scene::{EVICTION, HOUR_MS, Scene, attachment};

/// Long enough for a lane to check for dead objects.
const HOUSEKEEPING: Nanos = Nanos::from_secs(70);

fn delete_topic(scene: &mut Scene) {
    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });
    scene.pass(HOUSEKEEPING);
}

#[test]
fn deleted_topic_can_be_restored_while_the_bucket_is_held_and_then_leaves_it() {
    let (mut scene, partition) = evicted();
    scene.checkpoint();
    scene.operate(BucketAction::Hold);
    delete_topic(&mut scene);
    scene.checkpoint();
    scene.verify();

    let with_topic = Request { topic: Some("t".into()), ..request(scene.wall()) };
    assert_eq!(
        scene.restore(&scene.bucket(), &with_topic).unwrap().values(partition),
        ["the first record"]
    );

    scene.operate(BucketAction::Release);
    scene.verify();
    assert_eq!(scene.objects_with("the first record"), []);
}

#[test]
fn erasure_ends_only_when_the_bucket_has_lost_the_records_too() {
    let (mut scene, partition) = evicted();
    let other = scene.create(&corelog_sim::scene::topic_create("other", 3))[1];
    scene.produce(other, "the neighbor");
    scene.produce(partition, "a secret");
    (0..3).for_each(|_| scene.evict(other));
    scene.checkpoint();
    delete_topic(&mut scene);

    let operation = Operation::Erase { lanes: Vec::new() };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
    let is_erasing = |scene: &Scene| {
        scene.cluster.shard(0).view().state().lanes().iter().any(|lane| lane.erasure.is_some())
    };
    scene.pass(HOUSEKEEPING);
    assert!(is_erasing(&scene));

    scene.checkpoint();
    let record = scene.verify();
    assert_eq!(record.inspections.erased.iter().filter(|(_, number)| *number > 0).count(), 3);
    assert_eq!(scene.objects_with("a secret"), []);
    assert_eq!(scene.values(other), ["the neighbor"]);
}

#[test]
pub fn sweep_leaves_the_uploads_behind_the_newest_point() {
    let (mut scene, partition) = evicted();
    scene.verify();
    assert_eq!(scene.values(partition), ["the first record"]);
}

#[test]
fn verification_names_the_records_of_a_damaged_pack_and_the_operator_can_accept_the_loss() {
    let (mut scene, partition) = evicted();
    scene.checkpoint();
    let pack = scene.objects_with("the first record").remove(0);
    let mut content = scene.bucket().content(&pack).unwrap().to_vec();
    content[100] ^= 1;
    scene.bucket().tamper(&pack, Some(content.into()));

    let finding = scene.loss();
    assert!(finding.contains("up to 1 records"), "{finding}");
    assert!(finding.contains("offsets 0 to 0 of topic t partition"), "{finding}");
    scene.produce(partition, "the next record");
    scene.evict(partition);
    assert!(scene.is_in_a_segment("the next record"));

    scene.operate(BucketAction::AcceptLoss);
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("the next record"));
    let reading = scene.read_at(scene.leader(partition), partition);
    assert!(reading.corrupt_count > 0);
    assert_eq!(reading.values, ["the next record"]);
}

#[test]
fn jump_of_the_clock_expires_no_point() {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { points_kept_ms: Some(4 * HOUR_MS), ..attachment() }).unwrap();
    scene.checkpoint();

    for member in &mut scene.cluster.brokers {
        member.world.now.wall.0 += 1_000 * HOUR_MS as i64;
    }
    scene.pass(EVICTION);
    scene.verify();
    assert_eq!(scene.bucket().names("points/").len(), 3);
}

#[test]
fn old_point_expires_although_the_clock_is_behind_that_of_the_bucket() {
    let mut scene = Scene::with_bucket();
    let newest = scene.checkpoint();
    assert_eq!(scene.bucket().names("points/").len(), 2);

    // Jumping by a whole interval would trigger a new restore point, which the simulated bucket would stamp with the
    // broker's time.
    for member in &mut scene.cluster.brokers {
        member.world.now.wall.0 -= HOUR_MS as i64 / 2;
    }
    scene.verify();
    assert_eq!(scene.bucket().names("points/"), [newest.name().into_boxed_str()]);
}

#[test]
fn former_owner_deletes_nothing_once_a_restore_has_claimed_the_bucket() {
    let (mut scene, partition) = evicted();
    let point = scene.checkpoint();
    delete_topic(&mut scene);
    scene.checkpoint();

    // The successor has claimed the bucket, and has not taken a restore point yet.
    let (point, mode) = (PointChoice::Exactly(point), Mode::TakeOver);
    let (cluster, _) =
        restore(&scene.bucket(), &Request { point, mode, ..request(scene.wall()) }, |_| {})
            .unwrap();
    scene.verify();
    let mut restored = Scene { cluster, partitions: scene.partitions };
    assert_eq!(restored.values(partition), ["the first record"]);

    scene.operate(BucketAction::Checkpoint);
    assert!(!scene.record().is_in_use());
}

#[test]
fn successor_deletes_no_object_while_a_point_of_the_former_owner_is_kept() {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { points_kept_ms: Some(2 * HOUR_MS), ..attachment() }).unwrap();
    scene.produce(scene.partitions[1], "the first record");
    scene.evict(scene.partitions[1]);
    let point = PointChoice::Exactly(scene.checkpoint());
    delete_topic(&mut scene);
    scene.checkpoint();
    let objects = scene.bucket().names("lanes/");

    let later = Wall(scene.wall().0 + 3 * HOUR_MS as i64);
    let request = Request { point, mode: Mode::TakeOver, ..request(later) };
    let mut restored = scene.restore(&scene.bucket(), &request).unwrap();
    restored.verify();
    assert!(objects.iter().all(|name| scene.bucket().content(name).is_some()));

    restored.checkpoint();
    restored.verify();
    assert!(objects.iter().any(|name| scene.bucket().content(name).is_none()));
    assert_eq!(restored.values(scene.partitions[1]), ["the first record"]);
}

#[test]
fn one_sweep_removes_the_orphans_of_fifty_kills() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    for kill in 0..50 {
        scene.produce(partition, &format!("record {kill:02}"));
        // The leader stores its pack, and is killed before it has a root.
        scene.set_bucket_fault(|request| {
            let is_root =
                matches!(request, BucketRequest::Put { name, .. } if name.ends_with(".root"));
            is_root.then(|| unavailable(request))
        });
        scene.operate(BucketAction::Checkpoint);
        let leader = scene.leader(partition);
        scene.fail_over(leader);
        scene.restart(leader);
    }
    assert!(scene.objects_with("record 00").len() > 10, "the kills have left few orphans");

    scene.set_bucket_down(false);
    scene.checkpoint();
    scene.verify();
    assert_eq!(scene.objects_with("record 00").len(), 1);
    assert_eq!(scene.drill().values(partition).len(), 50);
}

#[test]
fn lane_goes_on_with_all_records_after_the_loss_of_all_roots_or_catalogs() {
    for kind in [".root", ".catalog"] {
        let (mut scene, partition) = evicted();
        scene.checkpoint();
        scene.bucket().names(kind).iter().for_each(|name| scene.bucket().tamper(name, None));

        scene.produce(partition, "the next record");
        scene.evict(partition);
        scene.checkpoint();
        assert!(!scene.is_in_a_segment("the next record"));

        for scene in &mut [scene.drill(), scene] {
            assert_eq!(scene.values(partition), ["the first record", "the next record"]);
        }
    }
}

#[test]
fn first_point_that_arrives_after_the_sweep_of_its_objects_is_deleted_and_is_no_damage() {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { points_kept_ms: Some(48 * HOUR_MS), ..attachment() }).unwrap();
    let partition = scene.partitions[1];
    scene.produce(partition, "the first record");
    scene.evict(partition);
    scene.checkpoint();

    let name = scene.bucket().names("points/").remove(0);
    let content = scene.bucket().content(&name).unwrap();
    scene.bucket().tamper(&name, None);
    scene.verify();

    let late = BucketRequest::Create { name: name.clone(), content };
    scene.bucket().execute(&late, scene.wall()).unwrap();
    assert_eq!(scene.verify().inspections.condition, BucketCondition::Intact);
    assert_eq!(scene.bucket().content(&name), None);
    assert_eq!(scene.drill().values(partition), ["the first record"]);
}

#[test]
fn folder_that_no_lane_owns_is_deleted_with_the_last_point_of_its_generation() {
    let (mut scene, _) = evicted();
    scene.operate(BucketAction::Hold);
    scene.checkpoint();
    let pack = scene.objects_with("the first record").remove(0);
    let (_, name) = pack.rsplit_once('/').unwrap();
    let content = scene.bucket().content(&pack);
    // A recovery has started lane 1 empty, and has not known of lane 9. Lane 8 has just been added.
    let orphans = ["1", "9"].map(|lane| format!("lanes/{lane}/00000000000000aa/{name}"));
    let (_, suffix) = name.split_once('-').unwrap();
    let added = format!("lanes/8/00000000000000aa/{:012}-{suffix}", 1_000_000_001);
    for name in orphans.iter().chain([&added]) {
        scene.bucket().tamper(name, content.clone());
    }

    let mut scene = scene.successor(PointChoice::Newest);
    scene.checkpoint();
    scene.verify();
    assert_eq!(scene.bucket().names("00000000000000aa").len(), 3);

    scene.operate(BucketAction::Release);
    scene.checkpoint();
    scene.verify();
    assert_eq!(scene.bucket().names("00000000000000aa"), [added.into()]);
}
