//! OffsetCommit, OffsetFetch and OffsetDelete: committed offsets for all kinds of groups.
//!
//! The coordinator identifies partitions by id and handles one page of them at a time, so these translations resolve
//! the names and split large requests. A partition is reported as nonexistent only on the basis of a confirmed view
//! (I19).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use corelog_api::kafka_group::{
    ConsumerReply, ConsumerRequest, MemberClaim, OffsetChange, OffsetCommit, OffsetFetch,
};
use corelog_api::{Refusal, Reply};
use corelog_controller::Topic;
use corelog_controller::nodes::NO_LEADER_EPOCH;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, GROUP_PAGE_MAX, GroupOffsets, GroupReply, GroupRequest, OFFSET_TEXT_BYTES_MAX,
};

use super::classic_groups;
use super::commit_check::CommitCheck;
use super::coordinator::{
    WRONG_REPLY, ask_after_subscriptions, ask_coordinator, confirmed_live_view, coordinator_error,
    is_group_name,
};
use super::leaders::{call_coordinator, has_missed_coordinator};
use super::repeats::Repeats;
use super::start_offsets::start_offsets;
use super::transactions::view_that;
use crate::codec::Uuid;
use crate::message::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse, OffsetCommitResponseTopic, OffsetDeleteRequest, OffsetDeleteResponse,
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponseTopic,
    PartitionError, TopicErrors,
};
use crate::{Broker, KafkaError, ids};

/// The first version of OffsetCommit and OffsetFetch that supports KIP-848 and its errors.
const MEMBER_EPOCHS_FROM: i16 = 9;
/// The first version of OffsetCommit and OffsetFetch that names topics by their ids.
const TOPIC_IDS_FROM: i16 = 10;
/// The first version of OffsetFetch whose response has a group-level error. The next constant is the first version that
/// supports several groups per request.
const GROUP_ERROR_FROM: i16 = 2;
const BATCHED_FROM: i16 = 8;

/// The offset of a partition without a committed offset.
const NO_OFFSET: i64 = -1;

/// Finds a topic by id or by name, depending on the request version.
fn find_topic<'a>(
    broker: &Broker,
    view: &'a View,
    operation: Operation,
    name: &str,
    id: Uuid,
) -> Result<&'a Arc<Topic>, KafkaError> {
    match broker.version() >= TOPIC_IDS_FROM {
        true => broker.topic_by_uuid(view, operation, id),
        false => broker.topic_by_name(view, operation, name),
    }
}

fn find_partition(topic: &Topic, index: i32) -> Result<PartitionId, KafkaError> {
    ids::partition(topic, index).map(|partition| partition.id)
}

pub(super) async fn offset_commit(
    broker: &Broker,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let member = MemberClaim {
        id: request.member_id,
        instance: request.group_instance_id,
        epoch: request.generation_id_or_member_epoch,
    };
    let view = view_for_commit(broker, &request.group_id, &request.topics).await;

    // Map each partition in the request to its id or to its error. Only the partitions with an id are sent to the
    // coordinator.
    let mut changes = Vec::new();
    let mut outcomes = Vec::new();
    for topic in &request.topics {
        let view = view.as_ref().map_err(|error| *error);
        let found = view.and_then(|view| {
            find_topic(broker, view, Operation::Read, &topic.name, topic.topic_id)
        });
        for partition in &topic.partitions {
            let change = found.and_then(|topic| offset_change(topic, partition));
            outcomes.push(change.as_ref().map(OffsetChange::partition).map_err(|error| *error));
            changes.extend(change);
        }
    }

    let offsets = changes.iter().map(|change| match change {
        OffsetChange::Set(new) => (new.partition, new.offset),
        OffsetChange::Remove { partition, .. } => (*partition, Offset(0)),
    });
    let mut check = CommitCheck::of(broker, &request.group_id, offsets).await;
    changes.retain(|change| !check.errors.contains_key(&change.partition()));
    let mut errors = commit_pages(broker, &request.group_id, &member, changes, &check).await;
    errors.append(&mut check.errors);

    let mut outcomes = outcomes.into_iter();
    let mut topics = Vec::new();
    for OffsetCommitRequestTopic { name, topic_id, partitions } in request.topics {
        let answers = partitions.iter().zip(&mut outcomes).map(|(partition, outcome)| {
            let error_code = match outcome {
                Ok(id) => errors.get(&id).copied().unwrap_or(KafkaError::NONE),
                Err(error) => error,
            };
            PartitionError { partition_index: partition.partition_index, error_code }
        });
        topics.push(OffsetCommitResponseTopic { name, topic_id, partitions: answers.collect() });
    }
    OffsetCommitResponse { topics, ..Default::default() }
}

