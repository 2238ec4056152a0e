//! ShareFetch and ShareAcknowledge. Both are translated into queue fetches, which acknowledge and lease in one commit.
//!
//! A request runs as a series of sub-fetches, the first of which carries the acknowledgments. Each sub-fetch leases
//! from a few partitions that may have records. The response is sent as soon as a sub-fetch returns records. Until
//! then, the request waits on the session's watches.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::{Refusal, Reply, Request};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::{FETCH_WAIT_MS_MAX, RETRY_AFTER_MS};
use corelog_controller::LaneAssignment;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Epoch, PartitionId};
use corelog_protocol::message::{
    GROUP_NAME_BYTES_MAX, MEMBER_PARTITIONS_MAX, QUEUE_RECORDS_MAX, QueueAck, QueueFetch,
    QueueFetchReply, QueueRecord, QueueReply, QueueRequest, QueueWatch,
};

use super::queues::{ask_queue, creation, ensure_queues, partition_failure};
use super::records::{acquired_ranges, encode_batches, queue_acks};
use super::{check_group, error_of};
use crate::codec::Records;
use crate::message::{
    ShareAcknowledgeRequest, ShareAcknowledgeResponse, ShareAcknowledgeResponsePartition,
    ShareAcknowledgeResponseTopic, ShareFetchRequest, ShareFetchResponse,
    ShareFetchResponsePartition, ShareFetchResponseTopic, ShareRequestTopic,
};
use crate::share_session::{CLOSE, OPEN, TopicPartition};
use crate::translate::coordinator::{GroupFailure, WRONG_REPLY};
use crate::translate::fetch::name_leader;
use crate::translate::leaders::call_with_retries;
use crate::{Broker, KafkaError, ShareSession, ids};

/// A sub-fetch leases from min(max records / 64, max bytes / 1 MiB) partitions, clamped to between 1 and 8. A queue's
/// reply holds up to 1 MiB.
const RECORDS_PER_PARTITION_MIN: u32 = 64;
const BYTES_PER_PARTITION: u32 = 1 << 20;
const PARTITIONS_PER_ROUND_MAX: u32 = 8;
/// Every request waits at least this long, because watches take effect only while a request waits. Without any wait, a
/// session would never check an empty partition again.
const WAIT_MS_MIN: i32 = 1;
/// The requested duration of a watch. Brokers clamp it to their maximum watch duration.
const WATCH_MS: u32 = u32::MAX;
/// Estimated heap bytes of a request's state per partition, including its part of the response.
const PARTITION_BYTES: usize = 256;

const NOT_LEASED: GroupFailure = GroupFailure::new(
    KafkaError::INVALID_RECORD_STATE,
    "the member no longer holds some of these records, which may be delivered again; its other \
     answers have taken effect",
);

const fn invalid_request(message: &'static str) -> GroupFailure {
    GroupFailure::new(KafkaError::INVALID_REQUEST, message)
}

/// One request of a session.
struct SessionRequest<'a> {
    broker: &'a Broker,
    session: ShareSession,
    group: String,
    worker: u64,
    /// The client's size limit for the records in the response. The limit matters only if it is below 1 MiB, in which
    /// case a sub-fetch covers one partition.
    bytes_max: u32,
    /// Whether the request closes the session, which releases its leases in all partitions.
    is_closing: bool,
    /// The client's names for the existing partitions that it fetches or acknowledges.
    names: BTreeMap<PartitionId, (TopicPartition, LaneAssignment)>,
    /// The partitions from which this request may still lease.
    leasable: BTreeSet<PartitionId>,
    /// Unsent acknowledgments, split into parts that each fit in one fetch.
    acks: BTreeMap<PartitionId, Vec<Vec<QueueAck>>>,
    answers: BTreeMap<TopicPartition, PartitionResponse>,
    /// Whether any partition is temporarily unavailable. If so, an empty response is delayed, because the client would
    /// otherwise retry immediately.
    is_held_up: bool,
}

/// One partition's part of a response.
#[derive(Default)]
struct PartitionResponse {
    assignment: Option<LaneAssignment>,
    failure: Option<GroupFailure>,
    ack_failure: Option<GroupFailure>,
    records: Vec<QueueRecord>,
}

