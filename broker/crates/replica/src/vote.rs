//! A replica's vote: the two epochs that it must remember across a crash, and their on-disk format. As in Raft, the
//! vote keeps a replica from following an older leader after a restart. `lanes/src/replication/vote_file.rs`
//! writes it.
//!
//! The file has two blocks, written alternately:
//!
//! ```text
//! magic u64 | version u32 | lane u32 | number u64 | promised u64 | accepted u64 | incarnation u64 | crc32c u32
//! ```
//! If both blocks are readable, the one with the higher number wins. If one is unreadable, it may have held the later
//! vote, so the promise is unknown. The replica then stays inactive until it can make a new promise
//! (`lanes/src/replication/lost_vote.rs`).
//!
//! A power failure alone cannot cause this. Two votes differ only in the first 512 bytes of a block, and a device tears
//! writes only between sectors, so the block holds either the old or the new vote. The vote is lost only if the device
//! loses the whole sector.

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{Epoch, Incarnation, LaneId};

const MAGIC: u64 = u64::from_le_bytes(*b"CRLGVOTE");
const VERSION: u32 = 1;
/// Bytes at the start of a block that the checksum covers.
const CRC_COVERED_BYTES: usize = 48;

/// Size of the vote file.
pub const VOTE_BYTES: usize = 2 * BLOCK_BYTES;

/// A replica's durable state other than its log. Both epochs only increase, and `accepted` is at most `promised`.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Vote {
    /// The replica rejects leaders from lower epochs.
    pub promised: Epoch,
    /// Last epoch in which the replica accepted entries or was the leader. If the replica had to truncate its log
    /// first, the epoch is recorded in the new segment's header instead, so that one durable write records both the
    /// truncation and the epoch.
    pub accepted: Epoch,
}

/// A vote with its write number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VoteRecord {
    /// Incremented with each write. 0 in a new file.
    pub number: u64,
    pub vote: Vote,
}

impl VoteRecord {
    /// Index of the block, 0 or 1, that holds this vote.
    pub fn block(&self) -> usize {
        (self.number % 2) as usize
    }

    /// Writes this vote into a block of `BLOCK_BYTES`.
    pub fn encode(&self, lane: LaneId, incarnation: Incarnation, block: &mut [u8]) {
        block.fill(0);
        let fields = [
            (0, &MAGIC.to_le_bytes()[..]),
            (8, &VERSION.to_le_bytes()),
            (12, &lane.0.to_le_bytes()),
            (16, &self.number.to_le_bytes()),
            (24, &self.vote.promised.0.to_le_bytes()),
            (32, &self.vote.accepted.0.to_le_bytes()),
            (40, &incarnation.0.to_le_bytes()),
        ];
        for (at, bytes) in fields {
            block[at..at + bytes.len()].copy_from_slice(bytes);
        }
        let crc = crc32c(&block[..CRC_COVERED_BYTES]);
        block[CRC_COVERED_BYTES..CRC_COVERED_BYTES + 4].copy_from_slice(&crc.to_le_bytes());
    }

    /// Returns the last vote in a vote file, or `None` if that vote is uncertain or belongs to another lane or
    /// incarnation.
    pub fn decode(lane: LaneId, incarnation: Incarnation, file: &[u8]) -> Option<Self> {
        let (first, second) = file.split_at_checked(BLOCK_BYTES)?;
        let read = |at, block| {
            Self::decode_block(lane, incarnation, block).filter(|stored| stored.block() == at)
        };
        match (read(0, first)?, read(1, second)) {
            (first, Some(second)) if first.number.abs_diff(second.number) == 1 => {
                Some(if first.number > second.number { first } else { second })
            }
            // A new file has one vote and a block of zeros.
            (first, None) if first.number == 0 && second.iter().all(|byte| *byte == 0) => {
                Some(first)
            }
            _ => None,
        }
    }

    fn decode_block(lane: LaneId, incarnation: Incarnation, block: &[u8]) -> Option<Self> {
        let u64_at = |at: usize| Some(u64::from_le_bytes(*block.get(at..)?.first_chunk()?));
        let u32_at = |at: usize| Some(u32::from_le_bytes(*block.get(at..)?.first_chunk()?));
        let is_ours = u64_at(0)? == MAGIC
            && u32_at(8)? == VERSION
            && u32_at(12)? == lane.0
            && u64_at(40)? == incarnation.0
            && u32_at(CRC_COVERED_BYTES)? == crc32c(block.get(..CRC_COVERED_BYTES)?);
        let vote = Vote { promised: Epoch(u64_at(24)?), accepted: Epoch(u64_at(32)?) };
        is_ours.then_some(Self { number: u64_at(16)?, vote })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LANE: LaneId = LaneId(4);
    const LIFE: Incarnation = Incarnation(77);

    fn stored(number: u64, promised: u64) -> VoteRecord {
        VoteRecord {
            number,
            vote: Vote { promised: Epoch(promised), accepted: Epoch(promised - 1) },
        }
    }

    fn write(file: &mut [u8], stored: VoteRecord) {
        let start = stored.block() * BLOCK_BYTES;
        stored.encode(LANE, LIFE, &mut file[start..start + BLOCK_BYTES]);
    }

    /// A new vote file, after `votes` more writes.
    fn file(votes: u64) -> Vec<u8> {
        let mut file = vec![0; VOTE_BYTES];
        (0..=votes).for_each(|number| write(&mut file, stored(number, 10 + number)));
        file
    }

    #[test]
    fn torn_vote_write_leaves_the_old_or_the_new_vote() {
        assert_eq!(
            VoteRecord::decode(LANE, LIFE, &[0; VOTE_BYTES]),
            None,
            "an empty file says nothing"
        );
        for number in 0..6 {
            let (before, after) = (file(number), file(number + 1));
            assert_eq!(VoteRecord::decode(LANE, LIFE, &before), Some(stored(number, 10 + number)));
            for torn_at in (0..=VOTE_BYTES).step_by(512) {
                for (first, second) in [(&before, &after), (&after, &before)] {
                    let torn = [&first[..torn_at], &second[torn_at..]].concat();
                    let found = VoteRecord::decode(LANE, LIFE, &torn);
                    assert!(
                        [&before, &after]
                            .map(|bytes| VoteRecord::decode(LANE, LIFE, bytes))
                            .contains(&found)
                    );
                }
            }
        }
    }

    /// Relying on the older block alone could take back a promise.
    #[test]
    fn vote_is_unknown_if_either_block_is_unreadable() {
        // Starts at 2, since the very first vote is paired with a block of zeros.
        for number in 2..6 {
            for block in [0, 1] {
                for garbage in [0, 0x5a] {
                    let mut file = file(number);
                    file[block * BLOCK_BYTES..][..512].fill(garbage);
                    assert_eq!(VoteRecord::decode(LANE, LIFE, &file), None, "{number} {block}");
                }
            }
        }
    }

    #[test]
    fn vote_of_another_lane_or_incarnation_or_with_flipped_bit_is_rejected() {
        let file = file(2);
        assert_eq!(VoteRecord::decode(LaneId(5), LIFE, &file), None);
        assert_eq!(VoteRecord::decode(LANE, Incarnation(78), &file), None);
        for bit in 0..(CRC_COVERED_BYTES + 4) * 8 {
            let mut flipped = file.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(VoteRecord::decode(LANE, LIFE, &flipped), None, "bit {bit}");
        }
        assert_eq!(VoteRecord::decode(LANE, LIFE, &file[..100]), None);
    }
}
