//! The bucket keeps values that the cleaner removes later. No deleted key may come back from there (I30).

use corelog_base::io::time::Nanos;
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::format::checkpoint;
use corelog_log::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use corelog_protocol::entry::{Entries, EntryKind};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{BucketAction, TopicSettings};
use corelog_sim::restore::{request, restore_files};
use corelog_sim::scene::Files;

use super::reading::evicted;
use super::scene::{Scene, attachment};

/// Long enough for several compaction cycles, and for a tombstone to expire.
const CLEANING: Nanos = Nanos::from_secs(120);

/// A compacted partition whose value "k=old" is in a restore point.
pub fn compacted() -> (Scene, PartitionId) {
    let mut settings = TopicSettings::compacted(3);
    (settings.cleanup.lag_ms_max, settings.cleanup.tombstone_ms) = (Some(20_000), 10_000);
    let mut scene = Scene::with(settings, |_| {});
    let partition = scene.partitions[1];

    scene.attach(&attachment()).unwrap();
    scene.produce(partition, "k=old");
    scene.produce(partition, "other=kept");
    scene.checkpoint();
    (scene, partition)
}

/// Whether a consumer that builds a table ends up with this value. A tombstone reads as its key.
fn has_value(scene: &mut Scene, partition: PartitionId, key: &str) -> bool {
    let values = scene.values(partition);
    values
        .iter()
        .rfind(|value| value.split('=').next() == Some(key))
        .is_some_and(|value| value != key)
}

/// For each lane checkpoint that compacts the partition, returns the offset below which tombstones may be removed.
fn removable_tombstones(files: &Files, partition: PartitionId) -> Vec<u64> {
    let commits =
        files.values().flat_map(|file| (0..file.len()).step_by(BLOCK_BYTES).map(|at| &file[at..]));
    let all = commits
        .flat_map(|commit| Entries::new(&commit[WRITE_GROUP_HEADER_BYTES..]).map_while(Result::ok));
    let checkpoints = all.filter(|(header, _)| header.kind == EntryKind::LaneCheckpoint);
    let images = checkpoints.map(|(_, body)| checkpoint::decode(body).unwrap());
    images
        .filter_map(|image| Some(image.housekeeping.compaction(partition)?.tombstone_end))
        .collect()
}

fn clean(scene: &mut Scene, partition: PartitionId) {
    scene.fill_segment(partition);
    scene.pass(CLEANING);
}

#[test]
fn tombstone_waits_for_an_absent_bucket() {
    let (mut scene, partition) = compacted();
    scene.set_bucket_down(true);
    scene.delete_key(partition, "k");
    clean(&mut scene, partition);
    assert_eq!(scene.values(partition), ["other=kept", "k"]);

    scene.set_bucket_down(false);
    scene.checkpoint();
    let mut restored = scene.drill();
    assert!(
        !has_value(&mut restored, partition, "k") && has_value(&mut restored, partition, "other")
    );

    clean(&mut scene, partition);
    assert_eq!(scene.values(partition), ["other=kept"]);
}

#[test]
fn backup_is_renewed_after_a_detached_bucket_has_missed_a_tombstone() {
    let (mut scene, partition) = compacted();
    scene.operate(BucketAction::Detach);
    scene.delete_key(partition, "k");
    clean(&mut scene, partition);
    assert_eq!(scene.values(partition), ["other=kept"]);

    scene.attach(&attachment()).unwrap();
    assert_eq!(scene.drill().values(partition), ["other=kept"]);
}

#[test]
fn restored_tombstone_outlives_the_value_that_the_backup_has_brought_back() {
    let (mut scene, partition) = compacted();
    scene.delete_key(partition, "k");
    scene.checkpoint();
    clean(&mut scene, partition);
    assert_eq!(scene.values(partition), ["other=kept"]);

    // A large backup has the value and the tombstone in different segments, which are cleaned at different times.
    scene.checkpoint();
    let (files, _) = restore_files(&scene.bucket(), &request(scene.wall())).unwrap();
    assert_eq!(removable_tombstones(&files, partition), [0]);

    let mut restored = scene.drill();
    for _ in 0..3 {
        assert!(!has_value(&mut restored, partition, "k"));
        clean(&mut restored, partition);
    }
    assert_eq!(restored.values(partition), ["other=kept"]);
}

#[test]
fn tombstone_stays_while_an_old_value_of_a_newly_compacted_topic_is_in_the_bucket() {
    let (mut scene, partition) = evicted();
    for (name, value) in [
        ("cleanup.policy", "compact"),
        ("max.compaction.lag.ms", "20000"),
        ("delete.retention.ms", "10000"),
    ] {
        scene.configure(name, value);
    }
    scene.delete_key(partition, "the first record");
    scene.checkpoint();
    (0..2).for_each(|_| clean(&mut scene, partition));

    assert_eq!(scene.values(partition), ["the first record"; 2]);
}

#[test]
fn records_of_a_formerly_compacted_topic_move_to_the_history_and_leave_the_disks() {
    let (mut scene, partition) = compacted();
    clean(&mut scene, partition);
    scene.configure("cleanup.policy", "delete");
    scene.evict(partition);
    scene.pass(CLEANING);

    assert!(!scene.is_in_a_segment("other=kept"));
    scene.assert_settled(partition, &["k=old", "other=kept"]);
    scene.checkpoint();
    assert_eq!(scene.drill().values(partition), ["k=old", "other=kept"]);
}
