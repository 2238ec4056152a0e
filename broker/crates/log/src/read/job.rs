//! A scan starts at an index entry and reads every entry of the segment from there on. Scans serve followers, repairs
//! and lookups by time, and report any damage.
//!
//! A scan finds its start position in the index, requests the file piece by piece, and then delivers its result.
//!
//! A `Job` is one scan, and `at` is its index in `Reads::jobs`.

use corelog_base::io::disk::{DiskDone, DiskRequest};
use corelog_base::limits::BLOCK_BYTES;
use corelog_protocol::ids::Lsn;

use super::cursor::{FilePart, Progress, READ_BYTES_MAX, SegmentCursor, Selection};
use super::entries::Scope;
use super::locate::{
    ReadableSegment, entry_in_index, index_entry_in_active, index_entry_in_page, locate_time,
    page_for,
};
use super::page_cache::blocks_of;
use super::partition::{Question, Verdict};
use super::{
    IndexSearch, Job, PIECE_BYTES, READ_ENDS_MAX, ReadContext, ReadEnd, ReadOutcome, Reads, Target,
};
use crate::format::blocks;
use crate::format::footer::IndexEntry;
use crate::format::pages::IndexEntries;
use crate::state::clock::corrected_time;
use crate::step::{LaneRead, Located, LogEvent, Lookup, Purpose, Read, ReadId, Requester};
use crate::store::segment::SealedSegment;

impl Target {
    fn is_scrub(&self) -> bool {
        matches!(self, Self::Lane(selection) if selection.scope() == Scope::Scrub)
    }
}

impl Reads {
    /// Starts a disk read whose first piece is `piece_bytes` long. Returns `None` if too many reads are already
    /// waiting.
    pub(super) fn start(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        segment: ReadableSegment,
        target: Target,
        piece_bytes: u64,
    ) -> Option<ReadId> {
        let id = match target.is_scrub() {
            true => self.has_room(cx, segment).then(|| self.next_id())?,
            false => self.admit(cx, segment)?,
        };
        let requester = cx.common.requester.clone();
        self.start_scan(cx, id, requester, segment, target, piece_bytes);
        Some(id)
    }

    /// Like [`Self::start`], for a read that has already been admitted.
    pub(super) fn start_scan(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        id: ReadId,
        requester: Requester,
        segment: ReadableSegment,
        target: Target,
        piece_bytes: u64,
    ) {
        let slot = cx.io.memory.allocate(BLOCK_BYTES);
        self.jobs.push(Job {
            id,
            requester,
            segment,
            target,
            cursor: SegmentCursor::new(cx.common.config.lane, segment.nonce, segment.end_position),
            needs_index: true,
            index_search: IndexSearch::LanePage,
            part: FilePart { slot, position: 0, bytes: 0 },
            slot_bytes: cx.io.memory.capacity(slot) as u64,
            piece_bytes,
            pieces: Vec::new(),
            is_retried: false,
            is_canceled: false,
        });
        self.begin(cx, self.jobs.len() - 1);
    }

    /// Finds the cursor's start position. First reads the index page if it is not in memory.
    fn begin(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        let job = &self.jobs[at];
        let sequence = job.segment.sequence;
        if let IndexSearch::AllPages { .. } = job.index_search {
            return self.search_all_pages(cx, at);
        }
        if let Target::Lane(selection) = &job.target {
            // The snapshot is the checkpoint at the start of the segment, so it needs no index.
            if selection.scope() == Scope::Snapshot {
                return self.start_at(cx, at, None);
            }

            // A lane read usually continues an earlier one, and then needs no index.
            let mut ends = self.lane_read_ends.iter().rev();
            let from = selection.from();
            let is_before =
                |end: &&ReadEnd| end.sequence == sequence && end.bookmark.next_lsn() == from;
            if let Some(&ReadEnd { bookmark, .. }) = ends.find(is_before) {
                let job = &mut self.jobs[at];
                job.needs_index = false;
                job.cursor.start_at(bookmark);
                return self.submit_next_part(cx, at);
            }
        }

        let active = cx.segments.active().filter(|active| active.sequence == sequence);
        let index_entry = match active {
            Some(active) => index_entry_in_active(active, &job.target, cx.partitions),
            None => {
                let Some(sealed) = cx.segments.find_sealed(sequence) else {
                    unreachable!("a segment that is read stays");
                };
                match (&sealed.index, page_for(sealed, &job.target)) {
                    (Some(index), _) => entry_in_index(index, &job.target),
                    (None, Some(number)) => {
                        let Some(page) = self.pages.get(cx.io.now.monotonic, sealed, number) else {
                            return self.submit_page(cx, at, sealed, number);
                        };
                        index_entry_in_page(
                            IndexEntries::of_page(cx.io.memory.piece(page)),
                            &job.target,
                        )
                    }
                    (None, None) => None,
                }
            }
        };
        self.start_at(cx, at, index_entry);
    }

