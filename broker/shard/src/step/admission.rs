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
        let held = self.memory.used_bytes() + *self.held_bytes;
        if is_planted(Bug::BudgetIgnored) {
            return true;
        }
        held.saturating_add(bytes) <= admitted_bytes(self.config.memory_bytes)
    }

    /// Number of bytes that the budget still admits for clients.
    #[inline]
    pub fn room(&self) -> usize {
        let held = self.memory.used_bytes() + *self.held_bytes;
        admitted_bytes(self.config.memory_bytes).saturating_sub(held)
    }
}

/// Part of the budget that clients can fill, in bytes.
pub const fn admitted_bytes(memory_bytes: usize) -> usize {
    memory_bytes - memory_bytes / 4
}
