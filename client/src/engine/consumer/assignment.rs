//! Assignments: the partitions of a consumer, their positions, and the steps until a partition can be fetched: metadata,
//! then the offset of the position. `fetch.rs` does the fetching.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_protocol::ids::{Epoch, Offset};
use corelog_protocol::message::{OffsetSearch, Offsets, OffsetsAnswer, OffsetsQuery};

use super::accept::FetchedBatch;
use super::consumers::Consumers;
use super::follower_fetch::FollowerFetch;
use crate::engine::cluster::context::{Context, Retry};
use crate::engine::cluster::redirects::Redirects;
use crate::engine::cluster::topics::{Partition, Topics};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::ids::ConsumerId;
use crate::engine::step::time::Monotonic;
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
            Self::Offset(offset) => offset,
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
    /// None: the name is invalid.
    pub topic: Option<usize>,
    pub name: Arc<str>,
    pub partition: u32,
    pub is_paused: bool,
    pub stage: Stage,
    /// Next offset to fetch.
    pub next_offset: Offset,
    /// The end of the partition, according to the latest fetch reply.
    pub known_end: Option<Offset>,
    /// Whether a broker has confirmed that `next_offset` is a position of this partition. An offset given by the user
    /// may not exist.
    pub offset_confirmed: bool,
    /// Increases with every seek or change of replica. Replies to requests of an earlier generation are ignored.
    pub generation: u64,
    pub fetch: FetchState,
    /// Whether the last fetch ended with a small batch and the broker has more records.
    pub has_small_backlog: bool,
    /// Connection of the last fetch or offset query.
    pub connection: Option<usize>,
    pub leader: LeaderState,
    pub follower_fetch: FollowerFetch,
    pub buffer: Buffer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Stage {
    /// Waits for the topic's metadata.
    AwaitingMetadata(Position),
    /// Waits for the offset of this position.
    ResolvingOffset(Position),
    Fetching,
    /// Stopped by an error, which the user may not have taken yet.
    Failed,
}

/// The next fetch or offset query of an assignment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FetchState {
    Idle,
    /// Waits in a list: `fetchable` of its connection, `starved` of its consumer, or the engine's `retries`.
    Queued,
    /// In a fetch, or watched by the broker.
    InFlight,
}

/// Tracks contact with the leaders of the partition's lane.
#[derive(Debug, Default)]
pub(crate) struct LeaderState {
    /// Epoch of the last known leader.
    pub epoch: Option<Epoch>,
    pub redirects: Redirects,
    /// Time of the retry after a broker refused because it does not lead the lane.
    pub retry_at: Option<Monotonic>,
}

/// Batches that have been fetched but not yet taken, and the error that follows them.
#[derive(Debug, Default)]
pub(crate) struct Buffer {
    batches: VecDeque<FetchedBatch>,
    pub bytes: usize,
    pub error: Option<Error>,
    /// The assignment is listed in `readable` of its consumer.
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
            // into the previous batch, so that hidden batches cannot pile up. This also lets an offset commit after a
            // transaction's last record include the marker that follows it.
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

    /// Drops all batches, and returns their bytes.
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
            stage: Stage::Failed,
            next_offset: Offset(0),
            offset_confirmed: false,
            generation: 0,
            fetch: FetchState::Idle,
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

    /// Invalidates the fetch in flight.
    pub(crate) fn cancel_fetch(&mut self) {
        self.generation += 1;
        self.has_small_backlog = false;
        self.end_fetch();
    }

    pub(crate) fn end_fetch(&mut self) {
        if self.fetch == FetchState::InFlight {
            self.fetch = FetchState::Idle;
        }
    }

    /// Called when the assignment has been removed from the list that it was waiting in.
    pub(crate) fn unqueue(&mut self) {
        if self.fetch == FetchState::Queued {
            self.fetch = FetchState::Idle;
        }
    }

    /// Drops fetched batches and invalidates the fetch in flight, since the position changes. Returns the freed budget.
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
        self.dequeue(cx, id);
        let Some(gone) = self.assignments.remove(&id) else { return };
        let consumer = &mut self[gone.consumer];
        consumer.used -= gone.buffer.bytes;
        consumer.assignment_count -= 1;
        consumer.paused.remove(&id);
        if gone.buffer.is_listed {
            consumer.readable.retain(|&other| other != id);
        }
        if let Some(readers) = gone.topic.and_then(|topic| self.readers.get_mut(&topic)) {
            readers.waiting.retain(|&other| other != id);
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
        self.dequeue(cx, id);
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
        let next = (at.stage == Stage::Fetching).then_some(at.next_offset);
        at.buffer.first_offset().or(next)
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
        at.stage = Stage::AwaitingMetadata(position);
        let topic = match cx.topic(&at.name) {
            Ok(topic) => topic,
            Err(error) => return self.fail(id, error, effects),
        };
        if cx.topics[topic].must_wait_for(Some(at.partition)) {
            let waiting = &mut self.readers.entry(topic).or_default().waiting;
            if !waiting.contains(&id) {
                waiting.push(id);
            }
            return cx.describe_topic(topic);
        }
        if at.partition >= cx.topics[topic].partition_count {
            let (topic, partition) = (Arc::clone(&at.name), at.partition);
            return self.fail(id, Error::UnknownPartition { topic, partition }, effects);
        }
        let leader = at.partition_in(&cx.topics).filter(|it| it.leader().is_some()).copied();
        at.leader.epoch = at.leader.epoch.or(leader.map(|it| it.epoch));
        if let Position::Offset(offset) = position {
            at.stage = Stage::Fetching;
            at.next_offset = offset;
            at.offset_confirmed = false;
            return self.schedule_fetch(cx, id);
        }
        at.stage = Stage::ResolvingOffset(position);
        let generation = at.generation;
        self.dequeue(cx, id);
        let connection = leader.map(|it| it.connection);
        if let Some(at) = self.assignments.get_mut(&id) {
            at.connection = connection;
            at.follower_fetch.is_active = false;
        }
        match connection {
            Some(connection) => cx.connections[connection]
                .control_requests
                .push_back(ControlRequest::ResolveOffset(id, generation)),
            None => cx.describe_topic(topic),
        }
    }

