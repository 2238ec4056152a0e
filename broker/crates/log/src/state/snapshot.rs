//! Rebuilds a follower's log from a snapshot when the leader has already dropped the entries that the follower needs
//! next. The snapshot is the checkpoint at the beginning of the leader's oldest segment. It replaces all earlier
//! entries, and all of those entries are committed.
//!
//! The follower discards its whole log to install the snapshot. The switch is a single durable write: the header of the
//! new log's first segment. Until that header is durable, the old log is unchanged; afterwards, the old log is ignored
//! entirely. Until the checkpoint is durable as well, the log is empty, and [`crate::Log::unreadable_end`] reports that
//! this replica may have acknowledged all earlier entries.

use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::{Epoch, LaneId, Lsn, Offset, PartitionId};

use super::epochs::Epochs;
use super::partitions::Partitions;
use super::producers::Producers;
use super::transactions::Transactions;
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::HousekeepingImage;
use crate::format::{checkpoint, is_possible};

/// A lane's state just before entry `first`: partitions, producers, transactions and epochs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaneSnapshot {
    first: Lsn,
    image: CheckpointImage,
}

impl LaneSnapshot {
    /// Parses another replica's checkpoint entry. Returns `None` if the entry is of another kind, belongs to another
    /// lane, or is damaged or invalid.
    pub fn read(lane: LaneId, entry: &[u8]) -> Option<Self> {
        let header = EntryHeader::decode(entry).ok()?;
        let body = entry.get(ENTRY_HEADER_BYTES..)?.get(..header.body_len as usize)?;
        let is_checkpoint = header.kind == EntryKind::Checkpoint && header.is_local();
        if !is_checkpoint || header.lane != lane || !is_possible(&header) {
            return None;
        }
        header.check_body(body).ok()?;
        let image = checkpoint::decode(body)?;
        // The snapshot covers only earlier entries, so all its epochs must begin below its LSN.
        let is_below = image.epochs.last().is_none_or(|last| last.first_lsn < header.lsn.0);
        is_below.then_some(Self { first: header.lsn, image })
    }

    /// First LSN that the snapshot does not cover.
    pub fn first(&self) -> Lsn {
        self.first
    }

    /// Epoch of the last entry that the snapshot covers.
    pub fn epoch(&self) -> Epoch {
        self.image.epochs.last().map_or(Epoch(0), |last| Epoch(last.epoch))
    }

    pub(crate) fn housekeeping(&self) -> &HousekeepingImage {
        &self.image.housekeeping
    }

    /// Installs the snapshot as the lane's state.
    pub(crate) fn apply(
        &self,
        partitions: &mut Partitions,
        producers: &mut Producers,
        epochs: &mut Epochs,
        transactions: &mut Transactions,
    ) {
        for state in &self.image.partitions {
            let partition = partitions.ensure(PartitionId(state.partition));
            partition.log_start = Offset(state.log_start);
            partition.log_start_announced = Offset(state.log_start);
            partition.next_offset = Offset(state.next_offset);
            partition.start_at(partition.first_offset);
            partition.deleted |= state.deleted == 1;
        }
        producers.load(&self.image.producers);
        transactions.load(&self.image.transactions);
        epochs.load(&self.image.epochs);
    }
}
