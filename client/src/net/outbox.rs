//! The bytes waiting to be written to a socket: first as the engine submitted them, and then, under TLS, as encrypted
//! records.

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::sync::Arc;

use super::tls::Cipher;
use crate::engine::Outgoing;

/// Maximum slices per vectored write. The kernel accepts 1,024, but more than a few dozen gain nothing.
pub(super) const PIECES_MAX: usize = 64;

/// Maximum plaintext of a TLS record.
const RECORD_BYTES: usize = 16 << 10;

/// Amount of plaintext to encrypt for one write, small enough that the ciphertext is still in the CPU cache when the
/// kernel copies it.
const ENCRYPT_AHEAD_BYTES: usize = 8 * RECORD_BYTES;

/// The bytes that the engine has submitted, and that have been neither written nor encrypted yet.
#[derive(Debug, Default)]
pub(super) struct Plaintext {
    queue: VecDeque<Outgoing>,
    /// Number of bytes already consumed from the first element.
    taken: usize,
}

impl Plaintext {
    pub(super) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(super) fn push(&mut self, bytes: Outgoing) {
        self.queue.push_back(bytes);
    }

    /// Fills `slices` with at most `bytes_max` of the next bytes, and returns the filled slices.
    pub(super) fn peek<'a, 'b>(
        &'a self,
        slices: &'b mut [IoSlice<'a>],
        bytes_max: usize,
    ) -> &'b [IoSlice<'a>] {
        let (mut skip, mut room, mut count) = (self.taken, bytes_max, 0);
        for piece in self.queue.iter().flat_map(Outgoing::pieces) {
            if count == slices.len() || room == 0 {
                break;
            }
            let start = skip.min(piece.len());
            let bytes = room.min(piece.len() - start);
            skip -= start;
            if bytes > 0 {
                slices[count] = IoSlice::new(&piece[start..start + bytes]);
                room -= bytes;
                count += 1;
            }
        }
        &slices[..count]
    }

    /// Drops the next bytes.
    pub(super) fn advance(&mut self, bytes: usize) {
        self.taken += bytes;
        while let Some(first) = self.queue.front()
            && first.len() <= self.taken
        {
            self.taken -= first.len();
            self.queue.pop_front();
        }
    }
}

/// Encrypted records that have not been fully written to the socket.
///
/// The engine must know exactly which plaintext the broker can decrypt. If the engine were notified too late, it would
/// treat a reply as forged, or retry a request that was executed. If it were notified too early, it would report a
/// record of level `none` as delivered, although closing the connection could still drop that record. Plaintext
/// therefore counts as sent once the last byte of its TLS record has been written to the socket.
#[derive(Debug)]
pub(super) struct Ciphertext {
    cipher: Arc<Cipher>,
    bytes: Vec<u8>,
    /// Length of the prefix of `bytes` that has been written to the socket.
    written: usize,
    records: VecDeque<EncryptedRecord>,
}

#[derive(Debug)]
struct EncryptedRecord {
    /// The position in [`Ciphertext::bytes`] at which this TLS record ends.
    end: usize,
    plaintext_bytes: usize,
}

impl Ciphertext {
    pub(super) fn new(cipher: Cipher) -> Self {
        Self { cipher: Arc::new(cipher), bytes: Vec::new(), written: 0, records: VecDeque::new() }
    }

    pub(super) fn cipher(&self) -> &Arc<Cipher> {
        &self.cipher
    }

    pub(super) fn unwritten(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    /// Adds the client's next handshake messages, if there are any.
    pub(super) fn add_handshake(&mut self) -> io::Result<()> {
        self.cipher.encrypt(&[], &mut self.bytes).map(drop)
    }

    /// Encrypts the plaintext for the next write, unless earlier records are still waiting.
    pub(super) fn refill(&mut self, plaintext: &mut Plaintext) -> io::Result<()> {
        if self.written > 0 {
            return Ok(());
        }
        while self.bytes.len() < ENCRYPT_AHEAD_BYTES && !plaintext.is_empty() {
            let mut slices = [IoSlice::new(&[]); PIECES_MAX];
            let record = plaintext.peek(&mut slices, RECORD_BYTES);
            let plaintext_bytes = self.cipher.encrypt(record, &mut self.bytes)?;
            if plaintext_bytes == 0 {
                // TLS accepts no more data once it has exhausted its keys.
                return Err(io::ErrorKind::WriteZero.into());
            }
            plaintext.advance(plaintext_bytes);
            self.records.push_back(EncryptedRecord { end: self.bytes.len(), plaintext_bytes });
        }
        Ok(())
    }

    /// Records that more bytes were written to the socket. Returns the plaintext length of the TLS records that are now
    /// fully written.
    pub(super) fn on_written(&mut self, bytes: usize) -> usize {
        self.written += bytes;
        let mut completed = 0;
        while let Some(record) = self.records.pop_front_if(|record| record.end <= self.written) {
            completed += record.plaintext_bytes;
        }
        if self.written == self.bytes.len() {
            self.bytes.clear();
            self.written = 0;
        }
        completed
    }
}
