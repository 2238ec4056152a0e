//! Tests version 3 footers, which release 0.4.0 leaves behind in the metadata lane and in upgraded clusters.

use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::LaneId;

use super::replica::{dormant, leader, report};
use super::rig::{Disk, P, Rig, body, config};
use crate::format::footer::{self, TRAILER_BYTES, Trailer};
use crate::{Body, LogConfig, LogEvent, NO_PARTITION, NewEntry};

/// Rewrites all footers as version 3, which has no pages and keeps the index entries in the serialized state. Returns
/// the number of footers.
pub fn make_footers_old(disk: &mut Disk) -> u64 {
    let mut count = 0;
    for file in disk.files.values_mut() {
        let file_bytes = file.live.len() as u64;
        let Some(paged) = Trailer::decode(&file.live, file_bytes) else { continue };
        let blocks = &mut file.live[paged.image_position as usize..];
        let mut index = footer::decode_whole(&paged, blocks, file_bytes).unwrap();
        index.index_entries.iter_mut().for_each(|index_entry| index_entry.length = 0);
        let image = footer::encode(&index);

        let image_bytes = image.len() as u64;
        let mut trailer =
            Trailer { image_bytes, image_crc: crc32c(&image), pages_bytes: 0, ..paged }.encode();
        trailer[8] = 3;
        let crc = crc32c(&trailer[..60]);
        trailer[60..].copy_from_slice(&crc.to_le_bytes());

        blocks.fill(0);
        blocks[..image.len()].copy_from_slice(&image);
        *blocks.last_chunk_mut::<TRAILER_BYTES>().unwrap() = trailer;
        file.durable.clone_from(&file.live);
        count += 1;
    }
    assert!(count > 0, "no segment is sealed");
    count
}

/// Repair and the health checks learn about damage only from these sources.
pub fn assert_no_damage(rig: &Rig) {
    let counters = rig.log.counters();
    assert_eq!(counters.corrupt_entries, 0);
    assert_eq!(counters.footers_unreadable, 0);
    assert_eq!(counters.scrub_corrupt_entries, 0);
    assert!(!rig.log.is_damaged());
    assert!(!rig.events.iter().any(|event| matches!(event, LogEvent::Damaged { .. })));
}

#[test]
fn old_footer_of_a_sealed_metadata_segment_counts_as_missing_and_is_no_corruption() {
    let config = LogConfig { lane: LaneId::METADATA, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    for tag in 0..40 {
        let record = body(tag, 3_000);
        let entry = NewEntry {
            kind: EntryKind::Consensus.to_wire(),
            partition: NO_PARTITION,
            partition_at: 0,
            record_count: 0,
            body: Body::Bytes(&record),
            crc_checked: true,
            producer: None,
            awaited: true,
        };
        rig.call(|log, io| log.append(io, entry)).unwrap();
        rig.run();
    }
    let mut disk = rig.shut_down();
    let old_count = make_footers_old(&mut disk);

    let mut rig = Rig::started(config, disk);
    let replayed = rig.events.iter().filter(|event| matches!(event, LogEvent::Replayed(_)));
    assert_eq!(replayed.count(), 40);
    assert!(report(&rig).segments_scanned > old_count);
    assert!(rig.log.counters().footers_written >= old_count);
    assert_no_damage(&rig);
    rig.stop();
}

#[test]
fn segments_with_old_footers_keep_their_records_and_pass_the_scrub() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..60, 3_000);
    let mut disk = rig.shut_down();
    make_footers_old(&mut disk);

    let mut rig = Rig::started(LogConfig { scrub_bytes_per_second: 1 << 20, ..config() }, disk);
    rig.pass_times(20, 60_000);
    assert!(rig.log.counters().scrub_bytes >= 60 * 3_000);
    assert_no_damage(&rig);

    let expected: Vec<_> = (0..60).map(|tag| (u64::from(tag), body(tag, 3_000))).collect();
    assert!(rig.read_all(P, 0) == (expected, vec![]));
    rig.stop();
}

#[test]
fn replica_with_old_footers_keeps_its_end_and_needs_no_repair() {
    let mut rig = leader(1);
    rig.commit_each(P, 0..60, 3_000);
    let ends = rig.ends();
    let mut disk = rig.shut_down();
    make_footers_old(&mut disk);

    let mut rig = dormant(disk);
    assert_eq!(rig.ends(), ends);
    assert_no_damage(&rig);
    rig.stop();
}
