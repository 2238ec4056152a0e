//! I34 in the bucket: one tenant hides entries for another tenant's partition in a record, and its pack is damaged.

use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{ENTRY_ALIGNMENT, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId};
use corelog_remote_log::entries;
use corelog_sim::scene::topic_create;

use super::scene::Scene;

const GENUINE: &str = "pay the shop";

fn batch_with(value: &[u8]) -> Vec<u8> {
    let mut builder = BatchBuilder::new(1 << 20, 1);
    builder.push(&NewRecord { value: Some(value), ..NewRecord::default() }).unwrap();
    builder.finish().to_vec()
}

/// Creates a pack with the forger's batch followed by one of the victim's records. All catalogs are lost, and `damage`
/// has modified the forger's entry header. Returns the victim's partition.
fn with_damaged_header(damage: fn(&mut [u8])) -> (Scene, PartitionId) {
    let mut scene = Scene::with_bucket();
    let own = scene.partitions[1];
    let victim = scene.create(&topic_create("orders", 3))[1];
    let state = scene.cluster.shard(0).view().state();
    let lane_of =
        |partition| state.topic_of(partition).unwrap().assignment(partition).unwrap().lane;
    assert_eq!(lane_of(own), lane_of(victim));

    let body = batch_with(b"pay the forger");
    let header = EntryHeader {
        kind: EntryKind::Batch,
        body_len: body.len() as u32,
        offsets: 1,
        partition: victim,
        body_crc: crc32c(&body[4..]),
        lsn: Lsn(2),
        epoch: Epoch(1),
        base_offset: Offset(0),
        append_time: scene.wall().0,
        lane: lane_of(victim),
    };
    // Each copy is shifted by one more byte, so one of them is aligned.
    let mut hidden = [&header.encode()[..], &body].concat();
    hidden.resize(header.entry_bytes() + 1, 0);

    scene.produce(victim, GENUINE);
    scene.produce_batch(own, &batch_with(&hidden.repeat(ENTRY_ALIGNMENT))).unwrap();
    scene.checkpoint();
    scene.evict_all();
    assert!(!scene.is_in_a_segment(GENUINE));

    let name = scene.objects_with(GENUINE).remove(0);
    let mut pack = scene.bucket().content(&name).unwrap().to_vec();
    assert_eq!(entries(&pack).next().unwrap().0.partition, own);
    damage(&mut pack);
    scene.bucket().tamper(&name, Some(pack.into()));
    scene.lose_all(".catalog");
    (scene, victim)
}

#[test]
fn repair_passes_a_header_with_one_wrong_bit_and_finds_the_genuine_records() {
    let (mut scene, victim) = with_damaged_header(|pack| pack[20] ^= 1);
    scene.loss();
    scene.accept_loss();
    assert_eq!(scene.values(victim), [GENUINE]);
}

#[test]
fn repair_reports_the_records_behind_a_destroyed_header_and_leaves_them_in_place() {
    let (mut scene, victim) = with_damaged_header(|pack| pack[..40].fill(0));
    let loss = scene.loss();
    assert!(loss.contains("orders"), "{loss}");
    assert_ne!(scene.objects_with(GENUINE), []);

    scene.accept_loss();
    let reading = scene.read_at(scene.leader(victim), victim);
    assert_eq!((reading.values.len(), reading.corrupt_count), (0, 1));
}
