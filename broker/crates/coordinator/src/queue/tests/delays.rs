//! Tests the due-time index: its reads, its size limit, and temporarily unreadable records.

use super::*;

const HOUR_MS: i64 = 3_600_000;

impl Rig {
    /// Leases and accepts all available records. Returns their offsets.
    fn drain(&mut self) -> Vec<u64> {
        let mut offsets = Vec::new();
        while let Some((offset, _)) = self.lease() {
            self.ack(offset, self.lease_id, AckAction::Accept);
            offsets.push(offset);
        }
        offsets
    }
}

#[test]
fn delayed_record_is_read_for_its_due_time_and_again_when_it_is_due() {
    let mut rig = Rig::new(QueueSettings::default());
    (0..100).for_each(|number| rig.send(&[(None, (1 + number * 37 % 100) * HOUR_MS - 1)]));
    assert_eq!(rig.drain(), []);

    for hours in 1..=100 {
        rig.pass(HOUR_MS as u64);
        assert_eq!((rig.drain().len(), rig.reads), (1, 100 + hours));
    }
    assert_eq!(rig.queue.index_bytes(), 0);
}

#[test]
fn record_is_loaded_from_its_place_and_one_read_renews_the_places_of_a_moved_batch() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(Some(1), HOUR_MS - 1), (Some(2), 2 * HOUR_MS - 1), (Some(3), 3 * HOUR_MS - 1)]);
    let (offsets, time, bytes) = rig.batches[0].clone();
    let batch = BatchView::check_header(&bytes).unwrap();

    // Serves the queue from a segment that has the records at `position`. Returns the keys of the
    // leased records, and the number of reads of the whole batch.
    let mut run_for_an_hour = |position: usize| {
        let mut segment = vec![0; 1_000];
        segment[position..][..batch.record_bytes().len()].copy_from_slice(batch.record_bytes());

        let mut batch_reads = 0;
        let cx = &mut rig.world.cx();
        rig.queue.refresh(cx, WORKERS);
        while let Some(read) = rig.queue.next_read(cx, true) {
            if let Some(Range { start, end }) = read.extent {
                let bytes = segment[start as usize..end as usize].to_vec();
                rig.queue.on_extent(cx, read.from, &Extent { position: start, bytes });
            } else {
                rig.queue.on_batch(
                    cx,
                    read.from..offsets.end,
                    offsets.start,
                    time,
                    &batch,
                    Some(position as u32),
                );
                batch_reads += 1;
            }
        }

        let grant = rig.fetch(Fetcher::default(), 10);
        let mut keys = Vec::new();
        for record in grant.records {
            rig.ack(record.offset.0, grant.id, AckAction::Accept);
            keys.extend(record.key.unwrap());
        }
        rig.pass(HOUR_MS as u64);
        (keys, batch_reads)
    };

    assert_eq!(run_for_an_hour(500), (vec![], 1));
    assert_eq!(run_for_an_hour(500), (vec![1], 0));
    // The third record is now where the second one was.
    let moved = 500 - (batch.record_bytes().len() - 1) / 3;
    assert_eq!(run_for_an_hour(moved), (vec![2], 1));
    assert_eq!(run_for_an_hour(moved), (vec![3], 0));
}

#[test]
fn cancellation_and_new_lease_time_cost_no_read() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, HOUR_MS); 10]);
    rig.drain();

    rig.queue.edit(&mut rig.world.cx(), EditAction::Cancel, Offset(3)..Offset(5));
    let settings = QueueSettings { lease_ms: 1_234, ..QueueSettings::default() };
    rig.queue.configure(&mut rig.world.cx(), settings, Subject::UNSECURED);
    assert!(!rig.step());
    assert_eq!((rig.status().delayed, rig.status().uncounted), (8, 0));

    rig.pass(2 * HOUR_MS as u64);
    assert_eq!(rig.drain(), [0, 1, 2, 5, 6, 7, 8, 9]);
}

#[test]
fn census_of_an_undelayed_backlog_does_not_fill_the_index() {
    let mut rig = Rig::new(QueueSettings { window_bytes: 8 << 10, ..QueueSettings::default() });
    (0..5).for_each(|_| rig.send(&[(None, 0); 1_000]));

    let cx = &mut rig.world.cx();
    rig.queue.refresh(cx, Interest { is_observed: true, ..WORKERS });
    for (offsets, time, bytes) in &rig.batches {
        let batch = BatchView::check_header(bytes).unwrap();
        rig.queue.on_batch(cx, offsets.clone(), offsets.start, *time, &batch, None);
    }
    assert_eq!(rig.status().uncounted, 0);
    assert!(rig.queue.index_bytes() < 1 << 10);
}

#[test]
fn idle_queue_keeps_no_index_of_an_undelayed_backlog() {
    let mut rig = Rig::new(QueueSettings::default());
    for _ in 0..3 {
        rig.send(&[(None, 0); 100]);
        rig.pass(1);
    }
    while rig.step() {}

    rig.queue.refresh(&mut rig.world.cx(), Interest::default());
    assert_eq!((rig.queue.cached_bytes(), rig.queue.index_bytes()), (0, 0));
    assert_eq!(rig.drain(), Vec::from_iter(0..300));
}

