//! Commands of the replicated state machine, and their encoding in a Raft log entry.
//!
//! ```text
//! crc32c u32 (of all that follows) | format u8 = 5 | tag u8 | 0 u16 | fields
//! tag 1 Boot:               count u32, count x set              lanes 1, 2, 3, ...
//! tag 2 TopicCreate:        name, configs, count u32, count x lane u32
//! tag 3 TopicDeleteAndPurge: name
//! tag 4 TopicAlter:         topic u32, changes, edits, lanes_from u32, count u32, count x lane u32
//! tag 5 BrokerRegister:     broker
//! tag 6 BrokerRemove:       broker u32
//! tag 7 LaneFence:          lane u32, epoch u64
//! tag 8 LaneLeader:         lane u32, epoch u64, broker u32, position
//! tag 9 LaneReassigned:     lane u32, epoch u64
//! tag 10 is reserved. No release has written it.
//! tag 11 LaneSetTransfer:   lane u32, epoch u64, broker u32 (0: cancel)
//! tag 12 LaneFinishTransfer: lane u32, epoch u64, transfer u64
//! tag 13 BrokerDrain:       broker u32, is it draining u8
//! tag 14 LanePreferLeader:  lane u32, epoch u64, broker u32
//! tag 15 LaneReassign:      lane u32, epoch u64, set
//! tag 16 LanesAdd:          first u32, count u32, count x set   lanes first, first + 1, ...
//! tag 17 Found:             founding u64, then as tag 1
//! tag 18 LaneSetLoss:       lane u32, epoch u64, has_loss u8
//! tag 20 TopicSetOrdered:   topic u32, is_ordered u8
//! tag 21 FirstAdmin:        name, count u32, count x verifier   see `corelog_base::codec` for verifiers
//! tag 22 Access:            now i64, count u32, count x edit    and for these edits
//! tag 23 TopicCreateAs:     creator, then as tag 2
//! tag 24 TopicSetQueues: topic u32, digest u32
//! tag 25 GroupAlter:        group, count u32, count x edit      see `group_configs.rs`
//! tag 26 LaneMoveDisk:      lane u32, broker u32, directory u16
//! tag 27 LaneEndDiskMove:   lane u32, number u64, life u64, is_complete u8
//! tag 28 LanesErase:        count u32, count x lane u32
//! tag 29 LaneErased:        lane u32, number u64
//! tag 30 SetReplicas:       count u8
//! tag 31 SetCopyRate:       bytes per second u64
//! tag 32 Upgrade:           version u16
//! tag 40 Charged:           account, tag u8 (2, 4, 23 or 25), the fields of that tag
//! tag 45 TopicMarkQueues:   topic u32, digest u32, count u32, count x mark u64
//! tag 50 SetCertificateNaming: naming
//! tag 55 BrokerAdmit:       broker u32, incarnation u64
//! tag 60 PauseHealing:      is_paused u8
//! tag 65 Bucket:            a change, see `bucket.rs`
//! tag 80 PoolLanesAdd:      pool, then as tag 16
//! tag 81 LaneGive:          lane u32, then 0 u8, or 1 u8 and the pool
//! tag 85 TopicDelete:       topic u32, deleted_at i64, grace_ms u64
//! tag 86 TopicUndelete:     topic u32, name
//! tag 87 TopicsPurge:       count u32, count x topic u32, reason u8, version_max u64
//! tag 88 TopicsRead:        count u32, count x (topic u32, end u64), now i64
//! tag 90 MovesPlan:         count u32, count x route
//! tag 91 MoveStep:          move u64, step                      see `moves/mod.rs`
//! route:    source lane u32, target lane u32, count u32, count x partition u32
//! configs:  count u8, count x (key u8, value)                   the keys are in `config/key.rs`
//! edits:    count u32, count x (action u8, key u8, value)
//! changes:  for each setting 0 u8, or 1 u8 and the new value; then force u8. The settings: partitions u32,
//!           retention_ms u64, retention_bytes u64, policy u8, lag_ms_min u64, lag_ms_max u64, tombstone_ms u64
//! set:      count u8, count x (broker u32, directory u16)
//! position: epoch u64, end u64
//! broker:   id u32, incarnation u64, life u64, address, rack, kafka, shards u16, count u8, count x directory u16,
//!           age u32, cluster version u16. Its highest bit says that options follow
//! options:  0 u8, or 1 u8 and the name as host:port | 0 u8, or 1 u8 and the naming: the text of `tls.principal`
//!           | count u32, count x (listener, address) | count u32, count x (listener, kafka)
//!           | with bit 14 of the cluster version: count u32, count x (pool, shards u16, count u32, count x lane u32,
//!             0 u8, or 1 u8 and the directory u16)
//! kafka:    0 u8   or   layout u8 (1: a node per broker, 2: per shard), host, port u16
//! address:  4 u8, 4 bytes, port u16   or   6 u8, 16 bytes, port u16, flow u32, scope u32
//! ```
//! A name, value, pool, rack or host is its length as u16, then its bytes.

