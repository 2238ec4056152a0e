//! Replies to a connection, or answers to another shard.

use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::{ErrorReply, Message, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN};
use corelog_protocol::produce::ProduceAck;

use super::connections::Connections;
use crate::Cx;
use crate::lanes::lane::ReplyTarget;
use crate::step::effect::Effect;
use crate::step::message::{Answer, Refusal, ShardMessage};

pub(crate) const OVERLOADED: Refusal = Refusal {
    code: ErrorCode::Overloaded,
    retry_after_ms: RETRY_AFTER_MS,
    message: "the shard's memory budget is used up",
};

pub(crate) const STOPPING: Refusal =
    Refusal { code: ErrorCode::Stopping, retry_after_ms: 1_000, message: "the broker is stopping" };

pub(crate) const RECOVERING: Refusal = Refusal {
    code: ErrorCode::Recovering,
    retry_after_ms: RETRY_AFTER_MS,
    message: "the lane is being recovered",
};

/// Where the answer to a waiting request goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester {
    pub conn: Conn,
    pub correlation: u64,
    pub kind: FrameKind,
}

impl Requester {
    pub(crate) fn refuse(self, cx: &mut Cx<'_>, connections: &mut Connections, refusal: Refusal) {
        connections.refuse_conn(cx, self.conn, self.correlation, self.kind.to_wire(), refusal);
    }
}

impl Connections {
    /// Sends the acknowledgment of a batch.
    #[inline]
    pub(crate) fn ack(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget, ack: &ProduceAck) {
        match origin {
            ReplyTarget::None => {}
            ReplyTarget::Conn { conn, correlation } => {
                let Some(session) = self.sessions.answerable(conn) else { return };
                let frame = session.outgoing.frame(cx.memory, ProduceAck::FRAME_BYTES);
                frame.copy_from_slice(&ack.encode_frame(correlation));
                if !session.is_dirty {
                    session.is_dirty = true;
                    self.dirty.push(conn);
                }
                cx.counters.acks_out += 1;
                cx.counters.frames_out += 1;
            }
            ReplyTarget::Shard { .. } => self.answer(cx, origin, Answer::Produced(*ack)),
            ReplyTarget::FanOut(_) => unreachable!("a batch has one partition"),
        }
    }

    pub(crate) fn pong(&mut self, cx: &mut Cx<'_>, conn: Conn, correlation: u64) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let pong = FrameHeader::new(FrameKind::Pong, correlation, &[], 0).encode();
        session.outgoing.frame(cx.memory, pong.len()).copy_from_slice(&pong);
        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty.push(conn);
        }
        cx.counters.frames_out += 1;
    }

    /// Answers a request with an error.
    pub(crate) fn refuse(
        &mut self,
        cx: &mut Cx<'_>,
        origin: ReplyTarget,
        kind: u8,
        refusal: Refusal,
    ) {
        match origin {
            ReplyTarget::Conn { conn, correlation } => {
                self.refuse_conn(cx, conn, correlation, kind, refusal);
            }
            ReplyTarget::None => {}
            ReplyTarget::Shard { .. } | ReplyTarget::FanOut(_) => {
                self.answer(cx, origin, Answer::Refused(refusal));
            }
        }
    }

    /// Answers another shard. Does nothing for other reply targets.
    pub(crate) fn answer(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget, answer: Answer) {
        if let ReplyTarget::Shard { shard, token } = origin {
            let message = Box::new(ShardMessage::Answer { token, answer });
            cx.effects.push(Effect::SendToShard { to: shard, message });
        }
    }

    pub(crate) fn refuse_conn(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        kind: u8,
        refusal: Refusal,
    ) {
        if refusal.code == ErrorCode::Overloaded {
            cx.counters.requests_overloaded += 1;
            if is_planted(Bug::RefusalDropped) {
                return;
            }
        }
        if refusal.code == ErrorCode::StorageFull
            && self.warnings.full_disk.is_due(cx.now.monotonic)
        {
            tracing::warn!("refusing writes: {}", refusal.message);
        }
        let mut error = ErrorReply::new(refusal.code, kind, refusal.message);
        error.retry_after_ms = refusal.retry_after_ms;
        self.send_error(cx, conn, correlation, &error);
    }

    pub(crate) fn refuse_overloaded(&mut self, cx: &mut Cx<'_>, conn: Conn, header: &FrameHeader) {
        self.refuse_conn(cx, conn, header.correlation, header.kind.to_wire(), OVERLOADED);
    }

    pub(crate) fn refuse_unsupported(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        kind: u8,
    ) {
        let mut error = ErrorReply::new(
            ErrorCode::Unsupported,
            kind,
            "this broker does not support this request",
        );
        error.versions = (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX);
        self.send_error(cx, conn, correlation, &error);
    }

    pub(crate) fn send_error(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        error: &ErrorReply,
    ) {
        cx.counters.errors_out += 1;
        self.send_message(cx, conn, correlation, error);
    }

    /// Answers a request of this kind with its reply or its refusal.
    pub(crate) fn reply(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        kind: FrameKind,
        result: Result<impl Message, Refusal>,
    ) {
        match result {
            Ok(reply) => self.send_message(cx, conn, correlation, &reply),
            Err(refusal) => self.refuse_conn(cx, conn, correlation, kind.to_wire(), refusal),
        }
    }

    /// Sends a message without a payload.
    pub(crate) fn send_message(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: &impl Message,
    ) {
        self.send_with_payload(cx, conn, correlation, message, &mut Vec::new());
    }

    /// Sends a message with its payload. Takes over the references of the payload's pieces.
    pub(crate) fn send_with_payload(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: &impl Message,
        pieces: &mut Vec<Piece>,
    ) {
        let Some(session) = self.sessions.answerable(conn) else {
            for piece in pieces.drain(..) {
                cx.memory.release(piece.slot);
            }
            return;
        };
        let bytes = self.encoder.encode(message, correlation);
        session.outgoing.frame(cx.memory, bytes.len()).copy_from_slice(bytes);
        for piece in pieces.drain(..) {
            session.outgoing.payload(cx.memory, piece);
        }
        if !session.is_dirty {
            session.is_dirty = true;
            self.dirty.push(conn);
        }
        cx.counters.frames_out += 1;
    }
}
