//! Turns alarms and inspection reports into the bucket's condition, with a description for the operator.

use std::collections::BTreeSet;
use std::fmt::Write;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::State;
use corelog_controller::bucket::{BucketCondition, DefectStage, Defects};
use corelog_protocol::ids::LaneId;
use corelog_remote_log::inspection::Report;

use super::{Run, recorded_text};

/// An object counts as lost only if it is missing in two checks that are this far apart.
pub const CONFIRMATION_TIME: Nanos = Nanos::from_secs(10);
/// Maximum number of offset ranges, and of objects, that a problem report names. The broker's log lists all of them.
const NAMED_RANGES_MAX: usize = 64;
const NAMED_OBJECTS_MAX: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The packs that have not been replaced by a repair, and the time at which this first became known.
    unconfirmed: Option<(BTreeSet<u64>, Monotonic)>,
}

impl Findings {
    pub fn condition(&mut self, run: &Run<'_, '_>, report: &Report) -> BucketCondition {
        let earlier = self.unconfirmed.take();
        if report.defects.is_empty() && !report.lacks_newest_point {
            // The lost objects may have been put back, but the lanes still list them as lost. Only a repair round
            // updates those lists, so request one.
            if run.defects().is_some_and(|known| known.round == 0) {
                return BucketCondition::Defective(needing_repair(
                    run,
                    "the lost objects are back",
                ));
            }
            return of_earlier_points(report);
        }

        let objects: BTreeSet<u64> =
            report.defects.iter().map(|defect| defect.object.nonce).collect();
        let mut is_lost = !objects.is_empty() && report.defects.iter().all(|defect| defect.is_lost);
        if is_lost {
            let since = earlier
                .filter(|(known, _)| known.is_superset(&objects))
                .map_or(run.now(), |(_, since)| since);
            self.unconfirmed = Some((objects.clone(), since));
            is_lost = run.now() >= since + CONFIRMATION_TIME;
        }

        let lanes: BTreeSet<LaneId> = report.defects.iter().map(|defect| defect.lane).collect();
        let mut defects = needing_repair(run, &describe_objects(report));
        defects.objects = objects.into_iter().collect();
        defects.lanes = lanes.into_iter().collect();
        if is_lost {
            defects.stage = DefectStage::Lost;
            defects.finding = describe_loss(run.state, report).into();
            if run.defects().is_none_or(|known| known.finding != defects.finding) {
                log_loss(run.state, report);
            }
        }
        BucketCondition::Defective(defects)
    }
}

/// Returns the recorded defects, modified to request a new repair round. If the defects include a known loss, the
/// existing description is kept. Otherwise `reason` becomes the description.
pub fn needing_repair(run: &Run<'_, '_>, reason: &str) -> Defects {
    let mut defects = match &run.record.inspections.condition {
        BucketCondition::Defective(known) => Defects { round: 0, ..known.clone() },
        _ => Defects::default(),
    };
    if defects.has_loss() {
        defects.stage = DefectStage::Rechecking;
    } else {
        defects.stage = DefectStage::Repairing;
        defects.finding = recorded_text(reason);
    }
    defects
}

fn of_earlier_points(report: &Report) -> BucketCondition {
    let Some(point) = report.incomplete_point else {
        return BucketCondition::Intact;
    };
    let finding = format!(
        "restore point {point} lacks objects, and earlier ones may too. Readers and later points do not need them"
    );
    BucketCondition::Defective(Defects {
        stage: DefectStage::InEarlierPoints,
        finding: finding.into(),
        objects: report.earlier_defects.clone(),
        ..Defects::default()
    })
}

fn describe_objects(report: &Report) -> String {
    let named = report.defects.iter().take(NAMED_OBJECTS_MAX);
    let mut parts: Vec<_> = named.map(|defect| defect.error.to_string()).collect();
    parts.dedup();
    if report.defects.len() > NAMED_OBJECTS_MAX {
        parts.push(format!("and {} more", report.defects.len() - NAMED_OBJECTS_MAX));
    }
    if report.lacks_newest_point {
        parts.push("the newest restore point is missing or damaged".into());
    }
    parts.join(", ")
}

/// A description of each lost range, with its length.
fn lost_ranges(state: &State, report: &Report) -> impl Iterator<Item = (String, u64)> {
    report.offsets.iter().filter_map(|(partition, offsets)| {
        let topic = state.stored_topic_of(partition)?;
        let number = topic.index_of(partition)?;
        let last = offsets.end.0 - 1;
        let text = format!(
            "offsets {} to {last} of topic {} partition {number}",
            offsets.start, topic.name
        );
        Some((text, offsets.end.0 - offsets.start.0))
    })
}

fn describe_loss(state: &State, report: &Report) -> String {
    let ranges: Vec<_> = lost_ranges(state, report).collect();
    let count = ranges.iter().map(|(_, count)| *count).fold(0, u64::saturating_add);
    let named: Vec<_> =
        ranges.iter().take(NAMED_RANGES_MAX).map(|(text, _)| text.as_str()).collect();

    // The text says "up to" because offsets are counted, and some of those offsets may belong to transaction markers.
    let mut text =
        format!("up to {count} records are unreadable, and on no disk: {}", named.join(", "));
    if ranges.len() > named.len() {
        _ = write!(
            text,
            ", and {} more ranges in the controller's log",
            ranges.len() - named.len()
        );
    }
    _ = write!(text, "; {}", recorded_text(&describe_objects(report)));
    text
}

fn log_loss(state: &State, report: &Report) {
    for (range, _) in lost_ranges(state, report) {
        tracing::error!("the bucket has lost {range}");
    }
    for defect in &report.defects {
        tracing::error!("no other copy was found: {}", defect.error);
    }
}
