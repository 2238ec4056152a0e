//! Connects the background work that gives space back: `retention`, `compact` and `clean`. It runs in ticks.
//!
//! The leader decides, and appends its decisions as log starts and *lane checkpoints*. A lane checkpoint is a replicated
//! entry with the whole state of the lane. A follower that gets gaps in place of old entries takes its state from there.

use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_base::limits::BODY_BYTES_HARD;
use corelog_protocol::entry::{EntryKind, entry_bytes};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};

use crate::clean::{CleanContext, Cleaner};
use crate::compact::RoundTime;
use crate::format::checkpoint::CheckpointImage;
use crate::format::upkeep::{ClockStep, Tombstones};
use crate::format::{checkpoint, log_start};
use crate::retention::LaneTime;
use crate::state::clock;
use crate::state::clock::{IDLE_MS_MAX, LaneClock};
use crate::state::partitions::Partition;
use crate::state::transactions::Transactions;
use crate::step::{Io, LogSpace, NO_PARTITION, PartitionBytes, Thinning};
use crate::store::reserve::ReserveAccess;
use crate::store::segment::SealedSegment;
use crate::write::append::EntrySpec;
use crate::{Log, compact};

/// Ticks between two lane checkpoints, at least, unless the clock jumps.
const CHECKPOINT_TICKS: u64 = 3;

#[derive(Debug, Default)]
pub struct Upkeep {
    tick_at: Monotonic,
    /// LSN of a committed lane checkpoint that this follower had no room to copy.
    adopted_end: Lsn,
    /// Earliest time of the next lane checkpoint.
    checkpoint_at: Monotonic,
    /// Disk bytes of the state that has gone into a reserve since the last lane checkpoint.
    pub uncovered_state_bytes: u64,
    /// Size of the last lane checkpoint, if the log had no room for it.
    refused_checkpoint_bytes: Option<usize>,
    /// LSN of a lane checkpoint on a full disk. The cleaner starts as soon as that entry is committed.
    pub awaited_checkpoint: Option<Lsn>,
    /// The leader's log must not grow now, for example during a leadership transfer.
    are_appends_held: bool,
}

impl Upkeep {
    pub fn on_recovered(&mut self, config: &crate::LogConfig, now: Monotonic) {
        (self.tick_at, self.checkpoint_at) =
            (now + config.ticks(1), now + config.ticks(CHECKPOINT_TICKS));
    }

    /// Has the next tick at this time, unless it is planned earlier.
    pub fn tick_before(&mut self, at: Monotonic) {
        self.tick_at = self.tick_at.min(at);
    }
}

impl Log {
    /// Thins a partition from now on, or no longer.
    pub fn set_thinning(&mut self, partition: PartitionId, policy: Option<Thinning>) {
        self.compactor.set_policy(partition, policy);
    }

    /// The leader has listed so many further records of a partition as removed jobs. A round begins when that repays its scan.
    pub fn on_jobs_removed(&mut self, partition: PartitionId, records: u64) {
        self.compactor.on_jobs_removed(partition, records);
    }

    /// Moves a partition's log start to `offset`, at most to the high watermark. [`crate::LogEvent::LogStartMoved`]
    /// follows when that is committed. The request is forgotten if this replica stops leading.
    pub fn delete_before(&mut self, partition: PartitionId, offset: Offset) {
        if self.replica.epoch_started && self.partitions.get(partition).is_some() {
            self.delete_before_at_next_tick(partition, offset);
            self.upkeep.tick_before(Monotonic(0));
        }
    }

    /// Like [`Self::delete_before`], for frequent calls: one entry serves all those of a tick.
    pub fn delete_before_at_next_tick(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(partition) =
            self.partitions.get(partition).filter(|_| self.replica.epoch_started)
        {
            self.retention.request(partition, offset);
        }
    }

    /// The log starts of a leader that serves, for [`Self::adopt_log_starts`]. With a bucket, its local starts follow.
    pub fn committed_log_starts(&self) -> Vec<u8> {
        let encode = |start_of: fn(&Partition) -> Offset| {
            let existing = self.partitions.list.iter().filter(|partition| !partition.deleted);
            let starts = existing.map(|partition| (partition.id, start_of(partition)));
            log_start::encode(starts.filter(|(_, start)| start.0 > 0))
        };

        let mut body = encode(|partition| partition.log_start);
        if self.tail.upkeep.tier.is_some() {
            body.extend(encode(|partition| partition.local_start));
        }
        body
    }

