//! Health checks for tiered storage: lost objects, failing requests, and the age of the newest restore point.

use bytesize::ByteSize;
use corelog_base::io::time::Nanos;
use corelog_controller::bucket::{BucketCondition, BucketRecord, BucketRole};
use corelog_protocol::command;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::BucketActivity;

use super::Condition;
use super::bucket::{BucketReport, FailedRead, KeeperReport, LaneUse};
use super::evaluation::Evaluation;
use super::holds::Symptom;
use super::wording::duration;

/// How long uploads must keep failing before the problem is reported. Uploads are retried, so a brief failure needs no
/// operator.
const UPLOAD_FAILURE_TIME: Nanos = Nanos::from_secs(10);
/// How long the newest restore point must stay too old before the problem is reported. After a startup or failover,
/// creating the next restore point takes a moment.
const OLD_POINT_TIME: Nanos = Nanos::from_secs(10);
/// The newest restore point counts as too old after this many intervals or after one minute, whichever is longer.
const POINT_INTERVALS_MAX: u64 = 3;
const POINT_AGE_MS_MIN: u64 = 60_000;
/// The maximum length at which a summary quotes an inspection's result.
const FINDING_BYTES_MAX: usize = 280;

const CHECK_BUCKET: &str = "check the bucket, and the network and credentials of that broker";
const AWAIT_REPAIR: &str = "wait, and do not run `corelogd restore`: the cluster rebuilds the objects from the disks \
    and from other objects; meanwhile find out who deletes or changes them";
const PUT_BACK_OR_ACCEPT: &str = "find out who deletes or changes its objects; put them back from their \
    older versions and run `corelog bucket verify`, or give these records up with `corelog bucket \
    verify --accept-loss`";

/// Returns the cluster's tiered storage activity, if the cluster has a bucket. Runs after the disk checks.
pub fn apply(cx: &mut Evaluation<'_>) -> Option<BucketActivity> {
    let facts = cx.facts;
    check_configured_bucket(cx);
    let record = facts.view.state().bucket().filter(|record| record.generation > 0)?;
    let mut activity = sum(cx);

    check_reads(cx, &mut activity);
    check_condition(cx, record);
    check_record(cx, record, &activity);
    if record.is_owner() {
        check_uploads(cx, &mut activity);
        check_keeper(cx, &mut activity);
        check_point_age(cx, record, &activity);
        explain_full_disks(cx, record, &activity);
    }
    Some(activity)
}

fn sum(cx: &Evaluation<'_>) -> BucketActivity {
    let state = cx.facts.view.state();
    let mut all = BucketReport::default();
    for (broker, report) in cx.reports() {
        let mut part = report.bucket.clone().unwrap_or_default();
        // A deposed leader may still report its lane.
        part.lanes.retain(|used| {
            state.lane(used.lane).is_some_and(|lane| lane.leader_id() == Some(broker))
        });
        all.add(part);
    }

    let total = |of: fn(&LaneUse) -> u64| all.lanes.iter().map(of).fold(0, u64::saturating_add);
    let evicted = total(|lane| lane.evicted_partitions.into());
    let disks = cx.reports().flat_map(|(_, report)| &report.disks);
    BucketActivity {
        backlog_bytes: total(|lane| lane.backlog_bytes),
        history_bytes: total(|lane| lane.history_bytes),
        backup_bytes: total(|lane| lane.backup_bytes),
        evicted_partitions: evicted.try_into().unwrap_or(u32::MAX),
        lanes_unknown: state.lanes().len().saturating_sub(all.lanes.len()) as u32,
        seconds_until_full: disks.filter_map(|disk| disk.seconds_until_full).min(),
        puts: all.requests.puts,
        gets: all.requests.gets,
        lists: all.requests.lists,
        deleted_objects: all.requests.deleted_objects,
        put_bytes: all.requests.put_bytes,
        get_bytes: all.requests.get_bytes,
        failures: all.requests.failures,
        ..BucketActivity::default()
    }
}

/// Reports a bucket in the settings that the cluster could not attach, or that is not the one that the cluster uses.
fn check_configured_bucket(cx: &mut Evaluation<'_>) {
    let (url, record) = (&cx.facts.bucket_url, cx.facts.view.state().bucket());
    let Some(record) = record.filter(|_| !url.is_empty()) else { return };
    let (summary, advice) = match &record.role {
        BucketRole::ReadOnly { reason } if record.generation == 0 => (
            format!("the bucket {url} from `bucket.url` is not attached, so there is no backup: {reason}"),
            format!("fix the cause, and then wait a minute or run {command}", command = command!("corelog bucket attach {}", url)),
        ),
        BucketRole::Owner if *record.url != **url => (
            format!("`bucket.url` is {url}, but the cluster uses {}", record.url),
            "correct the setting, or else brokers that lose all their disks will not find their backup".into(),
        ),
        _ => return,
    };
    cx.add(Condition::BucketFailing, "settings", summary, &advice);
}

