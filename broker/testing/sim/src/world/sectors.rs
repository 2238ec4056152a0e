//! Sectors that are unreadable until they are rewritten: the one under the disk head when the power failed, a vote, or
//! a segment header. Every broker must still start without help from another broker.
//!
//! The metadata lane is spared, since its broker would stop participating.

use corelog_base::io::disk::DiskPath;
use corelog_base::io::random::Random;
use corelog_base::limits::BLOCK_BYTES;

use super::World;
use super::corruption::is_data;
use crate::disk::InodeId;
use crate::disk::image::Image;

impl World {
    fn draw_apart(&self, broker: usize) -> Random {
        Random::new(self.plan.seed ^ self.now ^ (broker as u64) << 56)
    }

    /// Called after a power failure with sectors that were being written and of which nothing was kept. Half of the
    /// time, makes one of them unreadable and returns true.
    pub(super) fn corrupt_under_head(
        &mut self,
        broker: usize,
        image: &mut Image,
        lost: &[(InodeId, u64)],
    ) -> bool {
        let files = self.machines[broker].disk.files();
        let block_of = |(inode, position): &(InodeId, u64)| {
            let path = files.name_of(*inode)?;
            let block = position - position % BLOCK_BYTES as u64;
            let range = block as usize..block as usize + BLOCK_BYTES;
            // Bytes that are repaired in place were durable before.
            let is_new = files.durable(*inode).get(range.clone())?.iter().all(|byte| *byte == 0);
            let is_left = image.files.get(path)?.len() >= range.end;
            let is_it = is_left && (is_vote(path) || is_data(path) && is_new);
            is_it.then(|| (path.clone(), block))
        };
        let blocks: Vec<(DiskPath, u64)> = lost.iter().filter_map(block_of).collect();
        let mut random = self.draw_apart(broker);
        if blocks.is_empty() || random.chance(1, 2) {
            return false;
        }
        let (path, block) = &blocks[random.below(blocks.len() as u64) as usize];
        image.corrupt_block(path, *block);
        self.counts.one("sectors lost under the head");
        self.line(|| format!("BAD SECTOR of broker {broker}: {} at {block}", path.relative));
        true
    }

    /// Corrupts data that only recovery reads: one half of a vote, or one of a segment's two headers.
    pub(super) fn corrupt_recovery_data(&mut self, broker: usize) {
        let mut random = self.draw_apart(broker);
        let names = self.machines[broker].disk.files().names().iter();
        let (votes, others): (Vec<_>, Vec<_>) = names
            .filter(|(path, _)| is_vote(path) || is_data(path))
            .map(|(path, inode)| (path.clone(), *inode))
            .partition(|(path, _)| is_vote(path));
        for (files, blocks) in [(votes, 2), (others, 1)] {
            if files.is_empty() || random.chance(1, 2) {
                continue;
            }
            let (path, inode) = &files[random.below(files.len() as u64) as usize];
            let block = random.below(blocks) * BLOCK_BYTES as u64;
            let files = self.machines[broker].disk.files_mut();
            match random.chance(1, 2) {
                true => files.corrupt_block(*inode, block),
                false => files.damage(*inode, block + random.below(50), 1, |it| it[0] ^= 0x5a),
            }
            self.counts.one(if is_vote(path) { "votes spoilt" } else { "headers spoilt" });
            self.line(|| format!("CORRUPT on broker {broker}: {} at {block}", path.relative));
        }
    }
}

fn is_vote(path: &DiskPath) -> bool {
    path.relative.ends_with(".vote")
}
