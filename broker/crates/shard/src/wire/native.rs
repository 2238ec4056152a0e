//! The native protocol: decodes frames into requests, and encodes results into frames. `protocol/WIRE.md` has the bytes.
//!
//! Hello, login and ping concern only the connection, and are answered here.

use corelog_api::transaction::TransactionRequest;
use corelog_api::{
    AdminRequest, Batch, Caller, Dialect, FetchDialect, ProduceRequest, Refusal, Reply, Request,
    Ticket,
};
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::{
    AdminCall, AnyMessage, AuthResponse, DataRequest, DeleteRecordsReply, ErrorReply, FetchReply,
    GroupRequest, Hello, Message, OffsetsReply, PROTOCOL_VERSION_MAX, PROTOCOL_VERSION_MIN,
    QueueRequest, Reauthenticate, RequestFamily, TransactionMessage, WatchReply,
};
use corelog_protocol::peer::PeerHello;
use corelog_protocol::produce::{Produce, ProduceAck};
use corelog_protocol::{ErrorCode, MalformedError};

use super::session::{Phase, Role};
use super::{Connections, Frame, LinkInput};
use crate::Cx;

const HELLO_REQUIRED: Refusal =
    Refusal::new(ErrorCode::HelloRequired, "the first request of a connection must be a hello");

/// A decoded frame, for the rest of the shard.
pub(crate) enum Input {
    /// A client's request, for `dispatch`.
    Request(Caller, Request),
    /// A frame of another broker.
    Link(LinkInput),
    /// The frame concerned only the connection, or was invalid. It is answered.
    Handled,
}

/// The ticket for the result of a frame.
pub(super) fn ticket_of(header: &FrameHeader) -> Ticket {
    Ticket { number: header.correlation, tag: header.kind.to_wire() }
}

/// Decoding.
impl Connections {
    /// Decodes a complete frame whose control part matches its checksum.
    #[inline(always)]
    pub fn decode(&mut self, cx: &mut Cx<'_>, conn: Conn, frame: &Frame) -> Input {
        let Some(session) = self.sessions.answerable(conn) else { return Input::Handled };
        let header = &frame.header;
        let is_batch = matches!(header.kind, FrameKind::Produce | FrameKind::ProduceQuery);
        let (role, phase) = (session.role, session.phase);
        if !is_batch || role != Role::Client || phase != Phase::Open {
            return self.decode_other(cx, conn, role, phase, frame);
        }
        let produce = match Produce::decode(frame.control(cx.memory)) {
            Ok(produce) => produce,
            Err(error) => {
                self.on_malformed(cx, conn, ticket_of(header), error.reason);
                return Input::Handled;
            }
        };
        let batch = Batch::Received {
            piece: frame.payload(),
            first_byte_at: session.incoming.first_byte_at,
            last_byte_at: session.incoming.last_byte_at,
        };
        let is_query = header.kind == FrameKind::ProduceQuery;
        let request = Request::Produce(ProduceRequest {
            header: produce,
            is_query,
            dialect: Dialect::Native,
            batch,
        });
        // Handlers refuse a query as the produce request that it stands for.
        let ticket = Ticket { number: header.correlation, tag: FrameKind::Produce.to_wire() };
        Input::Request(Caller::client(conn, ticket, &request), request)
    }

    /// Decodes any frame but a client's batch.
    #[inline(never)]
    fn decode_other(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        role: Role,
        phase: Phase,
        frame: &Frame,
    ) -> Input {
        let input = match (role, phase) {
            (Role::Dialed { broker, shard }, _) => {
                Ok(self.decode_answer_of_peer(cx, conn, (broker, shard), frame))
            }
            (Role::Peer { broker, shard }, _) => {
                Ok(self.decode_message_of_peer(cx, conn, (broker, shard), frame))
            }
            (Role::Client, Phase::Open) => self.decode_after_hello(cx, conn, frame),
            (Role::Client, Phase::Authenticating) => self.decode_during_login(cx, conn, frame),
            (Role::Client, _) => self.decode_first_frame(cx, conn, frame),
        };
        input.unwrap_or_else(|error| {
            self.on_malformed(cx, conn, ticket_of(&frame.header), error.reason);
            Input::Handled
        })
    }

