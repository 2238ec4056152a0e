//! Model of a transaction within one lane. The leader appends all its entries at once, and `End` is the decision.
//!
//! A write group is not atomic: a new leader may have any prefix of these entries. The producer retries its request
//! until it gets a response.

use stateright::{Model, Property};

use super::Outcome;

/// The transaction has two parts, such as a batch and the acceptance of a job.
const PARTS: usize = 2;

/// The bounds of an exploration, and its planted bug.
#[derive(Clone, Copy, Debug)]
pub struct OneLane {
    pub failovers: u8,
    pub planted: Option<Error>,
}

/// A rule that is broken on purpose.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Error {
    TornTransactionCommitted,
    RetryOfAbortedAcknowledged,
    UnfinishedTransactionAborted,
    AnsweredBeforeEnd,
}

impl Error {
    pub const ALL: [Self; 4] = [
        Self::TornTransactionCommitted,
        Self::RetryOfAbortedAcknowledged,
        Self::UnfinishedTransactionAborted,
        Self::AnsweredBeforeEnd,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Entry {
    Join,
    Part(usize),
    End(Outcome),
    Marker(usize, Outcome),
    Done,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    log: Vec<Entry>,
    /// Number of committed entries.
    committed: usize,
    failovers: u8,
    answer: Option<Outcome>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// The leader receives the request, or a retry of it.
    Request,
    Commit,
    /// The new leader has this many entries.
    FailOver {
        entries: usize,
    },
}

fn decision(log: &[Entry]) -> Option<Outcome> {
    log.iter().find_map(|entry| match entry {
        Entry::End(outcome) => Some(*outcome),
        _ => None,
    })
}

/// The outcome of a part for readers, once it has a marker.
fn marker(log: &[Entry], part: usize) -> Option<Outcome> {
    log.iter().find_map(|entry| match entry {
        Entry::Marker(marked, outcome) if *marked == part => Some(*outcome),
        _ => None,
    })
}

/// Appends whichever of `End`, the markers and `Done` are missing.
fn finish(log: &mut Vec<Entry>, outcome: Outcome) {
    if decision(log).is_none() {
        log.push(Entry::End(outcome));
    }
    for part in 0..PARTS {
        if log.contains(&Entry::Part(part)) && marker(log, part).is_none() {
            log.push(Entry::Marker(part, outcome));
        }
    }
    log.push(Entry::Done);
}

impl OneLane {
    pub const BOUNDS: Self = Self { failovers: 3, planted: None };

    fn has(&self, error: Error) -> bool {
        self.planted == Some(error)
    }

    /// The response to a request that is already in the log. Returns `None` until the decision is committed.
    fn answer(&self, committed: &[Entry]) -> Option<Outcome> {
        if self.has(Error::AnsweredBeforeEnd) && committed.contains(&Entry::Part(PARTS - 1)) {
            return Some(Outcome::Commit);
        }
        let outcome = decision(committed)?;
        Some(if self.has(Error::RetryOfAbortedAcknowledged) { Outcome::Commit } else { outcome })
    }

    /// The outcome with which a new leader finishes the transaction.
    fn recovered_outcome(&self, log: &[Entry]) -> Outcome {
        match decision(log) {
            Some(_) if self.has(Error::UnfinishedTransactionAborted) => Outcome::Abort,
            Some(outcome) => outcome,
            None if self.has(Error::TornTransactionCommitted) => Outcome::Commit,
            None => Outcome::Abort,
        }
    }
}

impl Model for OneLane {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State::default()]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        actions.extend(state.answer.is_none().then_some(Action::Request));
        actions.extend((state.committed < state.log.len()).then_some(Action::Commit));
        if state.failovers < self.failovers {
            let lengths = state.committed..state.log.len();
            actions.extend(lengths.map(|entries| Action::FailOver { entries }));
        }
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut state = last.clone();
        match action {
            Action::Request if state.log.is_empty() => {
                state.log.push(Entry::Join);
                state.log.extend((0..PARTS).map(Entry::Part));
                finish(&mut state.log, Outcome::Commit);
            }
            Action::Request => state.answer = self.answer(&state.log[..state.committed]),
            Action::Commit => state.committed += 1,
            Action::FailOver { entries } => {
                state.failovers += 1;
                state.log.truncate(entries);
                if entries > 0 {
                    let outcome = self.recovered_outcome(&state.log);
                    finish(&mut state.log, outcome);
                }
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        /// The number of parts that readers get, once the transaction is finished.
        fn visible_parts(state: &State) -> Option<usize> {
            let log = &state.log[..state.committed];
            let parts = (0..PARTS).filter(|part| marker(log, *part) == Some(Outcome::Commit));
            log.contains(&Entry::Done).then(|| parts.count())
        }
        vec![
            Property::always("T1: all parts take effect, or none", |_, state| {
                matches!(visible_parts(state), None | Some(0 | PARTS))
            }),
            Property::always("T1: an answered outcome takes effect", |_, state: &State| {
                match (state.answer, visible_parts(state)) {
                    (Some(answer), Some(parts)) => (answer == Outcome::Commit) == (parts > 0),
                    _ => true,
                }
            }),
            Property::sometimes("a retry is told of the abort", |_, state: &State| {
                state.answer == Some(Outcome::Abort) && state.log.contains(&Entry::Part(0))
            }),
        ]
    }
}
