//! The result of a check: counts, and examples of anomalies.

use std::collections::BTreeMap;

use corelog_protocol::Durability;

use super::Anomaly;

/// Records of one level, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Counts {
    pub sent: u64,
    pub acknowledged: u64,
    /// Definite failures.
    pub refused: u64,
    /// Neither acknowledged nor refused.
    pub unknown: u64,
    /// Records that were read although their outcome is unknown.
    pub unknown_found: u64,
    /// Records that are missing, but were acknowledged at a level that need not survive a fault.
    pub lost: u64,
}

#[derive(Clone, Debug, Default)]
pub struct CheckResult {
    /// The counts for each level, in the order of [`Durability::ALL`].
    counts: [Counts; Durability::ALL.len()],
    /// Records that the brokers hold, according to the authoritative reader.
    pub held: u64,
    /// Records that the consumer read during a run that is checked afterwards.
    pub consumed: u64,
    /// Number of disks that were read, and number of records on them.
    pub disks: u64,
    pub on_disks: u64,
    /// Number of records that the brokers hold but that are missing from a disk, summed over all disks.
    pub missing_on_disks: u64,
    /// Records in the uncommitted tails of former leaders. These brokers have not yet rejoined as followers.
    pub in_tails: u64,
    /// Partitions and disks that could not be read. Losses are reported only if this is empty.
    pub unread: Vec<String>,
    pub found: BTreeMap<&'static str, u64>,
    /// The first few examples of each kind of anomaly.
    pub anomalies: Vec<Anomaly>,
}

/// Number of examples kept for each kind of anomaly.
const EXAMPLES_MAX: u64 = 5;

impl CheckResult {
    pub(super) fn note(&mut self, anomaly: Anomaly) {
        let count = self.found.entry((&anomaly).into()).or_default();
        *count += 1;
        if *count <= EXAMPLES_MAX {
            self.anomalies.push(anomaly);
        }
    }

    pub fn counts(&self, level: Durability) -> &Counts {
        &self.counts[usize::from(level.to_wire())]
    }

    pub(super) fn counts_mut(&mut self, level: Durability) -> &mut Counts {
        &mut self.counts[usize::from(level.to_wire())]
    }

    /// Sums the counts of all levels.
    pub fn total(&self) -> Counts {
        self.counts.iter().fold(Counts::default(), |sum, of| Counts {
            sent: sum.sent + of.sent,
            acknowledged: sum.acknowledged + of.acknowledged,
            refused: sum.refused + of.refused,
            unknown: sum.unknown + of.unknown,
            unknown_found: sum.unknown_found + of.unknown_found,
            lost: sum.lost + of.lost,
        })
    }

    pub fn anomalies_found(&self) -> u64 {
        self.found.values().sum()
    }

    /// Whether everything was read and the check found no anomalies.
    pub fn is_clean(&self) -> bool {
        self.found.is_empty() && self.unread.is_empty()
    }
}
