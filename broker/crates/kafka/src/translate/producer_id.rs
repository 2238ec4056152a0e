//! InitProducerId: an id for an idempotent producer. The id is generated the same way as a native producer's, and is
//! not stored.

use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::ProducerId;

use crate::message::{InitProducerIdRequest, InitProducerIdResponse};
use crate::{Broker, KafkaError};

/// Like Kafka, gives a non-transactional producer a new id every time, regardless of its previous id.
pub(super) async fn init_producer_id(
    broker: &Broker,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let has_half_an_id = (request.producer_id == -1) != (request.producer_epoch == -1);
    let error_code = match request.transactional_id.as_deref() {
        Some(id) if let Err(denial) = broker.require_transactional_id(Operation::Write, id) => {
            denial.into()
        }
        Some("") => KafkaError::INVALID_REQUEST,
        Some(_) if has_half_an_id => KafkaError::INVALID_REQUEST,
        Some(_) => return super::transactions::init(broker, request).await,
        None if !may_produce(broker) => KafkaError::CLUSTER_AUTHORIZATION_FAILED,
        None if has_half_an_id => KafkaError::INVALID_REQUEST,
        None => {
            let producer_id = ProducerId::draw(broker.now().wall, broker.random()).0.cast_signed();
            return InitProducerIdResponse { producer_id, ..Default::default() };
        }
    };
    InitProducerIdResponse { error_code, producer_epoch: -1, ..Default::default() }
}

/// Whether the client may produce idempotently. As in Kafka since KIP-679, permission to write to any topic is enough,
/// and that topic need not exist yet.
fn may_produce(broker: &Broker) -> bool {
    let view = broker.view();
    let rights = broker.rights(&view);
    rights.on_some(Operation::Write, ResourceKind::Topic)
        || broker.require_cluster(Operation::IdempotentWrite).is_ok()
}
