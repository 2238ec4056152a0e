//! Tests startup with one unreadable sector, at every possible position. A replica of a replicated lane always starts.
//! A single-replica lane refuses to start only if the sector may have contained acknowledged entries.

use corelog_base::io::disk::DiskRequest;
use corelog_protocol::ids::{Epoch, Lsn, Offset};

use super::replica::{dormant, leader, position, replica, resume, started_at};
use super::rig::{Disk, P, Rig, body, config};
use crate::LogFailure;

/// All blocks of all segments.
fn blocks(disk: &Disk) -> Vec<(String, u64)> {
    let of_one = |name: &str| {
        let bytes = disk.files[name].live.len() as u64;
        (0..bytes).step_by(4096).map(|at| (name.to_owned(), at)).collect::<Vec<_>>()
    };
    disk.segments().into_iter().flat_map(of_one).collect()
}

/// Position of the block after the last non-empty one.
fn next_block(disk: &Disk, name: &str) -> u64 {
    let bytes = &disk.files[name].live;
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("a header") as u64 + 1;
    used.next_multiple_of(4096).max(8192)
}

#[test]
fn replica_starts_with_any_unreadable_sector_and_reports_its_acked_bound() {
    let mut first = leader(1);
    first.commit_each(P, 0..60, 3_000);
    let whole = first.disk.after_power_cut(|_, _| false);
    let all = position(1, 61);
    let (mut untouched, mut unbounded) = (0, 0);
    for (name, at) in blocks(&whole) {
        let mut disk = whole.clone();
        disk.unreadable = Some((name.clone(), at + 700));
        let mut rig = dormant(disk);
        let (readable, bound) = rig.ends();
        assert!(readable <= all && bound >= all, "{name} {at}: {readable:?} {bound:?}");
        untouched += usize::from((readable, bound) == (all, all));
        if bound.end == Lsn(u64::MAX) {
            // This happens only for the last write group, and for the block where the next one would begin.
            assert!(
                readable.end >= Lsn(60) && at + 4096 >= next_block(&whole, &name),
                "{name} {at}"
            );
            unbounded += 1;
        }
        // The replica continues in a new epoch. The sector stays unreadable, but does not affect any later startup.
        let disk = rig.shut_down();
        assert!(disk.unreadable.is_some() || readable < all);
        let mut rig = started_at(disk, resume(readable.end.0, 2, None));
        rig.call(|log, io| log.begin_epoch(io, Epoch(2))).unwrap();
        rig.run();
        let mut rig = dormant(rig.shut_down());
        let now = position(2, readable.end.0 + 1);
        assert_eq!(rig.ends(), (now, now), "{name} {at}");
        rig.stop();
    }
    // Two blocks of the active segment, and the first one of the prepared segment.
    assert_eq!(unbounded, 3);
    assert!(untouched > 30, "{untouched}");
}

#[test]
fn lane_with_one_copy_refuses_to_start_only_if_acked_entries_may_be_lost() {
    let mut first = Rig::fresh();
    first.commit_each(P, 0..3, 500);
    let whole = first.disk.after_power_cut(|_, _| false);
    let (mut started, mut refused) = (0, 0);
    for (name, at) in blocks(&whole) {
        let mut disk = whole.clone();
        disk.unreadable = Some((name.clone(), at));
        let mut rig = Rig::new(config(), disk);
        rig.run();
        let is_doubtful = (8192..=next_block(&whole, &name)).contains(&at);
        if is_doubtful {
            assert_eq!(rig.log.failure(), Some(LogFailure::Recovery), "{name} {at}");
            rig.stop();
            refused += 1;
            continue;
        }
        assert_eq!(rig.log.partition(P).unwrap().next_offset, Offset(3), "{name} {at}");
        assert_eq!(rig.commit(P, &body(3, 500)), Offset(3));
        let mut rig = Rig::started(config(), rig.shut_down());
        assert_eq!(rig.read_all(P, 0).0.len(), 4, "{name} {at}");
        rig.stop();
        started += 1;
    }
    // The blocks of four write groups, plus the blocks where the next one would begin, in the active segment and in the
    // prepared one.
    assert_eq!(refused, 6);
    assert!(started > 20, "{started}");
}

#[test]
fn sector_that_is_readable_at_the_second_attempt_costs_nothing() {
    let mut first = leader(1);
    first.commit(P, &body(0, 500));
    let mut disk = first.disk.after_power_cut(|_, _| false);
    let name = disk.segments()[0].to_owned();
    disk.unreadable = Some((name, 12_288));
    let mut rig = Rig::made(replica(), disk);
    rig.call(|log, io| log.start(io));
    while !rig.requests.is_empty() {
        if let DiskRequest::Read { position, len, .. } = rig.complete(|_| true)
            && (position..position + u64::from(len)).contains(&12_288)
        {
            rig.disk.unreadable = None;
        }
    }
    assert_eq!(rig.ends(), (position(1, 2), position(1, 2)));
    rig.stop();
}
