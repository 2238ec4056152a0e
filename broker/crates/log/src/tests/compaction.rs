//! Tests key compaction: which records are kept, and when tombstones are removed.

use corelog_base::planted::{self, Bug};
use corelog_protocol::batch::{BatchBuilder, BatchView, NewRecord};
use corelog_protocol::ids::Lsn;

use super::cleaning::settle;
use super::replica::leader;
use super::rig::{Disk, P, Rig, config};
use crate::{Compaction, LogConfig, Thinning};

const STRICT: Compaction = Compaction {
    lag_ms_min: 0,
    lag_ms_max: Some(5_000),
    tombstone_ms: 60_000,
    dirty_permille_min: 500,
    rewrite_every_ms: None,
};

fn put(rig: &mut Rig, key: u64, value: Option<&[u8]>) {
    let mut builder = BatchBuilder::new(1 << 20, 1);
    builder
        .push(&NewRecord { key: Some(&key.to_le_bytes()), value, ..NewRecord::default() })
        .unwrap();
    rig.commit(P, builder.finish());
}

/// Offsets of the records that a consumer reads from the beginning to the end.
fn offsets(rig: &mut Rig) -> Vec<u64> {
    let (found, lost) = rig.read_all(P, 0);
    assert_eq!(lost, []);
    let has_record = |body: &[u8]| BatchView::parse_stored(body).unwrap().records().count() > 0;
    found.into_iter().filter(|(_, body)| has_record(body)).map(|(offset, _)| offset).collect()
}

#[test]
fn latest_value_of_each_key_stays_at_its_offset() {
    // The small table holds three keys.
    for key_table_bytes in [1 << 20, 300] {
        let mut rig = Rig::started(LogConfig { key_table_bytes, ..config() }, Disk::new());
        rig.log.set_thinning(P, Some(Thinning::ByKey(STRICT)));
        for offset in 0..100 {
            put(&mut rig, if offset == 13 { 99 } else { offset % 10 }, Some(&[1; 2_000]));
        }
        settle(&mut rig, 30);
        let expected: Vec<_> = [13].into_iter().chain(90..100).collect();
        assert_eq!(offsets(&mut rig), expected);
        assert_eq!(rig.log.common.counters.records_compacted, 89);
        assert_eq!(offsets(&mut Rig::started(config(), rig.shut_down())), expected);
    }
}

#[test]
fn compaction_of_the_latest_value_is_caught() {
    let scenario = latest_value_of_each_key_stays_at_its_offset;
    assert!(
        planted::with(Bug::LatestValueCompacted, || std::panic::catch_unwind(scenario)).is_err()
    );
}

#[test]
fn without_a_greatest_lag_sealed_segments_are_compacted_and_then_left_alone() {
    let mut rig = Rig::fresh();
    rig.log.set_thinning(P, Some(Thinning::ByKey(Compaction { lag_ms_max: None, ..STRICT })));
    (0..100).for_each(|offset| put(&mut rig, offset % 2, Some(&[1; 3_000])));
    settle(&mut rig, 150);
    let (left, end) = (offsets(&mut rig), rig.log.next_lsn());
    assert!(left.len() < 14 && left.ends_with(&[98, 99]), "{left:?}");
    settle(&mut rig, 150);
    assert_eq!(rig.log.next_lsn(), end);
}

#[test]
fn partition_is_compacted_again_once_its_dirty_ratio_is_reached() {
    for (dirty_permille_min, is_compacted) in [(500, false), (100, true)] {
        let mut rig = Rig::fresh();
        let compaction = Compaction { lag_ms_max: None, dirty_permille_min, ..STRICT };
        rig.log.set_thinning(P, Some(Thinning::ByKey(compaction)));
        (0..100).for_each(|key| put(&mut rig, key, Some(&[1; 3_000])));
        settle(&mut rig, 150);

        // About a quarter of the partition is new, and supersedes its first segment.
        (0..35).for_each(|key| put(&mut rig, key, Some(&[2; 3_000])));
        settle(&mut rig, 150);
        assert_eq!(offsets(&mut rig)[0] > 0, is_compacted, "{dirty_permille_min}");
    }
}

