//! From received bytes to frames, for client and broker connections.
//!
//! Complete frames are handled in place, in the shared receive buffer. An incomplete frame is moved to the session's
//! own buffer. While a session waits, its socket is not read, so the remote side sees TCP backpressure.
//!
//! A frame is always handled whole. `turns` decides how many frames a session handles before it yields to others.
//!
//! The caller drives the loop, because it needs the whole shard to handle each frame:
//!
//! ```text
//! on_received or resume ─▶ Unparsed ─▶ next_frame ─▶ (decode, dispatch) ─▶ consume ─┐
//!                                        ▲    └─▶ Stop ─▶ end_parse                  │
//!                                        └───────────────────────────────────────────┘
//! ```

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Refusal, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::{
    FRAME_BYTES_HARD, FRAME_BYTES_PRE_HELLO, FRAMES_UNSUPPORTED_MAX, SEND_BYTES_MAX,
    SEND_BYTES_MAX_LOW_MEMORY, SLOT_BYTES_MIN,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{
    FRAME_HEADER_BYTES, FrameError, FrameHeader, FrameKind, UnsupportedFrame,
};
use corelog_step::Cx;
use corelog_step::effect::Effect;
use corelog_step::work::cost;

use super::memory::{Claims, Grant, buffer_bytes, limit_paused_bytes};
use super::native::encode::{refuse_unsupported, send_refusal};
use super::native::ticket_of;
use super::session::borrowed::Claim;
use super::session::table::Sessions;
use super::session::{Phase, Reading, Role, Session, Wait};

/// Result of handling a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Flow {
    /// The frame is consumed: the request is answered or in flight.
    Done,
    /// The frame was not touched. It is handled again when the wait is over.
    Wait(Wait),
}

/// A complete frame whose header and control part match their checksums.
pub struct Frame {
    pub(super) header: FrameHeader,
    piece: Piece,
}

impl Frame {
    #[inline]
    pub(super) fn control<'m>(&self, memory: &'m dyn Memory) -> &'m [u8] {
        &memory.piece(self.piece)[self.header.control_range()]
    }

    #[inline]
    pub(super) fn payload(&self) -> Piece {
        let range = self.header.payload_range();
        Piece::new(self.piece.slot, self.piece.start as usize + range.start, range.len())
    }
}

/// One connection's bytes that are being split into frames.
pub struct Unparsed {
    conn: Conn,
    /// The connection's bytes, or `None` if there are none.
    piece: Option<Piece>,
    /// Whether the bytes are in the session's own buffer. Otherwise they are in the shared buffer, and any remainder
    /// must be copied.
    is_held: bool,
    is_kafka: bool,
    /// Whether quotas apply to the session.
    is_metered: bool,
    /// Bytes at the start of `piece` that are consumed.
    used: usize,
    end: ParseEnd,
}

/// Why parsing stopped.
#[derive(Clone, Copy)]
pub(super) enum ParseEnd {
    /// All bytes are consumed.
    Empty,
    /// An incomplete frame is left. The number is the frame's full size in bytes, as far as that is known.
    Partial(usize),
    Waiting(Wait),
    Closed,
}

pub enum NextFrame {
    Frame(Frame),
    /// A batch of this size had only partly arrived when it was refused for lack of memory.
    BatchRefused {
        bytes: u32,
    },
    /// No more frames can be handled now. The caller calls [`Receiver::end_parse`].
    Stop,
}

impl Unparsed {
    #[inline]
    fn new(session: &Session, piece: Option<Piece>, is_held: bool) -> Self {
        let (is_kafka, is_metered) = (session.kafka.is_some(), session.meter.is_some());
        Self {
            conn: session.conn,
            piece,
            is_held,
            is_kafka,
            is_metered,
            used: 0,
            end: ParseEnd::Empty,
        }
    }

    /// Whether the bytes are in the Kafka protocol.
    #[inline]
    pub fn is_kafka(&self) -> bool {
        self.is_kafka
    }

    /// Whether quotas apply to the requests in these bytes.
    #[inline]
    pub fn is_metered(&self) -> bool {
        self.is_metered
    }

    /// Checks again whether quotas apply, because these bytes may have contained a login that attached a meter to the
    /// session.
    #[inline]
    pub(super) fn update_metering(&mut self, session: &Session) {
        self.is_metered = session.meter.is_some();
    }

    pub fn conn(&self) -> Conn {
        self.conn
    }

    /// Leaves the current frame where it is, until the wait is over.
    pub fn wait(&mut self, wait: Wait) {
        self.end = ParseEnd::Waiting(wait);
    }

