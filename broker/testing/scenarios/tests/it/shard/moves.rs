//! A partition moves to another lane with its records, producers and queues (I39). The tests take the mover's steps by
//! hand, and let things happen in between.

use corelog_base::io::time::Nanos;
use corelog_base::planted::{self, Bug};
use corelog_health::report::Fault;
use corelog_kafka::KafkaError;
use corelog_kafka::message::ProduceRequest;
use corelog_protocol::entry::Entries;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{LaneId, PartitionId, ProducerId};
use corelog_protocol::message::{
    FetchReply, Message, MoveAction, MoveAdvance, MoveExport, MoveExportReply, MoveImport,
    MoveImportReply, MovePlan, MovePlanReply, MovePosition, Operate, Operation, TopicSettings,
};
use corelog_protocol::{Durability, ErrorCode};
use corelog_restore::PointChoice;
use corelog_sim::cluster::number;
use corelog_sim::scene::{Frame, kafka_produce, produce, topic_create};

use super::transactions::producer::builder_of;
use super::transactions::queues::REDELIVERY;
use super::transactions::reader::fetch_committed;
use super::transactions::scene::{MOMENT, Scene};

const SOURCE: LaneId = LaneId(2);
const TARGET: LaneId = LaneId(3);

/// A move of `partitions[1]` from `SOURCE` to `TARGET`.
#[derive(Clone, Copy)]
struct Move {
    id: u64,
}

impl Scene {
    fn start_move(&mut self) -> Move {
        let topic = self.cluster.shard(self.live_brokers()[0]).view().topic("t").unwrap();
        let partitions = vec![topic.index_of(self.partitions[1]).unwrap()];
        let plan =
            MovePlan { topics: vec!["t".into()], partitions, lane: TARGET, ..MovePlan::default() };
        let running =
            Move { id: MovePlanReply::decode(&self.administer(&plan)).unwrap().moves[0].id };
        self.advance_move(running, MoveAction::Start, 0, 0);
        running
    }

    fn advance_move(
        &mut self,
        Move { id }: Move,
        action: MoveAction,
        attempt: u32,
        timeout_ms: u32,
    ) {
        self.administer(&MoveAdvance { id, action, attempt, timeout_ms });
    }

    fn seal(&mut self, running: Move, attempt: u32) {
        self.advance_move(running, MoveAction::Seal, attempt, 30_000);
    }

    fn call_lane(&mut self, lane: LaneId, request: &impl Message) -> Result<Frame, ErrorCode> {
        let view = self.cluster.shard(self.live_brokers()[0]).view();
        let anchor =
            view.topic(corelog_protocol::message::GROUPS_TOPIC).unwrap().partition_in(lane);
        self.call(anchor.unwrap(), request)
    }

    fn import(
        &mut self,
        Move { id }: Move,
        chunk: Option<Vec<u8>>,
    ) -> Result<Vec<MovePosition>, ErrorCode> {
        let reply = self.call_lane(TARGET, &MoveImport { lane: TARGET, id, version: 0, chunk })?;
        Ok(MoveImportReply::decode(&reply.control).unwrap().positions)
    }

    fn export(&mut self, running: Move, attempt: u32) -> MoveExportReply {
        let positions = self.import(running, None).unwrap();
        let request = MoveExport { lane: SOURCE, id: running.id, version: 0, attempt, positions };
        MoveExportReply::decode(&self.call_lane(SOURCE, &request).unwrap().control).unwrap()
    }

    /// Copies up to the last stable offset. In a sealed attempt, this ends with the switch.
    fn copy(&mut self, running: Move, attempt: u32) {
        loop {
            let exported = self.export(running, attempt);
            self.import(running, exported.chunk).unwrap();
            if exported.offsets_left == 0 {
                return self.pass(MOMENT);
            }
        }
    }

    fn finish_move(&mut self, running: Move, attempt: u32) {
        self.seal(running, attempt);
        self.copy(running, attempt);
        assert_eq!(self.lane_of(self.partitions[1]), TARGET);
    }

