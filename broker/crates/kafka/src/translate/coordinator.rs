//! FindCoordinator and DeleteGroups, plus the coordinator call and error mapping shared by all group translations.

use std::collections::BTreeSet;

use corelog_api::kafka_group::{
    ConsumerReply, ConsumerRequest, KafkaGroupReply, KafkaGroupRequest,
};
use corelog_api::refusal::SUBSCRIPTIONS_PENDING;
use corelog_api::{AdminRequest, Denial, LiveView, Refusal, Reply, Request};
use corelog_base::io::time::Nanos;
use corelog_controller::nodes::Node;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::message::{
    GROUP_NAME_BYTES_MAX, GROUPS_TOPIC, GroupDelete, GroupRequest, TRANSACTIONS_TOPIC,
    TopicDescribe, group_home, transaction_home,
};

use super::placement::{NO_NODE, live_view};
use crate::message::{
    DeleteGroupsRequest, DeleteGroupsResponse, DeleteGroupsResponseDeletableGroupResult,
    FindCoordinatorRequest, FindCoordinatorResponse, FindCoordinatorResponseCoordinator,
};
use crate::{Broker, KafkaError};

/// FindCoordinator key types.
const KEY_GROUP: i8 = 0;
const KEY_TRANSACTION: i8 = 1;
const KEY_SHARE: i8 = 2;
/// The first version of FindCoordinator with a list of keys.
const BATCHED_FROM: i16 = 4;
/// An upper estimate of the heap bytes that one key adds to the response, assuming the longest host name.
const ANSWER_BYTES: usize = 512;

/// How many times a cluster's first FindCoordinator polls for the internal topic, which takes 2 s in total. The request
/// waits instead of failing because some clients give up after a few errors.
const CREATION_POLLS_MAX: u32 = 100;
const CREATION_POLL_INTERVAL: Nanos = Nanos::from_millis(20);

/// How long a request waits for a coordinator election, which usually takes much less. Without the wait, Sarama could
/// get three errors before the election ends, and would give up.
const ELECTION_WAIT_MAX: Nanos = Nanos::from_secs(1);
const ELECTION_POLL_INTERVAL: Nanos = Nanos::from_millis(50);

/// How long a request waits for the coordinator to look up a group's topics. The lookup usually finishes in the
/// coordinator's next turn.
const SUBSCRIPTIONS_WAIT_MAX: Nanos = Nanos::from_secs(1);
const SUBSCRIPTIONS_POLL_INTERVAL: Nanos = Nanos::from_millis(10);

/// The coordinator sent the wrong kind of reply, which would be a broker bug.
pub(super) const WRONG_REPLY: Refusal =
    Refusal::new(ErrorCode::Internal, "the coordinator's reply does not match the request");

/// The error of a group request, with the message for its response.
#[derive(Clone, Copy, Debug)]
pub(super) struct GroupFailure {
    pub error: KafkaError,
    pub message: &'static str,
}

impl GroupFailure {
    pub const fn new(error: KafkaError, message: &'static str) -> Self {
        Self { error, message }
    }
}

impl From<Denial> for GroupFailure {
    fn from(denial: Denial) -> Self {
        denial.refusal().into()
    }
}

impl From<Refusal> for GroupFailure {
    fn from(refusal: Refusal) -> Self {
        Self::new(coordinator_error(refusal), refusal.message)
    }
}

/// The error for a request that the group coordinator rejected or never received.
pub(super) fn coordinator_error(refusal: Refusal) -> KafkaError {
    match refusal.code {
        _ if let Some(kind) = refusal.denied_kind() => KafkaError::denied(kind),
        ErrorCode::NotLeader | ErrorCode::Stopping | ErrorCode::BrokerRemoved => {
            KafkaError::NOT_COORDINATOR
        }
        ErrorCode::Recovering | ErrorCode::Overloaded => KafkaError::COORDINATOR_LOAD_IN_PROGRESS,
        ErrorCode::UnknownGroup => KafkaError::GROUP_ID_NOT_FOUND,
        ErrorCode::GroupNotEmpty => KafkaError::NON_EMPTY_GROUP,
        ErrorCode::UnknownMember => KafkaError::UNKNOWN_MEMBER_ID,
        ErrorCode::FencedMemberEpoch => KafkaError::FENCED_MEMBER_EPOCH,
        ErrorCode::StaleMemberEpoch => KafkaError::STALE_MEMBER_EPOCH,
        ErrorCode::FencedInstance => KafkaError::FENCED_INSTANCE_ID,
        ErrorCode::UnsupportedAssigner => KafkaError::INCONSISTENT_GROUP_PROTOCOL,
        ErrorCode::LimitReached => KafkaError::GROUP_MAX_SIZE_REACHED,
        ErrorCode::Malformed => KafkaError::INVALID_REQUEST,
        ErrorCode::Internal => KafkaError::UNKNOWN_SERVER_ERROR,
        // The group's state could not be committed. The client finds the coordinator again and retries.
        _ => KafkaError::COORDINATOR_NOT_AVAILABLE,
    }
}

