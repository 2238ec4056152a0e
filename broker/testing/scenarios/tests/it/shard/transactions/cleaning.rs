//! Compaction, checkpoints and the purge of aborted records (T2, T6).

use corelog_base::account::share;
use corelog_base::io::time::Nanos;
use corelog_health::report::Fault;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, PartitionId};
use corelog_protocol::message::{
    FetchReply, TopicCreate, TopicDelete, TopicSettings, TransactionWrite,
};
use corelog_sim::scene::topic_create;

use super::producer::Producer;
use super::reader::{FILLER_BYTES, fetch_committed};
use super::scene::{MOMENT, Scene};

/// Long enough for several compaction cycles.
const CLEANING: Nanos = Nanos::from_secs(90);
/// Enough filler records to exceed one segment.
const SEGMENT_FILLERS: usize = 36;
const LANE_ITEMS_MAX: usize = 16;

/// A compacted topic whose superseded records are removed from disk within 20 s, and its markers soon after.
fn strictly_compacted() -> TopicSettings {
    let mut settings = TopicSettings::compacted(3);
    (settings.cleanup.lag_ms_max, settings.cleanup.tombstone_ms) = (Some(20_000), 10_000);
    settings
}

impl Scene {
    /// Writes more than a segment of large records with these keys.
    fn fill(&mut self, partition: PartitionId, key_of: impl Fn(usize) -> String) {
        for number in 0..SEGMENT_FILLERS {
            self.produce(partition, &format!("{}={}", key_of(number), "x".repeat(FILLER_BYTES)));
        }
    }

    fn fill_with_one_key(&mut self, partition: PartitionId) {
        self.fill(partition, |_| "filler".into());
    }

    fn transact(&mut self, producer: &mut Producer, text: &str, commit: bool) {
        self.write(producer, self.partitions[1], text);
        self.try_end(producer, commit).unwrap();
    }

    fn is_lane_reported_as_full(&mut self) -> bool {
        let world = self.cluster.world(self.leader(self.partitions[1]));
        let faults = world.consumer_faults();
        faults.iter().any(|fault| matches!(fault, Fault::TransactionsCrowd { lane: LaneId(2), .. }))
    }
}

/// Redpanda 7819 lost the ranges of old segments.
#[test]
fn aborted_and_open_transactions_in_old_segments_survive_a_restart() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.transact(&mut producer, "aborted", false);
    scene.write(&mut producer, partition, "open");
    (0..2).for_each(|_| scene.fill_with_one_key(partition));
    scene.pass(CLEANING);
    scene.restart_all();
    scene.assert_open_at(partition, 2);
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["open"]);
}

/// The leader forgets the aborted ranges of a purged topic, and its checkpoints pass that on to the followers.
#[test]
fn follower_with_old_metadata_does_not_serve_the_aborted_records_of_a_purged_topic() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.transact(&mut producer, "aborted", false);
    let (stale, neighbour) = (0, scene.create(&topic_create("u", 3))[1]);
    // A restarted broker knows that a metadata entry is committed only if another one has followed it.
    let settings = TopicSettings { retention_ms: Some(1_000), ..TopicSettings::unlimited(3) };
    let filled = scene.create(&TopicCreate { settings, ..topic_create("filled", 3) })[1];
    scene.create(&topic_create("later", 3));
    scene.produce(neighbour, "neighbour");
    scene.fail_over(stale);

    scene.administer(&TopicDelete { purge: true, ..TopicDelete::of("t") });
    for _ in 0..3 {
        scene.fill_with_one_key(filled);
        scene.pass(CLEANING);
    }

    scene.cluster.withhold(move |said| said.to == stale && said.kind == FrameKind::PeerMetadata);
    // The second start finds the checkpoint on the disk.
    for _ in 0..2 {
        scene.restart(stale);
        assert_eq!(scene.read_at(stale, neighbour).values, ["neighbour"]);
        let asked = scene.ask(stale, &fetch_committed(partition, 0, 0));
        let reply = FetchReply::decode(&scene.wait(asked).unwrap().control).unwrap();
        assert_eq!(reply.partitions[0].error, Some(ErrorCode::NotLeader), "{reply:?}");
        scene.cluster.kill(stale);
    }
}

/// Redpanda 4824 and 13609. The reader also checks that it gets to the end.
#[test]
pub fn aborted_record_supersedes_nothing_and_leaves_the_disk() {
    let mut scene = Scene::with(strictly_compacted(), |_| {});
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.transact(&mut producer, "k=committed", true);
    scene.transact(&mut producer, "k=aborted", false);
    scene.fill_with_one_key(partition);
    scene.transact(&mut producer, "k=last", false);
    scene.pass(CLEANING);
    scene.assert_settled(partition, &["k=committed"]);
    for broker in 0..3 {
        let reading = scene.read_at(broker, partition);
        assert_eq!((reading.filler_count, reading.aborted_count), (1, 0));
    }
}

