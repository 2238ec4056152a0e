//! Executes queue requests for one partition.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use corelog_api::refusal::OVERLOADED;
use corelog_api::{Caller, Refusal, Rights, Subject};
use corelog_base::account::share;
use corelog_coordinator::queue::{Availability, Fetcher, Queue, Refused};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::message::{
    CleanupPolicy, EditAction, HIDDEN_TOPIC, QUEUES_PER_TOPIC_MAX, QueueConfigure, QueueDelete,
    QueueDescribe, QueueDescribeReply, QueueEdit, QueueFetch, QueueFetchReply, QueueReply,
    QueueRequest, QueueStatus, QueueWatch, is_redrive_queue,
};
use corelog_step::Cx;

use super::partition::{ActiveQueue, PartitionQueuesHandler};
use super::waiters::{Description, Fetch, reader_of, writer_of};
use super::{charges, dead_letters, storage};
use crate::connection_of;

const UNKNOWN_QUEUE: Refusal =
    Refusal::new(ErrorCode::UnknownQueue, "the partition has no queue with this name");
const TOO_MANY: Refusal = Refusal::new(
    ErrorCode::LimitReached,
    "a topic has at most 64 queues, and one account at most 42 of them: remove some with `corelog queue delete`",
);
const REDRIVE_QUEUE: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "this queue lists the dead letters that a redrive can still send back: to drop them, trim the dead-letter topic",
);
const OWN_TOPIC: Refusal =
    Refusal::new(ErrorCode::InvalidConfig, "a queue's own topic cannot be its dead-letter topic");
const HIDDEN_TARGET: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the queue's dead-letter topic is hidden from this user: name one that it may write",
);
const ORDER_DENIED: Refusal = Refusal::denied(
    ResourceKind::Topic,
    "order by key prevents adding partitions to the topic, and so needs Alter on the topic: \
     let an admin create the queue, or grant that right",
);
const DELAY_BEYOND_RETENTION: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the topic's retention would delete every job before the queue's delay is over: shorten the \
     delay, or raise `retention.ms`",
);
const NOTHING_TO_REPLAY: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the topic has the policy queue, which removes finished jobs: a replay needs a topic with the policy delete",
);
const BACKLOG_SKIPPED: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the topic has the policy queue, so its only queue would delete the jobs that it skips: start \
     at the beginning, and purge the queue if they are not needed",
);
const OVERRIDDEN: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "a config of the share group with the queue's name overrides this setting: change or delete it with `kafka-configs \
     --entity-type groups`",
);
const TOO_MANY_WATCHES: Refusal = Refusal {
    message: "the account's watches fill its share of the shard's memory: run fewer idle workers",
    ..OVERLOADED
};

/// The result of a request. `Ok(None)` means that the request is now waiting at its queue.
type Executed = Result<Option<QueueReply>, Refusal>;

