//! I34: a client hides well-formed entries in its records, and none of them is ever mistaken for a real one.

use corelog_base::io::random::Random;
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::{crc32c, seal_body};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, Offset};
use corelog_protocol::secret::Secret;

use super::repair::repair_from;
use super::replica::{dormant, follow, follower_of, leader, leader_of, replica, report};
use super::rig::{Disk, P, Q, Rig, body, config};
use crate::format::segment_header::SegmentHeader;
use crate::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use crate::{LaneRead, Log, LogConfig, LogEvent};

/// The highest epoch that release 0.5.0 accepts in an entry.
const HUGE_EPOCH: u64 = (1 << 62) - 1;
/// Position of the first entry's body within a write group.
const BODY_START: usize = WRITE_GROUP_HEADER_BYTES + ENTRY_HEADER_BYTES;
const FORGED_TAG: u32 = 666;

/// Encodes a forged batch for partition `Q`, to be hidden in a record's value.
fn forged(lsn: u64, epoch: u64, offset: u64) -> Vec<u8> {
    let body = body(FORGED_TAG, 64);
    let header = EntryHeader {
        kind: EntryKind::Batch,
        body_len: body.len() as u32,
        offsets: 1,
        partition: Q,
        body_crc: crc32c(&body[4..]),
        lsn: Lsn(lsn),
        epoch: Epoch(epoch),
        base_offset: Offset(offset),
        append_time: 1_000,
        lane: config().lane,
    };
    [&header.encode()[..], &body].concat()
}

/// A body of `len` bytes that contains `hidden` starting at byte `at`.
fn carrier(tag: u32, len: usize, at: usize, hidden: &[u8]) -> Vec<u8> {
    let mut carrier = body(tag, len);
    carrier[at..at + hidden.len()].copy_from_slice(hidden);
    seal_body(&mut carrier);
    carrier
}

fn overwrite(disk: &mut Disk, name: &str, at: usize, bytes: &[u8]) {
    let file = disk.files.get_mut(name).unwrap();
    file.live[at..at + bytes.len()].copy_from_slice(bytes);
    file.durable.clone_from(&file.live);
}

/// Wipes the headers of the entry with this body and of the write group that it begins.
fn wipe_headers_of(disk: &mut Disk, body: &[u8]) {
    let (name, at) = disk.locate(body);
    assert_eq!(at % BLOCK_BYTES, BODY_START);
    overwrite(disk, &name, at - BODY_START, &[0; BODY_START]);
}

/// Stops a log with three batches, then fills an unused block of its segment with a stale value that imitates the next
/// entry.
fn with_old_value(mut rig: Rig) -> Disk {
    rig.commit_each(P, 0..3, 100);
    let next = forged(rig.log.next_lsn().0, HUGE_EPOCH, 0);
    let mut disk = rig.shut_down();
    let (name, _) = disk.locate(&body(2, 100));
    overwrite(&mut disk, &name, 12 * BLOCK_BYTES + WRITE_GROUP_HEADER_BYTES, &next);
    disk
}

#[test]
fn old_value_in_a_reused_file_is_not_taken_for_a_write_group() {
    let rig = Rig::started(config(), with_old_value(Rig::fresh()));
    assert_eq!((report(&rig).epoch, report(&rig).commits_truncated), (Epoch(2), 0));
}

#[test]
fn old_value_in_a_reused_file_does_not_make_the_end_of_a_replica_unknown() {
    let leader = leader(1);
    let end = leader.log.next_lsn().advance(3);
    let (readable, acknowledged) = dormant(with_old_value(leader)).ends();
    assert_eq!((readable.end, acknowledged.end), (end, end));
}

#[test]
fn old_value_in_a_torn_write_group_does_not_change_the_epoch() {
    let mut rig = Rig::fresh();
    let first = body(1, BLOCK_BYTES - BODY_START);
    rig.append(P, &first).unwrap();
    let second = rig.append(P, &body(2, 64)).unwrap();
    rig.run();

    // The power cut kept only the first block of the write group.
    let mut disk = rig.disk.after_power_cut(|_, _| false);
    let (name, at) = disk.locate(&first);
    overwrite(&mut disk, &name, at + first.len(), &forged(second.lsn.0, HUGE_EPOCH, 0));
    let rig = Rig::started(config(), disk);
    assert_eq!((report(&rig).epoch, report(&rig).commits_truncated), (Epoch(2), 1));
}

