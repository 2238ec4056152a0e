//! The metadata group of three brokers: registration, changes, and the loss of a member.

use corelog_base::io::time::Nanos;
use corelog_controller::State;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, Epoch, LaneId};
use corelog_protocol::message::{ErrorReply, TopicCreateReply, TopicDelete};
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};

use super::world::{Client, topic_create};

fn state(cluster: &Cluster, broker: usize) -> State {
    cluster.shard(broker).view().state().clone()
}

fn follower(cluster: &Cluster) -> usize {
    let leader = cluster.metadata_leader().expect("somebody leads");
    (0..cluster.brokers.len()).find(|&at| at != leader && cluster.brokers[at].is_alive).unwrap()
}

/// Starts three brokers with one shard each, and waits until their lanes are created.
fn begun() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.pass(Nanos::from_secs(3));
    assert!(cluster.metadata_leader().is_some());
    cluster
}

/// Creates a topic through a broker. The broker knows the topic when it replies.
fn create_at(cluster: &mut Cluster, broker: usize, name: &str) {
    let frame = cluster.call(broker, &topic_create(name, 3), Nanos::from_millis(500));
    assert_eq!(frame.kind, FrameKind::TopicCreateReply, "{:?}", ErrorReply::decode(&frame.control));
    let topic = TopicCreateReply::decode(&frame.control).unwrap().topic;
    assert_eq!((&*topic.name, topic.places.len()), (name, 3));
    assert!(state(cluster, broker).topic(name).is_some());
}

fn refusal(cluster: &mut Cluster, broker: usize, client: Client) -> ErrorCode {
    cluster.world(broker).take_one(client).error().code
}

/// Checks that all live brokers have the same metadata, and returns it.
fn agreed(cluster: &Cluster) -> State {
    let alive = (0..cluster.brokers.len()).filter(|&at| cluster.brokers[at].is_alive);
    let states: Vec<State> = alive.map(|at| state(cluster, at)).collect();
    assert!(states.windows(2).all(|pair| pair[0] == pair[1]), "{states:#?}");
    states[0].clone()
}

#[test]
fn three_brokers_register_and_distribute_their_lanes() {
    let cluster = begun();
    let state = agreed(&cluster);
    let brokers: Vec<u32> = state.brokers().map(|broker| broker.id.0).collect();
    assert_eq!(brokers, [1, 2, 3]);
    let sets: Vec<String> = state
        .lanes()
        .iter()
        .map(|lane| lane.replicas.iter().map(|one| one.broker.to_string()).collect())
        .collect();
    assert_eq!(sets, ["123", "132", "231", "213", "312", "321"]);
    assert!(state.lanes().iter().all(|lane| lane.epoch >= Epoch(1)));
}

#[test]
fn lanes_are_created_only_after_all_founders_have_registered() {
    let mut cluster = Cluster::new(3);
    cluster.kill(2);
    cluster.pass(Nanos::from_secs(3));
    assert!(cluster.metadata_leader().is_some(), "two are a quorum");
    assert!(agreed(&cluster).lanes().is_empty());
    let broker = follower(&cluster);
    let client = cluster.ask(broker, &topic_create("early", 3));
    assert_eq!(refusal(&mut cluster, broker, client), ErrorCode::Recovering);
    cluster.restart(2);
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(agreed(&cluster).lanes().len(), 6);
}

#[test]
fn any_broker_creates_a_topic_and_applies_the_change_before_replying() {
    let mut cluster = begun();
    for broker in 0..3 {
        create_at(&mut cluster, broker, &format!("by-{broker}"));
    }
    cluster.pass(Nanos::from_secs(1));
    let state = agreed(&cluster);
    assert_eq!(state.topics().size(), 3);
    // Each partition is led by a different broker.
    let topic = state.topic("by-0").unwrap();
    let led =
        topic.assignments.iter().map(|link| state.lane(link.lane).unwrap().preferred_leader());
    assert_eq!(led.collect::<Vec<_>>(), [BrokerId(1), BrokerId(2), BrokerId(3)]);

    let broker = follower(&cluster);
    let client = cluster.ask(broker, &topic_create("by-0", 3));
    assert_eq!(refusal(&mut cluster, broker, client), ErrorCode::TopicExists);
    let client = cluster.ask(broker, &TopicDelete::of("nobody"));
    assert_eq!(refusal(&mut cluster, broker, client), ErrorCode::UnknownTopic);
}

