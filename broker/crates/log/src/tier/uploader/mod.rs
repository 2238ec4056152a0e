//! The leader's uploads, one at a time. Each ends with a lane checkpoint that names its root.
//!
//! ```text
//! Idle ─ Queued for the shard's turn ─ Scanning ─ Writing catalogs and root ─ Proposed ─ Committing ─ Idle
//! ```
//! | task | is due |
//! | --- | --- |
//! | cut | for a restore point |
//! | extend | when a few packs of entries have gathered, or the disk is low |
//! | renew the backup | when it is half dead, daily, after an erasure, a new claim, or a change of a policy to `delete` |
//! | repack the history | at each upkeep, and for an erasure |
//!
//! A failed upload is begun again from the last root. Nothing here outlives the leadership.

mod cut;

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::memory::Piece;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_history::point::LanePoint;
use corelog_history::{Job, LogStarts, Permit, Repacked, Upload, repack};
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{Epoch, Lsn};
pub use cut::CutProgress;

use super::scan::{Goal, Haste, Scan, ScanState, Uploaded, publish};
use super::{BucketAccess, Tiering, UploadFailure, rewind};
use crate::Log;
use crate::format::checkpoint::CheckpointImage;
use crate::format::tier::{Backup, Renewal, TierImage};
use crate::step::{Io, LaneRead, ReadId};

/// Packs of entries at which an upload is due. Each upload also writes a catalog and a root.
const DUE_PACKS: u64 = 4;
/// A backup that has changed is renewed after this many ms. So removed values do not stay in the bucket for ever.
const RENEWAL_MS: u64 = 24 * 3_600_000;
/// Longest pause after failed uploads, in ticks.
const PAUSE_TICKS_MAX: u64 = 16;
/// Ticks after which an upload gives way to a lane that has no more room for aborted ranges.
const YIELD_TICKS: u64 = 10;

#[derive(Debug, Default)]
pub struct Uploader {
    /// The lane's epoch and the bucket's generation in which this replica uploads.
    term: Option<(Epoch, u64)>,
    stage: Stage,
    point: Point,
    /// Earliest time of the next look for a task.
    look_at: Monotonic,
    /// Time of the next look for dead objects, and the catalog at which it goes on.
    upkeep_at: Monotonic,
    repack_from: usize,
    /// The erasure for which the history is being repacked, or has been.
    erasure: Option<HistoryErasure>,
    /// Earliest time of the next optional renewal.
    renew_at: Monotonic,
    failure: Option<UploadFailure>,
    failure_count: u32,
    /// The last entry that a scan could not read.
    unreadable: Option<Lsn>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Idle,
    Queued(Job<Permit>),
    Scanning(Box<Scan>, Turn),
    Writing(Job<Result<Written, BucketError>>, Turn),
    Proposed(Uploaded),
    /// The lane checkpoint has this LSN.
    Committing(Lsn, Option<LanePoint>),
}

/// The shard's permission to upload.
#[derive(Debug)]
struct Turn {
    _permit: Permit,
    began_at: Monotonic,
    /// The task reads cleaned segments or obeys log starts, so no cut may be taken before it ends.
    excludes_cut: bool,
}

#[derive(Debug)]
struct Written {
    /// `None` if the root is unchanged.
    uploaded: Option<Uploaded>,
    /// Only after a repack: its result.
    repacked: Option<Repacked>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct HistoryErasure {
    number: u64,
    is_done: bool,
}

/// The lane's part in a restore point.
#[derive(Debug, Default)]
enum Point {
    #[default]
    None,
    Preparing,
    /// The cut is taken. It is uploaded only once `is_released`.
    Taken {
        state: Box<CheckpointImage>,
        cut: Cut,
        is_released: bool,
    },
    Storing(Cut),
    Stored(LanePoint),
}

#[derive(Clone, Debug)]
struct Cut {
    end: Lsn,
    /// The nonces of the segments with entries that were not uploaded at the cut. The cleaner must leave them unchanged
    /// until they are read: it may remove records for reasons that lie behind the cut.
    segments: Vec<u64>,
    log_starts: LogStarts,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Task {
    Cut,
    Extend,
    /// `Some`: begins a new backup, instead of continuing one.
    Renew(Option<Renewal>),
    Repack,
}

impl Stage {
    fn writing(
        upload: impl Future<Output = Result<Uploaded, BucketError>> + 'static,
        turn: Turn,
    ) -> Self {
        let job = async { Ok(Written { uploaded: Some(upload.await?), repacked: None }) };
        Self::Writing(Job::new(job), turn)
    }
}

impl Uploader {
    pub fn is_uploading(&self) -> bool {
        matches!(self.stage, Stage::Scanning(..) | Stage::Writing(..))
    }

