//! Logins in the native protocol. `protocol/WIRE.md` describes the frames.

use corelog_api::Ticket;
use corelog_base::io::connection::{Conn, KeyHolder, Transport};
use corelog_protocol::message::{AuthChallenge, AuthResponse, Hello, Reauthenticate};
use corelog_step::Cx;

use super::mechanisms::Failure;
use super::{Answer, AnswerTo, LoginHandler};
use crate::native::encode::send_refusal;
use crate::session::Phase;

impl LoginHandler<'_> {
    /// Starts the first login of a connection. A successful login completes the hello.
    pub(crate) fn log_in_with_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        hello: &Hello,
    ) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        session.phase = Phase::Authenticating;
        if session.transport == Transport::ClusterKey(KeyHolder::AdminPort) {
            session.login.on_behalf_of = hello.on_behalf_of;
        }
        self.begin_native_login(
            cx,
            conn,
            AnswerTo::Native(ticket),
            &hello.mechanism,
            &hello.credentials,
        );
    }

    /// Starts reauthentication on an open connection. The connection's other requests continue in the meantime.
    pub(crate) fn on_reauthenticate(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        request: &Reauthenticate,
    ) {
        let Some(session) = self.sessions.answerable(conn) else { return };
        let answer_to = AnswerTo::Native(ticket);
        if session.login.attempt.is_some() {
            return self.fail_login(
                cx,
                conn,
                answer_to,
                Failure::wrong("a second login at the same time"),
            );
        }
        self.begin_native_login(cx, conn, answer_to, &request.mechanism, &request.credentials);
    }

    pub(crate) fn on_auth_response(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        response: &AuthResponse,
    ) {
        self.on_login_message(cx, conn, AnswerTo::Native(ticket), &response.data);
    }

    /// Refuses a non-login frame that arrives after the hello but before the login has finished.
    pub(crate) fn refuse_before_login(&mut self, cx: &mut Cx<'_>, conn: Conn, ticket: Ticket) {
        self.fail_login(cx, conn, AnswerTo::Native(ticket), Failure::NoLogin);
    }

    fn begin_native_login(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        answer_to: AnswerTo,
        mechanism: &str,
        message: &[u8],
    ) {
        let result = if mechanism.is_empty() {
            self.log_in_by_certificate(cx, conn).map(|()| {
                self.answer_login(cx, conn, answer_to, Answer::Success { proof: Vec::new() })
            })
        } else {
            self.begin_attempt(cx, conn, mechanism, answer_to)
                .map(|()| self.on_login_message(cx, conn, answer_to, message))
        };
        if let Err(failure) = result {
            self.fail_login(cx, conn, answer_to, failure);
        }
    }

    pub(super) fn answer_native_login(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        answer: Answer,
    ) {
        match answer {
            Answer::Challenge(data) => {
                self.sessions.send_message(cx, conn, ticket.number, &AuthChallenge { data })
            }
            Answer::Success { proof } => self.greeter().complete_hello(cx, conn, ticket, proof),
            Answer::Failure(failure) => {
                send_refusal(cx, self.sessions, conn, ticket, failure.refusal())
            }
        }
    }
}
