//! A log's manifest records which segment files the log has and how far it is durable. It is stored outside the lane's
//! folder, so that recovery can distinguish a log that has lost files from a log that never had them.
//!
//! The manifest may lag behind the log, but never claims more than the log has. All fields are in the first sector of
//! one block, so a torn write leaves either the old manifest or the new one.
//!
//! The manifest also duplicates two epochs from the replica's vote, which is a separate file. The promised epoch fences
//! off older leaders, like Raft's current term. The accepted epoch is that of the latest leader that the log has
//! followed.

use std::ops::RangeInclusive;

use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{Epoch, Incarnation, LaneId, Lsn};

use super::{EPOCH_END, POSITION_MAX, put, u32_at, u64_at};

const MAGIC: u64 = u64::from_le_bytes(*b"CRLGMNFT");
const VERSION: u32 = 1;
const RANGES_START: usize = 80;
const RANGE_BYTES: usize = 16;
/// Byte position of the scrub position field. Release 0.5.0 writes zeros here, and ignores the field.
const SCRUB_POSITION_AT: usize = 496;
const CRC_COVERED_BYTES: usize = 508;
/// Byte position of the [`JournalMark`]'s id and position.
const JOURNAL_AT: usize = 480;
const RANGES_MAX: usize = (JOURNAL_AT - RANGES_START) / RANGE_BYTES;
/// Release 0.5.0 had no journals, and used the mark's bytes for one more range.
const RANGES_MAX_0_5: usize = RANGES_MAX + 1;

/// Records which redo journal a log has used, and which part of that journal a replay must apply.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct JournalMark {
    /// The id of the journal that the log has used most recently.
    pub journal_id: u64,
    /// The log's fragments before this journal position must not be replayed. They are in the segments, where a repair
    /// may have rearranged them since. A journal that ends before this position is an old copy.
    pub replay_from: u64,
    /// True if the journal may have durable entries that the segments lack. A replay clears this flag, so recovery
    /// treats a set flag as proof that the journal was lost.
    pub is_needed: bool,
    /// True if no other broker has these entries, so that a replay must not give them up by itself.
    pub is_single_replica: bool,
}