    pub fn proposed(&self) -> Option<&Arc<TierImage>> {
        if let Stage::Proposed(uploaded) = &self.stage { Some(&uploaded.image) } else { None }
    }

    pub fn failure(&self) -> Option<&UploadFailure> {
        self.failure.as_ref()
    }

    pub fn deadline(&self) -> Option<Monotonic> {
        match &self.stage {
            Stage::Idle => self.term.map(|_| self.look_at),
            Stage::Scanning(scan, _) => scan.deadline(),
            _ => None,
        }
    }

    /// False if only the bucket or a lane checkpoint can bring the next step.
    pub fn may_advance(&self, now: Monotonic) -> bool {
        match &self.stage {
            Stage::Idle => self.term.is_some() && now >= self.look_at,
            Stage::Scanning(..) | Stage::Committing(..) => true,
            Stage::Queued(_) | Stage::Writing(..) | Stage::Proposed(_) => false,
        }
    }

    /// Whether a cut waits for its upload. Until then, all that is in the log counts as alive.
    fn keeps_all(&self) -> bool {
        matches!(self.point, Point::Taken { .. } | Point::Storing(_))
    }
}

impl Log {
    /// The epoch in which this replica leads and takes appends.
    pub(super) fn leadership(&self) -> Option<Epoch> {
        let is_running = self.lifecycle.is_running() && self.common.failure.is_none();
        (is_running && self.replica.epoch_started).then_some(self.tail.epoch)
    }

    /// Drops all work of an earlier leadership or generation.
    pub(crate) fn follow_upload_term(&mut self) {
        let generation = self.common.config.bucket.as_ref().and_then(|access| access.generation);
        // A starting broker may lack the latest metadata for a moment.
        let uploaded_in = self.tail.upkeep.tier.as_ref().map(|image| image.backup.generation);
        let term = self.leadership().zip(generation.filter(|_| generation >= uploaded_in));
        if self.tier.uploader.term != term {
            self.cancel_scan();
            self.tier.uploader = Uploader { term, ..Uploader::default() };
        }
    }

    fn cancel_scan(&mut self) {
        if let Stage::Scanning(scan, _) = &self.tier.uploader.stage
            && let Some(read) = scan.read()
        {
            self.reads.cancel(read);
        }
    }

    pub(super) fn advance_uploader(&mut self, io: &mut Io<'_>) {
        self.follow_upload_term();
        let Some((_, generation)) = self.tier.uploader.term else { return };
        let Some(access) = self.common.config.bucket.clone() else { return };

        loop {
            let stage = std::mem::take(&mut self.tier.uploader.stage);
            let kind = std::mem::discriminant(&stage);
            self.tier.uploader.stage = self.next_stage(io, &access, generation, stage);

            let stage = &self.tier.uploader.stage;
            if std::mem::discriminant(stage) == kind {
                break;
            }
            if matches!(stage, Stage::Proposed(_)) {
                self.upkeep.tick_before(io.now.monotonic);
            }
        }
    }

    fn next_stage(
        &mut self,
        io: &mut Io<'_>,
        access: &BucketAccess,
        generation: u64,
        stage: Stage,
    ) -> Stage {
        let now = io.now.monotonic;
        match stage {
            Stage::Idle if now >= self.tier.uploader.look_at => {
                self.tier.uploader.look_at = now + self.common.config.ticks(1);
                if !self.has_chain_in(access) {
                    return self.propose_chain(access, generation, io.now.wall);
                }
                match self.due_task(io, access, generation) {
                    Some(_) => Stage::Queued(Job::new(access.bucket.upload_turn())),
                    None => Stage::Idle,
                }
            }
            Stage::Queued(mut job) => match (job.poll(), self.tail.upkeep.tier.clone()) {
                (Some(permit), Some(image)) => {
                    self.begin_task(io, access, generation, &image, permit)
                }
                _ => Stage::Queued(job),
            },
            Stage::Scanning(scan, turn) => self.advance_scan(io, access, generation, scan, turn),
            Stage::Writing(mut job, turn) => match job.poll() {
                None => Stage::Writing(job, turn),
                Some(Ok(written)) => self.on_written(written),
                Some(Err(error)) => self.on_upload_failed(now, Some(UploadFailure::Bucket(error))),
            },
            Stage::Committing(lsn, point) if lsn < self.committed_end() => {
                let uploader = &mut self.tier.uploader;
                // An upload from before the point was abandoned and prepared again is not that of the present cut.
                if let (Point::Storing(_), Some(point)) = (&uploader.point, point) {
                    uploader.point = Point::Stored(point);
                }
                uploader.look_at = now;
                Stage::Idle
            }
            stage => stage,
        }
    }

