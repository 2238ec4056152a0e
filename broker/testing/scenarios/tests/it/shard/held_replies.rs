//! Tests group and queue requests whose replies wait for a commit that never happens.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    CommittedOffset, GROUPS_TOPIC, GroupCommit, GroupOffsets, QueueConfigure, QueueFetch,
    QueueFetchReply, QueueSettings, QueueWatch, TopicDescribe,
};
use corelog_shard::event::Event;
use corelog_sim::scene::{Client, World, batch, codes};

const MOMENT: Nanos = Nanos::from_millis(10);

/// Creates a topic with one job, its queue "q", and the groups topic. Returns a client of the job's shard.
fn prepare(world: &mut World) -> (Client, PartitionId) {
    let admin = world.client(0);
    let place = world.create_topic(admin, "orders", 1).places.remove(0);
    let (client, partition) = (world.client(place.shard.0.into()), place.partition);
    world.commit(client, partition, &batch("job", 1));
    let settings = Some(QueueSettings::default());
    let create = QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
    assert_eq!(world.call(client, 1, &create).kind, FrameKind::QueueDescribeReply);
    world.call(admin, 2, &TopicDescribe { name: GROUPS_TOPIC.into() });
    world.pass(Nanos::from_secs(1));
    (client, partition)
}

fn fetch(partition: PartitionId) -> QueueFetch {
    QueueFetch { partition, queue: "q".into(), records_max: 1, ..QueueFetch::default() }
}

fn commit(partition: PartitionId) -> GroupCommit {
    let offsets = vec![CommittedOffset { partition, ..CommittedOffset::default() }];
    GroupCommit { group: "g".into(), offsets, ..GroupCommit::default() }
}

#[test]
fn lease_for_a_closed_connection_goes_to_the_next_worker_and_does_not_count() {
    // One of the two shards forwards the request.
    for shard in [0, 1] {
        let mut world = World::new(2);
        let (next_worker, partition) = prepare(&mut world);
        let leaving = world.client(shard);
        world.is_disk_held = true;
        world.ask(leaving, 1, &fetch(partition));
        world.pass(MOMENT);
        world.hang_up(leaving);
        world.ask(next_worker, 2, &fetch(partition));
        world.pass(MOMENT);
        world.release_disk();
        let reply = QueueFetchReply::decode(&world.take_one(next_worker).control).unwrap();
        let deliveries: Vec<_> = reply.records.iter().map(|record| record.deliveries).collect();
        assert_eq!(deliveries, [1], "shard {shard}");
    }
}

#[test]
fn closed_connection_frees_its_held_replies_and_watches_before_the_commit() {
    let mut world = World::new(1);
    let (staying, partition) = prepare(&mut world);
    let leaving = world.client(0);
    world.is_disk_held = true;
    world.ask(staying, 1, &fetch(partition));
    world.ask(staying, 2, &commit(partition));
    world.pass(MOMENT);
    let held_bytes = world.nodes[0].shard.held_bytes();

    world.ask(leaving, 1, &fetch(partition));
    world.ask(leaving, 2, &QueueWatch { partition, queue: "q".into(), wait_ms: 5_000 });
    world.ask(leaving, 3, &GroupOffsets { group: "g".into(), ..GroupOffsets::default() });
    world.pass(MOMENT);
    assert!(world.take(leaving).is_empty());
    assert!(world.nodes[0].shard.held_bytes() > held_bytes);
    world.hang_up(leaving);
    assert_eq!(world.nodes[0].shard.held_bytes(), held_bytes);

    world.release_disk();
    let frames = world.take(staying);
    assert_eq!(frames.len(), 2);
    assert!(frames.iter().all(|frame| frame.kind != FrameKind::Error));
}

#[test]
fn overdue_commit_fails_each_request_once_with_an_unknown_outcome() {
    let mut world = World::new(1);
    let (client, partition) = prepare(&mut world);
    world.is_disk_held = true;
    world.ask(client, 1, &fetch(partition));
    world.ask(client, 2, &commit(partition));
    world.pass(Nanos::from_secs(4));
    let mut errors = codes(&world.take(client));
    errors.sort_by_key(|&(correlation, _)| correlation);
    assert_eq!(errors, [(1, ErrorCode::OutcomeUnknown), (2, ErrorCode::OutcomeUnknown)]);
    world.release_disk();
    world.pass(Nanos::from_secs(1));
    assert!(world.take(client).is_empty());
}

#[test]
fn stop_answers_waiting_watches_also_those_that_another_shard_has_forwarded() {
    let mut world = World::new(2);
    let (leaseholder, partition) = prepare(&mut world);
    world.call(leaseholder, 1, &fetch(partition));
    let workers = [world.client(0), world.client(1)];
    for worker in workers {
        world.ask(worker, 2, &QueueWatch { partition, queue: "q".into(), wait_ms: 5_000 });
    }
    for shard in 0..2 {
        world.tell(shard, Event::Stop);
    }
    world.pass(Nanos::from_millis(100));
    for worker in workers {
        assert_eq!(codes(&world.take(worker)), [(2, ErrorCode::NotLeader)]);
    }
    assert!(world.nodes.iter().all(|node| node.is_stopped));
}
