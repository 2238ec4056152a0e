//! The result of comparing this broker with its peers. `cluster/standings.rs` computes it on shard 0.

use corelog_protocol::ids::BrokerId;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fitness {
    /// Whether this broker's clock is not ahead of a majority of the brokers' clocks. Only then may it expire anything
    /// by age.
    pub is_clock_confirmed: bool,
    /// Whether a majority of the clocks are ahead of this broker's, or half of them are behind it.
    pub is_clock_wrong: bool,
    /// Whether another broker's clock is over an hour behind, in which case that broker stores timestamps that are too
    /// old.
    pub is_peer_far_behind: bool,
    /// The brokers that are handing off their leaderships because their clock or their bucket access is faulty.
    pub unfit: Vec<BrokerId>,
}
