//! Sends dead letters back to their queue.
//!
//! A redrive reads the dead-letter topic through a helper queue named `redrive-…`, which tracks the dead letters that
//! have already been sent back. The redrive accepts each dead letter that it has sent back. It also accepts dead
//! letters that match the selection but came from another queue. It releases all others, so that the next redrive sees
//! them again. The helper queue is not listed, and its jobs cannot be canceled.
//!
//! A helper queue belongs to the topic name in a letter's origin. A topic that was undeleted under another name
//! therefore has one for each name.

use std::collections::BTreeSet;

use corelog_protocol::message::queue_headers::{ONLY_QUEUE, ORIGIN, REASON, TOPIC_ID, TRUNCATED};
use corelog_protocol::message::{
    AckAction, HIDDEN_TOPIC, QueueAck, QueueConfigure, QueueFetch, QueueRecord, QueueReply,
    QueueRequest, QueueSettings,
};

use super::async_admin::AsyncAdmin;
use super::async_client::AsyncProducer;
use crate::engine::{AdminReply, AdminRequest, QueueConfig};
use crate::error::WRONG_KIND;
use crate::{
    CleanupPolicy, Durability, Error, ErrorCode, Header, Offset, Position, Record, Refusal, TopicId,
};

/// Dead letters that a redrive leases at a time.
const REDRIVE_RECORDS: u32 = 200;
/// Redelivery delay for a dead letter that was not selected. It must be long enough that the current redrive does not
/// receive the letter again. The next redrive does not wait out the delay, but makes the letter due immediately.
const NOT_CHOSEN_DELAY_MS: u32 = 24 * 60 * 60 * 1_000;

/// Selects the dead letters that [`AsyncAdmin::redrive`] sends back. A letter must meet all conditions. The default
/// selects all letters.
///
/// ```
/// let mut timeouts = corelog::queue::DeadLetters::default();
/// timeouts.reason = Some("timeout".into());
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct DeadLetters {
    /// Partitions and offsets in the dead-letter topic. An empty list matches all.
    pub places: Vec<(u32, Offset)>,
    /// Matches jobs that were dead-lettered at or after this time, in ms since the Unix epoch.
    pub since_ms: Option<i64>,
    /// Matches jobs that were dead-lettered before this time.
    pub until_ms: Option<i64>,
    /// Matches if the `corelog-reason` header contains this text.
    pub reason: Option<String>,
    /// Whether to include the jobs of earlier topics that had the same name.
    pub earlier_topics: bool,
}

/// The outcome of [`AsyncAdmin::redrive`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Redriven {
    /// Number of dead letters that were sent back.
    pub count: u64,
    /// Partitions and offsets of selected dead letters that were not sent back, because they are truncated or too large
    /// for a batch.
    pub too_large: Vec<(u32, Offset)>,
    /// Number of dead letters that were left out because they came from an earlier topic of the same name.
    pub of_earlier_topics: u64,
}

/// The queue that gets its dead letters back.
#[derive(Clone, Copy)]
struct Target<'a> {
    topic: &'a str,
    topic_id: TopicId,
    queue: &'a str,
    /// The topic's present or former name whose dead letters are being sent back.
    origin: &'a str,
}

/// Where a dead letter of the target's queue came from.
struct Origin<'a> {
    topic: &'a str,
    partition: Option<u32>,
    is_earlier_topic: bool,
}

/// What one pass of a redrive does with a dead letter.
#[derive(PartialEq, Eq)]
enum Verdict {
    Chosen,
    NotChosen,
    OfEarlierTopic,
    /// The letter is left to the pass for this other name of the topic.
    UnderOtherName(String),
}

impl Target<'_> {
    fn judge(self, chosen: &DeadLetters, partition: u32, letter: &QueueRecord) -> Verdict {
        match self.origin_of(letter) {
            _ if !chosen.includes(partition, letter) => Verdict::NotChosen,
            Some(origin) if origin.is_earlier_topic && !chosen.earlier_topics => {
                Verdict::OfEarlierTopic
            }
            Some(origin) if origin.topic != self.origin => {
                Verdict::UnderOtherName(origin.topic.into())
            }
            // Under a former name, the letters that are not the target's belong to the topic that has this name now.
            None if self.origin != self.topic => Verdict::NotChosen,
            _ => Verdict::Chosen,
        }
    }

    /// Returns `None` for a record that some other queue has written.
    fn origin_of(self, letter: &QueueRecord) -> Option<Origin<'_>> {
        let [topic, queue, partition, _] =
            letter.header(ORIGIN)?.split('/').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        // A topic keeps its id when it is undeleted under another name. A letter without an id goes by the name.
        let id_matches = letter.header(TOPIC_ID).map(|id| id.parse() == Ok(self.topic_id.0));
        let origin = Origin {
            topic,
            partition: partition.parse().ok(),
            is_earlier_topic: id_matches == Some(false),
        };
        (queue == self.queue && (topic == self.topic || id_matches == Some(true))).then_some(origin)
    }
}

