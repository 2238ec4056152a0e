//! Ends a login that has failed for good, and with it all work that waits for its connection. New work tries again.

use corelog_protocol::scram::SaltedPassword;

use crate::Error;
use crate::engine::connection::link::{Link, LinkState};
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::{Credentials, Effects, Engine, LinkId};

impl<T> Engine<T> {
    /// Supplies the result of PBKDF2 for the engine's password, which saves its first login some milliseconds. It is
    /// ignored if a broker names another salt or other iterations.
    pub fn set_salted_password(&mut self, salted_password: SaltedPassword) {
        self.context.authenticator.set_salted_password(salted_password);
    }

    /// Replaces the credentials for further logins, as after a rotation. They must be those of the same user.
    pub fn set_credentials(&mut self, credentials: Credentials) {
        self.context.authenticator.set_credentials(credentials);
    }

    /// Ends a login that the client itself cannot or must not continue.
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

    /// Handles a link that TLS has ended.
    ///
    /// Once a broker has accepted the client, the profile is known to be right. A wrong certificate is then an outage of
    /// that broker, which the client rides out like any other. Before that, it gives up when no address is left to try.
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

    /// Closes a link in its handshake, and fails everything that waits for it, since another attempt would end the same way.
    pub(crate) fn fail_connection(
        &mut self,
        connection: usize,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        // Taken first, since the close would pass them on to the next broker.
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
                    if self.consumers.needs_offset(id, generation) {
                        self.consumers.fail(id, error.clone(), effects);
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
            consumers.fail_queued(id, &error, effects);
        }
        cx.connections[connection].rejection = Some(error);
    }
}
