//! Assembles an entry that is larger than a single read.

use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};

#[derive(Debug)]
pub struct Large {
    pub slot: Slot,
    pub header: EntryHeader,
    /// Bytes copied so far.
    have: usize,
}

impl Large {
    pub fn new(memory: &mut dyn Memory, header: &EntryHeader) -> Self {
        let slot = memory.allocate(header.entry_bytes());
        Self { slot, header: *header, have: 0 }
    }

    /// Copies the next bytes of the entry. Returns the number of bytes copied.
    pub fn feed(&mut self, memory: &mut dyn Memory, piece: Piece) -> u64 {
        let part = (self.header.entry_bytes() - self.have).min(piece.len as usize);
        let (source, target) = memory.pair(piece.slot, self.slot);
        let source = &source[piece.range()];
        target[self.have..self.have + part].copy_from_slice(&source[..part]);
        self.have += part;
        part as u64
    }

    pub fn is_whole(&self) -> bool {
        self.have == self.header.entry_bytes()
    }

    /// True if the entry is marked as lost on all replicas.
    pub fn is_lost(&self, memory: &dyn Memory) -> bool {
        let body_end = ENTRY_HEADER_BYTES + self.header.body_len as usize;
        self.header.is_lost(&memory.bytes(self.slot)[ENTRY_HEADER_BYTES..body_end])
    }

    /// Writes the verified header and the padding around the body, because the header or padding on disk may have had a
    /// flipped bit.
    pub fn rewrite_header_and_padding(&self, memory: &mut dyn Memory) {
        let stored = &mut memory.bytes_mut(self.slot)[..ENTRY_HEADER_BYTES];
        stored.copy_from_slice(&self.header.encode());
        let body_end = ENTRY_HEADER_BYTES + self.header.body_len as usize;
        memory.bytes_mut(self.slot)[body_end..self.header.entry_bytes()].fill(0);
    }

    /// True if the body matches the checksum in the header.
    pub fn is_intact(&self, memory: &dyn Memory) -> bool {
        let body_end = ENTRY_HEADER_BYTES + self.header.body_len as usize;
        let body = &memory.bytes(self.slot)[ENTRY_HEADER_BYTES..body_end];
        self.header.check_body(body).is_ok()
    }
}
