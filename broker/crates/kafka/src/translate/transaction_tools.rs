//! The requests used by Kafka's transaction tool (KIP-664): ListTransactions, DescribeTransactions, DescribeProducers,
//! and WriteTxnMarkers, which the tool uses to abort a transaction.

use std::collections::BTreeMap;

use corelog_api::transaction::TransactionRequest;
use corelog_base::io::time::Nanos;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    PartitionProducer, TOPIC_NAME_BYTES_MAX, TRANSACTIONS_TOPIC, TransactionList,
    TransactionListReply, TransactionProducers, TransactionReply, TransactionState,
    TransactionStatus, is_transactional_id, transaction_home,
};

use super::coordinator::{WRONG_REPLY, confirmed_live_view, coordinator_error};
use super::transactions::{call, topic_result, view_that};
use crate::exchange::Broker;
use crate::message::{
    DescribeProducersRequest, DescribeProducersResponse, DescribeProducersResponsePartition,
    DescribeProducersResponseProducer, DescribeProducersResponseTopic, DescribeTransactionsRequest,
    DescribeTransactionsResponse, DescribeTransactionsResponseState, ListTransactionsRequest,
    ListTransactionsResponse, ListTransactionsResponseState, TransactionTopic,
    WriteTxnMarkersRequest, WriteTxnMarkersRequestMarker, WriteTxnMarkersResponse,
    WriteTxnMarkersResponseMarker,
};
use crate::{KafkaError, ids};

/// Kafka's state names, in the order of [`TransactionState::ALL`], followed by the states that never occur here.
const STATE_NAMES: [&str; 8] = [
    "Empty",
    "Ongoing",
    "PrepareCommit",
    "PrepareAbort",
    "CompleteCommit",
    "CompleteAbort",
    "Dead",
    "PrepareEpochFence",
];
/// An abort waits up to 3 s for the transaction to end in the partition.
const ABORT_POLLS_MAX: u32 = 30;
const ABORT_POLL_INTERVAL: Nanos = Nanos::from_millis(100);
/// Limits on the size of an id pattern and on the memory of its compiled program.
const PATTERN_BYTES_MAX: usize = 1 << 10;
const PROGRAM_BYTES_MAX: usize = 16 << 10;
/// How many bytes of transactional ids are matched per turn. With the largest allowed pattern, matching them takes
/// about a millisecond.
const MATCHED_BYTES_PER_TURN: usize = 128;

fn state_name(state: TransactionState) -> &'static str {
    STATE_NAMES[state as usize]
}

pub(super) async fn list_transactions(
    broker: &Broker,
    request: ListTransactionsRequest,
) -> ListTransactionsResponse {
    let is_unknown = |name: &&String| !STATE_NAMES.contains(&name.as_str());
    let unknown_state_filters = request.state_filters.iter().filter(is_unknown).cloned().collect();
    match list(broker, &request).await {
        Ok(transaction_states) => ListTransactionsResponse {
            unknown_state_filters,
            transaction_states,
            ..Default::default()
        },
        Err(error_code) => ListTransactionsResponse { error_code, ..Default::default() },
    }
}

/// Lists the transactional ids in the coordinator partitions that this node leads. The client asks every node.
async fn list(
    broker: &Broker,
    request: &ListTransactionsRequest,
) -> Result<Vec<ListTransactionsResponseState>, KafkaError> {
    let pattern = request.transactional_id_pattern.as_deref().filter(|pattern| !pattern.is_empty());
    let compile = |pattern: &str| {
        let whole = (pattern.len() <= PATTERN_BYTES_MAX).then(|| format!("^(?:{pattern})$"));
        let regex = whole.and_then(|whole| {
            regex_lite::RegexBuilder::new(&whole).size_limit(PROGRAM_BYTES_MAX).build().ok()
        });
        regex.ok_or(KafkaError::INVALID_REGULAR_EXPRESSION)
    };
    let pattern = pattern.map(compile).transpose()?;
    let now = broker.now().wall.0;

    let is_wanted = |status: &TransactionStatus| {
        let states = &request.state_filters;
        let producers = &request.producer_id_filters;
        (states.is_empty() || states.iter().any(|name| name == state_name(status.state)))
            && (producers.is_empty() || producers.contains(&status.producer.0.cast_signed()))
            && (request.duration_filter < 0
                || status.began_ms > 0
                    && now.saturating_sub(status.began_ms) > request.duration_filter)
    };

    let live =
        confirmed_live_view(broker).await.or(Err(KafkaError::COORDINATOR_LOAD_IN_PROGRESS))?;
    let Some(homes) = live.view.topic(TRANSACTIONS_TOPIC) else {
        return Ok(Vec::new());
    };

    let own = live.view.own_node(broker.identity().shard).map(|node| node.id);
    let mut states = Vec::new();
    for (home, assignment) in (0..).zip(homes.assignments.iter()) {
        // If a coordinator partition has no leader, no node would list its transactions.
        let leader = live
            .live_leader_node(assignment.lane)
            .ok_or(KafkaError::COORDINATOR_LOAD_IN_PROGRESS)?;
        let mut after = (Some(leader.id) == own).then(String::new);
        while let Some(from) = after.take() {
            let page =
                page(broker, TransactionList { home, after: from, ..Default::default() }).await;
            let page = page.or(Err(KafkaError::COORDINATOR_LOAD_IN_PROGRESS))?;
            after = page.transactions.last().filter(|_| page.more).map(|last| last.id.clone());
            let mut wanted: Vec<_> = page.transactions.into_iter().filter(is_wanted).collect();
            if let Some(pattern) = &pattern {
                wanted = matching(broker, pattern, wanted).await;
            }

            let bytes_of = |status: &TransactionStatus| {
                size_of::<ListTransactionsResponseState>() + status.id.len()
            };
            broker.reserve(wanted.iter().map(bytes_of).sum()).await;
            states.extend(wanted.into_iter().map(|status| ListTransactionsResponseState {
                producer_id: status.producer.0.cast_signed(),
                transaction_state: state_name(status.state).into(),
                transactional_id: status.id,
            }));
        }
    }
    Ok(states)
}

