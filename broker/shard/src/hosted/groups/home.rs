//! One home partition during one leadership: replays it into a coordinator, appends the coordinator's journal, and
//! holds answers back until the state behind them is committed.

use std::collections::VecDeque;
use std::ops::Range;

use corelog_api::refusal::{OVERLOADED, RECOVERING};
use corelog_api::{Caller, Callers, Refusal};
use corelog_base::codec::DecodeError;
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{QUORUM_LOST_AFTER_NS, RECEIVE_BYTES};
use corelog_base::planted::{Bug, is_planted};
use corelog_coordinator::group::{Context, Coordinator, GroupError, Room, Usage};
use corelog_log::{AppendError, Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::{GroupHeartbeat, GroupPartition, GroupReply, GroupRequest};

use crate::Cx;
use crate::lanes::lane::{Lane, ReadOwner};
use crate::lanes::own_batch;
use crate::lanes::own_batch::append_refusal;
use crate::wire::Connections;

/// Maximum time that an answer waits for a commit.
const COMMIT_WAIT_MAX: Nanos = Nanos::from_secs(3);
/// Requests are refused while so many records wait for the log.
const BACKLOG_MAX: usize = 1_024;

const LOADING: Refusal = Refusal { message: "the coordinator is loading its groups", ..RECOVERING };
const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the coordinator could not commit the group's state: the request may or may not take effect",
);

#[derive(Debug)]
pub(super) struct Home {
    partition: PartitionId,
    /// Index of the lane on this shard, and the epoch of the leadership.
    pub lane: usize,
    pub epoch: Epoch,
    coordinator: Coordinator,
    /// `None` once the partition is replayed.
    load: Option<Load>,
    /// Answers in the order of their requests.
    waiting: VecDeque<Waiting>,
    /// Why the log takes no records. The next tick tries again.
    blocked: Option<Refusal>,
    /// Offsets of a complete snapshot that is not committed yet.
    snapshot: Option<Range<Offset>>,
}

#[derive(Debug, Default)]
struct Load {
    next: Offset,
    step: LoadStep,
    /// Records were skipped because no replica can read them.
    has_gaps: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LoadStep {
    #[default]
    Ready,
    Reading(ReadId),
    /// This replica cannot read the records up to this offset.
    Corrupt(Offset),
    AwaitingTick,
    /// A record has an unknown format. Serving without it could break every promise.
    Failed,
}

#[derive(Debug)]
struct Waiting {
    to: Caller,
    answer: Result<GroupReply, GroupError>,
    /// High watermark from which on the answer is true.
    end: Offset,
    deadline: Monotonic,
    held_bytes: usize,
}

impl Home {
    pub fn new(partition: PartitionId, lane: usize, epoch: Epoch) -> Self {
        let (coordinator, waiting, blocked, snapshot) = Default::default();
        let load = Some(Load::default());
        Self { partition, lane, epoch, coordinator, load, waiting, blocked, snapshot }
    }

    /// `None` until the partition is replayed.
    pub fn loaded(&self) -> Option<&Coordinator> {
        self.load.is_none().then_some(&self.coordinator)
    }

    pub fn usage(&self) -> Usage {
        self.coordinator.usage()
    }

    pub fn is_busy(&self) -> bool {
        self.load.is_some() || !self.waiting.is_empty() || self.coordinator.journal.backlog() > 0
    }

    pub fn on_tick(&mut self, context: &Context<'_>) {
        self.blocked = None;
        match &mut self.load {
            Some(load) if load.step == LoadStep::AwaitingTick => load.step = LoadStep::Ready,
            Some(_) => {}
            None => self.coordinator.sweep(context),
        }
    }

    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lane: &mut Lane,
        context: &Context<'_>,
    ) {
        self.continue_load(cx, lane, context);
        if self.load.is_some() {
            return;
        }
        if self.blocked.is_none() {
            self.blocked = self.append(cx, lane).err().map(append_refusal);
        }
        if self.snapshot.is_none() {
            self.snapshot = self.coordinator.advance_snapshot(&context.settings);
        }
        let Some(bounds) = lane.log.partition(self.partition) else { return };
        if let Some(snapshot) = self.snapshot.take_if(|it| it.end <= bounds.committed_end) {
            cx.counters.group_snapshots += 1;
            lane.log.delete_before(self.partition, snapshot.start);
        }
        let is_true = |it: &Waiting| {
            it.end <= bounds.committed_end || is_planted(Bug::GroupAnswerBeforeCommit)
        };
        let now = cx.now.monotonic;
        while let Some(waiting) = self.waiting.pop_front_if(|it| is_true(it) || it.deadline <= now)
        {
            let is_committed = is_true(&waiting);
            waiting.finish(cx, connections, is_committed);
        }
        if self.blocked.is_some() {
            self.fail_waiting(cx, connections);
        }
    }