pub async fn share_fetch(broker: &Broker, request: ShareFetchRequest) -> ShareFetchResponse {
    match fetch(broker, request).await {
        Ok(response) => {
            ShareFetchResponse { throttle_time_ms: broker.fetch_throttle_ms(), ..response }
        }
        Err(failure) => {
            let (error_code, error_message) = error_of(Some(failure));
            ShareFetchResponse { error_code, error_message, ..Default::default() }
        }
    }
}

async fn fetch(
    broker: &Broker,
    request: ShareFetchRequest,
) -> Result<ShareFetchResponse, GroupFailure> {
    let epoch = request.share_session_epoch;
    let mut exchange = SessionRequest::begin(broker, request.group_id, request.member_id, epoch)?;
    let has_acks = |topic: &ShareRequestTopic| {
        topic.partitions.iter().any(|asked| !asked.acknowledgement_batches.is_empty())
    };
    if epoch == OPEN && request.topics.iter().any(has_acks) {
        exchange.session.lock().close();
        return Err(invalid_request("the first request of a session cannot acknowledge records"));
    }

    let wanted = {
        let mut session = exchange.session.lock();
        for topic in &request.topics {
            let name = |index| TopicPartition { topic: topic.topic_id, index };
            session
                .wanted()
                .extend(topic.partitions.iter().map(|asked| name(asked.partition_index)));
        }
        for topic in &request.forgotten_topics_data {
            for &index in &topic.partitions {
                session.wanted().remove(&TopicPartition { topic: topic.topic_id, index });
            }
        }
        if session.wanted().len() > MEMBER_PARTITIONS_MAX {
            session.close();
            return Err(invalid_request("a share session has at most 200,000 partitions"));
        }
        session.wanted().clone()
    };

    exchange.add_acks(&request.topics).await;
    if epoch == CLOSE
        || request.is_renew_ack
        || request.max_records <= 0
        || broker.withholds_records()
    {
        exchange.run_round(&[], 0).await;
    } else {
        broker.reserve(wanted.len() * PARTITION_BYTES).await;
        exchange.add_wanted(wanted);
        let wait_ms = request.max_wait_ms.clamp(WAIT_MS_MIN, FETCH_WAIT_MS_MAX.cast_signed());
        let deadline = broker.now().monotonic + Nanos::from_millis(wait_ms as u64);
        exchange.lease(request.max_records as u32, request.max_bytes.max(0) as u32, deadline).await;
    }
    Ok(exchange.respond().await)
}

pub async fn share_acknowledge(
    broker: &Broker,
    request: ShareAcknowledgeRequest,
) -> ShareAcknowledgeResponse {
    let epoch = request.share_session_epoch;
    let begun = match epoch {
        OPEN => Err(GroupFailure::new(
            KafkaError::INVALID_SHARE_SESSION_EPOCH,
            "only a fetch opens a share session",
        )),
        _ => SessionRequest::begin(broker, request.group_id, request.member_id, epoch),
    };
    let mut exchange = match begun {
        Ok(exchange) => exchange,
        Err(failure) => {
            let (error_code, error_message) = error_of(Some(failure));
            return ShareAcknowledgeResponse { error_code, error_message, ..Default::default() };
        }
    };

    exchange.add_acks(&request.topics).await;
    exchange.run_round(&[], 0).await;
    let response = exchange.respond().await;

    let partition_of = |fetched: ShareFetchResponsePartition| ShareAcknowledgeResponsePartition {
        partition_index: fetched.partition_index,
        error_code: fetched.acknowledge_error_code,
        error_message: fetched.acknowledge_error_message,
        current_leader: fetched.current_leader,
    };
    let topic_of = |topic: ShareFetchResponseTopic| ShareAcknowledgeResponseTopic {
        topic_id: topic.topic_id,
        partitions: topic.partitions.into_iter().map(partition_of).collect(),
    };
    ShareAcknowledgeResponse {
        acquisition_lock_timeout_ms: response.acquisition_lock_timeout_ms,
        responses: response.responses.into_iter().map(topic_of).collect(),
        node_endpoints: response.node_endpoints,
        ..Default::default()
    }
}

/// The id by which queues identify a member: the FNV-1a hash of its member id, never 0. All brokers must compute the
/// same value.
fn worker_of(member: &str) -> u64 {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    member.bytes().fold(0xcbf2_9ce4_8422_2325, step).max(1)
}