    fn move_partition(&mut self) {
        let running = self.start_move();
        self.finish_move(running, 1);
    }

    fn lane_of(&self, partition: PartitionId) -> LaneId {
        let view = self.cluster.shard(self.live_brokers()[0]).view();
        view.state().topic_of(partition).unwrap().assignment(partition).unwrap().lane
    }

    fn try_produce(&mut self, partition: PartitionId, text: &str) -> Result<u64, ErrorCode> {
        self.produce_batch(partition, builder_of(&[text]).finish())
    }

    /// The offset and the append time of each batch.
    fn append_times(&mut self, partition: PartitionId) -> Vec<(u64, i64)> {
        let reply = self.call(partition, &fetch_committed(partition, 0, 0)).unwrap();
        assert_eq!(reply.kind, FrameKind::FetchReply);
        let entries = Entries::new(&reply.payload).map(Result::unwrap);
        entries.map(|(header, _)| (header.base_offset.0, header.append_time)).collect()
    }
}

fn idempotent_batch(sequence: u32, text: &str) -> Vec<u8> {
    let mut builder = builder_of(&[text]);
    builder.set_producer(ProducerId(77), 0, sequence);
    builder.finish().to_vec()
}

#[test]
fn records_keep_their_offsets_and_append_times_through_a_restart_and_aborted_ones_stay_behind() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    for (text, commit) in [("aborted", false), ("committed", true)] {
        scene.write(&mut producer, partition, text);
        scene.try_end(&mut producer, commit).unwrap();
        scene.pass(Nanos::from_secs(5));
    }
    scene.produce(partition, "plain");
    let before = scene.append_times(partition);

    // The target's log is already ahead of the moved batches in time.
    scene.produce(scene.partitions[2], "newer");
    scene.move_partition();
    scene.restart_all();
    assert_eq!(scene.try_produce(partition, "next"), Ok(5));
    scene.assert_settled(partition, &["committed", "plain", "next"]);
    assert_eq!(scene.read_at(0, partition).aborted_count, 0);
    let after = scene.append_times(partition);
    assert!([before[2], before[4]].iter().all(|kept| after.contains(kept)), "{before:?} {after:?}");
}

#[test]
fn records_from_a_lane_whose_clock_is_behind_do_not_expire_early() {
    let settings = TopicSettings { retention_ms: Some(3_600_000), ..TopicSettings::unlimited(3) };
    let mut scene = Scene::with(settings, |_| {});
    let partition = scene.partitions[1];
    scene.produce(partition, "young");
    let running = scene.start_move();
    let exported = scene.export(running, 0);

    // All clocks are corrected by two hours while the chunk is in transit.
    (0..3).for_each(|broker| scene.cluster.world(broker).now.wall.0 += 7_200_000);
    scene.pass(Nanos::from_secs(5));
    scene.import(running, exported.chunk).unwrap();
    scene.finish_move(running, 1);
    scene.pass(Nanos::from_secs(30));
    scene.assert_settled(partition, &["young"]);
}

#[test]
fn retention_pauses_while_a_move_is_sealed_and_resumes_however_the_seal_ends() {
    for is_switched in [true, false] {
        let settings = TopicSettings { retention_ms: Some(10_000), ..TopicSettings::unlimited(3) };
        let mut scene = Scene::with(settings, |_| {});
        let partition = scene.partitions[1];
        let log_start = |scene: &mut Scene| {
            let reply = scene.call(partition, &fetch_committed(partition, 1, 0)).unwrap();
            FetchReply::decode(&reply.control).unwrap().partitions[0].log_start.0
        };
        scene.produce(partition, "old");
        let running = scene.start_move();
        scene.seal(running, 1);
        let exported = scene.export(running, 1);

        scene.pass(Nanos::from_secs(25));
        assert_eq!(log_start(&mut scene), 0, "the handover in transit says 0");
        if is_switched {
            scene.import(running, exported.chunk).unwrap();
        }
        scene.pass(Nanos::from_secs(60));
        assert_eq!(scene.lane_of(partition), if is_switched { TARGET } else { SOURCE });
        assert_eq!(log_start(&mut scene), 1);
    }
}

