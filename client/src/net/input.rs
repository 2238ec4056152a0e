//! Reads from a socket and decrypts the data. Neither step needs access to the engine.

use std::io::{self, ErrorKind, Read};

use super::socket::ReadHalf;

/// Maximum bytes per read: a quarter of a typical L2 cache.
const READ_BYTES: usize = 256 << 10;

pub(crate) struct Buffers {
    read: Box<[u8]>,
    /// The plaintext decrypted from `read`, if the connection uses TLS. The buffer grows on first use.
    decrypted: Vec<u8>,
}

/// The result of one read.
pub(crate) enum Input<'a> {
    /// If `is_buffer_full` is true, the socket may have more data.
    Bytes {
        plaintext: &'a [u8],
        is_buffer_full: bool,
    },
    /// An invalid TLS record or an alert, together with the plaintext of the valid records that preceded it.
    TlsFailure {
        plaintext: &'a [u8],
        cause: String,
    },
    Nothing,
    /// The broker has closed the connection, or the read has failed.
    End(Option<io::Error>),
}

impl Buffers {
    pub(crate) fn new() -> Self {
        Self { read: vec![0; READ_BYTES].into(), decrypted: Vec::new() }
    }

    /// Reads once, and decrypts.
    pub(crate) fn read(&mut self, socket: &ReadHalf) -> Input<'_> {
        let count = loop {
            match (&*socket.stream).read(&mut self.read) {
                Ok(0) => return Input::End(None),
                Ok(count) => break count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Input::Nothing,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Input::End(Some(error)),
            }
        };
        let bytes = self.read.get(..count).unwrap_or_default();
        let is_buffer_full = count == self.read.len();
        let Some(cipher) = &socket.cipher else {
            return Input::Bytes { plaintext: bytes, is_buffer_full };
        };
        self.decrypted.clear();
        match cipher.decrypt(bytes, &mut self.decrypted) {
            Ok(()) => Input::Bytes { plaintext: &self.decrypted, is_buffer_full },
            Err(cause) => Input::TlsFailure { plaintext: &self.decrypted, cause },
        }
    }
}