#[test]
fn record_of_an_open_transaction_supersedes_nothing() {
    let mut scene = Scene::with(strictly_compacted(), |_| {});
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.transact(&mut producer, "k=committed", true);
    scene.fill_with_one_key(partition);
    scene.write(&mut producer, partition, "k=open");
    scene.pass(CLEANING);
    assert_eq!(scene.read_at(1, partition).filler_count, 1);
    scene.abort(&mut producer);
    scene.assert_settled(partition, &["k=committed"]);
}

#[test]
fn thinned_batch_stays_transactional() {
    let mut scene = Scene::with(strictly_compacted(), |_| {});
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.produce_batch(partition, &producer.batch(partition, &["a=old", "b=kept"])).unwrap();
    scene.commit(&mut producer);
    scene.produce(partition, "a=new");
    scene.fill_with_one_key(partition);
    scene.pass(CLEANING);
    scene.assert_settled(partition, &["b=kept", "a=new"]);
    assert_eq!(scene.read_at(1, partition).transactional_values, ["b=kept"]);
}

/// Without the marker, a Kafka client would also drop the producer's next transaction.
#[test]
fn abort_marker_outlives_the_rewrite_of_its_segment_while_its_records_remain() {
    let mut scene = Scene::with(TopicSettings::compacted(3), |_| {});
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "k=aborted");
    // The first segment is not worth rewriting, but the marker's segment is.
    scene.fill(partition, |number| number.to_string());
    scene.fill_with_one_key(partition);
    scene.abort(&mut producer);
    scene.transact(&mut producer, "k=committed", true);
    (0..3).for_each(|_| scene.fill_with_one_key(partition));
    scene.pass(CLEANING);
    scene.assert_settled(partition, &["k=committed"]);
    let reading = scene.read_at(1, partition);
    assert!(reading.filler_count < 3 * SEGMENT_FILLERS, "{reading:?}");
    assert_eq!(reading.aborted_count, 1);
}

/// Kafka 3.9 to 4.2, and Redpanda 16295.
#[test]
fn replica_that_was_away_while_transactions_ended_and_were_cleaned_knows_their_outcomes() {
    let mut scene = Scene::with(strictly_compacted(), |config| config.memory_bytes = 8 << 20);
    let partition = scene.partitions[1];
    let [mut good, mut bad] = ["good", "bad"].map(|name| scene.init(name, 600_000));
    scene.write(&mut good, partition, "a=committed");
    scene.write(&mut bad, partition, "a=aborted");
    scene.pass(MOMENT);
    scene.fail_over(2);
    scene.commit(&mut good);
    scene.abort(&mut bad);
    scene.transact(&mut good, "b=aborted", false);
    scene.transact(&mut bad, "c=committed", true);
    (0..8).for_each(|_| scene.fill_with_one_key(partition));
    scene.pass(CLEANING);
    scene.restart(2);
    let values = ["a=committed", "c=committed"];
    scene.assert_settled(partition, &values);
    scene.pass(CLEANING);
    scene.assert_settled(partition, &values);

    scene.fail_over(1);
    scene.assert_settled(partition, &values);
}

/// Aborts transactions until the lane refuses one or `count_max` is reached. Returns the number aborted.
fn abort_until_refused(scene: &mut Scene, producer: &mut Producer, count_max: usize) -> usize {
    for count in 0..count_max {
        let result = scene.try_write(producer, scene.partitions[1], &format!("{count}=aborted"));
        scene.abort(producer);
        if let Err(code) = result {
            assert_eq!(code, ErrorCode::TransactionBusy);
            return count;
        }
    }
    count_max
}

/// Broker 2 has aborted records on its disk when it goes away, so their ranges must stay until it has purged them.
fn check_storm_of_aborts(topic: TopicSettings) -> Scene {
    let mut scene =
        Scene::with(topic, |config| config.transactions.lane_items_max = LANE_ITEMS_MAX);
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.transact(&mut producer, "0=committed", true);
    assert_eq!(abort_until_refused(&mut scene, &mut producer, 4), 4);
    scene.pass(MOMENT);
    scene.fail_over(2);
    let mut count = 4;
    for _ in 0..2 {
        count += abort_until_refused(&mut scene, &mut producer, 100);
        scene.pass(CLEANING);
    }
    let share = share::ceiling(LANE_ITEMS_MAX, 0);
    assert!((share - 2..=share).contains(&count), "{count} aborts");
    assert!(scene.is_lane_reported_as_full());
    scene.produce(partition, "1=plain");
    let values = ["0=committed", "1=plain", "2=committed"];
    scene.assert_settled(partition, &values[..2]);

    scene.restart(2);
    for _ in 0..30 {
        scene.assert_settled(partition, &values[..2]);
        scene.pass(Nanos::from_secs(4));
    }
    assert!(!scene.is_lane_reported_as_full());
    (0..3).for_each(|broker| assert_eq!(scene.read_at(broker, partition).aborted_count, 0));
    // With all replicas up, each later storm is purged too.
    for _ in 0..2 {
        assert!(abort_until_refused(&mut scene, &mut producer, 100) >= LANE_ITEMS_MAX / 2);
        scene.pass(CLEANING);
    }
    scene.transact(&mut producer, "2=committed", true);
    scene.restart_all();
    scene.assert_settled(partition, &values);
    scene
}

