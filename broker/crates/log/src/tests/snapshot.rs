//! A follower is rebuilt from a snapshot when its leader has already dropped the entries that it needs.

use corelog_base::account::Account;
use corelog_protocol::ids::{Epoch, LaneId, Lsn};
use corelog_testkit::batch_of;

use super::replica::{
    dormant, follow, follower_of, leader_of, position, replica, report, resume, started_at,
};
use super::rig::{Disk, P, Rig};
use crate::{DedupResult, LaneRead, LaneSnapshot, LogConfig, LogEvent, ProducerInfo, Retention};

const KEPT: Retention = Retention { age_ms: None, bytes: Some(60_000) };

fn batch_with_producer() -> (ProducerInfo, Vec<u8>) {
    let batch = batch_of((9, 0, 0), "first", 1);
    (ProducerInfo::read(P, &batch).expect("it names its producer"), batch)
}

/// A leader whose log begins above the end of this follower's log.
fn far_apart() -> (Rig, Rig) {
    let config = LogConfig { tail_cache_bytes: 1, ..replica() };
    let mut leader = leader_of(config, 1);
    leader.log.open_partition(P, KEPT);
    let (info, batch) = batch_with_producer();
    leader.append_of(info, &batch).unwrap();
    leader.run();
    leader.commit_each(P, 0..10, 3_000);
    let mut follower = follower_of(replica());
    follow(&mut follower, &mut leader, 50_000);
    leader.commit_each(P, 10..100, 3_000);
    for _ in 0..20 {
        let end = leader.log.next_lsn();
        leader.log.set_committed(end);
        leader.pass(2_000);
    }
    let gone = leader.copies(follower.log.next_lsn(), 1_000);
    assert!(matches!(gone, Err(LaneRead::Gone { .. })), "{gone:?}");
    (leader, follower)
}

fn base_entry(leader: &mut Rig) -> Vec<u8> {
    let answer = leader.call(|log, io| log.read_snapshot(io));
    let LaneRead::Waiting(id) = answer else { panic!("{answer:?}") };
    let (from, answer, pieces) = leader.lane_read_done(id);
    assert!(matches!(answer, LaneRead::Ready { end, .. } if end == from), "{answer:?}");
    leader.memory.take_pieces(pieces)
}

fn base(leader: &mut Rig) -> LaneSnapshot {
    let entry = base_entry(leader);
    let base = LaneSnapshot::read(LaneId(3), &entry).expect("a checkpoint");
    assert!(base.first() > Lsn(20) && base.epoch() == Epoch(1));
    base
}

fn started_anew(disk: Disk, base: &LaneSnapshot) -> Rig {
    let mut rig = Rig::made(replica(), disk);
    let resume = resume(base.first().0, 1, None);
    rig.call(|log, io| log.start_from_snapshot(io, resume, base.clone()));
    rig.run();
    assert!(report(&rig).resumed);
    rig
}

#[test]
fn follower_rebuilt_from_a_snapshot_equals_its_leader() {
    let (mut leader, mut follower) = far_apart();
    let base = base(&mut leader);
    let mut rig = started_anew(follower.shut_down(), &base);
    let first = position(1, base.first().0);
    assert_eq!(rig.ends(), (first, first));
    rig.pass_times(20, 2_000);
    assert_eq!(rig.log.segment_count(), 1, "what was there is gone");
    follow(&mut rig, &mut leader, 50_000);
    let end = leader.log.next_lsn();
    let (info, _) = batch_with_producer();
    for _ in 0..3 {
        rig.log.set_committed(end);
        assert_eq!(rig.ends(), (leader.log.readable_end(), leader.log.readable_end()));
        assert_eq!(rig.log.epoch_list(), leader.log.epoch_list());
        assert_eq!(rig.log.partition(P), leader.log.partition(P));
        assert!(matches!(
            rig.log.producers().deduplicate(&info, true, &Account::Unknown),
            DedupResult::Duplicate(_)
        ));
        assert_eq!(
            rig.log.producers().deduplicate(&info, true, &Account::Unknown),
            leader.log.producers().deduplicate(&info, true, &Account::Unknown)
        );
        let start = leader.log.partition(P).unwrap().log_start.0;
        assert!(start > 20);
        assert_eq!(rig.read_all(P, start), leader.read_all(P, start));
        rig = dormant(rig.shut_down());
    }
    rig.stop();
    leader.stop();
}