fn check_condition(cx: &mut Evaluation<'_>, record: &BucketRecord) {
    let url = &record.url;
    let condition = &record.inspections.condition;
    let (finding, advice) = match (condition, condition.defects()) {
        (BucketCondition::Damaged { finding, .. }, _) if record.is_emptied() => {
            let advice = format!(
                "check the mount or the endpoint, and put the objects back; if they are lost, and no other \
                 cluster uses the bucket, run {command}, which discards no records",
                command = command!("corelog bucket attach {} --take-over", url)
            );
            (finding, advice)
        }
        (BucketCondition::Damaged { finding, .. }, _) => {
            (finding, "wait for the next inspection, which begins the repair".into())
        }
        (_, Some(defects)) if defects.has_loss() => (&defects.finding, PUT_BACK_OR_ACCEPT.into()),
        (_, Some(defects)) if record.is_owner() => {
            let summary =
                format!("the bucket {url} is being repaired: {}", shortened(&defects.finding));
            return cx.add(Condition::BucketFailing, "repair", summary, AWAIT_REPAIR);
        }
        _ => return,
    };

    let summary = format!(
        "the bucket {url} is damaged, so no records are evicted from disk: {}",
        shortened(finding)
    );
    cx.add(Condition::BucketDamaged, "", summary, &advice);
}

fn check_record(cx: &mut Evaluation<'_>, record: &BucketRecord, activity: &BucketActivity) {
    let url = &record.url;
    if record.is_detached() {
        return check_detached(cx, record, activity);
    }
    if let BucketRole::ReadOnly { reason } = &record.role {
        if record.is_superseded() {
            let summary = format!(
                "this cluster has lost its bucket {url}, which gets none of its new records: {reason}"
            );
            let advice = "move all clients to the other cluster, copy the records that only this one has (see \
                broker/docs/disaster-recovery.md), and stop it; to keep this cluster instead, stop the other one at \
                once, and run `corelog bucket attach --take-over` with that URL";
            return cx.add(Condition::ClusterSuperseded, "", summary, advice);
        }

        let summary =
            format!("the cluster only reads {url}, and takes no restore points: {reason}");
        let advice = format!(
            "if this cluster replaces the bucket's owner, run {command}; if it is \
             a temporary copy, stop it when you are done; to keep it without the bucket, run `corelog bucket detach`",
            command = command!("corelog bucket attach {} --take-over", url)
        );
        cx.add(Condition::BucketReadOnly, "", summary, &advice);
    }
}

/// An operator may forget to attach the bucket again. The cluster counts as having none only once it no longer needs the
/// bucket, and its last restore point would have expired.
fn check_detached(cx: &mut Evaluation<'_>, record: &BucketRecord, activity: &BucketActivity) {
    let last_used = record.points.newest.map_or(record.inspections.ended_at, |point| point.time);
    let is_recent = cx.facts.now.wall.0.abs_diff(last_used.0) < record.settings.points_kept_ms;
    if is_recent || activity.evicted_partitions > 0 || !cx.facts.bucket_url.is_empty() {
        let url = &record.url;
        let summary =
            format!("the bucket {url} is detached, so the cluster takes no restore points");
        let advice = format!(
            "run {command}; if the cluster should have no bucket, this clears once `bucket.url` is \
             empty, its records in the bucket have expired, and its last restore point is older than `--keep-points`",
            command = command!("corelog bucket attach {}", url)
        );
        cx.add(Condition::BucketReadOnly, "", summary, &advice);
    }
}

/// Shortens a long inspection result for use in a summary, because a summary is also the first line of `cluster status`
/// and the console's banner.
fn shortened(finding: &str) -> String {
    if finding.len() <= FINDING_BYTES_MAX {
        return finding.into();
    }
    let start = &finding[..finding.floor_char_boundary(FINDING_BYTES_MAX)];
    let clauses = start.rsplit_once(", ").map_or(start, |(clauses, _)| clauses);
    format!("{clauses}, and more in `corelog bucket status`")
}

fn check_reads(cx: &mut Evaluation<'_>, activity: &mut BucketActivity) {
    for (broker, report) in cx.reports() {
        let failure = report.bucket.as_ref().and_then(|bucket| bucket.read_failure.as_ref());
        let Some(FailedRead { partition, offset, cause, is_defect }) = failure else { continue };
        let Some(topic) = cx.facts.view.state().topic_of(*partition) else { continue };

        let summary = format!(
            "{} cannot read topic {}, partition {}, at offset {offset} from the bucket: {cause}",
            cx.broker(broker),
            topic.name,
            topic.index_of(*partition).unwrap_or(0),
        );
        let advice = match is_defect {
            true => {
                "run `corelog bucket verify`, which repairs the bucket or names the loss; readers wait, and skip nothing; \
                 this problem clears a minute after the last failed read"
            }
            false => CHECK_BUCKET,
        };
        activity.read_failure.clone_from(&summary);
        cx.add(Condition::BucketFailing, format!("{broker}/reads"), summary, advice);
    }
}

