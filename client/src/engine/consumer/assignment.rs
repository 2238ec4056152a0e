//! Assignments: a consumer's partitions and their positions. Before a partition can be fetched, its assignment waits
//! for metadata and then resolves its position to an offset. `fetch.rs` does the fetching.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_protocol::ids::{Epoch, Offset};
use corelog_protocol::message::{OffsetSearch, Offsets, OffsetsAnswer, OffsetsQuery};

use super::accept::FetchedBatch;
use super::consumers::Consumers;
use super::follower_fetch::FollowerFetch;
use super::state::{Progress, State};
use crate::engine::cluster::context::Context;
use crate::engine::cluster::redirects::Redirects;
use crate::engine::cluster::topics::{Partition, Topics};
use crate::engine::step::ids::ConsumerId;
use crate::engine::{AssignmentId, Effects, Isolation, Position};
use crate::{Error, Refusal};

impl Position {
    /// The search that the leader must run to find this position's offset. None if the partition's start and end
    /// offsets are enough to resolve it.
    pub(crate) fn search(self) -> Option<OffsetSearch> {
        match self {
            Self::Beginning | Self::End | Self::Offset(_) => None,
            Self::Time(time) => Some(OffsetSearch::Timestamp(time)),
            Self::AppendTime(time) => Some(OffsetSearch::AppendTime(time)),
            Self::HighestTimestamp => Some(OffsetSearch::HighestTimestamp),
        }
    }

    /// The offset of this position, according to the leader's reply.
    pub(crate) fn offset_in(self, answer: &OffsetsAnswer, isolation: Isolation) -> Offset {
        let end = isolation.end(answer.stable_end, answer.committed_end);
        match self {
            Self::Beginning => answer.log_start,
            Self::End => end,
            Self::Offset(offset) => answer.jumps.resume_at(offset, answer.log_start),
            Self::Time(_) | Self::AppendTime(_) | Self::HighestTimestamp => {
                answer.offset_at.unwrap_or(end)
            }
        }
    }

    /// Whether this position may resolve to a different offset once new records are appended. For such a position, a
    /// group stores the resolved offset before it starts reading.
    pub(crate) fn moves_with_appends(self) -> bool {
        !matches!(self, Self::Beginning | Self::Offset(_))
    }
}

#[derive(Debug)]
pub(crate) struct Assignment {
    pub consumer: ConsumerId,
    /// Index of the topic. `None` if the topic name is invalid.
    pub topic: Option<usize>,
    pub name: Arc<str>,
    pub partition: u32,
    pub is_paused: bool,
    pub progress: Progress,
    /// Next offset to fetch.
    pub next_offset: Offset,
    /// The end of the partition, according to the latest fetch reply.
    pub known_end: Option<Offset>,
    /// Whether a broker has confirmed that `next_offset` is a valid offset in this partition. An offset given by the
    /// user may not exist.
    pub offset_confirmed: bool,
    /// If `next_offset` is below the log start offset, how many of the offsets between them are an offset jump.
    pub missed_jump_offsets: u64,
    /// Whether the last fetch ended with a small batch and the broker has more records.
    pub has_small_backlog: bool,
    /// Connection of the last fetch or offset query.
    pub connection: Option<usize>,
    pub leader: LeaderState,
    pub follower_fetch: FollowerFetch,
    pub buffer: Buffer,
}

/// Tracks contact with the leaders of the partition's lane.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    /// Epoch of the last known leader.
    pub epoch: Option<Epoch>,
    pub redirects: Redirects,
}

/// Batches that have been fetched but not yet taken, and the error that follows them.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    batches: VecDeque<FetchedBatch>,
    pub bytes: usize,
    pub error: Option<Error>,
    /// Whether the assignment is in its consumer's `readable` list.
    pub is_listed: bool,
}

