//! Builds a lane's segments from a restore point. The resulting segments look like segments that the cleaner has
//! rewritten:
//!
//! ```text
//! │ gap, batch of the backup, gap, batch of the backup, … │ batches that the restore adds │ lane checkpoint │
//! ```
//! The remote log stays in the bucket, and each partition's local start is set to the end of its remote log. The result
//! can be opened like the log of any single-replica lane, so groups, queues and transactions need no separate import
//! step.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use corelog_base::io::bucket::{BucketError, BucketErrorKind};
use corelog_base::io::disk::{DirectoryId, FileId};
use corelog_base::io::memory::Memory;
use corelog_base::io::random::Random;
use corelog_base::io::time::Wall;
use corelog_protocol::batch::{BatchFlags, BatchHeader};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{ClusterId, Incarnation, LaneId, Lsn, Offset, PartitionId, Position};
use corelog_protocol::message::AbortedRange;
use corelog_remote_log::inspection::Defect;
use corelog_remote_log::point::LanePoint;
use corelog_remote_log::{Bucket, LaneFolder, ObjectKind};

use super::backup::{self, Listed, Stretch};
use crate::clean::Output;
use crate::format::checkpoint::{CheckpointImage, PartitionImage};
use crate::format::housekeeping::Tombstones;
use crate::format::segment_header::SegmentHeader;
use crate::format::tier::TierImage;
use crate::format::{checkpoint, footer, name};
use crate::state::clock::is_downtime;
use crate::state::epochs::Epochs;
use crate::step::{Body, NO_PARTITION, PartitionBounds};
use crate::store::footer::footer_blocks;
use crate::store::segment::{ActiveSegment, INDEX_ENTRIES_TARGET, IndexLocation, SealedSegment};

/// A segment ends with the entry that brings it to this size.
const SEGMENT_BYTES: usize = 64 << 20;

/// The data directory that a lane is restored into.
#[derive(Clone, Copy, Debug)]
pub struct RestoreTarget {
    pub cluster: ClusterId,
    pub incarnation: Incarnation,
    /// The time of the restore point, and the time of the restore.
    pub time: Wall,
    pub now: Wall,
}

#[derive(Debug)]
pub struct RestoredFile {
    /// The file's path, relative to the data directory.
    pub path: Box<str>,
    pub content: Vec<u8>,
}

/// Restores one lane. Call [`Self::load`], [`Self::copy`], [`Self::append`] any number of times, and then
/// [`Self::finish`].
#[derive(Debug)]
pub struct LaneRestore {
    bucket: Bucket,
    folder: LaneFolder,
    target: RestoreTarget,
    state: CheckpointImage,
    tier: TierImage,
    epochs: Epochs,
    catalogs: Vec<Listed>,
    /// For each partition, the end offset of the last batch copied so far. `copied_end` is the end LSN of the last
    /// batch overall.
    copied_ends: BTreeMap<PartitionId, Offset>,
    copied_end: Lsn,
    losses: Vec<Defect>,
    /// The entries of the next segment, and their size.
    pending: Vec<(EntryHeader, Bytes)>,
    pending_bytes: usize,
    /// First LSN and sequence of the next segment.
    first_lsn: Lsn,
    sequence: u64,
    /// LSN and time of the next entry that the restore adds.
    next_lsn: Lsn,
    append_time: Wall,
    random: Random,
}

/// How far a partition had come at a restore point. All counts start at its first offset, and leave out offset jumps.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordCounts {
    pub written: u64,
    /// The records below the log start offset.
    pub removed: u64,
    /// The removed records that the restore point does not have.
    pub dropped: u64,
}

