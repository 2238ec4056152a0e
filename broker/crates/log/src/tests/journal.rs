//! Tests the redo journal of a replica while writes to its manifest, its segments or the journal hang, and after the
//! journal was damaged. The simulator's crash sweeps rarely delay one file for that long.

use std::slice;

use corelog_base::io::disk::{DirectoryId, DiskDone, DiskRequest, OpId};
use corelog_base::io::time::Nanos;
use corelog_protocol::ids::{Lsn, Offset, ShardId};
use corelog_protocol::secret::Secret;

use super::repair::repair_from;
use super::replica::{dormant, follower_of, leader, leader_of, replica, report};
use super::rig::{Disk, P, Rig, body};
use crate::{
    DiskJob, JournalConfig, LogConfig, LogEvent, LossKind, OpIds, RedoJournal, ReplayConfig, replay,
};

const JOURNAL_OWNER: u16 = 100;
const JOURNAL: &str = "redo/0-0.redo";
const MANIFESTS: &str = "manifests/";
const SEGMENTS: &str = "lanes/";

/// The journal finds a log in a slice by its owner number.
fn config() -> LogConfig {
    LogConfig { owner: 0, ..replica() }
}

struct Journaled {
    rig: Rig,
    journal: RedoJournal,
}

impl Journaled {
    /// Adds a journal, which the log does not use yet.
    fn new(rig: Rig) -> Self {
        let config = JournalConfig {
            directory: DirectoryId(0),
            shard: ShardId(0),
            owner: JOURNAL_OWNER,
            bytes: 256 << 10,
            reserve_bytes: 0,
        };
        let mut this = Self { rig, journal: RedoJournal::new(config, Secret::new([4; 32]), 1) };
        this.run();
        this
    }

    /// A leader whose next small batch goes to the journal.
    fn attached(config: LogConfig) -> Self {
        let mut this = Self::new(leader_of(config, 1));
        this.commit(0, 100);
        this
    }

    fn commit(&mut self, tag: u32, bytes: usize) {
        self.rig.append(P, &body(tag, bytes)).unwrap();
        self.run();
    }

    fn run(&mut self) {
        self.run_while_hanging(None);
    }

    /// Runs as far as possible without completing any write or fsync of the files with this prefix.
    fn run_while_hanging(&mut self, prefix: Option<&str>) {
        let Self { rig, journal } = self;
        loop {
            if rig.log.wants_turn(journal.is_writing()) || journal.due_at() <= rig.now.monotonic {
                rig.call(|log, io| {
                    log.on_turn(io, Some(journal));
                    journal.finish_turn(io, slice::from_mut(log));
                });
                continue;
            }

            let hangs = |request: &DiskRequest| {
                let file = rig.disk.file_changed_by(request);
                file.zip(prefix).is_some_and(|(file, prefix)| file.starts_with(prefix))
            };
            let Some(index) = rig.requests.iter().position(|(_, request)| !hangs(request)) else {
                return;
            };
            let (op, done) = carry_out(rig, index);
            rig.call(|log, io| match OpIds::owner(op) {
                JOURNAL_OWNER => assert!(journal.on_disk(io, done, slice::from_mut(log))),
                _ => log.on_disk(io, op, done),
            });
        }
    }

    /// Cuts the power, which loses all writes that were not fsynced.
    fn crash(&self) -> Crashed {
        let disk = self.rig.disk.after_power_cut(|_, _| false);
        Crashed { disk, acknowledged_end: self.rig.log.durable_end() }
    }
}

struct Crashed {
    disk: Disk,
    acknowledged_end: Lsn,
}

impl Crashed {
    /// Replays the journal, and recovers the log.
    fn recover(&self) -> Rig {
        let mut rig = Rig::made(replica(), self.disk.clone());
        let LogConfig { directory, incarnation, .. } = replica();
        let config = ReplayConfig { directory, incarnation, accepts_lost_files: false };
        let work = async move |disk| replay(&disk, config).await;
        let mut job = rig.call(|_, io| DiskJob::start(io, JOURNAL_OWNER, work));
        loop {
            let (_, done) = carry_out(&mut rig, 0);
            if let Some(result) = rig.call(|_, io| job.on_done(io, done)) {
                result.unwrap();
                return dormant(rig.disk);
            }
        }
    }

    /// Checks that the replica either has its acknowledged entries, or reports that it may have lost them.
    fn assert_no_silent_loss(&self) {
        let rig = self.recover();
        let (_, acked_bound) = rig.ends();
        assert!(
            acked_bound.end >= self.acknowledged_end || loss(&rig).is_some(),
            "{acked_bound:?}"
        );
    }
}

fn carry_out(rig: &mut Rig, index: usize) -> (OpId, DiskDone) {
    let (op, request) = rig.requests.remove(index).unwrap();
    (op, rig.disk.carry_out(&mut rig.memory, &request))
}

fn loss(rig: &Rig) -> Option<LossKind> {
    rig.events.iter().find_map(|event| match event {
        LogEvent::FileLost(lost) => Some(lost.kind),
        _ => None,
    })
}

fn has_stopped(rig: &Rig) -> bool {
    rig.events.iter().any(|event| matches!(event, LogEvent::Stopped))
}

#[test]
fn loss_of_the_journal_is_noticed_although_the_manifest_was_slow() {
    let mut log = Journaled::new(leader_of(config(), 1));
    for tag in 0..3 {
        log.rig.append(P, &body(tag, 100)).unwrap();
        log.run_while_hanging(Some(MANIFESTS));
    }

    let mut crashed = log.crash();
    crashed.disk.files.remove(JOURNAL);
    crashed.assert_no_silent_loss();
}

