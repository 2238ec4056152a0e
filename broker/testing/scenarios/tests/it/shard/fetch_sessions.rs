//! Tests Kafka fetch sessions, and the watches that they are built on.

use corelog_base::io::time::Nanos;
use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    FetchRequest, FetchRequestForgottenTopic, FetchRequestTopic, FetchResponse,
};
use corelog_protocol::ids::{LaneId, Offset, PartitionId};
use corelog_protocol::message::{DeleteRecords, TopicDelete, Watch, WatchReply, WatchedPartition};
use corelog_sim::cluster::Cluster;
use corelog_sim::kafka::batches_of;

use super::world::{Client, World, batch, kafka_fetch};

const VERSION: i16 = 12;
const WAIT: Nanos = Nanos::from_secs(5);
const MOMENT: Nanos = Nanos::from_millis(100);

/// A consumer with a session.
pub(super) struct Consumer {
    client: Client,
    /// The next request, without its positions.
    next: FetchRequest,
}

/// Names "orders" once for each partition, so the request is as large as one for that many topics.
fn topics(positions: impl IntoIterator<Item = (i32, i64)>) -> Vec<FetchRequestTopic> {
    positions
        .into_iter()
        .flat_map(|(index, offset)| kafka_fetch("orders", index, offset).topics)
        .collect()
}

fn from_start(partitions: i32) -> FetchRequest {
    FetchRequest { topics: topics((0..partitions).map(|index| (index, 0))), ..Default::default() }
}

/// Each partition of a response, with its number of batches or its error.
pub(super) fn contents(response: &FetchResponse) -> Vec<(i32, Result<usize, KafkaError>)> {
    assert_eq!(response.error_code, KafkaError::NONE);
    let answers = response.responses.iter().flat_map(|topic| &topic.partitions);
    let contents = answers.map(|answer| match answer.error_code {
        KafkaError::NONE => (answer.partition_index, Ok(batches_of(&answer.records).len())),
        error => (answer.partition_index, Err(error)),
    });
    contents.collect()
}

impl Consumer {
    pub(super) fn open(world: &mut World, client: Client, full: FetchRequest) -> Self {
        let full = FetchRequest { session_epoch: 0, ..full };
        let session_id = world.kafka_call(client, VERSION, &full).session_id;
        let next = FetchRequest {
            session_id,
            session_epoch: 1,
            max_wait_ms: 5_000,
            min_bytes: 1,
            topics: Vec::new(),
            ..full
        };
        Self { client, next }
    }

    pub fn of_all(world: &mut World, partitions: i32) -> Self {
        let client = world.connect_kafka(0);
        Self::open(world, client, from_start(partitions))
    }

    pub(super) fn ask(&mut self, world: &mut World, positions: &[(i32, i64)]) {
        self.next.topics = topics(positions.iter().copied());
        world.kafka_ask(self.client, VERSION, 1, &self.next);
        self.next.session_epoch += 1;
        self.next.forgotten_topics_data.clear();
    }

    pub(super) fn take(&self, world: &mut World) -> Option<FetchResponse> {
        world.kafka_take::<FetchRequest>(self.client, VERSION).map(|(_, response)| response)
    }
}

#[test]
fn session_returns_only_changed_partitions_and_ends_with_its_connection() {
    let mut world = World::new(2);
    let (producer, partitions) = world.orders(40);
    let mut consumer = Consumer::of_all(&mut world, 40);
    consumer.ask(&mut world, &[]);
    for (index, end) in [(7, 1), (8, 1), (9, 1), (10, 1), (7, 2), (8, 2)] {
        assert!(consumer.take(&mut world).is_none());
        world.commit(producer, partitions[index as usize], &batch("x", 1));
        assert_eq!(contents(&consumer.take(&mut world).unwrap()), [(index, Ok(1))]);
        consumer.ask(&mut world, &[(index, end)]);
    }

    let fetches = world.counter(0, "fetches");
    world.pass(WAIT);
    assert_eq!(contents(&consumer.take(&mut world).unwrap()), []);
    assert_eq!(world.counter(0, "fetches"), fetches, "an idle session reads nothing");

    consumer.ask(&mut world, &[]);
    world.hang_up(consumer.client);
    world.pass(MOMENT);
    for node in &world.nodes {
        assert!(node.shard.is_idle());
        assert_eq!(node.shard.held_bytes(), 0);
    }
}

