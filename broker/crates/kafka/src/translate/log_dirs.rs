//! DescribeLogDirs: the data directories of this broker, and the size of each replica in them.
//!
//! With a node per shard, every node lists all directories, but only its own replicas. Tools sum the results of all
//! nodes.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::{AdminRequest, DirectoryReport, Reply};
use corelog_base::limits::PARTITIONS_PER_REQUEST_MAX;
use corelog_controller::topic::Topic;
use corelog_controller::view::View;
use corelog_protocol::access::Operation;
use corelog_protocol::ids::PartitionId;

use crate::message::{
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeLogDirsResponsePartition,
    DescribeLogDirsResponseResult, DescribeLogDirsResponseTopic,
};
use crate::{Broker, KafkaError};

/// Heap bytes per partition, counting both the response and its encoding.
const PARTITION_BYTES: usize = 96;

/// A topic name and a partition number.
type Name<'v> = (&'v str, i32);

pub(super) async fn describe_log_dirs(
    broker: &Broker,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    if let Err(denial) = broker.require_cluster(Operation::Describe) {
        return DescribeLogDirsResponse { error_code: denial.into(), ..Default::default() };
    }
    let view = broker.view();
    // `None` means all topics. Unknown topics and partitions are omitted.
    let wanted: Option<BTreeSet<Name<'_>>> = request.topics.as_ref().map(|topics| {
        let named = topics
            .iter()
            .flat_map(|topic| topic.partitions.iter().map(|&index| (topic.topic.as_str(), index)));
        named.collect()
    });
    let has_wanted = |name: &str| {
        let has_topic = |wanted: &BTreeSet<Name<'_>>| {
            wanted.range((name, i32::MIN)..=(name, i32::MAX)).next().is_some()
        };
        wanted.as_ref().is_none_or(has_topic)
            && broker.topic_by_name(&view, Operation::Describe, name).is_ok()
    };
    let topics = view.state().topics().values().filter(|topic| has_wanted(&topic.name));
    let mut partitions = topics
        .flat_map(|topic| partitions_of_node(broker, &view, topic))
        .filter(|(_, name)| wanted.as_ref().is_none_or(|wanted| wanted.contains(name)));

    let mut results = Vec::new();
    loop {
        let page: Vec<_> = partitions.by_ref().take(PARTITIONS_PER_REQUEST_MAX).collect();
        let request = AdminRequest::Directories(page.iter().map(|(id, _)| *id).collect());
        let Ok(Reply::Directories(reports)) = broker.call(request).await else {
            return broker.disconnect("a shard cannot report its data directories now").await;
        };
        if results.is_empty() {
            results = reports.iter().enumerate().map(describe_directory).collect();
        }
        for (result, report) in results.iter_mut().zip(reports) {
            broker.reserve(add_replicas(result, &report, &page)).await;
        }
        if page.len() < PARTITIONS_PER_REQUEST_MAX {
            return DescribeLogDirsResponse { results, ..Default::default() };
        }
    }
}

/// The partitions that belong to the queried node. If this broker has a replica of such a partition, the replica is
/// reported under that node.
fn partitions_of_node<'v>(
    broker: &Broker,
    view: &'v View,
    topic: &'v Topic,
) -> impl Iterator<Item = (PartitionId, Name<'v>)> + use<'v> {
    let own = view.own_node(broker.identity().shard);
    let numbered = topic.partitions().zip(0..);
    numbered
        .filter(move |((_, assignment), _)| view.replica_node(assignment.lane, view.me()) == own)
        .map(|((partition, _), index)| (partition, (&*topic.name, index)))
}

fn describe_directory(
    (number, report): (usize, &DirectoryReport),
) -> DescribeLogDirsResponseResult {
    let volume = report.volume.as_ref().filter(|volume| !volume.path.is_empty());
    let log_dir = volume.map_or_else(|| format!("/{number}"), |volume| volume.path.clone());
    if report.has_failed {
        let error_code = KafkaError::KAFKA_STORAGE_ERROR;
        return DescribeLogDirsResponseResult { error_code, log_dir, ..Default::default() };
    }
    let or_unknown =
        |bytes: Option<u64>| bytes.and_then(|bytes| i64::try_from(bytes).ok()).unwrap_or(-1);
    DescribeLogDirsResponseResult {
        log_dir,
        total_bytes: or_unknown(volume.and_then(|volume| volume.total_bytes)),
        usable_bytes: or_unknown(report.free_bytes),
        ..Default::default()
    }
}

/// Adds the replicas to the response, and returns the number of heap bytes added. As in Kafka, a failed directory lists
/// no replicas.
fn add_replicas(
    result: &mut DescribeLogDirsResponseResult,
    report: &DirectoryReport,
    page: &[(PartitionId, Name<'_>)],
) -> usize {
    if result.error_code != KafkaError::NONE {
        return 0;
    }

    let sizes: BTreeMap<PartitionId, u64> =
        report.replicas.iter().map(|replica| (replica.partition, replica.bytes)).collect();
    let mut bytes = sizes.len() * PARTITION_BYTES;
    // The pages are grouped by topic.
    for &(id, (name, partition_index)) in page {
        let Some(size) = sizes.get(&id) else { continue };
        let partition = DescribeLogDirsResponsePartition {
            partition_index,
            partition_size: size.cast_signed(),
            ..Default::default()
        };
        match result.topics.last_mut().filter(|topic| topic.name == name) {
            Some(topic) => topic.partitions.push(partition),
            None => {
                bytes += PARTITION_BYTES + 2 * name.len();
                result.topics.push(DescribeLogDirsResponseTopic {
                    name: name.into(),
                    partitions: vec![partition],
                });
            }
        }
    }
    bytes
}
