//! One application fills its share of the groups, queues or topics. All unauthenticated clients are on one host.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::connection::{CertificateNames, Transport};
use corelog_base::io::time::{Nanos, Wall};
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    JoinGroupRequest, JoinGroupRequestProtocol, decode_response, encode_request,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::access::{Operation, Pattern, Principal, ResourceKind, Rule};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    AccessEdit, CommittedOffset, GROUPS_TOPIC, GroupCommit, GroupHeartbeat, GroupHeartbeatReply,
    GroupOffsets, GroupOffsetsReply, GroupPrune, Hello, Message, QueueConfigure, QueueFetch,
    QueueFetchReply, QueueSettings, QueueWatch, Subscription, TopicDescribe,
};
use corelog_sim::scene::{Client, Frame, World, batch, security, topic_create};

const MEMORY_BYTES: usize = 8 << 20;
const PARTITIONS: usize = 20;
const MOMENT: Nanos = Nanos::from_millis(50);

/// One shard, with the topic "orders".
struct Scene {
    world: World,
    partitions: Vec<PartitionId>,
    /// The memory budget for the next and later startups.
    memory_bytes: Rc<Cell<usize>>,
}

impl Scene {
    fn new(bytes: usize) -> Self {
        let memory_bytes = Rc::new(Cell::new(bytes));
        let configured = Rc::clone(&memory_bytes);
        let mut world = World::with(1, move |config| {
            config.memory_bytes = configured.get();
            config.kafka_endpoint = Some(KafkaEndpoint {
                host: "localhost".into(),
                port: 9092,
                layout: NodeLayout::Brokers,
            });
        });
        let (admin, partitions) = world.orders(PARTITIONS as u32);
        world.call(admin, 2, &TopicDescribe { name: GROUPS_TOPIC.into() });
        world.pass(Nanos::from_secs(1));
        Self { world, partitions, memory_bytes }
    }

    fn restart(&mut self) {
        self.world.crash_and_restart(1);
        self.world.pass(Nanos::from_secs(2));
    }

    fn connect(&mut self, application: &str) -> Client {
        let client = self.world.connect(0);
        self.world.call(client, 1, &Hello::new(application));
        client
    }

    fn call(&mut self, application: &str, request: &impl Message) -> Result<Frame, ErrorCode> {
        let client = self.connect(application);
        self.world.ask(client, 2, request);
        let frame = self.world.take(client).pop().unwrap_or_else(|| {
            self.world.pass(MOMENT);
            self.world.take_one(client)
        });
        self.world.hang_up(client);
        if frame.kind == FrameKind::Error { Err(frame.error().code) } else { Ok(frame) }
    }

    fn commit(
        &mut self,
        application: &str,
        group: &str,
        text_bytes: usize,
    ) -> Result<(), ErrorCode> {
        self.call(application, &commit_of(&self.partitions, group, text_bytes)).map(drop)
    }

    /// Commits offsets to new groups as the application "pods" until it is refused. Returns the group names.
    fn flood(&mut self, text_bytes: usize) -> Vec<String> {
        let mut names = Vec::new();
        loop {
            let name = format!("pod-{text_bytes}-{}", names.len());
            if let Err(code) = self.commit("pods", &name, text_bytes) {
                assert_eq!(code, ErrorCode::LimitReached);
                return names;
            }
            names.push(name);
        }
    }

    /// Returns the number of partitions that the new member gets.
    fn join(&mut self, application: &str, group: &str) -> Result<usize, ErrorCode> {
        let join = join_of(group);
        let reply = GroupHeartbeatReply::decode(&self.call(application, &join)?.control).unwrap();
        Ok(reply.assignment.unwrap().len())
    }

    fn join_classic(&mut self, application: &str, group: &str) -> KafkaError {
        let protocol = JoinGroupRequestProtocol { name: "range".into(), metadata: vec![0; 10_000] };
        let join = JoinGroupRequest {
            group_id: group.into(),
            session_timeout_ms: 10_000,
            protocol_type: "consumer".into(),
            protocols: vec![protocol],
            ..Default::default()
        };
        let client = self.world.connect_kafka(0);
        self.world.send(client, &encode_request(&join, 5, 1, application));
        self.world.pass(MOMENT);
        let (_, response) =
            decode_response::<JoinGroupRequest>(&self.world.take_bytes(client)[4..], 5).unwrap();
        response.error_code
    }

