//! A member's state, and the calls that the application makes on it.

use std::collections::{BTreeMap, VecDeque};

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{GROUPS_TOPIC, GroupPartition};

use super::claims::{Claims, Delivered};
use super::commits::{Committer, Wanted};
use super::missing_topics::MissingTopics;
use super::positions::Beginning;
use super::session::{Life, Session};
use super::unfinished::Unfinished;
use super::{
    Commits, ConsumedRecord, FetchedBatch, GroupConfig, GroupError, GroupEvent, Rebalance,
    TopicPartition,
};
use crate::engine::cluster::context::Context;
use crate::engine::consumer::consumers::{Consumers, Taken};
use crate::engine::{
    AssignmentId, BatchRecords, ConsumerId, Effect, Effects, Fetched, Monotonic, Position,
};
use crate::{Error, ErrorCode, Refusal};

/// How long the member delays releasing a revoked partition while the application still holds its records, in ns. The
/// wait is bounded because the application may hold those records until more records arrive.
const FINISHING_NANOS_MAX: u64 = 5_000_000_000;

const FENCED: &str =
    "a newer member has taken over this instance id: stop this one, or give each its own id";

#[derive(Debug)]
pub(crate) struct MemberState {
    pub(super) config: GroupConfig,
    pub(super) session: Session,
    pub(super) committer: Committer,
    pub(super) claims: Claims,
    pub(super) missing_topics: MissingTopics,
    /// The partitions that the member has not released, keyed by reader.
    pub(super) owned: BTreeMap<AssignmentId, Owned>,
    /// Rebalance events and errors, which are returned to the application before any further record.
    notices: VecDeque<Result<Rebalance, GroupError>>,
    /// Batch that is being returned record by record.
    current: Option<BatchRecords>,
    pub(super) in_progress: InProgress,
    /// The time at which the application became busy processing and stopped asking for more records.
    pub(super) busy_since: Option<Monotonic>,
}

/// The last event returned to the application. The application's next call marks the event as finished.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) enum InProgress {
    #[default]
    Nothing,
    /// Records from this offset on.
    Records(AssignmentId, Offset),
    Revocation(Vec<TopicPartition>),
}

#[derive(Debug)]
pub(super) struct Owned {
    pub id: PartitionId,
    pub name: TopicPartition,
    pub stage: Stage,
    /// The position at which reading started, or the target of the last seek.
    pub start: Position,
    /// Offset after the last record that was returned since `start` was set. If no record has been returned yet and
    /// `start` is the end or a time, this is the resolved offset of `start`.
    pub returned: Option<Offset>,
    /// The value of `returned` before the last seek, capped at the seek's target offset. Commits use it until a record
    /// is returned from the new position.
    before_seek: Option<Offset>,
    /// The records that the application has received since the assignment or the last rewind.
    pub delivered: Option<Delivered>,
    pub unfinished: Unfinished,
    pub committed: Option<Offset>,
    pub wanted: Option<Wanted>,
    /// Whether `start` is the group's first position in the partition. If so, `start` is committed as soon as it is
    /// resolved.
    pub commits_start: bool,
    /// Number of the partition's records that the group has lost to retention or a trim. Every commit carries this
    /// number.
    pub lost: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    Reading,
    /// A broker did not know the partition, or received a corrupted fetch. After the next heartbeat, the partition is
    /// either revoked or read again.
    Unknown,
    /// The partition is waiting for the application to handle the revocation.
    Revoking,
    /// The partition is waiting for the application to finish the records that it holds. The wait ends at this time at
    /// the latest.
    Finishing(Monotonic),
    /// The partition is waiting for its last commit.
    Releasing,
}

/// A group member, borrowed from its engine by [`Engine::member`](crate::engine::Engine::member).
#[derive(Debug)]
pub struct Member<'a, T> {
    pub(crate) id: ConsumerId,
    pub(crate) state: &'a mut MemberState,
    pub(crate) cx: &'a mut Context,
    pub(crate) consumers: &'a mut Consumers,
    pub(crate) effects: &'a mut Effects<T>,
}

impl MemberState {
    /// Creates a member. Fails if a name or the subscription is out of bounds.
    pub(crate) fn checked(config: GroupConfig, cx: &mut Context) -> Result<Self, Error> {
        let state = Self::new(config, cx);
        let checked = state.config.subscription.check().and(state.heartbeat().check());
        checked.map_err(|error| Error::InvalidArgument(error.reason))?;
        if state.config.subscription.topics.iter().any(|topic| topic == GROUPS_TOPIC) {
            return Err(Error::InvalidArgument("a group cannot read the internal topic __groups"));
        }
        Ok(state)
    }

