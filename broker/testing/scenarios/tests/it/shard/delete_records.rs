//! Requests to delete records: at the wrong shard, at a follower, and without a quorum.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{DeleteRecords, DeleteRecordsReply};
use corelog_sim::cluster::Cluster;
use corelog_sim::scene::{World, batch, produce};

#[test]
fn deletion_at_the_wrong_shard_is_answered_when_it_is_durable() {
    let mut world = World::new(2);
    let (client, partitions) = world.orders(2);
    world.commit(client, partitions[1], &batch("x", 3));
    world.is_disk_held = true;
    let request = DeleteRecords { partition: partitions[1], before: Offset(2), timeout_ms: 0 };
    world.ask(client, 5, &request);
    world.ask(client, 6, &DeleteRecords { timeout_ms: 100, ..request });
    world.pass(Nanos::from_millis(500));
    assert_eq!(world.take_one(client).error().code, ErrorCode::DeadlineExceeded);
    world.release_disk();
    let reply = DeleteRecordsReply::decode(&world.take_one(client).control);
    assert_eq!(reply, Ok(DeleteRecordsReply { log_start: Offset(2) }));
    assert_eq!(world.counter(0, "requests_forwarded"), 3);
}

#[test]
fn deletion_is_confirmed_by_neither_a_follower_nor_an_isolated_leader() {
    let wait = Nanos::from_secs(3);
    let mut cluster = Cluster::with(&[1, 1, 1], |config| config.log.lanes_per_shard = 1);
    cluster.pass(wait);
    let partition = cluster.create_topic("t", 1, None, wait).places[0].partition;
    let client = cluster.world(0).client(0);
    let level = corelog_protocol::Durability::QuorumDurable;
    cluster.world(0).send(client, &produce(partition, level, 1, &batch("x", 3)));
    cluster.pass(wait);
    let request = DeleteRecords { partition, before: Offset(2), timeout_ms: 0 };
    assert_eq!(cluster.call(1, &request, wait).error().code, ErrorCode::NotLeader);
    (1..3).for_each(|follower| cluster.world(follower).is_disk_held = true);
    let begun = cluster.ask(0, &request);
    cluster.isolate(0);
    assert_eq!(cluster.call(0, &request, wait).error().code, ErrorCode::NotLeader);
    assert_eq!(cluster.world(0).take_one(begun).error().code, ErrorCode::OutcomeUnknown);
}
