//! The result of comparing this broker with the others. `cluster/standings.rs` finds it, on shard 0.

use corelog_protocol::ids::BrokerId;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fitness {
    /// This broker's clock is not ahead of those of a majority. Only then may it expire anything by age.
    pub is_clock_confirmed: bool,
    /// The brokers that give their leaderships away, since their clock or their access to the bucket is faulty.
    pub unfit: Vec<BrokerId>,
}
