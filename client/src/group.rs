//! Consumer groups: the members of a group share the partitions of their topics, and the cluster remembers how far the
//! group has read. Each group gets every record, so several groups on one topic provide fan-out.
//!
//! Start with [`Client::join`](crate::Client::join), which returns a [`GroupConsumer`].

pub use corelog_protocol::message::{
    CommittedOffset, GroupDescribeReply, GroupLoss, GroupMember, GroupPartition, GroupPrune,
    GroupStandstill, GroupState, GroupSummary, Subscription,
};

pub use crate::engine::{Commits, GroupConfig, GroupError, Rebalance, TopicPartition};
pub use crate::thread::{
    Completion, GroupBatch, GroupConsumer, GroupRecord, Lag, Membership, PartitionLag, RankedGroup,
    Received, Reset, ResetTo,
};

/// Returns the name of a group's kind, given its [`GroupSummary::protocol_type`]. In an `incremental` group, the
/// coordinator assigns the partitions. A group that uses Kafka's classic protocol is named after its protocol type,
/// such as `classic:connect`. The members of a `share` group are Kafka clients that work on the queues named after the
/// group.
#[must_use]
pub fn kind_name(protocol_type: &str) -> String {
    match protocol_type {
        "" => "incremental".into(),
        corelog_protocol::message::SHARE_PROTOCOL_TYPE => "share".into(),
        _ => format!("classic:{protocol_type}"),
    }
}
