//! Commit, abort, timeout and fencing, and their effects on the readers of each replica.

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    DeleteRecords, TopicDelete, TopicSettings, TransactionAbort, TransactionChanged,
    TransactionInit, TransactionProducers, TransactionProducersReply, TransactionState,
};
use corelog_sim::scene::topic_create;

use super::reader::{Reading, fetch_committed};
use super::scene::{MOMENT, Scene};

#[test]
pub fn commit_shows_the_records_of_all_lanes_and_abort_shows_none() {
    let mut scene = Scene::new();
    let (mut producer, partitions) = (scene.producer(), scene.partitions);
    for partition in partitions {
        scene.produce(partition, "before");
        scene.write(&mut producer, partition, "committed");
        scene.produce(partition, "between");
        scene.assert_open_at(partition, 1);
    }
    assert_eq!(scene.state(&producer), TransactionState::Open);
    scene.commit(&mut producer);
    for partition in partitions {
        scene.write(&mut producer, partition, "aborted");
        scene.assert_open_at(partition, 4);
    }
    scene.abort(&mut producer);
    for partition in partitions {
        scene.assert_settled(partition, &["before", "committed", "between"]);
        assert_eq!(scene.read_at(0, partition).committed_end, 6, "each marker takes an offset");
    }
    assert_eq!(scene.state(&producer), TransactionState::Aborted);
}

#[test]
fn oldest_open_transaction_holds_back_a_later_one_that_has_committed() {
    let mut scene = Scene::new();
    let partition = scene.partitions[1];
    let [mut slow, mut quick] = ["slow", "quick"].map(|name| scene.init(name, 60_000));
    for _ in 0..2 {
        scene.write(&mut slow, partition, "slow");
        scene.write(&mut quick, partition, "quick");
    }
    scene.commit(&mut quick);
    scene.assert_open_at(partition, 0);
    scene.abort(&mut slow);
    scene.assert_settled(partition, &["quick", "quick"]);
    // A reader that begins within the aborted range learns of it too.
    assert_eq!(scene.read_from(2, partition, 2).values, ["quick"]);
}

#[test]
fn long_polls_at_leader_and_follower_wake_at_the_marker_and_not_before() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    let request = fetch_committed(partition, 0, 20_000);
    let early = [1, 2].map(|broker| scene.ask(broker, &request));
    scene.write(&mut producer, partition, "record");
    scene.pass(MOMENT);
    let late = [1, 2].map(|broker| scene.ask(broker, &request));
    scene.produce(partition, "plain");
    scene.pass(Nanos::from_secs(2));
    let polls = [early, late].concat();
    assert!(polls.iter().all(|poll| scene.poll(*poll).is_none()));
    scene.commit(&mut producer);
    scene.pass(MOMENT);
    for poll in polls {
        let mut reading = Reading::default();
        reading.add(&scene.poll(poll).expect("the marker ends the poll").unwrap());
        assert_eq!(reading.values, ["record", "plain"]);
    }
}

#[test]
fn restart_of_all_brokers_keeps_committed_aborted_and_open_transactions() {
    let mut scene = Scene::new();
    let (mut producer, [_, first, second]) = (scene.producer(), scene.partitions);
    for (text, commit) in [("committed", Some(true)), ("aborted", Some(false)), ("open", None)] {
        scene.write(&mut producer, first, text);
        scene.write(&mut producer, second, text);
        commit.into_iter().for_each(|commit| scene.try_end(&mut producer, commit).unwrap());
    }
    scene.restart_all();
    scene.assert_open_at(first, 4);
    scene.write(&mut producer, second, "later");
    scene.commit(&mut producer);
    scene.assert_settled(first, &["committed", "open"]);
    scene.assert_settled(second, &["committed", "open", "later"]);
}

#[test]
fn repeated_write_and_repeated_end_get_their_first_answers() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    let mut write = producer.write(&[(partition, "once")]);
    scene.call(partition, &write).unwrap();
    write.sent_before = true;
    scene.call(partition, &write).unwrap();
    let mut unaware = producer.clone();
    scene.commit(&mut producer);
    scene.fail_over(0);
    assert_eq!(scene.try_end(&mut unaware, false), Err(ErrorCode::InvalidTransactionState));
    scene.commit(&mut unaware);
    assert_eq!((unaware.id, unaware.epoch), (producer.id, producer.epoch));
    scene.assert_settled(partition, &["once"]);
}

