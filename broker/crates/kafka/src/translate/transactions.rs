//! The requests of a transactional producer: InitProducerId, AddPartitionsToTxn, AddOffsetsToTxn, TxnOffsetCommit and
//! EndTxn.
//!
//! Version 2 of the protocol (KIP-890) is what the broker implements natively. A version 1 client adds its partitions
//! explicitly and keeps its epoch.

use std::sync::Arc;

use corelog_api::kafka_group::{MemberClaim, OffsetChange};
use corelog_api::transaction::{
    Action, Admission, Coordination, StagedOffsets, TransactionRequest, Write,
};
use corelog_api::{Refusal, Reply};
use corelog_base::producer::ProducerEpoch;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{PartitionId, ProducerId};
use corelog_protocol::message::{
    CommittedOffset, GROUP_PAGE_MAX, GROUPS_TOPIC, TransactionChanged, TransactionReply, group_home,
};

use super::commit_check::CommitCheck;
use super::coordinator::{
    WRONG_REPLY, confirmed_live_view, coordinator_error, is_group_name, view_with_homes,
};
use super::group_offsets::offset_change;
use crate::exchange::Broker;
use crate::message::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
    InitProducerIdResponse, OffsetCommitRequestPartition, PartitionError, TopicErrors,
    TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use crate::{KafkaError, ids};

/// The first version of EndTxn and of TxnOffsetCommit that implies version 2 of the transaction protocol.
const PROTOCOL_2_FROM: i16 = 5;
/// The first version of InitProducerId whose clients know `PRODUCER_FENCED`. The next constant is the same for the
/// other coordinator requests.
const INIT_FENCED_FROM: i16 = 4;
const FENCED_FROM: i16 = 2;

pub(super) async fn init(
    broker: &Broker,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let current = (request.producer_id != -1)
        .then(|| producer_of(request.producer_id, request.producer_epoch));
    let action =
        Action::Init { timeout_ms: request.transaction_timeout_ms.max(0).cast_unsigned(), current };
    match coordinate(broker, request.transactional_id.unwrap_or_default(), action, INIT_FENCED_FROM)
        .await
    {
        Ok(next) => InitProducerIdResponse {
            producer_id: next.producer.0.cast_signed(),
            producer_epoch: next.epoch.cast_signed(),
            ..Default::default()
        },
        Err(error_code) => {
            InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() }
        }
    }
}

pub(super) async fn add_partitions(
    broker: &Broker,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let find = |view: &View, name: &str, index| {
        Ok(ids::partition(broker.topic_by_name(view, Operation::Write, name)?, index)?.id)
    };
    let find_all = |view: &View| -> Result<Vec<PartitionId>, KafkaError> {
        let named = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |index| (&topic.name, *index)));
        named.map(|(name, index)| find(view, name, index)).collect()
    };

    let view = match broker.require_transactional_id(Operation::Write, &request.transactional_id) {
        Ok(()) => view_that(broker, |view| find_all(view).is_ok()).await,
        Err(denial) => Err(denial.into()),
    };
    // As in Kafka, no partition is added if one of them has an error.
    let error = match view.as_ref().map(|view| find_all(view)) {
        Ok(Ok(partitions)) => {
            let action = Action::Add {
                producer: producer_of(request.producer_id, request.producer_epoch),
                partitions,
            };
            coordinate(broker, request.transactional_id.clone(), action, FENCED_FROM)
                .await
                .err()
                .unwrap_or_default()
        }
        Ok(Err(_)) => KafkaError::OPERATION_NOT_ATTEMPTED,
        Err(error) => *error,
    };

    let results = request.topics.iter().map(|topic| {
        let own_error =
            |index| view.as_ref().ok().and_then(|view| find(view, &topic.name, index).err());
        topic_result(
            &topic.name,
            topic.partitions.iter().map(|index| (*index, own_error(*index).unwrap_or(error))),
        )
    });
    AddPartitionsToTxnResponse { results: results.collect(), ..Default::default() }
}

pub(super) async fn add_offsets(
    broker: &Broker,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let add = async {
        broker.require_transactional_id(Operation::Write, &request.transactional_id)?;
        broker.require_group(Operation::Read, &request.group_id)?;
        let home = |view: &View| view.topic(GROUPS_TOPIC)?.partition(group_home(&request.group_id));
        let home = match home(&broker.view()) {
            Some(home) => Some(home),
            None => home(
                &view_with_homes(broker, GROUPS_TOPIC).await.map_err(|failure| failure.error)?.view,
            ),
        };
        let partitions = vec![home.ok_or(KafkaError::COORDINATOR_NOT_AVAILABLE)?];
        let action = Action::Add {
            producer: producer_of(request.producer_id, request.producer_epoch),
            partitions,
        };
        coordinate(broker, request.transactional_id.clone(), action, FENCED_FROM).await
    };
    AddOffsetsToTxnResponse {
        error_code: add.await.err().unwrap_or_default(),
        ..Default::default()
    }
}

