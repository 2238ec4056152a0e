//! The tiered storage part of `[sizing]`: this broker's disk usage, and its share of the bucket's size and requests.

use super::document::Document;
use super::model::RECORD_OVERHEAD_BYTES;
use super::sizing::{BATCH_OVERHEAD_BYTES, LANE_SLACK_BYTES, RESERVE_BYTES};
use super::{Planner, Workload};
use crate::text::{bytes, count};

const DAYS_PER_MONTH: f64 = 30.0;
/// The defaults of `corelog bucket attach`: a restore point every five minutes, kept for seven days.
const POINTS_PER_DAY: f64 = 288.0;
const POINT_DAYS: f64 = 7.0;
/// Size of one upload. Each upload of 64 MiB writes four packs, one more pack for the remainder, a catalog and a root.
const UPLOAD_BYTES: f64 = (64 << 20) as f64;
const PUTS_PER_UPLOAD: f64 = 7.0;
/// Number of objects that a lane uploads for a restore point: a pack and a catalog for its remote log, another pack and
/// catalog for its backup, a root, and the lane's state.
const PUTS_PER_POINT: f64 = 6.0;

impl Workload {
    pub(super) fn days_on_disk(&self) -> Option<f64> {
        let retention_days = self.retention_days?;
        Some(self.local_days.map_or(retention_days, |days| days.min(retention_days)))
    }
}

impl Planner<'_> {
    pub(super) fn write_bucket(&self, document: &mut Document, led_lanes: u64) {
        let workload = self.inputs.workload;
        let (Some(_), Some(retention_days), Some(local_days)) =
            (workload.local_days, workload.retention_days, workload.days_on_disk())
        else {
            return;
        };

        let record_bytes = workload.record_bytes + RECORD_OVERHEAD_BYTES + BATCH_OVERHEAD_BYTES;
        let stored_daily = record_bytes as f64 * workload.rate() as f64 * 86_400.0;
        let slack_bytes = led_lanes * workload.replicas * LANE_SLACK_BYTES + RESERVE_BYTES;
        let disk_bytes = ((2.0 * local_days * stored_daily) as u64).saturating_add(slack_bytes);
        let reason = "Twice --local-days, four segments per replica, and the reserve. The second half holds \
            dead bytes, or the backlog while the bucket is down.";
        document.number("disk_bytes_wanted", disk_bytes, reason);

        // Only the leader uploads, so divide by the replication factor.
        let uploaded_daily = stored_daily / workload.replicas as f64;
        let bucket_bytes = (uploaded_daily * (retention_days + POINT_DAYS)) as u64;
        let reason = "This broker's share: one copy for --retention-days, and seven more days for old restore points.";
        document.number("bucket_bytes", bucket_bytes, reason);

        let daily_puts = uploaded_daily / UPLOAD_BYTES * PUTS_PER_UPLOAD
            + led_lanes as f64 * POINTS_PER_DAY * PUTS_PER_POINT;
        let monthly_puts = daily_puts * DAYS_PER_MONTH;
        let reason = "At most: 7 for each 64 MiB, and 6 for each led lane and restore point. Topics do not count.";
        document.number("bucket_puts_per_month", monthly_puts as u64, reason);

        document.summary.push(format!(
            "With a bucket, each broker wants {} of disk. It adds {} to the bucket, and up to {} PUTs a month.",
            bytes(disk_bytes),
            bytes(bucket_bytes),
            count(monthly_puts)
        ));
    }
}
