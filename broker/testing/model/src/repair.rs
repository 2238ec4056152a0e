//! Replaces unreadable and missing entries. During an epoch they come from the leader's log, and during a fence from
//! any replica that has more.
//!
//! The record of an unreadable entry is removed only once its replacement is durable, because the replica may have
//! acknowledged the entry.

use crate::config::{Config, EPOCH_MAX};
use crate::log::{Entry, Slot};
use crate::planted::Planted;
use crate::replica::{answer, is_excluded, truncate};
use crate::state::{Role, State};

/// Returns the entry that may replace the replica's unreadable one at `lsn`. A follower gets it from its leader, a
/// leader from a follower.
pub(crate) fn replacement(state: &State, id: usize, lsn: u8) -> Option<Entry> {
    let replica = &state.replicas[id];
    if lsn > replica.log.len() || replica.log.at(lsn) != Slot::Bad || is_excluded(state, id) {
        return None;
    }
    let (epoch, leads) = match replica.role {
        Role::Waiting => return None,
        Role::Following(epoch) => (epoch, false),
        Role::Leading { epoch, .. } => (epoch, true),
    };
    let leader_log = &state.leader_logs[usize::from(epoch)];
    let entry = (epoch == replica.promised).then(|| leader_log.at(lsn).entry()).flatten()?;
    let somewhere = state
        .replicas
        .iter()
        .any(|other| !other.has_lost_disk && other.log.at(lsn) == Slot::Durable(entry));
    (!leads || somewhere).then_some(entry)
}

/// The replica writes the replacement alongside the unreadable entry.
pub(crate) fn repair(state: &mut State, config: &Config, id: usize, lsn: u8) {
    let Some(entry) = replacement(state, id, lsn) else { return };
    let log = &mut state.replicas[id].log;
    if config.has(Planted::MarkDroppedBeforeRepair) {
        log.cut(lsn - 1);
        log.push(Slot::Written(entry));
    } else {
        log.set(lsn, Slot::Rewritten(entry));
    }
}

/// Whether the replica may adopt the log of `from` during a fence. That log must have more readable entries, and must
/// cover every entry that the replica may have acknowledged.
pub(crate) fn may_fetch(state: &State, config: &Config, id: usize, from: usize) -> bool {
    let (Some(ours), Some(theirs)) = (fenced(state, config, id), fenced(state, config, from))
    else {
        return false;
    };
    let log = &state.replicas[id].log;
    log.position(log.readable()) < theirs.readable_end && ours.acked_bound <= theirs.readable_end
}

fn fenced(state: &State, config: &Config, id: usize) -> Option<crate::state::Answer> {
    let replica = &state.replicas[id];
    let idle = replica.role == Role::Waiting && replica.accepted < state.epoch;
    if idle { answer(state, config, id) } else { None }
}

/// The replica truncates its log where it differs from that of `from`, and writes the missing entries.
pub(crate) fn fetch(state: &mut State, config: &Config, id: usize, from: usize) {
    let theirs = state.replicas[from].log;
    let end = theirs.durable();
    let ours = state.replicas[id].log;
    let entries = |lsn: u8| (ours.at(lsn).entry(), theirs.at(lsn).entry());
    let differs =
        |lsn: &u8| matches!(entries(*lsn), (Some(our), Some(their)) if our.epoch != their.epoch);
    let keep = match (1..=ours.len().min(end)).find(differs) {
        Some(lsn) => lsn - 1,
        // Both logs have the same entry at the end of `theirs`, so entries above it continue the same log.
        None if ours.at(end).entry().is_some() => ours.len(),
        None => ours.len().min(end),
    };
    truncate(state, config, id, keep);
    let replica = &mut state.replicas[id];
    for lsn in 1..=end {
        let entry = theirs.at(lsn).entry().expect("durable");
        if lsn > replica.log.len() {
            replica.log.push(Slot::Written(entry));
        } else if replica.log.at(lsn) == Slot::Bad {
            replica.log.set(lsn, Slot::Rewritten(entry));
        }
    }
    replica.accepted = replica.accepted.max(theirs.position(end).epoch);
}

/// Returns the LSN of a missing entry that `from` can supply during a fence. The entry above the hole must have the
/// same epoch as the entry that `from` has there, because the leader of that epoch wrote only one log.
pub(crate) fn may_fill(state: &State, id: usize, from: usize) -> Option<u8> {
    let (ours, theirs) = (&state.replicas[id], &state.replicas[from].log);
    let fenced = |replica: &crate::state::Replica| {
        !replica.has_lost_disk
            && replica.role == Role::Waiting
            && replica.promised == state.epoch
            && replica.before_truncation.is_none()
    };
    if state.has_leader
        || ours.accepted >= state.epoch
        || !fenced(ours)
        || !fenced(&state.replicas[from])
    {
        return None;
    }
    let hole = ours.log.readable() + 1;
    let above = (hole..=ours.log.len()).find_map(|lsn| ours.log.at(lsn).entry())?;
    let fits = hole <= theirs.durable() && theirs.position(hole).epoch == above.epoch;
    fits.then_some(hole)
}

/// The replica fills the hole in its log with the entry that `from` has.
pub(crate) fn fill(state: &mut State, id: usize, from: usize) {
    let Some(lsn) = may_fill(state, id, from) else { return };
    let entry = state.replicas[from].log.at(lsn).entry().expect("durable");
    state.replicas[id].log.set(lsn, Slot::Rewritten(entry));
}

const _: () = assert!(EPOCH_MAX < 8, "a bit of `member` for each epoch");
