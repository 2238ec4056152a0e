//! Reads parts of a segment file for recovery and repairs, from a device that may fail. A failed read is retried once.
//! If it fails again, the part is read block by block, so that a bad sector loses only one block. Unreadable blocks are
//! filled with zeros, and the caller decides how to treat them.

use corelog_base::io::disk::{DiskRequest, FileId};
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::limits::BLOCK_BYTES;

const BLOCK: u64 = BLOCK_BYTES as u64;

#[derive(Debug, Default)]
pub struct PartReader {
    slot: Option<Slot>,
    slot_bytes: u64,
    /// Position of the part in the file.
    position: u64,
    bytes: u64,
    is_retried: bool,
    blocks: Option<Blocks>,
}

/// A part that is read block by block.
#[derive(Debug)]
struct Blocks {
    /// Receives one block at a time.
    slot: Slot,
    /// Offset of the next block within the part.
    next: u64,
}

/// The next step after a read.
pub enum PartStep {
    /// The whole part is in memory.
    Complete,
    /// Read the part once more.
    Retry,
    /// Read the next block of the part.
    Block(DiskRequest),
}

impl PartReader {
    /// Reads a part of a file. `room` is the number of bytes to allocate if the current buffer is too small.
    pub fn read(
        &mut self,
        memory: &mut dyn Memory,
        file: FileId,
        position: u64,
        bytes: u64,
        room: u64,
    ) -> DiskRequest {
        self.position = position;
        self.bytes = bytes;
        let slot = match self.slot.filter(|_| self.slot_bytes >= bytes) {
            Some(slot) => slot,
            None => {
                if let Some(slot) = self.slot.take() {
                    memory.release(slot);
                }
                self.slot_bytes = room.max(bytes);
                memory.allocate(self.slot_bytes as usize)
            }
        };
        self.slot = Some(slot);
        DiskRequest::Read { file, position, slot, len: bytes as u32 }
    }

    /// Handles a completed read. Also returns the position of any block that the device could not read.
    pub fn on_done(
        &mut self,
        memory: &mut dyn Memory,
        file: FileId,
        has_failed: bool,
    ) -> (PartStep, Option<u64>) {
        let Some(target) = self.slot else { return (PartStep::Complete, None) };

        let mut bad_block = None;
        let blocks = match &mut self.blocks {
            // The usual case: the whole part was read in one request.
            None if !has_failed => {
                self.is_retried = false;
                return (PartStep::Complete, None);
            }
            // On the first failure, retry the whole part.
            None if !std::mem::replace(&mut self.is_retried, true) => {
                return (PartStep::Retry, None);
            }
            // The retry has failed too, so the part is read block by block.
            None => self.blocks.insert(Blocks { slot: memory.allocate(BLOCK_BYTES), next: 0 }),
            Some(blocks) => {
                let at = blocks.next;
                blocks.next += BLOCK;
                let (source, target) = memory.pair(blocks.slot, target);
                let target = &mut target[at as usize..][..BLOCK_BYTES];
                if has_failed {
                    target.fill(0);
                    bad_block = Some(self.position + at);
                } else {
                    target.copy_from_slice(&source[..BLOCK_BYTES]);
                }
                blocks
            }
        };

        if blocks.next < self.bytes {
            let slot = blocks.slot;
            let position = self.position + blocks.next;
            let request = DiskRequest::Read { file, position, slot, len: BLOCK_BYTES as u32 };
            return (PartStep::Block(request), bad_block);
        }

        memory.release(blocks.slot);
        self.blocks = None;
        self.is_retried = false;
        (PartStep::Complete, bad_block)
    }

    /// Whether a failed read should be retried. Allows one retry until [`Self::on_success`] is called.
    pub fn may_retry(&mut self) -> bool {
        !std::mem::replace(&mut self.is_retried, true)
    }

    pub fn on_success(&mut self) {
        self.is_retried = false;
    }

    pub fn slot(&self) -> Option<Slot> {
        self.slot
    }

    /// Position of the last part in the file.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// The last part that was read. Empty before the first read.
    pub fn part<'a>(&self, memory: &'a dyn Memory) -> &'a [u8] {
        self.slot.map_or(&[], |slot| &memory.bytes(slot)[..self.bytes as usize])
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Size of the buffer that holds a part, in bytes.
    pub fn held_bytes(&self) -> u64 {
        self.slot_bytes
    }

    pub fn release(&mut self, memory: &mut dyn Memory) {
        let blocks = self.blocks.take().map(|blocks| blocks.slot);
        for slot in self.slot.take().into_iter().chain(blocks) {
            memory.release(slot);
        }
        self.slot_bytes = 0;
    }
}
