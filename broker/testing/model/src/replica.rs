//! Steps that every replica takes: promise, respond to a fence, match a leader, append its entries, fsync, acknowledge.
//!
//! Each function is one step. If the protocol requires A to be durable before B, then B happens in the same step as the
//! fsync of A, or in a later one.

use crate::config::Config;
use crate::log::{Log, Position, Slot};
use crate::planted::Planted;
use crate::state::{Answer, BeforeTruncation, Role, State, Violation};

/// Truncates the replica's log above `keep`. The truncation takes effect immediately, and is also durable immediately
/// unless the bounds say otherwise.
pub(crate) fn truncate(state: &mut State, config: &Config, id: usize, keep: u8) {
    let log = state.replicas[id].log;
    if log.len() <= keep {
        return;
    }
    // A replica that still obeys a lower epoch may truncate an entry that a leader of a higher epoch has committed.
    // This replica did not count toward that quorum.
    let promised = state.replicas[id].promised;
    let takes_committed = (keep + 1..=log.len()).any(|lsn| {
        let committed = state.committed[usize::from(lsn) - 1];
        committed.is_some_and(|committed| {
            committed.epoch <= promised && log.at(lsn).entry() == Some(committed.entry)
        })
    });
    if takes_committed {
        state.record_violation(Violation::CommittedTruncated);
    }
    let replica = &mut state.replicas[id];
    if config.lazy_truncation {
        replica
            .before_truncation
            .get_or_insert(BeforeTruncation { log, accepted: replica.accepted });
    }
    replica.log.cut(keep);
}

/// The truncation becomes durable, so that a crash cannot undo it.
pub(crate) fn sync_truncation(state: &mut State, config: &Config, id: usize) {
    state.replicas[id].before_truncation = None;
    acknowledge(state, config, id);
}

/// Whether the replica may promise `epoch`: the controller has entered it, and it is above the last promise.
pub(crate) fn may_promise(state: &State, config: &Config, id: usize, epoch: u8) -> bool {
    let replica = &state.replicas[id];
    let takes_part = replica.member_epochs != 0 || config.learners;
    takes_part && !is_excluded(state, id) && replica.promised < epoch && epoch <= state.epoch
}

/// A fence, or the first message of a leader, reaches the replica: it promises `epoch`. From now on it sends no
/// acknowledgment for a lower epoch, and as leader of a lower epoch it commits nothing more.
pub(crate) fn promise(state: &mut State, config: &Config, id: usize, epoch: u8) {
    let replica = &mut state.replicas[id];
    replica.promised = epoch;
    if !config.has(Planted::PromiseNotDurable) {
        replica.promised_durably = epoch;
    }
    replica.role = match replica.role {
        leading @ Role::Leading { .. } if config.has(Planted::FencedLeaderCounts) => leading,
        following @ Role::Following(_) if config.has(Planted::LateAck) => following,
        _ => Role::Waiting,
    };
    if !config.has(Planted::BeginsBelowPromise) {
        replica.appointed = replica.appointed.filter(|(named, _)| *named >= epoch);
    }
    if let Some(answer) = answer(state, config, id) {
        send_answer(state, id, answer);
    }
}

/// Returns the replica's current response to the fence. Returns `None` before it has promised, and while a crash could
/// undo a truncation.
pub(crate) fn answer(state: &State, config: &Config, id: usize) -> Option<Answer> {
    let replica = &state.replicas[id];
    let open = !state.has_leader || config.has(Planted::TwoProposals);
    if !open
        || is_excluded(state, id)
        || replica.promised != state.epoch
        || replica.before_truncation.is_some()
    {
        return None;
    }
    let log = &replica.log;
    let readable_end = log.position(log.durable());
    let acked_bound = if !log.has_bad() || config.has(Planted::HoleIsEnd) {
        readable_end
    } else if config.has(Planted::UndecidedOfEpochBelow) {
        Position { epoch: readable_end.epoch, lsn: log.len() }
    } else {
        // The epoch of an unreadable entry is unknown. It is at most the last one in which this replica accepted
        // entries.
        Position { epoch: replica.accepted, lsn: log.len() }
    };
    let of_retired_disk =
        replica.copies_through.map(|lsn| Position { epoch: replica.accepted, lsn });
    Some(Answer { readable_end, acked_bound: acked_bound.max(of_retired_disk.unwrap_or_default()) })
}

/// Sends a response, unless an identical one is in flight.
pub(crate) fn send_answer(state: &mut State, id: usize, answer: Answer) {
    let answers = &mut state.replicas[id].answers;
    if let Err(place) = answers.binary_search(&answer) {
        answers.insert(place, answer);
    }
}