    fn offset_count(&mut self, group: &str) -> usize {
        let frame = self.call("tool", &offsets_of(group)).unwrap();
        let reply = GroupOffsetsReply::decode(&frame.control).unwrap();
        reply.partitions.iter().filter(|partition| partition.committed.is_some()).count()
    }

    fn prune(&mut self, group: &str, topic: &str, idle_ms_min: u64) -> Result<(), ErrorCode> {
        self.call("tool", &GroupPrune { group: group.into(), topic: topic.into(), idle_ms_min })
            .map(drop)
    }

    fn create_queue(
        &mut self,
        application: &str,
        index: usize,
        queue: &str,
    ) -> Result<(), ErrorCode> {
        let settings = Some(QueueSettings::default());
        let create = QueueConfigure {
            partition: self.partitions[index],
            queue: queue.into(),
            settings,
            ..Default::default()
        };
        self.call(application, &create).map(drop)
    }

    /// Sends a job to the first partition, and lets "billing" lease it from its queue.
    fn assert_billing_gets_a_job(&mut self) {
        let partition = self.partitions[0];
        let producer = self.connect("shop");
        self.world.commit(producer, partition, &batch("job", 1));
        let fetch =
            QueueFetch { partition, queue: "bills".into(), records_max: 1, ..Default::default() };
        let frame = self.call("billing", &fetch).unwrap();
        assert_eq!(QueueFetchReply::decode(&frame.control).unwrap().records.len(), 1);
    }
}

/// An offset for each partition, with a text of this length.
fn commit_of(partitions: &[PartitionId], group: &str, text_bytes: usize) -> GroupCommit {
    let text = "x".repeat(text_bytes);
    let at = |&partition| CommittedOffset {
        partition,
        offset: Offset(1),
        text: text.clone(),
        ..Default::default()
    };
    GroupCommit {
        group: group.into(),
        offsets: partitions.iter().map(at).collect(),
        ..Default::default()
    }
}

fn join_of(group: &str) -> GroupHeartbeat {
    let subscription = Some(Subscription { topics: vec!["orders".into()], pattern: String::new() });
    GroupHeartbeat { group: group.into(), member: "a".into(), subscription, ..Default::default() }
}

fn offsets_of(group: &str) -> GroupOffsets {
    GroupOffsets { group: group.into(), first: PartitionId(0) }
}

#[test]
fn dead_groups_of_one_application_keep_out_no_other_also_after_a_restart() {
    let mut scene = Scene::new(MEMORY_BYTES);
    scene.commit("billing", "old", 0).unwrap();
    let dead = [scene.flood(1_000), scene.flood(0)].concat();
    assert_eq!(scene.commit("pods", &dead[0], 4_000), Err(ErrorCode::LimitReached));
    assert_eq!(scene.join("billing", "new"), Ok(PARTITIONS));

    scene.restart();
    assert_eq!(scene.commit("pods", "further", 0), Err(ErrorCode::LimitReached));
    assert_eq!(scene.join_classic("pods", "further"), KafkaError::GROUP_MAX_SIZE_REACHED);
    assert_eq!(scene.join_classic("billing", "classic"), KafkaError::MEMBER_ID_REQUIRED);
    assert_eq!(scene.commit("billing", "old", 1_000), Ok(()));
    assert_eq!(scene.join("billing", "old"), Ok(PARTITIONS));

    for group in &dead {
        assert_eq!(scene.offset_count(group), PARTITIONS);
        scene.prune(group, "", 1_000).unwrap();
    }
    assert_eq!(scene.commit("pods", "further", 1_000), Ok(()));
}

/// A broker with a key. The users "pods" and "billing" may read all topics in all groups.
struct Users {
    world: World,
    partitions: Vec<PartitionId>,
}

