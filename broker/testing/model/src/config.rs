//! Bounds of an exploration, and the bug planted in it.

use crate::planted::Planted;

/// Highest epoch that the model supports. An exploration may use fewer.
pub const EPOCH_MAX: usize = 4;

/// Bounds of one exploration. Every sequence of steps within them is tried.
#[derive(Clone, Copy, Debug)]
pub struct Config {
    /// Replicas of the lane at the start.
    pub replicas: u8,
    /// Additional replicas with empty disks, which may become learners and join the replica set through a change.
    pub spares: u8,
    /// Whether spares follow a leader before they join the set. If not, they join with an empty log, and safety must
    /// still hold.
    pub learners: bool,
    /// Highest epoch.
    pub epochs: u8,
    /// Maximum number of entries in a log, including epoch starts.
    pub entries: u8,
    /// Number of crashes, over all replicas.
    pub crashes: u8,
    /// Whether a crash may tear an entry that was not fsynced and keep a later one. Otherwise a crash keeps a prefix of
    /// those entries.
    pub torn: bool,
    /// Number of durable entries that become unreadable, over all replicas.
    pub rots: u8,
    /// Number of lost disks.
    pub wipes: u8,
    /// Number of disks that are replaced with an empty one.
    pub retirements: u8,
    /// Number of replica set changes.
    pub changes: u8,
    /// Size of the replica set after a change. With the same size one replica is replaced; otherwise some join or leave.
    pub replicas_after: u8,
    /// Whether a change waits for a leader that stays in the set, has fsynced its log, and appends nothing more in its
    /// epoch.
    pub pauses_appends: bool,
    /// Whether a truncation takes effect before it is durable, so that a crash may undo it.
    pub lazy_truncation: bool,
    /// The planted bug.
    pub planted: Planted,
}

impl Config {
    /// Three replicas without crashes or disk faults. Messages may be late, lost, reordered and duplicated.
    pub const fn new(epochs: u8, entries: u8) -> Config {
        Config {
            replicas: 3,
            spares: 0,
            learners: false,
            epochs,
            entries,
            crashes: 0,
            torn: false,
            rots: 0,
            wipes: 0,
            retirements: 0,
            changes: 0,
            replicas_after: 3,
            pauses_appends: false,
            lazy_truncation: false,
            planted: Planted::Nothing,
        }
    }

    /// Adds crashes that keep a prefix of the entries that were not fsynced.
    pub const fn crashes(self, crashes: u8) -> Config {
        Config { crashes, ..self }
    }

    /// Adds crashes that may also tear an entry and leave a hole in the log.
    pub const fn torn(self, crashes: u8) -> Config {
        Config { crashes, torn: true, ..self }
    }

    /// Adds durable entries that become unreadable.
    pub const fn rots(self, rots: u8) -> Config {
        Config { rots, ..self }
    }

    /// Adds lost disks.
    pub const fn wipes(self, wipes: u8) -> Config {
        Config { wipes, ..self }
    }

    /// Adds disks that are replaced with an empty one. Cannot be combined with lost disks or a replica set change.
    pub const fn retirements(self, retirements: u8) -> Config {
        Config { retirements, ..self }
    }

    /// Adds one spare replica and one replica set change.
    pub const fn change(self) -> Config {
        Config { spares: 1, changes: 1, ..self }
    }

    /// Adds one change of the replica set, from one size to another. At most five replicas.
    pub const fn resize(self, from: u8, to: u8) -> Config {
        Config {
            replicas: from,
            replicas_after: to,
            spares: to.saturating_sub(from),
            changes: 1,
            ..self
        }
    }

    /// Makes a change wait for a leader that has paused its appends.
    pub const fn paused(self) -> Config {
        Config { pauses_appends: true, ..self }
    }

    /// Lets spares follow the leader before they join.
    pub const fn learners(self) -> Config {
        Config { learners: true, ..self }
    }

    /// Lets a crash undo truncations that were not fsynced.
    pub const fn lazy_truncation(self) -> Config {
        Config { lazy_truncation: true, ..self }
    }

    /// Plants a bug.
    pub const fn plant(self, planted: Planted) -> Config {
        Config { planted, ..self }
    }

    pub(crate) fn has(&self, planted: Planted) -> bool {
        self.planted == planted
    }
}
