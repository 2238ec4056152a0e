//! The receive loop: takes a connection's frames from `wire`, and passes each to `dispatch` or to the handlers for
//! other brokers. Also resumes the connections that had to wait.

use corelog_api::{Caller, Callers, Request};
use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_connections::{Closed, Flow, Input, NextFrame, ReaderId, Throttled, Unparsed, Wait};
use corelog_coordinator::group::ConnectionId;
use corelog_lanes::waiting::{Awaited, Source};
use corelog_step::offload::TaskOwner;
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::ShardState;

impl ShardState {
    pub(super) fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let reader = ReaderId { shard: cx.config.shard, conn };
        match self.intake.on_closed(cx, &mut self.connections, &mut self.links, conn) {
            Closed::Quietly => {}
            Closed::WithOpenRequests { at_hosts } => {
                self.cancel_requests(cx, conn);
                if at_hosts {
                    self.cancel_hosted(cx, Callers::OfConnection(conn));
                }
            }
            Closed::LinkLost((broker, shard)) => {
                self.connections.metering().on_reader_closed(reader);
                return self.on_peer_down(cx, broker, shard);
            }
        }
        self.connections.metering().on_reader_closed(reader);
        self.watches().forget(cx, conn);
        self.forwards.on_connection_closed(cx, conn);
        self.on_client_gone(cx, ConnectionId { shard: cx.config.shard, conn });
    }

    /// Starts the grace period for the members and workers on a closed connection.
    pub(super) fn on_client_gone(&mut self, cx: &Cx<'_>, connection: ConnectionId) {
        self.groups.on_connection_closed(connection);
        self.queues.on_connection_closed(cx.now.monotonic, connection);
    }

    pub(super) fn on_received(&mut self, cx: &mut Cx<'_>, conn: Conn, piece: Piece) {
        if let Some(unparsed) = self.receiver().on_received(cx, conn, piece) {
            let work_before = cx.work.total();
            self.handle_frames(cx, unparsed);
            self.connections.sessions().charge_work(cx, conn, cx.work.total() - work_before);
        }
    }

    /// Handles frames, and stops at the first frame that has to wait or is incomplete. Returns the number of bytes
    /// consumed.
    fn handle_frames(&mut self, cx: &mut Cx<'_>, unparsed: Unparsed) -> usize {
        let metered = unparsed.is_metered().then(|| unparsed.conn());
        let work_before = cx.work.total();
        let consumed = if unparsed.is_kafka() {
            self.handle_kafka_bytes(cx, unparsed)
        } else {
            self.handle_native_frames(cx, unparsed)
        };

        if let Some(conn) = metered {
            self.connections.metering().charge_work(cx, conn, work_before);
        }
        consumed
    }

    fn handle_native_frames(&mut self, cx: &mut Cx<'_>, mut unparsed: Unparsed) -> usize {
        let conn = unparsed.conn();
        loop {
            let frame = match self.receiver().next_frame(cx, &mut unparsed) {
                NextFrame::Frame(frame) => frame,
                NextFrame::BatchRefused { bytes } => {
                    self.recorder.on_memory_refusal(cx, None, bytes);
                    continue;
                }
                NextFrame::Stop => break,
            };
            match self
                .intake
                .decoder(&mut self.connections, &mut self.links)
                .decode(cx, conn, &frame)
            {
                Input::Request(caller, request) => {
                    let flow = match unparsed.is_metered() {
                        true => self.dispatch_metered(cx, caller, request),
                        false => self.dispatch(cx, caller, request),
                    };
                    if self.waits(&mut unparsed, flow) {
                        break;
                    }
                }
                Input::Link(input) => self.on_link_input(cx, input),
                Input::Handled => self.receiver().on_frame_handled(&mut unparsed),
            }
            self.receiver().consume(cx, &mut unparsed, &frame);
        }
        self.receiver().end_parse(cx, unparsed)
    }

    /// Dispatches a request if the client's quotas allow it, and charges the client for the request.
    #[inline(never)]
    pub(super) fn dispatch_metered(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        mut request: Request,
    ) -> Flow {
        let demand = match self.connections.metering().admit(cx, caller, &mut request) {
            Ok(demand) => demand,
            Err(Throttled::Paused) => return Flow::Wait(Wait::Quota),
            Err(Throttled::Refused(refusal)) => {
                // Count the request as open, because sending the refusal decrements that count. Exceeding the limit on
                // open requests does not matter, since the request is refused anyway.
                let _ = self.connections.begin_request(cx, caller);
                self.connections.refuse(cx, caller, refusal);
                return Flow::Done;
            }
        };
        let flow = self.dispatch(cx, caller, request);
        if flow == Flow::Done {
            self.connections.metering().charge(cx, caller, &demand);
        }
        flow
    }

    /// Whether a dispatched request has to stay in its receive buffer. If so, the connection is queued to resume when
    /// the wait ends.
    #[inline(always)]
    pub(super) fn waits(&mut self, unparsed: &mut Unparsed, flow: Flow) -> bool {
        let Flow::Wait(wait) = flow else { return false };
        if let Wait::Lane(lane) = wait {
            let conn = unparsed.conn();
            self.lanes[lane].queue_up(
                &self.connections.sessions().paying_account(conn),
                Source::Connection(conn),
            );
        }
        unparsed.wait(wait);
        true
    }

    /// Spends the rest of the slice on the batches that are waiting for a lane.
    pub(super) fn resume_waiting(&mut self, cx: &mut Cx<'_>) {
        // Start each slice at a different queue, because the first queue may use up the whole slice.
        let first = self.turn_order.next_batch_slice();
        let lane_count = self.lanes.len() as u64;
        for position in first..first + 2 * lane_count {
            let lane = LaneIndex((position / 2 % lane_count) as u16);
            let awaited = if position.is_multiple_of(2) { Awaited::Space } else { Awaited::Window };
            while cx.work.has_slice()
                && self.lanes.is_active(lane)
                && self.lanes[lane].can_serve(awaited)
            {
                self.serve_waiting(cx, lane, awaited);
            }
        }
    }

    /// Resumes the sessions that are waiting for their turn.
    pub(super) fn resume_connections(&mut self, cx: &mut Cx<'_>) {
        while let Some((turn, conn)) = self.connections.sessions_mut().begin_turn(cx) {
            self.resume(cx, conn, Wait::Turn);
            self.connections.sessions_mut().end_turn(cx, turn);
        }
    }

    fn serve_waiting(&mut self, cx: &mut Cx<'_>, lane: LaneIndex, awaited: Awaited) {
        let Some((account, source)) = self.lanes[lane].waiting_mut().pop(awaited) else { return };

        let work_before = cx.work.total();
        cx.work.add(cost::FRAME);
        let has_progressed = match source {
            Source::Connection(conn) => self.resume(cx, conn, Wait::Lane(lane)),
            Source::Forwarded(partition) => {
                self.produce().append_next_forwarded(cx, lane, &account, partition)
            }
        };

        let work = cx.work.total() - work_before;
        cx.work.charge_account(cx.now.monotonic, &account, work);
        let waiting = self.lanes[lane].waiting_mut();
        waiting.spend(awaited, &account, work);
        if !has_progressed {
            // The log had no space after all.
            waiting.keep_first(awaited, &account, source);
        }
    }

    /// Resumes a session, if it is still waiting for `wait`. Returns true if the session consumed any bytes.
    fn resume(&mut self, cx: &mut Cx<'_>, conn: Conn, wait: Wait) -> bool {
        // Count each attempt as work, so that a long list of sessions uses up the slice even if none of them makes
        // progress.
        cx.work.add(cost::FRAME);
        if !self.connections.sessions().is_waiting(conn, wait) {
            return false;
        }
        self.receiver()
            .resume(cx, conn)
            .is_some_and(|unparsed| self.handle_frames(cx, unparsed) > 0)
    }

    /// Resumes the work that was waiting for the helper thread.
    pub(super) fn on_offloaded(&mut self, cx: &mut Cx<'_>) {
        if let Some((account, owner)) = cx.finish_offload() {
            self.wake_owner(cx, &account, owner);
        }
    }

    /// Lets a lane's parked batches try again.
    pub(super) fn wake_parked(&mut self, cx: &Cx<'_>, lane: LaneIndex) {
        if !self.lanes[lane].waiting().is_empty() {
            for (account, owner) in self.lanes[lane].waiting_mut().take_parked() {
                self.wake_owner(cx, &account, owner);
            }
        }
    }

    fn wake_owner(&mut self, cx: &Cx<'_>, account: &Account, owner: TaskOwner) {
        match owner {
            TaskOwner::Offsets(id) => self.offsets.retry(id),
            TaskOwner::Queues(partition) => self.queues.wake(partition, cx.now.monotonic),
            // The batch may be waiting in the lane's backlog, on its connection, or at a transaction participant, so
            // notify all three.
            TaskOwner::Batch { lane, partition, caller, producer } => {
                self.lanes[lane].waiting_mut().on_inspected(account, partition);
                if let Some(conn) = caller.conn() {
                    self.connections.sessions_mut().on_inspected(conn);
                }
                if let Some(producer) = producer {
                    self.participants.on_inspected(lane, producer);
                }
            }
        }
    }

    /// Refuses batches whose deadline passed while they waited for space.
    pub(super) fn expire_waiting(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        self.wake_parked(cx, lane);
        if !self.lanes[lane].is_busy() && self.lanes[lane].has_room_for_bulk() {
            return;
        }
        // The lane is still full, so each connection rejoins the back of the queue, unless its deadline has passed.
        for conn in self.lanes[lane].waiting_mut().take_connections() {
            self.resume(cx, conn, Wait::Lane(lane));
        }
        self.produce().expire_forwarded(cx, lane);
    }
}