/// Returns the transactions whose id matches `pattern`. A client can send an expensive pattern, so only a few ids are
/// matched per turn.
async fn matching(
    broker: &Broker,
    pattern: &regex_lite::Regex,
    all: Vec<TransactionStatus>,
) -> Vec<TransactionStatus> {
    let mut matched = Vec::new();
    let mut bytes_left = 0;
    for status in all {
        if bytes_left == 0 {
            broker.take_turn().await;
            bytes_left = MATCHED_BYTES_PER_TURN;
        }
        bytes_left = bytes_left.saturating_sub(status.id.len());
        if pattern.is_match(&status.id) {
            matched.push(status);
        }
    }
    matched
}

async fn page(
    broker: &Broker,
    request: TransactionList,
) -> Result<TransactionListReply, KafkaError> {
    match call(broker, TransactionRequest::List(request)).await.map_err(coordinator_error)? {
        TransactionReply::List(page) => Ok(page),
        _ => Err(coordinator_error(WRONG_REPLY)),
    }
}

pub(super) async fn describe_transactions(
    broker: &Broker,
    request: DescribeTransactionsRequest,
) -> DescribeTransactionsResponse {
    let mut transaction_states = Vec::new();
    for id in request.transactional_ids {
        let state = describe(broker, &id).await.unwrap_or_else(|error_code| {
            DescribeTransactionsResponseState { error_code, ..Default::default() }
        });
        transaction_states
            .push(DescribeTransactionsResponseState { transactional_id: id, ..state });
    }
    DescribeTransactionsResponse { transaction_states, ..Default::default() }
}

async fn describe(
    broker: &Broker,
    id: &str,
) -> Result<DescribeTransactionsResponseState, KafkaError> {
    broker.require_transactional_id(Operation::Describe, id)?;
    if !is_transactional_id(id) {
        return Err(KafkaError::INVALID_REQUEST);
    }

    let page = page(
        broker,
        TransactionList { home: transaction_home(id), id: id.into(), ..Default::default() },
    )
    .await?;
    let status =
        page.transactions.into_iter().next().ok_or(KafkaError::TRANSACTIONAL_ID_NOT_FOUND)?;
    broker
        .reserve(status.partitions.len() * (size_of::<TransactionTopic>() + TOPIC_NAME_BYTES_MAX))
        .await;

    let (view, mut topics) = (broker.view(), BTreeMap::<&str, Vec<i32>>::new());
    for partition in status.partitions.into_iter().map(PartitionId) {
        let topic = view
            .state()
            .topic_of(partition)
            .filter(|topic| ids::topic_by_name(&view, &topic.name, |_| true).is_ok());
        if let Some((topic, index)) =
            topic.and_then(|topic| Some((topic, topic.index_of(partition)?)))
        {
            topics.entry(&topic.name).or_default().push(index.cast_signed());
        }
    }

    Ok(DescribeTransactionsResponseState {
        transaction_state: state_name(status.state).into(),
        transaction_timeout_ms: status.timeout_ms.cast_signed(),
        transaction_start_time_ms: if status.began_ms > 0 { status.began_ms } else { -1 },
        producer_id: status.producer.0.cast_signed(),
        producer_epoch: status.epoch.cast_signed(),
        topics: topics
            .into_iter()
            .map(|(name, partitions)| TransactionTopic { name: name.into(), partitions })
            .collect(),
        ..Default::default()
    })
}

