//! The identity under which a producer writes.

use corelog_protocol::batch::PRODUCER_EPOCH_MAX;
use corelog_protocol::ids::ProducerId;

use crate::codec::fields;

/// A producer id in one of its epochs.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ProducerEpoch {
    pub id: ProducerId,
    pub epoch: u16,
}

fields!(ProducerEpoch { id, epoch } if |producer| producer.epoch <= PRODUCER_EPOCH_MAX);
