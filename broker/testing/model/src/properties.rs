//! The properties that the checker tests: invariants, which must always hold, and examples, which must occur at least
//! once. Without the examples, an exploration in which nothing happens would pass.

use stateright::Property;

use crate::authority;
use crate::config::Config;
use crate::log::{Log, Slot};
use crate::model::Lane;
use crate::state::{Replica, Role, State, Violation};

/// Returns the invariants, and the examples that are possible within these bounds.
pub fn all(config: &Config) -> Vec<Property<Lane>> {
    let mut all = vec![
        Property::always("I1 I3: what is committed never changes", |_, state| {
            !is_violated(state, Violation::CommittedChanged)
        }),
        Property::always("I1 I8: a later leader has what was committed", |_, state| {
            !is_violated(state, Violation::CommittedLost)
        }),
        Property::always("I1: what is committed can be read somewhere", |_, state| {
            can_be_read(state)
        }),
        Property::always("I7: an epoch has one leader at most", |_, state| {
            !is_violated(state, Violation::SecondLeader)
        }),
        Property::always("I7: acknowledged means equal to the leader's log", |_, state| {
            !is_violated(state, Violation::AckUnequal)
        }),
        Property::always("I8: a truncation takes nothing that was committed", |_, state| {
            !is_violated(state, Violation::CommittedTruncated)
        }),
        Property::always("I14: a lane whose replicas answered can be led", |lane: &Lane, state| {
            !authority::is_stuck(state, &lane.0)
        }),
        Property::sometimes("more than an epoch start is committed", |_, state: &State| {
            state.committed_end() > 1
        }),
    ];
    if config.epochs > 1 {
        all.push(Property::sometimes("leaders of two epochs commit", |_, state| {
            committing_epochs(state) > 1
        }));
    }
    if config.crashes > 0 && config.epochs > 1 && config.changes == 0 {
        all.push(Property::sometimes(
            "a leader returns without an entry that it has committed",
            |_, state| has_leader_lost_committed_entry(state),
        ));
    }
    if config.lazy_truncation {
        all.push(Property::sometimes("a truncation is under way", |_, state: &State| {
            state.replicas.iter().any(|replica| replica.before_truncation.is_some())
        }));
    }
    if config.torn || config.rots > 0 {
        all.push(Property::sometimes("an undecided entry is fetched", |_, state: &State| {
            state
                .replicas
                .iter()
                .any(|replica| replica.log.iter().any(|slot| matches!(slot, Slot::Rewritten(_))))
        }));
        if config.epochs > 1 {
            all.push(Property::sometimes("an undecided entry is dropped", |_, state: &State| {
                state.replicas.iter().any(drops_unreadable_entries)
            }));
        }
    }
    if config.retirements > 0 {
        all.push(Property::sometimes("all new disks have copied the log", |_, state: &State| {
            let is_whole =
                |replica: &Replica| !replica.has_lost_disk && replica.copies_through.is_none();
            state.retirements == 0 && state.replicas.iter().all(is_whole)
        }));
    }
    if config.changes > 0 {
        all.push(Property::sometimes(
            "a change of the set is settled",
            |lane: &Lane, state: &State| {
                let changed = state.changes < lane.0.changes;
                changed
                    && state.has_leader
                    && !state.replicas.iter().any(|replica| replica.is_in_previous_set)
            },
        ));
    }
    all
}

fn is_violated(state: &State, broken: Violation) -> bool {
    state.violation == Some(broken)
}

fn can_be_read(state: &State) -> bool {
    (1..).zip(state.committed).all(|(lsn, committed)| {
        committed.is_none_or(|committed| {
            let copy = Slot::Durable(committed.entry);
            state
                .replicas
                .iter()
                .any(|replica| !replica.has_lost_disk && replica.log.at(lsn) == copy)
        })
    })
}

/// Whether the first leader has committed an entry with its followers' fsyncs alone, and has then lost it in a crash.
/// Replica 0 leads epoch 1.
fn has_leader_lost_committed_entry(state: &State) -> bool {
    let end = state.committed_end();
    let first_leader = &state.replicas[0];
    end > 1
        && state.epoch == 1
        && first_leader.role == Role::Waiting
        && first_leader.log.len() < end
}

fn committing_epochs(state: &State) -> usize {
    let mut epochs: Vec<u8> =
        state.committed.iter().flatten().map(|committed| committed.epoch).collect();
    epochs.dedup();
    epochs.len()
}

/// Whether the replica was appointed leader for a position that is followed by an unreadable entry.
fn drops_unreadable_entries(replica: &Replica) -> bool {
    let bad_follows = |log: &Log| log.readable() < log.len();
    replica.appointed.is_some_and(|(epoch, position)| {
        epoch == replica.promised
            && replica.log.is_readable_through(position)
            && bad_follows(&replica.log)
    })
}