use std::sync::Arc;

use corelog_base::account::Account;
use corelog_base::codec::{
    self, DecodeError, Reader, Variants, Writer, read_optional, variants, write_optional,
};
use corelog_base::io::disk::DirectoryId;
use corelog_base::io::time::Wall;
use corelog_protocol::access::Principal;
use corelog_protocol::ids::{BrokerId, Epoch, Incarnation, LaneId, Offset, Position, TopicId};
use corelog_protocol::message::{
    AccessEdit, GROUP_NAME_BYTES_MAX, PasswordVerifier, QUEUES_PER_TOPIC_MAX,
};
use corelog_protocol::pool::PoolName;

use super::access::CertificateNaming;
use super::broker::BrokerRecord;
use super::bucket::BucketChange;
use super::config::{ConfigEdit, TopicConfigs};
use super::deleted::PurgeReason;
use super::group_configs::GroupConfigEdit;
use super::lane::{LaneReplica, is_valid_replica_set};
use super::topic::{TopicChanges, is_valid_name};
use crate::moves::{MoveStep, Route};

pub const FORMAT: u8 = 5;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Creates the initial lanes. Each lane's replica list starts with its preferred leader. This command can be
    /// applied only once.
    Boot {
        lanes: Vec<Arc<[LaneReplica]>>,
    },
    /// Like `Boot`, and also sets `State::founding`.
    Found {
        founding: u64,
        lanes: Vec<Arc<[LaneReplica]>>,
    },
    /// Adds lanes. `first` is one above the highest existing lane.
    LanesAdd {
        first: LaneId,
        lanes: Vec<Arc<[LaneReplica]>>,
    },
    /// Adds lanes that permanently belong to a pool.
    PoolLanesAdd {
        pool: PoolName,
        first: LaneId,
        lanes: Vec<Arc<[LaneReplica]>>,
    },
    /// Records that the brokers have listed an ordinary lane in this pool. `None` means that no broker lists the lane
    /// anymore.
    LaneGive {
        lane: LaneId,
        pool: Option<PoolName>,
    },
    /// Creates a topic with partition `n` in `lanes[n]`. The proposer chooses the lanes, so that old entries keep their
    /// meaning even if a later version changes the placement algorithm.
    TopicCreate {
        name: Box<str>,
        configs: TopicConfigs,
        lanes: Vec<LaneId>,
    },
    /// Creates a topic for a client that has logged in. The topic's partitions count against the quota of `creator`.
    TopicCreateAs {
        creator: Principal,
        name: Box<str>,
        configs: TopicConfigs,
        lanes: Vec<LaneId>,
    },
    /// Creates or alters a topic, or alters a group. The change must stay within the account's share. See
    /// `state/shares.rs`.
    Charged {
        account: Account,
        command: Box<Command>,
    },
    /// Deletes a topic, and keeps its data for a grace period. See `state/deletion.rs`.
    TopicDelete {
        topic: TopicId,
        /// Set by [`Self::at`].
        deleted_at: Wall,
        grace_ms: u64,
    },
    /// Deletes a topic without a grace period.
    TopicDeleteAndPurge {
        name: Box<str>,
    },
    /// Makes a deleted topic live again under this name.
    TopicUndelete {
        topic: TopicId,
        name: Box<str>,
    },
    /// Ends the grace period of these topics, unless they were deleted after metadata version `version_max`.
    TopicsPurge {
        topics: Vec<TopicId>,
        reason: PurgeReason,
        version_max: u64,
    },
    /// Records that Kafka consumers read these topics, each with a partition's end. See `state/read_names.rs`.
    TopicsRead {
        ends: Vec<(TopicId, Offset)>,
        now: Wall,
    },
    /// Records new moves, without starting them.
    MovesPlan {
        routes: Vec<Route>,
    },
    MoveStep {
        id: u64,
        step: MoveStep,
    },
    /// Changes settings or adds partitions. Identifies the topic by id, so that it never affects a newer topic of the
    /// same name.
    TopicAlter {
        topic: TopicId,
        changes: TopicChanges,
        /// The edits are applied to the configs that the topic has when the command commits, so that concurrent changes
        /// all take effect.
        edits: Vec<ConfigEdit>,
        /// Partition `lanes_from + n` goes to `lanes[n]`. If another command has created some of these partitions
        /// meanwhile, their lanes are skipped.
        lanes_from: u32,
        lanes: Vec<LaneId>,
    },
    /// Records whether any of the topic's queues delivers records in order by key.
    TopicSetOrdered {
        topic: TopicId,
        is_ordered: bool,
    },
    /// Records which queues the topic has: see `Topic::queues_digest`.
    TopicSetQueues {
        topic: TopicId,
        digest: u32,
    },
    /// Like `TopicSetQueues`, but also records `Topic::queue_marks`.
    TopicMarkQueues {
        topic: TopicId,
        digest: u32,
        marks: Vec<u64>,
    },
    /// Sets or deletes configs of a group, which need not exist.
    GroupAlter {
        group: Box<str>,
        edits: Vec<GroupConfigEdit>,
    },
    /// Registers a broker. This happens at the broker's first start, and whenever its record changes.
    BrokerRegister {
        record: BrokerRecord,
    },
    /// Lets empty data directories replace a broker's previous directories, even if that broker has been removed. See
    /// `admission.rs`.
    BrokerAdmit {
        id: BrokerId,
        incarnation: Incarnation,
    },
    /// Removes a broker that holds no replicas. The broker's data directories can never register again.
    BrokerRemove {
        id: BrokerId,
    },
    /// Begins an epoch without a leader. All replicas promise this epoch and respond with the end of their log.
    LaneFence {
        lane: LaneId,
        epoch: Epoch,
    },
    /// Appoints the leader of this epoch. `position` is the end of the leader's log at the time of the election.
    LaneLeader {
        lane: LaneId,
        epoch: Epoch,
        broker: BrokerId,
        position: Position,
    },
    /// Sets `LaneRecord::has_loss`, if the lane is still in this epoch.
    LaneSetLoss {
        lane: LaneId,
        epoch: Epoch,
        has_loss: bool,
    },
    /// The leader of this epoch has committed an entry with the new replica set: the previous set no longer counts.
    LaneReassigned {
        lane: LaneId,
        epoch: Epoch,
    },
    /// Starts a leadership transfer from the leader of this epoch. `None` cancels the transfer or reassignment in
    /// progress.
    LaneSetTransfer {
        lane: LaneId,
        epoch: Epoch,
        to: Option<BrokerId>,
    },
    /// Begins the next epoch, because the leader has paused appends and its successor has every entry. Rejected if the
    /// transfer was canceled.
    LaneFinishTransfer {
        lane: LaneId,
        epoch: Epoch,
        number: u64,
    },
    /// Makes the broker the preferred leader. Starts a leadership transfer if another broker leads.
    LanePreferLeader {
        lane: LaneId,
        epoch: Epoch,
        to: BrokerId,
    },
    /// Starts a reassignment of replicas. New replicas first copy the log as learners; then the next epoch begins with
    /// this replica set.
    LaneReassign {
        lane: LaneId,
        epoch: Epoch,
        replicas: Arc<[LaneReplica]>,
    },
    /// Starts moving the broker's replica to this directory, and replaces any other disk move in the lane. If the
    /// replica is already in this directory, the command only cancels that other move.
    LaneMoveDisk {
        lane: LaneId,
        broker: BrokerId,
        to: DirectoryId,
    },
    /// Ends the move with this number. If the files were copied completely, the new files become the replica. Rejected
    /// if the broker has since registered a process other than `life`, because that process may have written to the old
    /// files.
    LaneEndDiskMove {
        lane: LaneId,
        number: u64,
        life: u64,
        is_complete: bool,
    },
    /// Starts an erasure of deleted topics in these lanes, or in all lanes if the list is empty.
    LanesErase {
        lanes: Vec<LaneId>,
    },
    /// All replicas have finished the erasure with this number.
    LaneErased {
        lane: LaneId,
        number: u64,
    },
    SetReplicas {
        count: u8,
    },
    SetCopyRate {
        bytes_per_second: u64,
    },
    PauseHealing {
        is_paused: bool,
    },
    Bucket {
        change: BucketChange,
    },
    /// Raises the cluster version. Rejected unless every registered broker supports the new version.
    Upgrade {
        version: u16,
    },
    /// Starts or stops draining a broker. A draining broker hands over its lanes and should lead none.
    BrokerDrain {
        id: BrokerId,
        is_draining: bool,
    },
    /// Creates the first user, as a member of the `admin` role. Can be applied only once.
    FirstAdmin {
        name: Box<str>,
        verifiers: Vec<PasswordVerifier>,
    },
    /// Changes users, roles and ACL rules. Either all edits are applied, or none.
    Access {
        /// The time on the broker that received the request. A previous password's expiry is counted from this time.
        now: Wall,
        edits: Vec<AccessEdit>,
    },
    /// Changes how certificates map to principals. Rejected if that would make a Deny rule ineffective.
    SetCertificateNaming {
        naming: CertificateNaming,
    },
}

