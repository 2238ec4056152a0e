//! Tests Kafka's classic group protocol from the request bytes to the commit, which the tests of the rules alone cannot
//! cover.

use corelog_base::io::time::Nanos;
use corelog_controller::nodes::{KafkaEndpoint, NodeLayout};
use corelog_health::report::Fault;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, DescribeGroupsRequest, HeartbeatRequest, JoinGroupRequest, JoinGroupRequestProtocol,
    JoinGroupResponse, LeaveGroupRequest, LeaveGroupRequestMemberIdentity, ListGroupsRequest,
    SyncGroupRequest, SyncGroupRequestAssignment, decode_response, encode_request,
};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    CommittedOffset, GROUP_MEMBERS_MAX, GROUPS_TOPIC, GroupOffsets, GroupOffsetsReply, GroupReset,
    TopicDescribe, group_home,
};
use corelog_shard::ShardConfig;
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};
use corelog_sim::scene::{Client, World};

const MOMENT: Nanos = Nanos::from_millis(100);
const SECONDS: Nanos = Nanos::from_secs(3);

fn configure(config: &mut ShardConfig, layout: NodeLayout) {
    config.groups.first_rebalance_delay_ms = 0;
    config.kafka_endpoint = Some(KafkaEndpoint { host: "localhost".into(), port: 9092, layout });
}

/// A broker with two shards, so that one of them forwards. The topic "t" has two partitions.
fn prepare(layout: NodeLayout) -> World {
    let mut world = World::with(2, move |config| configure(config, layout));
    let admin = world.client(0);
    world.create_topic(admin, "t", 2);
    world.call(admin, 2, &TopicDescribe { name: GROUPS_TOPIC.into() });
    world.pass(Nanos::from_secs(1));
    world
}

/// A request on its own connection.
struct Call<R> {
    client: Client,
    version: i16,
    request: std::marker::PhantomData<R>,
}

impl<R: Api> Call<R> {
    fn begin(world: &mut World, shard: usize, version: i16, request: &R) -> Self {
        let client = world.connect_kafka(shard);
        world.send(client, &encode_request(request, version, 1, "app"));
        Self { client, version, request: std::marker::PhantomData }
    }

    /// Returns `None` until the response arrives.
    fn response(&self, world: &mut World) -> Option<R::Response> {
        let bytes = world.take_bytes(self.client);
        let (_, response) = decode_response::<R>(bytes.get(4..)?, self.version).unwrap();
        world.hang_up(self.client);
        Some(response)
    }
}

fn call<R: Api>(world: &mut World, shard: usize, version: i16, request: &R) -> R::Response {
    let call = Call::begin(world, shard, version, request);
    world.pass(MOMENT);
    call.response(world).expect("a response")
}

fn call_in<R: Api>(cluster: &mut Cluster, broker: usize, request: &R) -> R::Response {
    let call = Call::begin(cluster.world(broker), 0, *R::VERSIONS.end(), request);
    cluster.pass(MOMENT);
    call.response(cluster.world(broker)).expect("a response")
}

fn join(member_id: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: "g".into(),
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 60_000,
        member_id: member_id.into(),
        protocol_type: "consumer".into(),
        protocols: vec![JoinGroupRequestProtocol { name: "range".into(), metadata: vec![1] }],
        ..Default::default()
    }
}

fn static_join() -> JoinGroupRequest {
    JoinGroupRequest { group_instance_id: Some("host-1".into()), ..join("") }
}

/// The member assigns these bytes to itself.
fn sync(joined: &JoinGroupResponse, assignment: &[u8]) -> SyncGroupRequest {
    let member_id = joined.member_id.clone();
    let own =
        SyncGroupRequestAssignment { member_id: member_id.clone(), assignment: assignment.into() };
    SyncGroupRequest {
        group_id: "g".into(),
        generation_id: joined.generation_id,
        member_id,
        assignments: vec![own],
        ..Default::default()
    }
}

