//! Runs the bucket inspections and records their results. `corelog_remote_log::inspection` has the rules.
//!
//! ```text
//! Waiting ─┬─────────────────────────────────────────┬─ Asking for the roots ─ Running ─ Recording
//!          └─ Ordering ─ Repairing ─ TakingPoint ────┘
//! ```
//! The lower path is a repair round, for a bucket with known defects. The defects are recorded in the metadata before
//! any lane starts its repair, so nothing is evicted or deleted until the new restore point has passed an inspection.
//!
//! Each ordinary inspection also scrubs a share of the remote log, in proportion to the time since the previous one.
//!
//! A verification reads all objects, which takes days in a large bucket. So a verification runs alongside the ordinary
//! inspections, and only reports suspect objects to them. Once the verification has ended, the next inspection records
//! it as complete.

use std::rc::Rc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::bucket::{
    BucketChange, BucketCondition, BucketRecord, DefectStage, InspectionResult,
};
use corelog_protocol::backoff::Backoff;
use corelog_remote_log::Job;
use corelog_remote_log::cut::{Alarm, CutAddress, RootReport};
use corelog_remote_log::inspection::{Controls, Inspection, Report, Scrub};
use corelog_remote_log::point::PointId;

use super::findings::{Findings, needing_repair};
use super::points::{CLAIM_MISSING, ClaimState, Points};
use super::retry::Retry;
use super::roots::Roots;
use super::{Proposal, Run};

/// Number of inspections per restore point retention period. Inspections delete the unused objects, so an unused object
/// may outlive the retention period by an eighth of that period.
const INSPECTIONS_PER_RETENTION: u64 = 8;
/// Maximum time in ms between inspections, unless restore points are even further apart.
const INTERVAL_MS_MAX: u64 = 6 * 3_600_000;
/// After a long pause, one inspection scrubs no more than this many ms' share of the remote log.
const SCRUB_MS_MAX: u64 = 25 * 3_600_000;
/// Maximum time in ms until a damaged bucket is inspected again, since an operator may have put the objects back.
const DAMAGED_INTERVAL_MS_MAX: u64 = 15 * 60_000;
/// If a lane has no leader, an inspection waits this long and then proceeds without that lane's current root.
const ROOTS_WAIT: Nanos = Nanos::from_secs(10);
/// Backoff after a repair round that leaves work for the next round.
const ROUND_BACKOFF: Backoff =
    Backoff { first: Nanos::from_millis(500), longest: Nanos::from_secs(60) };
/// Backoff after an inspection that failed because of the bucket.
const BACKOFF: Backoff = Backoff { first: Nanos::from_secs(1), longest: Nanos::from_secs(300) };

#[derive(Debug, Default)]
pub(super) struct Inspections {
    stage: Stage,
    retry: Retry,
    verification: Option<Verification>,
    roots: Roots,
    findings: Findings,
    /// The repair round that the stage belongs to, or 0 for none.
    round: u64,
    next_round: Retry,
    /// The time up to which this leader has scrubbed.
    scrubbed_until: Option<Wall>,
    /// The state of an inspection that has failed. The next one resumes its scrub.
    interrupted: Option<Rc<Controls>>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Waiting,
    Ordering(Proposal),
    Repairing,
    /// Waits for a restore point that is newer than this metadata version.
    TakingPoint(u64, Proposal),
    Asking {
        since: Monotonic,
    },
    /// An inspection is running. For `verified_at`, see [`InspectionResult`].
    Running {
        job: Job<Result<Report, BucketError>>,
        controls: Rc<Controls>,
        verified_at: u64,
    },
    /// The result is proposed repeatedly until the record's `ended_at` equals this time.
    Recording(Wall, Proposal),
}

#[derive(Debug)]
struct Verification {
    /// The metadata version when the verification started.
    version: u64,
    stage: VerificationStage,
    /// State shared by all attempts of this verification.
    controls: Rc<Controls>,
    retry: Retry,
}

