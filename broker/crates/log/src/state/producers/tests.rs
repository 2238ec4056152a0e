//! Tests deduplication without a log.

use corelog_base::io::time::Wall;
use corelog_protocol::checksum::crc32c;

use super::*;
use crate::format::checkpoint::{self, CheckpointImage};

const P: PartitionId = PartitionId(7);

fn batch(producer: u64, epoch: u16, sequence: u32, record_count: u32) -> ProducerInfo {
    let crc = crc32c(&[sequence.to_le_bytes(), record_count.to_le_bytes()].concat());
    let producer = ProducerId(producer);
    ProducerInfo { partition: P, producer, epoch, sequence, record_count, crc }
}

fn deduplicate(producers: &Producers, info: &ProducerInfo) -> DedupResult {
    producers.deduplicate(info, false, &Account::Unknown)
}

fn record(producers: &mut Producers, info: &ProducerInfo, lsn: u64, time: i64) {
    assert_eq!(deduplicate(producers, info), DedupResult::New, "{info:?}");
    let known = KnownBatch::new(info, Lsn(lsn), Offset(10 * lsn), Epoch(1), time);
    producers.record(info, known, &Transactions::default());
}

#[test]
fn batch_is_compared_with_earlier_batches_of_its_producer() {
    let mut producers = Producers::new(10, 1_000);
    assert_eq!(deduplicate(&producers, &batch(1, 0, 5, 1)), DedupResult::Unknown);
    for (lsn, sequence) in (0..).zip([0, 3, 6, 9, 12, 15, 18]) {
        record(&mut producers, &batch(1, 0, sequence, 3), lsn, 0);
    }
    for (lsn, sequence) in (2..).zip([6, 9, 12, 15, 18]) {
        let DedupResult::Duplicate(known) = deduplicate(&producers, &batch(1, 0, sequence, 3))
        else {
            panic!("{sequence} is remembered");
        };
        assert_eq!((known.lsn, known.base_offset), (Lsn(lsn), Offset(10 * lsn)));
    }
    assert_eq!(deduplicate(&producers, &batch(1, 0, 3, 3)), DedupResult::DuplicateForgotten);
    assert_eq!(deduplicate(&producers, &batch(1, 0, 18, 2)), DedupResult::Mismatch);
    let other = ProducerInfo { crc: 1, ..batch(1, 0, 18, 3) };
    assert_eq!(deduplicate(&producers, &other), DedupResult::Mismatch);
    assert_eq!(
        deduplicate(&producers, &batch(1, 0, 19, 1)),
        DedupResult::Mismatch,
        "within a batch"
    );
    assert_eq!(deduplicate(&producers, &batch(1, 0, 22, 1)), DedupResult::Gap);
    assert_eq!(
        deduplicate(&producers, &batch(1, 1, 21, 1)),
        DedupResult::Gap,
        "an epoch begins with 0"
    );
    assert_eq!(deduplicate(&producers, &batch(2, 0, 0, 1)), DedupResult::New, "another producer");
    record(&mut producers, &batch(1, 1, 0, 1), 9, 0);
    assert_eq!(deduplicate(&producers, &batch(1, 0, 21, 1)), DedupResult::Fenced);
    assert_eq!(deduplicate(&producers, &batch(1, 1, 1, 1)), DedupResult::New);
}

#[test]
fn sequence_after_the_maximum_continues_at_zero() {
    let mut producers = Producers::new(10, 1_000);
    // The producer is about to wrap around: its last batch ends at 2^31 - 3.
    let last = batch(1, 0, SEQUENCE_MAX - 4, 2);
    producers.record(
        &last,
        KnownBatch::new(&last, Lsn(0), Offset(0), Epoch(1), 0),
        &Transactions::default(),
    );
    record(&mut producers, &batch(1, 0, SEQUENCE_MAX - 2, 5), 1, 0);
    record(&mut producers, &batch(1, 0, 2, 1), 2, 0);
    assert_eq!(deduplicate(&producers, &batch(1, 0, 0, 1)), DedupResult::Mismatch);
    assert_eq!(deduplicate(&producers, &batch(1, 0, 4, 1)), DedupResult::Gap);
    assert_eq!(
        deduplicate(&producers, &batch(1, 0, SEQUENCE_MAX - 9, 2)),
        DedupResult::DuplicateForgotten
    );
}

