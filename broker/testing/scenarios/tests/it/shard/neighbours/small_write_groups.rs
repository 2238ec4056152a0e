//! A quiet producer's small write group takes priority over a busy account's backlog, without starving it.

use corelog_base::io::time::Nanos;
use corelog_base::limits::SLICE_WORK;
use corelog_protocol::Durability;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::Encoder;
use corelog_sim::scene::{Client, World, batch, produce};

use super::work::{native, work_until_answered};
use crate::shard::data::fetch_of;

const FETCH_COUNT: usize = 200;

fn record(partition: PartitionId) -> Vec<u8> {
    produce(partition, Durability::QuorumDurable, 2, &batch("x", 1))
}

/// A shard partway through the backlog of the application `flood`, which consists of wide fetches that take about 20
/// slices.
struct Backlog {
    world: World,
    partition: PartitionId,
    flood: Client,
    producer: Client,
}

impl Backlog {
    fn beside(application: &str) -> Self {
        let mut world = World::new(1);
        let (_, partitions) = world.orders(75);
        let partition = partitions[0];
        let flood = native(&mut world, 0, "flood");
        let producer = native(&mut world, 0, application);

        let all: Vec<_> = partitions.iter().map(|partition| (*partition, 0)).collect();
        for correlation in 0..FETCH_COUNT {
            world.ask(flood, correlation as u64, &fetch_of(&all, 60_000, 1));
        }
        // After this time the flood counts as quiet again, so the record that wakes it causes no pause.
        world.pass(Nanos::from_millis(100));

        let stop_at = world.nodes[0].shard.work().total() + 2 * SLICE_WORK;
        world.queue(producer, &record(partition));
        world.run_until(|world| world.nodes[0].shard.work().total() >= stop_at);
        assert_eq!(world.take(producer).len(), 1);
        Self { world, partition, flood, producer }
    }
}

#[test]
fn lone_record_reaches_its_waiting_consumer_with_one_turn() {
    let mut world = World::new(1);
    let (producer, partitions) = world.orders(1);
    world.commit(producer, partitions[0], &batch("first", 1));
    let consumer = native(&mut world, 0, "consumer");
    world.ask(consumer, 2, &fetch_of(&[(partitions[0], 1)], 60_000, 1));

    let turns_before = world.counter(0, "turns");
    world.queue(producer, &record(partitions[0]));
    work_until_answered(&mut world, consumer);
    assert_eq!(world.counter(0, "turns") - turns_before, 1);
}

#[test]
fn steps_of_a_commit_run_no_backlog() {
    // The flood's own record gets no pause, but goes first too.
    for application in ["shop", "flood"] {
        let Backlog { mut world, partition, producer, .. } = Backlog::beside(application);
        let batches_before = world.counter(0, "batches_in");
        world.queue(producer, &record(partition));
        world.run_until(|world| world.counter(0, "batches_in") > batches_before);

        let work = work_until_answered(&mut world, producer);
        assert!(work < SLICE_WORK / 10, "{application}: {work}");
    }
}

#[test]
fn fetch_of_a_quiet_account_waits_for_no_slice() {
    let Backlog { mut world, partition, producer, .. } = Backlog::beside("shop");
    world.queue(producer, Encoder::new().encode(&fetch_of(&[(partition, 0)], 0, 1), 3));
    let work = work_until_answered(&mut world, producer);
    assert!(work < SLICE_WORK / 10, "{work}");
}

#[test]
fn new_request_of_a_busy_account_waits_for_a_turn() {
    let Backlog { mut world, partition, flood, .. } = Backlog::beside("shop");
    let batches_before = world.counter(0, "batches_in");
    let turns_before = world.counter(0, "turns");
    world.queue(flood, &record(partition));
    world.run_until(|world| world.counter(0, "batches_in") > batches_before);
    assert!(world.counter(0, "turns") > turns_before);
}

#[test]
fn backlog_pauses_for_a_small_commit_but_not_for_a_hanging_disk() {
    let Backlog { mut world, partition, flood, producer } = Backlog::beside("shop");
    world.is_disk_held = true;
    world.send(producer, &record(partition));
    let answered_count = world.take(flood).len();
    assert!(answered_count < FETCH_COUNT / 2, "{answered_count}");

    world.pass(Nanos::from_millis(2));
    assert_eq!(answered_count + world.take(flood).len(), FETCH_COUNT);
    assert!(world.take(producer).is_empty());
}

#[test]
fn backlog_does_not_pause_for_a_commit_of_its_own_account() {
    let Backlog { mut world, partition, flood, producer } = Backlog::beside("flood");
    world.is_disk_held = true;
    world.send(producer, &record(partition));
    assert_eq!(world.take(flood).len(), FETCH_COUNT);
}

#[test]
fn backlog_ends_although_each_turn_has_a_commit_to_close() {
    let Backlog { mut world, partition, flood, producer } = Backlog::beside("shop");
    for _ in 0..300 {
        world.queue(producer, &record(partition));
        work_until_answered(&mut world, producer);
    }
    assert_eq!(world.take(flood).len(), FETCH_COUNT);
}

#[test]
fn fetches_and_waiting_connections_share_one_slice() {
    let Backlog { mut world, partition, flood, producer } = Backlog::beside("flood");
    world.step_work_max = 0;
    world.send(producer, &record(partition).repeat(2_000));
    assert_eq!(world.take(flood).len(), FETCH_COUNT);
    assert!(world.step_work_max < 3 * SLICE_WORK / 2, "{}", world.step_work_max);
}

#[test]
fn record_behind_a_window_of_bulk_data_is_durable_before_the_next_window_opens() {
    let mut world = World::with(1, |config| {
        config.log.segment_bytes = 16 << 20;
        config.frame_bytes_max = 1 << 20;
    });
    let partition = world.orders(1).1[0];
    let loader = native(&mut world, 0, "loader");
    let shop = native(&mut world, 0, "shop");
    let window =
        produce(partition, Durability::QuorumDurable, 2, &batch(&"z".repeat(600 << 10), 1));
    world.send(loader, &window);
    world.commit(shop, partition, &batch("first", 1));

    world.is_disk_held = true;
    world.send(loader, &window.repeat(2));
    world.send(shop, &record(partition));
    let commits_before = world.counter(0, "commits_led");
    world.release_disk();

    assert_eq!(world.take_one(shop).ack().base_offset.0, 3);
    assert_eq!(world.committed_end(shop, partition), 5);
    assert_eq!(world.counter(0, "commits_led") - commits_before, 3);
}
