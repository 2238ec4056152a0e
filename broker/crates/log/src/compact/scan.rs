//! Reads one partition up to its compaction offset and finds its superseded records, which the cleaner may then remove.
//! It does not modify any file.
//!
//! ```text
//! advance: read ─ on_batch: whole batches ─ open: unpack ─ take_records: each record ─ end_pass
//! ```
//! Every scan finds the batches of aborted transactions. Its [`Goal`] says what else it looks for. A scan for finished
//! jobs first reads the list of removed jobs from the queues' state partition. An incomplete list is safe: the scan
//! then only keeps more records.
//!
//! Each step does a bounded amount of work, so a large batch may take several steps.
//!
//! If the keys do not fit in memory, the scan makes several passes.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::io::memory::Piece;
use corelog_base::io::task::{Pending, Task};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::{BATCH_WORK_MAX, SLICE_WORK};
use corelog_base::offset_set::OffsetSet;
use corelog_base::planted::{Bug, is_planted};
use corelog_base::removed_jobs::RemovedJobs;
use corelog_protocol::batch::{BatchFlags, BatchHeader, BatchView, Effort};
use corelog_protocol::compression::Codec;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use roaring::RoaringTreemap;

use super::digest::Digest;
use super::keys::{KeyTable, Version};
use crate::format::housekeeping::{CompactionOffset, Tombstones};
use crate::read::{ReadContext, Reads};
use crate::state::clock::corrected_time;
use crate::step::{Pace, Priority, Read, ReadId, Thinning};

/// Bytes per read. Each record costs a lookup in the key table, so reads are small to keep steps short.
const READ_BYTES: u32 = 64 << 10;
/// The units of work charged for each record's lookup in the key table.
const RECORD_WORK: u64 = 250;
/// Once a step has done this much work, it neither opens more batches nor processes more records.
const STEP_WORK: u64 = 4 * SLICE_WORK;
/// Number of keys that one step drains from the table at the end of a pass.
const KEYS_PER_STEP: usize = 2_048;

#[derive(Debug)]
pub struct Scan {
    compaction_offset: CompactionOffset,
    state: ScanState,
    scan_result: ScanResult,
    pace: Pace,
    began_at: Monotonic,
    /// Whether the kind of the partition's policy has changed since the scan began, which invalidates the scan.
    is_void: bool,
    next: Offset,
    goal: Goal,
    keys: KeyTable,
    codec: Codec,
    /// The batch just before `next`, if some of its records are still unprocessed.
    unfinished: Option<OpenBatch>,
}

#[derive(Debug)]
struct OpenBatch {
    header: EntryHeader,
    /// First LSN of the segment that contains the batch.
    segment: Lsn,
    digest: Digest,
    /// The pending result while the helper thread computes the batch's digest.
    offloaded: Option<Pending<Digest>>,
}

#[derive(Debug)]
enum Goal {
    /// Finds the records that are superseded by a later record with the same key.
    SupersededKeys,
    /// Reads the state partition up to `end`, which is set to that partition's high watermark at the first read.
    ListOfJobs { removed: OffsetSet, end: Option<Offset> },
    /// Follows `ListOfJobs`: finds the records with the listed offsets.
    RemovedJobs(OffsetSet),
    /// Finds the aborted records in these offset ranges, which are sorted in descending order. The list is `None` until
    /// the first read.
    AbortedRecords(Option<Vec<Range<Offset>>>),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ScanState {
    Ready,
    Reading(ReadId),
    Done,
    Failed,
}

/// The outcome of a scan that has finished successfully.
pub struct Scanned {
    pub cycle: u64,
    pub began_at: Monotonic,
    pub scan_result: ScanResult,
}

/// The result of a scan.
#[derive(Debug, Default)]
pub struct ScanResult {
    /// Offset after the last record that the scan covers.
    pub end: u64,
    /// Offsets of the records to remove.
    pub superseded: RoaringTreemap,
    /// Stored size of the records to remove, in bytes per segment. The key is the segment's first LSN.
    pub superseded_bytes: BTreeMap<Lsn, u64>,
    /// Stored bytes of the retained records.
    pub clean_bytes: u64,
    /// Whether any retained record is a tombstone.
    pub has_tombstones: bool,
    /// Number and stored bytes of all records that were read. Only a scan for jobs counts them.
    pub record_count: u64,
    pub record_bytes: u64,
}

impl ScanResult {
    fn remove_batch(&mut self, header: &EntryHeader, segment: Lsn) {
        if self.superseded.insert_range(header.base_offset.0..header.next_offset().0) > 0 {
            let bytes = header.entry_bytes() as u64;
            *self.superseded_bytes.entry(segment).or_default() += bytes;
            self.clean_bytes = self.clean_bytes.saturating_sub(bytes);
        }
    }

