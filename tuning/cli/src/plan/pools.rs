//! The pools of a layout. Pools occupy the last shards, and carry only the topics that request them.

use super::document::Document;
use super::{Planner, Wishes};
use crate::cluster::Observed;
use crate::error::{Error, Result};
use crate::host::distinct;
use crate::layout::Pool;
use crate::text;

/// The broker's limits on the number of pools and on the length of their names.
const POOLS_MAX: usize = 16;
const NAME_BYTES_MAX: usize = 32;

/// Parses `fast=1`.
pub fn parse(text: &str) -> std::result::Result<Pool, &'static str> {
    let (name, count) = text.split_once('=').ok_or("write a name and a count, as in fast=1")?;
    let is_allowed = |letter: char| matches!(letter, 'a'..='z' | '0'..='9' | '_' | '-');
    if !(1..=NAME_BYTES_MAX).contains(&name.len()) || !name.chars().all(is_allowed) {
        return Err("a name has 1 to 32 lower-case letters, digits, - and _");
    }
    let shards = count.parse::<u16>().ok().filter(|shards| *shards > 0);
    Ok(Pool { name: name.to_owned(), shards: shards.ok_or("give the pool at least one core")? })
}

impl Wishes {
    /// Total number of shards in all pools.
    pub(super) fn pooled_count(&self) -> usize {
        self.pools.iter().map(|pool| usize::from(pool.shards)).sum()
    }

    pub(super) fn check_pools(&self) -> Result<()> {
        if distinct(self.pools.iter().map(|pool| &pool.name)).len() < self.pools.len() {
            return Err(Error::Plan("--pool has the same name twice".into()));
        }
        if self.pools.len() > POOLS_MAX {
            return Err(Error::Plan(format!("a broker has at most {POOLS_MAX} pools")));
        }
        Ok(())
    }

    /// Inserts a new single-core pool at the front. An existing pool is not suitable, since its purpose may be to
    /// isolate a busy topic.
    pub(super) fn propose_pool(&mut self) {
        let mut name = "fast".to_owned();
        let mut number = 1;
        while self.pools.iter().any(|pool| pool.name == name) {
            number += 1;
            name = format!("fast-{number}");
        }
        self.pools.insert(0, Pool { name, shards: 1 });
    }

    /// Adds the pools of a running cluster. Otherwise the topics in those pools would lose their cores.
    pub(super) fn keep_pools_of(&mut self, observed: &Observed) {
        for shard in &observed.shards {
            if let Some(name) = &shard.pool
                && !self.pools.iter().any(|pool| pool.name == *name)
            {
                let members =
                    observed.shards_of(shard.broker).filter(|other| other.pool == shard.pool);
                let shards = u16::try_from(members.count()).unwrap_or(u16::MAX);
                self.pools.push(Pool { name: name.clone(), shards });
            }
        }
    }
}

impl Planner<'_> {
    pub(super) fn write_pools(&self, document: &mut Document) {
        let mut free = self.placement.pooled_cores();
        for pool in &self.inputs.wishes.pools {
            let (cores, rest) = free.split_at(usize::from(pool.shards));
            free = rest;

            document.section("[pools]");
            let reason =
                format!("Only for topics that are created or moved with `--pool {}`.", pool.name);
            document.set("name", pool.name.as_str(), &reason);
            let reason =
                format!("Pools take the end of `cores`. This one has {}.", text::cores(cores));
            document.number("shards", u64::from(pool.shards), &reason);
        }

        if let Some(observed) = self.inputs.observed
            && observed.shards.iter().any(|shard| shard.pool.is_some())
        {
            document.warn(
                "The cluster's pools are kept. If they have `lanes` or `data`, copy those from the current layout.",
            );
        }
    }
}