fn check_uploads(cx: &mut Evaluation<'_>, activity: &mut BucketActivity) {
    for (broker, report) in cx.reports() {
        let failure = report.bucket.as_ref().and_then(|bucket| bucket.upload_failure.as_ref());
        let Some((lane, cause)) = failure else { continue };

        let name = cx.broker(broker);
        activity.upload_failure = if *lane == LaneId::METADATA {
            format!(
                "{name} cannot use the bucket, and is transferring its leaderships to brokers that can: {cause}"
            )
        } else {
            format!("{name} cannot upload lane {lane}: {cause}")
        };
        if cx.holds.has_lasted(Symptom::UploadsFail(broker), UPLOAD_FAILURE_TIME) {
            let outlook = activity.seconds_until_full.map_or(String::new(), |seconds| {
                format!(", and a disk is full in about {}", duration(seconds))
            });
            let backlog = ByteSize(activity.backlog_bytes);
            let summary =
                format!("{}; the cluster's backlog is {backlog}{outlook}", activity.upload_failure);
            cx.add(Condition::BucketFailing, format!("{broker}/uploads"), summary, CHECK_BUCKET);
        }
    }
}

fn check_keeper(cx: &mut Evaluation<'_>, activity: &mut BucketActivity) {
    let keeper = cx
        .reports()
        .find_map(|(broker, report)| Some((broker, report.bucket.as_ref()?.keeper.as_ref()?)));
    let Some((broker, KeeperReport { point_failure, inspection_failure, inspection })) = keeper
    else {
        return;
    };

    (activity.inspection_done, activity.inspection_total) = inspection.unwrap_or_default();
    if let Some(cause) = point_failure {
        activity.point_failure =
            format!("the last attempt to take a restore point failed: {cause}");
    }
    if let Some(cause) = inspection_failure {
        let summary = format!(
            "{} cannot inspect the bucket, so it deletes no unused objects: {cause}",
            cx.broker(broker)
        );
        activity.inspection_failure.clone_from(&summary);
        cx.add(Condition::BucketFailing, format!("{broker}/inspection"), summary, CHECK_BUCKET);
    }
}

fn check_point_age(cx: &mut Evaluation<'_>, record: &BucketRecord, activity: &BucketActivity) {
    let age_ms_max =
        (POINT_INTERVALS_MAX * record.settings.point_interval_ms).max(POINT_AGE_MS_MIN);
    let state = match record.points.newest {
        None if cx.holds.has_lasted(Symptom::NoRestorePoint, Nanos::from_millis(age_ms_max)) => {
            "the cluster has no restore point yet".to_owned()
        }
        None => return,
        Some(point) => {
            let age_ms = cx.facts.now.wall.0.saturating_sub(point.time.0).max(0).cast_unsigned();
            if age_ms <= age_ms_max
                || !cx.holds.has_lasted(Symptom::OldRestorePoint, OLD_POINT_TIME)
            {
                return;
            }
            format!("the newest restore point is {} old", duration(age_ms / 1_000))
        }
    };

    let failures = [&activity.upload_failure, &activity.point_failure];
    let (cause, advice) = match failures.into_iter().find(|failure| !failure.is_empty()) {
        Some(failure) => (
            failure.clone(),
            "a restore point needs a working bucket, and a quorum in every lane: see the other problems",
        ),
        None => (
            format!("{} are left to upload", ByteSize(activity.backlog_bytes)),
            "watch the backlog with `corelog bucket status`; `corelog cluster copy-rate` sets the \
             speed at which old records are uploaded",
        ),
    };
    cx.add(Condition::RestorePointOld, "", format!("{state}; {cause}"), advice);
}

/// Adds a hint about the bucket to each full-disk problem. A disk that is low on space normally evicts records by
/// itself, so an operator should first check why eviction is not possible.
fn explain_full_disks(cx: &mut Evaluation<'_>, record: &BucketRecord, activity: &BucketActivity) {
    if record.may_evict() && activity.upload_failure.is_empty() {
        return;
    }
    for ((condition, _), finding) in &mut cx.findings {
        if matches!(condition, Condition::DiskFull | Condition::DiskNearlyFull) {
            finding.advice.insert_str(
                0,
                "records cannot be evicted to the bucket now, so see `corelog bucket status`; or ",
            );
        }
    }
}
