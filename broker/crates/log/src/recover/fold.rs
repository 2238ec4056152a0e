//! Folds the surviving entries into the log's state: partition offset bounds, producers, epochs, the index of each
//! scanned segment, and the entries that are replayed to the shard.
//!
//! Offsets are recorded in several places: batches, checkpoints, footers and log start entries. Offsets only grow, so
//! each bound is the maximum of all intact values.
//!
//! If an entry is lost together with its header, its partition and offsets are unknown. No offset may ever be used
//! twice. So unless a partition's offsets are recorded again later in the log, the partition skips ahead by more
//! offsets than the lost entries could have used.
//!
//! ```text
//! for each segment   begin ─ [on_index, for a footer] ─ [begin_walk ─ on_item … ─ end_walk] ─ [seal]
//! after the last     end
//! ```

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use super::decide::{Accepted, RecoveryDecision};
use super::scan::Item;
use crate::format::checkpoint::PartitionImage;
use crate::format::footer::SegmentIndex;
use crate::format::housekeeping::HousekeepingImage;
use crate::format::producers::KnownBatch;
use crate::format::{POSITION_MAX, checkpoint, epoch_start, log_start};
use crate::state::epochs::Epochs;
use crate::state::is_replayed_to_shard;
use crate::state::partitions::Partitions;
use crate::state::producers::Producers;
use crate::state::transactions::Transactions;
use crate::step::{LogConfig, ProducerInfo};
use crate::store::segment::{ActiveSegment, Indexed, SealedSegment};

/// Upper limit on skipped offsets. No partition reaches it unless the bytes are forged.
const SKIP_MAX: u64 = POSITION_MAX / 4;

#[derive(Debug)]
pub struct LogReplay {
    is_replicated: bool,
    producers: Producers,
    epochs: Epochs,
    /// Counts missing LSNs, so that no offset is used twice. A checkpoint or a footer resets the count.
    lost: LostEntries,
    segment: SegmentReplay,
    /// Whether a scan hit unreadable entries, which may have held a producer's batches or the outcome of an atomic
    /// write. The flag is never reset. If it is set, recovery discards the whole producer table.
    has_missed: bool,
    replays: Vec<(EntryHeader, Vec<u8>)>,
    /// Append time of the last entry.
    time_last: i64,
    pub housekeeping: HousekeepingImage,
    /// Unlike the producer table, the transactions are kept after corruption, because forgetting an abort would expose
    /// the aborted records to consumers.
    pub transactions: Transactions,
    corrupt_ranges: u64,
    offset_floor: u64,
}

/// Counts the lost entries whose partitions are unknown.
#[derive(Debug, Default)]
struct LostEntries {
    /// First folded LSN.
    first: Option<Lsn>,
    /// The LSN after the last folded entry.
    next: Option<Lsn>,
    /// Whether a checkpoint or footer has been folded. Both cover all partitions.
    is_witnessed: bool,
    /// Number of entries lost since the last checkpoint or footer.
    count: u64,
    /// The LSN after the last lost entry.
    end: Lsn,
}

impl LostEntries {
    /// Called when the fold reaches this LSN. Counts any entries that were skipped on the way as lost.
    fn reach(&mut self, lsn: Lsn) {
        self.first.get_or_insert(lsn);
        if let Some(next) = self.next
            && next < lsn
        {
            self.count += lsn.0 - next.0;
            self.end = lsn;
        }
    }

    /// Called for a checkpoint or footer. Both record the offsets of all partitions, so the entries that were lost
    /// earlier no longer matter.
    fn on_states(&mut self) {
        self.count = 0;
        self.is_witnessed = true;
    }

    /// Ends the log at this LSN.
    fn finish(&mut self, next_lsn: Lsn) {
        self.reach(next_lsn);
        if !self.is_witnessed
            && let Some(first) = self.first
        {
            // No checkpoint or footer was readable, so nothing is known about the deleted segments before `first`.
            // Those segments may have held all records of some partition, so count all their entries, from LSN 0 up to
            // `first`, as lost.
            self.count = self.count.saturating_add(first.0);
            self.end = self.end.max(first);
        }
    }
}

/// The segment that is being folded.
#[derive(Debug, Default)]
struct SegmentReplay {
    /// The segment's surviving write groups.
    accepted: Vec<Accepted>,
    /// The write group being scanned, if it survives.
    current: Option<Accepted>,
    /// Collects the index of the segment.
    index: Option<ActiveSegment>,
    /// Whether the segment has a footer. If so, a scan only replays its entries, and does not index them.
    has_footer: bool,
    /// The next LSN that the scan should find.
    next: Lsn,
    /// Whether the scan has found an intact log checkpoint.
    has_checkpoint: bool,
}

