//! Messages for operators: the state of brokers and lanes.

use std::net::SocketAddr;

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::fields::{Field, Mirror, messages, tables};
use super::{
    BROKERS_MAX, HealingStatus, TABLES_MAX, check, message, read_root, read_root_within, sealed,
    text,
};
use crate::generated::cluster as wire;
use crate::ids::{BrokerId, Epoch, Incarnation, LaneId};
use crate::malformed::MalformedError;
use crate::pool::{
    GIVEN_LANES_MAX, LaneClass, LanePurpose, POOLS_MAX, Pool, PoolName, ShardLayout,
};

/// Maximum number of lanes of a cluster.
pub const LANES_MAX: usize = 8192;

/// Maximum number of replicas of a lane.
pub const LANE_REPLICAS_MAX: usize = 7;

/// Maximum number of data directories over a broker's lifetime.
pub const DISKS_MAX: usize = 255;

/// Minimum rate for copying a replica. A broker raises any lower setting to this.
pub const COPY_BYTES_PER_SECOND_MIN: u64 = 64 << 10;

tables! {
    /// Request for the state of all brokers, and of as many lanes as fit into a frame.
    #[derive(Copy)]
    ClusterStatus, ClusterStatusArgs {
        /// Lists only lanes with higher numbers. 0 starts from the first lane.
        lanes_after: LaneId,
    };

    /// State of a data directory.
    #[derive(Copy)]
    DiskStatus, DiskStatusArgs {
        /// The disk's number on its broker. Numbers start at 0 and are never reused.
        disk: u16,
        /// Free space minus the disk reserve, measured a few seconds ago. `None` if unknown, or if the disk has failed.
        free_bytes: Option<u64>,
        /// Whether a write to the disk has failed. If so, the broker does not write to the disk again until the broker
        /// restarts.
        has_failed: bool,
    };

    /// A lane's load on its leader. The values are per second, averaged over about 30 s.
    #[derive(Copy)]
    LaneLoad, LaneLoadArgs {
        /// Total load in bytes per second. It is the sum of three parts: the bytes appended times the number of
        /// followers, the bytes served, and a fixed amount per request.
        load: u64,
        /// Bytes of appended batches.
        bytes_in: u64,
        /// Appended records.
        records_in: u64,
        /// Bytes served to consumers.
        bytes_out: u64,
        /// Appended batches, plus fetch replies that contain data from the lane's partitions.
        requests: u64,
    };
}

messages! {
    ClusterStatus,
}

/// State of a broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BrokerStatus {
    /// Broker id. Never 0.
    pub id: BrokerId,
    /// Address for clients and other brokers.
    pub address: SocketAddr,
    /// Configured rack. May be empty.
    pub rack: String,
    /// Number of shards. At least 1.
    pub shards: u16,
    /// Incarnation of the broker's data directories.
    pub incarnation: Incarnation,
    /// Whether the controller is in contact with the broker. `None` if the controller could not be reached.
    pub is_alive: Option<bool>,
    /// Whether the broker is draining, meaning that it should not lead any lanes.
    pub is_draining: bool,
    /// Where Kafka clients reach the broker, such as `host:9092`, or `host:19092-19095` with a port for each shard.
    /// Empty if the broker does not serve Kafka clients.
    pub kafka: String,
    /// The broker's data directories, ordered by number. At most [`DISKS_MAX`].
    pub disks: Vec<DiskStatus>,
    /// The highest cluster version that the broker's binary supports.
    pub cluster_version: u16,
    /// The pools that occupy the broker's last shards.
    pub pools: Vec<Pool>,
}

impl BrokerStatus {
    /// Returns the mapping from lanes to shards, and from shards to pools.
    #[must_use]
    pub fn layout(&self) -> ShardLayout<'_> {
        ShardLayout::new(self.shards, &self.pools)
    }
}

/// The files of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaFiles {
    /// Number of the data directory that holds the files. The broker may no longer have that directory.
    pub disk: u16,
    /// Bytes written to the replica's files, measured a few seconds ago. `None` if unknown.
    pub bytes: Option<u64>,
    /// The data directory to which the files are being copied. It belongs to the same broker.
    pub moving_to_disk: Option<u16>,
    /// Bytes copied to the other data directory so far.
    pub moved_bytes: u64,
    /// Bytes that remain to be rewritten for the lane's erasure. `None` if unknown, or if no erasure is in progress.
    pub erasing_bytes: Option<u64>,
}

