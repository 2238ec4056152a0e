//! Reads from the tail cache and the open write group, without disk I/O and without a copy.
//!
//! The returned pieces hold references to the cache's buffers, which the caller must release.

use std::ops::Range;

use corelog_base::io::memory::{Memory, Piece};
use corelog_protocol::entry::EntryHeader;
use corelog_protocol::ids::{Lsn, Offset};

use super::hand_out;
use crate::format::write_group_header::WRITE_GROUP_HEADER_BYTES;
use crate::state::partitions::Partition;
use crate::step::LaneRead;
use crate::write::cache::CachedWriteGroup;
use crate::write::writer::Writer;

/// Outputs the partition's cached batches that lie in the range `offsets`. Stops after about `bytes_max` bytes, but
/// outputs at least one batch. Returns the number of bytes.
pub fn read_partition(
    memory: &mut dyn Memory,
    writer: &Writer,
    partition: &Partition,
    offsets: Range<Offset>,
    bytes_max: u32,
    pieces: &mut Vec<Piece>,
) -> u32 {
    let mut bytes = 0;
    let mut run: Option<Piece> = None;
    for entry in partition.cached.after(|entry| entry.next <= offsets.start) {
        // The read stops before a batch that is marked as lost. The next read begins there, and the caller then reports
        // the loss.
        let is_enough = bytes > 0 && bytes + entry.len > bytes_max;
        let Some((slot, _)) = writer.find(entry.write_group) else { break };
        if entry.next > offsets.end || is_enough || entry.is_lost {
            break;
        }

        bytes += entry.len;
        match &mut run {
            // Adjacent entries in one write group are returned as one piece.
            Some(piece) if piece.slot == slot && piece.start + piece.len == entry.start => {
                piece.len += entry.len;
            }
            _ => {
                let piece = Piece { slot, start: entry.start, len: entry.len };
                if let Some(piece) = run.replace(piece) {
                    hand_out(memory, piece, pieces);
                }
            }
        }
    }

    if let Some(piece) = run {
        hand_out(memory, piece, pieces);
    }
    bytes
}

/// Outputs the cached write groups starting at LSN `from`. If their total size exceeds `bytes_max`, only part of the
/// last write group is output.
pub fn read_lane<'a>(
    memory: &mut dyn Memory,
    write_groups: impl Iterator<Item = &'a CachedWriteGroup>,
    from: Lsn,
    bytes_max: u32,
    pieces: &mut Vec<Piece>,
) -> LaneRead {
    let mut end = from;
    let mut bytes = 0;
    for write_group in write_groups {
        // A write group that takes no LSN has only local entries, which no other replica needs.
        if write_group.end_lsn == write_group.first_lsn {
            continue;
        }

        let room = bytes_max.saturating_sub(bytes);
        let start = WRITE_GROUP_HEADER_BYTES as u32;
        let whole = Piece { slot: write_group.slot, start, len: write_group.len - start };
        if write_group.first_lsn == end && whole.len <= room {
            hand_out(memory, whole, pieces);
            end = write_group.end_lsn;
            bytes += whole.len;
            continue;
        }

        // The first entry is served even if it exceeds the limit. Otherwise the reader would never get past it.
        let least = u32::from(bytes == 0);
        let Some((part, part_end)) = part_of(memory, whole, end, room, least) else { break };
        hand_out(memory, part, pieces);
        bytes += part.len;
        end = part_end;
        if end < write_group.end_lsn {
            break;
        }
    }
    LaneRead::Ready { end, bytes }
}

/// Outputs the open write group's entries starting at LSN `from`.
pub fn read_open(
    memory: &mut dyn Memory,
    entries: Piece,
    from: Lsn,
    bytes_max: u32,
    pieces: &mut Vec<Piece>,
) -> LaneRead {
    let Some((part, end)) = part_of(memory, entries, from, bytes_max, 1) else {
        return LaneRead::AtEnd;
    };
    hand_out(memory, part, pieces);
    LaneRead::Ready { end, bytes: part.len }
}

/// Returns a write group's entries, starting at LSN `from`. Returns as many as fit in `room`, but at least `least`.
/// Also returns the LSN after the last returned entry.
fn part_of(
    memory: &dyn Memory,
    write_group: Piece,
    from: Lsn,
    room: u32,
    least: u32,
) -> Option<(Piece, Lsn)> {
    let bytes = memory.piece(write_group);
    let (mut at, mut end, mut count) = (0, from, 0);
    let mut start = None;
    while let Ok(header) = EntryHeader::decode(bytes.get(at as usize..)?) {
        let len = header.entry_bytes() as u32;
        // The piece never starts with a local entry, but may contain local entries further on. The follower skips
        // those.
        let is_skipped = header.is_before(from) || header.is_local() && start.is_none();
        if !is_skipped {
            let begin = *start.get_or_insert(at);
            if at + len - begin > room && count >= least {
                break;
            }
            count += 1;
            end = header.next_lsn();
        }
        at += len;
        if at >= write_group.len {
            break;
        }
    }
    let start = start.filter(|_| count > 0)?;
    Some((Piece { slot: write_group.slot, start: write_group.start + start, len: at - start }, end))
}
