//! Logins in the Kafka protocol. SaslHandshake names the mechanism, and SaslAuthenticate carries the mechanism's
//! messages. A client may repeat both on an open connection (KIP-368).
//!
//! Before logging in, a client may send only these two requests and ApiVersions. A client with a certificate does not
//! need SASL, because it is logged in automatically when it first sends any other request. If the client uses SASL
//! anyway, SASL determines the principal.

use corelog_base::io::connection::{Conn, Transport};
use corelog_base::limits::FRAME_BYTES_PRE_HELLO;
use corelog_kafka::KafkaError;
use corelog_kafka::codec::DecodeError;
use corelog_kafka::message::{
    Api, ApiVersionsRequest, SaslAuthenticateRequest, SaslAuthenticateResponse,
    SaslHandshakeRequest, SaslHandshakeResponse, decode_request, encode_response,
};
use corelog_step::Cx;

use super::mechanisms::Failure;
use super::{Answer, AnswerTo, LoginHandler, SessionLogin, mechanisms};
use crate::connection_slots::is_at_connection_limit;
use crate::kafka::{LENGTH_BYTES, START_BYTES, continue_reading};
use crate::session::Phase;

/// Number of ApiVersions requests that a client may make before logging in. A client needs two if its first request
/// uses a version that is too new. The limit bounds the responses that an unauthenticated client can leave unread.
const EARLY_REQUESTS_MAX: u8 = 4;

/// Memory limit for a decoded login request.
const HEAP_BYTES_MAX: usize = 2 * FRAME_BYTES_PRE_HELLO;

/// How a mechanism's messages are framed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Envelope {
    /// The messages travel in SaslAuthenticate.
    Request { version: i16, correlation: i32 },
    /// After SaslHandshake version 0, the messages have only a length prefix.
    Bare,
}

/// The result of checking a connection's next bytes against the connection's login state.
pub(crate) enum Screened {
    /// The next bytes are the start of an ordinary request, and the session is allowed to make that request.
    Ordinary,
    /// This many bytes must arrive before a decision is possible.
    Need(usize),
    /// The client's last login message has not been answered yet.
    Wait,
    /// The bytes begin with a complete login request of this size, including its length prefix.
    Login(usize),
    /// The next bytes are the start of an ordinary request, but the session has not logged in.
    LoginMissing,
}

impl SessionLogin {
    /// Examines the start of a request, on a broker with a cluster key. An error means that the connection must be
    /// closed, and gives the reason.
    pub(crate) fn screen(&self, phase: Phase, bytes: &[u8]) -> Result<Screened, String> {
        if self.attempt.is_some() && !self.awaits_message() {
            return Ok(Screened::Wait);
        }
        // Every SASL message is longer than the two bytes of an API key.
        let Some(&[l0, l1, l2, l3, k0, k1]) = bytes.first_chunk::<START_BYTES>() else {
            return Ok(Screened::Need(START_BYTES));
        };
        let (len, key) =
            (u32::from_be_bytes([l0, l1, l2, l3]) as usize, i16::from_be_bytes([k0, k1]));
        let is_login = self.attempt.is_some()
            || key == SaslHandshakeRequest::KEY
            || key == SaslAuthenticateRequest::KEY;
        if !is_login && phase == Phase::Open {
            return Ok(Screened::Ordinary);
        }
        if !is_login && key != ApiVersionsRequest::KEY {
            return Ok(Screened::LoginMissing);
        }
        if len > FRAME_BYTES_PRE_HELLO {
            return Err(format!(
                "a request of a login claims {len} bytes, above the limit of {FRAME_BYTES_PRE_HELLO}"
            ));
        }
        let end = LENGTH_BYTES + len;
        match is_login {
            true if bytes.len() < end => Ok(Screened::Need(end)),
            true => Ok(Screened::Login(end)),
            false if self.early_requests < EARLY_REQUESTS_MAX => Ok(Screened::Ordinary),
            false => Err("too many requests before the login".into()),
        }
    }

    /// Counts a request that [`Self::screen`] allowed before the login.
    pub(crate) fn count_early_request(&mut self) {
        self.early_requests += 1;
    }

    /// Whether the client has a certificate that identifies it, and has not begun SASL.
    pub(crate) fn may_use_certificate(&self, transport: &Transport) -> bool {
        self.attempt.is_none() && matches!(transport, Transport::ClientCertificate { .. })
    }

    fn expects_bare_message(&self) -> bool {
        self.attempt
            .as_ref()
            .is_some_and(|attempt| matches!(attempt.answer_to, AnswerTo::Kafka(Envelope::Bare)))
    }
}

