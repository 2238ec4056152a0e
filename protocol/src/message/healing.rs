//! The state of self-healing, in which the controller rebuilds lost replicas and spreads them across brokers without an
//! operator's command.

use flatbuffers::{FlatBufferBuilder, WIPOffset};

use super::fields::{Field, Mirror, tables};
use crate::generated::cluster as wire;
use crate::malformed::MalformedError;
use crate::wire_enum::wire_enum;

wire_enum! {
    /// What self-healing is currently doing, or why it is doing nothing.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
    pub enum HealingState {
        /// Self-healing is disabled, because the controller has `cluster.replace_after_ms = 0`.
        #[default]
        Off = 0 => "off",
        /// An operator has paused self-healing.
        Paused = 1 => "paused",
        /// There is nothing to do.
        Idle = 2 => "idle",
        /// A broker or a disk is absent, and may come back.
        Waiting = 3 => "waiting",
        /// Lost replicas are being rebuilt elsewhere.
        Rebuilding = 4 => "rebuilding",
        /// A broker will get more replicas once the cluster has been stable for a while.
        Settling = 5 => "settling",
        /// Replicas and leaders are moving to brokers that have less than their fair share.
        Sharing = 6 => "sharing",
        /// An operator's command is replacing the lost replicas.
        LeftToOperator = 7 => "left_to_operator",
        /// Many brokers have vanished at once. A network or power outage is a more likely cause than disk failures.
        TooManyAbsent = 8 => "too_many_absent",
        /// No broker can take a lost replica.
        NoBroker = 9 => "no_broker",
        /// No disk has space for a lost replica.
        NoRoom = 10 => "no_room",
        /// A lane with a lost replica has no quorum to copy from.
        NoQuorum = 11 => "no_quorum",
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
