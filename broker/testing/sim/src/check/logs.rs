//! Checks at the end of a run that every committed entry is on every replica's disk, byte for byte, unless every copy
//! was corrupted.

use std::collections::{BTreeMap, BTreeSet};

use corelog_log::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use corelog_protocol::entry::{ENTRY_ALIGNMENT, EntryHeader};

use super::Checks;
use super::disks::{Disks, Id};
use crate::check::entries::{commit_positions, entries};
use crate::disk::Image;
use crate::trace::Violation;

/// Returns all intact entries in a disk image, by lane and LSN.
fn read(image: &Image, disks: &Disks) -> BTreeMap<(u32, u64), BTreeSet<Id>> {
    let mut found: BTreeMap<(u32, u64), BTreeSet<Id>> = BTreeMap::new();
    for file in image.files.values() {
        for block in commit_positions(file) {
            for (header, body) in entries_of_write_group(&file[block..]) {
                if !header.is_local() && header.check_body(body).is_ok() {
                    let key = (header.lane.0, header.lsn.0);
                    found.entry(key).or_default().insert(disks.original_id(&header));
                }
            }
        }
    }
    found
}

/// Returns the entries of the write group that begins here, including those after a corrupt header. Such a header may
/// belong to an entry that only this replica has, and the segment's index skips past it.
pub(super) fn entries_of_write_group(bytes: &[u8]) -> Vec<(EntryHeader, &[u8])> {
    let length = WriteGroupHeader::decode(bytes).map_or(0, |commit| commit.length as usize);
    let mut found = Vec::new();
    let mut at = WRITE_GROUP_HEADER_BYTES;
    while let Some(rest) = bytes.get(at..) {
        match entries(rest).next() {
            Some((header, body)) => {
                at += header.entry_bytes();
                found.push((header, body));
            }
            None if at < length => at += ENTRY_ALIGNMENT,
            None => break,
        }
    }
    found
}

/// Compares the disk images of all brokers with the committed entries.
///
/// Each entry must be on as many disks as its lane has replicas. Entries that were committed while the brokers were
/// shutting down (starting at the lane's `settled` LSN) need only a quorum. Expired entries may be missing. Returns the
/// number of copies compared.
///
/// # Errors
/// The first entry with too few copies.
pub fn compare(
    images: &[Image],
    Checks { commits, corrupt, disks, .. }: &Checks,
    settled: &BTreeMap<u32, usize>,
    replicas: impl Fn(u32) -> usize,
) -> Result<u64, Violation> {
    let found: Vec<_> = images.iter().map(|image| read(image, disks)).collect();
    let mut compared = 0;
    for (lane, log) in commits.lanes() {
        let settled = settled.get(&lane).copied().unwrap_or(0);
        let replicas = replicas(lane);
        for (lsn, id) in
            log.enumerate().filter(|(lsn, _)| !corrupt.is_marked_lost(lane, *lsn as u64))
        {
            let known = disks.known(lane, id.epoch, lsn as u64);
            if known.is_some_and(|known| commits.expired.may_be_gone(&known.header)) {
                continue;
            }
            let wanted = if lsn < settled { replicas } else { replicas / 2 + 1 };
            let key = (lane, lsn as u64);
            let holds = |found: &&BTreeMap<_, BTreeSet<Id>>| {
                found.get(&key).is_some_and(|ids| ids.contains(&id))
            };
            let holders: Vec<usize> =
                (0..found.len()).filter(|broker| holds(&&found[*broker])).collect();
            compared += holders.len() as u64;
            if holders.len() < wanted {
                let text = format!(
                    "lane {lane} LSN {lsn}: {id:?} is committed, and only the disks {holders:?} \
                     hold it, {wanted} should"
                );
                return Err(Violation::new("I1", text));
            }
        }
    }
    Ok(compared)
}
