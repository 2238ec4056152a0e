//! Tests that the files of expired segments are reused.

use corelog_base::planted::{self, Bug};

use super::rig::{Disk, P, Q, Rig, body, config};
use crate::Retention;

#[test]
fn header_of_a_recycled_file_does_not_overwrite_the_active_segment() {
    let mut rig = Rig::started(config(), Disk::new());
    rig.log.open_partition(P, Retention { bytes: Some(16 << 10), ..Retention::default() });
    let mut number = 0;
    while rig.log.counters().segments_recycled == 0 {
        rig.commit(P, &body(number, 6_000));
        rig.pass(1_000);
        number += 1;
        assert!(number < 100, "nothing is ever recycled");
    }
    let bounds = rig.log.partition(P).unwrap();
    let mut again = Rig::started(config(), rig.disk.after_power_cut(|_, _| false));
    assert_eq!(again.log.partition(P), Some(bounds));
    let (found, lost) = again.read_all(P, bounds.log_start.0);
    assert_eq!(lost, []);
    assert_eq!(found.len() as u64, bounds.next_offset.0 - bounds.log_start.0);
    let expected = |(offset, found): &(u64, Vec<u8>)| *found == body(*offset as u32, 6_000);
    assert!(found.iter().all(expected));
}

/// Erases a partition whose records are left only in the unwritten part of a reused file. Returns whether they survive.
fn survives_erasure_in_a_reused_file() -> bool {
    let mut rig = Rig::started(config(), Disk::new());
    let secret = body(1, 6_000);
    let has_secret = |rig: &Rig| {
        let mut files = rig.disk.files.values();
        files.any(|file| file.live.windows(64).any(|window| *window == secret[..64]))
    };
    rig.log.open_partition(P, Retention { bytes: Some(16 << 10), ..Retention::default() });
    while rig.log.counters().segments_recycled < 2 {
        rig.commit(P, &secret);
        rig.pass(1_000);
    }
    rig.log.delete_partition(P);
    let rolls = rig.log.counters().rolls;
    while rig.log.counters().rolls == rolls {
        rig.commit(Q, &body(2, 100));
    }
    assert!(has_secret(&rig));

    rig.call(|log, io| log.set_erasure(io, Some(1), 1 << 30));
    while rig.log.erasure_state().unwrap().bytes_left > 0 {
        rig.pass(100);
    }
    has_secret(&rig)
}

#[test]
fn erasure_removes_old_records_from_the_unwritten_part_of_a_reused_file() {
    assert!(!survives_erasure_in_a_reused_file());
    assert!(planted::with(Bug::ErasureSkipsReusedFiles, survives_erasure_in_a_reused_file));
}
