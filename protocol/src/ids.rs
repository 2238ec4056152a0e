//! Identifiers that are sent and stored. Each has its own type, so that an offset cannot be mistaken for an LSN.

use std::fmt;

use crate::time::Wall;

macro_rules! identifiers {
    ($( $(#[$doc:meta])* $name:ident($inner:ty); )*) => { $(
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.0)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }
    )* };
}

macro_rules! position {
    ($name:ident) => {
        impl $name {
            /// Returns the next position.
            ///
            /// # Panics
            /// At `u64::MAX`, which no log reaches: it would take 584,000 years at a million entries per second.
            #[must_use]
            #[inline]
            pub const fn next(self) -> Self {
                self.advance(1)
            }

            /// Returns the position `count` after this one.
            #[must_use]
            #[inline]
            pub const fn advance(self, count: u64) -> Self {
                match self.0.checked_add(count) {
                    Some(value) => Self(value),
                    None => panic!("position overflow"),
                }
            }
        }
    };
}

identifiers! {
    /// Position of a record in its partition. Counted from 0 without holes.
    Offset(u64);

    /// Log sequence number: position of an entry in its lane. Counted from 0 without holes.
    Lsn(u64);

    /// A leadership period of a lane, like Raft's term. Monotonically increasing. 0 means "none yet".
    Epoch(u64);

    /// A partition of a topic. Unique in the cluster, and never reused.
    PartitionId(u32);

    /// A topic. Unique in the cluster, and never reused after a deletion.
    TopicId(u32);

    /// A lane: a replicated, segmented log that holds many partitions. Lane 0 holds the metadata.
    LaneId(u32);

    /// A shard: the part of a broker that runs on one CPU core. `ShardId::ANY` in a preamble means "the shard that
    /// accepts the connection".
    ShardId(u16);

    /// A cluster. Chosen at random when its first broker starts.
    ClusterId(u128);

    /// A broker of a cluster. Chosen by the operator. 0 means "none".
    BrokerId(u32);

    /// One lifetime of a broker's data directories. Changes when they are recreated.
    Incarnation(u64);

    /// A producer's identity for deduplication. Below 2^63, or [`ProducerId::NONE`].
    ProducerId(u64);
}

position!(Offset);
position!(Lsn);
position!(Epoch);

impl PartitionId {
    /// This bit is set in the ids of state partitions. Those partitions belong to no topic, and clients cannot name
    /// them.
    const QUEUE_STATE: u32 = 1 << 31;

    /// All topic partitions have ids below this.
    pub const END: Self = Self(Self::QUEUE_STATE - 1);

    /// Returns the partition that stores the state of this partition's queues. Both partitions are in the same lane.
    #[must_use]
    pub const fn queue_state(self) -> Self {
        Self(self.0 | Self::QUEUE_STATE)
    }

    /// The inverse of [`Self::queue_state`]. A topic partition is returned unchanged.
    #[must_use]
    pub const fn without_queue_state(self) -> Self {
        Self(self.0 & !Self::QUEUE_STATE)
    }
}

impl ProducerId {
    /// Marks a batch that is not deduplicated. Equivalent to Kafka's -1.
    pub const NONE: Self = Self(u64::MAX);

    /// The maximum producer id.
    pub const MAX: Self = Self(i64::MAX as u64);

    const RANDOM_BITS: u32 = 38;
    const EVICTABLE: u64 = 1 << Self::RANDOM_BITS;

    /// Returns a new id: 24 bits of the time, in units of 64 ms, a zero bit, and 38 bits of `random`.
    ///
    /// When a broker evicts producers, it remembers their ids only as a few ranges. A purely random id could fall into
    /// one of those ranges, and a retry of the new producer's first batch would then be mistaken for a retry from an
    /// evicted producer. The time bits keep a new id out of the ranges.
    #[must_use]
    pub const fn draw(now: Wall, random: u64) -> Self {
        let time = (now.0 as u64 / 64) << (Self::RANDOM_BITS + 1);
        Self((time | random >> (u64::BITS - Self::RANDOM_BITS)) & Self::MAX.0)
    }

