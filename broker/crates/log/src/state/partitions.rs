//! The lane's partitions: their offset bounds, their cached entries, and their data in the active segment.
//!
//! Each partition has an index in the list, called `at`, that stays the same until the partition is deleted and its
//! data is gone. A new partition then takes over that index.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::format::checkpoint::PartitionImage;
use crate::format::tier::TierImage;
use crate::state::cached_batches::CachedBatches;
use crate::state::tail::Tail;
use crate::step::{PartitionBounds, Retention, Tiering};

/// The partition's data in the active segment. If `stamp` differs from the active segment's stamp, the other fields are
/// left over from an earlier segment and are invalid.
#[derive(Clone, Copy, Debug, Default)]
pub struct ActivePart {
    pub stamp: u64,
    pub first_offset: u64,
    pub next_offset: u64,
    pub bytes: u64,
    pub time_max: i64,
    pub timestamp_max: i64,
    /// Start of the partition's list of index entries in the active segment's index. `index_entries` is the list's
    /// length.
    pub list_start: u32,
    pub index_entries: u32,
    pub bytes_since_index_entry: u64,
    /// Append time of the batch that the latest index entry points to.
    pub index_entry_time: i64,
}

/// Summary of a partition's data in a sealed segment: offsets from `first` up to `next`, stored bytes, latest append
/// time, and highest record timestamp.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    pub partition: PartitionId,
    /// Total number of index entries in this part and in all earlier parts of the segment.
    pub index_entry_end: u32,
    pub first: u64,
    pub next: u64,
    pub bytes: u64,
    /// Portion of `bytes` below the log start offset, as of the last count.
    pub expired_bytes: u64,
    pub time_max: i64,
    pub timestamp_max: i64,
}

/// How much of a partition has expired.
#[derive(Clone, Copy, Debug, Default)]
pub struct Expiry {
    /// Expired bytes in sealed segments.
    pub bytes: u64,
    /// The value of [`Partition::expired_end`] when `bytes` was last computed.
    pub counted_end: u64,
    /// All of the partition's live batches are in segments with this sequence number or a higher one.
    pub first_sequence: u64,
    /// Time of the oldest live batches, in ms since the Unix epoch. `None` if it has not been looked up.
    pub oldest_time: Option<i64>,
}

#[derive(Debug, Default)]
pub struct Partition {
    pub id: PartitionId,
    /// The partition's retention limits, or `None` until the shard has opened the partition. No data expires while this
    /// is `None`.
    pub retention: Option<Retention>,
    pub deleted: bool,
    /// Whether the partition was deleted because it lives on in another lane.
    has_moved_away: bool,
    /// Whether the batches hold the state of groups or queues, and may therefore use the disk reserve.
    pub holds_state: bool,
    /// Whether the topic has queues. The partition itself may not have them yet.
    pub has_queues: bool,
    /// The offsets below this one are an offset jump. The metadata determines it, so it is the same on all replicas.
    pub first_offset: Offset,
    pub log_start: Offset,
    /// Log start in the latest log start entry, which may not be committed yet.
    pub log_start_announced: Offset,
    /// See [`Self::restorable_start`]. `None` if records are freed as soon as the log start offset passes them.
    kept_from: Option<Offset>,
    pub tiering: Tiering,
    /// Records below this offset may be evicted from the disk, since the bucket has them.
    pub local_start: Offset,
    /// Local start in the latest lane checkpoint, which may not be committed yet.
    pub local_start_announced: Offset,
    /// The ranges of offsets that are corrupt on the disks, and are therefore read from the bucket.
    corrupt: Box<[Range<Offset>]>,
    pub next_offset: Offset,
    pub high_watermark: Offset,
    /// LSN of the last entry that recovery has found for this partition. Only recovery uses this field.
    pub seen_lsn: Lsn,
    /// Stored bytes in all segments.
    pub bytes: u64,
    /// The partition's newest entries, which are in the tail cache. They are contiguous up to `next_offset`.
    pub cached: CachedBatches,
    pub active: ActivePart,
    pub expiry: Expiry,
}

impl Partition {
    fn new(id: PartitionId) -> Self {
        Self { id, holds_state: id == id.queue_state(), ..Self::default() }
    }

    /// Raises all bounds to the partition's first offset.
    pub fn start_at(&mut self, first: Offset) {
        let Self {
            first_offset, log_start, log_start_announced, next_offset, high_watermark, ..
        } = self;
        for bound in [first_offset, log_start, log_start_announced, next_offset, high_watermark] {
            *bound = first.max(*bound);
        }
    }

    /// Whether the partition is deleted, none of its data remains on disk, and no follower needs to learn of it.
    pub fn is_gone(&self) -> bool {
        self.deleted && self.bytes == 0 && !self.has_moved_away
    }

