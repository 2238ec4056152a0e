//! The log of one lane on one broker. A *lane* is a replicated log that many partitions share, so that one write and one
//! flush make the records of all of them durable.
//!
//! ```text
//! append ─► open commit ─► write ─► flush ─► durable ─► committed ─► served to consumers
//!                                                  (replicated lane: by a quorum)
//! ```
//! An *open commit* gathers entries that are written together. An entry is *committed* when a quorum has flushed it.
//!
//! On disk the log is a series of segment files. Writes go to the last one, the active segment. All older segments are
//! sealed. The cleaner drops or rewrites them when their entries are dead.
//!
//! The log never opens a file, sends a message or reads a clock. It returns disk orders, and [`Log::on_disk`] is told
//! of their completion. The shard learns everything else from [`LogEvent`].
//!
//! Invariants:
//! - A flush covers only those writes whose completion was reported before the flush was ordered.
//! - Durable blocks of a segment are never overwritten, except by `repair`, which restores damaged entries.
//! - A start never continues an old segment. It begins a new one.
//!
//! [`Log`] only connects its parts. Each part owns its state, and gets the other parts that it needs as arguments:
//!
//! | topic | modules |
//! | --- | --- |
//! | writes | `append` (the log's side), `writer` (the open commit, the commits in flight), `flush` (when an entry is durable), `zero_fill` |
//! | segments | `segments`, `prepare` (creates the next one ahead of time), `footer` |
//! | space | `upkeep` (the log's side), `retention` (moves log starts), `compact`, `clean` (frees the space), `reserve` (a full disk), `clock` |
//! | reads | `serve` (the log's side), `read`, `cache` (the newest commits in memory) |
//! | restart | `last_segment` (keeps it short), `recover`, `manifest` (which files must exist), `snapshot` (rebuilds a follower that is too far behind) |
//! | replication | `replica` (leader and follower, committed entries), `epochs` |
//! | idempotent producers and transactions | `producers`, `transactions` |
//! | corruption | `damage` (what is corrupt), `scrub` (finds it), `repair` (fetches the entries from another replica) |
//! | the bucket | `tier` (uploads, eviction, reads below the local start, restore) |
//! | bytes on disk | `format`, and `FORMAT.md` of this crate |

#![forbid(unsafe_code)]

mod clean;
mod compact;
pub mod format;
mod read;
mod recover;
mod repair;
mod retention;
mod state;
mod step;
mod store;
#[cfg(test)]
mod tests;
mod tier;
mod wiring;
mod write;

use clean::Cleaner;
pub use clean::erase::ErasureState;
use compact::Compactor;
use corelog_base::account::Account;
use corelog_base::io::disk::{DiskDone, DiskOrder, OpId};
use corelog_base::io::random::Random;
use corelog_base::io::time::Monotonic;
use corelog_base::lane_log::Resume;
use corelog_protocol::entry::{EntryHeader, EntryKind, LOCAL_PARTITION};
use corelog_protocol::ids::{Epoch, Lsn, PartitionId};
use corelog_protocol::produce::PreviousSequence;
pub use format::transactions::{LaneTransaction, TransactionEntry, TransactionNumber};
use read::{BucketReads, Reads};
pub use read::{ColdFetch, ColdPartition, Prefetch, ReadFailure, TimestampFilter};
pub use recover::walk::{Item, WalkedCommit, Walker};
use recover::{Recovered, Recovery, RecoveryContext};
use repair::damage::{Damage, GapState};
use retention::Retainer;
use state::partitions::Partitions;
use state::producers::Producers;
pub use state::producers::{DedupResult, KnownBatch, ProducerCounts, ProducerInfo};
pub use state::snapshot::LaneSnapshot;
use state::tail::Tail;
pub use state::transactions::{AtomicHistory, Transactions};
pub use step::{
    AppendError, Appended, Body, Compaction, CopyError, FlushMethod, Io, LaneRead, Located,
    LogConfig, LogCounters, LogEvent, LogFailure, LogSettings, LogSpace, Lookup, LossKind,
    LostFile, NO_PARTITION, NewEntry, OpIds, PartitionBounds, PartitionBytes, Read, ReadId,
    RecoveryReport, Replayed, Retention, Thinning,
};
use step::{Common, Lifecycle, Phase, Purpose};
pub use store::disk_copy::CopyState;
use store::disk_copy::DiskCopy;
use store::manifest::ManifestFile;
use store::segment::SealedSegment;
use store::segments::Segments;
use tier::Tier;
pub use tier::{
    BucketAccess, CutProgress, LaneRestore, RestoreTarget, RestoredFile, TierStatus, Tiering,
    UploadFailure,
};
use wiring::replica::ReplicaState;
use wiring::upkeep::Upkeep;
use write::last_segment::LastSegment;
use write::refused::RefusedAppends;
use write::writer::Writer;