/// T3.
#[test]
fn successor_aborts_the_open_transaction_and_fences_its_predecessor() {
    let mut scene = Scene::new();
    let (mut zombie, [_, first, second]) = (scene.producer(), scene.partitions);
    scene.write(&mut zombie, first, "zombie");
    let mut successor = scene.producer();
    let reading = scene.read_at(1, first);
    assert_eq!(reading.stable_end, 2, "the answer waits for the abort");
    scene.write(&mut successor, first, "successor");
    for partition in [first, second] {
        assert_eq!(scene.try_write(&mut zombie, partition, "late"), Err(ErrorCode::ProducerFenced));
    }
    for commit in [true, false] {
        assert_eq!(scene.try_end(&mut zombie, commit), Err(ErrorCode::ProducerFenced));
    }
    let (id, producer, epoch) = (zombie.name.clone(), zombie.id, zombie.epoch);
    let again = TransactionInit { id, timeout_ms: 1_000, producer, epoch };
    assert_eq!(scene.call(scene.home_of(&zombie), &again), Err(ErrorCode::ProducerFenced));
    scene.commit(&mut successor);
    scene.assert_settled(first, &["successor"]);
    scene.assert_settled(second, &[]);
}

#[test]
fn timeout_aborts_the_transaction_and_its_producer_goes_on_after_an_abort() {
    let mut scene = Scene::new();
    let (mut producer, [_, first, second]) = (scene.producer_with_timeout(2_000), scene.partitions);
    scene.write(&mut producer, first, "slow");
    scene.pass(Nanos::from_millis(1_500));
    scene.assert_open_at(first, 0);
    scene.pass(MOMENT);
    scene.assert_settled(first, &[]);
    for partition in [first, second] {
        let late = scene.try_write(&mut producer, partition, "late");
        assert_eq!(late, Err(ErrorCode::TransactionAborted));
    }
    assert_eq!(scene.try_end(&mut producer, true), Err(ErrorCode::TransactionAborted));
    scene.abort(&mut producer);
    scene.write(&mut producer, first, "next");
    scene.commit(&mut producer);
    scene.assert_settled(first, &["next"]);
}

/// T5.
#[test]
fn new_coordinator_aborts_an_abandoned_transaction_without_any_request() {
    let mut scene = Scene::new();
    let (mut producer, partitions) = (scene.producer_with_timeout(2_000), scene.partitions);
    partitions.into_iter().for_each(|partition| scene.write(&mut producer, partition, "lost"));
    scene.fail_over(0);
    scene.pass(Nanos::from_secs(2));
    partitions.into_iter().for_each(|partition| scene.assert_settled(partition, &[]));
}

/// T5.
#[test]
fn abandoned_transaction_times_out_although_its_coordinator_changes_more_often() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer_with_timeout(12_000), scene.partitions[1]);
    scene.write(&mut producer, partition, "abandoned");
    (0..4).for_each(|_| scene.restart_all());
    scene.assert_settled(partition, &[]);
}

#[test]
fn operator_aborts_a_transaction_in_all_lanes_by_its_id_or_by_its_records() {
    let mut scene = Scene::new();
    let (mut producer, [_, first, second]) = (scene.producer(), scene.partitions);
    for by_id in [true, false] {
        scene.write(&mut producer, first, "stuck");
        scene.write(&mut producer, second, "stuck");
        if by_id {
            let abort = TransactionAbort { id: producer.name.clone() };
            let reply = scene.call(scene.home_of(&producer), &abort).unwrap();
            assert!(TransactionChanged::decode(&reply.control).unwrap().aborted);
        } else {
            let abort = TransactionProducers { partition: first, abort: producer.id };
            let reply = scene.call(first, &abort).unwrap();
            let open = &TransactionProducersReply::decode(&reply.control).unwrap().producers[0];
            assert_eq!((open.producer, open.is_open, open.first_offset.0), (producer.id, true, 2));
        }
        scene.assert_settled(first, &[]);
        scene.assert_settled(second, &[]);
        assert_eq!(scene.try_end(&mut producer, true), Err(ErrorCode::TransactionAborted));
        scene.abort(&mut producer);
    }
}