/// Whether this is a valid group name.
pub(super) fn is_group_name(name: &str) -> bool {
    (1..=GROUP_NAME_BYTES_MAX).contains(&name.len())
}

/// Sends a request to a group's coordinator. The group name must be valid.
pub(super) async fn ask_coordinator(
    broker: &Broker,
    group: &str,
    request: ConsumerRequest,
) -> Result<ConsumerReply, Refusal> {
    let request = KafkaGroupRequest::Consumer { group: group.to_owned(), request };
    match broker.call(request).await? {
        Reply::KafkaGroup(reply) => match *reply {
            KafkaGroupReply::Consumer(reply) => Ok(reply),
            _ => Err(WRONG_REPLY),
        },
        _ => Err(WRONG_REPLY),
    }
}

/// Like [`ask_coordinator`], but waits briefly while the coordinator looks up the topics of the group's members.
pub(super) async fn ask_after_subscriptions(
    broker: &Broker,
    group: &str,
    request: ConsumerRequest,
) -> Result<ConsumerReply, Refusal> {
    let deadline = broker.now().monotonic + SUBSCRIPTIONS_WAIT_MAX;
    loop {
        let result = ask_coordinator(broker, group, request.clone()).await;
        if !matches!(result, Err(SUBSCRIPTIONS_PENDING)) || broker.now().monotonic >= deadline {
            return result;
        }
        broker.sleep(SUBSCRIPTIONS_POLL_INTERVAL).await;
    }
}

/// Returns metadata that a quorum has just confirmed (I19). If that fails, the client is told to find its coordinator
/// again.
pub(super) async fn confirmed_live_view(broker: &Broker) -> Result<LiveView, GroupFailure> {
    let unavailable = KafkaError::COORDINATOR_NOT_AVAILABLE;
    live_view(broker).await.map_err(|refusal| GroupFailure::new(unavailable, refusal.message))
}

pub(super) async fn find_coordinator(
    broker: &Broker,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let first_key = request.coordinator_keys.first().unwrap_or(&request.key);
    let cluster = match request.key_type {
        KEY_GROUP => view_with_coordinator(broker, GROUPS_TOPIC, group_home(first_key)).await,
        KEY_TRANSACTION => {
            view_with_coordinator(broker, TRANSACTIONS_TOPIC, transaction_home(first_key)).await
        }
        KEY_SHARE => {
            let message = "Corelog has no share coordinators: each partition stores its own queues";
            Err(GroupFailure::new(KafkaError::INVALID_REQUEST, message))
        }
        _ => Err(GroupFailure::new(KafkaError::INVALID_REQUEST, "unknown type of coordinator")),
    };

    let answer = |key: String| {
        let cluster = cluster.as_ref().map_err(|failure| *failure);
        let (allowed, topic, home) = match request.key_type {
            KEY_GROUP => {
                (broker.require_group(Operation::Describe, &key), GROUPS_TOPIC, group_home(&key))
            }
            KEY_TRANSACTION => (
                broker.require_transactional_id(Operation::Describe, &key),
                TRANSACTIONS_TOPIC,
                transaction_home(&key),
            ),
            _ => (Ok(()), GROUPS_TOPIC, 0),
        };
        let node = allowed.map_err(GroupFailure::from).and(cluster).and_then(|cluster| {
            let node = coordinator_node(cluster, topic, home)?;
            Ok(cluster.view.node_through(node, broker.identity().listener))
        });
        match node {
            Ok(node) => FindCoordinatorResponseCoordinator {
                key,
                node_id: node.id,
                host: node.host.to_owned(),
                port: node.port.into(),
                ..Default::default()
            },
            Err(failure) => FindCoordinatorResponseCoordinator {
                key,
                node_id: NO_NODE,
                host: String::new(),
                port: -1,
                error_code: failure.error,
                error_message: Some(failure.message.into()),
            },
        }
    };

    if broker.version() >= BATCHED_FROM {
        broker.reserve(request.coordinator_keys.len() * ANSWER_BYTES).await;
        let coordinators = request.coordinator_keys.into_iter().map(answer).collect();
        return FindCoordinatorResponse { coordinators, ..Default::default() };
    }
    let FindCoordinatorResponseCoordinator {
        node_id, host, port, error_code, error_message, ..
    } = answer(request.key);

    // After three `COORDINATOR_NOT_AVAILABLE` errors, librdkafka's producer asks again only when a connection opens or
    // closes. So close the connection instead of returning the error.
    if error_code == KafkaError::COORDINATOR_NOT_AVAILABLE && broker.client_family().is_librdkafka()
    {
        return broker.disconnect("its coordinator is not available").await;
    }
    FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() }
}