#[derive(Debug)]
enum VerificationStage {
    Waiting,
    Asking { since: Monotonic },
    Reading(Job<Result<Report, BucketError>>),
    Ended,
}

impl Inspections {
    pub fn failure(&self) -> Option<&str> {
        self.retry.failure().or_else(|| self.verification.as_ref()?.failure())
    }

    pub fn progress(&self) -> Option<(u64, u64)> {
        let controls = match (&self.verification, &self.stage) {
            (Some(verification), _) => &verification.controls,
            (None, Stage::Running { controls, .. }) => controls,
            (None, _) => return None,
        };
        let progress = controls.progress.get();
        Some((progress.lanes_done.into(), progress.lane_count.into()))
    }

    pub fn on_root(&mut self, address: &CutAddress, report: RootReport) {
        self.roots.on_answer(address, report);
    }

    pub fn advance(&mut self, run: &mut Run<'_, '_>, points: &mut Points) {
        if let Stage::Recording(ended_at, proposal) = &mut self.stage {
            if run.record.inspections.ended_at != *ended_at {
                return proposal.repeat(run);
            }
            self.stage = Stage::Waiting;
        }
        // An operator's request ends a repair round. A new controller leader continues its predecessor's round.
        let round = run.defects().map_or(0, |defects| defects.round);
        let lacks_round = round == 0
            && !is_settled(&run.record.inspections.condition)
            && !matches!(self.stage, Stage::Ordering(_));
        if std::mem::replace(&mut self.round, round) != round || lacks_round {
            self.stage = Stage::Waiting;
        }

        if let Some(recording) =
            self.follow_claim(run, points).or_else(|| self.follow_alarms(run, points))
        {
            self.stage = recording;
        } else if run.record.is_emptied() {
            return;
        }

        self.advance_verification(run, points);
        while let Some(next) = self.next_stage(run, points) {
            self.stage = next;
        }
        let is_asking = self.verification.as_ref().is_some_and(Verification::is_asking);
        self.roots
            .ask(run, is_asking || matches!(self.stage, Stage::Repairing | Stage::Asking { .. }));
    }

    /// Records that the claim is lost, or that it has reappeared.
    fn follow_claim(&mut self, run: &Run<'_, '_>, points: &mut Points) -> Option<Stage> {
        let recorded = &run.record.inspections;
        let is_emptied = run.record.is_emptied();
        match points.take_claim_state() {
            // Also mark any requested verification as complete, since a verification cannot read anything without the
            // claim.
            ClaimState::Lost if !is_emptied || recorded.verify_wanted_at > recorded.verified_at => {
                self.retry = Retry::default();
                self.verification = None;
                let condition =
                    BucketCondition::Damaged { finding: CLAIM_MISSING.into(), objects: Vec::new() };
                Some(recording(
                    run,
                    InspectionResult {
                        verified_at: recorded.verify_wanted_at,
                        ..result(run, condition)
                    },
                ))
            }
            ClaimState::Present if !is_emptied => None,
            ClaimState::Present | ClaimState::Rewritten => {
                let defects = needing_repair(run, "the cluster's claim was missing, and is back");
                Some(recording(run, result(run, BucketCondition::Defective(defects))))
            }
            _ => None,
        }
    }

    /// Records the defects that lanes have encountered, so that the repair does not have to wait for a whole
    /// inspection.
    fn follow_alarms(&mut self, run: &Run<'_, '_>, points: &mut Points) -> Option<Stage> {
        let mut found = None;
        for (lane, alarm) in self.roots.take_alarms() {
            let Alarm::Object { nonce } = alarm else {
                points.doubt_claim();
                continue;
            };
            let is_known = run.defects().is_some_and(|known| {
                known.lanes.contains(&lane)
                    && (known.stage != DefectStage::Lost || known.objects.contains(&nonce))
            });
            if is_known || run.record.is_emptied() {
                continue;
            }

            let reason = format!("lane {lane} has met a missing or damaged object");
            let defects = found.get_or_insert_with(|| needing_repair(run, &reason));
            defects.lanes.push(lane);
            defects.objects.push(nonce);
        }
        Some(recording(run, result(run, BucketCondition::Defective(found?))))
    }

