//! Messages between the shards of one broker. They own their data, since they cross cores.
//!
//! A request carries a token of its sender. It is answered exactly once, with [`ShardMessage::Answer`] and the same
//! token. Messages between two shards arrive in order.

use std::sync::Arc;

use corelog_base::io::disk::DirectoryId;
pub use corelog_controller::Change;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, TopicId};
use corelog_protocol::message::{
    ClusterStatusReply, DeleteRecords, FailedPrecondition, Fetch, FetchedPartition, OffsetsAnswer,
    OffsetsQuery, SlowRequests, SlowRequestsReply, SpaceReply,
};
use corelog_protocol::produce::{Produce, ProduceAck};
use corelog_replica::LaneReport;

pub use crate::admin::space::SpaceQuery;
use crate::lanes::batch::CheckedBatch;

/// Identifies a request to the shard that sent it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Token(pub u64);

/// Clients that connect to the right shard cause no such messages, except for metadata changes and status requests.
#[derive(Debug)]
pub enum ShardMessage {
    /// To shard 0: a change of the metadata that needs no answer.
    Propose(Change),
    /// From shard 0: new metadata. Answered with `ViewApplied`.
    View(Arc<View>),
    /// To shard 0: this version is in force on the sender.
    ViewApplied {
        version: u64,
    },
    /// A batch that arrived at the wrong shard. The sender has checked it.
    Produce {
        token: Token,
        produce: Produce,
        checked: CheckedBatch,
        batch: Vec<u8>,
    },
    Fetch {
        token: Token,
        fetch: Fetch,
    },
    /// The forwarded fetch must be answered now, with the records found so far.
    ForceCompleteFetch {
        token: Token,
    },
    /// The payload of a forwarded fetch has arrived. Its sender stops counting these bytes against its memory budget.
    PayloadTaken {
        bytes: usize,
    },
    Offsets {
        token: Token,
        queries: Vec<OffsetsQuery>,
    },
    DeleteRecords {
        token: Token,
        request: DeleteRecords,
    },
    Space {
        token: Token,
        query: SpaceQuery,
    },
    /// To shard 0: change the metadata.
    Change {
        token: Token,
        change: Change,
    },
    Status {
        token: Token,
    },
    SlowRequests {
        token: Token,
        query: SlowRequests,
    },
    /// To shard 0: report the status of brokers and lanes.
    ClusterStatus {
        token: Token,
    },
    /// To shard 0: a replica's report for the leader of the metadata group.
    LaneReport(LaneReport),
    Answer {
        token: Token,
        answer: Answer,
    },
    /// From shard 0: this broker stops now. All shards stop together, so that forwarded requests are still answered.
    Stop,
    /// A write or flush in this data directory failed: every lane in it fails.
    DirectoryFailed {
        directory: DirectoryId,
    },
}

#[derive(Debug)]
pub enum Answer {
    Produced(ProduceAck),
    /// The batch was appended, and the producer asked for no acknowledgment.
    AppendedWithoutAck,
    Fetched {
        partitions: Vec<FetchedPartition>,
        payload: Vec<u8>,
    },
    Offsets(Vec<OffsetsAnswer>),
    /// The committed log start.
    RecordsDeleted(Result<Offset, Refusal>),
    Space(SpaceReply),
    /// The change is in force on every shard.
    Changed(TopicId),
    /// The operation started with this metadata version, which is in force on every shard. Or a failed precondition.
    Operated(Result<u64, FailedPrecondition>),
    ClusterStatus(Box<ClusterStatusReply>),
    /// Counter values, in the order of `Shard::each_counter`.
    Counters(Vec<u64>),
    SlowRequests(SlowRequestsReply),
    Refused(Refusal),
}

/// Why a request failed: becomes an error reply to the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refusal {
    pub code: ErrorCode,
    /// When the client should try again. 0: no hint.
    pub retry_after_ms: u32,
    /// Human-readable reason.
    pub message: &'static str,
}

impl Refusal {
    pub const fn new(code: ErrorCode, message: &'static str) -> Self {
        Self { code, retry_after_ms: 0, message }
    }
}
