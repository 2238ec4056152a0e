//! Repairs corrupt entries in place, with the same bytes from another replica. A repair needs no leader change and no
//! truncation, and keeps all intact entries after the damage.
//!
//! ```text
//! scan the segment ─ read the damaged range ─ request missing entries ─ rewrite the write group ─ fsync ─ scan on
//! ```
//! A running log repairs the entries that a read or the scrub has found corrupt. A dormant log, which is recovered but
//! not yet accepting appends, repairs the missing range that recovery found below the durable end. A torn tail is not
//! repaired, since it may never have been complete.
//!
//! The log requests an entry with [`LogEvent::EntryMissing`]. The shard responds with [`Log::fill_missing`], or with
//! [`Log::mark_lost`] if no replica has the entry. In that case its offsets stay reserved, and reads of them fail with
//! `RangeCorrupt`. A range that cannot be repaired stays as it is ([`LogEvent::Unrepairable`]).
//!
//! Once a cleaner has run, the other replicas may no longer have the same bytes. In that case, the local cleaner
//! rewrites the segment with whichever version of the entry the other replicas have (`clean/rewrite.rs`).
//!
//! This module is the only one that overwrites blocks that already hold durable bytes. It writes the same bytes again,
//! so it does not matter which version of a block survives a power cut.
//!
//! `damage` tracks the corrupt entries and starts one repair at a time. `scrub` looks for more corrupt entries. `job`
//! drives a repair: `find` locates each damaged range, and `rebuild` reconstructs its write group, salvaging the intact
//! entries so that only the damaged ones have to be requested.
//!
//! [`LogEvent::EntryMissing`]: super::LogEvent::EntryMissing
//! [`LogEvent::Unrepairable`]: super::LogEvent::Unrepairable
//! [`Log::fill_missing`]: super::Log::fill_missing
//! [`Log::mark_lost`]: super::Log::mark_lost

pub mod damage;
mod find;
mod job;
mod rebuild;
pub mod scrub;

use corelog_base::io::disk::FileId;
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{LaneId, Lsn};
use find::DamageFinder;
use rebuild::{Rebuild, Salvaged};

use crate::read::Reads;
use crate::recover::scan::SegmentScanner;
use crate::state::epochs::Epochs;
use crate::step::{Common, Io, LogEvent, LogJob};
use crate::store::part_reader::Part;

/// A segment with corrupt or missing entries.
#[derive(Debug)]
pub struct Target {
    pub sequence: u64,
    pub file: FileId,
    pub nonce: u64,
    /// Entries that the segment should hold: from `first` up to `end`. They end at `end_position` in the file.
    pub first: Lsn,
    pub end: Lsn,
    pub end_position: u64,
    /// Epochs of these entries, if the log knows them.
    pub epochs: Option<Epochs>,
    /// Entries that are known to be corrupt.
    pub corrupt: Vec<Lsn>,
    /// Whether recovery found the damage. In that case, the entries after the damage have not been loaded into the log.
    pub is_missing_range: bool,
    /// Whether the cleaner wrote the segment. If so, other replicas may have different bytes under the same LSNs.
    pub is_rewritten: bool,
}

/// The parts of the log that a repair uses.
pub struct RepairContext<'a, 'i> {
    pub io: &'a mut Io<'i>,
    pub common: &'a mut Common,
    pub reads: &'a mut Reads,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// Scanning the segment for the first damaged range.
    Scanning,
    /// Reading the damaged range.
    Reading,
    /// Waiting for a missing entry from another replica.
    Waiting,
    /// Writing and fsyncing the rebuilt range.
    Writing,
    Over(Outcome),
}

/// How a repair ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The segment is intact now.
    Intact,
    /// Some entries were repaired. Others are still missing, and must wait until the log is reopened.
    Partial,
    /// The unreadable entries from this LSN on cannot be repaired.
    GivenUp(Lsn),
    /// The repair is no longer needed, because the log is continuing without the entries, is closing, or has failed.
    Abandoned,
}

/// Counts to report to the shard.
#[derive(Clone, Copy, Default, Debug)]
pub struct RepairCounts {
    /// Entries that came from other replicas.
    pub filled: u64,
    /// Entries that are lost on all replicas.
    pub marked_lost: u64,
    /// Damaged ranges that were rewritten.
    pub rewritten: u64,
}

impl RepairCounts {
    /// Adds these counts to the log's counters, and tells the shard that the segment is repaired.
    pub fn report(self, common: &mut Common, sequence: u64, needs_reopen: bool) {
        let Self { filled, marked_lost, .. } = self;
        common.counters.entries_repaired += filled;
        common.counters.entries_lost += marked_lost;
        common.events.push_back(LogEvent::Repaired { sequence, filled, marked_lost, needs_reopen });
    }
}

