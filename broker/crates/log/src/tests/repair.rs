//! Tests repairing corrupt entries with data from another replica.

use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Epoch, Lsn};

use super::replica::{dormant, follow, follower_of, position, replica, resume};
use super::rig::{Disk, P, Rig, body};
use super::scrub::followed_with;
use crate::{LaneRead, Log, LogEvent, Read};

/// Body sizes: either several entries fit in a block, or one takes a block and a half.
const SIZES: [usize; 2] = [500, 6_000];

/// A leader with 60 batches of this size, and a follower with the same entries.
fn followed(size: usize) -> (Rig, Rig) {
    let (leader, mut rig) = followed_with(size, 1 << 20);
    rig.log.set_committed(Lsn(1 << 40));
    (leader, rig)
}

/// The segment that holds the batch with this tag, and the position of its entry.
fn place_of(rig: &Rig, tag: u32, size: usize) -> (String, usize) {
    let (name, at) = rig.disk.locate(&body(tag, size));
    (name, at - ENTRY_HEADER_BYTES)
}

/// Corrupts these bytes of a file.
fn corrupt(rig: &mut Rig, name: &str, range: std::ops::Range<usize>) {
    for at in range {
        rig.disk.flip(name, at);
    }
}

/// Supplies each missing entry from the other log, until the repair is done. Returns the LSNs of these entries.
pub fn repair_from(rig: &mut Rig, other: &mut Rig) -> Vec<u64> {
    let mut filled = Vec::new();
    while let Some((lsn, _)) = rig.log.missing_entry() {
        let (_, entry) = other.copies(lsn, 1).expect("it has it");
        assert!(rig.lend(&entry, Log::fill_missing), "{lsn} is refused");
        rig.run();
        filled.push(lsn.0);
    }
    filled
}

fn is_repair_done(rig: &Rig) -> bool {
    rig.events.iter().any(|event| matches!(event, LogEvent::Repaired { .. }))
}

/// Lets the scrub and a reader find all damage. Only the reader looks at the active segment.
fn scrub(rig: &mut Rig) {
    for offset in 0..60 {
        let _ = rig.read(P, offset, 1);
    }
    rig.pass_times(10, 61_000);
}

#[test]
fn corrupt_body_is_restored_byte_for_byte() {
    for size in SIZES {
        let (mut leader, mut rig) = followed(size);
        let whole = rig.disk.clone();
        let (name, at) = place_of(&rig, 7, size);
        corrupt(&mut rig, &name, at + 100..at + 110);
        scrub(&mut rig);
        assert_eq!((rig.log.readable_end(), rig.log.is_repairing()), (position(1, 8), true));
        assert_eq!(repair_from(&mut rig, &mut leader), [8]);
        assert!(is_repair_done(&rig) && !rig.log.is_damaged() && !rig.log.is_repairing());
        assert_eq!(rig.log.readable_end(), leader.log.readable_end());
        // The segment may have grown since then.
        let until = |disk: &Disk| disk.files[&name].durable[..at + size].to_vec();
        assert!(until(&rig.disk) == until(&whole), "byte for byte");
        assert_eq!(rig.read(P, 7, 100).unwrap(), [(7, body(7, size))]);
        rig.stop();
        leader.stop();
    }
}

#[test]
fn destroyed_block_is_restored_with_all_its_entries() {
    for size in SIZES {
        for tag in [1, 7, 59] {
            let (mut leader, mut rig) = followed(size);
            let (name, at) = place_of(&rig, tag, size);
            // The block with the segment's own checkpoint is left intact.
            let block = (at / 4096 * 4096).max(8192 + 4096);
            corrupt(&mut rig, &name, block..block + 4096);
            scrub(&mut rig);
            let filled = repair_from(&mut rig, &mut leader);
            assert!(!filled.is_empty(), "{size} {tag}");
            assert!(is_repair_done(&rig) && !rig.log.is_damaged(), "{size} {tag}");
            scrub(&mut rig);
            assert!(!rig.log.is_damaged(), "{size} {tag}: {:?} {filled:?}", rig.log.damage);
            assert_eq!(rig.log.readable_end(), leader.log.readable_end());
            // The next startup finds no damage either.
            let mut rig = dormant(rig.shut_down());
            assert_eq!(rig.ends(), (leader.log.readable_end(), leader.log.readable_end()));
            let (found, why) = rig.all_copies(Lsn(0));
            assert_eq!((found.len(), why), (61, LaneRead::AtEnd), "{size} {tag}");
            assert!(found == leader.all_copies(Lsn(0)).0);
            rig.stop();
            leader.stop();
        }
    }
}

