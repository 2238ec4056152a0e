//! Selects one partition's batches, for consumers and for lookups by time.
//!
//! The cursor (`cursor.rs`) scans the entries of all partitions in a segment, and passes each header to a
//! [`PartitionSelection`]. A consumer read takes batches until it has enough. A lookup takes no batches and ends with a
//! [`Verdict`]. A read that hits damage also ends with a verdict.

use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::cursor::{Choice, Selection};
use crate::format::footer::IndexEntry;

/// What a partition read is looking for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// A read of about `bytes_max` bytes of records. Compaction may have removed offsets below `compacted_end`.
    Records { bytes_max: u32, compacted_end: Offset },
    /// A lookup of the first offset whose append time is at least `time`, in ms since the Unix epoch. Entries below the
    /// LSN `from` count as older than `time`, regardless of their append times.
    Time { time: i64, from: Lsn },
}

/// The result of a read that returns no batches: either damage at the requested offset or the outcome of a lookup.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The offsets from the requested one up to `to` are unreadable. `None` means up to the partition's end in this
    /// segment.
    Corrupt { to: Option<Offset> },
    /// The offsets from the requested one up to `to` are lost on all replicas.
    MarkedLost { to: Offset },
    /// The search has succeeded: this batch answers [`Question::Time`].
    Time { offset: Offset, lsn: Lsn, append_time: i64 },
    /// The entry with this offset is missing, and may be the answer to [`Question::Time`].
    TimeUnknown(Offset),
    /// No batch of this segment answers [`Question::Time`].
    NotHere,
}

/// The progress of one read through the offsets of its partition.
#[derive(Debug)]
pub struct PartitionSelection {
    partition: PartitionId,
    /// Next requested offset.
    wanted: Offset,
    /// First offset that must not be served. A sealed segment may still have write groups in flight.
    end: Offset,
    question: Question,
}

impl PartitionSelection {
    /// Selects the offsets from `wanted` up to `end`.
    pub fn new(partition: PartitionId, wanted: Offset, end: Offset, question: Question) -> Self {
        Self { partition, wanted, end, question }
    }

    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    pub fn wanted(&self) -> Offset {
        self.wanted
    }

    pub fn end(&self) -> Offset {
        self.end
    }

    pub fn question(&self) -> Question {
        self.question
    }

    /// The partition's index entry at which the read starts.
    pub fn start_index_entry(&self, index_entries: &[IndexEntry]) -> Option<IndexEntry> {
        let from = match self.question {
            Question::Records { .. } => Lsn(0),
            Question::Time { from, .. } => from,
        };

        // Find the last index entry that starts at or before the wanted entry, and ignore all earlier index entries.
        let after = index_entries.partition_point(|index_entry| {
            index_entry.offset <= self.wanted.0 || index_entry.lsn <= from.0
        });
        let index_entries = &index_entries[after.saturating_sub(1)..];

        // An index entry records the latest time of the batches that it covers, so a lookup can skip the index entries
        // that are too old.
        match self.question {
            Question::Records { .. } => index_entries.first(),
            Question::Time { time, .. } => index_entries
                .iter()
                .find(|index_entry| index_entry.time >= time)
                .or(index_entries.last()),
        }
        .copied()
    }
}

impl Selection for PartitionSelection {
    type End = Verdict;

    fn choose(&mut self, header: &EntryHeader, found_bytes: u32) -> Choice<Verdict> {
        let is_wanted = header.kind == EntryKind::Batch
            && header.partition == self.partition
            && header.next_offset() > self.wanted;
        if !is_wanted {
            return Choice::Skip;
        }
        if header.next_offset() > self.end {
            return Choice::End(self.on_end(header.lsn));
        }

        match self.question {
            Question::Time { time, from } if header.append_time >= time && header.lsn >= from => {
                let EntryHeader { lsn, append_time, .. } = *header;
                Choice::End(Verdict::Time {
                    offset: header.base_offset.max(self.wanted),
                    lsn,
                    append_time,
                })
            }
            Question::Time { .. } => {
                self.wanted = header.next_offset();
                Choice::Skip
            }
            // The batch begins after the wanted offset. Compaction explains missing offsets only below `compacted_end`,
            // so the offsets before this batch are lost.
            Question::Records { compacted_end, .. }
                if header.base_offset > self.wanted.max(compacted_end) =>
            {
                Choice::End(Verdict::Corrupt { to: Some(header.base_offset) })
            }
            Question::Records { bytes_max, .. } => {
                // Always take the first batch, regardless of its size. Otherwise a consumer would never get past a
                // batch that exceeds the limit.
                let bytes = u64::from(found_bytes) + header.entry_bytes() as u64;
                let is_enough = found_bytes > 0 && bytes > u64::from(bytes_max);
                if is_enough { Choice::Enough } else { Choice::Take }
            }
        }
    }

    fn on_taken(&mut self, header: &EntryHeader) {
        self.wanted = header.next_offset();
    }

    fn on_corrupt(&self, header: &EntryHeader) -> Verdict {
        Verdict::Corrupt { to: Some(header.next_offset()) }
    }

    fn on_marked_lost(&self, header: &EntryHeader) -> Option<Verdict> {
        Some(Verdict::MarkedLost { to: header.next_offset() })
    }

    /// The missing entries may belong to other partitions, so the read continues. But a later hole in the offsets can no
    /// longer be attributed to compaction.
    fn on_missing(&mut self, _next: Lsn, _found: Lsn) -> Option<Verdict> {
        if let Question::Records { compacted_end, .. } = &mut self.question {
            *compacted_end = Offset(0);
        }
        None
    }

    fn on_end(&self, _next: Lsn) -> Verdict {
        match self.question {
            // The segment should have contained the wanted offset, so report corruption.
            Question::Records { .. } => Verdict::Corrupt { to: None },
            Question::Time { .. } if self.wanted >= self.end => Verdict::NotHere,
            Question::Time { .. } => Verdict::TimeUnknown(self.wanted),
        }
    }

    fn is_past_end(&self, _next: Lsn) -> bool {
        false
    }
}
