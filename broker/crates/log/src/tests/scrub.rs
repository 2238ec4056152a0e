//! The scrub finds corrupt entries that no client reads.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use super::replica::{dormant, follow, follower_of, leader, position, replica, resume, started_at};
use super::rig::{Disk, P, Rig, body, config};
use crate::repair::scrub::Scrub;
use crate::{LaneRead, Log, LogConfig, LogEvent, Read, ReadId};

fn damaged(rig: &Rig) -> Vec<Lsn> {
    let lsn = |event: &LogEvent| match event {
        LogEvent::Damaged { lsn, .. } => Some(*lsn),
        _ => None,
    };
    rig.events.iter().filter_map(lsn).collect()
}

/// A leader with 60 batches of this size, and a running follower with the same entries.
pub fn followed_with(size: usize, scrub_bytes_per_second: u64) -> (Rig, Rig) {
    let mut leader = leader(1);
    leader.commit_each(P, 0..60, size);
    let config = LogConfig { scrub_bytes_per_second, tail_cache_bytes: 1, ..replica() };
    let mut rig = follower_of(config);
    follow(&mut rig, &mut leader, 20_000);
    (leader, rig)
}

/// Corrupts the batch with this tag.
fn corrupt(rig: &mut Rig, tag: u32) {
    let (name, at) = rig.disk.locate(&body(tag, 3_000));
    rig.disk.flip(&name, at + 500);
}

#[test]
fn scrub_keeps_its_speed_limit_and_reports_no_intact_entry() {
    let (mut leader, mut rig) = followed_with(3_000, 50_000);
    rig.pass(60_000);
    let before = rig.log.counters().scrub_bytes;
    let mut passed = 0;
    for _ in 0..40 {
        rig.pass(100);
        passed += 100;
        let bytes = rig.log.counters().scrub_bytes - before;
        assert!(bytes <= 50_000 * passed / 1_000 + (256 << 10), "{bytes} after {passed} ms");
    }
    rig.pass_times(10, 60_000);
    assert!(rig.log.counters().scrub_bytes > 2 * 3_000 * 20, "the scrub starts a second pass");
    assert_eq!((damaged(&rig), rig.log.counters().scrub_corrupt_entries), (vec![], 0));
    for rig in [&mut rig, &mut leader] {
        rig.stop();
    }
}

#[test]
fn corrupt_entries_found_by_the_scrub_are_reported_and_replaced() {
    let (mut leader, mut rig) = followed_with(3_000, 1 << 20);
    corrupt(&mut rig, 5);
    corrupt(&mut rig, 25);
    rig.pass_times(20, 60_000);
    assert!(rig.log.counters().scrub_corrupt_entries >= 2);
    assert_eq!(damaged(&rig).last(), Some(&Lsn(6)), "the lowest corrupt entry");
    let (whole, readable) = (leader.log.readable_end(), position(1, 6));
    assert_eq!(rig.ends(), (readable, whole));
    let mut rig = started_at(rig.shut_down(), resume(6, 1, Some(whole)));
    assert_eq!(rig.ends(), (readable, whole));
    follow(&mut rig, &mut leader, 20_000);
    assert_eq!(rig.ends(), (whole, whole));
    let mut rig = dormant(rig.shut_down());
    assert_eq!(rig.all_copies(Lsn(0)).0, leader.all_copies(Lsn(0)).0, "byte for byte");
    rig.stop();
    leader.stop();
}

/// The scrub reaches the end of the readable entries, and must notice that one is missing.
#[test]
fn scrub_finds_a_corrupt_header_of_the_last_entry_in_a_segment() {
    let (mut leader, mut rig) = followed_with(3_000, 1 << 20);
    let last = rig.log.segments.active_first_lsn().expect("the log has an active segment").0 - 1;
    let (name, at) = rig.disk.locate(&body(last as u32 - 1, 3_000));
    // Two wrong bytes. A single wrong bit would be corrected.
    rig.disk.flip(&name, at - 20);
    rig.disk.flip(&name, at - 30);
    rig.pass_times(5, 60_000);
    assert_eq!(damaged(&rig), [Lsn(last)]);
    rig.stop();
    leader.stop();
}

#[test]
fn damage_met_by_a_reader_is_located_while_the_scrub_is_off() {
    let (mut leader, mut rig) = followed_with(3_000, 0);
    rig.log.set_committed(Lsn(1 << 40));
    corrupt(&mut rig, 7);
    rig.pass(120_000);
    assert_eq!(damaged(&rig), []);
    let read = rig.read(P, 7, 1_000);
    assert!(matches!(read, Err(Read::Corrupt { .. })), "{read:?}");
    rig.pass(1);
    assert_eq!((damaged(&rig), rig.log.readable_end()), (vec![Lsn(8)], position(1, 8)));
    let scrubbed = rig.log.counters().scrub_bytes;
    rig.pass(120_000);
    assert_eq!(rig.log.counters().scrub_bytes, scrubbed, "the scrub is off");
    rig.stop();
    leader.stop();
}

#[test]
fn damage_met_by_a_reader_is_located_in_the_active_segment() {
    let (mut leader, mut rig) = followed_with(3_000, 0);
    rig.log.set_committed(Lsn(1 << 40));
    let lsn = rig.log.segments.active_first_lsn().expect("the log has an active segment");
    assert!(lsn < rig.log.next_lsn(), "the active segment has entries");
    // The first entry of the log is an epoch start, not a batch.
    let tag = lsn.0 - 1;
    corrupt(&mut rig, tag as u32);
    let read = rig.read(P, tag, 1_000);
    assert!(matches!(read, Err(Read::Corrupt { .. })), "{read:?}");
    rig.pass(1);
    assert_eq!((damaged(&rig), rig.log.readable_end()), (vec![lsn], position(1, lsn.0)));
    rig.stop();
    leader.stop();
}

