//! The metadata of one lane: its replicas, its leader, and any transfer or reassignment that is in progress.

use std::sync::Arc;

use corelog_base::codec::{fields, read_optional, write_optional};
use corelog_base::io::disk::DirectoryId;
use corelog_base::limits;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId, Position, ShardId};
use corelog_protocol::pool::{LaneClass, PoolName, ShardLayout};

/// Upper limit of replicas per lane.
pub const REPLICAS_MAX: usize = limits::REPLICAS_MAX as usize;

/// Broker and data directory of a replica. Only a [`DiskMove`] changes the directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneReplica {
    pub broker: BrokerId,
    pub directory: DirectoryId,
}

/// The appointed leader, and the end of its log when it was chosen. The broker begins to lead only if its log is still
/// readable up to `position`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneLeader {
    pub broker: BrokerId,
    pub position: Position,
}

/// A leadership transfer in progress. The leader pauses appends and waits until the target has every entry; then the
/// next epoch begins. A reassignment of replicas is a transfer from the leader to itself, see
/// `LaneRecord::target_replicas`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LeaderTransfer {
    pub to: BrokerId,
    /// A number that is unique to this transfer, so that a late report about an earlier transfer is ignored.
    pub number: u64,
    /// Whether a successful transfer makes the target the preferred leader.
    pub makes_preferred: bool,
}

/// A replica that is being moved to another data directory on its broker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DiskMove {
    pub broker: BrokerId,
    pub to: DirectoryId,
    /// A number that is unique to this move, so that a late report about an earlier move is ignored.
    pub number: u64,
}

/// Where and how a broker has to open its replica of a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placement {
    pub directory: DirectoryId,
    pub is_replicated: bool,
    pub disk_move: Option<DiskMove>,
}

/// A lane. Lane 0, which stores the metadata itself, has no record.
///
/// A single-replica lane has one replica and no reassignment in progress. Its leader never changes, and that leader
/// assigns the log's epochs itself. A reassignment immediately makes the lane replicated, and canceling the
/// reassignment makes the lane single-replica again:
///
/// ```text
/// one copy on A ──reassign──► A is elected, B and C learn ──finish──► A, B, C ──reassign──► A, previous A, B, C
///       ▲  ▲                              │ cancelled, or A fails                                     │
///       │  └──────────────────────────────┘                                                           │
///       └────────────────────────────── A has committed its epoch start ──────────────────────────────┘
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LaneRecord {
    pub id: LaneId,
    /// 1 to `REPLICAS_MAX` replicas on different brokers. The first is the preferred leader.
    pub replicas: Arc<[LaneReplica]>,
    /// The lane's current epoch, which never decreases.
    pub epoch: Epoch,
    /// The appointed leader, or `None` while the replicas are fenced at `epoch` and no leader has been appointed.
    pub leader: Option<LaneLeader>,
    /// The replicas from before the last reassignment. Until a leader of the new set has committed an entry, elections
    /// also need a quorum of these replicas.
    pub previous_replicas: Option<Arc<[LaneReplica]>>,
    /// The leadership transfer in progress. It is cleared when a leader of a later epoch is appointed.
    pub transfer: Option<LeaderTransfer>,
    /// The replica set that the current reassignment will produce. During a reassignment, the target of `transfer` is
    /// the leader itself. Until the reassignment finishes, the new replicas are learners: they receive all entries but
    /// do not count toward the quorum.
    pub target_replicas: Option<Arc<[LaneReplica]>>,
    /// The disk move in progress. Only one replica moves at a time, because a replica pauses while it switches disks.
    pub disk_move: Option<DiskMove>,
    /// The number of the erasure in progress. During an erasure, all replicas remove deleted topics' data from their
    /// files.
    pub erasure: Option<u64>,
    /// Whether an operator has given up committed entries, and no leader has yet committed the offset jumps that keep
    /// new records from reusing their offsets.
    pub has_loss: bool,
    pub class: LaneClass,
}