impl Command {
    /// Adds the creator to a topic creation. Any other command is returned unchanged.
    pub(crate) fn with_creator(self, creator: Option<&Principal>) -> Self {
        match (self, creator) {
            (Self::TopicCreate { name, configs, lanes }, Some(creator)) => {
                Self::TopicCreateAs { creator: creator.clone(), name, configs, lanes }
            }
            (command, _) => command,
        }
    }

    /// Adds the random number of a new cluster to its `Boot`. Any other command is returned unchanged.
    #[must_use]
    pub fn with_founding(self, founding: u64) -> Self {
        match self {
            Self::Boot { lanes } => Self::Found { founding, lanes },
            command => command,
        }
    }

    /// Sets the time of a topic deletion. Any other command is returned unchanged.
    ///
    /// The controller leader supplies the time, because a broker whose clock is wrong does not keep that role.
    #[must_use]
    pub fn at(self, now: Wall) -> Self {
        match self {
            Self::TopicDelete { topic, grace_ms, .. } => {
                Self::TopicDelete { topic, deleted_at: now, grace_ms }
            }
            command => command,
        }
    }

    /// Puts a topic's new partitions into these lanes. Returns `None` unless the command adds exactly that many
    /// partitions.
    pub(crate) fn in_lanes(mut self, chosen: &[LaneId]) -> Option<Self> {
        match &mut self {
            Self::TopicCreate { lanes, .. }
            | Self::TopicCreateAs { lanes, .. }
            | Self::TopicAlter { lanes, .. }
                if lanes.len() == chosen.len() =>
            {
                lanes.copy_from_slice(chosen);
            }
            _ => return None,
        }
        Some(self)
    }

