//! One state of the model: the replicas, the controller, the messages in flight, and the records that clients have
//! seen.
//!
//! A message is a fact, not a packet: once sent, it can be received at any later time, in any order, any number of
//! times, or never. So delay, reordering, duplication and loss need no steps of their own. Facts that can no longer be
//! used are removed (`tidy`), so that states with equal futures are equal.
//!
//! Replicas differ only by their index. States that differ only by a permutation of the replicas have the same hash,
//! which is the symmetry reduction.

use std::hash::{Hash, Hasher};

use crate::config::{Config, EPOCH_MAX};
use crate::log::{Entry, LSN_MAX, Log, Position};

/// Role of a replica in an epoch. Lost in a crash.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// No role: the replica waits for a leader, or to be appointed.
    #[default]
    Waiting,
    /// The replica follows the leader of this epoch, and its log matches the leader's.
    Following(u8),
    /// The replica leads this epoch. `life` is 0 unless a bug is planted.
    Leading { epoch: u8, life: u8 },
}

/// Response to a fence. It covers only durable entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Answer {
    /// Every entry through this position is durable and readable.
    pub readable_end: Position,
    /// Upper bound of the entries that this replica has ever acknowledged. Above `readable_end` only if an entry is
    /// unreadable.
    pub acked_bound: Position,
}

/// A replica's disk before a truncation: the log and the accepted epoch, which are recorded together.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BeforeTruncation {
    /// The log, including the truncated entries.
    pub log: Log,
    /// The accepted epoch.
    pub accepted: u8,
}

/// One replica, with the messages that concern it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Replica {
    /// The replica's copy of the lane.
    pub log: Log,
    /// State that a crash would restore, while a truncation is not durable.
    pub before_truncation: Option<BeforeTruncation>,
    /// Highest promised epoch, in memory.
    pub promised: u8,
    /// Highest promised epoch, on disk. Equal to the one in memory unless a bug is planted.
    pub promised_durably: u8,
    /// Highest epoch in which the replica accepted entries or led. Durable before the first entry is acknowledged or
    /// sent.
    pub accepted: u8,
    /// The replica's role.
    pub role: Role,
    /// Appointment in flight: the replica was appointed leader of this epoch, for this position.
    pub appointed: Option<(u8, Position)>,
    /// Highest LSN that the replica has acknowledged in each epoch whose leader may still count it.
    pub acked: [u8; EPOCH_MAX + 1],
    /// Responses to the current epoch's fence. Each may still be in flight.
    pub answers: Vec<Answer>,
    /// Bitmask of the epochs in which this replica is in the replica set. Bit 0 means that it has been in some set.
    pub member_epochs: u8,
    /// Whether the replica is in the previous set, which still counts.
    pub is_in_previous_set: bool,
    /// Whether the replica has lost its disk. It does not participate until an empty one is admitted.
    pub has_lost_disk: bool,
    /// The epoch that a retired disk of this replica has promised, while its leader may still count that disk.
    pub retired_in: Option<u8>,
    /// A retired disk may have acknowledged entries through this LSN, which the new disk has not fsynced yet.
    pub copies_through: Option<u8>,
}

impl Replica {
    /// Whether the replica is in the replica set of `epoch`.
    pub fn is_member(&self, epoch: u8) -> bool {
        self.member_epochs & (1 << epoch) != 0
    }
}

/// The committed entry at one LSN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Committed {
    /// The entry that clients see.
    pub entry: Entry,
    /// Lowest epoch whose leader has committed it.
    pub epoch: u8,
}

/// A property that a step has violated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Violation {
    /// I1, I3: an LSN was committed with a different entry than before.
    CommittedChanged,
    /// I1, I8: a later leader lacks a committed entry.
    CommittedLost,
    /// I7: an epoch had a second leader.
    SecondLeader,
    /// I7: a replica acknowledged entries that do not match the leader's log.
    AckUnequal,
    /// I8: a committed entry was truncated.
    CommittedTruncated,
}

