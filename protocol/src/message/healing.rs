//! The state of self-healing, in which the controller rebuilds lost replicas and spreads them across brokers without an
//! operator's command.

use flatbuffers::{FlatBufferBuilder, WIPOffset};

use super::fields::{Field, Mirror, tables};
use crate::generated::cluster as wire;
use crate::malformed::MalformedError;

/// What self-healing is currently doing, or why it is doing nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum HealingState {
    /// Self-healing is disabled, because the controller has `cluster.replace_after_ms = 0`.
    #[default]
    Off,
    /// An operator has paused self-healing.
    Paused,
    /// There is nothing to do.
    Idle,
    /// A broker or a disk is absent, and may come back.
    Waiting,
    /// Lost replicas are being rebuilt elsewhere.
    Rebuilding,
    /// A broker will get more replicas once the cluster has been stable for a while.
    Settling,
    /// Replicas and leaders are moving to brokers that have less than their fair share.
    Sharing,
    /// An operator's command is replacing the lost replicas.
    LeftToOperator,
    /// Many brokers have vanished at once. A network or power outage is a more likely cause than disk failures.
    TooManyAbsent,
    /// No broker can take a lost replica.
    NoBroker,
    /// No disk has space for a lost replica.
    NoRoom,
    /// A lane with a lost replica has no quorum to copy from.
    NoQuorum,
}

impl HealingState {
    /// All states, in the order of their numbers on the wire.
    pub const ALL: [Self; 12] = [
        Self::Off,
        Self::Paused,
        Self::Idle,
        Self::Waiting,
        Self::Rebuilding,
        Self::Settling,
        Self::Sharing,
        Self::LeftToOperator,
        Self::TooManyAbsent,
        Self::NoBroker,
        Self::NoRoom,
        Self::NoQuorum,
    ];

    /// The name in JSON, metrics and logs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Paused => "paused",
            Self::Idle => "idle",
            Self::Waiting => "waiting",
            Self::Rebuilding => "rebuilding",
            Self::Settling => "settling",
            Self::Sharing => "sharing",
            Self::LeftToOperator => "left_to_operator",
            Self::TooManyAbsent => "too_many_absent",
            Self::NoBroker => "no_broker",
            Self::NoRoom => "no_room",
            Self::NoQuorum => "no_quorum",
        }
    }
}

tables! {
    /// The self-healing state, as reported by the controller.
    #[derive(Copy)]
    HealingStatus, HealingStatusArgs {
        /// The current activity, or the reason for inactivity.
        state: HealingState,
        /// Replicas that have been absent for `cluster.replace_after_ms`, and have no complete replacement yet.
        replicas_lost: u32,
        /// Time until the work starts, in the `Waiting` and `Settling` states.
        wait_ms: u64,
    };
}