/// The log of one lane on one broker. The module's documentation is the overview.
pub struct Log {
    common: Common,
    lifecycle: Lifecycle,
    last_segment: LastSegment,
    tail: Tail,
    writer: Writer,
    segments: Segments,
    refused: RefusedAppends,
    partitions: Partitions,
    producers: Producers,
    replica: ReplicaState,
    reads: Reads,
    bucket_reads: BucketReads,
    damage: Damage,
    retention: Retainer,
    compactor: Compactor,
    cleaner: Cleaner,
    upkeep: Upkeep,
    tier: Tier,
    manifest: ManifestFile,
    /// The last copy to another disk that was begun.
    copy: Option<Box<DiskCopy>>,
    /// The first file whose loss recovery has found.
    lost_file: Option<LostFile>,
    /// The recovery in progress, or the one that has failed.
    recovery: Option<Box<Recovery>>,
}

impl Log {
    pub fn new(config: LogConfig, random: Random) -> Self {
        config.check();
        let producers = Producers::new(config.producers_max, config.producer_idle_ms_max);
        Self {
            common: Common::new(config, random),
            lifecycle: Lifecycle::default(),
            last_segment: LastSegment::NotWanted,
            tail: Tail::new(),
            writer: Writer::new(),
            segments: Segments::new(),
            refused: RefusedAppends::default(),
            partitions: Partitions::default(),
            producers,
            replica: ReplicaState::default(),
            reads: Reads::default(),
            bucket_reads: BucketReads::default(),
            damage: Damage::default(),
            retention: Retainer::default(),
            compactor: Compactor::default(),
            cleaner: Cleaner::default(),
            upkeep: Upkeep::default(),
            tier: Tier::default(),
            manifest: ManifestFile::new(),
            copy: None,
            lost_file: None,
            recovery: None,
        }
    }

    /// Begins recovery. [`LogEvent::Recovered`] or [`LogEvent::Failed`] ends it.
    pub fn start(&mut self, io: &mut Io<'_>) {
        self.begin_recovery(io, None, None);
    }

    /// `resume`: where the log has to continue. `snapshot`: replaces everything on disk.
    fn begin_recovery(
        &mut self,
        io: &mut Io<'_>,
        resume: Option<Resume>,
        snapshot: Option<Box<LaneSnapshot>>,
    ) {
        self.lifecycle.become_starting();
        self.recovery = Some(Box::new(Recovery::new(&self.common.config, resume, snapshot)));
        self.manifest.load(&mut self.common, io);
    }

    fn on_manifest_order_done(&mut self, io: &mut Io<'_>, done: &DiskDone) {
        let is_loaded = self.manifest.on_done(&mut self.common, io, done);
        if self.lifecycle.is_closing() || self.common.failure.is_some() {
            return;
        }
        match &mut self.recovery {
            Some(recovery) if is_loaded => {
                let (common, partitions) = (&mut self.common, &mut self.partitions);
                let manifest = self.manifest.content().clone();
                recovery.start(&mut RecoveryContext { io, common, partitions }, manifest);
            }
            Some(_) => {}
            None => self.complete_start(),
        }
    }

