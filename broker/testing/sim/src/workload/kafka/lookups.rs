//! Uses ListOffsets to query the end offsets of partitions (I19) and to search by timestamp, while faults are being
//! injected.

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsRequestTopic,
    ListOffsetsResponsePartition,
};

use super::MILLIS;
use super::client::{Client, Node, Reply, Route};
use crate::check::history::PartitionRef;
use crate::trace::Violation;
use crate::workload::topic_name;
use crate::world::Cx;

pub const LATEST: i64 = -1;
pub const EARLIEST: i64 = -2;

#[derive(Debug, Default)]
pub struct Lookups {
    next_at: u64,
    open: Option<Lookup>,
}

#[derive(Clone, Copy, Debug)]
struct Lookup {
    correlation: i32,
    place: PartitionRef,
    timestamp: i64,
    /// End offset of the records that were committed before the request.
    end_min: u64,
}

impl Lookups {
    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client) {
        if self.open.is_some() || cx.now() < self.next_at || cx.is_ending() {
            return;
        }
        self.next_at = cx.now() + cx.below(200 * MILLIS);
        let places = cx.places();
        let place = places[cx.below(places.len() as u64) as usize];
        let Some(leader) = client.leader(cx, place) else { return };
        let end_min = cx.checks().history.high_watermark_at_least(place);
        // Search for a record's timestamp, or for a time just after it. The response does not reveal which records
        // retention has removed.
        let (offset, later) = (cx.below(end_min + 1), cx.below(2) as i64);
        let of_record = cx.checks().history.timestamp_at(place, offset);
        let timestamp = of_record
            .filter(|_| !cx.may_expire(place) && cx.chance(2, 3))
            .map_or(LATEST, |time| time + later);
        let correlation = list_offset(cx, client, leader, place, timestamp);
        self.open = Some(Lookup { correlation, place, timestamp, end_min });
    }

    pub fn on_reply(&mut self, cx: &mut Cx, client: &mut Client, reply: &Reply) {
        let Some(lookup) = self.open.take_if(|lookup| lookup.correlation == reply.correlation)
        else {
            return;
        };
        let Some(answer) = listed_offset(cx, reply) else { return client.doubt_metadata(cx.now()) };
        if cx.is_damaged() {
            return;
        }
        let Lookup { place, timestamp, end_min, .. } = lookup;
        if timestamp == LATEST {
            cx.count("checked Kafka ends of partitions");
            if answer.offset < end_min as i64 {
                cx.violated(Violation::new("I19", format!("{lookup:?} is answered {answer:?}")));
            }
            return;
        }
        cx.count("checked Kafka searches by time");
        let found = u64::try_from(answer.offset).ok();
        let (skipped, stored) = (0..found.unwrap_or(end_min), found.map(|_| answer.timestamp));
        let checked = cx.checks().history.check_search(place, timestamp, skipped, stored);
        cx.check(checked);
    }
}

/// Sends a ListOffsets for one partition, and returns its correlation id.
pub fn list_offset(
    cx: &mut Cx,
    client: &mut Client,
    leader: Node,
    place: PartitionRef,
    timestamp: i64,
) -> i32 {
    let partitions = vec![ListOffsetsRequestPartition {
        partition_index: place.partition as i32,
        current_leader_epoch: client.metadata.epoch(place),
        timestamp,
    }];
    let topics = vec![ListOffsetsRequestTopic { name: topic_name(place.topic), partitions }];
    let request =
        ListOffsetsRequest { replica_id: -1, isolation_level: 0, topics, timeout_ms: 1_500 };
    client.send(cx, Route::Data(leader), &request)
}

/// Decodes the response to [`list_offset`]. Returns `None` after an error, because the Java client retries every error
/// that this broker can return.
pub fn listed_offset(cx: &mut Cx, reply: &Reply) -> Option<ListOffsetsResponsePartition> {
    let answer = reply.response::<ListOffsetsRequest>()?.topics.remove(0).partitions.remove(0);
    if answer.error_code == KafkaError::UNKNOWN_SERVER_ERROR {
        reply.unexpected(cx, answer.error_code);
    }
    (answer.error_code == KafkaError::NONE).then_some(answer)
}