impl LaneRecord {
    /// A new lane. If the lane has a single replica, that replica leads immediately. If it has several, they start
    /// fenced in epoch 1, without a leader.
    pub fn new(id: LaneId, replicas: Arc<[LaneReplica]>) -> Self {
        let (epoch, leader) = match replicas[..] {
            [only] => {
                let leader = LaneLeader { broker: only.broker, position: Position::default() };
                (Epoch(0), Some(leader))
            }
            _ => (Epoch(1), None),
        };
        Self {
            id,
            replicas,
            epoch,
            leader,
            previous_replicas: None,
            transfer: None,
            target_replicas: None,
            disk_move: None,
            erasure: None,
            has_loss: false,
            class: LaneClass::default(),
        }
    }

    /// The pool whose shards should run the lane. `None` for an ordinary lane.
    pub fn pool(&self) -> Option<PoolName> {
        self.class.purpose.pool()
    }

    /// The lane's shard on a broker with this layout.
    pub fn shard_in(&self, layout: ShardLayout<'_>) -> ShardId {
        layout.shard_of(self.id, self.class)
    }

    /// Whether the lane is replicated rather than single-replica. The metadata appoints leaders only for replicated
    /// lanes.
    pub fn is_replicated(&self) -> bool {
        self.replicas.len() > 1
            || self.previous_replicas.is_some()
            || self.target_replicas.is_some()
    }

    /// True while a lane that had a single replica is gaining replicas, and the new replicas are still learners.
    pub fn is_leaving_one_replica(&self) -> bool {
        self.replicas.len() == 1 && self.target_replicas.is_some()
    }

    /// Returns where and how the broker has to open its replica, or `None` if the broker has no replica in any set.
    pub fn placement(&self, broker: BrokerId) -> Option<Placement> {
        Some(Placement {
            directory: self.replica_in_any_set(broker)?.directory,
            is_replicated: self.is_replicated(),
            disk_move: self.disk_move.filter(|disk_move| disk_move.broker == broker),
        })
    }

    /// Cancels the transfer or reassignment in progress. A lane that becomes single-replica again gets its leader back.
    pub(super) fn cancel_transfer(&mut self) {
        (self.transfer, self.target_replicas) = (None, None);
        if !self.is_replicated() {
            let broker = self.preferred_leader();
            self.leader = Some(LaneLeader { broker, position: Position::default() });
        }
    }

    /// Begins an epoch with a new replica set. The current set still counts until the reassignment is complete.
    pub(super) fn switch_replicas(&mut self, epoch: Epoch, next: &[LaneReplica]) {
        let next = self.with_present_directories(next);
        (self.epoch, self.leader, self.target_replicas) = (epoch, None, None);
        self.disk_move
            .take_if(|disk_move| next.iter().all(|replica| replica.broker != disk_move.broker));
        self.previous_replicas = Some(std::mem::replace(&mut self.replicas, next));
    }

    /// Returns these replicas with their current directories, because a replica may have moved to another disk since
    /// the set was built.
    pub(super) fn with_present_directories(&self, set: &[LaneReplica]) -> Arc<[LaneReplica]> {
        set.iter().map(|new| *self.replica(new.broker).unwrap_or(new)).collect()
    }

    /// Puts the broker's replica into this directory, in all sets.
    pub(super) fn set_directory(&mut self, broker: BrokerId, directory: DirectoryId) {
        let others = [&mut self.previous_replicas, &mut self.target_replicas].into_iter().flatten();
        for set in others.chain([&mut self.replicas]) {
            let moved = |replica: &LaneReplica| match replica.broker == broker {
                true => LaneReplica { broker, directory },
                false => *replica,
            };
            *set = set.iter().map(moved).collect();
        }
    }

    /// The replica on this broker, if it belongs to the current set.
    pub fn replica(&self, broker: BrokerId) -> Option<&LaneReplica> {
        self.replicas.iter().find(|replica| replica.broker == broker)
    }

    /// The current leader.
    pub fn leader_id(&self) -> Option<BrokerId> {
        self.leader.map(|leader| leader.broker)
    }

    /// The broker that leads whenever it can.
    pub fn preferred_leader(&self) -> BrokerId {
        self.replicas[0].broker
    }