    /// Returns a new id that a full producer table may evict whenever it has no open transaction. That is safe for a
    /// native producer, which flags its retries, and for a transactional one, which retries only within its transaction.
    /// Kafka's other producers need their entry to recognize a retry.
    #[must_use]
    pub const fn draw_evictable(now: Wall, random: u64) -> Self {
        Self(Self::draw(now, random).0 | Self::EVICTABLE)
    }

    /// Whether the id is from [`Self::draw_evictable`].
    #[must_use]
    pub const fn is_evictable(self) -> bool {
        self.0 & Self::EVICTABLE != 0
    }
}

impl ShardId {
    /// In a preamble, asks to be served by whichever shard accepts the connection.
    pub const ANY: Self = Self(u16::MAX);
}

impl LaneId {
    /// The lane that holds the cluster's metadata. Always on shard 0.
    pub const METADATA: Self = Self(0);

    /// Returns the shard that would hold this lane's replica on a broker with `shards` shards. The metadata is on shard
    /// 0; the other lanes are assigned round-robin.
    ///
    /// This applies to a cluster without pools. See [`ShardLayout`](crate::pool::ShardLayout) for the general rule.
    ///
    /// # Panics
    /// If `shards` is 0.
    #[must_use]
    pub const fn shard(self, shards: u16) -> ShardId {
        assert!(shards > 0, "a broker has shards");
        match self.0.checked_sub(1) {
            None => ShardId(0),
            Some(turn) => ShardId((turn % shards as u32) as u16),
        }
    }
}

/// The end of a log. As in Raft, positions are compared by last epoch, then by length. Of two logs, the one with the
/// greater position has every committed entry of the other. The default is the empty log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct Position {
    /// Epoch of the last entry. 0 in an empty log.
    pub epoch: Epoch,
    /// LSN after the last entry.
    pub end: Lsn,
}

/// Tells a broker under which of a topic's names a producer knows the topic.
///
/// A topic keeps its partition ids when it is undeleted under another name. Without the tag, a producer that was idle
/// meanwhile would write to the renamed topic instead of the one that now has the name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct NameTag(u8);

impl NameTag {
    /// The default value, which matches every name.
    pub const UNSTATED: Self = Self(0);
    /// The highest tag. A `Produce` has three bits for it.
    const MAX: u8 = 7;

    /// The tag of a topic that has been renamed this many times.
    #[must_use]
    pub const fn after_renames(renames: u8) -> Self {
        Self(1 + renames % Self::MAX)
    }

    /// Whether a batch with this tag is meant for a topic whose tag is `current`.
    #[must_use]
    #[inline]
    pub const fn matches(self, current: Self) -> bool {
        self.0 == 0 || self.0 == current.0
    }

    /// Reads the number on the wire. Returns `None` if it is above 7.
    #[must_use]
    #[inline]
    pub const fn from_wire(number: u8) -> Option<Self> {
        if number <= Self::MAX { Some(Self(number)) } else { None }
    }

    /// Returns the number on the wire.
    #[must_use]
    #[inline]
    pub const fn to_wire(self) -> u8 {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identifiers_print_type_in_debug_and_number_in_display() {
        assert_eq!(format!("{:?}", Offset(7)), "Offset(7)");
        assert_eq!(format!("{}", Lsn(9)), "9");
        assert_eq!(Offset(7).next(), Offset(8));
        assert_eq!(Lsn(7).advance(3), Lsn(10));
    }

    #[test]
    fn lanes_are_assigned_round_robin_and_metadata_to_shard_0() {
        let dealt = |shards| (0..6).map(|lane| LaneId(lane).shard(shards).0).collect::<Vec<_>>();
        assert_eq!(dealt(2), [0, 0, 1, 0, 1, 0]);
        assert_eq!(dealt(1), [0; 6]);
        assert_eq!(LaneId(u32::MAX).shard(u16::MAX), ShardId(65_534));
    }

    #[test]
    fn position_with_higher_epoch_is_greater_than_longer_log() {
        let old = Position { epoch: Epoch(1), end: Lsn(9) };
        let new = Position { epoch: Epoch(2), end: Lsn(3) };
        assert!(new > old && old > Position::default());
    }
}