    pub(super) fn has_chain_in(&self, access: &BucketAccess) -> bool {
        self.tail.upkeep.tier.as_ref().is_some_and(|image| image.founder == access.founder)
    }

    /// The name of the chain is committed before any object has it. So no object lies in a folder that nothing sweeps.
    fn propose_chain(&mut self, access: &BucketAccess, generation: u64, now: Wall) -> Stage {
        // The records in a former bucket are lost, and an operator has given them up.
        let evicted = self.partitions.list.iter().filter(|partition| partition.has_evicted());
        let starts: Vec<_> =
            evicted.map(|partition| (partition.id, partition.local_start_announced)).collect();
        if !starts.is_empty() {
            starts.into_iter().for_each(|(id, start)| self.delete_before_at_next_tick(id, start));
            return Stage::Idle;
        }

        let backup = Backup { generation, renewed_at: now, ..Backup::default() };
        let image = TierImage {
            chain: self.common.new_nonce(),
            founder: access.founder,
            backup,
            ..TierImage::default()
        };
        Stage::Proposed(Uploaded { image: Arc::new(image), point: None })
    }

    fn due_bytes(&self, access: &BucketAccess) -> u64 {
        (DUE_PACKS * access.pack_bytes as u64).min(self.common.config.segment_bytes)
    }

    fn is_behind(&self, access: &BucketAccess) -> bool {
        let uploaded_end =
            self.tail.upkeep.tier.as_ref().map_or(Lsn(0), |image| image.uploaded_end);
        self.upload_backlog_bytes(uploaded_end) >= 4 * self.due_bytes(access)
    }

    fn due_task(&self, io: &Io<'_>, access: &BucketAccess, generation: u64) -> Option<Task> {
        let (uploader, image) = (&self.tier.uploader, self.tail.upkeep.tier.as_ref()?);
        // The latest root may be that of the previous leader, and is certain only once it is committed.
        if self.cleanable_end() == Lsn(0) && self.tail.upkeep.checkpoint_end > 1 {
            return None;
        }
        match &uploader.point {
            Point::Taken { cut, is_released, .. } => {
                return (*is_released && cut.end <= self.uploadable_end()).then_some(Task::Cut);
            }
            Point::Storing(_) => return None,
            Point::None | Point::Preparing | Point::Stored(_) => {}
        }

        // The batches that an erasure deletes lie below its `start_lsn`, and a later cut might upload them.
        // So an ordinary upload, which skips them, first moves `uploaded_end` beyond them.
        let erasure = self.erasure_state().filter(|erasure| erasure.number > image.backup.erased);
        let lacks_sealed = self.segments.active_first_lsn() > Some(image.uploaded_end);
        let is_extension_due = self.upload_backlog_bytes(image.uploaded_end)
            >= self.due_bytes(access)
            || lacks_sealed && self.is_disk_low()
            || erasure.is_some_and(|erasure| erasure.start_lsn > image.uploaded_end);
        // A rewind comes first, since any other upload drops the lost catalogs from the root.
        if is_extension_due
            && !rewind::is_due(image, access)
            && image.uploaded_end < self.uploadable_end()
        {
            return Some(Task::Extend);
        }

        let is_backup_valid = image.backup.generation == generation;
        // A renewal or a repack would hold up the cut. Only a backup of another generation must be renewed first.
        if matches!(uploader.point, Point::Preparing) && is_backup_valid {
            return None;
        }

        // An erasure first repacks the history, and then renews the backup. That renewal records it as complete.
        let is_repacked =
            |number| uploader.erasure == Some(HistoryErasure { number, is_done: true });
        let erased = erasure.map(|erasure| erasure.number).filter(|number| is_repacked(*number));
        let erased = erased.or(image.renewal.map(|renewal| renewal.erased));
        let wanted =
            Renewal { position: Lsn(0), generation, erased: erased.unwrap_or(image.backup.erased) };
        let is_upkeep_due = io.now.monotonic >= uploader.upkeep_at;

        // A renewal for another generation or erasure begins again.
        if let Some(running) = image.renewal {
            let is_outdated = Renewal { position: Lsn(0), ..running } != wanted;
            return Some(Task::Renew(is_outdated.then_some(wanted)));
        }
        let needs_renewal = !is_backup_valid
            || wanted.erased > image.backup.erased
            || is_upkeep_due
                && io.now.monotonic >= uploader.renew_at
                && self.is_renewal_due(image, access, io.now.wall);
        if needs_renewal {
            return Some(Task::Renew(Some(wanted)));
        }

        (erasure.is_some() || is_upkeep_due && image.history_bytes > 0).then_some(Task::Repack)
    }