/// Reads the record counts of a lane's partitions from a restore point. They are right for the partitions that begin at
/// `first_offset`.
///
/// # Errors
/// If the lane's state is missing or damaged, or the bucket fails.
pub async fn load_record_counts(
    bucket: &Bucket,
    point: &LanePoint,
    first_offset: Offset,
) -> Result<Vec<(PartitionId, RecordCounts)>, BucketError> {
    let CheckpointImage { partitions, housekeeping, .. } = load_state(bucket, point).await?;
    let counts_of = |image: &PartitionImage| {
        let id = PartitionId(image.partition);
        let below = |end| housekeeping.jumps.of(id).count(first_offset..end);
        let counts = RecordCounts {
            written: below(Offset(image.next_offset)),
            removed: below(Offset(image.log_start)),
            dropped: below(restorable_start(housekeeping.tier.as_deref(), image)),
        };
        (id, counts)
    };
    Ok(partitions.iter().map(counts_of).collect())
}

async fn load_state(bucket: &Bucket, point: &LanePoint) -> Result<CheckpointImage, BucketError> {
    let body = point.folder.get(bucket, point.state, ObjectKind::State).await?;
    checkpoint::decode(&body).ok_or_else(|| damaged_state(point))
}

fn damaged_state(point: &LanePoint) -> BucketError {
    BucketError::damaged(&point.folder.name(point.state.id, ObjectKind::State))
}

/// A partition's first offset in a restore point, which may be below its log start offset.
fn restorable_start(tier: Option<&TierImage>, partition: &PartitionImage) -> Offset {
    let kept_from = tier.and_then(|tier| tier.restorable_start(PartitionId(partition.partition)));
    kept_from.unwrap_or(Offset(u64::MAX)).min(Offset(partition.log_start))
}

impl LaneRestore {
    /// Reads the lane's state and its backup catalogs. `random` supplies the segment nonces.
    ///
    /// # Errors
    /// If the state or the root is missing or damaged, or the bucket fails.
    pub async fn load(
        bucket: &Bucket,
        point: &LanePoint,
        target: RestoreTarget,
        random: Random,
    ) -> Result<Self, BucketError> {
        let folder = point.folder;
        let damaged = || damaged_state(point);
        let mut state = load_state(bucket, point).await?;
        state.partitions.sort_by_key(|partition| partition.partition);

        // The remote log is not copied, so all of it counts as evicted.
        let tier = state.housekeeping.tier.take().filter(|tier| tier.root == Some(point.root));
        let mut tier = Arc::unwrap_or_clone(tier.ok_or_else(damaged)?);
        for listed in tier.partitions.values_mut() {
            listed.local_start = listed.remote_log_end;
            listed.evicted_times = None;
        }

        // The restored log begins at the first LSN of the oldest epoch in the state. It cannot begin earlier, because
        // every gap entry needs an epoch.
        let mut epochs = Epochs::default();
        epochs.load(&state.epochs);
        let is_below_cut = |epoch: &checkpoint::EpochImage| epoch.first_lsn < tier.uploaded_end.0;
        // The state is damaged if it has no epochs, or if an epoch begins at or after the cut.
        let first = state.epochs.first().filter(|_| state.epochs.iter().all(is_below_cut));
        let first_lsn = Lsn(first.ok_or_else(damaged)?.first_lsn);

        // Choose the append time for the entries that the restore adds, such as offset jumps. If the time since the
        // restore point counts as ordinary downtime, use the current time, so that an offset jump does not expire
        // before the new records do. Otherwise use the restore point's time. The lane will then record the pause as a
        // clock jump, so the pause does not count toward the entries' age.
        let pause_ms = target.now.0.saturating_sub(target.time.0);
        let append_time = if is_downtime(pause_ms, &state.housekeeping.clock_steps) {
            target.now
        } else {
            target.time
        };

        Ok(Self {
            append_time,
            bucket: bucket.clone(),
            folder,
            target,
            first_lsn,
            next_lsn: tier.uploaded_end,
            catalogs: backup::load_catalogs(bucket, folder, &tier, &state.housekeeping).await?,
            copied_ends: BTreeMap::new(),
            copied_end: first_lsn,
            losses: Vec::new(),
            state,
            tier,
            epochs,
            pending: Vec::new(),
            pending_bytes: 0,
            sequence: 0,
            random,
        })
    }