impl PartitionQueuesHandler<'_> {
    /// Executes a request, whose reply follows in a later run. Returns an error if the request was not admitted.
    pub fn execute(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: Subject,
        request: QueueRequest,
    ) -> Result<(), Refusal> {
        if let Some(refusal) = self.appender.refusal(self.context.journal) {
            return Err(refusal);
        }

        if let QueueRequest::Fetch(QueueFetch { queue, .. })
        | QueueRequest::Watch(QueueWatch { queue, .. }) = &request
            && let Some(active) = self.state.queues.get_mut(queue.as_str())
        {
            active.charges.on_worker(&subject);
        }

        // Expire leases first, so that a job cannot be acknowledged under a lease that has run out since the last run.
        self.refresh(cx);
        let (recipient, executed) = match request {
            QueueRequest::Fetch(fetch) => {
                (writer_of(caller), self.fetch(cx, caller, &subject, &fetch))
            }
            QueueRequest::Watch(watch) => {
                (reader_of(caller), self.watch(cx, caller, &subject, &watch)?)
            }
            QueueRequest::Configure(configure) => {
                (writer_of(caller), self.configure(cx, &subject, configure))
            }
            QueueRequest::Delete(delete) => (writer_of(caller), self.delete(cx, &delete)),
            QueueRequest::Edit(edit) => (writer_of(caller), self.edit(&edit)),
            QueueRequest::Describe(describe) => {
                (reader_of(caller), self.describe(cx, caller, &subject, &describe))
            }
        };

        let Some(mut result) = executed.transpose() else { return Ok(()) };
        if let Ok(QueueReply::Describe(reply)) = &mut result {
            hide_dead_letter_topics(Rights::new(&subject, cx.view.state()), reply);
        }

        let finds_nothing = match &result {
            Ok(QueueReply::Describe(_)) => false,
            Ok(QueueReply::Fetch(reply)) => !reply.refused.is_empty(),
            Err(_) => true,
        };
        // A deposed leader may not know that the queue was created or that a lease was granted, so a refusal must wait
        // for a commit. For operators' requests, `state/confirm.rs` has already confirmed the leadership.
        if finds_nothing {
            self.context.write_barrier();
        }
        self.hold(cx, recipient, result);
        Ok(())
    }

    /// Applies the acknowledgments immediately. The records are leased in the next run.
    fn fetch(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: &Subject,
        fetch: &QueueFetch,
    ) -> Executed {
        let ActiveQueue { queue, waiters, workers, .. } =
            self.state.queues.get_mut(&*fetch.queue).ok_or(UNKNOWN_QUEUE)?;
        let worker = (fetch.worker != 0).then_some(fetch.worker);
        let connection = connection_of(cx, caller);
        if let Some((worker, connection)) = worker.zip(connection) {
            queue.roster_mut().on_fetch(cx.now.monotonic, worker, connection, subject);
        }

        let refused = queue.acknowledge(&mut self.context, worker, &fetch.acks);
        cx.counters.queue_acks_refused += refused.positions.len() as u64;

        let lost = fetch.lost_start..fetch.lost_end;
        if let Some(worker) = worker.filter(|_| !lost.is_empty()) {
            waiters.on_replies_lost(worker, &lost);
            queue.on_replies_lost(&mut self.context, worker, lost);
            // The worker has reported lost replies, and this reply confirms that the report was applied. A deposed
            // leader must not send that confirmation, so make the reply wait for a commit.
            if fetch.acks.is_empty() && fetch.records_max == 0 {
                self.context.write_barrier();
            }
        }
        if let Some(worker) = worker.filter(|_| fetch.leaves) {
            queue.on_worker_gone(&mut self.context, worker);
        }
        if let Some((worker, connection)) = worker.zip(connection) {
            workers.on_contact(queue, worker, connection);
        }

        if fetch.records_max == 0 {
            // A quota may have reduced the fetch to just its acknowledgments. The client must not conclude that the
            // queue is empty.
            let more = queue.availability(&self.context) != Availability::Empty;
            let Refused { positions: refused, causes } = refused;
            let reply = QueueFetchReply { refused, causes, more, ..Default::default() };
            return Ok(Some(QueueReply::Fetch(reply)));
        }

        let &QueueFetch { number, holds_isolated, records_max, bytes_max, .. } = fetch;
        let fetcher = Fetcher { worker, number, holds_isolated };
        let arrived_at = cx.now.monotonic;
        waiters.add_fetch(Fetch {
            caller,
            connection,
            fetcher,
            refused,
            records_max,
            bytes_max,
            arrived_at,
        });
        Ok(None)
    }

    /// Executes a watch request. The outer error means that the watch is not admitted.
    fn watch(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        subject: &Subject,
        watch: &QueueWatch,
    ) -> Result<Executed, Refusal> {
        let Some(active) = self.state.queues.get_mut(&*watch.queue) else {
            return Ok(Err(UNKNOWN_QUEUE));
        };
        // The reply tells the worker that the queue exists, so the reply is held until all queue creations are
        // committed.
        if self.state.queues_changed_end > self.context.high_watermark {
            return Ok(Ok(Some(QueueReply::Fetch(QueueFetchReply::default()))));
        }
        if let Some(charge) = charges::admit_watch(cx, subject) {
            active.waiters.add_watch(self.context.now.monotonic, caller, watch.wait_ms, charge);
            return Ok(Ok(None));
        }
        // The account has too many watches, but refuse this watch only if it would have to wait. Other watches must
        // succeed, because an idle worker fetches only after a watch reports available records.
        match active.queue.availability(&self.context) {
            Availability::Empty => Err(TOO_MANY_WATCHES),
            _ => Ok(Ok(Some(QueueReply::Fetch(QueueFetchReply {
                more: true,
                ..QueueFetchReply::default()
            })))),
        }
    }

    fn configure(&mut self, cx: &Cx<'_>, subject: &Subject, request: QueueConfigure) -> Executed {
        let context = &mut self.context;
        let queues = &mut self.state.queues;
        let settings = request.settings.unwrap_or_default();
        let topic = cx.view.state().topic_of(context.partition);
        if topic.is_some_and(|topic| *topic.name == settings.dead_letter_topic) {
            return Err(OWN_TOPIC);
        }

        // Each worker sends its settings when it starts. If the queue already exists and ignores those settings, they
        // must not cause a refusal.
        let applies_settings = request.replace || !queues.contains_key(&*request.queue);
        // Clients configure partition 0 first, and copy its settings to the other partitions. An existing queue must be
        // able to spread to a new partition of its topic, even if the queue's dead letters must then wait for the
        // operator.
        let is_first_partition =
            topic.is_some_and(|topic| topic.index_of(context.partition) == Some(0));
        let is_copy = !request.replace && !is_first_partition;
        if applies_settings && !is_copy && settings.dead_letter_topic == HIDDEN_TOPIC {
            return Err(HIDDEN_TARGET);
        }

        if applies_settings && is_first_partition {
            let policy = topic.map(|topic| topic.settings.cleanup.policy);
            if request.replay && policy == Some(CleanupPolicy::Queue) {
                return Err(NOTHING_TO_REPLAY);
            }
            let retention_ms = topic.and_then(|topic| topic.settings.retention_ms);
            if retention_ms.is_some_and(|retention_ms| retention_ms <= settings.delay_ms.into()) {
                return Err(DELAY_BEYOND_RETENTION);
            }
            dead_letters::check_topic(
                cx.view.state(),
                context.partition,
                &settings.dead_letter_topic,
            )?;
            if let Some(topic) = topic.filter(|_| settings.order_by_key) {
                let existing = queues.get(&*request.queue);
                let is_ordered =
                    existing.is_some_and(|active| active.queue.settings().order_by_key);
                let rights = Rights::new(subject, cx.view.state());
                if !is_ordered && !rights.on_topic(Operation::Alter, &topic.name) {
                    return Err(ORDER_DENIED);
                }
                self.state.key_order.admit(topic, cx.now.monotonic)?;
            }
        }

        let Range { start: log_start, end } = context.readable;
        let start = if request.start_at_end { end } else { request.start.max(log_start).min(end) };
        if let Some(active) = queues.get_mut(&*request.queue) {
            if request.restart {
                active.restart(context, start, &self.state.removal);
            } else if request.replace {
                let configs = cx.view.state().group_configs(&request.queue);
                if configs.is_some_and(|configs| {
                    configs.hides_change(active.queue.own_settings(), &settings)
                }) {
                    return Err(OVERRIDDEN);
                }
                active.configure(context, settings, subject.clone());
            } else {
                return described([active.queue.status(context, 0)]);
            }
            active.follow_group_configs(cx.view.state(), context.partition);
            return changed(active.queue.status(context, 0));
        }

        if !has_place_for_queue(queues, subject, is_copy) {
            return Err(TOO_MANY);
        }
        if let Some(topic) =
            topic.filter(|topic| topic.settings.cleanup.policy == CleanupPolicy::Queue)
        {
            let existing = queues.keys().map(|name| &**name);
            storage::check_creator(
                cx,
                subject,
                topic,
                is_first_partition,
                &request.queue,
                existing,
            )?;
            if start > log_start && queues.is_empty() && !request.restart {
                return Err(BACKLOG_SKIPPED);
            }
            if is_first_partition {
                self.state.storage.admit_queue(topic, cx.now.monotonic)?;
            }
        }

        let name: Arc<str> = request.queue.into();
        if request.replay || request.restart {
            self.state.deleted.forget(context.journal, &name);
        }
        let earlier = self.state.deleted.take(&name);
        let owner = subject.clone();
        let mut queue = Queue::create(context, Arc::clone(&name), earlier, settings, owner, start);
        queue.skip_removed(context.journal, &self.state.removal);
        let mut active = ActiveQueue::new(cx, queue, subject);
        active.follow_group_configs(cx.view.state(), context.partition);
        let status = active.queue.status(context, 0);
        queues.insert(name, active);
        self.state.queues_changed_end = context.journal.end();
        changed(status)
    }

    /// Deletes a queue, and replies with its last status. The queue's waiting requests are notified once the deletion
    /// is committed.
    fn delete(&mut self, cx: &mut Cx<'_>, request: &QueueDelete) -> Executed {
        let Some(ActiveQueue { queue, waiters, .. }) = self.state.queues.remove(&*request.queue)
        else {
            return described([]);
        };
        let status = queue.status(&self.context, 0);
        queue.delete(self.context.journal, &mut self.state.deleted);
        if request.forget {
            self.state.deleted.forget(self.context.journal, &request.queue);
        }
        self.state.queues_changed_end = self.context.journal.end();
        for recipient in waiters.into_recipients() {
            self.hold(cx, recipient, Err(UNKNOWN_QUEUE));
        }
        changed(status)
    }

    fn edit(&mut self, edit: &QueueEdit) -> Executed {
        let queue = &mut self.state.queues.get_mut(&*edit.queue).ok_or(UNKNOWN_QUEUE)?.queue;
        if is_redrive_queue(&edit.queue, queue.settings()) && edit.action != EditAction::Release {
            return Err(REDRIVE_QUEUE);
        }
        let edited = queue.edit(&mut self.context, edit.action, edit.first..edit.end);
        let queues = vec![queue.status(&self.context, 0)];
        Ok(Some(QueueReply::Describe(QueueDescribeReply { queues, changed: edited > 0, edited })))
    }

    fn describe(
        &mut self,
        cx: &Cx<'_>,
        caller: Caller,
        subject: &Subject,
        request: &QueueDescribe,
    ) -> Executed {
        if request.queue.is_empty() {
            let rights = Rights::new(subject, cx.view.state());
            let queues = self.state.queues.iter();
            let visible = queues.filter(|(name, _)| rights.on_group(Operation::Describe, name));
            return described(visible.map(|(_, active)| active.queue.status(&self.context, 0)));
        }
        let Some(active) = self.state.queues.get_mut(&*request.queue) else { return described([]) };
        if request.oldest_max == 0 {
            return described([active.queue.status(&self.context, 0)]);
        }
        active.waiters.add_description(Description {
            caller,
            subject: subject.clone(),
            oldest_max: request.oldest_max,
            oldest_from: request.oldest_from,
            arrived_at: cx.now.monotonic,
        });
        Ok(None)
    }
}