    /// Continues the search through the index pages of all partitions. When the search is complete, starts the scan at
    /// the best index entry that was found.
    fn search_all_pages(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        let job = &mut self.jobs[at];
        let (IndexSearch::AllPages { next_page, best }, Some(sealed)) =
            (&mut job.index_search, cx.segments.find_sealed(job.segment.sequence))
        else {
            unreachable!("a segment that is read stays");
        };

        while *next_page < sealed.lane_page() {
            let number = *next_page;
            let Some(page) = self.pages.get(cx.io.now.monotonic, sealed, number) else {
                return self.submit_page(cx, at, sealed, number);
            };
            let index_entry =
                index_entry_in_page(IndexEntries::of_page(cx.io.memory.piece(page)), &job.target);
            *best = best
                .take()
                .into_iter()
                .chain(index_entry)
                .max_by_key(|index_entry| index_entry.lsn);
            *next_page += 1;
        }
        let best = *best;
        self.start_at(cx, at, best);
    }

    fn submit_page(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: usize,
        sealed: &SealedSegment,
        number: usize,
    ) {
        let Some(blocks) = blocks_of(sealed, number..number + 1) else {
            unreachable!("an index without a footer stays in memory");
        };
        self.submit_part(cx, at, blocks.start, blocks.end - blocks.start);
    }

    /// Starts at an index entry if there is one, and otherwise at the segment's first write group.
    fn start_at(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        at: usize,
        index_entry: Option<IndexEntry>,
    ) {
        let job = &mut self.jobs[at];
        job.needs_index = false;
        if let IndexSearch::AllPages { .. } = job.index_search {
            job.index_search = IndexSearch::Exhausted;
        }
        let first_lsn = job.segment.first_lsn;
        match index_entry {
            Some(index_entry) => job.cursor.start_at_index_entry(
                index_entry.position.into(),
                Lsn(index_entry.lsn),
                first_lsn,
            ),
            None => job.cursor.start_at_first_write_group(first_lsn),
        }
        self.submit_next_part(cx, at);
    }

    fn submit_next_part(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        let Job { cursor, piece_bytes, .. } = &mut self.jobs[at];
        let wanted = std::mem::replace(piece_bytes, PIECE_BYTES);
        let (position, least) = cursor.next_read();
        let end = blocks(cursor.end_position());
        let bytes = least.clamp(wanted, READ_BYTES_MAX).min(end - position);
        self.submit_part(cx, at, position, bytes);
    }

    fn submit_part(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, position: u64, bytes: u64) {
        let job = &mut self.jobs[at];
        if job.slot_bytes < bytes {
            cx.io.memory.release(job.part.slot);
            job.part.slot = cx.io.memory.allocate(bytes as usize);
            job.slot_bytes = cx.io.memory.capacity(job.part.slot) as u64;
        }
        let (file, slot) = (job.segment.file, job.part.slot);
        job.part = FilePart { slot, position, bytes };
        if job.target.is_scrub() {
            cx.common.counters.scrub_bytes += bytes;
        } else {
            cx.common.counters.reads_cold_bytes += bytes;
        }
        job.requester.charge(bytes);
        let request = DiskRequest::Read { file, position, slot, len: bytes as u32 };
        cx.common.request(cx.io, Purpose::Read(job.id), request);
    }

    /// Called when one of a read's disk requests completes.
    pub fn on_done(&mut self, cx: &mut ReadContext<'_, '_>, read: ReadId, done: &DiskDone) {
        let Some(at) = self.jobs.iter().position(|job| job.id == read) else { return };
        let job = &mut self.jobs[at];
        if job.is_canceled || job.requester.has_left() || cx.is_closing {
            return self.finish_failed(cx, at);
        }

        if matches!(done, DiskDone::Failed(_)) {
            if !std::mem::replace(&mut job.is_retried, true) {
                let FilePart { position, bytes, .. } = job.part;
                return self.submit_part(cx, at, position, bytes);
            }
            return self.on_unreadable_part(cx, at);
        }
        job.is_retried = false;

        if job.needs_index {
            return self.on_index_read(cx, at);
        }

        match &mut job.target {
            Target::Index(_) => unreachable!("this read ends with the footer"),
            Target::Partition(selection) => {
                let pieces = &mut job.pieces;
                match job.cursor.feed(selection, cx.io.memory, job.part, pieces) {
                    Progress::More => self.submit_next_part(cx, at),
                    Progress::Ready => {
                        let bytes = pieces.iter().map(|piece| piece.len).sum();
                        self.finish_partition(cx, at, Read::Ready { bytes });
                    }
                    Progress::Ended(end) => self.on_verdict(cx, at, end),
                }
            }
            Target::Lane(selection) => {
                match job.cursor.feed(selection, cx.io.memory, job.part, &mut job.pieces) {
                    Progress::More => self.submit_next_part(cx, at),
                    Progress::Ready => {
                        let from = selection.from();
                        let end = job.cursor.next_lsn();
                        let bytes = job.pieces.iter().map(|piece| piece.len).sum();
                        self.remember_end(at, from);
                        self.finish_lane(cx, at, LaneRead::Ready { end, bytes });
                    }
                    Progress::Ended(lsn) => self.on_unreadable_entry(cx, at, lsn),
                }
            }
        }
    }

