//! Planned cluster changes that an operator can request, and the preconditions that can fail.

use flatbuffers::{FlatBufferBuilder, UnionWIPOffset, WIPOffset};

use super::{LANE_REPLICAS_MAX, LANES_MAX, TABLES_MAX, check, message, read_root, sealed};
use crate::generated::cluster as wire;
use crate::ids::{BrokerId, LaneId};
use crate::malformed::MalformedError;

/// A planned change to the cluster. No operation loses acknowledged records, at any durability level.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Operation {
    /// Transfers the leadership of a lane. The new leader also becomes its preferred leader.
    Transfer {
        /// The lane.
        lane: LaneId,
        /// The new leader. It must have a replica of the lane.
        to: BrokerId,
    },
    /// Moves all leaderships away from a broker, until `Undrain`.
    Drain {
        /// The broker.
        broker: BrokerId,
    },
    /// Ends `Drain`: the broker may lead lanes again.
    Undrain {
        /// The broker.
        broker: BrokerId,
    },
    /// Reassigns the replicas of a lane. Its leader stays the same, and new replicas copy the whole lane.
    Replace {
        /// The lane.
        lane: LaneId,
        /// The new replicas, with the preferred leader first. From 1 to [`LANE_REPLICAS_MAX`], and the count may differ
        /// from before.
        replicas: Vec<BrokerId>,
    },
    /// Removes a broker from the cluster, whether or not it is running. The broker must not have any replicas.
    /// Afterwards, only a broker with an empty data directory can join under the removed broker's id.
    Remove {
        /// The broker.
        broker: BrokerId,
    },
    /// Creates the missing lanes up to this number. The new lanes have as many replicas as the existing ones, and new
    /// partitions are placed in them.
    AddLanes {
        /// The broker that leads the new lanes.
        broker: BrokerId,
        /// The highest new lane. Must be above the current number of lanes, and at most [`LANES_MAX`].
        up_to: LaneId,
    },
    /// Records the target replication factor. `Replace` then brings each lane to that factor.
    SetReplicas {
        /// The replication factor: 1, 3, 5 or 7, and at most the number of brokers.
        count: u8,
    },
    /// Moves a replica to another data directory on the same broker. The replica keeps serving until nearly all of its
    /// data is copied. If the replica's current directory is lost, the replica is rebuilt from the other replicas.
    MoveReplica {
        /// The lane.
        lane: LaneId,
        /// The broker with the replica.
        broker: BrokerId,
        /// Number of the data directory. Specifying the current directory cancels a move.
        disk: u16,
    },
    /// Makes all replicas erase the data of deleted topics from their files.
    Erase {
        /// The lanes that held the deleted topics. An empty list means all lanes.
        lanes: Vec<LaneId>,
    },
    /// Sets the rate at which a replica is copied to another broker or disk. Also applies to copies in progress.
    SetCopyRate {
        /// The copy rate. The lane's new records are sent on top of this rate, so copying always finishes eventually.
        /// Values below 64 KiB are raised to 64 KiB.
        bytes_per_second: u64,
    },
    /// Raises the cluster version. Broker releases that do not support the new version can no longer run in this
    /// cluster.
    Upgrade {
        /// The new version. If the cluster has already reached this version, the operation has no effect.
        version: u16,
    },
    /// Pauses or resumes self-healing. Copies in progress continue.
    PauseHealing {
        /// True to pause, false to resume.
        is_paused: bool,
    },
}

/// Request to start an operation, or to check whether it is possible.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Operate {
    /// The requested change.
    pub operation: Operation,
    /// Only check the preconditions, and change nothing.
    pub check_only: bool,
    /// Timeout on the broker. 0 means no limit.
    pub timeout_ms: u32,
}

impl Operate {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::Operate>(control, TABLES_MAX)?;
        let (lane, broker) = (LaneId(table.lane()), BrokerId(table.broker()));
        let too_large = |_| MalformedError::new("operate: value too large");
        let operation = match table.operation() {
            1 => Operation::Transfer { lane, to: broker },
            2 => Operation::Drain { broker },
            3 => Operation::Undrain { broker },
            4 => {
                let replicas = table.replicas().unwrap_or_default();
                check(replicas.len() <= LANE_REPLICAS_MAX, "operate: too many replicas")?;
                Operation::Replace { lane, replicas: replicas.iter().map(BrokerId).collect() }
            }
            5 => Operation::Remove { broker },
            6 => Operation::AddLanes { broker, up_to: lane },
            7 => Operation::SetReplicas { count: table.value().try_into().map_err(too_large)? },
            8 => {
                let disk = table.value().try_into().map_err(too_large)?;
                Operation::MoveReplica { lane, broker, disk }
            }
            9 => {
                let lanes = table.lanes().unwrap_or_default();
                check(lanes.len() <= LANES_MAX, "operate: too many lanes")?;
                Operation::Erase { lanes: lanes.iter().map(LaneId).collect() }
            }
            10 => Operation::SetCopyRate { bytes_per_second: table.value() },
            11 => Operation::Upgrade { version: table.value().try_into().map_err(too_large)? },
            12 => {
                check(table.value() <= 1, "operate: value too large")?;
                Operation::PauseHealing { is_paused: table.value() == 1 }
            }
            _ => return Err(MalformedError::new("operate: no such operation")),
        };
        Ok(Self { operation, check_only: table.check_only(), timeout_ms: table.timeout_ms() })
    }
}

