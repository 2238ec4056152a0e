//! Supervision of lanes by the controller leader. It replaces lane leaders that fail, elects new ones, and carries out
//! leadership transfers. This is pure logic that takes events and returns commands.
//!
//! ```text
//! leader in epoch e ──unreachable for `detect`, or stepped down──► epoch e+1, fenced ──answers──► leader in e+1
//!                                                                     │    ▲
//!                                                                     └────┘ a quorum answered, no replica may lead,
//!                                                                            and no new answer comes: e+2, e+3, …
//!                                                                            with a growing delay
//! ```
//! A lane leader is replaced if
//!
//! - its broker is unreachable, or its process has exited;
//! - it reports that it does not lead, because it was restarted or cannot start leading;
//! - it is reachable, but does not report that it is serving, because its disk or its shard is hung;
//! - its broker lags behind the committed metadata, so it may not know that it was replaced (`lag.rs`).
//!
//! If a leader was appointed but never served, it ranks below all other candidates in later elections. Such a leader
//! may be able to reach this broker but none of its own followers.
//!
//! A leadership transfer loses nothing. A leader offers its candidates, the transfer begins, and the leader reports
//! when its successor has every entry. Then the next epoch begins. A transfer that takes too long is canceled. A
//! replica reassignment may take hours, during which the lane keeps its leader. The reassignment is canceled if an
//! added replica stays unreachable for a long time.
//!
//! No decision here is final: a command applies only if the lane has not changed since it was proposed. It is therefore
//! harmless if there are two controller leaders at once, or if one is stale.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{BrokerId, LaneId, Lsn};
use corelog_replica::{LaneLoad, LaneProgress, LaneReport};

use super::command::Command;
use super::health::BrokerHealth;
use super::lane::LaneRecord;
use super::state::State;
use super::status::ReplicationStatus;
use super::supervision::{CheckInputs, LaneSupervision, Leadership, TransferOffer};

/// Supervises all replicated lanes, as described in the module docs. Used only while this broker is the controller
/// leader.
#[derive(Clone, Debug)]
pub struct Failover {
    pub brokers: BrokerHealth,
    lanes: BTreeMap<LaneId, LaneSupervision>,
    next_deadline: Option<Monotonic>,
}

impl Failover {
    /// Creates the supervisor. If there is no contact with a broker for `detect`, the broker counts as unreachable, and
    /// all its lanes get new leaders.
    pub fn new(me: BrokerId, detect: Nanos) -> Self {
        let brokers = BrokerHealth::new(me, detect);
        Self { brokers, lanes: BTreeMap::new(), next_deadline: None }
    }

    /// Called when this broker becomes the controller leader. All brokers count as reachable from now on, and no
    /// command is in flight.
    ///
    /// The exception is `before`, the previous leader, whose last contact time is kept. That leader was sending
    /// heartbeats to all brokers, and this election happened because the heartbeats stopped.
    pub fn reset(&mut self, now: Monotonic, before: Option<BrokerId>) {
        self.brokers.reset(now, before);
        self.lanes.clear();
        self.next_deadline = Some(now);
    }

    /// Called when a broker's process has exited. Called on all brokers, not only on the leader.
    pub fn on_exited(&mut self, broker: BrokerId, now: Monotonic) {
        self.brokers.on_exited(broker, now);
        self.next_deadline = Some(now);
    }

    /// Called when the Raft log has been committed through `committed`. The given indexes say how far the log is
    /// durable on each of the other brokers.
    pub fn on_replicated(
        &mut self,
        committed: u64,
        durable: impl Iterator<Item = (BrokerId, u64)>,
        now: Monotonic,
    ) {
        if self.brokers.update_lag(now, committed, durable) {
            self.next_deadline = Some(now);
        }
    }

    /// Handles a replica's report about its lane. [`LaneReport::Reassigned`] and reports about files change nothing
    /// here: see `usage.rs` and [`State::lane_reassigned`].
    pub fn on_report(&mut self, from: BrokerId, report: LaneReport, now: Monotonic) {
        self.brokers.on_contact(from, now);
        match report {
            // Progress and load reports never trigger a command. They are ignored if the lane is unknown.
            LaneReport::Progress(progress) => {
                if let Some(lane) = self.lanes.get_mut(&progress.lane) {
                    lane.reports.on_progress(from, progress, now);
                }
                return;
            }
            LaneReport::Load(load) => {
                if let Some(lane) = self.lanes.get_mut(&load.lane) {
                    lane.reports.on_load(load);
                }
                return;
            }
            LaneReport::Reassigned { .. }
            | LaneReport::LostOffsetsSkipped { .. }
            | LaneReport::Files(_)
            | LaneReport::Disks(_)
            | LaneReport::Deleted(_)
            | LaneReport::DiskMoveEnded { .. } => return,
            LaneReport::FenceAnswered(answer) => {
                self.lanes.entry(answer.lane).or_default().on_fence_answer(from, &answer, now);
            }
            LaneReport::SteppedDown { lane, epoch } => {
                let leader = Leadership { broker: from, epoch };
                self.lanes.entry(lane).or_default().reports.stepped_down = Some(leader);
            }
            LaneReport::TransferOffered { lane, epoch, candidates, is_draining } => {
                if is_draining {
                    self.brokers.on_draining(from, now);
                }
                let from = Leadership { broker: from, epoch };
                let offer = TransferOffer { from, to: candidates, is_draining, at: now };
                self.lanes.entry(lane).or_default().reports.offer = Some(offer);
            }
            LaneReport::TransferReady { lane, epoch, number } => {
                let leader = Leadership { broker: from, epoch };
                self.lanes.entry(lane).or_default().reports.transfer_ready = Some((leader, number));
            }
        }

        // The report may trigger a command, so make the next check due now.
        self.next_deadline = Some(now);
    }