    fn continue_load(&mut self, cx: &mut Cx<'_>, lane: &mut Lane, context: &Context<'_>) {
        while let Some(load) = &mut self.load
            && let Some(bounds) = lane.log.partition(self.partition)
        {
            match load.step {
                LoadStep::Ready => {}
                // Without another replica there is no repair to wait for.
                LoadStep::Corrupt(end) if lane.replica_context.is_none() => {
                    load.skip(self.partition, end);
                }
                _ => return,
            }
            if load.next < bounds.log_start {
                // The log start may move during the replay, past records that remove something.
                *load = Load { next: bounds.log_start, ..Load::default() };
                self.coordinator = Coordinator::default();
            }
            if load.next >= bounds.next_offset {
                cx.counters.group_loads += 1;
                // A deposed leader renews sessions until it notices that it has lost its quorum.
                let grace = lane.leader().map_or(0, |_| QUORUM_LOST_AFTER_NS);
                self.coordinator.start(context, bounds.next_offset, Nanos(grace));
                if self.load.take().is_some_and(|load| load.has_gaps) {
                    cx.counters.group_losses += 1;
                    self.coordinator.recover_from_loss(context);
                }
                return;
            }
            let (mut pieces, bytes) = (Vec::new(), RECEIVE_BYTES as u32);
            let read =
                lane.log.read(&mut cx.io(), (self.partition, 0), load.next, bytes, &mut pieces);
            match read {
                Read::Waiting(id) => _ = lane.reads.insert(id, ReadOwner::Groups),
                // A later step brings the commit, or room for the read.
                Read::AtEnd | Read::Busy => return,
                _ => {}
            }
            self.on_read(cx.memory, read, &pieces);
            pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
        }
    }

    pub fn awaits(&self, (lane, read): (usize, ReadId)) -> bool {
        self.lane == lane && self.load.as_ref().is_some_and(|it| it.step == LoadStep::Reading(read))
    }

    pub fn on_read(&mut self, memory: &dyn Memory, read: Read, pieces: &[Piece]) {
        let Some(load) = &mut self.load else { return };
        load.step = match read {
            Read::Ready { bytes: 1.. } => {
                let bytes = pieces.iter().map(|it| memory.piece(*it)).collect::<Vec<_>>().concat();
                load.replay(&mut self.coordinator, &bytes).unwrap_or_else(|DecodeError| {
                    tracing::error!(
                        partition = self.partition.0,
                        offset = load.next.0,
                        "a record of __groups has an unknown format: upgrade this broker"
                    );
                    LoadStep::Failed
                })
            }
            Read::Waiting(id) => LoadStep::Reading(id),
            Read::Corrupt { to, .. } => LoadStep::Corrupt(to),
            Read::MarkedLost { to, .. } => return load.skip(self.partition, to),
            _ => LoadStep::AwaitingTick,
        };
    }

