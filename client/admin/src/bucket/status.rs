//! The tiered storage status, as JSON and as text.

use corelog::bucket::{BucketActivity, BucketIntegrity, BucketState, BucketStatusReply};

use crate::units::{bytes, count, counted, millis, rough_duration};
use crate::{Operation, Result, Session, input, results};

input! {
    /// Show the tiered storage status: newest restore point, upload backlog, bucket size and problems.
    pub struct ShowBucket {}
}

impl Operation for ShowBucket {
    type Output = Bucket;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(Bucket::of(&session.admin.bucket()?))
    }
}

results! {
    struct Bucket(status: &BucketStatusReply) {
        /// `none`, `attaching`, `owner` or `read_only`.
        state: &'static str = status.state.name(),
        url: Option<String> = unless_empty(&status.url),
        summary: String = summary(status),
        /// Generation of the cluster's claim on the bucket. Each restore and each attach increments it.
        generation: u64 = status.generation,
        /// How long records stay on local disks, unless their topic overrides it.
        local_retention_ms: u64 = status.local_retention_ms,
        point_interval_ms: u64 = status.point_interval_ms,
        points_kept_ms: u64 = status.points_kept_ms,
        /// Whether the bucket is on hold, so that no restore point expires and no object is deleted.
        held: bool = status.is_held,
        /// The newest restore point. Null until this generation has one.
        newest_point: Option<RestorePoint> = RestorePoint::newest(status),
        /// `pending`, `intact` or `damaged`. Records are evicted from local disks only while the bucket is intact.
        integrity: &'static str = status.integrity.name(),
        /// One sentence for each current problem.
        problems: Vec<String> = problems(status),
        /// Tiered storage statistics. Null if the broker has no current statistics.
        activity: Option<BucketFigures> = status.activity.as_ref().map(BucketFigures::of),
    }

    struct RestorePoint(number: u64, time_ms: i64, age_ms: u64) {
        number: u64,
        /// The time in UTC, in the format that `corelogd restore --point` accepts.
        time: String = jiff::Timestamp::from_millisecond(time_ms).unwrap_or_default().to_string(),
        time_ms: i64,
        age_ms: u64,
    }

    /// Totals over the reachable brokers. Request counts are since each broker's startup.
    struct BucketFigures(activity: &BucketActivity) {
        /// Estimate of the bytes that are not uploaded yet.
        backlog_bytes: u64 = activity.backlog_bytes,
        /// Size of the records in topics that use the `delete` policy.
        history_bytes: u64 = activity.history_bytes,
        /// Size of compacted topics, queues and group state. This data also stays on local disks.
        backup_bytes: u64 = activity.backup_bytes,
        /// Number of partitions in which some records exist only in the bucket.
        evicted_partitions: u32 = activity.evicted_partitions,
        /// Number of lanes that are missing from these statistics, because no leader has reported them.
        lanes_unknown: u32 = activity.lanes_unknown,
        /// Time until the first disk fills up at its current growth rate. Null if no disk is growing.
        seconds_until_full: Option<u64> = activity.seconds_until_full,
        puts: u64 = activity.puts,
        gets: u64 = activity.gets,
        lists: u64 = activity.lists,
        deleted_objects: u64 = activity.deleted_objects,
        put_bytes: u64 = activity.put_bytes,
        get_bytes: u64 = activity.get_bytes,
        failed_requests: u64 = activity.failures,
        /// Progress of the running inspection, in percent. Null unless an inspection is running.
        inspection_percent: Option<u64> = inspection_percent(activity),
    }
}

impl RestorePoint {
    pub(super) fn newest(status: &BucketStatusReply) -> Option<Self> {
        Some(Self::of(status.point_number, status.point_time_ms, status.point_age_ms()?))
    }
}