fn heartbeat(joined: &JoinGroupResponse) -> HeartbeatRequest {
    let (generation_id, member_id) = (joined.generation_id, joined.member_id.clone());
    HeartbeatRequest { group_id: "g".into(), generation_id, member_id, group_instance_id: None }
}

/// Three brokers. Returns the one that coordinates the group "g".
fn cluster_with_homes() -> (Cluster, usize) {
    let mut cluster = Cluster::with(&[1; 3], |config| configure(config, NodeLayout::Brokers));
    cluster.pass(SECONDS);
    cluster.call(0, &TopicDescribe { name: GROUPS_TOPIC.into() }, SECONDS);
    let coordinator = coordinator(&cluster, 0);
    (cluster, coordinator)
}

fn coordinator(cluster: &Cluster, seen_by: usize) -> usize {
    let view = cluster.shard(seen_by).view();
    let lane = view.topic(GROUPS_TOPIC).unwrap().assignments[group_home("g") as usize].lane;
    let leader = view.lane(lane).and_then(|lane| lane.leader_id());
    (0..3).find(|broker| Some(number(*broker)) == leader).expect("a leader")
}

#[test]
fn member_joins_syncs_and_leaves_in_every_version_and_through_both_shards() {
    let mut world = prepare(NodeLayout::Brokers);
    for version in JoinGroupRequest::VERSIONS {
        let shard = version as usize % 2;
        let mut joined = call(&mut world, shard, version, &join(""));
        if version >= 4 {
            assert_eq!(joined.error_code, KafkaError::MEMBER_ID_REQUIRED);
            joined = call(&mut world, shard, version, &join(&joined.member_id));
        }
        assert!(joined.member_id.starts_with("app-"), "{joined:?}");
        assert_eq!((&joined.leader, joined.members.len()), (&joined.member_id, 1));
        let synced = call(&mut world, shard, version.min(5), &sync(&joined, b"work"));
        assert_eq!(synced.assignment, b"work");
        let alive = call(&mut world, shard, version.min(4), &heartbeat(&joined));
        assert_eq!(alive.error_code, KafkaError::NONE, "closed connections do not end a member");

        let describe =
            DescribeGroupsRequest { groups: vec!["g".into(), "x".into()], ..Default::default() };
        let groups = call(&mut world, shard, version.min(6), &describe).groups;
        assert_eq!((&*groups[0].group_state, &*groups[0].members[0].client_id), ("Stable", "app"));
        assert_eq!(
            (&*groups[1].group_state, groups[1].error_code.0),
            ("Dead", if version < 6 { 0 } else { 69 })
        );

        let member_id = joined.member_id.clone();
        let members = vec![LeaveGroupRequestMemberIdentity {
            member_id: member_id.clone(),
            ..Default::default()
        }];
        let leave = LeaveGroupRequest { group_id: "g".into(), member_id, members };
        for expected in [KafkaError::NONE, KafkaError::UNKNOWN_MEMBER_ID] {
            let left = call(&mut world, shard, version.min(5), &leave);
            assert_eq!(
                left.members.first().map_or(left.error_code, |member| member.error_code),
                expected
            );
        }
    }
}

#[test]
fn restarted_static_leader_is_kept_from_assigning_in_old_and_new_versions() {
    let mut world = prepare(NodeLayout::Brokers);
    let first = call(&mut world, 0, 5, &static_join());
    call(&mut world, 0, 3, &sync(&first, b"work"));
    let old = call(&mut world, 0, 8, &static_join());
    assert_eq!((old.generation_id, &old.leader, old.members.len()), (1, &first.member_id, 0));
    let new = call(&mut world, 0, 9, &static_join());
    assert_eq!((new.generation_id, &new.leader, new.skip_assignment), (1, &new.member_id, true));
    let zombie = HeartbeatRequest { group_instance_id: Some("host-1".into()), ..heartbeat(&old) };
    assert_eq!(call(&mut world, 0, 4, &zombie).error_code, KafkaError::FENCED_INSTANCE_ID);
}

