//! Durability levels: what must have happened to a batch before it is acknowledged. The level is chosen per request,
//! and the acknowledgment reports the level that was reached.

use std::str::FromStr;

use crate::wire_enum::wire_enum;

wire_enum! {
    /// A durability level. The type is not ordered, because [`Durability::LeaderDurable`] and
    /// [`Durability::QuorumMemory`] cannot be compared. Use [`is_durable`](Self::is_durable) and
    /// [`is_quorum`](Self::is_quorum).
    #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
    pub enum Durability {
        /// No acknowledgment. Errors are still reported.
        None = 0 => "none",
        /// In the leader's memory.
        LeaderMemory = 1 => "leader_memory",
        /// On the leader's disk: covered by a completed fsync. If the followers are faster, the batch is acknowledged
        /// as [`Self::QuorumDurable`] instead.
        LeaderDurable = 2 => "leader_durable",
        /// In the memory of a quorum.
        QuorumMemory = 3 => "quorum_memory",
        /// On the disks of a quorum.
        #[default]
        QuorumDurable = 4 => "quorum_durable",
    }
}

impl Durability {
    /// Whether the broker acknowledges success.
    pub const fn is_acknowledged(self) -> bool {
        !matches!(self, Self::None)
    }

    /// Whether the acknowledgment waits for an fsync.
    pub const fn is_durable(self) -> bool {
        matches!(self, Self::LeaderDurable | Self::QuorumDurable)
    }

    /// Whether the acknowledgment waits for a quorum.
    pub const fn is_quorum(self) -> bool {
        matches!(self, Self::QuorumMemory | Self::QuorumDurable)
    }
}

/// The name is not a durability level.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "not a durability level: expected none, leader_memory, leader_durable, quorum_memory or quorum_durable"
)]
pub struct UnknownDurability;

impl FromStr for Durability {
    type Err = UnknownDurability;

    fn from_str(name: &str) -> Result<Self, UnknownDurability> {
        Self::ALL.into_iter().find(|level| level.name() == name).ok_or(UnknownDurability)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durability_numbers_and_names_round_trip() {
        for (number, level) in (0u8..).zip(Durability::ALL) {
            assert_eq!(level.to_wire(), number);
            assert_eq!(Durability::from_wire(number), Some(level));
            assert_eq!(level.name().parse(), Ok(level));
        }
        assert_eq!(Durability::from_wire(5), None);
        assert_eq!("leader".parse::<Durability>(), Err(UnknownDurability));
        assert_eq!(Durability::default(), Durability::QuorumDurable);
    }
}