impl SegmentReplay {
    fn first_lsn(&self) -> Lsn {
        self.accepted.first().map_or(Lsn(0), |accepted| accepted.first_lsn)
    }

    fn end_lsn(&self) -> Lsn {
        self.accepted.last().map_or(Lsn(0), |accepted| accepted.end_lsn)
    }
}

impl LogReplay {
    pub fn new(config: &LogConfig) -> Self {
        Self {
            is_replicated: config.replicated,
            producers: Producers::new(config.producers_max, config.producer_idle_ms_max),
            epochs: Epochs::default(),
            lost: LostEntries::default(),
            segment: SegmentReplay::default(),
            has_missed: false,
            replays: Vec::new(),
            time_last: 0,
            housekeeping: HousekeepingImage::default(),
            transactions: Transactions::default(),
            corrupt_ranges: 0,
            offset_floor: 0,
        }
    }

    /// Returns the state of the producers.
    pub fn take_producers(&mut self) -> Producers {
        std::mem::replace(&mut self.producers, Producers::new(1, 0))
    }

    /// Returns the epochs of the entries.
    pub fn take_epochs(&mut self) -> Epochs {
        std::mem::take(&mut self.epochs)
    }

    /// Discards the producer table, because some batches may be lost. `lost_at` is an upper bound on their append
    /// times.
    pub fn forget_producers(&mut self, config: &LogConfig, lost_at: i64) {
        self.producers = Producers::new(config.producers_max, config.producer_idle_ms_max);
        self.producers.on_lost(lost_at);
    }

    /// Starts the next segment. `index` is the segment's position in the segment list, and `empty` is a blank
    /// `ActiveSegment` in which the segment's index is rebuilt.
    pub fn begin(&mut self, decision: &RecoveryDecision, index: usize, empty: ActiveSegment) {
        let mut accepted = std::mem::take(&mut self.segment.accepted);
        accepted.clear();
        accepted.extend(decision.accepted.iter().filter(|accepted| accepted.segment == index));
        let mut segment = empty;
        if let (Some(first), Some(last)) = (accepted.first(), accepted.last()) {
            segment.first_lsn = first.first_lsn;
            segment.position = last.end_position;
        }
        self.segment = SegmentReplay { accepted, index: Some(segment), ..SegmentReplay::default() };
    }

    /// Whether any of the segment's write groups survive.
    pub fn has_write_groups(&self) -> bool {
        !self.segment.accepted.is_empty()
    }

    /// Starts scanning the segment, which delivers all intact entries.
    pub fn begin_scan(&mut self) {
        self.segment.next = self.segment.first_lsn();
        self.segment.has_checkpoint = false;
    }

    /// Finishes scanning the segment. `is_base` means that the recovered state relies on this segment's checkpoint. A
    /// local checkpoint takes no LSN, so its loss would leave no hole in the LSNs. The presence of the checkpoint must
    /// therefore be checked explicitly.
    pub fn end_scan(&mut self, is_base: bool) {
        // Entries were missed if the needed checkpoint was unreadable, or if the scan stopped short of the segment's
        // end.
        self.has_missed |= is_base && !self.segment.has_checkpoint;
        self.has_missed |= self.segment.next != self.segment.end_lsn();
    }

    /// Whether batches may be missing, which would make the producer state incomplete.
    pub fn has_missed(&self) -> bool {
        self.has_missed
    }

    /// Folds a footer. The footer stands in for the segment's entries, except for the entries that are replayed to the
    /// shard.
    pub fn on_index(&mut self, partitions: &mut Partitions, index: &SegmentIndex) {
        self.segment.has_footer = true;
        self.lost.reach(Lsn(index.first_lsn));
        for part in &index.partitions {
            let partition = partitions.ensure(PartitionId(part.partition));
            partition.next_offset = partition.next_offset.max(Offset(part.next_offset));
            partition.bytes += part.bytes;
            partition.seen_lsn = Lsn(index.end_lsn);
        }
        apply_states(partitions, &index.states);
        self.lost.on_states();
        self.epochs.load(&index.epochs);
        self.time_last = index.time_last;
        self.lost.next = Some(Lsn(index.end_lsn));
    }

