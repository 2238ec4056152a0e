//! Writes write groups to disk. The open write group accumulates entries until it is written. It then stays in the
//! pipeline until an fsync has made it durable. The tail cache also keeps it for readers.
//!
//! Each write group header records the current durable end, so that recovery treats damage below that LSN as corruption
//! rather than a torn write. An idle lane writes a padding write group just for that purpose.
//!
//! The open write group lingers to accumulate more entries, as long as no client is waiting for the fsync. The group's
//! entries can also be offered to followers before the group is written.

use corelog_base::invariant;
use corelog_base::io::disk::{DiskDone, DiskRequest, FileId};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;

use super::cache::{CachedWriteGroup, TailCache};
use super::flush::Pipeline;
use super::write_group::{OpenWriteGroup, SizeForecast};
use super::zero_fill::ZeroFill;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LogConfig, LogEvent, Purpose};
use crate::store::segment::SealedSegment;
use crate::store::segments::Segments;

pub struct Writer {
    /// The write group that is accepting entries, and is not written yet.
    open: Option<OpenWriteGroup>,
    /// The write groups that have been written but are not yet durable.
    pipeline: Pipeline,
    cache: TailCache,
    forecast: SizeForecast,
    zero_fill: ZeroFill,
    /// True if the durability of some entries has not yet been recorded in a write group header on disk.
    unattested: bool,
    /// When to write a padding write group, which records that the latest entries are durable.
    padding_due: Option<Monotonic>,
}

