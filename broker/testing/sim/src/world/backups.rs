//! A machine that starts from an outdated copy of its own disk, as after restoring a snapshot. The real disk comes back
//! later.
//!
//! The copy is missing votes and acknowledgments, so the other brokers must keep it out. No checker makes an exception
//! for this fault.

use super::machine::number;
use super::plan::CutStyle;
use super::{Action, World};
use crate::disk::SimDisk;

pub struct Backup {
    /// The copy, or the real disk while the copy is in use.
    disk: SimDisk,
    age: u32,
    is_in_use: bool,
}

impl Backup {
    /// The age that the broker reports, if it runs on the copy.
    pub fn age_in_use(&self) -> Option<u32> {
        self.is_in_use.then_some(self.age)
    }
}

impl World {
    pub(super) fn back_up(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        let disk = SimDisk::load(&machine.disk.crash(|_| false));
        machine.backup = Some(Backup { disk, age: machine.age(), is_in_use: false });
    }

    /// Starts the broker on its copy, if all other brokers know a higher age. Otherwise they would see only a restart.
    pub(super) fn restore_backup(&mut self, broker: usize) {
        let Some(age) = self.machines[broker].backup.as_ref().map(|backup| backup.age) else {
            return;
        };
        let knows_better = |other: usize| {
            let sim = self.machines[other].process.as_ref().and_then(|it| it.shards.first());
            let record = sim.and_then(|sim| sim.shard.view().broker(number(broker)));
            record.is_some_and(|record| record.age > age)
        };
        if (0..self.plan.brokers).filter(|other| *other != broker).all(knows_better) {
            self.counts.one("outdated copies started");
            self.swap_backup(broker);
        }
    }

    /// Starts the broker on its real disk again, if it runs on the copy.
    pub(super) fn end_restore(&mut self, broker: usize) {
        if self.machines[broker].backup.as_ref().is_some_and(|backup| backup.is_in_use) {
            self.swap_backup(broker);
        }
    }

    fn swap_backup(&mut self, broker: usize) {
        self.power_cut(broker, CutStyle::Bare, false);
        let machine = &mut self.machines[broker];
        let backup = machine.backup.as_mut().expect("the caller has seen it");
        std::mem::swap(&mut machine.disk, &mut backup.disk);
        backup.is_in_use = !backup.is_in_use;
        self.after(50_000_000, Action::Start { broker });
    }
}