#[test]
fn longest_idle_producer_is_evicted_first_and_checkpoint_restores_the_state() {
    let mut producers = Producers::new(3, 1_000);
    for producer in 1..=3 {
        record(&mut producers, &batch(producer, 0, 0, 1), producer, 0);
    }
    record(&mut producers, &batch(1, 0, 1, 1), 4, 10);
    record(&mut producers, &batch(4, 0, 0, 1), 5, 20);
    assert_eq!(
        deduplicate(&producers, &batch(2, 0, 1, 1)),
        DedupResult::Unknown,
        "the longest silent"
    );
    let mut again = Producers::new(3, 1_000);
    again.load(&producers.image());
    assert_eq!(again.image(), producers.image());
    record(&mut producers, &batch(4, 0, 1, 1), 6, 515);
    record(&mut producers, &batch(5, 0, 0, 1), 7, 1_015);
    let left: Vec<u64> = producers.image().pairs().flatten().map(|pair| pair.producer.0).collect();
    assert_eq!(left, [4, 5], "1 was silent for more than a second");
    assert_eq!(producers.len(), 2);
}

#[test]
fn clock_that_jumps_days_ahead_does_not_expire_recent_producers() {
    let mut producers = Producers::new(3, 1_000);
    for (lsn, producer) in (0..).zip([1, 2, 3, 4]) {
        record(&mut producers, &batch(producer, 0, 0, 1), lsn, 0);
    }
    record(&mut producers, &batch(3, 0, 1, 1), 4, 5_000);
    let is_remembered = |producers: &Producers| {
        matches!(deduplicate(producers, &batch(2, 0, 0, 1)), DedupResult::Duplicate(_))
            && producers.deduplicate(&batch(1, 0, 0, 1), true, &Account::Unknown)
                == DedupResult::Unknown
    };
    assert!(is_remembered(&producers));
    let mut loaded = Producers::new(3, 1_000);
    loaded.load(&producers.image());
    assert!(is_remembered(&loaded), "also after a restart");
    for producers in [&mut producers, &mut loaded] {
        record(producers, &batch(3, 0, 2, 1), 5, 5_400);
        assert!(is_remembered(producers));
        record(producers, &batch(3, 0, 3, 1), 6, 5_501);
        assert_eq!(producers.len(), 1, "time goes on from there");
        assert_eq!(
            producers.deduplicate(&batch(1, 0, 0, 1), true, &Account::Unknown),
            DedupResult::New
        );
    }
}