/// Returns whether the only replica of the source accepts a write after a restart, if it knew of a seal before.
fn is_seal_forgotten_at_restart() -> bool {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    let owner = scene.leader(partition);
    let operation = Operation::Replace { lane: SOURCE, replicas: vec![number(owner)] };
    scene.administer(&Operate { operation, check_only: false, timeout_ms: 0 });
    scene.pass(Nanos::from_secs(10));
    assert_eq!(scene.cluster.shard(owner).view().state().lane(SOURCE).unwrap().replicas.len(), 1);
    let running = scene.start_move();
    scene.produce(partition, "before");
    scene.seal(running, 1);
    assert!(scene.export(running, 1).has_handover);

    // No metadata entry has followed the seal, so the restarted broker does not know that it is committed.
    scene.cluster.kill(owner);
    scene.cluster.withhold(move |said| said.to == owner && said.kind == FrameKind::PeerMetadata);
    scene.restart(owner);
    let world = scene.cluster.world(owner);
    let client = world.client(0);
    world.send(
        client,
        &produce(partition, Durability::QuorumDurable, 1, builder_of(&["late"]).finish()),
    );
    scene.pass(Nanos::from_secs(1));
    scene.cluster.world(owner).take(client).iter().any(|reply| reply.kind != FrameKind::Error)
}

#[test]
fn only_replica_of_the_source_does_not_forget_a_seal_at_a_restart() {
    assert!(!is_seal_forgotten_at_restart());
    assert!(planted::with(Bug::SealForgottenAtRestart, is_seal_forgotten_at_restart));
}

#[test]
fn retry_of_a_batch_from_the_old_lane_is_acknowledged_at_its_offset_also_after_a_failover() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    assert_eq!(scene.produce_batch(partition, &idempotent_batch(0, "first")), Ok(0));
    scene.move_partition();
    scene.fail_over(scene.leader(partition));

    assert_eq!(scene.produce_batch(partition, &idempotent_batch(0, "first")), Ok(0));
    assert_eq!(scene.produce_batch(partition, &idempotent_batch(1, "second")), Ok(1));
    scene.assert_settled(partition, &["first", "second"]);
}

#[test]
fn seal_pauses_only_its_partition_survives_a_failover_and_times_out_without_a_mover() {
    let mut scene = Scene::new();
    let (partition, neighbour) = (scene.partitions[1], scene.create(&topic_create("u", 3))[1]);
    let running = scene.start_move();
    scene.advance_move(running, MoveAction::Seal, 1, 10_000);
    scene.fail_over(scene.leader(partition));
    assert_eq!(scene.try_produce(partition, "sealed"), Err(ErrorCode::NotLeader));
    scene.produce(neighbour, "served");

    scene.pass(Nanos::from_secs(6));
    scene.produce(partition, "unsealed");
    scene.cluster.world(scene.leader(partition)).faults();
    scene.pass(Nanos::from_secs(31));
    let faults = scene.cluster.world(scene.leader(partition)).faults();
    assert!(faults.contains(&Fault::MoveInterrupted { topic: "t".into() }), "{faults:?}");
}

