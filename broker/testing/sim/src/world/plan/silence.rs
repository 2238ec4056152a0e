//! Draws runs in which connections die silently, and nothing else delays a producer.

use corelog_base::io::random::Random;

use super::faults::Faults;
use super::{MILLIS, Plan, ProducerPlan, QUIET_START, SECOND, Theme};

/// Time between faults. It is longer than the stall that each fault may cause.
const SPACING: u64 = 4 * SECOND;

impl Plan {
    /// Draws a run of [`Theme::Silence`], for any number of brokers. Every sixteenth ordinary seed is such a run.
    pub fn silence(seed: u64, brokers: usize, length: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x0051_1e27 ^ ((brokers as u64) << 56));
        let count = length.div_ceil(SPACING).max(1);
        let (theme, end) = (Theme::Silence, QUIET_START + count * SPACING);
        let mut plan = match brokers {
            1 => Self::draw_single(seed, length, Theme::Mixed, random),
            _ => Self::draw_cluster(seed, brokers, length, Theme::Calm, random),
        };
        let producer =
            |_| ProducerPlan { delivery: 30 * SECOND, ..ProducerPlan::draw(end, random) };
        plan.producers = (0..3).map(producer).collect();
        let mut faults = Faults { random, brokers, theme, corrupted_broker: 0 };
        let fault = |at| faults.draw_some(1, QUIET_START + at * SPACING, 500 * MILLIS);
        plan.faults = (0..count).flat_map(fault).collect();
        plan.net_latency = plan.net_latency.min(3 * MILLIS);
        plan.chunk_bytes = plan.chunk_bytes.max(1400);
        Self {
            theme,
            end,
            brokers,
            joins: Vec::new(),
            hostile: 0,
            churns: false,
            balances: false,
            ..plan
        }
    }
}
