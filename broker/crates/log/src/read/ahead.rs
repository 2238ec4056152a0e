//! Read-ahead for consumers that catch up from the disk.
//!
//! A fetch that begins where a read has ended is sequential. The index divides the following offsets into *spans*, and
//! several spans are read at once, each by an ordinary read. So the disk works while the consumer receives.
//!
//! A span holds only committed entries with verified checksums. After an error the consumer needs a read of its own.

use std::collections::VecDeque;
use std::ops::Range;

use corelog_base::io::memory::{Memory, Piece, slot_bytes};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};

use super::cursor::READ_BYTES_MAX;
use super::partition::{PartitionSelection, Question};
use super::place::locate;
use super::span::SpanPlan;
use super::{READS_MAX, ReadContext, Reads, Target, hand_out, reads_max, release_all};
use crate::event::{Read, ReadId};
use crate::partitions::Partition;

/// Spans in front of one consumer, and in one log.
const DEPTH: usize = 6;
const SPANS_MAX: usize = 64;
/// Time after which a span is dropped, whether it was fetched or not.
const LIFETIME: Nanos = Nanos::from_secs(1);

#[derive(Debug, Default)]
pub struct ReadAhead {
    spans: Vec<Span>,
    /// Where and when the latest reads of partitions have ended, latest last.
    read_ends: VecDeque<(PartitionId, Offset, Monotonic)>,
}

#[derive(Debug)]
struct Span {
    partition: PartitionId,
    offsets: Range<Offset>,
    /// Size of the slot that the span is read into.
    slot_bytes: usize,
    /// Whole entries. Empty if the read has failed.
    pieces: Vec<Piece>,
    state: SpanState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SpanState {
    Reading(ReadId),
    Read {
        expires: Monotonic,
    },
    /// The last entry was handed out. The span stays until the next fetch, since the reply may have had no room for it.
    Served {
        expires: Monotonic,
    },
}

impl Reads {
    /// See [`crate::Log::read_ahead`]. `at`: index of the partition.
    pub fn read_ahead(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: u32,
        offset: Offset,
        bytes_max: u32,
        mut room: usize,
        pieces: &mut Vec<Piece>,
    ) -> Option<Read> {
        let partition = &cx.partitions.list[at as usize];
        let cached_from = partition.cached.front().map_or(Offset(u64::MAX), |oldest| oldest.base);
        let cold = partition.log_start..cached_from.min(partition.committed_end);
        let id = partition.id;
        // A span must not bring back a record that compaction has removed.
        if !cold.contains(&offset)
            || offset.0 < cx.tail.upkeep.compacted_end(id)
            || cx.is_closing
            || !self.ahead.is_sequential(id, offset, cx.io.now.monotonic)
        {
            return None;
        }

        let is_passed = |span: &Span| {
            span.partition == id
                && span.offsets.end <= offset
                && matches!(span.state, SpanState::Served { .. })
        };
        self.ahead.drop_spans(cx.io.memory, is_passed);

        // Several spans are in flight, so that the disk works while the consumer receives.
        let mut next = offset;
        for _ in 0..DEPTH {
            let known = self.ahead.find(id, next).map(|span| span.offsets.end);
            match known
                .or_else(|| self.start_span(cx, partition, next..cold.end, bytes_max, &mut room))
            {
                Some(end) if end < cold.end => next = end,
                _ => break,
            }
        }

        if let SpanState::Reading(_) = self.ahead.find(id, offset)?.state {
            self.has_refused = true;
            return Some(Read::Busy);
        }

        let bytes = self.ahead.serve(cx.io.memory, id, offset, bytes_max, pieces);
        cx.common.counters.reads_ahead_served += u64::from(bytes > 0);
        (bytes > 0).then_some(Read::Ready { bytes })
    }

