//! Connections of a shard, and who of them has to be looked at: those with frames to send, with timeouts running, or
//! waiting for their turn.

use std::collections::VecDeque;

use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::memory::Piece;
use corelog_base::limits::{
    FRAME_BYTES_PER_TICK_MIN, FRAME_TICKS_MAX, FRAMES_MALFORMED_MAX, FRAMES_UNSUPPORTED_MAX,
    HELLO_TICKS_MAX, SEND_BYTES_MAX, SEND_TICKS_MAX,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameError, FrameHeader, UnsupportedFrame};
use corelog_protocol::message::Encoder;

use super::links::Links;
use super::warnings::Warnings;
use crate::Cx;
use crate::parts::receive::Flow;
use crate::step::effect::Effect;
use crate::step::message::Refusal;
use crate::wire::session::table::Sessions;
use crate::wire::session::{Phase, Reading, Wait};

#[derive(Debug, Default)]
pub(crate) struct Connections {
    pub sessions: Sessions,
    /// Connections that used up their share of a step, in the order in which they continue.
    pub ready: VecDeque<Conn>,
    /// Connections with frames to send at the end of the step.
    pub dirty: Vec<Conn>,
    /// Connections with a tick count to advance.
    pub watched: Vec<Conn>,
    /// This broker was removed from the cluster. Clients are disconnected once forwarded requests are answered.
    pub must_disconnect_clients: bool,
    pub encoder: Encoder,
    /// Links to the other brokers of the cluster.
    pub links: Links,
    pub warnings: Warnings,
}

impl Connections {
    /// One of the connection's long-running requests is answered.
    pub(crate) fn end_request(&mut self, conn: Conn) {
        if let Some(session) = self.sessions.answerable(conn) {
            session.requests -= 1;
        }
    }

    /// Whether the client limits are reached, for the shard or for this address. `reserved` raises both.
    pub(crate) fn is_at_connection_limit(
        &self,
        cx: &Cx<'_>,
        peer: RemoteAddr,
        reserved: u32,
    ) -> bool {
        let (all, from) = (self.sessions.client_count(), self.sessions.count_from(peer));
        let config = &*cx.config;
        all >= config.connections_max.saturating_add(reserved)
            || from >= config.connections_per_address_max.saturating_add(reserved)
    }

    pub(crate) fn on_sent(&mut self, _cx: &mut Cx<'_>, conn: Conn) {
        let Some(session) = self.sessions.get_mut(conn) else { return };
        session.outgoing.sent();
        session.timeouts.ticks_send = 0;
        if session.wait == Wait::Sends && session.outgoing.pending_bytes() <= SEND_BYTES_MAX / 2 {
            session.wait = Wait::Turn;
            self.ready.push_back(conn);
        }
    }

    pub(crate) fn order_receive(&mut self, cx: &mut Cx<'_>, conn: Conn, target: Option<Piece>) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let reading = if target.is_some() { Reading::Own } else { Reading::Shared };
        if reading == Reading::Shared && session.reading == Reading::Shared {
            return;
        }
        session.reading = reading;
        cx.effects.push(Effect::Receive { conn, target });
    }

    /// Orders the connection to be closed. The session and its buffers stay until `Event::Closed`.
    pub(crate) fn close(&mut self, cx: &mut Cx<'_>, conn: Conn, after_sends: bool) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        // Replies written in this step leave before the close.
        let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
        session.phase = Phase::Closing;
        session.wait = Wait::No;
        session.timeouts.ticks_send = 0;
        cx.counters.bytes_out += bytes as u64;
        cx.counters.sends += u64::from(bytes > 0);
        cx.effects.push(Effect::Close { conn, after_sends });
        if after_sends {
            self.watch(conn);
        }
    }

    /// Counts ticks for this connection until none of its timeouts is running.
    pub(crate) fn watch(&mut self, conn: Conn) {
        if let Some(session) = self.sessions.get_mut(conn)
            && !session.timeouts.is_watched
        {
            session.timeouts.is_watched = true;
            self.watched.push(conn);
        }
    }

