//! Tests a replica's log: how it starts, resumes and replicates entries, and what it reports about its end.

use corelog_base::lane_log::Resume;
use corelog_protocol::ids::{Epoch, Lsn, Offset, Position};

use super::rig::{Disk, P, Rig, body, config};
use crate::format::write_group_header::WriteGroupHeader;
use crate::{AppendError, CopyError, LogConfig, LogEvent, RecoveryReport, Retention};

pub fn replica() -> LogConfig {
    LogConfig { replicated: true, ..config() }
}

pub fn position(epoch: u64, end: u64) -> Position {
    Position { epoch: Epoch(epoch), end: Lsn(end) }
}

pub fn resume(at: u64, accepted: u64, unreplaced: Option<Position>) -> Resume {
    Resume { at: Lsn(at), accepted: Epoch(accepted), unreplaced }
}

pub fn report(rig: &Rig) -> RecoveryReport {
    let report = |event: &LogEvent| match event {
        LogEvent::Recovered(report) => Some(report.clone()),
        _ => None,
    };
    rig.events.iter().find_map(report).expect("recovered")
}

/// A log that is recovered and dormant.
pub fn dormant(disk: Disk) -> Rig {
    let rig = Rig::started(replica(), disk);
    assert!(!report(&rig).resumed);
    rig
}

pub fn resumed(rig: &mut Rig, resume: Resume) {
    rig.call(|log, io| log.resume(io, resume));
    rig.run();
    assert!(rig.events.iter().any(|event| matches!(event, LogEvent::Resumed)));
}

pub fn started_at(disk: Disk, resume: Resume) -> Rig {
    let mut rig = Rig::made(replica(), disk);
    rig.call(|log, io| log.start_at(io, resume));
    rig.run();
    rig
}

/// A follower in epoch 1, whose log is empty.
pub fn follower_of(config: LogConfig) -> Rig {
    let mut rig = Rig::started(config, Disk::new());
    assert!(!report(&rig).resumed);
    resumed(&mut rig, resume(0, 1, None));
    rig
}

/// A leader of this epoch, whose log was empty.
pub fn leader(epoch: u64) -> Rig {
    leader_of(replica(), epoch)
}

pub fn leader_of(config: LogConfig, epoch: u64) -> Rig {
    let mut rig = Rig::started(config, Disk::new());
    resumed(&mut rig, resume(0, epoch, None));
    rig.call(|log, io| log.begin_epoch(io, Epoch(epoch))).unwrap();
    rig.run();
    rig
}

/// First LSN and entries of each write group on disk.
fn commits(disk: &Disk) -> Vec<(Lsn, Vec<u8>)> {
    let mut found = Vec::new();
    for name in disk.segments() {
        let bytes = &disk.files[name].live;
        for header in super::crash::commits(disk, name) {
            let commit = &bytes[header.position as usize..][..header.length as usize];
            found.push((header.first_lsn, commit[64..].to_vec()));
        }
    }
    found
}

/// Copies all entries that the follower is missing.
pub fn follow(rig: &mut Rig, leader: &mut Rig, max: u32) {
    while let Ok((_, bytes)) = leader.copies(rig.log.next_lsn(), max) {
        let mut rest = &bytes[..];
        while !rest.is_empty() {
            match rig.copy(rest) {
                Ok(used) => rest = &rest[used as usize..],
                // The log sends a notification when it has capacity again.
                Err(CopyError::Refused(AppendError::Busy)) => assert!(!rig.requests.is_empty()),
                Err(error) => panic!("{error:?}"),
            }
            rig.run();
        }
    }
}

