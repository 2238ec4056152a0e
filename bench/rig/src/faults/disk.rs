//! Reads the logs on the disk of a stopped broker. This is a second implementation of the format (see `log/FORMAT.md`):
//! it shares only the entry header with the broker, and repairs nothing.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use corelog_protocol::batch::BatchView;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{Entries, EntryHeader, EntryKind, LOCAL_PARTITION};
use corelog_protocol::ids::PartitionId;

use crate::history::{Content, Disk, Entry, Log, Partition, ReadBatch};

const BLOCK: usize = 4096;
const COMMITS_START: usize = 2 * BLOCK;
const COMMIT_HEADER: usize = 64;
const SEGMENT_HEADER: usize = 128;
/// The format version of a segment that replaces the entire log before it.
const VERSION_REBUILT: u32 = 4;

/// Reads all lanes except the metadata lane. `known` maps partition ids to the run's partitions.
pub fn read(
    broker: u32,
    data: &Path,
    content: &Content,
    known: &BTreeMap<PartitionId, Partition>,
) -> Result<Disk> {
    let mut disk = Disk { broker, lanes: BTreeMap::new() };
    for folder in sorted(&data.join("lanes"))? {
        let name = folder.file_name().and_then(|name| name.to_str());
        let Some(lane @ 1..) = name.and_then(|name| name.parse::<u32>().ok()) else { continue };
        let (mut log, mut sequence_min) = (Log::new(), 0);
        for file in sorted(&folder)? {
            if file.extension().is_some_and(|extension| extension == "seg") {
                let bytes = fs::read(&file)?;
                let decode = |header: &EntryHeader, body: &[u8]| {
                    let batch = batch_in(header, body, content, known);
                    let checksum = (header.kind != EntryKind::Gap).then(|| checksum(header));
                    Entry { epoch: header.epoch.0, checksum, batch }
                };
                read_segment(&bytes, &mut log, &mut sequence_min, decode)
                    .with_context(|| format!("{} has no intact header", file.display()))?;
            }
        }
        cut_at_gap(&mut log);
        disk.lanes.insert(lane, log);
    }
    Ok(disk)
}

fn sorted(folder: &Path) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    let mut paths = entries.collect::<Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}

/// Adds a segment's entries to the log, after removing the entries that the segment supersedes. Skips a file whose
/// sequence number is below `sequence_min`. A rewritten segment has replaced such a file, but a crash may have left the
/// file behind.
fn read_segment(
    bytes: &[u8],
    log: &mut Log,
    sequence_min: &mut u64,
    decode: impl Fn(&EntryHeader, &[u8]) -> Entry,
) -> Option<()> {
    let is_intact = |header: &&[u8]| {
        header.starts_with(b"CRLGSEGM") && u32_at(header, 124) == Some(crc32c(&header[..124]))
    };
    let header = [0, BLOCK]
        .into_iter()
        .filter_map(|at| bytes.get(at..at + SEGMENT_HEADER))
        .find(is_intact)?;
    if u64_at(header, 40)? < *sequence_min {
        return Some(());
    }
    *sequence_min = u64_at(header, 104)?;
    let (nonce, supersedes) = (u64_at(header, 48)?, u64_at(header, 56)?);
    if u32_at(header, 8)? == VERSION_REBUILT {
        log.clear();
    }
    log.split_off(&supersedes);
    let mut at = COMMITS_START;
    while let Some(block) = bytes.get(at..) {
        let Some(length) = commit_length(block, nonce, at as u64) else {
            at += BLOCK;
            continue;
        };
        let entries = block.get(COMMIT_HEADER..length)?;
        // Stop at the first damaged entry. The skipped entries become a missing range.
        for (entry, body) in Entries::new(entries).map_while(Result::ok) {
            if !is_local(&entry) {
                // A gap entry stands for all LSNs up to the one in its offset field.
                let end = if entry.kind == EntryKind::Gap {
                    entry.base_offset.0
                } else {
                    entry.lsn.0 + 1
                };
                log.extend((entry.lsn.0..end).map(|lsn| (lsn, decode(&entry, body))));
            }
        }
        at += length.next_multiple_of(BLOCK);
    }
    Some(())
}

/// Local entries have no LSN, and exist on this replica only.
fn is_local(entry: &EntryHeader) -> bool {
    entry.kind == EntryKind::Padding
        || entry.kind == EntryKind::Checkpoint && entry.partition == LOCAL_PARTITION
}

/// A replica's log ends at its first missing range. Later entries were written but not yet fsynced when the broker was
/// killed.
fn cut_at_gap(log: &mut Log) {
    let follows = |((lsn, _), (next, _)): &((&u64, &Entry), (&u64, &Entry))| **next == **lsn + 1;
    let gap = log.iter().zip(log.iter().skip(1)).find(|pair| !follows(pair));
    if let Some((_, (&above, _))) = gap {
        log.split_off(&above);
    }
}

fn checksum(header: &EntryHeader) -> u32 {
    // Encoding reproduces the bytes on disk, because the reserved bytes are zero.
    u32_at(&header.encode(), 4).unwrap_or_default()
}

fn batch_in(
    header: &EntryHeader,
    body: &[u8],
    content: &Content,
    known: &BTreeMap<PartitionId, Partition>,
) -> Option<(Partition, ReadBatch)> {
    let partition = *known.get(&header.partition)?;
    if header.kind != EntryKind::Batch {
        return None;
    }
    let view = BatchView::check_header(body).ok();
    let records = view.iter().flat_map(|view| view.records()).map_while(Result::ok);
    let records = records.map(|record| content.identify(record.key, record.value)).collect();
    Some((partition, ReadBatch { base: header.base_offset.0, at: u64::MAX, records }))
}

/// Returns the length of the write group at the start of `block`. Returns `None` if the write group is damaged, or is
/// left over from an earlier use of the file.
fn commit_length(block: &[u8], nonce: u64, position: u64) -> Option<usize> {
    let header = block.get(..COMMIT_HEADER)?;
    // The checksum covers everything but itself.
    let mut rest = [0; COMMIT_HEADER - 4];
    rest[..4].copy_from_slice(&header[..4]);
    rest[4..].copy_from_slice(&header[8..]);
    let is_current = header.starts_with(b"CRLC")
        && u32_at(header, 4)? == crc32c(&rest)
        && u64_at(header, 8)? == nonce
        && u64_at(header, 24)? == position;
    let length = u32_at(header, 32)? as usize;
    (is_current && length > COMMIT_HEADER && length <= block.len()).then_some(length)
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(*bytes.get(at..)?.first_chunk()?))
}
