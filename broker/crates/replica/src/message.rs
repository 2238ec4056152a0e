//! Messages between the replicas of a lane, as the control part of a `PeerLane` frame. The entries of an
//! [`LaneMessage::Append`] are the frame's payload.
//!
//! ```text
//! leader                                        follower
//!   │ LeaderAnnounce: epochs of my log             │
//!   ├─────────────────────────────────────────────►│ truncates its log where it differs
//!   │                  ReplicateFrom: LSN 70       │
//!   │◄─────────────────────────────────────────────┤
//!   │ Append: entries from 70 on, commit index     │
//!   ├─────────────────────────────────────────────►│ appends, fsyncs
//!   │                  Ack: durable below 73       │
//!   │◄─────────────────────────────────────────────┤
//! ```
//! Encoding:
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 2 | tag u8 | 0 u16 | lane u32 | epoch u64 | fields
//! tag 1 LeaderAnnounce:  end u64, count u32, count x (epoch u64, first LSN u64)
//! tag 2 ReplicateFrom:   next u64, durable u64, disk u8
//! tag 3 Append:          first u64, committed u64, wants_memory_acks u8, may_use_reserve u8, may_linger u8
//! tag 4 Ack:             received u64, durable u64, disk u8
//! tag 5 Heartbeat:       no fields; lane and epoch are unused
//! tag 6 InstallSnapshot: first u64, end u64
//! tag 7 RepairRequest:   LSN u64; epoch unused, as in the next two
//! tag 8 RepairData:      LSN u64
//! tag 9 RepairMiss:      LSN u64, had_it u8
//! tag 12 ConfirmLeader:   round u64
//! tag 13 LeaderConfirmed: round u64
//! tag 14 Deposed:         no fields
//! tag 15 NotFollowing:    no fields
//! ```

use corelog_base::codec::{self, DecodeError, Reader, fields, variants};
use corelog_base::lane_log::DiskState;
use corelog_protocol::ids::{Epoch, LaneId, Lsn};

const FORMAT: u8 = 2;

/// A message between two replicas of a lane. The lane and epoch are sent alongside it; see [`Self::encode`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LaneMessage {
    /// The sender leads this epoch. `epoch_list` lists the epochs in its log, each with the LSN of its first entry.
    /// `end` is the end of the sender's log. On every follower, all entries from this epoch are below `end`. The
    /// follower responds with `ReplicateFrom`.
    LeaderAnnounce { epoch_list: Vec<(Epoch, Lsn)>, end: Lsn },
    /// The follower's log matches the leader's below `next`, so the leader should send entries from there on. Entries
    /// below `durable` are fsynced and readable on the follower. `disk` is the same as in `Ack`.
    ReplicateFrom { next: Lsn, durable: Lsn, disk: DiskState },
    /// Entries for a follower, or just an update about the leader's log.
    Append(Append),
    /// Entries below `durable` are fsynced, readable and equal to the leader's. Entries below `received` are in memory.
    /// `disk` says which batches the follower's disk has space for.
    Ack { received: Lsn, durable: Lsn, disk: DiskState },
    /// The leader's log starts at `first`, which is beyond the end of the follower's log. The payload is the checkpoint
    /// entry at `first`, as stored. The follower replaces its log with that checkpoint. `end` is the same as in
    /// `LeaderAnnounce`.
    InstallSnapshot { first: Lsn, end: Lsn },
    /// The sending shard is alive. One heartbeat counts for all lanes that two shards share.
    Heartbeat,
    /// The sender cannot read this entry of its own log, and asks for a copy.
    RepairRequest { lsn: Lsn },
    /// A copy of the requested entry. The payload is the entry as stored.
    RepairData { lsn: Lsn },
    /// The sender does not have the requested entry either. The payload is the entry's header, if that is still
    /// readable. `had_it` means that the entry was, or may have been, durable on the sender.
    RepairMiss { lsn: Lsn, had_it: bool },
    /// The follower has purged from its disk all values that were deleted by tombstones from this compaction cycle or
    /// an earlier one.
    Purged { round: Lsn },
    /// The committed log start offsets. These offsets normally arrive in entries. The leader sends this message if the
    /// follower's disk is too full to append those entries. The payload is the body of a log start entry.
    /// `cleanable_end` is the LSN of a committed lane checkpoint, or 0.
    LogStarts { cleanable_end: Lsn },
    /// The leader asks whether it is still the leader; see `confirmation.rs`.
    ConfirmLeader { round: u64 },
    /// The sender still follows the receiver in this epoch.
    LeaderConfirmed { round: u64 },
    /// The sender has promised this epoch, which is higher than the epoch that the receiver leads.
    Deposed,
    /// The sender has reopened its log within this epoch, for example on another disk. The leader must announce itself
    /// again.
    NotFollowing,
}

