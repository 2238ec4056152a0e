//! The input of a rewrite: which entries to read next, and which of them survive.
//!
//! A rewrite reads in two passes. The first pass searches the old segments for surviving entries, and the second pass
//! reads only the ranges where some were found. `fate` decides whether a single entry is kept, dropped, or stripped of
//! its superseded records.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use corelog_base::io::memory::{Memory, Piece};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::batch::BatchHeader;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::entry::{ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::Lsn;

use super::live_map::LiveMap;
use super::output::Output;
use super::rewrite::RewriteContext;
use super::thinning::{CostlyBatch, Thinned, Thinner};
use crate::format::housekeeping::HousekeepingImage;
use crate::step::Body;
use crate::store::segment::INDEX_ENTRY_EVERY_BYTES;

/// Bytes per read. The first read of a range is shorter, since many ranges have a single batch.
const READ_BYTES: u32 = 256 << 10;
const FIRST_READ_BYTES: u32 = INDEX_ENTRY_EVERY_BYTES as u32;
/// Limits on the number and total size of the entries that one rewrite fetches from other replicas.
const COPIES_MAX: usize = 8_192;
const COPIES_BYTES_MAX: usize = 2 * BODY_BYTES_HARD;

#[derive(Debug)]
pub struct Source {
    /// Entries that this pass still has to read.
    unread: VecDeque<Range<Lsn>>,
    pass: Pass,
    /// The LSN after the last entry read.
    read_end: Lsn,
    /// LSN of the lane checkpoint that allows the rewrite to drop dead entries before it. All entries from this LSN on
    /// are kept.
    cleanable_end: Lsn,
    /// The compaction offsets at the start of the rewrite.
    committed: HousekeepingImage,
    /// Entries that were fetched from other replicas to replace unreadable entries.
    copies: BTreeMap<Lsn, Vec<u8>>,
    thinner: Thinner,
    /// Number of records that compaction removes in this rewrite. They are counted in the first pass, because the
    /// second pass skips ranges without surviving entries.
    pub records_compacted: u64,
}

#[derive(Debug)]
enum Pass {
    /// Searches for surviving entries. Each unread range is the rest of one segment.
    First {
        /// Live map of the segment being read. `None` if the footer is damaged, because only an intact footer is
        /// guaranteed to list every batch.
        live_map: Option<LiveMap>,
        /// The ranges found so far that contain surviving entries.
        surviving: VecDeque<Range<Lsn>>,
    },
    /// Reads the ranges in which the first pass found surviving entries.
    Second,
}

enum Fate {
    Dropped,
    Kept,
    /// The batch survives, but with fewer records. The value is its new body.
    Thinned(Vec<u8>),
    /// The helper thread must first remove the batch's superseded records.
    Undecided,
}

impl Source {
    pub fn new(
        unread: VecDeque<Range<Lsn>>,
        cleanable_end: Lsn,
        committed: HousekeepingImage,
    ) -> Self {
        Self {
            unread,
            pass: Pass::First { live_map: None, surviving: VecDeque::new() },
            read_end: Lsn(0),
            cleanable_end,
            committed,
            copies: BTreeMap::new(),
            thinner: Thinner::default(),
            records_compacted: 0,
        }
    }

    pub fn begin_second_pass(&mut self) {
        if let Pass::First { surviving, .. } = std::mem::replace(&mut self.pass, Pass::Second) {
            self.unread = surviving;
        }
    }

    /// Returns the LSN of the next entry to read, or `None` if the pass is complete.
    pub fn next(&mut self) -> Option<Lsn> {
        while self.unread.pop_front_if(|range| range.is_empty()).is_some() {}
        self.unread.front().map(|range| range.start)
    }

    /// Supplies the map of the segment that the first pass reads next.
    pub fn set_live_map(&mut self, map: LiveMap) {
        if let Pass::First { live_map, .. } = &mut self.pass {
            *live_map = Some(map);
        }
    }

    /// Whether the next read must wait for the helper thread.
    pub fn is_waiting(&mut self) -> bool {
        self.thinner.is_waiting()
    }

    /// Bytes to ask for in the next read.
    pub fn read_bytes(&self) -> u32 {
        let is_sequential = self.unread.front().is_some_and(|range| range.start == self.read_end);
        if is_sequential { READ_BYTES } else { FIRST_READ_BYTES }
    }

    pub fn has_room_for_copy(&self) -> bool {
        self.copies.len() < COPIES_MAX
            && self.copies.values().map(Vec::len).sum::<usize>() < COPIES_BYTES_MAX
    }

    pub fn add_copy(&mut self, lsn: Lsn, entry: Vec<u8>) {
        self.copies.insert(lsn, entry);
    }

    /// Returns the entry that another replica has sent for this LSN. The caller owns the entry's buffer slot.
    pub fn copy_at(&self, memory: &mut dyn Memory, lsn: Lsn) -> Option<Piece> {
        let entry = self.copies.get(&lsn)?;
        let slot = memory.allocate(entry.len());
        memory.bytes_mut(slot)[..entry.len()].copy_from_slice(entry);
        Some(Piece::new(slot, 0, entry.len()))
    }