#[test]
fn metadata_stays_available_without_its_leader_which_later_catches_up() {
    let mut cluster = begun();
    let first = cluster.metadata_leader().unwrap();
    create_at(&mut cluster, first, "before");
    cluster.kill(first);
    cluster.pass(Nanos::from_secs(2));
    let second = cluster.metadata_leader().expect("another leads");
    assert_ne!(first, second);
    let broker = follower(&cluster);
    create_at(&mut cluster, broker, "meanwhile");
    cluster.restart(first);
    cluster.pass(Nanos::from_secs(3));
    let state = agreed(&cluster);
    assert!(state.topic("before").is_some() && state.topic("meanwhile").is_some());
    // The restarted broker has registered its new process.
    assert_eq!(state.broker(number(first)).unwrap().life % 1_000, 2);
}

#[test]
fn change_at_an_isolated_metadata_leader_is_not_acknowledged_and_not_applied() {
    let mut cluster = begun();
    let broker = cluster.metadata_leader().unwrap();
    // The followers confirm the leader, and then lose its entry.
    let others = (0..3).filter(|&at| at != broker).collect::<Vec<_>>();
    others.iter().for_each(|&other| cluster.world(other).is_disk_held = true);
    let client = cluster.ask(broker, &topic_create("alone", 3));
    cluster.isolate(broker);
    for other in others {
        cluster.kill(other);
        cluster.world(other).is_disk_held = false;
        cluster.restart(other);
    }
    cluster.pass(Nanos::from_secs(3));
    assert!(cluster.world(broker).take(client).is_empty(), "nobody knows what becomes of it");
    assert!(cluster.metadata_leader().is_some_and(|leader| leader != broker));
    let late = cluster.ask(broker, &topic_create("later", 3));
    assert_eq!(refusal(&mut cluster, broker, late), ErrorCode::NoQuorum);
    cluster.reconnect(broker);
    cluster.pass(Nanos::from_secs(5));
    let frame = cluster.world(broker).take_one(client);
    assert!(
        matches!(frame.error().code, ErrorCode::NotLeader | ErrorCode::OutcomeUnknown),
        "another leader's entry is in its place"
    );
    assert!(agreed(&cluster).topic("alone").is_none());
}

#[test]
fn change_with_a_lost_metadata_leader_has_an_unknown_outcome() {
    let mut cluster = begun();
    let (first, broker) = (cluster.metadata_leader().unwrap(), follower(&cluster));
    let other = (0..3).find(|&at| at != first && at != broker).unwrap();
    // The metadata leader receives the change, but can neither commit it nor respond.
    cluster.cut(first, other);
    let client = cluster.world(broker).client(0);
    cluster.world(first).is_disk_held = true;
    cluster.world(broker).ask(client, 7, &topic_create("perhaps", 3));
    cluster.run();
    cluster.kill(first);
    cluster.world(first).is_disk_held = false;
    cluster.heal(first, other);
    assert_eq!(refusal(&mut cluster, broker, client), ErrorCode::OutcomeUnknown);
}

#[test]
fn metadata_leader_without_a_quorum_stops_at_once() {
    let mut cluster = begun();
    let first = cluster.metadata_leader().unwrap();
    let others = (0..3).filter(|&at| at != first).collect::<Vec<_>>();
    others.iter().for_each(|&other| cluster.world(other).is_disk_held = true);
    let client = cluster.ask(first, &topic_create("perhaps", 3));
    others.iter().for_each(|&other| cluster.kill(other));
    cluster.world(first).tell(0, Event::Stop);
    cluster.pass(Nanos::from_millis(200));
    assert!(cluster.brokers[first].world.nodes[0].is_stopped);
    assert_eq!(refusal(&mut cluster, first, client), ErrorCode::OutcomeUnknown);
}

#[test]
fn lane_keeps_its_leader_until_the_broker_dies_and_then_fails_over() {
    let mut cluster = begun();
    let lane_of = |cluster: &Cluster, lane: u32| {
        let alive = (0..3).find(|&at| cluster.brokers[at].is_alive).unwrap();
        let record = state(cluster, alive).lane(LaneId(lane)).unwrap().clone();
        (record.epoch.0, record.leader_id())
    };
    let broker = follower(&cluster);
    let lane = 2 * broker as u32 + 1;
    let (epoch, _) = lane_of(&cluster, lane);
    cluster.pass(Nanos::from_secs(1));
    assert_eq!(lane_of(&cluster, lane), (epoch, Some(number(broker))));
    cluster.pass(Nanos::from_secs(5));
    assert_eq!(lane_of(&cluster, lane), (epoch, Some(number(broker))), "the leader is reachable");
    cluster.kill(broker);
    cluster.pass(Nanos::from_secs(2));
    let (now, led_by) = lane_of(&cluster, lane);
    assert!(now > epoch && led_by.is_some_and(|id| id != number(broker)), "{now} {led_by:?}");
}

