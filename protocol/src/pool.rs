//! Pools of reserved cores, and the rule that assigns each lane to a shard on a broker.
//!
//! Pools occupy a broker's last shards. The remaining shards, and the lanes that belong to no pool, are called
//! ordinary. Brokers and clients compute shards with [`ShardLayout`].
//!
//! ```text
//! 3 shards, the last one in the pool "fast"
//! lane      1  2  3  4  5     6  7
//! made for  -  -  -  -  fast  -  -
//! shard     0  1  0  1  2     0  1
//! ```
//!
//! A lane's shard depends only on the broker's settings, and on facts that are fixed when the lane is created, so an
//! open log never moves to another thread.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::ids::{LaneId, ShardId};

/// The topic config that names a pool. It can be set only when the topic is created.
pub const POOL_CONFIG: &str = "pool";
/// Maximum number of pools of a broker.
pub const POOLS_MAX: usize = 16;
/// Maximum number of existing lanes that a broker can assign to its pools.
pub const GIVEN_LANES_MAX: usize = 64;
/// By default, a broker leads at most this many ordinary lanes, until it has so many partitions that it needs more.
/// Each shard fsyncs separately, so spreading a light load over more shards would cost more fsyncs.
pub const FIRST_LANES_MAX: u16 = 8;

const NAME_BYTES_MAX: usize = 32;

/// The name of a pool: 1 to 32 characters from `[a-z0-9_-]`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct PoolName([u8; NAME_BYTES_MAX]);

/// The text is not a valid [`PoolName`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("the name of a pool has 1 to 32 characters of [a-z0-9_-]")]
pub struct PoolNameError;

impl PoolName {
    /// The name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.0).unwrap_or_default().trim_end_matches('\0')
    }
}

impl FromStr for PoolName {
    type Err = PoolNameError;

    fn from_str(text: &str) -> Result<Self, PoolNameError> {
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'-');
        if text.is_empty() || !text.bytes().all(is_allowed) {
            return Err(PoolNameError);
        }

        let mut bytes = [0; NAME_BYTES_MAX];
        bytes.get_mut(..text.len()).ok_or(PoolNameError)?.copy_from_slice(text.as_bytes());
        Ok(Self(bytes))
    }
}

impl fmt::Display for PoolName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for PoolName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.as_str())
    }
}

/// A pool on one broker. It changes only with a restart.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// The pool's name, which is the same on all brokers that have the pool.
    pub name: PoolName,
    /// Number of reserved shards, at least 1.
    pub shards: u16,
    /// Lanes that were not created for a pool, but that run on this pool's shards and keep their existing topics.
    pub lanes: Vec<LaneId>,
    /// The data directory that is reserved for the pool's lanes.
    pub disk: Option<u16>,
}

impl Pool {
    /// A pool with no assigned lanes and no dedicated data directory.
    #[must_use]
    pub fn new(name: PoolName, shards: u16) -> Self {
        Self { name, shards, lanes: Vec::new(), disk: None }
    }
}

/// Determines which new partitions are placed in a lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LanePurpose {
    /// The lane holds topics that have no pool.
    #[default]
    Ordinary,
    /// The lane was created for this pool's topics. This never changes.
    MadeFor(PoolName),
    /// A broker lists the lane in [`Pool::lanes`]. As long as any broker lists the lane, no new topics are placed in
    /// it.
    GivenTo(PoolName),
}

impl LanePurpose {
    /// The purpose of the lanes that can hold a topic with this config.
    #[must_use]
    pub fn of_topic(pool: Option<PoolName>) -> Self {
        pool.map_or(Self::Ordinary, Self::MadeFor)
    }

    /// The pool whose shards should run the lane.
    #[must_use]
    pub fn pool(self) -> Option<PoolName> {
        match self {
            Self::Ordinary => None,
            Self::MadeFor(pool) | Self::GivenTo(pool) => Some(pool),
        }
    }

    /// Like [`Self::pool`], but `None` for a lane that began as an ordinary one.
    #[must_use]
    pub fn made_for(self) -> Option<PoolName> {
        self.pool().filter(|_| matches!(self, Self::MadeFor(_)))
    }
}

/// The properties that determine a lane's shard, apart from the lane's number. The default suits a cluster without
/// pools.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LaneClass {
    /// The lane's relation to a pool.
    pub purpose: LanePurpose,
    /// Number of earlier lanes whose [`LanePurpose::made_for`] differs from this lane's. They are not counted when
    /// lanes are assigned to shards round-robin. Otherwise they would use up positions in the rotation, and could leave
    /// a shard without a lane.
    pub skipped: u32,
}

/// The shards of one broker: first the ordinary ones, then those of each pool.
#[derive(Clone, Copy, Debug)]
pub struct ShardLayout<'a> {
    shards: u16,
    pools: &'a [Pool],
}

impl<'a> ShardLayout<'a> {
    /// Creates a layout. `shards` includes the pools' shards. Untrusted values must pass [`Self::check`].
    #[must_use]
    pub fn new(shards: u16, pools: &'a [Pool]) -> Self {
        Self { shards, pools }
    }

    /// The layout of a broker without pools.
    #[must_use]
    pub fn plain(shards: u16) -> Self {
        Self::new(shards, &[])
    }

