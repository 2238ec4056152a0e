//! Once per run, files are removed, emptied or replaced by an old copy while their broker is down.
//!
//! No checker makes an exception for this fault. In a cluster, the broker must get everything back from the other
//! brokers. A single broker may refuse to open the lane, in which case the operator puts the files back. If it serves
//! the lane, no record may be missing.

use corelog_base::io::disk::{DirectoryId, DiskPath};
use corelog_log::format::manifest::Manifest;
use corelog_log::format::name::{self, Name};
use corelog_protocol::ids::LaneId;

use super::machine::incarnation;
use super::plan::CutStyle;
use super::{Action, World};
use crate::disk::image::{folder_of, name_of};
use crate::disk::loss::{Loss, targets};
use crate::disk::{Image, SimDisk};

/// The current stage of a machine's file loss.
#[derive(Default)]
pub enum FileLoss {
    #[default]
    None,
    /// A backup exists.
    Copied(Image),
    /// The files will be lost once the broker has shut down cleanly.
    AfterStop { loss: Loss, backup: Image },
    /// A single broker has lost this file or folder, and has not refused to open any lane since.
    Unnoticed { target: DiskPath, before: Image },
}

impl World {
    pub(super) fn copy_files(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        machine.file_loss = FileLoss::Copied(machine.disk.crash(|_| false));
    }

    /// An old copy is put back only after a clean shutdown. After a power cut, a copy from the last few seconds would
    /// be undetectable.
    pub(super) fn plan_file_loss(&mut self, broker: usize, loss: Loss, after_stop: bool) {
        let FileLoss::Copied(backup) = std::mem::take(&mut self.machines[broker].file_loss) else {
            return;
        };
        if after_stop || loss == Loss::OldCopy {
            self.machines[broker].file_loss = FileLoss::AfterStop { loss, backup };
            self.stop_broker(broker);
        } else if self.machines[broker].process.is_some() {
            self.power_cut(broker, CutStyle::Bare, false);
            self.lose_files(broker, loss, &backup);
            self.after(50_000_000, Action::Start { broker });
        }
    }

    /// Called when the broker has shut down cleanly.
    pub(super) fn lose_files_if_planned(&mut self, broker: usize, has_failed: bool) {
        let is_due = matches!(self.machines[broker].file_loss, FileLoss::AfterStop { .. });
        if is_due
            && !has_failed
            && !self.ending.has_begun()
            && let FileLoss::AfterStop { loss, backup } =
                std::mem::take(&mut self.machines[broker].file_loss)
        {
            self.power_cut(broker, CutStyle::Bare, false);
            self.lose_files(broker, loss, &backup);
        }
    }

    fn lose_files(&mut self, broker: usize, loss: Loss, backup: &Image) {
        let before = self.machines[broker].disk.crash(|_| true);
        let is_single = self.plan.brokers == 1;
        // A single broker with incomplete metadata would expose states that never existed. Named scenarios cover that
        // case.
        let is_possible = |target: &DiskPath| {
            let is_metadata = &*target.relative == "lanes"
                || target.relative.split('/').take(2).eq(["lanes", "0"]);
            let is_left_out =
                is_single && is_metadata || is_newer_than_manifest(&before, broker, target);
            !is_left_out
        };
        let possible: Vec<_> = targets(&before.files).into_iter().filter(is_possible).collect();
        let Some(target) = possible.get(self.random.below(possible.len().max(1) as u64) as usize)
        else {
            return;
        };
        let mut image = before.clone();
        loss.apply(target, &mut image.files, &backup.files);
        self.counts.one("files lost");
        self.line(|| format!("LOST on broker {broker}: {} is {loss:?}", target.relative));
        let machine = &mut self.machines[broker];
        machine.disk = SimDisk::load(&image);
        if is_single {
            machine.file_loss = FileLoss::Unnoticed { target: target.clone(), before };
        } else {
            machine.trouble.has_corruption = true;
        }
    }

    /// Called when a single broker has started. If it refuses to open a lane, the operator stops it and puts the files
    /// back.
    pub(super) fn restore_files_if_refused(&mut self, broker: usize) {
        let machine = &mut self.machines[broker];
        let Some(process) = machine.process.as_ref().filter(|process| process.is_ready()) else {
            return;
        };
        if !process.shards.iter().any(|sim| sim.shard.has_lost_file()) {
            return;
        }
        let FileLoss::Unnoticed { target, before } = std::mem::take(&mut machine.file_loss) else {
            return;
        };
        self.counts.one("lanes refused for lost files");
        self.power_cut(broker, CutStyle::Bare, false);
        let mut image = self.machines[broker].disk.crash(|_| true);

        // A lane that was served may have newer segments by now, so putting its manifest back would be a second loss.
        let mut newer_manifests = image.files.clone();
        newer_manifests.retain(|path, _| {
            let lane = name::lane_of_manifest(name_of(path));
            let newest = |image| newest_sequence(image, broker, path.directory, lane?);
            newest(&before).is_some() && newest(&image) > newest(&before)
        });
        Loss::OldCopy.apply(&target, &mut image.files, &before.files);
        image.files.extend(newer_manifests);
        self.machines[broker].disk = SimDisk::load(&image);
        self.after(1, Action::Start { broker });
    }
}

/// True for a segment that no manifest lists yet. If it became active just before the power cut, losing it amounts to
/// rolling back the last few milliseconds.
fn is_newer_than_manifest(image: &Image, broker: usize, file: &DiskPath) -> bool {
    let Name::Segment(sequence) = name::parse(name_of(file)) else { return false };
    let Ok(lane) = name_of(&folder_of(file)).parse().map(LaneId) else { return false };
    Some(sequence) > newest_sequence(image, broker, file.directory, lane)
}

/// The newest segment that a lane's manifest lists.
fn newest_sequence(
    image: &Image,
    broker: usize,
    directory: DirectoryId,
    lane: LaneId,
) -> Option<u64> {
    let block = image.files.get(&name::manifest(directory, lane))?;
    Manifest::decode(lane, incarnation(broker), block)?.newest_sequence()
}