    /// Applies a leader's committed log starts and [`Self::cleanable_end`] ahead of their entries. A restart may forget
    /// them. That is safe: this replica neither leads nor serves until it has those entries.
    pub fn adopt_log_starts(&mut self, body: &[u8], cleanable_end: Lsn) {
        self.upkeep.adopted_end = self.upkeep.adopted_end.max(cleanable_end);
        let mut adopt = |body, start_of: fn(&mut Partition) -> &mut Offset| {
            for (id, start) in log_start::decode(body).into_iter().flatten() {
                let Some(at) = self.partitions.find(id) else { continue };
                let partition = &mut self.partitions.list[at as usize];
                let start = start.min(partition.committed_end);
                let own = start_of(partition);
                *own = start.max(*own);
            }
        };

        let (log_starts, local_starts) = log_start::split_first(body);
        adopt(log_starts, |partition| &mut partition.log_start);
        adopt(local_starts, |partition| &mut partition.local_start);
    }

    /// A follower keeps its leader's time, so that it notices a different clock of its own when it takes over.
    /// `appended_at`: when the leader appended the last entry, if that is known.
    pub fn follow_leader_clock(&mut self, appended_at: Option<Now>) {
        let wall = Wall(self.tail.append_time);
        self.tail.clock =
            appended_at.map(|now| LaneClock::at(Now { wall, ..now })).unwrap_or_default();
    }

    /// Pauses or resumes rewrites and compaction on this replica. Log starts still move.
    pub fn pause_cleaning(&mut self, is_paused: bool) {
        self.cleaner.is_paused = is_paused;
        if is_paused {
            self.compactor.cancel_scan(&mut self.reads);
        }
    }

    /// Keeps a leader from appending log starts and lane checkpoints, or allows it again.
    pub fn hold_own_appends(&mut self, are_held: bool) {
        self.upkeep.are_appends_held = are_held;
    }

    /// Entries below this LSN may become gaps. 0 while the latest lane checkpoint is not committed.
    pub fn cleanable_end(&self) -> Lsn {
        let is_committed = self.settled_end() >= Some(Lsn(self.tail.upkeep.checkpoint_end));
        if is_committed {
            self.tail.upkeep.cleanable_end().max(self.upkeep.adopted_end)
        } else {
            Lsn(0)
        }
    }

    pub fn has_compaction(&self) -> bool {
        self.compactor.has_partitions() || !self.tail.upkeep.compactions.is_empty()
    }

    /// The round of compaction up to which deleted values have left this disk. A round is named by the end LSN of its
    /// lane checkpoint. `None`: no tombstone waits for the answer.
    pub fn purged_round(&self) -> Option<Lsn> {
        let mut points = self.tail.upkeep.compactions.iter();
        let is_awaited = points.any(|point| matches!(point.tombstones, Tombstones::Purging { .. }));
        is_awaited.then(|| Lsn(self.compactor.purged_round(&self.tail.upkeep)))
    }

    /// Tells a leader the lowest [`Self::purged_round`] of its followers, learners included.
    pub fn set_purged_by_followers(&mut self, round: Lsn) {
        self.compactor.purged_by_followers = round.0;
    }

    /// Stored bytes of a partition on this replica. `None` if it is unknown or deleted.
    pub fn partition_bytes(&self, partition: PartitionId) -> Option<PartitionBytes> {
        let partition = self.partitions.get(partition).filter(|partition| !partition.deleted)?;
        let live = self.live_bytes(partition);
        Some(PartitionBytes { live, dead: partition.bytes - live })
    }

    /// Live bytes of each partition from this position on. A partition keeps its position while the log is open.
    pub fn live_partitions(&self, position: usize) -> impl Iterator<Item = (PartitionId, u64)> {
        let partitions = self.partitions.list.iter().skip(position);
        partitions.map(|partition| (partition.id, self.live_bytes(partition)))
    }

    pub(crate) fn live_bytes(&self, partition: &Partition) -> u64 {
        if partition.expired_end() >= partition.next_offset.0 {
            return 0;
        }
        let active = self.segments.active().and_then(|active| active.active_part(partition));
        let in_active = active.map_or(0, |part| {
            partition.expired_share(part.first_offset..part.next_offset, part.bytes)
        });
        let superseded = self.compactor.superseded_bytes(partition.id);
        partition.bytes.saturating_sub(partition.expiry.bytes + in_active + superseded)
    }

