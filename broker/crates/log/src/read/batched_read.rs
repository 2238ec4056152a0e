//! Batched reads: planned reads of one or more partitions from one segment, with many disk requests in flight.
//!
//! ```text
//! load the missing index pages ─ plan ─ read the blocks, and filter them ─ reply
//! ```
//!
//! The caller requests an offset range for each partition, and the batch filter takes the matching batches from the
//! blocks. They go either to a single reader or to a load, which stores them in the read-ahead cache for later fetches.

use std::collections::VecDeque;
use std::ops::Range;

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::io::memory::Piece;
use corelog_base::limits::BLOCK_BYTES;

use super::cursor::{FilePart, READ_BYTES_MAX};
use super::filter::{BatchFilter, Batches, Halt, Output, SHARED_BYTES_PER_BYTE_MAX};
use super::locate::{ReadableSegment, index_entries_in_memory};
use super::page_cache::{PageCache, blocks_of};
use super::partition::{PartitionSelection, Question};
use super::plan::{Limits, Plan, Stop, Want};
use super::{
    PIECE_BYTES, ReadContext, ReadOutcome, Reads, Target, block_start, first_piece, hand_out,
};
use crate::format::blocks;
use crate::format::pages::IndexEntries;
use crate::step::{LoadId, Purpose, Read, ReadId, Requester};
use crate::store::segment::SealedSegment;

/// Maximum number of disk requests in flight across a log's batched reads. Regardless of this limit, each read may have
/// one request in flight. The driver runs only 64 requests at a time, and writes must not have to queue behind reads.
const REQUESTS_MAX: usize = 16;
/// Bytes that a batched read may always have in flight, even if the reader asked for less.
const WINDOW_BYTES_MIN: u64 = 128 << 10;

#[derive(Debug)]
pub struct BatchedRead {
    id: ReadId,
    segment: ReadableSegment,
    receiver: Receiver,
    requester: Requester,
    /// The requested ranges, sorted by partition and without duplicates.
    wants: Vec<Want>,
    limits: Limits,
    /// Bytes of the index pages that this read has to load from disk.
    page_bytes: u64,
    stage: Stage,
    /// The blocks that this stage has yet to request. The next field holds the requests that it has issued. Both lists
    /// are in file order.
    unsubmitted: VecDeque<Range<u64>>,
    requests: VecDeque<Request>,
    /// Number of the first request in `requests`.
    first_request: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Receiver {
    /// The batches go to the reader of one partition, as a [`ReadOutcome::Partition`].
    Reader,
    /// The batches go to the read-ahead cache.
    Load(LoadId),
    Canceled,
}

/// The result of a batched read, for its load.
pub struct BatchedReadResult {
    pub found: Vec<Batches>,
    pub output: Output,
    pub stop: Stop,
    pub request_count: usize,
}

#[derive(Debug)]
enum Stage {
    Loading {
        /// The index page for each requested range. Each piece holds its own reference to a buffer slot, so the page
        /// stays valid even if the page cache evicts it while other pages are still loading.
        pages: Vec<Option<Piece>>,
        /// The page reads, one per disk request.
        reads: VecDeque<PageRead>,
    },
    Filtering(Box<BatchFilter>, Stop),
    /// The only stage of an extent read. It has one disk request.
    Extent {
        positions: Range<u32>,
        found: Option<Piece>,
    },
}

#[derive(Debug)]
struct PageRead {
    numbers: Range<usize>,
    /// Indexes of the requested ranges that these pages are for.
    wants: Range<usize>,
}

#[derive(Debug)]
struct Request {
    part: FilePart,
    state: RequestState,
    /// False once the data is no longer needed. The batched read must still wait for the request to complete, to
    /// release its slot.
    is_needed: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RequestState {
    InFlight,
    Done,
    Failed,
}

impl BatchedRead {
    pub fn new(
        id: ReadId,
        segment: ReadableSegment,
        wants: Vec<Want>,
        limits: Limits,
        receiver: Receiver,
        requester: Requester,
    ) -> Self {
        Self {
            id,
            segment,
            receiver,
            requester,
            limits,
            page_bytes: 0,
            stage: Stage::Loading { pages: vec![None; wants.len()], reads: VecDeque::new() },
            wants,
            unsubmitted: VecDeque::new(),
            requests: VecDeque::new(),
            first_request: 0,
        }
    }

    pub fn sequence(&self) -> u64 {
        self.segment.sequence
    }