#[test]
fn partitions_take_turns_in_full_responses_also_one_that_was_quiet() {
    let mut world = World::new(1);
    let (producer, partitions) = world.orders(3);
    let mut consumer = Consumer::of_all(&mut world, 3);
    consumer.next.max_bytes = 1;
    world.commit(producer, partitions[0], &batch("x", 1));
    world.commit(producer, partitions[1], &batch("x", 1));

    // The positions never advance, so each partition with a record has a backlog forever.
    let mut served = |world: &mut World| {
        consumer.ask(world, &[]);
        let contents = contents(&consumer.take(world).unwrap());
        contents.into_iter().find(|(_, batches)| *batches == Ok(1)).unwrap().0
    };
    assert_eq!([(); 4].map(|()| served(&mut world)), [0, 1, 0, 1]);
    world.commit(producer, partitions[2], &batch("x", 1));
    assert_eq!([(); 4].map(|()| served(&mut world)), [0, 1, 2, 0]);
}

#[test]
fn forgotten_partition_is_not_served_until_it_is_added_again() {
    let mut world = World::new(1);
    let (producer, partitions) = world.orders(2);
    let mut consumer = Consumer::of_all(&mut world, 2);
    let forgotten = FetchRequestForgottenTopic {
        topic: "orders".into(),
        partitions: vec![0, 1],
        ..Default::default()
    };
    consumer.next.forgotten_topics_data.push(forgotten);
    consumer.ask(&mut world, &[]);
    world.commit(producer, partitions[1], &batch("x", 1));
    world.pass(WAIT);
    assert_eq!(contents(&consumer.take(&mut world).unwrap()), []);

    consumer.ask(&mut world, &[(0, 0), (1, 0)]);
    assert_eq!(contents(&consumer.take(&mut world).unwrap()), [(1, Ok(1)), (0, Ok(0))]);
    consumer.ask(&mut world, &[(0, 9), (1, 1)]);
    assert_eq!(
        contents(&consumer.take(&mut world).unwrap()),
        [(0, Err(KafkaError::OFFSET_OUT_OF_RANGE))]
    );
}

#[test]
fn session_waits_until_its_partitions_together_have_the_minimum_of_bytes() {
    let mut world = World::new(1);
    let (producer, partitions) = world.orders(3);
    let mut consumer = Consumer::of_all(&mut world, 3);
    consumer.next.min_bytes = 1_500;
    consumer.ask(&mut world, &[]);
    for partition in &partitions[..2] {
        assert!(consumer.take(&mut world).is_none());
        world.commit(producer, *partition, &batch(&"x".repeat(1_000), 1));
    }
    assert_eq!(contents(&consumer.take(&mut world).unwrap()), [(0, Ok(1)), (1, Ok(1))]);
}

#[test]
fn wrong_epoch_is_refused_and_deleted_topic_ends_the_session_at_once() {
    let mut world = World::new(2);
    let (admin, _) = world.orders(4);
    let mut consumer = Consumer::of_all(&mut world, 4);
    let skipping = FetchRequest { session_epoch: 2, ..consumer.next.clone() };
    let response = world.kafka_call(consumer.client, VERSION, &skipping);
    assert_eq!(response.error_code, KafkaError::INVALID_FETCH_SESSION_EPOCH);

    consumer.ask(&mut world, &[]);
    world.call(admin, 9, &TopicDelete::of("orders"));
    let response = consumer.take(&mut world).unwrap();
    assert_eq!(response.error_code, KafkaError::FETCH_SESSION_ID_NOT_FOUND);
}

#[test]
fn waiting_session_learns_that_its_leader_has_stepped_down() {
    let mut cluster = Cluster::with(&[1; 3], |config| config.log.lanes_per_shard = 1);
    cluster.pass(Nanos::from_secs(3));
    let topic = cluster.create_topic("orders", 3, None, MOMENT);
    let index = topic.places.iter().position(|place| place.lane == LaneId(1)).unwrap() as i32;
    let client = cluster.world(0).connect_kafka(0);
    let mut consumer = Consumer::open(cluster.world(0), client, kafka_fetch("orders", index, 0));
    consumer.ask(cluster.world(0), &[]);
    assert!(consumer.take(cluster.world(0)).is_none());

    cluster.isolate(0);
    cluster.pass(Nanos::from_secs(2));
    let response = consumer.take(cluster.world(0)).unwrap();
    assert_eq!(contents(&response), [(index, Err(KafkaError::NOT_LEADER_OR_FOLLOWER))]);
}

