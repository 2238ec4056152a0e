//! [`Links`]: carries out an engine's effects on its sockets, and reports socket events to the engine.

use super::input::Input;
use super::socket::{Failure, SHORT_IO_REARMS, Sockets};
use crate::engine::{Effect, Effects, Engine, Event, LinkId, Now};

/// An engine and its sockets, during one step. [`Self::carry_out`] must end the step.
pub(crate) struct Links<'a, T> {
    pub engine: &'a mut Engine<T>,
    pub effects: &'a mut Effects<T>,
    pub sockets: &'a mut Sockets,
    pub now: Now,
}

impl<T> Links<'_, T> {
    pub(crate) fn on_writable(&mut self, link: LinkId) {
        let Some(socket) = self.sockets.get(link) else { return };
        let is_established = socket.on_writable();
        self.engine.expire_records(self.now, self.effects);
        self.on_connect_progress(link, is_established);
    }

    /// Passes the result of a read to the engine. Returns whether the socket has to be read again. `is_closed` is true
    /// if the connection has been reported as closed.
    pub(crate) fn on_input(&mut self, link: LinkId, input: Input<'_>, is_closed: bool) -> bool {
        if self.sockets.get(link).is_none() {
            return false;
        }
        match input {
            Input::Bytes { plaintext, is_buffer_full } => {
                self.on_received(link, plaintext);
                // A short read has emptied the socket. On Unix, later data causes another event.
                return is_buffer_full || is_closed || !SHORT_IO_REARMS;
            }
            Input::TlsFailure { plaintext, cause } => {
                if !plaintext.is_empty() {
                    self.on_received(link, plaintext);
                }
                self.sockets.fail_tls(link, cause);
            }
            Input::Nothing => {}
            Input::End(error) => {
                tracing::debug!(?error, "the connection has ended");
                self.sockets.fail(link);
            }
        }
        false
    }

    /// Passes the plaintext of a read to the engine. The plaintext is empty after a partial TLS record, but the read
    /// still shows that the link is alive.
    fn on_received(&mut self, link: LinkId, bytes: &[u8]) {
        let Some(socket) = self.sockets.get(link) else { return };
        if socket.is_established() {
            return self.report(Event::Received { link, bytes });
        }
        // There is no plaintext yet, since a broker sends nothing before the client's hello.
        let is_established = socket.continue_handshake();
        self.on_connect_progress(link, is_established);
    }

    fn on_connect_progress(&mut self, link: LinkId, is_established: std::io::Result<bool>) {
        match is_established {
            Ok(false) => {}
            Ok(true) => self.report(Event::Connected { link }),
            Err(error) => self.sockets.fail_connect(link, &error),
        }
    }

    pub(crate) fn report(&mut self, event: Event<'_>) {
        self.engine.on_event(self.now, event, self.effects);
    }

    /// Carries out the effects, including any further effects that they cause. Effects that do not involve a socket are
    /// passed to `other`.
    pub(crate) fn carry_out(&mut self, mut other: impl FnMut(Effect<T>)) {
        loop {
            // Process all effects before writing anything. Once the engine has closed a link, it assumes that the
            // link's unwritten bytes will never be sent.
            for effect in self.effects.drain(..) {
                match effect {
                    Effect::Connect { link, address, .. } => {
                        if let Some(credentials) = self.sockets.security.reload() {
                            self.engine.set_credentials(credentials);
                        }
                        self.sockets.connect(link, address);
                    }
                    Effect::Send { link, bytes } => {
                        if let Some(socket) = self.sockets.get(link) {
                            socket.push(bytes);
                        }
                    }
                    Effect::Close { link } => self.sockets.close(link),
                    effect => other(effect),
                }
            }
            self.write();

            for (link, failure) in self.sockets.take_failed() {
                self.report(match &failure {
                    Failure::Closed => Event::Closed { link },
                    Failure::NeverEstablished(cause) => Event::ConnectFailed { link, cause },
                    Failure::Tls(cause) => Event::TlsFailed { link, cause },
                });
            }
            if self.effects.is_empty() {
                return;
            }
        }
    }

    fn write(&mut self) {
        let mut failed = Vec::new();
        for socket in self.sockets.iter_mut() {
            while socket.may_write() {
                let link = socket.link;
                match socket.write() {
                    Ok(0) => {}
                    Ok(bytes) => {
                        let event = Event::Sent { link, bytes: bytes as u64 };
                        self.engine.on_event(self.now, event, self.effects);
                    }
                    Err(error) => {
                        tracing::debug!(%error, "write failed");
                        failed.push(link);
                        break;
                    }
                }
            }
        }
        failed.into_iter().for_each(|link| self.sockets.fail(link));
    }
}
