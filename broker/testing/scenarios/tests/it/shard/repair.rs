//! Bit rot on several replicas. An entry that one replica can read is repaired everywhere. If no replica can read an
//! entry, only that entry's offsets are lost.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::Event;
use corelog_sim::cluster::Cluster;

use super::data::{fetch_of, records};
use super::rebuilding::{begun_with, fill, leader, name, text};
use super::world::{batch, produce};

/// Result of a read at an offset: the value, or the range of offsets reported as corrupt.
type Found = Result<String, (u64, u64)>;

/// Reads a partition from its leader, and follows leader changes.
fn read(cluster: &mut Cluster, partition: PartitionId, end: u64) -> Vec<(u64, Found)> {
    let mut found = Vec::new();
    let mut next = 0;
    for _ in 0..2_000 {
        if next >= end {
            return found;
        }
        let at = leader(cluster, partition);
        let frame = cluster.call(at, &fetch_of(&[(partition, next)], 0, 0), Nanos::from_millis(50));
        assert_eq!(frame.kind, FrameKind::FetchReply);
        let (fetched, records) = records(&frame).remove(0);
        match (fetched.error, fetched.corrupt) {
            (None, _) => {
                next = records.last().map_or(next, |(last, _)| last + 1);
                found.extend(records.into_iter().map(|(offset, text)| (offset, Ok(text))));
            }
            (Some(ErrorCode::RangeCorrupt), Some(range)) => {
                assert_eq!(range.start.0, next);
                found.push((next, Err((range.start.0, range.end.0))));
                next = range.end.0;
            }
            (Some(ErrorCode::NotLeader), _) => {}
            (error, _) => panic!("{error:?} at {next}"),
        }
    }
    panic!("offset {next} is not reported");
}

/// Checks that every value is there, except the lost ones, whose offsets are reported as corrupt.
fn check(cluster: &mut Cluster, partition: PartitionId, end: u64, lost: &[u64]) {
    let expected: Vec<(u64, Found)> = (0..end)
        .map(|value| match lost.contains(&value) {
            true => (value, Err((value, value + 1))),
            false => (value, Ok(text(value))),
        })
        .collect();
    let found = read(cluster, partition, end);
    let short = |found: &[(u64, Found)]| -> Vec<(u64, bool)> {
        found.iter().map(|(offset, found)| (*offset, found.is_ok())).collect()
    };
    assert_eq!(short(&found), short(&expected));
    assert!(found == expected);
}

fn corrupt(cluster: &mut Cluster, at: usize, value: u64) {
    assert!(cluster.world(at).corrupt(name(value).as_bytes()) > 0, "broker {at} has {value}");
}

fn destroy_header(cluster: &mut Cluster, at: usize, value: u64) {
    let needle = name(value);
    for file in cluster.world(at).files.values_mut() {
        let Some(value) = file.windows(needle.len()).position(|it| it == needle.as_bytes()) else {
            continue;
        };
        let header = (0..value).rev().find(|at| EntryHeader::decode(&file[*at..]).is_ok());
        file[header.unwrap()..][..40].fill(0);
    }
}

/// Produces a record, and returns its offset. Returns `None` if no broker leads the partition.
fn next_offset(cluster: &mut Cluster, partition: PartitionId) -> Option<u64> {
    (0..3).find_map(|at| {
        let client = cluster.world(at).client(0);
        cluster
            .world(at)
            .send(client, &produce(partition, Durability::QuorumDurable, 1, &batch("next", 1)));
        cluster.pass(Nanos::from_secs(1));
        Some(cluster.world(at).take(client).pop()?.offset().ok()?.0)
    })
}

/// For each broker that reports lost entries, whether its log ends at them.
fn reported_losses(cluster: &mut Cluster) -> Vec<bool> {
    let is_blocked = |fault| match fault {
        Fault::EntriesLost { is_blocked, .. } => Some(is_blocked),
        _ => None,
    };
    (0..3).flat_map(|at| cluster.world(at).faults()).filter_map(is_blocked).collect()
}

/// Kills all brokers and restarts them from their disks.
fn restart_all(cluster: &mut Cluster) {
    (0..3).for_each(|at| cluster.kill(at));
    (0..3).for_each(|at| cluster.restart(at));
    cluster.pass(Nanos::from_secs(8));
}

/// A partition with `values` values on all replicas. `scrub` is the scrub rate in bytes per second.
fn filled(values: u64, scrub: u64) -> (Cluster, PartitionId) {
    let (mut cluster, partitions) = begun_with(None, scrub);
    fill(&mut cluster, partitions[0], 0..values);
    cluster.pass(Nanos::from_secs(1));
    (cluster, partitions[0])
}

