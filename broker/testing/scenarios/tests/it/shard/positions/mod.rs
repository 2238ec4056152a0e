//! A consumer's position is never applied to the wrong records, and what a consumer misses is counted.

mod random;

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_health::report::Fault;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, ConsumerGroupHeartbeatRequest, FindCoordinatorRequest, ListOffsetsRequest,
    ListOffsetsRequestPartition, ListOffsetsRequestTopic, NamedPartitions, OffsetCommitRequest,
    OffsetCommitRequestPartition, OffsetCommitRequestTopic, OffsetFetchRequest,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId, TopicId};
use corelog_protocol::message::{
    DeleteRecords, GroupHeartbeat, GroupHeartbeatReply, GroupOffsets, GroupOffsetsReply, Message,
    QueueConfigure, QueueSettings, Subscription, TopicAlter, TopicChanges, TopicDelete,
    TopicUndelete,
};
use corelog_shard::event::{DirectoryMeasure, Event};
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{Frame, batch, kafka_fetch, kafka_produce};

const MOMENT: Nanos = Nanos::from_millis(20);
const SECOND: Nanos = Nanos::from_secs(1);
const NONE: KafkaError = KafkaError::NONE;
const DAY_MS: u64 = 86_400_000;
const JUMP: i64 = 1_000_000_000;
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// Three brokers, each of which leads one partition of the topic "t".
struct Scene {
    cluster: Cluster,
    /// The broker that coordinates the group "g".
    coordinator: usize,
    /// The epoch of the group's member, or -1 if it has none.
    epoch: i32,
}

impl Scene {
    fn new() -> Self {
        let mut cluster = Cluster::with(&[1; 3], |config| {
            config.log.lanes_per_shard = 1;
            let host = format!("host{}", config.broker).into();
            config.kafka_endpoint =
                Some(KafkaEndpoint { host, port: 9092, layout: NodeLayout::Brokers });
        });
        cluster.pass(Nanos::from_secs(3));
        let mut scene = Self { cluster, coordinator: 0, epoch: -1 };
        scene.create();
        let find = FindCoordinatorRequest { key: "g".into(), ..Default::default() };
        scene.coordinator = scene.kafka(0, 0, &find).node_id as usize - 1;
        scene.cluster.pass(SECOND);
        scene
    }