    fn on_recovery_order_done(&mut self, io: &mut Io<'_>, done: DiskDone) {
        if self.lifecycle.is_closing() || self.common.failure.is_some() {
            return;
        }
        let Some(recovery) = &mut self.recovery else { return };
        let (common, partitions) = (&mut self.common, &mut self.partitions);
        let cx = &mut RecoveryContext { io, common, partitions };
        if let Err(failure) = recovery.on_done(cx, done) {
            return self.common.fail(failure);
        }
        if !recovery.is_done() {
            return;
        }
        self.lost_file = recovery.lost_file();
        if !recovery.is_reopening() {
            cx.common.events.extend(self.lost_file.map(LogEvent::FileLost));
        }
        if self.lost_file.is_some() && cx.common.config.refuses_lost_files() {
            return self.common.fail(LogFailure::LostFile);
        }
        if let Some(recovery) = self.recovery.take() {
            let recovered = recovery.finish(cx);
            self.on_recovered(io.now.monotonic, recovered);
        }
    }

    /// Takes over the result of recovery. A replicated log may now wait for its role; any other prepares its first
    /// segment.
    fn on_recovered(&mut self, now: Monotonic, recovered: Recovered) {
        self.partitions.count_gone();
        self.producers = recovered.producers;
        self.tail = Tail {
            next_lsn: recovered.next_lsn,
            durable_end: recovered.next_lsn,
            epoch: recovered.epoch,
            epochs: recovered.epochs,
            append_time: recovered.append_time,
            upkeep: recovered.upkeep,
            transactions: recovered.transactions,
            ..Tail::new()
        };

        self.segments.on_recovered(
            recovered.sealed,
            recovered.next_sequence,
            recovered.is_from_snapshot,
        );
        self.replica.accepted = recovered.accepted;
        self.replica.unreplaced = recovered.unreplaced;
        self.damage.gap = recovered.gap.map_or(GapState::None, GapState::Missing);

        let is_intact = recovered.report.entries_corrupt == 0 && !recovered.report.has_lost_files;
        self.lifecycle.on_recovered(recovered.report);
        self.upkeep.on_recovered(&self.common.config, now);
        self.on_tier_recovered();
        if self.common.config.replicated {
            self.on_replica_recovered(recovered.resume);
        } else {
            if self.lost_file.is_some() {
                self.manifest.on_loss_accepted(recovered.next_lsn);
            } else if is_intact {
                self.manifest.on_recovered_intact(&self.common.config, now, recovered.next_lsn);
            }
            self.begin_preparation();
        }
    }

    /// A disk order of this log (see [`OpIds::owner`]) is complete.
    pub fn on_disk(&mut self, io: &mut Io<'_>, op: OpId, done: DiskDone) {
        let common = &mut self.common;
        let purpose = common.on_order_done(op, &done);

        // A copy asks about its target disk, which says nothing about this one.
        if let DiskDone::Space { free_bytes } = done
            && purpose != Purpose::Copy
        {
            common.free_bytes = Some(free_bytes);
        }

        let has_failed = matches!(done, DiskDone::Failed(_));
        match purpose {
            Purpose::CommitWrite(_) if has_failed => common.fail(LogFailure::Write),
            Purpose::CommitFlush(_) if has_failed => common.fail(LogFailure::Flush),
            // After a failure nothing is acknowledged, not even commits that were in flight.
            Purpose::CommitWrite(_) | Purpose::CommitFlush(_) if common.failure.is_some() => {}
            Purpose::CommitWrite(number) => {
                self.writer.pipeline.on_write_done(number, io.now.monotonic);
                self.advance_durable(io);
            }
            Purpose::CommitFlush(flush) => {
                self.writer.pipeline.on_flush_done(flush);
                self.advance_durable(io);
            }
            Purpose::ZeroFill => self.writer.zero_fill.on_step_done(common, &done),
            Purpose::Prepare => self.on_preparation_done(io.now.monotonic, &done),
            Purpose::Footer => self.segments.on_footer_done(common, io, &done),
            Purpose::Retention => {
                self.retention.on_footer_read(io.memory, &self.segments, &done);
                self.upkeep.tick_before(io.now.monotonic);
            }
            Purpose::Space => self.cleaner.on_space(common),
            Purpose::Rewrite => {
                if let Some(Err(failure)) =
                    self.cleaner.rewrite.as_mut().map(|rewrite| rewrite.on_done(&done))
                {
                    common.fail(failure);
                }
            }
            Purpose::Removal => {
                let reusable = self.cleaner.removals.on_done(common, io, &done);
                let surplus = match self.cleaner.erasure {
                    Some(_) => reusable,
                    None => reusable.and_then(|file| self.segments.preparer.offer_spare(file)),
                };
                if let Some(surplus) = surplus {
                    common.discard_spare(io, surplus);
                }
                if self.cleaner.is_idle() {
                    self.segments.preparer.on_space_freed();
                    self.upkeep.tick_before(io.now.monotonic);
                }
            }
            Purpose::CloseSpare(sequence) => {
                let (directory, lane) = (common.config.directory, common.config.lane);
                let place = format::name::preparation(directory, lane, sequence);
                common.order(io, Purpose::RemoveSpare, DiskOrder::Remove { place });
            }
            Purpose::RemoveSpare | Purpose::SyncSpareRemoval => {
                self.on_spare_removal_step(io, purpose, has_failed)
            }
            Purpose::Close => {}
            Purpose::Recover => self.on_recovery_order_done(io, done),
            Purpose::Manifest => self.on_manifest_order_done(io, &done),
            Purpose::Read(read) => self.on_read_done(io, read, None, &done),
            Purpose::Gather(read, number) => self.on_read_done(io, read, Some(number), &done),
            Purpose::Repair => self.on_repair_done(io, &done),
            Purpose::Copy | Purpose::CopyRead(_) => self.on_copy_done(io, &done),
        }

        self.advance(io);
    }

