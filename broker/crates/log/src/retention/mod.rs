//! Advances log start offsets: by age, by size, and on request. The leader appends the new offsets as an entry, and
//! every replica applies them when that entry is committed. This module touches no files; `clean` reclaims the space
//! later.
//!
//! Ages come from the index, which has one index entry for every two seconds of a partition's data. So a log start
//! offset advances on time, regardless of where segments end and what else they contain.
//!
//! ```text
//! wanted (here) ─ announced by an entry ─ committed (`state/starts.rs`) ─ space freed (`clean`)
//! ```
//! This file searches the segments, and `bucket` searches the records that were evicted from the disks.

pub mod bucket;

use std::collections::BTreeMap;

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::memory::{Memory, Slot};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::format::footer::{IndexEntry, SegmentIndex};
use crate::format::housekeeping::ClockStep;
use crate::format::{blocks, footer};
use crate::state::clock::corrected_time_max;
use crate::state::partitions::{Partition, Partitions};
use crate::state::starts::{LogStarts, PendingStarts};
use crate::step::{Common, Io, LogEvent, Purpose, Startup};
use crate::store::segment::IndexLocation;
use crate::store::segments::Segments;

/// Maximum number of footers that the search reads before its results are appended as a log start entry. The limit lets
/// the cleaner reclaim space while a long search is still running.
const FOOTERS_PER_ENTRY: usize = 16;

#[derive(Debug, Default)]
pub struct Retainer {
    /// The new log start offsets that the leader will put into its next log start entry.
    wanted: BTreeMap<PartitionId, Offset>,
    /// The offsets up to which records are too old, in partitions that have queues. Those records may be unfinished jobs,
    /// so the queues decide how many of them go.
    aged: BTreeMap<PartitionId, Offset>,

    footer: Footer,
    /// Number of footers read since the first log start offset was added to `wanted`.
    footers_read: usize,
}

/// The footer of a sealed segment, while the search is using it to find that segment's expired records.
#[derive(Debug, Default)]
enum Footer {
    #[default]
    None,
    Reading {
        sequence: u64,
        slot: Slot,
    },
    /// The footer has been read. `index` is empty if the footer was unreadable.
    Read {
        nonce: u64,
        index: SegmentIndex,
    },
}

/// The lane's time, in ms since the Unix epoch, and the jumps that it has made.
#[derive(Clone, Copy)]
pub struct LaneTime<'a> {
    pub now: i64,
    pub steps: &'a [ClockStep],
}

/// The offset and LSN at which a partition's batches in one segment end. Both are upper bounds.
#[derive(Clone, Copy)]
struct PartEnd {
    offset: u64,
    lsn: Lsn,
}

impl Retainer {
    /// Requests a log start offset of at least `start`, capped at the high watermark.
    pub fn request(&mut self, partition: &Partition, start: Offset) {
        let start = start.min(partition.high_watermark);
        if start > self.start_of(partition) {
            self.wanted.insert(partition.id, start);
        }
    }

    /// Like [`Self::request`], for the records that retention has found. Leaves them to the partition's queues, if it has any.
    pub fn expire(
        &mut self,
        common: &mut Common,
        partitions: &Partitions,
        id: PartitionId,
        start: Offset,
    ) {
        let Some(partition) = partitions.get(id) else { return };
        let has_queues =
            partitions.get(id.queue_state()).is_some_and(|state| state.next_offset > Offset(0));
        if !has_queues && !partition.has_queues {
            self.request(partition, start);
        } else if start > self.searched_end(partition) {
            self.aged.insert(id, start);
            common.events.push_back(LogEvent::JobsAged(id));
        }
    }

    /// The offset up to which a partition's records only wait for its queues.
    pub fn aged_end(&self, partition: PartitionId) -> Option<Offset> {
        self.aged.get(&partition).copied()
    }

    /// Called when a partition's retention has changed, the partition is gone, or its queues have missed the event.
    pub fn forget_aged(&mut self, partition: PartitionId) {
        self.aged.remove(&partition);
    }

    /// Makes a new leader search again, and so notify the queues.
    pub fn forget_all_aged(&mut self) {
        self.aged.clear();
    }

    /// Where the search for old records continues.
    fn searched_end(&self, partition: &Partition) -> Offset {
        self.start_of(partition).max(self.aged_end(partition.id).unwrap_or_default())
    }

