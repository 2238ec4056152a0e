//! Replaces connections that die without an error, as when a NAT gateway forgets them.
//!
//! ```text
//! request ── 0.6 s ──► ping ── 0.6 s ──► second link ── its hello is answered ──► first link closed
//! ```
//! Any byte received on the first link cancels this sequence, so a slow reply causes nothing worse than pings. The
//! broker refuses the second link if the broker itself is the cause of the silence. After the replacement the producer
//! asks which of its batches have arrived, and sends only the missing ones.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};

use crate::Refusal;
use crate::engine::cluster::addresses::NO_ANSWER;
use crate::engine::cluster::context::Context;
use crate::engine::connection::link::{HELLO_REPLY_BYTES_MAX, LinkState};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::connection::wire;
use crate::engine::step::time::MILLIS;
use crate::engine::{Effect, Effects, Engine, LinkId};

/// Correlation id of pings. Pings are kept out of the request table, so that a pong does not count as a reply. A pong
/// shows that the connection works, but not that the broker is still the leader.
pub(crate) const PING: u64 = u64::MAX;

/// Maximum handshake timeout for a second link, in periods. Up to this limit, the timeout equals the time for which the
/// first link has been silent.
const HANDSHAKE_PERIODS_MAX: u32 = 8;

impl Context {
    /// Time from the last received bytes to the ping, and from the ping to the second link, in ns.
    fn period_nanos(&self) -> u64 {
        self.config.silence_nanos_max.max(MILLIS) / 2
    }

    /// Tracks silence while anything is in flight. Batches of level `none` count too. Reopens the second link if the
    /// broker has moved to another address.
    pub(crate) fn watch_link<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let end = self.now.after(self.period_nanos());
        let at = &mut self.connections[connection];
        let Some(link) = &mut at.link else { return };
        let has_sent = link.liveness.awaits_pong || link.ordered > link.liveness.ordered_then;
        if has_sent || !link.requests.is_empty() || link.state != LinkState::Open {
            link.liveness.expect_bytes_by(end);
        }
        if let Some(address) = at.second.as_ref().map(|second| second.address)
            && self.has_moved_from(connection, address)
        {
            self.close_second(connection, effects);
            self.open_second(connection, effects);
        }
    }

    pub(crate) fn check_silence<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let second = self.connections[connection].second.as_mut();
        if second.is_some_and(|it| it.is_overdue(self.now, self.config.request_nanos_max)) {
            self.fail_second(connection, NO_ANSWER, effects);
        }
        let at = &mut self.connections[connection];
        let Some(link) = &mut at.link else { return };
        if !link.liveness.check(self.now) {
            return;
        }
        if !link.liveness.is_silent() {
            self.ping(connection, effects);
        } else {
            self.addresses.resolve_soon();
            // An admin change may be queued here until the pong arrives. The change has not been sent yet, so it can
            // safely go to another broker.
            let holds_requests =
                at.broker == self.cluster.metadata_broker && !at.control_requests.is_empty();
            if at.second.is_none() && link.liveness.may_replace() {
                self.open_second(connection, effects);
            }
            if holds_requests {
                self.switch_metadata_broker();
            }
        }
    }

    fn ping<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        if let Some(link) = self.connections[connection].open_link()
            && !std::mem::replace(&mut link.liveness.awaits_pong, true)
        {
            let ping = FrameHeader::new(FrameKind::Ping, PING, &[], 0).encode();
            self.send_frames(connection, PING, ping.to_vec(), effects);
        }
    }

    /// Takes the next control request to send. A request that changes something cannot be retried if the connection
    /// turns out to be dead. After an idle period, such a request is therefore held back until the broker has replied
    /// to a ping.
    pub(crate) fn next_control_request<T>(
        &mut self,
        connection: usize,
        effects: &mut Effects<T>,
    ) -> Option<ControlRequest> {
        let at = &mut self.connections[connection];
        if let ControlRequest::Admin(id) = at.control_requests.front()?
            && self.requests.is_change(*id)
            && self.now.since(at.link.as_ref()?.liveness.received_at)
                > self.config.silence_nanos_max
        {
            self.ping(connection, effects);
            return None;
        }
        at.control_requests.pop_front()
    }

    fn open_second<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let Some(link) = &self.connections[connection].link else { return };
        let periods = link.liveness.periods().min(HANDSHAKE_PERIODS_MAX);
        let open_nanos = self.period_nanos().saturating_mul(u64::from(periods));
        self.connections[connection].second = self.new_link(connection, open_nanos, effects);
    }

    pub(crate) fn close_second<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        if let Some(second) = &self.connections[connection].second {
            effects.push(Effect::Close { link: second.id });
            self.connections[connection].second = None;
        }
    }

    fn on_second_refused<T>(
        &mut self,
        connection: usize,
        refusal: &Refusal,
        effects: &mut Effects<T>,
    ) {
        match (refusal.code, refusal.retry_after_ms) {
            // `Overloaded` without a retry delay means that the first link is merely slow, and the address works. A
            // refusal because of a connection limit would include a retry delay.
            (ErrorCode::Overloaded, 0) => {
                if let Some(link) = &mut self.connections[connection].link {
                    link.liveness.on_only_slow();
                    // The client cannot observe a batch once it is in the socket's buffer, so this refusal is the only
                    // sign that the batch is still in transit.
                    if link.produce_bytes > 0 {
                        link.on_progress(self.now);
                    }
                }
                self.close_second(connection, effects);
            }
            _ => self.fail_second(connection, &refusal.message, effects),
        }
    }

    /// Abandons the second link. The next period of silence opens a new second link.
    pub(crate) fn fail_second<T>(
        &mut self,
        connection: usize,
        cause: &str,
        effects: &mut Effects<T>,
    ) {
        if let Some(address) = self.connections[connection].second.as_ref().map(|it| it.address) {
            self.note_failure(address, cause);
            self.choose_next_address(connection, address);
            self.close_second(connection, effects);
        }
    }
}

