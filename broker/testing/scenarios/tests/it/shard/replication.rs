//! A lane with three replicas: acknowledgments, failover, and leaders that are isolated or stalled.

use corelog_base::io::time::Nanos;
use corelog_base::limits::{
    DETECT_MS_DEFAULT, SHARD_MEMORY_BYTES_DEFAULT, SHARD_MEMORY_BYTES_MIN, STOP_DRAIN_MS,
    UNCOMMITTED_BYTES,
};
use corelog_controller::LaneRecord;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId, Position};
use corelog_protocol::message::{Disturbance, SlowRequest, SlowRequests, SlowRequestsReply};
use corelog_protocol::produce::ProduceAck;
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::CoreSample;
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};

use super::world::{Client, batch, batch_of, produce};

pub(super) const LANE: LaneId = LaneId(1);

/// Starts three brokers with one lane each. Broker 0 leads lane 1. Returns a partition of that lane.
pub(super) fn begun() -> (Cluster, PartitionId) {
    begun_with(SHARD_MEMORY_BYTES_DEFAULT)
}

pub(super) fn begun_with(memory_bytes: usize) -> (Cluster, PartitionId) {
    begun_as(move |config| config.memory_bytes = memory_bytes)
}

pub(super) fn begun_as(
    adjust: impl Fn(&mut corelog_shard::ShardConfig) + 'static,
) -> (Cluster, PartitionId) {
    let mut cluster = Cluster::with(&[1, 1, 1], move |config| {
        config.log.lanes_per_shard = 1;
        adjust(config);
    });
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(leader(&cluster, 1), Some(number(0)));
    let topic = cluster.create_topic("t", 3, None, Nanos::from_secs(1));
    let partition =
        topic.places.iter().find(|place| place.lane == LANE).expect("one each").partition;
    (cluster, partition)
}

/// Leader of lane 1 in the view of a broker.
pub(super) fn leader(cluster: &Cluster, seen_by: usize) -> Option<BrokerId> {
    let view = cluster.shard(seen_by).view();
    view.lane(LANE).and_then(|lane| lane.leader_id())
}

pub(super) fn has(cluster: &Cluster, broker: usize) -> Position {
    cluster.shard(broker).lane_position(LANE).expect("a replica")
}

pub(super) fn send(
    cluster: &mut Cluster,
    to: usize,
    partition: PartitionId,
    level: Durability,
) -> Client {
    let client = cluster.world(to).client(0);
    let frame = produce(partition, level, 9, &batch("record", 3));
    cluster.world(to).send(client, &frame);
    cluster.run();
    client
}

pub(super) fn level_of(cluster: &mut Cluster, broker: usize, client: Client) -> Durability {
    cluster.world(broker).take_one(client).ack().level
}

#[test]
fn replicated_batch_is_acknowledged_at_its_durability_level() {
    let (mut cluster, partition) = begun();
    // Without followers, only the levels that need just the leader are acknowledged.
    cluster.isolate(0);
    let memory = send(&mut cluster, 0, partition, Durability::LeaderMemory);
    assert_eq!(level_of(&mut cluster, 0, memory), Durability::LeaderMemory);
    let durable = send(&mut cluster, 0, partition, Durability::LeaderDurable);
    assert_eq!(level_of(&mut cluster, 0, durable), Durability::LeaderDurable);
    let received = send(&mut cluster, 0, partition, Durability::QuorumMemory);
    let committed = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(50));
    assert!(cluster.world(0).take(received).is_empty());
    assert!(cluster.world(0).take(committed).is_empty());
    cluster.reconnect(0);
    cluster.pass(Nanos::from_secs(1));
    let received = level_of(&mut cluster, 0, received);
    assert!(received.is_quorum(), "{received}");
    assert_eq!(level_of(&mut cluster, 0, committed), Durability::QuorumDurable);
}

#[test]
fn quorum_memory_level_waits_for_no_disk() {
    let (mut cluster, partition) = begun();
    (0..3).for_each(|broker| cluster.world(broker).is_disk_held = true);
    // No time passes, so the entries neither linger nor are sent again.
    let sent = send(&mut cluster, 0, partition, Durability::QuorumMemory);
    assert_eq!(level_of(&mut cluster, 0, sent), Durability::QuorumMemory);
}

#[test]
fn duplicate_is_acknowledged_at_once_if_its_level_is_already_reached() {
    let (mut cluster, partition) = begun();
    cluster.isolate(0);
    let client = cluster.world(0).client(0);
    let batch = batch_of((1, 0, 0), "record", 3);
    for turn in 0..2 {
        let frame = produce(partition, Durability::LeaderDurable, turn, &batch);
        cluster.world(0).send(client, &frame);
        let ack = cluster.world(0).take_one(client).ack();
        assert_eq!((ack.base_offset.0, ack.level), (0, Durability::LeaderDurable), "{turn}");
    }
}

