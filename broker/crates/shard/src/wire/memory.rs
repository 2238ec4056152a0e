//! Paces the connections whose account is short of memory. `step/admission.rs` has the rule for their room.
//!
//! A request that has only partly arrived *claims* all the memory that it will need. Its socket is read only once that
//! claim is granted, so half-read requests never wait for each other. The buffer still grows only with the bytes that arrive.
//!
//! For example, 30 producers of one account each send 10 MB to a shard with 256 MiB. Seven get their buffers at once.
//! The others wait in line, and TCP holds their bytes back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use corelog_api::{AdminRoute, Batch, Caller, Request, RequestClass, Rights, Subject};
use corelog_base::account::{Account, Use};
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::{Piece, slot_bytes};
use corelog_base::limits::{FRAME_TICKS_MAX, RECEIVE_BYTES, SLOT_BYTES_MIN};
use corelog_protocol::access::Operation;
use corelog_protocol::frame::FRAME_HEADER_BYTES;
use corelog_protocol::message::GroupRequest;

use super::Connections;
use super::session::borrowed::Claim;
use super::session::{Role, Session, Wait};
use crate::Cx;
use crate::step::admission::Line;
use crate::step::loan::{Loan, Priority, QUIET_BYTES};

/// A connection with more open requests of groups and queues gets no reserve for its heartbeats.
const HEARTBEATS_OPEN_MAX: u32 = 16;
/// Connections whose memory one tick takes back.
const RECALLS_PER_TICK_MAX: usize = 16;

/// The result of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Grant {
    Now,
    /// The connection is in line, and must wait with [`Wait::Memory`].
    Later,
    /// The request can never fit, has waited too long, or has no room even for the bytes that have arrived.
    Refused,
}

/// The connections that wait for memory.
#[derive(Debug, Default)]
pub(super) struct Claims {
    /// No queue is empty.
    by_account: BTreeMap<Account, ClaimQueue>,
    /// The highest [`load`] since the queues were last looked at.
    load_max: usize,
}

#[derive(Debug, Default)]
struct ClaimQueue {
    waiting: VecDeque<WaitingClaim>,
    /// The sum over `waiting`.
    arrived_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct WaitingClaim {
    conn: Conn,
    bytes: usize,
    /// Size of the buffer with the start of the request.
    arrived_bytes: usize,
    ticks: u32,
}

impl Claims {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_account.is_empty()
    }
}

/// Size of the buffer for a frame. It has room for the header of the next one.
pub(super) fn buffer_bytes(frame_bytes: usize) -> usize {
    slot_bytes(frame_bytes + FRAME_HEADER_BYTES)
}

/// A number that falls whenever an account may have gained room.
fn load(cx: &Cx<'_>) -> usize {
    cx.used_bytes() + cx.ledgers.borrowed.held()
}

/// Whether memory that this holder takes without room comes out of the reserves of other tenants.
pub(super) fn fills_reserves(cx: &Cx<'_>, loan: &Loan) -> bool {
    loan.charge().held_by_tenant() > cx.config.memory_bytes / 4
        && cx.room_below(Line::ModestAccount) == 0
        && cx.room_for(loan) == 0
}

fn try_grant(cx: &mut Cx<'_>, session: &mut Session, bytes: usize) -> bool {
    let loan = session.borrowed.loan();
    let has_room = bytes.saturating_sub(loan.bytes()) < cx.room_for(loan);
    if has_room {
        session.borrowed.set_claim(Claim::Granted(bytes));
        session.recount(cx);
    }
    has_room
}