#[test]
fn assignment_is_sent_only_after_its_commit() {
    let mut world = prepare(NodeLayout::Brokers);
    let joined = call(&mut world, 0, 0, &join(""));
    world.is_disk_held = true;
    let syncing = Call::begin(&mut world, 0, 5, &sync(&joined, b"work"));
    world.pass(MOMENT);
    assert!(syncing.response(&mut world).is_none());

    world.release_disk();
    world.pass(MOMENT);
    assert_eq!(syncing.response(&mut world).unwrap().assignment, b"work");
}

#[test]
fn parked_join_is_answered_when_a_silent_member_expires_and_when_the_broker_stops() {
    let mut world = prepare(NodeLayout::Brokers);
    let silent = call(&mut world, 0, 0, &join(""));
    call(&mut world, 0, 0, &sync(&silent, b""));
    let waiting = Call::begin(&mut world, 0, 1, &join(""));
    world.pass(Nanos::from_millis(9_500));
    assert_eq!(waiting.response(&mut world), None);
    world.pass(Nanos::from_secs(1));
    assert_eq!(waiting.response(&mut world).unwrap().generation_id, 2);

    let parked = [0, 1].map(|shard| Call::begin(&mut world, shard, 1, &join("")));
    world.pass(MOMENT);
    (0..2).for_each(|shard| world.tell(shard, Event::Stop));
    world.pass(MOMENT);
    for call in parked {
        assert_eq!(call.response(&mut world).unwrap().error_code, KafkaError::NOT_COORDINATOR);
    }
    assert!(world.nodes.iter().all(|node| node.is_stopped));
}

#[test]
fn native_requests_show_the_owners_of_a_classic_group_and_reset_nothing() {
    let mut world = prepare(NodeLayout::Brokers);
    let joined = call(&mut world, 0, 0, &join(""));
    let partition_1 = [&[0, 0, 0, 0, 0, 1, 0, 1][..], b"t", &[0, 0, 0, 1, 0, 0, 0, 1]].concat();
    call(&mut world, 0, 0, &sync(&joined, &partition_1));
    let admin = world.client(0);
    let frame = world.call(admin, 1, &GroupOffsets { group: "g".into(), ..Default::default() });
    let partitions = GroupOffsetsReply::decode(&frame.control).unwrap().partitions;
    let [owned] = &partitions[..] else { panic!("{partitions:?}") };
    assert_eq!((&*owned.topic, owned.index, &owned.owner), ("t", 1, &joined.member_id));

    let offsets =
        vec![CommittedOffset { partition: owned.id, offset: Offset(0), ..Default::default() }];
    let refused = world.call(admin, 2, &GroupReset { group: "g".into(), offsets });
    assert_eq!(refused.error().code, corelog_protocol::ErrorCode::GroupNotEmpty);
}

#[test]
fn each_group_is_listed_by_exactly_one_node() {
    let mut world = prepare(NodeLayout::Shards);
    let names: Vec<String> = (10..30).map(|number| format!("g{number}")).collect();
    for name in &names {
        call(&mut world, 0, 0, &JoinGroupRequest { group_id: name.clone(), ..join("") });
    }
    let mut list = |states: &[&str], types: &[&str]| {
        let owned = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        let request =
            ListGroupsRequest { states_filter: owned(states), types_filter: owned(types) };
        let groups = (0..2).flat_map(|shard| call(&mut world, shard, 5, &request).groups);
        let mut listed: Vec<_> = groups.map(|group| group.group_id).collect();
        listed.sort();
        listed
    };
    assert_eq!(list(&[], &[]), names);
    assert_eq!(list(&["Empty", "completingrebalance"], &["Classic"]), names);
    assert!(list(&["Stable"], &[]).is_empty());
    assert!(list(&[], &["consumer"]).is_empty());
}

