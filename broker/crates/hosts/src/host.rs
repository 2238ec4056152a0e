//! Runs one state machine on its partition, from the replay to the end of the leadership.
//!
//! The machine runs ahead of the log: a request changes the machine immediately. That is safe because the host holds
//! each reply until the commit, and because the machine is dropped when the leadership ends. The next leader replays
//! only what is committed.

use std::ops::Range;

use corelog_api::{Callers, Reply};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::RECEIVE_BYTES;
use corelog_connections::Connections;
use corelog_coordinator::journal::{Journal, JournalRecord};
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_lanes::own_batch::Contents;
use corelog_lanes::partitions::Partitions;
use corelog_log::{Read, ReadId};
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_step::counters::ShardCounters;
use corelog_step::{Cx, LaneIndex};

use super::appender::Appender;
use super::held_replies::{HeldReplies, HeldReply};
use super::replay::{Replay, Replayed};

/// The methods that a host calls on its state machine. The default value is the state of an empty partition.
pub trait StateMachine: Default {
    type Record: JournalRecord;
    /// The type of a successful reply while the host holds it.
    type Reply;

    /// The name that log lines use for this state.
    const NAME: &'static str;

    /// Applies a committed record that belongs to the object with this name.
    fn replay(&mut self, cx: &Cx<'_>, name: &str, record: Self::Record);

    /// Upper estimate of the size of a snapshot.
    fn snapshot_bytes(&self) -> usize;

    /// Adds the next records of a snapshot to the journal. Returns true if the snapshot is complete.
    fn write_snapshot(&mut self, journal: &mut Journal<Self::Record>) -> bool;

    /// The counter of committed snapshots.
    fn snapshot_counter(counters: &mut ShardCounters) -> &mut u64;

    /// Called when the reply is committed and about to be sent.
    fn on_reply_sent(
        &mut self,
        cx: &mut Cx<'_>,
        reply: Self::Reply,
        high_watermark: Offset,
    ) -> Reply;

    /// Called when the caller will never get this reply, because the commit is overdue or the connection has closed.
    fn on_reply_dropped(&mut self, _: &Cx<'_>, _: &mut Journal<Self::Record>, _: Self::Reply) {}
}

/// One uninterrupted period in which this shard serves a partition as its leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Leadership {
    pub lane: LaneIndex,
    epoch: Epoch,
}

impl Leadership {
    /// Returns `None` if this shard is not currently serving the partition.
    pub fn of(partition: PartitionId, partitions: &Partitions, lanes: &Lanes) -> Option<Self> {
        Self::of_lane(partitions.get(partition)?.lane(), lanes)
    }

    /// Returns `None` if this shard is not currently serving as the lane's leader.
    pub fn of_lane(index: LaneIndex, lanes: &Lanes) -> Option<Self> {
        let lane = &lanes[index];
        lane.serves_as_leader().then(|| Self { lane: index, epoch: lane.log().epoch() })
    }
}

/// A state machine with its journal, its snapshots and its held replies.
pub struct Host<M: StateMachine> {
    /// The partition that stores the state.
    partition: PartitionId,
    leadership: Leadership,
    machine: M,
    /// The replay in progress. `None` once the partition is replayed.
    replay: Option<Replay>,
    journal: Journal<M::Record>,
    appender: Appender,
    replies: HeldReplies<M::Reply>,
    snapshot: Snapshot,
    /// Bytes replayed or appended since the last snapshot was committed.
    bytes_since_snapshot: usize,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Snapshot {
    NotDue,
    Due,
    /// The snapshot is being written. Other records may be interleaved with the snapshot's records.
    Writing {
        start: Offset,
    },
    Committing(Range<Offset>),
}

/// Borrows the state that a request may change. Available once the replay is complete.
pub struct Serving<'a, M: StateMachine> {
    pub machine: &'a mut M,
    pub journal: &'a mut Journal<M::Record>,
    pub appender: &'a mut Appender,
    pub replies: &'a mut HeldReplies<M::Reply>,
}

impl<M: StateMachine> Host<M> {
    /// Creates a host. `read_owner` must route the host's completed reads to [`Self::on_read`].
    pub fn new(partition: PartitionId, leadership: Leadership, read_owner: ReadOwner) -> Self {
        Self {
            partition,
            leadership,
            machine: M::default(),
            replay: Some(Replay::new(partition, read_owner)),
            journal: Journal::default(),
            appender: Appender::default(),
            replies: HeldReplies::default(),
            snapshot: Snapshot::NotDue,
            bytes_since_snapshot: 0,
        }
    }

