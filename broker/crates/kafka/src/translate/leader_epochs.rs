//! OffsetForLeaderEpoch: after a change of leaders, a consumer asks whether records that it has read were truncated.
//!
//! They never are, since consumers see only committed records (I3). So every epoch is said to reach the end of the
//! leader's log. The high watermark would not do: a follower may have served records that the leader has not flushed
//! yet, and an end below a consumer's position moves that consumer back.
//!
//! That holds for an epoch above the lane's too. Its records were copied from another cluster, or written by a lane with one copy.
//! A consumer that is told "unknown epoch" jumps to the end of the partition.

use corelog_protocol::access::Operation;
use corelog_protocol::message::{OffsetSearch, OffsetsQuery};

use super::partitions::{Resolver, query_offsets};
use crate::Broker;
use crate::message::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderEpochResponseEpochEndOffset as EpochEnd,
    OffsetForLeaderEpochResponseOffsetForLeaderTopicResult as TopicResult,
};

/// A partition whose leader is asked.
struct Asked {
    /// Index of its topic in the response, and its index in that topic.
    position: (usize, usize),
    /// `None`: the request names no epoch.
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
