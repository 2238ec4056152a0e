//! I19: a broker that is out of date never sends a definitive response.

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{
    CommittedOffset, DeleteRecords, Fetch, FetchPartition, FetchReply, GROUPS_TOPIC, GroupDelete,
    GroupDescribe, GroupOffsets, GroupOffsetsReply, GroupReset, Message, Offsets, OffsetsQuery,
    OffsetsReply, QueueConfigure, QueueDescribe, QueueSettings, TopicDelete, TopicDescribe,
    TopicList, group_home,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_shard::event::Event;
use corelog_sim::cluster::{Cluster, number};

use super::world::{Client, Frame, batch, produce, topic_create};

const LANE: LaneId = LaneId(1);
const MOMENT: Nanos = Nanos::from_millis(100);
/// Long enough for a failover, and for any request to be refused.
const SECONDS: Nanos = Nanos::from_secs(3);

/// Starts three brokers, and creates the topic "t". Returns its partition in lane 1, which broker 0 leads.
fn begun(shards: u16) -> (Cluster, PartitionId) {
    let mut cluster = Cluster::with(&[shards; 3], |config| config.log.lanes_per_shard = 1);
    cluster.pass(SECONDS);
    let topic = cluster.create_topic("t", 3 * u32::from(shards), None, MOMENT);
    let partition =
        topic.places.iter().find(|place| place.lane == LANE).expect("one in each lane").partition;
    assert_eq!(leader(&cluster, 0), 0);
    (cluster, partition)
}

/// The leader of lane 1 in the view of a broker.
fn leader(cluster: &Cluster, seen_by: usize) -> usize {
    let leader = cluster.shard(seen_by).view().lane(LANE).and_then(|lane| lane.leader_id());
    (0..3).find(|broker| Some(number(*broker)) == leader).expect("a leader")
}

/// Freezes broker 0 until lane 1 has another leader. Returns the new leader.
fn depose(cluster: &mut Cluster) -> usize {
    cluster.freeze(0);
    cluster.pass(SECONDS);
    let successor = leader(cluster, 1);
    assert_ne!(successor, 0);
    successor
}

fn commit_three_records(cluster: &mut Cluster, broker: usize, partition: PartitionId) {
    let client = cluster.world(broker).client(0);
    cluster
        .world(broker)
        .send(client, &produce(partition, Durability::QuorumDurable, 9, &batch("record", 3)));
    cluster.pass(MOMENT);
    cluster.world(broker).take_one(client).ack();
}

fn fetch(partition: PartitionId, offset: u64, wait_max_ms: u32) -> Fetch {
    let wanted = FetchPartition { partition, offset: Offset(offset), bytes_max: 1 << 16 };
    Fetch {
        wait_max_ms,
        bytes_min: 1,
        bytes_max: 1 << 16,
        partitions: vec![wanted],
        ..Fetch::default()
    }
}

fn end_of(partition: PartitionId) -> Offsets {
    Offsets { partitions: vec![OffsetsQuery::bounds(partition)] }
}

fn describe(name: &str) -> TopicDescribe {
    TopicDescribe { name: name.into() }
}

/// Returns the name of a group whose coordinator is the leader of lane 1.
fn group_in_lane(cluster: &mut Cluster) -> String {
    cluster.call(0, &describe(GROUPS_TOPIC), SECONDS);
    let homes = &cluster.shard(0).view().topic(GROUPS_TOPIC).unwrap().assignments;
    let mut names = (0..).map(|number| format!("g{number}"));
    names.find(|name| homes[group_home(name) as usize].lane == LANE).unwrap()
}

fn delete(name: &str) -> TopicDelete {
    TopicDelete::of(name)
}

/// The error of a reply, or of its first partition.
fn error_of(frame: &Frame) -> Option<ErrorCode> {
    match frame.kind {
        FrameKind::Error => Some(frame.error().code),
        FrameKind::FetchReply => FetchReply::decode(&frame.control).unwrap().partitions[0].error,
        FrameKind::OffsetsReply => {
            OffsetsReply::decode(&frame.control).unwrap().partitions[0].error
        }
        _ => None,
    }
}

fn ask_shard(cluster: &mut Cluster, broker: usize, shard: usize, message: &impl Message) -> Client {
    let client = cluster.world(broker).client(shard);
    cluster.world(broker).ask(client, 7, message);
    cluster.run();
    client
}

/// Waits for the replies to these clients of broker 0, and returns those that are not retriable errors.
fn final_answers(cluster: &mut Cluster, clients: &[Client]) -> Vec<(FrameKind, Option<ErrorCode>)> {
    cluster.pass(SECONDS);
    let frames: Vec<Frame> =
        clients.iter().map(|client| cluster.world(0).take_one(*client)).collect();
    assert!(cluster.world(0).nodes.iter().all(|node| node.shard.is_idle()));
    let answers = frames.iter().map(|frame| (frame.kind, error_of(frame)));
    answers.filter(|(_, error)| !error.is_some_and(ErrorCode::may_retry)).collect()
}

#[test]
fn deposed_leader_does_not_say_where_a_partition_ends() {
    let run = || {
        let (mut cluster, partition) = begun(1);
        let successor = depose(&mut cluster);
        commit_three_records(&mut cluster, successor, partition);
        cluster.thaw(0);
        let clients = [
            cluster.ask(0, &fetch(partition, 2, 0)),
            cluster.ask(0, &end_of(partition)),
            cluster.ask(0, &DeleteRecords { partition, before: Offset(2), timeout_ms: 0 }),
        ];
        final_answers(&mut cluster, &clients)
    };
    assert_eq!(run(), []);
    assert_eq!(planted::with(Bug::LeadershipNotConfirmed, run).len(), 3);
}

#[test]
fn leader_gives_final_answers_with_one_follower_and_without_any_disk() {
    let (mut cluster, partition) = begun(1);
    commit_three_records(&mut cluster, 0, partition);
    cluster.freeze(2);
    cluster.pass(SECONDS);
    (0..2).for_each(|broker| cluster.world(broker).is_disk_held = true);
    let at_once = Nanos(0);
    assert_eq!(
        error_of(&cluster.call(0, &fetch(partition, 4, 0), at_once)),
        Some(ErrorCode::OffsetOutOfRange)
    );
    let reply =
        OffsetsReply::decode(&cluster.call(0, &end_of(partition), at_once).control).unwrap();
    assert_eq!(reply.partitions[0].committed_end, Offset(3));
    for broker in 0..2 {
        assert_eq!(
            error_of(&cluster.call(broker, &describe("u"), at_once)),
            Some(ErrorCode::UnknownTopic)
        );
    }
}

#[test]
fn end_of_a_partition_includes_records_that_only_the_followers_have_flushed() {
    let (mut cluster, partition) = begun(1);
    cluster.world(0).is_disk_held = true;
    let producer = cluster.world(0).client(0);
    cluster
        .world(0)
        .send(producer, &produce(partition, Durability::QuorumDurable, 9, &batch("record", 3)));
    cluster.pass(MOMENT);
    let client = cluster.ask(0, &end_of(partition));
    cluster.world(0).release_disk();
    cluster.run();
    let reply = OffsetsReply::decode(&cluster.world(0).take_one(client).control).unwrap();
    assert_eq!(reply.partitions[0].committed_end, Offset(3));
}

#[test]
fn deposed_coordinator_does_not_describe_groups_or_queues() {
    let run = || {
        let (mut cluster, partition) = begun(1);
        let group = group_in_lane(&mut cluster);
        let (queue, settings) = (String::from("q"), Some(QueueSettings::default()));
        let create =
            QueueConfigure { partition, queue: queue.clone(), settings, ..Default::default() };
        assert_eq!(error_of(&cluster.call(0, &create, MOMENT)), None);

        let successor = depose(&mut cluster);
        let offsets = vec![CommittedOffset { partition, ..CommittedOffset::default() }];
        let reset = GroupReset { group: group.clone(), offsets };
        assert_eq!(error_of(&cluster.call(successor, &reset, MOMENT)), None);
        cluster.thaw(0);
        let clients = [
            cluster.ask(0, &GroupOffsets { group: group.clone(), first: PartitionId(0) }),
            cluster.ask(0, &GroupDescribe { group: group.clone() }),
            cluster.ask(0, &QueueDescribe { partition, queue, ..Default::default() }),
            cluster.ask(0, &create),
            cluster.ask(0, &GroupDelete { group }),
        ];
        final_answers(&mut cluster, &clients)
    };
    assert_eq!(run(), []);
    assert_eq!(planted::with(Bug::LeadershipNotConfirmed, run).len(), 5);
}

#[test]
fn deposed_leader_that_reaches_only_a_follower_releases_its_idle_consumers() {
    let (mut cluster, partition) = begun(1);
    let consumer = cluster.ask(0, &fetch(partition, 0, 30_000));
    let successor = depose(&mut cluster);
    // The follower's link still delivers heartbeats, so broker 0 keeps its quorum. Broker 0 must not reach the
    // controller either.
    let follower = 3 - successor;
    if cluster.metadata_leader() == Some(follower) {
        cluster.kill(follower);
        cluster.restart(follower);
        cluster.pass(SECONDS);
    }
    assert_eq!((leader(&cluster, 1), cluster.metadata_leader()), (successor, Some(successor)));
    cluster.thaw(0);
    cluster.heal(0, follower);
    cluster.pass(SECONDS);
    assert_eq!(leader(&cluster, 0), 0, "its view is unchanged");
    assert_eq!(error_of(&cluster.world(0).take_one(consumer)), Some(ErrorCode::NotLeader));
}

#[test]
fn no_shard_of_a_frozen_broker_says_whether_a_topic_exists() {
    let (mut cluster, _) = begun(2);
    depose(&mut cluster);
    assert_eq!(error_of(&cluster.call(1, &delete("t"), MOMENT)), None);
    assert_eq!(error_of(&cluster.call(1, &topic_create("u", 1), MOMENT)), None);
    cluster.thaw(0);
    let mut clients = Vec::new();
    for shard in 0..2 {
        clients.push(ask_shard(&mut cluster, 0, shard, &topic_create("t", 1)));
        clients.push(ask_shard(&mut cluster, 0, shard, &describe("t")));
        clients.push(ask_shard(&mut cluster, 0, shard, &describe("u")));
        clients.push(ask_shard(&mut cluster, 0, shard, &TopicList::default()));
    }
    let answers = final_answers(&mut cluster, &clients);
    cluster.reconnect(0);
    cluster.pass(SECONDS);
    assert_eq!(error_of(&cluster.call(0, &describe("t"), Nanos(0))), Some(ErrorCode::UnknownTopic));
    assert_eq!(answers, []);
}

#[test]
fn broker_whose_disk_hangs_says_that_it_is_out_of_date_and_changes_nothing() {
    let (mut cluster, _) = begun(1);
    let hung = (0..3).find(|broker| cluster.metadata_leader() != Some(*broker)).unwrap();
    let other = (hung + 1) % 3;
    cluster.world(hung).is_disk_held = true;
    assert_eq!(error_of(&cluster.call(other, &topic_create("u", 1), MOMENT)), None);
    let created = cluster.shard(other).view().topic("u").unwrap().partitions().next().unwrap().0;
    assert_eq!(
        error_of(&cluster.call(hung, &end_of(created), Nanos(0))),
        Some(ErrorCode::NotLeader)
    );
    // The first request waits for the disk. Later ones are refused immediately.
    let refusals = [
        cluster.call(hung, &describe("u"), SECONDS),
        cluster.call(hung, &topic_create("v", 1), Nanos(0)),
    ];
    for error in refusals.map(|frame| frame.error()) {
        assert!(error.code.may_retry() && error.message.contains("out of date"), "{error:?}");
    }
    cluster.world(hung).release_disk();
    cluster.pass(SECONDS);
    assert_eq!(error_of(&cluster.call(hung, &describe("u"), Nanos(0))), None);
    assert_eq!(
        error_of(&cluster.call(hung, &describe("v"), Nanos(0))),
        Some(ErrorCode::UnknownTopic)
    );
}

#[test]
fn change_that_is_the_first_to_meet_a_hanging_disk_is_reported_as_made() {
    for is_deletion in [true, false] {
        let (mut cluster, _) = begun(1);
        let hung = (0..3).find(|broker| cluster.metadata_leader() != Some(*broker)).unwrap();
        cluster.world(hung).is_disk_held = true;
        let wait = Nanos::from_secs(4);
        if is_deletion {
            assert_eq!(cluster.call(hung, &delete("t"), wait).kind, FrameKind::TopicDeleteReply);
        } else {
            let error = cluster.call(hung, &topic_create("u", 1), wait).error();
            assert!(error.message.starts_with("the change was made"), "{error:?}");
        }
    }
}

#[test]
fn change_succeeds_in_spite_of_one_slow_flush() {
    let (mut cluster, _) = begun(1);
    let slow = (0..3).find(|broker| cluster.metadata_leader() != Some(*broker)).unwrap();
    cluster.world(slow).is_disk_held = true;
    let client = cluster.ask(slow, &topic_create("u", 1));
    cluster.pass(Nanos::from_secs(2));
    cluster.world(slow).release_disk();
    cluster.pass(SECONDS);
    assert_eq!(error_of(&cluster.world(slow).take_one(client)), None);
}

#[test]
fn request_that_waits_for_a_confirmation_ends_with_its_connection() {
    // Shard 1 forwards the request.
    for shard in 0..2 {
        let (mut cluster, partition) = begun(2);
        cluster.isolate(0);
        let client =
            ask_shard(&mut cluster, 0, shard, &QueueDescribe { partition, ..Default::default() });
        assert!(!cluster.shard(0).is_idle());
        cluster.world(0).hang_up(client);
        assert!(cluster.world(0).nodes.iter().all(|node| node.shard.is_idle()), "shard {shard}");
    }
}

#[test]
fn changes_that_wait_for_a_confirmation_are_made_although_their_connection_closes() {
    // Shard 1 forwards the requests.
    for shard in 0..2 {
        let (mut cluster, partition) = begun(2);
        commit_three_records(&mut cluster, 0, partition);
        let group = group_in_lane(&mut cluster);

        cluster.isolate(0);
        let deletion = DeleteRecords { partition, before: Offset(2), timeout_ms: 0 };
        let client = ask_shard(&mut cluster, 0, shard, &deletion);
        let offsets = vec![CommittedOffset { partition, ..CommittedOffset::default() }];
        cluster.world(0).ask(client, 8, &GroupReset { group: group.clone(), offsets });
        cluster.world(0).hang_up(client);
        [1, 2].into_iter().for_each(|follower| cluster.heal(0, follower));
        cluster.pass(SECONDS);

        let bounds = OffsetsReply::decode(&cluster.call(0, &end_of(partition), MOMENT).control);
        assert_eq!(bounds.unwrap().partitions[0].log_start, Offset(2), "shard {shard}");
        let reply = cluster.call(0, &GroupOffsets { group, first: PartitionId(0) }, MOMENT);
        let partitions = GroupOffsetsReply::decode(&reply.control).unwrap().partitions;
        assert!(partitions.first().is_some_and(|first| first.committed.is_some()), "shard {shard}");
        assert!(cluster.world(0).nodes.iter().all(|node| node.shard.is_idle_but_for_groups()));
    }
}

#[test]
fn stopping_follower_does_not_count_entries_of_its_leader_as_rejected() {
    let (mut cluster, partition) = begun(1);
    cluster.world(2).held_lane = Some(LANE);
    cluster.world(2).is_disk_held = true;
    commit_three_records(&mut cluster, 0, partition);
    cluster.world(2).tell(0, Event::Stop);
    for _ in 0..30 {
        commit_three_records(&mut cluster, 0, partition);
    }
    assert_eq!(cluster.counter(2, 0, "copies_refused"), 0);
}
