//! Draws the faults of a run from its seed.

use corelog_base::io::random::Random;

use super::{
    Aimed, CutStyle, CutWay, DiskFault, FaultKind, MILLIS, Moment, QUIET_START, SECOND, Theme,
    Victim, pick,
};

/// Generates the faults of a plan.
pub(super) struct Faults<'a> {
    pub random: &'a mut Random,
    pub brokers: usize,
    pub theme: Theme,
    /// The only broker whose entry headers are corrupted, so that each entry has an intact copy.
    pub corrupted_broker: usize,
}

impl Faults<'_> {
    pub fn draw(&mut self, length: u64) -> Vec<(u64, FaultKind)> {
        let mut faults = match self.theme {
            Theme::Calm => Vec::new(),
            Theme::Blackout => self.blackouts(length),
            Theme::Decay => self.decays(length),
            Theme::Mixed | Theme::Corruption => {
                let count = 3 + self.random.below(12);
                self.draw_some(count, QUIET_START, length)
            }
            _ => {
                let count = 3 + self.random.below(9);
                self.draw_some(count, QUIET_START, length)
            }
        };
        for at in 0..faults.len() {
            if let (time, FaultKind::AimedCut(_)) = faults[at]
                && self.random.chance(3, 4)
            {
                // Trigger a failover, during which replicas make promises.
                faults.push((time + self.random.below(20 * MILLIS), self.upset()));
            }
        }
        faults.sort_by_key(|(at, _)| *at);
        faults
    }

    pub fn draw_some(&mut self, count: u64, from: u64, length: u64) -> Vec<(u64, FaultKind)> {
        (0..count).map(|_| (from + self.random.below(length), self.draw_one())).collect()
    }

    fn blackouts(&mut self, length: u64) -> Vec<(u64, FaultKind)> {
        let mut faults = Vec::new();
        for _ in 0..1 + self.random.below(3) {
            let at = QUIET_START + self.random.below(length);
            let down = 1 + self.random.below(300 * MILLIS);
            faults.push((at, FaultKind::PowerCutAll { style: CutStyle::Bare, down }));
            if self.random.chance(1, 2) {
                // The power cut then hits diverged replicas, or a failover in progress.
                faults.push((at - self.random.below(SECOND), self.upset()));
            }
        }
        faults
    }

    fn decays(&mut self, length: u64) -> Vec<(u64, FaultKind)> {
        let upsets = 1 + self.random.below(6);
        let mut faults = self.draw_some(upsets, QUIET_START, length);
        for _ in 0..1 + self.random.below(4) {
            // Schedule this after the first records.
            let at = QUIET_START + length / 4 + self.random.below(length * 3 / 4);
            let is_lost = self.random.chance(1, 2);
            faults.push((
                at,
                if is_lost { FaultKind::CorruptEverywhere } else { FaultKind::CorruptApart },
            ));
            if self.random.chance(1, 2) {
                // Every replica then starts from a corrupted disk.
                let (style, down) = (self.style(), 1 + self.random.below(300 * MILLIS));
                let soon = at + 1 + self.random.below(50 * MILLIS);
                faults.push((soon, FaultKind::PowerCutAll { style, down }));
            }
        }
        faults
    }

    fn broker(&mut self) -> usize {
        self.random.below(self.brokers as u64) as usize
    }

    fn length(&mut self) -> u64 {
        // Draw lengths both below and above the brokers' failure detection timeout.
        match self.random.below(3) {
            _ if self.brokers == 1 => 1 + self.random.below(500 * MILLIS),
            0 => 1 + self.random.below(300 * MILLIS),
            1 => 300 * MILLIS + self.random.below(SECOND),
            _ => SECOND + self.random.below(2 * SECOND),
        }
    }

    fn style(&mut self) -> CutStyle {
        if self.random.chance(1, 3) {
            CutStyle::Bare
        } else {
            CutStyle::Torn(10 + self.random.below(80))
        }
    }

    fn aimed(&mut self) -> Aimed {
        const MOMENTS: [Moment; 6] = [
            Moment::Answered,
            Moment::Led,
            Moment::Followed,
            Moment::Acknowledged,
            Moment::Voted,
            Moment::Recorded,
        ];
        const VICTIMS: [Victim; 4] = [Victim::Sender, Victim::Receiver, Victim::Both, Victim::All];
        Aimed {
            moment: pick(self.random, &MOMENTS),
            skips: self.random.below(4) as u32,
            victim: pick(self.random, &VICTIMS),
            style: self.style(),
            after: self.random.below(4) as u32,
            down: 1 + self.random.below(300 * MILLIS),
        }
    }

    /// A fault that causes a failover.
    fn upset(&mut self) -> FaultKind {
        let (broker, length) = (self.broker(), 500 * MILLIS + self.random.below(SECOND));
        match self.random.below(if self.brokers == 1 { 2 } else { 4 }) {
            0 => FaultKind::Kill { broker, down: length / 4, shards: 1 },
            1 => FaultKind::Pause { broker, length },
            2 => {
                let (to, way) = (self.other(broker), CutWay::Both);
                FaultKind::Cut { from: broker, to, way, length }
            }
            _ => FaultKind::Isolate {
                broker,
                way: pick(self.random, &[CutWay::Both, CutWay::OneWay]),
                is_inward: self.random.chance(1, 2),
                with_clients: false,
                length,
            },
        }
    }

    fn other(&mut self, broker: usize) -> usize {
        (broker + 1 + self.random.below(self.brokers as u64 - 1) as usize) % self.brokers
    }

    /// Draws the number of a fault kind, as used in `draw_one`.
    fn draw_kind(&mut self) -> u64 {
        /// Faults for a single broker. Each theme uses a prefix of this list.
        const SINGLE: [u64; 18] = [1, 1, 1, 1, 1, 1, 0, 4, 5, 18, 18, 19, 17, 9, 10, 20, 21, 12];
        match self.theme {
            Theme::Silence => pick(self.random, &[20, 20, 23]),
            Theme::Power if self.brokers == 1 => SINGLE[self.random.below(11) as usize],
            Theme::Recycling => SINGLE[self.random.below(13) as usize],
            Theme::Medium if self.random.chance(1, 3) => 22,
            _ if self.brokers == 1 => pick(self.random, &SINGLE),
            Theme::Mixed if self.random.chance(1, 12) => 17,
            Theme::Mixed if self.random.chance(1, 12) => 20,
            Theme::Aimed => pick(self.random, &[15, 15, 15, 0, 1, 3, 7, 8]),
            Theme::Corruption if self.random.chance(1, 3) => 16,
            Theme::Decay => self.random.below(5),
            Theme::Power => pick(self.random, &[1, 1, 1, 2, 2, 0, 9, 5]),
            Theme::Network => pick(self.random, &[3, 7, 7, 8, 8, 9, 10, 11, 12, 20, 20]),
            Theme::Kills => pick(self.random, &[0, 0, 0, 1, 4, 3, 7]),
            _ => self.random.below(16),
        }
    }

    fn draw_one(&mut self) -> FaultKind {
        let broker = self.broker();
        let shards = 1 + self.random.below(2) as u16;
        let length = self.length();
        let way = pick(self.random, &[CutWay::Both, CutWay::OneWay]);
        match self.draw_kind() {
            0 | 13 => FaultKind::Kill { broker, down: length, shards },
            1 | 14 => {
                let is_often = self.theme == Theme::Power && self.brokers == 1;
                FaultKind::PowerCut {
                    broker,
                    style: self.style(),
                    after: self.random.below(if self.brokers == 1 { 30 } else { 60 }) as u32,
                    down: length,
                    shards,
                    again: self.random.chance(1, if is_often { 2 } else { 3 }),
                    damage: self.theme == Theme::Medium && self.random.chance(1, 2),
                }
            }
            2 => FaultKind::PowerCutAll { style: self.style(), down: length / 2 },
            3 => FaultKind::Pause { broker, length },
            4 => FaultKind::Restart { broker, shards },
            5 => FaultKind::StallDisk { broker, length },
            6 => FaultKind::SlowDisk { broker, times: 2 + self.random.below(30), length },
            7 => FaultKind::Cut { from: broker, to: self.other(broker), way, length },
            8 => FaultKind::Isolate {
                broker,
                way,
                is_inward: self.random.chance(1, 2),
                with_clients: self.random.chance(1, 2),
                length,
            },
            9 => FaultKind::Reset { broker, share: 20 + self.random.below(81) },
            10 => FaultKind::CutClients { broker, length },
            11 => FaultKind::FailDials { broker, length },
            15 => FaultKind::AimedCut(self.aimed()),
            16 => FaultKind::Corrupt {
                broker: self.corrupted_broker,
                places: 1 + self.random.below(3) as u32,
            },
            17 => {
                let most = if self.brokers == 1 { 100_000 } else { 2 << 20 };
                FaultKind::FullDisk { broker, room: self.random.below(most), length }
            }
            18 => {
                let fault = pick(self.random, &[DiskFault::RefuseWrite, DiskFault::RefuseFlush]);
                FaultKind::Disk { broker, fault }
            }
            19 => FaultKind::Disk { broker, fault: DiskFault::RefuseRead },
            20 => FaultKind::HalfOpen(
                [[true, true], [true, false], [false, true]][length as usize % 3],
            ),
            23 => FaultKind::NewAddress { broker },
            21 => FaultKind::CorruptUp,
            22 => {
                let fault = pick(self.random, &[DiskFault::Lose, DiskFault::Misdirect]);
                FaultKind::Disk { broker, fault }
            }
            _ => {
                let millis = self.random.below(20_000_000) as i64 - 10_000_000;
                FaultKind::WallJump { broker, millis }
            }
        }
    }
}