    pub fn on_item(&mut self, partitions: &mut Partitions, item: &Item<'_>) {
        match item {
            Item::Commit { position } if !self.segment.has_footer => {
                self.segment.current = self
                    .segment
                    .accepted
                    .iter()
                    .find(|accepted| accepted.position == *position)
                    .copied();
            }
            // A segment with a footer has a single `Accepted`, which spans all its write groups.
            Item::Commit { .. } => self.segment.current = self.segment.accepted.first().copied(),
            Item::Entry { header, position, body } => {
                // A gap entry stands for many LSNs that the cleaner has removed. If the log was truncated within that
                // range, the gap is shortened to the surviving LSNs.
                let cut = self
                    .segment
                    .current
                    .map(|write_group| write_group.end_lsn)
                    .filter(|end| header.lsn < *end && *end < header.next_lsn());
                let header = &cut.map_or(*header, |end| {
                    EntryHeader::gap(header.lane, header.epoch, header.lsn..end)
                });

                // A local entry has the LSN of the entry after it, so it still counts if its LSN equals the write
                // group's `end_lsn`.
                let counts = |write_group: Accepted| {
                    let is_within = header.next_lsn() <= write_group.end_lsn;
                    header.lsn >= write_group.first_lsn && is_within
                };
                if self.segment.current.is_some_and(counts) {
                    self.on_entry(partitions, header, *position, *body);
                }
            }
            Item::End(_) => self.segment.current = None,
        }
    }

    fn on_entry(
        &mut self,
        partitions: &mut Partitions,
        header: &EntryHeader,
        position: u64,
        body: Option<&[u8]>,
    ) {
        self.transactions.on_entry(header, body.unwrap_or_default());
        // No reader sees a recovered entry until all recovered entries are committed, so the transaction table can
        // treat each entry as committed immediately.
        self.transactions.on_committed(Lsn(u64::MAX));

        self.producers.on_entry(header, body.unwrap_or_default(), &self.transactions);
        if header.kind == EntryKind::Batch {
            self.note_producer(header, body);
        }
        if let (EntryKind::EpochStart, Some(body)) = (header.kind, body) {
            self.producers.set_count_max(epoch_start::producers_max(body));
        }

        // A checkpoint holds the state resulting from all earlier entries, including those whose segments have been
        // deleted.
        let is_own_checkpoint = header.is_local() && header.kind == EntryKind::Checkpoint;
        let has_image = is_own_checkpoint || header.kind == EntryKind::LaneCheckpoint;
        let image = body.filter(|_| has_image).and_then(checkpoint::decode);
        if let Some(image) = &image {
            self.producers.load(&image.producers);
            self.transactions.load(&image.transactions);
            self.segment.has_checkpoint = true;
            self.housekeeping.clone_from(&image.housekeeping);
            apply_states(partitions, &image.partitions);
            if self.is_replicated && !is_own_checkpoint {
                let unlisted = partitions.unlisted(header.lsn, &image.partitions);
                unlisted.into_iter().for_each(|id| partitions.ensure(id).deleted = true);
            }
        }

        if header.kind == EntryKind::LogStart {
            for (partition, start) in body.and_then(log_start::decode).into_iter().flatten() {
                let partition = partitions.ensure(partition);
                partition.log_start = partition.log_start.max(start);
                partition.next_offset = partition.next_offset.max(start);
            }
        }

        // After a missed entry, the producer table may be incomplete.
        let is_lost = match header.kind {
            EntryKind::Batch | EntryKind::Transaction => body.is_none(),
            _ => is_own_checkpoint && image.is_none(),
        };
        self.has_missed |= is_lost || header.lsn != self.segment.next;
        self.segment.next = header.next_lsn();

        // The footer has already supplied the index and the epochs.
        if self.segment.has_footer {
            self.replay(header, body);
            return;
        }

        self.lost.reach(header.lsn);
        self.lost.next = Some(header.next_lsn());
        if !header.is_local() {
            self.epochs.note(header.epoch, header.lsn);
        }
        if header.kind != EntryKind::Gap {
            self.time_last = header.lane_time_after(self.time_last);
        }
        if let Some(segment) = &mut self.segment.index {
            segment.note(header);
        }

        match &image {
            Some(image) if is_own_checkpoint => {
                self.lost.on_states();
                self.epochs.load(&image.epochs);
            }
            _ if header.kind == EntryKind::Batch => {
                self.on_batch(partitions, header, body.unwrap_or_default(), position)
            }
            _ => self.replay(header, body),
        }
    }