impl<'a> SessionRequest<'a> {
    fn begin(
        broker: &'a Broker,
        group: Option<String>,
        member: Option<String>,
        epoch: i32,
    ) -> Result<Self, GroupFailure> {
        let group = group.unwrap_or_default();
        let member = member.unwrap_or_default();
        check_group(broker, Operation::Read, &group)?;
        if !(1..=GROUP_NAME_BYTES_MAX).contains(&member.len()) {
            return Err(invalid_request("a member id has 1 to 249 bytes"));
        }

        let session = broker.share_session();
        let begun = session.lock().begin_request(&group, &member, epoch);
        begun.map_err(|error| {
            GroupFailure::new(
                error,
                "the request does not continue the share session of its connection",
            )
        })?;

        let (names, leasable, acks, answers) = Default::default();
        let worker = worker_of(&member);
        let is_closing = epoch == CLOSE;
        Ok(Self {
            broker,
            session,
            group,
            worker,
            bytes_max: 0,
            is_closing,
            names,
            leasable,
            acks,
            answers,
            is_held_up: false,
        })
    }

    fn resolve(&mut self, name: TopicPartition) -> Result<PartitionId, GroupFailure> {
        let view = self.broker.view();
        let topic = self.broker.topic_by_uuid(&view, Operation::Read, name.topic);
        let partition = topic.and_then(|topic| ids::partition(topic, name.index));
        let partition = partition.map_err(|error| {
            GroupFailure::new(error, "the partition is unknown to this broker, or forbidden")
        })?;
        self.names.insert(partition.id, (name, partition.assignment));
        Ok(partition.id)
    }

    async fn add_acks(&mut self, topics: &[ShareRequestTopic]) {
        for topic in topics {
            for asked in
                topic.partitions.iter().filter(|asked| !asked.acknowledgement_batches.is_empty())
            {
                let name = TopicPartition { topic: topic.topic_id, index: asked.partition_index };
                let is_repeated = self.answers.insert(name, PartitionResponse::default()).is_some();
                let resolved = self.resolve(name).and_then(|partition| {
                    self.acks.remove(&partition);
                    let parts = (!is_repeated).then(|| queue_acks(&asked.acknowledgement_batches)).flatten();
                    let invalid = invalid_request(
                    "acknowledgments must be ascending, with one known type for each batch or offset",
                    );
                    Ok((partition, parts.ok_or(invalid)?))
                });
                match resolved {
                    Ok((partition, parts)) => {
                        let ack_count: usize = parts.iter().map(Vec::len).sum();
                        self.broker
                            .reserve(
                                PARTITION_BYTES * parts.len()
                                    + 2 * size_of::<QueueAck>() * ack_count,
                            )
                            .await;
                        self.acks.insert(partition, parts);
                    }
                    Err(failure) => {
                        self.answers.entry(name).or_default().ack_failure = Some(failure)
                    }
                }
            }
        }
    }

    fn add_wanted(&mut self, wanted: BTreeSet<TopicPartition>) {
        for name in wanted {
            match self.resolve(name) {
                Ok(partition) => _ = self.leasable.insert(partition),
                Err(failure) => {
                    self.answers.entry(name).or_default().failure = Some(failure);
                    self.is_held_up = true;
                }
            }
        }
        let view = self.broker.view();
        let epoch_of = |partition: &PartitionId| {
            // A move to another lane counts as a change of leader.
            let LaneAssignment { lane, epoch_base } = self.names.get(partition)?.1;
            let epoch = view.last_epoch_led_elsewhere(lane).0 + u64::from(epoch_base);
            Some((*partition, Epoch(epoch)))
        };
        self.session.lock().use_partitions(self.leasable.iter().filter_map(epoch_of), view.state());
    }