    /// Bytes that were written to the segments of this log.
    pub fn stored_bytes(&self) -> u64 {
        let sealed: u64 = self.segments.sealed().iter().map(SealedSegment::written_bytes).sum();
        sealed + self.segments.active().map_or(0, |active| active.position)
    }

    /// Disk space of this log, by cause. Takes time in proportion to partitions and segments.
    pub fn space(&self) -> LogSpace {
        self.space_with(self.live_partitions(0).map(|(_, bytes)| bytes).sum())
    }

    /// Like [`Self::space`], for a caller that has added up [`Self::live_partitions`] itself.
    pub fn space_with(&self, live: u64) -> LogSpace {
        let sealed: u64 = self.segments.sealed().iter().map(|sealed| sealed.file_bytes).sum();
        let (written, size) =
            self.segments.active().map_or((0, 0), |active| (active.position, active.file_bytes));
        let cleaner = &self.cleaner;
        LogSpace {
            live,
            dead: (sealed + written + cleaner.removals.bytes()).saturating_sub(live),
            reserved: size - written + self.segments.preparer.file_bytes(),
            cleanable: cleaner.cleanable_bytes + cleaner.removals.bytes(),
        }
    }

    /// End of the committed entries. `None` while a recovered entry is uncommitted: recovery has applied its log starts.
    fn settled_end(&self) -> Option<Lsn> {
        Some(self.committed_end()).filter(|end| *end >= self.replica.recovered_end)
    }

    /// The cleaner, and the parts of the log that it uses.
    pub(crate) fn cleaning<'a, 'i>(
        &'a mut self,
        io: &'a mut Io<'i>,
    ) -> (&'a mut Cleaner, CleanContext<'a, 'i>) {
        let cx = CleanContext {
            committed_end: self.settled_end(),
            cleanable_end: self.cleanable_end(),
            reusable_bytes: self.segment_sizes().min(),
            io,
            common: &mut self.common,
            tail: &mut self.tail,
            writer: &mut self.writer,
            segments: &mut self.segments,
            manifest: &mut self.manifest,
            partitions: &mut self.partitions,
            reads: &mut self.reads,
            damage: &mut self.damage,
            compactor: &mut self.compactor,
            retention: &self.retention,
        };
        (&mut self.cleaner, cx)
    }

    pub(crate) fn advance_upkeep(&mut self, io: &mut Io<'_>) {
        let now = io.now.monotonic;
        if now >= self.next_tick() {
            self.retention.on_tick();
            self.upkeep.tick_at = now + self.common.config.ticks(1);
            self.tick(io);
        }
        let (reads, compactor, mut cx) = self.reading(io);
        let mut has_ended = compactor.advance(reads, &mut cx);
        if !self.cleaner.is_idle() {
            let (cleaner, mut cx) = self.cleaning(io);
            has_ended |= cleaner.advance(&mut cx);
        }
        if has_ended {
            self.segments.preparer.on_space_freed();
            self.upkeep.tick_before(now);
        }
    }

    fn tick(&mut self, io: &mut Io<'_>) {
        self.on_bucket(io);
        let (cleaner, mut cx) = self.cleaning(io);
        cleaner.drop_unused(&mut cx);
        self.segments.count_expired(&mut self.partitions);
        let is_settled = self.settled_end() >= Some(Lsn(self.tail.upkeep.checkpoint_end));
        let Self { cleaner, compactor, .. } = self;
        if cleaner.rewrite.is_none() {
            let (first, may_scan) = (self.segments.first_lsn(), is_settled && !cleaner.is_paused);
            compactor.on_tick(
                &self.common.config,
                &self.tail.upkeep,
                first,
                io.now.monotonic,
                may_scan,
            );
            self.seal_for_cleaner(io);
        }
        let leads = self.replica.epoch_started && !self.upkeep.are_appends_held;
        if leads && is_settled && self.lifecycle.is_running() && self.common.config.has_topics() {
            self.decide(io);
        }
        let (cleaner, mut cx) = self.cleaning(io);
        cleaner.on_tick(&mut cx);
    }