pub(super) async fn end(broker: &Broker, request: EndTxnRequest) -> EndTxnResponse {
    let action = Action::End {
        producer: producer_of(request.producer_id, request.producer_epoch),
        outcome: if request.committed {
            TransactionOutcome::Commit
        } else {
            TransactionOutcome::Abort
        },
        raises_epoch: broker.version() >= PROTOCOL_2_FROM,
    };
    match coordinate(broker, request.transactional_id, action, FENCED_FROM).await {
        Ok(next) => EndTxnResponse {
            producer_id: next.producer.0.cast_signed(),
            producer_epoch: next.epoch.cast_signed(),
            ..Default::default()
        },
        // The client is aborting a transaction that never reached the coordinator. `INVALID_TXN_STATE` is fatal to
        // librdkafka, so return `INVALID_PRODUCER_ID_MAPPING` instead. That makes librdkafka bump its epoch, which
        // completes the abort and fences off late requests.
        Err(KafkaError::INVALID_TXN_STATE)
            if !request.committed && broker.client_family().is_librdkafka() =>
        {
            let error_code = KafkaError::INVALID_PRODUCER_ID_MAPPING;
            EndTxnResponse { error_code, ..Default::default() }
        }
        Err(error_code) => EndTxnResponse { error_code, ..Default::default() },
    }
}

pub(super) async fn commit_offsets(
    broker: &Broker,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    // Map each partition of the request to its offset or its error. A negative offset stages nothing.
    let resolve = |view: &View| -> Vec<Result<Option<CommittedOffset>, KafkaError>> {
        let named = request
            .topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(move |wanted| (&topic.name, wanted)));
        let offsets = named.map(|(name, wanted)| {
            let wanted = OffsetCommitRequestPartition {
                partition_index: wanted.partition_index,
                committed_offset: wanted.committed_offset,
                committed_leader_epoch: wanted.committed_leader_epoch,
                committed_metadata: wanted.committed_metadata.clone(),
            };
            let change =
                offset_change(broker.topic_by_name(view, Operation::Read, name)?, &wanted)?;
            Ok(if let OffsetChange::Set(offset) = change { Some(offset) } else { None })
        });
        offsets.collect()
    };

    let stage = async {
        broker.require_transactional_id(Operation::Write, &request.transactional_id)?;
        broker.require_group(Operation::Read, &request.group_id)?;
        let resolved =
            resolve(&*view_that(broker, |view| resolve(view).iter().all(Result::is_ok)).await?);
        let mut offsets: Vec<_> = resolved.iter().flatten().flatten().cloned().collect();
        let positions = offsets.iter().map(|new| (new.partition, new.offset));
        let check = CommitCheck::of(broker, &request.group_id, positions).await;
        offsets.retain(|new| !check.errors.contains_key(&new.partition));

        let result = stage_offsets(broker, &request, &offsets, &check).await;
        let error_of = |own: Result<Option<CommittedOffset>, KafkaError>| match own {
            Ok(Some(new)) if let Some(error) = check.errors.get(&new.partition) => *error,
            own => own.and(result).err().unwrap_or_default(),
        };
        Ok(resolved.into_iter().map(error_of).collect())
    };

    let errors: Result<Vec<KafkaError>, KafkaError> = stage.await;
    let common_error = errors.as_ref().err().copied().unwrap_or_default();
    let mut errors = errors.into_iter().flatten();
    let topics = request.topics.iter().map(|topic| {
        topic_result(
            &topic.name,
            topic
                .partitions
                .iter()
                .map(|asked| (asked.partition_index, errors.next().unwrap_or(common_error))),
        )
    });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}

