//! Model of a compacted partition with transactions: one key, one transactional producer, and records without a
//! transaction between its batches. Every replica cleans at its own pace, and a follower that lags gets gaps.
//!
//! A read-committed consumer filters as Kafka's clients do. It skips the producer's batches from the start of an aborted
//! range up to the next abort marker that it sees. LSNs serve as offsets.

use stateright::{Model, Property};

use super::Outcome;

/// The bounds of an exploration, and its planted bug.
#[derive(Clone, Copy, Debug)]
pub struct Compaction {
    /// Length of the log: at most eight.
    pub entries: usize,
    /// How many times the follower takes over.
    pub failovers: u8,
    pub planted: Option<Error>,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    CompactionBeyondStableOffset,
    AbortedRecordSupersedes,
    RangesMissingInCheckpoint,
    RangeDroppedBeforeFollowers,
    AbortMarkerDroppedEarly,
    StableOffsetTooHigh,
}

impl Error {
    pub const ALL: [Self; 6] = [
        Self::CompactionBeyondStableOffset,
        Self::AbortedRecordSupersedes,
        Self::RangesMissingInCheckpoint,
        Self::RangeDroppedBeforeFollowers,
        Self::AbortMarkerDroppedEarly,
        Self::StableOffsetTooHigh,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Entry {
    /// A record outside a transaction.
    Plain,
    Transactional,
    Marker(Outcome),
    Checkpoint(Fold),
    Gap,
}

/// The state that a replica derives from its entries, and that a checkpoint carries.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Fold {
    /// First offset of the open transaction.
    open: Option<u8>,
    /// For each first offset of an aborted range, the offset of its marker.
    aborted: [Option<u8>; 8],
    /// Entries below this offset may be cleaned.
    compaction_point: u8,
}

impl Fold {
    fn of(log: &[Entry]) -> Self {
        let mut fold = Self::default();
        for (offset, entry) in (0..).zip(log) {
            match *entry {
                Entry::Transactional => fold.open = fold.open.or(Some(offset)),
                Entry::Marker(outcome) => {
                    if let (Some(first), Outcome::Abort) = (fold.open.take(), outcome) {
                        fold.aborted[usize::from(first)] = Some(offset);
                    }
                }
                Entry::Checkpoint(image) => fold = image,
                Entry::Plain | Entry::Gap => {}
            }
        }
        fold
    }

    /// Whether an aborted range contains this offset. A range includes its marker.
    fn is_in_range(&self, offset: usize) -> bool {
        self.aborted[..=offset].iter().flatten().any(|marker| offset <= usize::from(*marker))
    }

    fn is_aborted(&self, log: &[Entry], offset: usize) -> bool {
        log[offset] == Entry::Transactional && self.is_in_range(offset)
    }
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
struct Replica {
    log: Vec<Entry>,
    /// The replica serves reads once it has this many entries, which is how many its leader had when it sent a gap.
    serves_at: usize,
}

/// Entries are committed as soon as they are appended, because the cleaning model already covers uncommitted ones.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// The log as it was appended.
    original: Vec<Entry>,
    /// The leader comes first.
    replicas: [Replica; 2],
    failovers: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Append(Entry),
    /// The follower gets its next entry.
    Copy,
    Clean {
        replica: usize,
        offset: usize,
    },
    FailOver,
}

impl Compaction {
    pub const SMALL: Self = Self { entries: 6, failovers: 1, planted: None };
    pub const LARGE: Self = Self { entries: 7, ..Self::SMALL };

    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    /// The leader's next checkpoint. It drops the ranges whose records every replica has purged.
    fn checkpoint(&self, state: &State) -> Fold {
        let end = state.original.len() as u8;
        let mut fold = Fold::of(&state.replicas[0].log);
        let stable = fold.open.filter(|_| !self.has(Error::CompactionBeyondStableOffset));
        fold.compaction_point = stable.unwrap_or(end);
        let asked = if self.has(Error::RangeDroppedBeforeFollowers) { 1 } else { 2 };
        for (first, range) in fold.aborted.iter_mut().enumerate() {
            let Some(marker) = range.map(usize::from) else { continue };
            let has_purged = |replica: &Replica| {
                replica
                    .log
                    .get(first..=marker)
                    .is_some_and(|log| !log.contains(&Entry::Transactional))
            };
            if state.replicas[..asked].iter().all(has_purged)
                || self.has(Error::RangesMissingInCheckpoint)
            {
                *range = None;
            }
        }
        fold
    }

