//! Configuration of one shard. It is fixed for the shard's lifetime, except for `age`, `advertise` and the addresses in
//! `cluster_brokers`.

use std::net::{Ipv4Addr, SocketAddr};

use corelog_api::Volume;
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Nanos;
use corelog_base::limits;
use corelog_base::limits::LANE_TRANSACTION_ITEMS_MAX;
use corelog_controller::balance::BalanceConfig;
use corelog_controller::nodes::KafkaEndpoint;
use corelog_controller::{BrokerOptions, State};
use corelog_coordinator::group::GroupSettings;
pub use corelog_kafka::Settings as KafkaSettings;
use corelog_log::{BucketConfig, LogSettings};
use corelog_protocol::batch::PRODUCER_EPOCH_MAX;
use corelog_protocol::ids::{BrokerId, ClusterId, Incarnation, ShardId};
use corelog_protocol::pool::ShardLayout;
use corelog_protocol::scram::Verifier;
use corelog_protocol::secret::Secret;

use crate::admission::admitted_bytes;

/// A shard's settings. This is a plain list, hence the many fields.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    pub shard: ShardId,
    /// Number of shards of this broker, at least 1. May differ from boot to boot.
    pub shards: u16,
    pub cluster: ClusterId,
    /// The cluster named in the headers of this broker's segments. Differs from `cluster` after a recovery.
    pub files_cluster: ClusterId,
    /// The metadata that a recovered broker uses to bootstrap its new cluster, unless it has already done so.
    pub recovered_metadata: Option<State>,
    pub incarnation: Incarnation,
    /// Number of data directories that this broker has ever had, at least 1.
    pub directories: u16,
    /// The data directories that this broker no longer has.
    pub missing_directories: Vec<DirectoryId>,
    pub metadata_directory: DirectoryId,
    /// Paths and sizes of the data directories, only for reports. Empty in the simulator.
    pub volumes: Vec<Volume>,
    pub log: LogSettings,
    /// Whether to limit metadata segments to the size of data segments. The simulator sets this, so that a run fills
    /// many metadata segments. Such segments may be too small for a snapshot of all the metadata that a broker can
    /// hold.
    pub has_small_metadata: bool,
    /// Size of each redo journal, in bytes. Tests use tiny journals, or none.
    pub journal_bytes: Option<u64>,
    /// Controls batching while the disk is busy. When a lane has n write groups in flight, the next write group is
    /// written once it has accumulated n times this many bytes.
    pub gather_bytes: usize,
    /// Maximum work spent unpacking a batch within a step. Tests lower this limit in order to exercise offloading with
    /// ordinary batches.
    pub batch_work_max: u64,
    /// New producers wait rather than evict a producer entry that is younger than this. The simulator lowers it, so
    /// that its short runs have evictions.
    pub producer_retry_ms: i64,
    /// Free space in each data directory that batches must leave for the cleaner. Regardless of this setting, the logs
    /// keep a smaller reserve of their own.
    pub free_bytes_min: u64,
    /// Interval at which retention, compaction and the cleaner look for work.
    pub retention_every: Nanos,
    /// Memory budget in bytes, for everything that the shard holds for clients and write groups.
    pub memory_bytes: usize,
    /// Whether the lanes' tail caches may use the idle part of the memory budget. Tests turn this off, so that a few
    /// records are enough to cause disk reads.
    pub lends_idle_memory: bool,
    /// Maximum size of a frame after the hello, in bytes. Covers both the control table and the payload.
    pub frame_bytes_max: usize,
    /// Maximum number of client connections to this shard.
    pub connections_max: u32,
    /// Maximum number of client connections to this shard from one IP address.
    pub connections_per_address_max: u32,
    /// This broker's id in its cluster. 1 for a standalone broker.
    pub broker: BrokerId,
    /// Random number drawn at each broker startup and shared by all its shards. Distinguishes the processes of one
    /// broker.
    pub life: u64,
    /// A secret drawn from the operating system at each startup, for this shard alone. It is the source of all values
    /// that clients must not be able to predict: segment and login nonces, and connection names.
    pub secret: Secret,
    /// Age of the data directories, updated by [`super::event::Event::DirectoriesAged`]. 0 means unknown.
    pub age: u32,
    /// The cluster's founding brokers, or its existing members if this broker is joining. Includes this broker; sorted
    /// by id. The address is `None` until the host name resolves, see [`super::event::Event::AddressesResolved`]. Empty
    /// for a standalone broker.
    pub cluster_brokers: Vec<(BrokerId, Option<SocketAddr>)>,
    /// Whether to join an existing cluster. If set, a broker without metadata of its own never bootstraps a new
    /// cluster.
    pub join: bool,
    /// How long a broker without metadata waits before it bootstraps a cluster. If a cluster already exists, the delay
    /// allows its members to contact this broker, even if they are missing from the configuration.
    pub founding_delay: Nanos,
    /// If false, a new cluster is bootstrapped only after [`super::event::Event::FoundingPermitted`].
    pub may_found: bool,
    /// Whether the operator accepts losing the records that existed only in lost files. If not, the affected lanes are
    /// not served.
    pub accepts_lost_files: bool,
    /// Address that other brokers and clients connect to.
    pub advertise: SocketAddr,
    /// The address at which Kafka clients reach this broker. If `None`, the broker does not listen for Kafka clients,
    /// and they do not see it as a node.
    pub kafka_endpoint: Option<KafkaEndpoint>,
    /// The settings that this broker registers.
    pub options: BrokerOptions,
    /// Rack of this broker. The replicas of a lane are spread over racks. An empty name means no preference.
    pub rack: Box<str>,
    /// Number of replicas per lane. The number is odd. A lane gets fewer replicas if the cluster has fewer brokers.
    pub replicas_default: u8,
    /// A broker that has been unreachable for this long loses its leaderships.
    pub detect: Nanos,
    /// How this broker balances lane leaders by load while it leads the metadata. `None` disables balancing.
    pub balance: Option<BalanceConfig>,
    /// If a broker or disk is absent for this long, its replicas are rebuilt elsewhere. `None` disables self-healing.
    pub replace_after: Option<Nanos>,
    pub groups: GroupSettings,
    pub bucket: BucketConfig,
    pub transactions: TransactionSettings,
    pub kafka: KafkaSettings,
    /// Whether to record stage time histograms and the slowest requests.
    pub records_requests: bool,
    /// Present if the broker has a cluster key. In that case every client must log in, and every request must be
    /// allowed by an ACL rule.
    pub security: Option<SecurityConfig>,
}