/// Returns the shard's view if it contains all partitions of the commit, as it usually does. Otherwise returns a
/// confirmed view.
async fn view_for_commit(
    broker: &Broker,
    group: &str,
    topics: &[OffsetCommitRequestTopic],
) -> Result<Arc<View>, KafkaError> {
    broker.require_group(Operation::Read, group)?;
    let is_known = |view: &View, wanted: &OffsetCommitRequestTopic| {
        find_topic(broker, view, Operation::Read, &wanted.name, wanted.topic_id).is_ok_and(
            |topic| {
                let mut indexes =
                    wanted.partitions.iter().map(|partition| partition.partition_index);
                indexes.all(|index| find_partition(topic, index).is_ok())
            },
        )
    };
    view_that(broker, |view| topics.iter().all(|wanted| is_known(view, wanted))).await
}

pub(super) fn offset_change(
    topic: &Topic,
    wanted: &OffsetCommitRequestPartition,
) -> Result<OffsetChange, KafkaError> {
    let partition = find_partition(topic, wanted.partition_index)?;
    let text = wanted.committed_metadata.as_deref().unwrap_or_default();
    if text.len() > OFFSET_TEXT_BYTES_MAX {
        return Err(KafkaError::OFFSET_METADATA_TOO_LARGE);
    }
    // Kafka stores a negative offset as is, and its clients interpret it as "no offset".
    let Ok(offset) = u64::try_from(wanted.committed_offset) else {
        let means_end = wanted.committed_offset == NO_OFFSET;
        return Ok(OffsetChange::Remove { partition, means_end });
    };
    Ok(OffsetChange::Set(CommittedOffset {
        partition,
        offset: Offset(offset),
        leader_epoch: Epoch(u64::try_from(wanted.committed_leader_epoch).unwrap_or(0)),
        text: text.to_owned(),
        ..CommittedOffset::default()
    }))
}

/// Commits one page at a time, stopping at the first page that fails. Returns the errors of the failed partitions.
async fn commit_pages(
    broker: &Broker,
    group: &str,
    member: &MemberClaim,
    changes: Vec<OffsetChange>,
    check: &CommitCheck,
) -> BTreeMap<PartitionId, KafkaError> {
    let mut errors = BTreeMap::new();
    let mut failure = (!is_group_name(group)).then_some(KafkaError::INVALID_GROUP_ID);
    let mut rest = changes.into_iter().peekable();
    while rest.peek().is_some() {
        let changes: Vec<_> = rest.by_ref().take(GROUP_PAGE_MAX).collect();
        let partitions: Vec<_> = changes.iter().map(OffsetChange::partition).collect();
        if failure.is_none() {
            let bounds = check.bounds_of(partitions.iter().copied());
            let commit =
                ConsumerRequest::Commit(OffsetCommit { member: member.clone(), changes, bounds });
            match ask_coordinator(broker, group, commit).await {
                Ok(ConsumerReply::OffsetsChanged { refused }) => {
                    let too_large = KafkaError::INVALID_COMMIT_OFFSET_SIZE;
                    errors.extend(refused.into_iter().map(|partition| (partition, too_large)));
                }
                Ok(ConsumerReply::CommitRefused(error)) => {
                    failure = Some(classic_groups::error_code(error))
                }
                Ok(_) => failure = Some(coordinator_error(WRONG_REPLY)),
                Err(refusal) => failure = Some(commit_error(refusal, broker.version())),
            }
        }
        // The pages after a failed one are not sent, and get the same error.
        if let Some(error) = failure {
            errors.extend(partitions.into_iter().map(|partition| (partition, error)));
        }
    }
    errors
}

fn commit_error(refusal: Refusal, version: i16) -> KafkaError {
    match refusal.code {
        ErrorCode::UnknownGroup | ErrorCode::StaleMemberEpoch if version < MEMBER_EPOCHS_FROM => {
            KafkaError::ILLEGAL_GENERATION
        }
        _ => coordinator_error(refusal),
    }
}

