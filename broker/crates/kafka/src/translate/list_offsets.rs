//! ListOffsets: partition offset bounds, and lookups by timestamp.

use std::collections::BTreeMap;

use corelog_protocol::access::Operation;
use corelog_protocol::message::{OffsetSearch, OffsetsAnswer, OffsetsQuery};

use super::fetch::READ_COMMITTED;
use super::partitions::{Resolver, query_offsets};
use crate::message::{
    ListOffsetsRequest, ListOffsetsRequestPartition, ListOffsetsResponse,
    ListOffsetsResponsePartition, ListOffsetsResponseTopic,
};
use crate::{Broker, KafkaError, ids};

/// The meaning of a request's timestamp.
#[derive(Clone, Copy)]
enum Wanted {
    LogStart,
    /// The first offset that is read from local disk.
    LocalStart,
    /// The high watermark, or the last stable offset if the client reads only committed records.
    HighWatermark,
    FirstFrom(i64),
    HighestTimestamp,
    /// Upload progress, which is tracked per lane and not reported per partition.
    Tiered,
}

impl Wanted {
    /// Interprets a request's timestamp. Negative timestamps are sentinel values, each introduced in a particular
    /// version.
    fn of(timestamp: i64, version: i16, has_bucket: bool) -> Result<Self, KafkaError> {
        match (timestamp, version) {
            (0.., _) => Ok(Self::FirstFrom(timestamp)),
            (-1, _) => Ok(Self::HighWatermark),
            (-4, 8..) if has_bucket => Ok(Self::LocalStart),
            (-2, _) | (-4, 8..) => Ok(Self::LogStart),
            (-3, 7..) => Ok(Self::HighestTimestamp),
            // These sentinels ask for the last offset that was uploaded, and for the first offset that is still to be
            // uploaded.
            (-5, 9..) | (-6, 11..) => Ok(Self::Tiered),
            _ => Err(KafkaError::UNSUPPORTED_VERSION),
        }
    }

    fn search(self) -> Option<OffsetSearch> {
        match self {
            Self::FirstFrom(timestamp) => Some(OffsetSearch::Timestamp(timestamp)),
            Self::HighestTimestamp => Some(OffsetSearch::HighestTimestamp),
            Self::LocalStart => Some(OffsetSearch::LocalStart),
            Self::LogStart | Self::HighWatermark | Self::Tiered => None,
        }
    }
}

/// A partition whose leader must be queried.
struct Asked {
    /// Index of the topic in the response, and of the partition within that topic.
    position: (usize, usize),
    wanted: Wanted,
    leader_epoch: i32,
}

pub(super) async fn list_offsets(
    broker: &Broker,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let mut mentions: BTreeMap<(&str, i32), usize> = BTreeMap::new();
    for topic in &request.topics {
        for partition in &topic.partitions {
            *mentions.entry((&topic.name, partition.partition_index)).or_default() += 1;
        }
    }
    let resolver = Resolver::new(broker, Operation::Describe, mentions.keys().copied()).await;
    let plan = |name: &str,
                asked: &ListOffsetsRequestPartition|
     -> Result<(Wanted, ids::Partition), KafkaError> {
        if mentions.get(&(name, asked.partition_index)) != Some(&1) {
            return Err(KafkaError::INVALID_REQUEST);
        }
        let has_bucket = resolver.view().state().bucket().is_some();
        let wanted = Wanted::of(asked.timestamp, broker.version(), has_bucket)?;
        let (_, partition) = resolver.find(name, asked.partition_index)?;
        Ok((wanted, partition))
    };

    let (mut topics, mut queries, mut asked) = (Vec::new(), Vec::new(), Vec::new());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for named in &topic.partitions {
            let planned = plan(&topic.name, named);
            if let Ok((wanted, partition)) = planned {
                let leader_epoch = resolver.view().kafka_leader_epoch(partition.assignment);
                queries.push(OffsetsQuery {
                    search: wanted.search(),
                    ..OffsetsQuery::bounds(partition.id)
                });
                asked.push(Asked {
                    position: (topics.len(), partitions.len()),
                    wanted,
                    leader_epoch,
                });
            }
            partitions.push(ListOffsetsResponsePartition {
                partition_index: named.partition_index,
                error_code: planned.err().unwrap_or_default(),
                ..Default::default()
            });
        }
        topics.push(ListOffsetsResponseTopic { name: topic.name.clone(), partitions });
    }

    for (asked, result) in asked.iter().zip(query_offsets(broker, &queries).await) {
        let response = &mut topics[asked.position.0].partitions[asked.position.1];
        match result {
            Ok(answer)
                if request.isolation_level == READ_COMMITTED
                    && answer.stable_end < answer.committed_end =>
            {
                let offset_at = answer.offset_at.filter(|offset| *offset < answer.stable_end);
                let stable =
                    OffsetsAnswer { committed_end: answer.stable_end, offset_at, ..answer };
                // Report no leader epoch, because the record at the last stable offset may be from an earlier epoch.
                fill(response, &Asked { leader_epoch: -1, ..*asked }, &stable);
            }
            Ok(answer) => fill(response, asked, &answer),
            Err(error) => response.error_code = error,
        }
    }
    ListOffsetsResponse { topics, ..Default::default() }
}

/// Fills in one partition's response. Fields that are not set here stay -1.
///
/// The leader epoch in the response must be the epoch of the record at the returned offset, so the current epoch is
/// reported only with the high watermark. If a client got the current epoch for an older record, the epoch would appear
/// to go backward as the client read the following records.
fn fill(response: &mut ListOffsetsResponsePartition, asked: &Asked, answer: &OffsetsAnswer) {
    match (asked.wanted, answer.offset_at) {
        (Wanted::LogStart, _) => response.offset = answer.log_start.0.cast_signed(),
        // If no offset was found, report `committed_end`. For a client that reads only committed records, the caller
        // has set that field to the last stable offset.
        (Wanted::LocalStart, offset) => {
            response.offset = offset.unwrap_or(answer.committed_end).0.cast_signed();
        }
        (Wanted::HighWatermark, _) => {
            response.offset = answer.committed_end.0.cast_signed();
            response.leader_epoch = asked.leader_epoch;
        }
        (Wanted::FirstFrom(time), Some(offset)) => {
            response.offset = offset.0.cast_signed();
            // An unreadable record has no timestamp. Report the requested time instead, because Java's consumer throws
            // an exception for -1.
            response.timestamp = answer.timestamp.unwrap_or(time);
        }
        (Wanted::HighestTimestamp, Some(offset)) => {
            response.offset = offset.0.cast_signed();
            response.timestamp = answer.timestamp.unwrap_or(-1);
        }
        (Wanted::Tiered, _) | (_, None) => {}
    }
}
