//! Producer state is a fold over the log, so it is the same after every kind of restart.

use corelog_base::account::Account;
use corelog_protocol::access::Principal;
use corelog_protocol::batch::{BatchBuilder, NewRecord};
use corelog_protocol::ids::{Offset, PartitionId, ProducerId};

use super::replica::{dormant, follow, follower_of, leader_of, replica, resume};
use super::rig::{Disk, P, Q, Rig, config};
use crate::{DedupResult, LogConfig, ProducerInfo, Retention};

pub fn batch(
    partition: PartitionId,
    producer: u64,
    sequence: u32,
    bytes: usize,
) -> (ProducerInfo, Vec<u8>) {
    let mut builder = BatchBuilder::new(1 << 20, 10);
    builder.set_producer(ProducerId(producer), 0, sequence);
    let value = vec![sequence as u8; bytes];
    builder.push(&NewRecord { value: Some(&value), ..NewRecord::default() }).unwrap();
    let bytes = builder.finish().to_vec();
    (ProducerInfo::read(partition, &bytes).unwrap(), bytes)
}

/// Appends a batch as a shard does, and waits until it is durable.
fn produce(rig: &mut Rig, partition: PartitionId, producer: u64, sequence: u32, bytes: usize) {
    let (info, batch) = batch(partition, producer, sequence, bytes);
    assert_eq!(
        rig.log.producers().deduplicate(&info, false, &Account::Unknown),
        DedupResult::New,
        "{info:?}"
    );
    while rig.append_of(info, &batch).is_err() {
        rig.run();
    }
    rig.run();
}

fn is_known(rig: &Rig, partition: PartitionId, producer: u64, sequence: u32, bytes: usize) -> bool {
    let (info, _) = batch(partition, producer, sequence, bytes);
    matches!(
        rig.log.producers().deduplicate(&info, false, &Account::Unknown),
        DedupResult::Duplicate(_)
    )
}

fn after_power_cut(rig: &Rig, config: LogConfig) -> Rig {
    Rig::started(config, rig.disk.after_power_cut(|_, _| false))
}

#[test]
fn producer_state_after_a_power_cut_matches_the_log() {
    let mut rig = Rig::fresh();
    for sequence in 0..7 {
        produce(&mut rig, P, 1, sequence, 100);
        produce(&mut rig, Q, 1, sequence, 100);
    }
    let (info, bytes) = batch(P, 1, 7, 100);
    rig.append_of(info, &bytes).unwrap();
    let rig = after_power_cut(&rig, config());
    for partition in [P, Q] {
        assert!((2..7).all(|sequence| is_known(&rig, partition, 1, sequence, 100)));
    }
    assert_eq!(
        rig.log.producers().deduplicate(&info, false, &Account::Unknown),
        DedupResult::New,
        "it was not durable"
    );
    let DedupResult::Duplicate(known) =
        rig.log.producers().deduplicate(&batch(Q, 1, 6, 100).0, false, &Account::Unknown)
    else {
        panic!()
    };
    assert_eq!(known.base_offset, Offset(6));
}

#[test]
fn producer_state_survives_dropped_segments_and_restarts() {
    let config = LogConfig { producers_max: 8, ..config() };
    let mut rig = Rig::started(config.clone(), Disk::new());
    rig.call(|log, _| {
        log.open_partition(Q, Retention { bytes: Some(20_000), ..Retention::default() });
        log.open_partition(P, Retention { age_ms: Some(100), ..Retention::default() });
    });
    produce(&mut rig, P, 1, 0, 100);
    for sequence in 0..60 {
        produce(&mut rig, Q, 2, sequence, 6_000);
        rig.pass(1_000);
        let next = rig.log.next_lsn();
        rig.log.set_needed_from(next);
    }
    assert!(rig.log.counters().segments_dropped > 1);
    assert!(rig.log.partition(P).unwrap().log_start > Offset(0), "the batch itself is gone");
    for life in 0..3 {
        assert!(is_known(&rig, P, 1, 0, 100), "life {life}");
        assert!((55..60).all(|sequence| is_known(&rig, Q, 2, sequence, 6_000)), "life {life}");
        assert_eq!(rig.log.producers().counts().remembered, 2);
        rig = after_power_cut(&rig, config.clone());
    }
    produce(&mut rig, Q, 2, 60, 10);
}

#[test]
fn producer_state_survives_an_orderly_stop() {
    let mut rig = Rig::fresh();
    let mut sequence = 0;
    while rig.log.counters().rolls < 2 {
        produce(&mut rig, P, 1, sequence, 5_000);
        sequence += 1;
    }
    rig.stop();
    let rig = after_power_cut(&rig, config());
    assert!((sequence - 5..sequence).all(|sequence| is_known(&rig, P, 1, sequence, 5_000)));
}

