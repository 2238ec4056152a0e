//! Recovery with damaged, unreadable and forged data.

use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Epoch, Lsn, Offset};

use super::replica::report;
use super::rig::{Disk, P, Q, Rig, body, config};
use crate::format::segment_header::SegmentHeader;
use crate::format::write_group_header::WriteGroupHeader;
use crate::{LogConfig, Read, Retention};

#[test]
fn unreadable_sector_in_an_old_segment_costs_only_nearby_entries() {
    let config = LogConfig { segment_bytes: 1 << 20, segment_bytes_first: 1 << 20, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    rig.commit_each(P, 0..160, 3_000);
    let name = rig.disk.segments()[0].to_owned();
    // The next startup records that all entries are durable. The segment's footer is destroyed afterwards.
    let mut rig = Rig::started(config.clone(), rig.disk.after_power_cut(|_, _| false));
    rig.pass(60);
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    disk.flip(&name, (1 << 20) - 1);
    disk.unreadable = Some((name, 300 << 10));
    let mut rig = Rig::started(config, disk);
    assert!(report(&rig).entries_corrupt > 0);
    assert_eq!(rig.log.partition(P).unwrap().next_offset, Offset(160));
    assert_eq!(rig.read(P, 5, 100).unwrap(), [(5, body(5, 3_000))]);
    assert_eq!(rig.read(P, 159, 100).unwrap(), [(159, body(159, 3_000))]);
    assert_eq!(rig.commit(P, &body(160, 3_000)), Offset(160));
    rig.stop();
}

#[test]
fn segments_truncated_within_a_block_are_read_up_to_the_last_complete_block() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..40, 3_000);
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    for file in disk.files.values_mut() {
        file.live.truncate(file.live.len() - 100);
        file.durable.truncate(file.durable.len() - 100);
    }
    let mut rig = Rig::started(rig.log.config().clone(), disk);
    // The footer and the end of each segment are gone, but the scan still finds all entries before that.
    assert_eq!(rig.log.partition(P).unwrap().next_offset, Offset(40));
    assert_eq!(rig.read(P, 0, 100).unwrap(), [(0, body(0, 3_000))]);
    assert_eq!(rig.commit(P, &body(40, 3_000)), Offset(40));
    rig.stop();
}

#[test]
fn offsets_known_only_to_a_lost_checkpoint_are_never_reused() {
    let mut rig = Rig::fresh();
    rig.commit_each(Q, 0..3, 100);
    rig.commit_each(P, 0..60, 3_000);
    // Only the active and the prepared segment are left, as if all older ones had expired.
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    let names: Vec<String> = disk.segments().into_iter().map(str::to_owned).collect();
    let (expired, left) = names.split_at(names.len() - 2);
    for name in expired {
        disk.files.remove(name);
    }
    disk.files.retain(|name, _| !name.ends_with(".manifest"));
    let rig = Rig::started(config(), disk.clone());
    assert_eq!(rig.log.partition(Q).unwrap().next_offset, Offset(3));
    assert_eq!(report(&rig).entries_corrupt, 0);
    for whole_write_group in [false, true] {
        let mut disk = disk.clone();
        // Damages the body of the checkpoint, or the whole first write group.
        disk.flip(&left[0], 8192 + 64 + 64 + 9);
        if whole_write_group {
            let file = disk.files.get_mut(&left[0]).unwrap();
            file.live[8192..12_288].fill(0xaa);
            file.durable.clone_from(&file.live);
        }
        let mut rig = Rig::started(config(), disk);
        assert!(report(&rig).entries_corrupt > 0);
        assert_eq!(rig.log.partition(P).unwrap().next_offset, Offset(60));
        let next = rig.log.partition(Q).unwrap().next_offset;
        assert!(next >= Offset(3), "{next:?}");
        assert_eq!(rig.commit(Q, &body(9, 100)), next);
        let rig = Rig::started(config(), rig.disk.after_power_cut(|_, _| false));
        assert_eq!(rig.log.partition(Q).unwrap().next_offset.0, next.0 + 1);
    }
}

