//! Restores the write groups of one segment from their fragments.
//!
//! A write group may be in any state between never written and stored. It may also be longer than its fragments, because
//! its last entries may have become durable with the group itself. The replay therefore never shortens a write group, and
//! does not touch one that is intact.

use std::ops::Range;

use corelog_base::io::disk::{DiskError, FileId};
use corelog_base::limits::{BLOCK_BYTES, FRAME_BYTES_HARD};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::checksum::crc32c;

use crate::format::journal::Row;
use crate::format::segment_header::SegmentHeader;
use crate::format::write_group_header::{WRITE_GROUP_HEADER_BYTES, WriteGroupHeader};
use crate::format::{WRITE_GROUPS_START, blocks, header_repair};
use crate::recover::scan::{Item, ScannedWriteGroup, SegmentScanner};
use crate::step::Disk;
use crate::store::part_reader::{Part, SCAN_BYTES, read_part};

/// A fragment as it was found in the journal. Its bytes may be damaged.
#[derive(Clone, Copy, Debug)]
pub struct Fragment<'a> {
    pub row: &'a Row,
    pub bytes: &'a [u8],
    /// Position of its journal write.
    pub position: u64,
    /// Whether a later journal write proves that this one was durable.
    pub was_durable: bool,
}

/// The result of patching a segment.
#[derive(Default, Debug)]
pub struct Patched {
    /// The number of write groups that had to be written.
    pub write_groups: u64,
    /// True if a write group is damaged, and may have had entries that the journal lacks.
    pub may_hide_entries: bool,
    /// True if that damage is a read error, which may be temporary.
    pub has_read_error: bool,
    /// True if earlier write groups are absent without a trace, as in an old copy of the file.
    pub is_outdated: bool,
}

/// How to treat a damaged write group that may have had more entries than the journal has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OnDamage {
    /// Leave it unchanged, so that a second replay detects the damage too, or can read the write group again.
    Skip,
    /// Restore what the journal has, and give up the rest.
    Overwrite,
}

impl Fragment<'_> {
    /// The fragment's range in its write group.
    fn range(&self) -> Range<usize> {
        self.row.start as usize..self.row.header.length as usize
    }

    fn is_intact_in(&self, write_group: &[u8]) -> bool {
        crc32c(&write_group[self.range()]) == self.row.crc
    }
}

