//! Determines which entries are still guaranteed after a medium has lost, moved or changed writes.
//!
//! A single replica cannot restore those writes, but it still never serves wrong bytes. An entry below the highest
//! durable end in any intact header or manifest is never truncated: its offsets are either present or return a typed
//! error. Beyond that, the log may end at the first write group that is damaged or misplaced, but no earlier.
//!
//! For each lane, this module finds where these guarantees end:
//!
//! ```text
//! durable end D, from any intact header ──┐          ┌── first write group from D on that is not whole
//! ── whole or refused, never truncated ───┤── whole ─┤── no promise: one replica cannot know
//! ```
//! Reads headers by their published layout (`log/FORMAT.md`), not with the log's own code.

use std::collections::BTreeMap;

use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::checksum::{Crc, crc32c};

use super::entries::entries;
use crate::disk::Image;

const WRITE_GROUP_HEADER_BYTES: usize = 64;
const FIRST_WRITE_GROUP: usize = 2 * BLOCK_BYTES;

#[derive(Debug)]
struct Segment {
    lane: u32,
    nonce: u64,
    supersedes: u64,
    durable_end: u64,
}

#[derive(Debug)]
struct Manifest {
    lane: u32,
    durable_end: u64,
}

#[derive(Debug)]
struct Commit {
    first_lsn: u64,
    end_lsn: u64,
    durable_end: u64,
    is_whole: bool,
}

#[derive(Default, Debug)]
struct Lane {
    durable_end: u64,
    /// First and end LSN of each intact write group that has not been superseded.
    whole: BTreeMap<u64, u64>,
}

/// What a medium still guarantees for each of its lanes.
#[derive(Debug)]
pub struct Promises {
    /// For each lane, the first LSN that is no longer guaranteed.
    pub ends: BTreeMap<u32, u64>,
    /// The lanes whose last guaranteed entry is not in an intact write group. More entries may have followed it, so
    /// recovery may also count the end LSN as lost, although no entry ever had it.
    pub with_lost_end: Vec<u32>,
}

/// Derives the guarantees from a single broker's files.
pub fn promises(image: &Image) -> Promises {
    let mut lanes: BTreeMap<u32, Lane> = BTreeMap::new();
    for (_, bytes) in image.files.iter().filter(|(path, _)| path.relative.ends_with(".manifest")) {
        if let Some(Manifest { lane, durable_end }) = manifest(bytes) {
            lanes.entry(lane).or_default().durable_end = durable_end;
        }
    }
    for (_, bytes) in image.files.iter().filter(|(path, _)| path.relative.ends_with(".seg")) {
        let Some(segment) = segment(bytes) else { continue };
        let lane = lanes.entry(segment.lane).or_default();
        lane.durable_end = lane.durable_end.max(segment.durable_end);
        lane.whole.retain(|first, _| *first < segment.supersedes);
        for block in (FIRST_WRITE_GROUP..bytes.len()).step_by(BLOCK_BYTES) {
            let Some(write_group) = write_group(&bytes[block..], block as u64, segment.nonce)
            else {
                continue;
            };
            lane.durable_end = lane.durable_end.max(write_group.durable_end);
            if write_group.is_whole && write_group.end_lsn > write_group.first_lsn {
                lane.whole.insert(write_group.first_lsn, write_group.end_lsn);
            }
        }
    }
    let with_lost_end = lanes.iter().filter(|(_, found)| found.is_end_lost());
    Promises {
        ends: lanes.iter().map(|(lane, found)| (*lane, found.promised_end())).collect(),
        with_lost_end: with_lost_end.map(|(lane, _)| *lane).collect(),
    }
}

impl Lane {
    fn is_end_lost(&self) -> bool {
        self.whole.values().max().copied().unwrap_or(0) < self.durable_end
    }

    fn promised_end(&self) -> u64 {
        let mut end = self.durable_end;
        // The write group that contains D, and then all that follow it contiguously.
        while let Some((_, next)) = self.whole.range(..=end).next_back()
            && *next > end
        {
            end = *next;
        }
        end
    }
}