    /// Returns `None` while the current stage continues.
    fn next_stage(&mut self, run: &mut Run<'_, '_>, points: &mut Points) -> Option<Stage> {
        let record = run.record;
        match &mut self.stage {
            Stage::Waiting => self.begin_if_due(run),
            Stage::Ordering(proposal) | Stage::Recording(_, proposal) => {
                proposal.repeat(run);
                None
            }
            Stage::Repairing => {
                let is_done = run
                    .defects()?
                    .lanes
                    .iter()
                    .all(|lane| self.roots.has_repaired(*lane, self.round));
                is_done.then(|| {
                    Stage::TakingPoint(run.state.version(), Proposal::new(BucketChange::WantPoint))
                })
            }
            Stage::TakingPoint(version, proposal) => {
                if record.points.wanted_at <= *version {
                    proposal.repeat(run);
                }
                (record.points.newest?.version > *version)
                    .then(|| Stage::Asking { since: run.now() })
            }
            &mut Stage::Asking { since } => {
                let is_ready =
                    self.roots.silent_lane(run, since).is_none() || run.now() >= since + ROOTS_WAIT;
                is_ready.then(|| self.begin_inspection(run, since))
            }
            Stage::Running { job, controls, verified_at } => {
                // Delete nothing during a verification. The sweep could delete restore points that the verification is
                // still reading, and would not know about the verification's latest suspect objects.
                let is_verifying = self.verification.is_some() && *verified_at == 0;
                let is_safe =
                    !is_damaged(record) && !is_verifying && run.cx.fitness.is_clock_confirmed;
                controls.may_delete.set(is_safe && !record.is_held);

                let verified_at = *verified_at;
                Some(match job.poll()? {
                    Ok(report) => self.on_ended(run, report, verified_at),
                    Err(error) => {
                        self.interrupted = Some(Rc::clone(controls));
                        on_failed(&mut self.retry, run.now(), &error, points);
                        Stage::Waiting
                    }
                })
            }
        }
    }

    fn begin_if_due(&self, run: &Run<'_, '_>) -> Option<Stage> {
        if !self.retry.is_over(run.now()) {
            return None;
        }
        if self.round != 0 {
            return Some(Stage::Repairing);
        }

        // A repair round may read many packs. So if the loss is already known, a round runs only at an operator's
        // request.
        let is_verified = self.verification.as_ref().is_some_and(Verification::has_ended);
        let searches_again = is_verified && run.defects().is_some();
        if is_settled(&run.record.inspections.condition) && !searches_again {
            return (is_verified || is_due(run)).then(|| Stage::Asking { since: run.now() });
        }
        let is_due = self.next_round.is_over(run.now());
        let change = BucketChange::BeginRound { generation: run.record.generation };
        is_due.then(|| Stage::Ordering(Proposal::new(change)))
    }

    fn advance_verification(&mut self, run: &Run<'_, '_>, points: &mut Points) {
        let recorded = &run.record.inspections;
        self.verification.take_if(|verification| recorded.verified_at >= verification.version);
        if recorded.verify_wanted_at <= recorded.verified_at || run.record.points.newest.is_none() {
            return;
        }

        let verification =
            self.verification.get_or_insert_with(|| Verification::new(run.state.version()));
        if is_settled(&recorded.condition) {
            verification.advance(run, &self.roots, points);
        } else {
            // If an index is lost, the verification cannot find the packs that the index lists. So pause the
            // verification until the repair is done.
            verification.stage = VerificationStage::Waiting;
        }
    }