/// Fields of an `Append` message. The entries are the payload.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Append {
    /// LSN of the first entry.
    pub first: Lsn,
    /// Every entry below this LSN is committed.
    pub committed: Lsn,
    /// The follower should acknowledge entries as soon as they are in memory, not only after the fsync.
    pub wants_memory_acks: bool,
    /// The follower may use its disk reserve for these entries. Set when appends are paused for lack of disk space, and
    /// the leader needs this follower in order to commit the entry that frees space.
    pub may_use_reserve: bool,
    /// No client is waiting for these entries to be fsynced, so the follower may accumulate more before it writes them.
    pub may_linger: bool,
}

impl LaneMessage {
    pub fn encode(&self, lane: LaneId, epoch: Epoch) -> Vec<u8> {
        codec::encode(FORMAT, &(lane, epoch), self)
    }

    /// Like [`Self::encode`], but overwrites and returns an existing buffer.
    pub fn encode_reusing(&self, buffer: Vec<u8>, lane: LaneId, epoch: Epoch) -> Vec<u8> {
        codec::encode_reusing(buffer, FORMAT, &(lane, epoch), self)
    }

    /// # Errors
    /// If the bytes were not written by `encode`, or an epoch list is not ascending.
    pub fn decode(bytes: &[u8]) -> Result<(LaneId, Epoch, Self), DecodeError> {
        codec::decode(FORMAT, bytes).map(|((lane, epoch), message)| (lane, epoch, message))
    }
}

variants!(LaneMessage {
    1 => LeaderAnnounce { end, epoch_list(read_epoch_list) },
    2 => ReplicateFrom { next, durable, disk },
    3 => Append(append),
    4 => Ack { received, durable, disk },
    5 => Heartbeat,
    6 => InstallSnapshot { first, end },
    7 => RepairRequest { lsn },
    8 => RepairData { lsn },
    9 => RepairMiss { lsn, had_it },
    10 => Purged { round },
    11 => LogStarts { cleanable_end },
    12 => ConfirmLeader { round },
    13 => LeaderConfirmed { round },
    14 => Deposed,
    15 => NotFollowing,
});

fields!(Append { first, committed, wants_memory_acks, may_use_reserve, may_linger });

fn read_epoch_list(reader: &mut Reader<'_>) -> Result<Vec<(Epoch, Lsn)>, DecodeError> {
    reader.get_if(|epoch_list: &Vec<(Epoch, Lsn)>| {
        epoch_list.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_any_flipped_bit_is_rejected() {
        let epoch_list = vec![(Epoch(1), Lsn(0)), (Epoch(4), Lsn(70))];
        let messages = [
            LaneMessage::LeaderAnnounce { epoch_list, end: Lsn(99) },
            LaneMessage::ReplicateFrom { next: Lsn(9), durable: Lsn(8), disk: DiskState::HasRoom },
            LaneMessage::Append(Append {
                first: Lsn(5),
                committed: Lsn(4),
                wants_memory_acks: true,
                may_use_reserve: false,
                may_linger: true,
            }),
            LaneMessage::Ack { received: Lsn(7), durable: Lsn(6), disk: DiskState::Full },
            LaneMessage::Heartbeat,
            LaneMessage::ConfirmLeader { round: 3 },
            LaneMessage::LeaderConfirmed { round: 3 },
            LaneMessage::Deposed,
            LaneMessage::NotFollowing,
            LaneMessage::LogStarts { cleanable_end: Lsn(7) },
            LaneMessage::Purged { round: Lsn(7) },
            LaneMessage::InstallSnapshot { first: Lsn(7), end: Lsn(90) },
            LaneMessage::RepairRequest { lsn: Lsn(7) },
            LaneMessage::RepairData { lsn: Lsn(7) },
            LaneMessage::RepairMiss { lsn: Lsn(7), had_it: true },
        ];
        for message in messages {
            let bytes = message.encode(LaneId(3), Epoch(9));
            assert_eq!(LaneMessage::decode(&bytes), Ok((LaneId(3), Epoch(9), message)));
            corelog_testkit::assert_rejects_damage(&bytes, LaneMessage::decode);
        }
    }

    #[test]
    fn epoch_epoch_list_that_is_not_ascending_is_rejected() {
        for epoch_list in [[(2, 0), (1, 5)], [(1, 5), (2, 5)], [(1, 5), (1, 6)]] {
            let epoch_list = epoch_list.map(|(epoch, first)| (Epoch(epoch), Lsn(first))).to_vec();
            let bytes =
                LaneMessage::LeaderAnnounce { epoch_list, end: Lsn(9) }.encode(LaneId(3), Epoch(9));
            assert_eq!(LaneMessage::decode(&bytes), Err(DecodeError));
        }
    }
}