    pub fn add_corrupt(&mut self, offsets: Range<Offset>) {
        /// A range that is dropped is added again by the next read of it.
        const RANGES_MAX: usize = 64;

        match &mut *self.corrupt {
            // The remote log has the same records as the disk, so one range can cover everything in between. The backup
            // is compacted differently, so it serves only the corrupt offsets.
            [.., known] if self.tiering != Tiering::Backup => {
                *known = known.start.min(offsets.start)..known.end.max(offsets.end);
            }
            known => {
                let kept = &known[known.len().saturating_sub(RANGES_MAX - 1)..];
                self.corrupt = kept.iter().cloned().chain([offsets]).collect();
            }
        }
    }

    /// Whether a read of this offset goes to the bucket.
    #[inline]
    pub fn is_read_from_bucket(&self, offset: Offset, tail: &Tail) -> bool {
        self.is_in_bucket(offset) || self.corrupt_end(offset, tail).is_some()
    }

    /// Returns the offset up to which the bucket can stand in for corrupt records from `start` on. Only one of the
    /// remote log and the backup is used for them.
    pub fn substitute_end(&self, start: Offset, tail: &Tail) -> Option<Offset> {
        let listed = tail.housekeeping.tier.as_ref()?.partition(self.id);
        // The backup may still have a value whose tombstone is gone. And a coordinator must not wait for the bucket.
        let compaction = tail.housekeeping.compaction(self.id);
        let has_tombstones =
            compaction.is_none_or(|compaction| start.0 >= compaction.tombstone_end);
        let uses_backup = start >= listed.remote_log_end && has_tombstones && !self.holds_state;
        Some(if uses_backup { listed.end } else { listed.remote_log_end })
    }

    /// The end of the corrupt range that contains this offset, capped at what the bucket has.
    #[inline]
    pub fn corrupt_end(&self, offset: Offset, tail: &Tail) -> Option<Offset> {
        self.corrupt.iter().find_map(|corrupt| {
            let end = corrupt.end.min(self.substitute_end(corrupt.start, tail)?);
            (corrupt.start.max(self.log_start)..end).contains(&offset).then_some(end)
        })
    }

    /// Whether only the bucket has this offset.
    #[inline]
    pub fn is_in_bucket(&self, offset: Offset) -> bool {
        offset < self.local_start_announced && offset >= self.log_start
    }

    /// Whether some of the partition's live records exist only in the bucket.
    pub fn has_evicted(&self) -> bool {
        // True if and only if the log start offset is below the announced local start.
        !self.deleted && self.is_in_bucket(self.log_start)
    }

    /// The first offset that is read from the disk.
    pub fn disk_start(&self) -> Offset {
        self.log_start.max(self.local_start_announced)
    }

    /// The first offset that belongs in the next restore point. It lags behind the log start offset, so that a trim
    /// can be undone (`tier/trims.rs`).
    pub fn restorable_start(&self) -> Offset {
        let kept_from = self.kept_from.filter(|_| !self.holds_state);
        kept_from.map_or(self.log_start, |start| start.max(self.first_offset).min(self.log_start))
    }

    /// Called on a follower when its leader has stopped keeping the records below this offset.
    pub fn release_before(&mut self, start: Offset) {
        self.kept_from = self.kept_from.map(|kept_from| kept_from.max(start));
    }

    /// The disk need not keep the records below this offset, because they have expired or were evicted.
    pub fn expired_end(&self) -> u64 {
        if self.deleted { u64::MAX } else { self.restorable_start().max(self.local_start).0 }
    }

    /// Estimates the expired bytes in a run of batches that covers `offsets` and has a total size of `bytes`. The
    /// result is exact unless only some of the batches have expired.
    pub fn expired_share(&self, offsets: Range<u64>, bytes: u64) -> u64 {
        let expired = self.expired_end().min(offsets.end).saturating_sub(offsets.start);
        (u128::from(bytes) * u128::from(expired)
            / u128::from(offsets.end.saturating_sub(offsets.start).max(1))) as u64
    }

    pub fn bounds(&self) -> PartitionBounds {
        PartitionBounds {
            log_start: self.log_start,
            next_offset: self.next_offset,
            high_watermark: self.high_watermark,
        }
    }
}

#[derive(Debug, Default)]
pub struct Partitions {
    pub list: Vec<Partition>,
    /// The offset at which a partition starts if recovery did not find it in the log. Normally 0, but higher if
    /// recovery lost entries and cannot tell which partitions they belonged to.
    pub offset_floor: Offset,
    by_id: BTreeMap<PartitionId, u32>,
    /// Whether new partitions keep their trimmed records for the next restore point.
    keeps_trimmed: bool,
    /// Number of deleted partitions that have no data left. Checkpoints and footers no longer list such partitions.
    gone: usize,
    /// The indexes of the gone partitions that are no longer in `by_id`.
    free: BTreeSet<u32>,
}