    /// The most memory that the batched read can hold. Only a single batch that is larger than this can exceed it.
    pub fn reserved_bytes(&self) -> usize {
        let buffers_per_byte = match &self.stage {
            Stage::Filtering(filter, _) if filter.shares_buffers() => SHARED_BYTES_PER_BYTE_MAX,
            _ => 1,
        };
        let output_bytes = u64::from(self.limits.bytes_max) * buffers_per_byte as u64;
        (output_bytes + self.window_bytes() + self.page_bytes) as usize
    }

    pub fn page_bytes(&self) -> usize {
        self.page_bytes as usize
    }

    fn window_bytes(&self) -> u64 {
        u64::from(self.limits.bytes_max).clamp(WINDOW_BYTES_MIN, READ_BYTES_MAX)
    }

    pub fn is_of_load(&self) -> bool {
        matches!(self.receiver, Receiver::Load(_))
    }

    pub fn cancel_if(&mut self, read: ReadId) {
        if self.id == read {
            self.receiver = Receiver::Canceled;
            self.stop_reading();
        }
    }

    fn stop_reading(&mut self) {
        self.unsubmitted.clear();
        for request in &mut self.requests {
            request.is_needed = false;
        }
    }

    /// Takes the pages for these requested ranges from the cache.
    fn take_pages(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        cache: &mut PageCache,
        wants: Range<usize>,
    ) {
        let Stage::Loading { pages, .. } = &mut self.stage else { return };
        let Some(sealed) = cx.segments.find_sealed(self.segment.sequence) else { return };
        for at in wants {
            if pages[at].is_none()
                && let Some(number) = sealed.page_of(self.wants[at].partition)
                && let Some(page) = cache.get(cx.io.now.monotonic, sealed, number)
            {
                cx.io.memory.retain(page.slot);
                pages[at] = Some(page);
            }
        }
    }

    /// Lists the reads for the missing pages. Pages in adjacent blocks share a read.
    fn list_page_reads(&mut self, sealed: &SealedSegment) {
        let Stage::Loading { pages, reads } = &mut self.stage else { return };
        for (at, want) in self.wants.iter().enumerate().filter(|(at, _)| pages[*at].is_none()) {
            let Some(number) = sealed.page_of(want.partition) else { continue };
            let Some(blocks) = blocks_of(sealed, number..number + 1) else { continue };

            // Merge this page into the previous read if their blocks touch, unless that would grow the read beyond
            // `READ_BYTES_MAX`.
            if let Some((previous, read)) = self.unsubmitted.back_mut().zip(reads.back_mut())
                && blocks.start <= previous.end
                && blocks.end <= previous.end.max(previous.start + READ_BYTES_MAX)
            {
                previous.end = blocks.end;
                read.numbers.end = number + 1;
                read.wants.end = at + 1;
            } else {
                self.unsubmitted.push_back(blocks);
                reads.push_back(PageRead { numbers: number..number + 1, wants: at..at + 1 });
            }
        }
        self.page_bytes = self.unsubmitted.iter().map(|blocks| blocks.end - blocks.start).sum();
    }

    /// Finishes the page loading stage. If a requested range's page is damaged, the range has no index entries, so no
    /// batches are read for it.
    fn plan(&mut self, cx: &mut ReadContext<'_, '_>, latest_batch_bytes: u32) {
        let Stage::Loading { pages, .. } = &self.stage else { return };
        let ReadableSegment { sequence, nonce, end_position, .. } = self.segment;
        let index_entries_of = |(want, page): (&Want, &Option<Piece>)| match page {
            Some(page) => IndexEntries::of_page(cx.io.memory.piece(*page)),
            None => {
                index_entries_in_memory(cx, sequence, want).unwrap_or(IndexEntries::Decoded(&[]))
            }
        };
        let index_entries: Vec<_> = self.wants.iter().zip(pages).map(index_entries_of).collect();
        let plan = Plan::new(&self.wants, &index_entries, self.limits, end_position);

        for page in pages.iter().flatten() {
            cx.io.memory.release(page.slot);
        }
        self.unsubmitted = plan.blocks();

        // The plan's sizes are only estimates, so the blocks may hold more batches than planned. Let a load keep the
        // surplus, because it would otherwise have to read those blocks again.
        let mut bytes_max = self.limits.bytes_max;
        if self.is_of_load() {
            bytes_max += bytes_max / 2;
            self.wants.iter_mut().for_each(|want| want.bytes_max = bytes_max);
        }
        let stop = plan.stop;
        // The index does not know the size of the batches. Small ones are cheaper to send from a copy, which joins them.
        let shares_buffers =
            self.is_of_load() && latest_batch_bytes as usize >= BLOCK_BYTES && plan.is_dense();
        let filter = BatchFilter::new(
            cx.common.config.lane,
            nonce,
            &self.wants,
            plan,
            bytes_max,
            shares_buffers,
        );
        self.stage = Stage::Filtering(Box::new(filter), stop);
    }

