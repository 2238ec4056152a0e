//! Writes commits. The open commit gathers entries until it is written. A written commit stays in the pipeline until a
//! flush has made it durable, and in the tail cache for readers.
//!
//! A commit's header *attests* the durable end: recovery takes damage below it for corruption, not
//! for a torn write. An idle lane writes a *padding commit* only for that. An open commit *lingers*
//! while no client waits for its flush. Its *offer* is the entries that followers may get before it
//! is written.

use corelog_base::invariant;
use corelog_base::io::disk::{DiskDone, DiskOrder, FileId};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::Lsn;

use super::cache::{CachedCommit, TailCache};
use super::commit::{OpenCommit, SizeForecast};
use super::flush::Pipeline;
use super::zero_fill::ZeroFill;
use crate::state::partitions::Partitions;
use crate::state::tail::Tail;
use crate::step::{Common, Io, LogConfig, LogEvent, Purpose};
use crate::store::segment::SealedSegment;
use crate::store::segments::Segments;

pub struct Writer {
    /// The commit that takes entries now. It is not written yet.
    open: Option<OpenCommit>,
    /// Commits from their write until they are durable.
    pipeline: Pipeline,
    cache: TailCache,
    forecast: SizeForecast,
    zero_fill: ZeroFill,
    /// There are entries whose durability no commit header on disk attests yet.
    unattested: bool,
    /// When to write a padding commit that attests it.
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

    /// The open commit, if it has entries.
    pub fn begun(&self) -> Option<&OpenCommit> {
        self.open.as_ref().filter(|commit| commit.entry_count > 0)
    }

    pub fn open_mut(&mut self) -> Option<&mut OpenCommit> {
        self.open.as_mut()
    }

    /// Whether no commit is open or in flight.
    pub fn is_idle(&self) -> bool {
        self.open.is_none() && self.pipeline.is_empty()
    }

    pub fn has_commits_in_flight(&self) -> bool {
        !self.pipeline.is_empty()
    }

    /// Whether a commit to this file is not durable yet.
    pub fn is_in_flight(&self, file: FileId) -> bool {
        self.pipeline.is_in_flight(file)
    }

    /// Whether all commits of a segment are durable. Its LSNs alone do not tell, since local
    /// entries take none.
    pub fn has_flushed(&self, tail: &Tail, sealed: &SealedSegment) -> bool {
        sealed.end_lsn <= tail.durable_end && !self.is_in_flight(sealed.file)
    }

    pub fn is_zero_filling(&self) -> bool {
        self.zero_fill.is_in_flight()
    }

    /// When a padding commit is due, or the open commit stops waiting. [`Monotonic::NEVER`] if
    /// neither will happen.
    #[inline]
    pub fn deadline(&self) -> Monotonic {
        let or_never = |time: Option<Monotonic>| time.unwrap_or(Monotonic::NEVER);
        let padding = or_never(self.padding_due);
        let Some(commit) = &self.open else { return padding };
        padding.min(or_never(commit.linger_until)).min(or_never(commit.held_until))
    }

    /// End of the entries that followers may get.
    pub fn sendable_end(&self, tail: &Tail) -> Lsn {
        self.begun().map_or(tail.next_lsn, OpenCommit::offered_end)
    }

    /// True if another commit may be written now.
    pub fn has_room(&self, config: &LogConfig) -> bool {
        // A commit must not reach zeros in flight, which the disk might write after it.
        let end = self.begun().map_or(0, |commit| commit.position + commit.disk_bytes() as u64);
        self.pipeline.len() < config.commits_in_flight_max && self.zero_fill.allows_write_until(end)
    }

    /// False while an append may have to wait for commits or zeros in flight.
    pub fn is_ready(&self, config: &LogConfig, segments: &Segments) -> bool {
        self.has_room(config) && !(segments.needs_roll() && self.is_zero_filling())
    }

    /// True if the open commit should be written now. That is at once if no commit is in flight, unless its entries may
    /// linger. Else it gathers entries until it is large enough to join those in flight.
    pub fn is_write_due(&self, config: &LogConfig) -> bool {
        self.begun().is_some_and(|commit| {
            // The shard holds a small commit back while the disk has a queue.
            if commit.held_until.is_some() && commit.len < config.gather_bytes {
                return false;
            }
            let lingers = commit.linger_until.is_some();
            let linger_bytes = if lingers { config.linger_bytes } else { 0 };
            let gathers = commit.len < self.gather_bytes(config).max(linger_bytes);
            // A commit that is large enough is due. A smaller one is due only if it does not
            // linger, and no other commit is in flight.
            (!gathers || !lingers && self.pipeline.is_empty()) && self.has_room(config)
        })
    }

    /// Bytes that the open commit must gather before it joins the commits in flight. The more of these, the larger it
    /// must be: each write and flush costs an exit to the hypervisor or a trip to the device. Without this rule, large
    /// batches would be committed one by one.
    fn gather_bytes(&self, config: &LogConfig) -> usize {
        config.gather_bytes * self.pipeline.len()
    }