    /// The latest progress report of the current leader, unless it is too old.
    pub fn progress(&self, lane: &LaneRecord, now: Monotonic) -> Option<&LaneProgress> {
        self.lanes.get(&lane.id)?.progress(lane, now)
    }

    /// The lane's log end according to the report that preceded [`Self::progress`]. That report is about a second
    /// older.
    pub(super) fn earlier_end(&self, lane: LaneId) -> Option<Lsn> {
        self.lanes.get(&lane)?.reports.earlier_end
    }

    /// The load that a lane puts on its leader, if known. After a leader change, this is the load on the previous
    /// leader, and it carries that leader's epoch.
    pub fn load(&self, lane: LaneId) -> Option<LaneLoad> {
        self.lanes.get(&lane)?.reports.load
    }

    /// Returns the status of brokers and replicas. Only the controller leader has this information.
    pub fn replication_status(&self, state: &State, now: Monotonic) -> ReplicationStatus {
        let brokers = state.brokers().map(|broker| broker.id);
        let reachable = brokers.filter(|id| self.brokers.is_reachable(*id, now)).collect();
        let lanes = state.lanes().iter().filter_map(|lane| self.progress(lane, now).cloned());
        let lanes: Vec<LaneProgress> = lanes.collect();
        let loads = lanes.iter().filter_map(|progress| self.load(progress.lane)).collect();
        ReplicationStatus { reachable, lanes, loads, ..ReplicationStatus::default() }
    }

    /// Called when a command from [`Self::tick`] was not proposed, or will never be committed. The command becomes due
    /// again.
    pub fn on_dropped(&mut self, command: &Command, now: Monotonic) {
        let (Command::LaneFence { lane, .. }
        | Command::LaneLeader { lane, .. }
        | Command::LaneSetLoss { lane, .. }
        | Command::LaneSetTransfer { lane, .. }
        | Command::LaneFinishTransfer { lane, .. }) = command
        else {
            return;
        };
        if let Some(lane) = self.lanes.get_mut(lane) {
            lane.on_dropped(command);
            self.next_deadline = Some(now);
        }
    }

    /// The next time at which [`Self::tick`] has work to do, unless an event or a state change comes first.
    pub fn next_deadline(&self) -> Option<Monotonic> {
        self.next_deadline
    }

    /// Returns the commands to propose now. Called at the deadline and after each change of the state.
    pub fn tick(&mut self, now: Monotonic, state: &State) -> Vec<Command> {
        // Reports about lanes that do not exist must not accumulate.
        self.lanes.retain(|id, _| state.lane(*id).is_some_and(LaneRecord::is_replicated));
        let proposed = self.lanes.values().filter_map(LaneSupervision::proposed_transfer);
        let mut in_transfer = brokers_in_transfer(state);
        in_transfer.extend(proposed.flatten());
        let inputs = &mut CheckInputs { now, state, brokers: &self.brokers, in_transfer };
        let mut next = Monotonic(u64::MAX);
        let mut commands = Vec::new();
        for record in state.lanes().iter().filter(|lane| lane.is_replicated()) {
            let lane = self.lanes.entry(record.id).or_default();
            if lane.is_awaiting_command(record) {
                continue;
            }
            let check = lane.check(record, inputs);
            next = next.min(check.next);
            commands.extend(check.command);
        }
        self.next_deadline = (next < Monotonic(u64::MAX)).then_some(next);
        commands
    }
}

/// Brokers involved in a leadership transfer, as the leader or the target. Reassignments do not count.
fn brokers_in_transfer(state: &State) -> BTreeSet<BrokerId> {
    let ends = |lane: &LaneRecord| {
        let transfer = lane.transfer.filter(|_| lane.target_replicas.is_none())?;
        Some([lane.leader_id(), Some(transfer.to)])
    };
    state.lanes().iter().filter_map(ends).flatten().flatten().collect()
}

#[cfg(test)]
mod tests;
