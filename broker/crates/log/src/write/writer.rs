//! Writes write groups to disk. The open write group accumulates entries until it is written. It then stays in the
//! pipeline until an fsync has covered it. The tail cache also keeps it for readers.
//!
//! Each write group header records the current durable end, so that recovery treats damage below that LSN as corruption
//! rather than a torn write. An idle lane writes a padding write group just for that purpose.
//!
//! The open write group lingers to accumulate more entries, as long as no client is waiting for the fsync. The group's
//! entries are offered to followers before the group is written.
//!
//! A leader's followers can commit entries without the leader's disk. If that disk is slow, full write groups wait in the
//! pipeline as a bounded backlog, so that appends continue at the followers' pace.
//!
//! If the log uses a redo journal, a few pending entries go to the journal as a fragment, and their write group stays
//! open. They are durable once the journal write is, and stored once their write group has been written back to the
//! segment and fsynced. Writing the group is always allowed, so nothing ever has to wait for space in the journal.

use std::ops::Range;

use corelog_base::invariant;
use corelog_base::io::disk::{DiskRequest, FileId};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::io::time::Monotonic;
use corelog_base::limits::WRITE_GROUP_BYTES_TARGET;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::checksum::crc32c;
use corelog_protocol::ids::{LaneId, Lsn};

use super::cache::{CachedWriteGroup, PartitionEnd, TailCache};
use super::flush::{Journaled, Pipeline};
use super::write_group::{OpenWriteGroup, SizeForecast};
use crate::format::journal::Row;
use crate::format::{WRITE_GROUPS_START, blocks};
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LogConfig, LogEvent, Purpose, WriteTimes};
use crate::store::segment::{ActiveSegment, SealedSegment};
use crate::store::segments::Segments;

pub struct Writer {
    /// The write group that is accepting entries, and is not written yet.
    open: Option<OpenWriteGroup>,
    /// The write groups that are closed but not yet stored.
    pipeline: Pipeline,
    cache: TailCache,
    forecast: SizeForecast,
    /// The fragment in the journal write that is in flight.
    fragment: Option<FragmentInFlight>,
    /// A position inside the last durable journal write that has a fragment of this log, but after its start.
    journal_end: u64,
    /// True if the durability of some entries has not yet been recorded in a write group header on disk.
    unattested: bool,
    /// When to write a padding write group, which records that the latest entries are durable.
    padding_due: Option<Monotonic>,
}

/// Pending entries up to this size go to the journal. Larger writes are efficient by themselves, and would only be
/// written twice.
const FRAGMENT_BYTES_MAX: u32 = 16 << 10;

/// How the pending entries of the open write group should be made durable now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Due {
    Nothing,
    Fragment,
    WriteGroup,
}

#[derive(Debug)]
struct FragmentInFlight {
    /// Position of the journal write.
    position: u64,
    write_group: u64,
    end_lsn: Lsn,
    /// The fragment's range in the write group's `partition_ends`.
    batches: Range<usize>,
}

impl Writer {
    pub fn new() -> Self {
        Self {
            open: None,
            pipeline: Pipeline::new(),
            cache: TailCache::default(),
            forecast: SizeForecast::new(),
            fragment: None,
            journal_end: 0,
            unattested: false,
            padding_due: None,
        }
    }

    pub fn cache(&self) -> &TailCache {
        &self.cache
    }

    /// The open write group, if it has entries.
    pub fn begun(&self) -> Option<&OpenWriteGroup> {
        self.open.as_ref().filter(|group| group.entry_count > 0)
    }

    pub fn open_mut(&mut self) -> Option<&mut OpenWriteGroup> {
        self.open.as_mut()
    }

