//! Draws runs in which one broker starts with an empty disk, or with an outdated copy of its disk, among other faults.

use corelog_base::io::random::Random;

use super::{FaultKind, Plan, QUIET_START, Theme, pick};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackupStep {
    /// The disk is copied.
    Take,
    /// The machine loses power, and starts with the copy.
    Restore,
    /// The machine loses power, and starts with its real disk.
    End,
}

impl Plan {
    /// Draws such a run for three or more brokers. Every sixteenth ordinary seed is such a run.
    pub fn empty_disk(seed: u64, brokers: usize, length: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x0e3b_7d15 ^ ((brokers as u64) << 56));
        let theme = pick(random, &[Theme::Kills, Theme::Network, Theme::Power]);
        // The former disk must be silent for some seconds before the empty one is admitted.
        let mut plan = Self::draw_cluster(seed, brokers, 2 * length, theme, random);

        let broker = random.below(plan.first() as u64) as usize;
        let at = QUIET_START + random.below(length / 2);
        match seed % 3 {
            0 => plan.restore_backup(broker, at, length, random),
            _ => plan.swap_disks(broker, at, length, random),
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// In half of the runs, the former disk comes back, before or after it has been retired. It may then be removed
    /// again.
    fn swap_disks(&mut self, broker: usize, mut at: u64, length: u64, random: &mut Random) {
        for _ in 0..pick(random, &[1, 1, 2, 3]) {
            self.faults.push((at, FaultKind::SwapDisk { broker }));
            at += 1 + random.below(length * 3 / 2);
        }
    }

    fn restore_backup(&mut self, broker: usize, at: u64, length: u64, random: &mut Random) {
        let backup = |step| FaultKind::Backup { broker, step };
        let restore_at = at + length / 2 + random.below(length / 2);
        let end_at = restore_at + 1 + random.below(length / 2);

        // The restart gives the real disk a higher age than its copy.
        let restart = FaultKind::Kill { broker, down: 1, shards: self.shards[broker] };
        self.faults.extend([
            (at, backup(BackupStep::Take)),
            (at + 1, restart),
            (restore_at, backup(BackupStep::Restore)),
            (end_at, backup(BackupStep::End)),
        ]);
    }
}