    fn create(&mut self) {
        self.cluster.create_topic("t", 3, None, Nanos::from_millis(100));
        let changes = TopicChanges { retention_ms: Some(30 * DAY_MS), ..TopicChanges::default() };
        self.native(
            0,
            &TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 },
        );
    }

    fn delete(&mut self, purge: bool) {
        let reply = self.native(0, &TopicDelete { name: "t".into(), purge, timeout_ms: 0 });
        assert_eq!(reply.kind, FrameKind::TopicDeleteReply);
    }

    fn native(&mut self, broker: usize, request: &impl Message) -> Frame {
        self.cluster.call(broker, request, SECOND)
    }

    fn kafka<R: Api>(&mut self, broker: usize, version: i16, request: &R) -> R::Response {
        let client = self.cluster.world(broker).connect_kafka(0);
        self.cluster.world(broker).kafka_ask(client, version, 1, request);
        for _ in 0..500 {
            self.cluster.pass(MOMENT);
            if let Some((_, response)) = self.cluster.world(broker).kafka_take::<R>(client, version)
            {
                return response;
            }
        }
        panic!("{request:?} got no response");
    }

    fn topic_id(&self) -> TopicId {
        self.cluster.shard(0).view().topic("t").unwrap().id
    }

    /// A partition's id and leader.
    fn place(&self, index: i32) -> (PartitionId, usize) {
        let view = self.cluster.shard(0).view();
        let (id, assignment) = view.topic("t").unwrap().partitions().nth(index as usize).unwrap();
        (id, view.lane(assignment.lane).unwrap().leader_id().unwrap().0 as usize - 1)
    }

    /// A partition that the coordinator's broker does not lead.
    fn remote(&self) -> i32 {
        (0..3).find(|index| self.place(*index).1 != self.coordinator).unwrap()
    }

    /// Returns the offset of the first record.
    fn produce(&mut self, index: i32, records: u32) -> i64 {
        let response =
            self.kafka(self.place(index).1, 9, &kafka_produce("t", index, &batch("x", records)));
        let stored = &response.responses[0].partition_responses[0];
        assert_eq!(stored.error_code, NONE);
        stored.base_offset
    }

    /// Returns the offsets of each batch that a Kafka consumer gets.
    fn read(&mut self, index: i32, offset: i64) -> Result<Vec<std::ops::Range<i64>>, KafkaError> {
        let mut response = self.kafka(self.place(index).1, 11, &kafka_fetch("t", index, offset));
        let found = response.responses.remove(0).partitions.remove(0);
        let batches = corelog_sim::kafka::batches_of(&found.records).into_iter().map(|batch| {
            let first = batch.base_offset as i64;
            first..first + batch.view.records().count() as i64
        });
        if found.error_code == NONE { Ok(batches.collect()) } else { Err(found.error_code) }
    }

    /// Returns the offset of the first batch that a Kafka consumer gets, if any.
    fn fetch(&mut self, index: i32, offset: i64) -> Result<Option<i64>, KafkaError> {
        Ok(self.read(index, offset)?.first().map(|batch| batch.start))
    }

    /// Resets a position as a Kafka client does, and returns the new one.
    fn reset(&mut self, index: i32, timestamp: i64) -> i64 {
        let offset = self.ask_bound(index, timestamp);
        self.fetch(index, offset).unwrap();
        offset
    }

    fn ask_bound(&mut self, index: i32, timestamp: i64) -> i64 {
        let partitions = vec![ListOffsetsRequestPartition {
            partition_index: index,
            timestamp,
            ..Default::default()
        }];
        let topics = vec![ListOffsetsRequestTopic { name: "t".into(), partitions }];
        let request = ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        self.kafka(self.place(index).1, 7, &request).topics[0].partitions[0].offset
    }

    fn trim(&mut self, index: i32, before: u64) {
        let (partition, leader) = self.place(index);
        let reply = self
            .native(leader, &DeleteRecords { partition, before: Offset(before), timeout_ms: 0 });
        assert_eq!(reply.kind, FrameKind::DeleteRecordsReply);
    }

    fn join(&mut self) {
        self.join_as("member");
    }

    fn join_as(&mut self, member: &str) {
        let request = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: member.into(),
            rebalance_timeout_ms: 300_000,
            subscribed_topic_names: Some(vec!["t".into()]),
            topic_partitions: Some(Vec::new()),
            ..Default::default()
        };
        self.epoch = self.kafka(self.coordinator, 1, &request).member_epoch;
    }

    fn commit(&mut self, partition_index: i32, committed_offset: i64) -> KafkaError {
        let partitions = vec![OffsetCommitRequestPartition {
            partition_index,
            committed_offset,
            ..Default::default()
        }];
        let request = OffsetCommitRequest {
            group_id: "g".into(),
            member_id: if self.epoch < 0 { "" } else { "member" }.into(),
            generation_id_or_member_epoch: self.epoch,
            topics: vec![OffsetCommitRequestTopic {
                name: "t".into(),
                partitions,
                ..Default::default()
            }],
            ..Default::default()
        };
        self.kafka(self.coordinator, 9, &request).topics[0].partitions[0].error_code
    }

    fn committed(&mut self, index: i32) -> i64 {
        let topics =
            Some(vec![NamedPartitions { name: "t".into(), partition_indexes: vec![index] }]);
        let request = OffsetFetchRequest { group_id: "g".into(), topics, ..Default::default() };
        self.kafka(self.coordinator, 7, &request).topics[0].partitions[0].committed_offset
    }

    /// The number of lost records, and the start and end of the skipped ones.
    fn misses(&mut self, index: i32) -> (u64, u64, u64) {
        let reply = self
            .native(self.coordinator, &GroupOffsets { group: "g".into(), first: PartitionId(0) });
        let mut partitions = GroupOffsetsReply::decode(&reply.control).unwrap().partitions;
        let committed = partitions.remove(index as usize).committed.unwrap();
        (committed.lost, committed.skipped_start.0, committed.skipped_end.0)
    }

    fn skipped_in_health(&mut self) -> Option<u64> {
        self.cluster.world(self.coordinator).consumer_faults().into_iter().find_map(|fault| {
            match fault {
                Fault::GroupSkippedRecords { records, .. } => Some(records),
                _ => None,
            }
        })
    }

    /// The group has committed offset 5 of 1,000 in a remote partition, which is then trimmed to offset 10.
    fn overtaken() -> (Self, i32) {
        let mut scene = Self::new();
        let index = scene.remote();
        (0..4).for_each(|_| _ = scene.produce(index, 250));
        scene.fetch(index, 0).unwrap();
        scene.cluster.pass(Nanos::from_secs(31));
        scene.join();
        assert_eq!(scene.commit(index, 5), NONE);
        scene.trim(index, 10);
        (scene, index)
    }

    /// Restarts all brokers after this downtime.
    fn restart_after(&mut self, downtime_ms: u64) {
        (0..3).for_each(|broker| self.cluster.kill(broker));
        for broker in 0..3 {
            self.cluster.world(broker).now.wall.0 += downtime_ms as i64;
            self.cluster.restart(broker);
        }
        self.settle();
    }

    /// Restarts all brokers after this many days, and lets their first hour pass, in which nothing expires.
    fn pause(&mut self, days: u64) {
        self.restart_after(days * DAY_MS);
        (0..3).for_each(|broker| self.cluster.world(broker).advance(Nanos::from_secs(3_700)));
        self.settle();
    }

    fn settle(&mut self) {
        self.cluster.pass(Nanos::from_secs(10));
        let find = FindCoordinatorRequest { key: "g".into(), ..Default::default() };
        self.coordinator = self.kafka(0, 0, &find).node_id as usize - 1;
    }
}