/// State of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ReplicaStatus {
    /// The broker that holds the replica.
    pub broker: BrokerId,
    /// Number of entries that the replica has not fsynced yet, as last reported by the lane's leader. `None` if
    /// unknown.
    pub behind: Option<u64>,
    /// Whether the replica is in contact, and less than a second behind. This applies to the leader's own disk too.
    pub is_caught_up: bool,
    /// Location and size of the replica's data.
    pub files: ReplicaFiles,
}

/// State of a lane.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LaneStatus {
    /// Lane number. Never 0.
    pub lane: LaneId,
    /// Current epoch. Increases with each leader change.
    pub epoch: Epoch,
    /// The leader. `None` during an election.
    pub leader: Option<BrokerId>,
    /// Whether the leader has reported that it accepts batches in this epoch.
    pub is_serving: bool,
    /// Target of a running leadership transfer.
    pub moving_to: Option<BrokerId>,
    /// The replicas, the preferred leader first. 1 to [`LANE_REPLICAS_MAX`].
    pub replicas: Vec<ReplicaStatus>,
    /// The previous replica set during a reassignment. It is listed for as long as the lane needs a quorum in both the
    /// old and the new set, and is empty otherwise.
    pub before: Vec<BrokerId>,
    /// Load as reported by the leader, or `None` if unknown. Right after a leader change, this is the previous leader's
    /// load.
    pub load: Option<LaneLoad>,
    /// The new replicas that are still copying the lane during a reassignment. They do not count toward any quorum yet.
    pub adding: Vec<ReplicaStatus>,
    /// Whether the replicas are erasing the data of deleted topics from their files.
    pub is_erasing: bool,
    /// The lane's pool, and its position in the round-robin assignment to shards.
    pub class: LaneClass,
}

impl LaneStatus {
    /// The preferred leader.
    #[must_use]
    pub fn preferred(&self) -> Option<BrokerId> {
        self.replicas.first().map(|replica| replica.broker)
    }

    /// The replica on this broker, unless it is still being added.
    #[must_use]
    pub fn replica(&self, broker: BrokerId) -> Option<&ReplicaStatus> {
        self.replicas.iter().find(|replica| replica.broker == broker)
    }

    /// Whether new replicas are copying the lane, or the replica set is being switched.
    #[must_use]
    pub fn is_reassigning(&self) -> bool {
        let is_announced = self.leader.is_some() && self.moving_to == self.leader;
        is_announced || !self.adding.is_empty() || !self.before.is_empty()
    }

    /// Size of the largest replica, or `None` if no replica has reported its size.
    #[must_use]
    pub fn bytes(&self) -> Option<u64> {
        self.replicas.iter().filter_map(|replica| replica.files.bytes).max()
    }
}

/// State of brokers and lanes, as known to the responding broker.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ClusterStatusReply {
    /// Metadata version. Changes from later versions are not included.
    pub version: u64,
    /// The responding broker.
    pub me: BrokerId,
    /// The controller, as far as the responding broker knows.
    pub metadata_leader: Option<BrokerId>,
    /// The brokers, ordered by id and without duplicates. At most [`BROKERS_MAX`].
    pub brokers: Vec<BrokerStatus>,
    /// The lanes, ordered by number and without duplicates. At most [`LANES_MAX`].
    pub lanes: Vec<LaneStatus>,
    /// Voters of the metadata group, ordered by id. Empty if unknown. At most [`BROKERS_MAX`].
    pub voters: Vec<BrokerId>,
    /// Learners of the metadata group: they receive the metadata but have no vote. Ordered by id. At most
    /// [`BROKERS_MAX`].
    pub learners: Vec<BrokerId>,
    /// Whether more lanes follow. Request them with [`ClusterStatus::lanes_after`]. The bundled client does so
    /// automatically.
    pub has_more_lanes: bool,
    /// Target replication factor for each lane, if there are enough brokers.
    pub replicas_wanted: u8,
    /// Rate at which a replica is copied to another broker or disk. The lane's new records do not count against this
    /// rate.
    pub copy_bytes_per_second: u64,
    /// The cluster version, which decides the formats that the brokers write. Raised by
    /// [`Operation::Upgrade`](super::Operation::Upgrade).
    pub cluster_version: u16,
    /// The state of self-healing. `None` if the broker is not in a cluster, or the controller could not be reached.
    pub healing: Option<HealingStatus>,
}

