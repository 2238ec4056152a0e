//! The scrub reads all sealed segments slowly, again and again, and compares every entry with its checksum. Otherwise
//! data that is never read could be corrupt unnoticed until the other copies are corrupt too. The active segment is left
//! out, unless a reader has met damage in it, since the next recovery reads it anyway.
//!
//! It reads as a follower would, releases the memory at once, and keeps to the configured speed. A corrupt entry is
//! reported like any other ([`crate::Log::readable_end`], [`crate::LogEvent::Damaged`]).
//!
//! The same reads also do a *search*. A consumer's read only learns that a segment is damaged, but
//! a repair needs the LSN. The scrub then jumps to that segment, and reads it at full speed.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use crate::state::tail::Tail;
use crate::step::{Common, LaneRead, ReadId};
use crate::store::segments::Segments;

/// Bytes per read.
pub const SCRUB_READ_BYTES: u32 = 256 << 10;
/// Pause after all segments have been read.
const REST: Nanos = Nanos::from_secs(60);
/// Pause if too many other reads wait for the disk.
const BUSY_PAUSE: Nanos = Nanos::from_millis(100);

#[derive(Debug, Default)]
pub struct Scrub {
    /// LSN of the next entry to read.
    next: Lsn,
    /// Time of the next read.
    due: Monotonic,
    reading: Option<ReadInFlight>,
    /// A reader has met damage in a segment that ends at this LSN. Up to there the scrub makes no pauses and runs even
    /// if it is disabled, to find the corrupt entry.
    damage_search_end: Option<Lsn>,
    /// Sequence of the segment that was searched last.
    searched: Option<u64>,
}

#[derive(Debug)]
struct ReadInFlight {
    id: ReadId,
    /// A search has begun elsewhere since, so this read must not move the scrub's position.
    is_superseded: bool,
}

impl Scrub {
    /// True while the log searches for a corrupt entry that a reader has met.
    pub fn is_searching(&self) -> bool {
        self.damage_search_end.is_some()
    }

    /// Searches a segment, which has the entries from `first` up to `end`, for a corrupt entry.
    pub fn search(&mut self, sequence: u64, first: Lsn, end: Lsn) {
        // A segment in which the last search found nothing is not searched again at once.
        if self.searched != Some(sequence) {
            self.searched = Some(sequence);
            self.next = first;
            if let Some(read) = &mut self.reading {
                read.is_superseded = true;
            }
            self.damage_search_end = Some(end);
            self.due = Monotonic(0);
        }
    }

    /// The last search has found a corrupt entry, so the segment may be searched for more.
    pub fn forget_last_search(&mut self) {
        self.searched = None;
    }

    /// Time of the next read, if there will be one.
    pub fn deadline(&self, common: &Common, segments: &Segments) -> Option<Monotonic> {
        let is_on = common.config.scrub_bytes_per_second > 0 && !segments.sealed().is_empty();
        let reads_on = self.reading.is_none() && (is_on || self.is_searching());
        reads_on.then_some(self.due)
    }

    /// The LSN from which to read now. `None`: all segments have been read, and the scrub rests.
    pub fn next_read(&mut self, segments: &Segments, tail: &Tail, now: Monotonic) -> Option<Lsn> {
        // The next entry may have been dropped meanwhile. The scrub goes on with the next segment
        // then.
        let next = self.next;
        let mut sealed = segments.sealed_with_entries();
        let sealed = sealed.find(|sealed| sealed.end_lsn.min(tail.durable_end) > next);
        // Only a search goes on into the durable part of the active segment.
        let searches = self.damage_search_end.is_some_and(|end| end > next);
        let active = segments.active_first_lsn().filter(|_| searches && next < tail.durable_end);
        if let Some(first_lsn) = sealed.map(|sealed| sealed.first_lsn).or(active) {
            self.next = next.max(first_lsn);
            return Some(self.next);
        }

        // The end is reached. The next round begins at the oldest segment.
        let oldest = segments.sealed_with_entries().next();
        self.next = oldest.map_or(Lsn(0), |oldest| oldest.first_lsn);
        self.damage_search_end = None;
        self.due = now + REST;
        None
    }

    /// The next read was ordered. `None`: too many other reads wait.
    pub fn on_ordered(&mut self, read: Option<ReadId>, now: Monotonic) {
        self.reading = read.map(|id| ReadInFlight { id, is_superseded: false });
        if read.is_none() {
            self.due = now + BUSY_PAUSE;
        }
    }

    pub fn is_reading(&self, read: ReadId) -> bool {
        self.reading.as_ref().is_some_and(|reading| reading.id == read)
    }

    /// The read is done. Plans the next one.
    pub fn on_read(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        answer: LaneRead,
        now: Monotonic,
    ) {
        let (next, bytes) = match answer {
            LaneRead::Ready { end, bytes } => (end.max(self.next.next()), bytes),
            LaneRead::Unreadable { lsn, .. } => {
                common.counters.scrub_corrupt_entries += 1;
                // Skip the rest of a segment that the cleaner has rewritten. It has gap entries,
                // which stand for many LSNs, and a corrupt one would be reported for each. A repair
                // checks the rest of the segment.
                let rewritten =
                    segments.sealed_with(lsn).filter(|sealed| sealed.replaces_through.is_some());
                (
                    rewritten.map_or(lsn.max(self.next).next(), |sealed| sealed.end_lsn),
                    SCRUB_READ_BYTES,
                )
            }
            // The read is repeated after the usual pause.
            _ => (self.next, SCRUB_READ_BYTES),
        };

        if self.reading.take().is_some_and(|read| !read.is_superseded) {
            self.next = next;
        }
        common.counters.scrub_bytes += u64::from(bytes);
        if self.damage_search_end.is_some_and(|end| self.next >= end) {
            self.damage_search_end = None;
        }

        // The pause is the time that these bytes may take at the configured speed.
        let rate = match self.damage_search_end {
            Some(_) => u64::MAX,
            None => common.config.scrub_bytes_per_second.max(1),
        };
        let pause = u64::from(bytes).saturating_mul(1_000_000_000) / rate;
        self.due = now + Nanos(pause);
    }
}
