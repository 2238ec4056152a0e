//! The log's part in moving a partition to another lane.
//!
//! The target lane stores the partition's batches like any others, at their old offsets and with their old append times.
//! One handover entry then brings the state that deduplicates the producers' retries.

use corelog_base::account::Account;
use corelog_base::io::time::Now;
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Log;
use crate::format::checkpoint::{self, CheckpointImage};
use crate::format::log_start;
use crate::format::transactions::{Handover, TransactionEntry};
use crate::state::clock::corrected_time;
use crate::step::{AppendError, Io, NO_PARTITION};
use crate::store::reserve::ReserveAccess;
use crate::write::append::EntrySpec;

/// If the source lane's clock is further behind than this, in ms, it is wrong. Less may be the chunk's time in transit.
const CLOCK_LAG_MS_MAX: i64 = 30_000;

impl Log {
    /// The lane's time, after recording any jump of the wall clock if the log accepts appends.
    pub fn lane_time(&mut self, io: &mut Io<'_>) -> i64 {
        match self.check_open() {
            Ok(()) => self.checkpoints().follow_clock(io),
            Err(_) => self.tail.read_clock(io.now),
        }
    }

    /// Deletes a partition that lives on in another lane, and the state of its queues.
    ///
    /// A follower with old metadata would still serve the partition, although the leader has begun to remove its records
    /// and aborted ranges. So the leader lists the deletion in a lane checkpoint at once, and in all later ones.
    pub fn retire_partition(&mut self, partition: PartitionId) {
        self.checkpoint_schedule.has_unlisted_deletion |= self.partitions.retire(partition);
        self.delete_partition(partition);
        self.delete_partition(partition.queue_state());
    }

    /// An entry's append time on the lane's current clock. The target lane does not know this lane's clock jumps, so
    /// it could otherwise expire the entry early.
    pub fn corrected_time(&self, header: &EntryHeader, now_ms: i64) -> i64 {
        corrected_time(&self.tail.housekeeping.clock_steps, header.lsn, header.append_time, now_ms)
    }

    /// Whether the partition has trimmed records at or after `from` that are still kept for the next restore point.
    pub fn has_unsaved_trim(&self, partition: PartitionId, from: Offset) -> bool {
        let partition = self.partitions.get(partition);
        partition.is_some_and(|known| known.restorable_start().max(from) < known.log_start)
    }

    /// Whether a higher log start offset has been chosen for the partition, but is not in the log yet.
    pub fn has_pending_log_start(&self, partition: PartitionId) -> bool {
        self.retention.is_wanted(partition)
    }

    /// The state that recognizes the retries of writes to these partitions, which must be sorted.
    pub fn handover(&self, partitions: &[PartitionId]) -> Handover {
        let is_moving = |partition| partitions.binary_search(&partition).is_ok();
        let mut image =
            CheckpointImage { producers: self.producers.image_of(is_moving), ..Default::default() };
        image.transactions.atomic_outcomes = self.tail.transactions.recent_atomic_outcomes();
        Handover { partitions: partitions.to_vec(), image: checkpoint::encode(&image).into() }
    }

    /// False if corruption may have left holes below a partition's end offset, which is where an import continues.
    pub fn can_import(&self) -> bool {
        self.partitions.offset_floor == Offset(0) && !self.is_damaged() && !self.has_lost_ranges()
    }

    /// Appends a checked batch from another lane, which covers this many offsets. `source_time` is that lane's time
    /// at the export. If the two lanes' clocks disagree, the batch keeps its age or becomes younger (I33). The shard must call `on_turn` afterwards.
    ///
    /// # Errors
    /// The reason why nothing was appended.
    pub fn append_imported(
        &mut self,
        io: &mut Io<'_>,
        partition: PartitionId,
        offsets: u32,
        (append_time, source_time): (i64, i64),
        batch: &[u8],
    ) -> Result<(), AppendError> {
        self.check_open()?;
        let lag_ms = self.lane_time(io).saturating_sub(source_time);
        let shift_ms = if lag_ms > CLOCK_LAG_MS_MAX { lag_ms } else { 0 };
        let entry = EntrySpec {
            record_count: offsets,
            access: ReserveAccess::None,
            append_time_max: append_time.saturating_add(shift_ms),
            ..EntrySpec::own(EntryKind::Batch, partition, batch)
        };
        self.appender().append_entry(io, entry).map(drop)
    }

    /// Raises the log start offsets of partitions that are being imported, at most to their ends.
    ///
    /// The entry is appended even if no offset changes, because followers take the lane's time from it. Imported
    /// batches keep their old append times, so they do not advance the followers' clocks.
    ///
    /// # Errors
    /// The reason why nothing was appended.
    pub fn raise_log_starts(
        &mut self,
        io: &mut Io<'_>,
        starts: impl Iterator<Item = (PartitionId, Offset)>,
    ) -> Result<(), AppendError> {
        self.check_open()?;
        self.checkpoints().follow_clock(io);
        let raised = |(id, start): (PartitionId, Offset)| {
            let partition = self.partitions.get(id)?;
            let start = start.min(partition.next_offset);
            (start > partition.log_start.max(partition.log_start_announced)).then_some((id, start))
        };
        let starts: Vec<_> = starts.filter_map(raised).collect();

        let body = log_start::encode(starts.iter().copied());
        let entry = EntrySpec::own(EntryKind::LogStart, NO_PARTITION, &body);
        let appended = self.appender().append_entry(io, entry)?;
        self.starts.announce_log_starts(&mut self.partitions, appended.lsn, starts);
        Ok(())
    }

    /// Whether the producer table can take over these entries without evicting any that a retry within `retry_ms`
    /// needs.
    pub fn admit_handover(&mut self, now: Now, handover: &Handover, retry_ms: i64) -> bool {
        let Some(image) = handover.decode_image() else { return true };
        let time = self.tail.read_clock(now);
        let pairs = || image.producers.pairs().flatten();
        let needed = pairs().filter(|pair| {
            !pair.producer.is_evictable()
                && time.saturating_sub(pair.latest().append_time) < retry_ms
        });
        if needed.count() > self.producers.counts().remembered_max {
            return false;
        }

        // An earlier attempt of the move may have left some of the entries.
        let owner = &Account::Unknown;
        let new =
            pairs().filter(|it| !self.producers.contains(it.partition, it.producer, owner)).count();
        !self.producers.has_needed_entry(time, retry_ms)
            || self.admit_producers(now, owner, new, retry_ms)
    }

    /// Appends another lane's [`Self::handover`]. Like a checkpoint, the entry is exempt from the size limit.
    ///
    /// # Errors
    /// The reason why nothing was appended.
    pub fn append_handover(
        &mut self,
        io: &mut Io<'_>,
        handover: &Handover,
    ) -> Result<(), AppendError> {
        self.check_open()?;
        handover.decode_image().ok_or(AppendError::CorruptBody)?;
        let body = TransactionEntry::Handover(handover.clone()).encode();
        let entry = EntrySpec::own(EntryKind::Transaction, NO_PARTITION, &body);
        self.appender().append_entry(io, entry).map(drop)
    }
}