    pub(super) fn new(config: GroupConfig, cx: &mut Context) -> Self {
        Self {
            config,
            session: Session::new(cx),
            committer: Committer::default(),
            claims: Claims::default(),
            missing_topics: MissingTopics::default(),
            owned: BTreeMap::new(),
            notices: VecDeque::new(),
            current: None,
            in_progress: InProgress::Nothing,
            busy_since: None,
        }
    }

    pub(crate) fn current(&self) -> Option<&BatchRecords> {
        self.current.as_ref()
    }

    pub(crate) fn has_left(&self) -> bool {
        self.session.life == Life::Left
    }
}

impl<T> Member<'_, T> {
    /// Marks the previous event as processed, and returns the next event. A data event contains a single record.
    pub fn next_record(&mut self) -> Option<GroupEvent<ConsumedRecord>> {
        self.next(|member| {
            loop {
                if let Some(records) = &mut member.state.current
                    && let Some(record) = records.next()
                {
                    let (reader, end) = (records.batch().assignment, records.offset());
                    member.on_returned(reader, record.offset(), end);
                    member.on_delivered(reader, record.offset(), end);
                    return Some(record);
                }
                member.state.current = None;
                let records = member.take()?.into_iter();
                if records.len() == 0 {
                    // The batch covers only compacted offsets, markers or aborted records, so there is nothing to
                    // process.
                    member.on_returned(
                        records.batch().assignment,
                        records.offset(),
                        records.offset(),
                    );
                }
                member.state.current = Some(records);
            }
        })
    }

    /// Like [`next_record`](Self::next_record), but a data event contains a whole batch.
    pub fn next_batch(&mut self) -> Option<GroupEvent<FetchedBatch>> {
        self.next(|member| {
            member.give_back();
            let batch = member.take()?;
            member.on_returned(batch.assignment, batch.first_offset, batch.end_offset);
            if !batch.is_hidden() {
                member.on_delivered(batch.assignment, batch.first_offset, batch.end_offset);
            }
            Some(batch)
        })
    }

    fn next<D>(&mut self, take: impl FnOnce(&mut Self) -> Option<D>) -> Option<GroupEvent<D>> {
        self.finish_event();
        if self.state.session.life == Life::Fenced && self.state.notices.is_empty() {
            let message = FENCED.into();
            let refusal = Refusal { message, ..Refusal::new(ErrorCode::FencedInstance) };
            let (group, error) = (self.state.config.group.as_str().into(), Error::Refused(refusal));
            return Some(GroupEvent::Error(GroupError { group, partition: None, error }));
        }
        // Without a valid session, other members may own the partitions already.
        let may_read =
            self.state.notices.is_empty() && self.cx.now < self.state.session.valid_until;
        let event = match may_read.then(|| take(self)).flatten() {
            Some(data) => GroupEvent::Data(data),
            None => self
                .state
                .notices
                .pop_front()?
                .map_or_else(GroupEvent::Error, GroupEvent::Rebalance),
        };
        if let GroupEvent::Rebalance(Rebalance::Revoked(names)) = &event {
            self.state.in_progress = InProgress::Revocation(names.clone());
        }
        self.state.busy_since = Some(self.cx.now);
        Some(event)
    }

    /// Counts the previous event as processed.
    pub fn finish_event(&mut self) {
        self.state.busy_since = None;
        if let InProgress::Revocation(names) = std::mem::take(&mut self.state.in_progress) {
            let revoked = self.state.owned.values_mut().filter(|it| it.stage == Stage::Revoking);
            let handled = revoked.filter(|it| names.binary_search(&it.name).is_ok());
            // With manual commits there is no final automatic commit, so there is no point in waiting for the
            // application to finish its records.
            let is_manual = self.state.config.commits == Commits::Manual;
            let until = self.cx.now.after(if is_manual { 0 } else { FINISHING_NANOS_MAX });
            handled.for_each(|owned| owned.stage = Stage::Finishing(until));
            self.advance();
        }
        if matches!(self.state.session.life, Life::Stalled(_)) {
            self.state.session.life = Life::Active;
            self.advance();
        }
    }

    fn take(&mut self) -> Option<FetchedBatch> {
        loop {
            match self.consumers.take(self.cx, self.id, self.effects)? {
                Taken::Fetched(Fetched::Batch(batch)) if self.is_recreated(batch.assignment) => {
                    let error = Error::TopicRecreated(batch.topic);
                    self.consumers.fail_damaged(self.cx, batch.assignment, error, self.effects);
                }
                Taken::Fetched(Fetched::Batch(batch)) => return Some(batch),
                Taken::Fetched(Fetched::Error {
                    assignment,
                    error: Error::OffsetOutOfRange { offset, log_start, committed_end },
                    topic,
                    partition,
                }) => {
                    if self.is_recreated(assignment) {
                        self.consumers.fail(
                            self.cx,
                            assignment,
                            Error::TopicRecreated(topic),
                            self.effects,
                        );
                        continue;
                    }
                    let name = TopicPartition { topic, partition };
                    self.on_out_of_range(assignment, name, offset, log_start, committed_end);
                    return None;
                }
                Taken::Fetched(Fetched::Error {
                    assignment,
                    error:
                        Error::UnknownTopic(_)
                        | Error::UnknownPartition { .. }
                        | Error::TopicRecreated(_)
                        | Error::Refused(Refusal { code: ErrorCode::Malformed, .. }),
                    ..
                }) => {
                    _ = self
                        .state
                        .owned
                        .entry(assignment)
                        .and_modify(|it| it.stage = Stage::Unknown)
                }
                Taken::Fetched(Fetched::Error { topic, partition, error, .. }) => {
                    self.report(Some(TopicPartition { topic, partition }), error);
                    return None;
                }
                Taken::Damaged => {}
            }
        }
    }

    /// Whether an owned partition's name now refers to a different partition, because its topic was deleted and
    /// recreated.
    pub(super) fn is_recreated(&self, reader: AssignmentId) -> bool {
        let read =
            self.consumers.assignments.get(&reader).and_then(|it| it.partition_in(&self.cx.topics));
        read.zip(self.state.owned.get(&reader)).is_some_and(|(read, owned)| read.id != owned.id)
    }

    fn on_returned(&mut self, reader: AssignmentId, first: Offset, end: Offset) {
        self.state.in_progress = InProgress::Records(reader, first);
        self.state.owned.entry(reader).and_modify(|it| it.returned = Some(end));
    }

    /// Returns the unread remainder of the current batch to its reader, so that pauses, seeks and unassignment apply to
    /// the remainder too.
    fn give_back(&mut self) {
        if let Some(records) = self.state.current.take().filter(|it| it.len() > 0) {
            self.consumers.give_back(self.cx, records.into_batch(), self.effects);
        }
    }

    /// The id under which the member appears in its group. It changes when the member rejoins.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.state.session.id
    }

    /// The partitions that the member reads, sorted.
    #[must_use]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        let read = self
            .state
            .owned
            .values()
            .filter(|it| matches!(it.stage, Stage::Reading | Stage::Unknown));
        sorted(read.map(|it| it.name.clone()).collect())
    }

    /// Continues a partition from `position`, and clears its error. This does not move the committed offset back.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn seek(&mut self, topic: &str, partition: u32, position: Position) -> Result<(), Error> {
        self.seek_reader(self.reader(topic, partition)?, position);
        Ok(())
    }

    pub(super) fn seek_reader(&mut self, reader: AssignmentId, position: Position) {
        self.give_back();
        let target = if let Position::Offset(offset) = position { Some(offset) } else { None };
        self.state.owned.entry(reader).and_modify(|it| {
            it.before_seek = it.returned.take().or(it.before_seek).min(target);
            (it.start, it.commits_start) = (position, false);
            it.forget_dropped_for_seek(position);
        });
        self.consumers.seek(self.cx, reader, position, self.effects);
    }

    /// Pauses (true) or resumes a partition. The member keeps the partition while it is paused.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn pause(&mut self, topic: &str, partition: u32, is_paused: bool) -> Result<(), Error> {
        let reader = self.reader(topic, partition)?;
        self.give_back();
        self.consumers.pause(self.cx, reader, is_paused, self.effects);
        Ok(())
    }

    pub(super) fn reader(&self, topic: &str, partition: u32) -> Result<AssignmentId, Error> {
        let mut owned = self.state.owned.iter();
        let found =
            owned.find(|(_, it)| it.name.partition == partition && &*it.name.topic == topic);
        found
            .map(|(id, _)| *id)
            .ok_or_else(|| Error::NotAssigned { topic: topic.into(), partition })
    }

    /// Stops reading the partitions that are not in the new assignment, and starts reading the added ones.
    pub(super) fn on_assignment(&mut self, assignment: Vec<GroupPartition>, beginning: Beginning) {
        self.give_back();
        let mut new: BTreeMap<_, _> = assignment.into_iter().map(|it| (it.id, it)).collect();
        let (mut revoked, mut assigned) = (Vec::new(), Vec::new());
        for (&reader, owned) in &mut self.state.owned {
            if new.remove(&owned.id).is_none()
                && matches!(owned.stage, Stage::Reading | Stage::Unknown)
            {
                owned.stage = Stage::Revoking;
                owned.returned = owned.position(self.consumers, reader);
                self.consumers.unassign(self.cx, reader);
                revoked.push(owned.name.clone());
            }
        }
        for GroupPartition { id, topic, index, committed, .. } in new.into_values() {
            let lost = committed.as_ref().map_or(0, |committed| committed.lost);
            let committed = committed.map(|it| it.offset);
            let configured = self.state.config.start;
            let start = committed.map_or(beginning.start_in(id, configured), Position::Offset);
            let commits_start = committed.is_none() && configured.moves_with_appends();
            let reader =
                self.consumers.assign(self.cx, self.id, &topic, index, start, self.effects);
            let name = TopicPartition { topic: topic.into(), partition: index };
            assigned.push(name.clone());
            let (stage, returned, wanted) = (Stage::Reading, None, None);
            self.state.owned.insert(
                reader,
                Owned {
                    id,
                    name,
                    stage,
                    start,
                    returned,
                    before_seek: None,
                    delivered: None,
                    unfinished: Unfinished::default(),
                    committed,
                    wanted,
                    commits_start,
                    lost,
                },
            );
        }
        self.announce(Rebalance::Revoked, revoked);
        self.announce(Rebalance::Assigned, assigned);
    }

    /// Restarts the partitions that another broker reported as unknown, although the coordinator knows them.
    pub(super) fn restart_unknown(&mut self) {
        for (&reader, owned) in
            self.state.owned.iter_mut().filter(|it| it.1.stage == Stage::Unknown)
        {
            owned.stage = Stage::Reading;
            let position = owned.returned.map_or(owned.start, Position::Offset);
            self.consumers.seek(self.cx, reader, position, self.effects);
        }
    }

    /// Drops all partitions without a commit.
    pub(super) fn lose_partitions(&mut self, error: &Error) {
        self.stop_reading();
        self.fail_commits(error);
        self.state.in_progress = InProgress::Nothing;
        // Drop pending revocations. If the application handled one of them after the member had rejoined, the member
        // would release a partition that belongs to the new session.
        self.state.notices.retain(|it| !matches!(it, Ok(Rebalance::Revoked(_))));
        self.state.owned.values().for_each(|owned| self.state.claims.on_given_up(owned));
        let lost = std::mem::take(&mut self.state.owned).into_values();
        self.announce(Rebalance::Lost, lost.map(|it| it.name).collect());
    }

    /// The error that a commit returns if a partition was lost and the application has not been notified of the loss
    /// yet.
    pub(super) fn unreported_loss(&self) -> Option<Error> {
        self.state.notices.iter().find_map(|notice| {
            let Ok(Rebalance::Lost(names)) = notice else { return None };
            let TopicPartition { topic, partition } = names.first()?.clone();
            Some(Error::NotAssigned { topic, partition })
        })
    }

    pub(super) fn stop_reading(&mut self) {
        self.state.current = None;
        self.state.owned.keys().for_each(|reader| self.consumers.unassign(self.cx, *reader));
    }

    fn announce(
        &mut self,
        change: fn(Vec<TopicPartition>) -> Rebalance,
        names: Vec<TopicPartition>,
    ) {
        if !names.is_empty() {
            self.state.notices.push_back(Ok(change(sorted(names))));
            self.effects.push(Effect::Readable { consumer: self.id });
        }
    }

    pub(super) fn report(&mut self, partition: Option<TopicPartition>, error: Error) {
        let notice =
            Err(GroupError { group: self.state.config.group.as_str().into(), partition, error });
        if !self.state.notices.contains(&notice) {
            self.state.notices.push_back(notice);
            self.effects.push(Effect::Readable { consumer: self.id });
        }
    }

    /// Whether the application's next call would return something.
    pub(super) fn has_events(&self) -> bool {
        let has_data = self.state.current.is_some() || !self.consumers[self.id].readable.is_empty();
        !self.state.notices.is_empty() || has_data && self.cx.now < self.state.session.valid_until
    }
}

impl Owned {
    /// The highest offset that is committed or waiting to be committed.
    pub fn highest_commit(&self) -> Option<Offset> {
        self.wanted.as_ref().map(Wanted::offset).max(self.committed)
    }

    /// The offset to commit once all returned records are processed.
    ///
    /// Before the first record, this is the resolved start position, so that the group notices if any records at or
    /// after that position are deleted. An offset supplied by the application is not used, because it may not exist.
    pub fn position(&self, consumers: &Consumers, reader: AssignmentId) -> Option<Offset> {
        let is_resolved = !matches!(self.start, Position::Offset(_));
        self.returned
            .or(self.before_seek)
            .or_else(|| consumers.position(reader).filter(|_| is_resolved))
    }
}

fn sorted(mut names: Vec<TopicPartition>) -> Vec<TopicPartition> {
    names.sort_unstable();
    names
}
