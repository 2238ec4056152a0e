//! A member's session with its coordinator. One request is in flight at a time, so a commit carries the epoch of the
//! latest heartbeat, and a partition is released only after its last commit.

use std::time::Duration;

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, GroupHeartbeat, GroupHeartbeatReply, GroupReply, GroupRequest,
};

use super::commits::SentCommit;
use super::member::{InProgress, Member, MemberState, Stage};
use super::positions::Beginning;
use crate::engine::cluster::context::{Context, Retry};
use crate::engine::step::time::{MILLIS, nanos};
use crate::engine::{AdminReply, AdminRequest, Effect, Monotonic, RequestId};
use crate::{Error, ErrorCode};

/// Timeout for one request, in ns. The next attempt goes to whichever coordinator is known by then.
const ATTEMPT_NANOS_MAX: u64 = 3_500 * MILLIS;
/// Lower bound on `processing_max`, in ns. An idle member wakes up once per `processing_max` interval.
const PROCESSING_NANOS_MIN: u64 = 10 * MILLIS;

#[derive(Debug)]
pub(super) struct Session {
    pub id: String,
    /// The member's id before it rejoined. Empty during its first session.
    previous_id: String,
    /// The leave request that a stalled or rejoining member sends for its previous id. The request is kept until it
    /// gets a reply, and is sent before all other requests.
    stalled_leave: Option<GroupHeartbeat>,
    pub epoch: i32,
    pub life: Life,
    /// The calls that are waiting for the member to leave.
    leave_calls: Vec<RequestId>,
    /// The coordinator keeps the member at least until this time, unless the member is removed by an operator or by a
    /// successor with the same instance id.
    pub valid_until: Monotonic,
    /// Longest session timeout that a coordinator has reported, in ns.
    timeout: Option<u64>,
    heartbeat_at: Monotonic,
    /// The number of links that the client had lost at the time of the last successful heartbeat.
    lost_links: u64,
    in_flight: Option<(RequestId, Sent)>,
    /// The number of consecutive failed requests, and the earliest time for the next request.
    failures: u32,
    not_before: Monotonic,
    /// Time of the last successful heartbeat, or of the last error that reported a lack of contact.
    contact_at: Monotonic,
    /// Time of the member's entry in the engine's retries.
    wake_at: Monotonic,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Life {
    Active,
    /// The application has exceeded `processing_max`, possibly while processing the given record. The member commits
    /// and leaves, and rejoins when the application calls again.
    Stalled(Option<(PartitionId, Offset)>),
    /// A successor has taken the member's instance id. The member never rejoins, because rejoining could lock out the
    /// successor.
    Fenced,
    /// The member is leaving, and is removed at this time at the latest.
    Leaving(Monotonic),
    Left,
}

#[derive(Debug)]
enum Sent {
    Heartbeat(Monotonic),
    Commit(SentCommit),
    Leave,
    StalledLeave,
}

impl Session {
    pub fn new(cx: &mut Context) -> Self {
        Self {
            id: new_id(cx),
            previous_id: String::new(),
            stalled_leave: None,
            epoch: GroupHeartbeat::JOIN,
            life: Life::Active,
            leave_calls: Vec::new(),
            valid_until: Monotonic(0),
            timeout: None,
            heartbeat_at: cx.now,
            lost_links: cx.connections.lost_links(),
            in_flight: None,
            failures: 0,
            not_before: cx.now,
            contact_at: cx.now,
            wake_at: cx.now,
        }
    }
}

/// Generates a member id: the client's name, for readability, followed by a random number.
fn new_id(cx: &mut Context) -> String {
    format!("{:.48}-{:016x}", cx.config.client_name, cx.random.next_u64())
}

/// Converts a timeout to its wire format, in which 0 means the broker's default.
fn millis(timeout: Duration) -> u32 {
    timeout.as_millis().try_into().unwrap_or(u32::MAX).max(1)
}

/// Maximum size of an assignment for this member, in bytes. The assignment must fit into a frame that this client
/// accepts. The assignment's partition ids must also fit into a heartbeat to the broker. A partition's entry in the
/// assignment is more than 30 times as large as its id, so 30 times the broker's frame limit is safe.
fn assignment_bytes_max(cx: &Context) -> u32 {
    let bytes = cx.config.frame_bytes_max.min(cx.peer_frame_bytes.saturating_mul(30));
    bytes.try_into().unwrap_or(u32::MAX)
}

impl MemberState {
    pub(super) fn heartbeat(&self) -> GroupHeartbeat {
        let Self { config, session, .. } = self;
        let mut owned: Vec<_> = self.owned.values().map(|it| it.id).collect();
        owned.sort_unstable();
        let mut heartbeat = GroupHeartbeat {
            group: config.group.clone(),
            member: session.id.clone(),
            epoch: session.epoch,
            owned: Some(owned),
            ..GroupHeartbeat::default()
        };
        if session.epoch == GroupHeartbeat::JOIN {
            heartbeat.instance = config.instance.clone().unwrap_or_default();
            heartbeat.rack = config.consumer.rack.clone().unwrap_or_default();
            heartbeat.rebalance_timeout_ms = millis(config.processing_max);
            heartbeat.session_timeout_ms = config.session_timeout.map_or(0, millis);
            heartbeat.reconnect_grace_ms = config.reconnect_grace.map_or(0, millis);
            heartbeat.previous_member.clone_from(&session.previous_id);
            heartbeat.subscription = Some(config.subscription.clone());
        }
        heartbeat
    }
}

impl<T> Member<'_, T> {
    /// Stops reading, completes the commits, and leaves the group. [`Effect::Answered`] follows, after which the member
    /// no longer exists.
    pub fn leave(&mut self) -> RequestId {
        self.leave_within(Duration::from_nanos(self.cx.config.request_nanos_max))
    }