#[test]
fn loss_of_the_journal_is_noticed_after_a_shutdown_whose_write_back_hung() {
    let mut log = Journaled::attached(config());
    log.commit(1, 100);
    log.rig.call(|log, io| log.stop(io));
    log.run_while_hanging(Some(SEGMENTS));

    let mut crashed = log.crash();
    crashed.disk.files.remove(JOURNAL);
    assert_eq!(loss(&crashed.recover()), Some(LossKind::Journal));
}

/// A log that is stopping, and whose last entry became durable in the segment before its fragment did.
fn stopping_with_fragment_in_flight() -> Journaled {
    let mut log = Journaled::attached(config());
    log.rig.append(P, &body(1, 100)).unwrap();
    log.run_while_hanging(Some(JOURNAL));
    log.rig.call(|log, io| log.stop(io));
    log.run_while_hanging(Some(JOURNAL));
    assert_eq!(log.rig.log.durable_end(), log.rig.log.next_lsn());
    log
}

#[test]
fn log_that_is_reopened_after_a_slow_journal_write_reports_no_lost_journal() {
    let mut log = stopping_with_fragment_in_flight();
    log.run();
    assert!(has_stopped(&log.rig));

    // A truncation reopens the log without a replay.
    assert_eq!(loss(&dormant(log.rig.disk)), None);
}

#[test]
fn log_that_waits_for_its_fragment_stops_when_the_directory_fails() {
    for is_other_write in [false, true] {
        let Journaled { mut rig, mut journal } = stopping_with_fragment_in_flight();
        rig.disk.fail_writes = !is_other_write;
        if is_other_write {
            journal.fail();
        }
        let (_, done) = carry_out(&mut rig, 0);
        assert!(!rig.call(|log, io| journal.on_disk(io, done, slice::from_mut(log))));
        rig.run();
        assert!(has_stopped(&rig));
    }
}

#[test]
fn fragment_does_not_overtake_the_checkpoint_of_a_new_segment() {
    let mut log = Journaled::attached(config());
    log.rig.call(|log, io| log.appender().roll_early(io));
    log.run_while_hanging(Some(SEGMENTS));
    assert_eq!(log.rig.log.counters().rolls, 1);
    log.rig.append(P, &body(1, 100)).unwrap();
    log.run_while_hanging(Some(SEGMENTS));

    assert_eq!(report(&log.crash().recover()).entries_corrupt, 0);
}

#[test]
fn replica_keeps_the_journaled_part_of_a_torn_write_group() {
    let config = LogConfig { body_bytes_max: 32 << 10, ..config() };
    let mut log = Journaled::attached(config);
    log.commit(1, 100);
    log.rig.append(P, &body(2, 20_000)).unwrap();
    log.run_while_hanging(Some(SEGMENTS));

    // Only the first block of the write group lands, whose header also counts the large batch.
    let (_, write) = log.rig.requests.pop_front().unwrap();
    let DiskRequest::Write { file, position, slot, .. } = write else { panic!("{write:?}") };
    for request in
        [DiskRequest::Write { file, position, slot, len: 4096 }, DiskRequest::Flush { file }]
    {
        log.rig.disk.carry_out(&mut log.rig.memory, &request);
    }

    let crashed = log.crash();
    assert_eq!(crashed.recover().ends().0.end, crashed.acknowledged_end);
}

#[test]
fn corrupt_last_fragment_is_not_lost_silently() {
    let mut log = Journaled::attached(config());
    log.commit(1, 100);
    log.commit(2, 100);

    let mut crashed = log.crash();
    let position = crashed.disk.find(JOURNAL, &body(2, 100));
    crashed.disk.flip(JOURNAL, position + 50);
    crashed.assert_no_silent_loss();
}

#[test]
fn large_hole_in_place_of_the_newest_journal_writes_is_noticed() {
    let mut log = Journaled::attached(config());
    log.commit(1, 100);

    let mut crashed = log.crash();
    let start = crashed.disk.find(JOURNAL, &body(1, 100)) / 4096 * 4096;
    let file = crashed.disk.files.get_mut(JOURNAL).unwrap();
    for bytes in [&mut file.live, &mut file.durable] {
        bytes[start..][..128 << 10].fill(0);
    }
    crashed.assert_no_silent_loss();
}

#[test]
fn repair_waits_until_the_manifest_excludes_the_fragments() {
    let mut source = leader(1);
    source.commit_each(P, 0..3, 100);
    let mut log = Journaled::new(follower_of(LogConfig { tail_cache_bytes: 1, ..config() }));
    while let Ok((_, entry)) = source.copies(log.rig.log.next_lsn(), 1) {
        log.rig.copy(&entry).unwrap();
        log.run();
    }
    log.rig.log.set_committed(log.rig.log.next_lsn());
    log.rig.now.monotonic = log.rig.now.monotonic + Nanos::from_secs(1);
    log.run();
    assert!(log.rig.log.counters().fragments > 0);

    let (segment, position) = log.rig.disk.locate(&body(1, 100));
    log.rig.disk.flip(&segment, position + 50);
    log.rig.call(|log, io| log.read(io, (P, 0), Offset(1), 1, &mut Vec::new()));
    log.run_while_hanging(Some(MANIFESTS));
    assert!(log.rig.log.is_damaged());
    assert_eq!(log.rig.log.missing_entry(), None);

    log.run();
    assert_eq!(repair_from(&mut log.rig, &mut source), [2]);
}