#[test]
fn forged_positions_with_valid_checksums_are_rejected_without_panic() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..3, 100);
    let clean = rig.disk.after_power_cut(|_, _| false);
    let name = clean.segments()[0].to_owned();
    for huge in [u64::MAX, u64::MAX - 1, (1 << 63) + 1, (1 << 62) + 1] {
        for forged in 0..7 {
            let mut disk = clean.clone();
            let file = disk.files.get_mut(&name).unwrap();
            // Forges the segment header or the second write group, which has one entry.
            let mut segment = SegmentHeader::decode_blocks(&file.live).unwrap();
            let mut commit = WriteGroupHeader::decode(&file.live[12_288..]).unwrap();
            let mut entry = EntryHeader::decode(&file.live[12_352..]).unwrap();
            assert_eq!(commit.entry_count, 1);
            match forged {
                0 => segment.durable_end = Lsn(huge),
                1 => segment.epoch = Epoch(huge),
                2 => segment.supersedes = (huge < u64::MAX).then_some(Lsn(huge)),
                3 => commit.durable_end = Lsn(huge),
                4 => commit.first_lsn = Lsn(huge - 1),
                5 => entry.base_offset = Offset(huge - 1),
                _ => entry.epoch = Epoch(huge),
            }
            if forged == 4 {
                entry.lsn = commit.first_lsn;
            }
            let entry = entry.encode();
            commit.entries_digest = crc32c(&entry[4..8]);
            segment.write_blocks(&mut file.live);
            file.live[12_288..12_352].copy_from_slice(&commit.encode());
            file.live[12_352..12_416].copy_from_slice(&entry);
            file.durable.clone_from(&file.live);
            let mut rig = Rig::new(config(), disk);
            rig.run();
            if rig.log.failure().is_none() {
                assert!(rig.log.next_lsn() < Lsn(1 << 32), "{forged} {huge:x}");
                assert!(rig.commit(P, &body(9, 100)) < Offset(1 << 40), "{forged} {huge:x}");
            }
            rig.stop();
        }
    }
}

#[test]
fn misdirected_write_group_does_not_hide_the_next_write_group_from_recovery() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..3, 6_000);
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    let (name, at) = disk.locate(&body(1, 6_000));
    let first_block = at / 4096 * 4096..at / 4096 * 4096 + 4096;
    // The second write group has landed one block late, and the third one has overwritten its end.
    let file = disk.files.get_mut(&name).unwrap();
    for bytes in [&mut file.live, &mut file.durable] {
        bytes.copy_within(first_block.clone(), first_block.end);
        bytes[first_block.clone()].fill(0);
    }
    let mut rig = Rig::started(config(), disk);
    assert!(rig.commit(P, &body(3, 100)) >= Offset(3), "an acknowledged offset is used again");
    rig.stop();
}

#[test]
fn destroyed_records_do_not_expire_together_with_the_older_records_before_them() {
    let mut rig = Rig::fresh();
    rig.commit(P, &body(0, 3_000));
    rig.pass_times(20, 1_000);
    rig.commit_each(P, 1..3, 3_000);
    rig.pass(60);
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    let (name, at) = disk.locate(&body(1, 3_000));
    let file = disk.files.get_mut(&name).unwrap();
    for bytes in [&mut file.live, &mut file.durable] {
        bytes[at / 4096 * 4096..][..4096].fill(0);
    }

    let wall = rig.now.wall;
    let mut rig = Rig::new(config(), disk);
    rig.now.wall = wall;
    rig.log.open_partition(P, Retention { age_ms: Some(30_000), bytes: None });
    rig.run();
    rig.pass_times(20, 1_000);
    assert!(rig.log.partition(P).unwrap().log_start <= Offset(1));
    assert_eq!(rig.read(P, 1, 100), Err(Read::Corrupt { from: Offset(1), to: Offset(2) }));

    rig.pass_times(20, 1_000);
    assert_eq!(rig.log.partition(P).unwrap().log_start, Offset(3));
    rig.stop();
}
