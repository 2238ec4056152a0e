//! Links between brokers: dialing, handshake, send queues, and rejected brokers.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{FRAME_BYTES_HARD, PEER_SEND_BYTES_MAX, REDIAL_MS_MAX, TICK_MS};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ClusterId, Incarnation, ShardId};
use corelog_protocol::message::{ErrorReply, Hello, Status, StatusReply};
use corelog_protocol::peer::{
    PEER_VERSION, PEER_VERSION_MIN, PeerClaim, PeerHello, PeerHelloReply, PeerIdentity,
};
use corelog_shard::event::Event;
use corelog_shard::test_access::Intervention;
use corelog_sim::cluster::{Cluster, Said, address, number};

use super::world::{CLUSTER, Client, World, codes, frame};

/// Sends a lane message with a payload, whose buffer is released immediately.
fn say(cluster: &mut Cluster, from: usize, to: usize, control: &[u8], payload: &[u8]) -> bool {
    cluster
        .world(from)
        .intervene(0, Intervention::SendLaneMessage { to: number(to), control, payload })
}

fn links(cluster: &Cluster) -> Vec<u64> {
    (0..cluster.brokers.len()).map(|at| cluster.links_up(at, 0)).collect()
}

fn soon() -> Nanos {
    Nanos::from_millis(2 * REDIAL_MS_MAX)
}

#[test]
fn three_brokers_connect_to_each_other_and_reconnect_after_a_restart() {
    let mut cluster = Cluster::new(3);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [2, 2, 2]);

    cluster.kill(2);
    assert_eq!((cluster.links_up(0, 0), cluster.links_up(1, 0)), (1, 1));
    assert_eq!(cluster.counter(0, 0, "peer_links_lost"), 1);
    assert!(!say(&mut cluster, 0, 2, b"x", b""), "there is nobody");
    cluster.pass(Nanos::from_secs(60));
    let dials = cluster.counter(0, 0, "peer_dials");
    assert!((30..200).contains(&dials), "{dials} dials in a minute");

    cluster.restart(2);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [2, 2, 2]);
}

#[test]
fn broker_is_dialed_once_its_host_name_resolves() {
    let mut cluster = Cluster::with(&[1, 1], |shard| {
        let me = shard.broker;
        let others = shard.cluster_brokers.iter_mut().filter(|(id, _)| *id != me);
        others.for_each(|(_, address)| *address = None);
    });
    cluster.pass(Nanos::from_secs(10));
    assert_eq!(links(&cluster), [0, 0]);
    assert_eq!(cluster.counter(0, 0, "peer_dials"), 0, "there is nothing to dial");
    cluster.world(0).tell(0, Event::AddressesResolved { brokers: vec![(number(1), address(1))] });
    cluster.pass(soon());
    assert_eq!(links(&cluster), [1, 0]);
    cluster.world(1).tell(0, Event::AddressesResolved { brokers: vec![(number(0), address(0))] });
    cluster.pass(soon());
    assert_eq!(links(&cluster), [1, 1]);
}

#[test]
fn broker_missing_at_its_registered_address_is_found_at_its_configured_address() {
    let mut cluster = Cluster::with(&[1, 1], |shard| {
        if shard.broker == number(1) {
            shard.advertise = address(9);
        }
    });
    cluster.pass(Nanos::from_secs(3));
    let view = cluster.shard(0).view();
    assert_eq!(view.broker(number(1)).map(|record| record.address), Some(address(9)));
    for _ in 0..3 {
        cluster.kill(1);
        cluster.pass(Nanos::from_secs(1));
        assert_eq!(cluster.links_up(0, 0), 0);
        cluster.restart(1);
        cluster.pass(Nanos(3 * soon().0));
        assert_eq!(links(&cluster), [1, 1]);
    }
}

#[test]
fn reset_links_come_back_and_cut_links_when_the_network_heals() {
    let mut cluster = Cluster::new(2);
    cluster.pass(soon());
    cluster.reset(0, 1);
    assert_eq!(links(&cluster), [0, 0]);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [1, 1]);

    // A cut cable is noticed only when data cannot be delivered.
    cluster.cut(0, 1);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [1, 1]);
    cluster.reset(0, 1);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [0, 0]);
    cluster.heal(0, 1);
    cluster.pass(soon());
    assert_eq!(links(&cluster), [1, 1]);
}