    /// The broker that leads next if it can: the target of a transfer, or else the preferred leader.
    pub fn desired_leader(&self) -> BrokerId {
        self.transfer.map_or(self.preferred_leader(), |transfer| transfer.to)
    }

    /// Moves this replica to the front, which makes it the preferred leader.
    pub(super) fn set_preferred_leader(&mut self, broker: BrokerId) {
        let mut replicas = self.replicas.to_vec();
        // The sort is stable: all other replicas keep their order.
        replicas.sort_by_key(|replica| replica.broker != broker);
        self.replicas = replicas.into();
    }

    /// The replica on this broker, in the current, the previous or the target set.
    pub fn replica_in_any_set(&self, broker: BrokerId) -> Option<&LaneReplica> {
        self.replicas_in_all_sets().find(|replica| replica.broker == broker)
    }

    /// Replicas of the current set, then of the previous and of the target set. A broker can occur more than once.
    pub fn replicas_in_all_sets(&self) -> impl Iterator<Item = &LaneReplica> {
        let others = [&self.previous_replicas, &self.target_replicas].into_iter().flatten();
        self.replicas.iter().chain(others.flat_map(|set| set.iter()))
    }

    /// Replicas that the reassignment adds.
    pub fn adding_replicas(&self) -> impl Iterator<Item = &LaneReplica> {
        let next = self.target_replicas.iter().flat_map(|next| next.iter());
        next.filter(|replica| self.replica(replica.broker).is_none())
    }

    /// Returns false if the record alone shows that [`super::State::apply`] could never have produced it.
    pub(super) fn is_consistent(&self) -> bool {
        let are_sets = is_valid_replica_set(&self.replicas)
            && self.previous_replicas.as_deref().is_none_or(is_valid_replica_set);
        let leads_one_of_them = self.leader_id().is_none_or(|id| self.replica(id).is_some());
        let has_epoch_or_leader = match self.is_replicated() {
            true => self.epoch > Epoch(0),
            false => self.leader.is_some() && self.transfer.is_none(),
        };
        // A transfer targets the current leader if, and only if, it is a reassignment.
        let is_move = self.transfer.is_none_or(|transfer| {
            let is_to_leader =
                self.leader_id() == Some(transfer.to) || self.is_leaving_one_replica();
            self.replica(transfer.to).is_some() && is_to_leader == self.target_replicas.is_some()
        });
        let is_change = self.target_replicas.as_deref().is_none_or(|next| {
            let stays =
                |transfer: LeaderTransfer| next.iter().any(|replica| replica.broker == transfer.to);
            is_valid_replica_set(next)
                && self.previous_replicas.is_none()
                && self.transfer.is_some_and(stays)
        });
        let is_disk_move = self.disk_move.is_none_or(|disk_move| {
            self.replica(disk_move.broker).is_some_and(|replica| replica.directory != disk_move.to)
        });
        are_sets && leads_one_of_them && has_epoch_or_leader && is_move && is_change && is_disk_move
    }
}

/// 1 to `REPLICAS_MAX` replicas, each on a different broker with a valid id.
pub(super) fn is_valid_replica_set(replicas: &[LaneReplica]) -> bool {
    let is_first = |at: usize, replica: &LaneReplica| {
        replica.broker.0 > 0
            && replicas[..at].iter().all(|earlier| earlier.broker != replica.broker)
    };
    (1..=REPLICAS_MAX).contains(&replicas.len())
        && replicas.iter().enumerate().all(|(at, replica)| is_first(at, replica))
}

// In a snapshot, a lane's id follows from the record's position. `has_loss` and `class` are stored in separate parts.
fields!(LaneRecord {
    epoch, leader, replicas, previous_replicas, transfer, target_replicas,
    disk_move(read_optional, write_optional), erasure(read_optional, write_optional)
} without { id, has_loss, class } if LaneRecord::is_consistent);
fields!(LaneReplica { broker, directory });
fields!(DiskMove { broker, to, number });
fields!(LaneLeader { broker, position });
fields!(LeaderTransfer { to, number, makes_preferred });
