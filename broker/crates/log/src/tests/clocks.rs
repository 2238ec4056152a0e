//! Tests that append times, retention and timestamp searches recover after the wall clock was temporarily wrong.

use corelog_base::io::time::Nanos;
use corelog_protocol::ids::Offset;

use super::cleaning::settle;
use super::rig::{Disk, P, Q, Rig, body, config};
use crate::{LogEvent, Lookup, Retention};

const TODAY: i64 = 1_800_000_000_000;
const DAY: i64 = 24 * 3_600_000;
const CENTURY: i64 = 36_500 * DAY;

/// A log that retains `P` for 30 s.
fn started(disk: Disk, wall: i64) -> Rig {
    let mut rig = Rig::new(config(), disk);
    rig.now.wall.0 = wall;
    rig.log.open_partition(P, Retention { age_ms: Some(30_000), bytes: None });
    rig.run();
    rig
}

/// Appends a batch, checks that it gets the current wall clock time, and advances time by 10 s. Returns the log start
/// offset.
fn write(rig: &mut Rig) -> u64 {
    assert_eq!(rig.append(P, &body(1, 100)).unwrap().append_time, rig.now.wall.0);
    settle(rig, 10);
    rig.log.partition(P).unwrap().log_start.0
}

fn offset_at(rig: &mut Rig, time: i64) -> Option<Offset> {
    let answer = rig.call(|log, io| log.offset_at_time(io, P, Offset(0), time));
    rig.run();
    let ((Lookup::Waiting(_), Some(LogEvent::LookupDone { answer, .. })) | (answer, _)) =
        (answer, rig.events.pop());
    let Lookup::Found(found) = answer else { panic!("{answer:?}") };
    found.map(|found| found.offset)
}

#[test]
fn clock_that_jumps_by_a_century_changes_no_age() {
    for jump in [CENTURY, -CENTURY] {
        let mut rig = started(Disk::new(), TODAY);
        write(&mut rig);
        rig.now.wall.0 += jump;
        assert_eq!(write(&mut rig), 0);
        let wall = rig.now.wall.0 - jump;
        let mut rig = started(rig.shut_down(), wall);
        assert!(write(&mut rig) <= 1);
        settle(&mut rig, 24);
        assert_eq!(write(&mut rig), 3);
    }
}

#[test]
fn records_survive_startups_with_a_clock_that_is_ahead_until_it_has_lasted_for_an_hour() {
    let restarted = |disk: Disk, wall: i64| {
        let mut rig = Rig::new(config(), disk);
        rig.now.wall.0 = wall;
        rig.log.open_partition(P, Retention { age_ms: Some(5 * DAY as u64), bytes: None });
        rig.run();
        rig
    };
    let start_after = |rig: &mut Rig, minutes: u32| {
        rig.pass_times(minutes, 60_000);
        rig.log.partition(P).unwrap().log_start.0
    };
    let mut rig = restarted(Disk::new(), TODAY);
    write(&mut rig);

    // The second startup finds an entry with the wrong time, and so sees no pause.
    for _ in 0..2 {
        rig = restarted(rig.shut_down(), TODAY + 6 * DAY);
        assert_eq!(start_after(&mut rig, 1), 0);
    }
    assert_eq!(start_after(&mut rig, 58), 0);

    let mut rig = restarted(rig.shut_down(), TODAY + DAY / 24);
    assert_eq!(start_after(&mut rig, 120), 0);

    let mut rig = restarted(rig.shut_down(), TODAY + 11 * DAY / 2);
    assert_eq!(start_after(&mut rig, 59), 0);
    assert_eq!(start_after(&mut rig, 3), 1);
}

#[test]
fn record_that_shares_an_index_entry_with_one_before_two_jumps_keeps_its_age() {
    let mut rig = started(Disk::new(), TODAY);
    // The batches share a write group, since a block between them would end the index entry.
    rig.append(P, &body(0, 100)).unwrap();
    for jump in [CENTURY + 900, -CENTURY] {
        rig.now.wall.0 += jump;
        rig.append(Q, &body(1, 100)).unwrap();
    }
    rig.now.monotonic = rig.now.monotonic + Nanos::from_millis(900);
    rig.now.wall.0 += 900;
    rig.commit(P, &body(2, 100));
    rig.log.open_partition(P, Retention { age_ms: Some(800), bytes: None });
    // Deletes nothing, but triggers retention immediately.
    rig.log.delete_before(P, Offset(0));
    rig.pass_times(7, 100);
    assert!(rig.log.partition(P).unwrap().log_start <= Offset(1));
    settle(&mut rig, 3);
    assert_eq!(rig.log.partition(P).unwrap().log_start, Offset(2));
}

#[test]
fn search_by_time_skips_records_of_a_clock_that_was_ahead_since_the_start() {
    // Try the clock correction at every position in a segment.
    for wrong in 1..16 {
        let mut rig = started(Disk::new(), TODAY + DAY);
        rig.commit_each(P, 0..wrong, 100);
        rig.now.wall.0 -= DAY;
        settle(&mut rig, 5);
        assert_eq!(offset_at(&mut rig, TODAY + 4_000), None);
        write(&mut rig);
        write(&mut rig);
        for (time, offset) in [(-1, 0), (4_000, wrong), (9_000, wrong + 1)] {
            assert_eq!(offset_at(&mut rig, TODAY + time), Some(Offset(offset.into())));
        }
    }
}

#[test]
fn search_by_time_ignores_batches_that_are_not_on_the_disk_yet() {
    let mut config = config();
    (config.segment_bytes, config.segment_bytes_first) = (1 << 20, 1 << 20);
    config.body_bytes_max = 128 << 10;
    let mut rig = Rig::started(config, Disk::new());
    rig.commit(P, &body(1, 100));
    // The batch after this one gets an index entry.
    rig.append(P, &body(2, 70_000)).unwrap();
    rig.now.wall.0 += 1;
    rig.append(P, &body(3, 100)).unwrap();
    let now = rig.now.wall.0;
    let answer = rig.call(|log, io| log.offset_at_time(io, P, Offset(0), now));
    rig.run();
    let done = rig.events.iter().find_map(|event| match event {
        LogEvent::LookupDone { answer, .. } => Some(*answer),
        _ => None,
    });
    let answer = done.unwrap_or(answer);
    assert!(matches!(answer, Lookup::Found(_)), "{answer:?}");
}
