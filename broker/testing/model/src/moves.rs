//! One partition moves from a source lane to a target lane, while a producer and a transaction write to it.
//!
//! The producer is idempotent, and may resend any record to either lane at any time. The mover's messages stay deliverable
//! forever, which covers its crashes, delays and duplicates. Each lane has its own, lagging view of the metadata.
//! `README.md` lists the rules.

use std::collections::BTreeSet;

use stateright::{Model, Property};

const ATTEMPTS: u8 = 2;

#[derive(Clone, Copy, Debug)]
pub struct Move {
    /// Number of records that the idempotent producer writes.
    pub records: u8,
    pub has_transaction: bool,
    pub planted: Option<Error>,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    SwitchIgnoresAttempt,
    HandoverBeforeCommit,
    HandoverBeforeEnd,
    LateHandover,
    ForgetsProducers,
    RestartsWithOldView,
    ReopensByTimeout,
    PointAcrossSwitch,
    CopiesOpenTransaction,
    HandoverDuringTransaction,
    AdmitsTransactionWhileSealed,
}

impl Error {
    pub const ALL: [Self; 11] = [
        Self::SwitchIgnoresAttempt,
        Self::HandoverBeforeCommit,
        Self::HandoverBeforeEnd,
        Self::LateHandover,
        Self::ForgetsProducers,
        Self::RestartsWithOldView,
        Self::ReopensByTimeout,
        Self::PointAcrossSwitch,
        Self::CopiesOpenTransaction,
        Self::HandoverDuringTransaction,
        Self::AdmitsTransactionWhileSealed,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Phase {
    Copying,
    Sealed,
    Switched,
    Canceled,
}

/// The content of one offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
enum Entry {
    /// The producer's record with this sequence.
    Record(u8),
    Transactional,
    Marker {
        is_commit: bool,
    },
    /// An empty batch, which stands in for a marker or an aborted record in the target.
    Empty,
}

/// The source's final report in one attempt.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Handover {
    attempt: u8,
    end: u8,
    next_sequence: u8,
}

/// A record with its offset.
type Stored = (u8, Entry);

/// A restore point. The lanes take their cuts in any order, and the metadata is read last.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
enum Point {
    Cutting { acked: BTreeSet<Stored>, was_switched: bool, cuts: [Option<BTreeSet<Stored>>; 2] },
    Done { is_complete: bool },
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    /// Each committed phase after the first, with its attempt. A view is a prefix of this list, given by its length.
    metadata: Vec<(Phase, u8)>,
    source_view: usize,
    target_view: usize,
    source: Vec<Entry>,
    committed: usize,
    target: Vec<Entry>,
    /// The sequence that the target expects from the producer.
    next_sequence: u8,
    handovers: BTreeSet<Handover>,
    /// The attempts in which the target has proposed the switch.
    proposals: BTreeSet<u8>,
    acked: BTreeSet<Stored>,
    point: Option<Point>,
    has_failed_over: bool,
    has_timed_out: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Decide(Phase),
    SourceLearns,
    TargetLearns,
    /// The source gets a new leader, whose log has this many entries.
    FailOver(usize),
    Restart,
    TimeOut,
    Produce,
    BeginTransaction,
    EndTransaction {
        is_commit: bool,
    },
    Commit,
    Acknowledge,
    SendHandover,
    Import,
    ReceiveHandover(Handover),
    ProduceToTarget,
    BeginPoint,
    Cut(usize),
    StorePoint,
}

impl State {
    fn phase_in(&self, view: usize) -> (Phase, u8) {
        self.metadata[..view].last().copied().unwrap_or((Phase::Copying, 0))
    }

    fn phase(&self) -> (Phase, u8) {
        self.phase_in(self.metadata.len())
    }

    fn is_switched(&self) -> bool {
        self.phase().0 == Phase::Switched
    }

    fn committed_source(&self) -> &[Entry] {
        &self.source[..self.committed]
    }