pub(super) async fn offset_fetch(
    broker: &Broker,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    // Use a confirmed view. With an outdated view, a new topic would appear to have no offsets, or would get the
    // offsets of a deleted topic with the same name.
    let view =
        confirmed_live_view(broker).await.map(|live| live.view).map_err(|failure| failure.error);
    let view = view.as_deref().map_err(|error| *error);
    if broker.version() >= BATCHED_FROM {
        let mut groups = Vec::new();
        let mut repeats = Repeats::new();
        for wanted in request.groups {
            if repeats.admit(wanted.group_id.clone()) {
                groups.push(fetch_group(broker, view, wanted, request.require_stable).await);
            }
        }
        return OffsetFetchResponse { groups, ..Default::default() };
    }

    let topics = request.topics.map(|topics| {
        let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..Default::default()
        });
        topics.collect()
    });
    let wanted =
        OffsetFetchRequestGroup { group_id: request.group_id, topics, ..Default::default() };
    let group = fetch_group(broker, view, wanted, request.require_stable).await;
    OffsetFetchResponse { topics: group.topics, error_code: group.error_code, ..Default::default() }
}

async fn fetch_group(
    broker: &Broker,
    view: Result<&View, KafkaError>,
    wanted: OffsetFetchRequestGroup,
    requires_stable: bool,
) -> OffsetFetchResponseGroup {
    let listed = wanted.topics.iter().flatten();
    let partitions: usize = listed.clone().map(|topic| topic.partition_indexes.len()).sum();
    broker.reserve(partitions * size_of::<OffsetFetchResponsePartition>()).await;
    let allowed = broker.require_group(Operation::Describe, &wanted.group_id);
    let result = match allowed.map_err(KafkaError::from).and(view) {
        Ok(view) => fetch_topics(broker, view, &wanted, requires_stable).await,
        Err(error) => Err(error),
    };
    let group_id = wanted.group_id.clone();
    match result {
        Ok(topics) => OffsetFetchResponseGroup { group_id, topics, error_code: KafkaError::NONE },
        Err(error) => {
            let is_relayed = is_relayed(broker, &member_of(&wanted), requires_stable);
            let (error_code, of_partitions) = errors_of_failed_fetch(broker, error, is_relayed);
            let topics = of_partitions.into_iter().flat_map(|error| {
                let failed = move |topic| answer_topic(topic, |index| without_offset(index, error));
                listed.clone().map(failed)
            });
            OffsetFetchResponseGroup { group_id, topics: topics.collect(), error_code }
        }
    }
}

fn member_of(wanted: &OffsetFetchRequestGroup) -> Option<MemberClaim> {
    (wanted.member_id.is_some() || wanted.member_epoch >= 0).then(|| MemberClaim {
        id: wanted.member_id.clone().unwrap_or_default(),
        instance: None,
        epoch: wanted.member_epoch,
    })
}

/// Whether a broker that is not the coordinator should forward this fetch to the coordinator.
///
/// Forwarding is needed for librdkafka's admin client. That client keeps using a former coordinator as long as the
/// broker is up, and it crashes on `NOT_COORDINATOR`. We recognize the admin client because its requests name no member
/// and, by default, do not require stable offsets.
fn is_relayed(broker: &Broker, member: &Option<MemberClaim>, requires_stable: bool) -> bool {
    let may_be_admin = broker.client_family().is_librdkafka() && member.is_none();
    may_be_admin && !requires_stable
}

/// Returns the group-level error, and the per-partition error if the response lists partitions.
fn errors_of_failed_fetch(
    broker: &Broker,
    error: KafkaError,
    is_relayed: bool,
) -> (KafkaError, Option<KafkaError>) {
    let error = match error {
        _ if is_relayed && has_missed_coordinator(error) => {
            KafkaError::COORDINATOR_LOAD_IN_PROGRESS
        }
        // Java clients before 3.9 throw an exception on `COORDINATOR_NOT_AVAILABLE`, but look up the coordinator again
        // on `NOT_COORDINATOR`.
        KafkaError::COORDINATOR_NOT_AVAILABLE => KafkaError::NOT_COORDINATOR,
        error => error,
    };
    let is_transient =
        matches!(error, KafkaError::NOT_COORDINATOR | KafkaError::COORDINATOR_LOAD_IN_PROGRESS);

    let of_partitions = if broker.version() < GROUP_ERROR_FROM {
        Some(error)
    } else if is_transient && broker.client_family().is_librdkafka() {
        // This is the only error that always makes librdkafka retry. After any other error, it may keep its assigned
        // partitions but never read them.
        Some(KafkaError::UNSTABLE_OFFSET_COMMIT)
    } else {
        // Repeat a transient error on each partition, because Sarama checks only the partition errors.
        is_transient.then_some(error)
    };
    (error, of_partitions)
}