impl Buffer {
    pub(crate) fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.error.is_none()
    }

    pub(crate) fn push(&mut self, batch: FetchedBatch) {
        self.bytes += batch.bytes();
        match self.batches.back_mut() {
            // A hidden batch has only markers or aborted records, and does not count against the fetch budget. Merge it
            // into the previous batch, so that hidden batches cannot pile up. As a result, an offset that is committed
            // after a transaction's last record also covers the marker that follows the record.
            Some(last) if batch.is_hidden() => last.end_offset = batch.end_offset,
            _ => self.batches.push_back(batch),
        }
        // The outage is over, so drop its error if the user has not seen it yet.
        self.error.take_if(|error| matches!(error, Error::Unreachable(_)));
    }

    pub(crate) fn put_back(&mut self, batch: FetchedBatch) {
        self.bytes += batch.bytes();
        self.batches.push_front(batch);
    }

    pub(crate) fn take(&mut self) -> Option<FetchedBatch> {
        let batch = self.batches.pop_front()?;
        self.bytes -= batch.bytes();
        Some(batch)
    }

    /// Offset of the next record to take.
    pub(crate) fn first_offset(&self) -> Option<Offset> {
        self.batches.front().map(|batch| batch.first_offset)
    }

    /// Drops all batches, and returns their total size in bytes.
    pub(crate) fn clear(&mut self) -> usize {
        self.batches.clear();
        std::mem::take(&mut self.bytes)
    }
}

impl Assignment {
    fn new(consumer: ConsumerId, topic: Option<usize>, name: Arc<str>, partition: u32) -> Self {
        Self {
            consumer,
            topic,
            name,
            partition,
            is_paused: false,
            progress: Progress::new(),
            next_offset: Offset(0),
            offset_confirmed: false,
            missed_jump_offsets: 0,
            has_small_backlog: false,
            known_end: None,
            connection: None,
            leader: LeaderState::default(),
            follower_fetch: FollowerFetch::default(),
            buffer: Buffer::default(),
        }
    }

    /// The partition and its leader. None until the topic's metadata is known.
    pub(crate) fn partition_in<'a>(&self, topics: &'a Topics) -> Option<&'a Partition> {
        topics.partition(self.topic?, self.partition)
    }

    pub(crate) fn state(&self) -> State {
        self.progress.state()
    }

    /// Invalidates the fetch in flight.
    pub(crate) fn cancel_fetch(&mut self) {
        self.progress.cancel_fetch();
        self.has_small_backlog = false;
    }

    /// Called when the position changes. Drops the fetched batches, invalidates the fetch in flight, and returns the
    /// freed budget.
    pub(crate) fn drop_fetched(&mut self) -> usize {
        self.cancel_fetch();
        self.buffer.clear()
    }
}

impl Consumers {
    pub(crate) fn assign<T>(
        &mut self,
        cx: &mut Context,
        consumer: ConsumerId,
        name: &str,
        partition: u32,
        position: Position,
        effects: &mut Effects<T>,
    ) -> AssignmentId {
        self.next_assignment += 1;
        self[consumer].assignment_count += 1;
        let id = AssignmentId(self.next_assignment);
        let topic = cx.topic(name).ok();
        self.assignments.insert(id, Assignment::new(consumer, topic, name.into(), partition));
        if let Some(topic) = topic {
            self.readers.entry(topic).or_default().all.insert((partition, id));
        }
        self.start(cx, id, position, effects);
        id
    }

    pub(crate) fn unassign(&mut self, cx: &mut Context, id: AssignmentId) {
        self.enter(cx, id, State::Idle);
        let Some(gone) = self.assignments.remove(&id) else { return };
        let consumer = &mut self[gone.consumer];
        consumer.used -= gone.buffer.bytes;
        consumer.assignment_count -= 1;
        consumer.paused.remove(&id);
        if gone.buffer.is_listed {
            consumer.readable.retain(|&other| other != id);
        }
        if let Some(readers) = gone.topic.and_then(|topic| self.readers.get_mut(&topic)) {
            readers.all.remove(&(gone.partition, id));
        }
        self.resume_starved(cx, gone.consumer);
    }

