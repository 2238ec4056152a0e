//! One of three brokers has a slow disk, or keeps failing. Producers and consumers follow the other two.

use corelog_base::io::time::Nanos;
use corelog_health::observation::Depth;
use corelog_health::report::{Fault, SlowCause};
use corelog_kafka::message::MetadataRequest;
use corelog_protocol::Durability;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Offsets, OffsetsQuery, OffsetsReply};
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};

use super::follower_fetch::read;
use super::kafka_partitions::{ask, response};
use super::replication::{LANE, begun, begun_as, has, leader, level_of, send};
use super::world::{batch, produce};

const TICK: Nanos = Nanos::from_millis(100);

/// Sends a batch to lane 1's leader every 100 ms. Returns the number of leader changes.
fn load(cluster: &mut Cluster, partition: PartitionId, seconds: u64) -> u64 {
    let epoch = |cluster: &Cluster| cluster.shard(1).view().lane(LANE).unwrap().epoch.0;
    let before = epoch(cluster);
    for _ in 0..10 * seconds {
        let to = leader(cluster, 1).map_or(1, |id| id.0 as usize - 1);
        let client = send(cluster, to, partition, Durability::QuorumDurable);
        cluster.pass(TICK);
        cluster.world(to).hang_up(client);
    }
    epoch(cluster) - before
}

fn lanes_led(cluster: &Cluster, broker: usize) -> usize {
    let lanes = cluster.shard(broker).view().state().lanes().iter();
    lanes.filter(|lane| lane.leader_id() == Some(number(broker))).count()
}

/// The faults about slow and flapping brokers that this broker reports.
fn degraded(cluster: &mut Cluster, broker: usize) -> Vec<Fault> {
    let world = cluster.world(broker);
    let node = &mut world.nodes[0];
    let mut faults = node.shard.observe(world.now, &mut node.memory, Depth::Lanes).faults;
    faults.retain(|fault| matches!(fault, Fault::BrokerSlow { .. } | Fault::BrokerFlapping { .. }));
    faults
}

/// Three brokers with segments of the default size, which are large enough for a whole backlog.
fn begun_with_large_segments() -> (Cluster, PartitionId) {
    let (mut cluster, partition) = begun_as(|config| config.log.segment_bytes = 64 << 20);
    // A lane starts with small segments, and they grow with its traffic.
    assert!(fill(&mut cluster, partition, 400) > 64 << 20);
    (cluster, partition)
}

/// Sends up to `count` batches of 200 KiB to broker 0, until one is not acknowledged within a millisecond. Returns the
/// acknowledged bytes.
fn fill(cluster: &mut Cluster, partition: PartitionId, count: usize) -> usize {
    let client = cluster.world(0).client(0);
    let frame = produce(partition, Durability::QuorumDurable, 9, &batch(&"x".repeat(1 << 10), 200));
    let is_acknowledged = |_: &usize| {
        cluster.world(0).send(client, &frame);
        cluster.pass(Nanos::from_millis(1));
        cluster.world(0).take(client).pop().map(|reply| reply.ack()).is_some()
    };
    (0..count).take_while(is_acknowledged).count() * frame.len()
}

#[test]
fn followers_commit_a_record_that_is_readable_while_the_leaders_disk_stalls() {
    let (mut cluster, partition) = begun();
    cluster.world(0).is_disk_held = true;

    // The second and third batch arrive while the leader's first write is still in flight.
    for level in [Durability::QuorumDurable, Durability::LeaderDurable, Durability::QuorumDurable] {
        let sent = send(&mut cluster, 0, partition, level);
        assert_eq!(level_of(&mut cluster, 0, sent), Durability::QuorumDurable);
    }
    assert_eq!(read(&mut cluster, 0, (partition, 0)), Ok(Vec::from_iter(0..9)));
    assert!(has(&cluster, 0) < has(&cluster, 1));
}