#[test]
fn entry_corrupt_on_all_replicas_loses_only_its_own_offsets() {
    let (mut cluster, partition) = filled(60, 1 << 20);
    for at in 0..3 {
        corrupt(&mut cluster, at, 5);
    }
    cluster.pass(Nanos::from_secs(130));
    check(&mut cluster, partition, 60, &[5]);
    fill(&mut cluster, partition, 60..65);
    restart_all(&mut cluster);
    check(&mut cluster, partition, 65, &[5]);
}

#[test]
fn entry_corrupt_on_all_replicas_loses_only_its_own_offsets_after_a_full_restart() {
    let (mut cluster, partition) = filled(62, 0);
    for at in 0..3 {
        cluster.kill(at);
        // In segments that recovery reads.
        for value in [58, 60] {
            corrupt(&mut cluster, at, value);
        }
    }
    (0..3).for_each(|at| cluster.restart(at));
    cluster.pass(Nanos::from_secs(8));
    check(&mut cluster, partition, 62, &[58, 60]);
    fill(&mut cluster, partition, 62..65);
    restart_all(&mut cluster);
    check(&mut cluster, partition, 65, &[58, 60]);
}

#[test]
fn header_destroyed_on_all_running_replicas_costs_no_later_record() {
    // In a sealed segment, and in the active one.
    for value in [5, 60] {
        let (mut cluster, partition) = filled(63, 0);
        cluster.pass(Nanos::from_secs(10));
        (0..3).for_each(|at| destroy_header(&mut cluster, at, value));
        let at = leader(&mut cluster, partition);
        cluster.call(at, &fetch_of(&[(partition, value)], 0, 0), Nanos::from_secs(20));
        assert_eq!(reported_losses(&mut cluster), [false; 3], "{value}");

        cluster.kill(at);
        cluster.pass(Nanos::from_secs(4));
        cluster.restart(at);
        cluster.pass(Nanos::from_secs(4));
        fill(&mut cluster, partition, 63..65);
        restart_all(&mut cluster);
        let found = read(&mut cluster, partition, 65);
        assert_eq!(found.iter().filter(|(_, found)| found.is_ok()).count(), 64, "{value}");
    }
}

#[test]
fn header_destroyed_on_all_stopped_replicas_costs_no_later_record() {
    let (mut cluster, partition) = filled(6, 0);
    (0..3).for_each(|at| cluster.world(at).tell(0, Event::Stop));
    cluster.pass(Nanos::from_secs(20));
    (0..3).for_each(|at| destroy_header(&mut cluster, at, 2));

    restart_all(&mut cluster);
    check(&mut cluster, partition, 6, &[2]);
    assert_eq!(next_offset(&mut cluster, partition), Some(6));
}

#[test]
fn header_destroyed_on_all_killed_replicas_waits_for_the_operator_and_no_offset_is_reused() {
    let accepts_loss = Rc::new(Cell::new(false));
    let accepts = Rc::clone(&accepts_loss);
    let mut cluster =
        Cluster::with(&[1; 3], move |config| config.accepts_lost_files = accepts.get());
    cluster.pass(Nanos::from_secs(3));
    let partition = cluster.create_topic("t", 1, None, Nanos::from_secs(2)).places[0].partition;
    fill(&mut cluster, partition, 0..6);
    cluster.pass(Nanos::from_secs(10));
    for at in 0..3 {
        cluster.kill(at);
        destroy_header(&mut cluster, at, 2);
    }

    restart_all(&mut cluster);
    assert_eq!(next_offset(&mut cluster, partition), None);
    assert_eq!(reported_losses(&mut cluster), [true; 3]);

    // The first leader truncates the logs, and fails before its offset jumps reach a follower.
    cluster
        .withhold(|said| EntryHeader::decode(&said.payload).is_ok_and(|header| header.offsets > 1));
    accepts_loss.set(true);
    restart_all(&mut cluster);
    assert!(!cluster.stop_withholding().is_empty());

    accepts_loss.set(false);
    restart_all(&mut cluster);
    let next = next_offset(&mut cluster, partition).expect("the lane has a leader");
    assert!(next > 1_000_000_000, "{next}");
    assert_eq!(reported_losses(&mut cluster), [false; 0]);

    restart_all(&mut cluster);
    assert_eq!(next_offset(&mut cluster, partition), Some(next + 1));
    let at = leader(&mut cluster, partition);
    let fetched = cluster.call(at, &fetch_of(&[(partition, 6)], 0, 0), Nanos::from_secs(1));
    assert!(fetched.payload.windows(4).any(|bytes| bytes == b"next"), "a former position is valid");
}

