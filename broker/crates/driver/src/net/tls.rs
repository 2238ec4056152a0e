//! Encrypts and decrypts an established connection on its shard. The handshake has already run on the `gate` thread.
//!
//! rustls is given complete records only, and only enough of them to fill the read's target. All other ciphertext stays
//! in [`Tls::unread`], so this module always knows how many bytes a connection holds, and whether it has input that no
//! epoll event will announce.

use std::io::{self, IoSlice, Read, Write};
use std::os::fd::OwnedFd;

use corelog_keys::Keyring;
use rustls::Connection as Session;
use socket2::SockRef;

const RECORD_HEADER_BYTES: usize = 5;

/// Longest record of TLS 1.2 and 1.3: header, 16 KiB of plaintext, and the cipher's expansion.
const RECORD_BYTES_MAX: usize = RECORD_HEADER_BYTES + (16 << 10) + 2048;

/// The size of the ciphertext buffer that all of a shard's connections share. It holds four full records, including
/// their overhead.
pub const CIPHERTEXT_BYTES: usize = 65 << 10;

/// The most plaintext that may be encrypted ahead of what the socket has accepted.
const SEND_AHEAD_BYTES: usize = 64 << 10;

/// The maximum total size, in bytes, of consecutive records that carry no plaintext. A key update is 27 bytes. The
/// limit keeps a peer from parking an unfinished handshake message in rustls.
const EMPTY_BYTES_MAX: usize = 4 << 10;

/// Each time a connection has sent or received this many bytes of plaintext, the peer may send one more empty record,
/// meaning a record without plaintext. This limits key updates, because deriving the new keys costs the shard about as
/// much as decrypting that many bytes.
const EMPTY_RECORD_PRICE: usize = 64 << 10;

/// A new connection's credit. This is also the most credit that a connection can save up, and is enough for 16 records
/// without plaintext.
const CREDIT_BYTES_MAX: usize = 16 * EMPTY_RECORD_PRICE;

/// The most records processed per read. Tiny records would never fill the target, and would keep other connections
/// waiting.
const RECORDS_PER_READ_MAX: usize = 128;

/// The TLS state of one connection.
#[derive(Debug)]
pub struct Tls {
    session: Session,
    /// Ciphertext that rustls has not seen yet. The buffer starts at a record boundary, and holds no allocation when it
    /// is empty.
    unread: Vec<u8>,
    /// Calls to [`Self::count_stall`] since the last complete record or other progress.
    stalls: u32,
    /// Decrypted bytes buffered in rustls, which are the remainder of one record.
    plaintext_bytes: usize,
    /// The total size of the records that have arrived since the last record with plaintext.
    empty_bytes: usize,
    /// The connection's credit: the plaintext bytes that it has transferred and not yet spent on records without
    /// plaintext. See [`EMPTY_RECORD_PRICE`].
    credit_bytes: usize,
    /// The peer has sent `close_notify`.
    has_peer_closed: bool,
    /// The amount of plaintext whose ciphertext the kernel has not fully accepted yet.
    unsent_bytes: usize,
}

impl Tls {
    /// `session` must have completed its handshake and must have received only whole records. `unread` holds the bytes
    /// that followed them.
    ///
    /// # Errors
    /// If the session has failed.
    pub fn new(mut session: Session, mut unread: Vec<u8>) -> Result<Box<Self>, rustls::Error> {
        let state = session.process_new_packets()?;
        session.set_buffer_limit(Some(SEND_AHEAD_BYTES));
        unread.shrink_to_fit();
        Ok(Box::new(Self {
            session,
            unread,
            stalls: 0,
            plaintext_bytes: state.plaintext_bytes_to_read(),
            empty_bytes: 0,
            credit_bytes: CREDIT_BYTES_MAX,
            has_peer_closed: state.peer_has_closed(),
            unsent_bytes: 0,
        }))
    }

    pub fn session(&self) -> &Session {
        &self.session
    }

    /// Whether [`Self::decrypt`] can return a result without reading more bytes from the socket.
    pub fn has_input(&self) -> bool {
        self.plaintext_bytes > 0
            || self.has_peer_closed
            || !matches!(first_record(&self.unread), Ok(None))
    }

    /// Whether the peer has closed the connection, and all its plaintext was read.
    pub fn has_ended(&self) -> bool {
        self.has_peer_closed && self.plaintext_bytes == 0
    }

