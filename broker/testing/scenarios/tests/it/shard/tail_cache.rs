//! The tail caches borrow the idle memory of their shard, and give it back.

use corelog_base::io::memory::Memory;
use corelog_base::io::time::Nanos;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    DeleteRecords, QueueConfigure, QueueFetch, QueueFetchReply, QueueSettings, TopicSettings,
};

use super::data::{fetch_of, records};
use super::transactions::scene::Scene;
use super::world::{Client, World, batch};

const MIB: usize = 1 << 20;
const LONG_AGO: Nanos = Nanos::from_secs(16 * 60);

/// One shard with two lanes. It may lend 12 MiB, and each lane has half a MiB of its own.
struct Broker {
    world: World,
    client: Client,
    partitions: Vec<PartitionId>,
}

impl Broker {
    fn start(lends: bool) -> Self {
        Self::with_budget(32 * MIB, lends)
    }

    fn with_budget(memory_bytes: usize, lends: bool) -> Self {
        let mut world = World::with(1, move |config| {
            config.memory_bytes = memory_bytes;
            config.log.lanes_per_shard = 2;
            config.lends_idle_memory = lends;
        });
        let client = world.client(0);
        let places = world.create_topic(client, "orders", 2).places;
        assert_ne!(places[0].lane, places[1].lane);
        Self { world, client, partitions: places.iter().map(|place| place.partition).collect() }
    }

    /// Commits batches of nearly a quarter of a MiB.
    fn write(&mut self, partition: usize, count: usize, pause_ms: u64) {
        let bytes = batch(&"z".repeat(250 << 10), 1);
        for _ in 0..count {
            self.world.commit(self.client, self.partitions[partition], &bytes);
            self.world.pass(Nanos::from_millis(pause_ms));
        }
    }

    fn is_read_from_memory(&mut self, partition: usize, offset: u64) -> bool {
        let cold_reads = |world: &World| -> u64 {
            world.nodes[0].shard.lane_counters().map(|(_, counters)| counters.reads_cold).sum()
        };
        let before = cold_reads(&self.world);
        let fetch = fetch_of(&[(self.partitions[partition], offset)], 1_000, 1);
        let found = records(&self.world.call(self.client, 1, &fetch));
        assert_eq!(found[0].1[0].0, offset);
        cold_reads(&self.world) == before
    }

    fn used_bytes(&self) -> usize {
        self.world.nodes[0].memory.used_bytes()
    }
}

#[test]
fn consumer_that_is_a_second_behind_reads_from_memory() {
    for lends in [true, false] {
        let mut broker = Broker::start(lends);
        broker.write(0, 60, 40);
        assert_eq!(broker.is_read_from_memory(0, 35), lends);
    }
}

#[test]
fn oldest_surplus_of_any_lane_makes_room() {
    let mut broker = Broker::start(true);
    broker.write(0, 30, 40);
    assert!(broker.is_read_from_memory(0, 0));

    broker.write(1, 30, 40);
    assert!(broker.used_bytes() <= 12 * MIB);
    assert!(broker.is_read_from_memory(1, 0));
    assert!(broker.is_read_from_memory(0, 25));
    assert!(!broker.is_read_from_memory(0, 0));
}

#[test]
fn surplus_is_given_back_when_the_shard_needs_its_memory() {
    let mut broker = Broker::start(true);
    broker.write(0, 40, 40);
    assert!(broker.used_bytes() >= 10 * MIB);

    // Together with the tail caches' borrowed memory, these buffers would leave no space for a batch.
    for _ in 0..16 {
        broker.world.nodes[0].memory.allocate(MIB);
        broker.write(1, 1, 1);
    }
    assert!(broker.used_bytes() <= 19 * MIB);
}

#[test]
fn surplus_leaves_when_it_is_old() {
    let mut broker = Broker::start(true);
    broker.write(0, 20, 40);
    assert!(broker.used_bytes() >= 5 * MIB);

    broker.world.pass(LONG_AGO);
    assert!(broker.used_bytes() <= 3 * MIB);
}

#[test]
fn surplus_leaves_when_its_records_are_trimmed() {
    let mut broker = Broker::start(true);
    broker.write(0, 40, 1);

    let trim = DeleteRecords { partition: broker.partitions[0], before: Offset(30), timeout_ms: 0 };
    broker.world.call(broker.client, 1, &trim);
    broker.world.pass(Nanos::from_secs(3));
    assert!(broker.used_bytes() <= 6 * MIB);
    assert!(broker.is_read_from_memory(0, 30));
}

#[test]
fn stalled_consumer_of_a_quiet_partition_pins_none_of_its_neighbours_records() {
    let mut broker = Broker::start(true);
    let places = broker.world.create_topic(broker.client, "quiet", 2).places;
    for _ in 0..22 {
        for place in &places {
            broker.world.commit(broker.client, place.partition, &batch("q", 1));
        }
        broker.write(0, 1, 1);
    }

    let stalled = broker.world.client(0);
    broker.world.link(stalled).is_stalled = true;
    let wanted: Vec<_> = places.iter().map(|place| (place.partition, 0)).collect();
    broker.world.ask(stalled, 1, &fetch_of(&wanted, 0, 1));

    broker.write(0, 60, 1);
    assert!(broker.is_read_from_memory(0, 82 - 40));
}

#[test]
fn leases_of_a_queue_do_not_stay_as_surplus() {
    let mut broker = Broker::start(true);
    let partition = broker.partitions[0];
    let settings = Some(QueueSettings::default());
    let create = QueueConfigure { partition, queue: "q".into(), settings, ..Default::default() };
    broker.world.commit(broker.client, partition, &batch("job", 1_000));
    broker.world.call(broker.client, 1, &create);
    broker.world.pass(LONG_AGO);
    let before = broker.used_bytes();

    // Each lease is a one-block write group, so these take 4 MiB.
    let lease = QueueFetch {
        partition,
        queue: "q".into(),
        worker: 1,
        records_max: 1,
        ..Default::default()
    };
    for _ in 0..1_000 {
        let reply = broker.world.call(broker.client, 1, &lease);
        assert_eq!(QueueFetchReply::decode(&reply.control).unwrap().records.len(), 1);
        broker.world.pass(Nanos::from_millis(1));
    }
    assert!(broker.used_bytes() <= before + MIB);
}

#[test]
fn small_cache_keeps_the_latest_records_at_a_high_write_rate() {
    let mut broker = Broker::start(true);
    broker.write(0, 150, 15);
    assert!(broker.is_read_from_memory(0, 125));
}

#[test]
fn consumer_that_is_minutes_behind_reads_from_a_large_budget() {
    let mut broker = Broker::with_budget(1_024 * MIB, true);
    broker.write(0, 440, 1);
    broker.world.pass(Nanos::from_secs(10 * 60));
    assert!(broker.is_read_from_memory(0, 0));
}

#[test]
fn follower_without_consumers_borrows_no_memory() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |config| {
        config.frame_bytes_max = MIB;
        (config.memory_bytes, config.lends_idle_memory) = (128 * MIB, true);
    });
    let (partition, bytes) = (scene.partitions[0], batch(&"z".repeat(250 << 10), 1));
    for _ in 0..120 {
        scene.produce_batch(partition, &bytes).unwrap();
    }
    scene.pass(Nanos::from_secs(2));

    let leader = scene.leader(partition);
    let mut used_mib = |broker| scene.cluster.world(broker).nodes[0].memory.used_bytes() / MIB;
    assert!(used_mib(leader) >= 30);
    assert!(used_mib((leader + 1) % 3) < 15);
}