/// Some Kafka clients follow a new leader only once per send, so they must not be sent away before there is one.
#[test]
fn kafka_batch_waits_for_the_outcome_of_a_switch() {
    let mut scene = Scene::new();
    let (partition, running) = (scene.partitions[1], scene.start_move());
    let source = scene.leader(partition);
    let index = scene.cluster.shard(0).view().topic("t").unwrap().index_of(partition).unwrap();
    let client = scene.cluster.world(source).connect_kafka(0);
    let send = |scene: &mut Scene, text, timeout_ms| {
        let request = kafka_produce("t", index.cast_signed(), builder_of(&[text]).finish());
        let request = ProduceRequest { timeout_ms, ..request };
        scene.cluster.world(source).kafka_ask(client, 12, 1, &request);
        scene.pass(MOMENT);
    };
    let answer = |scene: &mut Scene| {
        let (_, response) = scene.cluster.world(source).kafka_take::<ProduceRequest>(client, 12)?;
        let answer = &response.responses[0].partition_responses[0];
        Some((answer.error_code, answer.current_leader.leader_id))
    };

    scene.seal(running, 1);
    send(&mut scene, "expired", 1_000);
    assert_eq!(answer(&mut scene), None);
    assert_eq!(scene.until(answer).0, KafkaError::REQUEST_TIMED_OUT);

    send(&mut scene, "unsealed", 30_000);
    assert_eq!(answer(&mut scene), None);
    scene.advance_move(running, MoveAction::Unseal, 1, 0);
    assert_eq!(scene.until(answer).0, KafkaError::NONE);

    scene.seal(running, 2);
    send(&mut scene, "switched", 30_000);
    scene.copy(running, 2);
    let target = number(scene.leader(partition)).0.cast_signed();
    assert_eq!(answer(&mut scene), Some((KafkaError::NOT_LEADER_OR_FOLLOWER, target)));
    scene.assert_settled(partition, &["unsealed"]);
}

#[test]
fn handover_of_an_earlier_attempt_does_not_switch_lanes() {
    let mut scene = Scene::new();
    let (partition, running) = (scene.partitions[1], scene.start_move());
    scene.seal(running, 1);
    let late = scene.export(running, 1);
    assert!(late.has_handover);

    scene.advance_move(running, MoveAction::Unseal, 1, 0);
    scene.produce(partition, "in between");
    scene.seal(running, 2);
    assert_eq!(scene.import(running, late.chunk), Err(ErrorCode::Fenced));
    scene.copy(running, 2);
    assert_eq!(scene.lane_of(partition), TARGET);
    scene.assert_settled(partition, &["in between"]);
}

#[test]
fn seal_waits_for_an_open_transaction_and_admits_no_other() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    let (mut open, mut other) = (scene.producer(), scene.init("other", 60_000));
    scene.write(&mut open, partition, "before the seal");
    let running = scene.start_move();
    scene.seal(running, 1);
    assert_eq!(scene.export(running, 1).open_transaction, Some(open.id.0));

    let refused = scene.ask(scene.leader(partition), &other.write(&[(partition, "refused")]));
    assert_eq!(scene.wait(refused).err(), Some(ErrorCode::NotLeader));
    scene.write(&mut open, partition, "after the seal");
    scene.commit(&mut open);
    scene.copy(running, 1);
    assert_eq!(scene.lane_of(partition), TARGET);
    scene.assert_settled(partition, &["before the seal", "after the seal"]);
}

#[test]
fn job_that_was_leased_in_the_old_lane_is_accepted_in_the_new_one() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    let job = scene.lease_new_job(partition);
    scene.produce(partition, "waiting");
    scene.move_partition();

    scene.accept(&mut producer, &job).unwrap();
    scene.commit(&mut producer);
    assert_eq!(scene.jobs_after(REDELIVERY, partition), ["waiting"]);
}

#[test]
fn tombstone_outlives_its_retention_while_the_target_still_has_the_old_value() {
    let mut settings = TopicSettings::compacted(3);
    (settings.cleanup.lag_ms_max, settings.cleanup.tombstone_ms) = (Some(10_000), 1_000);
    let mut scene = Scene::with(settings, |_| {});
    let partition = scene.partitions[1];
    scene.produce(partition, "k=deleted");
    let running = scene.start_move();
    scene.copy(running, 0);

    scene.delete_key(partition, "k");
    for _ in 0..4 {
        scene.fill_segment(partition);
        scene.pass(Nanos::from_secs(30));
    }
    scene.finish_move(running, 1);
    scene.fill_segment(partition);
    scene.pass(Nanos::from_secs(60));
    scene.assert_settled(partition, &[]);
}

