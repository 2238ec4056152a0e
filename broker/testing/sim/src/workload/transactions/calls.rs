//! Maps the steps of a transaction to Kafka requests, and their responses to a common result type.

use corelog_base::producer::ProducerEpoch;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, Api, EndTxnRequest, InitProducerIdRequest,
    ProduceRequest, TransactionTopic, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition,
    TxnOffsetCommitRequestTopic, decode_response,
};
use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{GROUPS_TOPIC, TRANSACTIONS_TOPIC, group_home, transaction_home};

use super::wire::Wire;
use super::{PLAIN, leader_of};
use crate::scene::kafka_produce;
use crate::world::Cx;

#[derive(Clone, Debug)]
pub enum Call {
    /// If `current` is set, the producer keeps the transactional id only if it still owns it.
    Init {
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
    },
    /// Version 1 only.
    AddPartition(&'static str, u32),
    AddOffsets,
    /// A batch for the partition with this number.
    Write {
        topic: &'static str,
        index: u32,
        batch: Vec<u8>,
    },
    /// The next offset for the `PLAIN` partition with this number.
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
    /// Carries the producer id and epoch for later calls, if the response includes them.
    Done(Option<ProducerEpoch>),
    /// The call should be retried, and may have taken effect.
    Again,
    /// A successor has taken over the id, or the transaction has timed out. Kafka's errors do not say which.
    Fenced,
    /// The broker rejects this part of the transaction.
    Refused,
}

/// The sender of a call.
#[derive(Debug)]
pub struct Sender {
    pub client: usize,
    pub id: &'static str,
    pub producer: ProducerEpoch,
}

impl Call {
    /// The request version that this call uses under version 1 or 2 of Kafka's transaction protocol.
    fn version(&self, is_two: bool) -> i16 {
        match self {
            Self::Init { .. } => 4,
            Self::AddPartition(..) | Self::AddOffsets => 3,
            Self::Write { .. } => 11 + i16::from(is_two),
            Self::Offset { .. } | Self::End { .. } => 4 + i16::from(is_two),
        }
    }

    pub fn send(&self, cx: &mut Cx, wire: &mut Wire, sender: &Sender, is_two: bool) {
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
            Self::Write { topic, index, ref batch } => {
                let (leader, may_be_delayed) =
                    (leader_of(cx, PLAIN, index), !cx.plan().may_forget_producers());
                wire.send(
                    cx,
                    client,
                    leader,
                    version,
                    &kafka_produce(topic, index.cast_signed(), batch),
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
                // In version 1, a delayed write without a sequence number becomes part of the producer's next
                // transaction, as it does in Kafka.
                let leader = leader_of(cx, GROUPS_TOPIC, group_home(sender.id));
                wire.send(cx, client, leader, version, &request, is_two);
            }
        }
    }

    pub fn answer(&self, response: &[u8], is_two: bool) -> Answer {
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
