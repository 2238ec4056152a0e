//! Sample messages for moving partitions.

use corelog_protocol::ids::{BrokerId, LaneId, Offset, PartitionId, ShardId};
use corelog_protocol::message::*;

fn sealed_move() -> PartitionMove {
    let address = |lane, broker| LaneAddress {
        lane: LaneId(lane),
        broker: BrokerId(broker),
        shard: ShardId(1),
    };
    PartitionMove {
        id: 7_168,
        phase: MovePhase::Sealed,
        attempt: 2,
        source: address(1, 3),
        target: address(9, 2),
        partitions: vec![MovingPartition {
            id: PartitionId(12),
            topic: "orders".into(),
            number: 3,
        }],
    }
}

fn positions() -> Vec<MovePosition> {
    vec![MovePosition { partition: PartitionId(12), offset: Offset(330) }]
}

pub fn move_list() -> MoveList {
    MoveList { id: 7_168, topic: "orders".into() }
}

pub fn move_list_reply() -> MoveListReply {
    MoveListReply {
        version: 9,
        copy_bytes_per_second: 100 << 20,
        moves: vec![sealed_move()],
        other_lanes: vec![9],
    }
}

pub fn move_plan() -> MovePlan {
    MovePlan {
        topics: vec!["orders".into()],
        partitions: vec![3],
        pool: "fast".into(),
        lane: LaneId(0),
        check_only: true,
    }
}

pub fn move_plan_reply() -> MovePlanReply {
    MovePlanReply { moves: vec![sealed_move()], new_lane: LaneId(9) }
}

pub fn move_advance() -> MoveAdvance {
    MoveAdvance { id: 7_168, action: MoveAction::Seal, attempt: 2, timeout_ms: 2_000 }
}

pub fn move_advance_reply() -> MoveAdvanceReply {
    MoveAdvanceReply { version: 9, current: Some(sealed_move()) }
}

pub fn move_advance_reply_ended() -> MoveAdvanceReply {
    MoveAdvanceReply { version: 10, current: None }
}

pub fn move_export() -> MoveExport {
    MoveExport { lane: LaneId(1), id: 7_168, version: 9, attempt: 2, positions: positions() }
}

pub fn move_export_reply() -> MoveExportReply {
    MoveExportReply {
        chunk: Some(b"chunk".into()),
        positions: positions(),
        offsets_left: 1,
        stored_bytes: 2,
        has_atomic_writes: true,
        has_unsaved_trim: true,
        has_handover: true,
        open_transaction: Some(3),
    }
}

pub fn move_import() -> MoveImport {
    MoveImport { lane: LaneId(9), id: 7_168, version: 9, chunk: Some(b"chunk".into()) }
}

pub fn move_import_reply() -> MoveImportReply {
    MoveImportReply { positions: positions() }
}
