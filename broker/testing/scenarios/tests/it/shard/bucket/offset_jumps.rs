//! The offset jump of a restore costs a consumer no record, and counts as none.

use std::ops::Range;

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    DeleteRecords, OffsetSearch, OffsetsQuery, QueueDescribe, QueueDescribeReply, QueueStatus,
    TopicDelete,
};
use corelog_restore::PointChoice;
use corelog_sim::scene::{kafka_fetch, topic_create};

use super::scene::{FAILOVER, MOMENT, Scene};

/// A restored partition with two records, and its offset jump.
fn restored() -> (Scene, PartitionId, Range<Offset>) {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    ["old 1", "old 2"].iter().for_each(|text| scene.produce(partition, text));
    scene.checkpoint();

    let mut scene = scene.successor(PointChoice::Newest);
    let bounds = scene.query(OffsetsQuery::bounds(partition));
    assert!(bounds.jumps.iter().eq([Offset(2)..bounds.committed_end]));
    (scene, partition, Offset(2)..bounds.committed_end)
}

impl Scene {
    fn trim(&mut self, partition: PartitionId, before: Offset) {
        self.call(partition, &DeleteRecords { partition, before, timeout_ms: 0 }).unwrap();
    }

    fn queue_status(&mut self, partition: PartitionId) -> QueueStatus {
        let describe = QueueDescribe { partition, queue: "q".into(), ..QueueDescribe::default() };
        let reply = self.call(partition, &describe).unwrap();
        QueueDescribeReply::decode(&reply.control).unwrap().queues.remove(0)
    }

    fn lag(&mut self, partition: PartitionId, position: u64) -> u64 {
        let search = Some(OffsetSearch::Backlog);
        let answer = self.query(OffsetsQuery { partition, search, search_start: Offset(position) });
        answer.offset_at.map_or(0, |from| answer.committed_end.0 - from.0)
    }
}

#[test]
fn consumer_inside_an_expired_jump_gets_the_next_records() {
    let (mut scene, partition, jump) = restored();
    scene.trim(partition, jump.end);
    scene.restart_all();
    scene.pass(FAILOVER);
    scene.produce(partition, "new");
    for position in [jump.start.0, 150, jump.end.0] {
        assert_eq!(scene.read_from(0, partition, position).values, ["new"]);
    }
}

#[test]
fn lag_leaves_the_jump_out_whether_it_is_counted_or_estimated() {
    let (mut scene, partition, _) = restored();
    assert_eq!([0, 2, 150].map(|position| scene.lag(partition, position)), [2, 0, 0]);

    scene.produce_batch(partition, &corelog_sim::scene::batch("new", 2_000)).unwrap();
    assert_eq!([0, 2, 150].map(|position| scene.lag(partition, position)), [2_002, 2_000, 2_000]);
}

#[test]
fn jump_is_neither_a_waiting_nor_an_expired_job() {
    let mut scene = Scene::with_bucket();
    let jobs = scene.partitions[2];
    scene.lease_new_job(jobs);
    scene.produce(jobs, "old job");
    scene.checkpoint();

    let mut scene = scene.successor(PointChoice::Newest);
    scene.produce(jobs, "new job");
    let status = scene.queue_status(jobs);
    assert_eq!(status.waiting + status.leased, 3);

    let end = scene.query(OffsetsQuery::bounds(jobs)).committed_end;
    scene.trim(jobs, end);
    scene.pass(MOMENT);
    assert_eq!(scene.queue_status(jobs).expired, 3);
}

#[test]
fn topic_that_begins_with_a_jump_is_evicted_and_restored_like_any_other() {
    let mut scene = Scene::with_bucket();
    for broker in 0..3 {
        let world = scene.cluster.world(broker);
        let client = world.connect_kafka(0);
        world.kafka_ask(client, 11, 1, &kafka_fetch("t", 0, 0));
    }
    scene.pass(FAILOVER);
    scene.administer(&TopicDelete { name: "t".into(), purge: true, timeout_ms: 0 });
    scene.partitions = scene.create(&topic_create("t", 3));

    let partition = scene.partitions[1];
    ["old 1", "old 2"].iter().for_each(|text| scene.produce(partition, text));
    assert_eq!(scene.query(OffsetsQuery::bounds(partition)).log_start, Offset(1_000_000_000));
    scene.evict(partition);
    scene.checkpoint();
    assert_eq!(scene.read_from(0, partition, 150).values, ["old 1", "old 2"]);

    let mut scene = scene.successor(PointChoice::Newest);
    scene.produce(partition, "new");
    assert_eq!(scene.values(partition), ["old 1", "old 2", "new"]);
    // The eviction has added some filler records.
    let lags = scene.partitions.map(|partition| scene.lag(partition, 0));
    assert!(matches!(lags, [0, 3..100, 0]), "{lags:?}");
}