    /// Processes the completed disk requests, up to the first one still in flight.
    fn take_completed(&mut self, cx: &mut ReadContext<'_, '_>, cache: &mut PageCache) {
        while let Some(request) =
            self.requests.pop_front_if(|request| request.state != RequestState::InFlight)
        {
            self.first_request += 1;
            let is_usable = request.is_needed && request.state == RequestState::Done;
            match &mut self.stage {
                Stage::Loading { reads, .. } => {
                    if let Some(read) = reads.pop_front().filter(|_| is_usable)
                        && cache.insert(cx, self.segment.sequence, read.numbers, request.part.slot)
                    {
                        self.take_pages(cx, cache, read.wants);
                    }
                }
                Stage::Filtering(filter, _) => {
                    // After a failed read, or once the batch filter is full or finished, no later block is useful. The
                    // batches found so far are kept.
                    if !is_usable || filter.feed(cx.io.memory, request.part) != Halt::NeedsNextPart
                    {
                        self.stop_reading();
                    }
                }
                Stage::Extent { positions, found } if is_usable => {
                    let start = u64::from(positions.start) - request.part.position;
                    cx.io.memory.retain(request.part.slot);
                    *found = Some(Piece::new(request.part.slot, start as usize, positions.len()));
                }
                Stage::Extent { .. } => {}
            }
            cx.io.memory.release(request.part.slot);
        }
    }

    fn submit_requests(&mut self, cx: &mut ReadContext<'_, '_>, requests_max: usize) {
        let mut submitted_bytes: u64 = self.requests.iter().map(|request| request.part.bytes).sum();
        while self.requests.len() < requests_max
            && submitted_bytes < self.window_bytes()
            && let Some(blocks) = self.unsubmitted.pop_front()
        {
            let position = blocks.start;
            let end = match &self.stage {
                Stage::Loading { .. } | Stage::Extent { .. } => blocks.end,
                // A batch that spans two parts has to be copied.
                Stage::Filtering(filter, _) if filter.shares_buffers() => {
                    blocks.end.min(block_start(position + self.window_bytes()))
                }
                Stage::Filtering(..) => blocks.end.min(position + PIECE_BYTES),
            };
            if end < blocks.end {
                self.unsubmitted.push_front(end..blocks.end);
            }

            let bytes = end - position;
            let slot = cx.io.memory.allocate(bytes as usize);
            let purpose = Purpose::BatchedRead(self.id, self.first_request + self.requests.len());
            let request =
                DiskRequest::Read { file: self.segment.file, position, slot, len: bytes as u32 };
            cx.common.request(cx.io, purpose, request);
            cx.common.counters.reads_cold_bytes += bytes;
            self.requester.charge(bytes);

            let part = FilePart { slot, position, bytes };
            self.requests.push_back(Request {
                part,
                state: RequestState::InFlight,
                is_needed: true,
            });
            submitted_bytes += bytes;
        }
    }
}

impl Reads {
    /// Starts a batched read. The requested ranges must be sorted by partition.
    pub(super) fn start_batched_read(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        mut batched: BatchedRead,
    ) {
        let (segment, count) = (batched.segment, batched.wants.len());
        let sealed = cx.segments.find_sealed(segment.sequence);
        if sealed.is_some_and(|sealed| sealed.trailer().is_some()) {
            batched.take_pages(cx, &mut self.pages, 0..count);
            if let Some(sealed) = cx.segments.find_sealed(segment.sequence) {
                batched.list_page_reads(sealed);
            }
        }
        self.advance_batched_read(cx, batched);
    }

