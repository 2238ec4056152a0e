//! Sample messages for transactions and read committed.

use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{NameTag, *};
use corelog_protocol::message::*;

const PRODUCER: ProducerId = ProducerId(0x0123_4567_89ab_cdef);

pub fn fetch_read_committed() -> Fetch {
    Fetch { read_committed: true, ..super::fetch() }
}

pub fn fetch_reply_with_aborted() -> FetchReply {
    let mut reply = super::fetch_reply();
    let range = AbortedRange { producer: PRODUCER, first: Offset(40), last: Offset(43) };
    (reply.partitions[0].stable_end, reply.partitions[0].aborted) = (Offset(50), vec![range]);
    reply
}

pub fn offsets_reply_with_stable_end() -> OffsetsReply {
    let mut reply = super::offsets_reply();
    reply.partitions[0].stable_end = Offset(50);
    reply
}

pub fn marker() -> Vec<u8> {
    TransactionOutcome::Commit.marker(PRODUCER, 3, 1_800_000_000_000)
}

pub fn transaction_init() -> TransactionInit {
    TransactionInit {
        id: "billing".into(),
        timeout_ms: 60_000,
        producer: ProducerId::NONE,
        epoch: 0,
    }
}

pub fn transaction_init_again() -> TransactionInit {
    TransactionInit { producer: PRODUCER, epoch: 3, ..transaction_init() }
}

pub fn transaction_end() -> TransactionEnd {
    TransactionEnd { id: "billing".into(), producer: PRODUCER, epoch: 3, commit: true }
}

pub fn transaction_abort() -> TransactionAbort {
    TransactionAbort { id: "billing".into() }
}

pub fn transaction_changed() -> TransactionChanged {
    TransactionChanged { producer: PRODUCER, epoch: 4, aborted: true }
}

pub fn transaction_write() -> TransactionWrite {
    let (partition, offset) = (PartitionId(8), Offset(42));
    TransactionWrite {
        producer: PRODUCER,
        epoch: 3,
        atomic_number: 0,
        sent_before: true,
        batches: vec![TransactionBatch {
            partition: PartitionId(7),
            bytes: Some(super::batch()),
            name_tag: NameTag::UNSTATED,
        }],
        acceptances: vec![TransactionAcceptance {
            partition,
            queue: "mail".into(),
            lease: 9,
            offset,
        }],
        group: "shop".into(),
        member: "shop-1".into(),
        member_epoch: 5,
        offsets: vec![TransactionOffset { partition, offset, leader_epoch: Epoch(2), lost: 1 }],
    }
}

pub fn transaction_write_atomic() -> TransactionWrite {
    let acceptances = transaction_write().acceptances;
    TransactionWrite {
        producer: PRODUCER,
        atomic_number: 1 << 40,
        acceptances,
        ..TransactionWrite::default()
    }
}

pub fn transaction_list() -> TransactionList {
    TransactionList { home: 15, after: "a".into(), id: "billing".into(), unfinished_only: true }
}

pub fn transaction_list_reply() -> TransactionListReply {
    let status = TransactionStatus {
        id: "billing".into(),
        producer: PRODUCER,
        epoch: 3,
        state: TransactionState::Committing,
        timeout_ms: 60_000,
        began_ms: 1_800_000_000_000,
        partitions: vec![7, 8],
    };
    TransactionListReply { transactions: vec![status], more: true }
}

pub fn transaction_producers() -> TransactionProducers {
    TransactionProducers { partition: PartitionId(7), abort: PRODUCER }
}

pub fn transaction_producers_reply() -> TransactionProducersReply {
    let producer = PartitionProducer {
        producer: PRODUCER,
        epoch: 3,
        last_sequence: 17,
        last_append_ms: 1_800_000_000_000,
        is_open: true,
        first_offset: Offset(40),
    };
    TransactionProducersReply { producers: vec![producer] }
}