    /// True if there is neither an open write group nor one in flight.
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.pipeline.is_empty()
    }

    pub fn has_write_groups_in_flight(&self) -> bool {
        !self.pipeline.is_empty()
    }

    /// True if this file has a write group that is not yet stored.
    pub fn is_in_flight(&self, file: FileId) -> bool {
        self.pipeline.is_in_flight(file)
    }

    /// Whether all of a segment's write groups are stored. The stored end alone cannot show this, because local
    /// entries have no LSN.
    pub fn has_stored(&self, tail: &Tail, sealed: &SealedSegment) -> bool {
        sealed.end_lsn <= tail.stored_end && !self.is_in_flight(sealed.file)
    }

    /// Number of the first write group that is not stored in its segment. It and all later ones are in memory.
    pub fn first_unstored(&self) -> u64 {
        self.cache.next_number() - self.pipeline.len() as u64
    }

    /// The slot and file position of the write group with this number, if it is cached or open.
    #[inline]
    pub fn find(&self, number: u64) -> Option<(Slot, u64)> {
        match self.cache.get(number) {
            Some(group) => Some((group.slot, group.end_position - blocks(group.len.into()))),
            None => {
                let open = self.open.as_ref().filter(|group| group.number == number);
                open.map(|group| (group.slot, group.position))
            }
        }
    }

    /// Journal position of the oldest fragment that is not stored in a segment yet.
    #[inline]
    pub fn oldest_fragment(&self) -> Option<u64> {
        let of_open = || Some(self.open.as_ref()?.first_fragment?.position);
        self.pipeline.oldest_fragment().or_else(of_open)
    }

    /// A journal position before which all of this log's fragments are stored. The journal is durable beyond it.
    pub fn replay_from(&self) -> u64 {
        self.oldest_fragment().map_or(self.journal_end, |oldest| oldest.min(self.journal_end))
    }

    /// Whether a fragment is in flight, or is not stored in its segment yet.
    pub fn needs_journal(&self) -> bool {
        self.fragment.is_some() || self.oldest_fragment().is_some()
    }

    /// The next time at which a padding write group is due or the open write group stops waiting. Returns
    /// [`Monotonic::NEVER`] if neither will happen.
    #[inline]
    pub fn deadline(&self) -> Monotonic {
        let or_never = |time: Option<Monotonic>| time.unwrap_or(Monotonic::NEVER);
        let padding = or_never(self.padding_due);
        let Some(group) = &self.open else { return padding };
        padding.min(or_never(group.linger_until)).min(or_never(group.held_until))
    }

    /// End of the entries that may be sent to followers.
    pub fn sendable_end(&self, tail: &Tail) -> Lsn {
        self.begun().map_or(tail.next_lsn, OpenWriteGroup::offered_end)
    }

    /// Whether another write group may be written now.
    pub fn has_room(&self, config: &LogConfig) -> bool {
        self.pipeline.len() < config.write_groups_in_flight_max
    }

    /// Whether a leader may close another write group while its own disk is behind. Committed write groups are limited
    /// only by `write_backlog_bytes`. Uncommitted ones are limited by `write_groups_in_flight_max` as usual, so a backlog
    /// forms only if the followers' disks are faster.
    pub fn has_room_in_backlog(&self, config: &LogConfig, commit_index: Lsn) -> bool {
        // The backlog must have space for both the open write group and the next one.
        let open_bytes = self.open.as_ref().map_or(0, |group| group.capacity);
        let bytes_needed = self.pipeline.memory_bytes() + open_bytes + WRITE_GROUP_BYTES_TARGET;
        bytes_needed <= config.write_backlog_bytes
            && self.pipeline.len_from(commit_index) < config.write_groups_in_flight_max
    }

    /// Decides whether the pending entries should be made durable now, and how. They are due immediately if no write
    /// group is in flight, unless they may linger. Otherwise they are due only once enough bytes have accumulated. Write
    /// groups that are wholly in the journal do not count, because nobody waits for them.
    #[inline]
    pub fn due(&self, config: &LogConfig, may_journal: bool) -> Due {
        let Some(group) = &self.open else { return Due::Nothing };
        let pending_bytes = group.pending().len as usize;
        let is_held = group.held_until.is_some() && pending_bytes < config.gather_bytes;
        if pending_bytes == 0 || is_held {
            return Due::Nothing;
        }

        // The threshold grows with the number of write groups in flight, because each write and fsync costs a hypervisor
        // exit or a round trip to the device. Without this rule, each large batch would get its own write group.
        let in_flight = self.pipeline.unjournaled_len();
        let linger_bytes = if group.linger_until.is_some() { config.linger_bytes } else { 0 };
        if pending_bytes < (config.gather_bytes * in_flight).max(linger_bytes) {
            return Due::Nothing;
        }

        // A replay can restore a fragment only if everything before it is in the segment or in earlier fragments. A
        // segment's first write group is never journaled: it contains a checkpoint without an LSN, so the durable end
        // cannot show that the checkpoint was durable.
        let fits_journal = may_journal
            && !group.bypasses_journal
            && pending_bytes <= FRAGMENT_BYTES_MAX as usize
            && (in_flight == 0 || is_planted(Bug::FragmentAfterUnstoredWriteGroup))
            && group.position > WRITE_GROUPS_START;
        if fits_journal {
            Due::Fragment
        } else if self.has_room(config) {
            Due::WriteGroup
        } else {
            Due::Nothing
        }
    }

    #[inline]
    pub fn is_offer_due(&self) -> bool {
        self.open.as_ref().is_some_and(OpenWriteGroup::is_offer_due)
    }

    pub fn extend_offer(&mut self) {
        if let Some(group) = &mut self.open {
            group.extend_offer();
        }
    }

    /// Holds back small pending entries until this time, unless they are already being held.
    pub fn hold_pending(&mut self, until: Monotonic) {
        if let Some(group) = &mut self.open {
            group.held_until.get_or_insert(until);
        }
    }

    /// Stops the open write group from lingering.
    pub fn flush_now(&mut self) {
        if let Some(group) = &mut self.open {
            group.linger_until = None;
        }
    }

    /// Clears the open write group's linger and hold deadlines once they have passed.
    pub fn advance_linger(&mut self, now: Monotonic) {
        if let Some(group) = &mut self.open {
            group.linger_until.take_if(|until| *until <= now);
            group.held_until.take_if(|until| *until <= now);
        }
    }

    /// Opens a write group at this position, if none is open.
    pub fn ensure_open(&mut self, io: &mut Io<'_>, position: u64, first_lsn: Lsn) {
        if self.open.is_none() {
            let number = self.cache.next_number();
            let ends = self.cache.spare_list();
            let expected = self.forecast.slot_bytes();
            let group =
                OpenWriteGroup::open(io.memory, number, position, first_lsn, expected, ends);
            self.open = Some(group);
        }
    }

    /// Closes the open write group, and writes it to the active segment as soon as the disk can take it.
    pub fn write(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &Tail,
        segments: &mut Segments,
    ) {
        let Some(group) = self.open.take() else { return };
        let Some(active) = segments.active_mut() else {
            unreachable!("a write group is in a segment")
        };
        assert_eq!(group.position, active.position);
        invariant!(group.number == self.cache.next_number());
        invariant!(tail.durable_end <= group.first_pending_lsn(), "no pending entry is durable");
        invariant!(group.end_lsn() == tail.next_lsn, "the open write group ends the log");

        // The header records the durable end, which lets recovery distinguish corruption from a torn tail.
        group.finish(io.memory, &group.header(active.nonce, active.write_groups, tail.durable_end));
        let journaled = Journaled {
            first_fragment: group.first_fragment.map(|first| first.position),
            is_whole: group.pending().len == 0,
        };
        if journaled.is_whole && tail.durable_end == tail.next_lsn {
            // The header covers the group's own entries, so no padding write group has to follow.
            self.cancel_padding();
        }

        let disk_bytes = group.disk_bytes();
        let file = active.file;
        active.position += disk_bytes as u64;
        invariant!(active.position <= active.file_bytes, "a write group stays inside its segment");
        active.write_groups += 1;
        common.counters.commits += 1;
        common.counters.bytes_data += group.len as u64;
        common.counters.bytes_padding += (disk_bytes - group.len) as u64;
        self.forecast.observe(group.len);

        let now = io.now.monotonic;
        self.pipeline.push(group.number, file, tail.next_lsn, group.capacity, journaled);
        io.memory.mark_cached(group.slot);
        self.cache.push(CachedWriteGroup {
            slot: group.slot,
            capacity: group.capacity,
            len: group.len as u32,
            first_lsn: group.first_lsn,
            end_lsn: tail.next_lsn,
            partition_ends: group.partition_ends,
            end_position: active.position,
            sequence: active.sequence,
            written_at: now,
            is_stored: false,
        });
        self.submit_requests(common, io);
    }

    /// Describes the pending entries as a fragment. [`Self::due`] must have returned [`Due::Fragment`].
    pub fn next_fragment(
        &self,
        memory: &dyn Memory,
        lane: LaneId,
        tail: &Tail,
        active: &ActiveSegment,
    ) -> (Row, Piece) {
        let group = self.open.as_ref().expect("a fragment is due");
        let bytes = group.pending();
        let header = group.header(active.nonce, active.write_groups, tail.durable_end);
        let crc = crc32c(memory.piece(bytes));
        (Row { lane, crc, sequence: active.sequence, start: bytes.start, header }, bytes)
    }

    /// Called when the journal has accepted [`Self::next_fragment`] for its write at `position`.
    pub fn on_fragment_submitted(&mut self, position: u64, now: Monotonic) {
        let group = self.open.as_mut().expect("a fragment is due");
        let batches = group.on_journaled(position, now);
        let fragment = FragmentInFlight {
            position,
            write_group: group.number,
            end_lsn: group.end_lsn(),
            batches,
        };
        assert!(self.fragment.replace(fragment).is_none(), "one journal write is in flight");
        // The journal's next write records that the fragment is durable.
        self.cancel_padding_timer();
    }

    /// Advances the durable end over the fragment in flight.
    pub fn on_fragment_durable(
        &mut self,
        common: &mut Common,
        tail: &mut Tail,
        partitions: &mut Partitions,
        times: WriteTimes,
    ) {
        let Some(FragmentInFlight { position, write_group, end_lsn, batches }) =
            self.fragment.take()
        else {
            return;
        };
        self.journal_end = position + 1;
        // The write group's own fsync may have been faster.
        if end_lsn <= tail.durable_end {
            return;
        }

        let ends = match (self.cache.get(write_group), &self.open) {
            (Some(cached), _) => &cached.partition_ends,
            (None, Some(open)) => &open.partition_ends,
            (None, None) => unreachable!("a write group stays in memory until it is stored"),
        };
        announce_durable(common, tail, partitions, end_lsn, &ends[batches], times);
    }

    pub fn on_write_done(&mut self, group: u64, now: Monotonic) {
        self.pipeline.on_write_done(group, now);
    }

    pub fn on_flush_done(&mut self, flush: u64) {
        self.pipeline.on_flush_done(flush);
    }

    /// Issues the writes and fsyncs that are due.
    pub fn submit_requests(&mut self, common: &mut Common, io: &mut Io<'_>) {
        let in_flight_max = common.config.write_groups_in_flight_max;
        while let Some((number, file)) = self.pipeline.next_write(in_flight_max, io.now.monotonic) {
            let group = self.cache.get(number).expect("a write group is cached until it is stored");
            let (slot, len) = (group.slot, blocks(group.len.into()));

            // The disk request takes one reference to the slot, and the cache keeps the other.
            io.memory.retain(slot);
            let position = group.end_position - len;
            let request = DiskRequest::Write { file, position, slot, len: len as u32 };
            common.request(io, Purpose::WriteGroupWrite(number), request);
        }

        while let Some((flush, file)) = self.pipeline.next_flush() {
            common.counters.flushes += 1;
            common.request(io, Purpose::WriteGroupFlush(flush), DiskRequest::Flush { file });
        }
    }

    /// Advances the durable end over all write groups that the fsyncs have covered, then evicts old write groups from
    /// the tail cache.
    pub fn advance_durable(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &mut Tail,
        segments: &mut Segments,
        partitions: &mut Partitions,
    ) {
        while let Some(stored) = self.pipeline.pop_stored() {
            invariant!(tail.stored_end <= stored.end_lsn, "write groups are stored in order");
            invariant!(stored.end_lsn <= tail.next_lsn);

            common.counters.commits_durable += 1;
            tail.stored_end = stored.end_lsn;

            let Some(group) = self.cache.get_mut(stored.number) else {
                unreachable!("a write group stays cached until it is stored");
            };
            invariant!(!group.is_stored);
            group.is_stored = true;
            if let Some(active) = segments.active_mut()
                && active.sequence == group.sequence
            {
                invariant!(group.end_position <= active.position);
                active.stored_position = active.stored_position.max(group.end_position);
            }

            if stored.end_lsn > tail.durable_end {
                let times = WriteTimes {
                    submitted_at: stored.write_submitted_at,
                    written_at: stored.write_done_at,
                    durable_at: io.now.monotonic,
                };
                let ends = &group.partition_ends;
                announce_durable(common, tail, partitions, stored.end_lsn, ends, times);
            }
            self.delay_padding(common, io.now.monotonic);
        }

        // The cache may exceed its limit by using the shard's idle memory, which helps consumers that are behind. A
        // write group is kept this way only if it has records for consumers. Otherwise a busy work queue would fill the
        // cache, with one block for every lease and every response.
        let config = &common.config;
        self.evict(io.memory, partitions, |bytes, oldest| {
            let stays_as_surplus = config.keeps_cache_surplus && oldest.has_records();
            bytes > config.tail_cache_bytes && !stays_as_surplus
        });
    }

    /// Removes the oldest write groups from the tail cache, as [`TailCache::evict_if`] does.
    pub fn evict(
        &mut self,
        memory: &mut dyn Memory,
        partitions: &mut Partitions,
        is_due: impl Fn(usize, &CachedWriteGroup) -> bool,
    ) {
        while let Some(group) = self.cache.evict_if(&is_due) {
            for end in &group.partition_ends {
                partitions.list[end.at as usize].cached.pop_front();
            }
            memory.release(group.slot);
            self.cache.take_back(group.partition_ends);
        }
    }

    /// Called when an entry was appended. `needs_attestation` means that a later write group header has to record that
    /// the entry is durable.
    pub fn on_appended(&mut self, common: &Common, now: Monotonic, needs_attestation: bool) {
        self.unattested |= needs_attestation;
        self.delay_padding(common, now);
    }

    pub fn has_unattested(&self) -> bool {
        self.unattested
    }

    /// Records that the existing entries do not need another padding write group.
    pub fn cancel_padding(&mut self) {
        self.unattested = false;
        self.cancel_padding_timer();
    }

    pub fn cancel_padding_timer(&mut self) {
        self.padding_due = None;
    }

    /// Postpones the next padding write group.
    fn delay_padding(&mut self, common: &Common, now: Monotonic) {
        self.padding_due = Some(now + common.config.idle_padding_after);
    }

    /// True if the lane has been idle for a while, and a padding write group should now record that the last entries
    /// are durable.
    pub fn is_padding_due(&mut self, common: &Common, now: Monotonic) -> bool {
        // While the open write group has fragments, the journal attests them, and later the group's own header does.
        if !self.unattested || self.open.as_ref().is_some_and(|open| open.first_fragment.is_some())
        {
            self.padding_due = None;
        }
        if self.padding_due.is_none_or(|due| now < due) {
            return false;
        }
        let is_idle = self.is_idle();
        if !is_idle {
            // Write groups are still open or in flight, so the lane is slow rather than idle. Move the deadline, so
            // that it does not stay in the past.
            self.delay_padding(common, now);
        }
        is_idle
    }

    /// Drops the open write group if it is empty, because it belongs to a segment that is being sealed.
    pub fn drop_open(&mut self, memory: &mut dyn Memory) {
        if let Some(group) = self.open.take() {
            assert_eq!(group.entry_count, 0);
            memory.release(group.slot);
            self.cache.take_back(group.partition_ends);
        }
    }

    /// Releases all memory.
    pub fn clear(&mut self, memory: &mut dyn Memory) {
        if let Some(group) = self.open.take() {
            memory.release(group.slot);
        }
        self.cache.clear(memory);
    }
}

/// Advances the durable end to `end_lsn`, and tells the shard. `ends` lists the batches that have become durable.
fn announce_durable(
    common: &mut Common,
    tail: &mut Tail,
    partitions: &mut Partitions,
    end_lsn: Lsn,
    ends: &[PartitionEnd],
    times: WriteTimes,
) {
    tail.durable_end = end_lsn;
    // With a single replica, this disk is the whole quorum.
    if !common.config.replicated {
        for end in ends {
            let partition = &mut partitions.list[end.at as usize];
            partition.high_watermark = partition.high_watermark.max(end.next);
        }
    }
    common.events.push_back(LogEvent::Durable { through: Lsn(end_lsn.0 - 1), times });
}