    /// The cleaner acts on the latest checkpoint alone, since a follower's own fold is incomplete while it gets gaps.
    fn may_clean(&self, log: &[Entry], offset: usize) -> bool {
        let latest = log.iter().rposition(|entry| matches!(entry, Entry::Checkpoint(_)));
        let fold = Fold::of(&log[..latest.map_or(0, |latest| latest + 1)]);
        let end = usize::from(fold.compaction_point);
        let supersedes = |later: usize| {
            matches!(log[later], Entry::Plain | Entry::Transactional)
                && (!fold.is_aborted(log, later) || self.has(Error::AbortedRecordSupersedes))
        };
        offset < end
            && match log[offset] {
                Entry::Gap => false,
                Entry::Plain | Entry::Transactional => {
                    fold.is_aborted(log, offset) || (offset + 1..end).any(supersedes)
                }
                Entry::Marker(Outcome::Abort) => {
                    !fold.is_in_range(offset) || self.has(Error::AbortMarkerDroppedEarly)
                }
                Entry::Marker(Outcome::Commit) | Entry::Checkpoint(_) => true,
            }
    }

    /// The offset of the last record that a read-committed consumer gets from this log.
    fn consumed(&self, log: &[Entry]) -> Option<usize> {
        let fold = Fold::of(log);
        let excess = usize::from(self.has(Error::StableOffsetTooHigh));
        let stable = fold.open.map_or(log.len(), |first| usize::from(first) + excess);
        let (mut is_skipping, mut last) = (false, None);
        for (offset, entry) in log[..stable].iter().enumerate() {
            is_skipping |= fold.aborted[offset].is_some();
            match entry {
                Entry::Plain => last = Some(offset),
                Entry::Transactional if !is_skipping => last = Some(offset),
                Entry::Marker(Outcome::Abort) => is_skipping = false,
                _ => {}
            }
        }
        last
    }
}

/// The offset of the last committed record before any open transaction. Uses no checkpoint.
fn expected(original: &[Entry]) -> Option<usize> {
    let mut last = None;
    for (offset, entry) in original.iter().enumerate() {
        let outcome = original[offset..].iter().find(|later| matches!(later, Entry::Marker(_)));
        match (entry, outcome) {
            (Entry::Transactional, None) => break,
            (Entry::Transactional, Some(Entry::Marker(Outcome::Commit))) | (Entry::Plain, _) => {
                last = Some(offset)
            }
            _ => {}
        }
    }
    last
}

impl Model for Compaction {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        let [leader, follower] = &state.replicas;
        if leader.log.len() < self.entries {
            let checkpoint = Entry::Checkpoint(self.checkpoint(state));
            actions.extend([Entry::Plain, Entry::Transactional, checkpoint].map(Action::Append));
            if Fold::of(&leader.log).open.is_some() {
                let markers = [Outcome::Commit, Outcome::Abort].map(Entry::Marker);
                actions.extend(markers.map(Action::Append));
            }
        }
        if follower.log.len() < leader.log.len() {
            actions.push(Action::Copy);
        } else if state.failovers < self.failovers {
            actions.push(Action::FailOver);
        }
        for (replica, Replica { log, .. }) in state.replicas.iter().enumerate() {
            let offsets = (0..log.len()).filter(|offset| self.may_clean(log, *offset));
            actions.extend(offsets.map(|offset| Action::Clean { replica, offset }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let [leader, follower] = &mut state.replicas;
        match action {
            Action::Append(entry) => {
                state.original.push(entry);
                leader.log.push(entry);
            }
            Action::Copy => {
                let entry = leader.log[follower.log.len()];
                follower.log.push(entry);
                if entry == Entry::Gap {
                    follower.serves_at = leader.log.len();
                }
            }
            Action::Clean { replica, offset } => state.replicas[replica].log[offset] = Entry::Gap,
            Action::FailOver => {
                state.failovers += 1;
                state.replicas.swap(0, 1);
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always(
                "T2: a read-committed consumer ends with the last committed record",
                |model, state| {
                    state.replicas.iter().all(|Replica { log, serves_at }| {
                        log.len() < *serves_at
                            || model.consumed(log) == expected(&state.original[..log.len()])
                    })
                },
            ),
            Property::<Self>::sometimes(
                "an aborted record and its marker leave all replicas",
                |_, state| {
                    let aborted = [Entry::Transactional, Entry::Marker(Outcome::Abort)];
                    let is_clean = |replica: &Replica| replica.log.starts_with(&[Entry::Gap; 2]);
                    state.original.starts_with(&aborted) && state.replicas.iter().all(is_clean)
                },
            ),
        ]
    }
}
