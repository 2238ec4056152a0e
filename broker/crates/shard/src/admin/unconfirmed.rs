//! Requests that wait for a quorum to confirm that this broker's state is current.

use std::collections::VecDeque;

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Allowed, Caller, Callers, Refusal, Request};
use corelog_base::account::{Charge, Use};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::route::held_bytes;
use corelog_control_plane::ViewTicket;
use corelog_replica::ConfirmationTicket;
use corelog_step::loan::{Loan, Permits};
use corelog_step::turns::Demand;
use corelog_step::{Cx, LaneIndex};

/// Maximum number of requests that may wait on one shard.
const WAITING_MAX: usize = 16_384;

/// A confirmation takes one round trip. After this timeout, the client is better off asking another broker.
const WAIT_MAX: Nanos = Nanos::from_secs(1);

/// The confirmations that a request has asked for.
#[derive(Debug)]
pub(crate) enum Tickets {
    View(ViewTicket),
    Lanes(Vec<(LaneIndex, ConfirmationTicket)>),
}

#[derive(Debug)]
pub(crate) struct UnconfirmedRequest {
    pub caller: Caller,
    pub request: Allowed,
    pub tickets: Tickets,
    deadline: Monotonic,
    _room: Room,
}

/// The queue slot and memory that a waiting request holds.
#[derive(Debug)]
pub(crate) struct Room {
    _permit: Charge,
    _loan: Loan,
}

impl UnconfirmedRequest {
    pub fn new(
        now: Monotonic,
        caller: Caller,
        request: Allowed,
        tickets: Tickets,
        room: Room,
    ) -> Self {
        Self { caller, request, tickets, deadline: now + WAIT_MAX, _room: room }
    }

    /// Releases the slot and memory, so that the handler can use them.
    pub fn end(self) -> (Caller, Allowed) {
        (self.caller, self.request)
    }

    pub fn is_overdue(&self, now: Monotonic) -> bool {
        self.deadline <= now
    }
}

/// The waiting requests, oldest first. They count against the memory budget.
///
/// A pass checks each of them once, and may take several steps. The replica and controller ticks also start passes, so
/// no timer is needed for the deadlines.
#[derive(Debug, Default)]
pub(crate) struct Unconfirmed {
    /// Requests that the current pass has yet to check. Empty between passes.
    unchecked: VecDeque<UnconfirmedRequest>,
    /// Older requests that the current pass has put back.
    checked: VecDeque<UnconfirmedRequest>,
    /// Requests that have not been picked up by a pass yet.
    newer: VecDeque<UnconfirmedRequest>,
    wants_pass: bool,
    permits: Permits<WAITING_MAX>,
}

impl Unconfirmed {
    fn len(&self) -> usize {
        self.unchecked.len() + self.checked.len() + self.newer.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reserves a queue slot and memory for a request, charged to the paying account.
    pub fn take_room(&self, cx: &Cx<'_>, request: &Request) -> Result<Room, Refusal> {
        let bytes = held_bytes(request);
        if !cx.can_hold(bytes) {
            return Err(OVERLOADED);
        }
        let loan = cx.loan(Use::Requests, bytes);
        Ok(Room { _permit: self.permits.take(&loan)?, _loan: loan })
    }

    pub fn push(&mut self, cx: &mut Cx<'_>, waiting: UnconfirmedRequest) {
        cx.hold(held_bytes(&waiting.request));
        self.newer.push_back(waiting);
    }

    /// Called when a confirmation may have arrived, or time has passed.
    pub fn wake(&mut self) {
        self.wants_pass = !self.is_empty();
    }

    /// A new pass starts immediately. Requests that the pass does not reach in its first step are checked in later time
    /// slices.
    #[inline]
    pub fn demand(&self) -> Demand {
        if self.unchecked.is_empty() { Demand::prompt_if(self.wants_pass) } else { Demand::Slice }
    }

    /// Takes the next request to check.
    pub fn pop(&mut self, cx: &mut Cx<'_>) -> Option<UnconfirmedRequest> {
        if self.unchecked.is_empty() && std::mem::take(&mut self.wants_pass) {
            self.unchecked.append(&mut self.checked);
            self.unchecked.append(&mut self.newer);
        }
        self.unchecked.pop_front().inspect(|waiting| cx.release(held_bytes(&waiting.request)))
    }

    /// Puts back the request from [`Self::pop`], because it has to wait longer.
    pub fn put_back(&mut self, cx: &mut Cx<'_>, waiting: UnconfirmedRequest) {
        cx.hold(held_bytes(&waiting.request));
        self.checked.push_back(waiting);
    }

    /// Makes this caller's fetch return as soon as the confirmation arrives, without waiting for records.
    pub fn finish_fetch(&mut self, caller: Caller) {
        let all = self.checked.iter_mut().chain(&mut self.unchecked).chain(&mut self.newer);
        for waiting in all.filter(|waiting| waiting.caller == caller) {
            waiting.request.end_long_poll();
        }
    }

    /// Removes these callers' requests, and returns the callers of the removed requests. A request that makes a change
    /// is not removed, and runs even if its client is gone.
    pub fn cancel(&mut self, cx: &mut Cx<'_>, callers: Callers) -> Vec<Caller> {
        let mut canceled = Vec::new();
        for queue in [&mut self.checked, &mut self.unchecked, &mut self.newer] {
            queue.retain(|waiting| {
                let is_canceled =
                    callers.contains(waiting.caller) && !waiting.request.outlives_connection();
                if is_canceled {
                    cx.release(held_bytes(&waiting.request));
                    canceled.push(waiting.caller);
                }
                !is_canceled
            });
        }
        canceled
    }
}
