//! The read head: how far a queue has advanced in its first read of the partition.
//!
//! The head usually moves forward. While the bucket is slow, the queue reads the records on local disk first and
//! returns to the older ones later:
//!
//! ```text
//! offsets   ├─ passed ─┤ unread, in the bucket ├─ passed ─┤ unread
//!                                            start       next
//! ```

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_base::offset_set::OffsetSet;
use corelog_protocol::ids::Offset;

use super::due::Rank;

/// The head moves back by at most this many offsets to return to a record, because every offset that it moves back over
/// must be read again.
const STEP_BACK_MAX: u64 = 64;

#[derive(Debug, Default)]
pub struct Head {
    /// All offsets from here up to `next` have been read.
    start: Offset,
    next: Offset,
    /// The offsets that were read before `start` last changed.
    passed: OffsetSet,
    /// A lower bound on the due times of the records at or after `next`, or `None` if unknown.
    time: Option<Wall>,
}

impl Head {
    /// The offset to read next.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Whether a record with this rank is guaranteed to be delivered before every unread record at or after
    /// [`Self::next`].
    pub fn is_before_unread(&self, rank: Rank) -> bool {
        self.time.is_some_and(|due| rank < Rank { due, offset: self.next })
    }

    /// Skips the offsets that need not be read. `next_needed` returns the first needed offset at or after its argument.
    pub fn skip(&mut self, next_needed: impl Fn(Offset) -> Offset) {
        loop {
            let needed = next_needed(self.next);
            self.next = self.passed.next_missing(needed);
            if self.next == needed {
                return;
            }
        }
    }

    /// Called when a read has covered these offsets. `appended` is their append time, and no later record can be due
    /// before that time.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        if offsets.contains(&self.next) {
            self.next = offsets.end;
            self.time = self.time.max(Some(appended));
        }
    }

    /// Moves the head back to a record, so that the record counts as unread again. The head moves only if the record is
    /// close to it and is due before all unread records. Returns whether the head moved.
    pub fn step_back_to(&mut self, rank: Rank) -> bool {
        let Rank { due, offset } = rank;
        let is_near =
            (self.start..self.next).contains(&offset) && self.next <= offset.advance(STEP_BACK_MAX);
        if !is_near || !self.is_before_unread(rank) || self.passed.contains(offset) {
            return false;
        }
        self.next = offset;
        self.time = Some(due);
        true
    }

    /// Continues at the first unread offset at or after `start`.
    pub fn restart_at(&mut self, start: Offset) {
        self.passed.insert(&(self.start..self.next));
        let next = self.passed.next_missing(start);
        if next < self.next {
            self.time = None;
        }
        self.start = start;
        self.next = next;
    }
}