#[test]
fn different_corrupt_entries_on_each_replica_are_all_repaired() {
    for restarts in [false, true] {
        let (mut cluster, partition) = filled(62, 1 << 20);
        for at in 0..3 {
            if restarts {
                cluster.kill(at);
            }
            for step in 0..3 {
                corrupt(&mut cluster, at, 50 + 3 * step + at as u64);
            }
        }
        if restarts {
            (0..3).for_each(|at| cluster.restart(at));
        }
        cluster.pass(Nanos::from_secs(130));
        check(&mut cluster, partition, 62, &[]);
        // Each broker has a complete replica, so the partition stays readable whichever broker is down.
        for at in 0..3 {
            let others: Vec<usize> = (0..3).filter(|other| *other != at).collect();
            cluster.kill(others[0]);
            cluster.pass(Nanos::from_secs(4));
            check(&mut cluster, partition, 62, &[]);
            cluster.restart(others[0]);
            cluster.pass(Nanos::from_secs(8));
        }
    }
}

/// On two replicas, a destroyed header hides the second entry of a write group. The third replica has only the first
/// one.
#[test]
fn entry_behind_a_destroyed_header_is_not_given_up_before_that_header_is_repaired() {
    let (mut cluster, partition) = filled(2, 0);
    let at = leader(&mut cluster, partition);
    let client = cluster.world(at).client(0);
    let frames = [2, 3]
        .map(|value| produce(partition, Durability::QuorumDurable, value, &batch(&text(value), 1)));
    cluster.world(at).send(client, &frames.concat());
    cluster.pass(Nanos::from_secs(1));
    fill(&mut cluster, partition, 4..60);
    cluster.pass(Nanos::from_secs(1));

    corrupt(&mut cluster, at, 3);
    for other in (0..3).filter(|other| *other != at) {
        destroy_header(&mut cluster, other, 2);
    }

    // The leader's reader hits the damage first. The other replicas discover their own damage through its requests, but
    // their repair of the first entry is delayed.
    let first = name(2);
    cluster
        .withhold(move |said| said.payload.windows(first.len()).any(|it| it == first.as_bytes()));
    cluster.call(at, &fetch_of(&[(partition, 3)], 0, 0), Nanos::from_secs(5));
    cluster.stop_withholding();
    cluster.pass(Nanos::from_secs(10));
    check(&mut cluster, partition, 60, &[]);
}

#[test]
fn entry_corrupt_on_two_replicas_is_repaired_when_the_third_returns() {
    let (mut cluster, partition) = filled(60, 1 << 20);
    let at = leader(&mut cluster, partition);
    let others: Vec<usize> = (0..3).filter(|other| *other != at).collect();
    cluster.kill(others[0]);
    cluster.pass(Nanos::from_secs(3));
    for at in [at, others[1]] {
        corrupt(&mut cluster, at, 5);
    }
    cluster.pass(Nanos::from_secs(130));
    check(&mut cluster, partition, 60, &[5]);
    cluster.restart(others[0]);
    cluster.pass(Nanos::from_secs(8));
    check(&mut cluster, partition, 60, &[]);
}

/// Only the leader had the entry, and it was never acknowledged at a quorum level.
#[test]
fn uncommitted_corrupt_entry_is_dropped_and_not_marked_as_lost() {
    let (mut cluster, partition) = filled(62, 0);
    let at = leader(&mut cluster, partition);
    (0..3).filter(|other| *other != at).for_each(|other| cluster.kill(other));
    let client = cluster.world(at).client(0);
    let frame = produce(partition, Durability::LeaderDurable, 62, &batch(&text(62), 1));
    cluster.world(at).send(client, &frame);
    cluster.pass(Nanos::from_millis(200));
    cluster.kill(at);
    corrupt(&mut cluster, at, 62);
    (0..3).for_each(|at| cluster.restart(at));
    cluster.pass(Nanos::from_secs(8));
    fill(&mut cluster, partition, 62..64);
    check(&mut cluster, partition, 64, &[]);
}

/// The entry is from the current epoch, so the follower repairs it in place. It copies none of the later entries again.
#[test]
fn restarted_follower_repairs_a_corrupt_entry_without_truncating_its_log() {
    let (mut cluster, partition) = filled(62, 0);
    let at = leader(&mut cluster, partition);
    let follower = (at + 1) % 3;
    cluster.kill(follower);
    corrupt(&mut cluster, follower, 60);
    cluster.restart(follower);
    cluster.pass(Nanos::from_secs(4));
    let counters = ["repairs", "lane_truncations"].map(|it| cluster.counter(follower, 0, it));
    assert_eq!(counters, [1, 0]);
    check(&mut cluster, partition, 62, &[]);
}