    fn decode_first_frame(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        frame: &Frame,
    ) -> Result<Input, MalformedError> {
        let (ticket, has_payload) = (ticket_of(&frame.header), frame.header.payload_len > 0);
        match frame.header.kind {
            FrameKind::PeerHello if !has_payload => {
                let hello = PeerHello::decode(frame.control(cx.memory))?;
                return Ok(self.decode_peer_hello(cx, conn, ticket, hello));
            }
            FrameKind::Hello if has_payload => {
                return Err(MalformedError::new("unexpected payload"));
            }
            FrameKind::Hello => {
                let hello = Hello::decode(frame.control(cx.memory))?;
                self.on_hello(cx, conn, ticket, &hello);
            }
            _ => self.refuse_and_close(cx, conn, ticket, HELLO_REQUIRED),
        }
        Ok(Input::Handled)
    }

    fn decode_during_login(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        frame: &Frame,
    ) -> Result<Input, MalformedError> {
        let ticket = ticket_of(&frame.header);
        if frame.header.kind == FrameKind::AuthResponse && frame.header.payload_len == 0 {
            let response = AuthResponse::decode(frame.control(cx.memory))?;
            self.on_auth_response(cx, conn, ticket, &response);
        } else {
            self.refuse_before_login(cx, conn, ticket);
        }
        Ok(Input::Handled)
    }

    fn decode_after_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        frame: &Frame,
    ) -> Result<Input, MalformedError> {
        let (header, ticket) = (&frame.header, ticket_of(&frame.header));
        match header.kind {
            FrameKind::Hello => return Err(MalformedError::new("a second hello")),
            // Only brokers send these kinds, and only after their own handshake.
            kind if kind.is_between_brokers() => self.refuse_unsupported(cx, conn, ticket),
            _ if header.payload_len > 0 => return Err(MalformedError::new("unexpected payload")),
            FrameKind::AuthResponse | FrameKind::Reauthenticate if cx.config.security.is_none() => {
                return Err(MalformedError::new("a login at a broker without a cluster key"));
            }
            FrameKind::AuthResponse => {
                let response = AuthResponse::decode(frame.control(cx.memory))?;
                self.on_auth_response(cx, conn, ticket, &response);
            }
            FrameKind::Reauthenticate => {
                let request = Reauthenticate::decode(frame.control(cx.memory))?;
                self.on_reauthenticate(cx, conn, ticket, &request);
            }
            FrameKind::Ping if !frame.control(cx.memory).is_empty() => {
                return Err(MalformedError::new("ping: length of control"));
            }
            FrameKind::Ping => {
                self.send_bytes(
                    cx,
                    conn,
                    &FrameHeader::new(FrameKind::Pong, ticket.number, &[], 0).encode(),
                );
            }
            kind => {
                let request = decode_request(kind, frame.control(cx.memory))?;
                return Ok(Input::Request(Caller::client(conn, ticket, &request), request));
            }
        }
        Ok(Input::Handled)
    }
}

/// Decodes a request without a payload.
fn decode_request(kind: FrameKind, control: &[u8]) -> Result<Request, MalformedError> {
    // The frames of the session, batches, and frames between brokers were decoded before.
    let family =
        kind.request_family().ok_or(MalformedError::new("a reply instead of a request"))?;
    Ok(match family {
        RequestFamily::Data => match DataRequest::decode(kind, control)? {
            DataRequest::Fetch(fetch) => Request::Fetch(fetch, FetchDialect::Native),
            DataRequest::Watch(watch) => Request::Watch(watch),
            DataRequest::Offsets(offsets) => Request::Offsets(offsets.partitions),
            DataRequest::DeleteRecords(deletion) => Request::DeleteRecords(deletion),
        },
        RequestFamily::Group => Request::Group(Box::new(GroupRequest::decode(kind, control)?)),
        RequestFamily::Queue => Request::Queue(Box::new(QueueRequest::decode(kind, control)?)),
        RequestFamily::Transaction => {
            TransactionRequest::from(TransactionMessage::decode(kind, control)?).into()
        }
        RequestFamily::Admin => AdminRequest::Call(AdminCall::decode(kind, control)?).into(),
    })
}

/// Encoding.
impl Connections {
    /// Encodes the result of a request into the send queue of its connection.
    #[inline(always)]
    pub(super) fn send_result(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        result: Result<Reply, Refusal>,
    ) {
        match result {
            // Fast path for the most frequent reply.
            Ok(Reply::Produced(ack)) => self.send_ack(cx, conn, ticket.number, &ack),
            Ok(reply) => self.send_reply(cx, conn, ticket.number, reply),
            Err(refusal) => self.send_refusal(cx, conn, ticket, refusal),
        }
    }

