//! Metadata, DescribeCluster and DescribeTopicPartitions: the nodes, the topics, and where their partitions are.

use std::borrow::Cow;
use std::collections::BTreeSet;

use corelog_api::AdminRequest;
use corelog_base::io::time::Nanos;
use corelog_controller::Topic;
use corelog_controller::topic::AUDIT_TOPIC;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::message::{GROUPS_TOPIC, TRANSACTIONS_TOPIC};

use super::placement::{Cluster, NO_NODE, Placement};
use super::topic_list::{MetadataAnswer, SLICE_ITEMS, TopicList};
use super::topics::creation_with_defaults;
use crate::codec::Uuid;
use crate::message::{
    DescribeClusterRequest, DescribeClusterResponse, DescribeClusterResponseBroker,
    DescribeTopicPartitionsCursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
    MetadataRequest, MetadataRequestTopic, MetadataResponse, MetadataResponseBroker,
    MetadataResponsePartition, MetadataResponseTopic,
};
use crate::{Broker, KafkaError, Need};

/// Sent instead of the authorized operations if the client did not ask for them.
const OPERATIONS_OMITTED: i32 = i32::MIN;

/// Maximum number of topics that one Metadata request creates. Each creation needs a commit. The client asks again for
/// the remaining topics.
const CREATIONS_MAX: usize = 32;

/// If a client has waited this long for the list of all topics and the ACL rules have changed in the meantime, the list
/// is rebuilt. The list is rebuilt at most a few times.
const RIGHTS_AGE_MAX: Nanos = Nanos::from_millis(500);
const LIST_ATTEMPTS_MAX: usize = 4;

/// Clients treat these names as internal topics, so an ordinary topic with one of these names would mislead clients.
const INTERNAL_TOPICS: [&str; 6] = [
    GROUPS_TOPIC,
    TRANSACTIONS_TOPIC,
    AUDIT_TOPIC,
    "__consumer_offsets",
    "__transaction_state",
    "__share_group_state",
];

/// Partitions per page of DescribeTopicPartitions, the same as Kafka's default.
const PAGE_PARTITIONS_MAX: i32 = 2_000;

/// The kinds of endpoint that DescribeCluster can ask for.
const ENDPOINT_BROKERS: i8 = 1;
const ENDPOINT_CONTROLLERS: i8 = 2;

/// The topics of a Metadata request, deduplicated.
enum Wanted<'a> {
    All,
    Names(BTreeSet<&'a str>),
    Ids(BTreeSet<Uuid>),
}

impl<'a> Wanted<'a> {
    /// Returns `None` if the request is invalid.
    fn of(request: &'a MetadataRequest, version: i16) -> Option<Self> {
        let topics = match request.topics.as_deref() {
            None => return Some(Self::All),
            // Version 0 has no null array, so an empty list means all topics.
            Some([]) if version == 0 => return Some(Self::All),
            Some(topics) => topics,
        };
        let ids = topics.iter().map(|topic| topic.topic_id);
        let ids: BTreeSet<Uuid> = ids.filter(|id| *id != Uuid::default()).collect();
        if ids.is_empty() {
            let names = topics.iter().map(|topic| topic.name.as_deref());
            return names.collect::<Option<_>>().map(Self::Names);
        }
        // Versions 10 and 11 have the topic id field, but clients must not use it. As in Kafka, names are ignored if
        // there are also ids.
        (version >= 12).then_some(Self::Ids(ids))
    }

    /// Estimated size of the descriptions of the requested topics that exist.
    fn response_bytes(&self, cluster: &Cluster) -> usize {
        let bytes = |topic: &Topic| description_bytes(&topic.name, topic.assignments.len());
        match self {
            Self::All => cluster.topics_from("").map(bytes).sum(),
            Self::Names(names) => {
                names.iter().flat_map(|name| cluster.topic(name)).map(bytes).sum()
            }
            Self::Ids(ids) => ids.iter().flat_map(|id| cluster.topic_by_uuid(*id)).map(bytes).sum(),
        }
    }
}

/// Estimated encoded size of a topic with up to five replicas. The decoded structs are not counted, because they exist
/// only within one step.
fn description_bytes(name: &str, partitions: usize) -> usize {
    32 + name.len() + 64 * partitions
}