impl ClusterStatusReply {
    /// Returns the state of a broker.
    #[must_use]
    pub fn broker(&self, id: BrokerId) -> Option<&BrokerStatus> {
        let at = self.brokers.binary_search_by_key(&id, |broker| broker.id).ok()?;
        self.brokers.get(at)
    }

    /// Returns the state of a lane.
    #[must_use]
    pub fn lane(&self, id: LaneId) -> Option<&LaneStatus> {
        let at = self.lanes.binary_search_by_key(&id, |lane| lane.lane).ok()?;
        self.lanes.get(at)
    }

    /// Whether a broker is a member of the metadata group, as voter or learner.
    #[must_use]
    pub fn is_member(&self, id: BrokerId) -> bool {
        self.voters.contains(&id) || self.learners.contains(&id)
    }

    /// Returns the lanes that a broker leads.
    pub fn led_by(&self, id: BrokerId) -> impl Iterator<Item = &LaneStatus> {
        self.lanes.iter().filter(move |lane| lane.leader == Some(id))
    }

    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        const TABLES: usize =
            2 + BROKERS_MAX * (1 + DISKS_MAX + POOLS_MAX) + LANES_MAX * (2 + 2 * LANE_REPLICAS_MAX);
        let table = read_root::<wire::ClusterStatusReply>(control, TABLES)?;
        let brokers = table.brokers().unwrap_or_default();
        let lanes = table.lanes().unwrap_or_default();
        check(brokers.len() <= BROKERS_MAX, "cluster status: too many brokers")?;
        check(lanes.len() <= LANES_MAX, "cluster status: too many lanes")?;
        let brokers: Vec<_> =
            brokers.iter().map(|broker| broker_from_wire(&broker)).collect::<Result<_, _>>()?;
        let lanes: Vec<_> =
            lanes.iter().map(|lane| lane_from_wire(&lane)).collect::<Result<_, _>>()?;
        let are_sorted = brokers.is_sorted_by(|one, next| one.id < next.id)
            && lanes.is_sorted_by(|one, next| one.lane < next.lane);
        check(are_sorted, "cluster status: brokers or lanes out of order")?;
        let voters = members_from_wire(table.voters())?;
        let learners = members_from_wire(table.learners())?;
        Ok(Self {
            version: table.version(),
            me: BrokerId(table.me()),
            metadata_leader: broker_or_none(table.metadata_leader()),
            brokers,
            lanes,
            voters,
            learners,
            has_more_lanes: table.has_more_lanes(),
            replicas_wanted: table.replicas_wanted(),
            copy_bytes_per_second: table.copy_bytes_per_second(),
            cluster_version: table.cluster_version(),
            healing: Field::read(table.healing())?,
        })
    }
}

fn members_from_wire(
    ids: Option<flatbuffers::Vector<'_, u32>>,
) -> Result<Vec<BrokerId>, MalformedError> {
    let ids = ids.unwrap_or_default();
    check(ids.len() <= BROKERS_MAX, "cluster status: too many members")?;
    let ids: Vec<BrokerId> = ids.iter().map(BrokerId).collect();
    let are_ids = ids.first().is_none_or(|id| id.0 > 0);
    check(are_ids && ids.is_sorted_by(|one, next| one < next), "cluster status: members")?;
    Ok(ids)
}

