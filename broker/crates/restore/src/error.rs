//! Why a restore fails. Each text has the next step.

use corelog_base::io::bucket::BucketError;
use corelog_controller::State;
use corelog_history::inspection::Defect;
use corelog_history::point::PointId;
use corelog_protocol::ids::PartitionId;

/// Defects that a text names.
const DEFECTS_MAX: usize = 20;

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
        "Restore point {0} is damaged, or of a later release: upgrade corelogd, or choose another one with --point."
    )]
    UnreadablePoint(PointId),
    #[error(
        "The bucket's newest restore point is only {age_seconds} s old, so its cluster may still run. For a drill or \
         for one topic, add --read-only. If that cluster is gone, add --take-over: it loses the bucket for good."
    )]
    OwnerSeemsAlive { age_seconds: u64 },
    #[error(
        "Another cluster has just claimed the bucket: find out which one, before you run this again."
    )]
    ClaimLost,
    #[error(
        "Restore point {point} lacks objects:\n{list}\nPut them back, choose another point with --point, or give \
         their records up with --accept-lost-objects."
    )]
    Defects { point: PointId, list: String },
    #[error(
        "A record of groups or transactions in partition {0} has an unknown format: upgrade corelogd."
    )]
    UnknownRecord(PartitionId),
    #[error("{0}")]
    Write(String),
}

/// One line for each of the first defects, with the records that it has lost.
pub fn describe_defects(defects: &[Defect], metadata: &State) -> String {
    let mut lines = Vec::new();
    for defect in defects.iter().take(DEFECTS_MAX) {
        let mut records = Vec::new();
        for (partition, offsets) in &defect.offsets {
            let Some(topic) = metadata.topic_of(*partition) else { continue };
            let index = topic.index_of(*partition).unwrap_or_default();
            records.push(format!(
                "{}/{index} from offset {} to before {}",
                topic.name, offsets.start, offsets.end
            ));
        }
        if defect.partition_count > defect.offsets.len() {
            records
                .push(format!("{} more partitions", defect.partition_count - defect.offsets.len()));
        }

        let records = if records.is_empty() {
            String::new()
        } else {
            format!(", with {}", records.join(", "))
        };
        lines.push(format!("  lane {}: {}{records}", defect.lane, defect.error));
    }

    if defects.len() > DEFECTS_MAX {
        lines.push(format!("  and {} more", defects.len() - DEFECTS_MAX));
    }
    lines.join("\n")
}
