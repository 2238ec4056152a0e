//! Decodes the frames that other brokers send, and encodes the frames for them.

use corelog_api::{Refusal, Ticket};
use corelog_base::io::connection::{Conn, KeyHolder, Transport};
use corelog_base::io::memory::Piece;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::ErrorReply;
use corelog_protocol::peer::{PeerHello, PeerHelloReply, common_peer_version};

use super::PeerShard;
use crate::Cx;
use crate::wire::native::ticket_of;
use crate::wire::session::Phase;
use crate::wire::{Connections, Frame, Input};

const NOT_CERTIFIED: Refusal = Refusal::new(
    ErrorCode::AuthFailed,
    "a link needs the certificate of the broker that it names: give that broker the same `cluster.key`",
);

/// A frame of another broker, for the rest of the shard.
pub(crate) enum LinkInput {
    /// An inbound connection claims to be from a broker of this cluster.
    Hello { conn: Conn, ticket: Ticket, hello: PeerHello },
    /// The dialed broker has answered with its identity.
    HelloReply { conn: Conn, dialed: PeerShard, reply: PeerHelloReply },
    /// The dialed broker has rejected this one, or has sent something else than an answer. The caller closes the link.
    HelloFailed { conn: Conn, dialed: PeerShard, error: Option<ErrorReply> },
    /// A message on an established link. The caller returns `control` with [`Connections::recycle`].
    Message { from: PeerShard, message: PeerMessage, control: Vec<u8> },
}

/// The part of the shard that a message of another broker is for.
pub(crate) enum PeerMessage {
    /// Replication of a lane. The payload is valid only while the frame is handled.
    Lane {
        payload: Piece,
    },
    Health,
    Controller(FrameKind),
}

impl Connections {
    pub(in crate::wire) fn decode_peer_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        hello: PeerHello,
    ) -> Input {
        // Comes before all other checks, whose answers tell something about the cluster.
        let certified = Transport::ClusterKey(KeyHolder::Broker(hello.from.broker));
        let is_certified =
            self.sessions.get(conn).is_some_and(|session| session.transport == certified);
        if cx.config.security.is_some() && !is_certified {
            cx.counters.peer_hellos_refused += 1;
            self.refuse_and_close(cx, conn, ticket, NOT_CERTIFIED);
            return Input::Handled;
        }
        if common_peer_version(hello.version).is_none() {
            self.refuse_version(cx, conn, ticket, &hello);
            return Input::Handled;
        }
        Input::Link(LinkInput::Hello { conn, ticket, hello })
    }

    /// Decodes a frame on an outbound link.
    pub(in crate::wire) fn decode_answer_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        dialed: PeerShard,
        frame: &Frame,
    ) -> Input {
        let is_established =
            self.sessions.get(conn).is_some_and(|session| session.phase == Phase::Open);
        let (header, control) = (&frame.header, frame.control(cx.memory));
        let mut error = None;
        match header.kind {
            FrameKind::PeerHelloReply => match PeerHelloReply::decode(control) {
                Ok(reply) if !is_established && header.payload_len == 0 => {
                    return Input::Link(LinkInput::HelloReply { conn, dialed, reply });
                }
                _ => cx.counters.peer_errors += 1,
            },
            FrameKind::Error => {
                error = ErrorReply::decode(control).ok();
                cx.counters.peer_errors += 1;
                if is_established {
                    // An older broker may reply that it does not know a kind of message.
                    return Input::Handled;
                }
            }
            _ => cx.counters.frames_malformed += 1,
        }
        Input::Link(LinkInput::HelloFailed { conn, dialed, error })
    }

    /// Decodes a frame on an inbound link.
    pub(in crate::wire) fn decode_message_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        from: PeerShard,
        frame: &Frame,
    ) -> Input {
        let message = match frame.header.kind {
            FrameKind::PeerLane => PeerMessage::Lane { payload: frame.payload() },
            FrameKind::PeerHealth => PeerMessage::Health,
            kind @ (FrameKind::PeerMetadata
            | FrameKind::PeerFence
            | FrameKind::PeerChange
            | FrameKind::PeerChangeReply
            | FrameKind::PeerSurvey
            | FrameKind::PeerSurveyReply) => PeerMessage::Controller(kind),
            _ => {
                self.on_malformed(
                    cx,
                    conn,
                    ticket_of(&frame.header),
                    "not allowed on a link between brokers",
                );
                self.close(cx, conn, true);
                return Input::Handled;
            }
        };
        cx.counters.peer_frames_in += 1;
        // The handler needs the pool for itself, so it gets a copy of the control part.
        let mut control = std::mem::take(&mut self.links.control);
        control.clear();
        control.extend_from_slice(frame.control(cx.memory));
        Input::Link(LinkInput::Message { from, message, control })
    }

    /// Takes back the buffer of a handled message, for the next one.
    pub fn recycle(&mut self, control: Vec<u8>) {
        self.links.control = control;
    }

    /// Sends a message of a lane's replication, as [`Self::send_peer`] does.
    pub fn send_lane_message(
        &mut self,
        cx: &mut Cx<'_>,
        to: BrokerId,
        shard: ShardId,
        control: &[u8],
        payload: &[Piece],
    ) -> bool {
        self.send_peer(cx, to, shard, FrameKind::PeerLane, control, payload)
    }

    /// Sends this broker's health report to all brokers that it has a link to.
    pub fn broadcast_health(&mut self, cx: &mut Cx<'_>, report: &[u8]) {
        for broker in self.links.brokers_up() {
            self.send_peer(cx, broker, ShardId(0), FrameKind::PeerHealth, report, &[]);
        }
    }
}