    /// Runs sub-fetches until one leases records, no partition is left, or the deadline passes.
    async fn lease(&mut self, records_max: u32, bytes_max: u32, deadline: Monotonic) {
        self.bytes_max = bytes_max;
        let width = (records_max / RECORDS_PER_PARTITION_MIN).min(bytes_max / BYTES_PER_PARTITION);
        let width = width.clamp(1, PARTITIONS_PER_ROUND_MAX) as usize;
        // Start the watches before the first sub-fetch. If one partition always has records, the request never reaches
        // the wait below, and new records in the other partitions would go unnoticed.
        self.begin_watches();
        loop {
            let chosen = self.fetchable(width);
            let share = records_max / chosen.len().max(1) as u32;
            self.run_round(&chosen, share.min(QUEUE_RECORDS_MAX)).await;
            if self.answers.values().any(|answer| !answer.records.is_empty()) {
                return;
            }

            let has_work_left = !self.fetchable(1).is_empty();
            if !has_work_left && self.is_held_up {
                let pause_end =
                    self.broker.now().monotonic + Nanos::from_millis(RETRY_AFTER_MS.into());
                return self.broker.wait(pause_end.min(deadline), || false).await;
            }
            // A sub-fetch without records needs no commit, so one pass over the partitions is allowed to overrun the
            // deadline.
            if self.broker.now().monotonic >= deadline && (!has_work_left || chosen.is_empty()) {
                return;
            }
            if self.broker.now().monotonic >= deadline {
                for partition in &chosen {
                    self.leasable.remove(partition);
                }
            } else if !has_work_left {
                self.begin_watches();
                self.broker.wait(deadline, || self.session.lock().take_wake()).await;
            }
        }
    }

    fn fetchable(&self, count_max: usize) -> Vec<PartitionId> {
        let session = self.session.lock();
        session
            .fetchable()
            .filter(|partition| self.leasable.contains(partition))
            .take(count_max)
            .collect()
    }

    fn begin_watches(&self) {
        let mut session = self.session.lock();
        session.take_wake();
        for partition in session.unwatched().filter(|partition| self.leasable.contains(partition)) {
            self.broker.begin_watch(QueueWatch {
                partition,
                queue: self.group.clone(),
                wait_ms: WATCH_MS,
            });
        }
    }

    /// Sends the acknowledgments and the reports of lost fetches, and leases up to `records_max` from each chosen partition.
    async fn run_round(&mut self, chosen: &[PartitionId], records_max: u32) {
        let mut fetches = self.plan_round(chosen, records_max);
        let mut may_create = true;
        while !fetches.is_empty() {
            let request_at =
                |at: usize| Request::Queue(Box::new(QueueRequest::Fetch(fetches[at].clone())));
            let is_passing = |code| matches!(code, ErrorCode::Recovering | ErrorCode::Overloaded);
            let results =
                call_with_retries(self.broker, fetches.len(), request_at, is_passing).await;
            for (fetch, mut result) in std::mem::take(&mut fetches).into_iter().zip(results) {
                let is_missing =
                    result.as_ref().is_err_and(|refusal| refusal.code == ErrorCode::UnknownQueue);
                if is_missing && may_create && self.leasable.contains(&fetch.partition) {
                    match self.create_queue(fetch.partition).await {
                        Ok(()) => {
                            fetches.push(fetch);
                            continue;
                        }
                        // Each attempt to create a queue may take seconds, so after a failure the other partitions wait
                        // for the next request.
                        Err(refusal) => (may_create, result) = (false, Err(refusal)),
                    }
                }
                self.on_result(&fetch, result);
            }
            may_create = false;
        }
    }

    fn plan_round(&mut self, chosen: &[PartitionId], records_max: u32) -> Vec<QueueFetch> {
        let mut session = self.session.lock();
        let mut acks = std::mem::take(&mut self.acks);
        let reported = session.unreported().filter(|partition| self.leasable.contains(partition));
        let left = session.used().filter(|_| self.is_closing);
        for partition in reported.chain(left).chain(chosen.iter().copied()) {
            acks.entry(partition).or_default();
        }

        // A partition's acknowledgments may need several fetches. Only the last one leases records or leaves the queue,
        // so that all acknowledgments are applied first.
        let mut fetches = Vec::new();
        for (partition, mut parts) in acks {
            let new = |acks| QueueFetch {
                partition,
                queue: self.group.clone(),
                acks,
                worker: self.worker,
                bytes_max: self.bytes_max,
                ..QueueFetch::default()
            };
            let mut last = new(parts.pop().unwrap_or_default());
            fetches.extend(parts.into_iter().map(new));
            last.leaves = self.is_closing;
            last.records_max = if chosen.contains(&partition) { records_max } else { 0 };
            session.prepare(
                self.broker.now().monotonic,
                &mut last,
                chosen.first() == Some(&partition),
            );
            fetches.push(last);
        }
        fetches
    }

