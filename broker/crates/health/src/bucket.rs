//! The tiered storage status: the bucket's record in the metadata, and the activity that the brokers report.

use corelog_base::codec::{fields, read_optional, write_optional};
use corelog_base::io::bucket::RequestCounts;
use corelog_base::io::time::Wall;
use corelog_controller::State;
use corelog_controller::bucket::{BucketCondition, BucketRole, DefectStage};
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{BucketActivity, BucketIntegrity, BucketState, BucketStatusReply};

/// A broker's or a shard's tiered storage activity.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct BucketReport {
    /// The lanes that the sender leads.
    pub lanes: Vec<LaneUse>,
    pub requests: RequestCounts,
    /// One of the lanes whose uploads fail, with the cause. A failure that affects the whole broker is reported under
    /// the metadata lane.
    pub upload_failure: Option<(LaneId, Box<str>)>,
    pub read_failure: Option<FailedRead>,
    /// The status of restore points and inspections. Only the controller leader reports it.
    pub keeper: Option<KeeperReport>,
}

/// A lane's part of a [`BucketActivity`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LaneUse {
    pub lane: LaneId,
    pub backlog_bytes: u64,
    pub history_bytes: u64,
    pub backup_bytes: u64,
    pub evicted_partitions: u32,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FailedRead {
    pub partition: PartitionId,
    pub offset: Offset,
    pub cause: Box<str>,
    /// The bucket responded, but the object is missing or corrupt, so a retry is unlikely to help.
    pub is_defect: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct KeeperReport {
    /// Why the last attempt to take a restore point failed. `None` after a successful one.
    pub point_failure: Option<Box<str>>,
    pub inspection_failure: Option<Box<str>>,
    /// How many lanes the running inspection has checked, and the total number of lanes.
    pub inspection: Option<(u64, u64)>,
}

/// Maximum length of a bucket failure's cause in a report.
const CAUSE_BYTES_MAX: usize = 500;

/// Truncates the cause of a failure to the length that a report may carry.
pub fn short_cause(cause: &str) -> Box<str> {
    cause[..cause.floor_char_boundary(CAUSE_BYTES_MAX)].into()
}

impl BucketReport {
    /// Adds the activity of another shard or broker. If both have a failure of the same kind, the existing failure is
    /// kept.
    pub fn add(&mut self, other: Self) {
        self.lanes.extend(other.lanes);
        self.requests.add(other.requests);

        self.upload_failure = self.upload_failure.take().or(other.upload_failure);
        self.read_failure = self.read_failure.take().or(other.read_failure);
        self.keeper = self.keeper.take().or(other.keeper);
    }
}

fields!(BucketReport {
    lanes,
    requests,
    upload_failure(read_optional, write_optional),
    read_failure(read_optional, write_optional),
    keeper(read_optional, write_optional)
});
fields!(LaneUse { lane, backlog_bytes, history_bytes, backup_bytes, evicted_partitions });
fields!(FailedRead { partition, offset, cause, is_defect });
fields!(KeeperReport {
    point_failure(read_optional, write_optional),
    inspection_failure(read_optional, write_optional),
    inspection(read_optional, write_optional)
});

/// The single description of the bucket that clients, metrics and the console all use.
pub fn status(state: &State, activity: Option<BucketActivity>, now: Wall) -> BucketStatusReply {
    let bare = BucketStatusReply { version: state.version(), now_ms: now.0, ..Default::default() };
    let Some(record) = state.bucket() else { return bare };

    let (bucket_state, url, reason) = match &record.role {
        BucketRole::Attaching { url, .. } => (BucketState::Attaching, &**url, ""),
        BucketRole::Owner => (BucketState::Owner, &*record.url, ""),
        // The first attempt to attach a bucket has failed. The bucket holds no records from this cluster, so report
        // that the cluster has no bucket.
        BucketRole::ReadOnly { reason } if record.generation == 0 => {
            (BucketState::None, "", &**reason)
        }
        BucketRole::ReadOnly { reason } => (BucketState::ReadOnly, &*record.url, &**reason),
    };
    let (integrity, finding) = match &record.inspections.condition {
        BucketCondition::Unchecked => (BucketIntegrity::Pending, ""),
        BucketCondition::Intact => (BucketIntegrity::Intact, ""),
        BucketCondition::Damaged { finding, .. } => (BucketIntegrity::Damaged, &**finding),
        BucketCondition::Defective(defects) => {
            let integrity = match defects.stage {
                DefectStage::Repairing | DefectStage::Rechecking => BucketIntegrity::Pending,
                DefectStage::Lost => BucketIntegrity::Damaged,
                DefectStage::InEarlierPoints => BucketIntegrity::Intact,
            };
            (integrity, &*defects.finding)
        }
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
