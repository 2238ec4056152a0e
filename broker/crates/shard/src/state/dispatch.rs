//! The single entry point: every request goes through [`ShardState::dispatch`], whether a client sent it or another
//! shard forwarded it.
//!
//! ```text
//! dispatch ─▶ check ─▶ admit ─▶ route ─┬─▶ confirm ─▶ execute ─▶ handler ─▶ Connections::reply
//!  count      rights   validate        ├─▶ forward to the shard that owns the subject
//!                      limits, state   └─▶ fan out to several shards, and check each part
//! ```
//! Permissions are checked first, so that the reply to a forbidden request depends on nothing else (I20). A forwarded
//! request enters at `admit`, because the client's shard has already checked it. An audited change waits after `route`
//! for its line (`audit`).
//!
//! `route` does not check that this shard *leads* a partition: the handler does. `broker/docs/contributing.md` lists
//! the steps for a new kind of request.

use corelog_api::refusal::{CANCELED, MOVING, NOT_LEADER, REMOVED, STOPPING};
use corelog_api::{
    AdminRequest, AdminRoute, Allowed, Caller, Callers, Dialect, Grants, Invalid, ProduceRequest,
    Refusal, Relay, Request, SubFetchKind, Subject, Ticket,
};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_connections::route::{Merged, Part, partition_owner};
use corelog_connections::{Flow, ReaderId, loans, rights};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::AdminCall;
use corelog_step::Cx;
use corelog_step::work::cost;

use super::ShardState;
use super::denial::refusal_of;
use crate::admin::{access, freshness, space};
use crate::data::fetch::Fetches;
use crate::moves::lane_of;

/// For this long after a partition has moved to another shard, native producers are redirected there.
const REDIRECT_TIME: Nanos = Nanos::from_secs(2);

/// Where a client's request runs.
pub(super) enum Route {
    Here,
    Shard(ShardId),
    /// The request's partitions belong to several shards, or the request involves every shard.
    Split,
}

impl ShardState {
    /// Handles a request. Unless the result is `Flow::Wait`, the caller gets exactly one reply, now or later.
    ///
    /// This function and its steps are inlined into the receive loop, because every batch goes through them.
    #[inline(always)]
    pub(super) fn dispatch(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Request) -> Flow {
        let within_limit = self.connections.begin_request(cx, caller);
        match rights::check(cx, self.connections.sessions_mut(), caller, request) {
            Ok(request) => self.dispatch_allowed(cx, caller, request, within_limit),
            Err(denied) => {
                loans::name_payer(
                    cx,
                    self.connections.sessions_mut(),
                    caller,
                    &denied.request,
                    &Subject::Unauthenticated,
                );
                self.on_denied(cx, caller, *denied, within_limit);
                cx.set_payer(None);
                Flow::Done
            }
        }
    }

    #[inline(always)]
    pub(super) fn dispatch_allowed(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: Allowed,
        within_limit: Result<(), Refusal>,
    ) -> Flow {
        // Produce requests skip this step, because a batch needs a payer only if it is forwarded. When memory is short,
        // the produce handler looks up the connection's account itself.
        if !matches!(*request, Request::Produce(_)) {
            self.name_payer(cx, caller, &request);
        }

        let route = match request.validate() {
            Ok(()) => match self.admit(cx, caller, &request, within_limit) {
                Ok(()) => self.route(cx, caller, &request),
                Err(refusal) => Err(refusal),
            },
            Err(Invalid::Refused(refusal)) => Err(refusal),
            Err(Invalid::Malformed(reason)) => {
                self.connections.refuse_malformed(cx, caller, reason);
                cx.set_payer(None);
                return Flow::Done;
            }
        };
        let changes = request.describe_change(cx.view);
        if !changes.is_empty() {
            self.connections.begin_change(cx, caller, changes, route.is_ok());
            if route.is_ok() && caller.is_client() && cx.config.security.is_some() {
                self.await_audit(cx, caller, request);
                cx.set_payer(None);
                return Flow::Done;
            }
        }
        self.follow_route(cx, caller, request, route)
    }