impl sealed::Table for Operate {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let mut args = wire::OperateArgs::default();
        (args.check_only, args.timeout_ms) = (self.check_only, self.timeout_ms);
        let mut list = |ids: Vec<u32>| (!ids.is_empty()).then(|| builder.create_vector(&ids));
        (args.operation, args.lane, args.broker, args.value) = match &self.operation {
            Operation::Transfer { lane, to } => (1, lane.0, to.0, 0),
            Operation::Drain { broker } => (2, 0, broker.0, 0),
            Operation::Undrain { broker } => (3, 0, broker.0, 0),
            Operation::Replace { lane, replicas } => {
                args.replicas = list(replicas.iter().map(|id| id.0).collect());
                (4, lane.0, 0, 0)
            }
            Operation::Remove { broker } => (5, 0, broker.0, 0),
            Operation::AddLanes { broker, up_to } => (6, up_to.0, broker.0, 0),
            Operation::SetReplicas { count } => (7, 0, 0, u64::from(*count)),
            Operation::MoveReplica { lane, broker, disk } => {
                (8, lane.0, broker.0, u64::from(*disk))
            }
            Operation::Erase { lanes } => {
                args.lanes = list(lanes.iter().map(|id| id.0).collect());
                (9, 0, 0, 0)
            }
            Operation::SetCopyRate { bytes_per_second } => (10, 0, 0, *bytes_per_second),
            Operation::Upgrade { version } => (11, 0, 0, u64::from(*version)),
            Operation::PauseHealing { is_paused } => (12, 0, 0, u64::from(*is_paused)),
        };
        wire::Operate::create(builder, &args).as_union_value()
    }
}

