//! Applies the rules to the requests of sessions (I20), and to their waiting requests when the rules change (I21).
//!
//! Each session has its `Grants`: its subject, and the rights that it has used. A *review* walks over the sessions
//! after each change of the rules. It closes a connection that has lost a right to read while it has waiting requests.
//! That ends them on all shards, and the client's next requests are checked like any other.

use corelog_api::audit::AuditEvent;
use corelog_api::{
    Allowed, Caller, Denial, Denied, DenyReason, GrantPool, Grants, Request, RequestClass, Subject,
};
use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::ErrorReply;

use super::session::Session;
use super::{Connections, audit, kafka};
use crate::Cx;

/// Slots of the session table that one step reviews.
const REVIEWS_PER_STEP: usize = 64;

/// The memory of all sessions' grants. It takes at most a thirty-second of the shard's budget.
#[derive(Debug, Default)]
pub(super) struct GrantMemory {
    pool: GrantPool,
    /// The pool's bytes that count against the budget.
    held_bytes: usize,
}

impl GrantMemory {
    pub fn new_grants(&self, cx: &Cx<'_>, subject: Subject) -> Grants {
        Grants::new(subject).with_pool(&self.pool, cx.config.memory_bytes / 32)
    }

    /// Brings the budget up to date. A tick or a close does that, so that a request need not.
    pub fn recount(&mut self, cx: &mut Cx<'_>) {
        cx.release(self.held_bytes);
        self.held_bytes = self.pool.used_bytes();
        cx.hold(self.held_bytes);
    }
}

impl Connections {
    /// Passes a request of a client, or a part of one, through the check point.
    #[inline(always)]
    pub fn check(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: Request,
    ) -> Result<Allowed, Box<Denied>> {
        let Some(session) = caller.conn().and_then(|conn| self.sessions.get_mut(conn)) else {
            return check_without_session(cx, request);
        };
        let (Session { grants, peer, transport, kafka, login, .. }, metadata) =
            (session, cx.view.state());
        grants.check(metadata, request, |accesses| {
            for access in accesses {
                let actor = audit::actor(*peer, transport, kafka.is_some(), login);
                cx.effects.audit(AuditEvent::first_access(
                    actor,
                    metadata,
                    access.operation,
                    &access.topic.name,
                ));
            }
        })
    }

    /// Says whether the client may do this to one partition of its request.
    pub fn check_partition(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        operation: Operation,
        partition: PartitionId,
    ) -> Result<(), DenyReason> {
        let mut nobody = Grants::default();
        let grants = self.grants_of(caller).unwrap_or(&mut nobody);
        grants.require_partition(cx.view.state(), operation, partition)
    }

    /// The client behind a caller on this shard.
    pub fn subject_of(&self, caller: Caller) -> Subject {
        let session = caller.conn().and_then(|conn| self.sessions.get(conn));
        session.and_then(|session| session.grants.subject().cloned()).unwrap_or_default()
    }

    /// The account of the client that has sent a batch.
    #[inline]
    pub fn sender_of(&self, caller: Caller) -> Account {
        let session = caller.conn().and_then(|conn| self.sessions.get(conn));
        session
            .and_then(|session| session.grants.subject())
            .map(Subject::account)
            .unwrap_or_default()
    }

    #[inline(always)]
    fn grants_of(&mut self, caller: Caller) -> Option<&mut Grants> {
        Some(&mut self.sessions.get_mut(caller.conn()?)?.grants)
    }

    /// Counts and audits a denial, and warns of one each minute.
    pub fn note_denial(&mut self, cx: &mut Cx<'_>, conn: Option<Conn>, denial: &Denial) {
        cx.counters.requests_denied += 1;
        let Some(session) = conn.and_then(|conn| self.sessions.get(conn)) else { return };
        if cx.config.security.is_some() {
            cx.effects.audit(AuditEvent::denial(session.actor(), cx.view.state(), denial));
        }
        if self.warnings.denial.is_due(cx.now.monotonic) {
            let client = session.peer.socket_address();
            tracing::warn!(%client, "denied a request: {denial}");
        }
    }

    /// Refuses a request for a missing right. A native client learns which one.
    pub fn deny(&mut self, cx: &mut Cx<'_>, caller: Caller, denial: &Denial) {
        match caller {
            Caller::Client(client) if client.ticket().tag != kafka::TICKET_TAG => {
                self.end_request(caller);
                let ticket = client.ticket();
                let mut error =
                    ErrorReply::new(ErrorCode::AccessDenied, ticket.tag, &denial.to_string());
                error.denial = denial.details().cloned();
                self.send_error(cx, client.conn(), ticket.number, &error);
            }
            _ => self.refuse(cx, caller, denial.refusal()),
        }
    }

    /// The rules have changed. A review that is under way starts again.
    pub fn begin_review(&mut self) {
        self.unreviewed = 0..self.sessions.slot_count();
    }

    #[inline]
    pub fn is_reviewing(&self) -> bool {
        !self.unreviewed.is_empty()
    }

    /// Reviews the next few sessions.
    #[inline(never)]
    pub fn continue_review(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..REVIEWS_PER_STEP {
            let Some(index) = self.unreviewed.next() else { return };
            let Some(conn) = self.sessions.at_index(index).map(|session| session.conn) else {
                continue;
            };
            self.review_login(cx, conn);
            self.review_quotas(cx, conn);
            let Some(session) = self.sessions.answerable(conn) else { continue };
            // A batch that waits for its acknowledgment was allowed when it was taken, and its answer reveals nothing.
            let is_waiting =
                [RequestClass::Watch, RequestClass::Coordination, RequestClass::General]
                    .into_iter()
                    .any(|class| session.open_requests.has(class));
            if session.grants.review(cx.view.state())
                && is_waiting
                && !is_planted(Bug::WaitingReadNotEnded)
            {
                cx.counters.connections_rights_lost += 1;
                session.audit_revocation(cx, "a right was removed while requests were waiting");
                self.close(cx, conn, true);
            }
        }
    }
}

#[cold]
fn check_without_session(cx: &Cx<'_>, request: Request) -> Result<Allowed, Box<Denied>> {
    Grants::default().check(cx.view.state(), request, drop)
}
