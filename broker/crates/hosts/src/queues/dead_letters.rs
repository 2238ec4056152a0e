//! Copies rejected records to their dead-letter topic.
//!
//! The copy is appended to a partition in the queue's own lane, ahead of the journal record that marks the original as
//! finished. One commit therefore covers both, and no crash leaves a finished record without its copy.
//!
//! | The dead-letter topic | The queue |
//! | --- | --- |
//! | is forbidden to the queue's owner, the subject that configured the queue | refuses it |
//! | is compacted | refuses it: produce requires keys there, and compaction would delete letters with equal keys |
//! | has a partition in the lane | appends to that partition |
//! | does not exist, or opts in by the suffix `.dead` or by `errors.deadletterqueue.group.enable=true`, and has no key-ordered queue | asks the controller for a partition |
//! | is any other topic | refuses it: adding a partition would move its keys |
//!
//! A configuration is refused if it names a topic that the queue refuses. If the topic becomes unusable later, the
//! rejected records stay unfinished, and the queue reports a [`Stall`] until the topic or the queue is altered.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_api::{Refusal, Rights, Subject};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_base::log_limit::OncePerMinute;
use corelog_controller::{Change, GroupConfigEdit, GroupConfigKey, State};
use corelog_coordinator::queue::{Context, Queue};
use corelog_lanes::inspection::storable_bytes_max;
use corelog_lanes::lane::Lane;
use corelog_lanes::own_batch::{self, Contents};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::HIDDEN_TOPIC;
use corelog_step::Cx;

use crate::appender::Appender;

/// Interval between requests to add a partition to a dead-letter topic.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);

/// Time within which the controller normally adds a partition, even after an election.
const STALLED_AFTER: Nanos = Nanos::from_secs(5);

const COMPACTED: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the dead-letter topic is compacted, which would delete dead letters: choose another topic",
);
const NOT_ENABLED: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the dead-letter topic has `errors.deadletterqueue.group.enable=false`: delete that config, or choose another topic",
);
const LACKS_PARTITION: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the dead-letter topic lacks a partition in a lane of the queue, and adding one would move its keys: \
     allow that with its config `errors.deadletterqueue.group.enable=true`, or choose a topic \
     that is new or whose name ends in .dead",
);
const DEFAULT_GROUP: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "this config would change the queue `default` of every topic: use `corelog queue alter`, or \
     another name for the group",
);
const NO_PARTITION_YET: &str = "the controller adds no partition to the dead-letter topic: \
     check the cluster's status, and its limits of topics and partitions";

const DISK_FULL: &str = "the disk is full, and dead letters are new records: free disk space";

const FORBIDDEN: &str = "the user that configured the queue in this partition may not read its topic, or write or \
     create the dead-letter topic: alter the queue as a user with these rights";

/// Checks that the named topic can accept dead letters from every partition in `partition`'s topic.
pub(crate) fn check_topic(
    metadata: &State,
    partition: PartitionId,
    name: &str,
) -> Result<(), Refusal> {
    let Some(source) = metadata.topic_of(partition) else { return Ok(()) };
    let lanes: BTreeSet<_> = source.assignments.iter().map(|assignment| assignment.lane).collect();
    lanes.into_iter().try_for_each(|lane| find_target(metadata, name, lane).map(drop))
}

/// Checks a share group's new configs. The configs apply to all topics, so a dead-letter topic must be usable from
/// every lane.
pub fn check_group_configs(
    metadata: &State,
    group: &str,
    edits: &[GroupConfigEdit],
) -> Result<(), Refusal> {
    if group == "default" && edits.iter().any(GroupConfigEdit::overrides_setting) {
        return Err(DEFAULT_GROUP);
    }
    for name in edits.iter().filter_map(GroupConfigEdit::dead_letter_topic) {
        let lanes: BTreeSet<_> = metadata
            .topics()
            .values()
            .flat_map(|topic| &topic.assignments)
            .map(|assignment| assignment.lane)
            .collect();
        lanes.into_iter().try_for_each(|lane| find_target(metadata, name, lane).map(drop))?;
    }
    Ok(())
}

/// Returns the partition for a lane's dead letters, or `Ok(None)` if the controller must add that partition first.
fn find_target(metadata: &State, name: &str, lane: LaneId) -> Result<Option<PartitionId>, Refusal> {
    let Some(topic) = metadata.topic(name) else { return Ok(None) };
    match topic.partition_in(lane) {
        _ if topic.settings.cleanup.policy.compacts() => Err(COMPACTED),
        _ if !topic.accepts_dead_letters() => Err(NOT_ENABLED),
        None if !topic.grows_for_dead_letters() => Err(LACKS_PARTITION),
        target => Ok(target),
    }
}