impl DeadLetters {
    /// Checks all conditions except `since_ms` and `until_ms`.
    fn includes(&self, partition: u32, letter: &QueueRecord) -> bool {
        let reason = letter.header(REASON).unwrap_or_default();
        (self.places.is_empty() || self.places.contains(&(partition, letter.offset)))
            && self.reason.as_ref().is_none_or(|text| reason.contains(text))
    }
}

impl AsyncAdmin {
    /// Sends the selected dead letters of a queue back to their original partitions. Other queues on the topic do not
    /// deliver them again.
    ///
    /// Each letter is sent back once. However, some may be sent twice if a call is interrupted, or if two calls run at
    /// the same time.
    ///
    /// The letters are sent with this client's compression. If jobs fit the batch limit only when compressed, connect
    /// with [`Compression::Zstd`](crate::Compression::Zstd).
    ///
    /// # Errors
    /// As for [`queue_settings`](Self::queue_settings), or the error from sending a record.
    pub async fn redrive(
        &self,
        topic: &str,
        queue: &str,
        chosen: &DeadLetters,
    ) -> Result<Redriven, Error> {
        let dead = self.settings_in_force(topic, queue).await?.dead_letter_topic;
        if dead.is_empty() {
            return Err(Error::InvalidArgument("the queue has no dead-letter topic"));
        }
        if dead == HIDDEN_TOPIC {
            let message =
                "no rule allows this user to describe the queue's dead-letter topic".into();
            return Err(Error::Refused(Refusal {
                message,
                ..Refusal::new(ErrorCode::AccessDenied)
            }));
        }
        let partitions = match self.describe_topic(&dead).await {
            Err(Error::UnknownTopic(_)) => 0,
            // A redrive also accepts dead letters that came from other queues, without sending them back. With this
            // cleanup policy, the topic would then delete them.
            Ok(info) if info.settings.cleanup.policy == CleanupPolicy::Queue => {
                return Err(Error::InvalidArgument(
                    "a redrive would remove other dead letters from a topic with the policy \
                     queue: give the dead-letter topic the policy delete",
                ));
            }
            info => info?.settings.partitions,
        };
        let topic_id = self.describe_topic(topic).await?.id;
        let mut redriven = Redriven::default();
        for partition in 0..partitions {
            let target = Target { topic, topic_id, queue, origin: topic };
            for origin in
                &self.redrive_partition(&dead, partition, chosen, target, &mut redriven).await?
            {
                self.redrive_partition(
                    &dead,
                    partition,
                    chosen,
                    Target { origin, ..target },
                    &mut redriven,
                )
                .await?;
            }
        }
        Ok(redriven)
    }