#[test]
fn lane_whose_epoch_was_forged_under_an_earlier_release_keeps_its_records() {
    let mut disk = Rig::fresh().shut_down();
    let name = disk.segments()[0].to_owned();
    let file = disk.files.get_mut(&name).unwrap();
    let header = SegmentHeader::decode_blocks(&file.live).unwrap();
    SegmentHeader { epoch: Epoch(HUGE_EPOCH), ..header }.write_blocks(&mut file.live);
    file.durable.clone_from(&file.live);

    for start in 0..3 {
        let mut rig = Rig::started(config(), disk);
        assert_eq!(report(&rig).epoch, Epoch(HUGE_EPOCH + 1 + u64::from(start)));
        rig.commit_each(P, 30 * start..30 * (start + 1), 3_000);
        let (found, lost) = rig.read_all(P, 0);
        assert_eq!((found.len() as u32, lost), (30 * (start + 1), vec![]));
        disk = rig.shut_down();
    }
}

#[test]
fn write_group_with_a_damaged_header_keeps_its_entries_while_its_nonce_is_recognizable() {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..3, 100);
    let mut disk = rig.shut_down();
    let (name, at) = disk.locate(&body(1, 100));
    for field in [10, 33, 42] {
        disk.flip(&name, at - BODY_START + field);
    }
    let (found, lost) = Rig::started(config(), disk).read_all(P, 0);
    assert_eq!((found.len(), lost), (3, vec![]));
}

#[test]
fn value_behind_a_destroyed_write_group_header_is_neither_recovered_nor_served() {
    let mut rig = Rig::started(LogConfig { tail_cache_bytes: 1, ..config() }, Disk::new());
    rig.commit(Q, &body(0, 100));
    // The second block of the carrier's write group imitates a write group with the carrier's own LSN.
    let hidden = forged(rig.log.next_lsn().0, 1, 1);
    let carrier = carrier(1, 6_000, BLOCK_BYTES + WRITE_GROUP_HEADER_BYTES - BODY_START, &hidden);
    rig.commit(P, &carrier);
    rig.commit_each(Q, 1..4, 100);
    wipe_headers_of(&mut rig.disk, &carrier);

    let restarted = Rig::started(config(), rig.disk.after_power_cut(|_, _| false));
    for mut rig in [rig, restarted] {
        let expected: Vec<_> = (0..4).map(|tag| (u64::from(tag), body(tag, 100))).collect();
        assert!(rig.read_all(Q, 0).0 == expected);
        assert!(matches!(rig.copies(Lsn(2), 1), Err(LaneRead::Unreadable { .. })));
    }
}

#[test]
fn value_behind_a_destroyed_entry_header_is_not_sent_to_another_replica() {
    let mut rig = leader_of(LogConfig { tail_cache_bytes: 1, ..replica() }, 1);
    let hidden_lsn = rig.log.next_lsn().next();
    let carrier = carrier(1, 1_000, 200, &forged(hidden_lsn.0, 1, 0));
    rig.append(P, &carrier).unwrap();
    rig.append(P, &body(2, 100)).unwrap();
    rig.run();
    rig.commit_each(P, 3..6, 100);

    let (name, at) = rig.disk.locate(&carrier);
    overwrite(&mut rig.disk, &name, at - ENTRY_HEADER_BYTES, &[0; ENTRY_HEADER_BYTES]);
    assert!(matches!(rig.copies(hidden_lsn, 1), Err(LaneRead::Unreadable { .. })));
}