    /// Like [`leave`](Self::leave), but gives up after this time. A second call can extend the time.
    pub fn leave_within(&mut self, timeout: Duration) -> RequestId {
        let deadline = self.cx.now.after(nanos(timeout));
        if let Life::Leaving(earlier) = &mut self.state.session.life {
            *earlier = deadline.max(*earlier);
        } else {
            self.commit_automatically();
            self.stop_reading();
            self.state.session.life = Life::Leaving(deadline);
        }
        let request = self.cx.requests.next_id();
        self.state.session.leave_calls.push(request);
        self.advance();
        request
    }

    pub(crate) fn end(&mut self, outcome: Result<(), Error>) {
        self.fail_commits(outcome.as_ref().err().unwrap_or(&Error::Closed));
        self.stop_reading();
        self.state.session.life = Life::Left;
        for request in self.state.session.leave_calls.drain(..) {
            let answer = outcome.clone().map(|()| AdminReply::Done);
            self.effects.push(Effect::Answered { request, answer });
        }
    }

    /// Does everything that is due, and sets the member's timer.
    pub(crate) fn advance(&mut self) {
        if self.state.has_left() {
            return;
        }
        let now = self.cx.now;
        let ends_at = if let Life::Leaving(at) = self.state.session.life { Some(at) } else { None };
        if ends_at.is_some_and(|at| at <= now) {
            return self.end(Err(Error::DeadlineExceeded { sent: true }));
        }

        let releases_at = self.release_finished();
        let commits_at = self.advance_commits();
        if self.has_events() {
            self.state.busy_since.get_or_insert(now);
        }
        let stalls_at = self.check_processing_time();
        let MemberState { session, owned, committer, claims, .. } = &mut *self.state;
        if session.in_flight.is_none() && session.not_before <= now {
            let released = owned.extract_if(.., |reader, it| {
                it.stage == Stage::Releasing
                    && it.wanted.is_none()
                    && committer.unchecked().all(|other| other != *reader)
            });
            for (_, owned) in released {
                claims.on_given_up(&owned);
                session.heartbeat_at = now;
            }
            self.send_next();
        }
        let session = &mut self.state.session;
        let times = commits_at
            .into_iter()
            .chain(stalls_at)
            .chain(ends_at)
            .chain(releases_at)
            .chain([session.heartbeat_at, session.not_before]);
        self.cx.retries.remove(&(session.wake_at, Retry::Member(self.id)));
        if let Some(at) = times.filter(|at| *at > now).min() {
            session.wake_at = at;
            self.cx.retries.insert((at, Retry::Member(self.id)));
        }
    }

    /// Marks the member as stalled if the application has exceeded `processing_max`. Otherwise returns the earliest
    /// time at which that could happen.
    fn check_processing_time(&mut self) -> Option<Monotonic> {
        let (now, state) = (self.cx.now, &mut *self.state);
        if state.session.life != Life::Active {
            return None;
        }
        // Taking a record sets no timer, and an idle application may take a record at any moment. So treat an idle
        // application as if it had become busy just now.
        let limit = nanos(state.config.processing_max).max(PROCESSING_NANOS_MIN);
        let overdue_at = state.busy_since.unwrap_or(now).after(limit);
        if now < overdue_at {
            return Some(overdue_at);
        }
        tracing::warn!(
            group = state.config.group,
            "processing exceeds processing_max: leaving the group"
        );
        let record = match state.in_progress {
            InProgress::Records(reader, offset) => {
                state.owned.get(&reader).map(|owned| (owned.id, offset))
            }
            InProgress::Nothing | InProgress::Revocation(_) => None,
        };
        state.session.life = Life::Stalled(record);
        self.commit_automatically();
        None
    }