/// Whether a partition accepts one more queue from this subject. A topic's readers share its queue limit.
fn has_place_for_queue(
    queues: &BTreeMap<Arc<str>, ActiveQueue>,
    subject: &Subject,
    is_copy: bool,
) -> bool {
    let account = subject.account();
    let own = queues.values().filter(|active| *active.charges.account() == account).count();
    let own_max = match subject {
        Subject::Superuser => QUEUES_PER_TOPIC_MAX,
        // Copies get a higher limit, because existing queues must be able to spread to a new partition in any order.
        // For an authenticated user, the limit stays below the maximum, because the user could claim that any queue is
        // a copy.
        Subject::Unsecured(_) if is_copy => QUEUES_PER_TOPIC_MAX,
        _ if is_copy => QUEUES_PER_TOPIC_MAX - QUEUES_PER_TOPIC_MAX / 8,
        _ => share::ceiling(QUEUES_PER_TOPIC_MAX, queues.len() - own),
    };
    own < own_max && queues.len() < QUEUES_PER_TOPIC_MAX
}

/// Replaces the names of the dead-letter topics that the client may not describe.
pub fn hide_dead_letter_topics(rights: Rights<'_>, reply: &mut QueueDescribeReply) {
    let all =
        reply.queues.iter_mut().flat_map(|status| [&mut status.settings, &mut status.own_settings]);
    for settings in all.flatten() {
        let name = &mut settings.dead_letter_topic;
        if !name.is_empty() && !rights.on_topic(Operation::Describe, name) {
            *name = HIDDEN_TOPIC.into();
        }
    }
}

fn described(statuses: impl IntoIterator<Item = QueueStatus>) -> Executed {
    let queues = statuses.into_iter().collect();
    Ok(Some(QueueReply::Describe(QueueDescribeReply { queues, changed: false, edited: 0 })))
}

fn changed(status: QueueStatus) -> Executed {
    Ok(Some(QueueReply::Describe(QueueDescribeReply {
        queues: vec![status],
        changed: true,
        edited: 0,
    })))
}