pub(super) async fn describe_producers(
    broker: &Broker,
    request: DescribeProducersRequest,
) -> DescribeProducersResponse {
    let mut topics = Vec::new();
    for TransactionTopic { name, partitions: indexes } in request.topics {
        let mut partitions = Vec::new();
        for partition_index in indexes {
            let result = producers(broker, &name, partition_index, ProducerId::NONE).await;
            broker
                .reserve(
                    result.as_ref().map_or(0, Vec::len)
                        * size_of::<DescribeProducersResponseProducer>(),
                )
                .await;
            let error_code = result.as_ref().err().copied().unwrap_or_default();
            let active =
                result.into_iter().flatten().map(|producer| DescribeProducersResponseProducer {
                    producer_id: producer.producer.0.cast_signed(),
                    producer_epoch: producer.epoch.into(),
                    last_sequence: producer.last_sequence.cast_signed(),
                    last_timestamp: producer.last_append_ms,
                    coordinator_epoch: -1,
                    current_txn_start_offset: if producer.is_open {
                        producer.first_offset.0.cast_signed()
                    } else {
                        -1
                    },
                });
            partitions.push(DescribeProducersResponsePartition {
                partition_index,
                error_code,
                error_message: None,
                active_producers: active.collect(),
            });
        }
        topics.push(DescribeProducersResponseTopic { name, partitions });
    }
    DescribeProducersResponse { topics, ..Default::default() }
}

/// Returns a partition's producers. Can also request an abort of one producer's transaction.
async fn producers(
    broker: &Broker,
    topic: &str,
    index: i32,
    abort: ProducerId,
) -> Result<Vec<PartitionProducer>, KafkaError> {
    let find =
        |view: &View| ids::partition(broker.topic_by_name(view, Operation::Read, topic)?, index);
    let view = view_that(broker, |view| find(view).is_ok())
        .await
        .or(Err(KafkaError::NOT_LEADER_OR_FOLLOWER))?;
    let request = TransactionProducers { partition: find(&view)?.id, abort };
    match call(broker, TransactionRequest::Producers(request)).await {
        Ok(TransactionReply::Producers(reply)) => Ok(reply.producers),
        Ok(_) => Err(coordinator_error(WRONG_REPLY)),
        Err(refusal) if let Some(kind) = refusal.denied_kind() => Err(KafkaError::denied(kind)),
        Err(refusal) if refusal.code == ErrorCode::UnknownPartition => {
            Err(KafkaError::UNKNOWN_TOPIC_OR_PARTITION)
        }
        Err(_) => Err(KafkaError::NOT_LEADER_OR_FOLLOWER),
    }
}

/// Handles WriteTxnMarkers. Unlike in Kafka, a client cannot write a marker into a single partition, and can only
/// request the abort of a whole transaction.
pub(super) async fn write_markers(
    broker: &Broker,
    request: WriteTxnMarkersRequest,
) -> WriteTxnMarkersResponse {
    let mut markers = Vec::new();
    for marker in &request.markers {
        let mut topics = Vec::new();
        for topic in &marker.topics {
            let mut errors = Vec::new();
            for &index in &topic.partitions {
                errors.push((
                    index,
                    abort(broker, marker, &topic.name, index).await.err().unwrap_or_default(),
                ));
            }
            topics.push(topic_result(&topic.name, errors.into_iter()));
        }
        markers.push(WriteTxnMarkersResponseMarker { producer_id: marker.producer_id, topics });
    }
    WriteTxnMarkersResponse { markers }
}

async fn abort(
    broker: &Broker,
    marker: &WriteTxnMarkersRequestMarker,
    topic: &str,
    index: i32,
) -> Result<(), KafkaError> {
    broker.require_cluster(Operation::Alter)?;
    if marker.transaction_result {
        return Err(KafkaError::INVALID_REQUEST);
    }

    let id = ProducerId(marker.producer_id.cast_unsigned());
    let open_of = |all: Vec<PartitionProducer>| {
        all.into_iter().find(|known| known.producer == id && known.is_open)
    };
    let Some(open) = open_of(producers(broker, topic, index, ProducerId::NONE).await?) else {
        return Ok(());
    };
    if open.epoch.cast_signed() != marker.producer_epoch {
        return Err(KafkaError::INVALID_PRODUCER_EPOCH);
    }

    // The lane only forwards the abort to the coordinator and gets no reply, so poll for the result.
    for _ in 0..ABORT_POLLS_MAX {
        producers(broker, topic, index, id).await?;
        broker.sleep(ABORT_POLL_INTERVAL).await;
        let now_open = open_of(producers(broker, topic, index, ProducerId::NONE).await?);
        if now_open.is_none_or(|now_open| now_open.first_offset != open.first_offset) {
            return Ok(());
        }
    }
    Err(KafkaError::REQUEST_TIMED_OUT)
}
