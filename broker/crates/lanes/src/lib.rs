//! The lanes with a replica on this shard.
//!
//! A step visits only the active lanes. Every mutable borrow activates a lane, so no change can go unnoticed. The lane
//! becomes inactive again at the end of a step that leaves it without work. An inactive lane may still have deadlines:
//! the shard's timer is set to the earliest deadline, and `Event::Woken` activates all lanes.

#![forbid(unsafe_code)]

pub mod batch;
mod bulk;
mod cache_loan;
mod disk_delays;
mod disk_move;
pub mod inspection;
pub mod journals;
pub mod lane;
mod lane_set;
mod latency;
pub mod leaderless;
pub mod leftovers;
mod lost_ranges;
pub mod own_batch;
pub mod partitions;
pub mod pending;
mod read_ahead_loan;
pub mod replication;
pub mod retries;
pub mod seal;
pub mod stage_clock;
pub mod waiting;

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

use corelog_base::invariant;
use corelog_base::io::disk::{DirectoryId, DiskDone};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_log::{ColdSource, RedoJournal, WriteTimes};
use corelog_protocol::ids::LaneId;
use corelog_step::{Cx, LaneIndex, ShardConfig};

use self::bulk::QuietProducers;
use self::disk_delays::DiskDelays;
use self::journals::{Journals, LaneLogs};
pub use self::lane_set::LaneCursor;
use self::lane_set::LaneSet;
use crate::cache_loan::CacheLoan;
use crate::lane::{Lane, LaneState};
use crate::latency::RecentLatency;
use crate::read_ahead_loan::ReadAheadLoan;

/// How long a disk may complete no write before a leader that has to refuse appends steps down.
const STALL_MAX_WHILE_BLOCKED: Nanos = Nanos::from_millis(500);

#[derive(Debug, Default)]
pub struct Lanes {
    quiet_producers: QuietProducers,
    /// The lanes. A lane's position in this list is also the owner number in [`OpId`](corelog_base::io::disk::OpId)s,
    /// so lanes are never removed. On shard 0, the first lane is the metadata lane.
    list: Vec<Lane>,
    active: LaneSet,
    /// Position in `list` for each lane id, or `None` if the lane has no replica here.
    indexes: Vec<Option<LaneIndex>>,
    /// The data directories that have failed. Nothing is written to them any more.
    failed_directories: Vec<DirectoryId>,
    /// Two latencies for each write group: from submitting the write until it completes, and from then until the fsync
    /// completes.
    write_group_writes: RecentLatency,
    write_group_flushes: RecentLatency,
    disk_delays: DiskDelays,
    cache_loan: CacheLoan,
    read_ahead_loan: ReadAheadLoan,
    journals: Journals,
    /// For each disk with an IOPS limit, the time before which no small write should begin.
    paced_until: BTreeMap<DirectoryId, Monotonic>,
}

impl Lanes {
    #[inline]
    pub fn quiet_producers(&mut self) -> &mut QuietProducers {
        &mut self.quiet_producers
    }

    pub fn expects_quiet_producer(&self, now: Monotonic) -> bool {
        self.quiet_producers.is_any_expected(now)
    }

    #[expect(clippy::len_without_is_empty, reason = "no caller asks")]
    pub fn len(&self) -> usize {
        self.list.len()
    }

    /// The indexes of all lanes. The iterator does not borrow them.
    #[inline]
    pub fn indexes(&self) -> impl Iterator<Item = LaneIndex> + use<> {
        (0..self.next_index().0).map(LaneIndex)
    }

    /// The index that the next new lane gets.
    #[inline]
    pub fn next_index(&self) -> LaneIndex {
        let index =
            u16::try_from(self.list.len()).ok().filter(|index| *index < journals::REPLAY_OWNER);
        LaneIndex(index.expect("far fewer lanes"))
    }