#[test]
fn evicted_records_move_and_the_old_lane_frees_its_objects() {
    let mut scene = Scene::with_bucket();
    let partition = scene.partitions[1];
    scene.produce(partition, "evicted record");
    scene.evict(partition);
    assert!(!scene.is_in_a_segment("evicted record"));
    let old_objects = scene.objects_with("evicted record");

    scene.move_partition();
    scene.produce(partition, "later");
    assert_eq!(scene.values(partition), ["evicted record", "later"]);
    scene.checkpoint();
    assert_eq!(scene.successor(PointChoice::Newest).values(partition), ["evicted record", "later"]);
    assert_ne!(scene.objects_with("evicted record"), old_objects);
}

#[test]
fn follower_with_old_metadata_stops_serving_a_partition_that_has_left_its_lane() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "aborted");
    scene.abort(&mut producer);
    let (stale, neighbour) = (0, scene.create(&topic_create("u", 3))[1]);
    // A restarted broker knows that a metadata entry is committed only if another one has followed it.
    scene.create(&topic_create("later", 3));
    scene.fail_over(stale);

    scene.move_partition();
    scene.produce(neighbour, "neighbour");
    scene.cluster.withhold(move |said| said.to == stale && said.kind == FrameKind::PeerMetadata);
    scene.restart(stale);
    assert_eq!(scene.read_at(stale, neighbour).values, ["neighbour"]);
    let asked = scene.ask(stale, &fetch_committed(partition, 0, 0));
    let reply = FetchReply::decode(&scene.wait(asked).unwrap().control).unwrap();
    assert_eq!(reply.partitions[0].error, Some(ErrorCode::NotLeader));
}

#[test]
fn canceled_copy_and_former_lane_are_erased() {
    for is_canceled in [true, false] {
        let mut scene = Scene::new();
        let partition = scene.partitions[1];
        scene.produce(partition, "a secret");
        let running = scene.start_move();
        scene.copy(running, 0);
        match is_canceled {
            true => scene.advance_move(running, MoveAction::Cancel, 0, 0),
            false => scene.finish_move(running, 1),
        }

        let dropped = if is_canceled { TARGET } else { SOURCE };
        scene.administer(&Operate {
            operation: Operation::Erase { lanes: vec![dropped] },
            check_only: false,
            timeout_ms: 0,
        });
        scene.pass(Nanos::from_secs(30));
        let files = scene.cluster.brokers.iter().flat_map(|member| &member.world.files);
        let folder = format!("lanes/{dropped}/");
        let mut segments = files.filter(|(path, _)| path.relative.starts_with(&folder));
        assert!(segments.all(|(_, file)| !file.windows(8).any(|bytes| bytes == b"a secret")));
        scene.assert_settled(partition, &["a secret"]);
    }
}

#[test]
fn switch_is_refused_while_it_would_evict_a_producer_that_may_still_retry() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.log.segment_bytes = 64 << 10);
    let moving = scene.partitions[1];
    let staying = *scene.partitions.iter().find(|it| scene.lane_of(**it) == TARGET).unwrap();
    let mut write_as = |id, partition| {
        let mut builder = builder_of(&["record"]);
        builder.set_producer(ProducerId(id), 0, 0);
        scene.produce_batch(partition, builder.finish())
    };
    (1..=8).for_each(|id| _ = write_as(id, moving).unwrap());
    assert!((100..5_000).any(|id| write_as(id, staying).is_err()), "the table is full");

    let running = scene.start_move();
    scene.seal(running, 1);
    let chunk = scene.export(running, 1).chunk;
    assert_eq!(scene.import(running, chunk).err(), Some(ErrorCode::LimitReached));

    scene.pass(Nanos::from_secs(310));
    scene.finish_move(running, 2);
}