#[test]
fn read_that_has_stopped_behind_a_destroyed_header_is_not_continued_inside_a_value() {
    let config = LogConfig {
        segment_bytes: 1 << 20,
        segment_bytes_first: 1 << 20,
        body_bytes_max: 256 << 10,
        tail_cache_bytes: 1,
        ..config()
    };
    let mut rig = Rig::started(config, Disk::new());
    rig.commit(P, &body(0, 100));
    let carrier_lsn = rig.log.next_lsn();
    let mut carrier = body(1, 200 << 10);
    let hidden = forged(carrier_lsn.0, 1, 0);
    for block in carrier[BLOCK_BYTES - BODY_START..].as_chunks_mut::<BLOCK_BYTES>().0 {
        block[..hidden.len()].copy_from_slice(&hidden);
    }
    seal_body(&mut carrier);
    rig.commit(P, &carrier);
    rig.commit_each(P, 2..5, 100);

    let (name, at) = rig.disk.locate(&carrier[..100]);
    overwrite(&mut rig.disk, &name, at - ENTRY_HEADER_BYTES, &[0; ENTRY_HEADER_BYTES]);
    assert_eq!(rig.copies(Lsn(1), 1 << 16).unwrap().0, carrier_lsn);
    assert!(matches!(rig.copies(carrier_lsn, 1 << 16), Err(LaneRead::Unreadable { .. })));
}

#[test]
fn entry_behind_a_destroyed_header_is_read_if_the_page_of_its_partition_locates_it() {
    let mut rig = Rig::fresh();
    rig.append(P, &body(0, 100)).unwrap();
    let behind = rig.append(Q, &body(1, 100)).unwrap().lsn;
    rig.run();
    let entry = rig.entry(behind).unwrap();
    rig.commit_each(P, 2..60, 3_000);

    // After a restart, the index exists only in the footer.
    let mut rig = Rig::started(config(), rig.shut_down());
    let (name, at) = rig.disk.locate(&body(0, 100));
    overwrite(&mut rig.disk, &name, at - ENTRY_HEADER_BYTES, &[0; ENTRY_HEADER_BYTES]);
    assert_eq!(rig.entry(behind), Ok(entry));
}

#[test]
fn durable_write_group_whose_digest_exposes_an_old_value_counts_as_missing() {
    let mut rig = Rig::fresh();
    let first = body(1, BLOCK_BYTES - BODY_START);
    rig.append(P, &first).unwrap();
    let second = rig.append(P, &body(2, 64)).unwrap();
    rig.run();
    rig.commit_each(P, 3..6, 100);

    let mut disk = rig.shut_down();
    let (name, at) = disk.locate(&first);
    overwrite(&mut disk, &name, at + first.len(), &forged(second.lsn.0, 1, 0));
    let mut rig = Rig::started(config(), disk);
    assert_eq!(report(&rig).entries_corrupt, 2);
    assert_eq!(rig.read_all(Q, 0).0, []);
}

/// A follower that has each of these bodies in a separate write group, and has lost the first two write group headers.
fn with_two_write_groups_wiped(bodies: [&[u8]; 3]) -> (Rig, Rig) {
    let mut leader = leader(1);
    leader.commit(P, &body(0, 100));
    bodies.iter().for_each(|body| _ = leader.commit(P, body));
    leader.commit_each(P, 4..7, 100);

    let mut rig = follower_of(LogConfig { tail_cache_bytes: 1, ..replica() });
    follow(&mut rig, &mut leader, 1);
    rig.log.set_committed(Lsn(1 << 40));
    bodies[..2].iter().for_each(|body| wipe_headers_of(&mut rig.disk, body));
    (leader, rig)
}

#[test]
fn repair_takes_no_entry_from_a_value_where_a_destroyed_write_group_header_has_shifted_it() {
    // The repair puts the second entry directly after the first one, but it originally began a block later. So what
    // appears to be the next entry is really inside the second entry's value.
    let (first, len) = (body(1, 1_024), 6_000);
    let shift = BLOCK_BYTES - (BODY_START + first.len()) + WRITE_GROUP_HEADER_BYTES;
    let second = carrier(2, len, len - shift, &forged(4, 1, 0));
    let (mut leader, mut rig) = with_two_write_groups_wiped([&first, &second, &body(3, 100)]);
    wipe_headers_of(&mut rig.disk, &body(3, 100));

    assert!(rig.copies(Lsn(2), 1).is_err());
    assert_eq!(repair_from(&mut rig, &mut leader), [2, 3, 4]);
    let (copies, _) = rig.all_copies(Lsn(0));
    assert!(copies.iter().all(|copy| leader.all_copies(Lsn(0)).0.contains(copy)));
}

