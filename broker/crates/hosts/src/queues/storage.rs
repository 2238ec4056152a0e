//! Frees the space of finished jobs in a topic with the `queue` policy. The rules are in
//! `corelog_coordinator::queue::Removal`. In any other topic, keeps retention by age from deleting unfinished jobs.
//!
//! A queue is created in a new partition only when one of the queue's workers contacts that partition. Until then, the
//! partition must keep its records. The leader of partition 0, which has every queue, therefore keeps a digest of the
//! queue names in the metadata. Any other partition frees space only while its own queues match that digest. The digest
//! is cleared before a queue is created.
//!
//! With a cluster key, the metadata also stores a keyed hash (a mark) of each name. A partition uses the marks to tell
//! whether a queue is a real copy or was invented by a reader.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::refusal::{QUEUE_CREATION_DENIED, RECOVERING};
use corelog_api::{Refusal, Rights, Subject};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::{Change, Topic};
use corelog_lanes::lane::Lane;
use corelog_protocol::access::Operation;
use corelog_protocol::checksum::crc32c;
use corelog_protocol::message::{CleanupPolicy, is_redrive_queue};
use corelog_step::Cx;

use super::partition::{ActiveQueue, PartitionQueues, PartitionQueuesHandler};

/// Log ticks between searches for holes (10 s). A hole is a run of finished records between unfinished ones.
const SEARCH_TICKS: u64 = 10;
/// Backoff before retrying a request to the controller.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);
/// Backoff before resending marks that did not fit into the metadata.
const MARKS_PAUSE: Nanos = Nanos::from_secs(10);
/// The time that a client is given to retry creating its queue. After that, the digest is set again.
const CREATION_WAIT: Nanos = Nanos::from_secs(10);

const NOT_CLEARED_YET: Refusal = Refusal {
    message: "the controller has not stopped the removal of the topic's finished jobs yet",
    ..RECOVERING
};

/// The refusal that a client gets when it tries to copy a queue that is not known to exist in partition 0. The refusal
/// is retriable, because the digest for a newly created queue may not have arrived yet.
const NO_ORIGINAL: Refusal = Refusal {
    message: "partition 0 is not known to have this queue, and creating one needs Delete on the topic",
    ..RECOVERING
};

/// Checks the permission to create a queue in a partition. `existing` lists the partition's current queues.
///
/// Under this policy the queues decide when records are deleted, so creating a queue requires Delete on the topic. A
/// worker without that permission may only copy a queue from partition 0 to a partition that is missing queues.
pub fn check_creator<'a>(
    cx: &Cx<'_>,
    subject: &Subject,
    topic: &Topic,
    is_first_partition: bool,
    name: &str,
    existing: impl Iterator<Item = &'a str>,
) -> Result<(), Refusal> {
    if Rights::new(subject, cx.view.state()).on_topic(Operation::Delete, &topic.name) {
        return Ok(());
    }
    if is_first_partition {
        return Err(QUEUE_CREATION_DENIED);
    }

    let names: Vec<_> = existing.collect();
    let lacks_queues = topic.queues_digest != 0 && topic.queues_digest != digest_of(cx, &names);
    let is_original = mark_of(cx, name).is_none_or(|mark| topic.queue_marks.contains(&mark));
    if lacks_queues && is_original { Ok(()) } else { Err(NO_ORIGINAL) }
}

/// Computes the digest of a topic's queue names. Never returns 0, which stands for no digest.
///
/// With a cluster key, the digest is keyed, so that a client with read access cannot compute it. Otherwise such a
/// client could find a queue name with the same digest as the real queues, and create that queue in a new partition.
/// The partition would then delete jobs that the real queues have not seen.
fn digest_of(cx: &Cx<'_>, sorted_names: &[&str]) -> u32 {
    let names = sorted_names.join("/");
    let digest = match keyed_hash(cx, b"queues", &names) {
        Some(hash) => crc32c(&hash),
        None => crc32c(names.as_bytes()),
    };
    digest.max(1)
}

/// The queues, without those that only track redrives.
fn job_queues(
    queues: &BTreeMap<Arc<str>, ActiveQueue>,
) -> impl Iterator<Item = (&Arc<str>, &ActiveQueue)> {
    queues.iter().filter(|(name, active)| !is_redrive_queue(name, active.queue.settings()))
}

fn job_queue_names(queues: &BTreeMap<Arc<str>, ActiveQueue>) -> Vec<&str> {
    job_queues(queues).map(|(name, _)| &**name).collect()
}

fn mark_of(cx: &Cx<'_>, name: &str) -> Option<u64> {
    keyed_hash(cx, b"queue", name)?.first_chunk().copied().map(u64::from_le_bytes)
}

/// Hashes a text with the cluster key. Returns `None` if there is no cluster key.
fn keyed_hash(cx: &Cx<'_>, purpose: &[u8], text: &str) -> Option<[u8; 32]> {
    let security = cx.config.security.as_ref()?;
    Some(security.cluster_secret.derive(&[purpose, text.as_bytes()]))
}

/// Pending notifications. The log must be told about removed jobs, and the controller must be told the digest of the
/// queues.
#[derive(Debug, Default)]
pub struct Storage {
    /// Number of records in the latest holes. The log is notified only once the holes are appended, so that its scan
    /// finds them.
    removed_jobs: u64,
    /// Until this time, a client is assumed to be trying to create a queue.
    creation_until: Monotonic,
    /// The digest in the latest request to the controller, and the time of that request.
    asked: Option<(u32, Monotonic)>,
}