#[test]
fn commit_beyond_the_end_is_refused_from_outsiders_and_members() {
    let mut scene = Scene::new();
    (0..3).for_each(|index| _ = scene.produce(index, 10));
    for is_member in [false, true] {
        if is_member {
            scene.join();
        }
        for index in 0..3 {
            assert_eq!(
                [10, 11].map(|offset| scene.commit(index, offset)),
                [NONE, KafkaError::OFFSET_OUT_OF_RANGE]
            );
            assert_eq!(scene.committed(index), 10);
        }
    }
}

#[test]
fn commit_has_to_be_retried_while_the_leader_of_its_partition_is_unreachable() {
    for is_member in [false, true] {
        let mut scene = Scene::new();
        let index = scene.remote();
        scene.produce(index, 10);
        if is_member {
            scene.join();
        }
        scene.cluster.kill(scene.place(index).1);
        assert_eq!(scene.commit(index, 10), KafkaError::COORDINATOR_LOAD_IN_PROGRESS);
    }
}

#[test]
fn jump_to_the_end_after_a_trim_is_reported_until_the_group_goes_back() {
    let (mut scene, index) = Scene::overtaken();
    assert_eq!(scene.fetch(index, 5), Err(KafkaError::OFFSET_OUT_OF_RANGE));
    assert_eq!(scene.reset(index, LATEST), 1_000);
    scene.produce(index, 7);
    for offset in [1_003, 1_007] {
        assert_eq!(scene.commit(index, offset), NONE);
        assert_eq!((scene.misses(index), scene.skipped_in_health()), ((5, 10, 1_000), Some(990)));
    }

    scene.restart_after(0);
    assert_eq!((scene.misses(index), scene.skipped_in_health()), ((5, 10, 1_000), Some(990)));

    // Skipped records that are deleted become lost ones.
    scene.trim(index, 100);
    assert_eq!(scene.commit(index, 1_007), NONE);
    assert_eq!(scene.misses(index), (95, 100, 1_000));

    assert_eq!(scene.commit(index, 100), NONE);
    assert_eq!((scene.misses(index), scene.skipped_in_health()), ((95, 0, 0), None));
}

#[test]
fn jump_is_counted_even_if_the_leader_changes_before_the_next_commit() {
    for fetches_first in [true, false] {
        let (mut scene, index) = Scene::overtaken();
        assert_eq!(scene.reset(index, LATEST), 1_000);
        scene.restart_after(0);
        if fetches_first {
            scene.fetch(index, 1_000).unwrap();
        }
        assert_eq!(scene.commit(index, 1_000), NONE);
        assert_eq!(scene.misses(index), (5, 10, 1_000));
    }
}

#[test]
fn jump_is_counted_if_its_commit_overtakes_the_next_fetch() {
    let (mut scene, index) = Scene::overtaken();
    assert_eq!(scene.ask_bound(index, LATEST), 1_000);
    assert_eq!(scene.commit(index, 1_000), NONE);
    assert_eq!(scene.misses(index), (5, 10, 1_000));
}

#[test]
fn consumer_that_goes_on_at_the_log_start_has_lost_records_but_skipped_none() {
    let (mut scene, index) = Scene::overtaken();
    assert_eq!(scene.reset(index, EARLIEST), 10);
    assert_eq!(scene.commit(index, 1_000), NONE);
    assert_eq!((scene.misses(index), scene.skipped_in_health()), ((5, 0, 0), None));
}