/// Claims.
impl Connections {
    /// Claims `bytes` for a request of which `arrived` bytes are here. A grant ends when bytes are consumed.
    pub(super) fn claim(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        bytes: usize,
        arrived: usize,
    ) -> Grant {
        let Some(session) = self.sessions.answerable(conn) else { return Grant::Refused };

        // The limit of connections bounds the sum of the smallest buffers. The messages of brokers may be the ones that
        // free memory.
        if bytes <= session.borrowed.granted_bytes().max(SLOT_BYTES_MIN)
            || session.role != Role::Client
        {
            return Grant::Now;
        }
        if session.borrowed.claim() == Claim::Overdue {
            return Grant::Refused;
        }
        session.borrowed.set_claim(Claim::None);
        session.recount(cx);

        // Large requests keep their order. Otherwise a connection that has a buffer would never give it up.
        let queue = self.claims.by_account.get(session.borrowed.loan().account());
        let is_small = bytes <= cx.small_bytes();
        if (is_small || queue.is_none()) && try_grant(cx, session, bytes) {
            return Grant::Now;
        }

        // The starts of the waiting requests must leave their account the room to complete one.
        let loan = session.borrowed.loan();
        let arrived_bytes = slot_bytes(arrived);
        let queued_bytes = queue.map_or(0, |queue| queue.arrived_bytes);
        let room = cx.room_for(loan).max(cx.room_below(Line::Shares));
        if bytes >= cx.request_bytes_max()
            || queued_bytes >= cx.config.memory_bytes / 8
            || arrived_bytes > (loan.bytes() + room).max(SLOT_BYTES_MIN)
        {
            return Grant::Refused;
        }

        let queue = self.claims.by_account.entry(loan.account().clone()).or_default();
        let waiting = WaitingClaim { conn, bytes, arrived_bytes, ticks: 0 };
        queue.arrived_bytes += arrived_bytes;
        match is_small {
            true => queue.waiting.push_front(waiting),
            false => queue.waiting.push_back(waiting),
        }
        self.claims.load_max = self.claims.load_max.max(load(cx));
        cx.counters.memory_waits += 1;
        Grant::Later
    }

    #[inline]
    pub fn is_memory_awaited(&self) -> bool {
        !self.claims.is_empty()
    }

    /// Continues the waiting connections that have room by now. It looks at them only after memory was freed.
    #[inline]
    pub fn grant_freed_memory(&mut self, cx: &mut Cx<'_>) {
        if self.claims.is_empty() {
            return;
        }
        self.claims.load_max = self.claims.load_max.max(load(cx));
        if load(cx) + RECEIVE_BYTES <= self.claims.load_max {
            self.grant_claims(cx);
        }
    }

    pub(super) fn tick_claims(&mut self, cx: &mut Cx<'_>) {
        for waiting in self.claims.by_account.values_mut().flat_map(|queue| &mut queue.waiting) {
            waiting.ticks += 1;
        }
        self.grant_claims(cx);
    }

    /// The account that holds the least comes first.
    #[inline(never)]
    fn grant_claims(&mut self, cx: &mut Cx<'_>) {
        let mut by_account = std::mem::take(&mut self.claims.by_account);
        let mut queues: Vec<_> = by_account.iter_mut().collect();
        queues.sort_by_cached_key(|(account, _)| cx.ledgers.borrowed.held_by(account));

        for (_, queue) in queues {
            while let Some(ended) = queue.waiting.pop_front_if(|first| self.end_wait(cx, *first)) {
                queue.arrived_bytes -= ended.arrived_bytes;
            }
        }
        by_account.retain(|_, queue| !queue.waiting.is_empty());
        self.claims = Claims { by_account, load_max: load(cx) };
    }

    /// Returns false if the connection has to wait longer.
    fn end_wait(&mut self, cx: &mut Cx<'_>, waiting: WaitingClaim) -> bool {
        let session = self.sessions.answerable(waiting.conn);
        let Some(session) = session.filter(|session| session.wait == Wait::Memory) else {
            return true;
        };

        if !try_grant(cx, session, waiting.bytes) {
            if waiting.ticks <= FRAME_TICKS_MAX {
                return false;
            }
            session.borrowed.set_claim(Claim::Overdue);
        }
        session.wait = Wait::Turn;
        self.ready.push_back(waiting.conn);
        true
    }

    /// Closes a connection that has just been paused, if its account would fill the reserves with such connections.
    ///
    /// The bytes of one read arrive without a claim, and the shard can neither give them back nor handle them now.
    #[inline(never)]
    pub(super) fn limit_paused_bytes(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let loan = session.borrowed.loan();
        if loan.bytes() > SLOT_BYTES_MIN && fills_reserves(cx, loan) {
            cx.counters.connections_stalled += 1;
            self.close(cx, conn, false);
        }
    }

