//! Adds slow and flapping brokers to a plan. A leader with a slow disk acknowledges what only its followers have fsynced,
//! so these runs also cut its power while it is behind.

use corelog_base::io::random::Random;

use super::{CutStyle, FaultKind, MILLIS, Plan, QUIET_START, SECOND, Theme, pick};

impl Plan {
    pub fn with_slow_brokers(mut self) -> Self {
        // These themes guarantee that no broker restarts.
        if matches!(self.theme, Theme::Calm | Theme::Silence) || self.brokers == 1 {
            return self;
        }
        let random = &mut Random::new(self.seed ^ 0x0005_1035);
        let length = self.end.saturating_sub(QUIET_START).max(1);

        // Leaders only have backlogs if their share of the memory exceeds the write groups in flight.
        self.memory_bytes = pick(random, &[self.memory_bytes, 4 * self.memory_bytes]);

        for _ in 0..2 + length / (3 * SECOND) {
            let broker = random.below(self.brokers as u64) as usize;
            let at = QUIET_START + random.below(length);
            match random.below(6) {
                0 => self.add_crash_loop(broker, at, random),
                1 => {
                    let times = 50 + random.below(500);
                    self.faults
                        .push((at, FaultKind::SlowDisk { broker, times, length: length / 2 }));
                }
                _ => self.add_stall_and_power_cut(broker, at, random),
            }
        }
        self.faults.sort_by_key(|(at, _)| *at);
        self
    }

    fn add_crash_loop(&mut self, broker: usize, mut at: u64, random: &mut Random) {
        for _ in 0..3 {
            let down = 1 + random.below(300 * MILLIS);
            self.faults.push((at, FaultKind::Kill { broker, down, shards: self.shards[broker] }));
            at += down + random.below(SECOND);
        }
    }

    fn add_stall_and_power_cut(&mut self, broker: usize, at: u64, random: &mut Random) {
        // Some stalls are long enough for the leader to step down first.
        let stall_max = pick(random, &[500 * MILLIS, 3 * SECOND]);
        let stall = 50 * MILLIS + random.below(stall_max);
        self.faults.push((at, FaultKind::StallDisk { broker, length: stall + 40 * MILLIS }));

        let style = pick(random, &[CutStyle::Bare, CutStyle::Bare, CutStyle::Torn(50)]);
        let (down, shards) = (1 + random.below(500 * MILLIS), self.shards[broker]);
        let cut = match random.below(4) {
            0 => FaultKind::PowerCutAll { style, down },
            _ => FaultKind::PowerCut {
                broker,
                style,
                after: 0,
                down,
                shards,
                again: false,
                damage: false,
            },
        };
        self.faults.push((at + stall, cut));
    }
}
