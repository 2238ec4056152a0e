//! Sample messages for brokers and lanes.

use corelog_protocol::ids::*;
use corelog_protocol::message::*;
use corelog_protocol::pool::{LaneClass, LanePurpose, Pool};

pub fn cluster_status() -> ClusterStatus {
    ClusterStatus::default()
}

pub fn cluster_status_page() -> ClusterStatus {
    ClusterStatus { lanes_after: LaneId(2) }
}

pub fn cluster_status_reply() -> ClusterStatusReply {
    let broker = |id: u32, is_alive| BrokerStatus {
        id: BrokerId(id),
        address: format!("192.0.2.{id}:7421").parse().unwrap(),
        rack: format!("r{id}"),
        shards: 2,
        incarnation: Incarnation(0x0102_0304_0506_0700 + u64::from(id)),
        is_alive,
        is_draining: id == 3,
        kafka: String::new(),
        disks: Vec::new(),
        cluster_version: 0,
        pools: Vec::new(),
    };
    let replica = |id, behind| ReplicaStatus {
        broker: BrokerId(id),
        behind,
        is_caught_up: behind == Some(0),
        files: ReplicaFiles::default(),
    };
    let first = LaneStatus {
        lane: LaneId(1),
        epoch: Epoch(4),
        leader: Some(BrokerId(1)),
        is_serving: true,
        moving_to: Some(BrokerId(2)),
        replicas: vec![replica(1, Some(0)), replica(2, Some(1_000)), replica(3, None)],
        before: vec![BrokerId(1), BrokerId(2), BrokerId(4)],
        ..LaneStatus::default()
    };
    let second = LaneStatus {
        lane: LaneId(2),
        leader: None,
        is_serving: false,
        moving_to: None,
        replicas: vec![replica(3, None)],
        before: Vec::new(),
        ..first.clone()
    };
    ClusterStatusReply {
        version: 77,
        me: BrokerId(2),
        metadata_leader: Some(BrokerId(1)),
        brokers: vec![broker(1, Some(true)), broker(2, Some(false)), broker(3, None)],
        lanes: vec![first, second],
        ..ClusterStatusReply::default()
    }
}

pub fn cluster_status_reply_members() -> ClusterStatusReply {
    let ids = |ids: &[u32]| ids.iter().copied().map(BrokerId).collect();
    ClusterStatusReply { voters: ids(&[1, 2, 5]), learners: ids(&[3]), ..cluster_status_reply() }
}

pub fn cluster_status_reply_load() -> ClusterStatusReply {
    let mut reply = cluster_status_reply();
    let (bytes_in, records_in, bytes_out, requests) = (40_000_000, 400_000, 50_000_000, 2_000);
    let load = 2 * bytes_in + bytes_out + requests * 4_096;
    reply.lanes[0].load = Some(LaneLoad { load, bytes_in, records_in, bytes_out, requests });
    reply.lanes[1].load = Some(LaneLoad::default());
    reply
}

pub fn cluster_status_reply_files() -> ClusterStatusReply {
    let mut reply = cluster_status_reply();
    reply.brokers[0].cluster_version = 2;
    reply.brokers[0].disks = vec![
        DiskStatus { disk: 0, free_bytes: Some(1 << 40), has_failed: false },
        DiskStatus { disk: 2, free_bytes: None, has_failed: true },
    ];
    reply.lanes[0].replicas[0].files = ReplicaFiles {
        disk: 2,
        bytes: Some(9_000),
        moving_to_disk: Some(0),
        moved_bytes: 4_000,
        erasing_bytes: Some(0),
    };
    reply.lanes[0].is_erasing = true;
    reply.lanes[1].adding = vec![reply.lanes[0].replicas[1]];
    ClusterStatusReply {
        has_more_lanes: true,
        replicas_wanted: 3,
        copy_bytes_per_second: 100 << 20,
        cluster_version: 1,
        ..reply
    }
}

pub fn operate_set_replicas() -> Operate {
    Operate { operation: Operation::SetReplicas { count: 5 }, ..operate() }
}

pub fn operate_move_replica() -> Operate {
    let operation = Operation::MoveReplica { lane: LaneId(7), broker: BrokerId(3), disk: 2 };
    Operate { operation, ..operate() }
}

pub fn operate_erase() -> Operate {
    Operate { operation: Operation::Erase { lanes: vec![LaneId(2), LaneId(7)] }, ..operate() }
}

pub fn operate_set_copy_rate() -> Operate {
    Operate { operation: Operation::SetCopyRate { bytes_per_second: 1 << 33 }, ..operate() }
}

pub fn operate_upgrade() -> Operate {
    Operate { operation: Operation::Upgrade { version: 2 }, ..operate() }
}

pub fn operate_pause_healing() -> Operate {
    Operate { operation: Operation::PauseHealing { is_paused: true }, ..operate() }
}

pub fn cluster_status_reply_healing() -> ClusterStatusReply {
    let healing = HealingStatus { state: HealingState::Waiting, replicas_lost: 4, wait_ms: 90_000 };
    ClusterStatusReply { healing: Some(healing), ..cluster_status_reply() }
}

pub fn cluster_status_reply_pools() -> ClusterStatusReply {
    let mut status = cluster_status_reply();
    let name = "fast".parse().unwrap();
    status.brokers[0].shards = 3;
    status.brokers[0].pools.push(Pool { name, shards: 2, lanes: vec![LaneId(1)], disk: Some(1) });
    status.lanes[0].class.purpose = LanePurpose::GivenTo(name);
    status.lanes[1].class = LaneClass { purpose: LanePurpose::MadeFor(name), skipped: 1 };
    status
}

pub fn operate() -> Operate {
    let operation = Operation::Transfer { lane: LaneId(7), to: BrokerId(3) };
    Operate { operation, check_only: true, timeout_ms: 5_000 }
}

pub fn operate_drain() -> Operate {
    let operation = Operation::Drain { broker: BrokerId(3) };
    Operate { operation, check_only: false, timeout_ms: 0 }
}

pub fn operate_replace() -> Operate {
    let replicas = vec![BrokerId(3), BrokerId(1), BrokerId(4)];
    let operation = Operation::Replace { lane: LaneId(7), replicas };
    Operate { operation, check_only: false, timeout_ms: 0 }
}

pub fn operate_remove() -> Operate {
    let operation = Operation::Remove { broker: BrokerId(3) };
    Operate { operation, check_only: false, timeout_ms: 0 }
}

pub fn operate_add_lanes() -> Operate {
    let operation = Operation::AddLanes { broker: BrokerId(3), up_to: LaneId(12) };
    Operate { operation, check_only: false, timeout_ms: 0 }
}

pub fn operate_reply() -> OperateReply {
    OperateReply { result: Ok(78) }
}

pub fn operate_reply_obstacle() -> OperateReply {
    let (lane, broker) = (LaneId(7), BrokerId(3));
    OperateReply { result: Err(FailedPrecondition::Behind { lane, broker, entries: 1_000 }) }
}