/// A failed precondition of an operation. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the fields' names say it")]
pub enum FailedPrecondition {
    /// The broker runs without a cluster.
    #[error("this broker is not part of a cluster")]
    NoCluster,
    /// No broker has this id.
    #[error("broker {broker} does not exist")]
    UnknownBroker { broker: BrokerId },
    /// No lane has this number.
    #[error("lane {lane} does not exist")]
    UnknownLane { lane: LaneId },
    /// The lane has only one replica.
    #[error("lane {lane} has only one replica")]
    NotReplicated { lane: LaneId },
    /// The broker has no replica of the lane.
    #[error("broker {broker} has no replica of lane {lane}")]
    NoReplica { lane: LaneId, broker: BrokerId },
    /// The broker is unreachable.
    #[error("broker {broker} is unreachable")]
    BrokerUnreachable { broker: BrokerId },
    /// The broker is draining.
    #[error("broker {broker} is draining and must not lead")]
    Draining { broker: BrokerId },
    /// The lane currently has no leader, or the leader has not yet reported its followers' progress.
    #[error("lane {lane} has no leader that serves clients")]
    NoLeader { lane: LaneId },
    /// A leadership transfer or reassignment of the lane is already running.
    #[error("lane {lane} is being transferred or reassigned")]
    MoveInProgress { lane: LaneId },
    /// The replica is not caught up: it is this many entries behind.
    #[error("broker {broker} is {entries} entries behind in lane {lane}")]
    Behind { lane: LaneId, broker: BrokerId, entries: u64 },
    /// All other replicas of the lane are on unreachable or draining brokers.
    #[error("only broker {broker} can lead lane {lane} now")]
    NoOtherLeader { lane: LaneId, broker: BrokerId },
    /// The list of replicas is empty or too long, or names a broker twice.
    #[error("lane {lane} needs 1 to {LANE_REPLICAS_MAX} replicas, each on a different broker")]
    BadReplicas { lane: LaneId },
    /// The lane already has exactly these replicas.
    #[error("lane {lane} already has these replicas")]
    SameReplicas { lane: LaneId },
    /// The previous reassignment of the lane is still running.
    #[error("the previous reassignment of lane {lane} has not finished")]
    ReassignmentInProgress { lane: LaneId },
    /// The broker leads the lane but is not among the new replicas.
    #[error(
        "broker {broker} leads lane {lane} and is not among the new replicas: transfer the leadership first"
    )]
    LeaderNotInNewReplicas { lane: LaneId, broker: BrokerId },
    /// Too few current replicas remain. The lane would be unavailable until the new replicas have copied its data.
    #[error(
        "lane {lane} would stop until the new replicas are caught up: replace one replica at a time"
    )]
    TooFewReplicasRemain { lane: LaneId },
    /// The broker still has a replica of the lane, counts toward the lane's quorum, or is about to receive a replica.
    #[error("broker {broker} has a replica of lane {lane}: move it to another broker first")]
    HasReplicas { lane: LaneId, broker: BrokerId },
    /// No other broker is reachable.
    #[error("no broker except {broker} is reachable")]
    NoOtherBroker { broker: BrokerId },
    /// Without this broker, fewer than a majority of the metadata group's voters would be reachable.
    #[error("without broker {broker}, the metadata would have no majority of reachable voters")]
    NoQuorumWithout { broker: BrokerId },
    /// A lane with this number already exists.
    #[error("lane {lane} already exists")]
    LaneExists { lane: LaneId },
    /// The lane number exceeds the maximum number of lanes.
    #[error("lane {lane} is above the limit of {LANES_MAX} lanes")]
    TooManyLanes { lane: LaneId },
    /// This broker would replace the removed one as a voter of the metadata group, but it is unreachable. Until it is
    /// back, the group could not tolerate another failure.
    #[error(
        "broker {broker} would become a metadata voter, but is unreachable: start it, or remove it first"
    )]
    SuccessorUnreachable { broker: BrokerId },
    /// Too few brokers are reachable and not draining.
    #[error(
        "{count} replicas need {count} brokers that are running and not draining: add or start brokers"
    )]
    TooFewBrokers { count: u64 },
    /// The number of replicas is even or too high.
    #[error(
        "choose 1, 3, 5 or 7 replicas: an even number survives no more failures than the odd one below it"
    )]
    BadReplicaCount,
    /// A quorum of the new replicas would be smaller than the `min.insync.replicas` of a topic.
    #[error(
        "a topic has min.insync.replicas={count}, more than a quorum of the new replicas: lower that config first"
    )]
    QuorumTooSmall { count: u64 },
    /// The broker has no data directory with this number, or that directory has failed.
    #[error("broker {broker} has no working disk {disk}")]
    UnknownDisk { broker: BrokerId, disk: u64 },
    /// The disk that would receive the replica is this many bytes short.
    #[error(
        "broker {broker} lacks {bytes} bytes for a replica of lane {lane}: add a disk there, or choose another \
         disk or broker"
    )]
    NoRoom { lane: LaneId, broker: BrokerId, bytes: u64 },
    /// The disk of the lane's only replica has failed or is missing.
    #[error(
        "the only replica of lane {lane} is on a failed or missing disk of broker {broker}: restart \
         the broker with that disk, or once with --accept-loss to give the records up"
    )]
    OnlyCopyLost { lane: LaneId, broker: BrokerId },
    /// The lane's only replica has entries that cannot be read, so no other broker can get a complete replica.
    #[error(
        "the only replica of lane {lane}, on broker {broker}, is damaged: see `corelog cluster \
         status`, and trim the affected topics or put the files back"
    )]
    OnlyCopyDamaged { lane: LaneId, broker: BrokerId },
    /// The replica set would shrink, and one of the remaining replicas has unreadable entries.
    #[error(
        "the replica of lane {lane} on broker {broker} is damaged, and needs the others: wait \
         until `corelog cluster status` shows it repaired"
    )]
    ReplicaDamaged { lane: LaneId, broker: BrokerId },
    /// The broker's pools keep the replica off the chosen disk.
    #[error(
        "the pools of broker {broker} keep lane {lane} off that disk: choose another, or remove \
         `data` from its `pools` and restart it"
    )]
    DiskReserved { lane: LaneId, broker: BrokerId },
    /// This is the highest cluster version that the broker's binary supports.
    #[error(
        "broker {broker} supports only cluster version {version}: install the new release there, and restart it"
    )]
    BrokerTooOld { broker: BrokerId, version: u64 },
}

impl FailedPrecondition {
    /// Whether the condition usually resolves itself soon.
    #[must_use]
    pub const fn is_temporary(self) -> bool {
        matches!(
            self,
            Self::NoLeader { .. }
                | Self::MoveInProgress { .. }
                | Self::Behind { .. }
                | Self::ReassignmentInProgress { .. }
        )
    }
}

