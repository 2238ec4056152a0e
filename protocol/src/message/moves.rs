//! Messages for moving partitions to another lane.
//!
//! A client drives a move. It copies opaque chunks from the source lane's leader ([`MoveExport`]) to the target lane's
//! leader ([`MoveImport`]), and asks the controller to start and to seal the move ([`MoveAdvance`]). The brokers check
//! phases, attempts and offsets, so the client may fail at any point, and any other client can take over.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{LANES_MAX, TABLES_MAX, check, check_topic_name, message, read_root_within, sealed};
use crate::generated::moves as wire;
use crate::ids::{BrokerId, LaneId, Offset, PartitionId, ShardId};
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

/// Maximum number of partitions that move, and pause, together.
pub const MOVE_PARTITIONS_MAX: usize = 64;

/// Maximum number of unfinished moves in a cluster.
pub const MOVES_MAX: usize = 1_024;

/// Maximum number of partitions in all unfinished moves.
pub const MOVING_PARTITIONS_MAX: usize = 10_000;

/// The longest time for which a seal may pause a move's partitions, in ms.
pub const SEAL_TIMEOUT_MS_MAX: u32 = 30_000;

/// Each partition has a position for its records, and one for the state of its queues.
const POSITIONS_MAX: usize = 2 * MOVE_PARTITIONS_MAX;

wire_enum! {
    /// The progress of an unfinished move.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum MovePhase {
        /// Nothing has been copied.
        #[default]
        Planned = 0 => "planned",
        /// The target lane accepts records, and the source lane still serves the partitions.
        Copying = 1 => "copying",
        /// The source lane has paused writes, so that the target lane can take over.
        Sealed = 2 => "sealed",
    }
}

wire_enum! {
    /// A change to a move. An action that does not fit the move's phase or attempt has no effect.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum MoveAction {
        /// Lets the target lane accept records.
        #[default]
        Start = 0,
        /// Pauses writes, and begins the next attempt to switch lanes.
        Seal = 1,
        /// Ends an attempt, and resumes writes in the source lane.
        Unseal = 2,
        /// Ends the move, and leaves the partitions in the source lane.
        Cancel = 3,
    }
}