    /// Returns the state for the next inspection, with its share of the scrub.
    fn next_controls(&mut self, run: &Run<'_, '_>) -> Rc<Controls> {
        // A repair round must not wait for the scrub.
        let interrupted = self.interrupted.take();
        if self.round != 0 {
            return Rc::default();
        }

        interrupted.unwrap_or_else(|| {
            let end = run.cx.now.wall;
            let start = self.scrubbed_until.replace(end).unwrap_or(run.record.inspections.ended_at);
            let duration_ms = end.0.abs_diff(start.0).min(SCRUB_MS_MAX);
            let controls = Rc::<Controls>::default();
            controls.scrub.set(Scrub {
                period_ms: run.cx.config.bucket.scrub_interval_ms,
                end,
                duration_ms,
            });
            controls
        })
    }

    fn begin_inspection(&mut self, run: &Run<'_, '_>, since: Monotonic) -> Stage {
        let controls = self.next_controls(run);
        match &run.record.inspections.condition {
            BucketCondition::Damaged { objects, .. } => {
                controls.suspects.borrow_mut().extend(objects)
            }
            BucketCondition::Defective(defects) => {
                controls.suspects.borrow_mut().extend(&defects.objects)
            }
            BucketCondition::Unchecked | BucketCondition::Intact => {}
        }
        if let Some(verification) = &self.verification {
            controls.suspects.borrow_mut().extend(verification.controls.suspects.borrow().iter());
        }

        let ended = self.verification.as_ref().filter(|verification| verification.has_ended());
        let ended = ended.filter(|_| self.round != 0 || run.defects().is_none());
        let verified_at = ended.map_or(0, |verification| verification.version);
        let job = Job::new(inspection(run, &self.roots, since, &controls).run());
        Stage::Running { job, controls, verified_at }
    }

    fn on_ended(&mut self, run: &Run<'_, '_>, report: Report, verified_at: u64) -> Stage {
        let mut result = result(run, self.findings.condition(run, &report));
        result.erased = report.erased;

        self.retry = Retry::default();
        if is_settled(&result.condition) {
            result.verified_at = verified_at;
            self.next_round = Retry::default();
        } else if self.round != 0 {
            self.next_round.on_failed(run.now(), ROUND_BACKOFF, String::new());
        }
        recording(run, result)
    }
}

fn result(run: &Run<'_, '_>, condition: BucketCondition) -> InspectionResult {
    // The time has to differ from the recorded one, since that is how we detect that this result has been applied.
    let now = run.cx.now.wall;
    let ended_at = Wall(now.0 + i64::from(now == run.record.inspections.ended_at));
    InspectionResult { condition, ended_at, verified_at: 0, erased: Vec::new() }
}

fn recording(run: &Run<'_, '_>, result: InspectionResult) -> Stage {
    match (&result.condition, is_damaged(run.record)) {
        (condition, true) if condition.is_intact() => tracing::info!("the bucket is intact again"),
        (BucketCondition::Damaged { finding, .. }, _) => {
            tracing::error!("the bucket is damaged: {finding}")
        }
        (condition, false) if let Some(defects) = condition.defects() => {
            tracing::warn!(
                "no records are evicted from disk until the bucket is repaired: {}",
                defects.finding
            );
        }
        _ => {}
    }

    let generation = run.record.generation;
    Stage::Recording(result.ended_at, Proposal::new(BucketChange::Inspected { generation, result }))
}

/// Returns false while the next repair round may still change the result.
fn is_settled(condition: &BucketCondition) -> bool {
    condition.defects().is_none_or(|defects| defects.stage == DefectStage::Lost)
}

impl Verification {
    fn new(version: u64) -> Self {
        Self {
            version,
            stage: VerificationStage::Waiting,
            controls: Rc::default(),
            retry: Retry::default(),
        }
    }