fn broker_from_wire(broker: &wire::BrokerStatus<'_>) -> Result<BrokerStatus, MalformedError> {
    check(broker.id() > 0 && broker.shards() > 0, "cluster status: invalid broker")?;
    let address = broker.address().unwrap_or_default().parse();
    let disks = broker.disks().unwrap_or_default();
    check(disks.len() <= DISKS_MAX, "cluster status: too many disks")?;

    let pools = broker.pools().unwrap_or_default();
    check(pools.len() <= POOLS_MAX, "cluster status: too many pools")?;
    let pools: Vec<Pool> = pools.iter().map(pool_from_wire).collect::<Result<_, _>>()?;
    check(ShardLayout::new(broker.shards(), &pools).check().is_ok(), "cluster status: pools")?;

    Ok(BrokerStatus {
        pools,
        disks: Field::read(broker.disks())?,
        cluster_version: broker.cluster_version(),
        id: BrokerId(broker.id()),
        address: address.map_err(|_| MalformedError::new("cluster status: address of a broker"))?,
        rack: text(broker.rack(), "cluster status: length of rack")?,
        shards: broker.shards(),
        incarnation: Incarnation(broker.incarnation()),
        is_alive: broker.is_alive(),
        is_draining: broker.is_draining(),
        kafka: text(broker.kafka(), "cluster status: length of the address for Kafka")?,
    })
}

fn pool_name(text: &str) -> Result<PoolName, MalformedError> {
    text.parse().map_err(|_| MalformedError::new("cluster status: name of a pool"))
}

fn pool_from_wire(pool: wire::Pool<'_>) -> Result<Pool, MalformedError> {
    let lanes = pool.lanes().unwrap_or_default();
    check(lanes.len() <= GIVEN_LANES_MAX, "cluster status: too many lanes in a pool")?;
    Ok(Pool {
        name: pool_name(pool.name().unwrap_or_default())?,
        shards: pool.shards(),
        lanes: lanes.iter().map(LaneId).collect(),
        disk: pool.disk(),
    })
}

fn pool_to_wire<'b>(pool: &Pool, builder: &mut FlatBufferBuilder<'b>) -> WIPOffset<wire::Pool<'b>> {
    let args = wire::PoolArgs {
        name: Some(builder.create_string(pool.name.as_str())),
        shards: pool.shards,
        lanes: Some(builder.create_vector_from_iter(pool.lanes.iter().map(|lane| lane.0))),
        disk: pool.disk,
    };
    wire::Pool::create(builder, &args)
}

fn lane_from_wire(lane: &wire::LaneStatus<'_>) -> Result<LaneStatus, MalformedError> {
    let replicas = lane.replicas().unwrap_or_default();
    let before = lane.before().unwrap_or_default();
    let is_set = (1..=LANE_REPLICAS_MAX).contains(&replicas.len());
    check(lane.lane() > 0 && is_set, "cluster status: invalid lane")?;
    let adding = lane.adding().unwrap_or_default();
    check(
        before.len().max(adding.len()) <= LANE_REPLICAS_MAX,
        "cluster status: too many replicas",
    )?;
    let replica = |replica: wire::ReplicaStatus<'_>| ReplicaStatus {
        broker: BrokerId(replica.broker()),
        behind: replica.behind(),
        is_caught_up: replica.is_caught_up(),
        files: ReplicaFiles {
            disk: replica.disk(),
            bytes: replica.bytes(),
            moving_to_disk: replica.moving_to_disk(),
            moved_bytes: replica.moved_bytes(),
            erasing_bytes: replica.erasing_bytes(),
        },
    };
    let purpose = match lane.pool().map(pool_name).transpose()? {
        Some(pool) if lane.is_given() => LanePurpose::GivenTo(pool),
        pool => LanePurpose::of_topic(pool),
    };
    Ok(LaneStatus {
        class: LaneClass { purpose, skipped: lane.skipped() },
        lane: LaneId(lane.lane()),
        epoch: Epoch(lane.epoch()),
        leader: broker_or_none(lane.leader()),
        is_serving: lane.is_serving(),
        moving_to: broker_or_none(lane.moving_to()),
        replicas: replicas.iter().map(replica).collect(),
        before: before.iter().map(BrokerId).collect(),
        adding: adding.iter().map(replica).collect(),
        is_erasing: lane.is_erasing(),
        load: Field::read(lane.load())?,
    })
}

fn broker_or_none(id: u32) -> Option<BrokerId> {
    (id > 0).then_some(BrokerId(id))
}

