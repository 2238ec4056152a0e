//! A member's offset commits. Each partition has at most one pending offset, so a later commit replaces an earlier one.

use std::collections::{BTreeMap, VecDeque};

use corelog_protocol::ids::Offset;
use corelog_protocol::message::{CommittedOffset, GroupCommit};

use super::Commits;
use super::member::{InProgress, Member, Owned};
use crate::Error;
use crate::engine::step::time::nanos;
use crate::engine::{
    AdminReply, AdminRequest, AssignmentId, Effect, Monotonic, Position, RequestId,
};

/// Maximum size of the offsets in one request. The request must fit within a broker's smallest frame limit.
/// `OFFSET_BYTES` is the size of one offset without its text.
const COMMIT_BYTES_MAX: usize = 48 << 10;
const OFFSET_BYTES: usize = 72;

#[derive(Debug, Default)]
pub(super) struct Committer {
    /// Time of the next automatic commit.
    automatic_at: Monotonic,
    /// Sequence number of the most recently requested offset.
    ticket: u64,
    /// Pending commit calls from the application, each with its `ticket` and its deadline. A call completes when all
    /// offsets up to its ticket are committed.
    calls: VecDeque<(RequestId, u64, Monotonic)>,
    /// Calls whose offset has yet to be checked against the partition's end. The key is the request that queries the
    /// end offset.
    unchecked: BTreeMap<RequestId, UncheckedCall>,
}

/// A commit call for an offset that the member has not reached. The offset must be checked first, because the group
/// would skip future records if the offset were beyond the partition's end.
#[derive(Debug)]
struct UncheckedCall {
    call: RequestId,
    reader: AssignmentId,
    offset: CommittedOffset,
}

impl Committer {
    /// The partitions with an offset that is still being checked. The member must not release them until the check is
    /// done.
    pub fn unchecked(&self) -> impl Iterator<Item = AssignmentId> {
        self.unchecked.values().map(|unchecked| unchecked.reader)
    }
}

/// An offset that is not committed yet.
#[derive(Debug)]
pub(super) struct Wanted {
    offset: CommittedOffset,
    /// The oldest and the latest ticket that this offset covers.
    oldest: u64,
    latest: u64,
}

impl Wanted {
    pub fn offset(&self) -> Offset {
        self.offset.offset
    }
}

/// The partitions of a commit in flight, and the latest ticket at the time the commit was sent.
#[derive(Debug)]
pub(super) struct SentCommit {
    offsets: Vec<(AssignmentId, Offset)>,
    ticket: u64,
}