#[test]
fn small_partition_is_compacted_within_the_active_segment_once_in_each_period() {
    for (rewrite_every_ms, left) in [(None, 6), (Some(1_000), 2)] {
        let mut rig = Rig::fresh();
        let compaction = Compaction { lag_ms_max: None, rewrite_every_ms, ..STRICT };
        rig.log.set_thinning(P, Some(Thinning::ByKey(compaction)));
        (0..6).for_each(|offset| put(&mut rig, offset % 2, Some(&[1; 100])));
        settle(&mut rig, 90);
        assert_eq!(offsets(&mut rig).len(), left);

        let end = rig.log.next_lsn();
        settle(&mut rig, 90);
        assert_eq!(rig.log.next_lsn(), end, "a compacted partition is left alone");
    }
}

#[test]
fn records_younger_than_the_least_lag_supersede_nothing() {
    let mut rig = Rig::fresh();
    rig.log.set_thinning(
        P,
        Some(Thinning::ByKey(Compaction {
            lag_ms_min: 40_000,
            lag_ms_max: Some(45_000),
            ..STRICT
        })),
    );
    for expected in [&[0][..], &[0, 1], &[1, 2]] {
        put(&mut rig, 1, Some(b"value"));
        settle(&mut rig, 30);
        assert_eq!(offsets(&mut rig), expected);
    }
}

#[test]
fn tombstone_goes_after_all_replicas_have_purged_and_the_grace_is_over() {
    let mut rig = leader(1);
    rig.log.set_thinning(P, Some(Thinning::ByKey(STRICT)));
    put(&mut rig, 1, Some(b"stays"));
    put(&mut rig, 2, Some(b"is deleted"));
    put(&mut rig, 2, None);
    settle(&mut rig, 100);
    assert_eq!(offsets(&mut rig), [0, 2]);
    rig.log.set_purged_by_followers(rig.log.purged_cycle().unwrap_or(Lsn(0)));
    settle(&mut rig, 55);
    assert_eq!(offsets(&mut rig), [0, 2]);
    settle(&mut rig, 20);
    assert_eq!(offsets(&mut rig), [0]);
    rig.stop();
}

#[test]
fn corrupt_batch_is_not_taken_for_a_compacted_one() {
    let mut rig = Rig::fresh();
    rig.log.set_thinning(P, Some(Thinning::ByKey(STRICT)));
    for key in [1, 1, 2, 3] {
        put(&mut rig, key, Some(b"value"));
    }
    settle(&mut rig, 30);
    let entry = rig.entry(Lsn(3)).unwrap();
    let (name, at) = rig.disk.locate(&entry);
    rig.disk.flip(&name, at + 21);
    assert_eq!(rig.read_all(P, 0).1.first().map(|lost| lost.0), Some(2));
}

#[test]
fn forced_compaction_of_a_tiny_table_takes_at_most_twice_the_space_of_a_plain_topic() {
    let run = |policy: Option<Compaction>| {
        let config =
            LogConfig { segment_bytes: 64 << 20, segment_bytes_first: 1 << 20, ..config() };
        let mut rig = Rig::started(config, Disk::new());
        rig.log.set_thinning(P, policy.map(Thinning::ByKey));
        let mut peak_bytes = 0;
        for value in 0..60 {
            put(&mut rig, 1, Some(&[value]));
            rig.pass(1_000);
            peak_bytes = peak_bytes.max(rig.disk.files.values().map(|file| file.live.len()).sum());
            assert_eq!(rig.disk.files.keys().find(|name| name.ends_with(".new")), None);
        }
        (peak_bytes, rig.log.counters().clone())
    };
    let ((plain_bytes, _), (compacted_bytes, counters)) = (run(None), run(Some(STRICT)));
    assert!(counters.rolls >= 6, "{counters:?}");
    assert!(compacted_bytes <= 2 * plain_bytes, "{compacted_bytes} against {plain_bytes}");
    let written = counters.bytes_data
        + counters.bytes_padding
        + counters.bytes_header
        + counters.bytes_footer
        + counters.bytes_rewritten;
    assert!((1..=written).contains(&counters.bytes_reclaimed), "{counters:?}");
}