#[test]
fn idle_link_between_brokers_stays_open() {
    let mut cluster = Cluster::new(2);
    cluster.pass(soon());
    cluster.pass(Nanos::from_millis(300 * TICK_MS));
    assert_eq!(links(&cluster), [1, 1]);
    assert_eq!(cluster.counter(0, 0, "peer_links_made"), 1);
}

#[test]
fn messages_between_brokers_arrive_intact_in_order_and_release_their_buffers() {
    let mut cluster = Cluster::new(2);
    cluster.pass(soon());
    let used =
        |cluster: &mut Cluster| [0, 1].map(|at| cluster.world(at).nodes[0].memory.used_bytes());
    let before = used(&mut cluster);
    let mut expected = Vec::new();
    for (round, bytes) in
        [0, 1, 7, 4_096, 100_000, FRAME_BYTES_HARD - 64, 3].into_iter().enumerate()
    {
        let payload: Vec<u8> = (0..bytes).map(|at| (at * 7 + round) as u8).collect();
        let control = vec![round as u8; round + 1];
        assert!(say(&mut cluster, 0, 1, &control, &payload));
        cluster.run();
        expected.push(Said { from: 0, to: 1, kind: FrameKind::PeerLane, control, payload });
    }
    // Ignores messages of the metadata group.
    cluster.said.retain(|said| said.kind == FrameKind::PeerLane);
    assert!(cluster.said == expected);
    assert_eq!(used(&mut cluster), before);
    assert_eq!(links(&cluster), [1, 1]);
}

#[test]
fn link_with_a_full_send_queue_refuses_messages() {
    let mut cluster = Cluster::new(2);
    cluster.pass(soon());
    // Stalls the only link that broker 0 dialed.
    let dialed = (0..cluster.world(0).nodes[0].links.len())
        .map(|link| Client { shard: 0, link })
        .filter(|client| !cluster.brokers[0].world.nodes[0].links[client.link].is_closed);
    for client in dialed.collect::<Vec<_>>() {
        cluster.world(0).link(client).is_stalled = true;
    }
    let payload = vec![9; 1 << 20];
    let taken = (0..20).take_while(|_| say(&mut cluster, 0, 1, b"c", &payload)).count();
    assert_eq!(taken, PEER_SEND_BYTES_MAX / payload.len(), "the next one is above the bound");
    assert!(cluster.counter(0, 0, "peer_frames_lost") > 0);
    // A link that makes no progress is closed, and the next one works.
    cluster.pass(Nanos::from_millis(40 * TICK_MS));
    assert!(cluster.counter(0, 0, "connections_stalled") > 0);
    assert!(say(&mut cluster, 0, 1, b"c", &payload), "over a new link");
}

#[test]
fn broker_of_another_cluster_or_with_a_replaced_disk_is_rejected() {
    for wiped in [false, true] {
        let mut cluster = Cluster::with(&[1, 1], move |shard| {
            if shard.broker == BrokerId(2) && !wiped {
                shard.cluster = ClusterId(0xbad);
            }
            // Only the second and later processes have a different disk.
            if shard.broker == BrokerId(2) && wiped && shard.life > 2_001 {
                shard.incarnation = Incarnation(999);
            }
        });
        cluster.pass(soon());
        if wiped {
            assert_eq!(links(&cluster), [1, 1]);
            cluster.kill(1);
            cluster.restart(1);
        }
        cluster.pass(Nanos::from_secs(20));
        assert_eq!(links(&cluster), [0, 0], "wiped: {wiped}");
        assert!(cluster.counter(0, 0, "peer_hellos_refused") > 0);
        let dials = cluster.counter(0, 0, "peer_dials");
        assert!(dials < 60, "{dials} dials in 20 s: no use in asking often");
    }
}

fn clustered(shard: &mut corelog_shard::ShardConfig) {
    shard.cluster_brokers = vec![(number(0), Some(address(0))), (number(1), Some(address(1)))];
    shard.connections_per_address_max = 4;
}

fn hello(broker: u32) -> PeerHello {
    let from = PeerIdentity {
        cluster: CLUSTER,
        broker: BrokerId(broker),
        incarnation: Incarnation(50),
        life: 1,
        shard: ShardId(0),
        shards: 1,
        age: 0,
        admitted_at: 0,
    };
    PeerHello { version: PEER_VERSION, from, claim: PeerClaim::None }
}

fn lone_member() -> World {
    let mut world = World::unstarted(1, clustered);
    world.start();
    world
}

