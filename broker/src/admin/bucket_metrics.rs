//! The metrics of the bucket. They are absent while the cluster has none.

use corelog::bucket::{BucketState, BucketStatusReply};
use corelog_health::bucket::{BucketReport, LaneUse, RequestCounts};

use super::exposition::Exposition;

/// `own`: this broker's work, so that sums over brokers count nothing twice.
pub fn write(page: &mut Exposition, status: &BucketStatusReply, own: &BucketReport) {
    if status.state == BucketState::None {
        return;
    }

    page.family("bucket_state", "The cluster's relation to its bucket: 1 for that state.");
    for state in BucketState::ALL {
        page.sample(&[("state", &state.name())], u8::from(state == status.state));
    }
    page.family("bucket_held", "Whether an operator keeps all restore points and objects.")
        .sample(&[], u8::from(status.is_held));
    if let Some(age_ms) = status.point_age_ms() {
        page.family("restore_point_age_seconds", "Age of the newest restore point.")
            .sample(&[], age_ms as f64 / 1e3);
    }

    write_lanes(page, &own.lanes);
    write_requests(page, own.requests);
}

fn write_lanes(page: &mut Exposition, lanes: &[LaneUse]) {
    let total = |of: fn(&LaneUse) -> u64| lanes.iter().map(of).sum::<u64>();
    page.family(
        "bucket_backlog_bytes",
        "Estimate of the bytes of the led lanes that are not uploaded yet.",
    )
    .sample(&[], total(|lane| lane.backlog_bytes));

    page.family(
        "bucket_stored_bytes",
        "Bytes of the led lanes in the bucket, without unused objects.",
    );
    page.sample(&[("part", &"history")], total(|lane| lane.history_bytes));
    page.sample(&[("part", &"backup")], total(|lane| lane.backup_bytes));

    page.family(
        "bucket_evicted_partitions",
        "Led partitions that have records only in the bucket.",
    )
    .sample(&[], total(|lane| lane.evicted_partitions.into()));
}

fn write_requests(page: &mut Exposition, counts: RequestCounts) {
    page.family("bucket_requests_total", "Requests to the bucket, without their retries.");
    for (kind, count) in [("put", counts.puts), ("get", counts.gets), ("list", counts.lists)] {
        page.sample(&[("kind", &kind)], count);
    }

    for (name, help, count) in [
        (
            "bucket_failed_requests_total",
            "Requests that have failed after all retries.",
            counts.failures,
        ),
        ("bucket_deleted_objects_total", "Objects that were deleted.", counts.deleted_objects),
        ("bucket_uploaded_bytes_total", "Bytes sent to the bucket.", counts.put_bytes),
        ("bucket_downloaded_bytes_total", "Bytes read from the bucket.", counts.get_bytes),
    ] {
        page.family(name, help).sample(&[], count);
    }
}
