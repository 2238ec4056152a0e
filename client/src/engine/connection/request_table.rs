//! Requests in flight on one link, by correlation id, with their reply deadlines.

use std::collections::VecDeque;

use corelog_protocol::ids::{Offset, PartitionId};

use crate::engine::step::ids::AssignmentId;
use crate::engine::step::time::Monotonic;
use crate::engine::{ConsumerId, RequestId};

/// A request other than hello, produce and fetch. It is encoded only when it is sent, so it reflects the state at that
/// time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ControlRequest {
    /// Describes a topic: its partitions and their leaders.
    Describe(usize),
    /// Resolves the start position for the given generation of an assignment.
    ResolveOffset(AssignmentId, u64),
    Admin(RequestId),
}

#[derive(Debug)]
pub(crate) enum Request {
    /// The hello, or the response to a challenge that followed it.
    Hello,
    Reauthenticate,
    Control(ControlRequest),
    Produce(ProduceRequest),
    Fetch(FetchRequest),
    Watch,
    /// The request was sent to another broker instead, or is no longer needed. The reply is ignored.
    Superseded,
}

/// A batch in flight.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ProduceRequest {
    /// Index of the partition.
    pub partition: usize,
    pub batch: u64,
    /// Bytes of the whole frame.
    pub bytes: usize,
    /// The id that the partition had when the batch was sent.
    pub id: PartitionId,
    /// Whether the request asks for a fence, instead of carrying the records.
    pub is_fence: bool,
}

/// An outstanding request, and where it ends in the outgoing stream.
#[derive(Debug)]
pub(crate) struct InFlight {
    pub request: Request,
    pub end: u64,
}

#[derive(Debug, Default)]
pub(crate) struct RequestTable {
    slots: Vec<Slot>,
    free: Vec<u32>,
    /// Reply deadlines and correlation ids, in time order. Fetches may take longer by design, so they are kept in a
    /// second list. Long-running queue watches are kept in a third.
    deadlines: [VecDeque<(Monotonic, u64)>; 3],
}

#[derive(Debug)]
struct Slot {
    generation: u32,
    in_flight: Option<InFlight>,
}

impl RequestTable {
    /// Registers a request, and returns its correlation id.
    pub(crate) fn begin(&mut self, request: Request, answer_by: Monotonic) -> u64 {
        let list = usize::from(matches!(request, Request::Fetch(_) | Request::Watch));
        self.begin_in(list, request, answer_by)
    }

    /// Like [`Self::begin`], for a request that may wait for a minute. Its deadline goes into a separate list, because
    /// only the front of each list is checked, and a distant deadline there would hide any earlier deadlines that are
    /// queued behind it.
    pub(crate) fn begin_long_wait(&mut self, request: Request, answer_by: Monotonic) -> u64 {
        self.begin_in(2, request, answer_by)
    }

