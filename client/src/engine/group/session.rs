//! A member's conversation with its coordinator. One request is in flight at a time, so a commit carries the epoch of the
//! latest heartbeat, and a partition is released only after its last commit.

use super::commits::SentCommit;
use super::member::{Member, MemberState, Stage};
use crate::engine::context::{Context, Retry};
use crate::engine::time::MILLIS;
use crate::engine::{AdminReply, AdminRequest, Effect, Monotonic, RequestId};
use crate::{Error, ErrorCode};
use corelog_protocol::message::{GroupHeartbeat, GroupHeartbeatReply, GroupReply, GroupRequest};
use std::time::Duration;

/// Maximum time for one request, ns. The next attempt goes to the coordinator that is known then.
const ATTEMPT_NANOS_MAX: u64 = 3_500 * MILLIS;

#[derive(Debug)]
pub(super) struct Session {
    pub id: String,
    pub epoch: i32,
    pub life: Life,
    /// The coordinator keeps the member at least until then.
    pub valid_until: Monotonic,
    /// Longest session timeout that a coordinator has named, ns.
    timeout: Option<u64>,
    heartbeat_at: Monotonic,
    in_flight: Option<(RequestId, Sent)>,
    /// Consecutive failed requests, and the earliest time of the next one.
    failures: u32,
    not_before: Monotonic,
    /// Last successful heartbeat, or last report that there is none.
    contact_at: Monotonic,
    /// Time of the member's entry in the engine's retries.
    wake_at: Monotonic,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Life {
    Active,
    /// The application has stopped asking for records. Without heartbeats the session expires.
    Stalled,
    /// The call that waits for the leave, and its deadline.
    Leaving(RequestId, Monotonic),
    Left,
}

#[derive(Debug)]
enum Sent {
    Heartbeat(Monotonic),
    Commit(SentCommit),
    Leave,
}

impl Session {
    pub fn new(cx: &mut Context) -> Self {
        Self {
            id: new_id(cx),
            epoch: GroupHeartbeat::JOIN,
            life: Life::Active,
            valid_until: Monotonic(0),
            timeout: None,
            heartbeat_at: cx.now,
            in_flight: None,
            failures: 0,
            not_before: cx.now,
            contact_at: cx.now,
            wake_at: cx.now,
        }
    }
}

/// The client's name, for people, and a random number.
fn new_id(cx: &mut Context) -> String {
    format!("{:.48}-{:016x}", cx.config.client_name, cx.random.next_u64())
}

pub(super) fn nanos(duration: Duration) -> u64 {
    duration.as_nanos().try_into().unwrap_or(u64::MAX)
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
            heartbeat.rebalance_timeout_ms =
                config.processing_max.as_millis().try_into().unwrap_or(u32::MAX);
            heartbeat.subscription = Some(config.subscription.clone());
        }
        heartbeat
    }
}