#[test]
fn dormant_log_writes_nothing_until_it_is_resumed() {
    let mut rig = dormant(Disk::new());
    rig.pass(10_000);
    assert_eq!(rig.disk.segments(), [""; 0]);
    assert_eq!(rig.ends(), Default::default());
    assert_eq!(rig.append(P, &body(1, 10)), Err(AppendError::Recovering));
    assert!(matches!(rig.copy(&[0; 64]), Err(CopyError::Refused(AppendError::Recovering))));
    resumed(&mut rig, resume(0, 3, None));
    assert_eq!(rig.log.accepted(), Epoch(3));
    assert_eq!(rig.append(P, &body(1, 10)), Err(AppendError::Recovering));
    let began = rig.call(|log, io| log.begin_epoch(io, Epoch(3))).unwrap();
    assert_eq!((began.lsn, began.epoch), (Lsn(0), Epoch(3)));
    assert_eq!(rig.commit(P, &body(1, 10)), Offset(0));
    assert_eq!(rig.log.epoch_list(), [(Epoch(3), Lsn(0))]);
    assert_eq!(rig.log.readable_end(), position(3, 2));
    assert!(matches!(rig.copy(&[0; 64]), Err(CopyError::Leading)));
    // The accepted epoch survives the restart, but the log is no longer a leader's.
    let mut rig = dormant(rig.shut_down());
    assert_eq!((report(&rig).accepted, rig.log.accepted()), (Epoch(3), Epoch(3)));
    assert_eq!(rig.ends(), (position(3, 2), position(3, 2)));
    assert_eq!(rig.log.epoch_of(Lsn(1)), Some(Epoch(3)));
    assert_eq!(rig.log.epoch_of(Lsn(2)), None);
    rig.stop();
}

#[test]
fn followers_log_holds_its_leaders_entries_byte_for_byte() {
    let mut leader = leader(1);
    leader.commit_each(P, 0..60, 3_000);
    assert!(leader.log.counters().rolls > 2);
    let mut follower = follower_of(replica());
    follow(&mut follower, &mut leader, 20_000);
    assert_eq!(follower.log.readable_end(), leader.log.readable_end());
    assert_eq!(follower.log.epoch_list(), leader.log.epoch_list());
    assert_eq!(follower.log.partition(P).unwrap().high_watermark, Offset(0));
    for rig in [&mut leader, &mut follower] {
        rig.log.set_committed(Lsn(11));
        assert_eq!(rig.log.partition(P).unwrap().high_watermark, Offset(10));
        assert_eq!(rig.read_all(P, 0).0.len(), 10);
        rig.log.set_committed(Lsn(1 << 40));
        let (found, lost) = rig.read_all(P, 0);
        assert_eq!((found.len(), lost), (60, vec![]));
        assert!(found.iter().all(|(offset, bytes)| *bytes == body(*offset as u32, 3_000)));
        assert_eq!(rig.log.commit_index(), rig.log.durable_end());
    }
    let mut follower = dormant(follower.shut_down());
    assert_eq!(follower.log.readable_end(), leader.log.readable_end());
    assert_eq!(follower.log.partition(P).unwrap().high_watermark, Offset(0));
    follower.log.set_committed(Lsn(60));
    assert_eq!(follower.log.partition(P).unwrap().high_watermark, Offset(0));
    follower.log.set_committed(Lsn(61));
    assert_eq!(follower.read_all(P, 0).0.len(), 60);
    follower.stop();
    leader.stop();
}

#[test]
fn copied_entries_out_of_sequence_are_rejected() {
    let mut leader = leader(2);
    leader.commit(P, &body(1, 500));
    leader.commit(P, &body(2, 500));
    let all = commits(&leader.disk);
    let entries: Vec<&[u8]> = all.iter().map(|(_, bytes)| &bytes[..]).collect();
    let (local, start, first, second) = (entries[0], entries[1], entries[2], entries[3]);
    let mut rig = follower_of(replica());
    let refused = rig.copy(start);
    assert!(matches!(refused, Err(CopyError::Epoch { found: Epoch(2), .. })), "{refused:?}");
    let mut rig = started_at(rig.shut_down(), resume(0, 2, None));
    assert!(report(&rig).resumed);
    assert_eq!(rig.copy(local), Ok(local.len() as u32));
    assert_eq!(rig.log.next_lsn(), Lsn(0), "local entries are skipped");
    let refused = rig.copy(first);
    assert!(matches!(refused, Err(CopyError::Lsn { expected: Lsn(0), found: Lsn(1) })));
    assert!(matches!(rig.copy(&start[..40]), Err(CopyError::Entry(_))));
    let mut damaged = [start, first].concat();
    damaged[start.len() + 100] ^= 1;
    assert_eq!(rig.copy(&damaged), Ok(start.len() as u32), "the whole one in front");
    assert!(matches!(rig.copy(&damaged[start.len()..]), Err(CopyError::Entry(_))));
    let cut = [first, &second[..200]].concat();
    assert_eq!(rig.copy(&cut), Ok(first.len() as u32));
    rig.run();
    assert_eq!(rig.log.readable_end(), position(2, 2));
    rig.stop();
    leader.stop();
}

