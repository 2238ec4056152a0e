//! Deletes the oldest records of a topic, or the whole topic, and protects a topic against deletion.

use std::time::Duration;

use corelog::bucket::BucketState;
use corelog::{CleanupPolicy, Offset, PartitionOffsets, Position, TopicInfo};

use super::{OffsetLookup, Topic};
use crate::bucket::TakePoint;
use crate::place::Place;
use crate::units::{Span, counted};
use crate::{Change, Deleted, ErrorKind, Operation, Preview, Result, Session, input, results};

/// Minimum time allowed for counting records. The count queries the partitions one by one, so it needs more time than a
/// single request.
const COUNT_TIME_MIN: Duration = Duration::from_secs(5);
/// Maximum time that a topic deletion waits for its restore point. The wait is limited because the deletion may be
/// needed to free a full disk while the bucket is unavailable.
const POINT_TIME_MAX: Duration = Duration::from_secs(20);

input! {
    /// Delete the oldest records of a topic. The other records keep their offsets.
    pub struct TrimTopic {
        /// Name of the topic.
        pub topic: String,
        /// Delete all records before this position: offset:42, time:2026-01-31T12:00:00Z, time:-7d or end.
        #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
        before: Place,
        /// Trim only this partition. Default: all.
        #[arg(long, value_name = "NUMBER")]
        partition: Option<u32>,
    }
}

results! {
    struct Trimmed(partition: u32, start: Offset) {
        partition: u32,
        log_start: u64 = start.0,
    }
}

impl TrimTopic {
    /// Determines each partition's new log start offset, so that all positions are validated before any record is
    /// deleted.
    fn plan(&self, session: &Session) -> Result<Vec<(u32, PartitionOffsets)>> {
        let topic = &self.topic;
        let last = session.admin.describe_topic(topic)?.settings.partitions.saturating_sub(1);
        let mut plan = Vec::new();
        for partition in self.partition.map_or(0..=last, |only| only..=only) {
            let offsets =
                session.step(0, |admin| admin.offsets(topic, partition, self.before.position()))?;
            let PartitionOffsets { found, committed_end: end, .. } = offsets;
            if found > end {
                return Err(ErrorKind::OutOfRange.error(
                    format!("topic {topic}, partition {partition}: offset {found} is beyond the end, {end}"),
                    "nothing was deleted; use --partition, or --before end",
                ));
            }
            plan.push((partition, offsets));
        }
        Ok(plan)
    }
}

impl Operation for TrimTopic {
    type Output = Vec<Trimmed>;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let mut trimmed = Vec::new();
        for (partition, offsets) in self.plan(session)? {
            let start = session.step(trimmed.len(), |admin| {
                admin.delete_records(&self.topic, partition, offsets.found)
            })?;
            trimmed.push(Trimmed::of(partition, start));
        }
        Ok(trimmed)
    }
}

impl Change for TrimTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let plan = self.plan(session)?;
        let count = plan
            .iter()
            .map(|(_, offsets)| offsets.found.0.saturating_sub(offsets.log_start.0))
            .sum();
        let partitions = counted(plan.len() as u64, "partition");
        let text = format!(
            "Deletes {} in {partitions} of topic {}.",
            counted(count, "record"),
            self.topic
        );

        let preview = Preview::of_topic(&self.topic).loss(count, "records", text);
        Ok(match self.before {
            Place::End => {
                preview.note("The records that arrive until you confirm are deleted too.")
            }
            _ => preview,
        })
    }
}

input! {
    /// Protect a topic against deletion by any client. Its records still expire, and can be trimmed.
    pub struct ProtectTopic {
        /// Name of the topic.
        pub topic: String,
    }
}

impl Operation for ProtectTopic {
    type Output = Topic;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(Topic::from(&session.admin.protect_topic(&self.topic, true)?))
    }
}

impl Change for ProtectTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        session.admin.describe_topic(&self.topic)?;
        Ok(Preview::default())
    }
}

