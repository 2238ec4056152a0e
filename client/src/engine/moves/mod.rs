//! Drives one move of partitions from their source lane to their target lane.
//!
//! The mover copies chunks until it has caught up, seals the move, and copies the rest. It is stateless:
//! after any failure it reads the move's phase from the metadata and its position from the target lane. Like the
//! transactions, it is a future on a [`Driver`], so the simulator runs the same code.

use std::time::Duration;

use corelog_protocol::ErrorCode;
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{LaneId, ProducerId};
use corelog_protocol::message::{
    BucketAction, BucketOperate, BucketState, BucketStatus, Call, LaneAddress, MoveAction,
    MoveAdvance, MoveExport, MoveExportReply, MoveImport, MoveList, MovePhase, MovePosition,
    MoveReply, MoveRequest, PartitionMove, SEAL_TIMEOUT_MS_MAX, TopicDescribe,
};
use corelog_protocol::time::Nanos;

use super::transaction::Driver;
use super::{AdminReply, AdminRequest, Monotonic};
use crate::Error;
use crate::error::WRONG_KIND;

/// The mover gives up when its requests have failed for this long.
const RETRY_TIMEOUT: Nanos = Nanos::from_secs(120);
const BACKOFF: Backoff = Backoff { first: Nanos::from_millis(20), longest: Nanos::from_secs(1) };

/// Timeout for a request. It grows with consecutive failures, in case the link is just slow.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The mover stops after this many seals, because each one pauses new transactions.
const SEALS_MAX: u32 = 10;

/// A seal lasts as long as the copy of this many chunks, and at least this time.
const CHUNKS_PER_SEAL: u64 = 8;
const SEAL_TIMEOUT_MIN: Nanos = Nanos::from_secs(2);

/// The pause after a failed seal, in which the transactions that it has held up can run.
const SEAL_BACKOFF: Backoff =
    Backoff { first: Nanos::from_millis(150), longest: Nanos::from_secs(1) };

/// Interval at which the mover checks that the backlog shrinks, and the number of checks that may fail in a row.
const WINDOW: Nanos = Nanos::from_secs(5);
const WINDOWS_WITHOUT_GAIN_MAX: u32 = 24;

/// The longest pause between two chunks, because the brokers report a move as interrupted after 30 s without one.
const PAUSE_MAX: Nanos = Nanos::from_secs(20);

/// How long the mover waits for a restore point while the attempts to take one are failing.
const RESTORE_POINT_TIMEOUT: Nanos = Nanos::from_secs(30);

/// A partition that is trimmed all the time, such as a busy queue, would otherwise never move.
const RESTORE_POINTS_MAX: u32 = 3;

/// How a move has ended, or why it was left unfinished. An unfinished move can be resumed or canceled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MoveOutcome {
    /// The target lane serves the partitions.
    Moved,
    /// Someone has canceled the move, or deleted one of its topics.
    Canceled,
    /// Unfinished: ten attempts to switch lanes have failed. If a transaction was in the way, this is its producer.
    Blocked(Option<ProducerId>),
    /// Unfinished: the backlog has not shrunk for two minutes, although the rate was no longer limited.
    Stalled,
}

/// The progress of a running move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct MoveProgress {
    /// Bytes that this call has copied.
    pub copied_bytes: u64,
    /// Offsets that the target lane does not have yet.
    pub offsets_left: u64,
    /// Whether the move is waiting for a restore point, which has to save trimmed records that are not copied.
    pub awaits_restore_point: bool,
}

/// Drives one move.
#[derive(Debug)]
pub struct Mover<D> {
    driver: D,
    /// The move as last seen, and the version of the metadata at that time.
    current: PartitionMove,
    version: u64,
    /// The copy rate. `None` until the cluster's rate is known.
    bytes_per_second: Option<u64>,
    progress: MoveProgress,
    /// Set if the copy has skipped trimmed records. The source frees them at the switch, so a restore point must save them
    /// first (I36). A resumed move assumes that the earlier run has skipped some.
    has_skipped_trim: bool,
    restore_points: u32,
    seals: u32,
    open_transaction: Option<ProducerId>,
    /// Consecutive failures, and when the last chunk was copied.
    failures: u32,
    last_progress_at: Monotonic,
}

/// Limits the copy rate, and raises the limit while the producers are faster.
struct Throttle {
    bytes_per_second: u64,
    next_at: Monotonic,
    window_end: Monotonic,
    /// The smallest backlog at the end of any window.
    offsets_left_min: u64,
    windows_without_gain: u32,
}

