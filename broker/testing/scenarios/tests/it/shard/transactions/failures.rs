//! Tests late and duplicated messages, and leaders that fail between two steps. Most of these cases have been bugs in
//! other brokers.

use corelog_api::transaction::CommitMessage;
use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{LaneId, ProducerId};
use corelog_protocol::message::{
    Operate, Operation, TopicSettings, TransactionState, transaction_home,
};
use corelog_sim::cluster::number;
use corelog_sim::scene::topic_create;

use super::producer::{Producer, builder_of};
use super::scene::{FAILOVER, MOMENT, Scene, commit_message, is_decision};

/// Rule 6. KIP-664 and KIP-890.
#[test]
pub fn batch_that_arrives_after_the_abort_is_refused_and_nothing_hangs() {
    let mut scene = Scene::new();
    let (mut producer, [_, joined, other]) = (scene.producer(), scene.partitions);
    scene.write(&mut producer, joined, "aborted");
    let late = [joined, other].map(|partition| (partition, producer.batch(partition, &["late"])));
    scene.abort(&mut producer);
    scene.pass(MOMENT);
    for (partition, batch) in late {
        let result = scene.produce_batch(partition, &batch);
        scene.assert_settled(partition, &[]);
        assert_eq!(result, Err(ErrorCode::ProducerFenced));
    }
}

/// Rules 1 and 2. The lane has no open transaction when the decision arrives, but must still remember it.
#[test]
fn answer_to_a_join_that_arrives_after_the_abort_opens_nothing() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.withhold(|message| {
        matches!(message, CommitMessage::Joined { .. } | CommitMessage::JoinRefused { .. })
    });
    let write = scene.ask(1, &producer.write(&[(partition, "late")]));
    scene.pass(MOMENT);
    scene.abort(&mut producer);
    scene.pass(MOMENT);
    assert_eq!(scene.state(&producer), TransactionState::Aborted);
    let joined = scene.cluster.stop_withholding().remove(0);
    scene.cluster.deliver(&joined);
    let result = scene.wait(write);
    scene.assert_settled(partition, &[]);
    assert_eq!(result, Err(ErrorCode::ProducerFenced));
}

/// Rule 3. KAFKA-19446, and KAFKA-19999 for the confirmation.
#[test]
fn repeated_decision_is_confirmed_and_leaves_the_next_transaction_open() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "aborted");
    scene.abort(&mut producer);
    scene.write(&mut producer, partition, "committed");
    let mut said = std::mem::take(&mut scene.cluster.said).into_iter();
    let decision = said.find(|said| commit_message(said).as_ref().is_some_and(is_decision));
    scene.cluster.deliver(&decision.unwrap());
    scene.assert_open_at(partition, 2);
    let mut answers = scene.cluster.said.iter().filter_map(commit_message);
    assert!(answers.any(|answer| matches!(answer, CommitMessage::Confirm { .. })));
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["committed"]);
}

/// T3, with the delayed end of KAFKA-17754.
#[test]
fn replay_of_all_earlier_messages_and_requests_changes_no_later_transaction() {
    let mut scene = Scene::new();
    let (mut producer, [_, first, second]) = (scene.producer(), scene.partitions);
    let mut ends = Vec::new();
    for (text, commit) in [("a", true), ("b", false), ("c", true), ("d", false), ("e", true)] {
        scene.write(&mut producer, first, text);
        let earlier = scene.cluster.said.clone();
        earlier.iter().rev().take(40).for_each(|said| scene.cluster.deliver(said));
        ends.iter().for_each(|end| _ = scene.call(scene.home_of(&producer), end));
        scene.pass(MOMENT);
        scene.write(&mut producer, second, text);
        ends.push(producer.end(commit));
        scene.try_end(&mut producer, commit).unwrap();
    }
    scene.assert_settled(first, &["a", "c", "e"]);
    scene.assert_settled(second, &["a", "c", "e"]);
    assert!((0..3).all(|broker| scene.cluster.shard(broker).is_idle_but_for_groups()));
}

/// Rule 7.
#[test]
fn decision_that_its_coordinator_cannot_commit_is_neither_answered_nor_sent() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "undecided");
    scene.pass(MOMENT);
    scene.withhold_entries_of(0);
    let end = scene.ask(0, &producer.end(true));
    scene.pass(MOMENT);
    assert_eq!(scene.poll(end), None);
    scene.fail_over(0);
    scene.assert_open_at(partition, 0);
    scene.abort(&mut producer);
    scene.assert_settled(partition, &[]);
}

/// Rule 8. Redpanda 17827.
#[test]
fn successor_ends_a_transaction_whose_marker_the_old_leader_could_not_commit() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "committed");
    scene.pass(MOMENT);
    scene.withhold_entries_of(1);
    scene.commit(&mut producer);
    scene.pass(Nanos::from_millis(50));
    assert_eq!(scene.read_at(1, partition).stable_end, 0, "the marker is not committed");
    scene.fail_over(1);
    scene.assert_settled(partition, &["committed"]);
    scene.restart(1);
    scene.assert_settled(partition, &["committed"]);
}

