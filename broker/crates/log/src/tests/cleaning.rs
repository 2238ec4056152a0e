//! Tests that the cleaner reclaims space no matter what shares a segment, across crashes, catch-up, truncation and
//! corruption.

use corelog_base::account::Account;
use corelog_protocol::entry::{Entries, EntryKind};
use corelog_protocol::ids::{Epoch, Lsn, Offset};

use super::old_footers;
use super::producers::batch;
use super::replica::{follow, follower_of, leader, replica, resume, started_at};
use super::rig::{Disk, P, Q, Rig, body, config};
use crate::{Body, DedupResult, LogConfig, NewEntry, Read, Retention};

/// Advances time by `seconds`. After each second, a replica learns that all its entries are committed.
pub fn settle(rig: &mut Rig, seconds: u32) {
    for _ in 0..seconds {
        if rig.log.config().replicated {
            rig.log.set_committed(rig.log.next_lsn());
        }
        rig.pass(1_000);
        rig.pass_times(10, 1);
    }
}

/// Writes 100 large batches to `P`, and a small one to `Q` before every tenth, so that each segment has some.
fn fill(rig: &mut Rig) {
    for tag in 0..10 {
        rig.commit(Q, &body(1_000 + tag, 50));
        rig.commit_each(P, 10 * tag..10 * tag + 10, 3_000);
    }
}

fn assert_survivors(rig: &mut Rig) {
    let expected = (0..10).map(|tag| (u64::from(tag), body(1_000 + tag, 50)));
    assert_eq!(rig.read_all(Q, 0), (expected.collect(), vec![]));
    let start = rig.log.partition(P).unwrap().log_start.0;
    let expected = (start..100).map(|tag| (tag, body(tag as u32, 3_000)));
    assert!(rig.read_all(P, start) == (expected.collect(), vec![]));
}

fn trim(rig: &mut Rig, start: u64) {
    settle(rig, 1);
    rig.log.delete_before(P, Offset(start));
    settle(rig, 130);
    assert!(rig.log.counters().cleanings > 0);
}

fn disk_bytes(rig: &Rig) -> u64 {
    rig.disk.files.values().map(|file| file.live.len() as u64).sum()
}

#[test]
fn live_batch_in_every_segment_holds_no_space_of_its_neighbors() {
    let mut rig = Rig::fresh();
    fill(&mut rig);
    let before = disk_bytes(&rig);
    trim(&mut rig, 81);
    assert_survivors(&mut rig);
    let space = rig.log.space();
    assert_eq!(space.live, 19 * 3_064 + 10 * 120);
    assert_eq!(space.live + space.dead + space.reserved + 4096, disk_bytes(&rig)); // with the manifest
    assert!(disk_bytes(&rig) < before / 2, "{} of {before}", disk_bytes(&rig));
    let rewritten = rig.log.counters().bytes_rewritten;
    settle(&mut rig, 200);
    assert_eq!(rig.log.counters().bytes_rewritten, rewritten, "the cleaner comes to rest");
    assert_survivors(&mut Rig::started(config(), rig.shut_down()));
}

#[test]
fn rewritten_segments_with_old_footers_keep_their_survivors() {
    let mut rig = Rig::fresh();
    fill(&mut rig);
    trim(&mut rig, 81);
    let mut disk = rig.shut_down();
    old_footers::make_footers_old(&mut disk);

    // The second startup reads the footers that the first one wrote.
    for _ in 0..2 {
        let mut rig = Rig::started(config(), disk);
        old_footers::assert_no_damage(&rig);
        assert_eq!(rig.log.partition(P).unwrap().log_start, Offset(81));
        assert_survivors(&mut rig);
        disk = rig.shut_down();
    }
}