/// Returns the current metadata. If this coordinator partition has no leader, waits briefly for the election to finish.
async fn view_with_coordinator(
    broker: &Broker,
    topic: &str,
    home: u32,
) -> Result<LiveView, GroupFailure> {
    let deadline = broker.now().monotonic + ELECTION_WAIT_MAX;
    let mut live = view_with_homes(broker, topic).await?;
    while live.view.topic(topic).is_some()
        && coordinator_node(&live, topic, home).is_err()
        && broker.now().monotonic < deadline
    {
        broker.sleep(ELECTION_POLL_INTERVAL).await;
        live = confirmed_live_view(broker).await?;
    }
    Ok(live)
}

/// The current metadata. If the internal topic is missing, starts its creation and waits briefly for it.
pub(super) async fn view_with_homes(
    broker: &Broker,
    topic: &str,
) -> Result<LiveView, GroupFailure> {
    let has_homes = || broker.view().topic(topic).is_some();
    if !has_homes() {
        // A request to describe the topic triggers its creation. The request is rejected until the topic exists.
        let describe = TopicDescribe { name: topic.into() };
        _ = broker.call(AdminRequest::call(describe)).await;
        for _ in 0..CREATION_POLLS_MAX {
            if has_homes() {
                break;
            }
            broker.sleep(CREATION_POLL_INTERVAL).await;
        }
    }
    confirmed_live_view(broker).await
}

fn coordinator_node<'a>(
    cluster: &'a LiveView,
    topic: &str,
    home: u32,
) -> Result<Node<'a>, GroupFailure> {
    let unavailable = |message| GroupFailure::new(KafkaError::COORDINATOR_NOT_AVAILABLE, message);
    let homes = cluster.view.topic(topic);
    let home = homes.and_then(|topic| topic.assignments.get(home as usize));
    let home = home.ok_or(unavailable("the coordinators' internal topic is being created"))?;
    cluster
        .live_leader_node(home.lane)
        .ok_or(unavailable("the coordinator's partition has no leader with a Kafka listener"))
}

pub(super) async fn delete_groups(
    broker: &Broker,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut names = request.groups_names;
    let mut seen = BTreeSet::new();
    names.retain(|name| seen.insert(name.clone()));
    let mut results = Vec::new();
    for group_id in names {
        let failure = delete_group(broker, &group_id).await.err();
        results.push(DeleteGroupsResponseDeletableGroupResult {
            group_id,
            error_code: failure.map_or(KafkaError::NONE, |failure| failure.error),
            error_message: failure.map(|failure| failure.message.into()),
        });
    }
    DeleteGroupsResponse { results, ..Default::default() }
}

async fn delete_group(broker: &Broker, group: &str) -> Result<(), GroupFailure> {
    broker.require_group(Operation::Delete, group)?;
    if !is_group_name(group) {
        return Err(GroupFailure::new(KafkaError::GROUP_ID_NOT_FOUND, "the group does not exist"));
    }
    super::share::delete_all_queues(broker, group).await?;
    let deletion = GroupRequest::Delete(GroupDelete { group: group.into() });
    broker.call(Request::Group(Box::new(deletion))).await?;
    Ok(())
}