    /// Starts to read the first span of `offsets`, and returns its end. Spans take at most half of a log's reads.
    fn start_span(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        partition: &Partition,
        offsets: Range<Offset>,
        bytes_max: u32,
        room: &mut usize,
    ) -> Option<Offset> {
        let config = &cx.common.config;
        let spans = &self.ahead.spans;
        let held: usize = spans.iter().map(|span| span.slot_bytes).sum();
        let free = (config.read_bytes_max / 2).saturating_sub(held).min(*room);
        if free == 0 || spans.len() == SPANS_MAX || 2 * self.jobs.len() >= reads_max(config) {
            return None;
        }

        let (segment, end) = locate(cx.segments, partition, offsets.start).ok()?;

        // The new span ends where the partition's next one begins, so that no offset is read twice.
        let mut end = end.min(offsets.end);
        for span in spans {
            if span.partition == partition.id && span.offsets.start > offsets.start {
                end = end.min(span.offsets.start);
            }
        }

        let bytes_wanted = u64::from(bytes_max).next_power_of_two().min(READ_BYTES_MAX);
        let plan =
            SpanPlan::new(cx.segments, segment, partition, offsets.start..end, bytes_wanted)?;
        let slot_bytes = slot_bytes(plan.file_bytes as usize);
        if slot_bytes > free {
            return None;
        }

        let question = Question::Records { bytes_max: u32::MAX, compacted_end: Offset(0) };
        let selection = PartitionSelection::new(partition.id, offsets.start, plan.end, question);
        let read = self.start(cx, segment, Target::Partition(selection), plan.file_bytes)?;
        *room -= slot_bytes;
        self.ahead.spans.push(Span {
            partition: partition.id,
            offsets: offsets.start..plan.end,
            slot_bytes,
            pieces: Vec::new(),
            state: SpanState::Reading(read),
        });
        Some(plan.end)
    }
}

impl ReadAhead {
    fn is_sequential(&self, partition: PartitionId, offset: Offset, now: Monotonic) -> bool {
        let reaches = |span: &Span| {
            span.partition == partition && (span.offsets.start..=span.offsets.end).contains(&offset)
        };
        // A slower consumer would let most of its spans expire.
        let is_recent = |at: Monotonic| now < at + Nanos(LIFETIME.0 / DEPTH as u64);
        self.spans.iter().any(reaches)
            || self
                .read_ends
                .iter()
                .any(|&(id, end, at)| (id, end) == (partition, offset) && is_recent(at))
    }

    pub fn is_reading(&self, read: ReadId) -> bool {
        self.spans.iter().any(|span| span.state == SpanState::Reading(read))
    }

    fn find(&mut self, partition: PartitionId, offset: Offset) -> Option<&mut Span> {
        self.spans
            .iter_mut()
            .find(|span| span.partition == partition && span.offsets.contains(&offset))
    }

    /// A read of a partition is done. Keeps the pieces if they are those of a span, and else returns them.
    pub fn on_read(
        &mut self,
        now: Monotonic,
        read: ReadId,
        selection: &PartitionSelection,
        pieces: Vec<Piece>,
    ) -> Option<Vec<Piece>> {
        let Some(span) = self.spans.iter_mut().find(|span| span.state == SpanState::Reading(read))
        else {
            if self.read_ends.len() == READS_MAX {
                self.read_ends.pop_front();
            }
            self.read_ends
                .extend(pieces.first().map(|_| (selection.partition(), selection.wanted(), now)));
            return Some(pieces);
        };
        if !pieces.is_empty() {
            span.offsets.end = selection.wanted();
        }
        (span.pieces, span.state) = (pieces, SpanState::Read { expires: now + LIFETIME });
        None
    }

    /// Hands out the entries from the one with offset `next` on: up to `bytes_max`, or one entry. Returns their bytes.
    fn serve(
        &mut self,
        memory: &mut dyn Memory,
        partition: PartitionId,
        mut next: Offset,
        bytes_max: u32,
        pieces: &mut Vec<Piece>,
    ) -> u32 {
        let mut bytes = 0;
        while let Some(span) = self.find(partition, next) {
            for piece in &span.pieces {
                // The wanted entries of a piece are adjacent. `run` moves past the earlier ones, and then grows over
                // them.
                let mut run = Piece { len: 0, ..*piece };
                let mut rest = memory.piece(*piece);
                while let Ok(header) = EntryHeader::decode(rest) {
                    let len = header.entry_bytes() as u32;
                    if header.next_offset() <= next {
                        run.start += len;
                    } else if header.base_offset > next || bytes > 0 && bytes + len > bytes_max {
                        break;
                    } else {
                        run.len += len;
                        bytes += len;
                        next = header.next_offset();
                    }
                    rest = rest.get(len as usize..).unwrap_or_default();
                }
                if run.len > 0 {
                    hand_out(memory, run, pieces);
                }
            }

            if next < span.offsets.end {
                break;
            }
            if let SpanState::Read { expires } = span.state {
                span.state = SpanState::Served { expires };
            }
        }
        bytes
    }

    /// Drops the spans whose lifetime is over at `now`.
    pub fn expire(&mut self, memory: &mut dyn Memory, now: Monotonic) {
        self.drop_spans(memory, |span| match span.state {
            SpanState::Read { expires } | SpanState::Served { expires } => expires <= now,
            _ => false,
        });
    }

    fn drop_spans(&mut self, memory: &mut dyn Memory, is_unwanted: impl Fn(&Span) -> bool) {
        for mut span in self.spans.extract_if(.., |span| is_unwanted(span)) {
            release_all(memory, &mut span.pieces);
        }
    }

    /// Upper bound of the bytes of the spans that have been read.
    pub fn memory_bytes(&self) -> usize {
        self.spans.iter().filter(|span| !span.pieces.is_empty()).map(|span| span.slot_bytes).sum()
    }
}