    /// Chooses the connections that must give back memory now, and ends their fetch sessions. The caller ends their
    /// long polls and watches. These are the largest connections of the largest accounts.
    pub fn recall(&mut self, cx: &mut Cx<'_>) -> Vec<Conn> {
        if self.claims.is_empty() && !cx.is_memory_short() {
            return Vec::new();
        }

        // A request that waits only for its own account's share takes no memory from a smaller account.
        let waiting = self.claims.by_account.keys();
        let held_min = match cx.is_memory_short() {
            true => 0,
            false => waiting.map(|account| cx.ledgers.borrowed.held_by(account)).min().unwrap_or(0),
        };
        let mut holders: Vec<&Session> = self.sessions.iter().collect();
        holders.retain(|session| {
            let held = session.borrowed.loan().charge().held_by_account();
            session.borrowed.recallable_bytes() > QUIET_BYTES
                && held > cx.small_bytes()
                && held >= held_min
        });

        // If buffers and replies cause the shortage, a recall would disturb consumers in vain.
        let total_bytes: usize =
            holders.iter().map(|session| session.borrowed.recallable_bytes()).sum();
        let mut missing_bytes =
            total_bytes.saturating_sub(cx.config.memory_bytes / 16).min(cx.modest_bytes());
        holders.sort_by_key(|session| {
            let charge = session.borrowed.loan().charge();
            Reverse((
                charge.held_by_tenant(),
                charge.held_by_account(),
                session.borrowed.recallable_bytes(),
            ))
        });

        let mut recalled = Vec::new();
        for session in holders.into_iter().take(RECALLS_PER_TICK_MAX) {
            if missing_bytes > 0 {
                missing_bytes = missing_bytes.saturating_sub(session.borrowed.recallable_bytes());
                recalled.push(session.conn);
            }
        }
        for &conn in &recalled {
            cx.counters.memory_recalls += 1;
            self.end_fetch_session(cx, conn);
        }
        recalled
    }
}

/// Payers.
impl Connections {
    /// An empty loan for a write that has to wait. A batch has no payer, since most never need one.
    pub fn loan_for_write(&self, cx: &Cx<'_>, caller: Caller, sender: &Subject) -> Loan {
        match caller.conn().and_then(|conn| self.sessions.get(conn)) {
            Some(session) => session.borrowed.loan().sibling(Use::Requests),
            None => Loan::of_account(&cx.ledgers.borrowed, &sender.account(), Use::Requests),
        }
    }

    /// Makes the client of a request the payer. `subject` names its account if another shard or broker has its connection.
    #[inline(never)]
    pub fn name_payer(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: &Request,
        subject: &Subject,
    ) {
        let session = caller.conn().and_then(|conn| self.sessions.get_mut(conn));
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
            // Without logins each client has the rights of an admin, so the lookups of topics must not count.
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

    /// Whether a received batch has room in a commit, or with `must_wait` in a buffer of its connection.
    #[inline(never)]
    pub fn has_room_for_batch(
        &self,
        cx: &Cx<'_>,
        caller: Caller,
        batch: Piece,
        must_wait: bool,
    ) -> bool {
        let Some(session) = caller.conn().and_then(|conn| self.sessions.get(conn)) else {
            return false;
        };
        let bytes = batch.len as usize;
        match (session.incoming.is_own(batch), must_wait) {
            (true, true) => true,
            // The copy in the commit takes the place of the buffer.
            (true, false) => bytes < cx.room_below(Line::SmallTenant),
            (false, _) => bytes < cx.room_for(session.borrowed.loan()),
        }
    }

    /// Bytes that a connection may add to its unread replies.
    pub fn room_for_replies(&mut self, cx: &Cx<'_>, conn: Conn, request: &Loan) -> usize {
        if let Some(session) = self.sessions.get_mut(conn) {
            session.recount_requests();
        }
        cx.room_for(request)
    }

    /// The account that pays for the memory of a connection.
    pub fn borrower(&self, conn: Conn) -> Option<&Account> {
        self.sessions.get(conn).map(|session| session.borrowed.loan().account())
    }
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