#[test]
fn large_stable_group_survives_snapshots_and_a_failover_without_a_rebalance() {
    let (mut cluster, first) = cluster_with_homes();
    let assignment = vec![7; 300_000];
    let mut joined = call_in(&mut cluster, first, &static_join());
    for _ in 0..3 {
        let again = JoinGroupRequest { member_id: joined.member_id.clone(), ..static_join() };
        joined = call_in(&mut cluster, first, &again);
        assert_eq!(
            call_in(&mut cluster, first, &sync(&joined, &assignment)).assignment,
            assignment
        );
    }
    assert!(cluster.counter(first, 0, "group_snapshots") > 0);

    cluster.kill(first);
    cluster.pass(SECONDS);
    let next = coordinator(&cluster, (first + 1) % 3);
    assert_eq!(call_in(&mut cluster, next, &heartbeat(&joined)).error_code, KafkaError::NONE);
    assert_eq!(call_in(&mut cluster, next, &sync(&joined, b"")).assignment, assignment);
}

#[test]
fn coordinator_that_is_cut_off_answers_its_parked_joins_and_lists_nothing() {
    let (mut cluster, first) = cluster_with_homes();
    call_in(&mut cluster, first, &static_join());
    let parked = Call::begin(cluster.world(first), 0, 1, &join(""));
    cluster.pass(MOMENT);
    cluster.isolate(first);
    let listing = Call::begin(cluster.world(first), 0, 5, &ListGroupsRequest::default());
    cluster.pass(SECONDS);
    assert_eq!(
        parked.response(cluster.world(first)).unwrap().error_code,
        KafkaError::NOT_COORDINATOR
    );
    let listed = listing.response(cluster.world(first)).unwrap();
    assert_eq!(listed.error_code, KafkaError::COORDINATOR_NOT_AVAILABLE);
}

#[test]
fn leave_names_no_more_members_than_a_group_can_have() {
    let mut world = prepare(NodeLayout::Brokers);
    let errors = [GROUP_MEMBERS_MAX, GROUP_MEMBERS_MAX + 1].map(|count| {
        let members = vec![LeaveGroupRequestMemberIdentity::default(); count];
        let leave = LeaveGroupRequest { group_id: "g".into(), members, ..Default::default() };
        call(&mut world, 0, 5, &leave).error_code
    });
    assert_eq!(errors, [KafkaError::NONE, KafkaError::INVALID_REQUEST]);
}

#[test]
fn closed_connection_frees_its_parked_join_and_leaves_its_member() {
    let mut world = prepare(NodeLayout::Brokers);
    let first = call(&mut world, 0, 0, &join(""));
    let held_bytes = |world: &World| [0, 1].map(|shard| world.nodes[shard].shard.held_bytes());
    let before = held_bytes(&world);
    for shard in 0..2 {
        let parked = Call::begin(&mut world, shard, 1, &join(""));
        world.pass(MOMENT);
        world.hang_up(parked.client);
    }
    world.pass(SECONDS);
    let after = held_bytes(&world);
    assert!(after[0] == before[0] || after[1] == before[1], "only the coordinator holds more");
    assert_eq!(call(&mut world, 0, 0, &join(&first.member_id)).members.len(), 3);
}

#[test]
fn partition_that_the_leader_leaves_out_is_shown_and_becomes_a_fault() {
    let mut world = prepare(NodeLayout::Brokers);
    let topic = [&[0, 0, 0, 0, 0, 1, 0, 1][..], b"t"].concat();
    let mut request = JoinGroupRequest { session_timeout_ms: 100_000, ..join("") };
    request.protocols[0].metadata.clone_from(&topic);
    let joined = call(&mut world, 0, 0, &request);
    call(&mut world, 0, 0, &sync(&joined, &[&topic[..], &[0, 0, 0, 1, 0, 0, 0, 1]].concat()));

    let admin = world.client(0);
    let frame = world.call(admin, 1, &GroupOffsets { group: "g".into(), ..Default::default() });
    let partitions = GroupOffsetsReply::decode(&frame.control).unwrap().partitions;
    let owners: Vec<_> = partitions.iter().map(|partition| &*partition.owner).collect();
    assert_eq!(owners, ["", &joined.member_id]);

    for expected in [Vec::new(), vec![Fault::GroupUnowned { name: "g".into(), partitions: 1 }]] {
        world.pass(Nanos::from_secs(25));
        assert_eq!(world.consumer_faults(), expected);
    }
}
