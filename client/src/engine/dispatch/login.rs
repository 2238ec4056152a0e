//! Handles a login that has failed permanently, and fails all work that is waiting for its connection. New work
//! triggers a new attempt.

use corelog_protocol::scram::SaltedPassword;

use crate::Error;
use crate::engine::connection::link::{Link, LinkState};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::{Credentials, Effects, Engine, LinkId};

impl<T> Engine<T> {
    /// Supplies the PBKDF2 result for the engine's password, which saves a few milliseconds on the first login. The
    /// result is ignored if a broker specifies a different salt or iteration count.
    pub fn set_salted_password(&mut self, salted_password: SaltedPassword) {
        self.context.authenticator.set_salted_password(salted_password);
    }

    /// Replaces the credentials for future logins, for example after a rotation. The new credentials must belong to the
    /// same user.
    pub fn set_credentials(&mut self, credentials: Credentials) {
        self.context.authenticator.set_credentials(credentials);
    }

    /// Aborts a login that the client itself cannot or must not continue.
    pub(crate) fn abandon_login(
        &mut self,
        connection: usize,
        id: LinkId,
        cause: &str,
        effects: &mut Effects<T>,
    ) {
        let Some(link) = self.context.connections[connection].link.as_ref() else { return };
        if link.id != id {
            return self.context.fail_second(connection, cause, effects);
        }
        let address = link.address;
        tracing::debug!(%address, cause, "abandoning the login");
        self.context.note_link_failure(connection, cause);
        self.fail_connection(connection, Error::Login { address, cause: cause.into() }, effects);
    }

    /// Handles a link that was closed because of a TLS failure.
    ///
    /// Once a broker has accepted the client, the profile is known to be correct. A bad certificate is then treated as
    /// an outage of that broker, which the client rides out like any other. Until a broker has accepted it, the client
    /// gives up when no address is left to try.
    pub(crate) fn on_tls_failed(&mut self, id: LinkId, cause: &str, effects: &mut Effects<T>) {
        let cx = &mut self.context;
        if let Some(connection) = cx.connections.find_link(id)
            && let Some(Link { address, state, .. }) = cx.connections[connection].link
        {
            tracing::debug!(%address, cause, "TLS has failed");
            cx.note_link_failure(connection, cause);
            if state != LinkState::Open && cx.addresses.have_all_always_failed() {
                let error = Error::Tls { address, cause: cause.into() };
                return self.fail_connection(connection, error, effects);
            }
        }
        self.on_closed(id, cause, effects);
    }

    /// Closes a link during its handshake, and fails everything that is waiting for the link, because another attempt
    /// would fail the same way.
    pub(crate) fn fail_connection(
        &mut self,
        connection: usize,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        // Take the waiting requests first, because closing the link would move them to the next broker.
        let requests = std::mem::take(&mut self.context.connections[connection].control_requests);
        self.close_link(connection, effects);
        for request in requests {
            match request {
                ControlRequest::Describe(topic) if self.context.topics[topic].is_scout() => {
                    self.fail_known_topics(&error, effects)
                }
                ControlRequest::Describe(topic) => self.fail_topic(topic, &error, effects),
                ControlRequest::Admin(id) => self.context.answer(id, Err(error.clone()), effects),
                ControlRequest::ResolveOffset(id, generation) => {
                    if self.consumers.queried_position(id, generation).is_some() {
                        self.consumers.fail(&mut self.context, id, error.clone(), effects);
                    }
                }
            }
        }
        let Self { context: cx, producer, consumers, .. } = self;
        for partition in std::mem::take(&mut cx.connections[connection].ready) {
            producer.queues[partition].is_ready = false;
            producer.fail_waiting(cx, partition, &error, effects);
        }
        for id in std::mem::take(&mut cx.connections[connection].fetchable) {
            consumers.fail(cx, id, error.clone(), effects);
        }
        cx.connections[connection].rejection = Some(error);
    }
}