    /// Folds a batch into its partition's state. `head` is the start of the batch's body, or empty if the body is
    /// corrupt.
    fn on_batch(
        &mut self,
        partitions: &mut Partitions,
        header: &EntryHeader,
        head: &[u8],
        position: u64,
    ) {
        let at = partitions.ensure_at(header.partition);
        let partition = &mut partitions.list[at as usize];
        // The partition's offsets have a hole, and entries were lost since its last batch. So some of the lost entries
        // belonged to this partition.
        if header.base_offset > partition.next_offset.max(partition.log_start)
            && partition.seen_lsn > Lsn(0)
            && partition.seen_lsn < self.lost.end
        {
            self.corrupt_ranges += 1;
            if let Some(segment) = &mut self.segment.index {
                segment.index_lost_batches(partition, header.append_time);
            }
        }

        let bytes = header.entry_bytes() as u64;
        let next = header.next_offset();
        partition.next_offset = partition.next_offset.max(next);
        partition.bytes += bytes;
        partition.seen_lsn = header.lsn;
        let entry = Indexed::of(header, head, position);
        if let Some(segment) = &mut self.segment.index {
            segment.index(at, partition, entry);
        }
    }

    fn note_producer(&mut self, header: &EntryHeader, body: Option<&[u8]>) {
        let producer = body.and_then(|head| ProducerInfo::read(header.partition, head));
        if let Some(producer) = producer {
            let EntryHeader { lsn, base_offset, epoch, append_time, .. } = *header;
            let known = KnownBatch::new(&producer, lsn, base_offset, epoch, append_time);
            self.producers.record(&producer, known, &self.transactions);
        }
    }

    fn replay(&mut self, header: &EntryHeader, body: Option<&[u8]>) {
        if !is_replayed_to_shard(header) {
            return;
        }
        if let Some(segment) = &mut self.segment.index {
            segment.replay_end = header.lsn.0 + 1;
        }
        if let Some(body) = body {
            self.replays.push((*header, body.to_vec()));
        }
    }

    pub fn take_replays(&mut self) -> Vec<(EntryHeader, Vec<u8>)> {
        std::mem::take(&mut self.replays)
    }

    /// Returns the folded segment as a sealed segment that is ready to be read.
    pub fn seal(&mut self, partitions: &Partitions) -> SealedSegment {
        let segment = self.segment.index.take().expect("begun before it is sealed");
        segment.seal(partitions, &self.epochs, self.segment.end_lsn()).0
    }

    /// Ends the fold after the last segment. Returns the number of corrupt ranges.
    pub fn end(&mut self, partitions: &mut Partitions, next_lsn: Lsn, records_max: u64) -> u64 {
        self.lost.finish(next_lsn);

        // Assume the worst: each lost entry was a batch of the maximum size, and may have belonged to any partition
        // that has not been seen since.
        if self.lost.count > 0 {
            let skip = self.lost.count.saturating_mul(records_max).min(SKIP_MAX);
            self.offset_floor = skip;
            for partition in &mut partitions.list {
                if partition.seen_lsn < self.lost.end {
                    let next = partition.next_offset.0.saturating_add(skip);
                    partition.next_offset = Offset(next.min(POSITION_MAX));
                    self.corrupt_ranges += 1;
                }
            }
        }

        // With a single replica, everything that survived is committed. In a replicated lane, the high watermarks are
        // lowered again later.
        for partition in &mut partitions.list {
            if is_planted(Bug::OffsetReusedAfterCrash) {
                partition.next_offset = Offset(partition.next_offset.0.saturating_sub(1));
            }
            partition.next_offset = partition.next_offset.max(partition.log_start);
            partition.high_watermark = partition.next_offset;
        }
        self.corrupt_ranges
    }

    pub fn time_last(&self) -> i64 {
        self.time_last
    }

    /// The offset at which a partition starts if recovery has found no trace of it. This offset allows for the
    /// possibility that the lost entries belonged to that partition.
    pub fn offset_floor(&self) -> Offset {
        Offset(self.offset_floor)
    }
}

fn apply_states(partitions: &mut Partitions, states: &[PartitionImage]) {
    for state in states {
        let partition = partitions.ensure(PartitionId(state.partition));
        partition.log_start = partition.log_start.max(Offset(state.log_start));
        partition.next_offset = partition.next_offset.max(Offset(state.next_offset));
        partition.deleted |= state.deleted == 1;
    }
}