    /// Checks that the pools are consistent with the shard count and with each other.
    ///
    /// # Errors
    /// A message for the operator that states the violated rule.
    pub fn check(self) -> Result<(), &'static str> {
        let pools = self.pools.iter();
        let lanes = pools.clone().flat_map(|pool| &pool.lanes);
        if pools.len() > POOLS_MAX || lanes.clone().count() > GIVEN_LANES_MAX {
            return Err("a broker has at most 16 pools, which list at most 64 lanes");
        }
        if pools.clone().any(|pool| pool.shards == 0) {
            return Err("each pool needs at least one shard");
        }
        if self.ordinary_shards() == 0 {
            return Err(
                "shard 0 has the metadata and stays outside the pools, so reserve fewer shards or add cores",
            );
        }
        if has_repeats(pools.clone().map(|pool| pool.name)) {
            return Err("each pool needs a unique name");
        }
        if has_repeats(pools.filter_map(|pool| pool.disk)) {
            return Err("two pools cannot reserve the same data directory");
        }
        if has_repeats(lanes.chain([&LaneId::METADATA])) {
            return Err("a lane can be listed only once, and lane 0 not at all");
        }
        Ok(())
    }

    /// Number of shards outside all pools.
    #[must_use]
    pub fn ordinary_shards(self) -> u16 {
        self.pools.iter().fold(self.shards, |left, pool| left.saturating_sub(pool.shards))
    }

    /// Number of shards in a pool, or of ordinary shards for `None`. 0 if the broker lacks the pool.
    #[must_use]
    pub fn shard_count(self, pool: Option<PoolName>) -> u16 {
        let Some(name) = pool else { return self.ordinary_shards() };
        self.pools.iter().find(|pool| pool.name == name).map_or(0, |pool| pool.shards)
    }

    /// Returns the shard's pool, or `None` for an ordinary shard.
    #[must_use]
    pub fn pool_of(self, shard: ShardId) -> Option<PoolName> {
        self.ranges().find(|(_, range)| range.contains(&shard.0)).map(|(pool, _)| pool.name)
    }

    /// The pool for which a data directory is reserved.
    #[must_use]
    pub fn pool_of_disk(self, disk: u16) -> Option<PoolName> {
        self.pools.iter().find(|pool| pool.disk == Some(disk)).map(|pool| pool.name)
    }

    /// The shard that has, or would have, the lane's replica. This is an ordinary shard if the broker lacks the lane's
    /// pool.
    #[must_use]
    pub fn shard_of(self, lane: LaneId, class: LaneClass) -> ShardId {
        let turn = LaneId(lane.0.saturating_sub(class.skipped));
        for (pool, range) in self.ranges() {
            // Use the broker's own list of the pool's lanes, not `GivenTo`. A lane's `GivenTo` can change while its log
            // is open, and an open log must stay on its shard.
            let turn_in_pool = match class.purpose.made_for() {
                Some(name) => (name == pool.name).then_some(turn),
                None => {
                    let index = pool.lanes.iter().position(|listed| *listed == lane);
                    index.map(|index| LaneId(index as u32 + 1))
                }
            };
            if let Some(turn) = turn_in_pool {
                return ShardId(range.start + turn.shard(pool.shards).0);
            }
        }
        turn.shard(self.ordinary_shards())
    }

    /// The pool of the lane's shard on this broker.
    #[must_use]
    pub fn pool_running(self, lane: LaneId, class: LaneClass) -> Option<PoolName> {
        self.pool_of(self.shard_of(lane, class))
    }

    fn ranges(self) -> impl Iterator<Item = (&'a Pool, Range<u16>)> {
        let mut end = self.ordinary_shards();
        self.pools.iter().map(move |pool| {
            let start = end;
            end += pool.shards;
            (pool, start..end)
        })
    }
}

fn has_repeats<T: Ord>(mut items: impl Iterator<Item = T>) -> bool {
    let mut seen = std::collections::BTreeSet::new();
    items.any(|item| !seen.insert(item))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(name: &str, shards: u16, lanes: &[u32]) -> Pool {
        Pool {
            lanes: lanes.iter().copied().map(LaneId).collect(),
            ..Pool::new(name.parse().unwrap(), shards)
        }
    }

    #[test]
    fn lane_runs_in_its_pool_and_otherwise_on_an_ordinary_shard() {
        let pools = [pool("a", 1, &[]), pool("b", 2, &[1, 3, 9])];
        let layout = ShardLayout::new(5, &pools);
        let shard = |lane, purpose, skipped| {
            layout.shard_of(LaneId(lane), LaneClass { purpose, skipped }).0
        };
        let made_for = |name: &str| LanePurpose::MadeFor(name.parse().unwrap());

        for purpose in [LanePurpose::Ordinary, LanePurpose::GivenTo(pools[0].name)] {
            assert_eq!([1, 2, 3, 4, 5].map(|lane| shard(lane, purpose, 0)), [3, 1, 4, 1, 0]);
        }
        assert_eq!([6, 7, 8].map(|lane| shard(lane, made_for("b"), 5)), [3, 4, 3]);
        assert_eq!(shard(9, made_for("a"), 8), 2, "another pool cannot take it");
        assert_eq!(shard(10, made_for("c"), 9), 0);
        assert_eq!(shard(11, LanePurpose::Ordinary, 5), 1, "it follows lane 5");
    }

    #[test]
    fn pools_that_take_shard_0_or_overlap_are_refused() {
        let with_disk = |name| Pool { disk: Some(1), ..pool(name, 1, &[]) };
        for pools in [
            vec![pool("a", 3, &[])],
            vec![pool("a", 0, &[])],
            vec![pool("a", 1, &[0])],
            vec![pool("a", u16::MAX, &[]), pool("b", 2, &[])],
            vec![pool("a", 1, &[]), pool("a", 1, &[])],
            vec![pool("a", 1, &[2]), pool("b", 1, &[2])],
            vec![with_disk("a"), with_disk("b")],
        ] {
            assert!(ShardLayout::new(3, &pools).check().is_err(), "{pools:?}");
        }
        assert_eq!(ShardLayout::new(3, &[with_disk("a"), pool("b", 1, &[2])]).check(), Ok(()));
    }
}
