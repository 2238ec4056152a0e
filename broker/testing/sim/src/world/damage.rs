//! A faulty storage medium under a single broker: flipped bits, misplaced sectors, and writes that report success but
//! are lost or land elsewhere. Only data lanes are affected, and never segment headers, because a single broker cannot
//! replace those.

use std::sync::Arc;

use corelog_base::io::disk::{DiskError, DiskRequest, OpId};
use corelog_base::limits::BLOCK_BYTES;
use corelog_shard::Shard;

use super::World;
use super::corruption::is_data;
use super::machine::DueCut;
use super::plan::{CutStyle, DiskFault, Theme};
use crate::check::entries::{commit_positions, entries};
use crate::check::medium::promises;
use crate::disk::{Fault, Image, SECTOR_BYTES};
use crate::trace::Violation;

const HEADER_BYTES: u64 = 2 * BLOCK_BYTES as u64;

impl World {
    /// Damages one or two locations in write groups.
    pub(super) fn damage(&mut self, image: &mut Image) {
        let mut paths = Vec::new();
        for (path, bytes) in image.files.iter().filter(|(path, _)| is_data(path)) {
            for block in commit_positions(bytes) {
                if entries(&bytes[(block + 64).min(bytes.len())..]).next().is_some() {
                    paths.push((path.clone(), block));
                }
            }
        }
        if paths.is_empty() {
            return;
        }
        self.checks.disks.is_damaged = true;
        for _ in 0..1 + self.random.below(2) {
            let (path, block) = &paths[self.random.below(paths.len() as u64) as usize];
            let file = Arc::make_mut(image.files.get_mut(path).expect("listed just now"));
            let within = self.random.below(BLOCK_BYTES as u64) as usize;
            self.trace.line(self.now, || format!("DAMAGE {} at {}", path.relative, block + within));
            if self.random.chance(2, 3) {
                file[block + within] ^= 1 << self.random.below(8);
                self.counts.one("fault bit flipped on disk");
            } else {
                let sector = block + within / SECTOR_BYTES * SECTOR_BYTES;
                let other = self.random.below((file.len() / SECTOR_BYTES) as u64) as usize;
                let other = other * SECTOR_BYTES;
                file.copy_within(other..other + SECTOR_BYTES, sector);
                self.counts.one("fault sector misplaced on disk");
            }
        }
    }

    /// Returns how a disk request fails, if a planned fault applies to it.
    pub(super) fn draw_fault(
        &mut self,
        broker: usize,
        shard: usize,
        op: OpId,
        order: &DiskRequest,
    ) -> Option<Fault> {
        let machine = &mut self.machines[broker];
        let fits = |fault: &DiskFault| match (fault, order) {
            (DiskFault::RefuseWrite, DiskRequest::Write { .. }) => true,
            (DiskFault::RefuseFlush, DiskRequest::Flush { .. }) => true,
            (DiskFault::RefuseRead, DiskRequest::Read { .. }) => true,
            (DiskFault::Lose | DiskFault::Misdirect, DiskRequest::Write { file, position, .. }) => {
                let file = machine.disk.open_file(shard as u16, *file);
                // The checkers learn of a lost write's entries by parsing it, but a replay writes parts of write groups.
                *position >= HEADER_BYTES
                    && file.is_some_and(|(path, _)| is_data(path))
                    && !Shard::is_replay(op)
            }
            _ => false,
        };
        let at = machine.trouble.faults.iter().position(fits)?;
        let fault = machine.trouble.faults.remove(at);
        // Four read errors in a row make both copies of a segment header unreadable, and the broker correctly refuses
        // to open the log.
        let mut reads = 0;
        machine.trouble.faults.retain(|it| {
            reads += usize::from(*it == DiskFault::RefuseRead);
            fault != DiskFault::RefuseRead || *it != fault || reads <= 2
        });
        match (fault, order) {
            (DiskFault::Lose | DiskFault::Misdirect, DiskRequest::Write { file, position, .. }) => {
                let (_, size) = machine.disk.open_file(shard as u16, *file)?;
                self.checks.disks.is_damaged = true;
                let blocks = 1 + self.random.below(size / BLOCK_BYTES as u64 - 1) as u32;
                let lands = (position + u64::from(blocks) * BLOCK_BYTES as u64) % size;
                self.line(|| {
                    format!("BROKEN WORD: the write at {position} is lost, or at {lands}")
                });
                if self.random.chance(3, 4) {
                    // Cut the power before a later write group attests that this one was durable.
                    let left = 1 + self.random.below(4) as u32;
                    self.plan_power_cut(broker, DueCut::once(left, CutStyle::Bare, 50_000_000));
                }
                if fault == DiskFault::Lose || lands < HEADER_BYTES {
                    self.counts.one("fault write lost");
                    return Some(Fault::Lose);
                }
                self.counts.one("fault write misdirected");
                Some(Fault::Misdirect { blocks })
            }
            (DiskFault::RefuseWrite | DiskFault::RefuseFlush, _) => {
                self.give_up_disk(broker);
                Some(Fault::Refuse(DiskError::Io))
            }
            _ => Some(Fault::Refuse(DiskError::Io)),
        }
    }

    /// Checks I23: on disks that have kept every byte and served every read, the index locates every batch.
    pub(super) fn check_index_was_exact(&mut self) {
        let walks = self.counts.get("reads_walked");
        let is_excused = self.checks.disks.is_damaged
            || self.counts.get("fault read refused") > 0
            || matches!(self.plan.theme, Theme::Corruption | Theme::Decay);
        if walks > 0 && !is_excused && self.violation.is_none() {
            self.violated(Violation::new(
                "I23",
                format!("{walks} reads have walked through an intact segment"),
            ));
        }
    }

    /// Cancels the guarantees for entries that no header on the damaged medium attests.
    pub(super) fn void_lost_entries(&mut self, image: &Image) {
        if self.checks.disks.is_damaged {
            for lost in self.checks.on_damage(&promises(image)) {
                self.line(|| format!("lost from offset {}: {:?}", lost.first, lost.records));
                self.checks.history.void(lost.first, &lost.records);
            }
        }
    }
}
