//! Corruption on the disks of a cluster. If a committed entry has an intact copy on another disk, all copies must
//! eventually be intact again. If every copy is corrupted, only that entry may be lost. [`CorruptEntries`]
//! distinguishes the two cases.
//!
//! The metadata lane is spared, since its broker would stop participating. So are the two header blocks of a segment,
//! without which a broker does not start.
//!
//! [`CorruptEntries`]: crate::check::corrupt::CorruptEntries

use std::ops::Range;

use corelog_base::io::disk::DiskPath;
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::format::WRITE_GROUPS_START;
use corelog_log::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::PartitionId;

use super::World;
use super::plan::Theme;
use crate::check::entries::{commit_positions, entries, entry_positions};
use crate::check::history::PartitionRef;
use crate::disk::image::folder_of;
use crate::disk::{InodeId, SECTOR_BYTES};
use crate::workload::topic_number;

const METADATA: &str = "lanes/0";
/// Changes several bits, because readers repair a single flipped bit in a header.
const CORRUPTION_MASK: u8 = 0x5a;
/// Number of later entries after which the write groups on every disk attest that an entry was durable. If every copy
/// of a newer entry is corrupted, no replica can distinguish that from a torn write.
const ATTESTED: usize = 32;

impl World {
    /// Corrupts any part of a write group, including headers.
    pub(super) fn corrupt_write_groups(&mut self, broker: usize, paths: u32) {
        for _ in 0..paths {
            let found = self.blocks_with_entries(broker);
            if found.is_empty() {
                return;
            }
            let (inode, block) = found[self.random.below(found.len() as u64) as usize];
            // After an unreadable header, the rest of the write group is lost as well.
            let bytes = self.machines[broker].disk.files().durable(inode);
            replicated(bytes, block)
                .for_each(|header| self.checks.corrupt.on_corrupted(broker, &header));
            let start = block * BLOCK_BYTES;
            let may_wipe = self.plan.has_forger
                && self.plan.theme == Theme::Corruption
                && can_be_rebuilt(bytes, start);
            let at = start + self.random.below(BLOCK_BYTES as u64) as usize;
            self.corrupt_byte(broker, inode, at);

            // Without the write group header, its entries cannot be distinguished from those inside the forger's
            // records.
            if may_wipe && self.random.chance(1, 2) {
                let files = self.machines[broker].disk.files_mut();
                files.damage(inode, start as u64, SECTOR_BYTES, |sector| sector.fill(0));
                self.counts.one("fault commit header wiped");
            }
        }
    }

    /// Corrupts every copy of one batch.
    pub(super) fn corrupt_everywhere(&mut self) {
        let Some(header) = self.draw_batch(ATTESTED) else { return };
        let Some(path) = self.place_of(header.partition) else { return };
        for broker in 0..self.plan.brokers {
            self.corrupt_body(broker, &header);
        }
        self.checks.corrupt.mark_lost(&header, path);
        self.counts.one("batches spoilt on all disks");
        self.line(|| format!("MARKED LOST {path:?}: {header:?}"));
    }

    /// Corrupts different batches on each disk.
    pub(super) fn corrupt_apart(&mut self) {
        for broker in 0..self.plan.brokers {
            self.corrupt_recovery_data(broker);
            for _ in 0..1 + self.random.below(3) {
                let Some(header) = self.draw_batch(0) else { return };
                let mut others = (0..self.plan.brokers).filter(|other| *other != broker);
                // If a replica lags or has left, there may be no other copy.
                if others.any(|other| !self.copies(other, &header).is_empty())
                    && self.corrupt_body(broker, &header)
                {
                    self.checks.corrupt.on_corrupted(broker, &header);
                    self.counts.one("batches spoilt on one disk of several");
                }
            }
        }
    }

    /// Picks a committed batch that is not corrupt anywhere, and is followed by `behind` entries.
    fn draw_batch(&mut self, behind: usize) -> Option<EntryHeader> {
        let checks = &self.checks;
        let mut batches = Vec::new();
        for (lane, log) in checks.commits.lanes() {
            let log: Vec<_> = log.collect();
            let old = log.len().saturating_sub(behind);
            let known = log[..old].iter().enumerate().filter_map(|(lsn, id)| {
                checks.disks.known(lane, id.epoch, lsn as u64).map(|known| known.header)
            });
            batches.extend(known.filter(|header| {
                header.kind == EntryKind::Batch && checks.corrupt.is_untouched(header)
            }));
        }
        let count = batches.len() as u64;
        (count > 0).then(|| batches[self.random.below(count) as usize])
    }

    /// Corrupts one byte of the body in each copy on this disk. Returns false if there is no copy.
    fn corrupt_body(&mut self, broker: usize, header: &EntryHeader) -> bool {
        let copies = self.copies(broker, header);
        for &(inode, at) in &copies {
            let inside = self.random.below(u64::from(header.body_len)) as usize;
            let body = at + ENTRY_HEADER_BYTES..at + ENTRY_HEADER_BYTES + header.body_len as usize;
            self.corrupt_inside(broker, inode, body.start + inside, body);
        }
        !copies.is_empty()
    }

