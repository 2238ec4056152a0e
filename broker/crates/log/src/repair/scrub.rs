//! The scrub slowly and continuously rereads all sealed segments, and verifies every entry's checksum. Otherwise,
//! corruption in data that is never read could go unnoticed until the other replicas are corrupt too. The active
//! segment is skipped, since the next recovery reads it anyway.
//!
//! The scrub reads as a follower would, and releases the memory immediately. A corrupt entry is reported like any other
//! ([`crate::Log::readable_end`], [`crate::LogEvent::Damaged`]). The manifest stores the progress of the current pass.
//!
//! A pass goes from the newest segment to the oldest. In the other direction, it would never finish in a log that is
//! written faster than it is scrubbed, and would never return to the old segments of long-lived topics.
//!
//! The duration of a pass is the same for all logs on a disk, and each log spreads its reads evenly over that time.
//! Together, the logs therefore stay within the disk's rate limit without any coordination, even across shards.
//!
//! The same reads are also used to search for a corrupt entry. A consumer's read reveals only that a segment is
//! damaged, but a repair needs the LSN of the corrupt entry. The scrub then interrupts its pass and reads that segment
//! at full speed.

use std::ops::Range;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::Lsn;

use crate::state::tail::Tail;
use crate::step::{Common, LaneRead, ReadId};
use crate::store::segments::Segments;

/// Bytes per read.
pub const SCRUB_READ_BYTES: u32 = 256 << 10;
/// Minimum pause between two passes.
const REST: Nanos = Nanos::from_secs(60);
/// Backoff after a failed read, or when too many other reads are waiting for the disk.
const BUSY_PAUSE: Nanos = Nanos::from_millis(100);
/// In a small log, the pause between two reads can last days. The log may grow in the meantime, so the pause is
/// recomputed at this interval.
const RECOMPUTE_AFTER: Nanos = Nanos::from_secs(60);

#[derive(Debug, Default)]
pub struct Scrub {
    /// LSN of the next entry that the pass reads. `None` between two passes.
    next: Option<Lsn>,
    /// The pass's latest read, which determines the pause before the next one.
    last_read: Option<CompletedRead>,
    /// The entries that a search still has to read. A search never pauses, and runs even if the scrub is disabled.
    search: Option<Range<Lsn>>,
    /// Sequence number of the most recently searched segment.
    searched: Option<u64>,
    /// When [`Self::next_read`] should be called next.
    due: Monotonic,
    reading: Option<ReadInFlight>,
}

#[derive(Clone, Copy, Debug)]
struct CompletedRead {
    at: Monotonic,
    /// Bytes read from the disk. This includes write group padding, which can be many times the size of the entries.
    disk_bytes: u64,
    /// How many bytes of the log the read verified. This is less than `disk_bytes` if the read ends within an entry.
    /// The next read then rereads that entry.
    checked_bytes: u64,
}

#[derive(Debug)]
struct ReadInFlight {
    id: ReadId,
    from: Lsn,
    /// The scrub's byte counter before this read.
    bytes_before: u64,
}

impl Scrub {
    /// Resumes the pass whose position an earlier process stored.
    pub fn resume_at(&mut self, next: Option<Lsn>) {
        self.next = next;
    }

    /// LSN of the next entry that the pass reads. `None` between two passes.
    pub fn position(&self) -> Option<Lsn> {
        self.next
    }

    /// Whether the log is searching for a corrupt entry that a reader has hit.
    pub fn is_searching(&self) -> bool {
        self.search.is_some()
    }

    /// Searches a segment, which has the entries from `first` up to `end`, for a corrupt entry.
    pub fn search(&mut self, sequence: u64, first: Lsn, end: Lsn) {
        // Do not search the same segment again right away if the last search found nothing in it.
        if self.searched != Some(sequence) {
            self.searched = Some(sequence);
            self.search = Some(first..end);
            self.due = Monotonic(0);
        }
    }

    /// Called when the last search found a corrupt entry, so that the same segment may be searched again for more
    /// corrupt entries.
    pub fn forget_last_search(&mut self) {
        self.searched = None;
    }

    /// When [`Self::next_read`] is due, if ever.
    pub fn deadline(&self, common: &Common, segments: &Segments) -> Option<Monotonic> {
        let is_on = common.config.scrub_bytes_per_second > 0 && !segments.sealed().is_empty();
        let reads_on = self.reading.is_none() && (is_on || self.is_searching());
        reads_on.then_some(self.due)
    }

    /// The LSN to read from now, or `None` during a pause.
    pub fn next_read(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        tail: &Tail,
        now: Monotonic,
    ) -> Option<Lsn> {
        if let Some(search) = self.search.take() {
            // The durable part of the active segment is read only by a search for a corrupt entry, not by the regular
            // pass.
            let in_active = segments.active_first_lsn().map(|first| first.max(search.start));
            let from = next_sealed_entry(segments, tail, search.start).or(in_active);
            self.search = from.map(|from| from..search.end).filter(|rest| !rest.is_empty());
            if let Some(rest) = &self.search {
                return Some(rest.start);
            }
        }
        if common.config.scrub_bytes_per_second == 0 {
            return None;
        }

        if let Some(read) = self.last_read {
            let pause_end = read.at + pause_after(read, common, segments);
            if now < pause_end {
                self.due = pause_end.min(now + RECOMPUTE_AFTER);
                return None;
            }
        }

        // The pass continues with the segment that contains its position, or else with the next older one.
        let position = self.next.unwrap_or(Lsn(u64::MAX));
        let durable =
            segments.sealed_with_entries().filter(|sealed| sealed.end_lsn <= tail.stored_end);
        let sealed = durable.take_while(|sealed| sealed.first_lsn <= position).last();
        let next = sealed
            .map(|sealed| if position < sealed.end_lsn { position } else { sealed.first_lsn });

        // The pass is over if retention has deleted all the segments that the pass had yet to read.
        if next.is_none() {
            self.end_pass(common, now);
        }
        self.next = next;
        next
    }

