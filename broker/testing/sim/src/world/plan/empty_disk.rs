//! Draws runs in which one broker starts with an empty disk, among other faults.

use corelog_base::io::random::Random;

use super::{FaultKind, Plan, QUIET_START, Theme, pick};

impl Plan {
    /// Draws such a run for three or more brokers. Every sixteenth ordinary seed is one.
    pub fn empty_disk(seed: u64, brokers: usize, length: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x0e3b_7d15 ^ ((brokers as u64) << 56));
        let theme = pick(random, &[Theme::Kills, Theme::Network, Theme::Power]);
        // The former disk must be silent for some seconds before the empty one is admitted.
        let mut plan = Self::draw_cluster(seed, brokers, 2 * length, theme, random);

        // In half of the runs the former disk returns, before or after its retirement. It may then leave again.
        let broker = random.below(plan.first() as u64) as usize;
        let mut at = QUIET_START + random.below(length / 2);
        for _ in 0..pick(random, &[1, 1, 2, 3]) {
            plan.faults.push((at, FaultKind::SwapDisk { broker }));
            at += 1 + random.below(length * 3 / 2);
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }
}