    /// Returns the remaining bytes, unless there are none or the session has to wait. Drops the bytes of a refused
    /// frame.
    #[inline(always)]
    pub(super) fn next_bytes(
        &mut self,
        cx: &Cx<'_>,
        session: &mut Session,
    ) -> Result<Piece, ParseEnd> {
        let piece = self.piece.ok_or(ParseEnd::Empty)?;
        let len = piece.len as usize;
        if session.incoming.skip > 0 {
            let skipped = session.incoming.skip.min((len - self.used) as u64);
            session.incoming.skip -= skipped;
            self.used += skipped as usize;
            if session.incoming.skip == 0 {
                session.on_frame_complete();
            }
        }
        if self.used == len {
            return Err(ParseEnd::Empty);
        }

        if session.work.is_turn_over(cx.work.total() + cost::copy(self.used as u64)) {
            return Err(ParseEnd::Waiting(Wait::Turn));
        }
        // When memory is short and a client is not reading its replies, stop handling that client's requests.
        let is_short = session.unread_bytes() > SEND_BYTES_MAX_LOW_MEMORY && {
            session.recount_requests();
            session.role == Role::Client && cx.room_for(session.borrowed.loan()) == 0
        };
        if is_short || session.outgoing.pending_bytes() > SEND_BYTES_MAX {
            return Err(ParseEnd::Waiting(Wait::Sends));
        }
        Ok(Piece::new(piece.slot, piece.start as usize + self.used, len - self.used))
    }

    #[inline]
    pub(super) fn consume(&mut self, session: &mut Session, bytes: usize) {
        self.used += bytes;
        session.borrowed.set_claim(Claim::None);
        session.on_frame_complete();
        session.incoming.first_byte_at = session.incoming.last_byte_at;
    }

    pub(super) fn stop(&mut self, end: ParseEnd) -> NextFrame {
        self.end = end;
        NextFrame::Stop
    }
}

/// Splits connections' bytes into frames, and buffers the bytes that must wait.
pub struct Receiver<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) claims: &'a mut Claims,
}

