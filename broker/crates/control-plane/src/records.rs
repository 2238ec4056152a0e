//! Appends this broker's Raft records to lane 0, and writes the checkpoints that let the log delete old segments.

use std::collections::VecDeque;

use corelog_controller::raft::RecordNumber;
use corelog_log::{AppendError, Body, Io, Log, NO_PARTITION, NewEntry};
use corelog_protocol::entry::EntryKind;
use corelog_protocol::ids::Lsn;
use corelog_replica::IdleTicks;

#[derive(Debug, Default)]
pub struct Records {
    /// Records that did not fit into the log yet.
    waiting: VecDeque<(RecordNumber, Vec<u8>)>,
    /// Records in the log that are not durable yet.
    appended: VecDeque<(Lsn, RecordNumber)>,
    /// Whether records are waiting for disk space.
    is_disk_full: bool,
    need: CheckpointNeed,
    /// A checkpoint that is not durable yet.
    checkpoint: Option<Checkpoint>,
    /// Oldest record that was not durable at the last tick.
    oldest_at_tick: Option<RecordNumber>,
    /// Number of consecutive ticks in which `oldest_at_tick` stayed the same. A Raft group tick is 50 ms, so a disk
    /// counts as stalled after 1 s.
    idle_ticks: IdleTicks,
}

/// Whether the log needs a checkpoint in order to delete the earlier segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum CheckpointNeed {
    #[default]
    None,
    /// The log has begun a new segment.
    Due,
    /// The checkpoint was not possible, for example because it did not fit on the disk. Metadata changes now take
    /// priority over the checkpoint.
    Postponed,
}

#[derive(Clone, Copy, Debug)]
struct Checkpoint {
    first: RecordNumber,
    last: RecordNumber,
    /// LSN of the checkpoint's first record, once that record is appended.
    first_lsn: Option<Lsn>,
}

/// Records that have become durable.
pub struct Durable {
    pub through: RecordNumber,
    /// Set when a checkpoint is complete. The log may then delete everything before this entry.
    pub needed_from: Option<Lsn>,
}

impl Records {
    pub fn push(&mut self, number: RecordNumber, body: Vec<u8>) {
        self.waiting.push_back((number, body));
    }

    /// True while records are waiting for space. No command may be proposed in the meantime.
    pub fn are_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// True if every record is durable.
    pub fn are_durable(&self) -> bool {
        self.waiting.is_empty() && self.appended.is_empty()
    }

    pub fn is_disk_full(&self) -> bool {
        self.is_disk_full
    }

    /// Appends the waiting records to lane 0's log.
    ///
    /// # Errors
    /// Why the next record does not fit now. That record keeps waiting.
    pub fn append_to(&mut self, log: &mut Log, io: &mut Io<'_>) -> Result<(), AppendError> {
        while let Some((number, body)) = self.waiting.pop_front() {
            let entry = NewEntry {
                kind: EntryKind::Consensus.to_wire(),
                partition: NO_PARTITION,
                partition_at: 0,
                record_count: 0,
                body: Body::Bytes(&body),
                crc_checked: true,
                producer: None,
                awaited: true,
            };
            let lsn = match log.append(io, entry) {
                Ok(appended) => appended.lsn,
                Err(error) => {
                    self.waiting.push_front((number, body));
                    self.is_disk_full = error == AppendError::Full;
                    return Err(error);
                }
            };
            self.appended.push_back((lsn, number));
            if let Some(checkpoint) =
                self.checkpoint.as_mut().filter(|checkpoint| checkpoint.first == number)
            {
                checkpoint.first_lsn = Some(lsn);
            }
        }
        Ok(())
    }

    /// Called when all of lane 0's entries up to and including this LSN are durable. Returns `None` if none of those
    /// entries is a Raft record.
    pub fn on_durable(&mut self, through: Lsn) -> Option<Durable> {
        self.retry_checkpoint();
        let mut durable = None;
        while let Some((_, number)) = self.appended.pop_front_if(|(lsn, _)| *lsn <= through) {
            durable = Some(number);
        }
        let through = durable?;
        let is_complete = |checkpoint: &mut Checkpoint| {
            checkpoint.first_lsn.is_some() && checkpoint.last <= through
        };
        let needed_from =
            self.checkpoint.take_if(is_complete).and_then(|checkpoint| checkpoint.first_lsn);
        Some(Durable { through, needed_from })
    }

    /// Called when the log has space again.
    pub fn on_room(&mut self) {
        self.retry_checkpoint();
        self.is_disk_full = false;
    }

    /// Called when the log has begun a new segment.
    pub fn on_segment_rolled(&mut self) {
        self.need = CheckpointNeed::Due;
    }

    pub fn is_checkpoint_due(&self) -> bool {
        self.need == CheckpointNeed::Due
    }

    /// Called when a checkpoint with these first and last records has been queued.
    pub fn begin_checkpoint(&mut self, first: RecordNumber, last: RecordNumber) {
        self.need = CheckpointNeed::None;
        self.checkpoint = Some(Checkpoint { first, last, first_lsn: None });
    }

    pub fn postpone_checkpoint(&mut self) {
        self.need = CheckpointNeed::Postponed;
    }

    fn retry_checkpoint(&mut self) {
        if self.need == CheckpointNeed::Postponed {
            self.need = CheckpointNeed::Due;
        }
    }

    pub fn on_tick(&mut self) {
        let waiting = self.waiting.front().map(|(number, _)| *number);
        let oldest = self.appended.front().map(|(_, number)| *number).or(waiting);
        self.idle_ticks.on_tick(oldest.is_some() && oldest == self.oldest_at_tick);
        self.oldest_at_tick = oldest;
    }

    /// True if a second has passed without the disk making any pending record durable.
    pub fn is_disk_stalled(&self) -> bool {
        self.idle_ticks.is_stalled()
    }

    /// Takes the waiting records, and the number of the last one. Used by tests that have no log.
    #[cfg(test)]
    pub(crate) fn take_waiting(&mut self) -> (RecordNumber, Vec<Vec<u8>>) {
        let last = self.waiting.back().expect("some records").0;
        (last, self.waiting.drain(..).map(|(_, body)| body).collect())
    }
}
