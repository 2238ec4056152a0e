//! The facts that a shard copies out of its state for the evaluation.

use std::net::SocketAddr;
use std::sync::Arc;

use corelog_base::io::time::{Now, Wall};
use corelog_controller::BrokerRecord;
use corelog_controller::admission::AdmissionWait;
use corelog_controller::view::View;
use corelog_protocol::ids::{BrokerId, LaneId, Lsn, PartitionId};
use corelog_protocol::message::{
    AccountUse, DirectorySpace, GroupSummary, HealingStatus, SlowRequest,
};
use corelog_replica::Traffic;

use super::activity::ShardTotals;
use super::bucket::BucketReport;
use super::report::{Fault, Membership};
use super::shares::ResourceUse;

/// How much of a shard's state an observation covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Depth {
    Lanes,
    /// Also collects the [`Inventory`], with at most this many groups.
    Inventory {
        groups_max: usize,
    },
}

/// The state of one shard.
#[derive(Debug, Default)]
pub struct Observation {
    /// The facts about the cluster. Only shard 0 provides them.
    pub cluster: Option<ClusterFacts>,
    /// The lanes that this shard serves, either as leader or as follower of a live leader.
    pub served: Vec<LaneId>,
    pub followers: Vec<Follower>,
    pub faults: Vec<Fault>,
    /// The traffic of each partition since the previous observation. Partitions without traffic are omitted.
    pub traffic: Vec<(PartitionId, Traffic)>,
    /// The live bytes of the partitions that have received records since the previous observation. Empty if there is no
    /// disk space quota.
    pub grown_partitions: Vec<(PartitionId, u64)>,
    pub totals: Totals,
    pub resources: Vec<ResourceUse>,
    /// The slowest produce request of the last two seconds.
    pub slowest: Option<SlowRequest>,
    pub inventory: Option<Inventory>,
    /// The shard's tiered storage activity. `None` if the cluster has no bucket.
    pub bucket: Option<BucketReport>,
}

/// A shard's cumulative counters since it started.
#[derive(Clone, Debug, Default)]
pub struct Totals {
    pub work: ShardTotals,
    pub connections_refused: u64,
    pub repairs: u64,
    /// Produce requests that were forwarded by another shard.
    pub forwarded_produces: u64,
}

/// This broker's knowledge of the cluster.
#[derive(Debug)]
pub struct ClusterFacts {
    /// The bucket that this broker's settings name. Empty for none.
    pub bucket_url: String,
    pub now: Now,
    pub me: BrokerId,
    /// This broker's record, built from its configuration. The record, or its options, may be missing from the
    /// metadata.
    pub own_record: BrokerRecord,
    pub view: Arc<View>,
    pub membership: Membership,
    /// All brokers, including this one. Before the cluster has formed, these are the configured brokers.
    pub brokers: Vec<(BrokerId, Option<SocketAddr>)>,
    pub voters: Vec<BrokerId>,
    pub knows_controller: bool,
    /// The self-healing status. Set only on the controller leader.
    pub healing: Option<HealingStatus>,
    /// The data directories' paths, indexed by number. Empty for a directory that the broker no longer has.
    pub directories: Vec<String>,
    /// The replication factor that each lane should have, provided that there are enough brokers.
    pub replicas_wanted: u8,
    /// Other brokers with an established link.
    pub linked: Vec<BrokerId>,
    /// Brokers whose host refuses connections. A silent broker that is not in this list may still be running.
    pub down: Vec<BrokerId>,
    /// A broker that rejects this broker, together with the reason that it gave.
    pub rejection: Option<(BrokerId, String)>,
    /// Other brokers that run with empty data directories and are not admitted yet.
    pub waiting_empty: Vec<(BrokerId, AdmissionWait)>,
    /// The encoded reports that have arrived since the previous observation, each with its local arrival time.
    pub reports: Vec<(BrokerId, (Wall, Vec<u8>))>,
}

/// A replica whose lag is tracked. It is either a voting follower of a lane that this shard leads, or a replica on this
/// shard. For a replica on this shard, the lag is how far its disk is behind its in-memory log.
#[derive(Clone, Copy, Debug)]
pub struct Follower {
    pub lane: LaneId,
    pub broker: BrokerId,
    pub leader_end: Lsn,
    /// `None` if the follower is not participating in replication.
    pub durable_end: Option<Lsn>,
}

/// Facts that are collected less often, because the time to collect them is proportional to the number of partitions
/// and groups.
#[derive(Debug, Default)]
pub struct Inventory {
    pub directories: Vec<DirectorySpace>,
    /// The largest accounts.
    pub accounts: Vec<AccountUse>,
    /// The live bytes of each non-empty partition, including the queues' state partitions.
    pub partitions: Vec<(PartitionId, u64)>,
    /// Groups that this shard coordinates, the stuck ones first.
    pub groups: Vec<GroupSummary>,
    /// The problems of this shard's groups, including the groups that `groups` omits.
    pub consumer_faults: Vec<Fault>,
}