impl JournalMark {
    /// Whether the log needs a replay of the journal with this id.
    pub fn needs(&self, journal_id: u64) -> bool {
        self.is_needed && self.journal_id == journal_id
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Manifest {
    /// Every entry below this LSN was durable when the manifest was written. Some of those entries may have been
    /// truncated since then, by a segment that is newer than all the listed ones.
    pub durable_end: Lsn,
    /// The replica's vote has promised at least this epoch. The value is 0 in a single-replica lane.
    pub promised: Epoch,
    /// An epoch that the log has reached. In a replicated lane, this is the accepted epoch.
    pub accepted: Epoch,
    /// If a single-replica lane has continued after losing entries, the lost entries are below this LSN. The value is 0
    /// if that has never happened, and is always 0 in a replicated lane.
    pub lost_end: Lsn,
    /// LSN of the first entry in the listed segments.
    pub first_lsn: Lsn,
    /// Sum of the listed segments' rewrite counts. If the counts in the segment files add up to less, one of the files
    /// is a stale copy from before a rewrite.
    pub rewrites: u64,
    /// LSN of the next entry that the scrub reads. `None` between two passes.
    pub scrub_position: Option<Lsn>,
    pub journal: JournalMark,
    /// Sequence numbers of the segments that must exist, in ascending order. A rewritten segment covers all the
    /// segments that it replaces.
    segments: Vec<RangeInclusive<u64>>,
}

impl Manifest {
    /// A placeholder manifest for a log whose files are all gone. The log's real end is unknown, so the placeholder
    /// claims a very high LSN.
    pub fn of_vanished_log() -> Self {
        Self { durable_end: Lsn(1 << 32), segments: vec![0..=0], ..Self::default() }
    }

    /// Stores the segments' sequence numbers, which must be ascending, as ranges.
    ///
    /// Each startup skips a number and so begins a new range. If there are too many ranges, the oldest range is kept
    /// and the next oldest ones are omitted. The loss of an omitted segment is still detected, because its LSNs are
    /// then missing.
    pub fn set_segments(&mut self, sequences: impl Iterator<Item = RangeInclusive<u64>>) {
        self.segments.clear();
        for range in sequences {
            match self.segments.last_mut() {
                Some(last) if *range.start() <= last.end() + 1 => {
                    *last = *last.start()..=*range.end().max(last.end());
                }
                _ => self.segments.push(range),
            }
        }
        self.omit_excess_ranges();
    }

    /// Keeps the oldest range and the newest ones.
    fn omit_excess_ranges(&mut self) {
        if self.segments.len() > RANGES_MAX {
            self.segments.drain(1..=self.segments.len() - RANGES_MAX);
        }
    }

    /// Sequence number of the oldest listed segment.
    pub fn oldest_sequence(&self) -> Option<u64> {
        self.segments.first().map(|range| *range.start())
    }

    /// Sequence number of the newest listed segment.
    pub fn newest_sequence(&self) -> Option<u64> {
        self.segments.last().map(|range| *range.end())
    }

    /// Returns the listed sequence numbers that no file covers, in ascending order. `present` must be sorted by range
    /// start.
    pub fn missing(&self, present: &[RangeInclusive<u64>]) -> Vec<RangeInclusive<u64>> {
        let mut missing = Vec::new();
        for listed in &self.segments {
            let mut next = *listed.start();
            for file in present.iter().take_while(|file| file.start() <= listed.end()) {
                if *file.start() > next {
                    missing.push(next..=file.start() - 1);
                }
                next = next.max(file.end().saturating_add(1));
            }
            if next <= *listed.end() {
                missing.push(next..=*listed.end());
            }
        }
        missing
    }

    /// Encodes the manifest into one block.
    pub fn encode(&self, lane: LaneId, incarnation: Incarnation, block: &mut [u8]) {
        block.fill(0);
        put(block, 0, &MAGIC.to_le_bytes());
        put(block, 8, &VERSION.to_le_bytes());
        put(block, 12, &lane.0.to_le_bytes());
        put(block, 16, &incarnation.0.to_le_bytes());
        put(block, 24, &self.durable_end.0.to_le_bytes());
        put(block, 32, &self.promised.0.to_le_bytes());
        put(block, 40, &self.accepted.0.to_le_bytes());
        put(block, 48, &self.lost_end.0.to_le_bytes());
        put(block, 56, &(self.segments.len() as u32).to_le_bytes());
        put(block, 60, &[self.journal.is_needed, self.journal.is_single_replica].map(u8::from));
        put(block, 64, &self.first_lsn.0.to_le_bytes());
        put(block, 72, &self.rewrites.to_le_bytes());
        put(block, JOURNAL_AT, &self.journal.journal_id.to_le_bytes());
        put(block, JOURNAL_AT + 8, &self.journal.replay_from.to_le_bytes());
        for (range, at) in self.segments.iter().zip((RANGES_START..).step_by(RANGE_BYTES)) {
            put(block, at, &range.start().to_le_bytes());
            put(block, at + 8, &range.end().to_le_bytes());
        }
        let scrub_position = self.scrub_position.map_or(0, |lsn| lsn.0 + 1);
        put(block, SCRUB_POSITION_AT, &scrub_position.to_le_bytes());
        let crc = crc32c(&block[..CRC_COVERED_BYTES]);
        put(block, CRC_COVERED_BYTES, &crc.to_le_bytes());
    }

    /// Decodes a manifest. Returns `None` if the block is damaged or belongs to another lane or broker.
    pub fn decode(lane: LaneId, incarnation: Incarnation, block: &[u8]) -> Option<Self> {
        let is_ours = block.len() >= CRC_COVERED_BYTES + 4
            && u64_at(block, 0) == MAGIC
            && u32_at(block, 8) == VERSION
            && u32_at(block, 12) == lane.0
            && u64_at(block, 16) == incarnation.0
            && u32_at(block, 56) as usize <= RANGES_MAX_0_5
            && u32_at(block, CRC_COVERED_BYTES) == crc32c(&block[..CRC_COVERED_BYTES]);
        if !is_ours {
            return None;
        }
        let number_at = |at| Some(u64_at(block, at)).filter(|number| *number < POSITION_MAX);
        let epoch_at = |at| Some(Epoch(u64_at(block, at))).filter(|epoch| epoch.0 < EPOCH_END);
        let starts = (RANGES_START..).step_by(RANGE_BYTES).take(u32_at(block, 56) as usize);
        let segments = starts.map(|at| Some(number_at(at)?..=number_at(at + 8)?));
        let segments: Vec<_> = segments.collect::<Option<_>>()?;
        let journal = match segments.len() {
            RANGES_MAX_0_5 => JournalMark::default(),
            _ => JournalMark {
                journal_id: u64_at(block, JOURNAL_AT),
                replay_from: number_at(JOURNAL_AT + 8)?,
                is_needed: block[60] != 0,
                is_single_replica: block[61] != 0,
            },
        };
        let mut manifest = Self {
            durable_end: Lsn(number_at(24)?),
            promised: epoch_at(32)?,
            accepted: epoch_at(40)?,
            lost_end: Lsn(number_at(48)?),
            first_lsn: Lsn(number_at(64)?),
            rewrites: u64_at(block, 72),
            scrub_position: number_at(SCRUB_POSITION_AT)?.checked_sub(1).map(Lsn),
            journal,
            segments,
        };
        manifest.omit_excess_ranges();
        Some(manifest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(sequences: impl IntoIterator<Item = RangeInclusive<u64>>) -> Manifest {
        let mut manifest =
            Manifest { durable_end: Lsn(9), accepted: Epoch(2), ..Manifest::default() };
        manifest.set_segments(sequences.into_iter());
        manifest
    }

    #[test]
    fn missing_segments_are_found_at_the_start_in_the_middle_and_at_the_end() {
        let manifest = listing([2..=2, 3..=5, 7..=7, 8..=8]);
        assert_eq!(manifest.missing(&[2..=5, 3..=3, 6..=6, 7..=7, 8..=8, 9..=9]), []);
        assert_eq!(manifest.missing(&[0..=8]), [], "a rewritten segment stands for its run");
        assert_eq!(manifest.missing(&[3..=3, 5..=5, 7..=7]), [2..=2, 4..=4, 8..=8]);
        assert_eq!(manifest.missing(&[]), [2..=5, 7..=8]);
    }

    #[test]
    fn manifest_with_too_many_holes_keeps_the_oldest_and_the_newest_segments() {
        let manifest = listing((0..100).map(|start| 2 * start..=2 * start));
        let missing = manifest.missing(&[]);
        assert_eq!((missing.len(), &missing[0]), (RANGES_MAX, &(0..=0)));
        assert_eq!(manifest.newest_sequence(), Some(198));
    }

    #[test]
    fn manifest_of_another_lane_or_broker_or_with_a_flipped_bit_is_rejected() {
        let mut manifest = listing((0..100).map(|start| 2 * start..=2 * start));
        manifest.journal = JournalMark {
            journal_id: u64::MAX,
            replay_from: 4096,
            is_needed: true,
            is_single_replica: true,
        };
        let (lane, incarnation, mut block) = (LaneId(4), Incarnation(7), [0xaa; 512]);
        manifest.encode(lane, incarnation, &mut block);
        assert_eq!(Manifest::decode(lane, incarnation, &block), Some(manifest));
        assert_eq!(Manifest::decode(LaneId(5), incarnation, &block), None);
        assert_eq!(Manifest::decode(lane, Incarnation(8), &block), None);
        assert_eq!(Manifest::decode(lane, incarnation, &block[..100]), None);
        for bit in 0..block.len() * 8 {
            let mut flipped = block;
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Manifest::decode(lane, incarnation, &flipped), None, "bit {bit}");
        }
    }
}
