//! The metadata of partitions that are moving to another lane.
//!
//! ```text
//! Planned ─ Start ─▶ Copying ─ Seal ─▶ Sealed ─ Switch ─▶ the partitions are in the target lane
//!                       ▲                 │
//!                       └──── Unseal ─────┘               Cancel ends a move in any phase
//! ```
//! Raft orders the competing ends of an attempt, so the first of Switch, Unseal and Cancel wins. `plan.rs` chooses the
//! target lanes, and `state/moves.rs` applies the commands. The rules are in `broker/testing/model/README.md`.

mod plan;
mod seals;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use corelog_base::codec::{fields, variants};
use corelog_protocol::ids::{Epoch, LaneId, PartitionId};
use corelog_protocol::message::{MOVE_PARTITIONS_MAX, MOVES_MAX, SEAL_TIMEOUT_MS_MAX};

pub use self::plan::{Destination, MoveError, Selection, addable_lanes};
pub use self::seals::SealTimers;

/// Partitions that move together.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Route {
    pub source: LaneId,
    pub target: LaneId,
    /// From 1 to `MOVE_PARTITIONS_MAX` partitions, sorted. They may belong to several topics.
    pub partitions: Vec<PartitionId>,
}

/// An unfinished move.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// Derived from the metadata version that planned the move, so it is never reused.
    pub id: u64,
    pub route: Route,
    pub phase: Phase,
    /// Number of seals so far. Messages name their attempt, so that late ones are ignored.
    pub attempt: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    Planned,
    /// The target lane has the partitions in its log, but does not serve them.
    Copying,
    /// The source lane pauses writes. The controller leader unseals the move after the timeout.
    Sealed {
        timeout_ms: u32,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveStep {
    Start,
    Seal {
        attempt: u32,
        timeout_ms: u32,
    },
    Unseal {
        attempt: u32,
    },
    /// The target lane has committed everything from this attempt. `source_epoch` is the epoch of the source's log, which
    /// the metadata does not know for a single-replica lane.
    Switch {
        attempt: u32,
        source_epoch: Epoch,
    },
    Cancel,
}

/// The cluster's unfinished moves.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Moves {
    /// The started moves come first. There are only a few of them, so a lookup on the write path is cheap however many
    /// moves are planned.
    list: Arc<Vec<Arc<Move>>>,
}

impl Route {
    /// Whether the partition moves. A queue's state partition moves together with its partition.
    pub fn contains(&self, partition: PartitionId) -> bool {
        self.partitions.binary_search(&partition.without_queue_state()).is_ok()
    }

    /// Each partition, followed by the partition that stores the state of its queues.
    pub fn with_queue_states(&self) -> impl Iterator<Item = PartitionId> {
        self.partitions.iter().flat_map(|partition| [*partition, partition.queue_state()])
    }

    fn is_valid(&self) -> bool {
        self.source != self.target
            && (1..=MOVE_PARTITIONS_MAX).contains(&self.partitions.len())
            && self.partitions.is_sorted_by(|one, next| one < next)
    }
}

impl Move {
    pub(crate) fn new(version: u64, index: usize, route: Route) -> Self {
        let id = version.wrapping_mul(MOVES_MAX as u64) + index as u64;
        Self { id, route, phase: Phase::Planned, attempt: 0 }
    }

    /// Whether the command with this metadata version has planned the move.
    pub fn is_planned_in(&self, version: u64) -> bool {
        self.id / MOVES_MAX as u64 == version
    }

    pub fn is_sealed(&self) -> bool {
        matches!(self.phase, Phase::Sealed { .. })
    }

    pub fn is_sealed_in(&self, attempt: u32) -> bool {
        self.is_sealed() && self.attempt == attempt
    }
}

impl Moves {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub fn iter(&self) -> impl ExactSizeIterator<Item = &Move> {
        self.list.iter().map(Arc::as_ref)
    }

    pub fn get(&self, id: u64) -> Option<&Move> {
        self.iter().find(|unfinished| unfinished.id == id)
    }

    /// The moves that are copying or sealed.
    #[inline]
    pub fn started(&self) -> impl Iterator<Item = &Move> {
        self.iter().take_while(|unfinished| unfinished.phase != Phase::Planned)
    }

    /// The moves that are started here, but not in `other`.
    pub(crate) fn started_except(&self, other: &Self) -> impl Iterator<Item = &Move> {
        self.started().filter(|own| other.started().all(|other| other.id != own.id))
    }

    /// The partition's move, if it has been started.
    #[inline]
    pub fn started_for(&self, partition: PartitionId) -> Option<&Move> {
        self.started().find(|unfinished| unfinished.route.contains(partition))
    }

    /// The partitions of all moves.
    pub fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.iter().flat_map(|unfinished| unfinished.route.partitions.iter().copied())
    }

    /// Adds a move, or replaces the one with the same id.
    pub(crate) fn set(&mut self, changed: Move) {
        self.remove(changed.id);
        let key = |unfinished: &Move| (unfinished.phase == Phase::Planned, unfinished.id);
        let at = self.list.partition_point(|unfinished| key(unfinished) < key(&changed));
        Arc::make_mut(&mut self.list).insert(at, Arc::new(changed));
    }

    pub(crate) fn remove(&mut self, id: u64) {
        Arc::make_mut(&mut self.list).retain(|unfinished| unfinished.id != id);
    }
}

fn read_timeout(
    reader: &mut corelog_base::codec::Reader<'_>,
) -> Result<u32, corelog_base::codec::DecodeError> {
    reader.get_if(|ms| *ms <= SEAL_TIMEOUT_MS_MAX)
}

fields!(Route { source, target, partitions } if Route::is_valid);
fields!(Move { id, route, phase, attempt });
variants!(Phase {
    0 => Planned,
    1 => Copying,
    2 => Sealed { timeout_ms(read_timeout) },
});
variants!(MoveStep {
    0 => Start,
    1 => Seal { attempt, timeout_ms(read_timeout) },
    2 => Unseal { attempt },
    3 => Switch { attempt, source_epoch },
    4 => Cancel,
});