impl Receiver<'_> {
    /// Accepts bytes from the driver. Returns the bytes that can be parsed now.
    #[inline]
    pub fn on_received(&mut self, cx: &mut Cx<'_>, conn: Conn, piece: Piece) -> Option<Unparsed> {
        let session = self.sessions.get_mut(conn)?;
        cx.counters.bytes_in += u64::from(piece.len);
        session.usage.bytes_in += u64::from(piece.len);
        let now = cx.now.monotonic;
        let incoming = &mut session.incoming;
        if incoming.held_bytes() == 0 && incoming.skip == 0 {
            incoming.first_byte_at = now;
        }
        incoming.last_byte_at = now;
        incoming.last_bytes = piece.len as usize;
        session.timeouts.on_progress(piece.len as usize);

        // The driver has read into the session's own buffer. The driver performs only one such read each time the shard
        // asks, so `end_parse` must request the next read.
        let is_own = incoming.is_own(piece);
        if is_own {
            incoming.received_own(piece);
            session.reading = Reading::Paused;
        }
        if session.phase == Phase::Closing {
            return None;
        }

        // A waiting session can still receive bytes, if the driver read them before the pause took effect.
        let is_waiting = session.wait != Wait::No;
        // Append new bytes to those that the session already holds, because a frame must be contiguous.
        let is_held = is_own || is_waiting || incoming.held_bytes() > 0;
        if is_held && !is_own {
            incoming.hold(cx.memory, piece);
        }
        if is_waiting {
            return None;
        }

        session.admit_work(cx, piece.len, is_held);
        let piece = if is_held { session.incoming.held() } else { Some(piece) };
        Some(Unparsed::new(session, piece, is_held))
    }

    /// Called after a frame that concerned only its connection. If the frame completed a login, quotas apply to the
    /// frames that follow.
    pub fn on_frame_handled(&self, unparsed: &mut Unparsed) {
        if let Some(session) = self.sessions.get(unparsed.conn) {
            unparsed.update_metering(session);
        }
    }

    /// Gives a waiting connection its turn, and returns its bytes.
    pub fn resume(&mut self, cx: &Cx<'_>, conn: Conn) -> Option<Unparsed> {
        let session = self.sessions.answerable(conn)?;
        session.work.begin_turn(cx);
        session.wait = Wait::No;
        Some(Unparsed::new(session, session.incoming.held(), true))
    }

    /// Returns the next complete frame. Any invalid frames before it get an error reply.
    #[inline]
    pub fn next_frame(&mut self, cx: &mut Cx<'_>, unparsed: &mut Unparsed) -> NextFrame {
        let conn = unparsed.conn;
        loop {
            let Some(session) = self.sessions.answerable(conn) else {
                return unparsed.stop(ParseEnd::Closed);
            };
            let piece = match unparsed.next_bytes(cx, session) {
                Ok(piece) => piece,
                Err(end) => return unparsed.stop(end),
            };

            cx.work.add(cost::FRAME);
            let rest = piece.len as usize;
            // A connection that has not logged in must not be able to make the broker hold a large buffer.
            let frame_bytes_max = match (session.phase, session.role) {
                (Phase::BeforeHello | Phase::Authenticating, _) | (_, Role::Dialed { .. }) => {
                    FRAME_BYTES_PRE_HELLO
                }
                (_, Role::Client) => cx.config.frame_bytes_max,
                (_, Role::Peer { .. }) => FRAME_BYTES_HARD,
            };
            let bytes = cx.memory.piece(piece);
            let decoded = match FrameHeader::decode(bytes, frame_bytes_max as u32) {
                // A move has to carry batches that Kafka clients have sent, and those may exceed the frame limit.
                Err(FrameError::TooLarge { kind, .. })
                    if kind == FrameKind::MoveImport.to_wire()
                        && (session.phase, session.role) == (Phase::Open, Role::Client)
                        && cx.view.state().moves().started().next().is_some() =>
                {
                    FrameHeader::decode(bytes, FRAME_BYTES_HARD as u32)
                }
                decoded => decoded,
            };
            let header = match decoded {
                Ok(header) => header,
                Err(FrameError::Incomplete { need, .. }) => {
                    return unparsed.stop(ParseEnd::Partial(need as usize));
                }
                Err(error) => {
                    unparsed.used += self.on_bad_frame(cx, conn, error, rest);
                    continue;
                }
            };

            let frame_bytes = header.frame_bytes();
            if frame_bytes > rest {
                match self.claims.claim(cx, self.sessions, conn, buffer_bytes(frame_bytes), rest) {
                    Grant::Now => return unparsed.stop(ParseEnd::Partial(frame_bytes)),
                    Grant::Later => return unparsed.stop(ParseEnd::Waiting(Wait::Memory)),
                    Grant::Refused => {}
                }

                // The rest of the frame is dropped as it arrives.
                let Some(session) = self.sessions.answerable(conn) else { continue };
                session.incoming.skip = (frame_bytes - rest) as u64;
                session.borrowed.set_claim(Claim::None);
                unparsed.used += rest;
                send_refusal(cx, self.sessions, conn, ticket_of(&header), OVERLOADED);
                if matches!(header.kind, FrameKind::Produce | FrameKind::ProduceAt) {
                    return NextFrame::BatchRefused { bytes: header.payload_len };
                }
                continue;
            }

            if let Err(error) = header.control(bytes) {
                unparsed.used += self.on_bad_frame(cx, conn, error, rest);
                continue;
            }
            session.incoming.frame_is_whole(frame_bytes);
            return NextFrame::Frame(Frame {
                header,
                piece: Piece { len: frame_bytes as u32, ..piece },
            });
        }
    }

    /// Consumes a frame that has been handled.
    #[inline]
    pub fn consume(&mut self, cx: &mut Cx<'_>, unparsed: &mut Unparsed, frame: &Frame) {
        cx.counters.frames_in += 1;
        let Some(session) = self.sessions.get_mut(unparsed.conn) else { return };
        unparsed.consume(session, frame.piece.len as usize);

        if frame.header.kind != FrameKind::Produce && session.role == Role::Client {
            let cost = if frame.header.kind == FrameKind::MoveImport {
                cost::chunk
            } else {
                cost::message
            };
            cx.work.add(cost(frame.header.control_range().len()));
        }
    }

    /// Keeps the remaining bytes, then requests the next read or pauses the connection. Returns the number of bytes
    /// that were consumed.
    #[inline(always)]
    pub fn end_parse(&mut self, cx: &mut Cx<'_>, unparsed: Unparsed) -> usize {
        let Unparsed { conn, piece, is_held, used, end, .. } = unparsed;
        cx.work.add(cost::copy(used as u64));
        let Some(session) = self.sessions.get_mut(conn) else { return used };

        // The next read overwrites the shared buffer, so copy any remainder out of it.
        match piece {
            Some(_) if is_held => session.incoming.use_up(cx.memory, used),
            Some(piece) if used < piece.len as usize && !session.is_closing() => {
                let rest =
                    Piece::new(piece.slot, piece.start as usize + used, piece.len as usize - used);
                session.incoming.hold(cx.memory, rest);
            }
            _ => {}
        }

        match end {
            _ if session.is_closing() => {}
            ParseEnd::Closed => {}
            ParseEnd::Empty => {
                session.wait = Wait::No;
                let is_skipping = session.incoming.skip > 0;
                self.sessions.request_receive(cx, conn, None);
                if is_skipping {
                    self.sessions.watch(conn);
                }
            }
            ParseEnd::Partial(frame_bytes) => {
                session.wait = Wait::No;
                // A client that has not logged in gets a buffer for one frame, not for a stream of frames.
                let is_roomy =
                    !session.phase.is_before_login() && cx.can_hold(cx.config.memory_bytes / 4);
                let target = session.incoming.target(cx.memory, frame_bytes, is_roomy);
                self.sessions.request_receive(cx, conn, Some(target));
                self.sessions.watch(conn);
            }
            ParseEnd::Waiting(wait) => {
                session.wait = wait;
                if session.reading == Reading::Shared {
                    session.reading = Reading::Paused;
                    cx.effects.push(Effect::Pause { conn });
                }
                // Shrink the buffer in two cases. First, if the connection is waiting for memory, the queued
                // connections may need the very buffer that its previous request used. Second, if memory is short, a
                // few leftover bytes must not keep a large batch's buffer allocated, because the batch's copy needs
                // that memory.
                let is_nearly_empty = matches!(wait, Wait::Turn | Wait::Results)
                    && session.incoming.held_bytes() <= SLOT_BYTES_MIN;
                if wait == Wait::Memory || is_nearly_empty && cx.is_memory_short() {
                    session.incoming.shrink(cx.memory);
                }
                if wait == Wait::Turn {
                    self.sessions.queue_turn(conn);
                }
            }
        }

        if let Some(session) = self.sessions.get_mut(conn) {
            session.recount(cx);
        }

        let needs_limit = match end {
            ParseEnd::Waiting(Wait::Sends | Wait::Results | Wait::Quota) => true,
            // Bytes that were already in the session's own buffer either are covered by a grant, or have been checked
            // against this limit before.
            ParseEnd::Waiting(Wait::Turn | Wait::Inspection) => !is_held,
            _ => false,
        };
        if needs_limit {
            limit_paused_bytes(cx, self.sessions, conn);
        }
        used
    }

    /// Replies to an invalid frame if its header makes a reply possible. Then skips the frame or, if that is
    /// impossible, closes the connection. Returns the number of bytes consumed, out of `rest`.
    fn on_bad_frame(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        error: FrameError,
        rest: usize,
    ) -> usize {
        match error {
            FrameError::Unsupported(frame) => return self.on_unsupported(cx, conn, frame, rest),
            FrameError::TooLarge { kind, correlation, .. } => {
                cx.counters.frames_too_large += 1;
                let refusal = Refusal::new(
                    ErrorCode::FrameTooLarge,
                    "the frame exceeds `network.frame_bytes_max`",
                );
                send_refusal(
                    cx,
                    self.sessions,
                    conn,
                    Ticket { number: correlation, tag: kind },
                    refusal,
                );
            }
            FrameError::ControlCrc { correlation } => {
                cx.counters.frames_malformed += 1;
                let refusal = Refusal::new(
                    ErrorCode::Malformed,
                    "the checksum of the control part does not match",
                );
                send_refusal(
                    cx,
                    self.sessions,
                    conn,
                    Ticket { number: correlation, tag: 0 },
                    refusal,
                );
            }
            FrameError::Incomplete { .. } | FrameError::HeaderCrc | FrameError::Magic => {
                cx.counters.frames_garbled += 1;
            }
        }
        self.sessions.close(cx, conn, true);
        rest
    }

    fn on_unsupported(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        frame: UnsupportedFrame,
        rest: usize,
    ) -> usize {
        refuse_unsupported(
            cx,
            self.sessions,
            conn,
            Ticket { number: frame.correlation, tag: frame.kind },
        );
        let Some(session) = self.sessions.answerable(conn) else { return rest };
        session.bad_frames.unsupported += 1;
        if session.phase.is_before_login()
            && session.bad_frames.unsupported >= FRAMES_UNSUPPORTED_MAX
        {
            self.sessions.close(cx, conn, true);
            return rest;
        }
        let whole = FRAME_HEADER_BYTES as u64 + frame.skip_bytes;
        let used = whole.min(rest as u64);
        session.incoming.skip = whole - used;
        used as usize
    }
}