/// Tracks whether a queue's dead letters are stuck because their partition is missing or has no space.
#[derive(Debug, Default)]
pub struct Stall {
    /// When the current wait started, or `None` if no dead letter is waiting for a partition.
    since: Option<Monotonic>,
    /// Whether the wait has lasted so long that the operator has to act.
    is_reported: bool,
    warning: OncePerMinute,
}

impl Stall {
    /// Called when a dead letter is blocked by `cause`. During a long wait, logs the cause once a minute.
    fn on_wait(&mut self, now: Monotonic, topic: &str, queue: &Queue, cause: &str) {
        self.is_reported = *self.since.get_or_insert(now) + STALLED_AFTER <= now;
        if self.is_reported && self.warning.is_due(now) {
            tracing::warn!(
                topic,
                queue = queue.name(),
                dead_letter_topic = queue.settings().dead_letter_topic,
                "rejected jobs are waiting to be dead-lettered: {cause}"
            );
        }
    }

    fn end(&mut self) {
        (self.since, self.is_reported) = (None, false);
    }

    pub(crate) fn is_reported(&self) -> bool {
        self.is_reported
    }
}

/// Writes the dead letters for all queues in one partition.
#[derive(Debug, Default)]
pub struct DeadLetters {
    /// Metadata changes that dead letters are waiting for. After each run, the shard takes these changes and proposes
    /// them.
    pub changes: Vec<Change>,
    asked_at: Option<Monotonic>,
}

impl DeadLetters {
    /// Copies a queue's next rejected records, and marks them as finished. If the lane has no dead-letter partition,
    /// requests one.
    pub fn write(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        appender: &mut Appender,
        context: &mut Context<'_>,
        queue: &mut Queue,
        stall: &mut Stall,
    ) {
        if !queue.is_rejecting() {
            return stall.end();
        }

        let view = Arc::clone(cx.view);
        let Some(source) = view.state().topic_of(context.partition) else { return };
        let name = queue.settings().dead_letter_topic.as_str();
        let now = cx.now.monotonic;

        // The permissions on a share group's dead-letter topic were checked when the group's config was set.
        let configs = view.state().group_configs(queue.name());
        let is_of_group =
            configs.and_then(|configs| configs.get(GroupConfigKey::DeadLetterTopic)) == Some(name);
        let owner = if is_of_group { &Subject::Superuser } else { queue.owner() };
        let rights = Rights::new(owner, view.state());
        let may_copy = name != HIDDEN_TOPIC
            && rights.on_topic(Operation::Read, &source.name)
            && rights.on_topic(Operation::Write, name);

        let target = match find_target(view.state(), name, lane.id()) {
            _ if name.is_empty() => None,
            _ if !may_copy => return stall.on_wait(now, &source.name, queue, FORBIDDEN),
            Ok(None) if rights.require_creation(name).is_err() => {
                return stall.on_wait(now, &source.name, queue, FORBIDDEN);
            }
            Ok(Some(_)) if own_batch::is_full(lane) => {
                return stall.on_wait(now, &source.name, queue, DISK_FULL);
            }
            Ok(Some(target)) if let Some(refusal) = cx.disk_quota_refusal(target) => {
                return stall.on_wait(now, &source.name, queue, refusal.message);
            }
            Ok(Some(target)) => Some(target),
            Ok(None) => {
                let creator = owner.principal().cloned();
                let change = Change::TopicExtend { name: name.into(), lane: lane.id(), creator };
                self.ask(now, rights.within_share(change));
                return stall.on_wait(now, &source.name, queue, NO_PARTITION_YET);
            }
            Err(refusal) => return stall.on_wait(now, &source.name, queue, refusal.message),
        };

        stall.end();
        let index = source.index_of(context.partition).unwrap_or_default();
        let mut bytes = 0;
        queue.finish_rejections(context, |letter| {
            // A queue without a dead-letter topic produces no dead letters, and never gets here.
            let target = target?;
            // Committing these dead letters triggers the run that writes the next ones.
            if bytes >= RECEIVE_BYTES
                || !appender.is_ready(lane)
                || lane.is_closed_for_move(cx.view, target)
            {
                return None;
            }
            // The dead letter may exceed the size limit for two reasons. The job may have filled a whole batch, or the
            // job's topic may allow larger batches than the dead-letter topic does.
            let (batch, copied) = letter.batch(
                &source.name,
                source.id,
                index,
                cx.config.frame_bytes_max,
                storable_bytes_max(cx.config),
            );
            bytes += batch.len();
            appender.append(cx, lane, target, Contents::Records, 1, &batch)?;
            cx.counters.queue_dead_letters += 1;
            Some(copied)
        });
    }

    fn ask(&mut self, now: Monotonic, change: Change) {
        // The backoff applies between runs. Within one run, each of this partition's queues may request a dead-letter
        // partition.
        if !self.changes.is_empty() || self.asked_at.is_none_or(|at| at + ASK_PAUSE <= now) {
            self.asked_at = Some(now);
            self.changes.push(change);
        }
    }
}
