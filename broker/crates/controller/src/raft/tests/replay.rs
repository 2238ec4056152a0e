//! Replay of records from disk.

use bytes::Bytes;

use crate::raft::members::ReplicaId;
use crate::raft::*;

fn snapshot(index: u64, term: u64) -> Record {
    let members = Members::of_voters(&[ReplicaId(1)]);
    Record::Snapshot(Snapshot { index, term, members, image: Bytes::from_static(b"state") })
}

fn entry(index: u64, term: u64) -> Record {
    let payload = Payload::Command(Bytes::from_static(b"do"));
    Record::Entry { commit: 1, entry: LogEntry { index, term, payload } }
}

fn hard(term: u64, vote: u64, commit: u64) -> Record {
    let vote = ReplicaId::checked(vote).ok();
    Record::HardState(HardState { term, vote, commit })
}

/// (snapshot index, (index, term) of each entry after the snapshot, hard state).
type Folded = (u64, Vec<(u64, u64)>, HardState);

fn fold(records: &[Record]) -> Result<Folded, ReplayError> {
    let mut fold = LogReplay::default();
    records.iter().for_each(|record| fold.on_record(&record.encode()));
    fold.finish().map(|recovered| {
        let log = recovered.log.iter().map(|entry| (entry.index, entry.term)).collect();
        (recovered.snapshot.map_or(0, |snapshot| snapshot.index), log, recovered.hard)
    })
}

fn state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote: ReplicaId::checked(vote).ok(), commit }
}

/// Entries 2 to 4 of term 1, and then these records.
fn after_entry_4(more: &[Record]) -> Vec<Record> {
    [&[snapshot(1, 1), hard(1, 1, 1), entry(2, 1), entry(3, 1), entry(4, 1)], more].concat()
}

#[test]
fn later_entry_with_another_term_replaces_the_tail() {
    let records = after_entry_4(&[hard(2, 2, 2), entry(3, 2)]);
    assert_eq!(fold(&records), Ok((1, vec![(2, 1), (3, 2)], state(2, 2, 2))));
}

#[test]
fn repeated_entry_does_not_truncate_the_log() {
    // A checkpoint at 2, interrupted by a crash before it rewrote entry 4.
    let records = after_entry_4(&[snapshot(2, 1), hard(1, 1, 2), entry(3, 1)]);
    assert_eq!(fold(&records), Ok((2, vec![(3, 1), (4, 1)], state(1, 1, 2))));
}

#[test]
fn snapshot_that_does_not_match_replaces_the_whole_log() {
    let records =
        [snapshot(1, 1), hard(1, 0, 1), entry(2, 1), entry(3, 1), hard(4, 2, 1), snapshot(3, 3)];
    assert_eq!(fold(&records), Ok((3, vec![], state(4, 2, 3))));
    let late = [snapshot(5, 1), hard(1, 0, 5), entry(6, 1), snapshot(3, 1)];
    assert_eq!(fold(&late), Ok((5, vec![(6, 1)], state(1, 0, 5))), "an old one changes nothing");
}

#[test]
fn entries_left_from_deleted_segments_are_skipped() {
    let records = [
        entry(8, 2),
        entry(9, 2),
        entry(5, 3),
        entry(6, 3),
        snapshot(5, 3),
        hard(3, 1, 5),
        entry(6, 3),
    ];
    assert_eq!(fold(&records), Ok((5, vec![(6, 3)], state(3, 1, 5))));
}

#[test]
fn commit_index_is_limited_to_the_end_of_the_log() {
    let records = [snapshot(1, 1), hard(7, 1, 90), entry(2, 7)];
    assert_eq!(fold(&records), Ok((1, vec![(2, 7)], state(7, 1, 2))));
}

#[test]
fn interrupted_first_start_replays_without_a_vote() {
    assert_eq!(fold(&[snapshot(1, 1)]), Ok((1, vec![], state(1, 0, 1))));
    assert!(LogReplay::default().is_empty());
    assert_eq!(fold(&[hard(3, 2, 0)]), Ok((0, vec![], state(3, 2, 0))), "not joined, but voted");
}

#[test]
fn impossible_records_are_refused() {
    let gap = [snapshot(1, 1), entry(2, 1), entry(4, 1)];
    assert_eq!(fold(&gap), Err(ReplayError::MissingEntries { expected: 3, found: 4 }));
    assert_eq!(fold(&[entry(4, 1)]), Err(ReplayError::NoSnapshot));
    let fell = [snapshot(1, 3), entry(2, 2)];
    assert_eq!(fold(&fell), Err(ReplayError::TermDecreased { index: 2 }));
    let mut fold = LogReplay::default();
    fold.on_record(&snapshot(1, 1).encode());
    fold.on_record(b"rubbish");
    assert_eq!(fold.salvage().0.map(|snapshot| snapshot.index), Some(1), "to be looked at");
    assert_eq!(fold.finish(), Err(ReplayError::BadRecord));
}