    fn on_preparation_done(&mut self, now: Monotonic, done: &DiskDone) {
        let Common { config, counters, .. } = &mut self.common;
        let is_start = self.segments.active().is_none();
        if let Err(failure) = self.segments.preparer.on_done(config, counters, now, is_start, done)
        {
            self.common.fail(failure);
        }
        // A replicated log waits for space instead: its replica acknowledges and votes only when the log is open.
        if self.segments.preparer.is_full() && !self.common.config.replicated {
            self.lifecycle.announce_recovered(&mut self.common, false);
        }
    }

    /// Advances the durable end after a write or flush.
    fn advance_durable(&mut self, io: &mut Io<'_>) {
        let (tail, segments, partitions) =
            (&mut self.tail, &mut self.segments, &mut self.partitions);
        self.writer.advance_durable(&mut self.common, io, tail, segments, partitions);
        self.manifest.on_progress(&self.common.config, io.now.monotonic);
        if self.lifecycle.is_opening() {
            self.complete_start();
        }
        if self.replica.unreplaced.is_some_and(|bound| bound.end <= self.tail.durable_end) {
            self.replica.unreplaced = None;
        }
        self.advance_committed();
    }

    /// Ends a start, once the first commit of its segment is durable and the manifest lists that segment.
    fn complete_start(&mut self) {
        if !self.manifest.lists_current_segments() {
            return;
        }
        if self.common.config.replicated {
            self.complete_resume();
        } else if self.replica.epoch_started && self.tail.durable_end == self.tail.next_lsn {
            self.lifecycle.announce_recovered(&mut self.common, true);
        }
    }

    /// The shard has handled the input of this round. Writes the open commit if one is due, or offers it to followers.
    pub fn on_turn(&mut self, io: &mut Io<'_>) {
        if self.common.failure.is_none() && self.writer.is_write_due(&self.common.config) {
            self.write_commit(io);
        } else if let Some(open) = &mut self.writer.open {
            open.extend_offer();
        }
        self.advance(io);
    }

    /// True if `on_turn` has something to do: the shard then asks for `Effect::Turn`.
    #[inline]
    pub fn wants_turn(&self) -> bool {
        let is_offer_due = self.writer.open.as_ref().is_some_and(|open| open.is_offer_due());
        self.common.failure.is_none()
            && (is_offer_due || self.writer.is_write_due(&self.common.config))
    }

