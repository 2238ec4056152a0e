//! Tests Kafka share groups on three brokers, each of which leads two partitions of the topic "t".

use corelog_base::io::time::Nanos;
use corelog_base::limits::{FETCH_WAIT_MS_MAX, STEP_WORK_MAX};
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::KafkaError;
use corelog_kafka::codec::Uuid;
use corelog_kafka::message::*;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{
    Operate, Operation, QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, TopicAlter,
    TopicChanges,
};
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::kafka::batches_of;
use corelog_sim::scene::{Client, batch, kafka_produce};

const MOMENT: Nanos = Nanos::from_millis(20);
const NONE: KafkaError = KafkaError::NONE;
const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
const REJECT: i8 = 3;
const RENEW: i8 = 4;

struct Scene {
    cluster: Cluster,
    topic_id: Uuid,
    /// The broker that leads each partition.
    leaders: Vec<usize>,
    coordinator: usize,
}

/// The session of a member of the group "g", for one partition.
struct Session {
    member: &'static str,
    partition: i32,
    broker: usize,
    client: Client,
    next_epoch: i32,
}

impl Scene {
    /// Each partition has three records.
    fn new() -> Self {
        let mut cluster = Cluster::with(&[2; 3], |config| {
            config.log.lanes_per_shard = 1;
            let host = format!("host{}", config.broker).into();
            config.kafka_endpoint =
                Some(KafkaEndpoint { host, port: 9092, layout: NodeLayout::Brokers });
        });
        cluster.pass(Nanos::from_secs(3));
        cluster.create_topic("t", 6, None, Nanos::from_millis(100));
        let mut scene =
            Self { cluster, topic_id: Uuid::default(), leaders: Vec::new(), coordinator: 0 };
        scene.read_metadata();
        let found = scene.call(
            0,
            &FindCoordinatorRequest { coordinator_keys: vec!["g".into()], ..Default::default() },
        );
        scene.coordinator = found.coordinators[0].node_id as usize - 1;
        scene.cluster.pass(Nanos::from_secs(1));
        (0..6).for_each(|partition| scene.produce(partition, 3));
        scene
    }

    fn read_metadata(&mut self) {
        let topic =
            self.call(0, &MetadataRequest { topics: None, ..Default::default() }).topics.remove(0);
        self.topic_id = topic.topic_id;
        self.leaders = topic.partitions.iter().map(|it| it.leader_id as usize - 1).collect();
    }

    fn call<R: Api>(&mut self, broker: usize, request: &R) -> R::Response {
        let client = self.cluster.world(broker).connect_kafka(1);
        self.call_on(broker, client, request)
    }