    pub(crate) fn seek<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        position: Position,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let (consumer, bytes) = (at.consumer, at.drop_fetched());
        at.buffer.error = None;
        self[consumer].used -= bytes;
        self.start(cx, id, position, effects);
        self.resume_starved(cx, consumer);
    }

    pub(crate) fn pause<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        is_paused: bool,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        at.is_paused = is_paused;
        let consumer = at.consumer;
        if is_paused {
            self[consumer].paused.insert(id);
            self.resume_starved(cx, consumer);
        } else {
            self[consumer].paused.remove(&id);
            self.schedule_fetch(cx, id);
            self.note_readable(id, effects);
        }
    }

    pub(crate) fn position(&self, id: AssignmentId) -> Option<Offset> {
        let at = self.assignments.get(&id)?;
        let next = at.state().has_offset().then_some(at.next_offset);
        at.buffer.first_offset().or(next)
    }

    /// See [`Assignment::missed_jump_offsets`].
    pub(crate) fn missed_jump_offsets(&self, id: AssignmentId) -> u64 {
        self.assignments.get(&id).map_or(0, |at| at.missed_jump_offsets)
    }

    pub(crate) fn isolation(&self, id: AssignmentId) -> Option<Isolation> {
        Some(self[self.assignments.get(&id)?.consumer].config.isolation)
    }

    /// Starts to read from `position`: waits for metadata, or queries the offset, or fetches.
    pub(crate) fn start<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        position: Position,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let topic = match cx.topic(&at.name) {
            Ok(topic) => topic,
            Err(error) => return self.fail(cx, id, error, effects),
        };
        if cx.topics[topic].must_wait_for(Some(at.partition)) {
            self.enter(cx, id, State::AwaitingMetadata(position));
            return cx.describe_topic(topic);
        }
        if at.partition >= cx.topics[topic].partition_count {
            let (topic, partition) = (Arc::clone(&at.name), at.partition);
            return self.fail(cx, id, Error::UnknownPartition { topic, partition }, effects);
        }

        let leader = at.partition_in(&cx.topics).filter(|it| it.leader().is_some()).copied();
        at.leader.epoch = at.leader.epoch.or(leader.map(|it| it.epoch));
        if let Position::Offset(offset) = position {
            at.next_offset = offset;
            at.offset_confirmed = false;
            self.enter(cx, id, State::Idle);
            return self.schedule_fetch(cx, id);
        }

        at.connection = leader.map(|it| it.connection);
        at.follower_fetch.is_active = false;
        match at.connection {
            Some(connection) => self.enter(cx, id, State::ResolvingOffset { position, connection }),
            None => {
                self.enter(cx, id, State::AwaitingLeader(position));
                cx.describe_topic(topic);
            }
        }
    }

    /// The position that an offset query of this generation has to resolve. Returns `None` if the query is stale.
    pub(crate) fn queried_position(&self, id: AssignmentId, generation: u64) -> Option<Position> {
        let at = self.assignments.get(&id).filter(|at| at.progress.generation() == generation)?;
        at.state().unresolved()
    }

    /// Encodes the offset query of an assignment. Returns false if the query is no longer needed.
    pub(crate) fn encode_offset_query(
        &self,
        topics: &Topics,
        correlation: u64,
        id: AssignmentId,
        generation: u64,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(position) = self.queried_position(id, generation) else { return false };
        let partition = self.assignments.get(&id).and_then(|at| at.partition_in(topics));
        let Some(partition) = partition.map(|it| it.id) else { return false };
        let search = position.search();
        Offsets { partitions: vec![OffsetsQuery { partition, search, search_start: Offset(0) }] }
            .encode(correlation, out);
        true
    }

    pub(crate) fn on_offset_resolved<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        generation: u64,
        answer: Result<OffsetsAnswer, Refusal>,
        effects: &mut Effects<T>,
    ) {
        let Some(isolation) = self.isolation(id) else { return };
        let Some(position) = self.queried_position(id, generation) else { return };
        let Some(at) = self.assignments.get_mut(&id) else { return };
        match answer {
            Ok(answer @ OffsetsAnswer { error: None, committed_end, .. }) => {
                at.next_offset = position.offset_in(&answer, isolation);
                at.progress.end_wait();
                at.leader.redirects.count = 0;
                at.follower_fetch.on_leader_end(committed_end);
                at.offset_confirmed = !matches!(position, Position::Offset(_));
                if position.moves_with_appends() {
                    cx.requests.wake_member(at.consumer);
                }
                self.schedule_fetch(cx, id);
            }
            Ok(OffsetsAnswer { error: Some(code), .. }) => {
                self.on_read_refused(cx, id, Refusal::new(code), 0, effects);
            }
            Err(refusal) => {
                let hint = cx.hint_nanos(&refusal);
                self.on_read_refused(cx, id, refusal, hint, effects);
            }
        }
    }

    /// Starts the assignments that waited for this topic's metadata.
    pub(crate) fn start_waiting<T>(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        let readers = self.readers.get_mut(&topic);
        for id in readers.map(|it| std::mem::take(&mut it.waiting)).unwrap_or_default() {
            self.resume(cx, id, effects);
        }
    }

    /// Ends an assignment's wait, and continues with its next step.
    pub(crate) fn resume<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        effects: &mut Effects<T>,
    ) {
        let Some(state) = self.assignments.get(&id).map(Assignment::state) else { return };
        if let Some(position) = state.unresolved() {
            self.start(cx, id, position, effects);
        } else if state.has_offset() {
            self.enter(cx, id, State::Idle);
            self.schedule_fetch(cx, id);
        }
    }

    /// Moves a topic's readers to the new leaders or closest replicas, without waiting for replies from the old ones.
    pub(crate) fn follow_leaders<T>(
        &mut self,
        cx: &mut Context,
        topic: usize,
        effects: &mut Effects<T>,
    ) {
        for id in self.readers_of(topic) {
            let Some(at) = self.assignments.get(&id) else { continue };
            let state = at.state();
            if matches!(state, State::AwaitingMetadata(_) | State::Failed) {
                continue;
            }
            let partition = at.partition_in(&cx.topics).filter(|it| it.leader().is_some()).copied();
            let leader = partition.map(|it| it.connection);
            let target = if state.has_offset() { self.preferred_source(cx, id) } else { leader };

            let Some(at) = self.assignments.get_mut(&id) else { continue };
            let epoch = partition.map(|it| it.epoch);
            let is_elected = epoch.is_some() && epoch != at.leader.epoch;
            if is_elected {
                at.leader.epoch = epoch;
                at.leader.redirects.reset_on_election(cx.now);
            }

            // Let a fetch that is in flight at the leader finish, even if another replica is closer.
            let may_stay =
                target == at.connection || state == State::Fetching && leader == at.connection;
            let may_retry_now = state.is_redirected() && at.leader.redirects.may_retry_now();
            if target.is_none() || may_stay && !(is_elected && may_retry_now) {
                continue;
            }
            at.cancel_fetch();
            at.connection = None;

            // An assignment that is waiting for budget or for its backoff finds the new broker when that wait ends.
            if may_retry_now || !matches!(state, State::Starved | State::BackingOff { .. }) {
                self.resume(cx, id, effects);
            }
        }
    }

    /// Fails all assignments of a topic.
    pub(crate) fn fail_topic<T>(
        &mut self,
        cx: &mut Context,
        topic: usize,
        error: &Error,
        effects: &mut Effects<T>,
    ) {
        for id in self.readers_of(topic) {
            if self.assignments.get(&id).is_some_and(|at| at.state() != State::Failed) {
                self.fail(cx, id, error.clone(), effects);
            }
        }
    }

    /// Stops an assignment with an error.
    pub(crate) fn fail<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        if let Some(at) = self.assignments.get_mut(&id) {
            at.buffer.error = Some(error);
            self.enter(cx, id, State::Failed);
            self.note_readable(id, effects);
        }
    }
}
