//! Counters of a run, which show how much it has tested.

use std::collections::BTreeMap;

/// Counters by name. Counters whose name begins with a dot are not required in large runs.
#[derive(Clone, Default, Debug)]
pub struct Counts {
    by_name: BTreeMap<&'static str, u64>,
}

impl Counts {
    pub fn add(&mut self, name: &'static str, count: u64) {
        *self.by_name.entry(name).or_default() += count;
    }

    pub fn one(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    pub fn get(&self, name: &str) -> u64 {
        self.by_name.get(name).copied().unwrap_or_default()
    }

    pub fn merge(&mut self, other: &Counts) {
        for (name, count) in &other.by_name {
            self.add(name, *count);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> + '_ {
        self.by_name.iter().map(|(name, count)| (*name, *count))
    }
}