    /// Corrupts one byte. If its block contains nothing but this body, the block also becomes unreadable half of the
    /// time.
    fn corrupt_inside(&mut self, broker: usize, inode: InodeId, at: usize, body: Range<usize>) {
        let block = at - at % BLOCK_BYTES;
        let is_alone = body.start <= block && block + BLOCK_BYTES <= body.end;
        if is_alone && at.is_multiple_of(2) {
            self.machines[broker].disk.files_mut().corrupt_block(inode, block as u64);
            self.counts.one("blocks of batches that cannot be read");
        }
        self.corrupt_byte(broker, inode, at);
    }

    fn corrupt_byte(&mut self, broker: usize, inode: InodeId, at: usize) {
        let machine = &mut self.machines[broker];
        machine.disk.files_mut().damage(inode, at as u64, 1, |bytes| bytes[0] ^= CORRUPTION_MASK);
        machine.trouble.has_corruption = true;
        self.counts.one("bytes spoilt on a disk");
        let files = self.machines[broker].disk.files();
        self.trace.line(self.now, || {
            let path = files.name_of(inode).map(|path| &path.relative);
            format!("CORRUPT broker {broker}: {path:?} at {at}")
        });
    }

    /// Returns the locations of the entry's complete copies on this disk.
    fn copies(&self, broker: usize, header: &EntryHeader) -> Vec<(InodeId, usize)> {
        let (wanted, length) = (header.encode(), header.body_len as usize);
        let files = self.machines[broker].disk.files();
        let mut found = Vec::new();
        for inode in self.data_files(broker) {
            let bytes = files.durable(inode);
            for at in commit_positions(bytes)
                .flat_map(|commit| entry_positions(bytes, commit + WRITE_GROUP_HEADER_BYTES))
            {
                if !bytes[at..].starts_with(&wanted) {
                    continue;
                }
                let range = at..at + ENTRY_HEADER_BYTES + length;
                let copy = bytes.get(range.clone());
                let is_whole =
                    copy.is_some_and(|copy| header.check_body(&copy[ENTRY_HEADER_BYTES..]).is_ok());
                // A copy that is being overwritten does not count.
                if is_whole && files.live(inode).get(range) == copy {
                    found.push((inode, at));
                }
            }
        }
        found
    }

    fn data_files(&self, broker: usize) -> impl Iterator<Item = InodeId> + '_ {
        let names = self.machines[broker].disk.files().names().iter();
        names.filter(|(path, _)| is_data(path)).map(|(_, inode)| *inode)
    }

    /// Returns the start positions of the write groups on this disk whose entries may all be corrupted.
    fn blocks_with_entries(&self, broker: usize) -> Vec<(InodeId, usize)> {
        let files = self.machines[broker].disk.files();
        let mut found = Vec::new();
        for inode in self.data_files(broker) {
            let bytes = files.durable(inode);
            for block in commit_positions(bytes).map(|position| position / BLOCK_BYTES) {
                let inside = &bytes[block * BLOCK_BYTES + WRITE_GROUP_HEADER_BYTES..];
                let may_corrupt = |header| self.checks.corrupt.may_corrupt(broker, &header);
                if entries(inside).next().is_some() && replicated(bytes, block).all(may_corrupt) {
                    found.push((inode, block));
                }
            }
        }
        found
    }

    /// Returns the client-visible name of a partition, from any broker that knows it.
    fn place_of(&self, partition: PartitionId) -> Option<PartitionRef> {
        let processes = self.machines.iter().filter_map(|machine| machine.process.as_ref());
        processes.flat_map(|process| &process.shards).find_map(|sim| {
            let topic = sim.shard.view().state().topic_of(partition)?;
            let index = topic.partitions().position(|(id, _)| id == partition)?;
            let topic = topic_number(&topic.name)?;
            Some(PartitionRef { topic, partition: index as u32 })
        })
    }
}

/// Whether a file is a segment of a data lane.
pub(super) fn is_data(path: &DiskPath) -> bool {
    path.relative.ends_with(".seg") && *folder_of(path).relative != *METADATA
}

/// The headers of a write group's replicated entries.
fn replicated(bytes: &[u8], block: usize) -> impl Iterator<Item = EntryHeader> + '_ {
    let inside = &bytes[block * BLOCK_BYTES + WRITE_GROUP_HEADER_BYTES..];
    entries(inside).map(|(header, _)| header).filter(|header| !header.is_local())
}

/// Whether a replica would notice that this write group has vanished, and could fetch it again. That requires a later
/// write group that attests it. A segment's first write group does not qualify, because it holds the replica's own
/// checkpoint.
fn can_be_rebuilt(file: &[u8], position: usize) -> bool {
    let Some(commit) = WriteGroupHeader::decode(&file[position..]) else { return false };
    let mut others = commit_positions(file).filter_map(|at| WriteGroupHeader::decode(&file[at..]));
    position as u64 > WRITE_GROUPS_START
        && others.any(|other| other.nonce == commit.nonce && other.durable_end > commit.end_lsn())
}
