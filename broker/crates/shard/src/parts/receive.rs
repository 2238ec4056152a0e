//! The receive loop: takes the frames of a connection from `wire`, and passes each to `dispatch` or to the handlers for
//! other brokers. Also continues the connections that had to wait.

use corelog_api::{Caller, Callers, Request};
use corelog_base::io::connection::{Conn, RemoteAddr, Transport};
use corelog_base::io::memory::Piece;
use corelog_base::limits::RECEIVE_BYTES;
use corelog_coordinator::group::ConnectionId;

use super::Parts;
use crate::wire::{Closed, Flow, Input, NextFrame, Unparsed, Wait};
use crate::{Cx, LaneIndex};

/// The result of a connection's share of a step.
struct Resumed {
    /// Bytes that were consumed or decompressed.
    touched_bytes: i64,
    has_consumed: bool,
}

impl Parts {
    pub(super) fn on_opened(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        peer: RemoteAddr,
        transport: Transport,
    ) {
        self.connections.on_opened(cx, conn, peer, transport, self.lifecycle.is_stopping());
    }

    pub(super) fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        match self.connections.on_closed(cx, conn) {
            Closed::Quietly => {}
            Closed::WithOpenRequests { at_hosts } => {
                self.cancel_requests(cx, conn);
                if at_hosts {
                    self.cancel_hosted(cx, Callers::OfConnection(conn));
                }
            }
            Closed::LinkLost((broker, shard)) => return self.on_peer_down(cx, broker, shard),
        }
        self.watches().forget(cx, conn);
        self.forwards.on_connection_closed(cx, conn);
        self.on_client_gone(cx, ConnectionId { shard: cx.config.shard, conn });
    }

    /// Starts the grace of the members and workers on a closed connection.
    pub(super) fn on_client_gone(&mut self, cx: &Cx<'_>, connection: ConnectionId) {
        self.groups.on_connection_closed(connection);
        self.queues.on_connection_closed(cx.now.monotonic, connection);
    }

    pub(super) fn on_received(&mut self, cx: &mut Cx<'_>, conn: Conn, piece: Piece) {
        if let Some(unparsed) = self.connections.on_received(cx, conn, piece) {
            self.handle_frames(cx, unparsed);
        }
    }

    /// Handles frames until one has to wait or is incomplete. Returns the number of bytes consumed.
    fn handle_frames(&mut self, cx: &mut Cx<'_>, mut unparsed: Unparsed) -> usize {
        if unparsed.is_kafka() {
            return self.handle_kafka_bytes(cx, unparsed);
        }
        let conn = unparsed.conn();
        loop {
            let frame = match self.connections.next_frame(cx, &mut unparsed) {
                NextFrame::Frame(frame) => frame,
                NextFrame::BatchRefused { bytes } => {
                    self.recorder.on_memory_refusal(cx, None, bytes);
                    continue;
                }
                NextFrame::Stop => break,
            };
            let inflated_before = self.inspector.inflated_bytes();
            match self.connections.decode(cx, conn, &frame) {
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
                Input::Handled => self.connections.on_frame_handled(&mut unparsed),
            }
            let inflated = self.inspector.inflated_bytes() - inflated_before;
            self.connections.consume(cx, &mut unparsed, &frame, inflated);
        }
        self.connections.end_parse(cx, unparsed)
    }

    /// Dispatches a request if the quotas of its client allow it, and charges it.
    #[inline(never)]
    pub(super) fn dispatch_metered(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        mut request: Request,
    ) -> Flow {
        let demand = match self.connections.admit_by_quotas(cx, caller, &mut request) {
            Ok(demand) => demand,
            Err(flow) => return flow,
        };
        let flow = self.dispatch(cx, caller, request);
        if flow == Flow::Done {
            self.connections.charge_quotas(cx, caller, &demand);
        }
        flow
    }

    /// Whether a dispatched request stays in its buffer. If so, the connection is queued for the end of the wait.
    #[inline(always)]
    pub(super) fn waits(&mut self, unparsed: &mut Unparsed, flow: Flow) -> bool {
        let Flow::Wait(wait) = flow else { return false };
        if let Wait::Lane(lane) = wait {
            self.lanes[lane].waiting_mut().push_connection(unparsed.conn());
        }
        unparsed.wait(wait);
        true
    }

    /// Continues sessions and forwarded batches that wait for their turn or for space in a lane. In order, each with a
    /// bounded share, until the step has touched enough bytes.
    pub(super) fn resume_waiting(&mut self, cx: &mut Cx<'_>) {
        let mut bytes_left = RECEIVE_BYTES as i64;
        for lane in self.lanes.indexes() {
            while bytes_left > 0 && self.lanes[lane].can_serve_waiting() {
                let Some(conn) = self.lanes[lane].waiting_mut().next_connection() else {
                    bytes_left -= self.produce().append_next_forwarded(cx, lane);
                    continue;
                };
                let resumed = self.resume(cx, conn, Wait::Lane(lane));
                bytes_left -= resumed.touched_bytes;
                if !resumed.has_consumed {
                    // The log had no space after all.
                    self.lanes[lane].waiting_mut().keep_first(conn);
                }
            }
        }
        for _ in 0..self.connections.ready_count() {
            if bytes_left <= 0 {
                break;
            }
            let Some(conn) = self.connections.pop_ready() else { break };
            bytes_left -= self.resume(cx, conn, Wait::Turn).touched_bytes;
        }
    }

    /// Continues a session with its share of bytes, if it still waits for `wait`.
    fn resume(&mut self, cx: &mut Cx<'_>, conn: Conn, wait: Wait) -> Resumed {
        if !self.connections.is_waiting(conn, wait) {
            return Resumed { touched_bytes: 0, has_consumed: false };
        }
        let inflated_before = self.inspector.inflated_bytes();
        let consumed =
            self.connections.resume(conn).map_or(0, |unparsed| self.handle_frames(cx, unparsed));
        let inflated = self.inspector.inflated_bytes() - inflated_before;
        // Counts at least 1 byte, so that a long list of sessions without progress ends the step, too.
        Resumed { touched_bytes: consumed.max(1) as i64 + inflated, has_consumed: consumed > 0 }
    }

    /// Refuses batches whose deadline passed while they waited for space.
    pub(super) fn expire_waiting(&mut self, cx: &mut Cx<'_>, lane: LaneIndex) {
        if !self.lanes[lane].is_busy() {
            return;
        }
        // The lane is still busy: each connection waits again at the end of the queue, unless its deadline has passed.
        for conn in self.lanes[lane].waiting_mut().take_connections() {
            self.resume(cx, conn, Wait::Lane(lane));
        }
        self.produce().expire_forwarded(cx, lane);
    }
}
