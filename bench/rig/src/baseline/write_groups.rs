//! The simplest form of group commit: batches are copied into an aligned buffer while the previous write group is in
//! flight.

use std::collections::VecDeque;
use std::mem;

use corelog_tuning::probe::Buffer;

use super::disk::BLOCK;
use super::ring::Order;
use crate::load::wire::FRAME_BYTES_MAX;

/// What the bare loop guarantees when it acknowledges a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display, strum::IntoStaticStr)]
pub enum Mode {
    /// The batch is in memory.
    #[strum(to_string = "in memory")]
    Memory,
    /// The write is complete, but not fsynced.
    #[strum(to_string = "O_DIRECT, no flush")]
    Unflushed,
    /// The write is complete, and so is an fsync that started after it.
    #[strum(to_string = "durable")]
    Durable,
}

/// Size of one socket read. A read holds several frames of the largest load shape, and still fits in the L2 cache.
pub const RECEIVE_BYTES: usize = 256 << 10;
/// A write group is full once it reaches this size.
const TARGET_BYTES: usize = 1 << 20;
/// Size of a connection's receive buffer, which holds an incomplete frame and one more read.
pub const RECEIVE_BUFFER_BYTES: usize = FRAME_BYTES_MAX as usize + RECEIVE_BYTES;
/// The buffer must hold a full write group plus the batches from one more receive buffer. Those batches take less than
/// twice its size, because a log entry is always less than twice the size of the frame that it arrived in.
const BUFFER_BYTES: usize = TARGET_BYTES + 2 * RECEIVE_BUFFER_BYTES;
const IN_FLIGHT_MAX: usize = 4;
/// A write group of this size is submitted even while earlier ones are in flight.
const PIPELINE_BYTES: usize = 64 << 10;
/// Size of the broker's write group header, and of its entry header.
const HEADER_BYTES: usize = 64;

struct InFlight {
    batches: u64,
    is_complete: bool,
}

/// The log of the bare loop. It makes no system calls.
pub struct WriteGroups {
    /// The open write group. Its first `filled` bytes hold `batches` batches.
    open: Buffer,
    filled: usize,
    batches: u64,
    /// Closed write groups, oldest first. The first one has the number `oldest`.
    in_flight: VecDeque<InFlight>,
    oldest: u64,
    idle_buffers: Vec<Buffer>,
    position: u64,
    file_bytes: u64,
}

impl WriteGroups {
    pub fn new(file_bytes: u64) -> Self {
        Self {
            open: Buffer::new(BUFFER_BYTES),
            filled: HEADER_BYTES,
            batches: 0,
            in_flight: VecDeque::new(),
            oldest: 0,
            idle_buffers: Vec::new(),
            position: 0,
            file_bytes,
        }
    }

    pub fn is_full(&self) -> bool {
        self.filled >= TARGET_BYTES
    }

    /// Copies a batch into the open write group.
    pub fn append(&mut self, batch: &[u8]) {
        let start = self.filled + HEADER_BYTES;
        let end = start + batch.len();
        self.open[self.filled..start].fill(1);
        self.open[start..end].copy_from_slice(batch);
        self.filled = end.next_multiple_of(8);
        self.batches += 1;
    }

    /// Empties the open write group, and returns the number of its batches.
    pub fn clear_open(&mut self) -> u64 {
        self.filled = HEADER_BYTES;
        mem::take(&mut self.batches)
    }

    /// Closes the open write group and returns its write request. If another write group is in flight, the open one is
    /// closed only once it is large enough.
    pub fn close(&mut self) -> Option<Order<'static>> {
        let may_overlap = self.in_flight.len() < IN_FLIGHT_MAX && self.filled >= PIPELINE_BYTES;
        if self.batches == 0 || !(self.in_flight.is_empty() || may_overlap) {
            return None;
        }

        let bytes = self.filled.next_multiple_of(BLOCK);
        self.open[self.filled..bytes].fill(0);
        let fits = self.position + bytes as u64 <= self.file_bytes;
        let position = if fits { self.position } else { 0 };
        self.position = position + bytes as u64;

        let commit = self.oldest + self.in_flight.len() as u64;
        let batches = self.clear_open();
        self.in_flight.push_back(InFlight { batches, is_complete: false });
        let next = self.idle_buffers.pop().unwrap_or_else(|| Buffer::new(BUFFER_BYTES));
        Some(Order::Write { commit, buffer: mem::replace(&mut self.open, next), bytes, position })
    }

    pub fn reuse(&mut self, buffer: Buffer) {
        self.idle_buffers.push(buffer);
    }

    pub fn complete(&mut self, commit: u64) {
        self.in_flight[(commit - self.oldest) as usize].is_complete = true;
    }

    /// Removes the oldest write group if it is complete, and returns the number of its batches.
    pub fn pop_complete(&mut self) -> Option<u64> {
        let commit = self.in_flight.pop_front_if(|commit| commit.is_complete)?;
        self.oldest += 1;
        Some(commit.batches)
    }
}
