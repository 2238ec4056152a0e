//! Draws runs in which a cluster grows and shrinks: brokers and replicas come and go, and replicas move between disks.

use corelog_base::io::random::Random;

use super::{
    Aimed, CutStyle, FaultKind, Left, MILLIS, Moment, Plan, QUIET_START, SECOND, Theme, Victim,
    pick,
};

impl Plan {
    /// Draws such a run. A single broker only gains disks and cores. With several brokers, one may start out
    /// standalone, without a cluster.
    pub fn growth(seed: u64, brokers: usize, length: u64) -> Self {
        use Theme::{Aimed, Calm, Kills, Mixed, Network, Power, Recycling};
        let random = &mut Random::new(seed ^ 0x0006_2047 ^ ((brokers as u64) << 56));
        let (mut plan, start) = if brokers == 1 {
            let theme = pick(random, &[Recycling, Recycling, Power, Mixed]);
            (Self::draw_single(seed, length, theme, random), length / 10)
        } else {
            let theme = pick(random, &[Calm, Mixed, Power, Network, Kills, Kills, Aimed]);
            (Self::draw_cluster(seed, brokers, length, theme, random), QUIET_START)
        };
        // A single-replica lane needs its broker, so no broker may stay broken.
        (plan.grows, plan.churns, plan.left, plan.hostile) = (true, true, Left::Nothing, 0);
        plan.directories = pick(random, &[2, 2, 3]);
        // The files of a removed replica are kept for 30 of these intervals.
        plan.retention_every = pick(random, &[SECOND / 64, SECOND / 16, SECOND / 4]);
        plan.replicas = pick(random, &[1, plan.replicas]);
        if plan.theme == Calm {
            return plan;
        }
        if brokers > 1 && random.chance(1, 3) {
            plan.begin_alone(random);
        }
        for _ in 0..2 + random.below(5) {
            let at = start + random.below(length);
            plan.faults.push((at, FaultKind::AimedCut(draw_cut_at_a_step(random))));
        }
        plan.faults.sort_by_key(|(at, _)| *at);
        plan
    }

    /// Starts the first broker without a cluster. It restarts as a cluster member when the others join.
    fn begin_alone(&mut self, random: &mut Random) {
        self.joins = (1..self.brokers).map(|_| QUIET_START + random.below(SECOND)).collect();
        self.replicas = 1;
        let restart = FaultKind::Kill { broker: 0, down: MILLIS, shards: self.shards[0] };
        self.faults.push((QUIET_START, restart));
    }

    /// Whether a broker that starts at this time has no cluster.
    pub fn is_alone_at(&self, now: u64) -> bool {
        self.brokers == 1 || self.first() == 1 && now < QUIET_START
    }
}

/// Draws a power cut that hits a few disk requests into some step of a move.
fn draw_cut_at_a_step(random: &mut Random) -> Aimed {
    let (moment, skips, after) = match random.below(5) {
        0 | 1 => (Moment::Placed, 4, pick(random, &[4, 40])),
        2 | 3 => (Moment::Copying, 40, 4),
        _ => (Moment::Freeing, 8, 4),
    };
    Aimed {
        moment,
        skips: random.below(skips) as u32,
        victim: pick(random, &[Victim::Sender, Victim::Sender, Victim::Sender, Victim::All]),
        style: pick(random, &[CutStyle::Bare, CutStyle::Torn(50)]),
        after: random.below(after) as u32,
        down: 1 + random.below(100 * MILLIS),
    }
}