impl<T> Engine<T> {
    /// Makes the producer query the status of a connection's unacknowledged batches before resending them.
    pub(crate) fn query_batches_in_flight(&mut self, connection: usize) {
        for queue in self.producer.queues.iter_mut().filter(|it| it.connection == connection) {
            queue.query_through = queue.in_flight.back().map_or(0, |batch| batch.id);
        }
    }

    /// Handles the reply to a second link's hello. If the broker accepts the link, the second link replaces the first.
    pub(crate) fn on_second_received(
        &mut self,
        id: LinkId,
        mut bytes: &[u8],
        effects: &mut Effects<T>,
    ) {
        let cx = &mut self.context;
        let Some(connection) = cx.connections.find_second(id) else { return };
        let Some(second) = &mut cx.connections[connection].second else { return };
        let reply = match second.next_frame(&mut bytes, HELLO_REPLY_BYTES_MAX) {
            Ok(None) => return,
            Ok(Some(frame)) if frame.header().kind == FrameKind::HelloReply => frame,
            Ok(Some(frame)) if frame.header().kind == FrameKind::AuthChallenge => {
                second.requests.finish(frame.header().correlation);
                let control = frame.header().control(frame.bytes()).unwrap_or_default();
                return match cx.answer_challenge(connection, id, control, effects) {
                    Ok(()) => self.on_second_received(id, bytes, effects),
                    Err(cause) => cx.fail_second(connection, &cause, effects),
                };
            }
            Ok(Some(frame)) if frame.header().kind == FrameKind::Error => {
                let control = frame.header().control(frame.bytes());
                return match control.map_err(|_| "corrupt control part").and_then(wire::refusal) {
                    Ok(refusal) => cx.on_second_refused(connection, &refusal, effects),
                    Err(wrong) => cx.fail_second(connection, wrong, effects),
                };
            }
            _ => return cx.fail_second(connection, "invalid answer to a hello", effects),
        };
        tracing::info!(address = %second.address, "replacing a silent connection");
        cx.counters.connections_replaced += 1;
        let second = cx.connections[connection].second.take();
        self.query_batches_in_flight(connection);
        self.close_link(connection, effects);
        self.context.connections[connection].link = second;
        self.on_received(id, &[reply.bytes(), bytes].concat(), effects);
    }
}