impl Partitions {
    pub fn find(&self, id: PartitionId) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    /// Like [`Self::find`], but skips the search if the partition is at index `at`.
    pub fn find_at(&self, id: PartitionId, at: u32) -> Option<u32> {
        let is_there = self.list.get(at as usize).is_some_and(|partition| partition.id == id);
        if is_there { Some(at) } else { self.find(id) }
    }

    /// Like [`Self::find_at`], but returns `None` for a deleted partition.
    pub fn find_existing(&self, id: PartitionId, at: u32) -> Option<u32> {
        self.find_at(id, at).filter(|at| !self.list[*at as usize].deleted)
    }

    pub fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.find(id).map(|at| &self.list[at as usize])
    }

    /// Upper bound on the number of partitions that checkpoints and footers list.
    pub fn live_count(&self) -> usize {
        self.list.len() - self.gone
    }

    /// Counts the deleted partitions that have no data left. Called when recovery is done.
    pub fn count_gone(&mut self) {
        self.gone = self.list.iter().filter(|partition| partition.is_gone()).count();
    }

    pub fn delete(&mut self, id: PartitionId) {
        let Some(at) = self.find_existing(id, 0) else { return };
        // The next count also visits the segments in which the partition's records had expired before.
        self.change(at, |partition| {
            (partition.deleted, partition.expiry.first_sequence) = (true, 0)
        });
    }

    /// Lets [`Self::states`] drop a partition that has moved away, because its topic is purged.
    pub fn end_retirement(&mut self, id: PartitionId) {
        if let Some(at) = self.find(id) {
            self.change(at, |partition| partition.has_moved_away = false);
        }
    }

    /// Frees the indexes of the gone partitions, unless the tail cache or an uncommitted entry still refers to them.
    pub fn forget_gone(&mut self) {
        if self.gone == 0 {
            return;
        }
        for (at, partition) in (0..).zip(&mut self.list) {
            let is_unused =
                partition.cached.is_empty() && partition.high_watermark >= partition.next_offset;
            if partition.is_gone() && is_unused && self.free.insert(at) {
                self.by_id.remove(&partition.id);
                partition.cached = CachedBatches::default();
            }
        }
        while self.free.last().is_some_and(|at| *at as usize + 1 == self.list.len()) {
            self.free.pop_last();
            self.list.pop();
        }
        self.list.shrink_to(2 * self.list.len());
        self.count_gone();
    }

    /// Deletes a partition, and keeps it in [`Self::states`]. Returns false if that had already been done.
    pub fn retire(&mut self, id: PartitionId) -> bool {
        let at = self.ensure_at(id);
        let is_new = !self.list[at as usize].has_moved_away;
        self.change(at, |partition| (partition.deleted, partition.has_moved_away) = (true, true));
        is_new
    }

    /// The partitions with batches before the lane checkpoint at `lsn` that are missing from its `states`. The leader has
    /// deleted them and dropped their aborted ranges, so a follower with old metadata must stop serving them (T2).
    pub fn unlisted(&self, lsn: Lsn, states: &[PartitionImage]) -> Vec<PartitionId> {
        let mut is_listed = vec![false; self.list.len()];
        for at in states.iter().filter_map(|state| self.find(PartitionId(state.partition))) {
            is_listed[at as usize] = true;
        }
        let others = self.list.iter().zip(is_listed).filter(|(_, is_listed)| !is_listed);
        // Recovery takes a sealed segment's bytes from its footer, and that includes batches after the checkpoint.
        let is_older = |it: &&Partition| !it.deleted && it.bytes > 0 && it.seen_lsn <= lsn;
        others.map(|(partition, _)| partition).filter(is_older).map(|it| it.id).collect()
    }

    /// Subtracts the partition's bytes in a segment that was dropped.
    pub fn drop_part(&mut self, part: &Part) {
        if let Some(at) = self.find(part.partition) {
            self.change(at, |partition| {
                partition.bytes = partition.bytes.saturating_sub(part.bytes);
                partition.expiry.bytes -= part.expired_bytes;
            });
        }
    }

    /// Applies the restorable starts of the latest lane checkpoint. They advance only once that checkpoint is committed.
    pub fn follow_restorable_starts(&mut self, image: Option<&TierImage>, is_committed: bool) {
        self.keeps_trimmed = image.is_some_and(|image| image.restorable_starts.is_some());
        for partition in &mut self.list {
            let start = image.and_then(|image| image.restorable_start(partition.id));
            if is_committed || partition.kept_from.is_none() {
                partition.kept_from = start.and(start.max(partition.kept_from));
            }
        }
    }

    /// Forces the age of each partition's oldest batches to be looked up again, since the clock may have jumped.
    pub fn forget_ages(&mut self) {
        self.list.iter_mut().for_each(|partition| partition.expiry.oldest_time = None);
    }

    /// Adds the bytes of an appended entry.
    pub fn add_bytes(&mut self, at: u32, bytes: u64) {
        self.change(at, |partition| partition.bytes += bytes);
    }

    fn change(&mut self, at: u32, change: impl FnOnce(&mut Partition)) {
        let partition = &mut self.list[at as usize];
        let was_gone = usize::from(partition.is_gone());
        change(partition);
        self.gone = self.gone + usize::from(partition.is_gone()) - was_gone;
    }

    /// Returns the partition, adding it if it is new.
    pub fn ensure(&mut self, id: PartitionId) -> &mut Partition {
        let at = self.ensure_at(id);
        &mut self.list[at as usize]
    }

    /// Like [`Self::ensure`], but returns the index.
    pub fn ensure_at(&mut self, id: PartitionId) -> u32 {
        if let Some(at) = self.find(id) {
            return at;
        }
        let new =
            Partition { kept_from: self.keeps_trimmed.then_some(Offset(0)), ..Partition::new(id) };
        let at = self.free.pop_first().unwrap_or(self.list.len() as u32);
        if (at as usize) < self.list.len() {
            self.change(at, |gone| *gone = new);
        } else {
            self.list.push(new);
        }
        self.by_id.insert(id, at);
        at
    }

    /// Adds a partition, or sets its retention. Returns whether an existing retention setting changed.
    pub fn open(&mut self, id: PartitionId, retention: Retention) -> bool {
        let is_new = self.find(id).is_none();
        let floor = self.offset_floor;
        let partition = self.ensure(id);
        if is_new {
            // The partition may not really be new: all its entries may have been lost. Start at `offset_floor`, so that
            // no offset is used twice (I4).
            partition.next_offset = floor;
            partition.high_watermark = floor;
        }
        let has_changed =
            partition.retention.replace(retention).is_some_and(|former| former != retention);
        if has_changed {
            partition.expiry.oldest_time = None;
        }
        has_changed
    }

    /// The partitions that are not deleted.
    pub fn existing(&self) -> impl Iterator<Item = &Partition> {
        self.list.iter().filter(|partition| !partition.deleted)
    }

    /// Bounds of all partitions at this moment, for checkpoints and footers.
    pub fn states(&self) -> Vec<PartitionImage> {
        let image = |partition: &Partition| PartitionImage {
            partition: partition.id.0,
            deleted: u32::from(partition.deleted),
            // Include the announced log start, even if it is uncommitted. The announcing entry precedes this snapshot,
            // so a recovery that starts from the snapshot never reads that entry, and would otherwise miss the new log
            // start.
            log_start: partition.log_start.max(partition.log_start_announced).0,
            next_offset: partition.next_offset.0,
        };
        // A deleted partition is forgotten once its last byte is gone. Its id is never used again.
        let is_kept = |partition: &&Partition| !partition.is_gone();
        self.list.iter().filter(is_kept).map(image).collect()
    }

    /// Returns the [`Self::states`] without the effects of uncommitted entries.
    pub fn committed_states(&self) -> Vec<PartitionImage> {
        let written = self
            .list
            .iter()
            .filter(|partition| !partition.deleted && partition.high_watermark.0 > 0);
        written
            .map(|partition| PartitionImage {
                partition: partition.id.0,
                deleted: 0,
                log_start: partition.log_start.0,
                next_offset: partition.high_watermark.0,
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_list_a_partition_that_has_moved_away_even_when_its_data_is_gone() {
        let mut partitions = Partitions::default();
        let (purged, moved) = (PartitionId(1), PartitionId(2));
        partitions.ensure(purged);
        partitions.delete(purged);
        assert!(partitions.retire(moved) && !partitions.retire(moved));

        let listed = Vec::from_iter(
            partitions.states().iter().map(|state| (state.partition, state.deleted)),
        );
        assert_eq!(listed, [(moved.0, 1)]);

        partitions.end_retirement(moved);
        partitions.forget_gone();
        assert!(partitions.list.is_empty());
    }

    #[test]
    fn new_partition_takes_the_index_of_a_gone_one_and_an_old_hint_does_not_find_it() {
        let mut partitions = Partitions::default();
        let [gone, with_data, live, new] = [1, 2, 3, 4].map(PartitionId);
        assert_eq!([gone, with_data, live].map(|id| partitions.ensure_at(id)), [0, 1, 2]);
        partitions.add_bytes(1, 100);
        partitions.delete(gone);
        partitions.delete(with_data);
        partitions.forget_gone();

        assert_eq!([new, gone].map(|id| partitions.ensure_at(id)), [0, 3]);
        assert_eq!(partitions.find_at(gone, 0), Some(3));
        assert_eq!(partitions.live_count(), 4);
    }
}
