//! Altering a topic, and finding its new partitions.

use std::collections::BTreeSet;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_protocol::message::*;

use super::peer::*;
use crate::Durability::QuorumDurable;
use crate::engine::*;
use crate::{Error, Partitioner};

fn alter(scene: &mut Scene, partitions: u32) -> Vec<ClientRequest> {
    let changes = TopicChanges { partitions: Some(partitions), ..TopicChanges::default() };
    scene.ask(AdminRequest::call(TopicAlter {
        name: "t".into(),
        changes,
        configs: Vec::new(),
        timeout_ms: 0,
    }));
    let requests = scene.requests();
    assert_eq!(requests.len(), 1);
    let sent = TopicAlter::decode(&requests[0].control).unwrap();
    assert_eq!((&*sent.name, sent.changes), ("t", changes));
    requests
}

#[test]
fn client_that_adds_partitions_uses_them_at_once() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let requests = alter(&mut scene, 2);
    scene.answer(&requests[0], &TopicAlterReply { topic: topic("t", &[0, 0]) });
    let altered = AdminAnswer::TopicAlter(TopicAlterReply { topic: topic("t", &[0, 0]) });
    assert_eq!(scene.reports, [Report::Answered(Ok(AdminReply::Call(altered)))]);
    scene.send("t", Some(1), "now", QuorumDurable, 2).unwrap();
    assert_eq!(scene.requests()[0].produce().partition, PartitionId(101));
}

#[test]
fn record_for_an_unknown_partition_triggers_a_metadata_refresh() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.send("t", Some(1), "new", QuorumDurable, 1).unwrap();
    let requests = scene.requests();
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0, 0]) });
    assert_eq!(scene.requests()[0].produce().partition, PartitionId(101));
}

#[test]
fn partition_unknown_to_the_only_broker_fails_at_once() {
    let mut scene = Scene::with_topic(config(), &[0]);
    scene.send("t", Some(1), "too early", QuorumDurable, 1).unwrap();
    let requests = scene.requests();
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0]) });
    let error = Error::UnknownPartition { topic: "t".into(), partition: 1 };
    assert_eq!(scene.reports(), [Report::failed(error, 1)]);
    assert_eq!(scene.engine.memory_used(), 0);
    assert!(scene.requests().is_empty());
}

#[test]
fn records_without_a_key_find_new_partitions_within_a_minute() {
    let mut config = config();
    config.producer.partitioner = Partitioner::RoundRobin;
    let mut scene = Scene::with_topic(config, &[0]);
    scene.sleep(59_000);
    scene.send("t", None, "a", QuorumDurable, 1).unwrap();
    let requests = scene.requests();
    assert_eq!(requests.len(), 1);
    scene.ack(&requests[0], 1);
    scene.sleep(1_000);
    scene.send("t", None, "b", QuorumDurable, 2).unwrap();
    let requests = scene.requests();
    let kinds: Vec<_> = requests.iter().map(|request| request.header.kind).collect();
    assert_eq!(
        kinds,
        [FrameKind::TopicDescribe, FrameKind::Produce],
        "records do not wait for the metadata"
    );
    scene.answer(&requests[0], &TopicDescribeReply { topic: topic("t", &[0, 0]) });
    scene.ack(&requests[1], 2);
    let mut partitions = BTreeSet::new();
    for token in 3..5 {
        scene.send("t", None, "c", QuorumDurable, token).unwrap();
        let requests = scene.requests();
        partitions.insert(requests[0].produce().partition);
        scene.ack(&requests[0], token);
    }
    assert_eq!(partitions, BTreeSet::from([PartitionId(100), PartitionId(101)]));
}

#[test]
fn topic_change_is_not_resent_after_a_lost_connection() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let requests = alter(&mut scene, 2);
    scene.event(Event::Closed { link: requests[0].link });
    assert_eq!(scene.reports, [Report::Answered(Err(Error::ConnectionLost))]);
    assert!(!Error::ConnectionLost.is_definite());
    scene.sleep(3_000);
    assert!(scene.requests().iter().all(|request| request.header.kind != FrameKind::TopicAlter));
}

#[test]
fn refused_topic_change_is_reported_to_the_caller() {
    let mut scene = Scene::with_topic(config(), &[0]);
    let requests = alter(&mut scene, 2);
    scene.refuse(&requests[0], ErrorCode::InvalidConfig, 0);
    let [Report::Answered(Err(Error::Refused(refusal)))] = &scene.reports[..] else {
        panic!("{:?}", scene.reports)
    };
    assert_eq!(refusal.code, ErrorCode::InvalidConfig);
    scene.reports.clear();
    let requests = alter(&mut scene, 2);
    scene.refuse(&requests[0], ErrorCode::UnknownTopic, 0);
    assert_eq!(scene.reports, [Report::Answered(Err(Error::UnknownTopic("t".into())))]);
    assert_eq!(scene.links[&requests[0].link].shard, ShardId(0));
}