impl Users {
    fn new() -> Self {
        let mut world = World::with(1, |config| {
            config.memory_bytes = MEMORY_BYTES;
            config.security = Some(security());
        });
        let superuser = world.superuser(0);
        let places = world.create_topic(superuser, "orders", PARTITIONS as u32).places;
        world.call(superuser, 2, &TopicDescribe { name: GROUPS_TOPIC.into() });
        world.pass(Nanos::from_secs(1));

        for name in ["pods", "billing"] {
            let rules = [ResourceKind::Topic, ResourceKind::Group].map(|kind| {
                let user = Principal::user(name).unwrap();
                AccessEdit::AddRule(Rule::allow(
                    user,
                    Operation::Read,
                    kind,
                    Pattern::from_text("*"),
                ))
            });
            world.add_user(name, &rules);
        }
        Self { world, partitions: places.iter().map(|place| place.partition).collect() }
    }

    fn commit(&mut self, client: Client, group: &str, text_bytes: usize) -> bool {
        let request = commit_of(&self.partitions, group, text_bytes);
        self.world.ask(client, 2, &request);
        self.world.pass(MOMENT);
        self.world.take_one(client).kind != FrameKind::Error
    }
}

#[test]
fn groups_of_a_deleted_user_keep_out_no_other_also_after_a_restart() {
    let mut users = Users::new();
    let pods = users.world.user(0, "pods");
    let dead_count =
        (0..).find(|number| !users.commit(pods, &format!("pod-{number}"), 100)).unwrap();
    assert!((0..dead_count).any(|number| !users.commit(pods, &format!("pod-{number}"), 1_000)));

    users.world.change_access(&[AccessEdit::DeleteUser { name: "pods".into() }]);
    users.world.crash_and_restart(1);
    users.world.pass(Nanos::from_secs(2));

    let billing = users.world.user(0, "billing");
    assert!(users.commit(billing, "new", 4_000));
    let reply = users.world.call(billing, 3, &join_of("new"));
    let assignment = GroupHeartbeatReply::decode(&reply.control).unwrap().assignment;
    assert_eq!(assignment.unwrap().len(), PARTITIONS);
}

#[test]
fn user_with_new_client_ids_and_addresses_does_not_stop_the_large_groups_of_another() {
    let mut users = Users::new();
    let user = Principal::certificate("CN=pods").unwrap();
    users.world.change_access(&[ResourceKind::Topic, ResourceKind::Group].map(|kind| {
        AccessEdit::AddRule(Rule::allow(
            user.clone(),
            Operation::Read,
            kind,
            Pattern::from_text("*"),
        ))
    }));

    let mut refusals = 0;
    for (host, letter) in (1..).zip('a'..='z') {
        let certificate = Transport::ClientCertificate {
            names: CertificateNames::for_test("CN=pods"),
            expires_at: Wall(i64::MAX),
        };
        let client = users.world.connect_from(0, [host; 16], certificate);
        users.world.call(client, 1, &Hello::new(&format!("pod-{letter}"))).login().unwrap();
        let is_refused =
            (0..3).any(|number| !users.commit(client, &format!("{letter}{number}"), 4_000));
        refusals += usize::from(is_refused);
    }
    assert!(refusals > 10, "{refusals}");

    let billing = users.world.user(0, "billing");
    for group in ["first", "second"] {
        assert!(users.commit(billing, group, 4_000));
    }
}

#[test]
fn flood_of_large_groups_leaves_room_for_a_small_one_of_the_same_account() {
    let mut scene = Scene::new(MEMORY_BYTES);
    scene.flood(1_000);
    for number in 0..10 {
        assert_eq!(scene.commit("pods", &format!("billing-{number}"), 0), Ok(()));
    }

    scene.flood(0);
    assert_eq!(scene.commit("pods", "billing-0", 0), Ok(()));
    assert_eq!(scene.join("pods", "billing-0"), Ok(PARTITIONS));
}

#[test]
fn broker_with_more_groups_than_memory_serves_and_deletes_them() {
    let mut scene = Scene::new(5 * MEMORY_BYTES);
    scene.commit("billing", "old", 0).unwrap();
    let dead = scene.flood(4_000);
    assert!(dead.len() * PARTITIONS * 4_000 > MEMORY_BYTES * 3 / 4);

    scene.memory_bytes.set(MEMORY_BYTES);
    scene.restart();
    let producer = scene.connect("shop");
    scene.world.commit(producer, scene.partitions[0], &batch("order", 1));
    assert_eq!(scene.join("billing", "old"), Ok(PARTITIONS));

    dead.iter().for_each(|group| scene.prune(group, "", 0).unwrap());
    assert_eq!(scene.join("billing", "new"), Ok(PARTITIONS));
}