    #[inline]
    fn send_ack(&mut self, cx: &mut Cx<'_>, conn: Conn, correlation: u64, ack: &ProduceAck) {
        if let Some(outgoing) = self.outgoing(cx, conn) {
            outgoing
                .frame(cx.memory, ProduceAck::FRAME_BYTES)
                .copy_from_slice(&ack.encode_frame(correlation));
            cx.counters.acks_out += 1;
        }
    }

    #[inline(never)]
    fn send_reply(&mut self, cx: &mut Cx<'_>, conn: Conn, correlation: u64, reply: Reply) {
        self.charge_reply(cx, conn, &reply);
        macro_rules! send {
            ($message:expr) => {
                self.send_with_payload(cx, conn, correlation, $message.as_any(), Vec::new())
            };
        }
        match reply {
            Reply::Produced(ack) => self.send_ack(cx, conn, correlation, &ack),
            Reply::ProducedWithoutAck => {}
            Reply::Fetched { partitions, payload } => {
                let pieces = payload.into_pieces(cx.memory);
                let reply = FetchReply { partitions };
                self.send_with_payload(cx, conn, correlation, reply.as_any(), pieces);
            }
            Reply::Changed(changed) => send!(WatchReply { changed }),
            Reply::Offsets(partitions) => send!(OffsetsReply { partitions }),
            Reply::RecordsDeleted(log_start) => send!(DeleteRecordsReply { log_start }),
            Reply::Group(reply) => send!(reply),
            Reply::Queue(reply) => send!(reply),
            Reply::Transaction(reply) => send!(reply),
            Reply::Admin(reply) => send!(reply),
            Reply::KeysMissing(_)
            | Reply::KafkaGroup(_)
            | Reply::TopicChecked
            | Reply::GroupAltered
            | Reply::LiveView(_)
            | Reply::Directories(_) => unreachable!("only a Kafka client gets this reply"),
        }
    }

    pub(super) fn send_refusal(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        refusal: Refusal,
    ) {
        self.note_refusal(cx, &refusal);
        if refusal.code == ErrorCode::Overloaded && is_planted(Bug::RefusalDropped) {
            return;
        }
        let error = ErrorReply {
            message: refusal.to_string(),
            retry_after_ms: refusal.retry_after_ms,
            ..ErrorReply::new(refusal.code, ticket.tag, "")
        };
        self.send_error(cx, conn, ticket.number, &error);
    }

    pub(super) fn refuse_and_close(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        refusal: Refusal,
    ) {
        self.send_refusal(cx, conn, ticket, refusal);
        self.close(cx, conn, true);
    }

    pub(super) fn refuse_unsupported(&mut self, cx: &mut Cx<'_>, conn: Conn, ticket: Ticket) {
        cx.counters.frames_unsupported += 1;
        let message = "this broker does not support this request";
        let mut error = ErrorReply::new(ErrorCode::Unsupported, ticket.tag, message);
        error.versions = (PROTOCOL_VERSION_MIN, PROTOCOL_VERSION_MAX);
        self.send_error(cx, conn, ticket.number, &error);
    }

    pub(super) fn send_error(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        error: &ErrorReply,
    ) {
        cx.counters.errors_out += 1;
        self.send_message(cx, conn, correlation, error);
    }

    /// Sends a message without a payload.
    pub(super) fn send_message(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: &impl Message,
    ) {
        self.send_with_payload(cx, conn, correlation, message.as_any(), Vec::new());
    }

    /// Sends a message with its payload. Takes over the references of the payload's pieces.
    fn send_with_payload(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: AnyMessage<'_>,
        pieces: Vec<Piece>,
    ) {
        // The encoder is taken out, since the send queue borrows all connections.
        let mut encoder = std::mem::take(&mut self.encoder);
        match self.outgoing(cx, conn) {
            Some(outgoing) => {
                let bytes = encoder.encode_any(message, correlation);
                outgoing.frame(cx.memory, bytes.len()).copy_from_slice(bytes);
                pieces.into_iter().for_each(|piece| outgoing.payload(cx.memory, piece));
            }
            None => pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot)),
        }
        self.encoder = encoder;
    }
}