async fn fetch_topics(
    broker: &Broker,
    view: &View,
    wanted: &OffsetFetchRequestGroup,
    requires_stable: bool,
) -> Result<Vec<OffsetFetchResponseTopic>, KafkaError> {
    let mut reader =
        OffsetReader::new(broker, &wanted.group_id, member_of(wanted), requires_stable);
    let Some(listed) = &wanted.topics else {
        reader.read(None).await?;
        return Ok(answer_all(broker, view, &reader));
    };

    let find = |topic: &OffsetFetchRequestTopics| {
        find_topic(broker, view, Operation::Describe, &topic.name, topic.topic_id)
    };
    let mut partitions = BTreeSet::new();
    for topic in listed {
        let Ok(found) = find(topic) else { continue };
        let indexes = topic.partition_indexes.iter();
        partitions.extend(indexes.filter_map(|index| find_partition(found, *index).ok()));
    }
    // Even a request without partitions must find out whether this broker is the coordinator.
    let mut rest = partitions.into_iter().peekable();
    loop {
        reader.read(Some(rest.by_ref().take(GROUP_PAGE_MAX).collect())).await?;
        if rest.peek().is_none() {
            break;
        }
    }

    let mut topics = Vec::new();
    let mut repeats = Repeats::new();
    for topic in listed {
        let found = find(topic);
        let mut topic = OffsetFetchRequestTopics::clone(topic);
        topic.partition_indexes.retain(|index| {
            let partition = found.ok().and_then(|found| find_partition(found, *index).ok());
            partition.is_none_or(|partition| repeats.admit(partition))
        });
        let committed = |index| reader.offsets.get(&find_partition(found.ok()?, index).ok()?);
        let texts = topic.partition_indexes.iter().filter_map(|index| committed(*index));
        broker.reserve(texts.map(|offset| offset.text.len()).sum()).await;
        // An unknown name is not an error.
        let error = found.err().filter(|error| *error != KafkaError::UNKNOWN_TOPIC_OR_PARTITION);
        topics.push(answer_topic(&topic, |index| {
            match found.and_then(|found| find_partition(found, index)) {
                Ok(partition) => reader.answer(view, partition, index),
                Err(_) => without_offset(index, error.unwrap_or_default()),
            }
        }));
    }
    Ok(topics)
}

/// Collects offsets of one group from its coordinator.
struct OffsetReader<'a> {
    broker: &'a Broker,
    group: &'a str,
    member: Option<MemberClaim>,
    offsets: BTreeMap<PartitionId, CommittedOffset>,
    /// The partitions whose offset a transaction may be about to change. `None` if the client does not require stable
    /// offsets.
    unstable: Option<BTreeSet<PartitionId>>,
}

impl<'a> OffsetReader<'a> {
    fn new(
        broker: &'a Broker,
        group: &'a str,
        member: Option<MemberClaim>,
        requires_stable: bool,
    ) -> Self {
        Self {
            broker,
            group,
            member,
            offsets: BTreeMap::new(),
            unstable: requires_stable.then(BTreeSet::new),
        }
    }

    fn answer(
        &self,
        view: &View,
        partition: PartitionId,
        index: i32,
    ) -> OffsetFetchResponsePartition {
        match self.offsets.get(&partition) {
            _ if self.unstable.as_ref().is_some_and(|all| all.contains(&partition)) => {
                without_offset(index, KafkaError::UNSTABLE_OFFSET_COMMIT)
            }
            Some(offset) => with_offset(index, offset, self.leader_epoch(view, offset)),
            None => without_offset(index, KafkaError::NONE),
        }
    }

