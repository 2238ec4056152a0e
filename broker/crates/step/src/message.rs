//! Messages between the shards of one broker. Messages own their data, because they cross cores.
//!
//! Messages between two shards arrive in order.

use std::sync::Arc;

use corelog_api::transaction::CommitMessage;
use corelog_api::{Allowed, Refusal, Reply, Token};
use corelog_base::account::Account;
use corelog_base::io::connection::Conn;
use corelog_base::io::disk::DirectoryId;
use corelog_controller::Change;
use corelog_controller::view::View;
use corelog_protocol::access::QuotaEntity;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::Watch;
use corelog_remote_log::cut::{CutAddress, CutMessage};
use corelog_replica::LaneReport;

use super::delays::DelaySample;
use super::fitness::Fitness;

/// A message from one shard to another. Clients that connect to the right shard cause no such messages, except for
/// metadata changes and reports.
#[derive(Debug)]
pub enum ShardMessage {
    /// A request whose subject belongs to the receiver. The sender has already checked permissions. The request is
    /// answered exactly once, with `Reply` and the same token.
    Request {
        token: Token,
        request: Allowed,
        /// The entity whose quota limits this request's disk and bucket reads, if the request may cause such reads.
        read_payer: Option<QuotaEntity>,
    },
    Reply {
        token: Token,
        result: Result<Reply, Refusal>,
    },
    /// One step's produce requests or their replies, which the receiver then also handles in one step.
    Produces {
        messages: Vec<Self>,
        /// All are from bulk producers, so the sender may delay the wake-up while it has more to read.
        is_bulk: bool,
    },
    /// The forwarded fetch must be answered now, with the records found so far.
    FinishFetch {
        token: Token,
    },
    /// One of the sender's connections is about to close. That connection's forwarded reads must be answered now.
    CancelReads {
        conn: Conn,
    },
    /// One of the sender's connections has closed. That connection's forwarded reads, group requests and queue requests
    /// must be answered now, and the grace period starts for the members on that connection.
    ConnectionClosed {
        conn: Conn,
    },
    /// Confirms that a large reply or a list of watches has arrived. The shard that sent the data then stops counting
    /// these bytes against its memory budget.
    ReplyTaken {
        bytes: usize,
    },
    Watch(WatchMessage),
    /// A message between the coordinator of a transaction and a lane.
    Commit(CommitMessage),
    /// A restore point message between the controller and a lane.
    Cut(CutAddress, CutMessage),
    /// To shard 0: a bucket request has failed.
    BucketFailed,
    /// From shard 0: comparing this broker with the others has produced a new result.
    Fitness(Fitness),
    /// The sender's delays in the last second, for shard 0.
    Delays(DelaySample),
    /// To shard 0: a metadata change that needs no reply.
    Propose(Change),
    /// From shard 0: new metadata. Answered with `ViewApplied`.
    View(Arc<View>),
    /// To shard 0: this version is in effect on the sender.
    ViewApplied {
        version: u64,
    },
    /// To shard 0: a replica's report, addressed to the leader of the metadata group.
    LaneReport(LaneReport),
    /// To all other shards: the sender's quota usage since its last report.
    QuotaUses(Arc<[QuotaUse]>),
    /// From shard 0: this broker stops now. All shards stop together, so that forwarded requests are still answered.
    Stop,
    /// A write or fsync in this data directory failed, so every lane in the directory fails.
    DirectoryFailed {
        directory: DirectoryId,
    },
}

/// A watch message between two shards: one owns the connection, and the other owns the watched partitions.
#[derive(Debug)]
pub enum WatchMessage {
    /// Adds watches. The sender has checked the permissions, and the receiver answers with `ReplyTaken`.
    Add {
        conn: Conn,
        account: Account,
        watch: Watch,
    },
    RemoveAll {
        conn: Conn,
    },
    /// The listed watches have ended because their partitions have changed. They belong to the receiver's connections.
    Changed(Vec<(Conn, PartitionId)>),
    /// An `Add` was refused.
    NoRoom {
        conn: Conn,
    },
}

/// One entity's quota usage on one shard.
#[derive(Clone, Debug)]
pub struct QuotaUse {
    pub entity: QuotaEntity,
    /// Bytes in, bytes out, requests, producer ids, work, and bytes read.
    pub amounts: [u64; 6],
    /// Connections opened minus connections closed.
    pub connections: i64,
}