impl<T> Member<'_, T> {
    /// Stops reading, completes the commits, and leaves the group. [`Effect::Answered`] follows, and the member is gone.
    pub fn leave(&mut self) -> RequestId {
        if let Life::Leaving(request, _) = self.state.session.life {
            return request;
        }
        self.commit_automatically();
        self.stop_reading();
        let request = self.cx.requests.next_id();
        let deadline = self.cx.now.after(self.cx.config.request_nanos_max);
        self.state.session.life = Life::Leaving(request, deadline);
        self.advance();
        request
    }

    pub(super) fn end(&mut self, outcome: Result<(), Error>) {
        self.fail_commits(outcome.as_ref().err().unwrap_or(&Error::Closed));
        self.stop_reading();
        if let Life::Leaving(request, _) =
            std::mem::replace(&mut self.state.session.life, Life::Left)
        {
            self.effects
                .push(Effect::Answered { request, answer: outcome.map(|()| AdminReply::Done) });
        }
    }

    /// Does everything that is due, and sets the member's timer.
    pub(super) fn advance(&mut self) {
        if self.state.has_left() {
            return;
        }
        let now = self.cx.now;
        let commits_at = self.advance_commits();
        if self.has_events() {
            self.state.busy_since.get_or_insert(now);
        }
        let MemberState { session, owned, busy_since, config, .. } = &mut *self.state;
        if session.life == Life::Active
            && busy_since.is_some_and(|it| now.since(it) > nanos(config.processing_max))
        {
            tracing::warn!(group = config.group, "processing takes too long: heartbeats stop");
            session.life = Life::Stalled;
        }
        if session.in_flight.is_none() && session.not_before <= now {
            let released =
                owned.extract_if(.., |_, it| it.stage == Stage::Releasing && it.wanted.is_none());
            if released.count() > 0 {
                session.heartbeat_at = now;
            }
            self.send_next();
        }
        let session = &mut self.state.session;
        let times = commits_at.into_iter().chain([session.heartbeat_at, session.not_before]);
        self.cx.retries.remove(&(session.wake_at, Retry::Member(self.id)));
        if let Some(at) = times.filter(|at| *at > now).min() {
            session.wake_at = at;
            self.cx.retries.insert((at, Retry::Member(self.id)));
        }
    }

    fn send_next(&mut self) {
        let (now, session) = (self.cx.now, &self.state.session);
        let (request, sent) = match (session.life, self.next_commit()) {
            (Life::Leaving(..), None) => {
                let is_static = self.state.config.instance.is_some();
                let epoch = if is_static { GroupHeartbeat::RESTART } else { GroupHeartbeat::LEAVE };
                (
                    GroupRequest::Heartbeat(GroupHeartbeat { epoch, ..self.state.heartbeat() }),
                    Sent::Leave,
                )
            }
            (Life::Active | Life::Leaving(..), _) if session.heartbeat_at <= now => {
                (GroupRequest::Heartbeat(self.state.heartbeat()), Sent::Heartbeat(now))
            }
            (_, Some((commit, sent))) => (GroupRequest::Commit(commit), Sent::Commit(sent)),
            (_, None) => return,
        };
        let attempt = session.timeout.map_or(ATTEMPT_NANOS_MAX, |it| ATTEMPT_NANOS_MAX.min(it / 3));
        let request = AdminRequest::Group(Box::new(request));
        let id = self.cx.request(Some(self.id), request, now.after(attempt), self.effects);
        self.state.session.in_flight = Some((id, sent));
    }

    pub(super) fn on_answer(&mut self, request: RequestId, answer: Result<AdminReply, Error>) {
        let Some((_, sent)) = self.state.session.in_flight.take_if(|it| it.0 == request) else {
            return;
        };
        match (answer, sent) {
            (Ok(AdminReply::Group(GroupReply::Heartbeat(reply))), Sent::Heartbeat(sent_at))
                if reply.epoch > 0 =>
            {
                self.on_heartbeat_reply(reply, sent_at);
            }
            (Ok(AdminReply::Group(GroupReply::Heartbeat(_))), Sent::Leave) => self.end(Ok(())),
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
        session.valid_until = sent_at.after(timeout);
        session.timeout = session.timeout.max(Some(timeout));
        session.heartbeat_at = now.after(u64::from(reply.interval_ms.max(1)) * MILLIS);
        session.contact_at = now;
        if !matches!(session.life, Life::Leaving(..)) {
            reply.assignment.into_iter().for_each(|assignment| self.on_assignment(assignment));
            self.restart_unknown();
        }
    }

    fn on_failure(&mut self, error: Error) {
        use ErrorCode::{FencedMemberEpoch, StaleMemberEpoch, UnknownMember, UnreleasedInstance};
        let (now, session) = (self.cx.now, &mut self.state.session);
        session.not_before =
            now.after(self.cx.redirect_nanos(session.failures).max(self.cx.crowd_nanos()));
        session.failures = session.failures.saturating_add(1);
        let code = if let Error::Refused(refusal) = &error { Some(refusal.code) } else { None };
        // A predecessor that has crashed holds the instance id until its session expires. Requests are checked before
        // they are sent, so a malformed one was damaged in transit.
        let is_temporary = code.is_none_or(|it| {
            it.may_retry()
                || !it.is_definite()
                || [
                    UnreleasedInstance,
                    StaleMemberEpoch,
                    ErrorCode::BrokerRemoved,
                    ErrorCode::Malformed,
                ]
                .contains(&it)
        });
        match (code, session.life) {
            (_, Life::Leaving(_, deadline)) if deadline <= now || !is_temporary => {
                self.end(Err(error))
            }
            (Some(UnknownMember | FencedMemberEpoch), _) => {
                tracing::warn!(group = self.state.config.group, %error, "joining the group again");
                (session.id, session.epoch) = (new_id(self.cx), GroupHeartbeat::JOIN);
                (session.valid_until, session.heartbeat_at) = (now, now);
                self.lose_partitions(&error);
            }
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