/// The repair of one segment.
#[derive(Debug)]
pub struct Repair {
    target: Target,
    stage: Stage,
    finder: DamageFinder,
    scanner: SegmentScanner,
    rebuild: Option<Rebuild>,
    /// The entry currently being requested, and its header if that is readable.
    missing_entry: Option<(Lsn, Option<EntryHeader>)>,
    /// The first entry that was missing in this range.
    first_missing: Option<Lsn>,
    /// The read or write in flight. A read returns its part.
    job: LogJob<Option<Part>>,
    /// The damaged range as it is on disk.
    old: Option<Piece>,
    /// Positions of the blocks that the device cannot read and that have not been rewritten yet.
    bad_blocks: Vec<u64>,
    /// Whether the log has abandoned this repair. The repair ends when its in-flight disk request completes.
    is_abandoned: bool,
    /// Memory for the rebuilt write group.
    new: Option<Slot>,
    new_bytes: u64,
    counts: RepairCounts,
}

impl Repair {
    pub fn new(lane: LaneId, target: Target) -> Self {
        let Target { nonce, first, end, end_position, .. } = target;
        Self {
            finder: DamageFinder::new(lane, nonce, first, end, end_position),
            scanner: SegmentScanner::new(lane, nonce, end_position, Some(first), false),
            target,
            stage: Stage::Scanning,
            rebuild: None,
            missing_entry: None,
            first_missing: None,
            job: LogJob::default(),
            old: None,
            bad_blocks: Vec::new(),
            is_abandoned: false,
            new: None,
            new_bytes: 0,
            counts: RepairCounts::default(),
        }
    }

    pub fn target(&self) -> &Target {
        &self.target
    }

    pub fn counts(&self) -> RepairCounts {
        self.counts
    }

    /// How the repair has ended, if it has.
    pub fn outcome(&self) -> Option<Outcome> {
        match self.stage {
            Stage::Over(outcome) => Some(outcome),
            _ => None,
        }
    }

    /// True if all entries that the segment should hold are readable.
    pub fn is_missing_range_filled(&self) -> bool {
        self.target.is_missing_range && self.finder.is_done()
    }

    pub fn is_waiting(&self) -> bool {
        self.stage == Stage::Waiting
    }

    /// The missing entry that the repair is waiting for, and its header if that is readable.
    pub fn missing_entry(&self) -> Option<(Lsn, Option<EntryHeader>)> {
        self.missing_entry
    }

    /// Returns an entry from the write group that is being rebuilt. Readers cannot reach that write group yet. If the
    /// entry's body is lost, only its header is returned.
    pub fn salvaged_entry(
        &self,
        memory: &dyn Memory,
        lsn: Lsn,
    ) -> Option<Result<Vec<u8>, EntryHeader>> {
        let rebuild = self.rebuild.as_ref().filter(|_| self.is_waiting())?;
        let new = &memory.bytes(self.new?)[..self.new_bytes as usize];
        Some(match rebuild.salvaged_entry(memory.piece(self.old?), new, lsn)? {
            Salvaged::Whole(entry) => Ok(entry.to_vec()),
            Salvaged::Header(header) => Err(header),
        })
    }

    /// Called when the log abandons this repair. If an in-flight disk request is using the repair's memory, the repair
    /// ends when that request completes. Otherwise it ends immediately.
    pub fn abandon(&mut self) {
        self.is_abandoned = true;
        if self.is_waiting() {
            self.stage = Stage::Over(Outcome::Abandoned);
        }
    }

    pub fn release(&mut self, memory: &mut dyn Memory) {
        self.job.cancel(memory);
        for slot in self.old.take().map(|old| old.slot).into_iter().chain(self.new.take()) {
            memory.release(slot);
        }
        self.new_bytes = 0;
    }

    /// Returns a buffer for a write group of this size, preserving the content so far.
    fn room_to_write(&mut self, memory: &mut dyn Memory, bytes: u64) -> Slot {
        if let Some(new) = self.new.filter(|_| self.new_bytes >= bytes) {
            return new;
        }
        // At least double the size, so that the content is copied only a few times.
        let bytes = bytes.max(2 * self.new_bytes);
        let larger = memory.allocate(bytes as usize);
        if let Some(new) = self.new.take() {
            let (source, target) = memory.pair(new, larger);
            let len = self.new_bytes as usize;
            target[..len].copy_from_slice(&source[..len]);
            memory.release(new);
        }
        self.new = Some(larger);
        self.new_bytes = bytes;
        larger
    }
}