/// The followers receive entries but fsync none. Without a limit, the leader's memory would fill up.
#[test]
fn leader_refuses_batches_when_its_commit_backlog_is_full() {
    let (mut cluster, partition) = begun_with(SHARD_MEMORY_BYTES_MIN);
    let most = SHARD_MEMORY_BYTES_MIN / 4 / UNCOMMITTED_BYTES;
    for follower in [1, 2] {
        cluster.world(follower).held_lane = Some(LANE);
        cluster.world(follower).is_disk_held = true;
    }
    let client = cluster.world(0).client(0);
    let frame = produce(partition, Durability::LeaderMemory, 9, &batch("r", 1));
    let (mut taken, mut refused) = (0, 0);
    while refused == 0 {
        cluster.world(0).send(client, &frame.repeat(500));
        cluster.run();
        for answer in cluster.world(0).take(client) {
            if answer.kind == FrameKind::ProduceAck {
                taken += 1;
                continue;
            }
            let error = answer.error();
            assert_eq!(error.code, ErrorCode::Overloaded);
            assert!(error.retry_after_ms > 0, "a refusal has a hint");
            refused += 1;
        }
        assert!(taken <= most);
    }
    assert_eq!(taken, most);
    for follower in [1, 2] {
        cluster.world(follower).release_disk();
    }
    cluster.pass(Nanos::from_secs(1));
    let next = send(&mut cluster, 0, partition, Durability::LeaderMemory);
    assert_eq!(level_of(&mut cluster, 0, next), Durability::LeaderMemory, "and then it goes on");
}

#[test]
fn follower_refuses_produce_requests() {
    let (mut cluster, partition) = begun();
    for follower in [1, 2] {
        let client = send(&mut cluster, follower, partition, Durability::QuorumDurable);
        let error = cluster.world(follower).take_one(client).error();
        assert_eq!(error.code, ErrorCode::NotLeader);
    }
}

#[test]
fn isolated_leader_truncates_its_uncommitted_entries_and_can_lead_again() {
    let (mut cluster, partition) = begun();
    let first = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(100));
    assert_eq!(level_of(&mut cluster, 0, first), Durability::QuorumDurable);
    cluster.isolate(0);
    let lonely = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_secs(3));
    let error = cluster.world(0).take_one(lonely).error();
    assert_eq!(error.code, ErrorCode::OutcomeUnknown, "it serves no more, and nobody knows");
    let heir = leader(&cluster, 1).expect("another leads");
    assert_ne!(heir, number(0));
    let heir = heir.0 as usize - 1;
    let second = send(&mut cluster, heir, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(500));
    let ack: ProduceAck = cluster.world(heir).take_one(second).ack();
    assert_eq!((ack.base_offset.0, ack.level), (3, Durability::QuorumDurable));
    cluster.reconnect(0);
    cluster.pass(Nanos::from_secs(3));
    assert_eq!(has(&cluster, 0), has(&cluster, heir), "what nobody had is gone");
    assert!(cluster.counter(0, 0, "lane_truncations") > 0);
    // Isolates the new leader. The next leader continues a log in which it may have led an earlier epoch.
    cluster.isolate(heir);
    cluster.pass(Nanos::from_secs(4));
    let next = leader(&cluster, 0).expect("one of two leads").0 as usize - 1;
    assert_ne!(next, heir);
    let third = send(&mut cluster, next, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(500));
    let ack = cluster.world(next).take_one(third).ack();
    assert_eq!((ack.base_offset.0, ack.level), (6, Durability::QuorumDurable));
    cluster.reconnect(heir);
    cluster.pass(Nanos::from_secs(3));
    assert!((1..3).all(|broker| has(&cluster, broker) == has(&cluster, 0)));
}

#[test]
fn lanes_of_a_killed_broker_fail_over_before_the_detection_timeout() {
    for victim in 0..3 {
        let (mut cluster, _) = begun();
        let witness = (victim + 1) % 3;
        let led_by_victim = |cluster: &Cluster| {
            let view = cluster.shard(witness).view();
            let led = |lane: &LaneRecord| lane.leader_id().is_none_or(|it| it == number(victim));
            view.state().lanes().iter().filter(|lane| lane.is_replicated() && led(lane)).count()
        };
        assert_eq!(led_by_victim(&cluster), 1);
        cluster.kill(victim);
        cluster.pass(Nanos::from_millis(DETECT_MS_DEFAULT / 2));
        assert_eq!(led_by_victim(&cluster), 0, "{victim}");
    }
}

