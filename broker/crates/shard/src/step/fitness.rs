//! The result of comparing this broker with its peers. `cluster/standings.rs` finds it, on shard 0.

use corelog_protocol::ids::BrokerId;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fitness {
    /// This broker's clock is not ahead of those of a majority. Only then may it expire anything by age.
    pub is_clock_confirmed: bool,
    /// A majority of the clocks is ahead of this broker's, or half of them are behind it.
    pub is_clock_wrong: bool,
    /// Another broker's clock is over an hour behind, and so are the times that it stores.
    pub is_peer_far_behind: bool,
    /// The brokers that give their leaderships away, since their clock or their access to the bucket is faulty.
    pub unfit: Vec<BrokerId>,
}