async fn stage_offsets(
    broker: &Broker,
    request: &TxnOffsetCommitRequest,
    offsets: &[CommittedOffset],
    check: &CommitCheck,
) -> Result<(), KafkaError> {
    if !is_group_name(&request.group_id) {
        return Err(KafkaError::INVALID_GROUP_ID);
    }
    let producer = producer_of(request.producer_id, request.producer_epoch);
    if request.producer_id < 0 || request.producer_epoch < 0 {
        return Err(KafkaError::INVALID_PRODUCER_ID_MAPPING);
    }

    let member = MemberClaim {
        id: request.member_id.clone(),
        instance: request.group_instance_id.clone(),
        epoch: request.generation_id,
    };
    for page in offsets.chunks(GROUP_PAGE_MAX) {
        let write = Write {
            producer,
            admission: if broker.version() >= PROTOCOL_2_FROM {
                Admission::Join
            } else {
                Admission::Verify
            },
            sent_before: true,
            batches: Vec::new(),
            acceptances: Vec::new(),
            offsets: Some(StagedOffsets {
                group: request.group_id.clone(),
                member: member.clone(),
                is_kafka: true,
                offsets: page.into(),
                bounds: check.bounds_of(page.iter().map(|new| new.partition)),
            }),
        };
        broker.call(TransactionRequest::Write(write)).await.map_err(|refusal| {
            match refusal.code {
                ErrorCode::StaleMemberEpoch => KafkaError::ILLEGAL_GENERATION,
                ErrorCode::LimitReached => KafkaError::INVALID_COMMIT_OFFSET_SIZE,
                // Not every client retries this request after `CONCURRENT_TRANSACTIONS`.
                ErrorCode::TransactionBusy => KafkaError::COORDINATOR_LOAD_IN_PROGRESS,
                _ => transaction_error(refusal, KafkaError::INVALID_PRODUCER_EPOCH),
            }
        })?;
    }
    Ok(())
}

/// A negative id or epoch is mapped to a value that matches no producer.
fn producer_of(id: i64, epoch: i16) -> ProducerEpoch {
    ProducerEpoch { id: ProducerId(id.cast_unsigned()), epoch: epoch.cast_unsigned() }
}

/// Returns the shard's view if it is sufficient, as it usually is. A partition may be reported as nonexistent only on
/// the basis of a confirmed view (I19).
pub(super) async fn view_that(
    broker: &Broker,
    is_enough: impl FnOnce(&View) -> bool,
) -> Result<Arc<View>, KafkaError> {
    let view = broker.view();
    if is_enough(&view) {
        return Ok(view);
    }
    confirmed_live_view(broker).await.map(|live| live.view).map_err(|failure| failure.error)
}

/// Sends a request to the coordinator. From version `fenced_from` on, the client knows `PRODUCER_FENCED`.
async fn coordinate(
    broker: &Broker,
    id: String,
    action: Action,
    fenced_from: i16,
) -> Result<TransactionChanged, KafkaError> {
    let fenced = if broker.version() >= fenced_from {
        KafkaError::PRODUCER_FENCED
    } else {
        KafkaError::INVALID_PRODUCER_EPOCH
    };
    let request = Coordination { id, action, connected_at: Some(broker.connected_at()) };
    match call(broker, TransactionRequest::Coordinate(request)).await {
        Ok(TransactionReply::Changed(changed)) => Ok(changed),
        Ok(_) => Err(coordinator_error(WRONG_REPLY)),
        // Close the connection. If the client is still waiting for the response, it retries on a new connection.
        Err(refusal) if refusal.code == ErrorCode::StaleConnection => {
            broker.disconnect(refusal.message).await
        }
        Err(refusal) => Err(transaction_error(refusal, fenced)),
    }
}

pub(super) async fn call(
    broker: &Broker,
    request: TransactionRequest,
) -> Result<TransactionReply, Refusal> {
    match broker.call(request).await? {
        Reply::Transaction(reply) => Ok(*reply),
        _ => Err(WRONG_REPLY),
    }
}

/// Maps a rejection to a Kafka error. A commit that arrives after the transaction has timed out is reported as fenced,
/// because `INVALID_TXN_STATE` is fatal to Kafka Streams.
fn transaction_error(refusal: Refusal, fenced: KafkaError) -> KafkaError {
    match refusal.code {
        ErrorCode::ProducerFenced | ErrorCode::TransactionAborted => fenced,
        ErrorCode::UnknownTransactionalId => KafkaError::INVALID_PRODUCER_ID_MAPPING,
        ErrorCode::InvalidTransactionState | ErrorCode::LimitReached => {
            KafkaError::INVALID_TXN_STATE
        }
        ErrorCode::InvalidConfig => KafkaError::INVALID_TRANSACTION_TIMEOUT,
        ErrorCode::TransactionBusy => KafkaError::CONCURRENT_TRANSACTIONS,
        _ => coordinator_error(refusal),
    }
}

pub(super) fn topic_result(
    name: &str,
    partitions: impl Iterator<Item = (i32, KafkaError)>,
) -> TopicErrors {
    let partitions = partitions
        .map(|(partition_index, error_code)| PartitionError { partition_index, error_code });
    TopicErrors { name: name.into(), partitions: partitions.collect() }
}
