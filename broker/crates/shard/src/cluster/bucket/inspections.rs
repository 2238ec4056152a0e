//! Runs the inspections of the bucket, and records their results. `corelog_history::inspection` has their rules.

use std::fmt::Write;
use std::rc::Rc;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos, Wall};
use corelog_controller::State;
use corelog_controller::bucket::{BucketChange, BucketCondition, BucketRecord, InspectionResult};
use corelog_history::Job;
use corelog_history::inspection::{Controls, Defect, Inspection, Report};

use super::{Proposal, Run, recorded_text};

/// Inspections in the time for which points are kept. So an unused object stays an eighth longer than it has to.
const INSPECTIONS_PER_RETENTION: u64 = 8;
/// Longest time in ms until a damaged bucket is inspected again. An operator may have brought the objects back.
const DAMAGED_INTERVAL_MS_MAX: u64 = 15 * 60_000;
/// Pause after an inspection that the bucket has not served. It doubles up to the second value.
const PAUSE_MIN: Nanos = Nanos::from_secs(1);
const PAUSE_MAX: Nanos = Nanos::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct Inspections {
    stage: Stage,
    /// Earliest time of the next inspection, and the pause that has led to it.
    retry_at: Monotonic,
    pause: Nanos,
    failure: Option<String>,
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

impl Inspections {
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub fn progress(&self) -> Option<(u64, u64)> {
        let Stage::Running { controls, .. } = &self.stage else { return None };
        let progress = controls.progress.get();
        Some((progress.lanes_done.into(), progress.lane_count.into()))
    }

    pub fn advance(&mut self, run: &mut Run<'_, '_>) {
        let record = run.record;
        if matches!(self.stage, Stage::Recording(ended_at, _) if record.inspections.ended_at == ended_at)
        {
            self.stage = Stage::Waiting;
        }
        if matches!(self.stage, Stage::Waiting)
            && run.now() >= self.retry_at
            && is_due(record, run.cx.now.wall)
        {
            self.stage = begin(run);
        }

        if let Stage::Running { job, controls, verified_at } = &mut self.stage {
            controls.may_delete.set(!record.is_held && !is_damaged(record));
            let verified_at = *verified_at;
            match job.poll() {
                None => {}
                Some(Ok(report)) => self.on_ended(run, report, verified_at),
                Some(Err(error)) => self.on_failed(run.now(), &error),
            }
        }
        if let Stage::Recording(_, proposal) = &mut self.stage {
            proposal.repeat(run);
        }
    }

    fn on_ended(&mut self, run: &Run<'_, '_>, report: Report, verified_at: u64) {
        let condition = if report.defects.is_empty() {
            BucketCondition::Intact
        } else {
            let finding = recorded_text(&describe(run.state, &report.defects));
            tracing::error!("the bucket is damaged, so no more records leave the disks: {finding}");
            let objects = report.defects.iter().map(|defect| defect.object.nonce).collect();
            BucketCondition::Damaged { finding, objects, is_from_verification: verified_at > 0 }
        };

        // The time has to differ from the recorded one, since it tells when this result has arrived.
        let now = run.cx.now.wall;
        let ended_at = Wall(now.0 + i64::from(now == run.record.inspections.ended_at));
        let result = InspectionResult { condition, ended_at, verified_at, erased: report.erased };
        let change = BucketChange::Inspected { generation: run.record.generation, result };
        *self =
            Self { stage: Stage::Recording(ended_at, Proposal::new(change)), ..Self::default() };
    }

    fn on_failed(&mut self, now: Monotonic, error: &BucketError) {
        if self.failure.is_none() {
            tracing::warn!("an inspection of the bucket has failed, and is repeated: {error}");
        }
        let pause = Nanos(2 * self.pause.0).clamp(PAUSE_MIN, PAUSE_MAX);
        *self = Self {
            stage: Stage::Waiting,
            retry_at: now + pause,
            pause,
            failure: Some(error.to_string()),
        };
    }
}

fn is_damaged(record: &BucketRecord) -> bool {
    matches!(record.inspections.condition, BucketCondition::Damaged { .. })
}

fn is_verification_wanted(record: &BucketRecord) -> bool {
    record.inspections.verify_wanted_at > record.inspections.verified_at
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
    record.points.newest.is_some() && (is_old || is_verification_wanted(record))
}

fn begin(run: &Run<'_, '_>) -> Stage {
    let (record, controls) = (run.record, Rc::<Controls>::default());
    let is_thorough = is_verification_wanted(record);
    let inspection = Inspection {
        bucket: run.bucket(),
        generation: record.generation,
        expired_before: Wall(
            run.cx.now.wall.0.saturating_sub_unsigned(record.settings.points_kept_ms),
        ),
        successors_min: record.settings.point_count() as usize,
        is_thorough,
        accepted: record.inspections.accepted.iter().copied().collect(),
        controls: Rc::clone(&controls),
    };

    let verified_at = if is_thorough { run.state.version() } else { 0 };
    Stage::Running { job: Job::new(inspection.run()), controls, verified_at }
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