impl<D: Driver> Mover<D> {
    /// Prepares to run a planned move, or to resume an interrupted one. Without a rate, the cluster's copy rate applies.
    pub fn new(driver: &D, planned: PartitionMove, bytes_per_second: Option<u64>) -> Self {
        Self {
            driver: driver.clone(),
            has_skipped_trim: planned.phase != MovePhase::Planned,
            restore_points: 0,
            current: planned,
            version: 0,
            bytes_per_second,
            progress: MoveProgress::default(),
            seals: 0,
            open_transaction: None,
            failures: 0,
            last_progress_at: driver.now().monotonic,
        }
    }

    /// Runs the move, and calls `on_progress` after each chunk.
    ///
    /// # Errors
    /// A broker's final refusal, or the last error after two minutes of failures. The move is then unfinished.
    pub async fn run(
        mut self,
        mut on_progress: impl FnMut(MoveProgress),
    ) -> Result<MoveOutcome, Error> {
        loop {
            match self.step(&mut on_progress).await {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                Err(error) => self.back_off(error).await?,
            }
        }
    }

    /// Estimates what the move still has to copy. The move may be the result of a dry run.
    ///
    /// # Errors
    /// As for [`Self::run`]. The move of a dry run is not retried, because the metadata cannot tell its new leader.
    pub async fn measure(mut self) -> Result<MoveExportReply, Error> {
        loop {
            match self.try_measure().await {
                Err(error) if self.current.id != 0 => self.back_off(error).await?,
                result => return result,
            }
        }
    }

    /// Waits before a retry, or returns the error if it is final.
    async fn back_off(&mut self, error: Error) -> Result<(), Error> {
        let is_retriable = match error.code() {
            // The move's phase has changed, and the retry reads the new one.
            Some(ErrorCode::Fenced) => true,
            Some(ErrorCode::StorageFull) => false,
            _ => error.is_temporary(),
        };
        if !is_retriable || self.now() > self.last_progress_at + RETRY_TIMEOUT {
            return Err(error);
        }
        self.failures += 1;
        self.sleep(BACKOFF.pause(self.failures - 1)).await
    }

    async fn try_measure(&mut self) -> Result<MoveExportReply, Error> {
        let is_recorded = self.current.id != 0 && self.refresh().await?;
        self.describe_first_topic().await?;
        let positions = if is_recorded && self.current.phase != MovePhase::Planned {
            self.import(None).await?
        } else {
            let start = |partition| MovePosition { partition, ..MovePosition::default() };
            self.current.partitions.iter().map(|moving| start(moving.id)).collect()
        };
        let request =
            MoveExport { lane: self.current.source.lane, positions, ..Default::default() };
        export_reply(self.ask(self.current.source.clone(), MoveRequest::Export(request)).await?)
    }