    pub fn encode(&self) -> Vec<u8> {
        codec::encode(FORMAT, &(), self)
    }

    /// Decodes a command. Returns an error for anything that is not valid output of `encode`.
    pub fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        codec::decode(FORMAT, body).map(|((), command)| command)
    }
}

variants!(Command {
    1 => Boot { lanes(read_sets) },
    2 => TopicCreate { name(read_name), configs, lanes },
    3 => TopicDeleteAndPurge { name },
    4 => TopicAlter { topic, changes, edits, lanes_from, lanes },
    5 => BrokerRegister { record },
    6 => BrokerRemove { id },
    7 => LaneFence { lane, epoch },
    8 => LaneLeader { lane, epoch, broker, position },
    9 => LaneReassigned { lane, epoch },
    11 => LaneSetTransfer { lane, epoch, to },
    12 => LaneFinishTransfer { lane, epoch, number },
    13 => BrokerDrain { id, is_draining },
    14 => LanePreferLeader { lane, epoch, to },
    15 => LaneReassign { lane, epoch, replicas(read_set) },
    16 => LanesAdd { first, lanes(read_sets) },
    17 => Found { founding, lanes(read_sets) },
    18 => LaneSetLoss { lane, epoch, has_loss },
    20 => TopicSetOrdered { topic, is_ordered },
    21 => FirstAdmin { name, verifiers },
    22 => Access { now, edits },
    23 => TopicCreateAs { creator(read_creator), name(read_name), configs, lanes },
    24 => TopicSetQueues { topic, digest },
    25 => GroupAlter { group(read_group), edits },
    26 => LaneMoveDisk { lane, broker, to },
    27 => LaneEndDiskMove { lane, number, life, is_complete },
    28 => LanesErase { lanes },
    29 => LaneErased { lane, number },
    30 => SetReplicas { count },
    31 => SetCopyRate { bytes_per_second },
    32 => Upgrade { version },
    40 => Charged { account, command(read_charged, write_charged) },
    45 => TopicMarkQueues { topic, digest, marks(read_marks) },
    50 => SetCertificateNaming { naming },
    55 => BrokerAdmit { id, incarnation },
    60 => PauseHealing { is_paused },
    65 => Bucket { change },
    80 => PoolLanesAdd { pool, first, lanes(read_sets) },
    81 => LaneGive { lane, pool(read_optional, write_optional) },
    85 => TopicDelete { topic, deleted_at, grace_ms },
    86 => TopicUndelete { topic, name(read_name) },
    87 => TopicsPurge { topics, reason, version_max },
    88 => TopicsRead { ends, now },
    90 => MovesPlan { routes },
    91 => MoveStep { id, step },
});