impl Bucket {
    /// Labeled, human-readable status lines. Empty if there is no bucket.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        if self.url.is_none() || self.generation == 0 {
            return Vec::new();
        }

        let newest = self.newest_point.as_ref().map_or("none yet".into(), |point| {
            let age = rough_duration(point.age_ms / 1_000);
            format!("{age} old (number {}, {})", point.number, point.time)
        });
        let kept = match self.held {
            true => "all are held until `corelog bucket hold --release`".into(),
            false => format!("kept for {}", millis(self.points_kept_ms)),
        };
        let integrity = match self.activity.as_ref().and_then(|figures| figures.inspection_percent)
        {
            Some(percent) => format!("{}; an inspection is at {percent} %", self.integrity),
            None => self.integrity.into(),
        };

        let mut facts = vec![("newest point", newest)];
        if self.state == BucketState::Owner.name() {
            facts.push((
                "restore points",
                format!("every {}, {kept}", millis(self.point_interval_ms)),
            ));
            facts.push(("local retention", millis(self.local_retention_ms)));
        }
        facts.push(("integrity", integrity));
        facts.extend(self.activity.iter().flat_map(BucketFigures::facts));
        facts
    }
}

impl BucketFigures {
    fn facts(&self) -> [(&'static str, String); 5] {
        let lack = match self.lanes_unknown {
            0 => String::new(),
            lanes => format!(", without {}", counted(lanes.into(), "silent lane")),
        };
        let stored = format!(
            "{} of remote log, {} of backup{lack}",
            bytes(self.history_bytes),
            bytes(self.backup_bytes)
        );
        let evicted =
            format!("old records of {}", counted(self.evicted_partitions.into(), "partition"));
        let disks =
            self.seconds_until_full.map_or("are not expected to fill up".into(), |seconds| {
                format!("full in {} at the current growth rate", rough_duration(seconds))
            });
        let requests = format!(
            "{} PUT ({}), {} GET ({}), {} LIST, {} deleted, {} failed",
            count(self.puts),
            bytes(self.put_bytes),
            count(self.gets),
            bytes(self.get_bytes),
            count(self.lists),
            count(self.deleted_objects),
            count(self.failed_requests),
        );

        [
            ("backlog", format!("{}{lack}", bytes(self.backlog_bytes))),
            ("stored", stored),
            ("only in the bucket", evicted),
            ("disks", disks),
            ("requests", requests),
        ]
    }
}

fn unless_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.into())
}

pub(super) fn inspection_percent(activity: &BucketActivity) -> Option<u64> {
    activity.inspection_done.saturating_mul(100).checked_div(activity.inspection_total)
}

fn summary(status: &BucketStatusReply) -> String {
    let BucketStatusReply { url, reason, .. } = status;
    match status.state {
        BucketState::None if reason.is_empty() => {
            "the cluster has no bucket: `corelog bucket attach URL` gives it one".into()
        }
        BucketState::None => {
            format!("the cluster has no bucket, since its attachment has ended: {reason}")
        }
        BucketState::Attaching => format!("the brokers are testing {url}"),
        BucketState::Owner => format!("the cluster writes to {url}"),
        BucketState::ReadOnly => format!(
            "the cluster only reads {url}, and takes no restore points: {reason}. Do not delete the \
             bucket: it has the only copy of the records that were evicted from disk"
        ),
    }
}

fn problems(status: &BucketStatusReply) -> Vec<String> {
    let mut problems = Vec::new();
    if let Some(finding) = unless_empty(&status.finding) {
        problems.push(match status.integrity {
            BucketIntegrity::Damaged => format!("the bucket is damaged: {finding}"),
            BucketIntegrity::Pending => format!("the bucket is being repaired: {finding}"),
            BucketIntegrity::Intact => finding,
        });
    }

    if let Some(activity) = &status.activity {
        let mut failures =
            vec![&activity.read_failure, &activity.upload_failure, &activity.inspection_failure];
        // Report a failure only if the newest restore point is missing or more than two intervals old. A single failure
        // is not worth reporting, because an invalid attempt is retried immediately.
        if status.point_age_ms().is_none_or(|age_ms| age_ms / 2 > status.point_interval_ms) {
            failures.push(&activity.point_failure);
        }
        problems.extend(failures.into_iter().filter_map(|failure| unless_empty(failure)));
    }
    problems
}
