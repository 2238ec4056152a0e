//! Replica placement, in runs that change it: free space reports, triggers for power cuts, and the checks that space is
//! freed and deleted topics are erased.

use corelog_base::io::disk::{DirectoryId, DiskPath, DiskRequest};
use corelog_controller::State;
use corelog_shard::event::{DirectoryMeasure, Event};

use super::machine::number;
use super::plan::{Moment, Trial};
use super::{BrokerAction, World};
use crate::check::healing::{check_at_rest, check_copies, check_replaced};
use crate::check::placement::{check_freed, lane_of};
use crate::trace::{Checked, Violation};

/// More often than a real driver, since runs are short.
const MEASURE_EVERY: u64 = 200_000_000;

impl World {
    pub(super) fn plan_measure(&mut self, broker: usize, shard: usize) {
        self.for_broker(self.now + MEASURE_EVERY, broker, shard, BrokerAction::MeasureSpace);
    }

    pub(super) fn measure_space(&mut self, broker: usize, shard: usize) {
        let disk = &self.machines[broker].disk;
        let measure = |directory| DirectoryMeasure {
            free_bytes: disk.free_bytes(directory),
            file_bytes: disk.files().used_bytes(directory),
        };
        let directories = (0..self.plan.directories).map(DirectoryId).map(measure).collect();
        self.step(broker, shard, Event::SpaceMeasured { directories });
        self.plan_measure(broker, shard);
    }

    /// Whether the file belongs to a replica that its broker is copying. Such a file is written in chunks, not in write
    /// groups.
    pub(super) fn is_copy(&self, broker: usize, file: &DiskPath) -> bool {
        let mut shards = self.machines[broker].process.iter().flat_map(|process| &process.shards);
        lane_of(file)
            .is_some_and(|lane| shards.any(|sim| sim.shard.is_copying(lane, file.directory)))
    }

    pub(super) fn moment_of_request(&self, broker: usize, order: &DiskRequest) -> Option<Moment> {
        match order {
            DiskRequest::Remove { .. } => Some(Moment::Freeing),
            _ => {
                let names = self.machines[broker].disk.files().names();
                let is_armed = self.aimed.iter().any(|aimed| aimed.moment == Moment::Copying);
                (is_armed && names.keys().any(|file| self.is_copy(broker, file)))
                    .then_some(Moment::Copying)
            }
        }
    }

    /// Called when a shard has a new view of the metadata.
    pub(super) fn watch_placement(&mut self, broker: usize, shard: usize) {
        let Some(sim) = self.machines[broker].shard(shard) else { return };
        let state = sim.shard.view().state().clone();
        let placements: Vec<_> =
            state.lanes().iter().map(|lane| lane.placement(number(broker))).collect();
        let before = std::mem::replace(&mut sim.placements, placements);
        if shard == 0 && !before.is_empty() && before != sim.placements {
            self.aim(Some(Moment::Placed), broker, broker);
        }
        let files = |broker: usize| self.machines[broker].disk.files();
        let checked = self.checks.erasure.on_view(&state, files);
        self.check(checked);

        if let Some(healing) = self.plan.healing {
            self.check(check_copies(&state, self.plan.replicas));
            if healing.trial == Trial::Flapping && !self.ending.has_begun() {
                self.check(check_at_rest(&state));
            }
        }
    }

    /// Checks, when the faults end, that a permanently dead broker has been replaced.
    pub(super) fn check_healed(&mut self) {
        match self.plan.healing.map(|healing| healing.trial) {
            Some(Trial::Loss(dead)) => {
                self.check(check_replaced(self.checks.commits.expired.state(), number(dead)));
                self.counts.one("checked I26 dead brokers replaced");
            }
            Some(Trial::Flapping) => self.counts.one("checked I26 flapping brokers left alone"),
            Some(Trial::Faults) | None => {}
        }
    }

    /// Checks, at the end of the run, that every move and erasure has finished, and that no broker still has files of a
    /// removed replica.
    pub(super) fn check_placement(&self) -> Checked {
        let state: &State = self.checks.commits.expired.state();
        let mut busy = state.lanes().iter().filter(|lane| {
            let is_reassigning = lane.target_replicas.is_some() || lane.previous_replicas.is_some();
            is_reassigning || lane.disk_move.is_some() || lane.erasure.is_some()
        });
        if let Some(lane) = busy.next() {
            return Err(Violation::new("I14", format!("an operation does not end: {lane:?}")));
        }
        (0..self.plan.brokers).try_for_each(|broker| {
            check_freed(state, number(broker), self.machines[broker].disk.files())
        })
    }
}