#[test]
fn search_of_an_older_segment_survives_the_read_that_was_in_flight() {
    let (mut leader, mut rig) = followed_with(3_000, 0);
    let (mut scrub, now) = (Scrub::default(), Monotonic(0));
    scrub.resume_at(Some(Lsn(30)));
    scrub.on_submitted(Some(ReadId(1)), Lsn(30), 0, now);
    scrub.search(0, Lsn(3), Lsn(10));
    let later_segment = LaneRead::Ready { end: Lsn(31), bytes: 4_096 };
    scrub.on_read(&mut rig.log.common, &rig.log.segments, later_segment, now);
    assert!(scrub.is_searching());

    let Log { common, segments, tail, .. } = &mut rig.log;
    assert_eq!(scrub.next_read(common, segments, tail, now), Some(Lsn(3)));
    assert_eq!(scrub.position(), Some(Lsn(31)), "the pass goes on where it was interrupted");
    rig.stop();
    leader.stop();
}

const HOUR_MS: u64 = 3_600_000;

/// A body that fills its block, so that the cleaner leaves its segment alone.
const BODY_BYTES: usize = 3_900;

/// A single-replica lane with 2.4 MB of entries, whose first scrub pass begins now and takes a day.
fn scrubbed_daily() -> Rig {
    let mut rig = Rig::fresh();
    rig.commit_each(P, 0..600, BODY_BYTES);
    let scrub_interval = Nanos::from_millis(24 * HOUR_MS);
    let config = LogConfig { scrub_bytes_per_second: 1 << 20, scrub_interval, ..config() };
    Rig::started(config, rig.shut_down())
}

fn sealed_bytes(rig: &Rig) -> u64 {
    rig.log.segments.sealed().iter().map(|sealed| sealed.write_groups_end).sum()
}

fn pass_hours(rig: &mut Rig, hours: u32) {
    rig.pass_times(hours * 60, 60_000);
}

#[test]
fn idle_log_is_read_once_per_interval_and_the_reads_have_their_own_counter() {
    let mut rig = scrubbed_daily();
    pass_hours(&mut rig, 12);
    let share = rig.log.counters().scrub_bytes as f64 / sealed_bytes(&rig) as f64;
    assert!((0.4..0.6).contains(&share), "{share}");
    assert_eq!(rig.log.counters().scrub_passes, 0);

    pass_hours(&mut rig, 18);
    let counters = rig.log.counters();
    assert_eq!((counters.scrub_passes, counters.reads_cold, counters.reads_cold_bytes), (1, 0, 0));
}

/// Each read ends inside its second entry, so the pass reads almost twice the size of the log.
#[test]
fn pass_over_large_entries_ends_within_its_interval() {
    let config = LogConfig { segment_bytes: 4 << 20, segment_bytes_first: 4 << 20, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    rig.commit_each(P, 0..100, 135_000);
    let scrub_interval = Nanos::from_millis(24 * HOUR_MS);
    let config = LogConfig { scrub_bytes_per_second: 1 << 20, scrub_interval, ..config };
    let mut rig = Rig::started(config, rig.shut_down());

    pass_hours(&mut rig, 22);
    assert_eq!(rig.log.counters().scrub_passes, 0);
    pass_hours(&mut rig, 3);
    assert_eq!(rig.log.counters().scrub_passes, 1);
}

#[test]
fn log_gets_the_share_of_the_rate_that_it_has_of_the_used_space() {
    const RATE: u64 = 4_000;
    let mut rig = scrubbed_daily();
    let used_bytes = 10 * sealed_bytes(&rig);
    let config = LogConfig {
        scrub_bytes_per_second: RATE,
        scrub_interval: Nanos(0),
        disk_bytes: Some(rig.disk.free_bytes + used_bytes),
        ..config()
    };
    let mut rig = Rig::started(config, rig.shut_down());

    rig.pass_times(3_000, 1_000);
    let rate = rig.log.counters().scrub_bytes / 3_000;
    assert!((RATE / 12..=RATE / 9).contains(&rate), "{rate} bytes per second");
}

#[test]
fn pass_goes_on_after_a_stop_and_after_a_power_cut() {
    let mut rig = scrubbed_daily();
    let config = rig.log.config().clone();
    let mut passes = 0;
    for start in 0..5 {
        pass_hours(&mut rig, 6);
        passes += rig.log.counters().scrub_passes;
        let disk =
            if start % 2 == 0 { rig.shut_down() } else { rig.disk.after_power_cut(|_, _| false) };
        rig = Rig::started(config.clone(), disk);
    }
    assert_eq!(passes, 1, "30 hours are enough for one pass, and 6 for none");
}

#[test]
fn long_pause_of_a_small_log_ends_when_the_log_has_grown() {
    let config = scrubbed_daily().log.config().clone();
    let mut rig = Rig::started(config, Disk::new());
    rig.commit_each(P, 0..20, BODY_BYTES);
    pass_hours(&mut rig, 1);
    let first_read = rig.log.counters().scrub_bytes;

    rig.commit_each(P, 20..600, BODY_BYTES);
    pass_hours(&mut rig, 2);
    assert!(first_read > 0 && rig.log.counters().scrub_bytes > first_read);
}

#[test]
fn pass_ends_although_the_log_grows_faster_than_it_is_scrubbed() {
    let mut rig = scrubbed_daily();
    for hour in 0..30 {
        rig.commit_each(P, 600 + 60 * hour..660 + 60 * hour, BODY_BYTES);
        pass_hours(&mut rig, 1);
    }
    assert!(rig.log.counters().scrub_passes > 0);
}
