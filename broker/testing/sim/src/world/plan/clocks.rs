//! Gives one broker of a plan a wrong clock. `check/history.rs` then checks that no record expires early (I33).

use corelog_base::io::random::Random;
use corelog_protocol::message::CleanupPolicy;

use super::{FaultKind, MILLIS, Plan, QUIET_START, Theme, pick};

const HOUR_MS: i64 = 3_600_000;

impl Plan {
    /// Corrects all clocks that have jumped so far, at the end of the workload.
    pub fn undo_clock_jumps(&mut self) {
        for (_, fault) in self.faults.clone() {
            if let FaultKind::WallJump { broker, millis } = fault {
                self.faults.push((self.end, FaultKind::WallJump { broker, millis: -millis }));
            }
        }
    }

    pub fn with_wrong_clocks(mut self) -> Self {
        // These themes guarantee that no broker restarts.
        if matches!(self.theme, Theme::Calm | Theme::Silence) {
            return self;
        }
        let random = &mut Random::new(self.seed ^ 0x000c_10c5);
        // Remove ordinary clock jumps. They may hit a majority, so the checker tolerates their effects.
        self.faults.retain(|(_, fault)| !matches!(fault, FaultKind::WallJump { .. }));

        // No run lasts an hour, so only the wrong clock could expire these records.
        for topic in &mut self.topics {
            if topic.kept.cleanup.policy == CleanupPolicy::Delete {
                topic.kept.age_ms.get_or_insert(HOUR_MS.cast_unsigned());
            }
        }

        // A single broker has no other clock to compare with, and treats a jump of up to a week as downtime.
        let hours: &[i64] =
            if self.brokers == 1 { &[9_600, -9_600] } else { &[2, 96, 96, 9_600, -96, -9_600] };
        let ahead_ms = pick(random, hours) * HOUR_MS;
        let broker = random.below(self.brokers as u64) as usize;

        let half = self.end.saturating_sub(QUIET_START).max(2) / 2;
        let wrong_at = QUIET_START + random.below(half);
        let right_at = QUIET_START + half + random.below(half);
        for (at, ahead_ms) in [(wrong_at, ahead_ms), (right_at, 0)] {
            // A running replica notices a clock jump, and so does one that receives fresh entries after startup.
            for broker in pick_restarted(random, broker, self.brokers) {
                let kill =
                    FaultKind::Kill { broker, down: 20 * MILLIS, shards: self.shards[broker] };
                self.faults.push((at, kill));
            }
            self.faults.push((at, FaultKind::WrongClock { broker, ahead_ms }));
        }
        self.faults.sort_by_key(|(at, _)| *at);
        self
    }
}

/// Picks the brokers to restart: none, the one with the wrong clock, or all.
fn pick_restarted(random: &mut Random, wrong: usize, count: usize) -> std::ops::Range<usize> {
    match random.below(3) {
        0 => 0..0,
        1 => wrong..wrong + 1,
        _ => 0..count,
    }
}
