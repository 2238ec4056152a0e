//! The state of healing: the controller's work of rebuilding lost replicas and spreading them, without a command.

use flatbuffers::{FlatBufferBuilder, WIPOffset};

use super::fields::{Field, Mirror, tables};
use crate::generated::cluster as wire;
use crate::malformed::MalformedError;

/// The work that healing does now, or the reason for which it does none.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum HealingState {
    /// The controller has `cluster.replace_after_ms = 0`.
    #[default]
    Off,
    /// An operator has paused it.
    Paused,
    /// Nothing is to do.
    Idle,
    /// A broker or a disk is absent, and may come back.
    Waiting,
    /// Lost replicas are being copied to other places.
    Rebuilding,
    /// A broker is due more replicas, once the cluster has been steady for a while.
    Settling,
    /// Replicas and leaders move to the brokers that lack their share.
    Sharing,
    /// An operator's command is replacing the lost replicas.
    LeftToOperator,
    /// Many brokers have vanished at once. The cause is more likely the network or the power than their disks.
    TooManyAbsent,
    /// No broker can take a lost replica.
    NoBroker,
    /// No disk has room for a lost replica.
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
    /// State of healing, as the controller reports it.
    #[derive(Copy)]
    HealingStatus, HealingStatusArgs {
        /// The present work, or the reason for none.
        state: HealingState,
        /// Replicas that have been absent for `cluster.replace_after_ms`, and have no complete successor yet.
        replicas_lost: u32,
        /// Time until the work begins, in the states `Waiting` and `Settling`.
        wait_ms: u64,
    };
}
