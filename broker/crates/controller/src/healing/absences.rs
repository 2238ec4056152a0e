//! Tracks which brokers and disks are absent, and since when.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{BrokerStatus, ClusterStatusReply};
use corelog_protocol::plan::is_on_dead_disk;

#[derive(Clone, Debug, Default)]
pub(super) struct Absences {
    brokers: BTreeMap<BrokerId, Presence>,
    /// The disks that hold replicas and have failed or are missing.
    disks: BTreeMap<(BrokerId, u16), Monotonic>,
    /// The time at which an operator asked to replace all brokers that were absent then, no matter how many there were.
    accepted_at: Option<Monotonic>,
    /// For each other broker, the time at which this broker lost its link to it. These times are tracked even while
    /// this broker is not the leader.
    link_lost_at: BTreeMap<BrokerId, Monotonic>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Presence {
    /// The broker has been present since `since`. If it was absent before that, `absence` is when that absence began.
    /// If the broker soon disappears again, the new absence is timed from that earlier start.
    Present {
        since: Monotonic,
        absence: Option<Monotonic>,
    },
    AbsentSince(Monotonic),
    /// An operator has drained the broker for maintenance. Its absence is timed only from the end of the drain.
    Drained,
}

/// The differences between two checks of the brokers.
pub(super) struct Changes {
    pub is_any: bool,
    /// The length of the longest absence that has ended, or 0 if no broker has returned.
    pub longest_ended: Nanos,
}

impl Absences {
    /// Forgets everything except the lost links.
    pub fn restart(self) -> Self {
        Self { link_lost_at: self.link_lost_at, ..Self::default() }
    }

    pub fn on_link_lost(&mut self, broker: BrokerId, now: Monotonic) {
        self.link_lost_at.entry(broker).or_insert(now);
    }

    pub fn on_link_up(&mut self, broker: BrokerId) {
        self.link_lost_at.remove(&broker);
    }

    /// Updates the absences from the cluster status. If a broker returns and then disappears again within `proof`, it
    /// is considered to be in a crash loop, and its earlier absence continues.
    pub fn update(&mut self, now: Monotonic, status: &ClusterStatusReply, proof: Nanos) -> Changes {
        let before = std::mem::take(&mut self.brokers);
        let mut longest_ended = Nanos(0);
        for broker in &status.brokers {
            let was = before.get(&broker.id).copied();
            let presence = match (was, broker.is_alive == Some(true)) {
                _ if broker.is_draining => Presence::Drained,
                (Some(same @ Presence::Present { .. }), true)
                | (Some(same @ Presence::AbsentSince(_)), false) => same,
                (_, true) => {
                    let absence = was.and_then(Presence::absent_since);
                    longest_ended =
                        longest_ended.max(absence.map_or(Nanos(0), |start| now - start));
                    Presence::Present { since: now, absence }
                }
                (Some(Presence::Present { since, absence: Some(start) }), false)
                    if now < since + proof =>
                {
                    Presence::AbsentSince(start)
                }
                (_, false) => Presence::AbsentSince(now),
            };
            self.brokers.insert(broker.id, presence);
        }

        self.update_disks(now, status);
        Changes { is_any: before != self.brokers, longest_ended }
    }

    fn update_disks(&mut self, now: Monotonic, status: &ClusterStatusReply) {
        let before = std::mem::take(&mut self.disks);
        for replica in status.lanes.iter().flat_map(|lane| &lane.replicas) {
            let key = (replica.broker, replica.files.disk);
            let since = before.get(&key).copied();

            // After each replica move, a broker's disk report is missing for a few seconds. A missing report does not
            // mean that the broker's disks are absent.
            let mut disks = status.broker(replica.broker).into_iter().flat_map(|it| &it.disks);
            let is_working =
                disks.any(|it| it.disk == replica.files.disk && it.free_bytes.is_some());
            let is_dead = is_on_dead_disk(status, replica) || since.is_some() && !is_working;
            if is_dead && self.brokers.get(&replica.broker) != Some(&Presence::Drained) {
                self.disks.insert(key, since.unwrap_or(now));
            }
        }
    }

    /// The start of the broker's absence. `None` if it is present or drained.
    pub fn of_broker(&self, broker: BrokerId) -> Option<Monotonic> {
        self.brokers.get(&broker)?.absent_since()
    }

    /// The time since which the broker has been continuously present.
    pub fn present_since(&self, broker: BrokerId) -> Option<Monotonic> {
        match self.brokers.get(&broker)? {
            Presence::Present { since, .. } => Some(*since),
            Presence::AbsentSince(_) | Presence::Drained => None,
        }
    }

    /// Exempts the currently absent brokers from the check for too many absences.
    pub fn accept(&mut self, now: Monotonic) {
        self.accepted_at = Some(now);
    }

    /// The replicas on absent brokers and disks, each with the start of its absence.
    pub fn replicas(&self, status: &ClusterStatusReply) -> BTreeMap<(LaneId, BrokerId), Monotonic> {
        let mut absent = BTreeMap::new();
        for lane in &status.lanes {
            for replica in &lane.replicas {
                let of_disk = self.disks.get(&(replica.broker, replica.files.disk)).copied();
                if let Some(since) = self.of_broker(replica.broker).into_iter().chain(of_disk).min()
                {
                    absent.insert((lane.lane, replica.broker), since);
                }
            }
        }
        absent
    }

    /// True if at least a third of the brokers, and no fewer than two, have disappeared within `window`.
    ///
    /// An absent broker without replicas has already been healed, and counts neither as absent nor toward the total.
    pub fn are_too_many(&self, status: &ClusterStatusReply, window: Nanos) -> bool {
        let counts = |broker: &&BrokerStatus| {
            self.of_broker(broker.id).is_none()
                || status.lanes.iter().any(|lane| lane.replica(broker.id).is_some())
        };
        let brokers: Vec<&BrokerStatus> = status.brokers.iter().filter(counts).collect();
        // A new controller leader dates all absences from its own election, so separate failures would look
        // simultaneous. To tell them apart, use the time at which this broker lost its link to each absent broker.
        let vanished_at = |broker: &&BrokerStatus| {
            let start = self.of_broker(broker.id)?;
            let is_accepted = self.accepted_at.is_some_and(|accepted| start <= accepted);
            let link_lost_at = self.link_lost_at.get(&broker.id).copied();
            (!is_accepted).then(|| link_lost_at.map_or(start, |lost_at| lost_at.min(start)))
        };
        let starts: Vec<Monotonic> = brokers.iter().filter_map(vanished_at).collect();

        starts.iter().any(|first| {
            let together =
                starts.iter().filter(|at| (*first..*first + window).contains(at)).count();
            together >= 2 && 3 * together >= brokers.len()
        })
    }
}

impl Presence {
    fn absent_since(self) -> Option<Monotonic> {
        match self {
            Self::AbsentSince(since) => Some(since),
            Self::Present { .. } | Self::Drained => None,
        }
    }
}
