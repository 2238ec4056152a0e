//! One TCP connection to a broker shard: handshake, stream positions, requests in flight, and frame reassembly. Knows
//! correlation ids, but not the content of requests.

use std::collections::VecDeque;
use std::net::SocketAddr;

use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameError, FrameHeader};
use corelog_protocol::ids::ClusterId;

use super::liveness::Liveness;
use super::login::LinkLogin;
use super::request_table::{ControlRequest, Request, RequestTable};
use crate::engine::connection::request_table::FetchRequest;
use crate::engine::connection::watches::Watches;
use crate::engine::step::time::Monotonic;
use crate::engine::{LinkId, Session};

/// Progress on a link extends a request's deadline by at most this many timeouts. Otherwise, the traffic on a busy link
/// would keep an unanswered request from ever timing out.
const EXTENSIONS_MAX: u64 = 20;

/// Correlation id flag that marks a batch with durability level `none`. The broker does not acknowledge such a batch,
/// but may still reply with an error.
pub(crate) const UNANSWERED: u64 = 1 << 63;

/// Maximum frame size in bytes before the broker's hello.
pub(crate) const HELLO_REPLY_BYTES_MAX: u32 = 4 << 10;

/// Maximum frame size in bytes that the client assumes for a broker until the broker's hello announces the actual
/// limit.
pub(crate) const PEER_FRAME_BYTES: usize = 1 << 20;

/// The buffer for an incomplete frame grows to at most this multiple of the bytes received so far. The factor is large
/// because a buffer that merely doubled would be reallocated often enough to copy a large reply one extra time.
const INPUT_GROWTH_MAX: usize = 16;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LinkState {
    Connecting,
    AwaitingHello,
    Open,
}

#[derive(Debug)]
pub(crate) struct Link {
    pub id: LinkId,
    pub address: SocketAddr,
    pub liveness: Liveness,
    pub state: LinkState,
    pub login: LinkLogin,
    /// The result of the login, as reported in the broker's hello.
    pub session: Session,
    /// Deadline for the TCP connection and the hello.
    pub handshake_deadline: Monotonic,
    /// Time at which a frame, or part of a frame, last arrived from the broker. Initially the time at which the
    /// connection started.
    last_contact: Monotonic,
    /// Time of the last sign that the link is slow rather than stuck. Such a sign restarts the timeouts of all
    /// requests, because on a slow link the requests are queued behind the bytes in transit.
    progress_at: Monotonic,
    /// Cluster id from the broker's hello.
    pub cluster: Option<ClusterId>,
    /// Two positions in the outgoing byte stream: how far it has been submitted for sending, and how far it has been
    /// written to the socket.
    pub ordered: u64,
    pub sent: u64,
    /// Bytes of unacknowledged produce requests.
    pub produce_bytes: usize,
    /// Number of fetches in flight.
    pub fetches: usize,
    pub watches: Watches,
    /// Maximum frame size in bytes for this broker.
    pub peer_frame_bytes: usize,
    /// Batches of level `none` that have not been fully written to the socket.
    pub unanswered: VecDeque<UnansweredBatch>,
    input: Vec<u8>,
    pub requests: RequestTable,
}

/// A batch of level `none`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnansweredBatch {
    /// Position in the outgoing stream at which the batch ends.
    pub end: u64,
    /// Index of the partition.
    pub partition: usize,
    pub batch: u64,
    pub bytes: usize,
}

/// A complete frame, either inside the driver's buffer or in its own buffer.
pub(crate) enum Frame<'a> {
    Borrowed(FrameHeader, &'a [u8]),
    Owned(FrameHeader, Vec<u8>),
}

impl Frame<'_> {
    pub(crate) fn header(&self) -> &FrameHeader {
        match self {
            Self::Borrowed(header, _) | Self::Owned(header, _) => header,
        }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            Self::Borrowed(_, bytes) => bytes,
            Self::Owned(_, bytes) => bytes,
        }
    }
}

impl Link {
    pub(crate) fn new(
        id: LinkId,
        address: SocketAddr,
        now: Monotonic,
        handshake_deadline: Monotonic,
    ) -> Self {
        Self {
            id,
            address,
            liveness: Liveness::default(),
            state: LinkState::Connecting,
            login: LinkLogin::None,
            session: Session::default(),
            handshake_deadline,
            last_contact: now,
            progress_at: Monotonic(0),
            cluster: None,
            ordered: 0,
            sent: 0,
            produce_bytes: 0,
            fetches: 0,
            watches: Watches::default(),
            peer_frame_bytes: PEER_FRAME_BYTES,
            unanswered: VecDeque::new(),
            input: Vec::new(),
            requests: RequestTable::default(),
        }
    }

    /// Registers a request that is about to be sent, and returns its correlation id. [`Self::order`] later records
    /// where the request ends in the outgoing stream.
    pub(crate) fn begin(&mut self, request: Request, answer_by: Monotonic) -> u64 {
        self.requests.begin(request, answer_by)
    }

    /// Records that `bytes` of this request were submitted for sending. Returns their end position in the stream.
    pub(crate) fn order(&mut self, correlation: u64, bytes: usize) -> u64 {
        let end = self.order_unanswered(bytes);
        self.requests.set_end(correlation, end);
        end
    }

    /// Records that `bytes` were submitted for sending, and that no reply is expected. Returns their end position in
    /// the stream.
    pub(crate) fn order_unanswered(&mut self, bytes: usize) -> u64 {
        self.ordered += bytes as u64;
        self.ordered
    }