    /// Returns the leader epoch of a committed offset, or `None` if that epoch is above the epoch that Metadata reports
    /// to this client.
    ///
    /// A client that has seen the higher epoch may ignore the partition's leader until Metadata reports that epoch too.
    /// Metadata may never do so. In a single-replica lane, for example, each startup increases the epoch stored in
    /// batches, but not the epoch in Metadata.
    fn leader_epoch(&self, view: &View, committed: &CommittedOffset) -> Option<i32> {
        // A stored 0 means unknown.
        let epoch = i32::try_from(committed.leader_epoch.0).ok().filter(|epoch| *epoch > 0)?;

        let topic = view.state().topic_of(committed.partition)?;
        let assignment = topic.assignment(committed.partition)?;
        let reported = self.broker.client_family().leader_epoch(view, assignment);
        let is_ahead = reported != NO_LEADER_EPOCH && epoch > reported;
        (!is_ahead).then_some(epoch)
    }

    /// Reads all pages for these partitions, which must be in ascending order. `None` means all of the group's
    /// partitions.
    async fn read(&mut self, partitions: Option<Vec<PartitionId>>) -> Result<(), KafkaError> {
        if !is_group_name(self.group) {
            return Ok(());
        }
        let is_relayed = is_relayed(self.broker, &self.member, self.unstable.is_some());
        match self.read_here(&partitions).await {
            Err(error) if is_relayed && has_missed_coordinator(error) => {
                self.read_elsewhere(partitions.as_deref()).await
            }
            result => result,
        }
    }

    /// Asks the coordinator on another broker. Only native requests can be forwarded, and a native request pages
    /// through all of a group's partitions.
    async fn read_elsewhere(&mut self, wanted: Option<&[PartitionId]>) -> Result<(), KafkaError> {
        let mut next = wanted.map_or(Some(PartitionId(0)), |wanted| wanted.first().copied());
        while let Some(first) = next {
            let request = GroupRequest::Offsets(GroupOffsets { group: self.group.into(), first });
            let page = match call_coordinator(self.broker, request).await {
                Some(Ok(Reply::Group(reply))) => match *reply {
                    GroupReply::Offsets(page) => page,
                    _ => return Err(coordinator_error(WRONG_REPLY)),
                },
                Some(Ok(_)) => return Err(coordinator_error(WRONG_REPLY)),
                Some(Err(Refusal { code: ErrorCode::UnknownGroup, .. })) => return Ok(()),
                Some(Err(refusal)) => return Err(coordinator_error(refusal)),
                None => return Err(KafkaError::NOT_COORDINATOR),
            };

            let last = page.partitions.last().map(|partition| partition.id).filter(|_| page.more);
            next = last.and_then(|last| match wanted {
                Some(wanted) => wanted.iter().copied().find(|partition| *partition > last),
                None => last.0.checked_add(1).map(PartitionId),
            });
            let offsets = page.partitions.into_iter().filter_map(|partition| partition.committed);
            self.offsets.extend(offsets.map(|offset| (offset.partition, offset)));
        }
        Ok(())
    }

    async fn read_here(&mut self, partitions: &Option<Vec<PartitionId>>) -> Result<(), KafkaError> {
        let mut first = PartitionId(0);
        loop {
            let fetch =
                OffsetFetch { member: self.member.clone(), partitions: partitions.clone(), first };
            let request = ConsumerRequest::FetchOffsets(fetch);
            let reply = ask_coordinator(self.broker, self.group, request).await;
            let ConsumerReply::Offsets { offsets, more, unstable, unstarted } =
                reply.map_err(coordinator_error)?
            else {
                return Err(coordinator_error(WRONG_REPLY));
            };
            if let Some(all) = &mut self.unstable {
                all.extend(unstable);
            }
            let next = offsets.last().and_then(|last| last.partition.0.checked_add(1));
            self.offsets.extend(offsets.into_iter().map(|offset| (offset.partition, offset)));
            match next {
                Some(next) if more => first = PartitionId(next),
                _ => {
                    let starts = start_offsets(self.broker, unstarted).await;
                    self.offsets.extend(starts.map(|offset| (offset.partition, offset)));
                    return Ok(());
                }
            }
        }
    }
}