    fn remove(&mut self, version: Version) {
        if self.superseded.insert(version.offset) {
            *self.superseded_bytes.entry(version.segment).or_default() += u64::from(version.bytes);
            self.clean_bytes = self.clean_bytes.saturating_sub(version.bytes.into());
        }
    }
}

impl Scan {
    pub fn new(compaction_offset: CompactionOffset, policy: Thinning, began_at: Monotonic) -> Self {
        let goal = match policy {
            Thinning::ByKey(_) => Goal::SupersededKeys,
            Thinning::AbortedRecords => Goal::AbortedRecords(None),
            Thinning::FinishedJobs => Goal::ListOfJobs { removed: OffsetSet::default(), end: None },
        };
        let scan_result = ScanResult { end: compaction_offset.end, ..ScanResult::default() };

        Self {
            compaction_offset,
            state: ScanState::Ready,
            scan_result,
            pace: Pace::default(),
            began_at,
            is_void: false,
            next: Offset(0),
            goal,
            keys: KeyTable::default(),
            codec: Codec::default(),
            unfinished: None,
        }
    }

    pub fn partition(&self) -> PartitionId {
        PartitionId(self.compaction_offset.partition)
    }

    /// Invalidates the scan. It runs to completion, and its results are then discarded.
    pub fn make_void(&mut self) {
        self.is_void = true;
    }

    /// The read that the scan is waiting for.
    pub fn read(&self) -> Option<ReadId> {
        if let ScanState::Reading(read) = self.state { Some(read) } else { None }
    }

    /// Time of the next step. `None` during a read and once the scan has finished.
    pub fn deadline(&self) -> Option<Monotonic> {
        (self.state == ScanState::Ready).then(|| self.pace.resume_at())
    }

    pub fn is_done(&self) -> bool {
        self.state == ScanState::Done
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.state, ScanState::Done | ScanState::Failed)
    }

    /// Returns the scan's results, or `None` if it failed or was invalidated.
    pub fn finish(self) -> Option<Scanned> {
        if !self.is_done() || self.is_void {
            return None;
        }
        let Self { began_at, scan_result, .. } = self;
        Some(Scanned { cycle: self.compaction_offset.cycle, began_at, scan_result })
    }

    /// Reads the next batches if the next step is due.
    pub fn advance(&mut self, reads: &mut Reads, cx: &mut ReadContext<'_, '_>) {
        let now = cx.io.now.monotonic;
        let priority = Priority::by_age(self.began_at, now, &cx.common.config);
        if self.state != ScanState::Ready || !self.pace.admit(now, cx.tail.next_lsn, priority) {
            return;
        }

        if self.unfinished.is_some() {
            self.take_records(cx, &mut 0);
            return self.pace.back_off(now);
        }

        let partition = match self.goal {
            Goal::ListOfJobs { .. } => self.partition().queue_state(),
            _ => self.partition(),
        };
        let Some(at) = cx.partitions.find_existing(partition, 0) else {
            return match self.goal {
                // A topic that has never had a queue has no state partition, and so no removed jobs. Continue anyway,
                // because the partition may have aborted records.
                Goal::ListOfJobs { .. } => self.end_pass(),
                _ => self.state = ScanState::Failed,
            };
        };

        let bounds = cx.partitions.list[at as usize].bounds();
        if let Goal::ListOfJobs { end, .. } = &mut self.goal
            && self.next < bounds.log_start
        {
            // The records that the scan has not read yet were replaced by a snapshot of the queue state. That snapshot
            // extends beyond `end`. Clear `end`, so that the scan reads up to the current high watermark.
            *end = None;
        }
        self.next = self.next.max(cx.partitions.list[at as usize].disk_start());

        if let Goal::AbortedRecords(ranges) = &mut self.goal {
            let ranges = ranges.get_or_insert_with(|| {
                let all = cx.tail.transactions.aborted_in(partition);
                let mut ranges: Vec<_> = all.map(|range| range.first..range.last.next()).collect();
                ranges.sort_by_key(|range| Reverse(range.start));
                ranges
            });
            // The ranges are sorted in reverse, so the last one is the next to read. The offsets between them are
            // skipped.
            while ranges.pop_if(|range| range.end <= self.next).is_some() {}
            self.next = self
                .next
                .max(ranges.last().map_or(Offset(self.scan_result.end), |range| range.start));
        }

        let end = match &mut self.goal {
            Goal::ListOfJobs { end, .. } => end.get_or_insert(bounds.high_watermark).0,
            _ => self.scan_result.end,
        };
        if self.next.0 >= end {
            self.end_pass();
        } else {
            let mut pieces = Vec::new();
            let answer = reads.read_partition(cx, at, self.next, READ_BYTES, &mut pieces);
            self.on_read(cx, answer, pieces);
        }
        if self.state == ScanState::Ready {
            self.pace.back_off(now);
        }
    }

