//! Tests corrupt transaction entries. A broker may refuse to serve records, but never exposes an aborted one.

use std::ops::Range;

use corelog_base::io::time::Nanos;
use corelog_protocol::ErrorCode;
use corelog_protocol::entry::{ENTRY_ALIGNMENT, ENTRY_HEADER_BYTES, EntryHeader, EntryKind};
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{TopicSettings, TransactionProducers, TransactionWrite};

use super::producer::Producer;
use super::reader::FILLER_BYTES;
use super::scene::{MOMENT, Scene};

/// Each transaction has five entries: `Join`, a batch, `End`, a marker and `Done`.
const ENTRY_COUNT: usize = 5;
/// Each entry by itself, and the entries that share a block.
const DAMAGES: [Range<usize>; 7] = [0..1, 1..2, 2..3, 3..4, 4..5, 0..2, 2..5];

#[derive(Clone, Copy, Debug)]
struct Case {
    /// The outcomes of two transactions of one producer.
    commits: [bool; 2],
    /// The index of the damaged transaction.
    damaged: usize,
    /// The position of the damage within each entry.
    byte: usize,
    /// Number of large records after the transactions.
    filler_count: usize,
}

fn cases(filler_count: usize) -> Vec<(Case, Range<usize>)> {
    let mut cases = Vec::new();
    for commits in [[true, false], [false, true]] {
        for (damaged, byte) in [(0, 20), (0, ENTRY_HEADER_BYTES), (1, ENTRY_HEADER_BYTES)] {
            let case = Case { commits, damaged, byte, filler_count };
            cases.extend(DAMAGES.map(|entries| (case, entries)));
        }
    }
    cases
}

/// Runs the transactions in lane 2, and restarts its leader with the damage.
fn run(scene: &mut Scene, case: Case, entries: Range<usize>) -> Producer {
    let (mut producer, partition) = (scene.producer(), scene.partitions[1]);
    for commit in case.commits {
        scene.write(&mut producer, partition, if commit { "committed" } else { "aborted" });
        scene.try_end(&mut producer, commit).unwrap();
        scene.pass(MOMENT);
    }
    (0..case.filler_count).for_each(|_| scene.produce(partition, &"x".repeat(FILLER_BYTES)));
    scene.produce(partition, "last");
    scene.pass(MOMENT);
    let first = case.damaged * ENTRY_COUNT;
    restart_with_damage(scene, first + entries.start..first + entries.end, case.byte);
    producer
}

/// Restarts the leader of lane 2 with this byte damaged in some entries, which are numbered starting at its first
/// transaction.
fn restart_with_damage(scene: &mut Scene, entries: Range<usize>, byte: usize) {
    let partition = scene.partitions[1];
    let broker = scene.leader(partition);
    // Wait until the manifest excludes these entries from a journal replay, which would undo the damage.
    scene.pass(Nanos::from_secs(6));
    scene.cluster.kill(broker);
    let is_of_transaction = |entry: EntryHeader| {
        let is_batch = entry.kind == EntryKind::Batch && entry.partition == partition;
        entry.lane == LaneId(2) && (is_batch || entry.kind == EntryKind::Transaction)
    };
    let files = &mut scene.cluster.world(broker).files;
    let bytes = files
        .iter_mut()
        .find(|(file, _)| file.relative.starts_with("lanes/2/") && file.relative.ends_with(".seg"))
        .unwrap()
        .1;
    let starts = (0..bytes.len()).step_by(ENTRY_ALIGNMENT);
    let starts =
        starts.filter(|at| EntryHeader::decode(&bytes[*at..]).is_ok_and(is_of_transaction));
    let starts: Vec<_> = starts.take(entries.end).collect();
    for start in &starts[entries] {
        bytes[start + byte..][..4].iter_mut().for_each(|byte| *byte ^= 0x55);
    }
    scene.restart(broker);
}