    /// Returns the lane if the load has met a corrupt entry. The load then waits for the repair.
    pub fn take_damage(&mut self) -> Option<usize> {
        let load = self.load.as_mut().filter(|it| matches!(it.step, LoadStep::Corrupt(_)))?;
        load.step = LoadStep::AwaitingTick;
        Some(self.lane)
    }

    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        context: &Context<'_>,
        from: Caller,
        request: GroupRequest,
    ) {
        // Members keep their sessions on a full disk, and while memory is short.
        let member_epoch = match &request {
            GroupRequest::Heartbeat(it)
                if it.subscription.is_none() && it.epoch != GroupHeartbeat::JOIN =>
            {
                Some(it.epoch)
            }
            _ => None,
        };
        let is_overloaded = self.coordinator.journal.backlog() >= BACKLOG_MAX || !cx.can_hold(0);
        let refusal = self.blocked.or(is_overloaded.then_some(OVERLOADED));
        let refusal = refusal.filter(|_| member_epoch.is_none());
        if let Some(refusal) = self.load.as_ref().map(|_| LOADING).or(refusal) {
            return connections.refuse(cx, from, refusal);
        }
        // A new epoch that cannot be committed would end the member's session.
        // Without new partitions, the heartbeats that pass add only a bounded number of records.
        let room = if self.blocked.is_some() || is_overloaded { Room::None } else { context.room };
        let answer = self.coordinator.handle(&Context { room, ..*context }, request);
        // Such an answer repeats a committed one.
        if let Ok(reply @ GroupReply::Heartbeat(it)) = &answer
            && (it.epoch > 0 && Some(it.epoch) == member_epoch && it.assignment.is_none())
        {
            return connections.reply(cx, from, Ok(reply.clone().into()));
        }
        let held_bytes = size_of::<Waiting>() + answer.as_ref().map_or(0, reply_bytes);
        if !cx.can_hold(held_bytes) {
            return connections.refuse(cx, from, NOT_COMMITTED);
        }
        *cx.held_bytes += held_bytes;
        let (end, deadline) = (self.coordinator.journal.end(), cx.now.monotonic + COMMIT_WAIT_MAX);
        self.waiting.push_back(Waiting { to: from, answer, end, deadline, held_bytes });
    }

    /// Appends one batch of the journal, if the lane takes batches now. Its commit brings the step for the next one.
    fn append(&mut self, cx: &mut Cx<'_>, lane: &mut Lane) -> Result<(), AppendError> {
        let journal = &mut self.coordinator.journal;
        if journal.backlog() == 0 || own_batch::must_wait(lane) {
            return Ok(());
        }
        let bytes_max = RECEIVE_BYTES.min(lane.log.config().body_bytes_max as usize);
        let mut batch = journal.next_batch(cx.now.wall, bytes_max);
        let appended =
            own_batch::append(cx, lane, self.partition, batch.record_count(), batch.finish())?;
        if let Some(appended) = appended {
            journal.on_appended(&batch, appended.base_offset);
        }
        Ok(())
    }

    pub fn cancel(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, callers: Callers) {
        let (canceled, kept): (VecDeque<_>, _) =
            self.waiting.drain(..).partition(|waiting| callers.contains(waiting.to));
        self.waiting = kept;
        canceled.into_iter().for_each(|waiting| waiting.finish(cx, connections, false));
    }

    pub fn fail_waiting(&mut self, cx: &mut Cx<'_>, connections: &mut Connections) {
        self.waiting.drain(..).for_each(|waiting| waiting.finish(cx, connections, false));
    }
}

impl Load {
    fn replay(
        &mut self,
        coordinator: &mut Coordinator,
        bytes: &[u8],
    ) -> Result<LoadStep, DecodeError> {
        for entry in Entries::new(bytes) {
            let (header, body) = entry.map_err(|_| DecodeError)?;
            coordinator.replay(&BatchView::parse(body).map_err(|_| DecodeError)?)?;
            self.next = header.next_offset();
        }
        Ok(LoadStep::Ready)
    }

    fn skip(&mut self, partition: PartitionId, end: Offset) {
        tracing::error!(
            partition = partition.0,
            from = self.next.0,
            to = end.0,
            "records of __groups are lost: members join again, and may process records twice"
        );
        *self = Self { next: end.max(self.next.next()), step: LoadStep::Ready, has_gaps: true };
    }
}

impl Waiting {
    fn finish(self, cx: &mut Cx<'_>, connections: &mut Connections, is_committed: bool) {
        *cx.held_bytes -= self.held_bytes;
        match self.answer {
            _ if !is_committed => connections.refuse(cx, self.to, NOT_COMMITTED),
            Ok(reply) => connections.reply(cx, self.to, Ok(reply.into())),
            Err((code, message)) => connections.refuse(cx, self.to, Refusal::new(code, message)),
        }
    }
}

/// Estimate of a reply's heap bytes.
fn reply_bytes(reply: &GroupReply) -> usize {
    const ITEM_BYTES: usize = 1 << 10;
    let partition = |it: &GroupPartition| {
        let text = it.committed.as_ref().map_or(0, |committed| committed.text.len());
        size_of::<GroupPartition>() + it.topic.len() + it.owner.len() + text
    };
    match reply {
        GroupReply::Heartbeat(it) => it.assignment.iter().flatten().map(partition).sum(),
        GroupReply::Changed(_) => 0,
        GroupReply::Offsets(it) => it.partitions.iter().map(partition).sum(),
        GroupReply::Describe(it) => {
            let subscriptions = it.members.iter().flat_map(|member| &member.subscription);
            subscriptions.map(|it| ITEM_BYTES + it.bytes() + size_of_val(&it.topics[..])).sum()
        }
        GroupReply::List(it) => it.groups.len() * ITEM_BYTES,
    }
}