    /// The records that a read-committed consumer gets from the lane that the metadata names.
    fn readable(&self) -> BTreeSet<Stored> {
        if self.is_switched() { in_target(&self.target) } else { in_source(&self.source) }
    }
}

fn outcome(log: &[Entry]) -> Option<bool> {
    log.iter().find_map(|entry| match entry {
        Entry::Marker { is_commit } => Some(*is_commit),
        _ => None,
    })
}

fn has_open_transaction(log: &[Entry]) -> bool {
    log.contains(&Entry::Transactional) && outcome(log).is_none()
}

fn record_count(log: &[Entry]) -> u8 {
    log.iter().filter(|entry| matches!(entry, Entry::Record(_))).count() as u8
}

fn in_source(log: &[Entry]) -> BTreeSet<Stored> {
    let mut records = in_target(log);
    records.retain(|(_, entry)| *entry != Entry::Transactional || outcome(log) == Some(true));
    records
}

/// The target has no markers, so all of its records count as committed.
fn in_target(log: &[Entry]) -> BTreeSet<Stored> {
    let is_record = |(_, entry): &Stored| matches!(entry, Entry::Record(_) | Entry::Transactional);
    (0..).zip(log.iter().copied()).filter(is_record).collect()
}

impl Move {
    pub const SMALL: [Self; 2] = [
        Self { records: 2, has_transaction: false, planted: None },
        Self { records: 0, has_transaction: true, planted: None },
    ];
    pub const LARGE: Self = Self { records: 1, has_transaction: true, planted: None };

    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    /// Applies a command of the controller, if it is valid.
    fn decide(&self, state: &mut State, next: Phase) -> Option<()> {
        let (phase, attempt) = state.phase();
        let is_proposed = state.proposals.contains(&attempt)
            || self.has(Error::SwitchIgnoresAttempt) && !state.proposals.is_empty();
        let attempt = match (phase, next) {
            (Phase::Copying, Phase::Sealed) if attempt < ATTEMPTS => attempt + 1,
            (Phase::Sealed, Phase::Switched) if is_proposed => attempt,
            (Phase::Sealed, Phase::Copying) | (Phase::Copying | Phase::Sealed, Phase::Canceled) => {
                attempt
            }
            _ => return None,
        };
        state.metadata.push((next, attempt));
        Some(())
    }

    /// Runs an action of the source's leader, if it is possible.
    fn at_source(&self, state: &mut State, action: Action) -> Option<()> {
        let (phase, attempt) = state.phase_in(state.source_view);
        let is_open = matches!(phase, Phase::Copying | Phase::Canceled) || state.has_timed_out;
        let is_sealed = phase == Phase::Sealed;
        let is_draining = is_sealed && has_open_transaction(&state.source);
        let sequence = record_count(&state.source);

        match action {
            Action::TimeOut if is_sealed && self.has(Error::ReopensByTimeout) => {
                state.has_timed_out = true
            }
            Action::Produce if (is_open || is_draining) && sequence < self.records => {
                state.source.push(Entry::Record(sequence))
            }
            Action::BeginTransaction
                if (is_open || is_sealed && self.has(Error::AdmitsTransactionWhileSealed))
                    && self.has_transaction
                    && !state.source.contains(&Entry::Transactional) =>
            {
                state.source.push(Entry::Transactional)
            }
            Action::EndTransaction { is_commit } if has_open_transaction(&state.source) => {
                state.source.push(Entry::Marker { is_commit })
            }
            Action::Commit if state.committed < state.source.len() => state.committed += 1,
            Action::Acknowledge => state.acked.extend(in_source(state.committed_source())),
            Action::SendHandover
                if is_sealed
                    && (!is_draining || self.has(Error::HandoverDuringTransaction))
                    && (state.committed == state.source.len()
                        || self.has(Error::HandoverBeforeCommit)) =>
            {
                let log = &state.source[..self.stable_end(state)];
                let (end, next_sequence) = (log.len() as u8, record_count(log));
                state.handovers.insert(Handover { attempt, end, next_sequence });
            }
            _ => return None,
        }
        Some(())
    }

    fn stable_end(&self, state: &State) -> usize {
        let log = state.committed_source();
        let is_held = has_open_transaction(log) && !self.has(Error::CopiesOpenTransaction);
        let first = log.iter().position(|entry| *entry == Entry::Transactional);
        first.filter(|_| is_held).unwrap_or(log.len())
    }

    /// Runs an action of the target's leader, if it is possible.
    fn at_target(&self, state: &mut State, action: Action) -> Option<()> {
        let (phase, attempt) = state.phase_in(state.target_view);
        let is_running = matches!(phase, Phase::Copying | Phase::Sealed);
        let end = state.target.len();

        match action {
            Action::Import if is_running && end < self.stable_end(state) => {
                let is_aborted = outcome(state.committed_source()) == Some(false);
                state.target.push(match state.source[end] {
                    Entry::Marker { .. } => Entry::Empty,
                    Entry::Transactional if is_aborted => Entry::Empty,
                    entry => entry,
                });
            }
            Action::ReceiveHandover(handover)
                if (phase, attempt) == (Phase::Sealed, handover.attempt)
                    && (end == usize::from(handover.end) || self.has(Error::HandoverBeforeEnd)) =>
            {
                if !self.has(Error::ForgetsProducers) {
                    state.next_sequence = handover.next_sequence;
                }
                state.proposals.insert(attempt);
            }
            Action::ReceiveHandover(handover) if is_running && self.has(Error::LateHandover) => {
                state.next_sequence = handover.next_sequence
            }
            Action::ProduceToTarget
                if phase == Phase::Switched && state.next_sequence < self.records =>
            {
                let record = Entry::Record(state.next_sequence);
                state.target.push(record);
                state.acked.insert((end as u8, record));
                state.next_sequence += 1;
            }
            _ => return None,
        }
        Some(())
    }

