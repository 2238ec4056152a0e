//! Deletes the oldest records of a topic, and protects a topic against deletion.

use std::time::Duration;

use corelog::{CleanupPolicy, Offset, PartitionOffsets, Position, TopicInfo};

use super::{OffsetLookup, Topic};
use crate::place::Place;
use crate::units::counted;
use crate::{Change, ErrorKind, Operation, Preview, Result, Session, input, results};

/// Minimum time allowed for counting records. The count queries the partitions one by one, so it needs more time than a
/// single request.
const COUNT_TIME_MIN: Duration = Duration::from_secs(5);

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
        let count = plan.iter().map(|(_, offsets)| offsets.count_before(offsets.found)).sum();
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
        offsets.count_before(end)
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
