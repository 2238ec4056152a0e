//! The status of the bucket: its record in the metadata, and the work that the brokers report.

use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_controller::bucket::{BucketCondition, BucketRole};
use corelog_protocol::message::{BucketActivity, BucketIntegrity, BucketState, BucketStatusReply};

/// The one description of the bucket, for clients, metrics and the console.
pub fn status(state: &State, activity: Option<BucketActivity>, now: Wall) -> BucketStatusReply {
    let bare = BucketStatusReply { version: state.version(), now_ms: now.0, ..Default::default() };
    let Some(record) = state.bucket() else { return bare };

    let (bucket_state, url, reason) = match &record.role {
        BucketRole::Attaching { url, .. } => (BucketState::Attaching, &**url, ""),
        BucketRole::Owner => (BucketState::Owner, &*record.url, ""),
        // The first attachment has failed, so no record depends on a bucket.
        BucketRole::ReadOnly { reason } if record.generation == 0 => {
            (BucketState::None, "", &**reason)
        }
        BucketRole::ReadOnly { reason } => (BucketState::ReadOnly, &*record.url, &**reason),
    };
    let (integrity, finding) = match &record.inspections.condition {
        BucketCondition::Unchecked => (BucketIntegrity::Unchecked, ""),
        BucketCondition::Intact => (BucketIntegrity::Intact, ""),
        BucketCondition::Damaged { finding, .. } => (BucketIntegrity::Damaged, &**finding),
    };

    let newest = record.points.newest;
    BucketStatusReply {
        state: bucket_state,
        url: url.into(),
        reason: reason.into(),
        generation: record.generation,
        local_retention_ms: record.settings.local_retention_ms,
        point_interval_ms: record.settings.point_interval_ms,
        points_kept_ms: record.settings.points_kept_ms,
        is_held: record.is_held,
        point_number: newest.map_or(0, |point| point.number),
        point_time_ms: newest.map_or(0, |point| point.time.0),
        point_version: newest.map_or(0, |point| point.version),
        integrity,
        finding: finding.into(),
        inspected_at_ms: record.inspections.ended_at.0,
        verified_version: record.inspections.verified_at,
        activity,
        ..bare
    }
}
