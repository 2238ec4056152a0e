//! Writes commits. The open commit gathers entries until it is written. A written commit stays in the pipeline until a
//! flush has made it durable, and in the tail cache for readers.

use corelog_base::invariant;
use corelog_base::io::disk::DiskOrder;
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
use crate::store::segments::Segments;

pub struct Writer {
    /// The commit that takes entries now. It is not written yet.
    pub open: Option<OpenCommit>,
    /// Commits from their write until they are durable.
    pub pipeline: Pipeline,
    pub cache: TailCache,
    pub forecast: SizeForecast,
    pub zero_fill: ZeroFill,
    /// There are entries whose durability no commit header on disk attests yet.
    pub unattested: bool,
    /// When to write a padding commit that attests it.
    pub padding_due: Option<Monotonic>,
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

    /// End of the entries that followers may get.
    pub fn sendable_end(&self, tail: &Tail) -> Lsn {
        self.begun().map_or(tail.next_lsn, OpenCommit::offered_end)
    }

    /// True if another commit may be written now.
    pub fn has_room(&self, config: &LogConfig) -> bool {
        let end = self.begun().map_or(0, |commit| commit.position + commit.disk_bytes() as u64);
        self.pipeline.len() < config.commits_in_flight_max && self.zero_fill.allows_write_until(end)
    }

    /// True if the open commit should be written now. That is at once if no commit is in flight, unless its entries may
    /// linger. Else it gathers entries until it is large enough to join those in flight.
    pub fn is_write_due(&self, config: &LogConfig) -> bool {
        self.begun().is_some_and(|commit| {
            if commit.held_until.is_some() && commit.len < config.gather_bytes {
                return false;
            }
            let lingers = commit.linger_until.is_some();
            let linger_bytes = if lingers { config.linger_bytes } else { 0 };
            let gathers = commit.len < self.gather_bytes(config).max(linger_bytes);
            (!gathers || !lingers && self.pipeline.is_empty()) && self.has_room(config)
        })
    }

    /// Bytes that the open commit must gather before it joins the commits in flight. The more of these, the larger it
    /// must be: each write and flush costs an exit to the hypervisor or a trip to the device. Without this rule, large
    /// batches would be committed one by one.
    fn gather_bytes(&self, config: &LogConfig) -> usize {
        config.gather_bytes * self.pipeline.len()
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

        if !common.config.keeps_cache_surplus {
            self.evict(io.memory, partitions, |bytes, _| bytes > common.config.tail_cache_bytes);
        }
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
        let is_idle = self.open.is_none() && self.pipeline.is_empty();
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
