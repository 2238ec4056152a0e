//! Fixes up the group and transaction journals, whose clients may have outlived the old cluster.
//!
//! Those clients have seen state that is newer than the restore point. So a restore, and `corelogd recover` too,
//! replays each journal and appends to it:
//!
//! - The producer of each transactional id is fenced. Otherwise it could commit a transaction that is only partly in
//!   the restore point.
//! - The members of each group are removed. Otherwise they could commit offsets that will be assigned to new records.
//! - If a committed offset is at or past its partition's end, it is moved to the first new record. Such offsets occur
//!   because the lanes do not all end at the same instant.
//!
//! Queues need no fix, because their state is in the same lane as their records.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::account::Ledger;
use corelog_base::codec::DecodeError;
use corelog_base::io::time::Wall;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::State;
use corelog_coordinator::journal::{Journal, JournalRecord, decode_batch};
use corelog_coordinator::{group, transaction};
use corelog_log::PartitionBounds;
use corelog_protocol::batch::BatchView;
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{GROUPS_TOPIC, TRANSACTIONS_TOPIC};

use crate::{NewBatch, RestoreError};

/// Maximum size of an appended batch. Large enough for the longest record.
const BATCH_BYTES_MAX: usize = 32 << 10;

/// The changes that a restore has made to the state from the restore point.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Mended {
    pub fenced_ids: usize,
    /// The transactions that were open at the restore point. The broker aborts them when it starts.
    pub open_transactions: usize,
    pub offsets_cut_back: usize,
}

#[derive(Debug)]
pub struct Journals<'a> {
    metadata: &'a State,
    partitions: &'a BTreeMap<PartitionId, PartitionBounds>,
    jumps: &'a BTreeMap<PartitionId, Range<Offset>>,
    now: Wall,
    stored: Ledger,
    /// The replayed coordinators, by journal partition. Covers only the lane that is being copied.
    groups: BTreeMap<PartitionId, group::Coordinator>,
    transactions: BTreeMap<PartitionId, transaction::Coordinator>,
    unreadable: Option<PartitionId>,
    mended: Mended,
}

impl<'a> Journals<'a> {
    /// Prepares the fix-up. `partitions` holds the partition bounds before the offset jumps. If a partition is not
    /// listed there, its committed offsets are left unchanged.
    pub fn new(
        metadata: &'a State,
        partitions: &'a BTreeMap<PartitionId, PartitionBounds>,
        jumps: &'a BTreeMap<PartitionId, Range<Offset>>,
        now: Wall,
    ) -> Self {
        let (groups, transactions, unreadable, mended) = Default::default();
        let stored = Ledger::new(u32::MAX as usize);
        Self { metadata, partitions, jumps, now, stored, groups, transactions, unreadable, mended }
    }

    /// Replays a batch, which may belong to any partition. The caller must pass a lane's batches in log order.
    pub fn replay(&mut self, header: &EntryHeader, body: &[u8]) {
        // The broker's own replay skips lost records too.
        if header.is_lost(body) {
            return;
        }
        let partition = header.partition;
        let Some(topic) = self.metadata.topic_of(partition) else { return };
        let log_start =
            self.partitions.get(&partition).map_or(Offset(0), |bounds| bounds.log_start);
        let skipped = log_start.0.saturating_sub(header.base_offset.0) as usize;

        let replayed = match &*topic.name {
            GROUPS_TOPIC => {
                let home = self.groups.entry(partition).or_default();
                each_record(body, skipped, |name, record| {
                    home.apply_committed(&self.stored, name, &record)
                })
            }
            TRANSACTIONS_TOPIC => {
                let home = self.transactions.entry(partition).or_default();
                each_record(body, skipped, |name, record| home.apply_committed(name, record))
            }
            _ => Ok(()),
        };
        if replayed.is_err() {
            self.unreadable = Some(partition);
        }
    }

    /// Excludes a journal from the fix-up, because it could not be replayed completely.
    pub fn forget(&mut self, partition: PartitionId) {
        self.groups.remove(&partition);
        self.transactions.remove(&partition);
    }

    /// Returns the batches for the journals that were replayed since the last call.
    ///
    /// # Errors
    /// If a record had an unknown format.
    pub fn mend(&mut self) -> Result<Vec<NewBatch>, RestoreError> {
        if let Some(partition) = self.unreadable {
            return Err(RestoreError::UnknownRecord(partition));
        }
        let end_of = |partition| {
            self.partitions.get(&partition).map_or(Offset(0), |bounds| bounds.next_offset)
        };
        let offset_jump_of = |partition| {
            let end = self.partitions.get(&partition)?.next_offset;
            Some(self.jumps.get(&partition).cloned().unwrap_or(end..end))
        };

        let mut batches = Vec::new();
        for (partition, mut home) in std::mem::take(&mut self.groups) {
            let mut journal = Journal::default();
            journal.start_at(end_of(partition));
            self.mended.offsets_cut_back +=
                home.mend_restored(self.metadata, self.now, &mut journal, offset_jump_of);
            append(&mut batches, partition, end_of(partition), journal, self.now);
        }

        for (partition, home) in std::mem::take(&mut self.transactions) {
            if is_planted(Bug::RestoreKeepsProducer) {
                continue;
            }
            let mut journal = Journal::default();
            journal.start_at(end_of(partition));
            self.mended.fenced_ids += home.id_count();
            self.mended.open_transactions += home.fence_restored(&mut journal);
            append(&mut batches, partition, end_of(partition), journal, self.now);
        }
        Ok(batches)
    }

    pub fn mended(&self) -> Mended {
        self.mended
    }
}

/// Passes each record of a journal batch to `apply`. `skipped` is the number of the batch's records that precede the
/// log start offset.
fn each_record<R: JournalRecord>(
    body: &[u8],
    skipped: usize,
    mut apply: impl FnMut(&str, R),
) -> Result<(), DecodeError> {
    let batch = BatchView::parse(body).map_err(|_| DecodeError)?;
    for decoded in decode_batch(&batch).skip(skipped) {
        let (name, record) = decoded?;
        apply(name, record);
    }
    Ok(())
}

fn append(
    batches: &mut Vec<NewBatch>,
    partition: PartitionId,
    mut end: Offset,
    mut journal: Journal<impl JournalRecord>,
    now: Wall,
) {
    while journal.backlog() > 0 {
        let mut batch = journal.next_batch(now, BATCH_BYTES_MAX);
        assert!(batch.record_count() > 0, "each record fits a batch");

        let offsets = batch.record_count();
        batches.push(NewBatch { partition, offsets, body: batch.finish().to_vec() });
        journal.on_appended(&batch, end);
        end = end.advance(offsets.into());
    }
}