#[test]
fn resent_first_batch_is_unknown_for_a_day_after_corruption() {
    for is_stopped in [false, true] {
        let mut rig = Rig::fresh();
        produce(&mut rig, P, 1, 0, 100);
        // The next batch proves that the first one was durable.
        produce(&mut rig, P, 2, 0, 100);
        if is_stopped {
            rig.stop();
        }
        let (info, bytes) = batch(P, 1, 0, 100);
        let disk = rig.disk.after_power_cut(|_, _| false);
        let name = disk.segments()[0].to_owned();
        let at = disk.find(&name, &bytes);
        let intact = Rig::started(config(), disk.clone());
        assert!(matches!(
            intact.log.producers().deduplicate(&info, true, &Account::Unknown),
            DedupResult::Duplicate(_)
        ));
        assert_eq!(
            intact.log.producers().deduplicate(&batch(P, 3, 0, 100).0, true, &Account::Unknown),
            DedupResult::New,
            "it never came"
        );

        // Damages the body, which loses the producer information, and then the header, which loses the whole entry.
        for damaged in [at + 60, at - 40] {
            let mut disk = disk.clone();
            disk.flip(&name, damaged);
            let mut rig = Rig::started(config(), disk);
            assert_eq!(
                rig.log.producers().deduplicate(&info, true, &Account::Unknown),
                DedupResult::Unknown,
                "stopped: {is_stopped}"
            );
            assert_eq!(
                rig.log.producers().deduplicate(&info, false, &Account::Unknown),
                DedupResult::New,
                "a new producer"
            );
            produce(&mut rig, P, 4, 0, 100);
            assert_eq!(
                rig.log.producers().deduplicate(&batch(P, 4, 1, 100).0, true, &Account::Unknown),
                DedupResult::New,
                "it is known"
            );
            let day = rig.log.config().producer_idle_ms_max as u64;
            for sequence in 0..3 {
                rig.pass(day / 2);
                produce(&mut rig, P, 5, sequence, 100);
            }
            assert_eq!(
                rig.log.producers().deduplicate(&info, true, &Account::Unknown),
                DedupResult::New,
                "a day later"
            );
        }
    }
}

#[test]
fn follower_forgets_the_producers_that_its_leader_forgets_whatever_its_own_bound_is() {
    for own_max in [2, 50] {
        let mut lead = leader_of(LogConfig { producers_max: 5, ..replica() }, 1);
        let mut rig = follower_of(LogConfig { producers_max: own_max, ..replica() });
        (1..=8).for_each(|producer| produce(&mut lead, P, producer, 0, 10));
        follow(&mut rig, &mut lead, 1 << 20);
        assert_eq!(rig.log.producers().counts(), lead.log.producers().counts());
        let rig = dormant(rig.shut_down());
        let known: Vec<u64> = (1..=8).filter(|id| is_known(&rig, P, *id, 0, 10)).collect();
        assert_eq!(known, [4, 5, 6, 7, 8]);
    }
}

#[test]
fn new_leader_with_a_smaller_table_keeps_the_producers_that_may_still_retry() {
    for (pause_ms, known_count) in [(0, 8), (6 * 60_000, 2)] {
        let mut lead = leader_of(LogConfig { producers_max: 50, ..replica() }, 1);
        let mut rig = follower_of(LogConfig { producers_max: 2, ..replica() });
        (1..=8).for_each(|producer| produce(&mut lead, P, producer, 0, 10));
        follow(&mut rig, &mut lead, 1 << 20);

        let (config, end) = (rig.log.config().clone(), rig.log.next_lsn().0);
        let mut rig = Rig::made(config, rig.shut_down());
        rig.call(|log, io| log.start_at(io, resume(end, 2, None)));
        rig.run();
        rig.pass(pause_ms);
        rig.call(|log, io| log.begin_epoch(io, corelog_protocol::ids::Epoch(2))).unwrap();
        assert_eq!((1..=8).filter(|id| is_known(&rig, P, *id, 0, 10)).count(), known_count);
    }
}

#[test]
fn retry_of_a_user_finds_the_batch_that_was_stored_without_an_owner() {
    let mut rig = Rig::fresh();
    produce(&mut rig, P, 1, 0, 100);

    let user = Account::User(Principal::user("shop").unwrap());
    let (retry, _) = batch(P, 1, 0, 100);
    assert!(matches!(
        rig.log.producers().deduplicate(&retry, true, &user),
        DedupResult::Duplicate(_)
    ));
    rig.stop();
}
