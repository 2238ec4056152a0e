//! A machine that starts with an empty disk, as after a lost volume, and whose former disk may come back.
//!
//! No checker makes an exception for this fault. The operator acts only at the end of the run, and only where the
//! cluster requires an operator: to remove a retired disk, or to bring back a disk that a quorum may need.

use std::collections::BTreeMap;

use corelog_protocol::ids::{Incarnation, LaneId, Lsn};
use corelog_replica::LaneReport;

use super::machine::number;
use super::plan::{CutStyle, FaultKind};
use super::{Action, World};
use crate::disk::SimDisk;
use crate::trace::{Checked, Violation};

/// The disk that a machine is not currently using.
pub struct OtherDisk {
    disk: SimDisk,
    incarnation: Incarnation,
    /// The incarnation of the disk that was empty.
    successor: Incarnation,
    /// The commit index of each lane on this broker when its disk was first removed.
    committed: BTreeMap<LaneId, Lsn>,
    /// Whether the successor has received the metadata.
    has_joined: bool,
}

impl World {
    pub(super) fn swap_disk(&mut self, broker: usize) {
        self.power_cut(broker, CutStyle::Bare, false);
        let state = self.checks.commits.expired.state();
        let is_here =
            |lane| state.lane(lane).is_some_and(|lane| lane.replica(number(broker)).is_some());
        let lanes = self.checks.commits.lanes().filter(|(lane, _)| is_here(LaneId(*lane)));
        let committed = lanes.map(|(lane, log)| (LaneId(lane), Lsn(log.count() as u64))).collect();

        let machine = &mut self.machines[broker];
        let successor = Incarnation(machine.incarnation.0 + 1_000);
        let empty = || OtherDisk {
            disk: SimDisk::new(),
            incarnation: successor,
            successor,
            committed,
            has_joined: false,
        };
        let other = machine.other_disk.get_or_insert_with(empty);
        std::mem::swap(&mut machine.disk, &mut other.disk);
        std::mem::swap(&mut machine.incarnation, &mut other.incarnation);
        machine.trouble.has_corruption = true;

        if self.has_retired_disk(broker) {
            self.counts.one("retired disks returned");
        }
        self.after(50_000_000, Action::Start { broker });
    }

    /// Whether the metadata has admitted the disk that this machine does not use.
    fn has_retired_disk(&self, broker: usize) -> bool {
        let state = self.checks.commits.expired.state();
        let other = self.machines[broker].other_disk.as_ref();
        other.is_some_and(|other| state.admitted_at(number(broker), other.incarnation).is_some())
    }

    /// Called when the broker has a metadata view. If it is the first view on its empty disk, another broker may be
    /// killed before anything is copied.
    pub(super) fn upset_first_copy(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        let Some(other) =
            machine.other_disk.as_mut().filter(|other| other.successor == machine.incarnation)
        else {
            return;
        };
        if std::mem::replace(&mut other.has_joined, true) {
            return;
        }

        self.counts.one("empty disks admitted");
        if self.random.chance(2, 3) {
            let broker = (broker + 1) % self.plan.first();
            let (down, shards) =
                (self.random.below(1_000_000_000), self.machines[broker].shards_next);
            self.after(0, Action::Fault(FaultKind::Kill { broker, down, shards }));
        }
    }

    /// Checks I18: the replacement disk does not deny entries that the former disk may have acknowledged.
    pub(super) fn check_report_of_successor(&self, broker: usize, report: &LaneReport) -> Checked {
        let machine = &self.machines[broker];
        let other =
            machine.other_disk.as_ref().filter(|other| other.successor == machine.incarnation);
        let (Some(other), LaneReport::FenceAnswered(answer)) = (other, report) else {
            return Ok(());
        };

        let is_inherited =
            self.checks.commits.expired.state().is_inherited(number(broker), answer.lane);
        match other.committed.get(&answer.lane) {
            Some(end) if is_inherited && answer.acked_bound.end < *end => {
                let text = format!(
                    "broker {broker} has lost a disk when {end:?} was committed, and says {answer:?}"
                );
                Err(Violation::new("I18", text))
            }
            _ => Ok(()),
        }
    }

    /// Called when the faults end. A replica with a torn tail may need responses from all other replicas, so an empty
    /// disk that has not been admitted yet might wait forever.
    pub(super) fn return_needed_disks(&mut self) {
        if !self.machines.iter().any(|machine| machine.trouble.was_torn) {
            return;
        }
        for broker in 0..self.plan.brokers {
            let known = self.checks.commits.expired.state().incarnation_of(number(broker));
            if self.machines[broker]
                .other_disk
                .as_ref()
                .is_some_and(|other| known == Some(other.incarnation))
            {
                self.swap_disk(broker);
            }
        }
    }

    pub(super) fn take_out_retired_disks(&mut self) {
        for broker in 0..self.plan.brokers {
            if self.has_retired_disk(broker) {
                self.swap_disk(broker);
            }
        }
    }

    /// Whether every machine that has had two disks is registered with the one that it uses.
    /// After the operator has removed its broker, only a disk that is still empty may register.
    pub(super) fn are_swapped_disks_registered(&self) -> bool {
        let state = self.checks.commits.expired.state();
        let must_register = self.machines.iter().enumerate().filter(|(broker, machine)| {
            machine.other_disk.as_ref().is_some_and(|other| {
                let is_empty = machine.incarnation == other.successor && !other.has_joined;
                is_empty || !state.is_removed(number(*broker))
            })
        });

        let processes = must_register.flat_map(|(_, machine)| &machine.process);
        let mut shards = processes.flat_map(|process| &process.shards);
        shards.all(|sim| sim.shard.config().is_view_caught_up(sim.shard.view()))
    }
}