#[test]
fn several_destroyed_blocks_in_a_row_are_restored() {
    for size in SIZES {
        let (mut leader, mut rig) = followed(size);
        let (name, at) = place_of(&rig, 5, size);
        let block = at / 4096 * 4096;
        corrupt(&mut rig, &name, block..block + 5 * 4096);
        scrub(&mut rig);
        assert!(repair_from(&mut rig, &mut leader).len() > 2);
        assert!(is_repair_done(&rig) && !rig.log.is_damaged());
        assert_eq!(rig.read_all(P, 0).0.len(), 60);
        let mut rig = dormant(rig.shut_down());
        rig.log.set_committed(Lsn(1 << 40));
        assert_eq!(rig.read_all(P, 0).0.len(), 60, "also by an index that was made before");
        assert_eq!(rig.all_copies(Lsn(0)).0.len(), 61);
        rig.stop();
        leader.stop();
    }
}

#[test]
fn dormant_log_repairs_durable_entries_and_finds_them_after_reopening() {
    for size in SIZES {
        for bytes in [100..110, 0..30] {
            let (mut leader, mut rig) = followed(size);
            // The entry is in the last segment, which recovery reads.
            let (name, at) = place_of(&rig, 59, size);
            rig.pass(100);
            rig.stop();
            corrupt(&mut rig, &name, at + bytes.start..at + bytes.end);
            let mut rig = dormant(rig.disk.after_power_cut(|_, _| false));
            let (has, bad_end) = (rig.log.readable_end(), rig.log.unreadable_end());
            assert!(
                has.end <= Lsn(60) && rig.log.is_repairing(),
                "{size} {bytes:?} {has:?} {bad_end:?}"
            );
            assert!(repair_from(&mut rig, &mut leader).contains(&60));
            assert!(is_repair_done(&rig) && rig.log.is_repairing(), "until it is read again");
            let mut rig = dormant(rig.shut_down());
            assert_eq!(rig.ends(), (leader.log.readable_end(), leader.log.readable_end()));
            assert!(!rig.log.is_repairing());
            rig.stop();
            leader.stop();
        }
    }
}

#[test]
fn entry_lost_on_all_replicas_costs_only_its_own_offsets() {
    for size in SIZES {
        let (mut leader, mut rig) = followed(size);
        let (name, at) = place_of(&rig, 7, size);
        corrupt(&mut rig, &name, at + 100..at + 110);
        scrub(&mut rig);
        assert_eq!(rig.log.missing_entry().map(|(lsn, _)| lsn), Some(Lsn(8)));
        assert!(rig.call(|log, io| log.mark_lost(io, None)), "its header is there");
        rig.run();
        assert!(!rig.log.is_damaged());
        assert_eq!(rig.log.readable_end(), leader.log.readable_end());
        let read = rig.read(P, 7, 100);
        let is_lost =
            matches!(read, Err(Read::MarkedLost { from, to }) if (from.0, to.0) == (7, 8));
        assert!(is_lost, "{read:?}");
        assert_eq!(rig.read(P, 8, 100).unwrap(), [(8, body(8, size))]);
        assert_eq!(rig.read(P, 6, 100).unwrap(), [(6, body(6, size))]);
        scrub(&mut rig);
        assert!(!rig.log.is_damaged(), "it is no damage any more");
        // The loss marker is replicated like any other entry, and has the same meaning on the follower.
        let mut other = follower_of(replica());
        follow(&mut other, &mut rig, 20_000);
        other.log.set_committed(Lsn(1 << 40));
        assert_eq!(other.log.readable_end(), leader.log.readable_end());
        let read = other.read(P, 7, 100);
        assert!(matches!(read, Err(Read::MarkedLost { .. })), "{read:?}");
        for rig in [&mut rig, &mut other] {
            let mut rig = dormant(rig.shut_down());
            rig.log.set_committed(Lsn(1 << 40));
            assert_eq!(rig.ends(), (leader.log.readable_end(), leader.log.readable_end()));
            let read = rig.read(P, 7, 100);
            assert!(matches!(read, Err(Read::MarkedLost { .. })), "{read:?}");
            rig.stop();
        }
        leader.stop();
    }
}