#[test]
fn quickly_restarted_metadata_leader_is_replaced_at_once() {
    let mut cluster = begun();
    let before = cluster.metadata_leader().unwrap();
    cluster.kill(before);
    cluster.restart(before);
    cluster.pass(Nanos::from_millis(100));
    let now = cluster.metadata_leader();
    assert!(now.is_some_and(|now| now != before), "{now:?} after {before}");
}

#[test]
fn broker_far_behind_catches_up_from_a_metadata_snapshot() {
    let mut cluster = begun();
    let broker = follower(&cluster);
    create_at(&mut cluster, broker, "first");
    cluster.kill(broker);
    // More entries than a leader retains for followers that are behind.
    let leader = cluster.metadata_leader().unwrap();
    let client = cluster.world(leader).client(0);
    for n in 0..400 {
        let name = format!("t{n}");
        cluster.world(leader).ask(client, 1, &topic_create(&name, 3));
        cluster.run();
        cluster.world(leader).ask(client, 2, &TopicDelete { name, timeout_ms: 0, purge: false });
        cluster.run();
    }
    cluster.pass(Nanos::from_secs(1));
    cluster.restart(broker);
    cluster.pass(Nanos::from_secs(5));
    let state = agreed(&cluster);
    assert!(state.version() > 800, "{}", state.version());
    create_at(&mut cluster, broker, "last");
}

#[test]
fn pending_change_is_answered_when_the_local_metadata_log_fails() {
    let mut cluster = begun();
    let broker = follower(&cluster);
    cluster.world(broker).is_disk_held = true;
    let client = cluster.ask(broker, &topic_create("made", 3));
    cluster.pass(Nanos::from_millis(500));
    let leader = cluster.metadata_leader().expect("somebody leads");
    assert!(state(&cluster, leader).topic("made").is_some());
    assert!(cluster.world(broker).take(client).is_empty(), "it is not in force here");
    cluster.world(broker).fail_writes = true;
    cluster.world(broker).release_disk();
    cluster.pass(Nanos::from_millis(500));
    assert_eq!(refusal(&mut cluster, broker, client), ErrorCode::StorageFailed);
}

#[test]
fn metadata_leader_with_a_stalled_disk_steps_down() {
    let mut cluster = begun();
    let first = cluster.metadata_leader().expect("somebody leads");
    cluster.world(first).is_disk_held = true;
    cluster.ask(first, &topic_create("meanwhile", 3));
    cluster.pass(Nanos::from_secs(5));
    let next = cluster.metadata_leader().expect("somebody leads");
    assert_ne!(next, first);
    create_at(&mut cluster, next, "afterwards");
    let made = ["meanwhile", "afterwards"];
    assert!(made.iter().all(|name| state(&cluster, next).topic(name).is_some()));
    cluster.world(first).release_disk();
    cluster.pass(Nanos::from_secs(2));
    assert!((0..3).all(|at| made.iter().all(|name| state(&cluster, at).topic(name).is_some())));
}

#[test]
fn broker_that_may_have_missed_changes_refuses_to_list_topics() {
    use corelog_protocol::message::{ClusterStatus, Status, TopicDescribe, TopicList};
    let list = TopicList { after: String::new(), count_max: 0 };
    let mut cluster = begun();
    create_at(&mut cluster, 0, "old");
    (1..3).for_each(|other| cluster.cut(0, other));
    cluster.pass(Nanos::from_secs(3));
    create_at(&mut cluster, 1, "new");
    let client = cluster.ask(0, &list);
    assert_eq!(refusal(&mut cluster, 0, client), ErrorCode::NoQuorum);

    cluster.kill(0);
    cluster.restart(0);
    cluster.pass(Nanos::from_secs(1));
    assert!(state(&cluster, 0).topic("new").is_none());
    for client in [
        cluster.ask(0, &list),
        cluster.ask(0, &TopicDescribe { name: "old".into() }),
        cluster.ask(0, &Status { prefix: String::new() }),
        cluster.ask(0, &ClusterStatus::default()),
    ] {
        assert_eq!(refusal(&mut cluster, 0, client), ErrorCode::Recovering);
    }

    (1..3).for_each(|other| cluster.heal(0, other));
    cluster.pass(Nanos::from_secs(5));
    let client = cluster.ask(0, &list);
    assert_eq!(cluster.world(0).take_one(client).kind, FrameKind::TopicListReply);
    assert!(state(&cluster, 0).topic("new").is_some());
}