    /// Gives up the partitions of a stalled member. The leave request may reach the coordinator at any later time, so
    /// the member never uses this member id again.
    fn leave_stalled(&mut self, record: Option<(PartitionId, Offset)>) {
        let stalled_at = record.map(|(partition, offset)| CommittedOffset {
            partition,
            offset,
            ..CommittedOffset::default()
        });
        let leave =
            GroupHeartbeat { epoch: GroupHeartbeat::STALLED, stalled_at, ..self.state.heartbeat() };
        self.state.session.stalled_leave = Some(leave);
        self.restart_session(&Error::DeadlineExceeded { sent: false });
    }

    /// Leaves and rejoins the group, so that the coordinator sends the committed offsets again.
    pub(super) fn rejoin(&mut self) {
        let session = &self.state.session;
        if session.epoch == GroupHeartbeat::JOIN
            || !matches!(session.life, Life::Active | Life::Stalled(_))
        {
            return;
        }
        let leave = GroupHeartbeat { epoch: GroupHeartbeat::LEAVE, ..self.state.heartbeat() };
        self.state.session.stalled_leave = Some(leave);
        // A reply to a request from the old session must not reach the new session.
        self.state.session.in_flight = None;
        self.restart_session(&Error::DeadlineExceeded { sent: true });
        self.advance();
    }

    /// Drops all partitions, and prepares a join with a new id.
    fn restart_session(&mut self, cause: &Error) {
        let (now, session) = (self.cx.now, &mut self.state.session);
        session.previous_id = std::mem::replace(&mut session.id, new_id(self.cx));
        session.epoch = GroupHeartbeat::JOIN;
        (session.valid_until, session.heartbeat_at) = (now, now);
        self.lose_partitions(cause);
    }

    /// Sends a request that is not addressed to the coordinator. Such a request does not wait for the coordinator
    /// request in flight.
    pub(super) fn ask_aside(&mut self, request: AdminRequest) -> RequestId {
        let deadline = self.cx.now.after(self.cx.config.request_nanos_max);
        self.cx.request(Some(self.id), request, deadline, self.effects)
    }

    fn send_next(&mut self) {
        let commit = self.next_commit();
        if let Life::Stalled(record) = self.state.session.life
            && commit.is_none()
            && self.state.session.epoch != GroupHeartbeat::JOIN
        {
            self.leave_stalled(record);
        }
        let (now, session) = (self.cx.now, &self.state.session);
        let has_unchecked = self.state.committer.unchecked().next().is_some();
        // After a lost connection, the coordinator removes the member unless a heartbeat arrives within the grace
        // period. A commit does not count as a heartbeat, so send the heartbeat first.
        let is_heartbeat_due = session.heartbeat_at <= now
            || commit.is_some() && session.lost_links != self.cx.connections.lost_links();
        let (request, sent) = match (&session.stalled_leave, session.life, commit) {
            (Some(leave), ..) => (GroupRequest::Heartbeat(leave.clone()), Sent::StalledLeave),
            (_, Life::Leaving(..), None) if !has_unchecked => {
                let is_static = self.state.config.instance.is_some();
                let epoch = if is_static { GroupHeartbeat::RESTART } else { GroupHeartbeat::LEAVE };
                (
                    GroupRequest::Heartbeat(GroupHeartbeat { epoch, ..self.state.heartbeat() }),
                    Sent::Leave,
                )
            }
            (_, Life::Active | Life::Leaving(..), _) if is_heartbeat_due => {
                let assignment_bytes_max = assignment_bytes_max(self.cx);
                let stalled_at = self.find_hung_record();
                let heartbeat =
                    GroupHeartbeat { assignment_bytes_max, stalled_at, ..self.state.heartbeat() };
                (GroupRequest::Heartbeat(heartbeat), Sent::Heartbeat(now))
            }
            (.., Some((commit, sent))) => (GroupRequest::Commit(commit), Sent::Commit(sent)),
            (.., None) => return,
        };
        let timeout = self.state.session.timeout;
        let attempt = timeout.map_or(ATTEMPT_NANOS_MAX, |it| ATTEMPT_NANOS_MAX.min(it / 3));
        let request = AdminRequest::Group(Box::new(request));
        let id = self.cx.request(Some(self.id), request, now.after(attempt), self.effects);
        self.state.session.in_flight = Some((id, sent));
    }

