//! Runs the inspections of the bucket, and records their results. `corelog_history::inspection` has their rules.
//!
//! A *verification* reads all objects, which takes days in a large bucket. So it runs beside the ordinary inspections,
//! and only names suspects for them. The first inspection after its end records it as complete.

use std::fmt::Write;
use std::rc::Rc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::State;
use corelog_controller::bucket::{BucketChange, BucketCondition, BucketRecord, InspectionResult};
use corelog_history::Job;
use corelog_history::inspection::{Controls, Defect, Inspection, Report};
use corelog_protocol::backoff::Backoff;

use super::retry::Retry;
use super::{Proposal, Run, recorded_text};

/// Inspections in the time for which points are kept. So an unused object stays an eighth longer than it has to.
const INSPECTIONS_PER_RETENTION: u64 = 8;
/// Longest time in ms until a damaged bucket is inspected again. An operator may have brought the objects back.
const DAMAGED_INTERVAL_MS_MAX: u64 = 15 * 60_000;
/// Pause after an inspection that the bucket has not served.
const BACKOFF: Backoff = Backoff { first: Nanos::from_secs(1), longest: Nanos::from_secs(300) };

#[derive(Debug, Default)]
pub(super) struct Inspections {
    stage: Stage,
    retry: Retry,
    verification: Option<Verification>,
}

#[derive(Debug, Default)]
enum Stage {
    #[default]
    Waiting,
    /// `verified_at`: see [`InspectionResult`].
    Running { job: Job<Result<Report, BucketError>>, controls: Rc<Controls>, verified_at: u64 },
    /// The result is proposed until the record's `ended_at` equals this time.
    Recording(Wall, Proposal),
}

#[derive(Debug)]
struct Verification {
    /// Version of the metadata at its beginning.
    version: u64,
    stage: VerificationStage,
    /// Shared by all attempts.
    controls: Rc<Controls>,
    retry: Retry,
}

#[derive(Debug)]
enum VerificationStage {
    Waiting,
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

    pub fn advance(&mut self, run: &mut Run<'_, '_>) {
        let record = run.record;
        if matches!(self.stage, Stage::Recording(ended_at, _) if record.inspections.ended_at == ended_at)
        {
            self.stage = Stage::Waiting;
        }

        self.advance_verification(run);
        let is_verified = self.verification.as_ref().is_some_and(Verification::has_ended);
        if matches!(self.stage, Stage::Waiting)
            && self.retry.is_over(run.now())
            && (is_verified || is_due(record, run.cx.now.wall))
        {
            self.stage = self.begin(run);
        }

        if let Stage::Running { job, controls, verified_at } = &mut self.stage {
            // A sweep would take the points away from under a verification, or ignore its latest suspects.
            let is_verifying = self.verification.is_some() && *verified_at == 0;
            controls.may_delete.set(!record.is_held && !is_damaged(record) && !is_verifying);
            let verified_at = *verified_at;
            match job.poll() {
                None => {}
                Some(Ok(report)) => self.on_ended(run, report, verified_at),
                Some(Err(error)) => {
                    on_failed(&mut self.retry, run.now(), &error);
                    self.stage = Stage::Waiting;
                }
            }
        }
        if let Stage::Recording(_, proposal) = &mut self.stage {
            proposal.repeat(run);
        }
    }

    fn advance_verification(&mut self, run: &Run<'_, '_>) {
        let recorded = &run.record.inspections;
        self.verification.take_if(|verification| recorded.verified_at >= verification.version);

        if recorded.verify_wanted_at > recorded.verified_at && run.record.points.newest.is_some() {
            let begin = || Verification::new(run.state.version());
            self.verification.get_or_insert_with(begin).advance(run);
        }
    }

    fn begin(&self, run: &Run<'_, '_>) -> Stage {
        let controls = Rc::<Controls>::default();
        if let BucketCondition::Damaged { objects, .. } = &run.record.inspections.condition {
            controls.suspects.borrow_mut().extend(objects);
        }
        if let Some(verification) = &self.verification {
            controls.suspects.borrow_mut().extend(verification.controls.suspects.borrow().iter());
        }

        let ended = self.verification.as_ref().filter(|verification| verification.has_ended());
        let verified_at = ended.map_or(0, |verification| verification.version);
        Stage::Running { job: Job::new(inspection(run, &controls).run()), controls, verified_at }
    }

