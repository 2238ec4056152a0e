//! Steps of a leader: it begins its epoch, appends, and counts acknowledgments.

use crate::config::Config;
use crate::log::{Entry, Slot};
use crate::planted::Planted;
use crate::replica::truncate;
use crate::state::{Committed, Role, State, Violation};

/// Whether the replica may begin the epoch for which it was appointed. It must have promised exactly that epoch, must
/// not have begun it before, and must be able to read its log through the position for which it was appointed.
pub(crate) fn may_begin(state: &State, config: &Config, id: usize) -> bool {
    let replica = &state.replicas[id];
    let Some((epoch, position)) = replica.appointed else { return false };
    let promised = replica.promised == epoch || config.has(Planted::BeginsBelowPromise);
    let fresh = replica.accepted < epoch || config.has(Planted::LeaderResumes);
    let whole = replica.log.is_readable_through(position) || config.has(Planted::BeginsFromLess);
    replica.role == Role::Waiting
        && !replica.has_lost_disk
        && promised
        && fresh
        && whole
        && replica.before_truncation.is_none()
        && replica.log.readable() < config.entries
}

/// The replica begins its epoch. It truncates the unreadable end of its log, which the fence has found to be
/// unnecessary. Then it records that it has begun, and writes the epoch-start entry.
pub(crate) fn begin(state: &mut State, config: &Config, id: usize) {
    let (epoch, _) = state.replicas[id].appointed.expect("named");
    let life = u8::from(!state.leader_logs[usize::from(epoch)].is_empty());
    if life == 1 && !config.has(Planted::LeaderResumes) {
        return state.record_violation(Violation::SecondLeader);
    }
    let readable = state.replicas[id].log.readable();
    truncate(state, config, id, readable);
    let replica = &mut state.replicas[id];
    // This must be durable before the first entry is sent, because a leader sends no acknowledgment that could be
    // delayed until then.
    replica.before_truncation = None;
    replica.copies_through = None;
    replica.accepted = replica.accepted.max(epoch);
    replica.role = Role::Leading { epoch, life };
    if !config.has(Planted::LeaderResumes) {
        replica.appointed = None;
    }
    let mut sent = crate::log::Log::default();
    for slot in replica.log.iter() {
        sent.push(Slot::Durable(slot.entry().expect("readable")));
    }
    state.leader_logs[usize::from(epoch)] = sent;
    check_committed(state, epoch);
    append(state, id);
}

/// Whether the replica leads, and the bounds allow another entry.
pub(crate) fn may_append(state: &State, config: &Config, id: usize) -> bool {
    let replica = &state.replicas[id];
    let Role::Leading { epoch, .. } = replica.role else { return false };
    let serves = epoch == replica.promised || config.has(Planted::BeginsBelowPromise);
    let is_paused = config.pauses_appends && replica.is_in_previous_set && epoch < state.epoch;
    serves && !is_paused && replica.log.len() < config.entries
}

/// The leader writes an entry, and sends it at the same time.
pub(crate) fn append(state: &mut State, id: usize) {
    let replica = &mut state.replicas[id];
    let Role::Leading { epoch, life } = replica.role else { return };
    let entry = Entry { epoch, life };
    replica.log.push(Slot::Written(entry));
    state.leader_logs[usize::from(epoch)].push(Slot::Durable(entry));
}

/// The leader of `epoch` commits the entries that a quorum of its set has. It takes the quorum-th largest LSN among the
/// acknowledgments and its own durable LSN, and commits up to there if that entry is from its own epoch.
pub(crate) fn commit(state: &mut State, config: &Config, epoch: u8) {
    let Some(leader) = state.leader_of(epoch) else { return };
    let replica = &state.replicas[leader];
    let below_promise =
        config.has(Planted::FencedLeaderCounts) || config.has(Planted::BeginsBelowPromise);
    if replica.promised != epoch && !below_promise {
        return;
    }
    let own = match replica.before_truncation {
        Some(_) => 0,
        None if config.has(Planted::LeaderCountsMemory) => replica.log.len(),
        None => replica.log.durable(),
    };
    let members = match config.has(Planted::QuorumOfOldSize) {
        true => usize::from(config.replicas),
        false => state.replicas.iter().filter(|replica| replica.is_member(epoch)).count(),
    };
    let mut through: Vec<u8> = (state.replicas.iter().enumerate())
        .filter(|(_, replica)| replica.is_member(epoch) || config.has(Planted::LearnerCounts))
        .map(|(id, replica)| if id == leader { own } else { replica.acked[usize::from(epoch)] })
        .collect();
    through.sort_unstable_by(|left, right| right.cmp(left));
    let end = through[members / 2];
    let log = state.leader_logs[usize::from(epoch)];
    if end == 0 || (log.position(end).epoch != epoch && !config.has(Planted::CommitOlderEpoch)) {
        return;
    }
    for lsn in 1..=end {
        let entry = log.at(lsn).entry().expect("a leader's log can be read");
        let committed = &mut state.committed[usize::from(lsn) - 1];
        match committed {
            Some(before) if before.entry != entry => {
                return state.record_violation(Violation::CommittedChanged);
            }
            Some(before) => before.epoch = before.epoch.min(epoch),
            None => *committed = Some(Committed { entry, epoch }),
        }
    }
    for later in epoch + 1..=state.epoch {
        if !state.leader_logs[usize::from(later)].is_empty() {
            check_committed(state, later);
        }
    }
}

/// Checks that the leader of `epoch` has every entry that leaders of lower epochs have committed.
fn check_committed(state: &mut State, epoch: u8) {
    let log = state.leader_logs[usize::from(epoch)];
    let lost = (1..).zip(state.committed).any(|(lsn, committed)| {
        committed.is_some_and(|committed| {
            committed.epoch < epoch && log.at(lsn).entry() != Some(committed.entry)
        })
    });
    if lost {
        state.record_violation(Violation::CommittedLost);
    }
}
