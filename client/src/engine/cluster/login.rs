//! Sends the login frames that follow the hello: the response to a challenge, and renewed tokens.

use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::Reauthenticate;

use crate::Refusal;
use crate::engine::cluster::connections::OPEN_NANOS_MAX;
use crate::engine::cluster::context::Context;
use crate::engine::connection::link::Link;
use crate::engine::connection::request_table::Request;
use crate::engine::connection::wire::{
    ProtocolViolation, {self},
};
use crate::engine::{Effect, Effects, LinkId, Outgoing};

impl Context {
    /// Responds to a challenge on a connection's first or second link. The error is a human-readable cause.
    pub(crate) fn answer_challenge<T>(
        &mut self,
        connection: usize,
        id: LinkId,
        control: &[u8],
        effects: &mut Effects<T>,
    ) -> Result<(), String> {
        let Some(link) = self.connections[connection].link_by_id(id) else { return Ok(()) };
        let response = self.authenticator.respond(&mut link.login, control)?;
        // The broker is alive, and may need a while to verify the login.
        link.handshake_deadline = self.now.after(OPEN_NANOS_MAX.min(self.config.request_nanos_max));
        let correlation = link.begin(Request::Hello, self.now.after(self.config.request_nanos_max));
        let mut bytes = Vec::new();
        response.encode(correlation, &mut bytes);
        link.order(correlation, bytes.len());
        self.counters.bytes_sent += bytes.len() as u64;
        effects.push(Effect::Send { link: id, bytes: Outgoing::frames(bytes) });
        Ok(())
    }

    /// Reauthenticates if a link's session is due for renewal and a newer token is available.
    pub(crate) fn renew_token<T>(&mut self, connection: usize, effects: &mut Effects<T>) {
        let Some(link) = self.connections[connection].open_link() else { return };
        let Some(credentials) = self.authenticator.newer_token(&mut link.login, self.now) else {
            return;
        };

        let request = Reauthenticate { mechanism: link.login.mechanism().into(), credentials };
        let answer_by = self.now.after(self.config.request_nanos_max);
        let correlation = link.begin(Request::Reauthenticate, answer_by);
        let mut bytes = Vec::new();
        request.encode(correlation, &mut bytes);
        self.send_frames(connection, correlation, bytes, effects);
    }

    /// Handles the reply to a `Reauthenticate`. After a refusal the link stays in use until the broker closes it.
    pub(crate) fn on_token_judged(
        &mut self,
        connection: usize,
        refusal: Option<Refusal>,
        (kind, control): (FrameKind, &[u8]),
    ) -> Result<(), ProtocolViolation> {
        let Some(Link { login, .. }) = self.connections[connection].open_link() else {
            return Ok(());
        };
        let Some(refusal) = refusal else {
            let hello = wire::hello_reply(kind, control)?;
            return login.finish(&hello, self.now).map_err(|_| "wrong proof");
        };
        tracing::warn!(code = %refusal.code, message = %refusal.message, "the broker refused a newer token");
        login.on_token_refused(&refusal, self.now);
        Ok(())
    }
}
