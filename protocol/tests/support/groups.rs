//! Sample messages for consumer groups.

use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::*;

fn subscription() -> Option<Subscription> {
    Some(Subscription { topics: vec!["orders".into()], pattern: "events-.*".into() })
}

fn offset() -> CommittedOffset {
    CommittedOffset {
        partition: PartitionId(7),
        offset: Offset(42),
        leader_epoch: Epoch(3),
        text: "note".into(),
        lost: 9,
        ..CommittedOffset::default()
    }
}

fn partitions(owner: &str) -> Vec<GroupPartition> {
    vec![GroupPartition {
        id: PartitionId(7),
        topic: "orders".into(),
        index: 2,
        owner: owner.into(),
        committed: Some(offset()),
        owner_is_kafka: false,
    }]
}

pub fn group_heartbeat() -> GroupHeartbeat {
    GroupHeartbeat {
        instance: "host-1".into(),
        rack: "east".into(),
        assigner: Assigner::Shared,
        rebalance_timeout_ms: 300_000,
        subscription: subscription(),
        owned: Some(vec![PartitionId(7), PartitionId(9)]),
        session_timeout_ms: 10_000,
        reconnect_grace_ms: 4_000,
        previous_member: "l".into(),
        stalled_at: Some(offset()),
        assignment_bytes_max: 0,
        ..group_heartbeat_bare()
    }
}

pub fn group_heartbeat_bare() -> GroupHeartbeat {
    GroupHeartbeat { group: "billing".into(), member: "m".into(), epoch: 5, ..Default::default() }
}

pub fn group_heartbeat_reply() -> GroupHeartbeatReply {
    GroupHeartbeatReply {
        epoch: 6,
        interval_ms: 5_000,
        session_timeout_ms: 45_000,
        assignment: Some(partitions("")),
        lease_ms: 15_000,
        began_ms: 1_800_000_000_000,
        first_new_partition: PartitionId(8),
        missing_topics: vec!["ordres".into()],
    }
}

pub fn group_commit() -> GroupCommit {
    GroupCommit { group: "billing".into(), member: "m".into(), epoch: 6, offsets: vec![offset()] }
}

pub fn group_reset() -> GroupReset {
    GroupReset { group: "billing".into(), offsets: vec![offset()] }
}

pub fn group_delete() -> GroupDelete {
    GroupDelete { group: "billing".into() }
}

pub fn group_prune() -> GroupPrune {
    GroupPrune { group: "billing".into(), topic: "orders".into(), idle_ms_min: 3_600_000 }
}

pub fn group_remove_member() -> GroupRemoveMember {
    GroupRemoveMember { group: "billing".into(), member: "m".into() }
}

pub fn group_changed() -> GroupChanged {
    GroupChanged { epoch: 6 }
}

pub fn group_offsets() -> GroupOffsets {
    GroupOffsets { group: "billing".into(), first: PartitionId(4) }
}

pub fn group_offsets_reply() -> GroupOffsetsReply {
    GroupOffsetsReply { partitions: partitions("m"), more: true }
}

pub fn group_describe() -> GroupDescribe {
    GroupDescribe { group: "billing".into() }
}

pub fn group_describe_reply() -> GroupDescribeReply {
    let member = GroupMember {
        id: "m".into(),
        instance: "host-1".into(),
        rack: "east".into(),
        epoch: 5,
        subscription: subscription(),
        assigned: 2,
        revoking: 1,
        target: 3,
        session_timeout_ms: 45_000,
        is_disconnected: true,
        ..GroupMember::default()
    };
    let standstill = GroupStandstill {
        topic: "orders".into(),
        index: 2,
        offset: Offset(42),
        removals: 3,
        reason: "session timeout".into(),
    };
    GroupDescribeReply {
        epoch: 6,
        state: GroupState::Rebalancing,
        members: vec![member],
        missing_topics: vec!["ordres".into()],
        standstill: Some(standstill),
        loss: Some(GroupLoss { topic: "orders".into(), index: 2, records: 9 }),
        ..GroupDescribeReply::default()
    }
}

pub fn group_describe_reply_classic() -> GroupDescribeReply {
    let member = GroupMember {
        id: "m".into(),
        client_id: "worker".into(),
        client_host: "/10.0.0.7".into(),
        ..GroupMember::default()
    };
    GroupDescribeReply {
        members: vec![member],
        protocol_type: "connect".into(),
        protocol: "sessioned".into(),
        ..GroupDescribeReply::default()
    }
}

pub fn group_list() -> GroupList {
    GroupList { home: 15, after: "audit".into() }
}

pub fn group_list_reply() -> GroupListReply {
    let group = GroupSummary {
        name: "billing".into(),
        state: GroupState::Stuck,
        members: 2,
        ..GroupSummary::default()
    };
    GroupListReply { groups: vec![group], more: true }
}

pub fn group_list_reply_classic() -> GroupListReply {
    let group = GroupSummary {
        name: "workers".into(),
        protocol_type: "connect".into(),
        ..GroupSummary::default()
    };
    GroupListReply { groups: vec![group], more: false }
}

pub fn group_page_with_shortest_names() -> GroupOffsetsReply {
    let committed = Some(CommittedOffset { partition: PartitionId(1), ..Default::default() });
    let partition =
        GroupPartition { id: PartitionId(1), topic: "t".into(), committed, ..Default::default() };
    GroupOffsetsReply { partitions: vec![partition; GROUP_PAGE_MAX], more: false }
}