    #[inline(always)]
    pub(super) fn follow_route(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: Allowed,
        route: Result<Route, Refusal>,
    ) -> Flow {
        match route {
            Ok(Route::Here) if matches!(*request, Request::Produce(_)) => {
                return self.execute_produce(cx, caller, request);
            }
            Ok(Route::Here) => self.execute_when_confirmed(cx, caller, request),
            Ok(Route::Shard(shard)) => self.forward(cx, caller, shard, request),
            Ok(Route::Split) => self.fan_out(cx, caller, request.into_parts().0),
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
        cx.set_payer(None);
        Flow::Done
    }

    /// Handles a request that another broker has relayed over the link `conn`. That broker owns the client's
    /// connection, and also logs the change.
    #[inline(never)]
    pub(super) fn dispatch_relayed(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        relay: Relay,
    ) {
        let request = relay.request.to_request();
        let caller = Caller::client(conn, ticket, &request);
        let within_limit = self.connections.begin_request(cx, caller);
        let request = match Grants::new(relay.subject).check(cx.view.state(), request, drop) {
            Ok(request) => request,
            Err(denied) => {
                return self.connections.refuse(cx, caller, refusal_of(cx, &denied.reason));
            }
        };
        self.name_payer(cx, caller, &request);
        let admitted = self.admit(cx, caller, &request, within_limit);
        match admitted.and_then(|()| self.route_to_owner(cx, relay.request.partition())) {
            Ok(Route::Shard(shard)) => self.forward(cx, caller, shard, request),
            Ok(Route::Here | Route::Split) => self.execute_when_confirmed(cx, caller, request),
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
        cx.set_payer(None);
    }

    /// Checks whether this shard, in its current state, accepts the request.
    #[inline(always)]
    pub(super) fn admit(
        &self,
        cx: &mut Cx<'_>,
        caller: Caller,
        request: &Request,
        within_limit: Result<(), Refusal>,
    ) -> Result<(), Refusal> {
        if let Request::Admin(request) = request {
            if !caller.is_client() && request.is_report() {
                // The client's shard has already admitted the report request.
                return Ok(());
            }
            access::check_enabled(cx, request)?;
            freshness::check(cx, self.controller.as_ref(), &self.links, request)?;
            // These requests wait for at most one confirmation, so they hold almost no memory. They are admitted even
            // when other requests are refused, because that is when clients need the replies most. The exception is a
            // request that needs a confirmed view, which a stopping broker cannot provide.
            if matches!(request.route(), AdminRoute::Here | AdminRoute::View)
                && !(self.lifecycle.is_stopping() && freshness::needs_confirmed_view(cx, request))
            {
                return Ok(());
            }
        }
        if self.lifecycle.is_stopping() {
            return Err(STOPPING);
        }
        // A producer gets `NotLeader` instead, so that it looks for the new leader.
        if !matches!(request, Request::Produce(_))
            && caller.is_client()
            && cx.view.is_self_removed()
        {
            return Err(REMOVED);
        }
        within_limit?;
        if self.is_abandoned_read(cx, caller, request) {
            return Err(CANCELED);
        }
        if let Request::Fetch(fetch, dialect) = request {
            cx.counters.fetches +=
                u64::from(caller.is_client() && dialect.sub_fetch() == SubFetchKind::First);
            Fetches::admit(cx, fetch)?;
        }
        Ok(())
    }

    /// Finds the shards that own the subject of a request. A request is forwarded only once.
    #[inline(always)]
    pub(super) fn route(
        &self,
        cx: &Cx<'_>,
        caller: Caller,
        request: &Request,
    ) -> Result<Route, Refusal> {
        if !caller.is_client() {
            return Ok(Route::Here);
        }
        let is_here = |partition| self.partitions.get(partition).is_some();
        let to_coordinator = |number| {
            let partition = self.groups.coordinator_partition(number).ok_or(NOT_LEADER)?;
            self.route_to_owner(cx, partition).or(Err(NOT_LEADER))
        };
        let split_unless = |are_all_here| if are_all_here { Route::Here } else { Route::Split };
        match request {
            Request::Produce(produce) => self.route_batch(cx, produce),
            Request::DeleteRecords(deletion) => self.route_to_owner(cx, deletion.partition),
            Request::Fetch(fetch, _) => {
                Ok(split_unless(fetch.partitions.iter().all(|wanted| is_here(wanted.partition))))
            }
            Request::Watch(_) => Ok(Route::Here),
            Request::Offsets(queries) => {
                Ok(split_unless(queries.iter().all(|query| is_here(query.partition))))
            }
            // Members and workers look up the metadata again after `NotLeader`, whatever the reason was.
            Request::Group(request) => to_coordinator(request.home()),
            Request::KafkaGroup(request) => to_coordinator(request.home()),
            Request::Queue(request) => {
                self.route_to_owner(cx, request.partition()).or(Err(NOT_LEADER))
            }
            Request::Transaction(request) => {
                let route = self.route_to_owner(cx, self.transaction_subject(request)?);
                route.map_err(|refusal| self.split_write_refusal(cx, request).unwrap_or(refusal))
            }
            Request::Move(request) => {
                Ok(match cx.view.lane_shard(lane_of(request), cx.config.layout()) {
                    shard if shard == cx.config.shard => Route::Here,
                    shard => Route::Shard(shard),
                })
            }
            Request::Admin(request) => Ok(match request.route() {
                AdminRoute::Here => Route::Here,
                AdminRoute::View if !cx.config.is_clustered() => Route::Here,
                AdminRoute::View | AdminRoute::Controller => match cx.config.shard {
                    ShardId(0) => Route::Here,
                    _ => Route::Shard(ShardId(0)),
                },
                AdminRoute::EveryShard(_) => Route::Split,
            }),
        }
    }

    #[inline(always)]
    fn route_batch(&self, cx: &Cx<'_>, produce: &ProduceRequest) -> Result<Route, Refusal> {
        let partition = produce.header.partition;
        let route = self.route_to_owner(cx, partition)?;
        // If the batch were forwarded, its producer would keep using this shard until it next refreshes its metadata.
        let has_just_left = matches!(route, Route::Shard(_))
            && produce.dialect == Dialect::Native
            && self.partitions.has_moved_within(partition, REDIRECT_TIME, cx.now.monotonic);
        if has_just_left { Err(MOVING) } else { Ok(route) }
    }

    #[inline(always)]
    fn route_to_owner(&self, cx: &Cx<'_>, partition: PartitionId) -> Result<Route, Refusal> {
        match self.partitions.get(partition) {
            Some(_) => Ok(Route::Here),
            None => partition_owner(cx, partition).map(Route::Shard),
        }
    }

    #[inline(always)]
    fn execute_produce(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Allowed) -> Flow {
        let (Request::Produce(produce), sender) = request.into_parts() else {
            unreachable!("the caller has matched it")
        };
        let flow = self.produce().on_request(cx, caller, &sender, produce);
        if flow != Flow::Done {
            self.connections.end_request(caller);
        }
        flow
    }

    /// Passes a request to its handler on this shard.
    pub(super) fn execute(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Allowed) {
        // The client may have disconnected while the request waited for a confirmation.
        if self.is_abandoned_read(cx, caller, &request) {
            return self.connections.refuse(cx, caller, CANCELED);
        }

        let (request, subject) = request.into_parts();
        match request {
            Request::Produce(_) => unreachable!("`dispatch` executes it"),
            Request::Fetch(fetch, dialect) => {
                if let Err(refusal) = self.fetches.start(cx, caller, fetch, dialect) {
                    self.connections.refuse(cx, caller, refusal);
                }
            }
            Request::Watch(watch) => self.watches().on_request(cx, caller, watch),
            Request::Offsets(queries) => self.offsets().start(cx, caller, queries),
            Request::DeleteRecords(deletion) => self.deletions().start(cx, caller, deletion),
            Request::Group(request) => self.groups().on_request(cx, caller, &subject, *request),
            Request::KafkaGroup(request) => {
                self.groups().on_kafka_request(cx, caller, &subject, *request)
            }
            Request::Queue(request) => self.queues().on_request(cx, caller, subject, *request),
            Request::Transaction(request) => {
                self.execute_transaction(cx, caller, subject, *request)
            }
            Request::Move(request) => {
                if let Err(refusal) = self.moves.start(cx, &self.lanes, caller, *request) {
                    self.connections.refuse(cx, caller, refusal);
                }
            }
            Request::Admin(request) => {
                if request.is_report() {
                    cx.work.add(cost::REPORT);
                }
                self.execute_admin(cx, caller, &subject, *request)
            }
        }
    }

    #[inline(never)]
    fn forward(&mut self, cx: &mut Cx<'_>, caller: Caller, shard: ShardId, mut request: Allowed) {
        if matches!(*request, Request::Produce(_)) {
            self.name_payer(cx, caller, &request);
        }
        match crate::data::produce::copy_for_forwarding(cx, &mut request, || {
            rights::subject_of(self.connections.sessions(), caller)
        }) {
            Ok(()) => self.forwards.send(cx, &mut self.connections, caller, shard, request),
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
    }

    /// Splits a request. Each part goes through the permission check separately, so the request may include forbidden
    /// partitions.
    #[inline(never)]
    pub(super) fn fan_out(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Request) {
        let mut check = |operation, partition| {
            let verdict = rights::check_partition(
                cx,
                self.connections.sessions_mut(),
                caller,
                operation,
                partition,
            );
            verdict.map_err(|objection| refusal_of(cx, &objection))
        };
        let parts = match request {
            Request::Fetch(fetch, dialect) => {
                Ok(self
                    .fan_outs
                    .split_fetch(cx, caller, fetch, &dialect, |id| check(Operation::Read, id)))
            }
            Request::Offsets(queries) => {
                Ok(self
                    .fan_outs
                    .split_offsets(cx, caller, queries, |id| check(Operation::Describe, id)))
            }
            Request::Admin(request) => match *request {
                AdminRequest::Call(AdminCall::Space(request)) => self.fan_outs.split_report(
                    cx,
                    caller,
                    AdminRequest::SpacePage(space::page(cx, request)),
                ),
                request => self.fan_outs.split_report(cx, caller, request),
            },
            request => unreachable!("{request:?} has one subject"),
        };
        let parts = match parts {
            Ok(parts) => parts,
            Err(refusal) => return self.connections.refuse(cx, caller, refusal),
        };
        for Part { shard, caller, request } in parts {
            match (shard, rights::check(cx, self.connections.sessions_mut(), caller, request)) {
                (Err(refusal), _) => self.connections.refuse(cx, caller, refusal),
                (_, Err(denied)) => {
                    self.connections.refuse(cx, caller, refusal_of(cx, &denied.reason))
                }
                (Ok(shard), Ok(request)) if shard == cx.config.shard => {
                    self.execute_when_confirmed(cx, caller, request)
                }
                (Ok(shard), Ok(request)) => self.forward(cx, caller, shard, request),
            }
        }
        self.merge_parts(cx);
    }

    /// Merges each part's result into its fan-out.
    #[inline]
    pub(super) fn merge_parts(&mut self, cx: &mut Cx<'_>) {
        while let Some(part) = self.connections.take_part_result() {
            if let Merged::FinishParts(callers) =
                self.fan_outs.on_part(cx, &mut self.connections, part)
            {
                callers.into_iter().for_each(|caller| self.finish_fetch(cx, caller));
            }
        }
    }

    /// Forces a fetch to reply with the records found so far, regardless of which shard runs the fetch.
    pub(super) fn finish_fetch(&mut self, cx: &mut Cx<'_>, caller: Caller) {
        self.forwards.finish_fetch(cx, caller);
        self.fetches.force_complete_for(Callers::One(caller));
        self.unconfirmed.finish_fetch(caller);
    }

    /// Reclaims memory from the largest holders while memory is short. Their long polls are completed early.
    pub(super) fn recall_memory(&mut self, cx: &mut Cx<'_>) {
        for conn in self.intake.claims().recall(cx, self.connections.sessions_mut()) {
            let callers = Callers::OfConnection(conn);
            self.watches().recall(cx, conn);
            self.fetches.force_complete_for(callers);
            for part in self.fan_outs.open_parts(callers) {
                self.finish_fetch(cx, part);
            }
        }
    }

    /// Cancels the reads of a closed connection. Batches stay in the log, and other changes also proceed.
    pub(super) fn cancel_requests(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let callers = Callers::OfConnection(conn);
        self.cancel_reads(cx, callers);
        self.cancel_unconfirmed(cx, callers);
        for part in self.fan_outs.abandon(cx, callers) {
            self.cancel_reads(cx, Callers::One(part));
            self.unconfirmed.cancel(cx, Callers::One(part));
        }
    }

    /// Called when a connection is about to close, but must first send its last replies or read the client's last
    /// writes. That may take a long time, so the connection's read requests are canceled now, on all shards (I21).
    pub(super) fn on_client_leaving(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        if !self.connections.sessions().contains(conn) {
            return;
        }
        let callers = Callers::OfConnection(conn);
        self.connections.metering().on_reader_leaving(ReaderId { shard: cx.config.shard, conn });
        self.cancel_reads(cx, callers);
        for part in self.fan_outs.open_parts(callers) {
            self.cancel_reads(cx, Callers::One(part));
        }
        self.forwards.cancel_reads(cx, conn);
    }

    /// Cancels the fetches and lookups of these callers on this shard.
    pub(super) fn cancel_reads(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        let mut canceled = self.fetches().abandon(cx, callers);
        canceled.extend(self.offsets.abandon(cx, callers));
        for caller in canceled {
            self.connections.refuse(cx, caller, CANCELED);
        }
    }

    /// Whether this is a read on a connection that is about to close.
    #[inline]
    fn is_abandoned_read(&self, cx: &Cx<'_>, caller: Caller, request: &Request) -> bool {
        matches!(request, Request::Fetch(..) | Request::Offsets(_))
            && self.connections.quotas().is_leaving(cx, caller)
    }

    /// Cancels the requests of these callers that are waiting at a group, a queue or a transaction coordinator.
    pub(super) fn cancel_hosted(&mut self, cx: &mut Cx<'_>, callers: Callers) {
        self.groups().cancel(cx, callers);
        self.queues().cancel(cx, callers);
        self.coordinators().cancel(cx, callers);
    }

    /// Sets the account that is charged for this request's memory and work.
    #[inline]
    pub(super) fn name_payer(&mut self, cx: &mut Cx<'_>, caller: Caller, request: &Allowed) {
        loans::name_payer(cx, self.connections.sessions_mut(), caller, request, request.subject());
    }
}