    fn call_on<R: Api>(&mut self, broker: usize, client: Client, request: &R) -> R::Response {
        let version = if R::KEY == ProduceRequest::KEY { 9 } else { *R::VERSIONS.end() };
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

    fn produce(&mut self, partition: i32, records: u32) {
        self.call(
            self.leaders[partition as usize],
            &kafka_produce("t", partition, &batch("job", records as _)),
        );
    }

    /// Sets or deletes a group config.
    fn configure(&mut self, name: &str, value: Option<&str>) -> KafkaError {
        let config = IncrementalAlterConfigsRequestAlterableConfig {
            name: name.into(),
            config_operation: value.is_none().into(),
            value: value.map(String::from),
        };
        let resource = IncrementalAlterConfigsRequestAlterConfigsResource {
            resource_type: 32,
            resource_name: "g".into(),
            configs: vec![config],
        };
        self.call(
            1,
            &IncrementalAlterConfigsRequest { resources: vec![resource], validate_only: false },
        )
        .responses[0]
            .error_code
    }

    /// The lane of partition 0.
    fn first_lane(&self) -> LaneId {
        self.cluster.shard(0).view().topic("t").unwrap().assignments[0].lane
    }

    /// Carries out an operation that gives the lane of partition 0 a new epoch, with this leader.
    fn begin_epoch(&mut self, operation: Operation, leader: usize) {
        let lane = self.first_lane();
        let before = self.cluster.shard(leader).view().lane(lane).unwrap().epoch;
        let request = Operate { operation, check_only: false, timeout_ms: 3_000 };
        self.cluster.ask(self.cluster.metadata_leader().unwrap(), &request);
        self.cluster.pass(Nanos::from_secs(3));

        let after = self.cluster.shard(leader).view().lane(lane).unwrap();
        assert!(after.epoch > before, "{after:?}");
        assert_eq!(after.leader_id(), Some(number(leader)));
    }

    fn from_latest() -> Self {
        let mut scene = Self::new();
        assert_eq!(scene.configure("share.auto.offset.reset", Some("latest")), NONE);
        scene
    }

    fn session(&mut self, member: &'static str, partition: i32) -> Session {
        let broker = self.leaders[partition as usize];
        Session {
            member,
            partition,
            broker,
            client: self.cluster.world(broker).connect_kafka(0),
            next_epoch: 0,
        }
    }

    fn topics(&self, session: &Session, answers: &[(i64, i8)]) -> Vec<ShareRequestTopic> {
        let batch = |&(offset, action): &(i64, i8)| AcknowledgementBatch {
            first_offset: offset,
            last_offset: offset,
            acknowledge_types: vec![action],
        };
        let partition = ShareRequestPartition {
            partition_index: session.partition,
            acknowledgement_batches: answers.iter().map(batch).collect(),
        };
        vec![ShareRequestTopic { topic_id: self.topic_id, partitions: vec![partition] }]
    }

    fn fetch_request(&self, session: &mut Session, max_wait_ms: i32) -> ShareFetchRequest {
        session.next_epoch += 1;
        ShareFetchRequest {
            group_id: Some("g".into()),
            member_id: Some(session.member.into()),
            share_session_epoch: session.next_epoch - 1,
            max_wait_ms,
            max_records: 10,
            topics: self.topics(session, &[]),
            ..Default::default()
        }
    }

    /// Returns offset and delivery count of each leased record.
    fn fetch(&mut self, session: &mut Session) -> Vec<(i64, i16)> {
        let request = self.fetch_request(session, 100);
        leased(self.call_on(session.broker, session.client, &request))
    }

    fn answer(&mut self, session: &mut Session, answers: &[(i64, i8)]) -> KafkaError {
        let request = ShareAcknowledgeRequest {
            group_id: Some("g".into()),
            member_id: Some(session.member.into()),
            share_session_epoch: session.next_epoch,
            is_renew_ack: false,
            topics: self.topics(session, answers),
        };
        session.next_epoch += 1;
        let response = self.call_on(session.broker, session.client, &request);
        response
            .responses
            .first()
            .map_or(response.error_code, |topic| topic.partitions[0].error_code)
    }

    fn heartbeat(&mut self, member_epoch: i32) -> ConsumerGroupHeartbeatResponse {
        let request = ShareGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "a".into(),
            member_epoch,
            rack_id: None,
            subscribed_topic_names: (member_epoch == 0).then(|| vec!["t".into()]),
        };
        self.call(self.coordinator, &request)
    }

    /// Start offset and lag of each partition in all topics of the group.
    fn offsets(&mut self) -> Vec<(i64, i64)> {
        let groups =
            vec![DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: None }];
        let group = self
            .call(self.coordinator, &DescribeShareGroupOffsetsRequest { groups })
            .groups
            .remove(0);
        assert_eq!(group.error_code, NONE);
        let partitions = group.topics.iter().flat_map(|topic| &topic.partitions);
        partitions
            .inspect(|it| assert_eq!(it.error_code, NONE))
            .map(|it| (it.start_offset, it.lag))
            .collect()
    }

    fn alter_offsets(&mut self, start_offset: i64) -> AlterShareGroupOffsetsResponse {
        let partition = |partition_index| AlterShareGroupOffsetsRequestPartition {
            partition_index,
            start_offset,
        };
        let topic = AlterShareGroupOffsetsRequestTopic {
            topic_name: "t".into(),
            partitions: (0..5).map(partition).collect(),
        };
        self.call(
            self.coordinator,
            &AlterShareGroupOffsetsRequest { group_id: "g".into(), topics: vec![topic] },
        )
    }

    fn add_partition(&mut self) {
        let changes = TopicChanges { partitions: Some(7), ..Default::default() };
        let alter = TopicAlter { name: "t".into(), changes, configs: Vec::new(), timeout_ms: 0 };
        self.cluster.call(0, &alter, Nanos::from_millis(500));
        self.read_metadata();
    }

    fn first_partition(&self) -> PartitionId {
        self.cluster.shard(0).view().topic("t").unwrap().partition(0).unwrap()
    }
}