#[test]
fn truncation_removes_void_entries_and_their_epochs() {
    let mut first = leader(1);
    first.commit_each(P, 0..9, 500);
    let mut rig = started_at(first.shut_down(), resume(4, 3, None));
    assert!(report(&rig).resumed);
    assert_eq!(rig.ends(), (position(1, 4), position(1, 4)));
    rig.call(|log, io| log.begin_epoch(io, Epoch(3))).unwrap();
    assert_eq!(rig.commit(P, &body(50, 500)), Offset(3));
    for _ in 0..3 {
        assert_eq!(rig.log.epoch_list(), [(Epoch(1), Lsn(0)), (Epoch(3), Lsn(4))]);
        assert_eq!(rig.ends(), (position(3, 6), position(3, 6)));
        rig.log.set_committed(Lsn(6));
        let (found, lost) = rig.read_all(P, 0);
        let tags = [0, 1, 2, 50];
        let expected: Vec<_> = (0..).zip(tags).map(|(at, tag)| (at, body(tag, 500))).collect();
        assert_eq!((found, lost), (expected, vec![]));
        rig = dormant(rig.shut_down());
    }
}

/// A log with six entries from epoch 1, each in its own write group.
fn six() -> Disk {
    let mut rig = leader(1);
    rig.commit_each(P, 0..5, 500);
    rig.disk.after_power_cut(|_, _| false)
}

/// Position, in the first segment, of the write group that contains only this LSN.
fn at(disk: &Disk, lsn: u64) -> usize {
    let bytes = &disk.files[disk.segments()[0]].live;
    let is_it = |at: &usize| {
        WriteGroupHeader::decode(&bytes[*at..])
            .is_some_and(|header| header.first_lsn == Lsn(lsn) && header.end_lsn() == Lsn(lsn + 1))
    };
    (8192..bytes.len()).step_by(4096).find(is_it).expect("it has a write group")
}

#[test]
fn damaged_entry_ends_the_log_and_is_covered_by_the_acked_bound() {
    let name = six().segments()[0].to_owned();
    // Damages a body that later write groups prove was durable.
    let mut disk = six();
    let place = at(&disk, 2);
    disk.flip(&name, place + 200);
    let mut rig = dormant(disk);
    assert_eq!(rig.ends(), (position(1, 2), position(1, 6)));
    assert_eq!(rig.log.next_lsn(), Lsn(2));
    rig.stop();
    // Damages the last write group, which may look torn.
    let mut disk = six();
    let place = at(&disk, 5);
    disk.flip(&name, place + 200);
    let mut rig = dormant(disk.clone());
    assert_eq!(rig.ends(), (position(1, 5), position(1, 6)));
    rig.stop();
    // Destroys the write group header as well, so the end of the write group is unknown.
    let bytes = disk.files.get_mut(&name).unwrap();
    bytes.live[place + 32..place + 56].fill(0xff);
    bytes.durable[place + 32..place + 56].fill(0xff);
    let mut rig = dormant(disk);
    assert_eq!(rig.ends(), (position(1, 5), position(1, u64::MAX)));
    rig.stop();
}

#[test]
fn unused_segment_is_removed_although_recovery_finds_a_corrupt_checkpoint() {
    let mut disk = six();
    let (first, prepared) = (disk.segments()[0].to_owned(), disk.segments()[1].to_owned());
    disk.flip(&first, 8192 + 140);
    let mut rig = dormant(disk);
    assert_eq!((report(&rig).entries_corrupt, rig.log.next_lsn()), (1, Lsn(6)));
    resumed(&mut rig, resume(6, 2, None));
    rig.pass_times(3, 1_000);
    assert!(!rig.disk.files.contains_key(&prepared));
}

#[test]
fn acked_bound_is_reported_until_the_replacement_is_durable() {
    let mut leader = leader(1);
    leader.commit_each(P, 0..5, 500);
    let mut disk = six();
    let name = disk.segments()[0].to_owned();
    let place = at(&disk, 2);
    disk.flip(&name, place + 200);
    let mark = position(1, 6);
    let mut rig = started_at(disk, resume(2, 1, Some(mark)));
    for _ in 0..3 {
        assert_eq!(rig.ends(), (position(1, 2), mark));
        rig = dormant(rig.shut_down());
    }
    resumed(&mut rig, resume(2, 1, Some(mark)));
    let entries: Vec<Vec<u8>> = commits(&leader.disk)
        .into_iter()
        .filter(|(lsn, _)| *lsn >= Lsn(2))
        .map(|it| it.1)
        .collect();
    assert!(rig.copy(&entries.concat()).is_ok());
    assert_eq!(rig.log.next_lsn(), Lsn(6));
    assert_eq!(rig.log.acked_bound(), mark, "not durable yet");
    let torn = rig.disk.after_power_cut(|_, _| true);
    let mut early = dormant(torn);
    assert_eq!(early.ends(), (position(1, 2), mark));
    early.stop();
    rig.run();
    assert_eq!(rig.ends(), (mark, mark));
    let mut rig = dormant(rig.disk.after_power_cut(|_, _| false));
    assert_eq!(rig.ends(), (mark, mark));
    rig.stop();
}