    pub(crate) fn on_answer(&mut self, request: RequestId, answer: Result<AdminReply, Error>) {
        let Some((_, sent)) = self.state.session.in_flight.take_if(|it| it.0 == request) else {
            self.on_topic_described(request, &answer);
            return self.on_end_found(request, &answer);
        };
        match (answer, sent) {
            (Ok(AdminReply::Group(GroupReply::Heartbeat(reply))), Sent::Heartbeat(sent_at))
                if reply.epoch > 0 =>
            {
                self.on_heartbeat_reply(reply, sent_at);
            }
            (Ok(AdminReply::Group(GroupReply::Heartbeat(_))), Sent::Leave) => self.end(Ok(())),
            (Ok(AdminReply::Group(GroupReply::Heartbeat(_))), Sent::StalledLeave) => {
                self.state.session.stalled_leave = None
            }
            (Ok(AdminReply::Group(GroupReply::Changed(_))), Sent::Commit(sent)) => {
                self.on_committed(sent)
            }
            (Ok(_), _) => return self.on_failure(Error::Protocol("answer of the wrong kind")),
            (Err(error), _) => return self.on_failure(error),
        }
        self.state.session.failures = 0;
    }

    fn on_heartbeat_reply(&mut self, reply: GroupHeartbeatReply, sent_at: Monotonic) {
        let (now, session) = (self.cx.now, &mut self.state.session);
        if session.valid_until <= now {
            self.effects.push(Effect::Readable { consumer: self.id });
        }
        let timeout = u64::from(reply.session_timeout_ms) * MILLIS;
        session.epoch = reply.epoch;
        session.valid_until = sent_at.after(u64::from(reply.lease_ms) * MILLIS);
        session.timeout = session.timeout.max(Some(timeout));
        session.heartbeat_at = now.after(u64::from(reply.interval_ms.max(1)) * MILLIS);
        session.contact_at = now;
        session.lost_links = self.cx.connections.lost_links();
        if !matches!(session.life, Life::Leaving(..)) {
            let beginning = Beginning::of(&reply);
            if let Some(assignment) = reply.assignment {
                self.on_assignment(assignment, beginning);
            }
            self.on_missing_topics(reply.missing_topics);
            self.restart_unknown();
        }
    }

    fn on_failure(&mut self, error: Error) {
        use ErrorCode::{FencedInstance, FencedMemberEpoch, StaleMemberEpoch, UnknownMember};
        let (now, session) = (self.cx.now, &mut self.state.session);
        session.not_before =
            now.after(self.cx.redirect_nanos(session.failures).max(self.cx.crowd_nanos()));
        session.failures = session.failures.saturating_add(1);
        let code = if let Error::Refused(refusal) = &error { Some(refusal.code) } else { None };
        // Requests are checked before they are sent, so a request that is refused as malformed was damaged in transit.
        let is_login_failure = matches!(error, Error::Tls { .. } | Error::Login { .. });
        let is_temporary = !is_login_failure
            && code.is_none_or(|it| {
                it.may_retry()
                    || !it.is_definite()
                    || [StaleMemberEpoch, ErrorCode::BrokerRemoved, ErrorCode::Malformed]
                        .contains(&it)
            });
        match (code, session.life) {
            (_, Life::Leaving(deadline)) if deadline <= now || !is_temporary => {
                self.end(Err(error))
            }
            (Some(UnknownMember | FencedMemberEpoch), _) => {
                tracing::warn!(group = self.state.config.group, %error, "joining the group again");
                self.restart_session(&error);
            }
            (Some(FencedInstance), _) => {
                session.life = Life::Fenced;
                self.effects.push(Effect::Readable { consumer: self.id });
            }
            // A stalled member leaves only after its commits. Fail the commits instead of retrying them, so that the
            // member's partitions can go to other members.
            (_, Life::Stalled(_)) => self.fail_commits(&error),
            (Some(StaleMemberEpoch), _) => session.heartbeat_at = now,
            _ if !is_temporary => {
                self.fail_commits(&error);
                self.report(None, error);
            }
            _ if now.since(session.contact_at) / 2 > self.cx.config.request_nanos_max => {
                session.contact_at = now;
                self.report(None, error);
            }
            _ => {}
        }
    }
}
