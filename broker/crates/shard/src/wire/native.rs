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
    AccessChange, AccessDescribe, AuthResponse, ClientList, ClusterStatus, DeleteRecords,
    DeleteRecordsReply, ErrorReply, Fetch, FetchReply, GroupReply, GroupRequest, Health, Hello,
    Message, Offsets, OffsetsReply, Operate, OperateReply, PROTOCOL_VERSION_MAX,
    PROTOCOL_VERSION_MIN, QueueReply, QueueRequest, Reauthenticate, SlowRequests, Space, Status,
    TopicAlter, TopicAlterReply, TopicCreate, TopicCreateReply, TopicDelete, TopicDeleteReply,
    TopicDescribe, TopicDescribeReply, TopicList, TransactionMessage, TransactionReply,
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
    use AdminRequest as Admin;
    Ok(match kind {
        FrameKind::Fetch => Request::Fetch(Fetch::decode(control)?, FetchDialect::Native),
        FrameKind::Offsets => Request::Offsets(Offsets::decode(control)?.partitions),
        FrameKind::DeleteRecords => Request::DeleteRecords(DeleteRecords::decode(control)?),
        FrameKind::GroupHeartbeat
        | FrameKind::GroupCommit
        | FrameKind::GroupReset
        | FrameKind::GroupDelete
        | FrameKind::GroupRemoveMember
        | FrameKind::GroupOffsets
        | FrameKind::GroupDescribe
        | FrameKind::GroupList => Request::Group(Box::new(GroupRequest::decode(kind, control)?)),
        FrameKind::QueueFetch
        | FrameKind::QueueWatch
        | FrameKind::QueueConfigure
        | FrameKind::QueueDelete
        | FrameKind::QueueEdit
        | FrameKind::QueueDescribe => {
            Request::Queue(Box::new(QueueRequest::decode(kind, control)?))
        }
        FrameKind::TransactionInit
        | FrameKind::TransactionEnd
        | FrameKind::TransactionAbort
        | FrameKind::TransactionWrite
        | FrameKind::TransactionList
        | FrameKind::TransactionProducers => {
            TransactionRequest::from(TransactionMessage::decode(kind, control)?).into()
        }
        FrameKind::TopicList => Admin::TopicList(TopicList::decode(control)?).into(),
        FrameKind::TopicDescribe => Admin::TopicDescribe(TopicDescribe::decode(control)?).into(),
        FrameKind::TopicCreate => Admin::TopicCreate(TopicCreate::decode(control)?).into(),
        FrameKind::TopicAlter => Admin::TopicAlter(TopicAlter::decode(control)?).into(),
        FrameKind::TopicDelete => Admin::TopicDelete(TopicDelete::decode(control)?).into(),
        FrameKind::Operate => Admin::Operate(Operate::decode(control)?).into(),
        FrameKind::ClusterStatus => Admin::ClusterStatus(ClusterStatus::decode(control)?).into(),
        FrameKind::Health => Health::decode(control).map(|_| Admin::Health)?.into(),
        FrameKind::Status => Admin::Status(Status::decode(control)?).into(),
        FrameKind::ClientList => Admin::ClientList(ClientList::decode(control)?).into(),
        FrameKind::SlowRequests => Admin::SlowRequests(SlowRequests::decode(control)?).into(),
        FrameKind::Space => Admin::Space(Space::decode(control)?).into(),
        FrameKind::AccessChange => Admin::AccessChange(AccessChange::decode(control)?).into(),
        FrameKind::AccessDescribe => Admin::AccessDescribe(AccessDescribe::decode(control)?).into(),
        // No arm is `_`, so that a new kind does not compile until it is listed.
        FrameKind::HelloReply
        | FrameKind::AuthChallenge
        | FrameKind::Error
        | FrameKind::ProduceAck
        | FrameKind::Pong
        | FrameKind::FetchReply
        | FrameKind::OffsetsReply
        | FrameKind::TopicCreateReply
        | FrameKind::TopicListReply
        | FrameKind::TopicDescribeReply
        | FrameKind::TopicDeleteReply
        | FrameKind::TopicAlterReply
        | FrameKind::DeleteRecordsReply
        | FrameKind::SpaceReply
        | FrameKind::StatusReply
        | FrameKind::SlowRequestsReply
        | FrameKind::ClientListReply
        | FrameKind::ClusterStatusReply
        | FrameKind::OperateReply
        | FrameKind::AccessChangeReply
        | FrameKind::AccessDescribeReply
        | FrameKind::HealthReply
        | FrameKind::GroupHeartbeatReply
        | FrameKind::GroupChanged
        | FrameKind::GroupOffsetsReply
        | FrameKind::GroupDescribeReply
        | FrameKind::GroupListReply
        | FrameKind::TransactionChanged
        | FrameKind::TransactionListReply
        | FrameKind::TransactionProducersReply
        | FrameKind::QueueFetchReply
        | FrameKind::QueueDescribeReply => {
            return Err(MalformedError::new("a reply instead of a request"));
        }
        FrameKind::Hello
        | FrameKind::AuthResponse
        | FrameKind::Reauthenticate
        | FrameKind::Ping
        | FrameKind::Produce
        | FrameKind::ProduceQuery
        | FrameKind::PeerHello
        | FrameKind::PeerHelloReply
        | FrameKind::PeerMetadata
        | FrameKind::PeerLane
        | FrameKind::PeerFence
        | FrameKind::PeerChange
        | FrameKind::PeerChangeReply
        | FrameKind::PeerSurvey
        | FrameKind::PeerSurveyReply
        | FrameKind::PeerHealth
        | FrameKind::PeerTransaction
        | FrameKind::PeerRelay => unreachable!("{kind} is decoded before"),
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
                self.send_message(cx, conn, correlation, &$message)
            };
        }
        match reply {
            Reply::Produced(ack) => self.send_ack(cx, conn, correlation, &ack),
            Reply::ProducedWithoutAck => {}
            Reply::KeysMissing(_) => {
                unreachable!("only the batch of a Kafka client gets this reply")
            }
            Reply::Fetched { partitions, payload } => {
                let pieces = payload.into_pieces(cx.memory);
                self.send_with_payload(cx, conn, correlation, &FetchReply { partitions }, pieces);
            }
            Reply::Offsets(partitions) => send!(OffsetsReply { partitions }),
            Reply::RecordsDeleted(log_start) => send!(DeleteRecordsReply { log_start }),
            Reply::Group(reply) => match *reply {
                GroupReply::Heartbeat(reply) => send!(reply),
                GroupReply::Changed(reply) => send!(reply),
                GroupReply::Offsets(reply) => send!(reply),
                GroupReply::Describe(reply) => send!(reply),
                GroupReply::List(reply) => send!(reply),
            },
            Reply::KafkaGroup(_) => unreachable!("no native frame makes such a request"),
            Reply::Queue(reply) => match *reply {
                QueueReply::Fetch(reply) => send!(reply),
                QueueReply::Describe(reply) => send!(reply),
            },
            Reply::Transaction(reply) => match *reply {
                TransactionReply::Changed(reply) => send!(reply),
                TransactionReply::List(reply) => send!(reply),
                TransactionReply::Producers(reply) => send!(reply),
            },
            Reply::TopicList(reply) => send!(reply),
            Reply::TopicDescribed(topic) => send!(TopicDescribeReply { topic: *topic }),
            Reply::TopicCreated(topic) => send!(TopicCreateReply { topic: *topic }),
            Reply::TopicAltered(topic) => send!(TopicAlterReply { topic: *topic }),
            Reply::TopicDeleted(id) => send!(TopicDeleteReply { id }),
            Reply::TopicChecked => unreachable!("no native frame asks for a dry run"),
            Reply::GroupAltered => unreachable!("no native frame changes a group's configs"),
            Reply::Operated(result) => send!(OperateReply { result }),
            Reply::AccessChanged(reply) => send!(reply),
            Reply::AccessDescribed(reply) => send!(*reply),
            Reply::ClusterStatus(reply) => send!(*reply),
            Reply::LiveView(_) => unreachable!("no native frame asks for it"),
            Reply::Health(reply) => send!(*reply),
            Reply::Status(reply) => send!(*reply),
            Reply::ClientList(reply) => send!(reply),
            Reply::SlowRequests(reply) => send!(reply),
            Reply::Space(reply) => send!(*reply),
            Reply::Directories(_) => unreachable!("no native frame asks for directories"),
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
        let mut error = ErrorReply::new(refusal.code, ticket.tag, refusal.message);
        error.retry_after_ms = refusal.retry_after_ms;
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
        self.send_with_payload(cx, conn, correlation, message, Vec::new());
    }

    /// Sends a message with its payload. Takes over the references of the payload's pieces.
    fn send_with_payload(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: &impl Message,
        pieces: Vec<Piece>,
    ) {
        // The encoder is taken out, since the send queue borrows all connections.
        let mut encoder = std::mem::take(&mut self.encoder);
        match self.outgoing(cx, conn) {
            Some(outgoing) => {
                let bytes = encoder.encode(message, correlation);
                outgoing.frame(cx.memory, bytes.len()).copy_from_slice(bytes);
                pieces.into_iter().for_each(|piece| outgoing.payload(cx.memory, piece));
            }
            None => pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot)),
        }
        self.encoder = encoder;
    }
}
