//! Faults: crashes that keep, tear or lose entries that were not fsynced, entries that become unreadable, and lost
//! disks.

use crate::config::Config;
use crate::log::{Log, Slot};
use crate::planted::Planted;
use crate::state::{Replica, Role, State};

/// Returns every log that a crash of this replica can leave behind. The replica restarts immediately, because staying
/// down is equivalent to taking no steps.
pub(crate) fn logs_after_crash(replica: &Replica, config: &Config) -> Vec<Log> {
    let log = replica.before_truncation.map_or(replica.log, |before| before.log);
    let mut left = vec![Log::default()];
    // Durable and unreadable slots survive the crash. Above the last of them the log may end anywhere.
    let sure =
        (1..=log.len()).rev().find(|&lsn| !matches!(log.at(lsn), Slot::Written(_))).unwrap_or(0);
    let mut all = if sure == 0 { left.clone() } else { Vec::new() };
    for lsn in 1..=log.len() {
        let mut longer = Vec::new();
        for shorter in &left {
            let kept: Vec<Slot> = match log.at(lsn) {
                Slot::Written(entry) if config.torn => vec![Slot::Durable(entry), Slot::Bad],
                Slot::Written(entry) => vec![Slot::Durable(entry)],
                Slot::Rewritten(entry) => vec![Slot::Durable(entry), Slot::Bad],
                slot => vec![slot],
            };
            for slot in kept {
                let mut log = *shorter;
                log.push(slot);
                longer.push(log);
            }
        }
        left = longer;
        if lsn >= sure {
            all.extend(&left);
        }
    }
    all
}

/// The replica crashes, and restarts with this log, its durable promise and no role.
pub(crate) fn crash(state: &mut State, config: &Config, id: usize, left: Log) {
    state.crashes -= 1;
    let replica = &mut state.replicas[id];
    replica.log = left;
    if let Some(before) = replica.before_truncation.take()
        && !config.has(Planted::AcceptedBeforeTruncation)
    {
        replica.accepted = before.accepted;
    }
    replica.promised = replica.promised_durably;
    replica.role = Role::Waiting;
}

/// Makes a durable entry of the replica unreadable.
pub(crate) fn rot(state: &mut State, id: usize, lsn: u8) {
    state.rots -= 1;
    state.replicas[id].log.set(lsn, Slot::Bad);
}

/// The replica loses its disk, and the disk is not replaced. For disk replacement, see `incarnations.rs`.
pub(crate) fn wipe(state: &mut State, config: &Config, id: usize) {
    state.wipes -= 1;
    let replica = &mut state.replicas[id];
    *replica = Replica {
        member_epochs: replica.member_epochs,
        is_in_previous_set: replica.is_in_previous_set,
        acked: replica.acked,
        answers: std::mem::take(&mut replica.answers),
        has_lost_disk: !config.has(Planted::AmnesiaCounts),
        ..Replica::default()
    };
}