    fn advance(&mut self, run: &Run<'_, '_>, roots: &Roots, points: &mut Points) {
        if matches!(self.stage, VerificationStage::Waiting) && self.retry.is_over(run.now()) {
            self.stage = VerificationStage::Asking { since: run.now() };
        }
        if let VerificationStage::Asking { since } = self.stage {
            if let Some(lane) = roots.silent_lane(run, since) {
                if run.now() >= since + ROOTS_WAIT {
                    self.retry.on_failed(run.now(), BACKOFF, format!("lane {lane} has no leader"));
                    self.stage = VerificationStage::Waiting;
                }
                return;
            }
            let thorough =
                Inspection { is_thorough: true, ..inspection(run, roots, since, &self.controls) };
            self.stage = VerificationStage::Reading(Job::new(thorough.run()));
        }

        let VerificationStage::Reading(job) = &mut self.stage else { return };
        match job.poll() {
            None => {}
            Some(Ok(_)) => self.stage = VerificationStage::Ended,
            Some(Err(error)) => {
                on_failed(&mut self.retry, run.now(), &error, points);
                self.stage = VerificationStage::Waiting;
            }
        }
    }

    /// Returns the reason for the last failure, but only during the backoff after that failure. The next attempt may
    /// take days, and the failure should not be reported for that long.
    fn failure(&self) -> Option<&str> {
        self.retry.failure().filter(|_| matches!(self.stage, VerificationStage::Waiting))
    }

    fn is_asking(&self) -> bool {
        matches!(self.stage, VerificationStage::Asking { .. })
    }

    fn has_ended(&self) -> bool {
        matches!(self.stage, VerificationStage::Ended)
    }
}

fn on_failed(retry: &mut Retry, now: Monotonic, error: &BucketError, points: &mut Points) {
    if Alarm::of(error) == Some(Alarm::Claim) {
        points.doubt_claim();
    }
    if retry.failure().is_none() {
        tracing::warn!("an inspection of the bucket failed and will be retried: {error}");
    }
    retry.on_failed(now, BACKOFF, error.to_string());
}

fn is_damaged(record: &BucketRecord) -> bool {
    let condition = &record.inspections.condition;
    !condition.is_intact() && *condition != BucketCondition::Unchecked
}

fn is_due(run: &Run<'_, '_>) -> bool {
    let record = run.record;
    let settings = &record.settings;
    let interval_ms = (settings.points_kept_ms / INSPECTIONS_PER_RETENTION)
        .min(INTERVAL_MS_MAX)
        .max(settings.point_interval_ms);
    let interval_ms = match record.inspections.condition {
        BucketCondition::Unchecked => 0,
        // Release 0.4.0 recorded defective objects like this, and only a new inspection begins their repair.
        BucketCondition::Damaged { .. } => 0,
        _ if is_damaged(record) => interval_ms.min(DAMAGED_INTERVAL_MS_MAX),
        _ => interval_ms,
    };

    let is_old = run.cx.now.wall.0.abs_diff(record.inspections.ended_at.0) >= interval_ms;
    record.points.newest.is_some() && is_old
}

/// An ordinary inspection. It uses the roots that the lanes have reported since this time.
fn inspection(
    run: &Run<'_, '_>,
    roots: &Roots,
    since: Monotonic,
    controls: &Rc<Controls>,
) -> Inspection {
    let record = run.record;
    Inspection {
        bucket: run.bucket(),
        claim: run.claim(),
        newest: PointId {
            generation: record.generation,
            number: record.points.newest.map_or(0, |point| point.number),
        },
        roots: roots.since(since),
        // If the clock is unconfirmed, restore points expire only by the bucket's own timestamps.
        now: if run.cx.fitness.is_clock_confirmed { run.cx.now.wall } else { Wall(0) },
        points_kept_ms: record.settings.points_kept_ms,
        successors_min: record.settings.point_count() as usize,
        is_thorough: false,
        controls: Rc::clone(controls),
    }
}
