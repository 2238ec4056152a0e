//! A trim, a shorter retention or a purge is undone from a restore point, which the restore finds by itself (I36).

use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::{
    BucketOperate, DeleteRecords, OffsetsQuery, TopicDelete, TopicUndelete,
};
use corelog_restore::{Loss, Request, RestoreError};
use corelog_sim::restore::{request, restore_files};
use corelog_sim::scene::topic_create;

use super::scene::{EVICTION, HOUR_MS, Scene, attachment};

/// Keeps all restore points, and evicts nothing.
fn with_backup() -> (Scene, PartitionId) {
    let mut scene = Scene::new();
    let (points_kept_ms, local_retention_ms) = (Some(100 * HOUR_MS), Some(HOUR_MS));
    scene.attach(&BucketOperate { points_kept_ms, local_retention_ms, ..attachment() }).unwrap();
    let partition = scene.partitions[1];
    scene.produce(partition, "early");
    scene.checkpoint();
    (scene, partition)
}

impl Scene {
    /// Trims all of a partition's records, and checks that readers see it at once.
    fn trim_all(&mut self, partition: PartitionId) -> Offset {
        let before = self.query(OffsetsQuery::bounds(partition)).committed_end;
        self.call(partition, &DeleteRecords { partition, before, timeout_ms: 0 }).unwrap();
        assert_eq!(self.query(OffsetsQuery::bounds(partition)).log_start, before);
        before
    }

    fn is_empty(&mut self, partition: PartitionId) -> bool {
        let bounds = self.query(OffsetsQuery::bounds(partition));
        bounds.log_start == bounds.committed_end
    }

    fn topic_request(&self, topic_id: Option<TopicId>) -> Request {
        Request { topic: Some("t".into()), topic_id, ..request(self.wall()) }
    }

    fn restore_topic(&self) -> Self {
        self.restore(&self.bucket(), &self.topic_request(None)).unwrap()
    }
}

#[test]
fn trimmed_records_reach_the_next_restore_point_and_are_freed_after_it() {
    for policy in ["delete", "compact,delete"] {
        let (mut scene, partition) = with_backup();
        scene.configure("cleanup.policy", policy);
        // The records must not be uploaded before the trim, and the cleaner must have its chance after it.
        scene.set_bucket_down(true);
        scene.produce(partition, "k=late");
        scene.trim_all(partition);
        scene.evict(partition);
        scene.trim_all(partition);
        scene.restart_all();
        scene.pass(EVICTION);
        scene.set_bucket_down(false);

        (0..3).for_each(|_| _ = scene.checkpoint());
        assert_eq!(scene.restore_topic().values(partition), ["early", "k=late"], "{policy}");
        // A restore of the whole cluster keeps the trim.
        assert!(scene.drill().is_empty(partition));

        scene.evict(partition);
        scene.trim_all(partition);
        scene.checkpoint();
        scene.pass(EVICTION);
        assert!(!scene.is_in_a_segment("k=late"), "{policy}");
    }
}

#[test]
fn shorter_retention_is_undone_without_the_aborted_records() {
    let (mut scene, partition) = with_backup();
    let mut producer = scene.producer();
    scene.write(&mut producer, partition, "aborted");
    scene.abort(&mut producer);
    scene.produce(partition, "late");
    scene.configure("retention.ms", "1000");
    scene.pass(EVICTION);
    assert!(scene.is_empty(partition));

    scene.configure("retention.ms", "-1");
    scene.produce(partition, "after");
    (0..5).for_each(|_| _ = scene.checkpoint());
    assert_eq!(scene.restore_topic().values(partition), ["early", "late", "after"]);
}