    /// The log start offset that will apply once all pending changes are committed.
    fn start_of(&self, partition: &Partition) -> Offset {
        let wanted = self.wanted.get(&partition.id).copied().unwrap_or_default();
        wanted.max(partition.log_start).max(partition.log_start_announced)
    }

    /// Returns the log start offsets to append now. Returns `None` if the search is using a footer, or if the previous
    /// log start entry is not committed yet.
    pub fn due(&self, pending: &PendingStarts) -> Option<LogStarts> {
        let is_ready = !pending.has_log_starts() && matches!(self.footer, Footer::None);
        let starts = self.wanted.iter().map(|(partition, start)| (*partition, *start));
        (is_ready && !self.wanted.is_empty()).then(|| starts.collect())
    }

    pub fn has_wanted(&self) -> bool {
        !self.wanted.is_empty()
    }

    pub fn is_wanted(&self, partition: PartitionId) -> bool {
        self.wanted.contains_key(&partition)
    }

    /// Clears the wanted log start offsets, because they have been appended or because this replica is not the leader.
    pub fn clear_wanted(&mut self) {
        self.wanted.clear();
        self.footers_read = 0;
    }

    pub fn is_reading(&self, segment: u64) -> bool {
        matches!(self.footer, Footer::Reading { sequence, .. } if sequence == segment)
    }

    /// Finds the expired records. If this function issues a footer read, the function is called again when the read
    /// completes.
    pub fn find_expired(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        segments: &Segments,
        partitions: &mut Partitions,
        time: LaneTime<'_>,
    ) {
        if matches!(self.footer, Footer::Reading { .. }) {
            return;
        }
        let footer = std::mem::take(&mut self.footer);

        // Sequence of the oldest segment whose footer must be read. `u64::MAX` matches no segment.
        let mut needed = u64::MAX;
        let mut expired = LogStarts::new();
        for partition in &mut partitions.list {
            let has_records = !partition.deleted && partition.log_start < partition.high_watermark;
            let Some(retention) = partition.retention.filter(|_| has_records) else { continue };
            if let Some(bytes) = retention.bytes {
                self.expire_by_size(segments, partition, bytes);
            }
            if let Some(age_ms) = retention.age_ms.filter(|_| common.config.is_clock_confirmed) {
                let age_ms = Startup::safe_age_ms(common.config.startup, age_ms, io.now.monotonic);
                let mut search =
                    AgeSearch { end: self.searched_end(partition), partition, age_ms, time };
                needed = needed.min(search.run(segments, &footer).unwrap_or(needed));
                let AgeSearch { end, partition, .. } = search;
                expired.extend((end > self.searched_end(partition)).then_some((partition.id, end)));
            }
        }
        expired.into_iter().for_each(|(id, end)| self.expire(common, partitions, id, end));

        // Only one footer is read at a time, so pick the oldest one that any partition needs.
        if self.footers_read < FOOTERS_PER_ENTRY
            && let Some(sealed) = segments.find_sealed(needed)
            && let IndexLocation::Footer(trailer) = &sealed.index_location
        {
            let position = trailer.image_position;
            let len = blocks(trailer.index_bytes()) as u32;
            let file = sealed.file;
            let slot = io.memory.allocate(len as usize);
            // `due` holds back the wanted log start offsets while a footer is in use. If there are no such offsets, a
            // footer read delays nothing, so it does not count against the limit.
            self.footers_read += usize::from(self.has_wanted());
            self.footer = Footer::Reading { sequence: needed, slot };
            common.request(io, Purpose::Retention, DiskRequest::Read { file, position, slot, len });
        }
    }

    pub fn on_footer_read(
        &mut self,
        memory: &mut dyn Memory,
        segments: &Segments,
        done: &DiskDone,
    ) {
        let Footer::Reading { sequence, slot } = std::mem::take(&mut self.footer) else { return };
        if let Some(sealed) = segments.find_sealed(sequence)
            && let IndexLocation::Footer(trailer) = &sealed.index_location
        {
            let index = match done {
                DiskDone::Failed(_) => None,
                _ => footer::decode_whole(trailer, memory.bytes(slot), sealed.file_bytes),
            };
            self.footer = Footer::Read { nonce: sealed.nonce, index: index.unwrap_or_default() };
        }
        memory.release(slot);
    }

