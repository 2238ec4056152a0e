//! Read-only queries: where the log ends, how much space it uses, and which work may delay its appends.

use corelog_base::io::disk::OpId;
use corelog_protocol::ids::{Epoch, Lsn};

use crate::Log;
use crate::step::{LogConfig, LogCounters, LogFailure, LogSpace, Purpose};
use crate::write::write_group::OpenWriteGroup;

impl Log {
    pub fn config(&self) -> &LogConfig {
        &self.common.config
    }

    pub fn counters(&self) -> &LogCounters {
        &self.common.counters
    }

    /// Whether recovery has succeeded. While this is false, the partition bounds are not reliable and reads fail. It
    /// stays false forever if recovery has failed.
    pub fn is_recovered(&self) -> bool {
        self.lifecycle.is_recovered()
    }

    pub fn failure(&self) -> Option<LogFailure> {
        self.common.failure
    }

    /// Epoch of the next entry that this replica appends, or 0 until recovery is done.
    pub fn epoch(&self) -> Epoch {
        self.tail.epoch
    }

    /// LSN of the next entry.
    pub fn next_lsn(&self) -> Lsn {
        self.tail.next_lsn
    }

    /// LSN of the first entry that has not been submitted to the disk, or `None` if no write group is open.
    pub fn first_pending_lsn(&self) -> Option<Lsn> {
        self.writer.begun().map(OpenWriteGroup::first_pending_lsn)
    }

    /// Every entry below this LSN is durable on this broker's disk.
    pub fn durable_end(&self) -> Lsn {
        self.tail.durable_end
    }

    /// Number of segments on disk, including the active one.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Bytes that were written to the segments of this log.
    pub fn stored_bytes(&self) -> u64 {
        self.segments.stored_bytes()
    }

    /// This log's disk usage, by category. Takes time proportional to the number of partitions and segments.
    pub fn space(&self) -> LogSpace {
        self.space_with(self.live_partitions(0).map(|(_, bytes)| bytes).sum())
    }

    /// Like [`Self::space`], for a caller that has added up [`Self::live_partitions`] itself.
    pub fn space_with(&self, live: u64) -> LogSpace {
        self.cleaner.space(&self.segments, live)
    }

    /// If a rejected append is waiting for the next segment or for earlier write groups, returns the oldest disk request
    /// that is delaying it. A write-back can hang although the redo journal has made all entries durable.
    pub fn awaited_request(&self) -> Option<OpId> {
        self.common.oldest_write_request().filter(|_| self.refused.is_waiting())
    }

    /// Whether appends are waiting for the next segment.
    pub fn is_roll_waiting(&self) -> bool {
        self.segments.needs_roll() && self.refused.is_waiting()
    }

    /// Whether the cleaner or the compactor has a disk request in flight.
    pub fn is_cleaning(&self) -> bool {
        self.common.purposes().any(|purpose| match purpose {
            Purpose::Rewrite | Purpose::Removal => true,
            Purpose::Read(read) | Purpose::BatchedRead(read, _) => {
                self.compactor.is_scanning()
                    || self.cleaner.rewrite().is_some_and(|rewrite| rewrite.is_reading(read))
            }
            _ => false,
        })
    }
}