input! {
    /// Remove a topic's deletion protection.
    pub struct UnprotectTopic {
        /// Name of the topic.
        pub topic: String,
    }
}

impl Operation for UnprotectTopic {
    type Output = Topic;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        Ok(Topic::from(&session.admin.protect_topic(&self.topic, false)?))
    }
}

impl Change for UnprotectTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        session.admin.describe_topic(&self.topic)?;
        Ok(Preview::default())
    }
}

input! {
    /// Delete a topic and its records. With tiered storage, take a restore point first, or warn if that fails.
    pub struct DeleteTopic {
        /// Name of the topic.
        pub topic: String,
    }
}

impl Operation for DeleteTopic {
    type Output = Deleted;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let point = self.take_point(session);
        session.admin.delete_topic(&self.topic)?;

        match point {
            Ok(None) => {}
            Ok(Some(number)) => session.show_progress(&format!("restore point {number} has the topic")),
            Err(error) => session.warn(format!(
                "no restore point was taken first, so a restore may lack the topic's latest records: {error}"
            )),
        }
        Ok(Deleted::of(&self.topic))
    }
}

impl DeleteTopic {
    /// Returns the restore point's number, or `None` if the cluster has no bucket.
    fn take_point(&self, session: &Session) -> Result<Option<u64>> {
        if session.admin.bucket()?.state == BucketState::None {
            return Ok(None);
        }
        // Do not take a restore point for a mistyped name.
        session.admin.describe_topic(&self.topic)?;

        let ms = POINT_TIME_MAX.min(session.time_left() / 2).as_millis() as u64;
        Ok(Some(TakePoint { wait: Some(Span { ms }) }.run(session)?.number))
    }
}

impl Change for DeleteTopic {
    fn preview(&self, session: &Session) -> Result<Preview> {
        let topic = &self.topic;
        let info = session.admin.describe_topic(topic)?;
        if Topic::from(&info).protected {
            return Err(ErrorKind::Refused.error(
                format!("topic {topic} is protected against deletion"),
                format!("remove the protection with `corelog topic unprotect {topic}`"),
            ));
        }

        let (count, records) = count_records(session, &info, Position::End);
        let partitions = counted(info.settings.partitions.into(), "partition");
        let queues = match session.admin.list_queues(topic) {
            Ok(queues) if !queues.is_empty() => {
                format!("all its queues with their jobs, such as {}", queues.join(", "))
            }
            _ => "any queues on it".into(),
        };

        Ok(Preview::of_topic(topic)
            .loss(
                count,
                "records",
                format!("Deletes topic {topic} with {records} in {partitions}."),
            )
            .note(format!("Deletes the offsets of all groups in it, and {queues}.")))
    }
}

/// Counts the records before a position, and returns the count as a number and as text. The number is `None` if a
/// leader does not respond.
pub(super) fn count_records(
    session: &Session,
    info: &TopicInfo,
    before: Position,
) -> (Option<u64>, String) {
    let mut lookup = OffsetLookup::new(session, &info.name, session.timeout.max(COUNT_TIME_MIN));
    let all: Vec<_> =
        (0..).zip(&info.places).map(|(number, place)| lookup.ask(number, place, before)).collect();
    let count_of = |offsets: &PartitionOffsets| {
        let end = if before == Position::End { offsets.committed_end } else { offsets.found };
        end.0.saturating_sub(offsets.log_start.0)
    };
    let count = all.iter().flatten().map(count_of).sum();

    // After compaction, some offsets have no record.
    let is_dense = info.settings.cleanup.policy == CleanupPolicy::Delete;
    let words = counted(count, if is_dense { "record" } else { "offset" });
    if all.iter().all(Result::is_ok) {
        (Some(count), words)
    } else if count == 0 {
        (None, "an unknown number of records".into())
    } else {
        (None, format!("at least {words}"))
    }
}