fn broker_number(id: Option<BrokerId>) -> u32 {
    id.map_or(0, |id| id.0)
}

impl sealed::Table for ClusterStatusReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let brokers: Vec<_> = self
            .brokers
            .iter()
            .map(|broker| {
                let pools: Vec<_> =
                    broker.pools.iter().map(|pool| pool_to_wire(pool, builder)).collect();
                let args = wire::BrokerStatusArgs {
                    pools: (!pools.is_empty()).then(|| builder.create_vector(&pools)),
                    disks: if broker.disks.is_empty() { None } else { broker.disks.write(builder) },
                    cluster_version: broker.cluster_version,
                    id: broker.id.0,
                    address: Some(builder.create_string(&broker.address.to_string())),
                    rack: Some(builder.create_string(&broker.rack)),
                    shards: broker.shards,
                    incarnation: broker.incarnation.0,
                    is_alive: broker.is_alive,
                    is_draining: broker.is_draining,
                    kafka: (!broker.kafka.is_empty()).then(|| builder.create_string(&broker.kafka)),
                };
                wire::BrokerStatus::create(builder, &args)
            })
            .collect();
        let lanes: Vec<_> = self.lanes.iter().map(|lane| lane_to_wire(lane, builder)).collect();
        let numbers = |ids: &[BrokerId]| ids.iter().map(|id| id.0).collect::<Vec<u32>>();
        let (voters, learners) = (numbers(&self.voters), numbers(&self.learners));
        let args = wire::ClusterStatusReplyArgs {
            version: self.version,
            me: self.me.0,
            metadata_leader: broker_number(self.metadata_leader),
            brokers: Some(builder.create_vector(&brokers)),
            lanes: Some(builder.create_vector(&lanes)),
            voters: (!voters.is_empty()).then(|| builder.create_vector(&voters)),
            learners: (!learners.is_empty()).then(|| builder.create_vector(&learners)),
            has_more_lanes: self.has_more_lanes,
            replicas_wanted: self.replicas_wanted,
            copy_bytes_per_second: self.copy_bytes_per_second,
            cluster_version: self.cluster_version,
            healing: self.healing.write(builder),
        };
        wire::ClusterStatusReply::create(builder, &args).as_union_value()
    }
}

fn lane_to_wire<'b>(
    lane: &LaneStatus,
    builder: &mut FlatBufferBuilder<'b>,
) -> WIPOffset<wire::LaneStatus<'b>> {
    let mut replica_to_wire = |replica: &ReplicaStatus| {
        let ReplicaFiles { disk, bytes, moving_to_disk, moved_bytes, erasing_bytes } =
            replica.files;
        let args = wire::ReplicaStatusArgs {
            broker: replica.broker.0,
            behind: replica.behind,
            is_caught_up: replica.is_caught_up,
            disk,
            bytes,
            moving_to_disk,
            moved_bytes,
            erasing_bytes,
        };
        wire::ReplicaStatus::create(builder, &args)
    };
    let replicas: Vec<_> = lane.replicas.iter().map(&mut replica_to_wire).collect();
    let adding: Vec<_> = lane.adding.iter().map(replica_to_wire).collect();
    let before: Vec<u32> = lane.before.iter().map(|id| id.0).collect();
    let load = lane.load.write(builder);
    let args = wire::LaneStatusArgs {
        lane: lane.lane.0,
        epoch: lane.epoch.0,
        leader: broker_number(lane.leader),
        is_serving: lane.is_serving,
        moving_to: broker_number(lane.moving_to),
        replicas: Some(builder.create_vector(&replicas)),
        before: (!before.is_empty()).then(|| builder.create_vector(&before)),
        load,
        adding: (!adding.is_empty()).then(|| builder.create_vector(&adding)),
        is_erasing: lane.is_erasing,
        pool: lane.class.purpose.pool().map(|pool| builder.create_string(pool.as_str())),
        is_given: matches!(lane.class.purpose, LanePurpose::GivenTo(_)),
        skipped: lane.class.skipped,
    };
    wire::LaneStatus::create(builder, &args)
}

message!(ClusterStatusReply);