    /// Called when a lane read could not find an entry. The lane's index page is sparse, so a damaged header may hide
    /// an entry that consumers can still reach through a partition's index page. Search those pages too, so that an
    /// upload or a repair does not give up on a readable entry.
    fn on_unreadable_entry(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, lsn: Lsn) {
        let job = &mut self.jobs[at];
        let sealed = cx.segments.find_sealed(job.segment.sequence);
        let has_more_index_entries = sealed.is_some_and(|sealed| sealed.index.is_none())
            && matches!(job.index_search, IndexSearch::LanePage);
        let is_hidden = job.cursor.next_lsn() < lsn;
        if has_more_index_entries && is_hidden && !job.target.is_scrub() {
            job.index_search = IndexSearch::AllPages { next_page: 0, best: None };
            job.needs_index = true;
            return self.begin(cx, at);
        }
        self.finish_lane(cx, at, LaneRead::Unreadable { lsn, is_device_error: false });
    }

    /// Called when the device has failed twice to read part of the file.
    fn on_unreadable_part(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        let job = &mut self.jobs[at];
        match &job.target {
            Target::Index(filter) => {
                let answer = filter.skip_nothing();
                self.finish_lookup(cx, at, answer);
            }
            // Only the index page is unreadable, so scan from the segment's first write group instead.
            _ if job.needs_index => {
                job.is_retried = false;
                self.start_at(cx, at, None);
            }
            Target::Partition(_) => {
                // Report the read error as damage, so that the data can be repaired from another replica.
                let sequence = job.segment.sequence;
                self.finish_failed(cx, at);
                self.outcomes.push_back(ReadOutcome::Damage { sequence });
            }
            Target::Lane(selection) => {
                let lsn = selection.on_end(job.cursor.next_lsn());
                self.finish_lane(cx, at, LaneRead::Unreadable { lsn, is_device_error: true });
            }
        }
    }

    /// Called when an index page has been read. The page determines where the scan starts.
    fn on_index_read(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        let job = &mut self.jobs[at];
        let sequence = job.segment.sequence;
        let number = match job.index_search {
            IndexSearch::AllPages { next_page, .. } => Some(next_page),
            _ => cx.segments.find_sealed(sequence).and_then(|sealed| page_for(sealed, &job.target)),
        };
        let is_intact = number.is_some_and(|number| {
            self.pages.insert(cx, sequence, number..number + 1, job.part.slot)
        });

        // The page cache may now hold a reference to the slot, so force the next read to allocate a new one.
        job.slot_bytes = 0;

        if let Target::Index(filter) = &mut job.target {
            let sealed = cx.segments.find_sealed(sequence);
            let answer =
                sealed.and_then(|sealed| filter.skip_in_index(cx.io, &mut self.pages, sealed));
            let answer = answer.unwrap_or(filter.skip_nothing());
            self.finish_lookup(cx, at, answer);
        } else if is_intact {
            self.begin(cx, at);
        } else {
            self.start_at(cx, at, None);
        }
    }

    /// Remembers where a lane read ended.
    fn remember_end(&mut self, at: usize, from: Lsn) {
        let Job { segment: ReadableSegment { sequence, .. }, ref cursor, .. } = self.jobs[at];
        let ends = &mut self.lane_read_ends;
        ends.retain(|end| end.sequence != sequence || end.bookmark.next_lsn() != from);
        if let Some(bookmark) = cursor.bookmark() {
            if ends.len() == READ_ENDS_MAX {
                ends.remove(0);
            }
            ends.push(ReadEnd { sequence, bookmark });
        }
    }