pub(super) async fn metadata(broker: &Broker, request: MetadataRequest) -> MetadataAnswer {
    let Some(wanted) = Wanted::of(&request, broker.version()) else {
        return invalid_metadata(request.topics.as_deref().unwrap_or_default()).into();
    };
    let mut cluster = Cluster::confirmed(broker).await;
    let state = cluster.live().view.state();
    if matches!(wanted, Wanted::All)
        && state.topics().size() + state.partition_count() as usize > SLICE_ITEMS
    {
        return all_topics(broker, cluster, &request).await;
    }

    let mut missing = BTreeSet::new();
    if let Wanted::Names(names) = &wanted
        && request.allow_auto_topic_creation
        && broker.settings().auto_create_topics
    {
        let is_missing = |name: &&str| {
            matches!(cluster.topic(name), Err(KafkaError::UNKNOWN_TOPIC_OR_PARTITION))
                && !INTERNAL_TOPICS.contains(name)
        };
        missing = names.iter().copied().filter(is_missing).collect();
    }
    let may_create = |name: &&str| broker.require_creation(name).is_ok();
    let (mut pending, denied): (BTreeSet<_>, BTreeSet<_>) =
        missing.into_iter().partition(may_create);
    if !pending.is_empty() {
        create_missing(broker, &mut pending).await;
        cluster = Cluster::confirmed(broker).await;
    }

    // A request with a few names can produce a response with many partitions, so such a request waits for its own time
    // slice. A request with many names does not wait: its size already limits how often it can be sent, and it would
    // hold a lot of memory while waiting.
    let response_bytes = wanted.response_bytes(&cluster);
    let name_count = request.topics.as_ref().map_or(0, Vec::len);
    if response_bytes > description_bytes("", SLICE_ITEMS) && name_count <= SLICE_ITEMS {
        broker.take_turn().await;
    }

    broker.reserve(response_bytes).await;
    let mut topics = metadata_topics(&cluster, &wanted, &pending, broker.version());
    for topic in &mut topics {
        let Some(name) = topic.name.as_deref() else { continue };
        // As in Kafka, if a topic is missing and the client may not create it, the client gets an authorization error.
        if denied.contains(name) && topic.error_code != KafkaError::NONE {
            topic.error_code = KafkaError::TOPIC_AUTHORIZATION_FAILED;
        }
        if request.include_topic_authorized_operations {
            topic.topic_authorized_operations = broker.topic_operations(name);
        }
    }
    MetadataResponse { topics, ..without_topics(broker, &cluster, &request) }.into()
}

/// Responds with a list that the shard shares among its clients.
async fn all_topics(
    broker: &Broker,
    mut cluster: Cluster,
    request: &MetadataRequest,
) -> MetadataAnswer {
    for _ in 0..LIST_ATTEMPTS_MAX {
        let security_version = cluster.live().view.security_version();
        let response = without_topics(broker, &cluster, request);
        let list = TopicList::new(broker, cluster, request.include_topic_authorized_operations);
        let asked_at = broker.now().monotonic;
        let list = broker.wait_for(Need::TopicList(Box::new(list))).await;

        // I21: if a permission was revoked during a long wait, the revocation must apply to this response too.
        let view = broker.view();
        let is_allowed = broker.now().monotonic - asked_at < RIGHTS_AGE_MAX
            || view.security_version() <= security_version
            || broker.rights(&view).on_every(Operation::Describe, ResourceKind::Topic);
        if is_allowed {
            return MetadataAnswer { response, list: Some(list) };
        }
        cluster = Cluster::confirmed(broker).await;
    }
    broker.disconnect("the rules keep changing while its list of topics waits").await
}

fn without_topics(
    broker: &Broker,
    cluster: &Cluster,
    request: &MetadataRequest,
) -> MetadataResponse {
    // For librdkafka, also list the nodes that were recently alive. If librdkafka remembers a coordinator and that node
    // disappears from the list, the next `send_offsets_to_transaction` never returns. Other clients get only live
    // nodes, because the Java tools ask every listed node for its groups.
    let lists_recent = broker.client_family().is_librdkafka();
    let listed = cluster.nodes().filter(|node| {
        cluster.is_live(node) || lists_recent && cluster.live().was_recently_live(node.broker)
    });

    let brokers = listed.map(|node| MetadataResponseBroker {
        node_id: node.id,
        host: node.host.into(),
        port: node.port.into(),
        rack: node.rack.map(String::from),
    });
    MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(cluster.name()),
        controller_id: cluster.controller(),
        cluster_authorized_operations: cluster_operations(
            broker,
            request.include_cluster_authorized_operations,
        ),
        ..MetadataResponse::default()
    }
}

