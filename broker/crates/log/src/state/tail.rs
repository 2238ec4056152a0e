//! The end of the log: the LSN, epoch and time of its next entry, and how far it is durable.

use corelog_base::io::time::Now;
use corelog_protocol::ids::{Epoch, Lsn};

use super::clock::LaneClock;
use super::epochs::Epochs;
use super::partitions::Partitions;
use super::producers::Producers;
use super::transactions::Transactions;
use crate::format::checkpoint::CheckpointImage;
use crate::format::housekeeping::HousekeepingImage;

#[derive(Default)]
pub struct Tail {
    /// LSN of the next entry.
    pub next_lsn: Lsn,
    /// Every entry below this LSN is durable on this broker's disk.
    pub durable_end: Lsn,
    /// Every entry below this LSN is durable in a segment. The entries from here to `durable_end` are durable only in the
    /// redo journal, and are read from memory.
    pub stored_end: Lsn,
    /// Epoch of the next entry that this replica appends.
    pub epoch: Epoch,
    /// The epochs of all entries.
    pub epochs: Epochs,
    /// The lane's time at the last entry, in ms since the Unix epoch. Decreases only at a recorded clock jump.
    pub append_time: i64,
    /// The `append_time` that recovery found, before this process had appended anything.
    pub recovered_append_time: i64,
    pub clock: LaneClock,
    /// The decisions in the latest lane checkpoint, which may not be committed yet.
    pub housekeeping: HousekeepingImage,
    /// The transactions as of the last entry, which may not be committed yet.
    pub transactions: Transactions,
}

impl Tail {
    /// Advances the append time for an entry that the leader appends now.
    pub fn advance_time(&mut self, now: Now) {
        let time = self.read_clock(now);
        self.append_time = if self.append_time == 0 { time } else { self.append_time.max(time) };
    }

    /// Returns the lane's time, in ms since the Unix epoch. See [`LaneClock::read`].
    pub fn read_clock(&mut self, now: Now) -> i64 {
        self.clock.read(now, self.append_time, &self.housekeeping.clock_steps)
    }

    /// The lane's state just before its next entry.
    pub fn checkpoint_image(
        &self,
        partitions: &Partitions,
        producers: &Producers,
    ) -> CheckpointImage {
        CheckpointImage {
            partitions: partitions.states(),
            producers: producers.image(),
            epochs: self.epochs.images(),
            housekeeping: self.housekeeping.clone(),
            transactions: self.transactions.image(),
        }
    }
}