fn peer(world: &mut World, broker: u32) -> Client {
    let client = world.connect(0);
    world.send(client, &hello(broker).encode_frame());
    let reply = world.take_one(client);
    assert_eq!(reply.kind, FrameKind::PeerHelloReply);
    let reply = PeerHelloReply::decode(&reply.control).expect("a reply");
    assert_eq!((reply.version, reply.from.broker), (PEER_VERSION, BrokerId(1)));
    client
}

#[test]
fn brokers_one_version_apart_use_the_older_one() {
    for version in [PEER_VERSION_MIN, PEER_VERSION + 1] {
        let mut world = lone_member();
        let other = world.connect(0);
        world.send(other, &PeerHello { version, ..hello(2) }.encode_frame());
        let reply = PeerHelloReply::decode(&world.take_one(other).control).expect("a reply");
        assert_eq!(reply.version, version.min(PEER_VERSION));
    }
}

#[test]
fn invalid_broker_handshakes_are_refused() {
    let bad = |change: fn(&mut PeerHello)| {
        let mut hello = hello(2);
        change(&mut hello);
        hello.encode_frame()
    };
    let mut world = lone_member();
    let used = world.nodes[0].memory.used_bytes();
    let first = peer(&mut world, 2);
    for (bytes, code) in [
        (bad(|hello| hello.version = PEER_VERSION_MIN - 1), ErrorCode::Unsupported),
        (bad(|hello| hello.version = PEER_VERSION + 2), ErrorCode::Unsupported),
        (bad(|hello| hello.from.cluster = ClusterId(1)), ErrorCode::WrongCluster),
        (bad(|hello| hello.from.broker = BrokerId(1)), ErrorCode::WrongCluster),
        (frame(FrameKind::PeerHello, 5, b"garbage", b""), ErrorCode::Malformed),
        (frame(FrameKind::PeerHello, 5, &[0; 48], b""), ErrorCode::Malformed),
        (frame(FrameKind::PeerHello, 5, &hello(2).encode(), b"more"), ErrorCode::HelloRequired),
        (frame(FrameKind::PeerHelloReply, 5, &hello(2).encode(), b""), ErrorCode::HelloRequired),
        (frame(FrameKind::PeerLane, 5, b"c", b"entries"), ErrorCode::HelloRequired),
        (frame(FrameKind::PeerMetadata, 5, b"c", b""), ErrorCode::HelloRequired),
    ] {
        let stranger = world.connect(0);
        world.send(stranger, &bytes);
        let frames = world.take(stranger);
        assert_eq!(codes(&frames).first().map(|(_, code)| *code), Some(code));
        assert!(world.is_closed(stranger), "{code:?}");
    }
    assert!(!world.is_closed(first), "none of them was it");
    world.hang_up(first);
    assert_eq!(world.nodes[0].memory.used_bytes(), used);
    assert_eq!(world.counter(0, "peer_frames_in"), 0);

    let mut alone = World::new(1);
    let stranger = alone.connect(0);
    alone.send(stranger, &hello(2).encode_frame());
    assert_eq!(codes(&alone.take(stranger)), [(0, ErrorCode::WrongCluster)]);
    assert!(alone.is_closed(stranger));
}

#[test]
fn client_requests_on_broker_links_and_broker_messages_from_clients_are_refused() {
    let mut world = lone_member();
    let broker = peer(&mut world, 2);
    for kind in [FrameKind::PeerMetadata, FrameKind::PeerFence, FrameKind::PeerChange] {
        world.send(broker, &frame(kind, 5, b"control", b""));
    }
    assert_eq!(world.counter(0, "peer_frames_in"), 3);
    assert!(world.take_bytes(broker).is_empty());
    world.ask(broker, 7, &Status { prefix: String::new() });
    assert_eq!(codes(&world.take(broker)), [(7, ErrorCode::Malformed)]);
    assert!(world.is_closed(broker));

    let client = world.client(0);
    for kind in [FrameKind::PeerHello, FrameKind::PeerLane, FrameKind::PeerChangeReply] {
        world.send(client, &frame(kind, 5, &hello(2).encode(), b"payload"));
        assert_eq!(codes(&world.take(client)), [(5, ErrorCode::Unsupported)], "{kind}");
    }
    assert!(!world.is_closed(client));
    assert_eq!(world.counter(0, "peer_frames_in"), 3);
}

#[test]
fn second_link_from_the_same_shard_replaces_the_first() {
    let mut world = lone_member();
    let first = peer(&mut world, 2);
    let second = peer(&mut world, 2);
    assert!(world.is_closed(first), "nothing of it may come behind what the second says");
    assert!(!world.is_closed(second));
}