    /// Starts a batched read that needs neither the index nor the batch filter.
    pub(super) fn start_extent(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        id: ReadId,
        segment: ReadableSegment,
        positions: Range<u32>,
    ) {
        let in_blocks = block_start(positions.start.into())..blocks(positions.end.into());
        let batched = BatchedRead {
            id,
            segment,
            receiver: Receiver::Reader,
            requester: cx.common.requester.clone(),
            wants: Vec::new(),
            limits: Limits::of(positions.end - positions.start),
            page_bytes: 0,
            stage: Stage::Extent { positions, found: None },
            unsubmitted: VecDeque::from([in_blocks]),
            requests: VecDeque::new(),
            first_request: 0,
        };
        self.advance_batched_read(cx, batched);
    }

    /// Called when the disk request with this number completes.
    pub fn on_batched_read_done(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        read: ReadId,
        number: usize,
        done: &DiskDone,
    ) {
        let Some(at) = self.batched_reads.iter().position(|batched| batched.id == read) else {
            return;
        };
        let mut batched = self.batched_reads.swap_remove(at);
        batched.requests[number - batched.first_request].state = match done {
            DiskDone::Failed(_) => RequestState::Failed,
            _ => RequestState::Done,
        };

        batched.take_completed(cx, &mut self.pages);
        let is_of_load = batched.is_of_load();
        self.advance_batched_read(cx, batched);
        if is_of_load {
            self.run_loads(cx);
        }
    }

    fn advance_batched_read(&mut self, cx: &mut ReadContext<'_, '_>, mut batched: BatchedRead) {
        let is_wanted = !cx.is_closing && !batched.requester.has_left();
        if !is_wanted {
            batched.stop_reading();
        }
        // This stage has nothing left to read. If it was loading index pages, `plan` now lists the blocks that hold the
        // batches. In the other stages `plan` does nothing.
        if batched.requests.is_empty() && batched.unsubmitted.is_empty() {
            batched.plan(cx, self.latest_batch_bytes);
        }
        if is_wanted && batched.receiver != Receiver::Canceled {
            batched.submit_requests(cx, REQUESTS_MAX.div_ceil(self.batched_reads.len() + 1));
        }
        if !batched.requests.is_empty() {
            return self.batched_reads.push(batched);
        }

        self.announce_room(cx.common);
        let (filter, stop) = match batched.stage {
            Stage::Loading { .. } => unreachable!("the plan follows the last page"),
            Stage::Filtering(filter, stop) => (filter, stop),
            Stage::Extent { .. } if batched.receiver == Receiver::Canceled => return,
            Stage::Extent { found, .. } => {
                let answer = found.map_or(Read::Failed, |piece| Read::Ready { bytes: piece.len });
                let (read, pieces) = (batched.id, Vec::from_iter(found));
                return self.outcomes.push_back(ReadOutcome::Partition { read, answer, pieces });
            }
        };

        self.latest_batch_bytes = filter.batch_bytes().unwrap_or(self.latest_batch_bytes);
        let (found, output) = filter.finish();
        match batched.receiver {
            Receiver::Reader => self.answer_reader(
                cx,
                batched.id,
                batched.requester,
                batched.segment,
                &batched.wants[0],
                &found,
            ),
            Receiver::Canceled => {}
            Receiver::Load(load) => {
                let read_result =
                    BatchedReadResult { found, output, stop, request_count: batched.first_request };
                return self.on_batched_read(cx, load, read_result);
            }
        }
        output.release(cx.io.memory);
    }

    /// Delivers the batches to their reader. If none were found, falls back to a scan with the cursor, which either
    /// finds the batches or identifies the damage.
    fn answer_reader(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        read: ReadId,
        requester: Requester,
        segment: ReadableSegment,
        want: &Want,
        found: &[Batches],
    ) {
        let mut pieces = Vec::new();
        let answer = match found.first().filter(|batches| batches.bytes > 0) {
            _ if cx.is_closing || requester.has_left() => Read::Failed,
            Some(batches) => {
                for piece in &batches.pieces {
                    hand_out(cx.io.memory, *piece, &mut pieces);
                }
                self.latest_positions.clone_from(&batches.positions);
                Read::Ready { bytes: batches.bytes }
            }
            None => {
                cx.common.counters.reads_walked += 1;
                let Want { partition, ref offsets, bytes_max, compacted_end, .. } = *want;
                let question = Question::Records { bytes_max, compacted_end };
                let selection =
                    PartitionSelection::new(partition, offsets.start, offsets.end, question);
                return self.start_scan(
                    cx,
                    read,
                    requester,
                    segment,
                    Target::Partition(selection),
                    first_piece(bytes_max),
                );
            }
        };
        self.outcomes.push_back(ReadOutcome::Partition { read, answer, pieces });
    }
}