/// KAFKA-18660.
#[test]
fn producer_gets_a_new_id_when_its_epochs_run_out_and_repetitions_still_work() {
    let mut scene =
        Scene::with(TopicSettings::unlimited(3), |config| config.transactions.epoch_max = 2);
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    let (mut ids, mut committed) = (vec![producer.id], Vec::new());
    for (number, text) in ["0", "1", "2", "3", "4", "5", "6"].into_iter().enumerate() {
        let commit = number % 2 == 0;
        scene.write(&mut producer, partition, text);
        let mut unaware = producer.clone();
        scene.try_end(&mut producer, commit).unwrap();
        scene.pass(MOMENT);
        assert!(scene.try_write(&mut unaware, partition, "late").is_err());
        scene.try_end(&mut unaware, commit).unwrap();
        assert_eq!((unaware.id, unaware.epoch), (producer.id, producer.epoch));
        assert_eq!(usize::from(producer.epoch), (number + 1) % 3);
        ids.push(producer.id);
        committed.extend(commit.then_some(text));
    }
    ids.dedup();
    assert_eq!(ids.len(), 3);
    scene.assert_settled(partition, &committed);
}

#[test]
fn transaction_commits_its_other_parts_when_one_of_its_topics_is_deleted() {
    let mut scene = Scene::new();
    let (mut producer, kept) = (scene.producer(), scene.partitions[1]);
    let doomed = scene.create(&topic_create("doomed", 3));
    let job = scene.lease_new_job(doomed[2]);
    for partition in [kept, doomed[1], doomed[2]] {
        scene.write(&mut producer, partition, "record");
    }
    scene.accept(&mut producer, &job).unwrap();
    let group = scene.group_at(0);
    scene.stage(&mut producer, &group, doomed[0], 1).unwrap();
    scene.cluster.call(0, &TopicDelete::of("doomed"), MOMENT);
    let late = scene.ask(1, &producer.write(&[(doomed[1], "late")]));
    assert_eq!(scene.wait(late), Err(ErrorCode::UnknownPartition));
    scene.commit(&mut producer);
    scene.assert_settled(kept, &["record"]);
    assert_eq!(scene.state(&producer), TransactionState::Committed);
    scene.restart_all();
    scene.assert_settled(kept, &["record"]);
}

#[test]
fn log_start_within_an_open_batch_reveals_none_of_its_records() {
    let mut scene = Scene::new();
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    scene.produce_batch(partition, &producer.batch(partition, &["a", "b", "c"])).unwrap();
    scene.call(partition, &DeleteRecords { partition, before: Offset(1), timeout_ms: 0 }).unwrap();
    scene.pass(MOMENT);
    for broker in 0..3 {
        let reading = scene.read_from(broker, partition, 1);
        assert_eq!((reading.stable_end, reading.values.len()), (1, 0));
    }
    scene.abort(&mut producer);
    scene.pass(MOMENT);
    for broker in 0..3 {
        let reading = scene.read_from(broker, partition, 1);
        assert_eq!((reading.stable_end, reading.values.len()), (4, 0));
    }
}

/// Most shards here share no lane with the coordinator, so they have no link to it at first.
#[test]
fn transactions_reach_every_lane_of_brokers_with_different_numbers_of_shards() {
    let mut scene = Scene::with_shards(&[2, 3, 1, 2, 1], TopicSettings::unlimited(9), |_| {});
    let partitions: Vec<_> = (0..9).map(|index| scene.home("t", index)).collect();
    for (name, commit) in [("a", true), ("b", false), ("c", true)] {
        let mut producer = scene.init(name, 60_000);
        partitions.iter().for_each(|partition| scene.write(&mut producer, *partition, name));
        scene.try_end(&mut producer, commit).unwrap();
    }
    scene.pass(MOMENT);
    for partition in partitions {
        assert_eq!(scene.read_at(scene.leader(partition), partition).values, ["a", "c"]);
    }
}
