//! How far a queue has read its partition for the first time.
//!
//! The head usually moves forward. While the bucket is slow it reads the records on the disks
//! first, and returns to the older ones later:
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

/// The head goes back over at most so many offsets for one record. It reads them all again.
const STEP_BACK_MAX: u64 = 64;

#[derive(Debug, Default)]
pub struct Head {
    /// All offsets from here up to `next` are passed.
    start: Offset,
    next: Offset,
    /// The offsets that were passed before the latest change of `start`.
    passed: OffsetSet,
    /// Lower bound of the due times from `next` on. `None`: unknown.
    time: Option<Wall>,
}

impl Head {
    /// The offset to read next.
    pub fn next(&self) -> Offset {
        self.next
    }

    /// Whether this rank is certainly lower than those of all records from [`Self::next`] on.
    pub fn is_before_unread(&self, rank: Rank) -> bool {
        self.time.is_some_and(|due| rank < Rank { due, offset: self.next })
    }

    /// Skips the offsets that need no read. `next_needed` returns the first one from its argument on.
    pub fn skip(&mut self, next_needed: impl Fn(Offset) -> Offset) {
        loop {
            let needed = next_needed(self.next);
            self.next = self.passed.next_missing(needed);
            if self.next == needed {
                return;
            }
        }
    }

    /// A read has passed these offsets. No later record is due before their append.
    pub fn pass(&mut self, offsets: Range<Offset>, appended: Wall) {
        if offsets.contains(&self.next) {
            self.next = offsets.end;
            self.time = self.time.max(Some(appended));
        }
    }

    /// Makes a record unread again, if it comes just before the unread ones. Returns whether it does.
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

    /// Continues at the first unread offset from `start` on.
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
