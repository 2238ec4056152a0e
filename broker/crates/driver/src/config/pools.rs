//! The entries of `pools`: shards that are reserved for some topics.

use std::path::{Path, PathBuf};

use corelog_protocol::ids::LaneId;
use corelog_protocol::pool::{Pool, ShardLayout};
use serde::{Deserialize, Serialize};

use super::{Config, ConfigError, fail};

/// A pool of reserved cores. The pools take the last shards, in the order listed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PoolSettings {
    /// The name that topics use in their `pool` config.
    pub name: String,
    pub shards: u16,
    /// Existing lanes that should run on the pool's shards, together with the topics that they already hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lanes: Vec<u32>,
    /// One of the data directories, to be dedicated to the pool's lanes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<PathBuf>,
}

impl PoolSettings {
    pub fn new(name: &str, shards: u16) -> Self {
        Self { name: name.into(), shards, lanes: Vec::new(), data: None }
    }
}

impl Config {
    /// Validates the pools for a broker with this many shards. A pool's `disk` is an index into `data`.
    pub(crate) fn pools_within(&self, shards: usize) -> Result<Vec<Pool>, ConfigError> {
        let mut pools = Vec::new();
        for PoolSettings { name, shards, lanes, data } in &self.pools {
            pools.push(Pool {
                name: name.parse().map_err(|rule| {
                    ConfigError(format!("`pools` has the name {name:?}: {rule}."))
                })?,
                shards: *shards,
                lanes: lanes.iter().copied().map(LaneId).collect(),
                disk: data.as_deref().map(|path| self.index_of_reserved(path)).transpose()?,
            });
        }

        let checked = ShardLayout::new(shards as u16, &pools).check();
        checked
            .map_err(|rule| ConfigError(format!("`pools` does not fit this broker: {rule}.")))?;
        Ok(pools)
    }

    fn index_of_reserved(&self, path: &Path) -> Result<u16, ConfigError> {
        match self.data.iter().position(|listed| listed == path) {
            Some(index @ 1..) => Ok(index as u16),
            _ => fail(format!(
                "`pools` reserves {}: list it in `data` too, after a directory for the other topics. The first directory cannot be reserved.",
                path.display()
            )),
        }
    }

    /// The number of shards outside the pools. Only those shards listen on shared ports, so a pool receives only the
    /// connections that explicitly request one of its shards.
    pub(crate) fn ordinary_shards(&self, shards: usize) -> usize {
        self.pools.iter().fold(shards, |left, pool| left.saturating_sub(pool.shards.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pools_are_read_from_a_layout_or_a_variable() {
        let pools = "[{ name = 'fast', shards = 1, lanes = [2, 3], data = 'b' }]";
        let file = "data = ['a', 'b']";
        let config = Config::load_with_layout(file, &format!("pools = {pools}"), []).unwrap();
        assert_eq!(Config::load(file, [("CORELOG_POOLS".into(), pools.into())]).unwrap(), config);

        let [pool] = &config.pools_within(2).unwrap()[..] else { panic!("one pool") };
        assert_eq!((pool.name.as_str(), pool.disk), ("fast", Some(1)));
        assert!(config.pools_within(1).unwrap_err().0.contains("reserve fewer shards"));
    }

    #[test]
    fn wrong_pool_is_refused_with_its_cure() {
        for (pool, cure) in [
            ("name = 'Fast', shards = 1", "[a-z0-9_-]"),
            ("name = 'fast', cores = [1]", "`shards`"),
            ("name = 'fast', shards = 1, data = 'data'", "after a directory"),
            ("name = 'fast', shards = 1, data = 'other'", "list it in `data`"),
        ] {
            let error = Config::parse(&format!("pools = [{{ {pool} }}]")).unwrap_err();
            assert!(error.0.contains(cure), "{error}");
        }
    }
}
