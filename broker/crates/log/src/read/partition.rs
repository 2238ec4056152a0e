//! Selects the batches of one partition, for consumers and for searches by time.

use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::cursor::{Choice, Selection};
use crate::format::footer::IndexPoint;

/// The question that a read of a partition answers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// About this many bytes of records.
    /// Offsets below `compacted_end` may have been removed.
    Records { bytes_max: u32, compacted_end: Offset },
    /// The first offset with this append time or a later one, in ms since the Unix epoch.
    /// Entries below `from` are older, whatever their append times say.
    Time { time: i64, from: Lsn },
}

/// Why a read of a partition ends without records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NoRecords {
    /// The offsets from the requested one up to `to` are unreadable. `None`: up to the partition's end in this segment.
    Corrupt { to: Option<Offset> },
    /// The offsets from the requested one up to `to` are lost on all replicas.
    MarkedLost { to: Offset },
    /// Answers [`Question::Time`].
    Time { offset: Offset, lsn: Lsn, append_time: i64 },
    /// The entry with this offset is missing, and may be the answer to [`Question::Time`].
    TimeUnknown(Offset),
    /// No batch of this segment answers [`Question::Time`].
    NotHere,
}

#[derive(Debug)]
pub struct PartitionSelection {
    partition: PartitionId,
    /// Next requested offset.
    wanted: Offset,
    /// First offset that must not be served. A sealed segment may still have commits in flight.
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

    /// The point of the partition's index at which the read starts.
    pub fn start_point(&self, points: &[IndexPoint]) -> Option<IndexPoint> {
        let from = match self.question {
            Question::Records { .. } => Lsn(0),
            Question::Time { from, .. } => from,
        };
        let after =
            points.partition_point(|point| point.offset <= self.wanted.0 || point.lsn <= from.0);
        let points = &points[after.saturating_sub(1)..];
        match self.question {
            Question::Records { .. } => points.first(),
            Question::Time { time, .. } => {
                points.iter().find(|point| point.time >= time).or(points.last())
            }
        }
        .copied()
    }
}

impl Selection for PartitionSelection {
    type End = NoRecords;

    fn choose(&mut self, header: &EntryHeader, found_bytes: u32) -> Choice<NoRecords> {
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
                Choice::End(NoRecords::Time {
                    offset: header.base_offset.max(self.wanted),
                    lsn,
                    append_time,
                })
            }
            Question::Time { .. } => {
                self.wanted = header.next_offset();
                Choice::Skip
            }
            Question::Records { compacted_end, .. }
                if header.base_offset > self.wanted.max(compacted_end) =>
            {
                Choice::End(NoRecords::Corrupt { to: Some(header.base_offset) })
            }
            Question::Records { bytes_max, .. } => {
                let bytes = u64::from(found_bytes) + header.entry_bytes() as u64;
                let is_enough = found_bytes > 0 && bytes > u64::from(bytes_max);
                if is_enough { Choice::Enough } else { Choice::Take }
            }
        }
    }

    fn on_taken(&mut self, header: &EntryHeader) {
        self.wanted = header.next_offset();
    }

    fn on_corrupt(&self, header: &EntryHeader) -> NoRecords {
        NoRecords::Corrupt { to: Some(header.next_offset()) }
    }

    fn on_marked_lost(&self, header: &EntryHeader) -> Option<NoRecords> {
        Some(NoRecords::MarkedLost { to: header.next_offset() })
    }

    /// Missing entries may belong to other partitions. A jump in the offsets shows later, and is not compaction then.
    fn on_missing(&mut self, _next: Lsn, _found: Lsn) -> Option<NoRecords> {
        if let Question::Records { compacted_end, .. } = &mut self.question {
            *compacted_end = Offset(0);
        }
        None
    }

    fn on_end(&self, _next: Lsn) -> NoRecords {
        match self.question {
            Question::Records { .. } => NoRecords::Corrupt { to: None },
            Question::Time { .. } if self.wanted >= self.end => NoRecords::NotHere,
            Question::Time { .. } => NoRecords::TimeUnknown(self.wanted),
        }
    }

    fn is_past_end(&self, _next: Lsn) -> bool {
        false
    }

    fn searched(&self) -> Option<Lsn> {
        None
    }
}
