//! Fetching from the closest follower, and falling back to the leader. Each record is read once and in order.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, Offset};
use corelog_protocol::message::*;

use super::consuming::{error, take, values};
use super::peer::*;
use super::three_brokers::*;
use crate::Durability::QuorumDurable;
use crate::Error;
use crate::engine::*;

/// Three brokers in racks "a", "b" and "c". Broker 1 leads, and broker 3 is a caught-up follower.
fn racks() -> ThreeBrokers {
    let mut cluster = ThreeBrokers::new(|_| {});
    for (id, rack) in [(1, "a"), (2, "b"), (3, "c")] {
        cluster.broker(id).rack = rack;
    }
    cluster.broker(3).follows_to = Some(u64::MAX);
    cluster.refuses_waiting_fetches = true;
    cluster
}

fn send(cluster: &mut ThreeBrokers, tokens: std::ops::RangeInclusive<u64>) {
    for token in tokens {
        cluster.scene.send("t", Some(0), &format!("r{token}"), QuorumDurable, token).unwrap();
        cluster.run(2);
    }
}

fn reader(cluster: &mut ThreeBrokers, rack: &str, from: u64) -> ConsumerId {
    cluster.scene.consume(ConsumerConfig::default().in_rack(rack), [0], from)
}

/// Values of all batches that can be taken now.
fn read(cluster: &mut ThreeBrokers, consumer: ConsumerId) -> Vec<String> {
    let mut found = Vec::new();
    while let Some(fetched) = take(&mut cluster.scene, consumer) {
        for (offset, value) in values(Some(fetched)) {
            assert_eq!(value, format!("r{}", offset + 1));
            found.push(value);
        }
    }
    found
}

fn fetches(cluster: &ThreeBrokers) -> [usize; 3] {
    [1, 2, 3].map(|id| cluster.count(id, FrameKind::Fetch))
}

#[test]
fn consumer_fetches_from_the_follower_in_its_rack_only() {
    let mut cluster = racks();
    send(&mut cluster, 1..=2);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(1..=2));
    send(&mut cluster, 3..=4);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(3..=4));
    let [leader, other, follower] = fetches(&cluster);
    assert_eq!((leader, other), (0, 0));
    assert!(follower >= 2);
    let counters = *cluster.scene.engine.counters();
    assert_eq!((counters.records_fetched, counters.records_of_followers), (4, 4));
    assert_eq!(counters.fetches_of_followers, follower as u64);
    assert_eq!((counters.fetches_of_leaders, counters.followers_left), (0, 0));
}

#[test]
fn consumer_without_a_follower_in_its_rack_fetches_from_the_leader() {
    for rack in ["", "nowhere", "a"] {
        let mut cluster = racks();
        send(&mut cluster, 1..=3);
        let consumer = reader(&mut cluster, rack, 0);
        cluster.run(20);
        assert_eq!(read(&mut cluster, consumer), named(1..=3), "{rack}");
        let [leader, other, follower] = fetches(&cluster);
        assert!(leader > 0);
        assert_eq!((other, follower), (0, 0), "{rack}");
        assert_eq!(cluster.scene.engine.counters().records_of_followers, 0);
    }
}

#[test]
fn consumers_inherit_the_rack_of_the_client() {
    let mut cluster = ThreeBrokers::new(|config| config.rack = Some("c".into()));
    for (id, rack) in [(1, "a"), (3, "c")] {
        cluster.broker(id).rack = rack;
    }
    cluster.broker(3).follows_to = Some(u64::MAX);
    send(&mut cluster, 1..=1);
    let consumer = cluster.scene.consume(ConsumerConfig::default(), [0], 0);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(1..=1));
    assert_eq!(fetches(&cluster)[0], 0);
}

#[test]
fn refusing_follower_is_replaced_by_the_leader_for_some_seconds() {
    let mut cluster = racks();
    cluster.broker(3).follows_to = None;
    send(&mut cluster, 1..=2);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(50);
    assert_eq!(read(&mut cluster, consumer), named(1..=2), "from the leader, at once");
    assert_eq!(fetches(&cluster)[2], 1);
    cluster.broker(3).follows_to = Some(u64::MAX);
    cluster.run(2_000);
    send(&mut cluster, 3..=3);
    assert_eq!(read(&mut cluster, consumer), named(3..=3));
    assert_eq!(fetches(&cluster)[2], 1, "no fetch goes to the follower meanwhile");
    cluster.run(4_000);
    // The fetch that is waiting at the leader is served there. The next one goes to the follower.
    send(&mut cluster, 4..=6);
    cluster.run(50);
    assert_eq!(read(&mut cluster, consumer), named(4..=6));
    assert!(fetches(&cluster)[2] > 1);
    assert_eq!(cluster.scene.engine.counters().followers_left, 1);
}

