//! Determines which account pays for a request's memory, and how much capacity that account has left.

use corelog_api::{AdminRoute, Batch, Caller, Request, RequestClass, Rights, Subject};
use corelog_base::account::{Account, Use};
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_protocol::access::Operation;
use corelog_protocol::message::GroupRequest;
use corelog_step::Cx;
use corelog_step::admission::Line;
use corelog_step::loan::{Loan, Priority};

use super::session::Role;
use super::session::table::Sessions;

/// If a connection has more open group and queue requests than this, its heartbeats may not use a reserve.
const HEARTBEATS_OPEN_MAX: u32 = 16;

/// Creates an empty loan for a write that has to wait. The account is looked up here because `dispatch` sets no payer
/// for batches. Most batches never need a payer.
pub fn loan_for_write(cx: &Cx<'_>, sessions: &Sessions, caller: Caller, sender: &Subject) -> Loan {
    match caller.conn().and_then(|conn| sessions.get(conn)) {
        Some(session) => session.borrowed.loan().sibling(Use::Requests),
        None => Loan::of_account(&cx.ledgers.borrowed, &sender.account(), Use::Requests),
    }
}

/// Makes a request's client the payer. `subject` identifies the account if the connection is on another shard or
/// broker.
#[inline(never)]
pub fn name_payer(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    caller: Caller,
    request: &Request,
    subject: &Subject,
) {
    let session = caller.conn().and_then(|conn| sessions.get_mut(conn));
    let mut session = session.filter(|session| session.role == Role::Client);
    let loan = match &mut session {
        Some(session) => {
            session.may_hold_leases |= matches!(request, Request::Queue(_));
            session.recount_requests();
            session.borrowed.loan().sibling(Use::Requests)
        }
        None => Loan::of_account(&cx.ledgers.borrowed, &subject.account(), Use::Requests),
    };

    let open_count = session
        .as_ref()
        .map_or(0, |session| session.open_requests.count(RequestClass::Coordination));
    let granted_bytes = session.map_or(0, |session| session.borrowed.granted_bytes());
    let priority = match request {
        Request::Produce(produce) if matches!(produce.batch, Batch::Received { piece, .. } if piece.len as usize <= granted_bytes) => {
            Priority::GrantedBatch
        }
        // Topic lookups must not count as admin requests, because in a cluster without logins every client has admin
        // permissions.
        Request::Admin(request)
            if !matches!(request.route(), AdminRoute::View)
                && loan.is_quiet()
                && is_admin(cx, subject) =>
        {
            Priority::Admin
        }
        request if is_heartbeat(request) && open_count <= HEARTBEATS_OPEN_MAX => {
            Priority::Heartbeat
        }
        _ => Priority::Ordinary,
    };
    cx.set_payer(Some(loan.with_priority(priority)));
}

/// Whether there is memory to store a received batch in a write group. If `must_wait` is set, checks for memory in the
/// connection's buffer instead.
#[inline(never)]
pub fn has_room_for_batch(
    cx: &Cx<'_>,
    sessions: &Sessions,
    caller: Caller,
    batch: Piece,
    must_wait: bool,
) -> bool {
    let Some(session) = caller.conn().and_then(|conn| sessions.get(conn)) else {
        return false;
    };
    let bytes = batch.len as usize;
    match (session.incoming.is_own(batch), must_wait) {
        (true, true) => true,
        // The batch already has its own buffer, which is freed once the batch is copied into the write group. The batch
        // may therefore use the reserve.
        (true, false) => bytes < cx.room_below(Line::SmallTenant),
        (false, _) => bytes < cx.room_for(session.borrowed.loan()),
    }
}

/// Bytes that a connection may add to its unread replies.
pub(crate) fn room_for_replies(
    cx: &Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    request: &Loan,
) -> usize {
    if let Some(session) = sessions.get_mut(conn) {
        session.recount_requests();
    }
    cx.room_for(request)
}

/// The account that pays for the memory of a connection.
pub fn borrower(sessions: &Sessions, conn: Conn) -> Option<&Account> {
    sessions.get(conn).map(|session| session.borrowed.loan().account())
}

pub(super) fn is_admin(cx: &Cx<'_>, subject: &Subject) -> bool {
    Rights::new(subject, cx.view.state()).on_cluster(Operation::Alter)
}

fn is_heartbeat(request: &Request) -> bool {
    match request {
        Request::Group(request) => matches!(**request, GroupRequest::Heartbeat(_)),
        Request::KafkaGroup(request) => request.is_of_member(),
        _ => false,
    }
}