#[test]
fn other_readers_of_the_account_neither_hide_a_jump_nor_inflate_it() {
    let (mut scene, index) = Scene::overtaken();
    assert_eq!(scene.ask_bound(index, LATEST), 1_000);
    scene.fetch(index, 250).unwrap();
    scene.fetch(index, 1_000).unwrap();

    scene.produce(index, 50);
    assert_eq!([scene.reset(index, LATEST), scene.reset(index, EARLIEST)], [1_050, 10]);
    assert_eq!(scene.commit(index, 1_020), NONE);
    assert_eq!(scene.misses(index), (5, 10, 1_000));
}

#[test]
fn reader_of_the_account_at_the_end_does_not_hide_a_loss() {
    let (mut scene, index) = Scene::overtaken();
    assert_eq!(scene.ask_bound(index, EARLIEST), 10);
    scene.fetch(index, 1_000).unwrap();
    scene.fetch(index, 10).unwrap();
    for _ in 0..3 {
        scene.produce(index, 1);
        scene.reset(index, LATEST);
    }
    assert_eq!(scene.commit(index, 500), NONE);
    assert_eq!(scene.misses(index), (5, 0, 0));
}

#[test]
fn consumer_that_was_ahead_of_its_commit_has_missed_nothing() {
    let (mut scene, index) = Scene::overtaken();
    scene.fetch(index, 500).unwrap();
    assert_eq!(scene.commit(index, 1_000), NONE);
    assert_eq!(scene.misses(index), (0, 0, 0));
}

#[test]
fn reset_by_a_negative_commit_is_counted_like_any_other() {
    for (sentinel, position, misses) in [(LATEST, 1_000, (5, 10, 1_000)), (EARLIEST, 10, (5, 0, 0))]
    {
        let (mut scene, index) = Scene::overtaken();
        assert_eq!(scene.commit(index, sentinel), NONE);
        assert_eq!((scene.committed(index), scene.misses(index)), (position, misses));
    }
}

#[test]
fn position_in_a_deleted_topic_leads_to_the_first_record_of_its_successor() {
    for purge in [false, true] {
        let mut scene = Scene::new();
        scene.produce(0, 100);
        scene.join();
        assert_eq!(scene.fetch(0, 0), Ok(Some(0)));
        scene.delete(purge);
        scene.create();

        assert_eq!(scene.fetch(0, 100), Ok(None));
        assert_eq!([scene.produce(0, 300), scene.produce(1, 1)], [JUMP; 2]);
        assert_eq!(scene.fetch(0, 100), Ok(Some(JUMP)));
        assert_eq!(scene.committed(0), JUMP, "a member that rejoins must not start at the end");

        scene.restart_after(0);
        assert_eq!(scene.fetch(0, 100), Ok(Some(JUMP)));
        assert_eq!([scene.produce(0, 1), scene.produce(2, 1)], [JUMP + 300, JUMP]);

        scene.delete(purge);
        scene.create();
        assert_eq!(scene.produce(0, 1), 2 * JUMP);
    }
}

#[test]
fn topic_starts_at_0_unless_its_name_was_read_within_the_last_hour() {
    let mut scene = Scene::new();
    scene.produce(0, 100);
    scene.delete(true);
    scene.create();
    assert_eq!(scene.produce(0, 100), 0);

    scene.fetch(0, 0).unwrap();
    scene.restart_after(2 * 3_600_000);
    // The controller looks for expired reports whenever a broker reports its disks.
    let directories = vec![DirectoryMeasure { free_bytes: 1 << 40, file_bytes: 0 }];
    scene.cluster.world(0).tell(0, Event::SpaceMeasured { directories });
    scene.cluster.pass(SECOND);
    scene.delete(true);
    scene.create();
    assert_eq!(scene.produce(0, 1), 0);
}

#[test]
fn topic_that_was_read_until_its_deletion_gets_an_offset_jump_hours_later() {
    let mut scene = Scene::new();
    scene.produce(0, 100);
    scene.fetch(0, 0).unwrap();
    scene.delete(false);

    scene.restart_after(2 * 3_600_000);
    let directories = vec![DirectoryMeasure { free_bytes: 1 << 40, file_bytes: 0 }];
    scene.cluster.world(0).tell(0, Event::SpaceMeasured { directories });
    scene.cluster.pass(SECOND);
    scene.create();
    assert!(scene.produce(0, 1) > 100);
}

