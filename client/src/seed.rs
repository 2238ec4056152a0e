//! Unique seeds for engines: 64 bits from the operating system, obtained through the random keys of the standard
//! library's hash maps. Those keys are drawn once per thread, and forked processes would share them, so the process id
//! and the time are hashed as well.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::time::{SystemTime, UNIX_EPOCH};

pub(crate) fn fresh() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_u32(std::process::id());
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    hasher.write_u128(since_epoch.as_nanos());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    #[test]
    fn seeds_of_one_thread_are_unique() {
        let mut seeds: Vec<u64> = (0..1_000).map(|_| super::fresh()).collect();
        seeds.sort_unstable();
        seeds.dedup();
        assert_eq!(seeds.len(), 1_000);
    }
}