#[test]
fn batch_resent_in_a_later_epoch_is_found_by_its_previous_sequence() {
    let mut producers = Producers::new(2, 1_000);
    let deduplicate_resent = |producers: &Producers, info: &ProducerInfo, epoch, sequence| {
        producers.deduplicate_resequenced(
            info,
            PreviousSequence { epoch, sequence, has_older: false },
            &Account::Unknown,
        )
    };
    let new = batch(1, 1, 0, 3);
    assert_eq!(
        deduplicate_resent(&producers, &new, 0, 5),
        DedupResult::New,
        "nothing came, nothing is forgotten"
    );
    for (lsn, sequence) in (0..).zip([0, 3, 6, 9, 12, 15]) {
        record(&mut producers, &batch(1, 0, sequence, 3), lsn, 0);
    }
    let DedupResult::Duplicate(known) = deduplicate_resent(&producers, &new, 0, 12) else {
        panic!("it is there under its former stamp");
    };
    assert_eq!(known.lsn, Lsn(4));
    assert_eq!(deduplicate_resent(&producers, &new, 0, 0), DedupResult::DuplicateForgotten);
    assert_eq!(deduplicate_resent(&producers, &new, 0, 13), DedupResult::Mismatch);
    assert_eq!(deduplicate_resent(&producers, &batch(1, 1, 0, 2), 0, 12), DedupResult::Mismatch);
    assert_eq!(deduplicate_resent(&producers, &new, 0, 18), DedupResult::New, "it is the next");
    assert_eq!(
        deduplicate_resent(&producers, &new, 0, 21),
        DedupResult::New,
        "one before it has not come"
    );
    assert_eq!(
        deduplicate_resent(&producers, &batch(1, 1, 3, 3), 0, 21),
        DedupResult::Gap,
        "not the first"
    );
    let second = deduplicate_resent(&producers, &batch(1, 1, 3, 3), 0, 15);
    assert!(matches!(second, DedupResult::Duplicate(known) if known.lsn == Lsn(5)), "{second:?}");
    assert_eq!(
        deduplicate_resent(&producers, &batch(1, 3, 0, 3), 2, 0),
        DedupResult::New,
        "epoch 2 never came"
    );
    // The batch is appended, which ends the former epoch.
    let known = KnownBatch::new(&new, Lsn(9), Offset(90), Epoch(1), 0);
    producers.record(&new, known, &Transactions::default());
    assert_eq!(deduplicate(&producers, &batch(1, 0, 18, 3)), DedupResult::Fenced);
    assert_eq!(deduplicate_resent(&producers, &new, 0, 21), DedupResult::Duplicate(known));
    assert_eq!(deduplicate_resent(&producers, &batch(1, 1, 3, 3), 0, 24), DedupResult::New);
    assert_eq!(deduplicate_resent(&producers, &batch(1, 2, 0, 3), 0, 24), DedupResult::Unknown);
    // After producers were evicted, the batch may be a retry.
    for other in 2..5 {
        record(&mut producers, &batch(other, 0, 0, 1), 10 + other, 0);
    }
    assert_eq!(deduplicate_resent(&producers, &batch(1, 2, 0, 3), 1, 3), DedupResult::Unknown);
}

#[test]
fn resent_first_batch_is_unknown_once_its_producer_was_evicted() {
    let mut producers = Producers::new(2, 1_000);
    let (first, second) = (batch(1, 0, 0, 1), batch(1, 0, 1, 1));
    let again = |producers: &Producers, info: &ProducerInfo| {
        producers.deduplicate(info, true, &Account::Unknown)
    };
    assert_eq!(again(&producers, &first), DedupResult::New, "nothing was forgotten");
    record(&mut producers, &first, 1, 10);
    assert_eq!(again(&producers, &second), DedupResult::New);
    record(&mut producers, &batch(2, 0, 0, 1), 2, 20);
    record(&mut producers, &batch(3, 0, 0, 1), 3, 30);
    // Producer 1 was evicted, so its retry looks like the first batch of a new producer.
    assert_eq!(again(&producers, &first), DedupResult::Unknown);
    assert_eq!(
        deduplicate(&producers, &first),
        DedupResult::New,
        "but one that leaves for the first time is"
    );
    assert_eq!(again(&producers, &batch(3, 0, 1, 1)), DedupResult::New, "who is known goes on");
    assert_eq!(again(&producers, &batch(3, 1, 0, 1)), DedupResult::New, "also in a new epoch");
    // The result is the same after a restart.
    let mut loaded = Producers::new(2, 1_000);
    loaded.load(&producers.image());
    assert_eq!(again(&loaded, &first), DedupResult::Unknown);
    // The uncertainty ends once all batches from that time would have expired.
    record(&mut producers, &batch(3, 0, 1, 1), 4, 520);
    record(&mut producers, &batch(3, 0, 2, 1), 5, 1_010);
    assert_eq!(again(&producers, &first), DedupResult::Unknown);
    record(&mut producers, &batch(3, 0, 3, 1), 6, 1_011);
    assert_eq!(again(&producers, &first), DedupResult::New);
    // Lost batches count as evicted ones.
    producers.on_lost(1_020);
    assert_eq!(again(&producers, &first), DedupResult::Unknown);
}

