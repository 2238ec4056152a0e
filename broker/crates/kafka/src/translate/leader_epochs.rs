//! OffsetForLeaderEpoch: after a leader change, a consumer asks whether records that it has read were truncated.
//!
//! Such records are never truncated, because consumers see only committed records (I3). So every epoch is reported as
//! extending to the end of the leader's log. Reporting the high watermark would be wrong: a follower may have served
//! records that the leader has not fsynced yet, and an end offset below a consumer's position rewinds that consumer.
//!
//! A consumer may also ask about an epoch higher than the lane's epoch, if the records were copied from another cluster
//! or written by a single-replica lane. Such a consumer gets the same response, because "unknown epoch" would make it
//! jump to the end of the partition.

use corelog_protocol::access::Operation;
use corelog_protocol::message::{OffsetSearch, OffsetsQuery};

use super::partitions::{Resolver, query_offsets};
use crate::Broker;
use crate::message::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderEpochResponseEpochEndOffset as EpochEnd,
    OffsetForLeaderEpochResponseOffsetForLeaderTopicResult as TopicResult,
};

/// A partition whose leader must be queried.
struct Asked {
    /// Index of the topic in the response, and of the partition within that topic.
    position: (usize, usize),
    /// The leader epoch that the request asks about, or `None` if it specifies no epoch.
    epoch: Option<i32>,
}

pub(super) async fn offset_for_leader_epoch(
    broker: &Broker,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let named = request.topics.iter().flat_map(|topic| {
        topic.partitions.iter().map(|named| (topic.topic.as_str(), named.partition))
    });
    let resolver = Resolver::new(broker, Operation::Describe, named).await;

    let (mut topics, mut queries, mut asked) = (Vec::new(), Vec::new(), Vec::new());
    for topic in &request.topics {
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for named in &topic.partitions {
            let found = resolver.find(&topic.topic, named.partition);
            if let Ok((_, partition)) = found {
                let epoch = Some(named.leader_epoch).filter(|epoch| *epoch >= 0);
                asked.push(Asked { position: (topics.len(), partitions.len()), epoch });
                let search = Some(OffsetSearch::LogEnd);
                queries.push(OffsetsQuery { search, ..OffsetsQuery::bounds(partition.id) });
            }
            let error_code = found.err().unwrap_or_default();
            partitions.push(EpochEnd {
                partition: named.partition,
                error_code,
                ..Default::default()
            });
        }
        topics.push(TopicResult { topic: topic.topic.clone(), partitions });
    }

    for (asked, result) in asked.iter().zip(query_offsets(broker, &queries).await) {
        let response = &mut topics[asked.position.0].partitions[asked.position.1];
        match result.map(|answer| asked.epoch.zip(answer.offset_at)) {
            Ok(Some((epoch, log_end))) => {
                response.leader_epoch = epoch;
                response.end_offset = log_end.0.cast_signed();
            }
            Ok(None) => {}
            Err(error) => response.error_code = error,
        }
    }
    OffsetForLeaderEpochResponse { topics, ..Default::default() }
}
