//! CreateTopics, DeleteTopics and CreatePartitions.
//!
//! The checks run in the same order as in Kafka, so a request with two mistakes gets the error that its client expects.
//! The controller makes the final decision. The response is sent once the changes have taken effect, regardless of the
//! request's timeout.

use std::collections::BTreeSet;

use corelog_api::{AdminRequest, TopicEdit, TopicInLanes, new_topic_configs};
use corelog_controller::{TopicConfigs, View};
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{LaneId, TopicId};
use corelog_protocol::message::{
    ConfigAction, KAFKA_FACTOR_CONFIG, PARTITIONS_PER_TOPIC_MAX, TopicAlter, TopicChanges,
    TopicConfig, TopicCreate, TopicDelete, TopicSettings, check_topic_name, is_state_topic,
};

use super::alter_configs::check_config;
use super::assignments::{Assigner, invalid_assignment};
use super::changes::{CHANGES_AT_ONCE, Failure, confirmed_view, error_of, make_changes, repeated};
use super::describe_configs::{CONFIG_BYTES, topic_configs};
use super::leaders::is_empty;
use crate::codec::Uuid;
use crate::message::{
    CreatePartitionsRequest, CreatePartitionsRequestTopic, CreatePartitionsResponse,
    CreatePartitionsResponseTopicResult, CreateTopicsRequest, CreateTopicsRequestCreatableTopic,
    CreateTopicsResponse, CreateTopicsResponseCreatableTopicConfigs,
    CreateTopicsResponseCreatableTopicResult, DeleteTopicsRequest,
    DeleteTopicsRequestDeleteTopicState, DeleteTopicsResponse,
    DeleteTopicsResponseDeletableTopicResult,
};
use crate::{Broker, KafkaError, ids};

/// The partition count or replication factor that means "use the broker's default".
const DEFAULT: i32 = -1;
/// The first version of CreateTopics whose response has the configs of the new topics.
const LISTS_CONFIGS_FROM: i16 = 5;

/// A topic that has passed the checks.
struct NewTopic {
    create: TopicCreate,
    configs: TopicConfigs,
    /// The lanes for the topic's partitions. Empty if the controller chooses the lanes.
    lanes: Vec<LaneId>,
}

/// Returns the request that makes a change, or its dry run. Without `lanes`, the controller places the new partitions.
fn request_for(edit: TopicEdit, lanes: Vec<LaneId>, validate_only: bool) -> AdminRequest {
    match edit {
        edit if validate_only => AdminRequest::TopicCheck(edit),
        edit if !lanes.is_empty() => AdminRequest::TopicInLanes(TopicInLanes { edit, lanes }),
        TopicEdit::Create(create) => AdminRequest::call(create),
        TopicEdit::Alter(alter) => AdminRequest::call(alter),
    }
}

/// Returns the request that auto-creates a topic with the default settings.
pub(super) fn creation_with_defaults(broker: &Broker, name: &str) -> TopicCreate {
    let settings = TopicSettings::new(broker.settings().default_partitions);
    TopicCreate { name: name.into(), settings, configs: Vec::new(), timeout_ms: 0 }
}

pub(super) async fn create_topics(
    broker: &Broker,
    request: CreateTopicsRequest,
) -> CreateTopicsResponse {
    let view = confirmed_view(broker).await;
    let (topics, duplicates) = without_duplicates(request.topics, |topic| topic.name.clone());
    let mut assigner = None;
    let mut checked: Vec<Result<NewTopic, Failure>> = Vec::new();
    for topic in &topics {
        let check = async {
            broker.require_creation(&topic.name)?;
            let view = view.as_ref().map_err(Failure::clone)?;
            check_unique(&duplicates, &topic.name)?;
            check_new_topic(broker, view, &mut assigner, topic).await
        };
        checked.push(check.await);
    }

    // Reserve the memory for the response before any topic is created.
    let lists_configs = broker.version() >= LISTS_CONFIGS_FROM;
    if lists_configs && let Ok(view) = &view {
        let per_topic =
            CONFIG_BYTES * topic_configs(broker, view, &TopicConfigs::default()).count();
        broker.reserve(per_topic * checked.iter().flatten().count()).await;
    }
    let changes = checked.iter().map(|topic| {
        let NewTopic { create, lanes, .. } = topic.as_ref().map_err(Failure::clone)?;
        Ok(request_for(TopicEdit::Create(create.clone()), lanes.clone(), request.validate_only))
    });
    let results = make_changes(broker, changes).await;

    let mut response = CreateTopicsResponse::default();
    for ((topic, checked), result) in topics.iter().zip(checked).zip(results) {
        let mut answer = CreateTopicsResponseCreatableTopicResult {
            name: topic.name.clone(),
            configs: Some(Vec::new()),
            ..Default::default()
        };
        if let (Ok(view), Ok(new), Ok(id)) = (&view, checked, &result) {
            answer.num_partitions = new.create.settings.partitions.cast_signed();
            let copies = view.state().new_topic_replicas();
            answer.replication_factor = new.configs.listed_replicas_max().min(copies.into()) as i16;
            if lists_configs {
                answer.configs = Some(created_configs(broker, view, &new.configs));
            }
            if let Some(id) = *id {
                answer.topic_id = ids::uuid_of(broker.cluster(), id, 0);
                warn_of_missing_replicas(topic, answer.replication_factor);
            }
        }
        (answer.error_code, answer.error_message) = error_of(result);
        response.topics.push(answer);
    }
    response
}

