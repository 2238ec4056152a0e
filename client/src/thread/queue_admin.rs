//! Administration of queues: create, alter, describe, delete, release, cancel.
//!
//! Each partition stores its own part of a queue. A change is applied to the partitions in order, and can be retried if
//! it fails partway. Partitions that lack the queue take its settings from partition 0.

use std::ops::Range;

use corelog_protocol::message::{
    EditAction, QUEUE_RECORDS_MAX, QueueConfigure, QueueDelete, QueueDescribe, QueueEdit,
    QueuePending, QueueReply, QueueRequest, QueueSettings, QueueStatus, is_redrive_queue,
};

use super::async_admin::AsyncAdmin;
use crate::engine::{AdminReply, AdminRequest, QueueConfig};
use crate::error::WRONG_KIND;
use crate::{Error, ErrorCode, Offset, Position, Refusal};

/// Where a new queue starts reading.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum QueueStart {
    /// The oldest record of the topic. If a queue of the same name was deleted, the records that it finished are
    /// skipped.
    Beginning,
    /// The oldest record of the topic, even if a deleted queue of the same name has finished it.
    Replay,
    /// The next record that is sent.
    End,
}

impl AsyncAdmin {
    /// Returns the effective settings, including a share group's overrides.
    pub(super) async fn settings_in_force(
        &self,
        topic: &str,
        queue: &str,
    ) -> Result<QueueSettings, Error> {
        let status = self.ask_status(topic, 0, describe(queue, 0)?).await?.pop();
        status.and_then(|status| status.settings).ok_or_else(|| unknown_queue(topic, queue))
    }

    /// Creates a queue on an existing topic, and returns its effective settings. An existing queue keeps its own
    /// settings.
    ///
    /// # Errors
    /// Fails with [`Error::InvalidArgument`], or if a leader refuses the request or cannot be reached.
    pub async fn create_queue(
        &self,
        config: &QueueConfig,
        start: QueueStart,
    ) -> Result<QueueSettings, Error> {
        let (start_at_end, replay) = (start == QueueStart::End, start == QueueStart::Replay);
        let request = QueueConfigure { start_at_end, replay, ..config.creation() };
        self.configure_queue(config, request).await
    }

    /// Replaces the settings of a queue, even while it is in use. Active leases keep their deadlines.
    ///
    /// # Errors
    /// As for [`create_queue`](Self::create_queue), and a refusal with `UnknownQueue`.
    pub async fn alter_queue(&self, config: &QueueConfig) -> Result<(), Error> {
        self.queue_settings(&config.topic, &config.queue).await?;
        self.configure_queue(config, QueueConfigure { replace: true, ..config.creation() })
            .await
            .map(drop)
    }

    /// Returns the stored settings of a queue. [`describe_queue`](Self::describe_queue) also shows the overrides of a
    /// share group.
    ///
    /// # Errors
    /// Fails if a leader refuses with `UnknownQueue`, or cannot be reached.
    pub async fn queue_settings(&self, topic: &str, queue: &str) -> Result<QueueSettings, Error> {
        let status = self.ask_status(topic, 0, describe(queue, 0)?).await?.pop();
        status
            .and_then(|status| status.stored_settings())
            .ok_or_else(|| unknown_queue(topic, queue))
    }

    /// Returns the names of a topic's queues, sorted.
    ///
    /// # Errors
    /// Fails if a leader cannot be reached.
    pub async fn list_queues(&self, topic: &str) -> Result<Vec<String>, Error> {
        let all =
            self.ask_status(topic, 0, QueueRequest::Describe(QueueDescribe::default())).await?;
        let is_helper = |it: &QueueStatus| {
            it.settings.as_ref().is_some_and(|own| is_redrive_queue(&it.queue, own))
        };
        Ok(all.into_iter().filter(|it| !is_helper(it)).map(|it| it.queue).collect())
    }

