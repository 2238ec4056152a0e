//! The properties of the transaction protocol. They look at committed entries only.

use stateright::Property;

use super::Outcome;
use super::coordinator::Record;
use super::lane::{Batch, GROUP_HOME, Lane};
use super::protocol::{Ending, Protocol, State};

pub(super) fn all() -> Vec<Property<Protocol>> {
    vec![
        Property::always("T1: a transaction has one outcome", has_one_outcome),
        Property::always("T1: nothing is committed without a request", commits_only_on_request),
        Property::always("T1: an answered outcome takes effect", answers_are_true),
        Property::always("T3: a fenced producer starts no commit", fenced_producer_cannot_commit),
        Property::always("T4: a new member gets every committed offset", grant_has_all_offsets),
        Property::always("T5: no transaction hangs", no_transaction_hangs),
        Property::sometimes("the last attempt commits in all lanes", last_attempt_commits),
    ]
}

/// The batches that an attempt has sent, with their lanes.
fn batches(state: &State, attempt: usize) -> impl Iterator<Item = (Batch, &Lane)> {
    let lanes = state.lanes.iter().zip(state.attempts[attempt].sent);
    lanes.filter(|(_, sent)| *sent).map(move |(lane, _)| (lane.committed.batches[attempt], lane))
}

fn has_ended(state: &State, attempt: usize, outcome: Outcome) -> bool {
    batches(state, attempt).any(|(batch, _)| batch == Batch::Ended(outcome))
}

fn has_one_outcome(_: &Protocol, state: &State) -> bool {
    (0..state.attempts.len()).all(|attempt| {
        !has_ended(state, attempt, Outcome::Commit) || !has_ended(state, attempt, Outcome::Abort)
    })
}

fn commits_only_on_request(_: &Protocol, state: &State) -> bool {
    state.attempts.iter().enumerate().all(|(index, attempt)| match attempt.ending {
        Ending::Requested(Outcome::Commit)
        | Ending::Held(Outcome::Commit, _)
        | Ending::Answered(Outcome::Commit) => true,
        _ => !has_ended(state, index, Outcome::Commit),
    })
}

/// Once a commit is acknowledged, each batch is either committed or part of a transaction whose commit is durable.
fn answers_are_true(_: &Protocol, state: &State) -> bool {
    let coordinator = state.committed_coordinator();
    let will_commit = |(batch, lane): (Batch, &Lane)| match batch {
        Batch::Absent => false,
        Batch::Ended(outcome) => outcome == Outcome::Commit,
        Batch::Unstable => (lane.committed.unfinished)
            .and_then(|open| coordinator.decision_of(open.number))
            .is_some_and(|decision| decision.outcome == Outcome::Commit),
    };
    state.attempts.iter().enumerate().all(|(index, attempt)| {
        attempt.ending != Ending::Answered(Outcome::Commit)
            || batches(state, index).all(will_commit)
    })
}

fn fenced_producer_cannot_commit(_: &Protocol, state: &State) -> bool {
    let mut first_unfenced = 0;
    state.journal[..state.committed].iter().all(|record| match *record {
        Record::Init { attempt } => {
            first_unfenced = attempt;
            true
        }
        Record::Decided { outcome: Outcome::Commit, attempt, .. } => {
            attempt >= Some(first_unfenced)
        }
        _ => true,
    })
}

fn grant_has_all_offsets(_: &Protocol, state: &State) -> bool {
    let home = state.lanes[GROUP_HOME].committed;
    let Some(granted) = home.granted else { return true };
    let committed = Batch::Ended(Outcome::Commit);
    home.batches.into_iter().zip(granted).all(|(now, then)| now != committed || then == committed)
}

/// Every unstable batch belongs to a transaction that the coordinator will still end in this lane.
fn no_transaction_hangs(_: &Protocol, state: &State) -> bool {
    let coordinator = state.committed_coordinator();
    let decided = coordinator.decisions.iter().map(|decision| decision.transaction);
    let transactions: Vec<_> = decided.chain(coordinator.open).collect();
    state.lanes.iter().enumerate().all(|(index, lane)| match lane.committed.unfinished {
        None => !lane.committed.batches.contains(&Batch::Unstable),
        Some(open) => {
            !lane.has_confirmed(open.number)
                && transactions
                    .iter()
                    .any(|known| known.number == open.number && known.lanes[index])
        }
    })
}

fn last_attempt_commits(bounds: &Protocol, state: &State) -> bool {
    let is_committed =
        |lane: &Lane| lane.committed.batches[bounds.attempts - 1] == Batch::Ended(Outcome::Commit);
    state.failovers == bounds.failovers && state.lanes[..bounds.lanes].iter().all(is_committed)
}