#[test]
fn producer_info_is_read_from_the_batch_header_alone() {
    let mut builder = corelog_protocol::batch::BatchBuilder::new(1 << 16, 10);
    let record =
        corelog_protocol::batch::NewRecord { value: Some(&[1; 500]), ..Default::default() };
    builder.push(&record).unwrap();
    assert_eq!(ProducerInfo::read(P, builder.finish()), None);
    builder.set_producer(ProducerId(9), 3, 77);
    let batch = builder.finish().to_vec();
    let crc = u32::from_be_bytes(*batch.first_chunk().unwrap());
    let expected = ProducerInfo {
        partition: P,
        producer: ProducerId(9),
        epoch: 3,
        sequence: 77,
        record_count: 1,
        crc,
    };
    assert_eq!(ProducerInfo::read(P, &batch), Some(expected));
    assert_eq!(ProducerInfo::read(P, &batch[..44]), Some(expected));
    assert_eq!(ProducerInfo::read(P, &batch[..43]), None);
}

#[test]
fn batch_that_may_be_in_an_older_epoch_is_not_judged_by_a_later_one() {
    let mut producers = Producers::new(2, 1_000);
    record(&mut producers, &batch(1, 0, 0, 3), 0, 0);
    let later = PreviousSequence { epoch: 1, sequence: 0, has_older: true };
    assert_eq!(
        producers.deduplicate_resequenced(&batch(1, 2, 0, 3), later, &Account::Unknown),
        DedupResult::Unknown
    );
}

#[test]
fn every_evicted_id_stays_unknown_and_later_ids_stay_new_despite_wrong_clocks() {
    let mut producers = Producers::new(10, 1_000_000);
    // Every hundredth producer has a clock that is far ahead.
    let id = |number: u64| 1_000 * number + if number.is_multiple_of(100) { 1 << 50 } else { 0 };
    for number in 1..=5_000 {
        let first = batch(id(number), 0, 0, 1);
        if !number.is_multiple_of(100) {
            assert_eq!(
                producers.deduplicate(&first, true, &Account::Unknown),
                DedupResult::New,
                "{number}"
            );
        }
        record(&mut producers, &first, number, 0);
    }
    producers.load(&producers.image());
    for number in 1..=4_990 {
        assert_eq!(
            producers.deduplicate(&batch(id(number), 0, 0, 1), true, &Account::Unknown),
            DedupResult::Unknown
        );
    }
    assert_eq!(producers.counts().evicted, 4_990);
}

#[test]
fn evicted_ids_expire_although_evictions_never_stop() {
    let mut producers = Producers::new(2, 1_000);
    for number in 1..=400 {
        record(&mut producers, &batch(number, 0, 0, 1), number, 10 * number as i64);
    }
    assert_eq!(
        producers.deduplicate(&batch(1, 0, 0, 1), true, &Account::Unknown),
        DedupResult::New
    );
    assert_eq!(
        producers.deduplicate(&batch(301, 0, 0, 1), true, &Account::Unknown),
        DedupResult::Unknown
    );
}

