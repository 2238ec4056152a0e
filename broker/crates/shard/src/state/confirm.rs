//! Ensures that final replies are based only on up-to-date state.
//!
//! A broker that was paused or cut off cannot tell that it is out of date. A write would reveal that, because a write
//! needs a quorum. If a request may be answered without a write, it therefore waits here, between `dispatch` and its
//! handler:
//!
//! | request | waits until a quorum has confirmed |
//! | --- | --- |
//! | topic requests and cluster operations | the view, see `control-plane/src/view_check.rs` |
//! | offsets, record deletion, a fetch beyond the high watermark | the leadership of their lanes, see `confirmation.rs` in `corelog_replica` |
//! | listing transactions and producers | the leadership of their lane |
//! | group or queue requests, unless from an active member or worker | the leadership of its lane |
//!
//! This costs one round trip and no fsync. Without a confirmation, the request is refused with a retriable error.

use corelog_api::refusal::{CANCELED, NOT_LEADER, STOPPING};
use corelog_api::transaction::TransactionRequest;
use corelog_api::{Allowed, Caller, Callers, Refusal, Request};
use corelog_base::planted::{Bug, is_planted};
use corelog_connections::loans;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{FetchPartition, GroupRequest, QueueRequest};
use corelog_replica::ConfirmationTicket;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;
use crate::admin::freshness;
use crate::admin::unconfirmed::{Tickets, UnconfirmedRequest};

/// Maximum number of waiting requests that one step checks.
const REQUESTS_PER_STEP: usize = 256;

const LEADERSHIP_UNCONFIRMED: Refusal = Refusal {
    message: "no quorum has confirmed that this broker still leads the partition, so it may be out of date",
    ..NOT_LEADER
};