    pub fn iter(&self) -> std::slice::Iter<'_, Lane> {
        self.list.iter()
    }

    pub fn iter_mut(&mut self) -> std::slice::IterMut<'_, Lane> {
        for lane in self.indexes() {
            self.active.insert(lane);
        }
        self.list.iter_mut()
    }

    /// The lanes that this step has changed, and those with work left from earlier steps.
    #[inline]
    pub fn active(&self) -> impl Iterator<Item = &Lane> {
        self.active.iter().map(|lane| &self[lane])
    }

    /// Iterates over the same lanes as `active`, for a caller that modifies them.
    #[inline]
    pub fn next_active(&self, cursor: &mut LaneCursor) -> Option<LaneIndex> {
        self.active.next(cursor)
    }

    #[inline]
    pub fn is_active(&self, lane: LaneIndex) -> bool {
        self.active.contains(lane)
    }

    /// Deactivates the lanes that have no work. The shard's timer must already cover their deadlines.
    #[inline]
    pub fn rest(&mut self) {
        let mut cursor = LaneCursor::default();
        while let Some(lane) = self.active.next(&mut cursor) {
            if !self[lane].stays_active() {
                self.active.remove(lane);
            }
        }
    }

    /// Checks, in test builds, that no lane gained work while it was inactive.
    pub fn check_resting(&self) {
        invariant!(
            self.indexes().all(|lane| self.is_active(lane) || !self[lane].stays_active()),
            "a resting lane has no work"
        );
    }

    pub fn index_of(&self, lane: LaneId) -> Option<LaneIndex> {
        self.indexes.get(lane.0 as usize).copied().flatten()
    }

    pub fn push(&mut self, lane: Lane) {
        let at = lane.id.0 as usize;
        if self.indexes.len() <= at {
            self.indexes.resize(at + 1, None);
        }
        let index = self.next_index();
        self.indexes[at] = Some(index);
        self.active.grow_to(index);
        self.active.insert(index);
        self.list.push(lane);
    }

    /// Forgets that the lane has a replica here. The lane itself stays, because disk requests refer to it.
    pub fn mark_removed(&mut self, lane: LaneId) {
        self.indexes[lane.0 as usize] = None;
    }

    /// Whether this broker is no longer a replica of the lane. The lane's log is stopping or has stopped.
    pub fn is_removed(&self, lane: LaneIndex) -> bool {
        self.index_of(self[lane].id) != Some(lane)
    }

    /// The lanes with a replica here, excluding the metadata lane.
    pub fn data_lanes(&self) -> Vec<LaneIndex> {
        self.indexes.iter().skip(1).flatten().copied().collect()
    }

    /// Whether this data directory has failed, or the broker no longer has it.
    pub fn is_unusable(&self, config: &ShardConfig, directory: DirectoryId) -> bool {
        self.failed_directories.contains(&directory)
            || config.present_directories().all(|present| present != directory)
    }

    /// Closes each removed lane's vote file as soon as that file has no write in flight.
    pub fn close_votes_of_removed(&mut self, cx: &mut Cx<'_>) {
        for lane in self.indexes() {
            if self.is_removed(lane)
                && let Some(context) = &mut self[lane].replica_context
            {
                context.close(cx);
            }
        }
    }

    /// Reclaims memory that the tail caches are no longer allowed to keep.
    #[inline]
    pub fn trim_caches(&mut self, cx: &mut Cx<'_>) {
        self.cache_loan.on_step_end(cx, &mut self.list, &self.active);
        self.read_ahead_loan.on_step_end(cx, &mut self.list);
    }

    /// See `ReadAheadLoan::on_cold_fetch`.
    pub fn on_cold_fetch(&mut self, cx: &mut Cx<'_>, fetched_bytes: usize) {
        self.read_ahead_loan.on_cold_fetch(cx, &mut self.list, fetched_bytes);
    }

    /// See `ReadAheadLoan::make_room`.
    pub fn make_room_for_read_ahead(&mut self, cx: &mut Cx<'_>, source: ColdSource) {
        self.read_ahead_loan.make_room(cx, &mut self.list, source);
    }

    /// See `ReadAheadLoan::read_ahead_room`.
    pub fn read_ahead_room(&self, cx: &Cx<'_>) -> usize {
        ReadAheadLoan::read_ahead_room(cx, &self.list)
    }

    #[inline]
    pub fn journals(&self) -> &Journals {
        &self.journals
    }

    pub fn journals_mut(&mut self) -> &mut Journals {
        &mut self.journals
    }

    /// Creates the missing journals for the data directories that have a data lane.
    pub fn open_journals(&mut self, cx: &mut Cx<'_>) {
        for lane in self.indexes.iter().skip(1).flatten() {
            let directory = self.list[usize::from(lane.0)].log.config().directory;
            if !self.is_unusable(cx.config, directory) {
                self.journals.open(cx, directory);
            }
        }
    }

    /// Whether any log is ready to write its pending entries, or to offer them to the followers.
    #[inline]
    pub fn are_writes_due(&self) -> bool {
        self.active().any(|lane| {
            let journal = self.journals.get(lane.log.config().directory);
            lane.log.wants_turn(journal.is_some_and(RedoJournal::is_writing))
        })
    }

    /// Lets the logs write the entries that are due, or offer them to their followers. Then submits the journal writes.
    pub fn submit_writes(&mut self, cx: &mut Cx<'_>) {
        let now = cx.now.monotonic;
        let mut cursor = LaneCursor::default();
        while let Some(index) = self.next_active(&mut cursor) {
            let lane = &mut self.list[usize::from(index.0)];
            let directory = lane.log.config().directory;
            // The metadata lane never waits, because elections depend on it.
            let paced_until = self.paced_until.get(&directory).filter(|until| now < **until);
            if let Some(until) = paced_until.filter(|_| lane.id != LaneId::METADATA) {
                lane.log.hold_small_write(*until);
            }
            lane.on_turn(now);
            lane.log.on_turn(&mut cx.io(), self.journals.get_mut(directory));
        }

        let logs = &mut LaneLogs { list: &mut self.list, active: &mut self.active };
        for journal in self.journals.iter_mut() {
            journal.finish_turn(&mut cx.io(), logs);
        }
    }

    /// Called when the disk has used up its IOPS budget until this time. Small writes wait, and grow in the meantime.
    pub fn on_disk_paced(&mut self, directory: DirectoryId, now: Monotonic, until: Monotonic) {
        self.disk_delays.on_paced(directory, until - now);
        self.paced_until.insert(directory, until);
        if let Some(journal) = self.journals.get_mut(directory) {
            journal.hold(until);
        }
    }

    /// Called when a journal's disk request completes. Returns false if the request has failed.
    #[must_use]
    pub fn on_journal_disk(
        &mut self,
        cx: &mut Cx<'_>,
        directory: DirectoryId,
        done: DiskDone,
    ) -> bool {
        let journal = self.journals.get_mut(directory).expect("a journal is never forgotten");
        let logs = &mut LaneLogs { list: &mut self.list, active: &mut self.active };
        journal.on_disk(&mut cx.io(), done, logs)
    }

    /// Called when this shard's journal in a data directory was removed or truncated.
    pub fn on_journal_lost(&mut self, cx: &mut Cx<'_>, directory: DirectoryId) {
        if let Some(journal) = self.journals.get_mut(directory) {
            let logs = &mut LaneLogs { list: &mut self.list, active: &mut self.active };
            journal.on_lost(&mut cx.io(), logs);
        }
    }

    /// Closes the journals after all logs have stopped. Returns true once none is open.
    pub fn close_journals(&mut self, cx: &mut Cx<'_>) -> bool {
        let logs = LaneLogs { list: &mut self.list, active: &mut self.active };
        let mut are_closed = !self.journals.is_replaying();
        for journal in self.journals.iter_mut() {
            are_closed &= journal.close(&mut cx.io(), &logs);
        }
        are_closed
    }

    /// Called when entries have become durable. Records how long their write and their fsync took.
    pub fn record_write(&mut self, lane: LaneIndex, times: WriteTimes) {
        self.disk_delays.on_write(self[lane].log.config().directory, times);

        let WriteTimes { submitted_at, written_at, durable_at } = times;
        self.write_group_writes.record(durable_at, written_at - submitted_at);
        self.write_group_flushes.record(durable_at, durable_at - written_at);
    }

    /// Visits the write group latencies over the last one to two minutes. The latencies are 0 if there was no write
    /// group.
    pub fn each_write_group_time(&self, now: Monotonic, mut visit: impl FnMut(&str, u64)) {
        visit("commit_write_p50_us", self.write_group_writes.percentile_us(now, 500));
        visit("commit_write_p99_us", self.write_group_writes.percentile_us(now, 990));
        visit("commit_flush_p50_us", self.write_group_flushes.percentile_us(now, 500));
        visit("commit_flush_p99_us", self.write_group_flushes.percentile_us(now, 990));
    }

    /// Closes all vote files. Returns true once none is open.
    pub fn close_votes(&mut self, cx: &mut Cx<'_>) -> bool {
        let mut are_closed = true;
        for lane in self.iter_mut() {
            are_closed &= lane.close_vote(cx);
        }
        are_closed
    }

    /// Called on each replica tick.
    pub fn tick_disk_delays(&mut self) {
        let is_waiting = |lane: &Lane| {
            lane.state == LaneState::Serving && lane.log.durable_end() < lane.log.next_lsn()
        };
        self.disk_delays.on_tick(|directory| {
            let mut lanes = self.list.iter();
            lanes.any(|lane| lane.log.config().directory == directory && is_waiting(lane))
        });
    }

    /// See `DiskDelays::take_sample`.
    pub fn take_disk_delay(&mut self) -> Option<Nanos> {
        self.disk_delays.take_sample()
    }

    /// Whether this directory's disk is stalled. A local leader detects this when its own fsyncs stall while its
    /// followers keep completing theirs. The timeout is shorter while the disk blocks appends.
    pub fn is_directory_stalled(&self, directory: DirectoryId) -> bool {
        let is_stalled = self.disk_delays.stalled_for(directory) >= STALL_MAX_WHILE_BLOCKED;
        self.iter()
            .filter(|lane| lane.log.config().directory == directory)
            .any(|lane| lane.is_disk_stalled() || is_stalled && lane.is_blocked_by_own_disk())
    }

    /// Fails the logs of all lanes in this data directory, because its disk has failed.
    pub fn fail_directory(&mut self, directory: DirectoryId) {
        if !self.failed_directories.contains(&directory) {
            self.failed_directories.push(directory);
        }
        if let Some(journal) = self.journals.get_mut(directory) {
            journal.fail();
        }
        for lane in self.iter_mut() {
            if lane.log.config().directory == directory
                && matches!(lane.state, LaneState::Serving | LaneState::Recovering)
            {
                lane.log.fail();
            }
        }
    }
}

impl Index<LaneIndex> for Lanes {
    type Output = Lane;

    #[inline]
    fn index(&self, lane: LaneIndex) -> &Lane {
        &self.list[usize::from(lane.0)]
    }
}

impl IndexMut<LaneIndex> for Lanes {
    #[inline]
    fn index_mut(&mut self, lane: LaneIndex) -> &mut Lane {
        self.active.insert(lane);
        &mut self.list[usize::from(lane.0)]
    }
}