/// Settings of a broker that has a cluster key.
#[derive(Clone, Debug)]
pub struct SecurityConfig {
    /// The secret that is used to derive salts for unknown users. The secret comes from the cluster key, so it is the
    /// same on all brokers and across restarts.
    pub cluster_secret: Secret,
    pub first_admin: FirstAdmin,
    /// Whether clients may log in with SCRAM on a connection without TLS.
    pub plaintext_clients: bool,
    /// Whether the driver can verify tokens, so that OAUTHBEARER is offered.
    pub accepts_tokens: bool,
}

/// The user that is named in the cluster key. This user is written into the metadata once, with the role `admin`.
#[derive(Clone, Debug)]
pub struct FirstAdmin {
    /// The name, without `User:`.
    pub user: String,
    pub sha256: Verifier,
    pub sha512: Verifier,
}

impl ShardConfig {
    /// Configuration of a standalone broker, with the defaults that tests need. The driver fills in the operator's
    /// settings.
    pub fn new(shard: ShardId, shards: u16, cluster: ClusterId, incarnation: Incarnation) -> Self {
        Self {
            shard,
            shards,
            cluster,
            files_cluster: cluster,
            recovered_metadata: None,
            incarnation,
            directories: 1,
            missing_directories: Vec::new(),
            metadata_directory: DirectoryId(0),
            volumes: Vec::new(),
            log: LogSettings::for_tests(),
            has_small_metadata: false,
            journal_bytes: Some(256 << 10),
            gather_bytes: limits::GATHER_BYTES_DEFAULT,
            batch_work_max: limits::BATCH_WORK_MAX,
            producer_retry_ms: corelog_log::PRODUCER_RETRY_MS,
            free_bytes_min: 0,
            retention_every: Nanos::from_millis(limits::RETENTION_EVERY_MS),
            memory_bytes: limits::SHARD_MEMORY_BYTES_DEFAULT,
            lends_idle_memory: true,
            frame_bytes_max: limits::FRAME_BYTES_DEFAULT,
            connections_max: limits::CONNECTIONS_DEFAULT,
            connections_per_address_max: limits::CONNECTIONS_PER_ADDRESS_DEFAULT,
            broker: BrokerId(1),
            life: 1,
            secret: Secret::new([1; 32]),
            age: 0,
            cluster_brokers: Vec::new(),
            join: false,
            founding_delay: Nanos(0),
            may_found: true,
            accepts_lost_files: false,
            advertise: SocketAddr::from((Ipv4Addr::LOCALHOST, limits::PORT_DEFAULT)),
            kafka_endpoint: None,
            options: BrokerOptions::default(),
            rack: "".into(),
            replicas_default: limits::REPLICAS_DEFAULT,
            detect: Nanos::from_millis(limits::DETECT_MS_DEFAULT),
            balance: None,
            replace_after: None,
            groups: GroupSettings::default(),
            bucket: BucketConfig::default(),
            transactions: TransactionSettings::default(),
            kafka: KafkaSettings::default(),
            records_requests: true,
            security: None,
        }
    }