/// Without a journal, each step of a transaction has its own write group, so that one step can be lost by itself.
fn lone_broker() -> Scene {
    Scene::with_shards(&[1], TopicSettings::unlimited(3), |config| {
        (config.log.lanes_per_shard, config.journal_bytes) = (3, None);
    })
}

#[test]
fn broker_without_replicas_shows_no_aborted_record_and_loses_only_what_is_corrupt() {
    let mut failures = Vec::new();
    for (case, entries) in cases(0) {
        let mut scene = lone_broker();
        let (mut producer, partition) =
            (run(&mut scene, case, entries.clone()), scene.partitions[1]);
        let first = scene.read_at(0, partition);
        // An operator ends a transaction whose outcome is lost.
        scene.call(partition, &TransactionProducers { partition, abort: producer.id }).unwrap();
        scene.pass(MOMENT);
        scene.write(&mut producer, partition, "next");
        scene.commit(&mut producer);
        scene.pass(MOMENT);
        let values = scene.read_at(0, partition).values;
        // A corrupt header also destroys the later entries in its block.
        let is_header = case.byte < ENTRY_HEADER_BYTES;
        let loses_batch = entries.contains(&1) || is_header && entries.start == 0;
        let loses_outcome = entries.start == 2 && (is_header || entries.contains(&3));
        let is_lost = case.commits[case.damaged] && (loses_batch || loses_outcome);
        if values != ["committed", "last", "next"][usize::from(is_lost)..]
            || !values.starts_with(&first.values)
        {
            failures.push(format!("{case:?}, entries {entries:?}: {values:?}"));
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn replica_knows_each_outcome_again_after_the_repair_of_its_corrupt_entries() {
    let mut failures = Vec::new();
    // With the fillers, the damage is in a sealed segment.
    for (case, entries) in [cases(0), cases(40)].concat() {
        let mut scene = Scene::new();
        run(&mut scene, case, entries.clone());

        for broker in 0..3 {
            let values = scene.read_at(broker, scene.partitions[1]).values;
            if values != ["committed", "last"] {
                failures
                    .push(format!("{case:?}, entries {entries:?}, broker {broker}: {values:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn retry_of_an_atomic_write_with_corrupt_entries_is_neither_stored_again_nor_called_aborted() {
    let mut failures = Vec::new();
    let damages = DAMAGES.into_iter().chain(std::iter::once(0..ENTRY_COUNT));
    let cases = damages.flat_map(|entries| [(entries.clone(), 20), (entries, ENTRY_HEADER_BYTES)]);
    for (entries, byte) in cases {
        for earlier_count in [0, 1] {
            let (mut scene, mut producer) = (lone_broker(), Producer::atomic(7));
            let partition = scene.partitions[1];
            let mut write = |number: usize, text, sent_before| TransactionWrite {
                atomic_number: number as u64,
                sent_before,
                ..producer.write(&[(partition, text)])
            };
            for number in 1..=earlier_count {
                scene.call(partition, &write(number, "earlier", false)).unwrap();
            }
            let damaged = write(earlier_count + 1, "damaged", false);
            scene.call(partition, &damaged).unwrap();
            scene.produce(partition, "last");
            scene.pass(MOMENT);
            let first = earlier_count * ENTRY_COUNT;
            restart_with_damage(&mut scene, first + entries.start..first + entries.end, byte);

            let retry = TransactionWrite { sent_before: true, ..damaged };
            let answer = scene.call(partition, &retry).map(drop);
            // Once the producer has written again, the lane can tell that a retry is the first copy to arrive.
            scene.call(partition, &write(3, "next", false)).unwrap();
            scene.call(partition, &write(4, "retried", true)).unwrap();
            let values = scene.read_at(0, partition).values;
            let is_true = matches!(answer, Ok(()) | Err(ErrorCode::DuplicateForgotten));
            if !is_true || !values.ends_with(&["last", "next", "retried"].map(String::from)) {
                let case = format!("{earlier_count} earlier, entries {entries:?}, byte {byte}");
                failures.push(format!("{case}: {answer:?}, {values:?}"));
            }
        }
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