    /// Whether the reply to an offset query is still needed.
    pub(crate) fn needs_offset(&self, id: AssignmentId, generation: u64) -> bool {
        self.assignments.get(&id).is_some_and(|at| at.generation == generation)
    }

    /// Encodes the offset query of an assignment. Returns false if it is no longer needed.
    pub(crate) fn encode_offset_query(
        &self,
        topics: &Topics,
        correlation: u64,
        id: AssignmentId,
        generation: u64,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(at) = self.assignments.get(&id).filter(|at| at.generation == generation) else {
            return false;
        };
        let Some(partition) = at.partition_in(topics).map(|it| it.id) else { return false };
        let Stage::ResolvingOffset(position) = at.stage else { return false };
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
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let Stage::ResolvingOffset(position) = at.stage else { return };
        if at.generation != generation {
            return;
        }
        match answer {
            Ok(answer @ OffsetsAnswer { error: None, committed_end, .. }) => {
                at.next_offset = position.offset_in(&answer, isolation);
                at.stage = Stage::Fetching;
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
            if let Some(&Assignment { stage: Stage::AwaitingMetadata(position), .. }) =
                self.assignments.get(&id)
            {
                self.start(cx, id, position, effects);
            }
        }
    }

    /// Continues an assignment with its next step, after a delay.
    pub(crate) fn on_retry<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        at.unqueue();
        at.leader.retry_at = None;
        self.resume(cx, id, effects);
    }

    /// Continues an assignment with its next step.
    fn resume<T>(&mut self, cx: &mut Context, id: AssignmentId, effects: &mut Effects<T>) {
        match self.assignments.get(&id).map(|at| at.stage) {
            Some(Stage::ResolvingOffset(position)) => self.start(cx, id, position, effects),
            Some(Stage::Fetching) => self.schedule_fetch(cx, id),
            Some(Stage::AwaitingMetadata(_) | Stage::Failed) | None => {}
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
            if !matches!(at.stage, Stage::ResolvingOffset(_) | Stage::Fetching) {
                continue;
            }
            let partition = at.partition_in(&cx.topics).filter(|it| it.leader().is_some()).copied();
            let leader = partition.map(|it| it.connection);
            let target = match at.stage {
                Stage::Fetching => self.preferred_source(cx, id),
                _ => leader,
            };
            let Some(at) = self.assignments.get_mut(&id) else { continue };
            let epoch = partition.map(|it| it.epoch);
            let is_elected = epoch.is_some() && epoch != at.leader.epoch;
            if is_elected {
                at.leader.epoch = epoch;
                at.leader.redirects.reset_on_election(cx.now);
            }
            // A fetch in flight at the leader may finish, even if a replica is closer.
            let is_fetching = at.fetch == FetchState::InFlight;
            let may_stay = target == at.connection || is_fetching && leader == at.connection;
            let may_retry_now = at.leader.redirects.may_retry_now();
            let skips_delay = is_elected && at.leader.retry_at.is_some() && may_retry_now;
            if target.is_none() || may_stay && !skips_delay {
                continue;
            }
            at.cancel_fetch();
            if let Some(retry_at) = at.leader.retry_at.filter(|_| may_retry_now) {
                at.leader.retry_at = None;
                at.unqueue();
                cx.retries.remove(&(retry_at, Retry::Assignment(id)));
            }
            self.dequeue(cx, id);
            let Some(at) = self.assignments.get_mut(&id) else { continue };
            at.connection = None;
            // An assignment that is waiting for budget resumes by itself, but an offset query was dropped along with
            // the old connection.
            let lacks_answer =
                matches!(at.stage, Stage::ResolvingOffset(_)) && at.leader.retry_at.is_none();
            if at.fetch != FetchState::Queued || lacks_answer {
                self.resume(cx, id, effects);
            }
        }
    }

    /// Fails all assignments of a topic.
    pub(crate) fn fail_topic<T>(&mut self, topic: usize, error: &Error, effects: &mut Effects<T>) {
        let Some(readers) = self.readers.get_mut(&topic) else { return };
        readers.waiting.clear();
        for id in self.readers_of(topic) {
            if self.assignments.get(&id).is_some_and(|at| at.stage != Stage::Failed) {
                self.fail(id, error.clone(), effects);
            }
        }
    }

    /// Fails an assignment that has been taken from the list of its connection, unless it has failed already.
    pub(crate) fn fail_queued<T>(
        &mut self,
        id: AssignmentId,
        error: &Error,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        at.unqueue();
        if at.stage != Stage::Failed {
            self.fail(id, error.clone(), effects);
        }
    }

    /// Stops an assignment with an error.
    pub(crate) fn fail<T>(&mut self, id: AssignmentId, error: Error, effects: &mut Effects<T>) {
        if let Some(at) = self.assignments.get_mut(&id) {
            at.stage = Stage::Failed;
            at.buffer.error = Some(error);
            self.note_readable(id, effects);
        }
    }
}