#[test]
fn offset_lookup_does_not_wait_for_the_leaders_stalled_disk() {
    let (mut cluster, partition) = begun();
    cluster.world(0).is_disk_held = true;
    send(&mut cluster, 0, partition, Durability::QuorumDurable);

    let reply =
        cluster.call(0, &Offsets { partitions: vec![OffsetsQuery::bounds(partition)] }, TICK);
    let bounds = OffsetsReply::decode(&reply.control).unwrap().partitions.remove(0);
    assert_eq!((bounds.error, bounds.committed_end), (None, Offset(3)));
}

#[test]
fn stalled_leader_needs_both_followers() {
    let (mut cluster, partition) = begun();
    cluster.world(0).is_disk_held = true;
    cluster.world(1).is_disk_held = true;
    let sent = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(TICK);
    assert!(cluster.world(0).take(sent).is_empty());

    cluster.world(1).release_disk();
    cluster.run();
    assert_eq!(level_of(&mut cluster, 0, sent), Durability::QuorumDurable);
}

#[test]
fn leader_that_returns_without_acknowledged_records_copies_them_back() {
    let (mut cluster, partition) = begun();
    let before = has(&cluster, 0);
    cluster.world(0).is_disk_held = true;
    let sent = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    assert_eq!(level_of(&mut cluster, 0, sent), Durability::QuorumDurable);

    // Only one of the two brokers with the record takes part in the election.
    (0..3).for_each(|broker| cluster.kill(broker));
    cluster.world(0).is_disk_held = false;
    cluster.restart(0);
    assert_eq!(has(&cluster, 0), before);
    cluster.restart(1);
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(leader(&cluster, 1), Some(number(1)));

    cluster.pass(Nanos::from_secs(10));
    assert_eq!(leader(&cluster, 1), Some(number(0)));
    let sent = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    assert_eq!(cluster.world(0).take_one(sent).ack().base_offset.0, 3);
}

#[test]
fn backlog_of_a_stalled_leader_is_bounded_and_written_when_the_disk_resumes() {
    let (mut cluster, partition) = begun_with_large_segments();
    let share = cluster.shard(0).log_configs().last().unwrap().write_backlog_bytes;
    cluster.world(0).is_disk_held = true;
    let acknowledged = fill(&mut cluster, partition, 1_000);
    assert!((share / 2..share).contains(&acknowledged), "{acknowledged} of {share}");

    cluster.world(0).release_disk();
    cluster.pass(TICK);
    assert_eq!(has(&cluster, 0), has(&cluster, 1));
    assert_eq!(leader(&cluster, 1), Some(number(0)));
}

#[test]
fn leader_with_a_full_backlog_steps_down_within_a_second() {
    let (mut cluster, partition) = begun_with_large_segments();
    load(&mut cluster, partition, 1);
    cluster.world(0).held_lane = Some(LANE);
    cluster.world(0).is_disk_held = true;
    fill(&mut cluster, partition, 1_000);
    cluster.pass(Nanos::from_secs(1));
    assert!(leader(&cluster, 1).is_some_and(|id| id != number(0)));
}

#[test]
fn slow_broker_hands_over_its_lanes_and_the_metadata_until_it_has_recovered() {
    let (mut cluster, partition) = begun();
    for slow in [0, cluster.metadata_leader().unwrap()] {
        cluster.world(slow).flush_time = Nanos::from_millis(60);
        load(&mut cluster, partition, 12);
        assert_eq!(lanes_led(&cluster, slow), 0);
        assert_ne!(cluster.metadata_leader(), Some(slow));
        let faults = degraded(&mut cluster, slow);
        assert!(
            matches!(faults[0], Fault::BrokerSlow { cause: SlowCause::Disk, .. }),
            "{faults:?}"
        );
        assert_eq!(load(&mut cluster, partition, 20), 0, "nothing returns while it is slow");

        cluster.world(slow).flush_time = Nanos(0);
        load(&mut cluster, partition, 30);
        assert_eq!(lanes_led(&cluster, slow), 1);
        assert_eq!(degraded(&mut cluster, slow), []);
    }
}

