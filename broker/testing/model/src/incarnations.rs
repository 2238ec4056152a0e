//! Replacing a replica's disk with an empty one (rule 4).
//!
//! A disk that is absent but may return is modeled as a replica that takes no steps, so it needs no separate state
//! until it is retired.

use crate::config::Config;
use crate::planted::Planted;
use crate::state::{Replica, Role, State};

/// Whether the replica's disk may be retired: a quorum of the others follows a serving leader, and has every committed
/// entry.
pub(crate) fn may_retire(state: &State, config: &Config, id: usize) -> bool {
    if state.retirements == 0 || state.replicas[id].has_lost_disk {
        return false;
    }

    let epoch = state.epoch;
    let is_served =
        state.committed.iter().flatten().any(|committed| committed.entry.epoch == epoch);
    let has_caught_up = |(other, replica): &(usize, &Replica)| {
        let takes_part =
            replica.role == Role::Following(epoch) || state.leader_of(epoch) == Some(*other);
        *other != id && takes_part && replica.log.durable() >= state.committed_end()
    };
    let caught_up = state.replicas.iter().enumerate().filter(has_caught_up).count();
    config.has(Planted::RetiredWithoutQuorum) || is_served && caught_up > state.replicas.len() / 2
}

/// Retires the disk. Its messages stay in flight, and it may keep following a leader that has not learned of the
/// retirement.
pub(crate) fn retire(state: &mut State, id: usize) {
    state.retirements -= 1;
    let replica = &mut state.replicas[id];
    *replica = Replica {
        member_epochs: replica.member_epochs,
        appointed: replica.appointed,
        acked: replica.acked,
        answers: std::mem::take(&mut replica.answers),
        has_lost_disk: true,
        retired_in: Some(replica.promised),
        ..Replica::default()
    };
}

/// The empty disk opens its replica. The retired one has promised and accepted at most the current epoch.
pub(crate) fn admit(state: &mut State, config: &Config, id: usize) {
    let replica = &mut state.replicas[id];
    replica.has_lost_disk = false;
    replica.promised = state.epoch;
    replica.promised_durably = state.epoch;
    replica.accepted = state.epoch;
    replica.copies_through = (!config.has(Planted::EmptyDiskVotes)).then_some(u8::MAX);
}

/// The replica has compared its log with that of the leader of `epoch`. From then on that leader rejects the retired disk.
pub(crate) fn on_match(state: &mut State, config: &Config, id: usize, epoch: u8) {
    let leader_end = state.leader_logs[usize::from(epoch)].len();
    let replica = &mut state.replicas[id];
    if replica.copies_through == Some(u8::MAX) {
        replica.acked[usize::from(epoch)] = 0;
    }
    replica.copies_through = replica.copies_through.map(|through| through.min(leader_end));
    if !config.has(Planted::RetiredDiskCounts) {
        replica.retired_in.take_if(|retired_in| *retired_in == epoch);
    }
}

/// The epoch whose leader can still receive an acknowledgment from the replica's retired disk.
pub(crate) fn epoch_of_retired_ack(state: &State, id: usize) -> Option<u8> {
    let replica = &state.replicas[id];
    let epoch = replica
        .retired_in
        .filter(|epoch| state.leader_of(*epoch).is_some_and(|leader| leader != id))?;
    (replica.acked[usize::from(epoch)] < state.leader_logs[usize::from(epoch)].len())
        .then_some(epoch)
}

/// The retired disk has returned, and acknowledges all entries of that leader.
pub(crate) fn acknowledge_as_retired(state: &mut State, config: &Config, id: usize) {
    let Some(epoch) = epoch_of_retired_ack(state, id) else { return };
    state.replicas[id].acked[usize::from(epoch)] = state.leader_logs[usize::from(epoch)].len();
    crate::leader::commit(state, config, epoch);
}
