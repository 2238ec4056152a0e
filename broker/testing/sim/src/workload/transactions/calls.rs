//! The steps of a transaction as requests, and their answers in common terms.

use corelog::Error;
use corelog::engine::{AdminReply, AdminRequest};
use corelog_base::producer::ProducerEpoch;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, Api, EndTxnRequest, InitProducerIdRequest,
    ProduceRequest, TransactionTopic, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, decode_response,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, ProducerId};
use corelog_protocol::message::{
    GROUPS_TOPIC, TRANSACTIONS_TOPIC, TransactionAcceptance, TransactionBatch, TransactionEnd,
    TransactionInit, TransactionMessage, TransactionOffset, TransactionReply, TransactionWrite,
    group_home, transaction_home,
};

use super::wire::Wire;
use super::{GROUPS, PLAIN, leader_of, partition_id};
use crate::scene::kafka_produce;
use crate::world::Cx;

#[derive(Clone, Debug)]
pub enum Call {
    /// With a producer: it keeps the id only if it still has it.
    Init {
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
    },
    /// Version 1 only.
    AddPartition(&'static str, u32),
    AddOffsets,
    /// Batches for the partitions with this number, and jobs from there. Kafka's requests take one batch.
    Write {
        index: u32,
        batches: Vec<(&'static str, Vec<u8>)>,
        jobs: Vec<TransactionAcceptance>,
    },
    /// The next offset of the partition of `PLAIN` with this number.
    Offset {
        index: u32,
        offset: u64,
    },
    End {
        commit: bool,
    },
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Answer {
    /// With the producer id and epoch for further calls, if the answer names them.
    Done(Option<ProducerEpoch>),
    /// The call should be repeated, and may have taken effect.
    Again,
    /// An earlier copy of the write may have taken effect, and the lane cannot tell any more.
    Forgotten,
    /// The transaction is aborted for certain.
    Aborted,
    /// A successor has the id, or the transaction has timed out. Kafka's errors do not say which.
    Fenced,
    /// The broker does not take this part.
    Refused,
}

/// The sender of a call.
#[derive(Debug)]
pub struct Sender<'a> {
    pub client: usize,
    pub id: &'static str,
    pub producer: ProducerEpoch,
    /// Name and epoch of a native member.
    pub member: (&'a str, i32),
    /// Not 0: the number of an atomic write.
    pub atomic_number: u64,
    pub sent_before: bool,
}

impl Call {
    pub fn native(&self, cx: &Cx, sender: &Sender<'_>) -> AdminRequest {
        let (id, ProducerEpoch { id: producer, epoch }) = (sender.id.to_owned(), sender.producer);
        let coordinator = (TRANSACTIONS_TOPIC, transaction_home(sender.id));
        let (atomic_number, sent_before) = (sender.atomic_number, sender.sent_before);
        let write =
            TransactionWrite { producer, epoch, atomic_number, sent_before, ..Default::default() };
        let ((topic, partition), request) = match *self {
            Self::Init { timeout_ms, current } => {
                let (producer, epoch) =
                    current.map_or((ProducerId::NONE, 0), |current| (current.id, current.epoch));
                (
                    coordinator,
                    TransactionMessage::Init(TransactionInit { id, timeout_ms, producer, epoch }),
                )
            }
            Self::End { commit } => (
                coordinator,
                TransactionMessage::End(TransactionEnd { id, producer, epoch, commit }),
            ),
            Self::Write { index, ref batches, ref jobs } => {
                let batch = |(topic, bytes): &(&str, Vec<u8>)| TransactionBatch {
                    partition: partition_id(cx, topic, index),
                    bytes: Some(bytes.clone()),
                };
                let write = TransactionWrite {
                    batches: batches.iter().map(batch).collect(),
                    acceptances: jobs.clone(),
                    ..write
                };
                ((PLAIN, index), TransactionMessage::Write(write))
            }
            Self::Offset { index, offset } => {
                let offsets = vec![TransactionOffset {
                    partition: partition_id(cx, PLAIN, index),
                    offset: Offset(offset),
                    ..Default::default()
                }];
                let (group, member, member_epoch) =
                    (GROUPS[0].into(), sender.member.0.into(), sender.member.1);
                (
                    (GROUPS_TOPIC, group_home(GROUPS[0])),
                    TransactionMessage::Write(TransactionWrite {
                        group,
                        member,
                        member_epoch,
                        offsets,
                        ..write
                    }),
                )
            }
            Self::AddPartition(..) | Self::AddOffsets => unreachable!("only Kafka's clients add"),
        };
        AdminRequest::Transaction { topic: topic.into(), partition, request: Box::new(request) }
    }

    /// The version of the call's request in version 1 or 2 of Kafka's transactions.
    fn version(&self, is_two: bool) -> i16 {
        match self {
            Self::Init { .. } => 4,
            Self::AddPartition(..) | Self::AddOffsets => 3,
            Self::Write { .. } => 11 + i16::from(is_two),
            Self::Offset { .. } | Self::End { .. } => 4 + i16::from(is_two),
        }
    }

    pub fn send_kafka(&self, cx: &mut Cx, wire: &mut Wire, sender: &Sender<'_>, is_two: bool) {
        let (client, version, transactional_id, group_id) =
            (sender.client, self.version(is_two), sender.id.to_owned(), sender.id.to_owned());
        let (producer_id, producer_epoch) =
            (sender.producer.id.0.cast_signed(), sender.producer.epoch.cast_signed());
        let coordinator = leader_of(cx, TRANSACTIONS_TOPIC, transaction_home(sender.id));
        match *self {
            Self::Init { timeout_ms, current } => {
                let (producer_id, producer_epoch) =
                    current.map_or((-1, -1), |_| (producer_id, producer_epoch));
                let (transactional_id, transaction_timeout_ms) =
                    (Some(transactional_id), timeout_ms.cast_signed());
                let request = InitProducerIdRequest {
                    transactional_id,
                    transaction_timeout_ms,
                    producer_id,
                    producer_epoch,
                };
                wire.send(cx, client, coordinator, version, &request, true);
            }
            Self::AddPartition(topic, index) => {
                let topics = vec![TransactionTopic {
                    name: topic.into(),
                    partitions: vec![index.cast_signed()],
                }];
                wire.send(
                    cx,
                    client,
                    coordinator,
                    version,
                    &AddPartitionsToTxnRequest {
                        transactional_id,
                        producer_id,
                        producer_epoch,
                        topics,
                    },
                    true,
                );
            }
            Self::AddOffsets => {
                wire.send(
                    cx,
                    client,
                    coordinator,
                    version,
                    &AddOffsetsToTxnRequest {
                        transactional_id,
                        producer_id,
                        producer_epoch,
                        group_id,
                    },
                    true,
                );
            }
            Self::End { commit: committed } => {
                wire.send(
                    cx,
                    client,
                    coordinator,
                    version,
                    &EndTxnRequest { transactional_id, producer_id, producer_epoch, committed },
                    true,
                );
            }
            Self::Write { index, ref batches, .. } => {
                let (leader, may_be_delayed) =
                    (leader_of(cx, PLAIN, index), !cx.plan().may_forget_producers());
                wire.send(
                    cx,
                    client,
                    leader,
                    version,
                    &kafka_produce(batches[0].0, index.cast_signed(), &batches[0].1),
                    may_be_delayed,
                );
            }
            Self::Offset { index, offset } => {
                let (partition_index, committed_offset) =
                    (index.cast_signed(), offset.cast_signed());
                let partitions = vec![TxnOffsetCommitRequestPartition {
                    partition_index,
                    committed_offset,
                    ..Default::default()
                }];
                let topics = vec![TxnOffsetCommitRequestTopic { name: PLAIN.into(), partitions }];
                let request = TxnOffsetCommitRequest {
                    transactional_id,
                    group_id,
                    producer_id,
                    producer_epoch,
                    topics,
                    ..Default::default()
                };
                // In version 1, a late write that has no sequence enters the producer's next transaction, as it does in Kafka.
                let leader = leader_of(cx, GROUPS_TOPIC, group_home(sender.id));
                wire.send(cx, client, leader, version, &request, is_two);
            }
        }
    }

    pub fn kafka_answer(&self, response: &[u8], is_two: bool) -> Answer {
        fn decode<R: Api>(response: &[u8], version: i16) -> R::Response {
            decode_response::<R>(response, version).expect("a valid response").1
        }
        let named = |id: i64, epoch: i16| {
            (id >= 0).then(|| ProducerEpoch {
                id: ProducerId(id.cast_unsigned()),
                epoch: epoch.cast_unsigned(),
            })
        };
        let version = self.version(is_two);
        let (error, next) = match self {
            Self::Init { .. } => {
                let response = decode::<InitProducerIdRequest>(response, version);
                (response.error_code, named(response.producer_id, response.producer_epoch))
            }
            Self::End { .. } => {
                let response = decode::<EndTxnRequest>(response, version);
                (response.error_code, named(response.producer_id, response.producer_epoch))
            }
            Self::AddPartition(..) => (
                decode::<AddPartitionsToTxnRequest>(response, version).results[0].partitions[0]
                    .error_code,
                None,
            ),
            Self::AddOffsets => {
                (decode::<AddOffsetsToTxnRequest>(response, version).error_code, None)
            }
            Self::Write { .. } => (
                decode::<ProduceRequest>(response, version).responses[0].partition_responses[0]
                    .error_code,
                None,
            ),
            Self::Offset { .. } => (
                decode::<TxnOffsetCommitRequest>(response, version).topics[0].partitions[0]
                    .error_code,
                None,
            ),
        };
        match error {
            KafkaError::NONE => Answer::Done(next),
            KafkaError::PRODUCER_FENCED
            | KafkaError::INVALID_PRODUCER_EPOCH
            | KafkaError::INVALID_PRODUCER_ID_MAPPING => Answer::Fenced,
            KafkaError::INVALID_TXN_STATE | KafkaError::OUT_OF_ORDER_SEQUENCE_NUMBER => {
                Answer::Refused
            }
            _ => Answer::Again,
        }
    }
}

pub fn native_answer(answer: &Result<AdminReply, Error>) -> Answer {
    match answer {
        Ok(AdminReply::Transaction(TransactionReply::Changed(next))) => {
            Answer::Done(Some(ProducerEpoch { id: next.producer, epoch: next.epoch }))
        }
        Err(Error::Refused(refusal)) => match refusal.code {
            ErrorCode::TransactionAborted => Answer::Aborted,
            ErrorCode::ProducerFenced | ErrorCode::UnknownTransactionalId => Answer::Fenced,
            ErrorCode::DuplicateForgotten => Answer::Forgotten,
            // The request was damaged in transit.
            ErrorCode::Malformed => Answer::Again,
            code if code.may_retry() || !code.is_definite() => Answer::Again,
            _ => Answer::Refused,
        },
        _ => Answer::Again,
    }
}