    pub fn layout(&self) -> ShardLayout<'_> {
        ShardLayout::new(self.shards, &self.options.pools)
    }

    /// The data directories that this broker has now.
    pub fn present_directories(&self) -> impl Iterator<Item = DirectoryId> {
        (0..self.directories).map(DirectoryId).filter(|id| !self.missing_directories.contains(id))
    }

    /// Replicas that each lane should have, if there are enough brokers.
    pub fn replicas_wanted(&self, state: &State) -> u8 {
        state.settings().replicas.unwrap_or(self.replicas_default)
    }

    /// Whether this broker belongs to a cluster.
    pub fn is_clustered(&self) -> bool {
        !self.cluster_brokers.is_empty()
    }

    /// Whether this broker discards lost or corrupt metadata, and fetches a new copy from the other brokers. Copying
    /// requires a quorum without this broker, and therefore a cluster of three. The configuration may list fewer
    /// brokers than the cluster has.
    pub fn may_copy_metadata(&self) -> bool {
        self.cluster_brokers.len() >= 3 || self.is_clustered() && self.accepts_lost_files
    }

    /// The part of the budget that determines the size of work tables, per-connection limits and each lane's own cache.
    ///
    /// It is the same for all default budgets from 256 MiB to 4 GiB, because dropping a larger table makes a step longer.
    #[inline]
    pub fn working_bytes(&self) -> usize {
        limits::SHARD_MEMORY_BYTES_DEFAULT.clamp(self.memory_bytes / 16, self.memory_bytes)
    }

    /// The tail caches keep surplus write groups only while the shard uses at most this many bytes. The limit is half of
    /// the memory that clients can fill.
    ///
    /// The other half is kept for one step's requests. It can hold three copies of the largest batch that any topic may
    /// allow. The surplus therefore never causes a batch to be refused. If a shard's budget is small relative to its
    /// frame size, the shard lends less.
    #[inline]
    pub fn caching_bytes_max(&self) -> usize {
        let admitted = admitted_bytes(self.memory_bytes);
        (admitted / 2).min(admitted.saturating_sub(4 * self.frame_bytes_max))
    }

    /// Checks all limits. The error describes the first violation for the operator.
    pub fn check(&self) -> Result<(), String> {
        let fail = |text: String| Err(text);
        if self.shards == 0 || self.shards > limits::SHARDS_MAX || self.shard.0 >= self.shards {
            return fail(format!(
                "shard {} of {}: there must be 1 to {} shards, numbered from 0",
                self.shard,
                self.shards,
                limits::SHARDS_MAX
            ));
        }
        self.layout().check()?;
        if self.directories == 0 {
            return fail("at least one data directory is needed".into());
        }
        if self.log.lanes_per_shard > u32::from(limits::LANES_PER_SHARD_MAX) {
            return fail(format!("lanes_per_shard must be 0 to {}", limits::LANES_PER_SHARD_MAX));
        }
        let (least, most) = (limits::SEGMENT_BYTES_MIN as u64, limits::SEGMENT_BYTES_MAX as u64);
        if !(least..=most).contains(&self.log.segment_bytes)
            || !self.log.segment_bytes.is_multiple_of(limits::BLOCK_BYTES as u64)
        {
            return fail(format!(
                "segment_bytes must be {least} to {most} and a multiple of {}",
                limits::BLOCK_BYTES
            ));
        }
        if !(limits::FRAME_BYTES_MIN..=limits::FRAME_BYTES_HARD).contains(&self.frame_bytes_max) {
            return fail(format!(
                "frame_bytes_max must be {} to {}",
                limits::FRAME_BYTES_MIN,
                limits::FRAME_BYTES_HARD
            ));
        }
        if self.memory_bytes < limits::SHARD_MEMORY_BYTES_MIN {
            return fail(format!(
                "memory_bytes must be at least {}",
                limits::SHARD_MEMORY_BYTES_MIN
            ));
        }
        if self.broker == BrokerId(0) {
            return fail("the broker id must be at least 1".into());
        }
        if self.is_clustered() && self.cluster_brokers.iter().all(|(id, _)| *id != self.broker) {
            return fail(format!(
                "broker {} is missing in the list of the cluster's brokers",
                self.broker
            ));
        }
        self.kafka_endpoint.as_ref().map_or(Ok(()), |kafka| kafka.check(self.broker, self.shards))
    }
}

/// Transaction limits. Only tests lower them.
#[derive(Clone, Copy, Debug)]
pub struct TransactionSettings {
    /// The highest epoch that a transactional producer id can have.
    pub epoch_max: u16,
    /// Size limit of a lane's transaction table, in items. See `LogConfig::transaction_items_max`.
    pub lane_items_max: usize,
}

impl Default for TransactionSettings {
    fn default() -> Self {
        // Kafka clients expect that their epoch can always be bumped once more.
        Self { epoch_max: PRODUCER_EPOCH_MAX - 1, lane_items_max: LANE_TRANSACTION_ITEMS_MAX }
    }
}
