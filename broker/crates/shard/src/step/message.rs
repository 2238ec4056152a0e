//! Messages between the shards of one broker. They own their data, since they cross cores.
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
use corelog_history::cut::{CutAddress, CutMessage};
use corelog_protocol::access::QuotaEntity;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::Watch;
use corelog_replica::LaneReport;

use super::fitness::Fitness;

/// Clients that connect to the right shard cause no such messages, except for metadata changes and reports.
#[derive(Debug)]
pub enum ShardMessage {
    /// A request whose subject belongs to the receiver. The sender has checked its rights.
    /// It is answered exactly once, with `Reply` and the same token.
    Request {
        token: Token,
        request: Allowed,
        /// The entity whose quota limits the reads of the disk and the bucket, if the request may cause some.
        read_payer: Option<QuotaEntity>,
    },
    Reply {
        token: Token,
        result: Result<Reply, Refusal>,
    },
    /// The forwarded fetch must be answered now, with the records found so far.
    FinishFetch {
        token: Token,
    },
    /// A connection of the sender is about to close. Its forwarded reads must be answered now.
    CancelReads {
        conn: Conn,
    },
    /// A connection of the sender is closed. Its forwarded reads and requests of groups and queues must be answered now,
    /// and the grace of its members begins.
    ConnectionClosed {
        conn: Conn,
    },
    /// A large reply or a list of watches has arrived. Its sender stops counting these bytes against its memory budget.
    ReplyTaken {
        bytes: usize,
    },
    Watch(WatchMessage),
    /// Between the coordinator of a transaction and a lane.
    Commit(CommitMessage),
    /// Between the controller and a lane, for a restore point.
    Cut(CutAddress, CutMessage),
    /// To shard 0: an order to the bucket has failed.
    BucketFailed,
    /// From shard 0: the comparison with the other brokers has a new result.
    Fitness(Fitness),
    /// To shard 0: a change of the metadata that needs no answer.
    Propose(Change),
    /// From shard 0: new metadata. Answered with `ViewApplied`.
    View(Arc<View>),
    /// To shard 0: this version is in force on the sender.
    ViewApplied {
        version: u64,
    },
    /// To shard 0: a replica's report for the leader of the metadata group.
    LaneReport(LaneReport),
    /// To all other shards: the sender's use of quotas since its last report.
    QuotaUses(Arc<[QuotaUse]>),
    /// From shard 0: this broker stops now. All shards stop together, so that forwarded requests are still answered.
    Stop,
    /// A write or flush in this data directory failed: every lane in it fails.
    DirectoryFailed {
        directory: DirectoryId,
    },
}

/// Between the shard that has a connection and a shard whose partitions it watches.
#[derive(Debug)]
pub enum WatchMessage {
    /// The sender has checked the rights. Answered with `ReplyTaken`.
    Add {
        conn: Conn,
        account: Account,
        watch: Watch,
    },
    RemoveAll {
        conn: Conn,
    },
    /// These watches of the receiver's connections have ended, since their partitions have changed.
    Changed(Vec<(Conn, PartitionId)>),
    /// An `Add` was refused.
    NoRoom {
        conn: Conn,
    },
}

/// The use of one entity's quotas on one shard.
#[derive(Clone, Debug)]
pub struct QuotaUse {
    pub entity: QuotaEntity,
    /// Bytes in, bytes out, requests, producer ids, work, and bytes read.
    pub amounts: [u64; 6],
    /// Connections opened, less those closed.
    pub connections: i64,
}