/// The log of one lane stops immediately, while another lane's log waits for the disk. Meanwhile the first lane learns
/// that it has to truncate its tail.
#[test]
fn stop_completes_when_a_stopped_log_has_entries_to_truncate() {
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 2);
    cluster.pass(Nanos::from_secs(3));
    cluster.create_topic("t", 6, None, Nanos::from_secs(1));
    let view = cluster.shard(0).view();
    let topic = view.state().topic("t").expect("made");
    let is_led = |lane| view.lane(lane).is_some_and(|lane| lane.leader_id() == Some(number(0)));
    let led: Vec<_> = (topic.partitions())
        .filter(|(_, link)| is_led(link.lane))
        .map(|(partition, link)| (partition, link.lane))
        .collect();
    let [(void, lane), (slow, other)] = led[..] else { panic!("{led:?}") };

    cluster.isolate(0);
    cluster.world(0).held_lane = Some(other);
    cluster.world(0).is_disk_held = true;
    send(&mut cluster, 0, void, Durability::QuorumDurable);
    send(&mut cluster, 0, slow, Durability::LeaderDurable);
    cluster.pass(Nanos::from_secs(3));
    let view = cluster.shard(1).view();
    let heir = view.lane(lane).and_then(|lane| lane.leader_id()).expect("another leads");
    assert_ne!(heir, number(0));
    let heir = heir.0 as usize - 1;
    cluster.world(0).tell(0, Event::Stop);
    // The isolated broker does not learn that it no longer leads.
    cluster.pass(Nanos::from_millis(STOP_DRAIN_MS + 100));
    cluster.reconnect(0);
    cluster.pass(Nanos::from_secs(1));
    assert!(!cluster.brokers[0].world.nodes[0].is_stopped, "its disk still has something to do");
    cluster.world(0).release_disk();
    cluster.pass(Nanos::from_secs(10));
    assert!(cluster.brokers[0].world.nodes[0].is_stopped);

    cluster.kill(0);
    cluster.restart(0);
    cluster.pass(Nanos::from_secs(5));
    let position = |cluster: &Cluster, broker: usize| cluster.shard(broker).lane_position(lane);
    assert_eq!(position(&cluster, 0), position(&cluster, heir));
}

#[test]
fn leader_with_a_stalled_disk_steps_down_and_leads_again_later() {
    let (mut cluster, partition) = begun();
    let first = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_secs(1));
    assert_eq!(level_of(&mut cluster, 0, first), Durability::QuorumDurable);
    cluster.world(0).is_disk_held = true;
    let during_stall = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    assert_eq!(level_of(&mut cluster, 0, during_stall), Durability::QuorumDurable);
    cluster.pass(Nanos::from_secs(5));
    let heir = leader(&cluster, 1).expect("another leads");
    assert_ne!(heir, number(0));
    let heir = heir.0 as usize - 1;
    let second = send(&mut cluster, heir, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(500));
    assert_eq!(cluster.world(heir).take_one(second).ack().base_offset.0, 6);
    cluster.world(0).release_disk();
    cluster.pass(Nanos::from_secs(20));
    assert_eq!(leader(&cluster, 1), Some(number(0)), "it is the preferred one");
    assert!((1..3).all(|broker| has(&cluster, broker) == has(&cluster, 0)));
}

/// The brokers may share one disk, or all disks may be slow. A new leader would not help.
#[test]
fn leader_with_a_stalled_disk_keeps_leading_if_all_disks_are_stalled() {
    let (mut cluster, partition) = begun();
    for broker in 0..3 {
        cluster.world(broker).is_disk_held = true;
    }
    let sent = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_secs(10));
    assert!(cluster.world(0).take(sent).is_empty());
    for broker in 0..3 {
        cluster.world(broker).release_disk();
    }
    cluster.pass(Nanos::from_secs(1));
    assert_eq!(level_of(&mut cluster, 0, sent), Durability::QuorumDurable);
    assert_eq!(leader(&cluster, 0), Some(number(0)));
}

#[test]
fn former_leader_with_an_identical_log_follows_without_truncation() {
    let (mut cluster, partition) = begun();
    for turn in 0..4 {
        let led_by = leader(&cluster, 1).expect("somebody leads").0 as usize - 1;
        let sent = send(&mut cluster, led_by, partition, Durability::QuorumDurable);
        cluster.pass(Nanos::from_secs(1));
        let ack = cluster.world(led_by).take_one(sent).ack();
        assert_eq!(ack.base_offset.0, 3 * turn, "turn {turn}, broker {led_by}");
        // Isolates the leader while no batch is in flight.
        let others: Vec<usize> = (0..3).filter(|other| *other != led_by).collect();
        cluster.isolate(led_by);
        cluster.pass(Nanos::from_secs(3));
        assert_ne!(leader(&cluster, others[0]), Some(number(led_by)));
        cluster.reconnect(led_by);
        cluster.pass(Nanos::from_secs(3));
        assert!((1..3).all(|broker| has(&cluster, broker) == has(&cluster, 0)), "turn {turn}");
    }
    let truncated: u64 = (0..3).map(|at| cluster.counter(at, 0, "lane_truncations")).sum();
    assert_eq!(truncated, 0);
}