    /// Returns a queue's status in each partition. Each status lists the partition's oldest unfinished records.
    /// `oldest` says how many, up to 1,000.
    ///
    /// If `oldest` is above 0, each leader also spends up to 200 ms reading the due times of the waiting records.
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings).
    pub async fn describe_queue(
        &self,
        topic: &str,
        queue: &str,
        oldest: u32,
    ) -> Result<Vec<QueueStatus>, Error> {
        let mut all: Vec<QueueStatus> = Vec::new();
        for partition in 0..self.describe_topic(topic).await?.settings.partitions {
            if let Some(status) =
                self.ask_status(topic, partition, describe(queue, oldest)?).await?.pop()
            {
                all.push(status);
                continue;
            }
            // No worker has reached this partition yet, so all its records are waiting.
            let settings = all.first().ok_or_else(|| unknown_queue(topic, queue))?.settings.clone();
            let bounds = self.offsets(topic, partition, Position::End).await?;
            let waiting = bounds.count_before(bounds.committed_end);
            let pending = |index: u64| QueuePending {
                offset: bounds.jumps.shift(bounds.log_start, index.cast_signed()),
                ..QueuePending::default()
            };
            let oldest =
                (0..waiting.min(oldest.min(QUEUE_RECORDS_MAX).into())).map(pending).collect();
            all.push(QueueStatus {
                queue: queue.into(),
                settings,
                waiting,
                uncounted: waiting,
                oldest,
                ..QueueStatus::default()
            });
        }
        Ok(all)
    }

    /// Returns the offsets that a queue has not finished in a partition, as ascending ranges. The ranges may include
    /// offsets without a record. If no worker has reached the partition yet, they cover all offsets.
    ///
    /// # Errors
    /// Fails if the leader refuses the request, or cannot be reached.
    pub async fn unfinished_jobs(
        &self,
        topic: &str,
        queue: &str,
        partition: u32,
    ) -> Result<Vec<Range<Offset>>, Error> {
        let mut ranges: Vec<Range<Offset>> = Vec::new();
        loop {
            let oldest_from = ranges.last().map_or(Offset(0), |range| range.end);
            let request = QueueRequest::Describe(QueueDescribe {
                queue: checked(queue)?,
                oldest_max: QUEUE_RECORDS_MAX,
                oldest_from,
                ..QueueDescribe::default()
            });
            let Some(status) = self.ask_status(topic, partition, request).await?.pop() else {
                return Ok(Vec::from([Offset(0)..Offset(u64::MAX)]));
            };

            for job in &status.oldest {
                if job.offset < oldest_from {
                    return Err(Error::Protocol(
                        "the broker is too old to list all unfinished jobs",
                    ));
                }
                let end = Offset(job.offset.0.saturating_add(1));
                match ranges.last_mut() {
                    Some(last) if last.end == job.offset => last.end = end,
                    _ => ranges.push(job.offset..end),
                }
            }
            if status.oldest.len() < QUEUE_RECORDS_MAX as usize {
                return Ok(ranges);
            }
        }
    }

    /// Releases the leased and retrying jobs at these offsets, so that they are due immediately. Returns how many there
    /// were. A leased job's current delivery is not counted, and its worker can no longer acknowledge it.
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings).
    pub async fn release_jobs(
        &self,
        topic: &str,
        queue: &str,
        partition: u32,
        offsets: Range<Offset>,
    ) -> Result<u64, Error> {
        self.edit_queue(topic, queue, partition, EditAction::Release, offsets).await
    }

    /// Finishes the unfinished jobs with these offsets, without redelivering or dead-lettering them, and returns how
    /// many there were. Other queues and the consumers of the topic still get the records.
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings).
    pub async fn cancel_jobs(
        &self,
        topic: &str,
        queue: &str,
        partition: u32,
        offsets: Range<Offset>,
    ) -> Result<u64, Error> {
        self.edit_queue(topic, queue, partition, EditAction::Cancel, offsets).await
    }

    /// [Cancels](Self::cancel_jobs) all unfinished jobs of a queue, and returns how many there were.
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings).
    pub async fn purge_queue(&self, topic: &str, queue: &str) -> Result<u64, Error> {
        let mut count = 0;
        for partition in 0..self.describe_topic(topic).await?.settings.partitions {
            count += self.cancel_jobs(topic, queue, partition, Offset(0)..Offset(u64::MAX)).await?;
        }
        Ok(count)
    }

    async fn edit_queue(
        &self,
        topic: &str,
        queue: &str,
        partition: u32,
        action: EditAction,
        Range { start: first, end }: Range<Offset>,
    ) -> Result<u64, Error> {
        let settings = self.queue_settings(topic, queue).await?;
        // The queue does not exist yet on a partition that no worker has reached.
        if partition > 0 {
            let create = QueueConfig { settings, ..QueueConfig::named(topic, queue) }.creation();
            self.ask_status(topic, partition, QueueRequest::Configure(create)).await?;
        }
        let (queue, end) = (queue.into(), end.max(first));
        let edit = QueueEdit { queue, action, first, end, ..QueueEdit::default() };
        match self.ask(AdminRequest::queue(topic, partition, QueueRequest::Edit(edit))).await? {
            AdminReply::Queue(QueueReply::Describe(reply)) => Ok(reply.edited),
            _ => Err(WRONG_KIND),
        }
    }

    /// Deletes a queue. Running workers get an error. The records stay in the topic, unless the topic's policy is
    /// `queue` and all the topic's other queues have finished them. A later queue of the same name does not deliver the
    /// finished records again, unless it is created with [`QueueStart::Replay`].
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings).
    pub async fn delete_queue(&self, topic: &str, queue: &str) -> Result<(), Error> {
        let (delete, mut deleted) =
            (QueueDelete { queue: checked(queue)?, ..QueueDelete::default() }, 0);
        for partition in 0..self.describe_topic(topic).await?.settings.partitions {
            deleted += self
                .ask_status(topic, partition, QueueRequest::Delete(delete.clone()))
                .await?
                .len();
        }
        if deleted > 0 { Ok(()) } else { Err(unknown_queue(topic, queue)) }
    }

    async fn configure_queue(
        &self,
        config: &QueueConfig,
        mut request: QueueConfigure,
    ) -> Result<QueueSettings, Error> {
        config.check()?;
        let mut in_force = None;
        for partition in 0..self.describe_topic(&config.topic).await?.settings.partitions {
            let mut status = self
                .ask_status(&config.topic, partition, QueueRequest::Configure(request.clone()))
                .await?;
            if partition == 0 {
                let status = status.pop().ok_or(WRONG_KIND)?;
                (request.settings, in_force) = (status.stored_settings(), status.settings);
            }
        }
        in_force.ok_or(WRONG_KIND)
    }

    pub(super) async fn ask_status(
        &self,
        topic: &str,
        partition: u32,
        request: QueueRequest,
    ) -> Result<Vec<QueueStatus>, Error> {
        match self.ask(AdminRequest::queue(topic, partition, request)).await? {
            AdminReply::Queue(QueueReply::Describe(reply)) => Ok(reply.queues),
            _ => Err(WRONG_KIND),
        }
    }
}

fn checked(queue: &str) -> Result<String, Error> {
    let config = QueueConfig::named("", queue);
    config.check().map(|()| config.queue)
}

fn describe(queue: &str, oldest: u32) -> Result<QueueRequest, Error> {
    let oldest_max = oldest.min(QUEUE_RECORDS_MAX);
    Ok(QueueRequest::Describe(QueueDescribe {
        queue: checked(queue)?,
        oldest_max,
        ..QueueDescribe::default()
    }))
}

fn unknown_queue(topic: &str, queue: &str) -> Error {
    let message = format!("topic {topic} has no queue {queue}").into();
    Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::UnknownQueue) })
}
