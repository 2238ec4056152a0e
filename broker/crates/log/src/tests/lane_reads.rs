//! Tests reading all of a lane's entries for a follower.

use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Epoch, Lsn, Offset};

use super::replica::{
    dormant, follow, follower_of, leader, leader_of, position, replica, resume, started_at,
};
use super::rig::{P, Q, Rig, body};
use crate::{LaneRead, LogConfig, Retention};

/// A small tail cache and large segments, so that most reads go to the disk.
fn cold() -> LogConfig {
    LogConfig {
        tail_cache_bytes: 64 << 10,
        segment_bytes: 4 << 20,
        segment_bytes_first: 4 << 20,
        body_bytes_max: 3 << 20,
        ..replica()
    }
}

#[test]
fn follower_far_behind_is_served_from_disk_without_repeated_reads() {
    let mut leader = leader_of(cold(), 1);
    for tag in 0..1_500 {
        let partition = if tag % 3 == 0 { P } else { Q };
        leader.commit(partition, &body(tag, 3_000));
    }
    // Includes entries that are larger than a single read.
    leader.commit(P, &body(1_500, 2 << 20));
    leader.commit(P, &body(1_501, 2 << 20));
    leader.commit(P, &body(1_502, 10));
    let stored = leader.log.counters().bytes_data;
    for footers in [true, false] {
        let mut follower = follower_of(cold());
        let before = leader.log.counters().reads_cold_bytes;
        follow(&mut follower, &mut leader, 256 << 10);
        assert_eq!(follower.log.readable_end(), leader.log.readable_end());
        assert_eq!(leader.all_copies(Lsn(0)), follower.all_copies(Lsn(0)));
        let read = leader.log.counters().reads_cold_bytes - before;
        assert!(read < 8 * stored, "{read} bytes read for {stored}, footers {footers}");
        follower.stop();
        // A dormant log also serves followers.
        let disk = leader.disk.after_power_cut(|_, _| true);
        leader.stop();
        leader = Rig::started(cold(), disk);
    }
    leader.stop();
}

#[test]
fn write_group_is_sent_to_followers_before_it_is_durable() {
    let mut leader = leader(1);
    assert_eq!(leader.copies(Lsn(1), 1_000), Err(LaneRead::AtEnd));
    leader.append(P, &body(1, 100)).unwrap();
    leader.append(P, &body(2, 100)).unwrap();
    assert_eq!(leader.copies(Lsn(1), 1_000), Err(LaneRead::AtEnd), "no write group has it");
    leader.call(|log, io| log.on_turn(io, None));
    let (end, both) = leader.copies(Lsn(1), 1_000).unwrap();
    assert_eq!((end, leader.log.durable_end()), (Lsn(3), Lsn(1)));
    let (end, first) = leader.copies(Lsn(1), 1).unwrap();
    assert_eq!((end, &first[..]), (Lsn(2), &both[..first.len()]));
    let (end, second) = leader.copies(Lsn(2), 1).unwrap();
    assert_eq!((end, &second[..]), (Lsn(3), &both[first.len()..]));
    leader.run();
    assert_eq!(leader.copies(Lsn(3), 1_000), Err(LaneRead::AtEnd), "a padding is nothing");
    leader.stop();
}

#[test]
fn expired_entries_are_dropped_on_leader_and_follower() {
    let config = LogConfig { tail_cache_bytes: 1, ..replica() };
    let mut leader = leader_of(config.clone(), 1);
    leader.log.open_partition(P, Retention { age_ms: None, bytes: Some(60_000) });
    leader.commit_each(P, 0..100, 3_000);
    let mut follower = follower_of(config);
    follow(&mut follower, &mut leader, 50_000);
    leader.pass(2_000);
    assert_eq!(leader.log.partition(P).unwrap().log_start, Offset(0), "nothing is committed");
    for _ in 0..20 {
        let end = leader.log.next_lsn();
        leader.log.set_committed(end);
        leader.pass(2_000);
        follow(&mut follower, &mut leader, 50_000);
        follower.log.set_committed(end);
        follower.pass(2_000);
    }
    let start = leader.log.partition(P).unwrap().log_start;
    assert!(start > Offset(50));
    assert_eq!(follower.log.partition(P).unwrap().log_start, start);
    for rig in [&mut leader, &mut follower] {
        let Err(LaneRead::Gone { first }) = rig.copies(Lsn(0), 1_000) else { panic!("it is gone") };
        assert!(first > Lsn(20));
        assert_eq!(rig.log.epoch_list(), [(Epoch(1), Lsn(0))]);
        let (found, answer) = rig.all_copies(first);
        assert_eq!(answer, LaneRead::AtEnd);
        let last = EntryHeader::decode(&found.last().unwrap().1).unwrap();
        assert_eq!(last.next_lsn(), rig.log.next_lsn());
    }
    let has = follower.log.readable_end();
    let mut follower = dormant(follower.shut_down());
    assert_eq!(follower.ends(), (has, has));
    assert_eq!(follower.log.partition(P).unwrap().log_start, start);
    follower.stop();
    leader.stop();
}

#[test]
fn corrupt_entry_in_a_segment_with_footer_is_reported_when_read() {
    let mut leader = leader_of(LogConfig { tail_cache_bytes: 1, ..replica() }, 1);
    leader.commit_each(P, 0..60, 3_000);
    assert!(leader.log.counters().footers_written > 1);
    let mut disk = leader.shut_down();
    let name = disk.segments()[0].to_owned();
    let place = disk.find(&name, &body(5, 3_000));
    disk.flip(&name, place + 500);
    let mut rig = dormant(disk);
    let whole = rig.log.readable_end();
    assert_eq!(rig.log.acked_bound(), whole);
    let (found, answer) = rig.all_copies(Lsn(0));
    assert_eq!(
        (found.len(), answer),
        (6, LaneRead::Unreadable { lsn: Lsn(6), is_device_error: false })
    );
    assert_eq!(rig.ends(), (position(1, 6), whole));
    // All entries after the corrupt one are readable.
    assert_eq!(rig.all_copies(Lsn(7)).1, LaneRead::AtEnd);
    let mut rig = started_at(rig.shut_down(), resume(6, 1, Some(whole)));
    assert_eq!(rig.ends(), (position(1, 6), whole));
    rig.stop();
}
