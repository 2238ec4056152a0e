//! Memory budget of a shard. It counts everything that a client can make the shard hold: buffers of the pool
//! (incomplete frames, commits, unread replies and the entries in them), and heap bytes of waiting requests. A request
//! that would exceed the budget is refused at once, with a time to retry.
//!
//! ```text
//! 0 ────────────── admitted ──────────────┤ 3/4 ├─ replies, commits, recovery: never refused ─┤
//! ```

use corelog_base::planted::{Bug, is_planted};

use super::context::Cx;

impl Cx<'_> {
    /// Whether the budget admits this many more bytes for a client.
    #[inline]
    pub fn can_hold(&self, bytes: usize) -> bool {
        self.used_bytes().saturating_add(bytes) <= admitted_bytes(self.config.memory_bytes)
            || is_planted(Bug::BudgetIgnored)
    }

    /// Counts heap bytes of a request against the budget, until [`Self::release`].
    #[inline]
    pub fn hold(&mut self, bytes: usize) {
        *self.held_bytes += bytes;
    }

    #[inline]
    pub fn release(&mut self, bytes: usize) {
        *self.held_bytes -= bytes;
    }

    /// Bytes that count against the budget now.
    #[inline]
    pub fn used_bytes(&self) -> usize {
        self.memory.used_bytes() + *self.held_bytes
    }

    /// Number of bytes that the budget still admits for clients.
    #[inline]
    pub fn room(&self) -> usize {
        admitted_bytes(self.config.memory_bytes).saturating_sub(self.used_bytes())
    }
}

/// Part of the budget that clients can fill, in bytes.
pub const fn admitted_bytes(memory_bytes: usize) -> usize {
    memory_bytes - memory_bytes / 4
}
