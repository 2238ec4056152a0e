//! Sample messages for work queues.

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::*;

fn settings() -> Option<QueueSettings> {
    let dead_letter_topic = "jobs.dead".into();
    Some(QueueSettings { delay_ms: 9, order_by_key: true, dead_letter_topic, ..Default::default() })
}

pub fn queue_fetch() -> QueueFetch {
    let ack = QueueAck {
        lease: 11,
        first: Offset(42),
        count: 3,
        action: AckAction::Reject,
        time_ms: 5,
        reason: "no address".into(),
    };
    QueueFetch {
        partition: PartitionId(7),
        queue: "mail".into(),
        acks: vec![ack],
        records_max: 10,
        ..QueueFetch::default()
    }
}

pub fn queue_watch() -> QueueWatch {
    QueueWatch { partition: PartitionId(7), queue: "mail".into(), wait_ms: 400 }
}

pub fn queue_fetch_reply() -> QueueFetchReply {
    let record = QueueRecord {
        offset: Offset(45),
        deliveries: 2,
        timestamp_ms: 1_800_000_000_000,
        key: Some(Vec::new()),
        value: Some(b"hello".into()),
        headers: vec![QueueHeader { name: "trace".into(), value: None }],
    };
    QueueFetchReply {
        refused: vec![0, 2],
        lease: 12,
        lease_ms: 30_000,
        records: vec![record],
        more: true,
        ..QueueFetchReply::default()
    }
}

pub fn queue_fetch_pipelined() -> QueueFetch {
    QueueFetch { records_max: 1, pipelined: true, ..queue_fetch() }
}

pub fn queue_fetch_reply_pipelined() -> QueueFetchReply {
    QueueFetchReply {
        refused: Vec::new(),
        journal_id: 4,
        committed_end: 13,
        acks_end: 15,
        ..queue_fetch_reply()
    }
}

pub fn queue_configure() -> QueueConfigure {
    QueueConfigure {
        partition: PartitionId(7),
        queue: "mail".into(),
        settings: settings(),
        replace: true,
        start_at_end: true,
        ..QueueConfigure::default()
    }
}

pub fn queue_delete() -> QueueDelete {
    QueueDelete { partition: PartitionId(7), queue: "mail".into(), forget: false }
}

pub fn queue_describe() -> QueueDescribe {
    QueueDescribe {
        partition: PartitionId(7),
        queue: "mail".into(),
        oldest_max: 1,
        ..Default::default()
    }
}

pub fn queue_describe_reply() -> QueueDescribeReply {
    let (offset, state) = (Offset(45), PendingState::Leased);
    let oldest = vec![QueuePending { offset, deliveries: 2, state, ..QueuePending::default() }];
    let status = QueueStatus {
        queue: "mail".into(),
        settings: settings(),
        waiting: 1,
        leased: 2,
        retrying: 3,
        rejecting: 4,
        accepted: 5,
        rejected: 6,
        expired: 7,
        unreadable: 8,
        oldest,
        ..QueueStatus::default()
    };
    QueueDescribeReply { queues: vec![status], changed: true, edited: 0 }
}

pub fn queue_fetch_of_worker() -> QueueFetch {
    let (worker, number, lost_start, lost_end) = (0x0807_0605_0403_0201, 9, 6, 8);
    QueueFetch { worker, number, lost_start, lost_end, holds_isolated: true, ..queue_fetch() }
}

pub fn queue_fetch_reply_with_causes() -> QueueFetchReply {
    let causes = vec![LeaseEnd::Answered, LeaseEnd::WorkerGone];
    QueueFetchReply { causes, waited_ms: 3, is_isolated: true, ..queue_fetch_reply() }
}

pub fn queue_edit() -> QueueEdit {
    let (action, first, end) = (EditAction::Cancel, Offset(45), Offset(47));
    QueueEdit { partition: PartitionId(7), queue: "mail".into(), action, first, end }
}