fn leased(response: ShareFetchResponse) -> Vec<(i64, i16)> {
    assert_eq!(response.error_code, NONE);
    let mut leased = Vec::new();
    for partition in response.responses.iter().flat_map(|topic| &topic.partitions) {
        assert_eq!(partition.error_code, NONE, "{:?}", partition.error_message);
        for range in &partition.acquired_records {
            leased.extend(
                (range.first_offset..=range.last_offset)
                    .map(|offset| (offset, range.delivery_count)),
            );
        }
        let batches = batches_of(&partition.records);
        assert_eq!(
            batches.iter().map(|batch| batch.view.records().count()).sum::<usize>(),
            leased.len()
        );
    }
    leased
}

#[test]
fn released_record_comes_again_at_once_and_answered_ones_do_not() {
    let mut scene = Scene::new();
    let [mut first, mut second] = ["a", "b"].map(|member| scene.session(member, 4));
    assert_eq!(scene.fetch(&mut first), [(0, 1), (1, 1), (2, 1)]);
    assert_eq!(scene.fetch(&mut second), []);
    assert_eq!(scene.answer(&mut second, &[(0, ACCEPT)]), KafkaError::INVALID_RECORD_STATE);
    assert_eq!(scene.answer(&mut first, &[(0, RELEASE), (1, ACCEPT), (2, REJECT)]), NONE);
    assert_eq!(scene.fetch(&mut second), [(0, 2)]);
    assert_eq!(scene.answer(&mut first, &[(0, ACCEPT)]), KafkaError::INVALID_RECORD_STATE);
}

#[test]
fn member_that_releases_every_record_leaves_the_last_delivery_to_a_healthy_member() {
    let mut scene = Scene::new();
    let [mut healthy, mut broken] = ["a", "b"].map(|member| scene.session(member, 4));
    assert_eq!(scene.fetch(&mut healthy).len(), 3);
    scene.produce(4, 2);

    for _ in 0..20 {
        for (offset, _) in scene.fetch(&mut broken) {
            assert_eq!(scene.answer(&mut broken, &[(offset, RELEASE)]), NONE);
        }
        scene.cluster.pass(Nanos::from_millis(500));
    }

    // The second record may have to be read again first.
    let fetched = [scene.fetch(&mut healthy), scene.fetch(&mut healthy)];
    assert_eq!(fetched.concat(), [(3, 5), (4, 5)]);
}

#[test]
fn waiting_fetch_gets_a_record_as_soon_as_it_is_appended() {
    let mut scene = Scene::from_latest();
    let mut session = scene.session("a", 1);
    assert_eq!(scene.fetch(&mut session), []);
    // The wait outlasts a watch, which expires after 5 s.
    let request = scene.fetch_request(&mut session, 60_000);
    scene.cluster.world(session.broker).kafka_ask(session.client, 2, 1, &request);
    scene.cluster.pass(Nanos::from_secs(7));
    scene.produce(1, 1);
    scene.cluster.pass(MOMENT);
    let response =
        scene.cluster.world(session.broker).kafka_take::<ShareFetchRequest>(session.client, 2);
    assert_eq!(leased(response.expect("a response").1), [(3, 1)]);
}

#[test]
fn group_that_starts_at_the_end_of_all_partitions_starts_at_the_beginning_of_a_later_one() {
    let mut scene = Scene::from_latest();
    let mut session = scene.session("a", 3);
    assert_eq!(scene.fetch(&mut session), []);
    scene.add_partition();
    for (partition, offset) in [(0, 3), (5, 3), (6, 0)] {
        scene.produce(partition, 1);
        let mut session = scene.session("a", partition);
        assert_eq!(scene.fetch(&mut session), [(offset, 1)]);
    }
}

#[test]
fn group_can_start_a_while_ago() {
    // The records have the timestamp of the scene's start, which is a few seconds ago.
    for (duration, count) in [("PT1S", 0), ("PT1H", 3)] {
        let mut scene = Scene::from_latest();
        assert_eq!(
            scene.configure("share.auto.offset.reset", Some(&format!("by_duration:{duration}"))),
            NONE
        );
        for partition in 0..6 {
            let mut session = scene.session("a", partition);
            assert_eq!(scene.fetch(&mut session).len(), count);
        }
    }
}

