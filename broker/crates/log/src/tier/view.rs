//! The view of the log that uploads and eviction use. It provides the two measures that drive both: how much is not
//! uploaded yet, and how full the disks are.

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{Epoch, Lsn, Offset, PartitionId};

use crate::clean::Cleaner;
use crate::clean::erase::ErasureState;
use crate::compact::Compactor;
use crate::format::tier::TierImage;
use crate::read::ReadContext;
use crate::state::partitions::Partitions;
use crate::state::replica::ReplicaState;
use crate::state::tail::Tail;
use crate::step::{BucketAccess, Common, Io, Lifecycle, LogConfig};
use crate::store::segments::Segments;
use crate::write::writer::Writer;

/// An upload is due when this many packs' worth of entries have accumulated. Each upload also writes a catalog and a
/// root.
const DUE_PACKS: u64 = 4;

/// The parts of the log that `tier` reads but never changes.
#[derive(Clone, Copy)]
pub struct LogView<'a> {
    pub lifecycle: &'a Lifecycle,
    pub replica: &'a ReplicaState,
    pub tail: &'a Tail,
    pub partitions: &'a Partitions,
    pub segments: &'a Segments,
    pub writer: &'a Writer,
    pub compactor: &'a Compactor,
    pub cleaner: &'a Cleaner,
}

impl<'a> LogView<'a> {
    /// The tiering state in the latest lane checkpoint. Returns `None` if the lane has never had a bucket.
    pub fn image(&self) -> Option<&'a TierImage> {
        self.tail.housekeeping.tier.as_deref()
    }

    /// The epoch in which this replica is the leader and accepts appends.
    pub fn leadership(&self, common: &Common) -> Option<Epoch> {
        let is_running = self.lifecycle.is_running() && common.failure.is_none();
        (is_running && self.replica.is_leading()).then_some(self.tail.epoch)
    }

    /// The LSN up to which entries may be uploaded. Only committed entries go to the bucket (I27).
    pub fn uploadable_end(&self, config: &LogConfig) -> Lsn {
        if is_planted(Bug::UploadsUncommitted) {
            return self.tail.durable_end;
        }
        self.replica.commit_index(config, self.tail)
    }

    /// Estimates the size in bytes of the entries that are not uploaded, assuming that all entries in a segment are the
    /// same size.
    pub fn backlog_bytes(&self) -> u64 {
        let from = self.image().map_or(Lsn(0), |image| image.uploaded_end);
        let share = |first: Lsn, end: Lsn, bytes: u64| {
            let left = end.0.saturating_sub(first.max(from).0);
            let all = end.0.saturating_sub(first.0).max(1);
            (u128::from(bytes) * u128::from(left) / u128::from(all)) as u64
        };

        let newest_first = self.segments.sealed().iter().rev();
        let in_sealed: u64 = newest_first
            .take_while(|sealed| sealed.end_lsn > from || sealed.is_empty())
            .map(|sealed| share(sealed.first_lsn, sealed.end_lsn, sealed.batch_bytes))
            .sum();
        let active = self.segments.active().filter(|active| active.has_batches());
        let in_active =
            active.map_or(0, |active| share(active.first_lsn, self.tail.next_lsn, active.position));
        in_sealed + in_active
    }

    /// Whether the backlog is too large to be uploaded quickly.
    pub fn is_behind(&self, config: &LogConfig, access: &BucketAccess) -> bool {
        self.backlog_bytes() >= 4 * due_bytes(config, access)
    }

    /// True if this disk or a follower's disk has no space for another segment.
    pub fn is_disk_full(&self) -> bool {
        self.segments.preparer.is_full() || self.replica.is_follower_full()
    }

    /// Whether this disk or a follower's is about to fill up. The threshold grows with the size of the log, so the
    /// largest lanes on a disk start to evict first.
    pub fn is_disk_low(&self, common: &Common) -> bool {
        let config = &common.config;
        let wanted =
            config.reserve_bytes + 2 * config.segment_bytes + self.segments.stored_bytes() / 2;
        common.free_bytes.is_some_and(|free| free < wanted) || self.is_disk_full()
    }

    /// For each partition, the first offset in the remote log whose transaction cannot be resolved from the bucket.
    /// Such a transaction is either still open, or aborted with its marker not yet uploaded (according to `image`).
    /// Committed transactions are ignored.
    pub fn open_transactions(&self, image: &TierImage) -> Vec<(PartitionId, Offset)> {
        let transactions = &self.tail.transactions;
        let mut open = Vec::new();
        for partition in self.partitions.existing() {
            let listed = image.partition(partition.id);
            // The bucket has no record of an abort if its marker (`range.last`) is at or beyond the end of the uploaded
            // offsets (`listed.end`). The bucket also has no outcomes from the last stable offset on. Take the lowest
            // offset that either case affects.
            let aborted =
                transactions.aborted_in(partition.id).filter(|range| range.last >= listed.end);
            let first = aborted
                .map(|range| range.first)
                .fold(transactions.stable_end(partition), Offset::min);
            if first < listed.remote_log_end {
                open.push((partition.id, first));
            }
        }
        open
    }

    /// The erasure in progress, unless its work in the bucket is already done.
    pub fn pending_erasure(&self, common: &Common) -> Option<ErasureState> {
        let erasure =
            self.cleaner.erasure_state(common, self.segments, self.partitions, self.tail)?;
        (erasure.number > self.image()?.backup.erased).then_some(erasure)
    }

    pub fn reading<'i>(self, io: &'a mut Io<'i>, common: &'a mut Common) -> ReadContext<'a, 'i> {
        let Self { tail, writer, segments, partitions, .. } = self;
        let is_closing = self.lifecycle.is_closing();
        ReadContext { io, common, tail, writer, segments, partitions, is_closing }
    }
}

/// The backlog size at which an upload is due.
pub fn due_bytes(config: &LogConfig, access: &BucketAccess) -> u64 {
    (DUE_PACKS * access.pack_bytes as u64).min(config.segment_bytes)
}