    /// Expires the oldest batches, while keeping at least `kept` bytes of the partition.
    ///
    /// In a sealed segment, all of the partition's batches expire together. In the active segment, they expire one
    /// index entry at a time, so that a partition with a small limit does not have to wait until the lane's large
    /// segment is full.
    fn expire_by_size(&mut self, segments: &Segments, partition: &Partition, kept: u64) {
        let mut rest = partition.bytes.saturating_sub(partition.expiry.bytes);
        if rest <= kept {
            return;
        }
        for (_, part) in segments.parts_from(partition) {
            rest = rest.saturating_sub(part.bytes - part.expired_bytes);
            if rest < kept && !is_planted(Bug::RetentionTooEager) {
                return;
            }
            self.request(partition, Offset(part.next));
        }

        if let Some(active) = segments.active()
            && let Some(part) = active.active_part(partition)
            && let Some(start) = active.index_entries().offset_with_bytes_behind(&part, kept)
        {
            self.request(partition, Offset(start));
        }
    }
}

/// Finds the batches of one partition that are older than `age_ms`.
struct AgeSearch<'a> {
    partition: &'a mut Partition,
    age_ms: u64,
    time: LaneTime<'a>,
    /// The records below this offset are too old.
    end: Offset,
}

impl AgeSearch<'_> {
    /// If the search needs a segment's footer to continue, returns that segment's sequence.
    fn run(&mut self, segments: &Segments, footer: &Footer) -> Option<u64> {
        let (age_ms, id) = (self.age_ms, self.partition.id);
        let cutoff = self.time.now.saturating_sub_unsigned(age_ms);
        // Records are allowed to outlive their retention time by some slack: 10 % of that time, clamped to between 5 s
        // and a minute. Use part of that slack (a third of whatever exceeds 5 s) to delay the search, so that each log
        // start entry covers more records. If `oldest_time` is `None`, the comparison fails and the search runs.
        let delay_ms = (age_ms / 10).min(60_000).saturating_sub(5_000) / 3;
        if self.partition.expiry.oldest_time >= Some(cutoff.saturating_sub_unsigned(delay_ms)) {
            return None;
        }

        for (sealed, part) in segments.parts_from(self.partition) {
            if part.next <= self.end.0 {
                continue;
            }
            let index = match (&sealed.index, footer) {
                (Some(index), _) => index,
                (None, Footer::Read { nonce, index }) if *nonce == sealed.nonce => index,
                (None, _) => return Some(sealed.sequence),
            };

            // Without index entries, the partition's batches in this segment expire together.
            let offset = part.first;
            let lsn = sealed.first_lsn.0;
            let whole = [IndexEntry {
                offset,
                lsn,
                position: 0,
                length: 0,
                time: part.time_max,
                timestamp_max: part.timestamp_max,
            }];
            let entries =
                index.find(id.0).map_or(&whole[..], |indexed| index.index_entries_of(indexed));
            let end = PartEnd { offset: part.next, lsn: sealed.end_lsn };
            if !self.expire_index_entries(entries, end, cutoff) {
                return None;
            }
        }

        let active = segments.active()?;
        let part = active.active_part(self.partition)?;
        let end = PartEnd { offset: part.next_offset, lsn: Lsn(u64::MAX) };
        self.expire_index_entries(
            &active.index_entries().index_entries_of(&part).decoded(),
            end,
            cutoff,
        );
        None
    }

    /// Expires the batches that these index entries cover. Returns true if all are older than `cutoff`.
    fn expire_index_entries(&mut self, entries: &[IndexEntry], end: PartEnd, cutoff: i64) -> bool {
        // Start at the index entry that contains the first record that is not known to be too old.
        let (LaneTime { now, steps }, start) = (self.time, self.end.0);
        let first = entries.partition_point(|entry| entry.offset <= start).saturating_sub(1);
        let time_of = |at: usize| {
            let next = entries.get(at + 1).map_or(end.lsn, |next| Lsn(next.lsn));
            corrected_time_max(steps, Lsn(entries[at].lsn)..next, entries[at].time, now)
        };

        // The log start offset moves to the first index entry that has not expired. Cache that index entry's time, so
        // that the next ticks can skip this search.
        let oldest = (first..entries.len()).find(|at| time_of(*at) >= cutoff);
        if oldest.unwrap_or(entries.len()) > first {
            let expired_end = Offset(oldest.map_or(end.offset, |at| entries[at].offset));
            self.end = self.end.max(expired_end.min(self.partition.high_watermark));
        }
        self.partition.expiry.oldest_time = oldest.map(time_of);
        oldest.is_none()
    }
}
