//! A connection's send queue. Frames written during a step share one buffer and go out in one send. Payloads (stored
//! entries) are interleaved with the frames and are not copied.

use std::collections::VecDeque;

use corelog_base::io::connection::{Conn, SendQueue};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::SLOT_BYTES_MIN;

/// A longer reply is split into several sends. Each completed send shows that a slow client is making progress, and
/// frees its part of the memory.
const SEND_BYTES_TARGET: usize = 1 << 20;

#[derive(Debug, Default)]
pub struct Outgoing {
    /// Buffer being filled. The range `mark..filled` is not in `pieces` yet. The first piece cut from the buffer takes
    /// over the buffer's reference, and each later piece adds a reference.
    slot: Option<Slot>,
    capacity: usize,
    mark: usize,
    filled: usize,
    is_shared: bool,
    pieces: Vec<Piece>,
    pieces_bytes: usize,
    /// Size of each send in flight, oldest first.
    sends: VecDeque<usize>,
    unsent_bytes: usize,
}

impl Outgoing {
    /// Reserves `len` bytes for a frame. The caller must fill them immediately.
    pub fn frame<'m>(&mut self, memory: &'m mut dyn Memory, len: usize) -> &'m mut [u8] {
        if self.slot.is_none() || self.capacity - self.filled < len {
            self.close_slot(memory);
            let slot = memory.allocate(len.max(SLOT_BYTES_MIN));
            self.capacity = memory.capacity(slot);
            self.slot = Some(slot);
        }
        let at = self.filled;
        self.filled += len;
        let slot = self.slot.expect("made above");
        &mut memory.bytes_mut(slot)[at..at + len]
    }

    /// Queues a copy of these bytes.
    pub fn copy_in(&mut self, memory: &mut dyn Memory, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.frame(memory, bytes.len()).copy_from_slice(bytes);
        }
    }

    /// Adds a payload after the last frame. Takes over the caller's reference.
    pub fn payload(&mut self, memory: &mut dyn Memory, piece: Piece) {
        self.cut(memory);
        self.pieces_bytes += piece.len as usize;
        self.pieces.push(piece);
    }

    /// Turns the bytes written since the last piece into a new piece.
    fn cut(&mut self, memory: &mut dyn Memory) {
        let Some(slot) = self.slot else { return };
        if self.filled == self.mark {
            return;
        }
        if self.is_shared {
            memory.retain(slot);
        }
        self.is_shared = true;
        self.pieces.push(Piece::new(slot, self.mark, self.filled - self.mark));
        self.pieces_bytes += self.filled - self.mark;
        self.mark = self.filled;
    }

    fn close_slot(&mut self, memory: &mut dyn Memory) {
        self.cut(memory);
        if let Some(slot) = self.slot.take()
            && !self.is_shared
        {
            memory.release(slot);
        }
        (self.mark, self.filled, self.capacity, self.is_shared) = (0, 0, 0, false);
    }

    /// Submits all queued data for sending. Returns the number of bytes, or 0 if the queue is empty.
    pub(crate) fn flush(
        &mut self,
        memory: &mut dyn Memory,
        sends: &mut impl SendQueue,
        conn: Conn,
    ) -> usize {
        self.close_slot(memory);
        if self.pieces.is_empty() {
            return 0;
        }
        let bytes = std::mem::take(&mut self.pieces_bytes);
        let mut first = 0;
        let mut send_bytes = 0;
        for (at, piece) in self.pieces.iter().enumerate() {
            send_bytes += piece.len as usize;
            if send_bytes >= SEND_BYTES_TARGET || at + 1 == self.pieces.len() {
                sends.push_send(conn, self.pieces[first..=at].iter().copied());
                self.sends.push_back(std::mem::take(&mut send_bytes));
                first = at + 1;
            }
        }
        self.pieces.clear();
        self.unsent_bytes += bytes;
        bytes
    }

    /// Called when the oldest send completes.
    pub fn sent(&mut self) {
        let bytes = self.sends.pop_front().expect("a send was in flight");
        self.unsent_bytes -= bytes;
    }

    /// Bytes queued, and bytes in sends that are not complete.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.unsent_bytes + self.pieces_bytes + (self.filled - self.mark)
    }

    /// Number of incomplete sends. Even the smallest send holds at least one slot.
    pub(crate) fn send_count(&self) -> usize {
        self.sends.len()
    }

    pub(crate) fn has_sends(&self) -> bool {
        !self.sends.is_empty()
    }

    /// Called when the connection is closed. Drops the queue and releases its buffers.
    pub fn release(&mut self, memory: &mut dyn Memory) {
        self.close_slot(memory);
        memory.release_all(self.pieces.drain(..));
        self.pieces_bytes = 0;
        self.sends.clear();
        self.unsent_bytes = 0;
    }
}