impl LoginHandler<'_> {
    /// Handles a login request. `request` excludes the length prefix.
    pub(crate) fn on_kafka_login(&mut self, cx: &mut Cx<'_>, conn: Conn, request: &[u8]) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        cx.counters.kafka_requests += 1;
        if session.login.expects_bare_message() {
            return self.on_login_message(cx, conn, AnswerTo::Kafka(Envelope::Bare), request);
        }
        let is_handshake = session.login.attempt.is_none()
            && request.starts_with(&SaslHandshakeRequest::KEY.to_be_bytes());
        let result = if is_handshake {
            self.on_sasl_handshake(cx, conn, request)
        } else {
            self.on_sasl_authenticate(cx, conn, request)
        };
        if let Err(error) = result {
            self.note_failure(
                cx,
                conn,
                &Failure::wrong(format_args!("not the next request of a login: {error}")),
            );
            self.sessions.close(cx, conn, true);
        }
    }

    fn on_sasl_handshake(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        request: &[u8],
    ) -> Result<(), DecodeError> {
        let (header, request) = decode_request::<SaslHandshakeRequest>(request, HEAP_BYTES_MAX)?;
        let (version, correlation) = (header.version, header.correlation);
        let Some(session) = self.sessions.answerable(conn) else { return Ok(()) };
        let offered = mechanisms::offered(cx.config, &session.transport);
        let envelope =
            if version == 0 { Envelope::Bare } else { Envelope::Request { version, correlation } };
        let result = self.begin_attempt(cx, conn, &request.mechanism, AnswerTo::Kafka(envelope));
        let response = SaslHandshakeResponse {
            error_code: if result.is_ok() {
                KafkaError::NONE
            } else {
                KafkaError::UNSUPPORTED_SASL_MECHANISM
            },
            mechanisms: offered.iter().map(|mechanism| mechanism.name().to_owned()).collect(),
        };
        self.sessions.send_bytes(
            cx,
            conn,
            &encode_response::<SaslHandshakeRequest>(&response, version, correlation).bytes,
        );
        if let Err(failure) = result {
            self.note_failure(cx, conn, &failure);
            self.sessions.close(cx, conn, true);
        }
        Ok(())
    }

    fn on_sasl_authenticate(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        request: &[u8],
    ) -> Result<(), DecodeError> {
        let (header, request) = decode_request::<SaslAuthenticateRequest>(request, HEAP_BYTES_MAX)?;
        let envelope =
            Envelope::Request { version: header.version, correlation: header.correlation };
        self.on_login_message(cx, conn, AnswerTo::Kafka(envelope), &request.auth_bytes);
        Ok(())
    }

    /// Refuses a Kafka client's first login if other users have reached a connection limit since the client connected.
    /// A native client is instead checked at the end of its hello, because its connection may replace another
    /// connection.
    pub(super) fn check_kafka_connection_limit(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
    ) -> Result<(), Failure> {
        let session = self.sessions.get(conn).ok_or(Failure::NoLogin)?;
        let (peer, is_first) = (session.peer, session.phase.is_before_login());
        if session.kafka.is_some() && is_first && is_at_connection_limit(cx, self.sessions, peer, 0)
        {
            cx.counters.connections_refused += 1;
            self.slots.report_connection_limit(cx, self.sessions, peer);
            return Err(Failure::Busy);
        }
        Ok(())
    }

    /// Logs in a Kafka client by its certificate when the client has not used SASL. Closes the connection if there is
    /// no certificate.
    pub(crate) fn log_in_without_sasl(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        match self.log_in_by_certificate(cx, conn) {
            Ok(()) => self.sessions.set_phase(conn, Phase::Open),
            Err(failure) => {
                self.note_failure(cx, conn, &failure);
                self.sessions.close(cx, conn, true);
            }
        }
    }

    pub(super) fn answer_kafka_login(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        envelope: Envelope,
        answer: Answer,
    ) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let mut response = SaslAuthenticateResponse::default();
        match answer {
            Answer::Challenge(challenge) => response.auth_bytes = challenge,
            Answer::Success { proof } => {
                session.phase = Phase::Open;
                response.auth_bytes = proof;
                response.session_lifetime_ms =
                    i64::try_from(session.login.lifetime_ms(cx.now.monotonic)).unwrap_or(0);
            }
            // Clients give up on any error code here, but they retry if the connection closes without a response.
            Answer::Failure(failure) if failure.is_temporary() || envelope == Envelope::Bare => {
                return;
            }
            Answer::Failure(failure) => {
                response.error_code = KafkaError::SASL_AUTHENTICATION_FAILED;
                response.error_message = Some(failure.refusal().message.to_owned());
            }
        }
        let bytes = match envelope {
            Envelope::Request { version, correlation } => {
                encode_response::<SaslAuthenticateRequest>(&response, version, correlation).bytes
            }
            Envelope::Bare => {
                [&(response.auth_bytes.len() as u32).to_be_bytes()[..], &response.auth_bytes]
                    .concat()
            }
        };
        self.sessions.send_bytes(cx, conn, &bytes);
        continue_reading(cx, self.sessions, conn);
    }
}