tables! {
    /// One partition of a move.
    MovingPartition, MovingPartitionArgs {
        /// The partition's id, which the move does not change.
        id: PartitionId,
        /// The topic's name.
        topic: String,
        /// The partition's number within the topic.
        number: u32,
    } where it {
        check_topic_name(&it.topic).is_ok() => "move: topic name",
    };

    /// A lane, and where its leader runs.
    LaneAddress, LaneAddressArgs {
        /// The lane.
        lane: LaneId,
        /// The leader. 0 if the lane has no leader, or if the broker is standalone.
        broker: BrokerId,
        /// The lane's shard on that broker.
        shard: ShardId,
    };

    /// Partitions that move together from one lane to another.
    PartitionMove, PartitionMoveArgs {
        /// The move's id, which is never reused. 0 in a dry run.
        id: u64,
        /// How far the move has come.
        phase: MovePhase,
        /// Number of seals so far.
        attempt: u32,
        /// The lane that serves the partitions until the move ends.
        source: LaneAddress,
        /// The lane that they move to.
        target: LaneAddress,
        /// From 1 to [`MOVE_PARTITIONS_MAX`] partitions, sorted by id.
        partitions: Vec<MovingPartition>,
    } where it {
        (1..=MOVE_PARTITIONS_MAX).contains(&it.partitions.len()) => "move: partition count",
    };

    /// Request for the unfinished moves.
    MoveList, MoveListArgs {
        /// Lists only this move. 0 lists all moves.
        id: u64,
        /// The topic whose `other_lanes` the reply lists, or empty.
        topic: String,
    } where it {
        it.topic.is_empty() || check_topic_name(&it.topic).is_ok() => "move list: topic name",
    };

    /// The unfinished moves, with the started ones first.
    MoveListReply, MoveListReplyArgs {
        /// Version of the metadata.
        version: u64,
        /// The cluster's copy rate, which is the default rate of a move.
        copy_bytes_per_second: u64,
        /// At most [`MOVES_MAX`] moves.
        moves: Vec<PartitionMove>,
        /// The lanes that the topic's partitions have left or been copied to. Their files may still contain its records.
        other_lanes: Vec<u32>,
    } where it {
        it.other_lanes.len() <= LANES_MAX => "move list: too many lanes",
        it.moves.len() <= MOVES_MAX => "move list: too many moves",
    };

    /// Request to choose target lanes for some partitions, and to record the resulting moves. Partitions that are already
    /// at the destination are left out.
    MovePlan, MovePlanArgs {
        /// From 1 to [`MOVES_MAX`] topics.
        topics: Vec<String>,
        /// The partition numbers to move in each topic. An empty list means all partitions.
        partitions: Vec<u32>,
        /// The destination pool. If this is empty and `lane` is 0, the destination is the lanes outside all pools.
        pool: String,
        /// The destination lane, or 0 to let the controller choose.
        lane: LaneId,
        /// Only returns the plan, and changes nothing.
        check_only: bool,
    } where it {
        (1..=MOVES_MAX).contains(&it.topics.len()) => "a move takes 1 to 1,024 topics: split the list",
        it.topics.iter().all(|name| check_topic_name(name).is_ok()) => "move plan: topic name",
        it.partitions.len() <= MOVING_PARTITIONS_MAX => "move plan: too many partitions",
        it.pool.is_empty() || it.lane.0 == 0 => "move plan: both a pool and a lane",
    };

    /// The new moves, all in the phase `Planned`.
    MovePlanReply, MovePlanReplyArgs {
        /// At most [`MOVES_MAX`] moves.
        moves: Vec<PartitionMove>,
        /// In a dry run, the lane that the controller would add because no existing lane can take some partition.
        /// Otherwise 0.
        new_lane: LaneId,
    } where it {
        it.moves.len() <= MOVES_MAX => "move plan: too many moves",
    };

    /// Request to change the phase of a move.
    MoveAdvance, MoveAdvanceArgs {
        /// The move.
        id: u64,
        /// The change.
        action: MoveAction,
        /// The attempt that a seal begins, or that an unseal ends.
        attempt: u32,
        /// For a seal, the time after which the controller unseals the move. At most [`SEAL_TIMEOUT_MS_MAX`].
        timeout_ms: u32,
    } where it {
        it.timeout_ms <= SEAL_TIMEOUT_MS_MAX => "move advance: timeout",
    };

    /// The move after the request, whether or not the request has changed it.
    MoveAdvanceReply, MoveAdvanceReplyArgs {
        /// Version of the metadata.
        version: u64,
        /// `None` if the move has ended.
        current: Option<PartitionMove>,
    };

    /// The offset up to which a partition has been copied.
    MovePosition, MovePositionArgs {
        /// A partition of the move, or the partition that stores the state of its queues.
        partition: PartitionId,
        /// The first offset that the target lane does not have.
        offset: Offset,
    };

    /// Request to the source lane's leader for the next chunk of a move.
    MoveExport, MoveExportArgs {
        /// The source lane.
        lane: LaneId,
        /// The move. With 0, the partitions are only measured, and need not be part of a move.
        id: u64,
        /// The broker first waits until it has this version of the metadata.
        version: u64,
        /// The attempt of a sealed move, or 0 while the move is not sealed.
        attempt: u32,
        /// Where the chunk begins, as the target lane has reported it.
        positions: Vec<MovePosition>,
    } where it {
        it.positions.len() <= POSITIONS_MAX => "move export: too many positions",
    };

    /// A chunk of committed records.
    MoveExportReply, MoveExportReplyArgs {
        /// The input for [`MoveImport`]. Only brokers know its format.
        chunk: Option<Vec<u8>>,
        /// Where the next chunk begins.
        positions: Vec<MovePosition>,
        /// Number of offsets from `positions` to the last stable offsets.
        offsets_left: u64,
        /// Estimated size of the partitions from `positions` on, on the disk or in the bucket. Set only when they are measured.
        stored_bytes: u64,
        /// Whether atomic writes may have used the partitions. Set only when they are measured.
        has_atomic_writes: bool,
        /// Whether the chunk skips trimmed records that no restore point has yet.
        has_unsaved_trim: bool,
        /// Whether this is the last chunk of the attempt, which includes the producers' state.
        has_handover: bool,
        /// The producer id of an open transaction that has prevented the handover.
        open_transaction: Option<u64>,
    } where it {
        it.positions.len() <= POSITIONS_MAX => "move export: too many positions",
    };

    /// Request to the target lane's leader to append a chunk. Batches that do not continue their partition are ignored,
    /// so the request is safe to repeat. After a chunk with a handover, the target asks the controller to switch lanes.
    MoveImport, MoveImportArgs {
        /// The target lane.
        lane: LaneId,
        /// The move.
        id: u64,
        /// The broker first waits until it has this version of the metadata.
        version: u64,
        /// A chunk from [`MoveExportReply`], or `None` to only ask for the positions.
        chunk: Option<Vec<u8>>,
    };

    /// The ends of the partitions in the target lane. Everything before them is committed.
    MoveImportReply, MoveImportReplyArgs {
        /// Two positions for each partition of the move.
        positions: Vec<MovePosition>,
    } where it {
        it.positions.len() <= POSITIONS_MAX => "move import: too many positions",
    };
}

messages! {
    MoveList,
    MoveListReply: 3 * MOVES_MAX + MOVING_PARTITIONS_MAX,
    MovePlan,
    MovePlanReply: 3 * MOVES_MAX + MOVING_PARTITIONS_MAX,
    MoveAdvance,
    MoveAdvanceReply: 3 + MOVE_PARTITIONS_MAX,
    MoveExport: POSITIONS_MAX,
    MoveExportReply: POSITIONS_MAX,
    MoveImport,
    MoveImportReply: POSITIONS_MAX,
}