fn slowest_request(cluster: &mut Cluster, broker: usize) -> SlowRequest {
    let reply = cluster.call(broker, &SlowRequests { within_ms: 60_000 }, Nanos::from_millis(1));
    SlowRequestsReply::decode(&reply.control).expect("valid").requests.remove(0)
}

#[test]
fn slow_followers_are_recorded_as_quorum_time_although_the_leader_flushes_later_batches() {
    let (mut cluster, partition) = begun();
    (1..3).for_each(|follower| cluster.world(follower).is_disk_held = true);
    send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(200));
    send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.world(1).release_disk();
    cluster.run();
    let slowest = slowest_request(&mut cluster, 0);
    assert_eq!((slowest.topic.as_str(), slowest.total_us / 1_000), ("t", 200));
    let stages_ms: Vec<_> = slowest.stages_us.iter().map(|us| us / 1_000).collect();
    assert_eq!(stages_ms, [0, 0, 0, 0, 0, 0, 200, 0]);
}

#[test]
fn election_is_recorded_only_if_a_batch_may_have_waited_for_it() {
    for (idle_secs, expected_ms) in [(2, DETECT_MS_DEFAULT / 2..2_000), (10, 0..1)] {
        let (mut cluster, partition) = begun();
        cluster.pass(Nanos::from_secs(10));
        cluster.isolate(0);
        cluster.pass(Nanos::from_secs(idle_secs));
        let next = leader(&cluster, 1).expect("elected").0 as usize - 1;
        send(&mut cluster, next, partition, Durability::QuorumDurable);
        let waited_us = slowest_request(&mut cluster, next).coincided(Disturbance::Election);
        assert!(expected_ms.contains(&u64::from(waited_us / 1_000)), "{waited_us} µs");
    }
}

#[test]
fn pause_of_the_core_is_recorded_only_if_a_batch_may_have_waited_for_it() {
    for (idle_ms, expected_ms) in [(0, 20), (50, 0)] {
        let (mut cluster, partition) = begun();
        let (elapsed, stolen) = (Nanos::from_millis(100), Nanos::from_millis(20));
        let sample = CoreSample { elapsed, stolen, ..CoreSample::default() };
        cluster.world(0).tell(0, Event::CoreSampled(sample));
        cluster.pass(Nanos::from_millis(idle_ms));
        send(&mut cluster, 0, partition, Durability::QuorumDurable);
        let stolen_us = slowest_request(&mut cluster, 0).coincided(Disturbance::StolenCore);
        assert_eq!(stolen_us / 1_000, expected_ms);
    }
}

#[test]
fn pause_of_the_core_is_recorded_although_the_answer_comes_after_the_next_sample() {
    let (mut cluster, partition) = begun();
    let sample = |cluster: &mut Cluster, stolen_ms| {
        let (elapsed, stolen) =
            (Nanos::from_millis(100 + stolen_ms), Nanos::from_millis(stolen_ms));
        let sample = CoreSample { elapsed, stolen, ..CoreSample::default() };
        cluster.world(0).tell(0, Event::CoreSampled(sample));
    };
    (1..3).for_each(|follower| cluster.world(follower).is_disk_held = true);
    sample(&mut cluster, 300);
    cluster.pass(Nanos::from_millis(20));
    send(&mut cluster, 0, partition, Durability::QuorumDurable);
    cluster.pass(Nanos::from_millis(80));
    sample(&mut cluster, 0);
    cluster.world(1).release_disk();
    cluster.run();
    assert_eq!(slowest_request(&mut cluster, 0).coincided(Disturbance::StolenCore) / 1_000, 300);
}

#[test]
fn quorum_memory_is_acknowledged_before_any_replica_writes() {
    let (mut cluster, partition) = begun();
    let before = has(&cluster, 0);
    for _ in 0..3 {
        let client = send(&mut cluster, 0, partition, Durability::QuorumMemory);
        assert_eq!(level_of(&mut cluster, 0, client), Durability::QuorumMemory);
    }
    assert_eq!([0, 1, 2].map(|broker| has(&cluster, broker)), [before; 3]);
    let client = send(&mut cluster, 0, partition, Durability::QuorumDurable);
    assert_eq!(level_of(&mut cluster, 0, client), Durability::QuorumDurable, "ends the linger");
    send(&mut cluster, 0, partition, Durability::QuorumMemory);
    cluster.pass(Nanos::from_millis(20));
    assert_eq!([0, 1, 2].map(|broker| has(&cluster, broker).end.0), [before.end.0 + 5; 3]);
}