#[test]
fn small_partition_is_read_and_cleaned_without_a_scan() {
    let config = LogConfig { segment_bytes: 4 << 20, body_bytes_max: 32 << 10, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    // Groups of three batches of `Q`, 2.5 MB apart. The last of a group ends beyond the cleaner's first read.
    let large = |tag| body(tag, 25_000);
    for group in 0..4 {
        (0..3).for_each(|it| _ = rig.commit(Q, &large(3 * group + it)));
        rig.commit_each(P, 100 * group..100 * group + 100, 25_000);
    }
    let mut rig = Rig::started(config, rig.shut_down());
    let expected: Vec<_> = (0..12).map(|tag| (u64::from(tag), large(tag))).collect();
    assert!(rig.read_all(Q, 0) == (expected.clone(), vec![]));
    let by_consumer = rig.log.counters().reads_cold_bytes;
    assert!(by_consumer < 2 << 20, "{by_consumer}");
    trim(&mut rig, 400);
    let by_cleaner = rig.log.counters().reads_cold_bytes - by_consumer;
    assert!(by_cleaner < 4 << 20, "{by_cleaner}");
    assert!(rig.read_all(Q, 0) == (expected, vec![]));
}

#[test]
fn segment_with_a_log_start_inside_its_only_batch_is_not_rewritten_again_and_again() {
    let mut rig = Rig::fresh();
    let bytes = body(1, 8_000);
    let entry = NewEntry {
        kind: EntryKind::Batch.to_wire(),
        partition: Q,
        partition_at: 0,
        record_count: 100,
        body: Body::Bytes(&bytes),
        crc_checked: true,
        producer: None,
        awaited: true,
    };
    rig.call(|log, io| log.append(io, entry)).unwrap();
    rig.commit_each(P, 0..20, 3_000);
    rig.log.delete_before(Q, Offset(99));
    trim(&mut rig, 20);
    assert!(rig.log.counters().cleanings <= 2);
}

#[test]
fn paused_cleaner_reports_its_backlog_and_rewrites_nothing() {
    let mut rig = Rig::fresh();
    fill(&mut rig);
    rig.log.pause_cleaning(true);
    rig.log.delete_partition(P);
    settle(&mut rig, 10);
    assert_eq!(rig.log.counters().bytes_rewritten, 0);
    assert!(rig.log.space().cleanable > 400_000);
    rig.log.pause_cleaning(false);
    settle(&mut rig, 10);
    assert_eq!(rig.log.space().cleanable, 0);
    rig.stop();
}

#[test]
fn power_cut_after_any_disk_request_of_the_cleaner_keeps_the_survivors_once() {
    let mut rig = Rig::fresh();
    fill(&mut rig);
    settle(&mut rig, 5);
    rig.log.delete_before(P, Offset(100));
    for _ in 0..600 {
        rig.now.monotonic.0 += 1_000_000;
        rig.call(|log, io| log.on_turn(io, None));
        if !rig.requests.is_empty() {
            rig.complete(|_| true);
            let mut again = Rig::started(config(), rig.disk.after_power_cut(|_, _| false));
            assert_survivors(&mut again);
            assert_eq!(again.log.partition_bytes(Q).unwrap().live, 10 * 120);
        }
    }
    assert!(rig.log.counters().cleanings > 0 && rig.requests.is_empty());
}

#[test]
fn full_disk_frees_itself_although_segments_stay_more_than_half_alive() {
    let mut rig = Rig::started(LogConfig { reserve_bytes: 1 << 17, ..config() }, Disk::new());
    for tag in 0..120 {
        rig.commit(if tag % 4 == 0 { P } else { Q }, &body(tag, 3_900));
    }
    rig.log.delete_partition(P);
    settle(&mut rig, 130);
    assert_eq!(rig.log.counters().cleanings, 0);
    rig.disk.free_bytes = 1 << 16;
    settle(&mut rig, 10);
    assert!(rig.disk.free_bytes > 1 << 17, "{}", rig.disk.free_bytes);
    assert_eq!(rig.read_all(Q, 0).0.len(), 90);
}

#[test]
fn uncommitted_log_start_frees_nothing() {
    let mut rig = leader(1);
    fill(&mut rig);
    settle(&mut rig, 5);
    let end = rig.log.next_lsn();
    rig.log.delete_before(P, Offset(100));
    rig.pass_times(20, 1_000);
    assert!(rig.log.next_lsn() > end);
    assert_survivors(&mut started_at(rig.shut_down(), resume(end.0, 2, None)).committed());
}

impl Rig {
    fn committed(mut self) -> Self {
        self.log.set_committed(self.log.next_lsn());
        self
    }
}

#[test]
fn follower_that_ends_inside_a_gap_gets_epochs_producers_and_log_starts() {
    let (mut lead, mut rig) = (leader(1), follower_of(replica()));
    lead.commit(Q, &body(1, 50));
    lead.commit_each(P, 0..3, 3_000);
    follow(&mut rig, &mut lead, 1 << 20);
    let (info, bytes) = batch(P, 7, 0, 10);
    lead.append_of(info, &bytes).unwrap();
    for epoch in 2..5 {
        lead.commit_each(P, 0..20, 3_000);
        lead.log.accept(Epoch(epoch));
        lead.call(|log, io| log.begin_epoch(io, Epoch(epoch))).unwrap();
    }
    trim(&mut lead, 64);
    // The entry that records the log start offset becomes a gap as well.
    lead.commit_each(Q, 1..30, 50);
    settle(&mut lead, 130);
    rig.log.accept(Epoch(4));
    follow(&mut rig, &mut lead, 1 << 20);
    assert!(rig.log.counters().gaps_copied > 0);
    let mut rig = rig.committed();
    for _ in 0..2 {
        assert_eq!(rig.log.epoch_list(), lead.log.epoch_list());
        assert_eq!(rig.log.partition(P), lead.log.partition(P));
        assert!(matches!(
            rig.log.producers().deduplicate(&info, true, &Account::Unknown),
            DedupResult::Duplicate(_)
        ));
        assert_eq!(rig.read_all(Q, 0), lead.read_all(Q, 0));
        let end = rig.log.next_lsn().0;
        rig = started_at(rig.shut_down(), resume(end, 4, None)).committed();
    }
}

#[test]
fn full_follower_cleans_by_log_starts_and_a_lane_checkpoint_that_it_could_not_copy() {
    let (mut lead, mut rig) = (leader(1), follower_of(replica()));
    fill(&mut lead);
    follow(&mut rig, &mut lead, 1 << 20);
    trim(&mut lead, 100);
    let mut rig = rig.committed();
    rig.log.adopt_log_starts(&lead.log.committed_log_starts(), lead.log.cleanable_end());
    settle(&mut rig, 10);
    // Of 300 kB of expired batches, only those in the active segment stay.
    let reclaimed = rig.log.counters().bytes_reclaimed;
    assert!(reclaimed > 300_000 - config().segment_bytes, "{reclaimed}");
    let end = rig.log.next_lsn().0;
    let mut rig = started_at(rig.shut_down(), resume(end, 1, None));
    follow(&mut rig, &mut lead, 1 << 20);
    assert_survivors(&mut rig.committed());
}

#[test]
fn follower_truncated_inside_its_own_gap_catches_up_again() {
    let (mut lead, mut rig) = (leader(1), follower_of(replica()));
    fill(&mut lead);
    trim(&mut lead, 100);
    follow(&mut rig, &mut lead, 1 << 20);
    let mut rig = started_at(rig.shut_down(), resume(5, 1, None));
    assert_eq!(rig.log.next_lsn(), Lsn(5));
    follow(&mut rig, &mut lead, 1 << 20);
    assert_survivors(&mut rig.committed());
}

#[test]
fn truncated_entries_stay_void_when_the_segment_that_voided_them_is_rewritten() {
    let mut rig = leader(1);
    rig.commit_each(Q, 0..11, 3_900);
    let mut rig = started_at(rig.shut_down(), resume(11, 2, None));
    rig.call(|log, io| log.begin_epoch(io, Epoch(2))).unwrap();
    rig.commit(Q, &body(99, 50));
    rig.commit_each(P, 0..30, 3_000);
    trim(&mut rig, 30);
    let (before, end) = (rig.read_all(Q, 0), rig.log.next_lsn().0);
    // The first segment's footer also reflects the truncation.
    let mut disk = rig.shut_down();
    let first = disk.segments()[0].to_owned();
    disk.flip(&first, (64 << 10) - 1);
    let mut rig = started_at(disk, resume(end, 2, None)).committed();
    assert_eq!(rig.log.next_lsn().0, end);
    assert!(rig.read_all(Q, 0) == before);
}

#[test]
fn corrupt_gap_is_repaired_from_a_replica_that_has_not_cleaned() {
    let (mut rig, mut other) = (leader(1), follower_of(replica()));
    fill(&mut rig);
    follow(&mut other, &mut rig, 1 << 20);
    trim(&mut rig, 100);
    let gap = rig.entry(Lsn(14)).unwrap();
    assert_eq!(Entries::new(&gap).next().unwrap().unwrap().0.kind, EntryKind::Gap);
    let (name, at) = rig.disk.locate(&gap);
    rig.disk.flip(&name, at + 21);
    assert!(matches!(rig.read(Q, 2, 100), Err(Read::Corrupt { .. })));
    for _ in 0..100 {
        settle(&mut rig, 1);
        if let Some((lsn, _)) = rig.log.missing_entry()
            && !rig.lend(&other.entry(lsn).unwrap(), |log, io, entry| log.fill_missing(io, entry))
        {
            rig.call(|log, io| log.give_up_missing(io));
        }
    }
    assert!(!rig.log.is_damaged());
    assert_survivors(&mut rig);
    rig.stop();
}

#[test]
fn log_start_follows_the_age_of_records_within_five_seconds() {
    for len in [10, 7_000] {
        let mut rig = Rig::fresh();
        rig.log.open_partition(P, Retention { age_ms: Some(20_000), bytes: None });
        for second in 0..70u64 {
            if second < 40 {
                rig.commit(P, &body(1, len));
            }
            rig.pass(1_000);
            let start = rig.log.partition(P).unwrap().log_start.0;
            let expired = |age: u64| (second + 1).saturating_sub(age).min(40);
            assert!((expired(24)..=expired(20)).contains(&start), "{start} at {second} s");
        }
    }
}