#[test]
fn silent_closed_or_unreachable_follower_is_replaced_by_the_leader() {
    for way in 0..3 {
        let mut cluster = racks();
        if way == 2 {
            cluster.broker(3).is_down = true;
        }
        send(&mut cluster, 1..=2);
        let consumer = reader(&mut cluster, "c", 0);
        cluster.run(50);
        match way {
            0 => cluster.broker(3).is_silent = true,
            1 => cluster.kill(3),
            _ => {}
        }
        send(&mut cluster, 3..=4);
        cluster.run(1_600);
        assert_eq!(read(&mut cluster, consumer), named(1..=4), "way {way}");
        assert!(fetches(&cluster)[0] > 0);
        // The broker returns, and is used again after the fallback time.
        let broker = cluster.broker(3);
        (broker.is_down, broker.is_silent) = (false, false);
        cluster.cut(3);
        cluster.run(12_000);
        send(&mut cluster, 5..=7);
        cluster.run(50);
        assert_eq!(read(&mut cluster, consumer), named(5..=7), "way {way}");
        assert!(cluster.scene.engine.counters().records_of_followers > 0, "way {way}");
    }
}

#[test]
fn fetch_at_a_silent_follower_does_not_block_the_budget() {
    let mut cluster = racks();
    send(&mut cluster, 1..=1);
    let config = ConsumerConfig {
        ahead_bytes_max: 64 << 10,
        partition_bytes_max: 64 << 10,
        ..ConsumerConfig::default()
    };
    let consumer = cluster.scene.consume(config.in_rack("c"), [0], 0);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(1..=1));
    cluster.broker(3).is_silent = true;
    send(&mut cluster, 2..=2);
    cluster.run(1_600);
    assert_eq!(
        read(&mut cluster, consumer),
        named(2..=2),
        "the fetch at the follower reserves the whole budget"
    );
}

#[test]
fn lagging_follower_is_replaced_by_the_leader() {
    let mut cluster = racks();
    // The leader has reported four records.
    cluster.broker(3).follows_to = None;
    send(&mut cluster, 1..=4);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(50);
    assert_eq!(read(&mut cluster, consumer), named(1..=4));
    // Broker 3 follows, but has only two records.
    cluster.broker(3).follows_to = Some(2);
    cluster.run(5_500);
    send(&mut cluster, 5..=6);
    cluster.run(4_000);
    assert_eq!(read(&mut cluster, consumer), named(5..=6), "no offset is reported as out of range");
    assert!(fetches(&cluster)[2] >= 2);
    assert_eq!(cluster.scene.engine.counters().records_of_followers, 0);
    assert!(cluster.scene.engine.counters().followers_left >= 2);
}

#[test]
fn idle_follower_stays_in_use() {
    let mut cluster = racks();
    send(&mut cluster, 1..=2);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(20_000);
    send(&mut cluster, 3..=3);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(1..=3));
    assert_eq!(fetches(&cluster)[0], 0);
    assert_eq!(cluster.scene.engine.counters().followers_left, 0);
}

#[test]
fn silent_former_leader_in_the_rack_is_not_used_as_a_follower() {
    let mut cluster = racks();
    cluster.elect_and_tell(3, &[1, 2, 3]);
    send(&mut cluster, 1..=2);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(50);
    assert_eq!(read(&mut cluster, consumer), named(1..=2));
    cluster.broker(3).is_silent = true;
    cluster.elect_and_tell(2, &[1, 2]);
    cluster.run(2_000);
    send(&mut cluster, 3..=4);
    cluster.run(1_500);
    assert_eq!(read(&mut cluster, consumer), named(3..=4));
}

#[test]
fn unconfirmed_offset_is_checked_by_the_leader() {
    let mut cluster = racks();
    cluster.is_strict = true;
    send(&mut cluster, 1..=3);
    let consumer = reader(&mut cluster, "c", 1_000);
    cluster.run(1_000);
    let report = error(take(&mut cluster.scene, consumer));
    assert!(matches!(report, Error::OffsetOutOfRange { offset: Offset(1_000), .. }), "{report:?}");
}