/// A sixteenth of the default budget, so the workloads below represent sixteen times their size.
fn small_world() -> World {
    World::with(1, |config| config.memory_bytes = 16 << 20)
}

#[test]
fn idle_consumers_stay_connected_and_those_beyond_the_budget_of_sessions_get_none() {
    let mut world = small_world();
    let (producer, partitions) = world.orders(1_000);
    let mut consumers = Vec::new();
    for _ in 0..70 {
        let mut consumer = Consumer::of_all(&mut world, 1_000);
        if consumer.next.session_id != 0 {
            consumer.ask(&mut world, &[]);
            consumers.push(consumer);
        }
    }
    assert!((32..70).contains(&consumers.len()), "{}", consumers.len());

    world.commit(producer, partitions[999], &batch("x", 1));
    for consumer in &consumers {
        assert_eq!(contents(&consumer.take(&mut world).unwrap()), [(999, Ok(1))]);
    }
    assert_eq!(world.counter(0, "kafka_disconnects"), 0);
    assert_eq!(world.counter(0, "watch_resets"), 0);

    world.hang_up(consumers[0].client);
    assert_ne!(Consumer::of_all(&mut world, 1_000).next.session_id, 0);
}

#[test]
fn session_whose_watches_find_no_room_waits_in_a_long_poll() {
    let mut world = small_world();
    let (producer, partitions) = world.orders(1_000);
    let mut consumer = Consumer::of_all(&mut world, 1_000);
    while world.counter(0, "watch_resets") == 0 {
        // A busy account's request would wait in a buffer, whose space would then become available to the consumer.
        world.pass(Nanos::from_millis(10));
        let hoarder = world.client(0);
        world.call(hoarder, 1, &watch(&partitions, 0, 0));
    }

    consumer.ask(&mut world, &[]);
    assert_eq!(world.counter(0, "watch_resets"), 2);
    world.commit(producer, partitions[999], &batch("x", 1));
    assert_eq!(contents(&consumer.take(&mut world).unwrap()), [(999, Ok(1))]);
}

#[test]
fn long_polls_over_many_topics_keep_their_connections_without_sessions() {
    let mut world = small_world();
    world.orders(625);
    let request = FetchRequest { max_wait_ms: 5_000, min_bytes: 1, ..from_start(625) };
    let clients = [(); 40].map(|()| world.connect_kafka(0));
    for client in clients {
        world.kafka_ask(client, VERSION, 1, &request);
    }
    assert!(world.nodes[0].shard.held_bytes() < 40 * 625 * 250);

    world.pass(WAIT);
    for client in clients {
        let (_, response) = world.kafka_take::<FetchRequest>(client, VERSION).unwrap();
        assert_eq!(response.responses[624].partitions[0].high_watermark, 0);
    }
}

pub(super) fn watch(partitions: &[PartitionId], offset: u64, wait_max_ms: u32) -> Watch {
    let partitions =
        partitions.iter().map(|&partition| WatchedPartition { partition, offset: Offset(offset) });
    Watch { wait_max_ms, partitions: partitions.collect(), ..Watch::default() }
}

#[test]
fn next_watch_ends_the_previous_one_and_the_sweep_finds_a_new_log_start() {
    let mut world = World::new(1);
    let (admin, partitions) = world.orders(1);
    world.commit(admin, partitions[0], &batch("x", 2));
    let client = world.client(0);
    world.ask(client, 1, &watch(&partitions, 2, 5_000));
    world.ask(client, 2, &watch(&[], 0, 5_000));
    assert_eq!(WatchReply::decode(&world.take_one(client).control).unwrap().changed, []);

    world.ask(
        admin,
        9,
        &DeleteRecords { partition: partitions[0], before: Offset(1), timeout_ms: 0 },
    );
    world.pass(Nanos::from_secs(2));
    assert_eq!(WatchReply::decode(&world.take_one(client).control).unwrap().changed, partitions);
}