#[test]
fn links_to_brokers_do_not_count_towards_client_limits() {
    let mut world = lone_member();
    let brokers: Vec<Client> = (2..12).map(|broker| peer(&mut world, broker)).collect();
    // The limit is four clients per address.
    let clients: Vec<Client> = (0..4).map(|_| world.client(0)).collect();
    let fifth = world.connect(0);
    world.ask(fifth, 1, &Hello::new("fifth"));
    assert!(world.is_closed(fifth));
    for client in brokers.into_iter().chain(clients) {
        assert!(!world.is_closed(client));
        world.hang_up(client);
    }
    let again = world.client(0);
    world.ask(again, 1, &Status { prefix: "peer_links_up".into() });
    let status = StatusReply::decode(&world.take_one(again).control).expect("a reply");
    assert_eq!((status.names.len(), &status.shards[0].values[..]), (1, &[0][..]));
    world.ask(again, 2, &Hello::new("twice"));
    assert_eq!(codes(&world.take(again)), [(2, ErrorCode::Malformed)]);
}

#[test]
fn broker_with_an_outdated_disk_copy_is_rejected_until_its_newest_disk_is_back() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Nanos::from_secs(5));
    let known = |cluster: &Cluster| {
        let view = cluster.shard(0).view();
        view.broker(number(1)).map(|record| record.age)
    };
    assert_eq!(known(&cluster), Some(1));
    // The age increases while the broker runs, so a copy made now is soon outdated.
    cluster.grow_older(1);
    cluster.pass(Nanos::from_secs(2));
    assert_eq!(known(&cluster), Some(2));
    assert_eq!(cluster.counter(1, 0, "age_registered"), 2);
    cluster.kill(1);
    cluster.restart(1);
    cluster.pass(Nanos::from_secs(5));
    assert_eq!((known(&cluster), links(&cluster)), (Some(2), vec![2, 2, 2]));

    for _ in 0..3 {
        cluster.kill(1);
        cluster.restart_at_age(1, 1);
        cluster.pass(Nanos::from_secs(20));
        assert_eq!((known(&cluster), links(&cluster)), (Some(2), vec![1, 0, 1]));
        // The age of an outdated copy never grows, so the copy is never accepted.
        assert_eq!(cluster.counter(1, 0, "age_registered"), 0);
    }
    assert!(cluster.counter(0, 0, "peer_hellos_refused") > 0);

    cluster.kill(1);
    cluster.restart_at_age(1, 2);
    cluster.pass(Nanos::from_secs(20));
    assert_eq!((known(&cluster), links(&cluster)), (Some(2), vec![2, 2, 2]));
}

#[test]
fn broker_with_an_outdated_disk_copy_is_disconnected_when_peers_learn_of_it() {
    let mut cluster = Cluster::new(3);
    cluster.pass(Nanos::from_secs(5));
    cluster.kill(2);
    cluster.grow_older(1);
    cluster.pass(Nanos::from_secs(5));
    cluster.kill(1);
    cluster.restart_at_age(1, 1);
    // The two brokers accept each other, until one of them learns the new age from the other's log.
    cluster.cut(0, 2);
    cluster.restart(2);
    cluster.pass(Nanos::from_secs(5));
    assert!(cluster.counter(2, 0, "peer_links_made") > 0);
    assert_eq!(links(&cluster), [0, 0, 0]);
    cluster.heal(0, 2);
    cluster.pass(Nanos::from_secs(20));
    assert_eq!(links(&cluster), [1, 0, 1]);
}

/// Shards other than 0 do not know whether a removed broker still has to vote.
#[test]
fn broker_believes_its_removal_only_from_shard_0_of_another_broker() {
    let mut cluster = Cluster::with(&[1, 2, 2], |_| {});
    cluster.pass(Nanos::from_secs(3));
    // Restarts the broker. The test responds to its connection attempts.
    let world = cluster.world(0);
    world.crash_and_restart(1);
    let dials = world.take_dials();
    for shard in [ShardId(1), ShardId(0)] {
        let dial = dials.iter().find(|dial| dial.wanted == shard).expect("it dials both");
        let other = world.answer_dial(*dial);
        assert!(!world.take_bytes(other).is_empty(), "its hello");
        let kind = FrameKind::PeerHello.to_wire();
        world.ask(other, 0, &ErrorReply::new(ErrorCode::BrokerRemoved, kind, "removed"));
        assert!(world.is_closed(other));
        assert_eq!(world.nodes[0].shard.view().is_self_removed(), shard == ShardId(0), "{shard:?}");
    }
}