#[test]
fn consumer_reads_in_order_while_leaders_and_followers_change() {
    let mut cluster = racks();
    let consumer = reader(&mut cluster, "c", 0);
    let mut found = Vec::new();
    let mut next = 1;
    for round in 0..12 {
        let leader = [2, 3, 1][round % 3];
        send(&mut cluster, next..=next + 2);
        next += 3;
        found.extend(read(&mut cluster, consumer));
        // No broker serves follower fetches in the new epoch yet.
        (1..=3).for_each(|id| cluster.broker(id).follows_to = None);
        cluster.elect(leader);
        cluster.run(5);
        cluster.update_all_views();
        cluster.run(1_200);
        for id in (1..=3).filter(|id| *id != leader) {
            cluster.broker(id).follows_to = Some(u64::MAX);
        }
        cluster.run(5_200);
        send(&mut cluster, next..=next + 2);
        next += 3;
        cluster.run(200);
        found.extend(read(&mut cluster, consumer));
        assert_eq!(found, named(1..=next - 1), "round {round}");
    }
    let counters = cluster.scene.engine.counters();
    assert!(counters.records_of_followers >= 12, "{counters:?}");
    assert!(counters.records_of_followers < counters.records_fetched);
    assert_eq!(counters.records_fetched, next - 1);
}

#[test]
fn fetch_goes_to_the_follower_shard_with_the_replica() {
    let mut cluster = racks();
    send(&mut cluster, 1..=1);
    let consumer = reader(&mut cluster, "c", 0);
    cluster.run(20);
    assert_eq!(read(&mut cluster, consumer), named(1..=1));
    let replica = cluster.describe(1).replica_places[2];
    let remote = cluster
        .scene
        .links
        .values()
        .find(|remote| remote.address == address(3))
        .expect("a connection to broker 3");
    assert_eq!(Some(remote.shard), replica.shard);
    assert_ne!(remote.shard, replica.lane.shard(4), "the number of the lane must not decide");
}

#[test]
fn fetch_refused_as_a_whole_by_a_follower_falls_back_to_the_leader() {
    for code in [ErrorCode::Overloaded, ErrorCode::Stopping, ErrorCode::Malformed] {
        let mut cluster = racks();
        cluster.follower_error = Some(code);
        send(&mut cluster, 1..=1);
        let consumer = reader(&mut cluster, "c", 0);
        cluster.run(100);
        assert_eq!(read(&mut cluster, consumer), named(1..=1), "{code}");
        assert_eq!(cluster.scene.engine.counters().followers_left, 1, "{code}");
    }
}

#[test]
fn leader_and_follower_partitions_of_one_shard_are_fetched_separately() {
    let mut scene = Scene::new(Config::new(vec![address(2)]));
    scene.consume(ConsumerConfig::default().in_rack("a"), 0..2, 0);
    let describe = scene.handshake().remove(0);
    // Broker 1 is in the consumer's rack. It follows partition 0 and leads partition 1, on the same shard.
    let mut info = topic("t", &[0, 0]);
    let lane = info.places[0].lane;
    info.places[0].broker = BrokerId(2);
    info.places[1].broker = BrokerId(1);
    let places = vec![broker_place(1, "a"), broker_place(2, "b")];
    info.brokers = Brokers { me: BrokerId(2), places };
    info.replica_places =
        [1, 2].map(|id| ReplicaPlace { lane, broker: BrokerId(id), shard: None }).to_vec();
    scene.answer(&describe, &TopicDescribeReply { topic: info });
    let requests = scene.handshake();
    assert!(requests.iter().all(|request| scene.links[&request.link].address == address(1)));
    let fetches = requests.iter().map(ClientRequest::fetch).map(|fetch| {
        (fetch.any_replica, fetch.partitions.iter().map(|at| at.partition.0).collect())
    });
    assert_eq!(fetches.collect::<Vec<_>>(), [(true, vec![100]), (false, vec![101])]);
    let counters = scene.engine.counters();
    assert_eq!((counters.fetches_of_followers, counters.fetches_of_leaders), (1, 1));
}

#[test]
fn seek_with_an_unreachable_follower_continues_at_the_leader() {
    let mut cluster = racks();
    cluster.broker(3).is_down = true;
    send(&mut cluster, 1..=2);
    let consumer = cluster.scene.engine.consumer(ConsumerConfig::default().in_rack("c"));
    let reader = cluster.scene.assign(consumer, 0, Position::Offset(Offset(1)));
    cluster.scene.seek(reader, Position::Beginning);
    cluster.run(2_000);
    assert_eq!(read(&mut cluster, consumer), named(1..=2));
}

#[test]
fn seek_with_a_silent_leader_continues_when_the_leader_answers_again() {
    let mut cluster = racks();
    send(&mut cluster, 1..=2);
    let consumer = cluster.scene.engine.consumer(ConsumerConfig::default().in_rack("c"));

    let reader = cluster.scene.assign(consumer, 0, Position::Offset(Offset(0)));
    cluster.run(50);
    assert_eq!(read(&mut cluster, consumer), named(1..=2));
    cluster.broker(1).is_silent = true;
    cluster.scene.seek(reader, Position::Beginning);
    cluster.run(1_000);
    cluster.cut(1);
    cluster.broker(1).is_silent = false;
    cluster.run(5_000);
    assert_eq!(read(&mut cluster, consumer), named(1..=2));
}
