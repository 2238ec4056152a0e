//! The tiered storage metrics. They are absent while the cluster has no bucket.

use corelog::bucket::{BucketState, BucketStatusReply};
use corelog_base::io::bucket::RequestCounts;
use corelog_health::bucket::{BucketReport, LaneUse};

use super::exposition::Exposition;
use super::families;

/// `own` covers only this broker's work, so that sums over brokers count nothing twice.
pub fn write(page: &mut Exposition, status: &BucketStatusReply, own: &BucketReport) {
    if status.state == BucketState::None {
        return;
    }

    page.family(families::BUCKET_STATE);
    for state in BucketState::ALL {
        page.sample(&[("state", &state.name())], u8::from(state == status.state));
    }
    page.family(families::BUCKET_HELD).sample(&[], u8::from(status.is_held));
    if let Some(age_ms) = status.point_age_ms() {
        page.family(families::RESTORE_POINT_AGE_SECONDS).sample(&[], age_ms as f64 / 1e3);
    }

    write_lanes(page, &own.lanes);
    write_requests(page, own.requests);
}

fn write_lanes(page: &mut Exposition, lanes: &[LaneUse]) {
    let total = |of: fn(&LaneUse) -> u64| lanes.iter().map(of).sum::<u64>();
    page.family(families::BUCKET_BACKLOG_BYTES).sample(&[], total(|lane| lane.backlog_bytes));

    page.family(families::BUCKET_STORED_BYTES);
    page.sample(&[("part", &"history")], total(|lane| lane.history_bytes));
    page.sample(&[("part", &"backup")], total(|lane| lane.backup_bytes));

    page.family(families::BUCKET_EVICTED_PARTITIONS)
        .sample(&[], total(|lane| lane.evicted_partitions.into()));
}

fn write_requests(page: &mut Exposition, counts: RequestCounts) {
    page.family(families::BUCKET_REQUESTS_TOTAL);
    for (kind, count) in [("put", counts.puts), ("get", counts.gets), ("list", counts.lists)] {
        page.sample(&[("kind", &kind)], count);
    }

    for (family, count) in [
        (families::BUCKET_FAILED_REQUESTS_TOTAL, counts.failures),
        (families::BUCKET_DELETED_OBJECTS_TOTAL, counts.deleted_objects),
        (families::BUCKET_UPLOADED_BYTES_TOTAL, counts.put_bytes),
        (families::BUCKET_DOWNLOADED_BYTES_TOTAL, counts.get_bytes),
    ] {
        page.family(family).sample(&[], count);
    }
}