/// Redpanda 6018.
#[test]
fn commit_reaches_all_lanes_whichever_broker_fails_before_or_after_the_decision() {
    for (broker, is_decided) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut scene = Scene::new();
        let (mut producer, partitions) = (scene.producer(), scene.partitions);
        partitions.into_iter().for_each(|partition| scene.write(&mut producer, partition, "all"));
        scene.withhold(is_decision);
        if is_decided {
            scene.commit(&mut producer);
        }
        scene.fail_over(broker);
        if !is_decided {
            scene.commit(&mut producer);
        }
        partitions.into_iter().for_each(|partition| scene.assert_settled(partition, &["all"]));
    }
}

#[test]
fn deposed_leader_forgets_the_transactions_in_the_tail_that_it_truncates() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "open");
    scene.pass(MOMENT);
    scene.cluster.isolate(1);
    scene.ask(1, &producer.clone().write(&[(partition, "truncated")]));
    let mut atomic = Producer::atomic(7).write(&[(partition, "truncated")]);
    atomic.atomic_number = 1;
    scene.ask(1, &atomic);
    scene.pass(FAILOVER);
    scene.produce(partition, "plain");
    scene.cluster.reconnect(1);
    scene.pass(FAILOVER);
    scene.assert_open_at(partition, 0);
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["open", "plain"]);
}

/// T3.
#[test]
fn deposed_coordinator_answers_no_commit_of_a_producer_that_its_successor_has_fenced() {
    let mut scene = Scene::new();
    let (mut zombie, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut zombie, partition, "zombie");
    scene.cluster.freeze(0);
    scene.pass(FAILOVER);
    let mut successor = scene.init(&zombie.name, 60_000);
    scene.write(&mut successor, partition, "successor");
    scene.cluster.thaw(0);
    let end = scene.ask(0, &zombie.end(true));
    scene.cluster.reconnect(0);
    assert!(scene.wait(end).is_err());
    scene.pass(FAILOVER);
    scene.commit(&mut successor);
    scene.assert_settled(partition, &["successor"]);
}

#[test]
fn more_transactional_ids_than_the_producer_table_holds_commit_without_a_wait() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    for number in 0..250 {
        let mut producer = scene.init(&format!("job-{number}"), 60_000);
        scene.write(&mut producer, partition, "record");
        scene.commit(&mut producer);
    }
    scene.assert_settled(partition, &["record"; 250]);
}

/// KAFKA-9144.
#[test]
fn producer_with_an_open_transaction_is_not_evicted_by_many_others() {
    let mut scene = Scene::with(TopicSettings::unlimited(3), |config| config.producer_retry_ms = 0);
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    let crowded = scene.create(&topic_create("crowded", 3))[1];
    let first = producer.batch(partition, &["first"]);
    assert_eq!(scene.produce_batch(partition, &first), Ok(0));
    for id in 0..1_000 {
        let mut builder = builder_of(&["other"]);
        builder.set_producer(ProducerId(producer.id.0 + 1 + id), 0, 0);
        scene.produce_batch(crowded, builder.finish()).unwrap();
    }
    assert_eq!(scene.produce_batch(partition, &first), Ok(0), "a duplicate");
    scene.write(&mut producer, partition, "second");
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["first", "second"]);
}

#[test]
fn leadership_transfers_of_lane_and_coordinator_leave_a_transaction_open() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.write(&mut producer, partition, "first");
    for lane in [LaneId(1), LaneId(2)] {
        let operation = Operation::Transfer { lane, to: number(2) };
        scene.cluster.call(0, &Operate { operation, check_only: false, timeout_ms: 0 }, FAILOVER);
    }
    assert_eq!([partition, scene.home_of(&producer)].map(|led| scene.leader(led)), [2, 2]);
    scene.write(&mut producer, partition, "second");
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["first", "second"]);
}

#[test]
fn open_and_ending_transactions_survive_snapshots_of_their_coordinator() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.groups.snapshot_bytes = 1_024);
    let (mut open, [_, first, second]) = (scene.producer(), scene.partitions);
    let names = (0..).map(|number| format!("neighbor-{number}"));
    let mut neighbors = names.filter(|name| transaction_home(name) == transaction_home(&open.name));
    let [ending, busy] = [(); 2].map(|()| neighbors.next().unwrap());
    let mut ending = scene.init(&ending, 60_000);
    scene.write(&mut open, first, "open");
    scene.write(&mut ending, second, "ending");
    scene.withhold(is_decision);
    scene.commit(&mut ending);
    (0..100).for_each(|_| _ = scene.init(&busy, 60_000));
    scene.pass(Nanos::from_secs(3));
    assert!(scene.cluster.counter(0, 0, "transaction_snapshots") > 0);
    scene.fail_over(0);
    scene.assert_settled(second, &["ending"]);
    scene.commit(&mut open);
    scene.assert_settled(first, &["open"]);
}

#[test]
fn writes_that_cannot_join_in_time_are_refused_in_order_and_may_be_repeated() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.withhold(|message| matches!(message, CommitMessage::Joined { .. }));
    let writes = ["first", "second"].map(|text| producer.write(&[(partition, text)]));
    let [abandoned, waiting] = writes.each_ref().map(|write| scene.ask(1, write));
    scene.cluster.world(1).hang_up(abandoned.client);
    assert_eq!(scene.wait(waiting), Err(ErrorCode::TransactionBusy));
    assert!(scene.cluster.shard(1).is_idle_but_for_groups());
    scene.cluster.stop_withholding();
    writes.iter().for_each(|write| _ = scene.call(partition, write).unwrap());
    scene.commit(&mut producer);
    scene.assert_settled(partition, &["first", "second"]);
}