#[test]
fn wrong_entry_is_rejected_by_a_repair() {
    let (mut leader, mut rig) = followed(500);
    let (name, at) = place_of(&rig, 7, 500);
    corrupt(&mut rig, &name, at..at + 100);
    scrub(&mut rig);
    let (_, right) = leader.copies(Lsn(8), 1).unwrap();
    let header = EntryHeader::decode(&right).unwrap();
    let other_body = [&header.encode()[..], &body(9, 500)].concat();
    let (_, other_lsn) = leader.copies(Lsn(9), 1).unwrap();
    let mut other_epoch = right.clone();
    let epoch = Epoch(2);
    other_epoch[..ENTRY_HEADER_BYTES].copy_from_slice(&EntryHeader { epoch, ..header }.encode());
    for wrong in [&other_body[..], &other_lsn, &other_epoch, &right[..300], &[]] {
        assert!(!rig.lend(wrong, Log::fill_missing));
    }
    assert_eq!(repair_from(&mut rig, &mut leader), [8]);
    rig.stop();
    leader.stop();
}

/// Whichever part of this repair survives on disk, the next repair finds at least as many entries as before.
#[test]
fn power_cut_during_a_repair_loses_nothing() {
    for size in SIZES {
        for kept in [false, true] {
            let (mut leader, mut rig) = followed(size);
            let (name, at) = place_of(&rig, 59, size);
            rig.pass(100);
            rig.stop();
            corrupt(&mut rig, &name, at + 70..at + 80);
            let mut rig = dormant(rig.disk.after_power_cut(|_, _| false));
            let lsn = rig.log.missing_entry().unwrap().0;
            let (_, entry) = leader.copies(lsn, 1).unwrap();
            rig.lend(&entry, Log::fill_missing);
            rig.complete(|request| {
                matches!(request, corelog_base::io::disk::DiskRequest::Write { .. })
            });
            let mut again = dormant(rig.disk.after_power_cut(|_, _| kept));
            assert_eq!(again.log.is_repairing(), !kept);
            repair_from(&mut again, &mut leader);
            let mut again = dormant(again.shut_down());
            assert_eq!(again.log.readable_end(), leader.log.readable_end());
            again.stop();
            leader.stop();
        }
    }
}

#[test]
fn unreadable_sector_is_rewritten_without_loss_of_nearby_entries() {
    for size in SIZES {
        let (mut leader, mut rig) = followed(size);
        let (name, at) = place_of(&rig, 5, size);
        rig.disk.unreadable = Some((name, at as u64 + 80));
        scrub(&mut rig);
        let filled = repair_from(&mut rig, &mut leader);
        let in_a_block = 4096 / size + 2;
        assert!(!filled.is_empty() && filled.len() <= in_a_block, "{size}: {filled:?}");
        assert!(rig.disk.unreadable.is_none() && !rig.log.is_damaged());
        assert_eq!(rig.read_all(P, 0).0.len(), 60);
        rig.stop();
        leader.stop();
    }
}

#[test]
fn entry_that_may_be_uncommitted_is_given_up_and_stays_in_the_acked_bound() {
    let (mut leader, mut rig) = followed(500);
    let (name, at) = place_of(&rig, 59, 500);
    rig.pass(100);
    rig.stop();
    corrupt(&mut rig, &name, at + 70..at + 80);
    let mut rig = dormant(rig.disk.after_power_cut(|_, _| false));
    assert!(rig.log.is_repairing());
    rig.call(|log, io| log.give_up_missing(io));
    rig.run();
    assert!(!rig.log.is_repairing() && rig.log.missing_entry().is_none());
    assert_eq!(rig.ends(), (position(1, 60), position(1, 61)));
    rig.stop();
    leader.stop();
}

/// Several replicas may be missing the same two entries, and each may be waiting for a different one. Each can still
/// respond to requests for both.
#[test]
fn replica_waiting_for_one_entry_can_supply_its_neighbors() {
    let (mut leader, mut rig) = followed(500);
    let places: Vec<_> = [57, 58, 59].map(|tag| place_of(&rig, tag, 500)).into();
    rig.pass(100);
    rig.stop();
    for (name, at) in &places[..2] {
        corrupt(&mut rig, name, at + 70..at + 80);
    }
    let mut rig = dormant(rig.disk.after_power_cut(|_, _| false));
    let left =
        |rig: &Rig, lsn| rig.log.salvaged_entry(&rig.memory, Lsn(lsn)).map(|left| left.is_ok());
    assert_eq!(rig.log.missing_entry().map(|(lsn, _)| lsn), Some(Lsn(58)));
    assert_eq!([57, 59, 60].map(|lsn| left(&rig, lsn)), [Some(true), Some(false), Some(true)]);
    assert!(rig.call(|log, io| log.mark_lost(io, None)));
    assert_eq!(rig.log.missing_entry().map(|(lsn, _)| lsn), Some(Lsn(59)));
    assert_eq!([57, 58, 60].map(|lsn| left(&rig, lsn)), [Some(true), Some(false), Some(true)]);
    assert_eq!(left(&rig, 1_000), None);
    rig.stop();
    leader.stop();
}