    /// Changes to the next segment early, if the active one has to be rewritten.
    fn seal_for_cleaner(&mut self, io: &mut Io<'_>) {
        let Some(first) = self.segments.active_first_lsn() else { return };
        let is_strict = self.compactor.superseded_in(first..Lsn(u64::MAX)).is_strict;
        let is_needed = (is_strict || self.is_active_tainted()) && !self.cleaner.is_paused
            || self.damage.needs_rewrite.is_some_and(|(lsn, _)| lsn >= first);
        let may_roll = self.segments.preparer.has_next() && !self.writer.zero_fill.is_in_flight();
        if is_needed && may_roll && self.writer.has_room(&self.common.config) {
            if self.writer.begun().is_some() {
                self.write_commit(io);
            }
            self.roll(io, 0, 0, ReserveAccess::None);
        }
    }

    /// The leader's part of a tick.
    fn decide(&mut self, io: &mut Io<'_>) {
        let time = self.follow_clock(io);
        let now = io.now.monotonic;
        let lane_time = LaneTime { now: time, steps: &self.tail.upkeep.clock_steps };

        // Log starts go first: they need little room, and do not wait for the time of the next checkpoint.
        self.retention.find_expired(
            &mut self.common,
            io,
            &self.segments,
            &mut self.partitions,
            lane_time,
        );
        if let Some(starts) = self.retention.due() {
            let body = log_start::encode(starts.iter().copied());
            let entry = EntrySpec::own(EntryKind::LogStart, NO_PARTITION, &body);
            let Ok(appended) = self.append_entry(io, entry) else { return };
            self.retention.clear_wanted();
            self.retention.on_appended(&mut self.partitions, appended.lsn, starts);
        }

        self.yield_upload_to_purges(now);
        let is_urgent = self.is_state_checkpoint_due() || self.is_root_urgent();
        if now < self.upkeep.checkpoint_at && !is_urgent {
            return;
        }
        let is_crowded = |transactions: &Transactions| {
            2 * transactions.item_count() >= self.common.config.transaction_items_max
        };
        if is_crowded(&self.tail.transactions) {
            self.tail.transactions.drop_expired(&self.partitions);
        }

        let tier = self.next_tier_image(time);
        let bucket = self.bucket_needs(tier.as_deref());
        let image = &self.tail.upkeep;
        let transactions = &self.tail.transactions;
        let at = RoundTime {
            round: self.tail.next_lsn.0 + 1,
            time,
            now,
            transactions,
            is_crowded: is_crowded(transactions),
            bucket,
        };
        let points = self.compactor.next_points(&self.common.config, image, &self.partitions, at);

        // On a full disk the entry takes reserved space, so it has to free some.
        let is_full = self.segments.preparer.is_full();
        let mut uncovered =
            self.segments.sealed().iter().filter(|sealed| sealed.end_lsn > image.cleanable_end());
        let is_due = is_urgent
            || uncovered
                .any(|sealed| !is_full || sealed.expired_bytes > 0 || 2 * sealed.batch_bytes <= sealed.file_bytes)
            || points != image.compactions
            || tier != image.tier
            // Each replica seals its last tainted segment at a time of its own. In the days that an erasure then waits for
            // the bucket, the checkpoints of restore points are enough.
            || !is_full && self.cleaner.erasure.is_some_and(|erasure| !self.is_bucket_erased(erasure.number()))
            || !is_full && time.saturating_sub(self.tail.append_time) >= IDLE_MS_MAX;

        if is_due && self.may_have_room_for_checkpoint(io) {
            self.tail.transactions.drop_expired(&self.partitions);
            let mut image = self.checkpoint_image();
            compact::move_points(&mut image, points, bucket);
            image.upkeep.tier = tier;
            if let Some(lsn) = self.append_lane_checkpoint(io, image, None) {
                self.on_root_appended(lsn);
            }
        }
    }

    /// Records a jump of the wall clock, if there was one. Returns the lane's time.
    pub(crate) fn follow_clock(&mut self, io: &mut Io<'_>) -> i64 {
        let (time, wall) = (self.tail.clock.read(io.now, self.tail.append_time), io.now.wall.0);
        if time == wall
            || !self.common.config.has_topics()
            || !self.may_have_room_for_checkpoint(io)
        {
            return time;
        }
        let step =
            ClockStep { lsn: self.tail.next_lsn.0, time: wall, jump_ms: wall.saturating_sub(time) };
        let mut image = self.checkpoint_image();
        image.shift_times(step.jump_ms);
        // The records in a bucket are older than the first segment, and need their steps too.
        if image.upkeep.tier.is_none() {
            image.upkeep.clock_steps.retain(|step| Lsn(step.lsn) > self.segments.first_lsn());
        }
        clock::push_step(&mut image.upkeep.clock_steps, step);
        self.append_lane_checkpoint(io, image, Some(step));
        self.tail.clock.read(io.now, self.tail.append_time)
    }