    /// True if `on_turn` would write a small commit, which would be the only one in flight.
    #[inline]
    pub fn is_small_commit_due(&self) -> bool {
        let config = &self.common.config;
        self.writer.pipeline.is_empty()
            && self.writer.begun().is_some_and(|commit| commit.len < config.gather_bytes)
            && self.common.failure.is_none()
            && self.writer.is_write_due(config)
    }

    /// Keeps the open commit open until this time, or until it is large. `None` ends the hold.
    pub fn hold_commit(&mut self, until: Option<Monotonic>) {
        if let Some(commit) = &mut self.writer.open {
            commit.held_until = until;
        }
    }

    /// A client now waits for an entry in the open commit, so the commit no longer lingers.
    pub fn flush_now(&mut self) {
        self.writer.flush_now();
    }

    /// The deadline of `next_deadline` may have passed. Cheap if it has not.
    pub fn on_wake(&mut self, io: &mut Io<'_>) {
        self.advance(io);
    }

    /// When `on_wake` is due. Any call of another method may change it.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        let is_active = self.lifecycle.is_opening() || self.lifecycle.is_running();
        if self.common.failure.is_some() {
            return None;
        }
        if !is_active {
            let is_due = |due_at: &Monotonic| self.is_dormant() && *due_at != Monotonic::NEVER;
            return self.manifest.deadline().filter(is_due);
        }
        let scrub = self.damage.scrub.deadline(&self.common, &self.segments);
        let has_data = !self.segments.sealed().is_empty()
            || self.common.config.bucket.is_some()
            || self.segments.active().is_some_and(|active| active.has_batches());
        let is_kept_up = self.lifecycle.is_running() || !self.common.config.replicated;
        let deadlines = [
            self.writer.padding_due,
            self.manifest.deadline(),
            self.writer.open.as_ref().and_then(|commit| commit.linger_until),
            self.writer.open.as_ref().and_then(|commit| commit.held_until),
            self.segments.preparer.backoff_until(),
            (has_data && is_kept_up).then(|| self.upkeep_deadline()),
            scrub.filter(|_| self.lifecycle.is_running()),
            self.tier.deadline(),
            self.bucket_reads.deadline(),
        ];
        // Each step asks each lane. `flatten` and `min` would take three times the instructions.
        let earliest = deadlines
            .iter()
            .fold(Monotonic::NEVER, |earliest, due| earliest.min(due.unwrap_or(Monotonic::NEVER)));
        (earliest != Monotonic::NEVER).then_some(earliest)
    }

    /// Starts all work that has become possible. Called after every event.
    fn advance(&mut self, io: &mut Io<'_>) {
        if self.common.failure.is_none() && self.lifecycle.is_recovered() {
            self.writer.advance_linger(io.now.monotonic);
            self.writer.order_flushes(&mut self.common, io);
            self.advance_start(io);
            if !self.lifecycle.is_closing() {
                self.advance_segments(io);
                self.advance_manifest(io);
            }
        }
        self.reads.expire(io.memory, io.now.monotonic);
        if self.common.config.bucket.is_some() {
            self.advance_tier(io);
        }
        if self.refused.take_retry(&self.common, &self.segments, self.is_writer_ready()) {
            self.common.events.push_back(LogEvent::Room);
            if self.retention.has_wanted() {
                self.upkeep.tick_before(io.now.monotonic);
            }
        }
        if self.copy.is_some() {
            self.advance_copy(io);
        }
        self.advance_stop(io);
    }

    /// The work of a log that is not closing.
    fn advance_segments(&mut self, io: &mut Io<'_>) {
        self.advance_preparer(io);
        // Recovery trusts a footer and does not scan the segment, so it would miss unreadable entries. A replicated log
        // writes no footer before the first segment of this start lists those entries in its header.
        if self.common.config.replicated {
            self.advance_repair(io);
            if !self.lifecycle.is_running() {
                return;
            }
        }
        self.advance_footer(io);
        self.advance_upkeep(io);
        if self.writer.is_padding_due(&self.common, io.now.monotonic) {
            self.write_padding(io);
        }
        if self.lifecycle.is_running() {
            self.writer.advance_zero_fill(&mut self.common, io, &self.segments);
            self.advance_scrub(io);
        }
    }

    /// Adds a partition, or changes its retention. May be called at any time, even during recovery.
    pub fn open_partition(&mut self, partition: PartitionId, retention: Retention) {
        assert_ne!(partition, LOCAL_PARTITION);
        let is_new = self.partitions.find(partition).is_none();
        let floor = self.partitions.offset_floor;
        let partition = self.partitions.ensure(partition);
        let former = partition.retention.replace(retention);
        if is_new {
            partition.next_offset = floor;
            partition.committed_end = floor;
        }
        if former.is_some_and(|former| former != retention) {
            self.on_retention_changed();
        }
    }

    /// Deletes a partition for good. The cleaner frees its space.
    pub fn delete_partition(&mut self, partition: PartitionId) {
        self.partitions.delete(partition);
        self.set_thinning(partition, None);
    }

    /// False during recovery, and forever if it failed. The bounds of partitions are not reliable then, and reads fail.
    pub fn is_recovered(&self) -> bool {
        self.lifecycle.is_recovered()
    }

    /// Bounds of a partition. `None` if it is unknown, deleted, or the log failed before it was recovered.
    pub fn partition(&self, partition: PartitionId) -> Option<PartitionBounds> {
        self.partition_at(partition, 0).map(|(_, bounds)| bounds)
    }

    /// As [`Self::partition`], with the partition's index in the list. `at` is the index of an earlier call, and spares
    /// the search if it still fits.
    pub fn partition_at(&self, partition: PartitionId, at: u32) -> Option<(u32, PartitionBounds)> {
        if !self.lifecycle.is_recovered() && self.common.failure.is_some() {
            return None;
        }
        let at = self.partitions.find_at(partition, at)?;
        let partition = &self.partitions.list[at as usize];
        (!partition.deleted).then(|| (at, partition.bounds()))
    }

    /// All partitions that are not deleted, in no particular order.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, PartitionBounds)> {
        let known = self.partitions.list.iter().filter(|partition| !partition.deleted);
        known.map(|partition| (partition.id, partition.bounds()))
    }

    /// Compares a batch with the earlier batches of its producer. To be called before each append. `sent_before`: the
    /// producer has sent this batch before, and does not know whether it was appended.
    pub fn deduplicate(
        &self,
        producer: &ProducerInfo,
        sent_before: bool,
        sender: &Account,
    ) -> DedupResult {
        self.producers.deduplicate(producer, sent_before, sender)
    }

    /// As [`Self::deduplicate`], for a batch that was sent before under another producer epoch and sequence (`former`).
    pub fn deduplicate_resequenced(
        &self,
        producer: &ProducerInfo,
        former: PreviousSequence,
        sender: &Account,
    ) -> DedupResult {
        self.producers.deduplicate_resequenced(producer, former, sender)
    }

    /// Size of the table of producers.
    pub fn producer_counts(&self) -> ProducerCounts {
        self.producers.counts()
    }

    /// The shard no longer needs to replay entries below this LSN: a durable checkpoint replaces them. Until the first
    /// call, retention keeps all entries that the shard replays.
    pub fn set_needed_from(&mut self, lsn: Lsn) {
        self.cleaner.needed_from = self.cleaner.needed_from.max(lsn);
    }

    /// Another log in the same data directory has failed, so this one takes no more writes either.
    pub fn fail(&mut self) {
        self.common.fail(LogFailure::Directory);
    }

    pub fn failure(&self) -> Option<LogFailure> {
        self.common.failure
    }

    #[inline]
    pub fn poll_event(&mut self) -> Option<LogEvent> {
        self.common.events.pop_front()
    }

    /// Whether `poll_event` would return an event.
    #[inline]
    pub fn has_events(&self) -> bool {
        !self.common.events.is_empty()
    }

    pub fn config(&self) -> &LogConfig {
        &self.common.config
    }

    pub fn counters(&self) -> &LogCounters {
        &self.common.counters
    }

    /// Bytes of pool slots that the log holds now: open commit, tail cache, reads and repair.
    pub fn memory_bytes(&self) -> usize {
        let repair = self.damage.repair.as_ref().map_or(0, |repair| repair.held_bytes());
        self.writer.memory_bytes() + self.reads.memory_bytes() + repair
    }

    /// Segments on disk, including the active one.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Epoch of the next entry that is appended here. 0 until recovery is done.
    pub fn epoch(&self) -> Epoch {
        self.tail.epoch
    }

    /// The disk order in flight that delays the next segment, if a refused append waits for that segment.
    pub fn awaited_segment(&self) -> Option<OpId> {
        self.common.preparation().filter(|_| self.refused.needs_segment())
    }

    /// LSN of the next entry.
    pub fn next_lsn(&self) -> Lsn {
        self.tail.next_lsn
    }

    /// LSN of the first entry in the open commit. `None` if it has no entries.
    pub fn open_commit_first_lsn(&self) -> Option<Lsn> {
        self.writer.begun().map(|commit| commit.first_lsn)
    }

    /// Every entry below this LSN is durable on this broker's disk.
    pub fn durable_end(&self) -> Lsn {
        self.tail.durable_end
    }

    /// Takes no more entries, makes the appended ones durable and closes the files. [`LogEvent::Stopped`] follows.
    pub fn stop(&mut self, io: &mut Io<'_>) {
        self.lifecycle.become_stopping();
        self.advance(io);
    }

    fn advance_stop(&mut self, io: &mut Io<'_>) {
        if self.lifecycle.phase() == Phase::Stopping {
            let can_write = self.common.failure.is_none() && self.lifecycle.is_recovered();
            if can_write && self.segments.active().is_some() && !self.write_rest(io) {
                return;
            }
            if can_write {
                self.advance_last_segment(io);
                self.write_last_manifest(io);
            }
            if self.common.has_orders() || !self.finish_copy(io) {
                return;
            }
            self.lifecycle.become_closing();
            self.close_files(io);
        }
        if self.lifecycle.phase() == Phase::Closing && !self.common.has_orders() {
            self.lifecycle.become_stopped(&mut self.common);
        }
    }

    /// Writes the last entries. Returns true once all of them are durable.
    fn write_rest(&mut self, io: &mut Io<'_>) -> bool {
        if self.writer.begun().is_some() && self.writer.has_room(&self.common.config) {
            self.write_commit(io);
        }
        let is_idle = self.writer.open.is_none() && self.writer.pipeline.is_empty();
        // A last, empty commit records that the entries before it were flushed. So recovery takes damage in them for
        // corruption, not for a torn write.
        if is_idle && self.writer.unattested {
            self.write_padding(io);
        }
        self.writer.begun().is_none() && self.writer.pipeline.is_empty()
    }

    fn close_files(&mut self, io: &mut Io<'_>) {
        self.damage.abandon_repair(io.memory);
        self.writer.clear(io.memory);
        self.reads.expire(io.memory, Monotonic(u64::MAX));
        for partition in &mut self.partitions.list {
            partition.cached.clear();
        }
        if let Some(recovery) = self.recovery.take() {
            recovery.abandon(io.memory);
        }
        self.segments.abandon();
        self.cleaner.abandon(io.memory);

        self.common.close_all_files(io);
    }

    fn advance_footer(&mut self, io: &mut Io<'_>) {
        let is_durable = |sealed: &SealedSegment| {
            sealed.end_lsn <= self.tail.durable_end
                && !self.writer.pipeline.is_in_flight(sealed.file)
        };
        self.segments.advance_footer(&mut self.common, io, is_durable);
    }
}

/// True for entries whose meaning only the shard knows. Recovery replays them to the shard.
fn is_replayed_to_shard(header: &EntryHeader) -> bool {
    !header.is_local()
        && !matches!(
            header.kind,
            EntryKind::Batch
                | EntryKind::EpochStart
                | EntryKind::LogStart
                | EntryKind::Gap
                | EntryKind::LaneCheckpoint
                | EntryKind::Transaction
        )
}