    /// The partitions at the cut, without the deleted ones.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, PartitionBounds)> {
        let existing = self.state.partitions.iter().filter(|partition| partition.deleted == 0);
        existing.map(|partition| {
            let log_start = Offset(partition.log_start);
            let end = Offset(partition.next_offset);
            (
                PartitionId(partition.partition),
                PartitionBounds { log_start, next_offset: end, high_watermark: end },
            )
        })
    }

    /// The first offset of each undecided transaction in each of its partitions, at the cut.
    pub fn open_transactions(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let open = self
            .state
            .transactions
            .unfinished
            .iter()
            .filter(|transaction| transaction.outcome.is_none());
        open.flat_map(|transaction| &transaction.spans)
            .map(|(partition, span)| (*partition, span.start))
    }

    /// Brings back the partition's records that were trimmed or had expired since the previous restore point.
    pub fn undo_trim(&mut self, partition: PartitionId) {
        if let Ok(at) = self.position_of(partition) {
            self.state.partitions[at].log_start =
                restorable_start(Some(&self.tier), &self.state.partitions[at]).0;
        }
    }

    pub fn lane(&self) -> LaneId {
        self.folder.lane
    }

    /// The end of the log at the cut.
    pub fn cut(&self) -> Position {
        Position { epoch: self.epochs.last(), end: self.tier.uploaded_end }
    }

    /// The live records that [`Self::copy`] found to be lost, grouped by object.
    pub fn losses(&self) -> &[Defect] {
        &self.losses
    }

    /// Upper bound on the bytes that [`Self::copy`] reads.
    pub fn backup_bytes(&self) -> u64 {
        self.tier.backup.bytes
    }

    /// Reads the backup. `on_batch` is called with the header and body of each restored batch, in LSN order. `on_file`
    /// is called with each completed segment.
    ///
    /// # Errors
    /// If the bucket fails, its batches do not match the lane, or `on_file` fails.
    pub async fn copy<E: From<BucketError>>(
        &mut self,
        memory: &mut dyn Memory,
        mut on_batch: impl FnMut(&EntryHeader, &[u8]),
        mut on_file: impl FnMut(RestoredFile) -> Result<(), E>,
    ) -> Result<(), E> {
        // Collect the aborted transactions that the lane was still tracking at the cut, keyed by their marker's offset.
        // Readers skip the batches of those transactions. Batches of any other aborted transaction must be left out,
        // because nothing would hide them from readers.
        let known = self.state.transactions.aborted.iter();
        let known: BTreeSet<_> = known.map(|range| (range.partition, range.last)).collect();
        // A batch from before the first epoch is no longer needed, because the lane had already dropped its segment.
        let log_first = self.first_lsn;

        let catalogs = std::mem::take(&mut self.catalogs);
        for (at, listed) in catalogs.iter().enumerate() {
            let catalog = match listed {
                Ok(catalog) => catalog,
                Err(cause) => {
                    let lost = Stretch::between(
                        &catalogs[..at],
                        &catalogs[at..],
                        &self.tier,
                        cause.clone(),
                    );
                    for (header, body) in self.entries_of(lost) {
                        self.keep(header, body)?;
                    }
                    continue;
                }
            };

            for (pack, mut extents) in catalog.packs().iter().zip(catalog.extents_by_pack()) {
                extents.retain(|(partition, extent)| extent.next > self.first_wanted(*partition));
                let stretch = Stretch::of_pack(&self.bucket, self.folder, pack, &extents).await?;

                for (header, body) in self.entries_of(stretch) {
                    let is_dead = header.lsn < log_first
                        || header.next_offset() <= self.first_wanted(header.partition)
                        || is_purged(&header, &body, catalog.aborted(header.partition), &known);
                    if is_dead {
                        continue;
                    }

                    on_batch(&header, &body);
                    self.keep(header, body)?;
                    if self.pending_bytes >= SEGMENT_BYTES
                        || self.pending.len() as u64 >= INDEX_ENTRIES_TARGET
                    {
                        on_file(self.lay_out(memory, header.next_lsn(), Vec::new()))?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Records a stretch's losses, and returns its entries.
    fn entries_of(&mut self, mut stretch: Stretch) -> Vec<(EntryHeader, Bytes)> {
        stretch.trim_holes(self.copied_end, |partition| self.first_wanted(partition));
        self.losses.extend(stretch.loss(self.folder.lane));
        stretch.into_entries(self.folder.lane, &self.epochs, self.target.time.0)
    }

    /// Adds an entry from the backup to the next segment.
    fn keep(&mut self, header: EntryHeader, body: Bytes) -> Result<(), BucketError> {
        // Validate the entry, because it comes from the bucket and the segment builder relies on ascending LSNs in
        // known epochs.
        let is_in_place = (self.copied_end..self.tier.uploaded_end).contains(&header.lsn)
            && self.epochs.of(header.lsn) == Some(header.epoch);
        if !is_in_place {
            let cause = format!("entry {} does not fit the lane", header.lsn);
            return Err(BucketError::new(BucketErrorKind::Damaged, &self.folder.path(), cause));
        }

        self.copied_end = header.next_lsn();
        self.copied_ends.insert(header.partition, header.next_offset());
        self.pending_bytes += header.entry_bytes();
        self.pending.push((header, body));
        Ok(())
    }

    /// The partition's first offset that should be restored to the disk and has not been copied yet. Returns the
    /// maximum offset for a deleted partition.
    fn first_wanted(&self, partition: PartitionId) -> Offset {
        let image = self.position_of(partition).map(|at| self.state.partitions[at]);
        let Ok(PartitionImage { deleted: 0, log_start, .. }) = image else {
            return Offset(u64::MAX);
        };

        let copied_end = self.copied_ends.get(&partition).copied().unwrap_or_default();
        Offset(log_start).max(self.tier.partition(partition).local_start).max(copied_end)
    }

    fn position_of(&self, partition: PartitionId) -> Result<usize, usize> {
        self.state.partitions.binary_search_by_key(&partition.0, |image| image.partition)
    }

    /// Lists an offset jump. The caller appends its empty batches.
    pub fn list_jump(&mut self, partition: PartitionId, jump: Range<Offset>) {
        self.state.housekeeping.jumps.add(partition, jump);
    }

    /// Adds a batch after the cut, as if the lane had appended it.
    pub fn append(&mut self, partition: PartitionId, record_count: u32, batch: Vec<u8>) {
        let at = self.position_of(partition).unwrap_or_else(|at| {
            let new =
                PartitionImage { partition: partition.0, deleted: 0, log_start: 0, next_offset: 0 };
            self.state.partitions.insert(at, new);
            at
        });

        let next_offset = &mut self.state.partitions[at].next_offset;
        let base_offset = Offset(*next_offset);
        *next_offset += u64::from(record_count);
        self.push(EntryKind::Batch, partition, base_offset, record_count, batch);
    }

    fn push(
        &mut self,
        kind: EntryKind,
        partition: PartitionId,
        base_offset: Offset,
        offsets: u32,
        body: Vec<u8>,
    ) {
        let header = EntryHeader {
            kind,
            body_len: body.len() as u32,
            offsets,
            partition,
            body_crc: crc32c(&body[4..]),
            lsn: self.next_lsn,
            epoch: self.epochs.last(),
            base_offset,
            append_time: self.append_time.0,
            lane: self.folder.lane,
        };
        self.next_lsn = header.next_lsn();
        self.pending.push((header, body.into()));
    }

    /// Returns the last segment, which ends with the lane checkpoint.
    pub fn finish(mut self, memory: &mut dyn Memory) -> RestoredFile {
        let mut state = std::mem::take(&mut self.state);
        state.housekeeping.checkpoint_end = self.next_lsn.0 + 1;
        // The trimmed records of the backup were not copied, so the new lane must not promise them to its restore points.
        let tier = TierImage { restorable_starts: None, ..std::mem::take(&mut self.tier) };
        state.housekeeping.tier = Some(Arc::new(tier));

        // Restoring the backup may have brought back deleted values that the lane had already purged. Reset the
        // tombstone state, so that the tombstones are kept until those values are purged again.
        for point in &mut state.housekeeping.compactions {
            point.tombstone_end = 0;
            point.tombstones = Tombstones::None;
        }

        self.push(
            EntryKind::LaneCheckpoint,
            NO_PARTITION,
            Offset(0),
            0,
            checkpoint::encode(&state),
        );
        self.lay_out(memory, self.next_lsn, state.partitions)
    }

    /// Builds a segment from the pending entries. `states` lists the partitions for its footer.
    fn lay_out(
        &mut self,
        memory: &mut dyn Memory,
        end: Lsn,
        states: Vec<PartitionImage>,
    ) -> RestoredFile {
        let lane = self.folder.lane;
        let sequence = self.sequence;
        let nonce = self.random.next_u64();
        let segment = ActiveSegment::new(sequence, FileId(0), 0, nonce, self.first_lsn);
        let mut output = Output::new(memory, lane, segment, self.epochs.below(end));
        for (header, body) in std::mem::take(&mut self.pending) {
            output.push(memory, &header, Body::Bytes(&body));
        }
        let index = footer::SegmentIndex { states, ..output.finish(memory, end) };

        let (image, pages) = footer::lay_out(&index, nonce);
        let file_bytes =
            index.write_groups_end + footer::disk_bytes((image.len() + pages.len()) as u64);
        let sealed = SealedSegment::new(
            sequence,
            FileId(0),
            file_bytes,
            nonce,
            Rc::new(index),
            IndexLocation::Memory,
        );

        // A footer that is too large is left out. The broker then scans the segment when it starts.
        let footer = footer_blocks(memory, &sealed)
            .map(|(trailer, slot, len)| (trailer.image_position, slot, len));
        let commits: VecDeque<_> = std::mem::take(&mut output.ready);
        let mut content = vec![0; file_bytes as usize];
        for (position, slot, len) in
            commits.iter().map(|blocks| (blocks.position, blocks.slot, blocks.len)).chain(footer)
        {
            content[position as usize..][..len as usize]
                .copy_from_slice(&memory.bytes(slot)[..len as usize]);
            memory.release(slot);
        }

        let header = SegmentHeader {
            lane,
            cluster: self.target.cluster,
            incarnation: self.target.incarnation,
            sequence,
            nonce,
            supersedes: Some(self.first_lsn),
            is_from_snapshot: false,
            durable_end: end,
            epoch: self.epochs.position_at(end).epoch,
            unreplaced: None,
            file_bytes,
            replaces_through: Some(sequence),
            rewrites: 1,
        };
        header.write_blocks(&mut content);

        self.first_lsn = end;
        self.sequence = sequence + 1;
        self.pending_bytes = 0;
        RestoredFile { path: name::segment(DirectoryId(0), lane, sequence).relative, content }
    }
}

/// True if a batch was aborted and the lane has dropped its aborted range. Nothing would hide such a batch from
/// readers.
fn is_purged(
    header: &EntryHeader,
    body: &[u8],
    aborted: &[AbortedRange],
    known: &BTreeSet<(PartitionId, Offset)>,
) -> bool {
    let flags = BatchFlags::of(body);
    let Some(batch) =
        BatchHeader::decode(body).ok().filter(|_| flags.is_transactional() && !flags.is_control())
    else {
        return false;
    };

    let producer = batch.producer_id;
    let offset = header.base_offset;
    let at = aborted.partition_point(|range| (range.producer, range.last) < (producer, offset));
    let range = aborted.get(at).filter(|range| range.contains(producer, offset));
    range.is_some_and(|range| !known.contains(&(header.partition, range.last)))
}