    /// Advances the pass past the entries that were read.
    fn advance_pass(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        read: Range<Lsn>,
        now: Monotonic,
    ) {
        let own = segments.sealed_with(read.start);
        if own.is_none_or(|own| read.end < own.end_lsn) {
            self.next = Some(read.end);
            return;
        }

        let older = segments.sealed_with_entries().take_while(|older| older.end_lsn <= read.start);
        match older.last() {
            Some(older) => self.next = Some(older.first_lsn),
            None => self.end_pass(common, now),
        }
    }

    fn end_pass(&mut self, common: &mut Common, now: Monotonic) {
        common.counters.scrub_passes += u64::from(self.next.take().is_some());
        self.due = now + REST;
    }

    /// Called after the read from this LSN was requested. `None` means that too many other reads are waiting.
    pub fn on_submitted(
        &mut self,
        read: Option<ReadId>,
        from: Lsn,
        bytes_before: u64,
        now: Monotonic,
    ) {
        self.reading = read.map(|id| ReadInFlight { id, from, bytes_before });
        if read.is_none() {
            self.due = now + BUSY_PAUSE;
        }
    }

    pub fn is_reading(&self, read: ReadId) -> bool {
        self.reading.as_ref().is_some_and(|reading| reading.id == read)
    }

    /// Called when the read has finished.
    pub fn on_read(
        &mut self,
        common: &mut Common,
        segments: &Segments,
        answer: LaneRead,
        now: Monotonic,
    ) {
        let Some(ReadInFlight { from, bytes_before, .. }) = self.reading.take() else { return };
        let next = match answer {
            LaneRead::Ready { end, .. } => end.max(from.next()),
            LaneRead::Unreadable { lsn, .. } => {
                common.counters.scrub_corrupt_entries += 1;
                // If the cleaner has rewritten this segment, skip the rest of it, because the repair checks the whole
                // segment anyway. A rewritten segment has gap entries, and a corrupt gap would be reported once for
                // each of the many LSNs that it covers.
                let rewritten =
                    segments.sealed_with(lsn).filter(|sealed| sealed.replaces_through.is_some());
                rewritten.map_or(lsn.max(from).next(), |sealed| sealed.end_lsn)
            }
            _ => from,
        };
        self.due = if next == from { now + BUSY_PAUSE } else { now };

        // A search may have started since this read was issued, so use the read's start LSN to decide whether it
        // advances the search or the regular pass.
        if let Some(search) = self.search.as_mut().filter(|search| search.start == from) {
            search.start = next;
            self.search.take_if(|search| search.is_empty());
        } else if self.next == Some(from) {
            self.advance_pass(common, segments, from..next, now);
            let disk_bytes = common.counters.scrub_bytes - bytes_before;
            let checked_bytes = estimate_bytes(segments, from..next);
            self.last_read = Some(CompletedRead { at: now, disk_bytes, checked_bytes });
            if self.is_searching() {
                self.due = now;
            }
        }
    }
}

/// The first durable entry at or after this LSN that is in a sealed segment. Earlier segments may have been dropped.
fn next_sealed_entry(segments: &Segments, tail: &Tail, from: Lsn) -> Option<Lsn> {
    let mut sealed = segments.sealed_with_entries();
    let sealed = sealed.find(|sealed| sealed.end_lsn.min(tail.stored_end) > from)?;
    Some(sealed.first_lsn.max(from))
}

/// Estimates how many of the segment's bytes these entries occupy, assuming that all entries in the segment have the
/// same size.
fn estimate_bytes(segments: &Segments, entries: Range<Lsn>) -> u64 {
    let Some(sealed) = segments.sealed_with(entries.start) else { return 0 };
    let count = entries.end.min(sealed.end_lsn).0 - entries.start.0;
    let total = sealed.end_lsn.0 - sealed.first_lsn.0;
    (u128::from(sealed.write_groups_end) * u128::from(count) / u128::from(total)) as u64
}

/// Returns the pause after a read. If the read covered a certain fraction of the log, the pause is the same fraction of
/// the scrub interval. The pause is longer if the disk's rate limit requires that.
fn pause_after(read: CompletedRead, common: &Common, segments: &Segments) -> Nanos {
    let config = &common.config;
    let log_bytes: u64 = segments.sealed().iter().map(|sealed| sealed.write_groups_end).sum();
    let log_bytes = log_bytes.max(read.disk_bytes).max(read.checked_bytes).max(1);
    let share = |pass: u128, bytes: u64| pass * u128::from(bytes) / u128::from(log_bytes);

    // Use the file system's used space as the amount to scrub, because it includes the logs of all shards and of all
    // data directories on that file system.
    let used_bytes = config.disk_bytes.zip(common.free_bytes);
    let used_bytes = used_bytes.map_or(0, |(total, free)| total.saturating_sub(free));
    let at_rate_limit = u128::from(used_bytes.max(log_bytes)) * u128::from(Nanos::from_secs(1).0)
        / u128::from(config.scrub_bytes_per_second);
    let pause = share(config.scrub_interval.0.into(), read.checked_bytes)
        .max(share(at_rate_limit, read.disk_bytes));

    // The bound prevents an overflow when the pause is added to a timestamp.
    Nanos(pause.min(u128::from(u64::MAX / 2)) as u64)
}
