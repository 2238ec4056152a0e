//! Moves an upload from one [`Stage`] to the next. Each stage's function returns the next stage, or the current stage
//! if the upload has to wait.
//!
//! An upload ends with a new root. `schedule.rs` explains the tasks: cut, renewal, repack and the others.

use std::sync::Arc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::memory::Piece;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;
use corelog_remote_log::point::LanePoint;
use corelog_remote_log::{Job, OffsetRanges, Permit, Upload};

use super::failures::UploadFailure;
use super::point::CutProgress;
use super::repacks::Repacks;
use super::schedule::{RENEWAL_MS, Schedule, Task};
use super::{Stage, Term, Turn, Uploader, Written};
use crate::format::tier::{Backup, TierImage};
use crate::read::Reads;
use crate::step::{BucketAccess, Common, Io, LaneRead, Ticks};
use crate::tier::scan::{Goal, Haste, PACKS_MAX, Scan, ScanState, Uploaded};
use crate::tier::view::LogView;
use crate::tier::{eviction, repair};

/// If the lane has run out of space for aborted ranges, an upload is abandoned after this many ticks.
const YIELD_TICKS: u64 = 10;
/// Evictions are at least this fraction of the local retention apart, up to the housekeeping interval. Each one reads a
/// root and a catalog, however few records are due.
const EVICTIONS_PER_RETENTION: u64 = 100;

/// Advances the uploader, and borrows the parts of the log that an upload may change. The handler appends nothing: the
/// next tick puts the upload's result into a lane checkpoint.
pub struct UploadHandler<'a> {
    pub uploader: &'a mut Uploader,
    pub common: &'a mut Common,
    pub reads: &'a mut Reads,
    pub ticks: &'a mut Ticks,
    pub log: LogView<'a>,
}

