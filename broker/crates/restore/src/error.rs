//! The errors of a restore. Each message tells the operator what to do next.

use corelog_base::io::bucket::BucketError;
use corelog_controller::State;
use corelog_protocol::ids::PartitionId;
use corelog_remote_log::inspection::Defect;
use corelog_remote_log::point::PointId;

/// Maximum number of defects listed on the terminal, and of lost ranges listed per defect.
pub const DEFECTS_MAX: usize = 20;

#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("Cannot restore: {0}. Run the command again, or choose an earlier point with --point.")]
    Bucket(#[from] BucketError),
    #[error("The bucket has no restore point: check its URL.")]
    NoPoints,
    #[error("The bucket has no such restore point: --list shows all.")]
    NoSuchPoint,
    #[error("No such restore point has the topic {0}: check its name, or choose another point.")]
    NoSuchTopic(String),
    #[error(
        "The restore points have no records that the topic {0} has lost: they were purged or freed before their upload, \
         or are older than all restore points. To restore the topic anyway, add --point."
    )]
    NoRecords(String),
    #[error(
        "Several topics have had the name {name}, and have lost records:\n{list}\nChoose one with --topic-id."
    )]
    SeveralTopics { name: String, list: String },
    #[error(
        "Restore point {point} is unusable: {cause}. Upgrade corelogd if the point is from a later release, or \
         put that object back. Otherwise --accept-loss takes the newest usable point."
    )]
    UnusablePoint { point: PointId, cause: BucketError },
    #[error(
        "No such restore point is usable. The newest is {point}: {cause}. Put that object back, or choose another \
         point from --list."
    )]
    NoUsablePoint { point: PointId, cause: BucketError },
    #[error(
        "Another cluster has just claimed the bucket: find out which one, before you run this again."
    )]
    ClaimLost,
    #[error(
        "The bucket has just failed to return objects that it had returned before. Run the command again."
    )]
    Unsteady,
    #[error(
        "Restore point {point} lacks objects:\n{list}\nPut them back if you can. Otherwise --accept-loss \
         restores everything that is intact."
    )]
    Defects { point: PointId, list: String },
    #[error(
        "A record of groups or transactions in partition {0} has an unknown format: upgrade corelogd."
    )]
    UnknownRecord(PartitionId),
    #[error("{0}")]
    Write(String),
}

/// Describes each of the first `count_max` defects on one line. Each line lists at most `count_max` lost ranges.
pub fn describe_defects(defects: &[Defect], metadata: &State, count_max: usize) -> String {
    let mut lines = Vec::new();
    for defect in defects.iter().take(count_max) {
        let mut records = Vec::new();
        for (partition, offsets) in defect.offsets.iter().take(count_max) {
            let own = partition.without_queue_state();
            let Some(topic) = metadata.stored_topic_of(own) else { continue };
            let name = format!("{}/{}", topic.name, topic.index_of(own).unwrap_or_default());
            records.push(if own == *partition {
                format!("{name} from offset {} to before {}", offsets.start, offsets.end)
            } else {
                format!("state of the queues on {name}")
            });
        }
        let named_count = defect.offsets.len().min(count_max);
        if defect.partition_count > named_count {
            records.push(format!("{} more partitions", defect.partition_count - named_count));
        }

        let records = if defect.offsets.is_empty() {
            ", an index that a broker rebuilds from the packs once it owns the bucket".into()
        } else if records.is_empty() {
            ", with deleted topics".into()
        } else {
            format!(", with {}", records.join(", "))
        };
        lines.push(format!("  lane {}: {}{records}", defect.lane, defect.error));
    }

    if defects.len() > count_max {
        lines.push(format!("  and {} more", defects.len() - count_max));
    }
    lines.join("\n")
}