#[test]
fn swap_of_a_topic_that_was_read_needs_force_and_a_plain_undelete_does_not() {
    let mut scene = Scene::new();
    let undelete = |scene: &mut Scene, id, force| {
        let reply = scene.native(0, &TopicUndelete { id, name: "t".into(), force });
        (reply.kind == FrameKind::Error).then(|| reply.error().code)
    };
    let old = scene.topic_id();
    scene.fetch(0, 0).unwrap();
    scene.delete(false);
    assert_eq!(undelete(&mut scene, old, false), None);

    scene.delete(false);
    scene.create();
    let new = scene.topic_id();
    scene.fetch(0, 0).unwrap();
    scene.delete(false);
    assert_eq!(undelete(&mut scene, new, false), None);

    scene.delete(false);
    assert_eq!(undelete(&mut scene, old, false), Some(ErrorCode::GroupNotEmpty));
    assert_eq!(undelete(&mut scene, old, true), None);
}

#[test]
fn kafka_group_starts_at_the_beginning_of_an_added_partition() {
    let mut scene = Scene::new();
    scene.join();
    let changes = TopicChanges { partitions: Some(4), ..TopicChanges::default() };
    scene.native(0, &TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 });
    assert_eq!([scene.committed(2), scene.committed(3)], [-1, 0]);
}

#[test]
fn kafka_group_starts_at_the_log_start_of_a_younger_topic_even_if_members_join_later() {
    let mut scene = Scene::new();
    scene.delete(true);
    scene.join();
    scene.create();
    scene.produce(0, 10);
    scene.trim(0, 5);
    scene.join_as("later");
    assert_eq!([scene.committed(0), scene.committed(1)], [5, 0]);
}

#[test]
fn offset_fetch_returns_no_offset_for_a_new_topic_without_a_subscriber() {
    let mut scene = Scene::new();
    scene.join();
    scene.cluster.create_topic("other", 1, None, SECOND);
    let topics = Some(vec![NamedPartitions { name: "other".into(), partition_indexes: vec![0] }]);
    let request = OffsetFetchRequest { group_id: "g".into(), topics, ..Default::default() };
    let response = scene.kafka(scene.coordinator, 7, &request);
    assert_eq!(response.topics[0].partitions[0].committed_offset, -1);
}

#[test]
fn offset_fetch_returns_the_log_start_only_if_all_records_are_newer_than_the_group() {
    let mut scene = Scene::new();
    scene.produce(2, 3);
    scene.cluster.pass(SECOND);
    assert_eq!(scene.commit(0, 0), NONE);
    scene.cluster.pass(SECOND);
    scene.produce(1, 50);
    scene.produce(2, 50);
    assert_eq!([scene.committed(1), scene.committed(2)], [0, -1]);
}

#[test]
fn group_at_the_end_begins_by_the_slowest_clock() {
    let mut scene = Scene::new();
    scene.cluster.world(scene.coordinator).now.wall.0 += 5_000;
    scene.cluster.pass(Nanos::from_secs(3));

    let (_, leader) = scene.place(scene.remote());
    let leader_time = scene.cluster.world(leader).now.wall.0;
    let subscription = Some(Subscription { topics: vec!["t".into()], pattern: String::new() });
    let join = GroupHeartbeat {
        group: "g".into(),
        member: "m".into(),
        subscription,
        ..Default::default()
    };
    let began_ms = GroupHeartbeatReply::decode(&scene.native(scene.coordinator, &join).control)
        .unwrap()
        .began_ms;
    // The wall clocks of a scene lose fractions of a millisecond, so its brokers misjudge each other a little.
    assert!(began_ms.abs_diff(leader_time) < 100, "{began_ms} {leader_time}");
}

#[test]
fn paused_group_keeps_its_offsets_for_the_retention_of_its_topic_and_a_week() {
    let mut scene = Scene::new();
    scene.produce(0, 300);
    assert_eq!(scene.commit(0, 100), NONE);

    for (days, expected) in [(8, 100), (28, 100), (2, -1)] {
        scene.pause(days);
        assert_eq!(scene.committed(0), expected, "after {days} more days");
    }
}

#[test]
fn paused_group_keeps_its_offsets_while_a_queue_holds_the_retention_back() {
    let mut scene = Scene::new();
    let ((partition, leader), settings) = (scene.place(0), Some(QueueSettings::default()));
    scene.native(
        leader,
        &QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() },
    );
    scene.produce(0, 300);
    assert_eq!(scene.commit(0, 100), NONE);
    scene.settle();

    for days in [8, 28, 2] {
        scene.pause(days);
    }
    assert_eq!((scene.committed(0), scene.fetch(0, 100).is_ok()), (100, true));
}