#[test]
fn only_the_death_of_a_member_counts_against_its_records() {
    let mut scene = Scene::new();
    let all = |count| [(0, count), (1, count), (2, count)];
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session), all(1));
    // The member opens a new session.
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session), all(1));
    scene.cluster.kill(session.broker);
    scene.cluster.pass(Nanos::from_secs(1));
    scene.cluster.restart(session.broker);
    // The leadership returns to the restarted broker.
    scene.cluster.pass(Nanos::from_secs(15));
    scene.read_metadata();
    let [mut session, mut other] = ["a", "c"].map(|member| scene.session(member, 0));
    assert_eq!(scene.fetch(&mut other), []);
    assert_eq!(scene.fetch(&mut session), all(1));

    scene.cluster.world(session.broker).hang_up(session.client);
    scene.cluster.pass(Nanos::from_secs(6));
    assert_eq!(scene.fetch(&mut other), all(2));
}

#[test]
fn member_keeps_its_records_through_reassignments_under_the_same_leader() {
    let mut scene = Scene::new();
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session).len(), 3);

    // One fetch waits through the first reassignment. The member is silent during the second.
    let waiting = scene.fetch_request(&mut session, 2_000);
    scene.cluster.world(session.broker).kafka_ask(session.client, 1, 1, &waiting);
    scene.cluster.pass(MOMENT);

    let lane = scene.first_lane();
    for count in [2, 3] {
        let replicas = (0..count).map(|step| number((session.broker + step) % 3)).collect();
        scene.begin_epoch(Operation::Replace { lane, replicas }, session.broker);
    }
    let world = scene.cluster.world(session.broker);
    assert!(world.kafka_take::<ShareFetchRequest>(session.client, 1).is_some());

    assert_eq!(scene.fetch(&mut session), []);
    assert_eq!(scene.answer(&mut session, &[(0, ACCEPT), (1, ACCEPT), (2, ACCEPT)]), NONE);
}

#[test]
fn records_return_uncounted_if_the_leadership_was_away_between_two_fetches() {
    let mut scene = Scene::new();
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session).len(), 3);

    let lane = scene.first_lane();
    for leader in [(session.broker + 1) % 3, session.broker] {
        scene.begin_epoch(Operation::Transfer { lane, to: number(leader) }, leader);
    }

    assert_eq!(scene.fetch(&mut session), [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn record_whose_members_always_close_reaches_the_limit() {
    let mut scene = Scene::new();
    for delivery in 1..=5 {
        let mut session = scene.session("a", 0);
        assert_eq!(scene.fetch(&mut session)[0], (0, delivery));
        let answers: &[_] = if delivery == 1 { &[(1, ACCEPT), (2, ACCEPT)] } else { &[] };
        session.next_epoch = -1;
        assert_eq!(scene.answer(&mut session, answers), NONE);
    }
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session), []);
}

#[test]
fn fetches_that_never_wait_find_a_later_record() {
    let mut scene = Scene::from_latest();
    let mut session = scene.session("a", 1);
    let mut fetch = |scene: &mut Scene| {
        let request = scene.fetch_request(&mut session, 0);
        leased(scene.call_on(session.broker, session.client, &request))
    };
    assert_eq!(fetch(&mut scene), []);
    scene.produce(1, 1);
    assert_eq!([fetch(&mut scene), fetch(&mut scene)].concat(), [(3, 1)]);
}

#[test]
fn later_partition_has_a_lag_before_any_member_has_fetched_it() {
    let mut scene = Scene::from_latest();
    scene.heartbeat(0);
    let mut session = scene.session("a", 0);
    scene.fetch(&mut session);
    scene.add_partition();
    scene.produce(6, 2);
    assert_eq!(scene.offsets()[6], (0, 2));
}

#[test]
fn record_that_reaches_the_delivery_limit_becomes_a_dead_letter_by_default() {
    let mut scene = Scene::new();
    let mut session = scene.session("a", 4);
    scene.fetch(&mut session);
    assert_eq!(scene.answer(&mut session, &[(0, ACCEPT), (1, RELEASE), (2, ACCEPT)]), NONE);
    for delivery in 2..=5 {
        assert_eq!(scene.fetch(&mut session), [(1, delivery)]);
        assert_eq!(scene.answer(&mut session, &[(1, RELEASE)]), NONE);
    }

    scene.cluster.pass(Nanos::from_secs(2));
    let letters =
        scene.call(session.broker, &MetadataRequest { topics: None, ..Default::default() }).topics;
    assert!(letters.iter().any(|topic| topic.name.as_deref() == Some("t.dead")));
    assert_eq!(
        (0..2)
            .map(|shard| scene.cluster.counter(session.broker, shard, "queue_dead_letters"))
            .sum::<u64>(),
        1
    );
}

