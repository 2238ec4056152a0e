//! Computes a consumer's lag: counts the records that it will receive from a given offset, and finds the first of them.
//!
//! Markers, aborted records and offsets removed by compaction do not count as lag. They can be identified only by
//! reading batch headers. Such reads add up, because monitoring tools query every partition of every group. The search
//! therefore reads only a little, and counts the unread offsets as records. A consumer that has caught up gets exactly
//! 0, and one that is far behind gets an upper bound.
//!
//! Records of open transactions count, because they may still be committed. `offsets.rs` runs the reads.

use corelog_base::io::memory::Piece;
use corelog_log::{Log, Read};
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::entry::{Entries, EntryHeader};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::OffsetsAnswer;
use corelog_step::Cx;
use corelog_step::work::cost;

/// A backlog of more offsets than this is not counted exactly. Such a backlog is read only if it contains aborted
/// records. If it contains none, a real record must be near its start.
pub(super) const EXACT_OFFSETS_MAX: u64 = 1_000;

/// Size of one read, in bytes.
pub(super) const READ_BYTES: u32 = 16 << 10;

/// Once the search has found a record, it stops after reading this many bytes. If it finds no record, it stops at the
/// larger limit below.
const COUNTED_BYTES_MAX: u64 = 64 << 10;
const SKIPPED_BYTES_MAX: u64 = 16 << 20;

/// The result of a search that counts all offsets from `start` on as records, except for those in offset jumps.
pub(super) fn unread_from(bounds: &OffsetsAnswer, start: Offset) -> Offset {
    Offset(bounds.committed_end.0 - bounds.jumps.count(start..bounds.committed_end))
}

#[derive(Debug)]
pub(super) struct BacklogSearch {
    /// Offsets below this one have been counted.
    next: Offset,
    record_count: u64,
    /// Append time of the first record. Until one is found, this is the append time of the last batch, in case the
    /// search stops early.
    oldest_time: Option<i64>,
    read_bytes: u64,
    /// A read has failed, so the remaining offsets count as records.
    is_stuck: bool,
}

impl BacklogSearch {
    pub fn new(start: Offset) -> Self {
        Self { next: start, record_count: 0, oldest_time: None, read_bytes: 0, is_stuck: false }
    }

    /// Returns the offset to read from, or `None` if the search is over. `bounds` holds the partition's bounds at the
    /// start of the search.
    pub fn next_read(&self, bounds: &OffsetsAnswer) -> Option<Offset> {
        let has_enough = match self.record_count {
            0 => self.read_bytes >= SKIPPED_BYTES_MAX,
            _ => {
                let left = bounds.jumps.count(self.next..bounds.stable_end);
                self.read_bytes >= COUNTED_BYTES_MAX || !(1..=EXACT_OFFSETS_MAX).contains(&left)
            }
        };
        (self.next < bounds.committed_end && !has_enough && !self.is_stuck).then_some(self.next)
    }

    /// Handles the result of a read. Nothing changes while the log is waiting or busy.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        bounds: &OffsetsAnswer,
        log: &Log,
        read: Read,
        pieces: &[Piece],
    ) {
        match read {
            Read::Waiting(_) | Read::Loading(_) | Read::Busy => {}
            Read::Ready { bytes } => {
                let before = self.next;
                let entries = pieces.iter().flat_map(|piece| Entries::new(cx.memory.piece(*piece)));
                for (entry, body) in entries.map_while(Result::ok) {
                    self.count_batch(bounds, log, &entry, body);
                }
                cx.work.add(cost::copy(bytes.into()));
                self.read_bytes += u64::from(bytes);
                self.is_stuck = self.next == before;
            }
            // Compaction has removed all remaining records.
            Read::AtEnd => self.next = bounds.committed_end,
            Read::OutOfRange { log_start, .. } if log_start > self.next => self.next = log_start,
            _ => self.is_stuck = true,
        }
    }

    fn count_batch(&mut self, bounds: &OffsetsAnswer, log: &Log, entry: &EntryHeader, body: &[u8]) {
        let first = entry.base_offset.max(self.next);
        self.next = entry.next_offset().min(bounds.committed_end).max(self.next);
        let offset_count = bounds.jumps.count(first..self.next);

        // Past the last stable offset, all offsets count, so that clients can tell when a group is waiting for a
        // transaction.
        let header = BatchHeader::decode(body).ok().filter(|_| first < bounds.stable_end);
        let is_aborted = log.aborted_range(bounds.partition, entry.base_offset, body).is_some();
        let record_count = match header {
            Some(header) if header.flags.is_control() || is_aborted => 0,
            Some(header) => offset_count.min(header.record_count.into()),
            None => offset_count,
        };

        if self.record_count == 0 {
            self.oldest_time = Some(entry.append_time);
        }
        self.record_count += record_count;
    }

    /// The result of a finished search. `now_ms` is the time on the leader's clock.
    pub fn answer(&self, bounds: &OffsetsAnswer, now_ms: i64) -> OffsetsAnswer {
        let end = bounds.committed_end.0;
        let backlog = self.record_count + bounds.jumps.count(self.next..bounds.committed_end);
        if backlog == 0 {
            return *bounds;
        }
        let age_ms =
            self.oldest_time.map(|time| now_ms.saturating_sub(time).max(0).cast_unsigned());
        OffsetsAnswer { offset_at: Some(Offset(end.saturating_sub(backlog))), age_ms, ..*bounds }
    }
}