    /// Reads the move's phase, and takes the move to its next one.
    async fn step(
        &mut self,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<Option<MoveOutcome>, Error> {
        let is_running = self.refresh().await?;
        let has_moved = self.describe_first_topic().await? == Some(self.current.target.lane);
        if !is_running {
            return Ok(Some(if has_moved { MoveOutcome::Moved } else { MoveOutcome::Canceled }));
        }

        match self.current.phase {
            MovePhase::Planned => self.advance(MoveAction::Start, 0, Nanos(0)).await?,
            MovePhase::Sealed => {
                self.advance(MoveAction::Unseal, self.current.attempt, Nanos(0)).await?;
                self.sleep(SEAL_BACKOFF.pause(self.seals)).await?
            }
            MovePhase::Copying if self.seals >= SEALS_MAX => {
                return Ok(Some(MoveOutcome::Blocked(self.open_transaction)));
            }
            MovePhase::Copying => return self.copy_and_switch(on_progress).await,
        }
        Ok(None)
    }

    async fn copy_and_switch(
        &mut self,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<Option<MoveOutcome>, Error> {
        let Some(mut positions) = self.catch_up(on_progress).await? else {
            return Ok(Some(MoveOutcome::Stalled));
        };

        // Two more chunks shorten the tail, and show how long the pause may take for a distant client. The faster one
        // counts, so that a hiccup does not lengthen the pause that follows if this client dies.
        let mut chunk_time = Nanos(u64::MAX);
        for _ in 0..2 {
            let started_at = self.now();
            let exported = self.export(positions, 0).await?;
            positions = self.import_and_report(exported, on_progress).await?;
            chunk_time = chunk_time.min(self.now() - started_at);
        }
        let timeout = Nanos(CHUNKS_PER_SEAL * chunk_time.0).max(SEAL_TIMEOUT_MIN);

        // The wait takes a while, so the next step begins by catching up again.
        if self.needs_restore_point() {
            return self.await_restore_point(on_progress).await.map(|()| None);
        }

        let attempt = self.current.attempt.saturating_add(1);
        self.seals += 1;
        self.advance(MoveAction::Seal, attempt, timeout).await?;
        loop {
            let exported = self.export(positions, attempt).await?;
            self.open_transaction = exported.open_transaction.map(ProducerId);
            self.has_skipped_trim |= exported.has_unsaved_trim;
            if self.open_transaction.is_some() || self.needs_restore_point() {
                return Ok(None);
            }
            positions = self.import(exported.chunk).await?;
            if exported.has_handover {
                break;
            }
        }

        // The target has proposed the switch. If that is lost, the controller unseals the move after the timeout.
        let deadline = self.now() + timeout;
        while self.refresh().await?
            && self.current.phase == MovePhase::Sealed
            && self.now() < deadline
        {
            self.sleep(Nanos::from_millis(5)).await?;
        }
        Ok(None)
    }

    /// Copies chunks until one reaches the source's end. Returns the target's positions, or `None` if the copy cannot
    /// catch up with the producers.
    async fn catch_up(
        &mut self,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<Option<Vec<MovePosition>>, Error> {
        let mut throttle = Throttle::new(self.bytes_per_second.unwrap_or(u64::MAX), self.now());
        let positions = self.import(None).await?;
        let mut next = self.export(positions, 0);
        loop {
            let exported = next.await?;
            let bytes = exported.chunk.as_ref().map_or(0, Vec::len) as u64;
            if exported.offsets_left == 0 {
                return self.import_and_report(exported, on_progress).await.map(Some);
            }

            // The source reads the next chunk while the target writes this one.
            let (expected, offsets_left) = (exported.positions.clone(), exported.offsets_left);
            next = self.export(expected.clone(), 0);
            let positions = self.import_and_report(exported, on_progress).await?;
            if positions != expected {
                next = self.export(positions, 0);
            }

            let Some(pause) = throttle.after_chunk(self.now(), bytes, offsets_left) else {
                return Ok(None);
            };
            if pause > Nanos(0) {
                self.sleep(pause).await?;
            }
        }
    }

    async fn import_and_report(
        &mut self,
        exported: MoveExportReply,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<Vec<MovePosition>, Error> {
        let bytes = exported.chunk.as_ref().map_or(0, Vec::len) as u64;
        self.has_skipped_trim |= exported.has_unsaved_trim;
        let positions = self.import(exported.chunk).await?;
        (self.failures, self.last_progress_at) = (0, self.now());
        self.progress.copied_bytes += bytes;
        self.progress.offsets_left = exported.offsets_left;
        on_progress(self.progress);
        Ok(positions)
    }

    fn needs_restore_point(&self) -> bool {
        self.has_skipped_trim && self.restore_points < RESTORE_POINTS_MAX
    }

    /// Takes a restore point if the cluster has a working bucket, and keeps up with the producers in the meantime.
    async fn await_restore_point(
        &mut self,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<(), Error> {
        if self.call(BucketStatus).await?.state != BucketState::Owner {
            self.restore_points = RESTORE_POINTS_MAX;
            return Ok(());
        }
        let version = self.call(BucketOperate::of(BucketAction::Checkpoint)).await?.version;
        let deadline = self.now() + RESTORE_POINT_TIMEOUT;
        self.has_skipped_trim = false;
        let waited = self.await_point_version(version, deadline, on_progress).await;
        self.has_skipped_trim |= waited.is_err();
        self.restore_points += u32::from(waited.is_ok());
        waited
    }

    async fn await_point_version(
        &mut self,
        version: u64,
        deadline: Monotonic,
        on_progress: &mut impl FnMut(MoveProgress),
    ) -> Result<(), Error> {
        loop {
            let status = self.call(BucketStatus).await?;
            let is_working =
                status.activity.is_some_and(|activity| activity.point_failure.is_empty());
            self.progress.awaits_restore_point = status.state == BucketState::Owner
                && status.point_version < version
                && (is_working || self.now() < deadline);
            if !self.progress.awaits_restore_point {
                return Ok(());
            }
            self.sleep(Nanos::from_millis(200)).await?;
            self.catch_up(on_progress).await?;
        }
    }

    /// Reads the move from the metadata. Returns false if it has ended.
    async fn refresh(&mut self) -> Result<bool, Error> {
        let mut listed = self.call(MoveList { id: self.current.id, topic: String::new() }).await?;
        self.bytes_per_second.get_or_insert(listed.copy_bytes_per_second);
        Ok(self.adopt(listed.version, listed.moves.pop()))
    }

    /// Returns the lane of the move's first partition, unless its topic was deleted. The description also gives the engine
    /// the brokers' addresses.
    async fn describe_first_topic(&self) -> Result<Option<LaneId>, Error> {
        let first = self.current.partitions.first().ok_or(WRONG_KIND)?;
        let places = match self.call(TopicDescribe { name: first.topic.clone() }).await {
            Err(Error::UnknownTopic(_)) => Vec::new(),
            described => described?.topic.places,
        };
        Ok(places.iter().find(|place| place.partition == first.id).map(|place| place.lane))
    }

    async fn advance(
        &mut self,
        action: MoveAction,
        attempt: u32,
        timeout: Nanos,
    ) -> Result<(), Error> {
        let timeout_ms = (timeout.0 / 1_000_000).min(SEAL_TIMEOUT_MS_MAX.into()) as u32;
        let request = MoveAdvance { id: self.current.id, action, attempt, timeout_ms };
        let reply = self.call(request).await?;
        self.adopt(reply.version, reply.current);
        Ok(())
    }

    fn adopt(&mut self, version: u64, current: Option<PartitionMove>) -> bool {
        self.version = self.version.max(version);
        let Some(current) = current else { return false };
        self.current = current;
        true
    }

    /// Sends an export at once, and returns the future of its reply.
    fn export(
        &self,
        positions: Vec<MovePosition>,
        attempt: u32,
    ) -> impl Future<Output = Result<MoveExportReply, Error>> + use<D> {
        let PartitionMove { id, source, .. } = &self.current;
        let request =
            MoveExport { lane: source.lane, id: *id, version: self.version, attempt, positions };
        let reply = self.ask(source.clone(), MoveRequest::Export(request));
        async { export_reply(reply.await?) }
    }

    async fn import(&self, chunk: Option<Vec<u8>>) -> Result<Vec<MovePosition>, Error> {
        let PartitionMove { id, target, .. } = &self.current;
        let request = MoveImport { lane: target.lane, id: *id, version: self.version, chunk };
        match self.ask(target.clone(), MoveRequest::Import(request)).await? {
            AdminReply::Move(MoveReply::Import(reply)) => Ok(reply.positions),
            _ => Err(WRONG_KIND),
        }
    }

    fn ask(
        &self,
        leader: LaneAddress,
        request: MoveRequest,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<D> {
        self.driver
            .request(AdminRequest::Move { leader, request: Box::new(request) }, self.timeout())
    }

    async fn call<C: Call>(&self, request: C) -> Result<C::Reply, Error> {
        match self.driver.request(AdminRequest::call(request), self.timeout()).await? {
            AdminReply::Call(answer) => C::reply_in(answer).ok_or(WRONG_KIND),
            _ => Err(WRONG_KIND),
        }
    }

    async fn sleep(&self, time: Nanos) -> Result<(), Error> {
        self.driver.request(AdminRequest::Sleep, time.as_duration()).await.map(drop)
    }

    fn timeout(&self) -> Duration {
        REQUEST_TIMEOUT * (1 + self.failures.min(10) / 2)
    }

    fn now(&self) -> Monotonic {
        self.driver.now().monotonic
    }
}

fn export_reply(reply: AdminReply) -> Result<MoveExportReply, Error> {
    match reply {
        AdminReply::Move(MoveReply::Export(reply)) => Ok(reply),
        _ => Err(WRONG_KIND),
    }
}

impl Throttle {
    fn new(bytes_per_second: u64, now: Monotonic) -> Self {
        Self {
            bytes_per_second: bytes_per_second.max(1),
            next_at: now,
            window_end: now,
            offsets_left_min: u64::MAX,
            windows_without_gain: 0,
        }
    }

    /// Returns how long to wait before the next chunk, or `None` if the copy will never catch up.
    fn after_chunk(&mut self, now: Monotonic, bytes: u64, offsets_left: u64) -> Option<Nanos> {
        if now >= self.window_end {
            self.windows_without_gain += 1;
            if offsets_left < self.offsets_left_min {
                self.windows_without_gain = 0;
            } else {
                self.bytes_per_second = self.bytes_per_second.saturating_mul(2);
            }
            self.window_end = now + WINDOW;
            self.offsets_left_min = offsets_left.min(self.offsets_left_min);
        }

        // The time that the chunk took counts toward its pause, but an earlier stall does not allow a burst.
        let cost = Nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        self.next_at = (self.next_at + cost).clamp(now, now + PAUSE_MAX);
        (self.windows_without_gain < WINDOWS_WITHOUT_GAIN_MAX).then(|| self.next_at - now)
    }
}