impl Writer {
    pub fn new() -> Self {
        Self {
            open: None,
            pipeline: Pipeline::new(),
            cache: TailCache::default(),
            forecast: SizeForecast::new(),
            zero_fill: ZeroFill::default(),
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

    /// True if this file has a write group that is not yet durable.
    pub fn is_in_flight(&self, file: FileId) -> bool {
        self.pipeline.is_in_flight(file)
    }

    /// Whether all of a segment's write groups are durable. The durable LSN alone cannot show this, because local
    /// entries have no LSN.
    pub fn has_flushed(&self, tail: &Tail, sealed: &SealedSegment) -> bool {
        sealed.end_lsn <= tail.durable_end && !self.is_in_flight(sealed.file)
    }

    pub fn is_zero_filling(&self) -> bool {
        self.zero_fill.is_in_flight()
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
        // A write group must not overlap a zero-fill write that is in flight, because the disk might reorder the two
        // and overwrite the entries with zeros.
        let end = self.begun().map_or(0, |group| group.position + group.disk_bytes() as u64);
        self.pipeline.len() < config.write_groups_in_flight_max
            && self.zero_fill.allows_write_until(end)
    }

    /// Returns false while an append may have to wait for in-flight writes: either write groups or a zero-fill.
    pub fn is_ready(&self, config: &LogConfig, segments: &Segments) -> bool {
        self.has_room(config) && !(segments.needs_roll() && self.is_zero_filling())
    }

    /// Whether the open write group should be written now. If no write group is in flight, the open group is due
    /// immediately, unless its entries may linger. While other groups are in flight, the open group is due only once it
    /// has accumulated enough bytes.
    pub fn is_write_due(&self, config: &LogConfig) -> bool {
        self.begun().is_some_and(|group| {
            // The shard holds back a small write group while other requests are queued at the disk.
            if group.held_until.is_some() && group.len < config.gather_bytes {
                return false;
            }
            let lingers = group.linger_until.is_some();
            let linger_bytes = if lingers { config.linger_bytes } else { 0 };
            let gathers = group.len < self.gather_bytes(config).max(linger_bytes);
            // A write group that is large enough is due. A smaller one is due only if it is not lingering, and no other
            // write group is in flight.
            (!gathers || !lingers && self.pipeline.is_empty()) && self.has_room(config)
        })
    }

    /// Bytes that the open write group must accumulate before it is written while other write groups are in flight. The
    /// threshold grows with the number in flight, because each write and fsync costs a hypervisor exit or a round trip
    /// to the device. Without this rule, each large batch would get its own write group.
    fn gather_bytes(&self, config: &LogConfig) -> usize {
        config.gather_bytes * self.pipeline.len()
    }

    /// True if a small write group is due, and no other group is in flight.
    #[inline]
    pub fn is_small_write_group_due(&self, config: &LogConfig) -> bool {
        self.pipeline.is_empty()
            && self.begun().is_some_and(|group| group.len < config.gather_bytes)
            && self.is_write_due(config)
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

    pub fn hold_write_group(&mut self, until: Option<Monotonic>) {
        if let Some(group) = &mut self.open {
            group.held_until = until;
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

    /// Writes the open write group to the active segment. [`Self::has_room`] must be true.
    pub fn write(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &Tail,
        segments: &mut Segments,
    ) {
        assert!(self.has_room(&common.config));
        let Some(group) = self.open.take() else { return };
        let Some(active) = segments.active_mut() else {
            unreachable!("a write group is in a segment")
        };
        assert_eq!(group.position, active.position);
        invariant!(group.number == self.cache.next_number());
        invariant!(tail.durable_end <= group.first_lsn, "no entry is durable before its write");
        invariant!(group.end_lsn() == tail.next_lsn, "the open write group ends the log");

        // The header records the durable end, which lets recovery distinguish corruption from a torn tail.
        group.finish(io.memory, active.nonce, active.write_groups, tail.durable_end);

        let disk_bytes = group.disk_bytes();
        let file = active.file;
        let position = group.position;
        let slot = group.slot;
        active.position += disk_bytes as u64;
        invariant!(active.position <= active.file_bytes, "a write group stays inside its segment");
        active.write_groups += 1;
        common.counters.commits += 1;
        common.counters.bytes_data += group.len as u64;
        common.counters.bytes_padding += (disk_bytes - group.len) as u64;
        self.forecast.observe(group.len);

        let now = io.now.monotonic;
        self.pipeline.on_write_submitted(group.number, file, tail.next_lsn, now);
        self.cache.push(CachedWriteGroup {
            slot,
            capacity: group.capacity,
            len: group.len as u32,
            first_lsn: group.first_lsn,
            end_lsn: tail.next_lsn,
            partition_ends: group.partition_ends,
            end_position: active.position,
            sequence: active.sequence,
            written_at: now,
            durable: false,
        });

        // The disk request takes one reference to the slot, and the cache keeps the other.
        io.memory.retain(slot);
        let request = DiskRequest::Write { file, position, slot, len: disk_bytes as u32 };
        common.request(io, Purpose::WriteGroupWrite(group.number), request);
    }

    /// Zero-fills the file ahead of small write groups, using the idle time between two write groups.
    pub fn advance_zero_fill(&mut self, common: &mut Common, io: &mut Io<'_>, segments: &Segments) {
        if let Some(active) = segments.active()
            && self.pipeline.is_empty()
            && !segments.needs_roll()
            && self.forecast.average() <= common.config.fill_write_group_bytes_max
        {
            let open_bytes = self.begun().map_or(0, |group| group.len);
            self.zero_fill.advance(common, io, active, open_bytes);
        }
    }

    pub fn on_zeros_done(&mut self, common: &mut Common, done: &DiskDone) {
        self.zero_fill.on_done(common, done);
    }

    /// Called when another segment becomes active. Its first `written_bytes` need no zero-filling.
    pub fn on_activated(&mut self, written_bytes: u64) {
        self.zero_fill.on_activated(written_bytes);
    }

    pub fn on_write_done(&mut self, group: u64, now: Monotonic) {
        self.pipeline.on_write_done(group, now);
    }

    pub fn on_flush_done(&mut self, flush: u64) {
        self.pipeline.on_flush_done(flush);
    }

    /// Issues the fsyncs that are due.
    pub fn submit_flushes(&mut self, common: &mut Common, io: &mut Io<'_>) {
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
        while let Some(durable) = self.pipeline.pop_durable() {
            invariant!(tail.durable_end <= durable.end_lsn, "write groups become durable in order");
            invariant!(durable.end_lsn <= tail.next_lsn);

            common.counters.commits_durable += 1;
            let reaches_further = durable.end_lsn > tail.durable_end;
            tail.durable_end = tail.durable_end.max(durable.end_lsn);

            let Some(group) = self.cache.get_mut(durable.number) else {
                unreachable!("a write group stays cached until it is durable");
            };
            invariant!(!group.durable);
            group.durable = true;
            if let Some(active) = segments.active_mut()
                && active.sequence == group.sequence
            {
                invariant!(group.end_position <= active.position);
                active.durable_position = active.durable_position.max(group.end_position);
            }

            // With a single replica, this disk is the whole quorum.
            if !common.config.replicated {
                for end in &group.partition_ends {
                    let partition = &mut partitions.list[end.at as usize];
                    partition.high_watermark = partition.high_watermark.max(end.next);
                }
            }

            if reaches_further {
                common.events.push_back(LogEvent::Durable {
                    through: Lsn(durable.end_lsn.0 - 1),
                    write_submitted_at: durable.write_submitted_at,
                    write_done_at: durable.write_done_at,
                    flush_done_at: io.now.monotonic,
                });
            }
            self.delay_padding(common, io.now.monotonic);
        }

        // The cache may exceed its limit by using the shard's idle memory, which helps consumers that are behind. A
        // write group is kept this way only if it has records for consumers. Otherwise a busy work queue would fill the
        // cache, with one block for every lease and every response in the last few seconds.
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
                let cached = &mut partitions.list[end.at as usize].cached;
                cached.pop_front();
                // Shrink the list, because otherwise each partition would permanently keep the capacity that its
                // largest burst needed.
                if cached.capacity() > 256 + 4 * cached.len() {
                    cached.shrink_to(2 * cached.len());
                }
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
        if !self.unattested {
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

    /// Bytes of pool slots held by the open write group and the tail cache.
    pub fn memory_bytes(&self) -> usize {
        self.cache.bytes() + self.open.as_ref().map_or(0, |group| group.capacity)
    }
}