/// Creates the topics in `pending` with the default settings. A topic stays in `pending` if it exists now, or may exist
/// by the client's next request.
async fn create_missing(broker: &Broker, pending: &mut BTreeSet<&str>) {
    let first: Vec<&str> = pending.iter().copied().take(CREATIONS_MAX).collect();
    for name in first {
        match broker.call(AdminRequest::call(creation_with_defaults(broker, name))).await {
            Ok(_) => {}
            Err(refusal) if refusal.code == ErrorCode::TopicExists => {}
            Err(refusal) if refusal.code == ErrorCode::LimitReached => return pending.clear(),
            // Stop here, because creating the other topics would fail for the same reason.
            Err(_) => return,
        }
    }
}

/// Describes the requested topics. `pending` holds the topics whose creation may not be complete.
fn metadata_topics(
    cluster: &Cluster,
    wanted: &Wanted<'_>,
    pending: &BTreeSet<&str>,
    version: i16,
) -> Vec<MetadataResponseTopic> {
    let describe = |topic: &Topic| metadata_topic(cluster, topic, version);
    let by_name = |name: &&str| match cluster.topic(name) {
        Ok(topic) => describe(topic),
        Err(error) => MetadataResponseTopic {
            error_code: if pending.contains(name) {
                KafkaError::LEADER_NOT_AVAILABLE
            } else {
                error
            },
            name: Some((*name).into()),
            ..MetadataResponseTopic::default()
        },
    };
    let by_id = |id: &Uuid| match cluster.topic_by_uuid(*id) {
        Ok(topic) => describe(topic),
        Err(error_code) => MetadataResponseTopic {
            error_code,
            name: None,
            topic_id: *id,
            ..MetadataResponseTopic::default()
        },
    };

    match wanted {
        Wanted::All => cluster.topics_from("").map(describe).collect(),
        Wanted::Names(names) => names.iter().map(by_name).collect(),
        Wanted::Ids(ids) => ids.iter().map(by_id).collect(),
    }
}

pub(super) fn metadata_topic(
    cluster: &Cluster,
    topic: &Topic,
    version: i16,
) -> MetadataResponseTopic {
    let partitions = cluster.partitions(topic);
    MetadataResponseTopic {
        name: Some(topic.name.to_string()),
        topic_id: cluster.uuid_of(topic),
        partitions: partitions
            .map(|(index, placement)| metadata_partition(index, &placement, version))
            .collect(),
        ..MetadataResponseTopic::default()
    }
}

fn metadata_partition(
    index: i32,
    placement: &Placement,
    version: i16,
) -> MetadataResponsePartition {
    // A client that uses version 0 expects every replica to be among the brokers listed in the response.
    let hides_replicas = version == 0 && !placement.offline.is_empty();
    let error_code = if placement.leader == NO_NODE {
        KafkaError::LEADER_NOT_AVAILABLE
    } else if hides_replicas {
        KafkaError::REPLICA_NOT_AVAILABLE
    } else {
        KafkaError::NONE
    };
    let replicas = if hides_replicas { &placement.in_sync } else { &placement.replicas };
    MetadataResponsePartition {
        error_code,
        partition_index: index,
        leader_id: placement.leader,
        leader_epoch: placement.leader_epoch,
        replica_nodes: replicas.clone(),
        isr_nodes: placement.in_sync.clone(),
        offline_replicas: placement.offline.clone(),
    }
}

fn invalid_metadata(topics: &[MetadataRequestTopic]) -> MetadataResponse {
    let refuse = |topic: &MetadataRequestTopic| MetadataResponseTopic {
        error_code: KafkaError::INVALID_REQUEST,
        name: Some(topic.name.clone().unwrap_or_default()),
        topic_id: topic.topic_id,
        ..MetadataResponseTopic::default()
    };
    MetadataResponse {
        error_code: KafkaError::INVALID_REQUEST,
        topics: topics.iter().map(refuse).collect(),
        ..MetadataResponse::default()
    }
}

fn cluster_operations(broker: &Broker, are_wanted: bool) -> i32 {
    if are_wanted { broker.cluster_operations() } else { OPERATIONS_OMITTED }
}

