//! Checks the offsets of a commit against their partitions, which the coordinator knows nothing about.
//!
//! A commit beyond the end would make the group skip the records that are written next. The bounds also show the
//! coordinator whether the consumer has missed records since its previous commit.

use std::collections::BTreeMap;

use corelog_api::kafka_group::CommitBounds;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::OffsetSearch;

use super::leaders::ask_bounds;
use crate::{Broker, KafkaError};

#[derive(Default)]
pub(super) struct CommitCheck {
    pub bounds: CommitBounds,
    pub errors: BTreeMap<PartitionId, KafkaError>,
}

impl CommitCheck {
    pub async fn of(
        broker: &Broker,
        group: &str,
        offsets: impl Iterator<Item = (PartitionId, Offset)>,
    ) -> Self {
        // If a request names a partition twice, the last offset counts.
        let offsets: BTreeMap<_, _> = offsets.collect();
        let search = OffsetSearch::ReaderStart(broker.subject().account().checksum());
        let Some(bounds) = ask_bounds(broker, offsets.clone().into_iter(), search).await else {
            return Self::default();
        };

        let error_of = |(partition, offset): (PartitionId, Offset)| match bounds.get(&partition) {
            Some(known) if offset > known.committed_end => {
                Some((partition, KafkaError::OFFSET_OUT_OF_RANGE))
            }
            // Without the bounds, the commit could hide a skip for good. Clients retry this error.
            None if offset > Offset(0) => {
                Some((partition, KafkaError::COORDINATOR_LOAD_IN_PROGRESS))
            }
            _ => None,
        };
        let errors: BTreeMap<_, _> = offsets.into_iter().filter_map(error_of).collect();

        // The response has no field for a message.
        if errors.values().any(|error| *error == KafkaError::OFFSET_OUT_OF_RANGE) {
            tracing::warn!(
                group,
                client = broker.client_id(),
                "refused a commit beyond the end of a partition, because the group would skip the next records: \
                 `corelog group reset GROUP TOPIC --to end` skips those that exist"
            );
        }
        Self { bounds, errors }
    }

    /// The bounds of these partitions.
    pub fn bounds_of(&self, partitions: impl Iterator<Item = PartitionId>) -> CommitBounds {
        partitions
            .filter_map(|partition| Some((partition, *self.bounds.get(&partition)?)))
            .collect()
    }
}