    /// Records that this many more bytes were written to the socket.
    pub(crate) fn on_sent(&mut self, now: Monotonic, bytes: u64) {
        self.sent = self.sent.saturating_add(bytes).min(self.ordered);
        // Count the write as progress only if the socket is full. A socket with free buffer space accepts bytes even if
        // the broker hangs, whereas a full one accepts more only as the broker reads.
        if self.sent < self.ordered {
            self.on_progress(now);
        }
    }

    pub(crate) fn on_progress(&mut self, now: Monotonic) {
        self.progress_at = now;
    }

    /// Records a frame from the broker.
    pub(crate) fn on_contact(&mut self, now: Monotonic) {
        self.last_contact = now;
        self.liveness.suspected_at = None;
    }

    /// Whether only part of a frame has arrived so far.
    pub(crate) fn is_within_frame(&self) -> bool {
        !self.input.is_empty()
    }

    /// Deadline of the oldest outstanding request, or of the handshake. `request_nanos_max` is the request timeout.
    pub(crate) fn next_deadline(&self, request_nanos_max: u64) -> Option<Monotonic> {
        match self.state {
            LinkState::Open => {
                let deadline = self.requests.first_deadline()?;
                let latest = deadline.after(request_nanos_max.saturating_mul(EXTENSIONS_MAX));
                Some(self.progress_at.after(request_nanos_max).clamp(deadline, latest))
            }
            _ => Some(self.handshake_deadline),
        }
    }

    /// Whether a reply or the handshake is overdue.
    pub(crate) fn is_overdue(&mut self, now: Monotonic, request_nanos_max: u64) -> bool {
        if self.state == LinkState::Open {
            self.requests.forget_answered();
        }
        // The hello is a request too, but its reply deadline may be later than that of the handshake.
        self.next_deadline(request_nanos_max).is_some_and(|deadline| deadline <= now)
    }

    pub(crate) fn is_suspect(&self) -> bool {
        self.liveness.suspected_at.is_some()
    }

    /// Time at which the broker will next be suspected of having failed, if the link stays silent.
    ///
    /// The broker is suspected once it has been silent for `suspect_nanos`, and the oldest outstanding request has also
    /// waited that long. The broker may hold a fetch on purpose, so a fetch's wait counts only from the time at which
    /// the fetch should have completed. `request_nanos_max` is the request timeout, which is subtracted from the reply
    /// deadline to find the start of the wait.
    pub(crate) fn next_suspicion(
        &self,
        suspect_nanos: u64,
        request_nanos_max: u64,
    ) -> Option<Monotonic> {
        let last = self.liveness.suspected_at.unwrap_or(self.last_contact);
        if self.state != LinkState::Open {
            return Some(last.after(suspect_nanos));
        }
        let oldest = self.requests.first_deadline()?;
        let due = Monotonic(oldest.0.saturating_sub(request_nanos_max));
        Some(due.max(last).after(suspect_nanos))
    }

    /// Marks the link as suspected if the time for that has come. Returns whether the link was marked.
    pub(crate) fn suspect_if_due(
        &mut self,
        now: Monotonic,
        suspect_nanos: u64,
        request_nanos_max: u64,
    ) -> bool {
        self.requests.forget_answered();
        let next = self.next_suspicion(suspect_nanos, request_nanos_max);
        let is_due = next.is_some_and(|at| at <= now);
        if is_due {
            self.liveness.suspected_at = Some(now);
        }
        is_due
    }

    /// Removes and returns the in-flight control requests that match `wanted`, so that they can be sent to another
    /// broker.
    pub(crate) fn take_control_requests(
        &mut self,
        wanted: impl Fn(&ControlRequest) -> bool,
    ) -> Vec<ControlRequest> {
        self.requests.take_control_requests(wanted)
    }

    /// Removes and returns the fetches in flight that match `unwanted`.
    pub(crate) fn take_fetches(
        &mut self,
        unwanted: impl Fn(&FetchRequest) -> bool,
    ) -> Vec<FetchRequest> {
        let taken = self.requests.take_fetches(unwanted);
        self.fetches -= taken.len();
        taken
    }

    /// Takes the next complete frame from the buffered input and `bytes`. Returns None if all bytes have been buffered
    /// and more are needed. Memory use grows with the bytes received, never with the length that a header announces.
    pub(crate) fn next_frame<'a>(
        &mut self,
        bytes: &mut &'a [u8],
        bytes_max: u32,
    ) -> Result<Option<Frame<'a>>, FrameError> {
        if self.input.is_empty() {
            match FrameHeader::decode(bytes, bytes_max) {
                Ok(header) if bytes.len() >= header.frame_bytes() => {
                    let (frame, rest) = bytes.split_at(header.frame_bytes());
                    *bytes = rest;
                    return Ok(Some(Frame::Borrowed(header, frame)));
                }
                Ok(_) | Err(FrameError::Incomplete { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        if self.input.len() < FRAME_HEADER_BYTES {
            self.fill(bytes, FRAME_HEADER_BYTES);
        }
        let header = match FrameHeader::decode(&self.input, bytes_max) {
            Ok(header) => header,
            Err(FrameError::Incomplete { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        self.fill(bytes, header.frame_bytes());
        if self.input.len() < header.frame_bytes() {
            return Ok(None);
        }
        Ok(Some(Frame::Owned(header, std::mem::take(&mut self.input))))
    }

    /// Moves bytes into the input buffer until it holds `until` bytes.
    fn fill(&mut self, bytes: &mut &[u8], until: usize) {
        let missing = until.saturating_sub(self.input.len()).min(bytes.len());
        let (piece, rest) = bytes.split_at(missing);
        let needed = self.input.len() + piece.len();
        if needed > self.input.capacity() {
            self.input.reserve_exact(until.min(needed * INPUT_GROWTH_MAX) - self.input.len());
        }
        self.input.extend_from_slice(piece);
        *bytes = rest;
    }
}
