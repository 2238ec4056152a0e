//! A consumer's side of a fetch session with one node, as in Java's `FetchSessionHandler`.

use std::collections::BTreeMap;

use corelog_kafka::KafkaError;
use corelog_kafka::message::{FetchRequestPartition, FetchResponse};

use crate::check::history::PartitionRef;

#[derive(Debug, Default)]
pub struct FetchSession {
    id: i32,
    /// The epoch of the next or pending request. 0 means a full fetch.
    epoch: i32,
    /// The offset and leader epoch that the broker has for each partition.
    sent: BTreeMap<PartitionRef, (i64, i32)>,
}

impl FetchSession {
    pub fn id(&self) -> i32 {
        self.id
    }

    pub fn epoch(&self) -> i32 {
        self.epoch
    }

    /// Drops the partitions whose state the broker already knows. Returns the partitions that the broker must forget.
    pub fn keep_changes(
        &mut self,
        parts: &mut Vec<(PartitionRef, FetchRequestPartition)>,
    ) -> Vec<PartitionRef> {
        let mut before = std::mem::take(&mut self.sent);
        parts.retain(|(place, wanted)| {
            let position = (wanted.fetch_offset, wanted.current_leader_epoch);
            self.sent.insert(*place, position);
            before.remove(place) != Some(position)
        });
        before.into_keys().collect()
    }

    /// Returns whether the response continues the session, in which case an omitted partition is unchanged.
    pub fn on_response(&mut self, response: &FetchResponse) -> bool {
        if response.error_code != KafkaError::NONE || response.session_id == 0 {
            *self = Self::default();
            return false;
        }
        self.id = response.session_id;
        self.epoch += 1;
        self.epoch > 1
    }
}
