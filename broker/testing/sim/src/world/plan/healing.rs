//! Draws runs in which the cluster heals itself.

use corelog_base::io::random::Random;

use super::{FaultKind, Left, MILLIS, Plan, QUIET_START, ROOMY_BYTES, SECOND, Theme, pick};

/// The controller rebuilds the replicas of a broker that has been absent for `replace_after` ns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Healing {
    pub replace_after: u64,
    pub trial: Trial,
}

/// The faults of such a run, and what self-healing must achieve in addition to safety.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Trial {
    /// This broker dies permanently. When the faults end, it must have no replicas.
    Loss(usize),
    /// A broker is killed repeatedly, and comes back quickly each time. No replica may move.
    Flapping,
    /// Any faults, joining brokers and an operator.
    Faults,
}

impl Plan {
    /// Draws such a run. It has one broker more than requested, so that a replica has somewhere to go.
    pub fn healing(seed: u64, brokers: usize, length: u64) -> Self {
        use Theme::{Aimed, Kills, Mixed, Network, Power};
        let random = &mut Random::new(seed ^ 0x0004_ea11 ^ ((brokers as u64) << 56));
        let first = brokers.max(3) + 1;
        let theme =
            if seed % 4 < 2 { Kills } else { pick(random, &[Mixed, Power, Network, Kills, Aimed]) };
        let mut plan = Self::draw_cluster(seed, first, length, theme, random);
        plan.grows = true;
        plan.directories = pick(random, &[1, 2]);
        // The files of a removed replica are kept for 30 of these intervals.
        plan.retention_every = pick(random, &[SECOND / 64, SECOND / 16, SECOND / 4]);

        let broker = random.below(first as u64) as usize;
        plan.healing = Some(match seed % 4 {
            0 => plan.lose(broker, random),
            1 => plan.flap(broker, random),
            _ => {
                let replace_after = pick(random, &[400 * MILLIS, 800 * MILLIS, 1_600 * MILLIS]);
                Healing { replace_after, trial: Trial::Faults }
            }
        });
        plan
    }

    /// Whether an operator may issue commands. Commands would move replicas and postpone self-healing.
    pub fn allows_operator(&self) -> bool {
        self.healing.is_none_or(|healing| healing.trial == Trial::Faults)
    }

    fn lose(&mut self, broker: usize, random: &mut Random) -> Healing {
        self.make_even();
        self.end += 6 * SECOND;
        let kill = FaultKind::Kill { broker, down: self.end, shards: self.shards[broker] };
        self.faults = vec![(QUIET_START + random.below(SECOND), kill)];
        Healing { replace_after: SECOND, trial: Trial::Loss(broker) }
    }

    fn flap(&mut self, broker: usize, random: &mut Random) -> Healing {
        self.make_even();
        self.faults.clear();
        let mut at = QUIET_START;
        while at < self.end {
            let down = 400 * MILLIS + random.below(400 * MILLIS);
            self.faults.push((at, FaultKind::Kill { broker, down, shards: self.shards[broker] }));
            at += down + SECOND;
        }
        Healing { replace_after: 3 * SECOND, trial: Trial::Flapping }
    }

    /// Makes all brokers identical, so that none is owed additional replicas.
    fn make_even(&mut self) {
        self.brokers = self.first();
        self.joins.clear();
        self.shards = vec![self.shards[0]; self.brokers];
        self.racks = vec![None; self.brokers];
        self.replicas = if self.replicas < self.brokers { self.replicas } else { 3 };
        self.disk_bytes = ROOMY_BYTES;
        self.left = Left::Nothing;
    }
}
