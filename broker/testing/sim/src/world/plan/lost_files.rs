//! Draws runs in which one broker loses a file or folder, among other faults.

use corelog_base::io::random::Random;

use super::{FaultKind, Plan, QUIET_START, Theme, pick};
use crate::disk::loss::Loss;

impl Plan {
    /// Draws such a run for any number of brokers. Every sixteenth ordinary seed is such a run.
    pub fn lost_files(seed: u64, brokers: usize, length: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x0105_7f11 ^ ((brokers as u64) << 56));
        let (mut plan, start) = if brokers == 1 {
            let theme = pick(random, &[Theme::Recycling, Theme::Power]);
            (Self::draw_single(seed, length, theme, random), length / 10)
        } else {
            let theme = pick(random, &[Theme::Kills, Theme::Network, Theme::Power]);
            (Self::draw_cluster(seed, brokers, length, theme, random), QUIET_START)
        };
        let broker = random.below(plan.first() as u64) as usize;
        let copied_at = start + random.below(length / 2);
        let (loss, after_stop) = (pick(random, &Loss::ALL), random.chance(1, 2));
        plan.faults.push((copied_at, FaultKind::CopyFiles { broker }));
        let lost_at = copied_at + 1 + random.below(length / 3);
        plan.faults.push((lost_at, FaultKind::LoseFiles { broker, loss, after_stop }));
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }
}