    fn begin_in(&mut self, list: usize, request: Request, answer_by: Monotonic) -> u64 {
        let in_flight = Some(InFlight { request, end: u64::MAX });
        let (index, generation) = match self.free.pop() {
            Some(index) => {
                let slot = &mut self.slots[index as usize];
                slot.in_flight = in_flight;
                (index, slot.generation)
            }
            None => {
                self.slots.push(Slot { generation: 0, in_flight });
                (self.slots.len() as u32 - 1, 0)
            }
        };
        let correlation = u64::from(generation) << 32 | u64::from(index);
        // Replies mostly arrive in order, so completed requests are removed from the front.
        self.forget_answered_in(list);
        self.deadlines[list].push_back((answer_by, correlation));
        correlation
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    pub(crate) fn set_end(&mut self, correlation: u64, end: u64) {
        if let Some(slot) = self.slots.get_mut(correlation as u32 as usize)
            && u64::from(slot.generation) == correlation >> 32
            && let Some(in_flight) = &mut slot.in_flight
        {
            in_flight.end = end;
        }
    }

    pub(crate) fn get(&self, correlation: u64) -> Option<&InFlight> {
        let slot = self.slots.get(correlation as u32 as usize)?;
        (u64::from(slot.generation) == correlation >> 32)
            .then_some(slot.in_flight.as_ref())
            .flatten()
    }

    /// Removes and returns the request with this correlation id, if it is in flight.
    pub(crate) fn finish(&mut self, correlation: u64) -> Option<InFlight> {
        self.get(correlation)?;
        let index = correlation as u32;
        let slot = &mut self.slots[index as usize];
        // Bit 63 of a correlation id is `UNANSWERED`.
        slot.generation = (slot.generation + 1) & 0x7fff_ffff;
        self.free.push(index);
        slot.in_flight.take()
    }

    /// Removes and returns all requests, oldest first.
    pub(crate) fn take_all(&mut self) -> Vec<InFlight> {
        let mut all: Vec<_> =
            self.slots.iter_mut().filter_map(|slot| slot.in_flight.take()).collect();
        all.sort_by_key(|in_flight| in_flight.end);
        all
    }

    /// Whether this admin request is in flight.
    pub(crate) fn has_admin_request(&self, id: RequestId) -> bool {
        let mut all = self.slots.iter().filter_map(|slot| slot.in_flight.as_ref());
        all.any(
            |it| matches!(it.request, Request::Control(ControlRequest::Admin(own)) if own == id),
        )
    }

    /// Removes and returns the control requests that match `wanted`, oldest first. Their replies will be ignored.
    pub(crate) fn take_control_requests(
        &mut self,
        wanted: impl Fn(&ControlRequest) -> bool,
    ) -> Vec<ControlRequest> {
        let mut taken = Vec::new();
        for in_flight in self.slots.iter_mut().filter_map(|slot| slot.in_flight.as_mut()) {
            if let Request::Control(request) = &in_flight.request
                && wanted(request)
                && let Request::Control(request) =
                    std::mem::replace(&mut in_flight.request, Request::Superseded)
            {
                taken.push((in_flight.end, request));
            }
        }
        taken.sort_by_key(|&(end, _)| end);
        taken.into_iter().map(|(_, request)| request).collect()
    }

    /// Removes and returns the fetches that match `unwanted`. Their replies will be ignored.
    pub(crate) fn take_fetches(
        &mut self,
        unwanted: impl Fn(&FetchRequest) -> bool,
    ) -> Vec<FetchRequest> {
        let mut taken = Vec::new();
        for in_flight in self.slots.iter_mut().filter_map(|slot| slot.in_flight.as_mut()) {
            if let Request::Fetch(fetch) = &in_flight.request
                && unwanted(fetch)
                && let Request::Fetch(fetch) =
                    std::mem::replace(&mut in_flight.request, Request::Superseded)
            {
                taken.push(fetch);
            }
        }
        taken
    }

    pub(crate) fn fetches_mut(&mut self) -> impl Iterator<Item = &mut FetchRequest> {
        self.slots.iter_mut().filter_map(|slot| match &mut slot.in_flight.as_mut()?.request {
            Request::Fetch(fetch) => Some(fetch),
            _ => None,
        })
    }

    /// Earliest deadline, which may belong to a request that has already completed. See [`Self::forget_answered`].
    pub(crate) fn first_deadline(&self) -> Option<Monotonic> {
        self.deadlines.iter().filter_map(|list| list.front()).map(|&(deadline, _)| deadline).min()
    }

    /// Drops the deadlines of completed requests at the front of all lists.
    pub(crate) fn forget_answered(&mut self) {
        (0..self.deadlines.len()).for_each(|list| self.forget_answered_in(list));
    }

    fn forget_answered_in(&mut self, list: usize) {
        while let Some(&(_, correlation)) = self.deadlines[list].front()
            && self.get(correlation).is_none()
        {
            self.deadlines[list].pop_front();
        }
    }
}

/// A fetch in flight.
#[derive(Debug)]
pub(crate) struct FetchRequest {
    pub consumer: ConsumerId,
    /// The exact items that the request listed on the wire. The field is private because the reply is validated against
    /// these items, so they must never change.
    requested: Vec<FetchItem>,
    /// Assignments that are only waiting for this fetch to complete (see `consumer/backlog.rs`). The reply has nothing
    /// for them.
    pub waiting: Vec<FetchItem>,
    /// Budget reserved for the reply.
    pub bytes_max: usize,
}

impl FetchRequest {
    pub(crate) fn new(consumer: ConsumerId, requested: Vec<FetchItem>, bytes_max: usize) -> Self {
        Self { consumer, requested, waiting: Vec::new(), bytes_max }
    }

    pub(crate) fn requested(&self) -> &[FetchItem] {
        &self.requested
    }

    /// All assignments that must wait for this fetch to end before they are fetched again. The waiting assignments come
    /// first, followed by the requested ones.
    pub(crate) fn items(&self) -> impl Iterator<Item = &FetchItem> + Clone {
        self.waiting.iter().chain(&self.requested)
    }
}

/// A partition in a fetch or a watch, together with the position that its assignment had when the request was made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FetchItem {
    pub assignment: AssignmentId,
    pub generation: u64,
    pub id: PartitionId,
    pub offset: Offset,
}