#[test]
fn truncation_is_atomic_across_a_crash() {
    let mut first = leader(1);
    first.commit_each(P, 0..9, 500);
    first.stop();
    let before = (Epoch(1), position(1, 10));
    let after = (Epoch(3), position(1, 4));
    let (mut untouched, mut truncated) = (0, 0);
    for crash_at in 0..60 {
        for keep in [false, true] {
            let mut rig = Rig::made(replica(), first.disk.after_power_cut(|_, _| false));
            rig.call(|log, io| log.start_at(io, resume(4, 3, None)));
            for _ in 0..crash_at {
                if !rig.requests.is_empty() {
                    rig.complete(|_| true);
                }
            }
            let is_reported =
                rig.events.iter().any(|event| matches!(event, LogEvent::Recovered(_)));
            let mut rig = dormant(rig.disk.after_power_cut(|_, _| keep));
            let found = (rig.log.accepted(), rig.log.readable_end());
            assert!(found == after || found == before && !is_reported, "{crash_at}: {found:?}");
            assert_eq!(rig.log.acked_bound(), found.1);
            untouched += u64::from(found == before);
            truncated += u64::from(found == after);
            rig.stop();
        }
    }
    assert!(untouched > 5 && truncated > 5, "{untouched}, {truncated}");
}

#[test]
fn follower_drops_segments_only_after_its_leader_moves_the_log_start() {
    let mut leader = leader(1);
    let mut rig = follower_of(replica());
    leader.commit_each(P, 0..60, 3_000);
    follow(&mut rig, &mut leader, 1 << 16);
    let (end, segments) = (rig.log.next_lsn(), rig.disk.segments().len());
    for log in [&mut rig, &mut leader] {
        log.log.set_committed(end);
        log.log.open_partition(P, Retention { age_ms: Some(1), bytes: None });
    }
    rig.pass_times(5, 10_000);
    assert_eq!((rig.log.next_lsn(), rig.disk.segments().len()), (end, segments));
    leader.pass_times(5, 10_000);
    assert_eq!(leader.log.next_lsn(), end.next(), "it decides once, and waits for a quorum");
    // The follower's segment boundaries differ from the leader's, so a segment may have to wait for the next log start.
    for _ in 0..4 {
        follow(&mut rig, &mut leader, 1 << 16);
        for log in [&mut rig, &mut leader] {
            log.log.set_committed(log.log.next_lsn());
            log.pass_times(5, 10_000);
        }
    }
    for log in [&rig, &leader] {
        assert!(log.log.counters().segments_dropped > 0);
    }
    // A replica that is about to promise another epoch accepts no more appends.
    leader.log.step_down();
    assert_eq!(leader.append(P, &body(1, 10)), Err(AppendError::Recovering));
    rig.stop();
    leader.stop();
}

#[test]
fn entry_larger_than_a_followers_segments_gets_its_own_segment() {
    let mut large = replica();
    (large.segment_bytes, large.body_bytes_max) = (4 << 20, 2 << 20);
    let mut leader = leader_of(large, 1);
    let mut follower = follower_of(replica());
    for (tag, bytes) in [(0, 500), (1, 2 << 20), (2, 500), (3, 70_000), (4, 60_000), (5, 2 << 20)] {
        leader.commit(P, &body(tag, bytes));
        follow(&mut follower, &mut leader, 1 << 20);
        assert_eq!(follower.log.readable_end(), leader.log.readable_end());
    }
    follower.log.set_committed(Lsn(7));
    assert_eq!(follower.read_all(P, 0).0.len(), 6);
    let mut again = dormant(follower.shut_down());
    assert_eq!(again.log.readable_end(), leader.log.readable_end());
    again.stop();
    leader.stop();
}