    /// The size of the partially received record, or 0 if there is none.
    pub fn incomplete_bytes(&self) -> usize {
        if self.has_input() { 0 } else { self.unread.len() }
    }

    /// Returns how many consecutive calls have found the same incomplete record and no progress, or 0 if there is no
    /// such record.
    pub fn count_stall(&mut self, has_progressed: bool) -> u32 {
        if has_progressed || self.incomplete_bytes() == 0 {
            self.stalls = 0;
            return 0;
        }
        self.stalls += 1;
        self.stalls
    }

    /// How many more bytes this connection's buffers hold than those of an idle connection.
    pub fn held_bytes(&self) -> usize {
        // rustls frees a record's plaintext when its last byte is read.
        let plaintext = if self.plaintext_bytes > 0 { RECORD_BYTES_MAX } else { 0 };
        self.unread.capacity() + plaintext + self.unsent_bytes
    }

    /// Decrypts buffered input into `target`. Returns the number of bytes, which may be 0.
    pub fn decrypt(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let mut unread = std::mem::take(&mut self.unread);
        let (consumed, count) = self.decrypt_records(&unread, target)?;
        if consumed < unread.len() {
            unread.drain(..consumed);
            self.unread = unread;
        }
        Ok(count)
    }

    /// Lets `receive` fill a part of `scratch` from the socket, and decrypts into `target`. Returns the number of
    /// bytes, which is 0 while a record is incomplete. Must be called only when [`Self::has_input`] is false.
    pub fn receive(
        &mut self,
        scratch: &mut [u8; CIPHERTEXT_BYTES],
        target: &mut [u8],
        receive: impl FnOnce(&mut [u8]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        // Read only about as much ciphertext as is needed to fill the target, because any excess would have to be
        // copied to `unread`.
        let wanted = (target.len() + target.len() / 256).clamp(RECORD_BYTES_MAX, CIPHERTEXT_BYTES);
        let kept = self.unread.len();
        assert!(kept < RECORD_BYTES_MAX, "only an incomplete record is kept");
        let end = kept + receive(&mut scratch[kept..wanted])?;
        scratch[..kept].copy_from_slice(&self.unread);
        let (consumed, count) = self.decrypt_records(&scratch[..end], target)?;
        self.unread = scratch[consumed..end].to_vec();
        Ok(count)
    }

    /// Returns how much of `ciphertext` was consumed, and how much of `target` was filled.
    fn decrypt_records(
        &mut self,
        ciphertext: &[u8],
        target: &mut [u8],
    ) -> io::Result<(usize, usize)> {
        let mut filled = self.take_plaintext(target)?;
        let mut consumed = 0;
        for _ in 0..RECORDS_PER_READ_MAX {
            if filled == target.len() || self.has_peer_closed {
                break;
            }
            let Some(record) = first_record(&ciphertext[consumed..])? else { break };
            consumed += record.len();
            self.stalls = 0;
            let state = process_record(&mut self.session, record)?;
            self.plaintext_bytes = state.plaintext_bytes_to_read();
            self.has_peer_closed = state.peer_has_closed();
            if self.plaintext_bytes > 0 {
                self.empty_bytes = 0;
                self.add_credit(self.plaintext_bytes);
            } else if !self.has_peer_closed {
                self.charge_empty_record(record.len())?;
            }
            filled += self.take_plaintext(&mut target[filled..])?;
        }
        shrink_buffer(&mut self.session);
        Ok((consumed, filled))
    }

    fn add_credit(&mut self, plaintext_bytes: usize) {
        self.credit_bytes = (self.credit_bytes + plaintext_bytes).min(CREDIT_BYTES_MAX);
    }

    /// Fails if the peer has sent more records without plaintext than an honest peer needs.
    fn charge_empty_record(&mut self, record_bytes: usize) -> io::Result<()> {
        self.empty_bytes += record_bytes;
        if self.empty_bytes > EMPTY_BYTES_MAX || self.credit_bytes < EMPTY_RECORD_PRICE {
            return Err(io::Error::other("too many TLS records without data"));
        }
        self.credit_bytes -= EMPTY_RECORD_PRICE;
        Ok(())
    }

    fn take_plaintext(&mut self, target: &mut [u8]) -> io::Result<usize> {
        let count = self.plaintext_bytes.min(target.len());
        self.session.reader().read_exact(&mut target[..count])?;
        self.plaintext_bytes -= count;
        Ok(count)
    }

    /// Whether some ciphertext from the last [`Self::encrypt`] is still waiting for the kernel to accept it.
    pub fn has_unsent(&self) -> bool {
        self.unsent_bytes > 0
    }

    /// Encrypts the start of `plaintext` into full records. Returns the number of bytes consumed.
    pub fn encrypt(&mut self, plaintext: &[IoSlice<'_>]) -> io::Result<usize> {
        let taken = self.session.writer().write_vectored(plaintext)?;
        if taken == 0 && plaintext.iter().any(|slice| !slice.is_empty()) {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.unsent_bytes += taken;
        self.add_credit(taken);
        Ok(taken)
    }

    /// Passes all ciphertext to the kernel, or fails with `WouldBlock`.
    pub fn send(&mut self, writer: &mut SocketWriter<'_>) -> io::Result<()> {
        send_records(&mut self.session, writer)?;
        self.unsent_bytes = 0;
        Ok(())
    }

    /// Drops the ciphertext that a broken socket will never accept.
    pub fn discard_unsent(&mut self) {
        while self.session.write_tls(&mut io::sink()).is_ok_and(|count| count > 0) {}
        self.unsent_bytes = 0;
    }

    /// Tells the peer that the connection is closing on purpose, or why the connection has failed. Nothing is sent if
    /// the socket's send buffer is full.
    pub fn close(&mut self, socket: &OwnedFd) {
        if !self.has_unsent() {
            self.session.send_close_notify();
            _ = self.send(&mut SocketWriter::new(socket));
        }
    }
}

/// Whether the keyring would still accept the peer's certificate. True if a client presented none.
pub fn is_still_trusted(session: &Session, keyring: &Keyring) -> bool {
    match session {
        Session::Server(accepted) => keyring.still_trusts(accepted),
        Session::Client(dialed) => keyring.still_trusts_link(dialed),
    }
}

/// Returns the record at the start of `bytes`, or `None` if it is incomplete.
pub fn first_record(bytes: &[u8]) -> io::Result<Option<&[u8]>> {
    let Some(&[_, _, _, high, low]) = bytes.first_chunk::<RECORD_HEADER_BYTES>() else {
        return Ok(None);
    };
    let len = RECORD_HEADER_BYTES + usize::from(u16::from_be_bytes([high, low]));
    if len > RECORD_BYTES_MAX {
        return Err(io::Error::other("a TLS record is too long"));
    }
    Ok(bytes.get(..len))
}

/// Passes one record to rustls. All plaintext from earlier records must already have been read.
pub fn process_record(session: &mut Session, mut record: &[u8]) -> io::Result<rustls::IoState> {
    // rustls takes at most 4 KiB at a time.
    while !record.is_empty() {
        if session.read_tls(&mut record)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    session.process_new_packets().map_err(io::Error::other)
}

/// Passes all records of `session` to the kernel, or fails with `WouldBlock`.
pub fn send_records(session: &mut Session, writer: &mut SocketWriter<'_>) -> io::Result<()> {
    while session.wants_write() {
        session.write_tls(writer)?;
    }
    Ok(())
}

/// Shrinks the rustls receive buffer back to 4 KiB. The buffer grows for a long record, and shrinks only when the next
/// read begins.
fn shrink_buffer(session: &mut Session) {
    struct NoInput;

    impl Read for NoInput {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::ErrorKind::WouldBlock.into())
        }
    }

    _ = session.read_tls(&mut NoInput);
}

/// Writes to a socket without blocking, and without raising SIGPIPE.
pub struct SocketWriter<'a> {
    socket: SockRef<'a>,
    calls: u64,
    has_written: bool,
}

impl<'a> SocketWriter<'a> {
    pub fn new(socket: &'a OwnedFd) -> Self {
        Self { socket: SockRef::from(socket), calls: 0, has_written: false }
    }

    /// The number of system calls made so far.
    pub fn calls(&self) -> u64 {
        self.calls
    }

    /// Whether the kernel has accepted any bytes.
    pub fn has_written(&self) -> bool {
        self.has_written
    }
}

impl Write for SocketWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
        loop {
            self.calls += 1;
            let result = match slices {
                // Most sends are a single slice, for which the kernel need not copy a list of buffers.
                [only] => self.socket.send_with_flags(only, flags),
                several => self.socket.send_vectored_with_flags(several, flags),
            };
            if !result.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::Interrupted) {
                self.has_written |= result.is_ok();
                return result;
            }
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