    /// Continues the replay for a few more reads. Returns a value exactly once, when the replay is complete.
    pub fn continue_replay(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) -> Option<Replayed> {
        let replayed = self.replay.as_mut()?.advance(cx, lane, &mut self.machine)?;
        self.replay = None;
        self.journal.start_at(replayed.end);
        self.bytes_since_snapshot = replayed.bytes;
        if replayed.has_missing_range {
            // Write a snapshot now, so that the next replay starts after the lost records.
            self.snapshot = Snapshot::Due;
        }
        Some(replayed)
    }

    /// Called when a disk read completes. Ignores the read unless the replay started it.
    pub fn on_read(&mut self, cx: &Cx<'_>, lane: &Lane, id: ReadId, read: Read, pieces: &[Piece]) {
        if let Some(replay) = &mut self.replay {
            replay.reader.on_read(cx, lane, id, read, pieces);
        }
    }

    /// Returns whether the replay has hit a corrupt entry since the last call. The replay then waits for the repair.
    pub fn take_damage(&mut self, now: Monotonic) -> bool {
        self.replay.as_mut().is_some_and(|replay| replay.reader.take_damage(now))
    }

    /// Borrows the state that a request may change. Returns `None` during the replay.
    pub fn serving(&mut self) -> Option<Serving<'_, M>> {
        let Self { machine, journal, appender, replies, replay, .. } = self;
        replay.is_none().then_some(Serving { machine, journal, appender, replies })
    }

    /// Sends the committed replies, continues the snapshot, and appends one batch of the journal.
    pub fn advance(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, lane: &mut Lane) {
        if self.replay.is_some() {
            return;
        }
        // Dropped replies and snapshots both add records to the journal, so handle them before the journal is appended
        // to the log.
        self.send_replies(cx, connections, lane);
        self.advance_snapshot(cx, lane);
        self.append_journal(cx, lane);
        // The log is refusing appends, for example after a disk failure. Callers should not have to wait until their
        // deadline to find that out.
        if self.appender.has_failed() && self.journal.backlog() > 0 {
            self.fail_replies(cx, connections);
        }
    }

    /// Sends the replies that are committed, and fails those that have waited too long.
    pub fn send_replies(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, lane: &Lane) {
        let high_watermark = self.high_watermark(lane);
        while let Some(oldest) = self.replies.oldest() {
            let is_committed = oldest.is_committed(high_watermark);
            if !is_committed && !oldest.is_overdue(cx.now.monotonic) {
                break;
            }
            let held = self.replies.pop(cx).expect("the oldest reply was just seen");
            let caller = held.recipient.caller;
            if is_committed && connections.is_reachable(caller) {
                let result =
                    held.result.map(|reply| self.machine.on_reply_sent(cx, reply, high_watermark));
                connections.reply(cx, caller, result);
            } else {
                self.fail_reply(cx, connections, held);
            }
        }
    }

    fn advance_snapshot(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) {
        if let Snapshot::Committing(offsets) = &self.snapshot
            && offsets.end <= self.high_watermark(lane)
        {
            lane.log_mut().delete_before(self.partition, offsets.start);
            *M::snapshot_counter(cx.counters) += 1;
            // Reset the byte count only now, so that the snapshot's own bytes do not trigger the next snapshot.
            (self.snapshot, self.bytes_since_snapshot) = (Snapshot::NotDue, 0);
        }
        // Take a snapshot only when the bytes written since the last snapshot exceed the size of the new one. Snapshots
        // then at most double the write volume.
        if self.snapshot == Snapshot::NotDue
            && self.bytes_since_snapshot > cx.config.groups.snapshot_bytes as usize
            && self.bytes_since_snapshot > self.machine.snapshot_bytes()
        {
            self.snapshot = Snapshot::Due;
        }
        if self.snapshot == Snapshot::Due {
            self.snapshot = Snapshot::Writing { start: self.journal.end() };
        }
        if let Snapshot::Writing { start } = self.snapshot
            && self.machine.write_snapshot(&mut self.journal)
        {
            self.snapshot = Snapshot::Committing(start..self.journal.end());
        }
    }