    fn uploadable_end(&self) -> Lsn {
        if is_planted(Bug::UploadsUncommitted) {
            self.tail.durable_end
        } else {
            self.committed_end()
        }
    }

    fn is_renewal_due(&self, image: &TierImage, access: &BucketAccess, now: Wall) -> bool {
        let mut live_bytes = 0;
        for partition in self.partitions.list.iter().filter(|partition| !partition.deleted) {
            let listed = image.partition(partition.id);
            if listed.end <= listed.history_end.max(partition.log_start) {
                continue;
            }
            if partition.tiering != Tiering::Backup {
                return true;
            }
            live_bytes += self.live_bytes(partition);
        }

        // A renewal reads all segments, which has to be worth it.
        let Backup { bytes, renewed_bytes, renewed_at, .. } = image.backup;
        let dead_bytes_min = self.due_bytes(access).max(self.stored_bytes() / 8);
        let is_old = now.0.abs_diff(renewed_at.0) >= RENEWAL_MS;
        bytes > 2 * live_bytes.max(renewed_bytes) + dead_bytes_min
            || is_old && (bytes != renewed_bytes || bytes > 2 * live_bytes)
    }

    /// The shard has given this lane its turn.
    fn begin_task(
        &mut self,
        io: &Io<'_>,
        access: &BucketAccess,
        generation: u64,
        image: &TierImage,
        permit: Permit,
    ) -> Stage {
        let Some(task) = self.due_task(io, access, generation) else { return Stage::Idle };
        let excludes_cut = matches!(task, Task::Renew(_) | Task::Repack);
        let turn = Turn { _permit: permit, began_at: io.now.monotonic, excludes_cut };

        let starts = self.log_starts_for_upload();
        let mut image = image.clone();
        image.partitions.retain(|id, listed| !starts.is_dead(*id, listed.end));

        let (folder, random) =
            (image.folder(self.common.config.lane), Random::new(self.common.new_nonce()));
        let upload = Upload::new(access.bucket.clone(), folder, image.number() + 1, random);
        let committed_end = self.uploadable_end();
        let uploader = &mut self.tier.uploader;

        let (goal, end) = match task {
            Task::Extend => (Goal::Extend, committed_end),
            Task::Cut => {
                let Point::Taken { state, cut, .. } = std::mem::take(&mut uploader.point) else {
                    unreachable!("a cut is due only once it is taken");
                };
                let end = cut.end;
                uploader.point = Point::Storing(cut);
                (Goal::Cut(state), end)
            }
            Task::Renew(begun) => {
                let needs_rewind = rewind::is_due(&image, access);
                if begun.is_some() {
                    image.renewal = begun;
                    image.partitions.values_mut().for_each(|listed| listed.is_in_renewal = false);
                }
                if needs_rewind {
                    return Stage::writing(rewind::run(upload, image, generation, starts), turn);
                }
                (Goal::Renew, image.uploaded_end)
            }
            Task::Repack => {
                uploader.upkeep_at = io.now.monotonic + access.upkeep_every;
                let job = self.begin_repack(access, generation, image, upload, starts);
                return Stage::Writing(job, turn);
            }
        };
        let scan = Scan::new(goal, image, upload, end, uploader.unreadable, turn.began_at);
        Stage::Scanning(Box::new(scan), turn)
    }