    /// Whether a small commit is due, which would be the only one in flight.
    #[inline]
    pub fn is_small_commit_due(&self, config: &LogConfig) -> bool {
        self.pipeline.is_empty()
            && self.begun().is_some_and(|commit| commit.len < config.gather_bytes)
            && self.is_write_due(config)
    }

    #[inline]
    pub fn is_offer_due(&self) -> bool {
        self.open.as_ref().is_some_and(OpenCommit::is_offer_due)
    }

    pub fn extend_offer(&mut self) {
        if let Some(commit) = &mut self.open {
            commit.extend_offer();
        }
    }

    pub fn hold_commit(&mut self, until: Option<Monotonic>) {
        if let Some(commit) = &mut self.open {
            commit.held_until = until;
        }
    }

    /// Ends the lingering of the open commit.
    pub fn flush_now(&mut self) {
        if let Some(commit) = &mut self.open {
            commit.linger_until = None;
        }
    }

    /// Ends the lingering and the hold of the open commit when their time is over.
    pub fn advance_linger(&mut self, now: Monotonic) {
        if let Some(commit) = &mut self.open {
            commit.linger_until.take_if(|until| *until <= now);
            commit.held_until.take_if(|until| *until <= now);
        }
    }

    /// Opens a commit at this position, if none is open.
    pub fn ensure_open(&mut self, io: &mut Io<'_>, position: u64, first_lsn: Lsn) {
        if self.open.is_none() {
            let number = self.cache.next_number();
            let ends = self.cache.spare_list();
            let expected = self.forecast.slot_bytes();
            let commit = OpenCommit::open(io.memory, number, position, first_lsn, expected, ends);
            self.open = Some(commit);
        }
    }

    /// Writes the open commit to the active segment. [`Self::has_room`] must be true.
    pub fn write(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &Tail,
        segments: &mut Segments,
    ) {
        assert!(self.has_room(&common.config));
        let Some(commit) = self.open.take() else { return };
        let Some(active) = segments.active_mut() else { unreachable!("a commit is in a segment") };
        assert_eq!(commit.position, active.position);
        invariant!(commit.number == self.cache.next_number());
        invariant!(tail.durable_end <= commit.first_lsn, "no entry is durable before its write");
        invariant!(commit.end_lsn() == tail.next_lsn, "the open commit ends the log");

        // The header records the durable end. Recovery tells corruption from a torn tail by it.
        commit.finish(io.memory, active.nonce, active.commits, tail.durable_end);

        let disk_bytes = commit.disk_bytes();
        let file = active.file;
        let position = commit.position;
        let slot = commit.slot;
        active.position += disk_bytes as u64;
        invariant!(active.position <= active.file_bytes, "a commit stays inside its segment");
        active.commits += 1;
        common.counters.commits += 1;
        common.counters.bytes_data += commit.len as u64;
        common.counters.bytes_padding += (disk_bytes - commit.len) as u64;
        self.forecast.observe(commit.len);

        let now = io.now.monotonic;
        self.pipeline.on_write_ordered(commit.number, file, tail.next_lsn, now);
        self.cache.push(CachedCommit {
            slot,
            capacity: commit.capacity,
            len: commit.len as u32,
            first_lsn: commit.first_lsn,
            end_lsn: tail.next_lsn,
            partition_ends: commit.partition_ends,
            end_position: active.position,
            sequence: active.sequence,
            written_at: now,
            durable: false,
        });

        // The disk order takes one reference to the slot, and the cache keeps the other.
        io.memory.retain(slot);
        let order = DiskOrder::Write { file, position, slot, len: disk_bytes as u32 };
        common.order(io, Purpose::CommitWrite(commit.number), order);
    }

    /// Writes zeros ahead of small commits, between two of them.
    pub fn advance_zero_fill(&mut self, common: &mut Common, io: &mut Io<'_>, segments: &Segments) {
        if let Some(active) = segments.active()
            && self.pipeline.is_empty()
            && !segments.needs_roll()
            && self.forecast.average() <= common.config.fill_commit_bytes_max
        {
            let open_bytes = self.begun().map_or(0, |commit| commit.len);
            self.zero_fill.advance(common, io, active, open_bytes);
        }
    }

    pub fn on_zeros_done(&mut self, common: &mut Common, done: &DiskDone) {
        self.zero_fill.on_done(common, done);
    }

    /// Another segment has become the active one. Its first `written_bytes` need no zeros.
    pub fn on_activated(&mut self, written_bytes: u64) {
        self.zero_fill.on_activated(written_bytes);
    }

    pub fn on_write_done(&mut self, commit: u64, now: Monotonic) {
        self.pipeline.on_write_done(commit, now);
    }

    pub fn on_flush_done(&mut self, flush: u64) {
        self.pipeline.on_flush_done(flush);
    }

    /// Orders the flushes that are due.
    pub fn order_flushes(&mut self, common: &mut Common, io: &mut Io<'_>) {
        while let Some((flush, file)) = self.pipeline.next_flush() {
            common.counters.flushes += 1;
            common.order(io, Purpose::CommitFlush(flush), DiskOrder::Flush { file });
        }
    }