    pub fn on_read(&mut self, cx: &mut ReadContext<'_, '_>, answer: Read, pieces: Vec<Piece>) {
        self.state = ScanState::Ready;
        match answer {
            Read::Ready { .. } | Read::Loading(_) | Read::Busy => {}
            Read::Waiting(read) => self.state = ScanState::Reading(read),
            Read::MarkedLost { to, .. } => self.next = to,
            // Only a single-replica lane skips corrupt records. In a replicated lane the scan fails instead, because a
            // repair will bring the records back and the scan must not miss them.
            Read::Corrupt { to, .. } if !cx.common.config.replicated => self.next = to,
            _ => self.state = ScanState::Failed,
        }

        // If this step runs out of work budget, the remaining batches are dropped, and the next read fetches them
        // again.
        let mut work = 0;
        for piece in pieces {
            let mut rest = cx.io.memory.piece(piece);
            while work < STEP_WORK
                && self.unfinished.is_none()
                && let Ok(header) = EntryHeader::decode(rest)
            {
                let body = &rest[ENTRY_HEADER_BYTES..][..header.body_len as usize];
                if let Some(segment) = self.on_batch(cx, &header, body) {
                    match self.open(header, segment, body, &mut work) {
                        Some(task) => cx.io.disk_queue.push_task(task),
                        None => self.take_records(cx, &mut work),
                    }
                }
                rest = &rest[header.entry_bytes()..];
            }
            cx.io.memory.release(piece.slot);
        }
    }

    /// Advances past a batch. If its records need processing, returns the first LSN of its segment.
    fn on_batch(
        &mut self,
        cx: &ReadContext<'_, '_>,
        header: &EntryHeader,
        body: &[u8],
    ) -> Option<Lsn> {
        let base = header.base_offset.0;
        self.next = header.next_offset();

        if let Goal::ListOfJobs { removed, .. } = &mut self.goal {
            let batch = BatchView::check_header(body).ok()?;
            for record in batch.records().map_while(Result::ok) {
                if let Some(jobs) = RemovedJobs::from_record(record.key, record.value) {
                    jobs.add_to(removed);
                }
            }
            return None;
        }

        // A scan by key ends at the first batch that is younger than `min.compaction.lag.ms`, unless a running purge
        // covers that batch (`is_purged`). The batch's time is first corrected for jumps of the leader's clock.
        let time = corrected_time(
            &cx.tail.housekeeping.clock_steps,
            header.lsn,
            header.append_time,
            cx.tail.append_time,
        );
        let is_purged = matches!(self.compaction_offset.tombstones, Tombstones::Purging { end, .. } if base < end);
        let is_young =
            matches!(self.goal, Goal::SupersededKeys) && time > self.compaction_offset.time_max;
        if is_young && !is_purged {
            self.scan_result.end = self.scan_result.end.min(base);
        }
        if base >= self.scan_result.end {
            return None;
        }

        // Results are counted per segment. A batch that is not in a sealed segment belongs to the active one.
        let sealed = cx.segments.sealed_with(header.lsn).map(|sealed| sealed.first_lsn);
        let segment = sealed
            .or(cx.segments.active_first_lsn())
            .map_or(header.lsn, |first_lsn| first_lsn.min(header.lsn));
        // Only the first pass counts the bytes: later passes read the same batches.
        if self.keys.is_first_pass() {
            self.scan_result.clean_bytes += header.entry_bytes() as u64;
        }

        // The lane knows all aborted ranges that lie below a committed compaction offset. This holds even on a follower
        // that receives gaps instead of cleaned entries, because the checkpoint that carries the compaction offset also
        // lists the ranges.
        let is_aborted = cx
            .tail
            .transactions
            .aborted_range(header.partition, header.base_offset, body)
            .is_some();
        if BatchFlags::of(body).is_control() {
            self.on_marker(header, segment, is_aborted);
            return None;
        }
        let is_aborted = is_aborted && !is_planted(Bug::AbortedRecordSupersedes);
        // An aborted batch is removed as a whole. An empty batch is skipped because it has nothing left to remove.
        // Empty batches exist because the cleaner keeps the last batch below a compaction offset even if that batch has
        // no records.
        if is_aborted && BatchHeader::decode(body).is_ok_and(|batch| batch.record_count > 0) {
            self.scan_result.remove_batch(header, segment);
            return None;
        }

        (!matches!(self.goal, Goal::AbortedRecords(_))).then_some(segment)
    }