    /// False while the last refused checkpoint would be refused again. An image of megabytes is not built in vain then.
    fn may_have_room_for_checkpoint(&mut self, io: &mut Io<'_>) -> bool {
        let refused = self.upkeep.refused_checkpoint_bytes.take();
        let still_refused =
            refused.filter(|bytes| self.make_room(io, *bytes, *bytes, ReserveAccess::All).is_err());
        self.upkeep.refused_checkpoint_bytes = still_refused;
        still_refused.is_none()
    }

    /// Appends a lane checkpoint, if there is room, and returns its LSN. `step`: the lane's clock jumps with it.
    fn append_lane_checkpoint(
        &mut self,
        io: &mut Io<'_>,
        mut image: CheckpointImage,
        step: Option<ClockStep>,
    ) -> Option<Lsn> {
        image.upkeep.checkpoint_end = self.tail.next_lsn.0 + 1;
        let body = checkpoint::encode(&image);

        // A change of segments writes a local checkpoint, which must still have the old time.
        let bytes = entry_bytes(body.len());
        if body.len() > BODY_BYTES_HARD {
            return None;
        }
        if self.make_room(io, bytes, bytes, ReserveAccess::All).is_err() {
            self.upkeep.refused_checkpoint_bytes = Some(bytes);
            return None;
        }

        if let Some(ClockStep { time, jump_ms, .. }) = step {
            let lane = self.common.config.lane.0;
            tracing::warn!(
                lane,
                jump_ms,
                "the clock has jumped: new records get the new time, old ones keep their age"
            );
            self.common.counters.clock_steps += 1;
            self.tail.clock = LaneClock::at(io.now);
            self.tail.append_time = time;
            self.producers.load(&image.producers);
            self.partitions.forget_ages();
        }

        let entry = EntrySpec::own(EntryKind::LaneCheckpoint, NO_PARTITION, &body);
        let appended = self.append_entry(io, entry).expect("room was made for the entry");
        self.on_lane_checkpoint(appended.lsn);
        self.tail.transactions.load(&image.transactions);
        self.tail.upkeep = image.upkeep;
        self.on_tier_image(appended.lsn);

        // Large checkpoints are rarer: 64 KiB per tick, but at least one in 60 ticks.
        let ticks = (bytes as u64 >> 16).clamp(CHECKPOINT_TICKS, 60);
        self.upkeep.checkpoint_at = io.now.monotonic + self.common.config.ticks(ticks);
        Some(appended.lsn)
    }

    fn on_lane_checkpoint(&mut self, lsn: Lsn) {
        self.upkeep.uncovered_state_bytes = 0;
        self.upkeep.awaited_checkpoint = self.segments.preparer.is_full().then_some(lsn);
    }

    /// Takes over the state in a leader's lane checkpoint. A follower that got no gaps has that state already.
    pub(crate) fn install_lane_checkpoint(&mut self, lsn: Lsn, image: CheckpointImage) {
        self.tail.upkeep = image.upkeep;
        self.on_lane_checkpoint(lsn);
        self.producers.load(&image.producers);
        self.tail.transactions.load(&image.transactions);
        let mut starts = Vec::new();
        for state in image.partitions.iter().filter(|state| state.next_offset > 0) {
            let id = PartitionId(state.partition);
            if state.deleted == 1 {
                self.delete_partition(id);
            } else if self.partitions.ensure(id).log_start.0 < state.log_start {
                starts.push((id, Offset(state.log_start)));
            }
        }
        self.retention.on_appended(&mut self.partitions, lsn, starts);
        self.on_tier_image(lsn);
    }

    pub(crate) fn upkeep_deadline(&self) -> Monotonic {
        let jobs = self.cleaner.deadline().into_iter().chain(self.compactor.deadline());
        jobs.fold(self.next_tick(), Monotonic::min)
    }

    fn next_tick(&self) -> Monotonic {
        if self.retention.wants_tick() { Monotonic(0) } else { self.upkeep.tick_at }
    }
}
