//! Estimates the memory that a reply uses while it waits for a commit, or while it is in transit between two shards.

use corelog_protocol::message::{
    ACCESS_ENTRY_BYTES_MAX, AdminAnswer, GroupPartition, GroupReply, MoveReply, QueueFetchReply,
    QueueRecord, QueueReply, TransactionReply, TransactionStatus,
};

use crate::{Payload, Reply};

impl Reply {
    /// Heap bytes that count against a shard's budget while this reply is in transit to another shard. Returns 0 if
    /// this kind of reply is small, or if its memory was reserved together with the request.
    pub fn transit_bytes(&self) -> usize {
        match self {
            Self::Fetched { payload: Payload::Copied(bytes), .. } => bytes.len(),
            Self::KeysMissing(indexes) => size_of_val(indexes.as_slice()),
            Self::Group(reply) => group_reply_bytes(reply),
            Self::KafkaGroup(reply) => reply.heap_bytes(),
            Self::Queue(reply) => queue_reply_bytes(reply),
            Self::Transaction(reply) => match &**reply {
                TransactionReply::Changed(_) => 0,
                TransactionReply::List(page) => {
                    let bytes = |status: &TransactionStatus| {
                        size_of_val(status) + status.id.len() + size_of_val(&status.partitions[..])
                    };
                    page.transactions.iter().map(bytes).sum()
                }
                TransactionReply::Producers(page) => size_of_val(&page.producers[..]),
            },
            Self::Move(reply) if let MoveReply::Export(export) = &**reply => {
                export.chunk.as_ref().map_or(0, Vec::len)
            }
            Self::Admin(answer) if let AdminAnswer::AccessDescribe(page) = &**answer => {
                page.entries() * ACCESS_ENTRY_BYTES_MAX
            }
            _ => 0,
        }
    }
}

/// Estimates a reply's heap bytes.
pub fn group_reply_bytes(reply: &GroupReply) -> usize {
    const ITEM_BYTES: usize = 1 << 10;
    let partition_bytes = |partition: &GroupPartition| {
        let text = partition.committed.as_ref().map_or(0, |committed| committed.text.len());
        size_of::<GroupPartition>() + partition.topic.len() + partition.owner.len() + text
    };
    let names_bytes =
        |names: &[String]| size_of_val(names) + names.iter().map(String::len).sum::<usize>();
    match reply {
        GroupReply::Heartbeat(reply) => {
            let assignment: usize = reply.assignment.iter().flatten().map(partition_bytes).sum();
            assignment + names_bytes(&reply.missing_topics)
        }
        GroupReply::Changed(_) => 0,
        GroupReply::Offsets(reply) => reply.partitions.iter().map(partition_bytes).sum(),
        GroupReply::Describe(reply) => {
            let mut bytes = ITEM_BYTES + names_bytes(&reply.missing_topics);
            for subscription in reply.members.iter().flat_map(|member| &member.subscription) {
                bytes += ITEM_BYTES + subscription.bytes() + size_of_val(&subscription.topics[..]);
            }
            bytes
        }
        GroupReply::List(reply) => reply.groups.len() * ITEM_BYTES,
    }
}

/// Estimates a reply's heap bytes.
pub fn queue_reply_bytes(reply: &QueueReply) -> usize {
    const STATUS_BYTES: usize = 1 << 10;
    match reply {
        QueueReply::Fetch(reply) => queue_fetch_reply_bytes(reply),
        QueueReply::Describe(reply) => {
            reply.queues.iter().map(|status| STATUS_BYTES + size_of_val(&status.oldest[..])).sum()
        }
    }
}

/// Estimates a reply's heap bytes.
fn queue_fetch_reply_bytes(reply: &QueueFetchReply) -> usize {
    size_of_val(&reply.refused[..])
        + size_of_val(&reply.causes[..])
        + reply.records.iter().map(QueueRecord::heap_bytes).sum::<usize>()
}