    /// Sends back the letters of `target.origin`. Returns the topic's other names that have selected letters.
    async fn redrive_partition(
        &self,
        dead: &str,
        partition: u32,
        chosen: &DeadLetters,
        target: Target<'_>,
        redriven: &mut Redriven,
    ) -> Result<BTreeSet<String>, Error> {
        let id = crc32c::crc32c(format!("{}/{}", target.origin, target.queue).as_bytes());
        let settings = QueueSettings { deliveries_max: 0, ..QueueSettings::default() };
        let letters =
            QueueConfig { settings, ..QueueConfig::named(dead, &format!("redrive-{id:08x}")) };
        let configure =
            |request| self.ask_status(&letters.topic, partition, QueueRequest::Configure(request));
        // If the helper queue has dropped letters without a redrive, start it over. Repeating jobs is the lesser harm.
        if configure(letters.creation())
            .await?
            .iter()
            .any(|status| status.canceled + status.rejected > 0)
        {
            configure(QueueConfigure { restart: true, ..letters.creation() }).await?;
        }
        // Earlier calls may have released dead letters. Make those letters due now, so that they are delivered before
        // any letter at or beyond `end`, where this call stops.
        self.release_jobs(&letters.topic, &letters.queue, partition, Offset(0)..Offset(u64::MAX))
            .await?;
        // If a job is sent back and fails again during this call, its new dead letter is left for the next redrive.
        let end = self.offsets(&letters.topic, partition, Position::End).await?.stable_end;
        let mut in_time = Offset(0)..end;
        for (bound, time_ms) in
            [(&mut in_time.start, chosen.since_ms), (&mut in_time.end, chosen.until_ms)]
        {
            if let Some(time_ms) = time_ms {
                let offsets =
                    self.offsets(&letters.topic, partition, Position::AppendTime(time_ms)).await?;
                *bound = offsets.found.min(end);
            }
        }
        let verdict = |letter: &QueueRecord| match in_time.contains(&letter.offset) {
            true => target.judge(chosen, partition, letter),
            false => Verdict::NotChosen,
        };
        let mut other_names = BTreeSet::new();
        let (mut acks, mut records_max) = (Vec::new(), REDRIVE_RECORDS);
        while records_max > 0 || !acks.is_empty() {
            let fetch = QueueFetch {
                queue: letters.queue.clone(),
                acks,
                records_max,
                ..QueueFetch::default()
            };
            let request =
                AdminRequest::queue(&letters.topic, partition, QueueRequest::Fetch(fetch));
            let AdminReply::Queue(QueueReply::Fetch(reply)) = self.ask(request).await? else {
                return Err(WRONG_KIND);
            };
            let mut to_send = Vec::new();
            for letter in &reply.records {
                match verdict(letter) {
                    Verdict::Chosen => to_send.push(letter),
                    // The first pass, under the topic's present name, has already noted these two kinds.
                    _ if target.origin != target.topic => {}
                    Verdict::OfEarlierTopic => redriven.of_earlier_topics += 1,
                    Verdict::UnderOtherName(name) => _ = other_names.insert(name),
                    Verdict::NotChosen => {}
                }
            }
            let (count, unsent) = self.send_back(&to_send, target).await?;
            redriven.count += count;
            redriven.too_large.extend(unsent.iter().map(|offset| (partition, *offset)));
            if !reply.more || reply.records.iter().any(|letter| letter.offset >= end) {
                records_max = 0;
            }
            let ack = |record: &QueueRecord| {
                let (action, time_ms) =
                    match verdict(record) == Verdict::Chosen && !unsent.contains(&record.offset) {
                        true => (AckAction::Accept, 0),
                        false => (AckAction::Release, NOT_CHOSEN_DELAY_MS),
                    };
                QueueAck {
                    lease: reply.lease,
                    first: record.offset,
                    count: 1,
                    action,
                    time_ms,
                    ..QueueAck::default()
                }
            };
            acks = reply.records.iter().map(ack).collect();
        }
        Ok(other_names)
    }

    /// Sends back the dead letters that came from this queue, and waits until they are durable. Returns how many were
    /// sent, and the offsets of those that cannot be sent.
    async fn send_back(
        &self,
        letters: &[&QueueRecord],
        target: Target<'_>,
    ) -> Result<(u64, Vec<Offset>), Error> {
        let Target { topic, queue, .. } = target;
        let producer = AsyncProducer::new(&self.inner);
        let (mut sends, mut unsent) = (Vec::new(), Vec::new());
        for letter in letters {
            let Some(Origin { partition, .. }) = target.origin_of(letter) else { continue };
            if letter.header(TRUNCATED).is_some() {
                unsent.push(letter.offset);
                continue;
            }
            let mut headers: Vec<_> = letter.application_headers().collect();
            headers.push(Header { name: ONLY_QUEUE, value: Some(queue.as_bytes()) });
            let mut record = Record::to(topic)
                .headers(&headers)
                .timestamp_ms(letter.timestamp_ms)
                .level(Durability::QuorumDurable);
            (record.partition, record.key, record.value) =
                (partition, letter.key.as_deref(), letter.value.as_deref());
            sends.push((letter.offset, producer.send(&record).await));
        }

        // Consume every result, or the application's next flush would report the failures.
        let mut count = 0;
        let mut outcome = Ok(());
        for (offset, send) in sends {
            match async { send?.await }.await {
                Ok(_) => count += 1,
                Err(
                    Error::RecordTooLarge { .. }
                    | Error::Refused(Refusal { code: ErrorCode::BatchTooLarge, .. }),
                ) => unsent.push(offset),
                Err(error) => outcome = outcome.and(Err(error)),
            }
        }
        outcome.map(|()| (count, unsent))
    }
}