pub(crate) fn read_marks(reader: &mut Reader<'_>) -> Result<Vec<u64>, DecodeError> {
    reader.get_if(|marks: &Vec<u64>| (1..=QUEUES_PER_TOPIC_MAX).contains(&marks.len()))
}

/// Reads the command inside a `Charged` command. The tag is checked first, so that forged bytes cannot nest commands
/// indefinitely.
fn read_charged(reader: &mut Reader<'_>) -> Result<Box<Command>, DecodeError> {
    let tag = reader.get_if(|tag: &u8| matches!(tag, 2 | 4 | 23 | 25))?;
    Command::read_fields(tag, reader).map(Box::new)
}

fn write_charged(writer: &mut Writer, command: &Command) {
    writer.u8(command.tag());
    command.write_fields(writer);
}

fn read_sets(reader: &mut Reader<'_>) -> Result<Vec<Arc<[LaneReplica]>>, DecodeError> {
    reader.list(read_set)
}

fn read_set(reader: &mut Reader<'_>) -> Result<Arc<[LaneReplica]>, DecodeError> {
    reader.get_if(|set: &Arc<[LaneReplica]>| is_valid_replica_set(set))
}

pub(super) fn read_creator(reader: &mut Reader<'_>) -> Result<Principal, DecodeError> {
    reader.get_if(Principal::is_identity)
}

pub(super) fn read_group(reader: &mut Reader<'_>) -> Result<Box<str>, DecodeError> {
    let name = reader.text()?;
    (1..=GROUP_NAME_BYTES_MAX).contains(&name.len()).then(|| name.into()).ok_or(DecodeError)
}