    fn log_starts_for_upload(&self) -> LogStarts {
        match &self.tier.uploader.point {
            Point::Taken { cut, .. } | Point::Storing(cut) if self.tier.uploader.keeps_all() => {
                cut.log_starts.clone()
            }
            _ => LogStarts(self.partitions().map(|(id, bounds)| (id, bounds.log_start)).collect()),
        }
    }

    fn begin_repack(
        &mut self,
        access: &BucketAccess,
        generation: u64,
        mut image: TierImage,
        mut upload: Upload,
        starts: LogStarts,
    ) -> Job<Result<Written, BucketError>> {
        let erasure = self.erasure_state().filter(|erasure| erasure.number > image.backup.erased);
        let uploader = &mut self.tier.uploader;
        if erasure.map(|erasure| erasure.number) != uploader.erasure.map(|erasure| erasure.number) {
            uploader.erasure =
                erasure.map(|erasure| HistoryErasure { number: erasure.number, is_done: false });
            uploader.repack_from = 0;
        }

        let (from, pack_bytes) = (uploader.repack_from, access.pack_bytes);
        // A catalog that cannot be repacked must not keep the later ones from their turn. An erasure has to wait for it.
        uploader.repack_from += usize::from(erasure.is_none());

        Job::new(async move {
            let mut root = upload.load_root(image.root, generation).await?;
            let repacked = repack(
                &mut upload,
                &mut root.history,
                from,
                &starts,
                erasure.is_some(),
                pack_bytes,
            )
            .await?;

            let mut uploaded = None;
            if repacked.has_changed {
                publish(&mut upload, &mut image, &root).await?;
                uploaded = Some(Uploaded { image: Arc::new(image), point: None });
            }
            Ok(Written { uploaded, repacked: Some(repacked) })
        })
    }

    fn advance_scan(
        &mut self,
        io: &mut Io<'_>,
        access: &BucketAccess,
        generation: u64,
        mut scan: Box<Scan>,
        turn: Turn,
    ) -> Stage {
        let (now, keeps_all) = (io.now, self.tier.uploader.keeps_all());
        let haste = match self.segments.preparer.is_full() || self.tier.is_follower_full {
            true => Haste::DiskFull,
            false if self.is_behind(access) => Haste::Behind,
            false => Haste::None,
        };

        let (reads, _, mut cx) = self.reading(io);
        match scan.advance(reads, &mut cx, access, haste, keeps_all) {
            Ok(ScanState::Running) => return Stage::Scanning(scan, turn),
            Ok(ScanState::Complete) => {}
            Ok(ScanState::Unreadable(_))
                if scan.is_optional_renewal() && !self.common.config.replicated =>
            {
                return self.abandon_renewal(now.monotonic);
            }
            Ok(ScanState::Unreadable(lsn)) => {
                self.tier.uploader.unreadable = self.tier.uploader.unreadable.max(Some(lsn));
                return self.on_upload_failed(now.monotonic, Some(UploadFailure::Unreadable(lsn)));
            }
            Err(error) => {
                return self.on_upload_failed(now.monotonic, Some(UploadFailure::Bucket(error)));
            }
        }

        if let Point::Storing(cut) = &self.tier.uploader.point
            && !self.has_segments(&cut.segments)
        {
            self.abandon_point();
        }

        let (lane, starts) = (self.common.config.lane, self.log_starts_for_upload());
        let finished = scan.finish(lane, generation, &self.tail.transactions, starts, now.wall);
        Stage::writing(finished, turn)
    }

    /// Keeps the old backup for another day.
    fn abandon_renewal(&mut self, now: Monotonic) -> Stage {
        tracing::warn!(
            lane = self.common.config.lane.0,
            "the backup is not renewed, since it may have the last copy of an unreadable entry"
        );
        self.tier.uploader.renew_at = now + Nanos::from_millis(RENEWAL_MS);

        let Some(image) = self.tail.upkeep.tier.as_deref() else { return Stage::Idle };
        let image = Arc::new(TierImage { renewal: None, ..image.clone() });
        Stage::Proposed(Uploaded { image, point: None })
    }

    fn has_segments(&self, nonces: &[u64]) -> bool {
        let sealed = self.segments.sealed().iter().rev().map(|sealed| sealed.nonce);
        let present = self.segments.active().into_iter().map(|active| active.nonce).chain(sealed);
        nonces.iter().all(|nonce| present.clone().any(|found| found == *nonce))
    }

