//! Actions on work queues: purge, release and redrive.

use std::ops::Range;

use corelog::Offset;
use corelog::queue::DeadLetters;
use corelog_admin::units::{JobPlace, job_place};
use serde::Deserialize;

use super::{Action, CommandLine, Context, Preview, counted};
use crate::admin::clients::OpenClient;
use crate::admin::http::HttpError;
use crate::admin::queues::QueueSum;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PurgeQueue {
    topic: String,
    queue: String,
}

impl Action for PurgeQueue {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        let QueueSum { waiting, delayed, leased, retrying, .. } =
            QueueSum::load(&context.open()?.admin, &self.topic, &self.queue)?;
        let command = CommandLine::new("queue purge", &[&self.topic]).option("queue", &self.queue);
        let mut preview = Preview::from(command.flag("yes", true));
        let jobs = counted(waiting + delayed + leased + retrying, "unfinished job");
        preview.destroys.push(format!(
            "Cancels {jobs} without dead letters: {waiting} due, {delayed} delayed, {leased} running and {retrying} retrying."
        ));
        preview
            .notes
            .push("Other queues and the groups of the topic still get these records.".into());
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        Ok(format!(
            "Canceled {}.",
            counted(
                admin.purge_queue(&self.topic, &self.queue).map_err(HttpError::PartlyDone)?,
                "job"
            )
        ))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ReleaseJobs {
    topic: String,
    queue: String,
    /// `PARTITION:OFFSET`. Empty: all leased and retrying jobs.
    job: String,
}

impl Action for ReleaseJobs {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        let is_all = place(&self.job)?.is_none();
        let arguments: &[&str] = if is_all { &[&self.topic] } else { &[&self.topic, &self.job] };
        let command = CommandLine::new("queue release", arguments).option("queue", &self.queue);
        let mut preview = Preview::from(command.flag("all", is_all));
        let jobs = match is_all {
            true => {
                let sum = QueueSum::load(&context.open()?.admin, &self.topic, &self.queue)?;
                format!(
                    "{} and {}",
                    counted(sum.leased, "leased job"),
                    counted(sum.retrying, "retrying job")
                )
            }
            false => format!("job {}", self.job),
        };
        preview.destroys.push(format!(
            "Delivers {jobs} again at once. A job that still runs loses its lease, and runs twice."
        ));
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        let (partitions, offsets): (Range<u32>, _) = match place(&self.job)? {
            Some(JobPlace { partition, offset }) => {
                (partition..partition.saturating_add(1), offset..Offset(offset.0.saturating_add(1)))
            }
            None => (
                0..admin.describe_topic(&self.topic)?.settings.partitions,
                Offset(0)..Offset(u64::MAX),
            ),
        };
        let mut count = 0;
        for partition in partitions {
            count += admin
                .release_jobs(&self.topic, &self.queue, partition, offsets.clone())
                .map_err(HttpError::PartlyDone)?;
        }
        Ok(format!("Released {}.", counted(count, "job")))
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RedriveJobs {
    topic: String,
    queue: String,
    /// Only the dead letters whose reason contains this text.
    reason: String,
    /// Only the dead letter at this `PARTITION:OFFSET` of the dead-letter topic.
    letter: String,
}

impl Action for RedriveJobs {
    fn preview(&self, _: &Context<'_>) -> Result<Preview, HttpError> {
        let arguments: &[&str] = if place(&self.letter)?.is_none() {
            &[&self.topic]
        } else {
            &[&self.topic, &self.letter]
        };
        let command = CommandLine::new("queue redrive", arguments).option("queue", &self.queue);
        let mut preview = Preview::from(command.option("reason", &self.reason));
        preview.notes.push("Each chosen dead letter becomes a new job of this queue, unless it was sent back before. It also stays in the dead-letter topic.".into());
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        let chosen = DeadLetters {
            places: place(&self.letter)?
                .iter()
                .map(|place| (place.partition, place.offset))
                .collect(),
            reason: Some(self.reason.clone()).filter(|reason| !reason.is_empty()),
            ..DeadLetters::default()
        };
        let redriven =
            admin.redrive(&self.topic, &self.queue, &chosen).map_err(HttpError::PartlyDone)?;
        let mut result = format!("Sent back {}.", counted(redriven.count, "dead letter"));
        if let Some((partition, offset)) = redriven.too_large.first() {
            result += &format!(
                " Too large to be sent back: {}, the first at {partition}:{offset}.",
                redriven.too_large.len()
            );
        }
        Ok(result)
    }
}

/// Parses an optional field with `PARTITION:OFFSET`.
fn place(text: &str) -> Result<Option<JobPlace>, HttpError> {
    (!text.is_empty()).then(|| job_place(text).map_err(HttpError::Input)).transpose()
}