/// Reads a topic name. An invalid name is rejected right here, because no topic can have it.
pub(super) fn read_name(reader: &mut Reader<'_>) -> Result<Box<str>, DecodeError> {
    let name = reader.text()?;
    if is_valid_name(name) { Ok(name.into()) } else { Err(DecodeError) }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::random::Random;
    use corelog_protocol::ids::Lsn;

    use super::*;
    use crate::config;
    use crate::nodes::{KafkaEndpoint, NodeLayout};

    fn set(replicas: &[(u32, u16)]) -> Arc<[LaneReplica]> {
        let replica = |&(broker, directory): &(u32, u16)| LaneReplica {
            broker: BrokerId(broker),
            directory: DirectoryId(directory),
        };
        replicas.iter().map(replica).collect()
    }

    fn samples() -> Vec<Command> {
        let configs = config::tests::configs(&[("retention.ms", "60000"), ("preallocate", "true")]);
        let (lane, epoch) = (LaneId(3), Epoch(9));
        let position = Position { epoch: Epoch(8), end: Lsn(1_000) };
        vec![
            Command::Boot { lanes: vec![set(&[(1, 0)]), set(&[(3, 1), (1, 0), (2, 7)])] },
            Command::TopicCreate {
                name: "orders".into(),
                configs,
                lanes: vec![LaneId(2), LaneId(1)],
            },
            Command::TopicDeleteAndPurge { name: "orders".into() },
            Command::LaneSetLoss { lane: LaneId(2), epoch: Epoch(5), has_loss: true },
            Command::Found { founding: 77, lanes: vec![set(&[(1, 0)])] },
            Command::TopicDelete { topic: TopicId(4), deleted_at: Wall(7), grace_ms: 9 },
            Command::TopicUndelete { topic: TopicId(4), name: "orders".into() },
            Command::TopicsPurge {
                topics: vec![TopicId(4)],
                reason: PurgeReason::Expired,
                version_max: 8,
            },
            Command::TopicsRead { ends: vec![(TopicId(3), Offset(7))], now: Wall(9) },
            Command::TopicSetOrdered { topic: TopicId(3), is_ordered: true },
            Command::TopicSetQueues { topic: TopicId(3), digest: 64 },
            Command::TopicMarkQueues { topic: TopicId(3), digest: 64, marks: vec![5, 6] },
            Command::TopicAlter {
                topic: TopicId(7),
                changes: TopicChanges {
                    force: true,
                    partitions: Some(3),
                    retention_ms: Some(0),
                    retention_bytes: None,
                    cleanup: corelog_protocol::message::CleanupChanges {
                        lag_ms_min: Some(0),
                        tombstone_ms: Some(7),
                        ..Default::default()
                    },
                },
                edits: vec![config::tests::set("cleanup.policy", "compact")],
                lanes_from: 2,
                lanes: vec![LaneId(1)],
            },
            Command::BrokerRegister { record: broker("10.0.0.7:7421") },
            Command::BrokerRegister { record: broker("[fe80::1%3]:7421") },
            Command::BrokerAdmit { id: BrokerId(2), incarnation: Incarnation(13) },
            Command::BrokerRemove { id: BrokerId(2) },
            Command::LaneMoveDisk { lane, broker: BrokerId(2), to: DirectoryId(1) },
            Command::LaneEndDiskMove { lane, number: 77, life: 12, is_complete: true },
            Command::LanesErase { lanes: vec![lane] },
            Command::LaneErased { lane, number: 77 },
            Command::SetReplicas { count: 3 },
            Command::SetCopyRate { bytes_per_second: 1 << 20 },
            Command::PauseHealing { is_paused: true },
            Command::LaneGive { lane: LaneId(2), pool: "fast".parse().ok() },
            Command::Bucket { change: BucketChange::Hold { is_held: true } },
            Command::Upgrade { version: 2 },
            Command::SetCertificateNaming { naming: "RULE:(.*)/$1/L,DEFAULT".parse().unwrap() },
            Command::LaneFence { lane, epoch },
            Command::LaneLeader { lane, epoch, broker: BrokerId(2), position },
            Command::LaneReassigned { lane, epoch },
            Command::LaneSetTransfer { lane, epoch, to: Some(BrokerId(1)) },
            Command::LaneSetTransfer { lane, epoch, to: None },
            Command::LaneFinishTransfer { lane, epoch, number: 77 },
            Command::BrokerDrain { id: BrokerId(2), is_draining: true },
            Command::LanePreferLeader { lane, epoch, to: BrokerId(1) },
            Command::LaneReassign { lane, epoch, replicas: set(&[(2, 0), (4, 1)]) },
            Command::LanesAdd { first: LaneId(7), lanes: vec![set(&[(3, 1), (1, 0), (2, 7)])] },
        ]
    }

    fn broker(address: &str) -> BrokerRecord {
        let outside = corelog_base::io::connection::ListenerName::parse("outside").unwrap();
        BrokerRecord {
            id: BrokerId(4),
            incarnation: Incarnation(11),
            life: 12,
            address: address.parse().unwrap(),
            rack: "r1".into(),
            kafka: Some(KafkaEndpoint {
                host: "b4".into(),
                port: 9092,
                layout: NodeLayout::Shards,
            }),
            shards: 2,
            directories: [0, 2].map(DirectoryId).into(),
            age: 70_000,
            cluster_version: 1,
            options: crate::BrokerOptions {
                pools: Vec::new(),
                name: Some("b4:7421".into()),
                naming: Some(CertificateNaming::Uri),
                has_default_naming: false,
                listeners: crate::listeners::Listeners {
                    native: [(outside, "[::1]:5".parse().unwrap())].into(),
                    kafka: [(
                        outside,
                        KafkaEndpoint { host: "c".into(), port: 6, layout: NodeLayout::Shards },
                    )]
                    .into(),
                },
            },
        }
    }

    #[test]
    fn invalid_replica_sets_and_brokers_are_refused() {
        for replicas in [&[][..], &[(1, 0), (1, 1)], &[(0, 0)], &[(1, 0); 9]] {
            let command = Command::Boot { lanes: vec![set(replicas)] };
            assert_eq!(Command::decode(&command.encode()), Err(DecodeError), "{replicas:?}");
        }
        let good = broker("1.2.3.4:5");
        for record in [
            BrokerRecord { id: BrokerId(0), ..good.clone() },
            BrokerRecord { shards: 0, ..good.clone() },
            BrokerRecord { shards: u16::MAX, ..good.clone() },
            BrokerRecord { shards: 1001, ..good.clone() },
            BrokerRecord { directories: [].into(), ..good.clone() },
            BrokerRecord { directories: [1, 1].map(DirectoryId).into(), ..good.clone() },
            BrokerRecord { rack: "x".repeat(300).into(), ..good.clone() },
        ] {
            let command = Command::BrokerRegister { record };
            assert_eq!(Command::decode(&command.encode()), Err(DecodeError), "{command:?}");
        }
    }

    #[test]
    fn commands_round_trip() {
        for command in samples() {
            assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
    }

    #[test]
    fn flipped_bits_and_truncated_commands_are_refused() {
        for command in samples() {
            let bytes = command.encode();
            corelog_testkit::assert_rejects_damage(&bytes, Command::decode);
        }
    }

    #[test]
    fn random_fields_with_valid_checksum_never_panic() {
        let mut random = Random::new(7);
        let mut read = 0;
        for _ in 0..20_000 {
            let mut writer = Writer::new(FORMAT, 1 + random.below(15) as u8);
            for _ in 0..random.below(8) {
                // Include some small values, so that length fields are sometimes valid.
                match random.below(3) {
                    0 => writer.u16(random.below(4) as u16),
                    1 => writer.u32(random.below(4) as u32),
                    _ => writer.u64(random.next_u64()),
                }
            }
            read += u32::from(Command::decode(&writer.finish()).is_ok());
        }
        assert!(read > 0, "some must have been well formed, or nothing was tried");
    }
}