/// The state of the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    /// The replicas, by id.
    pub replicas: Vec<Replica>,
    /// Metadata: the current epoch of the lane.
    pub epoch: u8,
    /// Metadata: whether that epoch has a leader.
    pub has_leader: bool,
    /// The log of each epoch's leader. Every entry in it has been sent to all replicas.
    pub leader_logs: [Log; EPOCH_MAX + 1],
    /// Committed entries by LSN, as clients see them.
    pub committed: [Option<Committed>; LSN_MAX],
    /// Crashes that the bounds still allow.
    pub crashes: u8,
    /// Entries that may still become unreadable.
    pub rots: u8,
    /// Disks that may still be lost.
    pub wipes: u8,
    /// Disks that may still be retired.
    pub retirements: u8,
    /// Replica set changes that may still be requested.
    pub changes: u8,
    /// The first violated property. No step follows it.
    pub violation: Option<Violation>,
}

impl Hash for State {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut order: [usize; 5] = [0, 1, 2, 3, 4];
        let order = &mut order[..self.replicas.len()];
        order.sort_unstable_by(|&left, &right| self.replicas[left].cmp(&self.replicas[right]));
        for &index in order.iter() {
            self.replicas[index].hash(state);
        }
        let left = [
            self.epoch,
            u8::from(self.has_leader),
            self.crashes,
            self.rots,
            self.wipes,
            self.retirements,
            self.changes,
        ];
        state.write(&left);
        self.leader_logs.hash(state);
        self.committed.hash(state);
        self.violation.hash(state);
    }
}

impl State {
    /// The initial state: epoch 1 has begun, replica 0 is appointed its leader, and all logs are empty.
    pub fn first(config: &Config) -> State {
        let mut replicas = vec![Replica::default(); usize::from(config.replicas + config.spares)];
        for replica in &mut replicas[..usize::from(config.replicas)] {
            replica.promised = 1;
            replica.promised_durably = 1;
            replica.member_epochs = 1 << 1 | 1;
        }
        replicas[0].appointed = Some((1, Position::default()));
        State {
            replicas,
            epoch: 1,
            has_leader: true,
            leader_logs: Default::default(),
            committed: Default::default(),
            crashes: config.crashes,
            rots: config.rots,
            wipes: config.wipes,
            retirements: config.retirements,
            changes: config.changes,
            violation: None,
        }
    }

    /// The replica that leads `epoch` now.
    pub fn leader_of(&self, epoch: u8) -> Option<usize> {
        self.replicas.iter().position(
            |replica| matches!(replica.role, Role::Leading { epoch: e, .. } if e == epoch),
        )
    }

    /// LSN through which entries are committed.
    pub fn committed_end(&self) -> u8 {
        self.committed.iter().take_while(|committed| committed.is_some()).count() as u8
    }

    /// Records a violation. Only the first one is kept.
    pub(crate) fn record_violation(&mut self, broken: Violation) {
        self.violation.get_or_insert(broken);
    }

    /// Removes facts that can no longer make a difference.
    pub(crate) fn tidy(&mut self) {
        for epoch in 1..=self.epoch {
            if self.leader_of(epoch).is_none() {
                for replica in &mut self.replicas {
                    replica.acked[usize::from(epoch)] = 0;
                }
            }
            let named = |replica: &Replica| replica.appointed.is_some_and(|(e, _)| e == epoch);
            if epoch < self.epoch
                && self.leader_of(epoch).is_none()
                && !self.replicas.iter().any(named)
            {
                for replica in &mut self.replicas {
                    replica.member_epochs &= !(1 << epoch);
                    replica.retired_in.take_if(|retired_in| *retired_in == epoch);
                }
            }
            let joinable = self.replicas.iter().any(|replica| {
                let takes_part = match replica.role {
                    Role::Waiting => false,
                    Role::Following(e) | Role::Leading { epoch: e, .. } => e == epoch,
                };
                !replica.has_lost_disk && (replica.promised <= epoch || takes_part)
            });
            if !joinable {
                self.leader_logs[usize::from(epoch)] = Log::default();
            }
        }
    }
}