    /// Advances the timeouts of a connection. Returns whether any is still running.
    pub(crate) fn tick_session(&mut self, cx: &mut Cx<'_>, conn: Conn) -> bool {
        let Some(session) = self.sessions.get_mut(conn) else { return false };
        let is_sending = session.outgoing.has_sends();
        if is_sending {
            session.timeouts.ticks_send += 1;
            if session.timeouts.ticks_send > SEND_TICKS_MAX {
                cx.counters.connections_stalled += 1;
                if session.phase == Phase::Closing {
                    // Replaces the close that waits for the sends.
                    cx.effects.push(Effect::Close { conn, after_sends: false });
                    return false;
                }
                self.close(cx, conn, false);
                return false;
            }
        }
        if session.phase == Phase::Closing {
            return is_sending;
        }
        if session.phase == Phase::BeforeHello {
            session.timeouts.ticks_hello += 1;
            if session.timeouts.ticks_hello > HELLO_TICKS_MAX {
                cx.counters.connections_timed_out += 1;
                self.close(cx, conn, true);
            }
            return true;
        }
        let is_partial = session.incoming.held_bytes() > 0 || session.incoming.skip > 0;
        if is_partial && session.wait == Wait::No {
            let has_moved = session.timeouts.bytes_since_tick >= FRAME_BYTES_PER_TICK_MIN as u64;
            session.timeouts.ticks_frame += u32::from(!has_moved);
            session.timeouts.bytes_since_tick = 0;
            if session.timeouts.ticks_frame > FRAME_TICKS_MAX {
                cx.counters.connections_timed_out += 1;
                self.close(cx, conn, true);
            }
            return true;
        }
        is_sending || is_partial
    }

    pub(crate) fn flush_dirty(&mut self, cx: &mut Cx<'_>) {
        let mut dirty: Vec<Conn> = std::mem::take(&mut self.dirty);
        for &conn in &dirty {
            let Some(session) = self.sessions.get_mut(conn) else { continue };
            session.is_dirty = false;
            let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
            if bytes > 0 {
                cx.counters.bytes_out += bytes as u64;
                cx.counters.sends += 1;
                self.watch(conn);
            }
        }
        dirty.clear();
        self.dirty = dirty;
    }

    /// Replies to an invalid frame if its header allows that, and closes the connection unless the frame can be
    /// skipped. Returns the number of bytes consumed, out of `rest`.
    pub(crate) fn on_bad_frame(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        error: FrameError,
        rest: usize,
    ) -> usize {
        match error {
            FrameError::Unsupported(frame) => return self.on_unsupported(cx, conn, frame, rest),
            FrameError::TooLarge { kind, correlation, .. } => {
                cx.counters.frames_too_large += 1;
                let refusal = Refusal::new(
                    ErrorCode::FrameTooLarge,
                    "the frame exceeds `network.frame_bytes_max`",
                );
                self.refuse_conn(cx, conn, correlation, kind, refusal);
            }
            FrameError::ControlCrc { correlation } => {
                cx.counters.frames_malformed += 1;
                let refusal = Refusal::new(
                    ErrorCode::Malformed,
                    "the checksum of the control part does not match",
                );
                self.refuse_conn(cx, conn, correlation, 0, refusal);
            }
            FrameError::Incomplete { .. } | FrameError::HeaderCrc | FrameError::Magic => {
                cx.counters.frames_garbled += 1;
            }
        }
        self.close(cx, conn, true);
        rest
    }

    pub(crate) fn on_unsupported(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        frame: UnsupportedFrame,
        rest: usize,
    ) -> usize {
        cx.counters.frames_unsupported += 1;
        self.refuse_unsupported(cx, conn, frame.correlation, frame.kind);
        let Some(session) = self.sessions.answerable(conn) else { return rest };
        session.bad_frames.unsupported += 1;
        let whole = corelog_protocol::frame::FRAME_HEADER_BYTES as u64 + frame.skip_bytes;
        if session.phase == Phase::BeforeHello
            && session.bad_frames.unsupported >= FRAMES_UNSUPPORTED_MAX
        {
            self.close(cx, conn, true);
            return rest;
        }
        let used = whole.min(rest as u64);
        session.incoming.skip = whole - used;
        session.credit -= used as i64;
        used as usize
    }

    /// A frame whose control part violates a rule of its kind.
    pub(crate) fn on_malformed(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        reason: &'static str,
    ) -> Flow {
        cx.counters.frames_malformed += 1;
        let refusal = Refusal::new(ErrorCode::Malformed, reason);
        self.refuse_conn(cx, conn, header.correlation, header.kind.to_wire(), refusal);
        let Some(session) = self.sessions.answerable(conn) else { return Flow::Done };
        session.bad_frames.malformed += 1;
        if session.phase == Phase::BeforeHello
            || session.bad_frames.malformed >= FRAMES_MALFORMED_MAX
        {
            self.close(cx, conn, true);
        }
        Flow::Done
    }
}