#[test]
fn dead_letter_topic_without_a_partition_in_each_lane_is_refused() {
    const TOPIC: &str = "errors.deadletterqueue.topic.name";
    let mut scene = Scene::from_latest();
    scene.cluster.create_topic("small", 1, None, Nanos::from_millis(100));
    assert_eq!(scene.configure(TOPIC, Some("small")), KafkaError::INVALID_CONFIG);
    assert_eq!(scene.configure(TOPIC, Some("new")), NONE);
}

#[test]
fn request_outside_its_session_is_refused() {
    let mut scene = Scene::new();
    let mut session = scene.session("a", 0);
    assert_eq!(scene.answer(&mut session, &[]), KafkaError::INVALID_SHARE_SESSION_EPOCH);
    assert_eq!(scene.answer(&mut session, &[]), KafkaError::SHARE_SESSION_NOT_FOUND);
    session.next_epoch = 0;
    scene.fetch(&mut session);
    session.next_epoch = 5;
    assert_eq!(scene.answer(&mut session, &[(0, ACCEPT)]), KafkaError::INVALID_SHARE_SESSION_EPOCH);
    session.next_epoch = 1;
    assert_eq!(
        scene.answer(&mut session, &[(1, ACCEPT), (0, ACCEPT)]),
        KafkaError::INVALID_REQUEST
    );
    assert_eq!(scene.answer(&mut session, &[(0, ACCEPT), (1, ACCEPT)]), NONE);
}

#[test]
fn group_config_overrides_a_running_queue_until_it_is_deleted() {
    const LOCK: &str = "share.record.lock.duration.ms";
    let mut scene = Scene::new();
    let [mut first, mut second] = ["a", "b"].map(|member| scene.session(member, 0));
    assert_eq!(scene.fetch(&mut first).len(), 3);
    assert_eq!(scene.configure(LOCK, Some("50")), KafkaError::INVALID_CONFIG);
    assert_eq!(scene.configure(LOCK, Some("1000")), NONE);
    assert_eq!(scene.answer(&mut first, &[(0, RELEASE), (1, RELEASE)]), NONE);
    assert_eq!(scene.fetch(&mut first), [(0, 2), (1, 2)]);
    scene.cluster.pass(Nanos::from_millis(700));
    assert_eq!(scene.answer(&mut first, &[(1, RENEW)]), NONE);
    scene.cluster.pass(Nanos::from_millis(500));
    assert_eq!(scene.fetch(&mut second), [(0, 3)]);

    let (partition, queue) = (scene.first_partition(), String::from("g"));
    let alter = QueueConfigure {
        partition,
        queue,
        settings: Some(QueueSettings { lease_ms: 7_000, ..QueueSettings::default() }),
        replace: true,
        ..Default::default()
    };
    assert_eq!(
        scene.cluster.call(first.broker, &alter, MOMENT).error().code,
        ErrorCode::InvalidConfig
    );
    assert_eq!(scene.configure(LOCK, None), NONE);
    scene.produce(0, 1);
    let fetch = QueueFetch { partition, queue: "g".into(), records_max: 1, ..Default::default() };
    let reply =
        QueueFetchReply::decode(&scene.cluster.call(first.broker, &fetch, MOMENT).control).unwrap();
    assert_eq!(
        (reply.records.len(), reply.lease_ms),
        (1, 30_000),
        "a native worker shares the queue"
    );
}

#[test]
fn member_that_misses_an_answer_still_learns_of_a_new_partition() {
    let mut scene = Scene::from_latest();
    let count = |response: &ConsumerGroupHeartbeatResponse| {
        Some(response.assignment.as_ref()?.topic_partitions[0].partitions.len())
    };
    let joined = scene.heartbeat(0);
    assert_eq!(count(&joined), Some(6));
    assert_eq!(count(&scene.heartbeat(joined.member_epoch)), None);
    scene.add_partition();
    let [missed, repeated] = [(); 2].map(|()| scene.heartbeat(joined.member_epoch));
    assert_eq!((count(&missed), count(&repeated)), (Some(7), Some(7)));
    assert_eq!(count(&scene.heartbeat(repeated.member_epoch)), None);
}

