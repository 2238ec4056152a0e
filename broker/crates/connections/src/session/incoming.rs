//! Receive buffer of a connection, for bytes that are not consumed yet.
//!
//! Most frames arrive complete in the shared receive buffer, and never use this buffer. A session has a buffer of its
//! own only while a frame is incomplete, or while frames wait for their turn:
//!
//! ```text
//! own buffer:  ···consumed···[start── not consumed ──end]···space for the rest of the frame···
//! ```
//! The buffer grows as bytes arrive, never based on a declared length alone. It grows to four times what has arrived,
//! or to the size of the largest frame that this connection has completed so far.

use corelog_base::io::memory::{Memory, Piece, Slot, slot_bytes};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{RECEIVE_BYTES, SLOT_BYTES_MIN};
use corelog_protocol::frame::FRAME_HEADER_BYTES;

/// Frames smaller than half of this are read many at a time.
const STREAM_BYTES: usize = RECEIVE_BYTES;

#[derive(Debug, Default)]
pub struct Incoming {
    own: Option<Slot>,
    start: usize,
    end: usize,
    /// The number of bytes of a refused frame that have yet to arrive. They will be dropped.
    pub skip: u64,
    /// Largest complete frame so far, in bytes.
    frame_bytes_seen_max: usize,
    /// Number of bytes in the last read.
    pub last_bytes: usize,
    /// When the first unconsumed byte arrived.
    pub first_byte_at: Monotonic,
    /// When the last byte arrived.
    pub last_byte_at: Monotonic,
}

impl Incoming {
    /// The unconsumed bytes in the session's own buffer.
    pub fn held(&self) -> Option<Piece> {
        let slot = self.own?;
        (self.end > self.start).then(|| Piece::new(slot, self.start, self.end - self.start))
    }

    pub fn held_bytes(&self) -> usize {
        self.end - self.start
    }

    /// Size of the session's own buffer, or 0 if it has none.
    pub fn buffer_bytes(&self, memory: &dyn Memory) -> usize {
        self.own.map_or(0, |slot| memory.capacity(slot))
    }

    /// Whether the driver read these bytes directly into the session's own buffer.
    pub fn is_own(&self, piece: Piece) -> bool {
        self.own == Some(piece.slot)
    }

    /// Adds bytes that the driver read directly into the session's own buffer.
    pub(crate) fn received_own(&mut self, piece: Piece) {
        assert!(self.end == piece.start as usize, "received elsewhere than ordered");
        self.end = piece.range().end;
    }

    pub(crate) fn frame_is_whole(&mut self, frame_bytes: usize) {
        self.frame_bytes_seen_max = self.frame_bytes_seen_max.max(frame_bytes);
    }

    /// Copies bytes from the shared receive buffer into the session's own buffer.
    pub fn hold(&mut self, memory: &mut dyn Memory, piece: Piece) {
        let wanted = self.held_bytes() + piece.len as usize;
        self.make_room(memory, wanted);
        let slot = self.own.expect("room was made");
        let (source, target) = memory.pair(piece.slot, slot);
        target[self.end..self.end + piece.len as usize].copy_from_slice(&source[piece.range()]);
        self.end += piece.len as usize;
    }

    /// Consumes the first bytes. Releases the buffer when it is empty.
    pub(crate) fn use_up(&mut self, memory: &mut dyn Memory, bytes: usize) {
        self.start += bytes;
        assert!(self.start <= self.end);
        if self.start == self.end {
            self.release(memory);
        }
    }

    /// Moves the unconsumed bytes into the smallest buffer that holds them. No read into the old buffer may be pending.
    pub fn shrink(&mut self, memory: &mut dyn Memory) {
        let Some(held) = self.held() else { return };
        if memory.capacity(held.slot) > slot_bytes(self.held_bytes()) {
            self.own = None;
            self.start = self.end;
            self.hold(memory, held);
            memory.release(held.slot);
        }
    }

    pub fn release(&mut self, memory: &mut dyn Memory) {
        if let Some(slot) = self.own.take() {
            memory.release(slot);
        }
        self.start = 0;
        self.end = 0;
    }

    /// The buffer size that a frame may claim. `frame_bytes` is the frame's size, and `have` is the number of bytes
    /// that have arrived.
    fn grant(&self, have: usize, frame_bytes: usize) -> usize {
        // Includes the next frame's header, so that the rest of that frame can be read directly into its buffer.
        let whole = frame_bytes + FRAME_HEADER_BYTES;
        let earned = (4 * have).max(self.frame_bytes_seen_max + FRAME_HEADER_BYTES);
        whole.min(earned.max(SLOT_BYTES_MIN))
    }

    /// Returns the memory into which the driver should read the rest of a frame. The frame is `frame_bytes` long, and
    /// its first bytes are already in the session's own buffer.
    ///
    /// A large frame is read exactly to its end, so that it does not have to be moved. Reading a stream of small frames
    /// that way would cost one system call per frame. If memory is `roomy`, the buffer for small frames is therefore
    /// sized according to the last read, and is filled completely.
    pub fn target(&mut self, memory: &mut dyn Memory, frame_bytes: usize, roomy: bool) -> Piece {
        let granted = self.grant(self.held_bytes(), frame_bytes);
        let is_small = frame_bytes < STREAM_BYTES / 2;
        let streamed = if is_small && roomy { (4 * self.last_bytes).min(STREAM_BYTES) } else { 0 };
        self.make_room(memory, granted.max(streamed));
        let slot = self.own.expect("room was made");
        let capacity = memory.capacity(slot);
        let whole = self.start + frame_bytes + FRAME_HEADER_BYTES;
        let stop = if is_small { capacity } else { whole.min(capacity) };
        assert!(stop > self.end, "an empty target would never be filled");
        Piece::new(slot, self.end, stop - self.end)
    }

    /// Ensures that the buffer can hold `wanted` bytes from `start` on, and at least one byte more than it holds now.
    fn make_room(&mut self, memory: &mut dyn Memory, wanted: usize) {
        let wanted = wanted.max(self.held_bytes() + 1);
        let Some(old) = self.own else {
            self.own = Some(memory.allocate(wanted));
            (self.start, self.end) = (0, 0);
            return;
        };
        let capacity = memory.capacity(old);
        if self.start + wanted <= capacity {
            return;
        }
        let held = self.held_bytes();
        if wanted <= capacity {
            memory.bytes_mut(old).copy_within(self.start..self.end, 0);
        } else {
            let new = memory.allocate(wanted);
            let (source, target) = memory.pair(old, new);
            target[..held].copy_from_slice(&source[self.start..self.end]);
            memory.release(old);
            self.own = Some(new);
        }
        (self.start, self.end) = (0, held);
    }
}