#[test]
fn trim_frees_a_low_disk_during_an_outage_and_health_names_the_offsets() {
    let (mut scene, partition) = with_backup();
    scene.set_bucket_down(true);
    scene.produce(partition, "late record");
    scene.evict(partition);
    let end = scene.trim_all(partition);
    scene.pass(EVICTION);
    assert!(scene.is_in_a_segment("late record"));

    scene.make_disks_low();
    scene.pass(EVICTION);
    assert!(!scene.is_in_a_segment("late record"));
    let fault = Fault::FreedEarly { partition, first: Offset(0), last: Offset(end.0 - 1) };
    let leader = scene.leader(partition);
    assert!(scene.cluster.world(leader).faults().contains(&fault));

    // The restore point before the trim still has the older records.
    scene.set_bucket_down(false);
    scene.pass(Nanos::from_secs(20));
    scene.checkpoint();
    assert_eq!(scene.restore_topic().values(partition), ["early"]);
}

#[test]
fn restore_finds_the_deleted_topic_and_not_the_one_that_has_taken_its_name() {
    let (mut scene, old) = with_backup();
    scene.produce(old, "late");
    scene.administer(&TopicDelete::of("t"));
    let new = scene.create(&topic_create("t", 3))[1];
    scene.produce(new, "of the new topic");
    (0..4).for_each(|_| _ = scene.checkpoint());
    assert_eq!(scene.restore_topic().values(old), ["early", "late"]);

    // With two losses under one name, the operator has to choose.
    scene.trim_all(new);
    scene.checkpoint();
    let refusal = restore_files(&scene.bucket(), &scene.topic_request(None)).map(drop);
    assert!(matches!(refusal, Err(RestoreError::SeveralTopics { .. })), "{refusal:?}");

    let id = scene.cluster.shard(0).view().topic("t").unwrap().id;
    let mut restored = scene.restore(&scene.bucket(), &scene.topic_request(Some(id))).unwrap();
    assert_eq!(restored.values(new), ["of the new topic"]);
}

#[test]
fn restore_finds_a_trim_although_the_topic_was_deleted_or_renamed_later() {
    let (mut scene, partition) = with_backup();
    let id = scene.cluster.shard(0).view().topic("t").unwrap().id;
    scene.trim_all(partition);
    (0..3).for_each(|_| _ = scene.checkpoint());
    scene.administer(&TopicDelete::of("t"));
    scene.checkpoint();
    assert_eq!(scene.restore_topic().values(partition), ["early"]);

    scene.administer(&TopicUndelete { id, name: "renamed".into(), force: false });
    scene.checkpoint();
    for name in ["t", "renamed"] {
        let request = Request { topic: Some(name.into()), ..scene.topic_request(None) };
        let mut restored = scene.restore(&scene.bucket(), &request).unwrap();
        assert_eq!(restored.cluster.shard(0).view().topic(name).unwrap().id, id);
        assert_eq!(restored.values(partition), ["early"]);
    }
}

#[test]
fn restore_refuses_a_topic_whose_records_are_in_no_restore_point() {
    let mut scene = Scene::with_bucket();
    scene.checkpoint();
    scene.produce(scene.partitions[1], "never uploaded");
    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });

    let refusal = restore_files(&scene.bucket(), &scene.topic_request(None)).map(drop);
    assert!(matches!(refusal, Err(RestoreError::NoRecords(_))), "{refusal:?}");
}

#[test]
fn steady_trimming_is_no_loss_but_a_large_trim_among_it_is() {
    let (mut scene, partition) = with_backup();
    let trim_after = |scene: &mut Scene, count| {
        (0..count).for_each(|_| scene.produce(partition, "record"));
        scene.trim_all(partition);
        scene.checkpoint()
    };
    let found = |scene: &Scene| {
        let (_, restored) = restore_files(&scene.bucket(), &scene.topic_request(None)).unwrap();
        restored.found.unwrap()
    };

    let newest = [10; 6].map(|count| trim_after(&mut scene, count))[5];
    assert_eq!((found(&scene).point, found(&scene).loss), (newest, Loss::None));

    let mistake = trim_after(&mut scene, 50);
    (0..3).for_each(|_| _ = trim_after(&mut scene, 10));
    let loss = Loss::Trimmed { records: 50, later_records: 30 };
    assert_eq!((found(&scene).point, found(&scene).loss), (mistake, loss));
}