#[test]
fn repair_does_not_move_a_value_with_a_hidden_entry_to_where_the_index_points() {
    let first = body(1, 1_024);
    let shift = BLOCK_BYTES - (BODY_START + first.len()) + WRITE_GROUP_HEADER_BYTES;
    let hidden = forged(3, 1, 0);
    let harmless = body(2, 6_000);
    for (second, is_repaired) in
        [(harmless, true), (carrier(2, 6_000, shift - ENTRY_HEADER_BYTES, &hidden), false)]
    {
        let (mut leader, mut rig) = with_two_write_groups_wiped([&first, &second, &body(3, 100)]);
        assert!(rig.copies(Lsn(2), 1).is_err());
        assert_eq!(repair_from(&mut rig, &mut leader), [2, 3]);

        let is_refusal = |event: &LogEvent| matches!(event, LogEvent::Unrepairable { .. });
        assert_eq!(rig.events.iter().any(is_refusal), !is_repaired);
        assert_eq!(rig.log.is_damaged(), !is_repaired);
    }
}

#[test]
fn hidden_header_does_not_prevent_the_repair_of_a_single_write_group() {
    let mut leader = leader(1);
    let carrier = carrier(1, 1_000, 200, &forged(2, 1, 0));
    for body in [&body(0, 100), &carrier, &body(2, 100), &body(3, 100)] {
        leader.commit(P, body);
    }
    let mut rig = follower_of(LogConfig { tail_cache_bytes: 1, ..replica() });
    follow(&mut rig, &mut leader, 1);
    wipe_headers_of(&mut rig.disk, &carrier);

    assert!(rig.entry(Lsn(2)).is_err());
    assert_eq!(repair_from(&mut rig, &mut leader), [2]);
    assert!(!rig.log.is_damaged());
}

#[test]
fn header_from_another_replica_locates_the_last_intact_copy_of_an_entry() {
    let mut leader = leader(1);
    leader.commit_each(P, 0..2, 1_000);
    let mut rig = follower_of(LogConfig { tail_cache_bytes: 1, ..replica() });
    follow(&mut rig, &mut leader, 1);
    leader.append(P, &body(2, 1_000)).unwrap();
    leader.append(P, &body(3, 1_000)).unwrap();
    leader.run();
    follow(&mut rig, &mut leader, 20_000);
    leader.commit_each(P, 4..7, 100);
    follow(&mut rig, &mut leader, 1);
    wipe_headers_of(&mut rig.disk, &body(2, 1_000));

    assert!(rig.entry(Lsn(3)).is_err());
    assert!(rig.lend(&leader.entry(Lsn(3)).unwrap(), Log::fill_missing));
    assert_eq!(rig.log.missing_entry(), Some((Lsn(4), None)));

    let last = leader.entry(Lsn(4)).unwrap();
    rig.call(|log, io| log.offer_missing_header(io, &EntryHeader::decode(&last).unwrap()));
    rig.run();
    assert_eq!((rig.log.is_damaged(), rig.entry(Lsn(4))), (false, Ok(last)));
}

#[test]
fn nonce_of_a_segment_does_not_follow_from_the_random_numbers_that_clients_see() {
    let first_nonce = |secret: u8| {
        let mut rig = Rig::made(config(), Disk::new());
        rig.log = Log::new(config(), Random::new(1), Secret::new([secret; 32]));
        rig.call(|log, io| log.start(io));
        rig.run();
        SegmentHeader::decode_blocks(&rig.disk.files[rig.disk.segments()[0]].live).unwrap().nonce
    };
    assert_eq!(first_nonce(1), first_nonce(1));
    assert_ne!(first_nonce(1), first_nonce(2));
}