    /// Advances the durable end over all commits that the flushes have covered. Then evicts old commits from the tail
    /// cache.
    pub fn advance_durable(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        tail: &mut Tail,
        segments: &mut Segments,
        partitions: &mut Partitions,
    ) {
        while let Some(durable) = self.pipeline.pop_durable() {
            invariant!(tail.durable_end <= durable.end_lsn, "commits become durable in order");
            invariant!(durable.end_lsn <= tail.next_lsn);

            common.counters.commits_durable += 1;
            let reaches_further = durable.end_lsn > tail.durable_end;
            tail.durable_end = tail.durable_end.max(durable.end_lsn);

            let Some(commit) = self.cache.get_mut(durable.number) else {
                unreachable!("a commit stays cached until it is durable");
            };
            invariant!(!commit.durable);
            commit.durable = true;
            if let Some(active) = segments.active_mut()
                && active.sequence == commit.sequence
            {
                invariant!(commit.end_position <= active.position);
                active.durable_position = active.durable_position.max(commit.end_position);
            }

            // With one copy, this disk is the whole quorum.
            if !common.config.replicated {
                for end in &commit.partition_ends {
                    let partition = &mut partitions.list[end.at as usize];
                    partition.committed_end = partition.committed_end.max(end.next);
                }
            }

            if reaches_further {
                common.events.push_back(LogEvent::Durable {
                    through: Lsn(durable.end_lsn.0 - 1),
                    write_ordered_at: durable.write_ordered_at,
                    write_done_at: durable.write_done_at,
                    flush_done_at: io.now.monotonic,
                });
            }
            self.delay_padding(common, io.now.monotonic);
        }

        // The cache may exceed its limit with idle memory of the shard, for consumers that are
        // behind. Only a commit with records stays as such surplus. A busy queue would otherwise
        // keep a block for each lease and each answer of the last seconds.
        let config = &common.config;
        self.evict(io.memory, partitions, |bytes, oldest| {
            let stays_as_surplus = config.keeps_cache_surplus && oldest.has_records();
            bytes > config.tail_cache_bytes && !stays_as_surplus
        });
    }

    /// Removes the oldest commits from the tail cache, as [`TailCache::evict_if`] does.
    pub fn evict(
        &mut self,
        memory: &mut dyn Memory,
        partitions: &mut Partitions,
        is_due: impl Fn(usize, &CachedCommit) -> bool,
    ) {
        while let Some(commit) = self.cache.evict_if(&is_due) {
            for end in &commit.partition_ends {
                let cached = &mut partitions.list[end.at as usize].cached;
                cached.pop_front();
                // Otherwise each partition would keep the memory of its largest burst.
                if cached.capacity() > 256 + 4 * cached.len() {
                    cached.shrink_to(2 * cached.len());
                }
            }
            memory.release(commit.slot);
            self.cache.take_back(commit.partition_ends);
        }
    }

    /// An entry was appended. `needs_attestation`: a later commit header has to record that it is durable.
    pub fn on_appended(&mut self, common: &Common, now: Monotonic, needs_attestation: bool) {
        self.unattested |= needs_attestation;
        self.delay_padding(common, now);
    }

    pub fn has_unattested(&self) -> bool {
        self.unattested
    }

    /// The entries so far need no further padding commit.
    pub fn cancel_padding(&mut self) {
        self.unattested = false;
        self.cancel_padding_timer();
    }

    pub fn cancel_padding_timer(&mut self) {
        self.padding_due = None;
    }

    /// Moves the time of the next padding commit.
    fn delay_padding(&mut self, common: &Common, now: Monotonic) {
        self.padding_due = Some(now + common.config.idle_padding_after);
    }

    /// True if the lane has been idle for a while, and a padding commit should record that the last entries are durable.
    pub fn is_padding_due(&mut self, common: &Common, now: Monotonic) -> bool {
        if !self.unattested {
            self.padding_due = None;
        }
        if self.padding_due.is_none_or(|due| now < due) {
            return false;
        }
        let is_idle = self.is_idle();
        if !is_idle {
            // The lane is slow, not idle. The deadline moves, so that it does not stay in the past.
            self.delay_padding(common, now);
        }
        is_idle
    }

    /// Drops the open commit if it has no entries. It belongs to a segment that is being sealed.
    pub fn drop_open(&mut self, memory: &mut dyn Memory) {
        if let Some(commit) = self.open.take() {
            assert_eq!(commit.entry_count, 0);
            memory.release(commit.slot);
            self.cache.take_back(commit.partition_ends);
        }
    }

    /// Releases all memory.
    pub fn clear(&mut self, memory: &mut dyn Memory) {
        if let Some(commit) = self.open.take() {
            memory.release(commit.slot);
        }
        self.cache.clear(memory);
    }

    /// Bytes of pool slots of the open commit and the tail cache.
    pub fn memory_bytes(&self) -> usize {
        self.cache.bytes() + self.open.as_ref().map_or(0, |commit| commit.capacity)
    }
}
