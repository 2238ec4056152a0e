//! Applies backpressure to connections whose account is short of memory. `step/src/admission.rs` defines how much memory an
//! account may use.
//!
//! A partly received request makes a single up-front claim for all the memory that it will need. The socket is read
//! only once that claim is granted, so half-read requests never wait for each other. The buffer still grows only as
//! bytes arrive.
//!
//! For example, if 30 producers of one account each send 10 MB to a shard with 256 MiB, seven get their buffers
//! immediately. The others are queued, and TCP holds their bytes back.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};

use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::slot_bytes;
use corelog_base::limits::{RECEIVE_BYTES, SLOT_BYTES_MIN, STALL_TICKS_MAX};
use corelog_protocol::frame::FRAME_HEADER_BYTES;
use corelog_step::Cx;
use corelog_step::admission::Line;
use corelog_step::loan::{Loan, QUIET_BYTES};

use super::kafka::end_fetch_session;
use super::session::borrowed::Claim;
use super::session::table::Sessions;
use super::session::{Role, Session, Wait};

/// One tick reclaims memory from at most this many connections.
const RECALLS_PER_TICK_MAX: usize = 16;

/// The result of a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Grant {
    Now,
    /// The connection is queued, and must wait with [`Wait::Memory`].
    Later,
    /// The request can never fit, or it has waited too long, or there is not even enough memory for the bytes that have
    /// arrived.
    Refused,
}

/// The connections that wait for memory.
#[derive(Debug, Default)]
pub struct Claims {
    /// The queue of waiting connections for each account. No queue is empty.
    by_account: BTreeMap<Account, ClaimQueue>,
    /// The highest [`load`] since the queues were last checked.
    load_max: usize,
}

#[derive(Debug, Default)]
struct ClaimQueue {
    waiting: VecDeque<WaitingClaim>,
    /// The sum of `arrived_bytes` over all claims in `waiting`.
    arrived_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
struct WaitingClaim {
    conn: Conn,
    bytes: usize,
    /// Size of the buffer that holds the start of the request.
    arrived_bytes: usize,
    ticks: u32,
}

impl Claims {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.by_account.is_empty()
    }

    /// Claims `bytes` of memory for a request. `arrived` is the number of bytes received so far. Once granted, the
    /// claim lasts until the connection next consumes bytes.
    pub(super) fn claim(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        bytes: usize,
        arrived: usize,
    ) -> Grant {
        let Some(session) = sessions.answerable(conn) else { return Grant::Refused };

        // Two cases need no check. The smallest buffers are already bounded by the connection limit. Messages from
        // other brokers must never wait, because handling them may free memory.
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

        // A large request must queue behind its account's waiting requests. Otherwise a connection that already has a
        // buffer could keep reusing that memory, and the queue would never advance.
        let queue = self.by_account.get(session.borrowed.loan().account());
        let is_small = bytes <= cx.small_bytes();
        if (is_small || queue.is_none()) && try_grant(cx, session, bytes) {
            return Grant::Now;
        }

        // A waiting request keeps the bytes that have already arrived. Refuse the request if keeping those bytes would
        // leave the account too little memory to complete any of its requests.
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

        let queue = self.by_account.entry(loan.account().clone()).or_default();
        let waiting = WaitingClaim { conn, bytes, arrived_bytes, ticks: 0 };
        queue.arrived_bytes += arrived_bytes;
        if is_small {
            queue.waiting.push_front(waiting)
        } else {
            queue.waiting.push_back(waiting)
        }
        self.load_max = self.load_max.max(load(cx));
        cx.counters.memory_waits += 1;
        Grant::Later
    }

    /// Resumes the waiting connections whose claims now fit. Checks the claims only after memory has been freed.
    #[inline]
    pub fn grant_freed_memory(&mut self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        if self.is_empty() {
            return;
        }
        self.load_max = self.load_max.max(load(cx));
        if load(cx) + RECEIVE_BYTES <= self.load_max {
            self.grant_claims(cx, sessions);
        }
    }

