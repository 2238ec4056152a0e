//! The controller, which enters epochs, changes the replica set, and appoints leaders.
//!
//! In the broker it is a Raft group, so it is modeled as a single state machine that is always available. Its inputs
//! may be stale: an appointment is based on any fence responses from its epoch, and is applied at any later time, or
//! never.

use crate::config::Config;
use crate::log::{Position, Slot};
use crate::planted::Planted;
use crate::repair;
use crate::state::{Replica, Role, State};

/// Whether the bounds allow another epoch.
pub(crate) fn may_enter(state: &State, config: &Config) -> bool {
    state.epoch < config.epochs
}

/// The lane enters the next epoch, without a leader and with the same replica set.
pub(crate) fn enter(state: &mut State) {
    state.epoch += 1;
    state.has_leader = false;
    for replica in &mut state.replicas {
        replica.answers.clear();
        if replica.is_member(state.epoch - 1) {
            replica.member_epochs |= 1 << state.epoch;
        }
    }
}

/// Whether the replicas in the `members` bitmask may become the replica set. All spares join. Changes happen one at a
/// time, and a replica that has left does not return.
pub(crate) fn may_change(state: &State, config: &Config, members: u8) -> bool {
    let fits = |(id, replica): (usize, &Replica)| match members & (1 << id) != 0 {
        true if replica.member_epochs == 0 => !replica.has_lost_disk,
        true => replica.is_member(state.epoch),
        false => replica.member_epochs != 0,
    };
    let is_ready_leader = |(id, replica): (usize, &Replica)| {
        members & (1 << id) != 0
            && matches!(replica.role, Role::Leading { epoch, .. } if epoch == state.epoch)
            && replica.log.durable() == replica.log.len()
    };
    state.changes > 0
        && may_enter(state, config)
        && (!config.pauses_appends || state.replicas.iter().enumerate().any(is_ready_leader))
        && members.count_ones() == u32::from(config.replicas_after)
        && state.replicas.iter().all(|replica| !replica.is_in_previous_set)
        && state.replicas.iter().enumerate().all(fits)
}

/// The lane enters the next epoch with these replicas. The previous set still counts alongside the new one.
pub(crate) fn change(state: &mut State, config: &Config, members: u8) {
    state.changes -= 1;
    for replica in &mut state.replicas {
        replica.is_in_previous_set =
            replica.is_member(state.epoch) && !config.has(Planted::NewSetOnly);
    }
    enter(state);
    let bit = 1 << state.epoch;
    for (id, replica) in state.replicas.iter_mut().enumerate() {
        match members & (1 << id) != 0 {
            true => replica.member_epochs |= bit | 1,
            false => replica.member_epochs &= !bit,
        }
    }
}

/// Whether the previous replica set can be dropped. The leader of exactly this epoch must have committed its epoch
/// start, so that a quorum of the new set has every committed entry.
pub(crate) fn may_finish_change(state: &State) -> bool {
    let start_committed =
        state.committed.iter().flatten().any(|committed| committed.entry.epoch == state.epoch);
    state.has_leader
        && start_committed
        && state.replicas.iter().any(|replica| replica.is_in_previous_set)
}

/// Drops the previous replica set.
pub(crate) fn finish_change(state: &mut State) {
    for replica in &mut state.replicas {
        replica.is_in_previous_set = false;
    }
}

/// Whether the replica may be appointed leader of the current epoch for `position`.
pub(crate) fn may_appoint(state: &State, config: &Config, id: usize, position: Position) -> bool {
    let open = !state.has_leader || config.has(Planted::TwoProposals);
    open && state.epoch > 1
        && state.replicas[id].is_member(state.epoch)
        && is_covered_by_all_sets(state, config, position)
}

/// Whether a leader whose log is readable through `position` has every committed entry, according to the responses from
/// the replica set, and from the previous set if it still counts.
fn is_covered_by_all_sets(state: &State, config: &Config, position: Position) -> bool {
    let now = |replica: &Replica| replica.is_member(state.epoch);
    let before = |replica: &Replica| replica.is_in_previous_set;
    let changing = state.replicas.iter().any(before);
    is_covered_by(state, config, position, now)
        && (!changing || is_covered_by(state, config, position, before))
}

fn is_covered_by(
    state: &State,
    config: &Config,
    position: Position,
    member: impl Fn(&Replica) -> bool,
) -> bool {
    let members: Vec<&Replica> = state.replicas.iter().filter(|replica| member(replica)).collect();
    let decided = members.iter().filter(|replica| {
        replica.answers.iter().any(|answer| {
            if config.has(Planted::GreatestLsn) {
                answer.readable_end.lsn <= position.lsn
            } else if config.has(Planted::UndecidedByLsn) {
                answer.readable_end <= position && answer.acked_bound.lsn <= position.lsn
            } else {
                answer.acked_bound <= position
            }
        })
    });
    // All replicas have responded, and none can read more. If a higher entry had been committed, it would be damaged on
    // a quorum of replicas, but the protocol only tolerates damage to a minority.
    let none_has_more = members
        .iter()
        .all(|replica| replica.answers.iter().any(|answer| answer.readable_end <= position));
    decided.count() > members.len() / 2
        || (none_has_more && !config.has(Planted::OnlyIntactQuorumDrops))
}

/// Appoints the replica as leader of the current epoch. The replica learns of it at any later time.
pub(crate) fn appoint(state: &mut State, config: &Config, id: usize, position: Position) {
    state.has_leader = true;
    state.replicas[id].appointed = Some((state.epoch, position));
    if config.has(Planted::OldSetForgottenAtOnce) {
        finish_change(state);
    }
    if !config.has(Planted::TwoProposals) {
        for replica in &mut state.replicas {
            replica.answers.clear();
        }
    }
}

/// Whether I14 is violated: every expected response has arrived, but no replica may be appointed, and none can fetch
/// the entries that it needs to qualify.
pub(crate) fn is_stuck(state: &State, config: &Config) -> bool {
    if state.has_leader {
        return false;
    }
    // There are enough responses if they come from a whole set, or from a quorum without unreadable entries.
    let enough = |member: &dyn Fn(&Replica) -> bool| {
        let members: Vec<&Replica> =
            state.replicas.iter().filter(|replica| member(replica)).collect();
        let answered = |replica: &&&Replica| !replica.has_lost_disk && !replica.answers.is_empty();
        let intact = |replica: &&&Replica| {
            replica.answers.iter().any(|answer| answer.acked_bound == answer.readable_end)
        };
        members.iter().all(|replica| answered(&replica))
            || members.iter().filter(answered).filter(intact).count() > members.len() / 2
    };
    let answered = enough(&|replica| replica.is_member(state.epoch))
        && enough(&|replica| replica.is_in_previous_set);
    let everyone = || 0..state.replicas.len();
    // An fsync, a truncation or another response is pending, and may change the outcome.
    let more_to_come = everyone().any(|id| {
        let replica = &state.replicas[id];
        let has_news = crate::replica::answer(state, config, id)
            .is_some_and(|answer| !replica.answers.contains(&answer));
        has_news || replica.before_truncation.is_some() || replica.log.iter().any(Slot::is_volatile)
    });
    let can_be_appointed = |id: usize| {
        state.replicas[id]
            .answers
            .iter()
            .any(|answer| may_appoint(state, config, id, answer.readable_end))
    };
    let can_fetch = |id: usize| {
        everyone().any(|from| {
            repair::may_fetch(state, config, id, from)
                || repair::may_fill(state, id, from).is_some()
        })
    };
    answered && !more_to_come && !everyone().any(|id| can_be_appointed(id) || can_fetch(id))
}