/// Validates one new topic. `assigner` is created when the first topic with explicit assignments is checked.
async fn check_new_topic<'v>(
    broker: &Broker,
    view: &'v View,
    assigner: &mut Option<Assigner<'v>>,
    topic: &CreateTopicsRequestCreatableTopic,
) -> Result<NewTopic, Failure> {
    check_name(&topic.name)?;
    if is_state_topic(&topic.name) {
        return Err(corelog_api::refusal::INTERNAL_TOPIC.into());
    }
    if view.topic(&topic.name).is_some() {
        // Kafka's own tools and some clients look for these words.
        let message = format!("Topic '{}' already exists.", topic.name);
        return Err(Failure::new(KafkaError::TOPIC_ALREADY_EXISTS, message));
    }

    let mut create = creation_with_defaults(broker, &topic.name);
    for config in &topic.configs {
        let Some(value) = &config.value else {
            return Err(Failure::of_config(
                KafkaError::INVALID_CONFIG,
                &config.name,
                "its value is null",
            ));
        };
        check_config(&config.name, ConfigAction::Set, value)?;
        // If a name is repeated, the last value wins.
        create.configs.retain(|earlier| earlier.name != config.name);
        create.configs.push(TopicConfig { name: config.name.clone(), value: value.clone() });
    }
    let pool = new_topic_configs(&create)?.pool();

    let mut lanes = Vec::new();
    let (partitions, factor) = match topic.assignments.first() {
        None => {
            check_replicas(view, topic.replication_factor)?;
            (topic.num_partitions, usize::try_from(topic.replication_factor).ok())
        }
        Some(first) => {
            let factor = first.broker_ids.len();
            let assignments = sorted_assignments(topic)?;
            let assigner = assigner.get_or_insert_with(|| Assigner::new(view));
            lanes = assigner.choose_lanes(broker, pool, &[], factor, &assignments).await?;
            (lanes.len() as i32, Some(factor))
        }
    };
    if let Some(factor) = factor {
        let config = TopicConfig { name: KAFKA_FACTOR_CONFIG.into(), value: factor.to_string() };
        create.configs.push(config);
    }
    let retention_ms = broker.identity().default_retention_ms;
    let configs = new_topic_configs(&create)?.with_default_retention(&create.name, retention_ms);

    create.settings.partitions = match u32::try_from(partitions) {
        _ if partitions == DEFAULT => create.settings.partitions,
        Ok(count @ 1..=PARTITIONS_PER_TOPIC_MAX) => count,
        Ok(1..) => return Err(Failure::new(KafkaError::POLICY_VIOLATION, partition_limit())),
        _ => return Err(Failure::new(KafkaError::INVALID_PARTITIONS, partition_limit())),
    };
    Ok(NewTopic { create, configs, lanes })
}

pub(super) fn check_name(name: &str) -> Result<(), Failure> {
    check_topic_name(name)
        .map_err(|error| Failure::new(KafkaError::INVALID_TOPIC_EXCEPTION, error.to_string()))
}

fn partition_limit() -> String {
    format!("a topic has 1 to {PARTITIONS_PER_TOPIC_MAX} partitions")
}

/// Checks the requested replication factor. A topic's actual replication factor is always that of its lanes. A client
/// may ask for fewer replicas, and then sees only that many. A client may also ask a standalone broker for more
/// replicas, because Kafka Connect and other tools ask for 3 by default and would otherwise not work against a
/// standalone broker.
fn check_replicas(view: &View, wanted: i16) -> Result<(), Failure> {
    let real = i32::from(view.state().new_topic_replicas());
    match i32::from(wanted) {
        DEFAULT => Ok(()),
        wanted @ 1.. if wanted <= real || view.state().has_lone_broker() => Ok(()),
        _ => Err(Failure::new(
            KafkaError::INVALID_REPLICATION_FACTOR,
            format!(
                "the replication factor must be -1, or 1 to {real}: each topic of this cluster has {real} replicas"
            ),
        )),
    }
}