impl<T> Member<'_, T> {
    /// Commits all records that were returned so far, up to the first unfinished one of each partition. [`Effect::Answered`] follows.
    pub fn commit(&mut self) -> RequestId {
        if let InProgress::Records(..) = self.state.in_progress {
            self.state.in_progress = InProgress::Nothing;
        }
        self.want_processed();
        let call = self.cx.requests.next_id();
        let failure =
            self.unreported_loss().or_else(|| self.state.owned.values().find_map(Owned::not_done));
        self.await_commits(call, failure.map_or(Ok(()), Err));
        call
    }

    /// Commits one partition up to `offset`, the next record to process, with a text of up to 4 KiB.
    /// [`Effect::Answered`] follows, with [`Error::OffsetOutOfRange`] for an offset beyond the partition's end.
    pub fn commit_offset(
        &mut self,
        topic: &str,
        partition: u32,
        offset: Offset,
        text: &str,
    ) -> RequestId {
        let offset =
            CommittedOffset { offset, text: text.to_owned(), ..CommittedOffset::default() };
        let checked = offset.check().map_err(|error| Error::InvalidArgument(error.reason));
        let call = self.cx.requests.next_id();
        match checked.and(self.reader(topic, partition)) {
            Ok(reader) if !self.is_known_to_exist(reader, offset.offset) => {
                let end =
                    AdminRequest::Offsets { topic: topic.into(), partition, at: Position::End };
                let request = self.ask_aside(end);
                self.state
                    .committer
                    .unchecked
                    .insert(request, UncheckedCall { call, reader, offset });
            }
            reader => {
                let wanted = reader.map(|reader| self.want(reader, offset));
                self.await_commits(call, wanted);
            }
        }
        call
    }

    /// Whether the member has read or committed up to this offset.
    fn is_known_to_exist(&self, reader: AssignmentId, offset: Offset) -> bool {
        let owned = self.state.owned.get(&reader);
        let reached = owned
            .and_then(|owned| owned.position(self.consumers, reader).max(owned.highest_commit()));
        offset <= reached.unwrap_or_default()
    }

    /// Resumes the call that queried the end of a partition. Ignores replies to other requests.
    pub(super) fn on_end_found(&mut self, request: RequestId, answer: &Result<AdminReply, Error>) {
        let Some(UncheckedCall { call, reader, offset }) =
            self.state.committer.unchecked.remove(&request)
        else {
            return;
        };
        let checked = match answer {
            Ok(AdminReply::Offsets(bounds)) if offset.offset <= bounds.committed_end => Ok(()),
            Ok(AdminReply::Offsets(bounds)) => Err(Error::OffsetOutOfRange {
                offset: offset.offset,
                log_start: bounds.log_start,
                committed_end: bounds.committed_end,
            }),
            Ok(_) => Err(Error::Protocol("answer of the wrong kind")),
            Err(error) => Err(error.clone()),
        };
        let wanted = checked.map(|()| self.want(reader, offset));
        self.await_commits(call, wanted);
    }

    /// Registers a call that completes when all pending offsets are committed.
    fn await_commits(&mut self, request: RequestId, accepted: Result<(), Error>) {
        let deadline = self.cx.now.after(self.cx.config.request_nanos_max);
        let committer = &mut self.state.committer;
        match accepted {
            Ok(()) => committer.calls.push_back((request, committer.ticket, deadline)),
            Err(error) => self.effects.push(Effect::Answered { request, answer: Err(error) }),
        }
        self.advance();
    }

    pub(super) fn commit_automatically(&mut self) {
        if let Commits::Every(interval) = self.state.config.commits {
            self.state.committer.automatic_at = self.cx.now.after(nanos(interval).max(1_000_000));
            self.want_processed();
        }
    }

    /// Handles start positions that have just been resolved to an offset.
    ///
    /// If the position was the end or a time, the offset is remembered, because resolving the position again later
    /// could skip records. If the position is the group's first position in the partition, the offset is also
    /// committed, so that the group's lag is measured from there.
    fn keep_resolved_starts(&mut self) {
        let resolved = self
            .state
            .owned
            .iter()
            .filter(|(_, it)| {
                it.returned.is_none() && (it.commits_start || it.start.moves_with_appends())
            })
            .filter(|(reader, _)| !self.is_recreated(**reader))
            .filter_map(|(&reader, _)| Some((reader, self.consumers.position(reader)?)));
        for (reader, offset) in resolved.collect::<Vec<_>>() {
            let Some(owned) = self.state.owned.get_mut(&reader) else { continue };
            owned.returned = Some(offset);
            if owned.commits_start && owned.highest_commit().is_none() {
                self.want(reader, CommittedOffset { offset, ..CommittedOffset::default() });
            }
        }
    }

    fn want_processed(&mut self) {
        let processed = self.state.owned.iter().filter_map(|(&reader, owned)| {
            let offset = match self.state.in_progress {
                InProgress::Records(of, first) if of == reader => first,
                _ => owned.position(self.consumers, reader)?,
            };
            let offset = offset.min(owned.first_unfinished().unwrap_or(offset));
            (Some(offset) > owned.highest_commit()).then_some((reader, offset))
        });
        for (reader, offset) in processed.collect::<Vec<_>>() {
            self.want(reader, CommittedOffset { offset, ..CommittedOffset::default() });
        }
    }

    pub(super) fn want(&mut self, reader: AssignmentId, offset: CommittedOffset) {
        let Some(owned) = self.state.owned.get_mut(&reader) else { return };
        if owned.wanted.as_ref().is_none_or(|it| it.offset.offset <= offset.offset) {
            self.state.committer.ticket += 1;
            let latest = self.state.committer.ticket;
            let oldest = owned.wanted.as_ref().map_or(latest, |it| it.oldest);
            let offset = CommittedOffset { partition: owned.id, lost: owned.lost, ..offset };
            owned.wanted = Some(Wanted { offset, oldest, latest });
        }
    }

    /// Starts an automatic commit if one is due, and completes the calls that are done or have timed out. Returns the
    /// time at which this method must run again.
    pub(super) fn advance_commits(&mut self) -> Option<Monotonic> {
        let now = self.cx.now;
        self.keep_resolved_starts();
        if self.state.committer.automatic_at <= now {
            self.commit_automatically();
        }
        let wanted = self.state.owned.values().filter_map(|it| it.wanted.as_ref());
        let open = wanted.map(|it| it.oldest).min().unwrap_or(u64::MAX);
        let Committer { calls, automatic_at, .. } = &mut self.state.committer;
        while let Some((request, ticket, _)) = calls.pop_front_if(|it| it.1 < open || it.2 <= now) {
            let answer = (ticket < open).then_some(AdminReply::Done);
            let answer = answer.ok_or(Error::DeadlineExceeded { sent: true });
            self.effects.push(Effect::Answered { request, answer });
        }
        let automatic = Some(*automatic_at).filter(|at| *at > now);
        calls.front().map(|it| it.2).into_iter().chain(automatic).min()
    }

    /// Builds a request with the offsets that have waited longest. Returns None if there are none.
    pub(super) fn next_commit(&self) -> Option<(GroupCommit, SentCommit)> {
        let owned = self.state.owned.iter();
        let mut wanted: Vec<_> =
            owned.filter_map(|(id, it)| Some((*id, it.wanted.as_ref()?))).collect();
        wanted.sort_unstable_by_key(|(_, it)| it.oldest);
        let mut bytes = 0;
        wanted.retain(|(_, it)| {
            bytes += OFFSET_BYTES + it.offset.text.len();
            bytes <= COMMIT_BYTES_MAX
        });
        wanted.first()?;
        let commit = GroupCommit {
            group: self.state.config.group.clone(),
            member: self.state.session.id.clone(),
            epoch: self.state.session.epoch,
            offsets: wanted.iter().map(|(_, it)| it.offset.clone()).collect(),
        };
        let offsets = wanted.iter().map(|(reader, it)| (*reader, it.offset.offset)).collect();
        Some((commit, SentCommit { offsets, ticket: self.state.committer.ticket }))
    }

    pub(super) fn on_committed(&mut self, sent: SentCommit) {
        for (reader, offset) in sent.offsets {
            let Some(owned) = self.state.owned.get_mut(&reader) else { continue };
            owned.committed = owned.committed.max(Some(offset));
            owned.wanted.take_if(|it| it.latest <= sent.ticket);
            owned.wanted.iter_mut().for_each(|it| it.oldest = sent.ticket + 1);
        }
    }

    /// Fails all pending offsets.
    pub(super) fn fail_commits(&mut self, error: &Error) {
        self.state.owned.values_mut().for_each(|it| it.wanted = None);
        let Committer { calls, unchecked, .. } = &mut self.state.committer;
        let unchecked = std::mem::take(unchecked).into_values().map(|unchecked| unchecked.call);
        for request in calls.drain(..).map(|(request, ..)| request).chain(unchecked) {
            self.effects.push(Effect::Answered { request, answer: Err(error.clone()) });
        }
    }
}