/// Returns all offsets by topic. A partition missing from the confirmed view was either deleted or created after the
/// request.
fn answer_all(
    broker: &Broker,
    view: &View,
    reader: &OffsetReader<'_>,
) -> Vec<OffsetFetchResponseTopic> {
    let mut topics = BTreeMap::new();
    for id in reader.offsets.keys() {
        let Some(topic) = view.state().topic_of(*id) else { continue };
        let Some(index) = topic.index_of(*id) else { continue };
        if !broker.rights(view).on_topic(Operation::Describe, &topic.name) {
            continue;
        }
        let answer = topics.entry(topic.id).or_insert_with(|| OffsetFetchResponseTopic {
            name: topic.name.to_string(),
            topic_id: ids::topic_uuid(broker.cluster(), topic),
            partitions: Vec::new(),
        });
        answer.partitions.push(reader.answer(view, *id, index.cast_signed()));
    }
    topics.into_values().collect()
}

fn answer_topic(
    topic: &OffsetFetchRequestTopics,
    answer: impl FnMut(i32) -> OffsetFetchResponsePartition,
) -> OffsetFetchResponseTopic {
    OffsetFetchResponseTopic {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.iter().copied().map(answer).collect(),
    }
}

fn with_offset(
    partition_index: i32,
    committed: &CommittedOffset,
    epoch: Option<i32>,
) -> OffsetFetchResponsePartition {
    OffsetFetchResponsePartition {
        partition_index,
        committed_offset: i64::try_from(committed.offset.0).unwrap_or(i64::MAX),
        committed_leader_epoch: epoch.unwrap_or(NO_LEADER_EPOCH),
        metadata: Some(committed.text.clone()),
        error_code: KafkaError::NONE,
    }
}

fn without_offset(partition_index: i32, error_code: KafkaError) -> OffsetFetchResponsePartition {
    OffsetFetchResponsePartition {
        partition_index,
        committed_offset: NO_OFFSET,
        committed_leader_epoch: NO_LEADER_EPOCH,
        metadata: Some(String::new()),
        error_code,
    }
}

pub(super) async fn offset_delete(
    broker: &Broker,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    match delete_offsets(broker, request).await {
        Ok(topics) => OffsetDeleteResponse { topics, ..Default::default() },
        Err(error_code) => OffsetDeleteResponse { error_code, ..Default::default() },
    }
}

async fn delete_offsets(
    broker: &Broker,
    request: OffsetDeleteRequest,
) -> Result<Vec<TopicErrors>, KafkaError> {
    broker.require_group(Operation::Delete, &request.group_id)?;
    if !is_group_name(&request.group_id) {
        return Err(KafkaError::INVALID_GROUP_ID);
    }
    let view = confirmed_live_view(broker).await.map_err(|failure| failure.error)?.view;
    let find = |name: &str, index| {
        find_partition(broker.topic_by_name(&view, Operation::Read, name)?, index)
    };
    let mut partitions = BTreeSet::new();
    for topic in &request.topics {
        let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
        partitions.extend(indexes.filter_map(|index| find(&topic.name, index).ok()));
    }

    // Even a request without partitions must find out whether the group exists.
    let mut subscribed = BTreeSet::new();
    let mut rest = partitions.into_iter().peekable();
    loop {
        let page = ConsumerRequest::DeleteOffsets(rest.by_ref().take(GROUP_PAGE_MAX).collect());
        let reply = ask_after_subscriptions(broker, &request.group_id, page).await;
        match reply.map_err(coordinator_error)? {
            ConsumerReply::OffsetsChanged { refused } => subscribed.extend(refused),
            _ => return Err(coordinator_error(WRONG_REPLY)),
        }
        if rest.peek().is_none() {
            break;
        }
    }

    let mut topics = Vec::new();
    for topic in request.topics {
        let partitions = topic.partitions.iter().map(|partition| {
            let partition_index = partition.partition_index;
            let error_code = match find(&topic.name, partition_index) {
                Ok(id) if subscribed.contains(&id) => KafkaError::GROUP_SUBSCRIBED_TO_TOPIC,
                Ok(_) => KafkaError::NONE,
                Err(error) => error,
            };
            PartitionError { partition_index, error_code }
        });
        let partitions = partitions.collect();
        topics.push(TopicErrors { name: topic.name, partitions });
    }
    Ok(topics)
}
