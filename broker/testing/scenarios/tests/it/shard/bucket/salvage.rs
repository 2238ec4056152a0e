//! Restores from a damaged bucket, and the offsets that follow a restore.

use corelog_base::io::time::Wall;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{BucketOperate, TopicCreate, TopicSettings};
use corelog_restore::{Mode, PointChoice, Request, RestoreError};
use corelog_sim::bucket::SimBucket;
use corelog_sim::restore::{request, restore_files};
use corelog_sim::scene::topic_create;

use super::scene::{FAILOVER, HOUR_MS, MOMENT, Scene, attachment};

/// The topic "t" has one record. A compacted partition in the same lane has three records in one pack, and one in the
/// next.
fn with_cache() -> (Scene, PartitionId) {
    let mut scene = Scene::new();
    scene.attach(&BucketOperate { points_kept_ms: Some(9 * HOUR_MS), ..attachment() }).unwrap();
    let settings = TopicSettings::compacted(3);
    let cache = scene.create(&TopicCreate { settings, ..topic_create("cache", 3) })[1];

    scene.produce(scene.partitions[1], "order");
    ["a=first", "b=needle", "c=third"].iter().for_each(|text| scene.produce(cache, text));
    scene.checkpoint();
    scene.produce(cache, "d=later");
    scene.checkpoint();
    (scene, cache)
}

/// Returns a copy of the bucket with `change` applied to the three-record pack. `change` also receives the position of
/// the second entry.
fn with_changed_pack(scene: &Scene, change: fn(&mut Vec<u8>, usize)) -> SimBucket {
    let (bucket, name) = (scene.bucket().snapshot(), &scene.objects_with("b=needle")[0]);
    let mut content = bucket.content(name).unwrap().to_vec();
    let second = corelog_remote_log::entries(&content).next().unwrap().1.len();
    change(&mut content, second);
    bucket.tamper(name, (!content.is_empty()).then(|| content.into()));
    bucket
}

fn take_over(scene: &Scene, accepts_loss: bool) -> Request {
    Request { mode: Mode::TakeOver, accepts_loss, ..request(scene.wall()) }
}

#[test]
fn damaged_pack_of_the_backup_costs_only_its_damaged_batches_and_readers_learn_of_them() {
    let (scene, cache) = with_cache();
    let others = &["a=first", "c=third", "d=later"][..];
    for (bucket, lost, left) in [
        (with_changed_pack(&scene, |pack, second| pack[second + 100] ^= 1), 1..2, others),
        (with_changed_pack(&scene, |pack, second| pack[second + 9] ^= 1), 1..2, others),
        (
            with_changed_pack(&scene, |pack, second| pack.truncate(second + 70)),
            1..3,
            &["a=first", "d=later"],
        ),
        (with_changed_pack(&scene, |pack, _| pack.clear()), 0..3, &["d=later"]),
    ] {
        let refusal = restore_files(&bucket, &take_over(&scene, false)).unwrap_err().to_string();
        assert!(
            refusal.contains(&format!("from offset {} to before {}", lost.start, lost.end)),
            "{refusal}"
        );
        assert_eq!(bucket.names("claims/").len(), 1);

        let mut restored = scene.restore(&bucket, &take_over(&scene, true)).unwrap();
        assert_eq!(restored.values(scene.partitions[1]), ["order"]);
        restored.restart_all();
        restored.checkpoint();
        for mut broker in [restored.drill(), restored] {
            let reading = broker.read_at(0, cache);
            assert_eq!(reading.values, left);
            assert_eq!(reading.corrupt_count, 1);
        }
    }
}

#[test]
fn one_topic_is_restored_without_consent_to_the_loss_of_another() {
    let (scene, _) = with_cache();
    let bucket = with_changed_pack(&scene, |pack, second| pack[second + 100] ^= 1);
    let only = |topic: &str| Request { topic: Some(topic.into()), ..request(scene.wall()) };

    assert_eq!(scene.restore(&bucket, &only("t")).unwrap().values(scene.partitions[1]), ["order"]);
    assert!(matches!(restore_files(&bucket, &only("cache")), Err(RestoreError::Defects { .. })));
}

#[test]
fn backup_without_its_catalog_and_a_pack_is_named_as_lost_and_spares_the_other_topics() {
    let (scene, cache) = with_cache();
    let bucket = with_changed_pack(&scene, |pack, _| pack.clear());
    let pack = &scene.objects_with("d=later")[0];
    let of_upload = bucket.names(pack.rsplit_once('-').unwrap().0);
    of_upload
        .iter()
        .filter(|name| name.ends_with(".catalog"))
        .for_each(|name| bucket.tamper(name, None));

    let request = Request { accepts_loss: true, ..request(scene.wall()) };
    let (_, report) = restore_files(&bucket, &request).unwrap();
    let mut lost = report.defects.iter().flat_map(|defect| &defect.offsets);
    assert!(lost.any(|(partition, offsets)| *partition == cache && offsets.start == Offset(0)));

    let mut restored = scene.restore(&bucket, &request).unwrap();
    assert_eq!(restored.values(scene.partitions[1]), ["order"]);
    assert_eq!(restored.read_at(0, cache).corrupt_count, 1);
}