impl ShardState {
    /// Executes a non-produce request, either immediately or once this broker's state is confirmed to be current.
    #[inline(never)]
    pub(super) fn execute_when_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: Allowed,
    ) {
        let needs_view = matches!(&*request, Request::Admin(request) if freshness::needs_confirmed_view(cx, request));
        if !needs_view && self.lanes_to_confirm(&request).is_empty() {
            return self.execute(cx, caller, request);
        }
        let room = match self.unconfirmed.take_room(cx, &request) {
            Ok(room) => room,
            Err(refusal) => return self.connections.refuse(cx, caller, refusal),
        };
        let tickets = match self.controller.as_mut().filter(|_| needs_view) {
            Some(controller) => Tickets::View(controller.confirm_view()),
            None => Tickets::Lanes(Vec::new()),
        };
        let mut waiting = UnconfirmedRequest::new(cx.now.monotonic, caller, request, tickets, room);
        if let Tickets::Lanes(tickets) = &mut waiting.tickets
            && self.confirm_lanes(cx, &waiting.request, tickets)
        {
            return self.execute(cx, caller, waiting.request);
        }
        self.unconfirmed.push(cx, waiting);
        if needs_view {
            self.process_group_work(cx);
        }
    }

    /// Executes the waiting requests that are now confirmed, and refuses those that cannot be confirmed.
    #[inline(never)]
    pub(super) fn run_confirmed(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..REQUESTS_PER_STEP {
            if !cx.work.has_slice() && !cx.work.has_prompt_room() {
                break;
            }
            let Some(mut waiting) = self.unconfirmed.pop(cx) else { break };
            match self.is_confirmed(cx, &mut waiting) {
                Ok(true) => {
                    let (caller, request) = waiting.end();
                    loans::name_payer(
                        cx,
                        self.connections.sessions_mut(),
                        caller,
                        &request,
                        request.subject(),
                    );
                    let work_before = cx.work.total();
                    self.execute(cx, caller, request);
                    cx.set_payer(None);

                    let work = cx.work.total() - work_before;
                    if !cx.work.has_slice() {
                        cx.work.count_prompt(work);
                    }

                    // The request ran outside its connection's turn, so its work must be charged to the connection
                    // here.
                    if let Some(conn) = caller.conn() {
                        self.connections.sessions().charge_work(cx, conn, work);
                        self.connections.metering().charge_work(cx, conn, work_before);
                    }
                }
                Ok(false) => self.unconfirmed.put_back(cx, waiting),
                Err(refusal) => self.connections.refuse(cx, waiting.caller, refusal),
            }
        }
        self.merge_parts(cx);
    }

    /// Cancels the waiting requests of these callers, except the requests that make changes.
    pub(super) fn cancel_unconfirmed(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        for caller in self.unconfirmed.cancel(cx, callers) {
            self.connections.refuse(cx, caller, CANCELED);
        }
    }

    fn is_confirmed(
        &mut self,
        cx: &mut Cx<'_>,
        waiting: &mut UnconfirmedRequest,
    ) -> Result<bool, Refusal> {
        if self.lifecycle.is_stopping() {
            return Err(STOPPING);
        }
        let is_confirmed = match &mut waiting.tickets {
            Tickets::View(ticket) => {
                let controller = self.controller.as_ref();
                if let Request::Admin(request) = &*waiting.request {
                    freshness::check(cx, controller, &self.links, request)?;
                }
                controller.is_some_and(|controller| controller.view_check().is_confirmed(*ticket))
            }
            Tickets::Lanes(tickets) => self.confirm_lanes(cx, &waiting.request, tickets),
        };
        if is_confirmed || !waiting.is_overdue(cx.now.monotonic) {
            return Ok(is_confirmed);
        }

        cx.counters.requests_unconfirmed += 1;
        Err(match waiting.tickets {
            Tickets::View(_) => freshness::unconfirmed(cx, self.controller.as_ref(), &self.links),
            Tickets::Lanes(_) => LEADERSHIP_UNCONFIRMED,
        })
    }

    /// Returns true if this shard's leadership is confirmed for every lane that the request relies on. Also asks for a
    /// confirmation for each lane that has no ticket yet. Lanes that this shard no longer leads are skipped, because
    /// the handler will refuse the request for them.
    fn confirm_lanes(
        &mut self,
        cx: &mut Cx<'_>,
        request: &Request,
        tickets: &mut Vec<(LaneIndex, ConfirmationTicket)>,
    ) -> bool {
        let mut are_confirmed = true;
        for lane in self.lanes_to_confirm(request) {
            let Some(replica) = self.lanes[lane].replica_mut() else { continue };
            let epoch = replica.serving_epoch();
            tickets.retain(|(of, ticket)| *of != lane || Some(ticket.epoch) == epoch);
            if tickets.iter().all(|(of, _)| *of != lane) {
                tickets.extend(replica.confirm_leadership().map(|ticket| (lane, ticket)));
            }
            are_confirmed &=
                tickets.iter().any(|(of, ticket)| *of == lane && replica.is_confirmed(*ticket));
            self.execute_actions(cx, lane);
        }
        are_confirmed
    }

    /// Returns the lanes that need a confirmation: the replicated lanes that this shard leads and whose next leader
    /// might answer the request differently.
    fn lanes_to_confirm(&self, request: &Request) -> Vec<LaneIndex> {
        if is_planted(Bug::LeadershipNotConfirmed) {
            return Vec::new();
        }
        let led = |partition: PartitionId| {
            let lane = self.partitions.get(partition)?.lane();
            self.lanes[lane].leader().is_some_and(|leader| leader.is_serving()).then_some(lane)
        };
        // Records up to the high watermark are the same on every later leader.
        let led_if_beyond_end = |wanted: &FetchPartition| {
            let lane = led(wanted.partition)?;
            let bounds = self.lanes[lane].log().partition(wanted.partition)?;
            (wanted.offset > bounds.high_watermark).then_some(lane)
        };
        let lane_of = |partition: Option<PartitionId>| Vec::from_iter(partition.and_then(led));
        let mut lanes: Vec<LaneIndex> = match request {
            Request::Fetch(fetch, _) => {
                fetch.partitions.iter().filter_map(led_if_beyond_end).collect()
            }
            Request::Offsets(queries) => {
                queries.iter().filter_map(|query| led(query.partition)).collect()
            }
            Request::DeleteRecords(deletion) => lane_of(Some(deletion.partition)),
            Request::Group(request) if !is_of_member(request) => {
                lane_of(self.groups.coordinator_partition(request.home()))
            }
            Request::KafkaGroup(request) if !request.is_of_member() => {
                lane_of(self.groups.coordinator_partition(request.home()))
            }
            Request::Queue(request) if !is_of_worker(request) => lane_of(Some(request.partition())),
            Request::Transaction(request) => lane_of(match &**request {
                TransactionRequest::List(list) => {
                    self.coordinators.coordinator_partition(list.home)
                }
                TransactionRequest::Producers(producers) => Some(producers.partition),
                TransactionRequest::Coordinate(_) | TransactionRequest::Write(_) => None,
            }),
            Request::Produce(_)
            | Request::Watch(_)
            | Request::Group(_)
            | Request::KafkaGroup(_)
            | Request::Queue(_)
            | Request::Move(_)
            | Request::Admin(_) => Vec::new(),
        };
        lanes.sort_unstable();
        lanes.dedup();
        lanes
    }
}

/// Whether this request comes from an active member. Such requests skip the confirmation, because they must stay in
/// order. That is safe because a member never returns to the leader of an older epoch: if the member is still talking
/// to this coordinator, no later coordinator has newer state for that member.
fn is_of_member(request: &GroupRequest) -> bool {
    match request {
        GroupRequest::Heartbeat(_) => true,
        GroupRequest::Commit(commit) => !commit.member.is_empty(),
        _ => false,
    }
}

/// Whether this request comes from an active worker. Such requests need no confirmation, because their final replies
/// wait for a commit anyway (see `write_barrier`).
fn is_of_worker(request: &QueueRequest) -> bool {
    matches!(request, QueueRequest::Fetch(_) | QueueRequest::Watch(_))
}