pub(super) async fn describe_cluster(
    broker: &Broker,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != ENDPOINT_BROKERS {
        let error_code = match request.endpoint_type {
            ENDPOINT_CONTROLLERS => KafkaError::MISMATCHED_ENDPOINT_TYPE,
            _ => KafkaError::UNSUPPORTED_ENDPOINT_TYPE,
        };
        let error_message = Some("this is a broker, and there are no other endpoints".into());
        return DescribeClusterResponse { error_code, error_message, ..Default::default() };
    }

    let cluster = Cluster::confirmed(broker).await;
    let nodes = cluster.nodes().map(|node| DescribeClusterResponseBroker {
        broker_id: node.id,
        host: node.host.into(),
        port: node.port.into(),
        rack: node.rack.map(String::from),
        is_fenced: !cluster.is_live(&node),
    });
    DescribeClusterResponse {
        error_message: None,
        cluster_id: cluster.name(),
        controller_id: cluster.controller(),
        brokers: nodes.filter(|node| !node.is_fenced || request.include_fenced_brokers).collect(),
        cluster_authorized_operations: cluster_operations(
            broker,
            request.include_cluster_authorized_operations,
        ),
        ..DescribeClusterResponse::default()
    }
}

pub(super) async fn describe_topic_partitions(
    broker: &Broker,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let page = partitions_page(broker, &Cluster::confirmed(broker).await, &request);
    // A page is small, so it can be built before its memory is reserved. The reservation is still needed, because the
    // response stays in memory until a slow client has read it.
    let topic_bytes = |topic: &DescribeTopicPartitionsResponseTopic| {
        description_bytes(topic.name.as_deref().unwrap_or_default(), topic.partitions.len())
    };
    broker.reserve(page.topics.iter().map(topic_bytes).sum()).await;
    page
}

/// Describes topics in name order, from the request's cursor up to its limit. An empty name list means all topics.
fn partitions_page(
    broker: &Broker,
    cluster: &Cluster,
    request: &DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let mut page = DescribeTopicPartitionsResponse { next_cursor: None, ..Default::default() };
    let names: BTreeSet<&str> = request.topics.iter().map(|topic| topic.name.as_str()).collect();
    let cursor = request.cursor.as_ref();
    let (first_name, first_index) =
        cursor.map_or(("", 0), |cursor| (cursor.topic_name.as_str(), cursor.partition_index));
    let is_cursor_foreign = cursor.is_some() && !names.is_empty() && !names.contains(first_name);
    if is_cursor_foreign || first_index < 0 {
        let refused = request.topics.iter();
        page.topics =
            refused.map(|topic| failed_topic(&topic.name, KafkaError::INVALID_REQUEST)).collect();
        return page;
    }

    let all = cluster.topics_from(first_name).take_while(|_| names.is_empty());
    let mut room = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX) as usize;
    for name in all.map(|topic| &*topic.name).chain(names.range(first_name..).copied()) {
        let continue_at = |partition_index| {
            Some(DescribeTopicPartitionsCursor { topic_name: name.into(), partition_index })
        };
        if room == 0 {
            page.next_cursor = continue_at(0);
            break;
        }
        let topic = match cluster.topic(name) {
            Ok(topic) => topic,
            Err(error) => {
                let failed = failed_topic(name, error);
                page.topics.push(DescribeTopicPartitionsResponseTopic {
                    topic_authorized_operations: broker.topic_operations(name),
                    ..failed
                });
                continue;
            }
        };
        let skipped = if name == first_name { first_index as usize } else { 0 };
        let mut rest = cluster.partitions(topic).skip(skipped);
        let partitions: Vec<_> = rest.by_ref().take(room).map(described_partition).collect();
        room -= partitions.len();
        page.topics.push(DescribeTopicPartitionsResponseTopic {
            name: Some(name.into()),
            topic_id: cluster.uuid_of(topic),
            partitions,
            topic_authorized_operations: broker.topic_operations(name),
            ..DescribeTopicPartitionsResponseTopic::default()
        });
        if let Some((index, _)) = rest.next() {
            page.next_cursor = continue_at(index);
            break;
        }
    }
    page
}

fn failed_topic(name: &str, error_code: KafkaError) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        error_code,
        name: Some(name.into()),
        ..Default::default()
    }
}

fn described_partition(
    (index, placement): (i32, Cow<'_, Placement>),
) -> DescribeTopicPartitionsResponsePartition {
    DescribeTopicPartitionsResponsePartition {
        error_code: KafkaError::NONE,
        partition_index: index,
        leader_id: placement.leader,
        leader_epoch: placement.leader_epoch,
        replica_nodes: placement.replicas.clone(),
        isr_nodes: placement.in_sync.clone(),
        eligible_leader_replicas: Some(Vec::new()),
        last_known_elr: Some(Vec::new()),
        offline_replicas: placement.offline.clone(),
    }
}