fn warn_of_missing_replicas(topic: &CreateTopicsRequestCreatableTopic, replicas: i16) {
    if topic.replication_factor > replicas {
        tracing::warn!(
            topic = topic.name,
            requested = topic.replication_factor,
            "created a topic with one replica, although its client asked for more: this is the only broker"
        );
    }
}

/// Returns each partition's nodes, in partition order.
fn sorted_assignments(topic: &CreateTopicsRequestCreatableTopic) -> Result<Vec<&[i32]>, Failure> {
    if topic.num_partitions != DEFAULT || i32::from(topic.replication_factor) != DEFAULT {
        return Err(Failure::invalid_request(
            "with assignments, the number of partitions and the replication factor must be -1",
        ));
    }
    if topic.assignments.len() > PARTITIONS_PER_TOPIC_MAX as usize {
        return Err(Failure::new(KafkaError::POLICY_VIOLATION, partition_limit()));
    }

    let mut sorted: Vec<_> = topic.assignments.iter().collect();
    sorted.sort_by_key(|assignment| assignment.partition_index);
    if !sorted.iter().zip(0..).all(|(assignment, index)| assignment.partition_index == index) {
        return Err(invalid_assignment("assignments must name each partition once, starting at 0"));
    }
    Ok(sorted.into_iter().map(|assignment| &assignment.broker_ids[..]).collect())
}

fn created_configs(
    broker: &Broker,
    view: &View,
    configs: &TopicConfigs,
) -> Vec<CreateTopicsResponseCreatableTopicConfigs> {
    let mut created = Vec::new();
    for config in topic_configs(broker, view, configs) {
        created.push(CreateTopicsResponseCreatableTopicConfigs {
            name: config.name.into(),
            value: config.value,
            config_source: config.source as i8,
            read_only: config.is_read_only,
            ..Default::default()
        });
    }
    created
}

pub(super) async fn delete_topics(
    broker: &Broker,
    request: DeleteTopicsRequest,
) -> DeleteTopicsResponse {
    let view = confirmed_view(broker).await;
    let cluster = broker.cluster();
    let by_name =
        |name| DeleteTopicsRequestDeleteTopicState { name: Some(name), ..Default::default() };
    let topics = request.topic_names.into_iter().map(by_name).chain(request.topics).collect();
    let key = |topic: &DeleteTopicsRequestDeleteTopicState| (topic.name.clone(), topic.topic_id.0);
    let (topics, duplicates) = without_duplicates(topics, key);
    let deletion = |topic: &DeleteTopicsRequestDeleteTopicState| {
        if let Some(name) = &topic.name {
            broker.require_topic(Operation::Delete, name)?;
        }
        let view = view.as_ref().map_err(Failure::clone)?;
        check_unique(&duplicates, &key(topic))?;
        match (&topic.name, topic.topic_id != Uuid::default()) {
            (Some(name), false) => {
                broker.topic_by_name(view, Operation::Delete, name).map_err(Failure::of_lookup)?;
                Ok(AdminRequest::call(TopicDelete {
                    name: name.clone(),
                    timeout_ms: 0,
                    purge: false,
                }))
            }
            (None, true) => match broker.topic_by_uuid(view, Operation::Delete, topic.topic_id) {
                Ok(found) => Ok(AdminRequest::TopicDeleteById(found.id)),
                Err(code) => Err(Failure::of_lookup(code)),
            },
            _ => Err(Failure::invalid_request("name a topic either by its name or by its id")),
        }
    };
    let results = make_changes(broker, topics.iter().map(deletion)).await;

    let topic_of = |id: TopicId| view.as_ref().ok()?.state().topic_with_id(id);
    let mut response = DeleteTopicsResponse::default();
    for (topic, result) in topics.into_iter().zip(results) {
        let deleted = result.as_ref().ok().copied().flatten().and_then(topic_of);
        let (mut error_code, error_message) = error_of(result);
        if topic.name.is_none() && error_code == KafkaError::UNKNOWN_TOPIC_OR_PARTITION {
            error_code = KafkaError::UNKNOWN_TOPIC_ID;
        }
        response.responses.push(DeleteTopicsResponseDeletableTopicResult {
            name: topic.name.or_else(|| Some(deleted?.name.to_string())),
            topic_id: deleted.map_or(topic.topic_id, |deleted| ids::topic_uuid(cluster, deleted)),
            error_code,
            error_message,
        });
    }
    response
}