pub(super) fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..at + 4).and_then(|word| word.try_into().ok()).map_or(0, u32::from_le_bytes)
}

pub(super) fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).and_then(|word| word.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// A manifest, if it is intact.
fn manifest(bytes: &[u8]) -> Option<Manifest> {
    let sector = bytes.get(..512)?;
    let is_intact =
        sector.starts_with(b"CRLGMNFT") && u32_at(sector, 508) == crc32c(&sector[..508]);
    is_intact.then(|| Manifest { lane: u32_at(sector, 12), durable_end: u64_at(sector, 24) })
}

/// The first intact copy of a segment's header.
fn segment(bytes: &[u8]) -> Option<Segment> {
    let copies = [0, BLOCK_BYTES].into_iter().filter_map(|at| bytes.get(at..at + 128));
    let mut intact = copies
        .filter(|copy| copy.starts_with(b"CRLGSEGM") && u32_at(copy, 124) == crc32c(&copy[..124]));
    intact.next().map(|copy| Segment {
        lane: u32_at(copy, 12),
        nonce: u64_at(copy, 48),
        supersedes: u64_at(copy, 56),
        durable_end: u64_at(copy, 64),
    })
}

/// Parses a write group whose header is intact and at the right position.
fn write_group(bytes: &[u8], position: u64, nonce: u64) -> Option<Commit> {
    let header = bytes.get(..WRITE_GROUP_HEADER_BYTES)?;
    let mut crc = Crc::new();
    crc.update(&header[..4]);
    crc.update(&header[8..]);
    let is_intact = header.starts_with(b"CRLC")
        && u32_at(header, 4) == crc.value()
        && u64_at(header, 8) == nonce
        && u64_at(header, 24) == position;
    if !is_intact {
        return None;
    }
    let (count, first_lsn) = (u64::from(u32_at(header, 36)), u64_at(header, 40));
    let length = u32_at(header, 32) as usize;
    let inside = bytes.get(WRITE_GROUP_HEADER_BYTES..length).unwrap_or_default();
    let mut end_lsn = first_lsn;
    let sound = entries(inside).take_while(|(entry, body)| {
        let is_sound = entry.lsn.0 == end_lsn && entry.check_body(body).is_ok();
        // Local entries have no LSN.
        end_lsn += u64::from(is_sound && !entry.is_local());
        is_sound
    });
    let is_whole = sound.count() as u64 == count;
    let durable_end = u64_at(header, 48);
    Some(Commit { first_lsn, end_lsn, durable_end, is_whole })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use corelog_base::io::disk::DirectoryId;
    use corelog_protocol::ids::{Incarnation, LaneId, Lsn};

    use super::*;
    use crate::disk::image::disk_path;

    fn lane(durable_end: u64, whole: &[(u64, u64)]) -> Lane {
        Lane { durable_end, whole: whole.iter().copied().collect() }
    }

    #[test]
    fn the_promise_reaches_the_durable_end_and_the_whole_write_groups_behind_it() {
        assert_eq!(lane(5, &[(0, 5), (5, 7), (7, 9), (10, 12)]).promised_end(), 9);
        assert_eq!(lane(5, &[(0, 3), (6, 8)]).promised_end(), 5, "a hole at 5");
        assert_eq!(lane(5, &[(0, 3), (4, 8)]).promised_end(), 8, "5 is inside a whole commit");
        assert_eq!(lane(0, &[]).promised_end(), 0);
    }

    #[test]
    fn manifest_promises_entries_whose_write_was_lost() {
        let mut block = vec![0; BLOCK_BYTES];
        let mut manifest = corelog_log::format::manifest::Manifest::default();
        manifest.durable_end = Lsn(41);
        manifest.encode(LaneId(4), Incarnation(1), &mut block);
        let file = (disk_path(DirectoryId(0), "manifests/4.manifest"), Arc::new(block));
        let found = promises(&Image { files: [file].into(), ..Image::default() });
        assert_eq!((found.ends, found.with_lost_end), ([(4, 41)].into(), vec![4]));
        assert!(!lane(5, &[(0, 3), (4, 5)]).is_end_lost(), "only LSN 3 is lost");
    }
}