    fn on_ended(&mut self, run: &Run<'_, '_>, report: Report, verified_at: u64) {
        let condition = if report.defects.is_empty() {
            BucketCondition::Intact
        } else {
            let finding = recorded_text(&describe(run.state, &report.defects));
            tracing::error!("the bucket is damaged, so no more records leave the disks: {finding}");
            let objects = report.defects.iter().map(|defect| defect.object.nonce).collect();
            BucketCondition::Damaged { finding, objects }
        };

        // The time has to differ from the recorded one, since it tells when this result has arrived.
        let now = run.cx.now.wall;
        let ended_at = Wall(now.0 + i64::from(now == run.record.inspections.ended_at));
        let result = InspectionResult { condition, ended_at, verified_at, erased: report.erased };
        let change = BucketChange::Inspected { generation: run.record.generation, result };
        self.stage = Stage::Recording(ended_at, Proposal::new(change));
        self.retry = Retry::default();
    }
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

    fn advance(&mut self, run: &Run<'_, '_>) {
        if matches!(self.stage, VerificationStage::Waiting) && self.retry.is_over(run.now()) {
            let thorough = Inspection { is_thorough: true, ..inspection(run, &self.controls) };
            self.stage = VerificationStage::Reading(Job::new(thorough.run()));
        }

        let VerificationStage::Reading(job) = &mut self.stage else { return };
        match job.poll() {
            None => {}
            Some(Ok(_)) => self.stage = VerificationStage::Ended,
            Some(Err(error)) => {
                on_failed(&mut self.retry, run.now(), &error);
                self.stage = VerificationStage::Waiting;
            }
        }
    }

    /// A failure is reported only during its pause, since the next attempt may take days.
    fn failure(&self) -> Option<&str> {
        self.retry.failure().filter(|_| matches!(self.stage, VerificationStage::Waiting))
    }

    fn has_ended(&self) -> bool {
        matches!(self.stage, VerificationStage::Ended)
    }
}

fn on_failed(retry: &mut Retry, now: Monotonic, error: &BucketError) {
    if retry.failure().is_none() {
        tracing::warn!("an inspection of the bucket has failed, and is repeated: {error}");
    }
    retry.on_failed(now, BACKOFF, error.to_string());
}

fn is_damaged(record: &BucketRecord) -> bool {
    matches!(record.inspections.condition, BucketCondition::Damaged { .. })
}

fn is_due(record: &BucketRecord, now: Wall) -> bool {
    let settings = &record.settings;
    let interval_ms =
        (settings.points_kept_ms / INSPECTIONS_PER_RETENTION).max(settings.point_interval_ms);
    let interval_ms = match record.inspections.condition {
        BucketCondition::Unchecked => 0,
        BucketCondition::Intact => interval_ms,
        BucketCondition::Damaged { .. } => interval_ms.min(DAMAGED_INTERVAL_MS_MAX),
    };

    let is_old = now.0.abs_diff(record.inspections.ended_at.0) >= interval_ms;
    record.points.newest.is_some() && is_old
}

/// An ordinary inspection.
fn inspection(run: &Run<'_, '_>, controls: &Rc<Controls>) -> Inspection {
    let record = run.record;
    Inspection {
        bucket: run.bucket(),
        generation: record.generation,
        now: run.cx.now.wall,
        points_kept_ms: record.settings.points_kept_ms,
        successors_min: record.settings.point_count() as usize,
        is_thorough: false,
        accepted: record.inspections.accepted.iter().copied().collect(),
        controls: Rc::clone(controls),
    }
}

/// Names the defects with their topics and offsets.
fn describe(state: &State, defects: &[Defect]) -> String {
    let mut text = format!(
        "objects that restore points need are missing or damaged ({} in all)",
        defects.len()
    );
    for defect in defects.iter().take(8) {
        _ = write!(text, "; in lane {}, {}", defect.lane, defect.error);

        if defect.error.name.ends_with(".root") || defect.error.name.ends_with(".catalog") {
            text.push_str(", and with it the records that it lists");
        }
        for (partition, offsets) in &defect.offsets {
            let Some(topic) = state.topic_of(*partition) else { continue };
            let number = topic.index_of(*partition).unwrap_or(0);
            let (name, first, last) = (&topic.name, offsets.start, offsets.end.0.saturating_sub(1));
            _ = write!(text, ", with offsets {first} to {last} of topic {name} partition {number}");
        }
        if defect.partition_count > defect.offsets.len() {
            _ = write!(
                text,
                ", and {} more partitions",
                defect.partition_count - defect.offsets.len()
            );
        }
    }
    text
}