    /// Appends one batch, if the lane is accepting batches. The batch's commit triggers the step that appends the next
    /// batch.
    fn append_journal(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) {
        self.appender.forget_old_failure(cx.now.monotonic);
        let is_due = self.journal.backlog() > 0 && self.appender.is_ready(lane);
        if !is_due || !lane.log_mut().admit_journal(cx.now.monotonic) {
            return;
        }
        let bytes_max = RECEIVE_BYTES.min(lane.log().config().body_bytes_max as usize);
        let mut batch = self.journal.next_batch(cx.now.wall, bytes_max);
        let count = batch.record_count();
        if let Some(offset) =
            self.appender.append(cx, lane, self.partition, Contents::State, count, batch.finish())
        {
            self.journal.on_appended(&batch, offset);
            self.bytes_since_snapshot += batch.len_bytes();
        }
    }

    fn fail_replies(&mut self, cx: &mut Cx<'_>, connections: &mut Connections) {
        while let Some(held) = self.replies.pop(cx) {
            self.fail_reply(cx, connections, held);
        }
    }

    fn fail_reply(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        held: HeldReply<M::Reply>,
    ) {
        if let Ok(reply) = held.result {
            self.machine.on_reply_dropped(cx, &mut self.journal, reply);
        }
        held.recipient.fail(cx, connections);
    }

    /// Fails the held replies to these callers. The changes that their requests have made stay in the journal.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, callers: Callers) {
        for held in self.replies.take(cx, callers) {
            self.fail_reply(cx, connections, held);
        }
    }

    /// Closes the host and fails its held replies. Returns the state machine, which may still contain waiting requests.
    pub fn close(mut self, cx: &mut Cx<'_>, connections: &mut Connections) -> M {
        self.fail_replies(cx, connections);
        self.machine
    }

    pub fn leadership(&self) -> Leadership {
        self.leadership
    }

    /// The machine. Its state is incomplete until [`Self::is_replayed`].
    pub fn machine(&self) -> &M {
        &self.machine
    }

    pub fn is_replayed(&self) -> bool {
        self.replay.is_none()
    }

    /// High watermark of the partition that stores the state.
    pub fn high_watermark(&self, lane: &Lane) -> Offset {
        lane.log().partition(self.partition).map_or(Offset(0), |bounds| bounds.high_watermark)
    }

    /// The offset after the last record that the log has accepted.
    pub fn appended_end(&self, lane: &Lane) -> Offset {
        lane.log().partition(self.partition).map_or(Offset(0), |bounds| bounds.next_offset)
    }

    /// Whether the journal contains records that have not been appended yet.
    pub fn has_backlog(&self) -> bool {
        self.journal.backlog() > 0
    }

    /// Whether the host is waiting for a read, a commit, or free space in the log.
    pub fn is_busy(&self) -> bool {
        !self.is_replayed()
            || self.has_backlog()
            || self.replies.oldest().is_some()
            || self.snapshot != Snapshot::NotDue
    }

    /// The time at which the replay has to continue. All other work is triggered by a commit, or can wait for a
    /// periodic run.
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        self.replay.as_ref()?.reader.next_deadline(now)
    }

    /// Bytes replayed or appended since the last snapshot. The increase in this number during a step measures that
    /// step's work.
    pub fn processed_bytes(&self) -> usize {
        self.replay.as_ref().map_or(self.bytes_since_snapshot, Replay::applied_bytes)
    }

    /// Heap bytes of the large records that have not been appended yet.
    pub fn backlog_bytes(&self) -> usize {
        self.journal.own_bytes()
    }

    /// Heap bytes of the entries that the replay has read and not yet applied.
    pub fn read_bytes(&self) -> usize {
        self.replay.as_ref().map_or(0, |replay| replay.reader.bytes())
    }
}

impl<M: StateMachine> std::fmt::Debug for Host<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Host")
            .field("partition", &self.partition)
            .field("leadership", &self.leadership)
            .finish_non_exhaustive()
    }
}