    fn advance_point(&self, state: &mut State, action: Action) -> Option<()> {
        let is_switched = state.is_switched();
        let logs = [in_source(state.committed_source()), in_target(&state.target)];
        match (action, &mut state.point) {
            (Action::BeginPoint, None) => {
                let acked = state.acked.clone();
                state.point =
                    Some(Point::Cutting { acked, was_switched: is_switched, cuts: [None, None] });
            }
            (Action::Cut(lane), Some(Point::Cutting { cuts, .. })) if cuts[lane].is_none() => {
                cuts[lane] = Some(logs[lane].clone())
            }
            (
                Action::StorePoint,
                Some(Point::Cutting { acked, was_switched, cuts: [Some(source), Some(target)] }),
            ) => {
                let is_void = is_switched != *was_switched && !self.has(Error::PointAcrossSwitch);
                let restored = if is_switched { target } else { source };
                let is_complete = is_void || acked.is_subset(restored);
                state.point = Some(Point::Done { is_complete });
            }
            _ => return None,
        }
        Some(())
    }
}

impl Model for Move {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        use Action::*;
        let phases = [Phase::Copying, Phase::Sealed, Phase::Switched, Phase::Canceled];
        actions.extend(phases.map(Decide));
        actions.extend([SourceLearns, TargetLearns, Restart, TimeOut, Produce, BeginTransaction]);
        actions.extend([true, false].map(|is_commit| EndTransaction { is_commit }));
        actions.extend([Commit, Acknowledge, SendHandover, Import, ProduceToTarget]);
        actions.extend([BeginPoint, Cut(0), Cut(1), StorePoint]);
        actions.extend((state.committed..=state.source.len()).map(FailOver));
        actions.extend(state.handovers.iter().copied().map(ReceiveHandover));
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        let newest = state.metadata.len();
        match action {
            Action::Decide(phase) => self.decide(&mut state, phase)?,
            Action::SourceLearns if state.source_view < newest => {
                state.source_view += 1;
                state.has_timed_out = false;
            }
            Action::TargetLearns if state.target_view < newest => state.target_view += 1,
            // The metadata appoints a new leader, so that leader has the newest view.
            Action::FailOver(kept) if !state.has_failed_over => {
                state.source.truncate(kept);
                (state.source_view, state.has_failed_over) = (newest, true);
                state.has_timed_out = false;
            }
            Action::Restart if !state.has_failed_over && self.has(Error::RestartsWithOldView) => {
                (state.source_view, state.has_failed_over) = (0, true)
            }
            Action::Import | Action::ReceiveHandover(_) | Action::ProduceToTarget => {
                self.at_target(&mut state, action)?
            }
            Action::BeginPoint | Action::Cut(_) | Action::StorePoint => {
                self.advance_point(&mut state, action)?
            }
            _ => self.at_source(&mut state, action)?,
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::<Self>::always("I1: an acknowledged record keeps its offset", |_, state| {
                state.acked.is_subset(&state.readable())
            }),
            Property::<Self>::always("I6: no record is stored twice", |_, state| {
                let readable = state.readable();
                let distinct = BTreeSet::from_iter(readable.iter().map(|(_, entry)| entry));
                distinct.len() == readable.len()
            }),
            Property::<Self>::always("T2: only a committed transaction is readable", |_, state| {
                !state.target.contains(&Entry::Transactional)
                    || outcome(state.committed_source()) == Some(true)
            }),
            Property::<Self>::always("I30: a restore point has the earlier records", |_, state| {
                state.point != Some(Point::Done { is_complete: false })
            }),
            Property::<Self>::sometimes("the move ends with all records", |model, state| {
                let count = usize::from(model.records) + usize::from(model.has_transaction);
                state.phase() == (Phase::Switched, ATTEMPTS) && state.acked.len() == count
            }),
        ]
    }
}