#[test]
fn unusable_point_is_passed_over_only_with_consent() {
    let (scene, cache) = with_cache();
    for (kind, point) in
        [("points/", PointChoice::NotAfter(scene.wall())), (".state", PointChoice::Newest)]
    {
        let bucket = scene.bucket().snapshot();
        bucket.tamper(bucket.names(kind).last().unwrap(), Some("damaged".into()));

        let refusal = restore_files(&bucket, &Request { point, ..take_over(&scene, false) });
        assert!(matches!(refusal, Err(RestoreError::UnusablePoint { .. })));
        let mut restored =
            scene.restore(&bucket, &Request { point, ..take_over(&scene, true) }).unwrap();
        assert_eq!(restored.values(cache), ["a=first", "b=needle", "c=third"]);
    }
}

#[test]
fn consumer_that_has_read_beyond_the_point_gets_every_new_record() {
    let (mut scene, _) = with_cache();
    let [partition, _, empty] = scene.partitions;
    scene.produce(partition, "old");
    let point = PointChoice::Exactly(scene.checkpoint());

    // Two simulated brokers would generate the same object names, so the first one gets a copy of the bucket.
    let first = take_over(&scene, false);
    let mut restored = scene.restore(&scene.bucket().snapshot(), &first).unwrap();
    restore_files(&scene.bucket(), &first).unwrap();
    for partition in [partition, empty] {
        ["new 1", "new 2", "new 3"].iter().for_each(|text| restored.produce(partition, text));
        assert_eq!(restored.read_from(0, partition, 3).values, ["new 1", "new 2", "new 3"]);
    }
    let position = restored.read_at(0, partition).committed_end;

    // A second restore from the same restore point must not reuse the first one's offsets.
    let mut again = scene.successor(point);
    again.produce(partition, "newest");
    again.evict(partition);
    assert!(!again.is_in_a_segment("newest"));
    assert_eq!(again.read_from(0, partition, position).values, ["newest"]);
}

#[test]
fn queue_and_compaction_go_on_behind_the_gap() {
    let (mut scene, cache) = with_cache();
    let jobs = scene.partitions[2];
    let (mut producer, job) = (scene.producer(), scene.lease_new_job(jobs));
    scene.accept(&mut producer, &job).unwrap();
    scene.commit(&mut producer);
    scene.produce(jobs, "old job");
    scene.checkpoint();

    let mut restored = scene.successor(PointChoice::Newest);
    restored.produce(jobs, "new job");
    // The old job comes from the bucket, in a separate read.
    let leased = [(); 2].map(|()| restored.jobs_after(MOMENT, jobs)).concat();
    assert_eq!(leased, ["old job", "new job"]);

    restored.produce(cache, "a=new");
    (0..3).for_each(|_| restored.evict(cache));
    restored.pass(FAILOVER);
    assert_eq!(restored.values(cache), ["b=needle", "c=third", "d=later", "a=new"]);
}

#[test]
fn gap_outlasts_the_records_that_have_expired_since_the_point() {
    let (mut scene, _) = with_cache();
    let partition = scene.partitions[1];
    scene.configure("retention.ms", &HOUR_MS.to_string());
    scene.checkpoint();

    for hours in [2, 240] {
        let now = Wall(scene.wall().0 + hours * HOUR_MS.cast_signed());
        let request = Request { now, ..take_over(&scene, false) };
        let mut restored = scene.restore(&scene.bucket().snapshot(), &request).unwrap();
        restored.produce(partition, "new");
        restored.pass(FAILOVER);
        assert_eq!(restored.read_from(0, partition, 50).values, ["new"]);
    }
}

#[test]
fn restored_broker_serves_its_lost_marks_and_gaps_after_compaction() {
    let (scene, cache) = with_cache();
    let bucket = with_changed_pack(&scene, |pack, second| pack[second + 100] ^= 1);
    let mut restored = scene.restore(&bucket, &take_over(&scene, true)).unwrap();

    restored.produce(cache, "a=new");
    (0..3).for_each(|_| restored.evict(cache));
    let reading = restored.read_at(0, cache);
    assert_eq!(reading.values, ["c=third", "d=later", "a=new"]);
    assert_eq!(reading.corrupt_count, 1);
}