    async fn create_queue(&self, partition: PartitionId) -> Result<(), Refusal> {
        let view = self.broker.view();
        let topic =
            view.state().topic_of(partition).ok_or(corelog_api::refusal::UNKNOWN_PARTITION)?;
        let settings = ensure_queues(self.broker, &self.group, topic).await?;
        if topic.partition(0) != Some(partition) {
            ask_queue(
                self.broker,
                QueueRequest::Configure(creation(partition, &self.group, &settings)),
            )
            .await?;
        }
        Ok(())
    }

    fn on_result(&mut self, fetch: &QueueFetch, result: Result<Reply, Refusal>) {
        let result = result.and_then(|reply| match reply {
            Reply::Queue(reply) => match *reply {
                QueueReply::Fetch(reply) => Ok(reply),
                QueueReply::Describe(_) => Err(WRONG_REPLY),
            },
            _ => Err(WRONG_REPLY),
        });

        let is_stuck = match &result {
            Ok(reply) => {
                self.session.lock().on_fetched(self.broker.now().monotonic, fetch, reply);
                // The queue has a record but did not return it, because the record is isolated or is slow to read.
                fetch.records_max > 0 && reply.records.is_empty() && reply.more
            }
            Err(refusal) => {
                self.session.lock().on_refused(fetch, *refusal);
                true
            }
        };

        // Asking a stuck partition again within this request would only cause a busy loop.
        let was_leasable = is_stuck && self.leasable.remove(&fetch.partition);
        self.is_held_up |= was_leasable;
        let has_records = result.as_ref().is_ok_and(|reply| !reply.records.is_empty());
        let has_failed = result.is_err() && was_leasable;

        let Some(&(name, assignment)) = self.names.get(&fetch.partition) else { return };
        if !has_records && !has_failed && fetch.acks.is_empty() {
            return;
        }
        let answer = self.answers.entry(name).or_default();
        answer.assignment = Some(assignment);
        match result {
            Ok(QueueFetchReply { refused, mut records, .. }) => {
                answer.ack_failure =
                    answer.ack_failure.or((!refused.is_empty()).then_some(NOT_LEASED));
                answer.records.append(&mut records);
            }
            Err(refusal) => {
                let failure = partition_failure(refusal);
                answer.failure = answer.failure.or(has_failed.then_some(failure));
                if !fetch.acks.is_empty() {
                    answer.ack_failure = Some(if refusal.code == ErrorCode::UnknownQueue {
                        NOT_LEASED
                    } else {
                        failure
                    });
                }
            }
        }
    }

    async fn respond(self) -> ShareFetchResponse {
        let records = self.answers.values().flat_map(|answer| &answer.records);
        // The records are already accounted for, but the batches and the response each hold a copy.
        self.broker.reserve(records.map(QueueRecord::heap_bytes).sum()).await;

        let view = self.broker.view();
        let mut session = self.session.lock();
        let mut response = ShareFetchResponse {
            acquisition_lock_timeout_ms: session.lease_ms().cast_signed(),
            ..Default::default()
        };
        if self.is_closing {
            session.close();
        }

        for (name, mut answer) in self.answers {
            // A queue delivers retries first, and then by due time. Kafka's clients need ascending offsets.
            answer.records.sort_by_key(|record| record.offset);
            let (error_code, error_message) =
                error_of(answer.failure.filter(|_| answer.records.is_empty()));
            let (acknowledge_error_code, acknowledge_error_message) = error_of(answer.ack_failure);
            let error =
                if error_code == KafkaError::NONE { acknowledge_error_code } else { error_code };
            let leader = answer.assignment.map(|assignment| {
                name_leader(self.broker, &view, assignment, error, &mut response.node_endpoints)
            });
            let partition = ShareFetchResponsePartition {
                partition_index: name.index,
                error_code,
                error_message,
                acknowledge_error_code,
                acknowledge_error_message,
                current_leader: leader.unwrap_or_default(),
                records: Records::Bytes(encode_batches(&answer.records)),
                acquired_records: acquired_ranges(&answer.records),
            };
            match response.responses.last_mut() {
                Some(topic) if topic.topic_id == name.topic => topic.partitions.push(partition),
                _ => response.responses.push(ShareFetchResponseTopic {
                    topic_id: name.topic,
                    partitions: vec![partition],
                }),
            }
        }
        response
    }
}
