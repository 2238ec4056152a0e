//! Decodes the frames that other brokers send.

use corelog_api::{Refusal, Relay, Reply, Ticket};
use corelog_base::io::connection::{Conn, KeyHolder, Transport};
use corelog_base::io::memory::Piece;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::{
    ErrorReply, GroupChanged, GroupOffsetsReply, GroupReply, OffsetsReply, QueueDescribeReply,
    QueueReply,
};
use corelog_protocol::peer::{PeerHello, PeerHelloReply, common_peer_version};
use corelog_step::Cx;

use super::handshake::refuse_version;
use super::{Links, PeerShard};
use crate::native::encode::{refuse_and_close, refuse_malformed_frame};
use crate::native::ticket_of;
use crate::session::Phase;
use crate::session::table::Sessions;
use crate::{Frame, Input};

const NOT_CERTIFIED: Refusal = Refusal::new(
    ErrorCode::AuthFailed,
    "a link needs the certificate of the broker that it names: give that broker the same `cluster.key`",
);

/// A frame from another broker, to be handled by the rest of the shard.
pub enum LinkInput {
    /// An inbound connection claims to be from a broker in this cluster.
    Hello { conn: Conn, ticket: Ticket, hello: PeerHello },
    /// The dialed broker has replied with its identity.
    HelloReply { conn: Conn, dialed: PeerShard, reply: PeerHelloReply },
    /// The dialed broker has rejected this broker, or has sent something other than a reply. The caller closes the
    /// link.
    HelloFailed { conn: Conn, dialed: PeerShard, error: Option<ErrorReply> },
    /// A message on an established link. The caller must hand `control` back through [`Links::recycle`].
    Message { from: PeerShard, message: PeerMessage, control: Vec<u8> },
    /// A request that the other broker has relayed for one of its clients. The reply goes to `conn`.
    Relayed { conn: Conn, ticket: Ticket, relay: Box<Relay> },
    /// The dialed broker has replied to a request that this broker relayed.
    RelayResult { token: u64, result: Box<Result<Reply, Refusal>> },
}

/// The shard component that a message from another broker is addressed to.
pub enum PeerMessage {
    /// A replication message for a lane. The payload is valid only while the frame is being handled.
    Lane {
        payload: Piece,
    },
    Health,
    Transaction,
    /// A step in taking a restore point, or the reply to such a step.
    Cut,
    Controller(FrameKind),
}

pub(crate) fn decode_peer_hello(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
    hello: PeerHello,
) -> Input {
    // Check this first, because the replies to all other checks reveal something about the cluster.
    let certified = Transport::ClusterKey(KeyHolder::Broker(hello.from.broker));
    let is_certified = sessions.get(conn).is_some_and(|session| session.transport == certified);
    if cx.config.security.is_some() && !is_certified {
        cx.counters.peer_hellos_refused += 1;
        refuse_and_close(cx, sessions, conn, ticket, NOT_CERTIFIED);
        return Input::Handled;
    }
    if common_peer_version(hello.version).is_none() {
        refuse_version(cx, sessions, conn, ticket, &hello);
        return Input::Handled;
    }
    Input::Link(LinkInput::Hello { conn, ticket, hello })
}

/// Decodes a frame on an outbound link.
pub(crate) fn decode_answer_of_peer(
    cx: &mut Cx<'_>,
    sessions: &Sessions,
    conn: Conn,
    dialed: PeerShard,
    frame: &Frame,
) -> Input {
    let is_established = sessions.get(conn).is_some_and(|session| session.phase == Phase::Open);
    let (header, control) = (&frame.header, frame.control(cx.memory));
    // No other frame on an established link has a correlation id.
    if is_established
        && header.correlation != 0
        && let Some(result) = decode_relay_result(dialed.0, header.kind, control)
    {
        let (token, result) = (header.correlation, Box::new(result));
        return Input::Link(LinkInput::RelayResult { token, result });
    }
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
                // An older broker may reply that it does not recognize a message kind.
                return Input::Handled;
            }
        }
        _ => cx.counters.frames_malformed += 1,
    }
    Input::Link(LinkInput::HelloFailed { conn, dialed, error })
}

impl Links {
    /// Decodes a frame on an inbound link.
    pub(crate) fn decode_message_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        conn: Conn,
        from: PeerShard,
        frame: &Frame,
    ) -> Input {
        let message = match frame.header.kind {
            FrameKind::PeerLane => PeerMessage::Lane { payload: frame.payload() },
            FrameKind::PeerHealth => PeerMessage::Health,
            FrameKind::PeerTransaction => PeerMessage::Transaction,
            FrameKind::PeerCut => PeerMessage::Cut,
            FrameKind::PeerRelay if let Ok(relay) = Relay::decode(frame.control(cx.memory)) => {
                let ticket = Ticket { number: relay.token, tag: FrameKind::PeerRelay.to_wire() };
                return Input::Link(LinkInput::Relayed { conn, ticket, relay: Box::new(relay) });
            }
            kind @ (FrameKind::PeerMetadata
            | FrameKind::PeerFence
            | FrameKind::PeerChange
            | FrameKind::PeerChangeReply
            | FrameKind::PeerSurvey
            | FrameKind::PeerSurveyReply) => PeerMessage::Controller(kind),
            _ => {
                refuse_malformed_frame(
                    cx,
                    sessions,
                    conn,
                    ticket_of(&frame.header),
                    "not allowed on a link between brokers",
                );
                sessions.close(cx, conn, true);
                return Input::Handled;
            }
        };
        cx.counters.peer_frames_in += 1;
        // The handler needs exclusive access to the pool, so it gets a copy of the control part.
        let mut control = std::mem::take(&mut self.control);
        control.clear();
        control.extend_from_slice(frame.control(cx.memory));
        Input::Link(LinkInput::Message { from, message, control })
    }

    /// Takes back the buffer of a handled message, to reuse it for the next message.
    pub fn recycle(&mut self, control: Vec<u8>) {
        self.control = control;
    }
}

fn decode_relay_result(
    leader: BrokerId,
    kind: FrameKind,
    control: &[u8],
) -> Option<Result<Reply, Refusal>> {
    Some(match kind {
        FrameKind::QueueDescribeReply => {
            Ok(QueueReply::Describe(QueueDescribeReply::decode(control).ok()?).into())
        }
        FrameKind::GroupChanged => {
            Ok(GroupReply::Changed(GroupChanged::decode(control).ok()?).into())
        }
        FrameKind::GroupOffsetsReply => {
            Ok(GroupReply::Offsets(GroupOffsetsReply::decode(control).ok()?).into())
        }
        FrameKind::OffsetsReply => {
            Ok(Reply::Offsets(OffsetsReply::decode(control).ok()?.partitions))
        }
        FrameKind::Error => {
            let ErrorReply { code, retry_after_ms, message, .. } =
                ErrorReply::decode(control).ok()?;
            if !code.may_retry() && code != ErrorCode::UnknownGroup {
                tracing::warn!(%leader, "the leader of a partition has refused a relayed request: {message}");
            }
            let message = "the leader of the partition has refused the request: this broker's log has the reason";
            Err(Refusal { retry_after_ms, ..Refusal::new(code, message) })
        }
        _ => return None,
    })
}