    /// Passes the surviving entries to the output. The given entries are verified and start at [`Self::next`].
    pub fn sift(&mut self, cx: &mut RewriteContext<'_, '_>, pieces: &[Piece], output: &mut Output) {
        let Some(mut range) = self.unread.pop_front() else { return };

        let mut survivors: Option<Range<Lsn>> = None;
        let mut costly = Vec::new();
        for piece in pieces {
            let Range { start: mut at, end } = piece.range();
            while let Ok(header) = EntryHeader::decode(&cx.io.memory.bytes(piece.slot)[at..end])
                && !range.is_empty()
            {
                let body =
                    Piece::new(piece.slot, at + ENTRY_HEADER_BYTES, header.body_len as usize);
                at += header.entry_bytes();

                // Compressed and large batches are re-encoded on the helper thread, and are `Undecided` until it has
                // finished. After the first such batch, this loop outputs nothing more, and only copies further batches
                // for the helper thread. `range.start` stays at the first undecided batch, so the next read returns
                // these entries again.
                let bytes = cx.io.memory.piece(body);
                let fate =
                    if costly.is_empty() { self.fate(cx, &header, bytes) } else { Fate::Undecided };
                if let Fate::Undecided = fate {
                    let superseded = cx
                        .compactor
                        .superseded(header.partition)
                        .filter(|_| header.kind == EntryKind::Batch);
                    costly.extend(
                        superseded.and_then(|offsets| CostlyBatch::copy(header, bytes, offsets)),
                    );
                    continue;
                }

                assert!(header.lsn <= range.start, "a read of the lane leaves no entry out");
                range.start = header.next_lsn();
                if let Pass::First { live_map: Some(live_map), .. } = &mut self.pass {
                    live_map.on_entry(&header);
                }

                match fate {
                    Fate::Dropped | Fate::Undecided => continue,
                    Fate::Kept => output.push(cx.io.memory, &header, Body::Piece(body)),
                    Fate::Thinned(body) => {
                        let body_len = body.len() as u32;
                        let body_crc = crc32c(&body[4..]);
                        output.push(
                            cx.io.memory,
                            &EntryHeader { body_len, body_crc, ..header },
                            Body::Bytes(&body),
                        );
                    }
                }
                survivors.get_or_insert(header.lsn..header.lsn).end = range.start;
            }
        }

        // The first pass records where the surviving entries are, and skips the stretches for which the index shows no
        // live batch.
        self.read_end = range.start;
        if let Pass::First { live_map, surviving } = &mut self.pass {
            surviving.extend(survivors);
            let next = live_map.as_ref().and_then(LiveMap::next_live_lsn);
            // Skip ahead to the next live batch. Stop at `cleanable_end`, because all later entries must be kept. Also
            // stop at an undecided batch, because it must be read again.
            if let Some(next) = next.map(|next| next.min(range.end))
                && next <= self.cleanable_end
                && costly.is_empty()
            {
                range.start = range.start.max(next);
            }
            live_map.take_if(|_| range.is_empty());
        }
        self.unread.push_front(range);

        if !costly.is_empty() {
            cx.io.disk_queue.push_task(self.thinner.offload(costly));
        }
    }

    fn fate(&mut self, cx: &RewriteContext<'_, '_>, header: &EntryHeader, body: &[u8]) -> Fate {
        match header.kind {
            // Local entries are dropped, because the new segment gets a checkpoint of its own.
            _ if header.is_local() => return Fate::Dropped,
            EntryKind::Gap => return Fate::Dropped,
            // No lane checkpoint covers this entry yet, so a replica may still need it.
            _ if header.lsn >= self.cleanable_end => return Fate::Kept,
            EntryKind::Batch => {}
            // The effects of all other entry kinds are captured in the lane checkpoint.
            _ => return Fate::Dropped,
        }

        let Some(partition) = cx.partitions.get(header.partition) else { return Fate::Kept };
        let next_offset = header.next_offset().0;
        if next_offset <= partition.expired_end() {
            return Fate::Dropped;
        }

        let mut kept = Cow::Borrowed(body);
        if let Some(superseded) = cx.compactor.superseded(header.partition) {
            match self.thinner.thin(header, body, superseded) {
                None => return Fate::Undecided,
                Some(Thinned::Unchanged) => {}
                Some(Thinned::Changed { body, removed }) => {
                    if let Pass::First { .. } = self.pass {
                        self.records_compacted += removed;
                    }
                    kept = Cow::Owned(body);
                }
            }
        }

        // A batch with no records left is dropped, with two exceptions. The last batch below the compaction offset is
        // kept, so that consumers and followers can advance to the end of the partition. A lost-entry marker, which
        // stands for a batch lost on all replicas, is kept so that readers learn of the loss.
        let is_last = next_offset >= self.committed.compacted_end(header.partition);
        if !is_last
            && !header.is_lost(body)
            && BatchHeader::decode(&kept).is_ok_and(|batch| batch.record_count == 0)
        {
            return Fate::Dropped;
        }

        match kept {
            Cow::Borrowed(_) => Fate::Kept,
            Cow::Owned(body) => Fate::Thinned(body),
        }
    }
}