#[test]
fn checkpoint_that_would_be_too_large_drops_older_batches_of_the_longest_idle_producers() {
    let mut producers = Producers::new(PRODUCERS_MAX, i64::MAX);
    let count = 60_000;
    // Large deltas produce large numbers to encode.
    let records = 1 << 28;
    for producer in 0..count {
        for number in 0..5 {
            let info = batch(producer, 0, number * records, records);
            let far = u64::from(number) << 30;
            producers.record(
                &info,
                KnownBatch::new(&info, Lsn(far), Offset(far), Epoch(far), 0),
                &Transactions::default(),
            );
        }
    }
    let image = producers.image();
    let checkpoint = CheckpointImage { producers: image.clone(), ..Default::default() };
    assert!(checkpoint::encode(&checkpoint).len() <= checkpoint::bytes_bound(0, count as usize, 0));
    producers.load(&image);
    let retry =
        |producer, number| deduplicate(&producers, &batch(producer, 0, number * records, records));
    assert_eq!(retry(0, 3), DedupResult::DuplicateForgotten);
    assert!(matches!(retry(0, 4), DedupResult::Duplicate(_)));
    assert!(matches!(retry(count - 1, 2), DedupResult::Duplicate(_)));
}

#[test]
fn producer_that_begins_in_the_middle_of_its_sequence_is_deduplicated_also_from_a_checkpoint() {
    let mut producers = Producers::new(10, 1_000);
    let first = batch(1, 3, 500, 2).without_crc();
    assert_eq!(deduplicate(&producers, &first), DedupResult::Unknown);
    let known = KnownBatch::new(&first, Lsn(4), Offset(40), Epoch(1), 0);
    producers.record(&first, known, &Transactions::default());
    let mut loaded = Producers::new(10, 1_000);
    loaded.load(&producers.image());
    for table in [&producers, &loaded] {
        assert_eq!(deduplicate(table, &batch(1, 3, 500, 2)), DedupResult::Duplicate(known));
        assert_eq!(deduplicate(table, &batch(1, 3, 500, 1)), DedupResult::Mismatch);
        assert_eq!(deduplicate(table, &batch(1, 3, 502, 1)), DedupResult::New);
        assert_eq!(deduplicate(table, &batch(1, 3, 498, 2)), DedupResult::DuplicateForgotten);
        assert_eq!(deduplicate(table, &batch(1, 4, 0, 1)), DedupResult::New);
        assert_eq!(deduplicate(table, &batch(1, 2, 0, 1)), DedupResult::Fenced);
    }
}

#[test]
fn idle_pairs_of_many_departed_clients_make_room_for_the_live_ones_of_a_new_client() {
    let mut producers = Producers::new(160, 10 * PRODUCER_RETRY_MS);
    let mut write = |id: u64, host: u8, time| {
        let owner = Account::of_client([10, 0, 0, host].into(), "pod");
        let announced = PairOwner { partition: P, producer: ProducerId(id), owner: owner.clone() };
        producers.announced = Some(announced);

        let info = batch(id, 0, 0, 1);
        let known = KnownBatch::new(&info, Lsn(id), Offset(id), Epoch(1), time);
        producers.record(&info, known, &Transactions::default());
        producers.by_age.owners().held_by(&owner)
    };
    for id in 0..160 {
        write(id.into(), id / 2, 0);
    }

    for count in 1..=10 {
        // The client's own producers come last, although they are evictable.
        let producer = ProducerId::draw_evictable(Wall(count as i64 * 64), 0);
        assert_eq!(write(producer.0, 255, PRODUCER_RETRY_MS + 1), count);
    }
}

#[test]
fn table_returns_the_memory_of_expired_producers_also_if_no_batch_follows() {
    let mut producers = Producers::new(10_000, 1_000);
    let at = |ms: u64| Monotonic(ms * 1_000_000);
    (0..5_000).for_each(|id| record(&mut producers, &batch(id, 0, 0, 1), id, 0));
    for sequence in 1..=3 {
        record(&mut producers, &batch(7, 0, sequence, 1), 5_000, 500 * i64::from(sequence));
    }
    assert!(producers.slots.is_sparse());

    producers.release_idle(at(5_000));
    assert!(!producers.slots.is_sparse());
    producers.release_idle(at(6_000));
    assert_eq!(deduplicate(&producers, &batch(7, 0, 4, 1)), DedupResult::New);
    producers.release_idle(at(6_001));
    assert_eq!(producers.len(), 0);
}