/// Whether the replica can compare its log with the leader's log for its promised epoch. The leader's messages may be
/// stale.
pub(crate) fn may_match(state: &State, id: usize) -> bool {
    let replica = &state.replicas[id];
    let epoch = replica.promised;
    let free = match replica.role {
        Role::Waiting => true,
        Role::Following(e) => e < epoch,
        Role::Leading { .. } => false,
    };
    free && !is_excluded(state, id) && !state.leader_logs[usize::from(epoch)].is_empty()
}

/// The replica compares its log with its leader's from the start, and truncates it where they differ. An unreadable
/// entry is not compared, because a matching entry above it proves that it matched too.
pub(crate) fn match_leader(state: &mut State, config: &Config, id: usize) {
    let replica = &state.replicas[id];
    let epoch = replica.promised;
    let leader_log = state.leader_logs[usize::from(epoch)];
    let start = leader_log.first_of(epoch).expect("a leader's log has its epoch start");
    // Before its first match in this epoch, a replica has no entries from this epoch. Its entries at or above the epoch
    // start came from another leader, and unreadable ones there are not needed, because every committed entry is below
    // the epoch start.
    let limit = if replica.accepted < epoch || config.has(Planted::TruncatesEqual) {
        start - 1
    } else {
        u8::MAX
    };
    let keep = common_end(&replica.log, &leader_log).min(limit);
    if !config.has(Planted::AckBeforeMatch) {
        truncate(state, config, id, keep);
    }
    let replica = &mut state.replicas[id];
    replica.accepted = epoch;
    replica.role = Role::Following(epoch);
    crate::incarnations::on_match(state, config, id, epoch);
    acknowledge(state, config, id);
}

/// Returns the LSN through which no entry of `ours` is known to differ from `theirs`.
fn common_end(ours: &Log, theirs: &Log) -> u8 {
    let mut lsn = 0;
    while lsn < ours.len() {
        let our = ours.at(lsn + 1).entry();
        let their = theirs.at(lsn + 1).entry();
        let differ = matches!((our, their), (Some(our), Some(their)) if our.epoch != their.epoch);
        if differ {
            break;
        }
        lsn += 1;
    }
    lsn
}

/// Whether the follower can write another entry from its leader.
pub(crate) fn may_receive(state: &State, id: usize) -> bool {
    let replica = &state.replicas[id];
    let Role::Following(epoch) = replica.role else { return false };
    epoch == replica.promised && replica.log.len() < state.leader_logs[usize::from(epoch)].len()
}

/// The follower writes the next entry from its leader.
pub(crate) fn receive(state: &mut State, id: usize) {
    let replica = &mut state.replicas[id];
    let leader_log = state.leader_logs[usize::from(replica.promised)];
    let next =
        leader_log.at(replica.log.len() + 1).entry().expect("a leader sends what it can read");
    replica.log.push(Slot::Written(next));
}

/// An fsync completes on the replica. It covers every written entry.
pub(crate) fn flush(state: &mut State, config: &Config, id: usize) {
    state.replicas[id].log.flush();
    match state.replicas[id].role {
        Role::Waiting => {}
        Role::Following(_) => acknowledge(state, config, id),
        Role::Leading { epoch, .. } => crate::leader::commit(state, config, epoch),
    }
}

/// The replica acknowledges its durable entries as soon as it may, since delaying an acknowledgment never enables
/// additional behavior.
fn acknowledge(state: &mut State, config: &Config, id: usize) {
    let replica = &state.replicas[id];
    let epoch = match replica.role {
        Role::Following(epoch) => epoch,
        Role::Leading { epoch, .. } => return crate::leader::commit(state, config, epoch),
        Role::Waiting => return,
    };
    if replica.before_truncation.is_some() && !config.has(Planted::TruncationNotDurable) {
        return;
    }
    let leader_log = state.leader_logs[usize::from(epoch)];
    let through = replica.log.durable().min(leader_log.len());
    if (1..=through).any(|lsn| replica.log.at(lsn).entry() != leader_log.at(lsn).entry()) {
        state.record_violation(Violation::AckUnequal);
    }
    state.replicas[id].copies_through.take_if(|lsn| *lsn <= through);
    let acked = &mut state.replicas[id].acked[usize::from(epoch)];
    *acked = through.max(*acked);
    crate::leader::commit(state, config, epoch);
}

/// Whether the replica must no longer participate because it has lost its disk.
pub(crate) fn is_excluded(state: &State, id: usize) -> bool {
    state.replicas[id].has_lost_disk
}