    pub(super) fn on_tick(&mut self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        for waiting in self.by_account.values_mut().flat_map(|queue| &mut queue.waiting) {
            waiting.ticks += 1;
        }
        self.grant_claims(cx, sessions);
    }

    /// Grants the waiting claims, starting with the account that holds the least memory.
    #[inline(never)]
    fn grant_claims(&mut self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        let mut by_account = std::mem::take(&mut self.by_account);
        let mut queues: Vec<_> = by_account.iter_mut().collect();
        queues.sort_by_cached_key(|(account, _)| cx.ledgers.borrowed.held_by(account));

        for (_, queue) in queues {
            while let Some(ended) =
                queue.waiting.pop_front_if(|first| end_wait(cx, sessions, *first))
            {
                queue.arrived_bytes -= ended.arrived_bytes;
            }
        }
        by_account.retain(|_, queue| !queue.waiting.is_empty());
        *self = Self { by_account, load_max: load(cx) };
    }

    /// Picks the connections that must give back memory now, and drops their fetch sessions. These are the largest
    /// connections of the largest accounts. The caller ends their long polls and watches.
    pub fn recall(&self, cx: &mut Cx<'_>, sessions: &mut Sessions) -> Vec<Conn> {
        if self.is_empty() && !cx.is_memory_short() {
            return Vec::new();
        }

        // If the shard as a whole has enough memory, the waiting requests are limited only by their own accounts'
        // shares. In that case, do not recall memory from accounts that hold less than every waiting account.
        let waiting = self.by_account.keys();
        let held_min = if cx.is_memory_short() {
            0
        } else {
            waiting.map(|account| cx.ledgers.borrowed.held_by(account)).min().unwrap_or(0)
        };
        let mut holders: Vec<&Session> = sessions.iter().collect();
        holders.retain(|session| {
            let held = session.borrowed.loan().charge().held_by_account();
            session.borrowed.recallable_bytes() > QUIET_BYTES
                && held > cx.small_bytes()
                && held >= held_min
        });

        // If buffers and replies are causing the shortage, a recall would disrupt consumers for nothing.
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
            end_fetch_session(cx, sessions, conn);
        }
        recalled
    }
}

/// Size of the buffer for a frame, including space for the next frame's header.
pub(super) fn buffer_bytes(frame_bytes: usize) -> usize {
    slot_bytes(frame_bytes + FRAME_HEADER_BYTES)
}

/// A number that decreases whenever an account may have gained free memory.
fn load(cx: &Cx<'_>) -> usize {
    cx.used_bytes() + cx.ledgers.borrowed.held()
}

/// True if the loan's holder would be using other tenants' reserves by taking any memory beyond its limit.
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

/// Returns false if the connection has to wait longer.
fn end_wait(cx: &mut Cx<'_>, sessions: &mut Sessions, waiting: WaitingClaim) -> bool {
    let session = sessions.answerable(waiting.conn);
    let Some(session) = session.filter(|session| session.wait == Wait::Memory) else {
        return true;
    };

    if !try_grant(cx, session, waiting.bytes) {
        if waiting.ticks <= STALL_TICKS_MAX {
            return false;
        }
        session.borrowed.set_claim(Claim::Overdue);
    }
    session.wait = Wait::Turn;
    sessions.queue_turn(waiting.conn);
    true
}

/// Closes a connection that has just been paused, if the bytes that it holds would come out of other tenants' reserves.
///
/// Those bytes came from a single read, so no claim covers them. The shard can neither return them to the socket nor
/// handle them now.
#[inline(never)]
pub(super) fn limit_paused_bytes(cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) {
    let Some(session) = sessions.answerable(conn) else { return };
    let loan = session.borrowed.loan();
    if loan.bytes() > SLOT_BYTES_MIN && fills_reserves(cx, loan) {
        cx.counters.connections_stalled += 1;
        sessions.close(cx, conn, false);
    }
}