#[test]
fn name_of_a_share_group_cannot_be_used_for_offsets() {
    let mut scene = Scene::from_latest();
    scene.heartbeat(0);
    scene.heartbeat(-1);
    let topic = OffsetCommitRequestTopic {
        topic_id: scene.topic_id,
        partitions: vec![Default::default()],
        ..Default::default()
    };
    let commit =
        OffsetCommitRequest { group_id: "g".into(), topics: vec![topic], ..Default::default() };
    assert_eq!(
        scene.call(scene.coordinator, &commit).topics[0].partitions[0].error_code,
        KafkaError::GROUP_ID_NOT_FOUND
    );
    let listed = scene.call(scene.coordinator, &ListGroupsRequest::default()).groups.remove(0);
    assert_eq!((&*listed.group_type, &*listed.group_state), ("share", "Empty"));
}

#[test]
fn coordinator_describes_alters_and_deletes_the_queues_on_all_brokers() {
    let mut scene = Scene::new();
    scene.heartbeat(0);
    assert_eq!(scene.offsets(), [(-1, -1); 6]);
    let mut session = scene.session("a", 1);
    scene.fetch(&mut session);
    scene.answer(&mut session, &[(0, ACCEPT), (1, ACCEPT), (2, ACCEPT)]);
    assert_eq!(scene.offsets(), [(0, 3), (3, 0), (0, 3), (0, 3), (0, 3), (0, 3)]);
    assert_eq!(scene.alter_offsets(2).error_code, KafkaError::NON_EMPTY_GROUP);

    scene.heartbeat(-1);
    assert_eq!(scene.alter_offsets(2).error_code, NONE);
    assert_eq!(scene.offsets(), [(2, 1), (2, 1), (2, 1), (2, 1), (2, 1), (0, 3)]);
    assert_eq!(scene.fetch(&mut session), [(2, 1)]);

    let deleted =
        scene.call(scene.coordinator, &DeleteGroupsRequest { groups_names: vec!["g".into()] });
    assert_eq!((deleted.results[0].error_code, scene.offsets()), (NONE, vec![]));
    assert_eq!(scene.fetch(&mut session), [(0, 1), (1, 1), (2, 1)]);
}

#[test]
fn unreachable_leader_fails_only_its_own_partitions() {
    let mut scene = Scene::new();
    assert_eq!(scene.alter_offsets(1).error_code, NONE);
    let controller = scene.cluster.metadata_leader().unwrap();
    let other = (0..3).find(|broker| ![controller, scene.coordinator].contains(broker)).unwrap();
    scene.cluster.freeze(other);
    let groups = vec![DescribeShareGroupOffsetsRequestGroup { group_id: "g".into(), topics: None }];
    let mut response = scene.call(scene.coordinator, &DescribeShareGroupOffsetsRequest { groups });
    for (answer, leader) in
        response.groups.remove(0).topics.remove(0).partitions.iter().zip(&scene.leaders)
    {
        assert_eq!(answer.error_code == NONE, *leader != other, "{answer:?}");
    }
}

#[test]
fn large_records_of_a_share_fetch_count_as_copied_bytes() {
    let mut scene = Scene::new();
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session).len(), 3);

    let large = kafka_produce("t", 0, &batch(&"x".repeat(700_000), 1));
    scene.call(session.broker, &large);
    let request = scene.fetch_request(&mut session, 2_000);
    assert_eq!(leased(scene.call_on(session.broker, session.client, &request)), [(3, 1)]);
    assert!(scene.cluster.world(session.broker).step_work_max <= STEP_WORK_MAX);
}

#[test]
fn share_fetch_waits_no_longer_than_a_fetch() {
    let mut scene = Scene::from_latest();
    let mut session = scene.session("a", 0);
    assert_eq!(scene.fetch(&mut session), []);

    let request = scene.fetch_request(&mut session, i32::MAX);
    let version = *ShareFetchRequest::VERSIONS.end();
    scene.cluster.world(session.broker).kafka_ask(session.client, version, 1, &request);
    scene.cluster.pass(Nanos::from_millis(u64::from(FETCH_WAIT_MS_MAX) + 1_000));
    let world = scene.cluster.world(session.broker);
    assert!(world.kafka_take::<ShareFetchRequest>(session.client, version).is_some());
}