#[test]
fn later_records_pass_unreachable_ones_which_follow_when_they_are_back() {
    for has_new_leader in [false, true] {
        let mut rig = Rig::new(QueueSettings { backoff_ms: 0, ..QueueSettings::default() });
        rig.send(&[(None, 0), (None, HOUR_MS)]);
        assert_eq!(rig.lease(), Some((0, 1)));
        rig.ack(0, rig.lease_id, AckAction::Release);
        rig.pass(2 * HOUR_MS as u64);
        if has_new_leader {
            rig.fail_over();
        }

        rig.queue.set_reachable_start(Offset(2));
        rig.send(&[(None, 0), (None, HOUR_MS)]);
        assert_eq!(rig.lease(), Some((2, 1)));
        rig.ack(2, rig.lease_id, AckAction::Release);
        assert_eq!(rig.drain(), [2]);
        assert_eq!(rig.status().unfinished(), 3);

        rig.queue.set_reachable_start(Offset(0));
        rig.reads = 0;
        assert_eq!((rig.drain(), rig.reads), (vec![0, 1], 1));
    }
}

#[test]
fn record_never_passes_an_unreachable_one_that_may_have_its_key() {
    let mut rig = Rig::new(QueueSettings { order_by_key: true, ..QueueSettings::default() });
    rig.send(&[(Some(1), HOUR_MS)]);
    rig.drain();
    rig.pass(2 * HOUR_MS as u64);

    rig.queue.set_reachable_start(Offset(1));
    rig.send(&[(Some(1), 0), (Some(2), 0)]);
    assert_eq!(rig.drain(), [2]);

    rig.fail_over();
    rig.queue.set_reachable_start(Offset(1));
    assert_eq!(rig.drain(), []);
    rig.queue.set_reachable_start(Offset(0));
    assert_eq!(rig.drain(), [0, 1]);
}

#[test]
fn new_record_waits_one_second_for_evicted_ones_which_are_read_by_urgency() {
    let mut rig = Rig::new(QueueSettings::default());
    rig.send(&[(None, HOUR_MS - 1)]);
    rig.send(&[(None, HOUR_MS - 2)]);
    rig.drain();
    rig.queue.set_disk_start(Offset(2));
    rig.pass(HOUR_MS as u64);

    rig.send(&[(None, 0)]);
    rig.step();
    assert_eq!(rig.queue.next_read(&rig.world.cx(), true).unwrap().from, Offset(1));
    assert_eq!(rig.queue.availability(&rig.world.cx()), Availability::Reading);
    rig.pass(1_000);
    assert_eq!(rig.drain(), [2, 1, 0]);
}

#[test]
fn index_above_a_lowered_limit_does_not_stop_its_due_records() {
    let mut rig = Rig::new(QueueSettings { window_bytes: 64 << 10, ..QueueSettings::default() });
    (0..10).for_each(|_| rig.send(&[(None, HOUR_MS); 1_000]));
    rig.drain();

    rig.queue.limit_state(rig.queue.index_bytes() / 2);
    rig.pass(2 * HOUR_MS as u64);
    for offset in 0..2 * ATTEMPTS_MIN {
        assert_eq!(rig.lease(), Some((offset, 1)));
    }
}

#[test]
fn small_step_back_of_the_clock_keeps_the_order_of_window_and_index() {
    let mut rig = Rig::new(QueueSettings { window_bytes: 8 << 10, ..QueueSettings::default() });
    rig.pass(5_000);
    rig.send(&[(None, 59_900); 20]);
    rig.drain();
    rig.world.now.wall.0 -= 1_000;
    rig.send(&[(None, 60_500)]);
    rig.drain();

    rig.pass(HOUR_MS as u64);
    assert_eq!(rig.drain()[..2], [20, 0]);
}

#[test]
fn key_with_an_unreachable_record_holds_up_no_other_key() {
    let settings =
        QueueSettings { order_by_key: true, window_bytes: 8 << 10, ..QueueSettings::default() };
    let mut rig = Rig::new(settings);
    rig.send(&[(Some(1), 0); 100]);
    rig.send(&[(Some(2), 0); 100]);
    let firsts = [(); 2].map(|()| (rig.lease().unwrap().0, rig.lease_id));

    rig.queue.set_reachable_start(Offset(100));
    for (offset, lease) in firsts {
        rig.ack(offset, lease, AckAction::Accept);
    }
    assert!(rig.drain().contains(&199));
}

#[test]
fn dead_letter_of_a_new_record_passes_that_of_an_unreachable_one() {
    let settings = QueueSettings { dead_letter_topic: "dead".into(), ..QueueSettings::default() };
    let mut rig = Rig::new(settings);
    rig.send(&[(None, 0)]);
    assert_eq!(rig.lease(), Some((0, 1)));
    rig.ack(0, rig.lease_id, AckAction::Reject);
    rig.fail_over();

    rig.queue.set_reachable_start(Offset(1));
    rig.send(&[(None, 0)]);
    assert_eq!(rig.lease(), Some((1, 1)));
    rig.ack(1, rig.lease_id, AckAction::Reject);
    while rig.step() {}
    assert_eq!(rig.dead_letters, [1].into());

    rig.queue.set_reachable_start(Offset(0));
    while rig.step() {}
    assert_eq!(rig.dead_letters, [0, 1].into());
}