    fn on_written(&mut self, Written { uploaded, repacked }: Written) -> Stage {
        let uploader = &mut self.tier.uploader;
        if uploader.failure.take().is_some() {
            tracing::info!(lane = self.common.config.lane.0, "uploads to the bucket work again");
        }
        uploader.failure_count = 0;

        if let Some(Repacked { next, .. }) = repacked {
            uploader.repack_from = next.unwrap_or(0);
            if let Some(erasure) = &mut uploader.erasure {
                erasure.is_done = next.is_none();
            }
        }
        uploaded.map_or(Stage::Idle, Stage::Proposed)
    }

    /// `error` is `None` if the upload only gives way to other work.
    fn on_upload_failed(&mut self, now: Monotonic, error: Option<UploadFailure>) -> Stage {
        let (uploader, config) = (&mut self.tier.uploader, &self.common.config);
        if let Some(error) = error {
            if uploader.failure.is_none() {
                tracing::warn!(
                    lane = config.lane.0,
                    "an upload to the bucket has failed, and is repeated: {error}"
                );
            }
            uploader.failure = Some(error);
        }
        if matches!(uploader.point, Point::Storing(_)) {
            uploader.point = Point::None;
        }

        let backoff = Backoff { first: config.ticks(1), longest: config.ticks(PAUSE_TICKS_MAX) };
        uploader.look_at = now + backoff.pause(uploader.failure_count);
        uploader.failure_count += 1;
        self.common.counters.uploads_failed += 1;
        Stage::Idle
    }

    /// Gives up a slow upload if the lane is about to refuse transactions. No purge can end during an upload.
    pub(crate) fn yield_upload_to_purges(&mut self, now: Monotonic) {
        let config = &self.common.config;
        let (Stage::Scanning(_, turn) | Stage::Writing(_, turn)) = &self.tier.uploader.stage else {
            return;
        };

        let is_nearly_full =
            4 * self.tail.transactions.item_count() >= 3 * config.transaction_items_max;
        if is_nearly_full
            && self.purged_round().is_some()
            && now >= turn.began_at + config.ticks(YIELD_TICKS)
        {
            let resume_at = now + config.ticks(YIELD_TICKS);
            self.cancel_scan();
            self.tier.uploader.stage = self.on_upload_failed(now, None);
            self.tier.uploader.look_at = resume_at;
        }
    }

    /// Whether an erasure waits only for old restore points to expire, as far as the bucket is concerned.
    pub(crate) fn is_bucket_erased(&self, erasure: u64) -> bool {
        self.tier.uploader.term.is_some()
            && self.tail.upkeep.tier.as_ref().is_some_and(|image| image.backup.erased >= erasure)
    }

    /// Whether the next lane checkpoint must not wait for its time: a restore point or a low disk waits for it.
    pub(crate) fn is_root_urgent(&self) -> bool {
        let uploader = &self.tier.uploader;
        uploader.proposed().is_some()
            && (!matches!(uploader.point, Point::None) || self.is_disk_low())
    }

    /// The leader has appended a lane checkpoint with [`Self::next_tier_image`].
    pub(crate) fn on_root_appended(&mut self, lsn: Lsn) {
        if let Stage::Proposed(uploaded) = &self.tier.uploader.stage {
            self.common.counters.uploads += 1;
            self.tier.uploader.stage = Stage::Committing(lsn, uploaded.point);
        }
    }

    /// Takes the answer to a read of the lane, if it is that of the scan. Otherwise returns the pieces.
    pub(crate) fn on_scan_read(
        &mut self,
        io: &mut Io<'_>,
        read: ReadId,
        answer: LaneRead,
        pieces: Vec<Piece>,
    ) -> Option<Vec<Piece>> {
        let is_own = matches!(&self.tier.uploader.stage, Stage::Scanning(scan, _) if scan.read() == Some(read));
        let Some(access) = self.common.config.bucket.clone().filter(|_| is_own) else {
            return Some(pieces);
        };

        let keeps_all = self.tier.uploader.keeps_all();
        let mut stage = std::mem::take(&mut self.tier.uploader.stage);
        if let Stage::Scanning(scan, _) = &mut stage {
            let (_, _, mut cx) = self.reading(io);
            scan.on_read(&mut cx, &access, answer, pieces, keeps_all);
        }
        self.tier.uploader.stage = stage;
        None
    }
}