    /// Makes this batch the current, unfinished one. Returns a task if the batch is too costly to decode in this step.
    fn open(
        &mut self,
        header: EntryHeader,
        segment: Lsn,
        body: &[u8],
        work: &mut u64,
    ) -> Option<Task> {
        let mut effort = Effort::up_to(BATCH_WORK_MAX).with_copies();
        let digest = Digest::of(&mut self.codec, body, &mut effort);
        *work += effort.spent();

        let offload = effort.is_exhausted().then(|| {
            let body = body.to_vec();
            Task::new(move |effort| Digest::of(&mut Codec::default(), &body, effort))
        });
        let (task, offloaded) = offload.unzip();
        self.unfinished = Some(OpenBatch { header, segment, digest, offloaded });
        task
    }

    /// Processes records of the unfinished batch until this step has done enough `work`.
    fn take_records(&mut self, cx: &ReadContext<'_, '_>, work: &mut u64) {
        let Self { unfinished: Some(batch), keys, scan_result, .. } = self else { return };
        if let Some(offloaded) = &mut batch.offloaded {
            let Some(digest) = offloaded.take() else { return };
            batch.digest = digest;
            batch.offloaded = None;
        }

        while *work < STEP_WORK {
            let Some(record) = batch.digest.next_record(batch.header.entry_bytes()) else {
                self.unfinished = None;
                return;
            };
            *work += RECORD_WORK + record.key.map_or(0, <[u8]>::len) as u64;
            let version = Version {
                offset: batch.header.base_offset.0 + u64::from(record.offset_delta),
                segment: batch.segment,
                bytes: record.stored_bytes,
                is_tombstone: record.is_tombstone,
                has_older: false,
            };

            let superseded = match (&self.goal, record.key) {
                (Goal::RemovedJobs(removed), _) => {
                    scan_result.record_count += 1;
                    scan_result.record_bytes += u64::from(version.bytes);
                    removed.contains(Offset(version.offset)).then_some(version)
                }
                (_, Some(key)) => keys.insert(key, version, cx.common.config.key_table_bytes),
                // A record without a key was written before the topic became compacted, and is kept.
                (_, None) => None,
            };
            if let Some(superseded) = superseded {
                scan_result.remove(superseded);
            }
        }
    }

    /// Decides whether to remove a transaction marker. In a topic with keys, a marker is removed on the same schedule
    /// as a tombstone at that offset. In a queue, a marker is removed once its offset is listed as removed. `is_listed`
    /// means that the marker's aborted range is still in the lane's state.
    fn on_marker(&mut self, header: &EntryHeader, segment: Lsn, is_listed: bool) {
        let is_due = match &self.goal {
            Goal::SupersededKeys => header.base_offset.0 < self.compaction_offset.tombstone_end,
            Goal::RemovedJobs(removed) => {
                removed.contains(header.base_offset) && !self.compaction_offset.has_all_markers()
            }
            Goal::ListOfJobs { .. } | Goal::AbortedRecords(_) => false,
        };
        // A marker that cannot be removed yet counts as a tombstone. In a topic with keys, this makes the leader begin
        // a purge, and later move `tombstone_end` past the marker.
        self.scan_result.has_tombstones |= !is_due;
        // Keep the marker in two cases. If it is the last batch below the compaction offset, the cleaner would empty it
        // instead of dropping it, and some clients cannot read an empty marker. If its aborted range is still listed,
        // clients need the marker to find the end of that range.
        let is_last = header.next_offset().0 >= self.compaction_offset.end;
        if !is_last && is_due && !is_listed {
            self.scan_result.remove_batch(header, segment);
        }
    }

    /// Finishes a pass by draining the key table, which may take several steps. Then starts the next pass, or marks the
    /// scan as done.
    fn end_pass(&mut self) {
        if let Goal::ListOfJobs { removed, .. } = &mut self.goal {
            self.goal = Goal::RemovedJobs(std::mem::take(removed));
            self.next = Offset(0);
            return;
        }

        for version in std::iter::from_fn(|| self.keys.pop()).take(KEYS_PER_STEP) {
            // A tombstone is removed after its grace period, but only if this disk no longer has an older value for the
            // tombstone's key.
            if version.is_tombstone
                && version.offset < self.compaction_offset.tombstone_end
                && !version.has_older
            {
                self.scan_result.remove(version);
            } else {
                self.scan_result.has_tombstones |= version.is_tombstone;
            }
        }
        if !self.keys.is_empty() {
            return;
        }

        if self.keys.begin_next_pass() {
            self.next = Offset(0);
        } else {
            self.state = ScanState::Done;
        }
    }
}