pub(super) async fn create_partitions(
    broker: &Broker,
    request: CreatePartitionsRequest,
) -> CreatePartitionsResponse {
    let view = confirmed_view(broker).await;
    let (topics, duplicates) = without_duplicates(request.topics, |topic| topic.name.clone());
    let mut assigner = None;
    let mut results = Vec::new();
    for chunk in topics.chunks(CHANGES_AT_ONCE) {
        let mut changes: Vec<Result<AdminRequest, Failure>> = Vec::new();
        for topic in chunk {
            let change = async {
                broker.require_topic(Operation::Alter, &topic.name)?;
                let view = view.as_ref().map_err(Failure::clone)?;
                check_unique(&duplicates, &topic.name)?;
                let (alter, lanes) =
                    check_new_partitions(broker, view, &mut assigner, topic).await?;
                Ok(request_for(TopicEdit::Alter(alter), lanes, request.validate_only))
            };
            changes.push(change.await);
        }
        results.extend(make_changes(broker, changes.into_iter()).await);
    }

    let mut response = CreatePartitionsResponse::default();
    for (topic, result) in topics.into_iter().zip(results) {
        let (mut error_code, error_message) = error_of(result);
        // The controller returns this error if a concurrent request has added more partitions.
        if error_code == KafkaError::INVALID_CONFIG {
            error_code = KafkaError::INVALID_PARTITIONS;
        }
        response.results.push(CreatePartitionsResponseTopicResult {
            name: topic.name,
            error_code,
            error_message,
        });
    }
    response
}

/// Returns the alteration, and the lanes of the new partitions if the client has assigned them.
async fn check_new_partitions<'v>(
    broker: &Broker,
    view: &'v View,
    assigner: &mut Option<Assigner<'v>>,
    wanted: &CreatePartitionsRequestTopic,
) -> Result<(TopicAlter, Vec<LaneId>), Failure> {
    let topic =
        broker.topic_by_name(view, Operation::Alter, &wanted.name).map_err(Failure::of_lookup)?;
    let current = topic.settings.partitions;
    let invalid = |message| Failure::new(KafkaError::INVALID_PARTITIONS, message);
    let count = match u32::try_from(wanted.count) {
        Ok(count) if count > PARTITIONS_PER_TOPIC_MAX => return Err(invalid(partition_limit())),
        Ok(count) if count > current => count,
        _ => {
            return Err(invalid(format!(
                "the topic already has {current} partitions, and their number can only grow"
            )));
        }
    };

    let mut lanes = Vec::new();
    if let Some(assignments) = &wanted.assignments {
        if assignments.len() != (count - current) as usize {
            return Err(invalid_assignment("each new partition needs exactly one assignment"));
        }
        let copies = usize::from(view.state().new_topic_replicas());
        let factor = topic.configs.listed_replicas_max().min(copies);
        let assignments: Vec<&[i32]> =
            assignments.iter().map(|assignment| &assignment.broker_ids[..]).collect();
        let assigner = assigner.get_or_insert_with(|| Assigner::new(view));
        lanes = assigner
            .choose_lanes(broker, topic.configs.pool(), &topic.assignments, factor, &assignments)
            .await?;
    }

    // Kafka allows adding partitions to a compacted topic, and tools do so right after they have created one. An empty
    // topic has no keys to move.
    let force = topic.settings.cleanup.policy.compacts()
        && !topic.has_ordered_queue
        && is_empty(broker, topic).await;
    let changes = TopicChanges { partitions: Some(count), force, ..TopicChanges::default() };
    Ok((
        TopicAlter { name: wanted.name.clone(), changes, configs: Vec::new(), timeout_ms: 0 },
        lanes,
    ))
}

/// Keeps the first topic for each key, since the response has one result per key. Also returns the duplicated keys.
fn without_duplicates<T, K: Ord + Clone>(
    mut topics: Vec<T>,
    key: impl Fn(&T) -> K,
) -> (Vec<T>, BTreeSet<K>) {
    let duplicates = repeated(topics.iter().map(&key));
    let mut seen = BTreeSet::new();
    topics.retain(|topic| seen.insert(key(topic)));
    (topics, duplicates)
}

fn check_unique<K: Ord>(duplicates: &BTreeSet<K>, key: &K) -> Result<(), Failure> {
    match duplicates.contains(key) {
        true => Err(Failure::invalid_request("the request names this topic more than once")),
        false => Ok(()),
    }
}