impl UploadHandler<'_> {
    /// Drops all work from an earlier leadership or claim generation.
    pub fn follow_term(&mut self) {
        let term = self.present_term();
        if self.uploader.term != term {
            self.cancel_read();
            *self.uploader = Uploader { term, ..Uploader::default() };
        }
    }

    fn present_term(&self) -> Option<Term> {
        let epoch = self.log.leadership(self.common)?;
        let generation = self.common.config.bucket.as_ref()?.generation?;
        // A broker that is starting up may briefly have stale metadata, with an older generation than the lane has
        // already used. The broker must not upload during that time.
        let is_outdated =
            self.log.image().is_some_and(|image| generation < image.backup.generation);
        (!is_outdated).then_some(Term { epoch, generation })
    }

    fn cancel_read(&mut self) {
        if let Some(read) = self.uploader.read() {
            self.reads.cancel(read);
        }
    }

    /// Runs the upload's stages until one of them has to wait.
    pub fn advance(&mut self, io: &mut Io<'_>) {
        self.follow_term();
        let Some(Term { generation, .. }) = self.uploader.term else { return };
        let Some(access) = self.common.config.bucket.clone() else { return };

        loop {
            let stage = std::mem::take(&mut self.uploader.stage);
            let before = std::mem::discriminant(&stage);
            self.uploader.stage = match stage {
                Stage::Idle => self.look_for_task(io.now, &access, generation),
                Stage::Queued(mut job) => match (job.poll(), self.log.image()) {
                    (Some(permit), Some(image)) => {
                        self.begin_task(io.now, &access, generation, image, permit)
                    }
                    _ => Stage::Queued(job),
                },
                Stage::Scanning(scan, turn) => {
                    self.advance_scan(io, &access, generation, scan, turn)
                }
                Stage::Writing(mut job, turn) => match job.poll() {
                    None => Stage::Writing(job, turn),
                    Some(Ok(written)) => self.on_written(io.now, &access, written),
                    Some(Err(error)) => self.fail(io.now.monotonic, UploadFailure::Bucket(error)),
                },
                Stage::Proposed(uploaded) => Stage::Proposed(uploaded),
                Stage::Committing(lsn, point) => self.await_commit(io.now.monotonic, lsn, point),
            };

            if std::mem::discriminant(&self.uploader.stage) == before {
                break;
            }
            if self.uploader.proposed().is_some() {
                self.ticks.tick_before(io.now.monotonic);
            }
        }
    }

    fn look_for_task(&mut self, now: Now, access: &BucketAccess, generation: u64) -> Stage {
        if now.monotonic < self.uploader.look_at {
            return Stage::Idle;
        }
        self.uploader.look_at = now.monotonic + self.common.config.ticks(1);

        // The chain is the lane's series of roots in one bucket, and the founder identifies that bucket.
        let has_chain = self.log.image().is_some_and(|image| image.founder == access.founder);
        if !has_chain {
            return self.propose_chain(now.wall, access, generation);
        }
        match self.due_task(now, access, generation) {
            Some(_) => Stage::Queued(Job::new(access.bucket.upload_turn())),
            None => Stage::Idle,
        }
    }

    fn due_task(&self, now: Now, access: &BucketAccess, generation: u64) -> Option<Task> {
        let Self { uploader, common, log, .. } = self;
        let image = log.image()?;
        Schedule { uploader, common, log: *log, image, access, generation, now }.due_task()
    }

    /// Chooses the lane's folder name when the lane first uses a bucket. The name is committed before any object is
    /// stored in the folder. Otherwise objects could end up in a folder that is unknown to the sweeps, and would never
    /// be deleted.
    fn propose_chain(&mut self, now: Wall, access: &BucketAccess, generation: u64) -> Stage {
        // The lane already has a chain, but under a different founder. This happens because release 0.4.0 gave an
        // emptied bucket a new founder. Keep the chain and adopt the new founder; a repair then reports any records
        // that the bucket lacks.
        if let Some(image) = self.log.image() {
            let image = TierImage { founder: access.founder, ..image.clone() };
            return Stage::Proposed(Uploaded { image: Arc::new(image), point: None });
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

    /// Called when the shard allows this lane to upload.
    fn begin_task(
        &mut self,
        now: Now,
        access: &BucketAccess,
        generation: u64,
        image: &TierImage,
        permit: Permit,
    ) -> Stage {
        // Choose the task again, because the wait for the permit may have been long.
        let Some(task) = self.due_task(now, access, generation) else { return Stage::Idle };
        if task == Task::Repair {
            // The lane may already have reported that it is ready for a cut, but no cut may be taken during a repair.
            self.uploader.point.abandon();
        }
        self.uploader.has_just_evicted = task == Task::Evict;
        let excludes_cut =
            !matches!(task, Task::Cut | Task::Extend | Task::Evict | Task::CheckRoot);
        let turn = Turn { _permit: permit, began_at: now.monotonic, excludes_cut };

        // The upload changes a copy of the tiering state, so there is nothing to undo after a failure.
        let starts = self.uploader.point.restorable_starts(self.log.partitions);
        let mut image = image.clone();
        image.partitions.retain(|id, listed| !starts.is_dead(*id, listed.end));
        image.holes.retain(|(id, _), next| !starts.is_dead(*id, *next));

        let folder = image.folder(self.common.config.lane);
        let random = Random::new(self.common.new_nonce());
        let last = image.number();
        // Choose the upload's number. Each generation has its own range of numbers.
        // The first upload of a generation jumps to that range, and the tiering state records which numbers were
        // skipped.
        let number = image.skipped.next_number(last, generation);
        let upload = Upload::new(access.bucket.clone(), folder, number, random);

        let (goal, end) = match task {
            Task::Extend => (Goal::Extend, self.log.uploadable_end(&self.common.config)),
            Task::Cut => self.uploader.point.begin_upload(),
            Task::BeginRenewal(renewal) => {
                image.begin_renewal(renewal);
                (Goal::Renew, image.uploaded_end)
            }
            Task::ContinueRenewal => (Goal::Renew, image.uploaded_end),
            Task::Repair => return self.begin_repair(access, generation, upload, image, turn),
            Task::Evict => {
                let due = eviction::due(self.common, self.log, &image, access, now.wall).collect();
                let bytes_max = (PACKS_MAX * access.pack_bytes) as u64;
                let job = read_back(upload, image, generation, due, bytes_max);
                return Stage::Writing(Job::new(job), turn);
            }
            Task::CheckRoot => {
                let check = async move {
                    upload.load_root(image.root, generation).await.map(|_| Written::default())
                };
                return Stage::Writing(Job::new(check), turn);
            }
            // A repack reads only the bucket, so it needs no scan.
            Task::Repack => {
                let erasure = self.log.pending_erasure(self.common).map(|erasure| erasure.number);
                let repack = self.uploader.repacks.begin(access, erasure, now.monotonic);
                let job = Job::new(repack.run(upload, image, generation, starts));
                return Stage::Writing(job, turn);
            }
        };
        let suspect = self.uploader.failures.unreadable();
        let scan = Scan::new(goal, image, upload, end, suspect, now.monotonic);
        Stage::Scanning(Box::new(scan), turn)
    }

    fn begin_repair(
        &mut self,
        access: &BucketAccess,
        generation: u64,
        upload: Upload,
        image: TierImage,
        turn: Turn,
    ) -> Stage {
        let lane = self.common.config.lane;
        let Some(request) = access.repair_of(lane) else { return Stage::Idle };
        // The repair changes the catalogs, so reset the repack progress. An erasure then visits all catalogs again.
        self.uploader.repacks = Repacks::default();

        let plan = repair::plan(self.log, lane, &image, request, generation);
        let open = self.log.open_transactions(&image);
        let mut written = Written { repaired: Some(request.round), ..Written::default() };
        let job = async move {
            if let Some(plan) = plan {
                written.uploaded = repair::run(plan, upload, image, open).await?;
            }
            Ok(written)
        };
        Stage::Writing(Job::new(job), turn)
    }

    fn advance_scan(
        &mut self,
        io: &mut Io<'_>,
        access: &BucketAccess,
        generation: u64,
        mut scan: Box<Scan>,
        turn: Turn,
    ) -> Stage {
        let now = io.now.monotonic;
        let haste = if self.log.is_disk_full() {
            Haste::DiskFull
        } else if self.log.is_behind(&self.common.config, access) {
            Haste::Behind
        } else {
            Haste::None
        };

        let cx = &mut self.log.reading(io, self.common);
        match scan.advance(self.reads, cx, access, haste, self.uploader.point.has_cut()) {
            Ok(ScanState::Running) => Stage::Scanning(scan, turn),
            Ok(ScanState::Complete) => {
                self.uploader.point.on_scanned(self.log.segments);
                let starts = self.uploader.point.restorable_starts(self.log.partitions);
                let lane = self.common.config.lane;
                let rest = scan.finish(lane, generation, self.log, starts, io.now.wall);
                Stage::writing(rest, turn)
            }
            // A single-replica lane cannot repair the unreadable entry, but the old backup may still have a copy. So
            // abandon the renewal and keep the old backup, unless a restore point or an erasure is waiting for the
            // renewal.
            Ok(ScanState::Unreadable(_))
                if scan.is_optional_renewal() && !self.common.config.replicated =>
            {
                self.abandon_renewal(now)
            }
            Ok(ScanState::Unreadable(lsn)) => self.fail(now, UploadFailure::Unreadable(lsn)),
            Err(error) => self.fail(now, UploadFailure::Bucket(error)),
        }
    }

    /// Handles the result of [`Uploader::read`], and releases its pieces.
    pub fn on_read(&mut self, io: &mut Io<'_>, answer: LaneRead, pieces: Vec<Piece>) {
        let (Stage::Scanning(scan, _), Some(access)) =
            (&mut self.uploader.stage, self.common.config.bucket.clone())
        else {
            unreachable!("only a scan reads, and a log never loses its bucket");
        };
        let cx = &mut self.log.reading(io, self.common);
        scan.on_read(cx, &access, answer, pieces, self.uploader.point.has_cut());
    }

    /// Abandons a backup renewal, and keeps the old backup for one more day.
    fn abandon_renewal(&mut self, now: Monotonic) -> Stage {
        tracing::warn!(
            lane = self.common.config.lane.0,
            "the backup is not renewed, since it may have the last copy of an unreadable entry"
        );
        self.uploader.renew_at = now + Nanos::from_millis(RENEWAL_MS);

        let Some(image) = self.log.image() else { return Stage::Idle };
        let image = Arc::new(TierImage { renewal: None, ..image.clone() });
        Stage::Proposed(Uploaded { image, point: None })
    }

    fn on_written(&mut self, now: Now, access: &BucketAccess, written: Written) -> Stage {
        if let Some(round) = written.repaired {
            self.uploader.repaired = Some((round, now.monotonic));
            self.uploader.failures.on_repaired();
        }
        self.uploader.failures.on_success(self.common.config.lane);
        if let Some(repacked) = &written.repacked {
            self.uploader.repacks.on_done(repacked);
        }
        if let Some(verified) = written.verified {
            return self.propose_eviction(now, access, verified);
        }

        self.common.counters.uploads += u64::from(written.uploaded.is_some());
        written.uploaded.map_or(Stage::Idle, Stage::Proposed)
    }

    fn propose_eviction(
        &mut self,
        now: Now,
        access: &BucketAccess,
        verified: OffsetRanges,
    ) -> Stage {
        // Damage may have been found elsewhere in the bucket during the read-back.
        let Some(mut image) = self.log.image().filter(|_| access.may_evict).cloned() else {
            return Stage::Idle;
        };
        eviction::evict(self.log, &mut image, verified);

        // One read-back has a bounded size, so continue at once if it has left a backlog.
        if eviction::due(self.common, self.log, &image, access, now.wall).next().is_none() {
            let pause =
                Nanos::from_millis(access.local_age_ms.min(RENEWAL_MS) / EVICTIONS_PER_RETENTION);
            self.uploader.evict_at = now.monotonic + pause.min(access.housekeeping_every);
        }
        Stage::Proposed(Uploaded { image: Arc::new(image), point: None })
    }

    fn await_commit(&mut self, now: Monotonic, lsn: Lsn, point: Option<LanePoint>) -> Stage {
        if lsn >= self.log.replica.commit_index(&self.common.config, self.log.tail) {
            return Stage::Committing(lsn, point);
        }
        if let Some(point) = point {
            self.uploader.point.on_upload_committed(point);
        }
        // Check for the next task immediately. An upload has a bounded size, so another upload may already be due.
        self.uploader.look_at = now;
        Stage::Idle
    }

    fn fail(&mut self, now: Monotonic, error: UploadFailure) -> Stage {
        self.uploader.failures.on_failure(self.common.config.lane, error);
        self.give_up(now)
    }

    /// Ends the upload without a result. No root lists its objects, so a sweep deletes them later.
    fn give_up(&mut self, now: Monotonic) -> Stage {
        self.uploader.point.on_upload_failed();
        self.uploader.look_at = now + self.uploader.failures.next_pause(&self.common.config);
        self.common.counters.uploads_failed += 1;
        Stage::Idle
    }

    /// Abandons a slow upload if the lane is about to reject transactions. Only a purge of aborted records frees space
    /// in the transaction table, and a purge cannot complete during an upload.
    pub fn yield_to_purges(&mut self, now: Monotonic) {
        let Some(turn) = self.uploader.turn() else { return };
        let LogView { tail, compactor, .. } = self.log;
        let config = &self.common.config;
        let patience = config.ticks(YIELD_TICKS);

        let is_slow = now >= turn.began_at + patience;
        let is_nearly_full = 4 * tail.transactions.item_count() >= 3 * config.transaction_items_max;
        // `purged_cycle` is `Some` while a purge of aborted records is waiting to complete. Abandoning the upload helps
        // only in that case.
        if is_slow && is_nearly_full && compactor.purged_cycle(&tail.housekeeping).is_some() {
            self.cancel_read();
            self.uploader.stage = self.give_up(now);
            self.uploader.look_at = now + patience;
        }
    }

    /// The first step of a restore point. Returns whether the lane is ready for the cut.
    pub fn prepare_point(&mut self, io: &mut Io<'_>, generation: u64) -> bool {
        self.advance(io);
        if self.uploader.term.is_none_or(|term| term.generation != generation) {
            return false;
        }
        self.uploader.point.prepare();

        let config = &self.common.config;
        let (Some(image), Some(access)) = (self.log.image(), &config.bucket) else { return false };
        let excludes_cut = self.uploader.turn().is_some_and(|turn| turn.excludes_cut);
        // A restore point needs a backup of the current generation. A repair may just have lowered the backup's
        // generation to force a renewal. So if there is a proposed tiering state, check it instead of the state in the
        // last lane checkpoint.
        let image = self.uploader.proposed().map_or(image, |proposed| proposed);
        !excludes_cut
            && !self.uploader.is_repair_due(access, config.lane)
            && image.backup.generation == generation
            && !self.log.is_behind(config, access)
    }

    /// The last step of a restore point: uploads up to the cut.
    pub fn store_cut(&mut self, io: &mut Io<'_>) -> CutProgress {
        if self.uploader.point.release() {
            self.uploader.look_at = io.now.monotonic;
        }
        self.advance(io);
        self.uploader.point.progress()
    }
}

/// The bucket's part of an eviction: verifies the claim, the root, and up to about `bytes_max` of the due records.
async fn read_back(
    upload: Upload,
    image: TierImage,
    generation: u64,
    due: OffsetRanges,
    bytes_max: u64,
) -> Result<Written, BucketError> {
    let root = upload.load_root(image.root, generation).await?;
    let verified = if is_planted(Bug::EvictsUnverified) {
        due
    } else {
        upload.read_back(&root, due, bytes_max).await?
    };
    Ok(Written { verified: Some(verified), ..Written::default() })
}