#[test]
fn slow_broker_refers_kafka_admin_clients_to_another_broker() {
    let (mut cluster, partition) = begun();
    let controller_id = |cluster: &mut Cluster| {
        let client = ask(cluster.world(0), 0, &MetadataRequest::default(), 12);
        cluster.pass(Nanos::from_secs(1));
        response::<MetadataRequest>(cluster.world(0), client, 12).controller_id
    };
    assert_eq!(controller_id(&mut cluster), 1);
    cluster.world(0).flush_time = Nanos::from_millis(60);
    load(&mut cluster, partition, 12);
    assert_eq!(controller_id(&mut cluster), 2);
}

#[test]
fn new_leader_waits_for_followers_that_take_over_a_second_to_accept_its_epoch() {
    // With five brokers, the metadata has a quorum without the two slow ones.
    let mut cluster = Cluster::with(&[1; 5], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(3));
    let topic = cluster.create_topic("t", 5, None, Nanos::from_secs(1));
    let partition = topic.places.iter().find(|place| place.lane == LANE).unwrap().partition;
    let replicas = cluster.shard(0).view().lane(LANE).unwrap().replicas.clone();
    for replica in &replicas[1..] {
        cluster.world(replica.broker.0 as usize - 1).flush_time = Nanos::from_millis(1_200);
    }

    cluster.kill(0);
    cluster.restart(0);
    cluster.pass(Nanos::from_secs(40));
    let to = leader(&cluster, 0).expect("a leader").0 as usize - 1;
    let sent = send(&mut cluster, to, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_secs(5));
    assert_eq!(level_of(&mut cluster, to, sent), Durability::QuorumDurable);
}

#[test]
fn cluster_that_is_slow_everywhere_moves_nothing() {
    let (mut cluster, partition) = begun();
    load(&mut cluster, partition, 10);
    for flush_ms in [[300, 300, 300], [0, 0, 0], [300, 0, 100], [0, 0, 0]] {
        for (broker, ms) in flush_ms.into_iter().enumerate() {
            cluster.world(broker).flush_time = Nanos::from_millis(ms);
        }
        assert_eq!(load(&mut cluster, partition, 15), 0, "{flush_ms:?}");
    }
}

#[test]
fn broker_whose_disk_keeps_stalling_stops_getting_its_lane_back() {
    let (mut cluster, partition) = begun();
    let mut changes = 0;
    for _ in 0..8 {
        cluster.world(0).is_disk_held = true;
        changes += load(&mut cluster, partition, 5);
        cluster.world(0).release_disk();
        changes += load(&mut cluster, partition, 10);
    }
    assert!((1..=3).contains(&changes), "{changes}");
    let faults = degraded(&mut cluster, 0);
    assert!(matches!(faults[..], [.., Fault::BrokerFlapping { failures: 8, .. }]), "{faults:?}");
}

/// Restarts broker 0, and returns the seconds until it leads its lane again.
fn seconds_until_return(cluster: &mut Cluster, is_orderly: bool) -> u64 {
    if is_orderly {
        cluster.world(0).tell(0, Event::Stop);
        cluster.pass(Nanos::from_secs(1));
    }
    cluster.kill(0);
    cluster.pass(Nanos::from_secs(1));
    cluster.restart(0);
    let has_returned = |_: &u64| {
        cluster.pass(Nanos::from_secs(1));
        leader(cluster, 1) == Some(number(0))
    };
    (1..100).find(has_returned).expect("the lane returns")
}

#[test]
fn broker_waits_longer_after_each_crash_but_not_after_an_orderly_restart() {
    let (mut cluster, _) = begun();
    let waits = [true, true, true, false, false, false, true]
        .map(|is_orderly| seconds_until_return(&mut cluster, is_orderly));
    assert!(matches!(waits, [..8, ..8, ..8, ..8, 15..18, 30..33, ..8]), "{waits:?}");
}

#[test]
fn broker_that_was_cut_off_does_not_blame_the_others() {
    let (mut cluster, _) = begun();
    for _ in 0..2 {
        cluster.isolate(0);
        cluster.pass(Nanos::from_secs(2));
        cluster.reconnect(0);
        cluster.pass(Nanos::from_secs(2));
    }
    assert_eq!(degraded(&mut cluster, 0), []);
    let faults = degraded(&mut cluster, 1);
    assert!(
        matches!(faults[..], [Fault::BrokerFlapping { broker, failures: 2, .. }] if broker == number(0))
    );
}