#[test]
fn storm_of_aborts_stops_at_the_limit_until_an_absent_replica_has_purged() {
    check_storm_of_aborts(TopicSettings::unlimited(3));
}

#[test]
fn storm_of_aborts_in_a_compacted_topic_stops_until_an_absent_replica_has_purged() {
    check_storm_of_aborts(TopicSettings::compacted(3));
}

#[test]
fn storm_of_aborts_in_a_topic_of_jobs_stops_until_an_absent_replica_has_purged() {
    let mut scene = check_storm_of_aborts(TopicSettings::queue(3));
    let partition = scene.partitions[1];
    scene.create_queue(partition);
    assert_eq!(scene.jobs_after(MOMENT, partition), ["0=committed", "1=plain", "2=committed"]);
}

#[test]
fn lane_that_is_full_of_open_transactions_refuses_new_ones_and_lets_those_end() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.transactions.lane_items_max = 5);
    let partition = scene.partitions[1];
    let [mut first, mut second, mut third] = ["a", "b", "c"].map(|name| scene.init(name, 60_000));
    scene.write(&mut first, partition, "first");
    scene.write(&mut second, partition, "second");
    let refused = third.write(&[(partition, "third")]);
    for atomic_number in [0, 1] {
        let write = TransactionWrite { atomic_number, ..refused.clone() };
        assert_eq!(scene.call(partition, &write), Err(ErrorCode::TransactionBusy));
    }
    scene.write(&mut first, partition, "more");
    scene.commit(&mut first);
    scene.commit(&mut second);
    scene.pass(MOMENT);
    scene.call(partition, &refused).unwrap();
    scene.commit(&mut third);
    scene.assert_settled(partition, &["first", "second", "more", "third"]);
}

#[test]
fn replica_that_is_rebuilt_within_an_open_transaction_hides_its_remaining_records() {
    let settings = TopicSettings { retention_bytes: Some(100_000), ..TopicSettings::unlimited(3) };
    let mut scene = Scene::with(settings, |config| config.memory_bytes = 8 << 20);
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.fail_over(2);
    scene.write(&mut producer, partition, "expired");
    (0..12).for_each(|_| scene.fill_with_one_key(partition));
    let start = scene.produce_batch(partition, &producer.batch(partition, &["kept"])).unwrap();
    scene.produce(partition, "plain");
    scene.pass(CLEANING);
    scene.restart(2);
    assert!(scene.cluster.counter(2, 0, "lane_rebuilds") > 0);
    assert_eq!(scene.read_from(2, partition, start).values, [""; 0]);
    scene.abort(&mut producer);
    scene.pass(CLEANING);
    (0..3)
        .for_each(|broker| assert_eq!(scene.read_from(broker, partition, start).values, ["plain"]));
}

#[test]
fn broker_without_replicas_purges_storms_of_aborts_while_a_queue_takes_the_committed_jobs() {
    for topic in [TopicSettings::unlimited(3), TopicSettings::queue(3)] {
        let mut scene = Scene::with_shards(&[1], topic, |config| {
            (config.log.lanes_per_shard, config.transactions.lane_items_max) = (3, LANE_ITEMS_MAX);
        });
        let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
        scene.create_queue(partition);
        for text in ["a", "b", "c", "d"] {
            scene.transact(&mut producer, text, true);
            scene.pass(MOMENT);
            let [(value, job)] = &scene.lease(partition)[..] else { panic!("not one job") };
            assert_eq!(value, text);
            scene.accept(&mut producer, job).unwrap();
            scene.commit(&mut producer);
            assert!(abort_until_refused(&mut scene, &mut producer, 100) >= LANE_ITEMS_MAX / 2);
            assert_eq!(scene.jobs_after(CLEANING, partition), [""; 0]);
            assert!(scene.read_at(0, partition).values.iter().all(|value| value.len() == 1));
        }
    }
}

#[test]
fn deletion_of_a_topic_frees_its_aborted_ranges_although_a_replica_is_absent() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |config| {
        config.transactions.lane_items_max = LANE_ITEMS_MAX
    });
    let (mut producer, other) = (scene.producer(), scene.create(&topic_create("other", 3))[1]);
    scene.fail_over(2);
    assert!(abort_until_refused(&mut scene, &mut producer, 100) < LANE_ITEMS_MAX);
    scene.cluster.call(0, &TopicDelete { purge: true, ..TopicDelete::of("t") }, CLEANING);
    scene.write(&mut producer, other, "committed");
    scene.commit(&mut producer);
    scene.restart(2);
    scene.assert_settled(other, &["committed"]);
}
