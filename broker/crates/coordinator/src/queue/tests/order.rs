//! Tests delivery order by due time and by key, including when memory is tight.

use corelog_base::io::random::Random;

use super::*;

#[test]
fn delayed_records_come_on_time_and_in_order_through_a_small_window() {
    let (mut rig, mut random) = (
        Rig::new(QueueSettings { window_bytes: 512 << 10, ..QueueSettings::default() }),
        Random::new(1),
    );
    let records: Vec<_> = (0..20_000).map(|_| (None, random.below(200_000) as i64)).collect();
    records.chunks(500).for_each(|batch| rig.send(batch));
    let expected: BTreeSet<_> = records.iter().map(|&(_, delay)| due(0, delay)).zip(0..).collect();
    for (number, (due, offset)) in (0..).zip(expected) {
        if let Ok(wait) = u64::try_from(due - 1 - rig.world.now.wall.0) {
            rig.pass(wait);
            assert_eq!(rig.lease(), None);
            rig.pass(1);
        }
        rig.step();
        assert_eq!(rig.lease(), Some((offset, 1)));
        assert_eq!(rig.ack(offset, rig.lease_id, AckAction::Accept), None);
        assert!(rig.queue.cached_bytes() < 513 << 10);
        assert!(rig.queue.charged_bytes() < 28 * records.len());
        if number == 9_000 {
            rig.fail_over();
        }
    }
    // The window holds a twelfth of the records, and each refill takes half of it.
    assert!(rig.reads <= 26 * rig.batches.len(), "{} reads", rig.reads);
}

#[test]
fn clock_that_was_a_year_ahead_delays_no_record_by_a_year() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.world.now.wall = Wall(365 * 24 * 3_600_000);
    rig.send(&[(None, 0), (None, 0), (None, 5_000)]);
    assert_eq!(rig.lease(), Some((0, 1)));
    rig.ack(0, rig.lease_id, AckAction::Release);
    rig.world.now.wall = Wall(0);
    assert_eq!([rig.lease(), rig.lease()], [Some((1, 1)), None]);
    rig.pass(5_001);
    assert_eq!([rig.lease(), rig.lease()], [Some((0, 2)), Some((2, 1))]);
}

#[test]
fn retry_is_read_even_if_the_shard_has_no_memory_for_more_records() {
    let mut rig = Rig::new(QueueSettings { backoff_ms: 0, ..QueueSettings::default() });
    (0..2).for_each(|_| rig.send(&[(None, 0); 2]));
    assert_eq!(rig.lease(), Some((0, 1)));
    assert_eq!(rig.queue.next_read(&rig.world.cx(), false), None);
    rig.ack(0, rig.lease_id, AckAction::Release);
    assert_eq!(rig.queue.next_read(&rig.world.cx(), false).map(|read| read.from), Some(Offset(0)));
}

/// The queue has a tenth of the default memory.
#[test]
fn fresh_record_passes_many_that_wait_for_a_retry_also_after_a_failover() {
    let (backoff_ms, backoff_ms_max) = (3_600_000, 3_600_000);
    let mut rig = Rig::new(QueueSettings { backoff_ms, backoff_ms_max, ..Default::default() });
    rig.world.state_bytes = Some(3 << 20);
    (0..200).for_each(|_| rig.send(&[(None, 0); 1_000]));
    while let grant = rig.fetch(Fetcher::default(), 10)
        && let Some(&(first, _)) = ids(&grant).first()
    {
        let (lease, count, action) = (grant.id, grant.records.len() as u32, AckAction::Release);
        let release = QueueAck { lease, first: Offset(first), count, action, ..Default::default() };
        rig.queue.acknowledge(&mut rig.world.cx(), None, &[release]);
        rig.pass(1);
    }
    assert_eq!(rig.status().retrying, 200_000);
    rig.fail_over();
    rig.send(&[(None, 0)]);
    rig.reads = 0;
    assert_eq!((rig.lease(), rig.reads), (Some((200_000, 1)), 1));
    assert_eq!(rig.queue.edit(&mut rig.world.cx(), EditAction::Release, Offset(70)..Offset(72)), 2);
    assert_eq!([(); 3].map(|()| rig.lease()), [Some((70, 2)), Some((71, 2)), None]);
}

#[test]
fn record_of_a_free_key_passes_a_blocked_key_and_delayed_records() {
    let (order_by_key, window_bytes) = (true, 64 << 10);
    let mut rig = Rig::new(QueueSettings { order_by_key, window_bytes, ..Default::default() });
    (0..20).for_each(|_| rig.send(&[(Some(1), 0); 1_000]));
    (0..20).for_each(|_| rig.send(&[(None, 86_400_000); 1_000]));
    rig.send(&[(Some(2), 0)]);
    let hot = rig.fetch(Fetcher::default(), 1);
    assert_eq!((ids(&hot), rig.lease()), (vec![(0, 1)], Some((40_000, 1))));
    assert!(rig.queue.cached_bytes() + rig.queue.charged_bytes() < (100 << 10) + 24 * 20_000);
    rig.ack(0, hot.id, AckAction::Accept);
    for offset in 1..2_500 {
        assert_eq!(rig.lease(), Some((offset, 1)));
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
}

#[test]
fn queue_whose_keys_fill_its_memory_says_so_and_goes_on_when_they_are_finished() {
    let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    rig.world.state_bytes = Some(0);
    rig.send(&(0..=255).map(|key| (Some(key), 1_000)).collect::<Vec<_>>());
    assert_eq!(rig.lease(), None);
    assert!(rig.status().is_out_of_memory && rig.queue.charged_bytes() < 9 << 10);
    rig.pass(1_001);
    for offset in 0..256 {
        assert_eq!(rig.lease(), Some((offset, 1)));
        rig.ack(offset, rig.lease_id, AckAction::Accept);
    }
    assert!(!rig.status().is_out_of_memory);
}

#[test]
fn canceled_record_frees_its_key_and_tells_its_worker() {
    let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    rig.send(&[(Some(1), 0); 3]);
    let held = rig.fetch(worker(1, 0), 3);
    assert_eq!(rig.queue.edit(&mut rig.world.cx(), EditAction::Cancel, Offset(0)..Offset(2)), 2);
    assert_eq!(rig.lease(), Some((2, 1)));
    rig.fail_over();
    assert_eq!(rig.ack(0, held.id, AckAction::Accept), Some(LeaseEnd::Withdrawn));
    assert_eq!(rig.status().canceled, 2);
}