/// Only the damaged entry's size shows where the next entry begins, and another replica supplies that size.
#[test]
fn entries_behind_a_damaged_header_are_found_again_without_a_copy_of_them() {
    for size in SIZES {
        let (mut leader, mut rig) = followed(size);
        let (name, at) = place_of(&rig, 7, size);
        corrupt(&mut rig, &name, at..at + 40);
        assert!(matches!(rig.copies(Lsn(8), 1), Err(LaneRead::Unreadable { lsn: Lsn(8), .. })));

        assert_eq!(repair_from(&mut rig, &mut leader), [8]);
        assert!(rig.all_copies(Lsn(0)) == leader.all_copies(Lsn(0)));
        rig.stop();
        leader.stop();
    }
}

/// The last entries in the write group were truncated, and no other replica has them. They may be corrupt as well.
#[test]
fn write_group_cut_by_a_truncation_is_repaired_up_to_the_cut() {
    let (mut leader, mut rig) = followed(500);
    rig.pass(100);
    rig.stop();
    let config = rig.log.config().clone();
    let mut rig = Rig::made(config, rig.disk.after_power_cut(|_, _| false));
    rig.call(|log, io| log.start_at(io, resume(30, 2, None)));
    rig.run();
    rig.call(|log, io| log.begin_epoch(io, Epoch(2))).unwrap();
    rig.run();
    rig.log.set_committed(Lsn(1 << 40));
    for tag in [25, 35] {
        let (name, at) = place_of(&rig, tag, 500);
        corrupt(&mut rig, &name, at + 100..at + 110);
    }
    scrub(&mut rig);
    assert_eq!(repair_from(&mut rig, &mut leader), [26]);
    assert!(is_repair_done(&rig) && !rig.log.is_damaged());
    let found: Vec<u64> = rig.read_all(P, 0).0.iter().map(|(offset, _)| *offset).collect();
    assert_eq!(found, (0..29).collect::<Vec<_>>());
    rig.stop();
    leader.stop();
}

/// A power cut may keep any subset of the rewritten blocks, so no intact entry may move to another block.
#[test]
fn repair_does_not_move_intact_entries() {
    let (mut leader, mut rig) = followed(6_000);
    let places = |rig: &Rig| (0..60).map(|tag| place_of(rig, tag, 6_000)).collect::<Vec<_>>();
    let before = places(&rig);
    // Destroys the beginning of a write group up to its first entry. The next write group header keeps only its nonce
    // and magic.
    let begins = |place: &&(String, usize)| place.1 % 4096 == 64;
    let firsts: Vec<_> = before.iter().filter(begins).collect();
    let mut neighbours = firsts.windows(2).skip(2).filter(|two| two[0].0 == two[1].0);
    let [first, second] = neighbours.next().unwrap() else { unreachable!() };
    corrupt(&mut rig, &first.0, first.1 - 64..first.1 + 64);
    corrupt(&mut rig, &second.0, second.1 - 48..second.1);
    scrub(&mut rig);
    // The second entry is requested too. Finding it at the expected position proves where the following ones begin.
    assert_eq!(repair_from(&mut rig, &mut leader).len(), 2);
    assert!(is_repair_done(&rig) && !rig.log.is_damaged());
    assert_eq!(places(&rig), before);
    assert_eq!(rig.read_all(P, 0).0.len(), 60);
    rig.stop();
    leader.stop();
}

#[test]
fn waiting_repair_yields_to_damage_in_an_older_segment() {
    let (mut leader, mut rig) = followed(6_000);
    for tag in [50, 7] {
        let (name, at) = place_of(&rig, tag, 6_000);
        corrupt(&mut rig, &name, at + 100..at + 110);
        scrub(&mut rig);
    }
    assert_eq!(repair_from(&mut rig, &mut leader), [8, 51]);
    assert!(!rig.log.is_damaged());
    rig.stop();
    leader.stop();
}