/// Derives both directions of a precondition's wire form from one table. The first line names the three wire fields.
/// Each row has a variant's number, and assigns wire fields to the variant's fields.
macro_rules! precondition_numbers {
    (|$lane:ident, $broker:ident, $entries:ident| $( $number:literal => $variant:ident $fields:tt, )*) => {
        impl FailedPrecondition {
            /// Returns the number, lane, broker and entries fields for the wire. 0 means none.
            #[must_use]
            pub const fn to_wire(self) -> (u8, u32, u32, u64) {
                // A variant's pattern shadows the wire fields that it uses, so the others stay 0.
                let ($lane, $broker, $entries) = (LaneId(0), BrokerId(0), 0);
                match self {
                    $( Self::$variant $fields => ($number, $lane.0, $broker.0, $entries), )*
                }
            }

            /// Inverse of [`Self::to_wire`]. Fields that the condition does not have must be 0.
            ///
            /// # Errors
            /// If the number is unknown, or an unused field is not 0.
            pub fn from_wire(number: u8, lane: u32, broker: u32, entries: u64) -> Result<Self, MalformedError> {
                let parts = (number, lane, broker, entries);
                let ($lane, $broker, $entries) = (LaneId(lane), BrokerId(broker), entries);
                let obstacle = match number {
                    $( $number => Self::$variant $fields, )*
                    _ => return Err(MalformedError::new("operate: unknown precondition")),
                };
                check(obstacle.to_wire() == parts, "operate: an unused field of the precondition is not zero")?;
                Ok(obstacle)
            }
        }
    };
}

precondition_numbers! {
    |lane, broker, entries|
    1 => NoCluster {},
    2 => UnknownBroker { broker },
    3 => UnknownLane { lane },
    4 => NotReplicated { lane },
    5 => NoReplica { lane, broker },
    6 => BrokerUnreachable { broker },
    7 => Draining { broker },
    8 => NoLeader { lane },
    9 => MoveInProgress { lane },
    10 => Behind { lane, broker, entries },
    11 => NoOtherLeader { lane, broker },
    12 => BadReplicas { lane },
    13 => SameReplicas { lane },
    14 => ReassignmentInProgress { lane },
    15 => LeaderNotInNewReplicas { lane, broker },
    16 => TooFewReplicasRemain { lane },
    17 => HasReplicas { lane, broker },
    18 => NoOtherBroker { broker },
    19 => NoQuorumWithout { broker },
    20 => LaneExists { lane },
    21 => TooManyLanes { lane },
    22 => SuccessorUnreachable { broker },
    23 => TooFewBrokers { count: entries },
    24 => BadReplicaCount {},
    25 => QuorumTooSmall { count: entries },
    26 => UnknownDisk { broker, disk: entries },
    27 => NoRoom { lane, broker, bytes: entries },
    28 => OnlyCopyLost { lane, broker },
    29 => BrokerTooOld { broker, version: entries },
    30 => OnlyCopyDamaged { lane, broker },
    31 => ReplicaDamaged { lane, broker },
    40 => DiskReserved { lane, broker },
}

/// Result of an operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OperateReply {
    /// `Ok` holds the metadata version in which the operation started, or 0 if only its preconditions were checked.
    /// `Err` holds the failed precondition.
    pub result: Result<u64, FailedPrecondition>,
}

impl OperateReply {
    /// Reads a control part.
    pub fn decode(control: &[u8]) -> Result<Self, MalformedError> {
        let table = read_root::<wire::OperateReply>(control, TABLES_MAX)?;
        let (lane, broker, entries) = (table.lane(), table.broker(), table.entries());
        let result = match table.obstacle() {
            0 => {
                check(
                    (lane, broker, entries) == (0, 0, 0),
                    "operate: precondition fields without a precondition",
                )?;
                Ok(table.version())
            }
            number => {
                check(table.version() == 0, "operate: done despite a failed precondition")?;
                Err(FailedPrecondition::from_wire(number, lane, broker, entries)?)
            }
        };
        Ok(Self { result })
    }
}

impl sealed::Table for OperateReply {
    fn build(&self, builder: &mut FlatBufferBuilder<'_>) -> WIPOffset<UnionWIPOffset> {
        let (version, (obstacle, lane, broker, entries)) = match self.result {
            Ok(version) => (version, (0, 0, 0, 0)),
            Err(obstacle) => (0, obstacle.to_wire()),
        };
        let args = wire::OperateReplyArgs { version, obstacle, lane, broker, entries };
        wire::OperateReply::create(builder, &args).as_union_value()
    }
}

message!(Operate);
message!(OperateReply);