#[test]
fn crash_during_a_rebuild_leaves_the_old_log_an_empty_one_or_the_new_one() {
    let (mut leader, mut follower) = far_apart();
    let base = base(&mut leader);
    let old = follower.log.readable_end();
    follower.stop();
    let (empty, new) = (position(0, 0), position(1, base.first().0));
    let mut seen = [0; 3];
    for crash_at in 0..80 {
        for keep in [false, true] {
            let mut rig = Rig::made(replica(), follower.disk.after_power_cut(|_, _| false));
            let goes_on = resume(base.first().0, 1, None);
            rig.call(|log, io| log.start_from_snapshot(io, goes_on, base.clone()));
            for _ in 0..crash_at {
                if rig.requests.is_empty() {
                    rig.pass(2_000);
                } else {
                    rig.complete(|_| true);
                }
            }
            let is_reported =
                rig.events.iter().any(|event| matches!(event, LogEvent::Recovered(_)));
            let mut rig = dormant(rig.disk.after_power_cut(|_, _| keep));
            let found = (rig.log.readable_end(), rig.log.unreadable_end());
            let at = match found {
                (has, None) if has == old && !is_reported => 0,
                (has, Some(end)) if has == empty && end == base.first() && !is_reported => 1,
                (has, None) if has == new => 2,
                other => panic!("{crash_at}: {other:?}"),
            };
            seen[at] += 1;
            let mut disk = rig.shut_down();
            if at == 1 {
                // The log restarts replication from the beginning, but keeps reporting which entries it may have
                // acknowledged.
                let bound = position(1, base.first().0);
                for _ in 0..2 {
                    let mut rig = started_at(disk, resume(0, 1, Some(bound)));
                    assert!(report(&rig).resumed);
                    assert_eq!(rig.ends(), (empty, bound));
                    disk = rig.shut_down();
                }
            }
            let mut rig = started_anew(disk, &base);
            assert_eq!(rig.ends(), (new, new));
            rig.stop();
        }
    }
    assert!(seen.iter().all(|count| *count > 3), "{seen:?}");
    leader.stop();
}

#[test]
fn log_truncated_to_nothing_ignores_its_old_segments_until_they_are_removed() {
    let old = far_apart().0.shut_down();
    let mut follower = started_at(old.clone(), resume(0, 2, None));
    assert_eq!(report(&follower).segments_scanned, 0);
    let mut leader = leader_of(replica(), 2);
    leader.commit_each(P, 0..120, 10);
    follow(&mut follower, &mut leader, 50_000);
    let mut disk = follower.disk.after_power_cut(|_, _| false);
    disk.files.extend(old.files.into_iter().filter(|(name, _)| name.ends_with(".seg")));
    assert_eq!(dormant(disk).ends(), (position(2, 121), position(2, 121)));
}

#[test]
fn snapshot_from_a_damaged_or_foreign_checkpoint_is_rejected() {
    let (mut leader, mut follower) = far_apart();
    let entry = base_entry(&mut leader);
    assert_eq!(LaneSnapshot::read(LaneId(4), &entry), None);
    for bit in (0..entry.len() * 8).step_by(7) {
        let mut damaged = entry.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        let read = LaneSnapshot::read(LaneId(3), &damaged);
        // The padding after the body is not covered by a checksum.
        assert!(read.is_none() || bit / 8 >= entry.len() - 8, "bit {bit}");
        if bit / 8 < entry.len() - 8 {
            assert_eq!(LaneSnapshot::read(LaneId(3), &entry[..bit / 8]), None);
        }
    }
    follower.stop();
    leader.stop();
}
