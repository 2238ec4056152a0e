//! The result of comparing this broker with its peers. `control-plane/src/degraded/` computes it on shard 0.

use corelog_base::io::time::Now;
use corelog_protocol::ids::BrokerId;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fitness {
    /// True if a majority of the brokers' clocks agree with this broker's clock or are ahead of it. Only then may this
    /// broker expire anything by age.
    pub is_clock_confirmed: bool,
    /// True if a majority of the brokers' clocks are ahead of this broker's clock, or if half of them are behind it.
    pub is_clock_wrong: bool,
    /// Whether another broker's clock is over an hour behind, in which case the other broker stores timestamps that are
    /// too old.
    pub is_peer_far_behind: bool,
    /// An upper bound on how far this broker's clock is ahead of the slowest one, in ms.
    pub clock_lead_ms: u64,
    pub clock_bound: ClockBound,
    /// The brokers that should not lead, because they are slow, have failed repeatedly, or have a faulty clock or bucket
    /// access. They lead only if no other broker can.
    pub unfit: Vec<BrokerId>,
}

/// Whether this broker's clock was ahead of the majority at the last comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ClockBound {
    /// No comparison has been made, as on a standalone broker.
    #[default]
    Unknown,
    Ahead,
    /// The clock was not ahead. A [`Now::wall_offset_ms`] above this value means that it has jumped forward since.
    OffsetMsMax(i64),
}

impl ClockBound {
    pub fn may_be_ahead(self, now: Now) -> bool {
        match self {
            Self::Unknown => false,
            Self::Ahead => true,
            Self::OffsetMsMax(max) => now.wall_offset_ms() > max,
        }
    }
}
