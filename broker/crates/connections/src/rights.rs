//! Applies the ACL rules to sessions' requests (I20), and to their waiting requests when the rules change (I21).
//!
//! Each session has its `Grants`, which hold its subject and the permissions that it has used. After each ACL change, a
//! review scans the sessions and closes any connection that has waiting requests and has lost a read permission.
//! Closing cancels those requests on all shards, and the client's next requests are checked as usual.

use corelog_api::audit::AuditEvent;
use corelog_api::{
    Allowed, Caller, Denial, Denied, DenyReason, GrantPool, Grants, Request, RequestClass, Subject,
};
use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::log_limit::OncePerMinute;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::PartitionId;
use corelog_step::Cx;

use super::audit;
use super::session::Session;
use super::session::table::Sessions;

/// The memory of all sessions' grants. It uses at most 1/32 of the shard's budget.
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

    /// Updates the budget with the grants' memory. This happens on a tick or when a connection closes, so that requests
    /// do not have to pay for the update.
    pub fn recount(&mut self, cx: &mut Cx<'_>) {
        cx.release(self.held_bytes);
        self.held_bytes = self.pool.used_bytes();
        cx.hold(self.held_bytes);
    }
}

/// Reports the requests that were denied.
#[derive(Debug, Default)]
pub(super) struct Denials {
    warning: OncePerMinute,
}

impl Denials {
    /// Counts and audits a denial, and logs at most one warning per minute.
    pub fn note(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &Sessions,
        conn: Option<Conn>,
        denial: &Denial,
    ) {
        cx.counters.requests_denied += 1;
        let Some(session) = conn.and_then(|conn| sessions.get(conn)) else { return };
        if cx.config.security.is_some() {
            cx.effects.audit(AuditEvent::denial(session.actor(), cx.view.state(), denial));
        }
        if self.warning.is_due(cx.now.monotonic) {
            let client = session.peer.socket_address();
            tracing::warn!(%client, "denied a request: {denial}");
        }
    }
}

/// Runs a client's request, or a part of one, through the permission check.
#[inline(always)]
pub fn check(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    caller: Caller,
    request: Request,
) -> Result<Allowed, Box<Denied>> {
    let Some(session) = caller.conn().and_then(|conn| sessions.get_mut(conn)) else {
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

/// Checks whether the client may perform this operation on one partition of its request.
pub fn check_partition(
    cx: &Cx<'_>,
    sessions: &mut Sessions,
    caller: Caller,
    operation: Operation,
    partition: PartitionId,
) -> Result<(), DenyReason> {
    let mut nobody = Grants::default();
    let grants = grants_of(sessions, caller).unwrap_or(&mut nobody);
    grants.require_partition(cx.view.state(), operation, partition)
}

/// Returns the subject of the client that a caller on this shard represents.
pub fn subject_of(sessions: &Sessions, caller: Caller) -> Subject {
    let session = caller.conn().and_then(|conn| sessions.get(conn));
    session.and_then(|session| session.grants.subject().cloned()).unwrap_or_default()
}

/// The account of the client that has sent a batch.
#[inline]
pub fn sender_of(sessions: &Sessions, caller: Caller) -> Account {
    let session = caller.conn().and_then(|conn| sessions.get(conn));
    session.and_then(|session| session.grants.subject()).map(Subject::account).unwrap_or_default()
}

#[inline(always)]
fn grants_of(sessions: &mut Sessions, caller: Caller) -> Option<&mut Grants> {
    Some(&mut sessions.get_mut(caller.conn()?)?.grants)
}

/// Closes a connection if it has waiting requests and has lost a read permission.
pub(super) fn review_rights(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) {
    let Some(session) = sessions.answerable(conn) else { return };
    // If a batch is waiting for its acknowledgment, its permission was checked when it was accepted, and the
    // acknowledgment reveals nothing.
    let is_waiting = [RequestClass::Watch, RequestClass::Coordination, RequestClass::General]
        .into_iter()
        .any(|class| session.open_requests.has(class));
    if session.grants.review(cx.view.state()) && is_waiting && !is_planted(Bug::WaitingReadNotEnded)
    {
        cx.counters.connections_rights_lost += 1;
        session.audit_revocation(cx, "a right was removed while requests were waiting");
        sessions.close(cx, conn, true);
    }
}

#[cold]
fn check_without_session(cx: &Cx<'_>, request: Request) -> Result<Allowed, Box<Denied>> {
    Grants::default().check(cx.view.state(), request, drop)
}