#[test]
fn prune_spares_a_group_that_was_just_used_and_a_topic_that_is_read() {
    let mut scene = Scene::new(MEMORY_BYTES);
    ["live", "stopped"].into_iter().for_each(|group| scene.commit("billing", group, 0).unwrap());
    scene.join("billing", "live").unwrap();

    for (group, topic, idle_ms_min) in
        [("live", "", 0), ("live", "orders", 0), ("stopped", "", 60_000)]
    {
        assert_eq!(scene.prune(group, topic, idle_ms_min), Err(ErrorCode::GroupNotEmpty));
        assert_eq!(scene.offset_count(group), PARTITIONS);
    }
    scene.prune("stopped", "orders", 0).unwrap();
    assert_eq!(scene.offset_count("stopped"), 0);
}

#[test]
fn held_replies_of_one_application_leave_room_for_another() {
    let mut scene = Scene::new(MEMORY_BYTES);
    scene.commit("pods", "wide", 4_000).unwrap();
    let [greedy, modest] = ["pods", "billing"].map(|application| scene.connect(application));

    // All later replies from the coordinator partition wait for this commit to be fsynced.
    scene.world.is_disk_held = true;
    scene.world.ask(greedy, 0, &GroupCommit { group: "wide".into(), ..Default::default() });
    (1..100).for_each(|correlation| scene.world.ask(greedy, correlation, &offsets_of("wide")));
    scene.world.ask(modest, 1, &offsets_of("wide"));

    scene.world.release_disk();
    assert_eq!(scene.world.take_one(modest).kind, FrameKind::GroupOffsetsReply);
}

#[test]
fn queues_of_one_application_keep_out_no_other() {
    let mut scene = Scene::new(MEMORY_BYTES);
    let mut refusals = Vec::new();
    for index in 0..10 {
        refusals.extend(
            (0..).find_map(|number| scene.create_queue("pods", index, &format!("q{number}")).err()),
        );
    }
    // The first partition ran out of queue slots, and eventually memory ran out too.
    assert_eq!((refusals[0], refusals[9]), (ErrorCode::LimitReached, ErrorCode::Overloaded));

    assert_eq!(scene.create_queue("billing", 0, "bills"), Ok(()));
    assert_eq!(scene.create_queue("billing", 10, "bills"), Ok(()));
    scene.assert_billing_gets_a_job();
}

#[test]
fn idle_workers_of_one_application_leave_room_for_another() {
    let mut scene = Scene::new(MEMORY_BYTES);
    scene.create_queue("billing", 0, "bills").unwrap();
    scene.create_queue("pods", 1, "idle").unwrap();
    let watch =
        QueueWatch { partition: scene.partitions[1], queue: "idle".into(), wait_ms: 60_000 };
    for _ in 0..7 {
        let greedy = scene.connect("pods");
        (0..4_000).for_each(|correlation| scene.world.ask(greedy, correlation, &watch));
    }
    assert_eq!(scene.call("pods", &watch).err(), Some(ErrorCode::Overloaded));

    let worker = scene.connect("billing");
    scene.world.ask(
        worker,
        2,
        &QueueWatch { partition: scene.partitions[0], queue: "bills".into(), ..watch },
    );
    scene.assert_billing_gets_a_job();
    assert_eq!(scene.world.take_one(worker).kind, FrameKind::QueueFetchReply);
}

#[test]
fn partitions_of_one_application_leave_room_for_the_topics_of_another() {
    let mut scene = Scene::new(256 << 20);
    let refusal = (0..20)
        .find_map(|number| scene.call("pods", &topic_create(&format!("t{number}"), 10_000)).err());
    assert_eq!(refusal, Some(ErrorCode::LimitReached));
    assert!(scene.call("billing", &topic_create("bills", 10_000)).is_ok());
}