    /// Called when a single-partition read ends with a search result or at unreadable offsets.
    fn on_verdict(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, end: Verdict) {
        let Job { segment, target: Target::Partition(selection), .. } = &self.jobs[at] else {
            unreachable!("only a read of a partition looks for records");
        };
        let from = selection.wanted();
        let end_offset = selection.end();
        let sequence = segment.sequence;

        match end {
            Verdict::Corrupt { to } => {
                let to = to.map_or(end_offset, |to| to.min(end_offset));
                self.finish_partition(cx, at, Read::Corrupt { from, to });
                self.outcomes.push_back(ReadOutcome::Damage { sequence });
            }
            Verdict::MarkedLost { to } => {
                let to = to.min(end_offset);
                self.finish_partition(cx, at, Read::MarkedLost { from, to });
            }
            // A read stays within one segment, so the search restarts in the next segment that may contain the answer.
            Verdict::NotHere => {
                let Question::Time { time, from: lsn } = selection.question() else {
                    unreachable!("only a search goes on")
                };
                let Some(partition) = cx.partitions.get(selection.partition()) else {
                    return self.finish_lookup(cx, at, Lookup::Found(None));
                };
                // The next segment may have been evicted by now. The caller retries, and then searches the bucket.
                if partition.is_in_bucket(from) {
                    return self.finish_lookup(cx, at, Lookup::Busy);
                }
                let start = from.max(partition.log_start);
                match locate_time(cx, partition, start, time, lsn) {
                    Some((segment, selection)) => {
                        let job = &mut self.jobs[at];
                        job.cursor = SegmentCursor::new(
                            cx.common.config.lane,
                            segment.nonce,
                            segment.end_position,
                        );
                        job.segment = segment;
                        job.target = Target::Partition(selection);
                        job.needs_index = true;
                        self.begin(cx, at);
                    }
                    None => {
                        let found = cx.find_time_in_unstored(partition, start, time, lsn);
                        self.finish_lookup(cx, at, found);
                    }
                }
            }
            Verdict::Time { offset, lsn, append_time } => {
                let steps = &cx.tail.housekeeping.clock_steps;
                let append_time = Some(corrected_time(steps, lsn, append_time, cx.io.now.wall.0));
                self.finish_lookup(cx, at, Lookup::Found(Some(Located { offset, append_time })));
            }
            // The entry at this offset is missing, and may be the one that the lookup is searching for. Return the
            // offset without a time, so that the consumer does not skip any record.
            Verdict::TimeUnknown(offset) => {
                self.finish_lookup(
                    cx,
                    at,
                    Lookup::Found(Some(Located { offset, append_time: None })),
                );
            }
        }
    }

    fn finish_failed(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) {
        match self.jobs[at].target {
            Target::Lane(_) => self.finish_lane(cx, at, LaneRead::Failed),
            Target::Partition(_) => self.finish_partition(cx, at, Read::Failed),
            Target::Index(_) => self.finish_lookup(cx, at, Lookup::Failed),
        }
    }

    fn finish_partition(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, answer: Read) {
        if let Target::Partition(selection) = &self.jobs[at].target
            && matches!(selection.question(), Question::Time { .. })
        {
            let answer = match answer {
                // The damaged entry may be the one that the lookup is searching for, so return its offset. The consumer
                // learns of the damage when it reads from there.
                Read::Corrupt { from, .. } => {
                    Lookup::Found(Some(Located { offset: from, append_time: None }))
                }
                _ => Lookup::Failed,
            };
            return self.finish_lookup(cx, at, answer);
        }
        let Some(job) = self.remove(cx, at) else { return };
        if let Read::Corrupt { .. } | Read::MarkedLost { .. } = answer {
            cx.common.counters.reads_corrupt += 1;
        }
        self.outcomes.push_back(ReadOutcome::Partition {
            read: job.id,
            answer,
            pieces: job.pieces,
        });
    }

    fn finish_lookup(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, answer: Lookup) {
        if let Some(job) = self.remove(cx, at) {
            cx.common.events.push_back(LogEvent::LookupDone { read: job.id, answer });
        }
    }

    fn finish_lane(&mut self, cx: &mut ReadContext<'_, '_>, at: usize, answer: LaneRead) {
        let Some(mut job) = self.remove(cx, at) else { return };
        let Target::Lane(selection) = &job.target else { return };
        if !matches!(answer, LaneRead::Ready { .. }) {
            cx.io.memory.release_all(job.pieces.drain(..));
        }
        if let LaneRead::Unreadable { .. } = answer {
            cx.common.counters.reads_corrupt += 1;
        }
        let (read, from, pieces) = (job.id, selection.from(), job.pieces);
        self.outcomes.push_back(ReadOutcome::Lane { read, from, answer, pieces });
    }

    /// Removes a finished read. Returns `None` if it was canceled.
    fn remove(&mut self, cx: &mut ReadContext<'_, '_>, at: usize) -> Option<Job> {
        let mut job = self.jobs.swap_remove(at);
        // Tell the rejected readers to retry even if this read was canceled, because no other event may wake them.
        self.announce_room(cx.common);
        cx.io.memory.release(job.part.slot);
        job.cursor.release(cx.io.memory);
        if job.is_canceled {
            cx.io.memory.release_all(job.pieces.drain(..));
            return None;
        }
        Some(job)
    }
}