/// Restores the write groups that these fragments belong to, and fsyncs the segment. The fragments are in journal
/// order. Returns `None` if the file has no readable segment header.
pub async fn patch_segment(
    disk: &Disk,
    file: FileId,
    file_bytes: u64,
    fragments: &[Fragment<'_>],
    on_damage: OnDamage,
) -> Result<Option<Patched>, DiskError> {
    if file_bytes < WRITE_GROUPS_START {
        return Ok(None);
    }
    let start = read_part(disk, file, 0, WRITE_GROUPS_START).await;
    let Ok(segment) = SegmentHeader::decode_blocks(&start.bytes) else { return Ok(None) };

    // If the nonce differs, the cleaner has rewritten the segment since. Recovery reports a file that is too short.
    let file_end = file_bytes - file_bytes % BLOCK_BYTES as u64;
    let fits = |header: &WriteGroupHeader| {
        header.nonce == segment.nonce
            && header.position >= WRITE_GROUPS_START
            && header.position.is_multiple_of(BLOCK_BYTES as u64)
            && header.length as usize <= 2 * FRAME_BYTES_HARD
            && header.position.saturating_add(header.length.into()) <= file_end
    };
    let is_same_group = |one: &Fragment<'_>, next: &Fragment<'_>| {
        one.row.header.position == next.row.header.position && one.range().end <= next.range().start
    };
    let mut patched = Patched::default();
    let mut groups = fragments.chunk_by(is_same_group).peekable();
    while let Some(fragments) = groups.next() {
        let journaled = fragments[fragments.len() - 1].row.header;
        if !fits(&journaled) {
            continue;
        }

        patched.is_outdated |= follows_unwritten_blocks(disk, file, &journaled).await;

        let position = journaled.position;
        let first_block = read_part(disk, file, position, BLOCK_BYTES as u64).await;
        let disk_header = WriteGroupHeader::decode(&first_block.bytes)
            .or_else(|| {
                header_repair::write_group_header(&first_block.bytes, segment.nonce, position)
            })
            .filter(|header| header.position == position && fits(header));
        let length = disk_header.map_or(0, |disk_header| disk_header.length).max(journaled.length);
        let mut found = read_part(disk, file, position, blocks(length.into())).await;

        let restored = restore(&found.bytes, disk_header, fragments);

        // Entries that are missing before a later write group leave a hole in the LSNs, which recovery notices.
        let next_lsn = groups.peek().map(|next| next[0].row.header.first_lsn);
        let is_header_damaged = disk_header.is_none()
            && next_lsn.is_none()
            && header_repair::is_damaged_write_group_header(&found.bytes, segment.nonce, position);
        // An unreadable block may be overwritten only if the journal provably has all its contents.
        let is_end_known = disk_header.is_some()
            || first_block.bad_blocks.is_empty()
            || next_lsn == Some(journaled.end_lsn());
        let is_whole = || scan(fragments[0].row, &restored).is_some_and(|group| group.is_whole());
        let has_read_error = !is_end_known || !found.bad_blocks.is_empty() && !is_whole();

        patched.has_read_error |= has_read_error;
        patched.may_hide_entries |= has_read_error || is_header_damaged;
        if on_damage == OnDamage::Overwrite || !(has_read_error || is_header_damaged) {
            clear_torn_fragment(disk, file, &mut found, &restored, fragments).await?;
            patched.write_groups += u64::from(write_changes(disk, file, &found, &restored).await?);
        }
    }
    disk.fsync(file).await?;
    Ok(Some(patched))
}

/// Whether the write group before this one is absent, and has left only zeros. Other damage counts as corruption.
async fn follows_unwritten_blocks(disk: &Disk, file: FileId, next: &WriteGroupHeader) -> bool {
    let block_bytes = BLOCK_BYTES as u64;
    let last = read_part(disk, file, next.position - block_bytes, block_bytes).await;
    if last.bytes.iter().any(|byte| *byte != 0) {
        return false;
    }

    // A record may end with zeros too, so look for the header.
    let mut end = next.position;
    while end > WRITE_GROUPS_START {
        let start = end.saturating_sub(SCAN_BYTES).max(WRITE_GROUPS_START);
        let part = read_part(disk, file, start, end - start).await;
        let (blocks, _) = part.bytes.as_chunks::<BLOCK_BYTES>();
        for (index, block) in blocks.iter().enumerate().rev() {
            let position = start + index as u64 * block_bytes;
            let has_header =
                header_repair::is_damaged_write_group_header(block, next.nonce, position);
            if has_header || part.bad_blocks.contains(&position) {
                let header = WriteGroupHeader::decode(block);
                return header.is_some_and(|header| header.number.saturating_add(1) < next.number);
            }
        }
        end = start;
    }
    true
}

/// Returns a write group's blocks with the fragments applied. `disk_header` is the header in `found`, if there is one.
fn restore(
    found: &[u8],
    disk_header: Option<WriteGroupHeader>,
    fragments: &[Fragment<'_>],
) -> Vec<u8> {
    let last = fragments[fragments.len() - 1].row;
    let mut group = found.to_vec();
    let longer = disk_header.filter(|disk_header| disk_header.length >= last.header.length);
    let is_stored = longer.is_some() && scan(last, found).is_some_and(|group| group.is_whole());
    if is_stored {
        return group;
    }

    // A damaged fragment is copied too, because the entries' own checksums then limit the loss to the damaged ones.
    let mut header = match longer {
        Some(disk_header) if !is_planted(Bug::ReplayShortensWriteGroup) => disk_header,
        _ => last.header,
    };
    for fragment in fragments {
        if !fragment.is_intact_in(&group) {
            group[fragment.range()].copy_from_slice(fragment.bytes);
        }
        // Recovery must not drop these entries as a torn tail, even if the rest of the write group is missing.
        if fragment.was_durable || fragment.is_intact_in(&group) {
            header.durable_end = header.durable_end.max(fragment.row.header.end_lsn());
        }
    }
    group[..WRITE_GROUP_HEADER_BYTES].copy_from_slice(&header.encode());
    group[header.length as usize..].fill(0);
    zero_untrusted_bytes(group, disk_header.is_some(), fragments)
}

/// Where neither the journal nor the write group has landed, a reused file still has old record contents, which may
/// imitate entries (I34). This function keeps only the header and the fragments if that could mislead recovery.
fn zero_untrusted_bytes(
    group: Vec<u8>,
    has_disk_header: bool,
    fragments: &[Fragment<'_>],
) -> Vec<u8> {
    let scanned = scan(fragments[0].row, &group);
    // Recovery would distrust the whole group, including its durable entries.
    let has_foreign_entries = scanned.is_some_and(|group| group.has_foreign_entries());
    // The group was never written and some fragments are missing, so the bytes in their place are old ones.
    let has_holes = !has_disk_header && !scanned.is_some_and(|group| group.is_whole());
    if !has_foreign_entries && !has_holes {
        return group;
    }

    let mut cleared = vec![0; group.len()];
    let trusted =
        fragments.iter().filter(|fragment| !has_foreign_entries || fragment.is_intact_in(&group));
    for range in trusted.map(Fragment::range).chain(std::iter::once(0..WRITE_GROUP_HEADER_BYTES)) {
        cleared[range.clone()].copy_from_slice(&group[range]);
    }
    cleared
}

/// Scans the blocks of the write group that `row` belongs to, as recovery would.
fn scan(row: &Row, blocks: &[u8]) -> Option<ScannedWriteGroup> {
    let WriteGroupHeader { nonce, position, first_lsn, .. } = row.header;
    let end = position + blocks.len() as u64;
    let mut scanner = SegmentScanner::new(row.lane, nonce, end, None, false);
    scanner.go_on_at(position, first_lsn);

    let mut first = None;
    scanner.feed(position, blocks, &mut |item| {
        if let Item::End(group) = item {
            first.get_or_insert(group);
        }
    });
    first
}

/// Zeros the place of a torn fragment, before the fragment is copied there. If a crash tore that copy too, the fragment and
/// the write group could otherwise complete each other, and the next replay would have a different result.
async fn clear_torn_fragment(
    disk: &Disk,
    file: FileId,
    found: &mut Part,
    restored: &[u8],
    fragments: &[Fragment<'_>],
) -> Result<(), DiskError> {
    let is_torn = |last: &&Fragment<'_>| !last.was_durable && !last.is_intact_in(restored);
    let Some(torn) = fragments.last().filter(is_torn) else { return Ok(()) };
    let mut cleared = found.bytes.clone();
    cleared[torn.range()].fill(0);
    write_changes(disk, file, found, &cleared).await?;
    found.bytes = cleared;
    disk.fsync(file).await
}

/// Writes the blocks that differ or were unreadable. Returns whether there were any. The other blocks may hold durable
/// entries that the journal lacks, and a power cut during a write could destroy those.
async fn write_changes(
    disk: &Disk,
    file: FileId,
    found: &Part,
    restored: &[u8],
) -> Result<bool, DiskError> {
    let is_changed = |offset: &usize| {
        let block = *offset..offset + BLOCK_BYTES;
        found.bytes[block.clone()] != restored[block]
            || found.bad_blocks.contains(&(found.position + *offset as u64))
    };
    let changed: Vec<_> = (0..restored.len()).step_by(BLOCK_BYTES).filter(is_changed).collect();
    for run in changed.chunk_by(|one, next| one + BLOCK_BYTES == *next) {
        let bytes = restored[run[0]..][..run.len() * BLOCK_BYTES].to_vec();
        disk.write(file, found.position + run[0] as u64, bytes).await?;
    }
    Ok(!changed.is_empty())
}