impl Storage {
    /// Checks that another queue may be created in partition 0 now. If not, the next run requests that the digest be
    /// cleared.
    pub fn admit_queue(&mut self, topic: &Topic, now: Monotonic) -> Result<(), Refusal> {
        let must_wait = topic.queues_digest != 0;
        self.creation_until = if must_wait { now + CREATION_WAIT } else { now };
        if must_wait { Err(NOT_CLEARED_YET) } else { Ok(()) }
    }

    /// Returns the change that corrects the metadata, if one is due. `names` lists the committed queues, and `digest`
    /// is their digest.
    fn next_change(
        &mut self,
        cx: &Cx<'_>,
        topic: &Topic,
        names: &[&str],
        digest: u32,
    ) -> Option<Change> {
        let now = cx.now.monotonic;
        let is_cleared = now < self.creation_until || names.is_empty();
        let (names, digest) = if is_cleared { (&[][..], 0) } else { (names, digest) };
        // Only the policy `queue` restricts who may copy a queue.
        let names = if topic.settings.cleanup.policy == CleanupPolicy::Queue { names } else { &[] };
        let lacks_marks = topic.queue_marks.is_empty()
            && names.first().is_some_and(|name| mark_of(cx, name).is_some());
        if !self.is_request_due(digest, topic.queues_digest, lacks_marks, now) {
            return None;
        }
        self.asked = Some((digest, now));

        let marks = names.iter().filter_map(|name| mark_of(cx, name)).collect();
        Some(Change::TopicSetQueues { topic: topic.id, digest, marks })
    }

    fn is_request_due(
        &self,
        digest: u32,
        stored_digest: u32,
        lacks_marks: bool,
        now: Monotonic,
    ) -> bool {
        let has_paused = |pause: Nanos| {
            self.asked.is_none_or(|(asked, at)| asked != digest || at + pause <= now)
        };
        if digest == stored_digest {
            lacks_marks && has_paused(MARKS_PAUSE)
        } else {
            has_paused(ASK_PAUSE)
        }
    }
}

impl PartitionQueuesHandler<'_> {
    /// Lets the log remove the records that are past their retention, up to the first that a queue keeps. Call this
    /// after appending the journal.
    pub fn free_aged(&mut self, cx: &Cx<'_>, lane: &mut Lane) {
        let partition = self.context.partition;
        let Some(topic) = cx.view.state().stored_topic_of(partition) else { return };
        let aged_end = lane.log().aged_end(partition).unwrap_or_default();
        let queues = &self.state.queues;

        // An added partition gets its queues from their workers. Until then, all its records are unfinished jobs.
        let lacks_queues = || {
            topic.queues_digest != 0
                && topic.queues_digest != digest_of(cx, &job_queue_names(queues))
        };
        let start = self.context.readable.start;
        let missing = (start < aged_end && lacks_queues()).then(|| (start, "".into()));
        let firsts =
            job_queues(queues).map(|(name, active)| (active.queue.first_kept(&self.context), name));
        let holders = firsts.filter(|(first, _)| *first < aged_end);
        let holder = missing.or(holders.min().map(|(first, name)| (first, Arc::clone(name))));

        // A topic with the policy `queue` has a retention only if its jobs are meant to expire.
        let holder = holder.filter(|_| topic.settings.cleanup.policy != CleanupPolicy::Queue);
        let end = holder.as_ref().map_or(aged_end, |(first, _)| *first);
        self.state.retention_holder = holder.map(|(_, name)| name);
        if self.context.journal.backlog() == 0 {
            lane.log_mut().delete_before_at_next_tick(partition, end);
        }
    }

    /// Lets the log remove the records that all queues have finished. Call this after appending the journal. Returns a
    /// metadata change if the digest of the topic's queues is out of date.
    pub fn free_finished(&mut self, cx: &Cx<'_>, lane: &mut Lane) -> Option<Change> {
        let partition = self.context.partition;
        let topic = cx.view.state().topic_of(partition)?;
        if self.context.journal.backlog() > 0 {
            return None;
        }

        let PartitionQueues { queues, queues_changed_end, removal, storage, .. } = &mut *self.state;
        if storage.removed_jobs > 0 {
            lane.log_mut().on_jobs_removed(partition, std::mem::take(&mut storage.removed_jobs));
        }

        let names = job_queue_names(queues);
        let digest = digest_of(cx, &names);
        let is_first = topic.index_of(partition) == Some(0);
        let removes_finished = topic.settings.cleanup.policy == CleanupPolicy::Queue;
        if removes_finished && (is_first || digest == topic.queues_digest) {
            let queues = || queues.values().map(|active| &active.queue);
            if let Some(log_start) = removal.advance_log_start(&self.context, queues()) {
                lane.log_mut().delete_before_at_next_tick(partition, log_start);
            }
            let period = lane.log().config().ticks(SEARCH_TICKS);
            storage.removed_jobs = removal.remove_holes(&mut self.context, period, queues());
        }

        // A deletion that is not committed may be undone by the next leader.
        let is_committed = *queues_changed_end <= self.context.high_watermark;
        (is_first && is_committed).then(|| storage.next_change(cx, topic, &names, digest)).flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_marks_are_sent_again_after_a_longer_pause_than_a_missing_digest() {
        let asked_at = Monotonic::default();
        let storage = Storage { asked: Some((7, asked_at)), ..Storage::default() };

        assert!(!storage.is_request_due(7, 0, true, asked_at));
        assert!(storage.is_request_due(7, 0, true, asked_at + ASK_PAUSE));

        assert!(!storage.is_request_due(7, 7, true, asked_at + ASK_PAUSE));
        assert!(storage.is_request_due(7, 7, true, asked_at + MARKS_PAUSE));
        assert!(!storage.is_request_due(7, 7, false, asked_at + MARKS_PAUSE));
    }
}
