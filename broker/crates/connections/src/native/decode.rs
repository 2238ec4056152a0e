//! Decodes frames into requests. Hello, login and ping concern only the connection, and are
//! answered here.

use corelog_api::transaction::TransactionRequest;
use corelog_api::{
    AdminRequest, Batch, Caller, Dialect, FetchDialect, ProduceRequest, Refusal, Request, Ticket,
};
use corelog_base::io::connection::Conn;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::{
    AdminCall, AuthResponse, DataRequest, GroupRequest, Hello, MoveRequest, QueueRequest,
    Reauthenticate, RequestFamily, TransactionMessage,
};
use corelog_protocol::peer::PeerHello;
use corelog_protocol::produce::Produce;
use corelog_protocol::{ErrorCode, MalformedError};
use corelog_step::Cx;

use super::encode::{refuse_and_close, refuse_malformed_frame, refuse_unsupported};
use super::ticket_of;
use crate::connection_slots::ConnectionSlots;
use crate::hello::Greeter;
use crate::links::{Links, decode_answer_of_peer, decode_peer_hello};
use crate::login::{LoginHandler, Logins};
use crate::quotas::Quotas;
use crate::session::table::Sessions;
use crate::session::{Phase, Role};
use crate::{Frame, LinkInput};

const HELLO_REQUIRED: Refusal =
    Refusal::new(ErrorCode::HelloRequired, "the first request of a connection must be a hello");

/// A decoded frame, to be handled by the rest of the shard.
pub enum Input {
    /// A client's request, for `dispatch`.
    Request(Caller, Request),
    /// A frame from another broker.
    Link(LinkInput),
    /// The frame concerned only the connection, or was invalid. It has already been answered.
    Handled,
}

/// Decodes frames. Decoding a request changes no state. A hello or a login is passed to its own handler.
pub struct Decoder<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) slots: &'a mut ConnectionSlots,
    pub(crate) quotas: &'a mut Quotas,
    pub(crate) logins: &'a mut Logins,
    pub(crate) links: &'a mut Links,
}

impl Decoder<'_> {
    /// Decodes a complete frame whose control part matches its checksum.
    #[inline(always)]
    pub fn decode(&mut self, cx: &mut Cx<'_>, conn: Conn, frame: &Frame) -> Input {
        let Some(session) = self.sessions.answerable(conn) else { return Input::Handled };
        let header = &frame.header;
        let (role, phase) = (session.role, session.phase);
        if !header.kind.is_produce() || role != Role::Client || phase != Phase::Open {
            return self.decode_other(cx, conn, role, phase, frame);
        }
        let (control, payload) = (frame.control(cx.memory), cx.memory.piece(frame.payload()));
        let (produce, intent) = match Produce::decode_request(header.kind, control, payload) {
            Ok(decoded) => decoded,
            Err(error) => {
                refuse_malformed_frame(cx, self.sessions, conn, ticket_of(header), error.reason);
                return Input::Handled;
            }
        };
        let batch = Batch::Received {
            piece: frame.payload(),
            first_byte_at: session.incoming.first_byte_at,
            last_byte_at: session.incoming.last_byte_at,
        };
        let request = Request::Produce(ProduceRequest {
            header: produce,
            intent,
            dialect: Dialect::Native,
            batch,
        });
        // Every intent gets a Produce ticket, because handlers refuse them all in the same way.
        let ticket = Ticket { number: header.correlation, tag: FrameKind::Produce.to_wire() };
        Input::Request(Caller::client(conn, ticket, &request), request)
    }

    /// Decodes any frame other than a client's batch.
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
                Ok(decode_answer_of_peer(cx, self.sessions, conn, (broker, shard), frame))
            }
            (Role::Peer { broker, shard }, _) => Ok(self.links.decode_message_of_peer(
                cx,
                self.sessions,
                conn,
                (broker, shard),
                frame,
            )),
            (Role::Client, Phase::Open) => self.decode_after_hello(cx, conn, frame),
            (Role::Client, Phase::Authenticating) => self.decode_during_login(cx, conn, frame),
            (Role::Client, _) => self.decode_first_frame(cx, conn, frame),
        };
        input.unwrap_or_else(|error| {
            refuse_malformed_frame(cx, self.sessions, conn, ticket_of(&frame.header), error.reason);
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
                return Ok(decode_peer_hello(cx, self.sessions, conn, ticket, hello));
            }
            FrameKind::Hello if has_payload => {
                return Err(MalformedError::new("unexpected payload"));
            }
            FrameKind::Hello => {
                let hello = Hello::decode(frame.control(cx.memory))?;
                if !self.greeter().accept_hello(cx, conn, ticket, &hello) {
                    return Ok(Input::Handled);
                }
                if cx.config.security.is_some() {
                    self.login().log_in_with_hello(cx, conn, ticket, &hello);
                } else {
                    self.greeter().complete_hello(cx, conn, ticket, Vec::new());
                }
            }
            _ => refuse_and_close(cx, self.sessions, conn, ticket, HELLO_REQUIRED),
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
            self.login().on_auth_response(cx, conn, ticket, &response);
        } else {
            self.login().refuse_before_login(cx, conn, ticket);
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
            kind if kind.is_between_brokers() => {
                refuse_unsupported(cx, self.sessions, conn, ticket)
            }
            _ if header.payload_len > 0 => return Err(MalformedError::new("unexpected payload")),
            FrameKind::AuthResponse | FrameKind::Reauthenticate if cx.config.security.is_none() => {
                return Err(MalformedError::new("a login at a broker without a cluster key"));
            }
            FrameKind::AuthResponse => {
                let response = AuthResponse::decode(frame.control(cx.memory))?;
                self.login().on_auth_response(cx, conn, ticket, &response);
            }
            FrameKind::Reauthenticate => {
                let request = Reauthenticate::decode(frame.control(cx.memory))?;
                self.login().on_reauthenticate(cx, conn, ticket, &request);
            }
            FrameKind::Ping if !frame.control(cx.memory).is_empty() => {
                return Err(MalformedError::new("ping: length of control"));
            }
            FrameKind::Ping => {
                self.sessions.send_bytes(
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

    fn greeter(&mut self) -> Greeter<'_> {
        Greeter { sessions: self.sessions, slots: self.slots, quotas: self.quotas }
    }

    fn login(&mut self) -> LoginHandler<'_> {
        LoginHandler {
            sessions: self.sessions,
            slots: self.slots,
            quotas: self.quotas,
            logins: self.logins,
        }
    }
}

/// Decodes a request that has no payload.
fn decode_request(kind: FrameKind, control: &[u8]) -> Result<Request, MalformedError> {
    // Session frames, batches and inter-broker frames were decoded earlier.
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
        RequestFamily::Move => Request::Move(Box::new(MoveRequest::decode(kind, control)?)),
        RequestFamily::Admin => AdminRequest::Call(AdminCall::decode(kind, control)?).into(),
    })
}
