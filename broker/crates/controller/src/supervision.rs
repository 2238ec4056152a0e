//! The controller leader's supervision of one lane. This module does no I/O: [`super::failover`] feeds it the replicas'
//! reports and, at each deadline, asks which command is due.

use std::collections::BTreeSet;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::backoff::Backoff;
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};
use corelog_replica::{FenceAnswer, LaneLoad, LaneProgress};

use super::command::Command;
use super::fence::Fence;
use super::health::BrokerHealth;
use super::lane::{LaneRecord, LeaderTransfer};
use super::state::State;

/// How long a fenced lane waits for more replies when a quorum has replied but no replica is eligible to lead. After
/// that, the next epoch begins.
pub(super) const FENCE_RETRY_AFTER: Nanos = Nanos::from_secs(1);
/// A reachable leader is replaced if it goes this long without reporting that it is serving. Such a leader either
/// cannot start or has a hung shard.
pub(super) const SERVE_TIMEOUT: Nanos = Nanos::from_secs(3);
/// The delays that start at `FENCE_RETRY_AFTER` and `SERVE_TIMEOUT`. Each doubles with every consecutive failure, at
/// most four times.
const FENCE_BACKOFF: Backoff =
    Backoff { first: FENCE_RETRY_AFTER, longest: Nanos(16 * FENCE_RETRY_AFTER.0) };
const SERVE_BACKOFF: Backoff =
    Backoff { first: SERVE_TIMEOUT, longest: Nanos(16 * SERVE_TIMEOUT.0) };
/// A transfer that takes longer than this is cancelled. The lane accepts no appends during a transfer.
const TRANSFER_TIMEOUT: Nanos = Nanos::from_secs(2);
/// Backoff between a cancelled transfer and the lane's next one.
const TRANSFER_RETRY_AFTER: Nanos = Nanos::from_secs(30);
/// Backoff after a cancelled transfer when the leader's broker is draining.
const DRAIN_RETRY_AFTER: Nanos = Nanos::from_millis(500);
/// Backoff after a cancelled transfer when the leader's broker is unfit, for example slow.
const UNFIT_RETRY_AFTER: Nanos = Nanos::from_secs(8);
/// A reassignment is cancelled if an added replica is unreachable for this long. A restart takes less time than this.
const REASSIGN_SILENCE_MAX: Nanos = Nanos::from_secs(30);
/// How long a leader's offer of transfer candidates stays valid. Leaders repeat their offers about every 100 ms.
const OFFER_VALID_FOR: Nanos = Nanos::from_secs(1);
/// How long a progress report is valid. Leaders send one each second.
pub(super) const PROGRESS_VALID_FOR: Nanos = Nanos::from_secs(3);

const NEVER: Monotonic = Monotonic(u64::MAX);

/// The inputs to one sweep of checks across all lanes.
pub(super) struct CheckInputs<'a> {
    pub now: Monotonic,
    pub state: &'a State,
    pub brokers: &'a BrokerHealth,
    /// Brokers involved in a leadership transfer, as either leader or target. Reassignments do not count.
    pub in_transfer: BTreeSet<BrokerId>,
}

impl CheckInputs<'_> {
    fn could_lead(&self, broker: BrokerId) -> bool {
        self.brokers.could_lead(broker, self.now)
    }

    fn should_not_lead(&self, broker: BrokerId) -> bool {
        self.brokers.should_not_lead(broker, self.now, self.state)
    }

    /// Returns `until`, or the time at which the broker will count as unreachable if it stays silent, whichever is
    /// earlier.
    fn until_unreachable(&self, broker: BrokerId, until: Monotonic) -> Monotonic {
        self.brokers.unreachable_at(broker).map_or(until, |at| at.min(until))
    }
}

/// The result of a check: a command to propose, and when to check again if nothing happens sooner.
pub(super) struct Check {
    pub command: Option<Command>,
    pub next: Monotonic,
}

impl Check {
    fn propose(command: Command, next: Monotonic) -> Self {
        Self { command: Some(command), next }
    }

    fn wait(next: Monotonic) -> Self {
        Self { command: None, next }
    }
}

/// Identifies a lane leader by its broker and its epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Leadership {
    pub broker: BrokerId,
    pub epoch: Epoch,
}

impl Leadership {
    fn of(lane: &LaneRecord) -> Option<Self> {
        lane.leader_id().map(|broker| Self { broker, epoch: lane.epoch })
    }
}

/// Phase of a lane in its current epoch.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
enum Phase {
    /// The lane is fenced and has no leader.
    #[default]
    Electing,
    Led {
        by: Leadership,
        since: Monotonic,
        /// The number of the current or most recent leadership transfer, and the time at which this broker first saw
        /// that transfer.
        transfer: Option<(u64, Monotonic)>,
    },
}

/// Candidates that a lane leader offers for a leadership transfer, the best one first.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct TransferOffer {
    pub from: Leadership,
    pub to: Vec<BrokerId>,
    pub is_draining: bool,
    pub at: Monotonic,
}

/// The latest reports from lane leaders. A report may come from a former leader, or from a new leader whose appointment
/// this broker has not applied yet. The report's epoch is therefore compared with the lane's epoch only when the report
/// is used, and not on arrival.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct LeaderReports {
    pub offer: Option<TransferOffer>,
    /// A leader and a transfer number, set when that leader reports that the transfer's target has every entry.
    pub transfer_ready: Option<(Leadership, u64)>,
    /// A broker that has reported that it is not, or is no longer, the leader of this epoch.
    pub stepped_down: Option<Leadership>,
    progress: Option<(Leadership, LaneProgress, Monotonic)>,
    /// The log end in the previous progress report, if the same leader sent both that report and the latest one.
    pub earlier_end: Option<Lsn>,
    /// The lane's most recently measured load. After a leader change, this is the previous leader's measurement until
    /// the new leader has made its own.
    pub load: Option<LaneLoad>,
}

impl LeaderReports {
    pub fn on_progress(&mut self, from: BrokerId, progress: LaneProgress, now: Monotonic) {
        // Ignore a report from an older epoch. Its sender may be a former leader that has not yet learned of its
        // replacement.
        if self.progress.as_ref().is_none_or(|(known, ..)| known.epoch <= progress.epoch) {
            let from = Leadership { broker: from, epoch: progress.epoch };
            let earlier = self.progress.replace((from, progress, now));
            self.earlier_end =
                earlier.filter(|(leader, ..)| *leader == from).map(|(_, earlier, _)| earlier.end);
        }
    }

    pub fn on_load(&mut self, load: LaneLoad) {
        if self.load.is_none_or(|known| known.epoch <= load.epoch) {
            self.load = Some(load);
        }
    }

    /// When this leader last reported that it is serving.
    fn served_at(&self, leader: Leadership) -> Option<Monotonic> {
        self.progress.as_ref().filter(|(from, ..)| *from == leader).map(|(.., at)| *at)
    }
}

/// Consecutive failures. They delay the next attempt.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct Failures {
    /// Number of consecutive epochs without an elected leader.
    elections: u32,
    /// Number of consecutive epochs whose leader never reported that it was serving.
    leaderships: u32,
    /// The leaders appointed since the lane was last served, oldest first.
    leaders: Vec<BrokerId>,
    /// When a transfer was last cancelled because it timed out or its target failed, or was begun with an unfit target.
    transfer_at: Option<Monotonic>,
}

/// A command in flight for the lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Proposal {
    /// The lane's epoch, leader, transfer number and loss when the command was proposed. No other command is proposed until
    /// one of these changes.
    basis: (Epoch, Option<BrokerId>, Option<u64>, bool),
    /// The leader and the target, if the command starts a transfer.
    transfer: Option<[BrokerId; 2]>,
}

fn basis_of(lane: &LaneRecord) -> (Epoch, Option<BrokerId>, Option<u64>, bool) {
    (lane.epoch, lane.leader_id(), lane.transfer.map(|transfer| transfer.number), lane.has_loss)
}

#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct LaneSupervision {
    phase: Phase,
    /// Replies from fenced replicas. They may arrive before this broker has applied the fence.
    fence: Option<Fence>,
    pub reports: LeaderReports,
    failures: Failures,
    proposal: Option<Proposal>,
}

impl LaneSupervision {
    /// Called when a replica has promised an epoch and reported the end of its log.
    pub fn on_fence_answer(&mut self, from: BrokerId, answer: &FenceAnswer, now: Monotonic) {
        let fence = match &mut self.fence {
            Some(fence) if fence.epoch() >= answer.epoch => fence,
            other => other.insert(Fence::new(answer.epoch, now)),
        };
        fence.on_answer(from, answer, now);
    }

    /// Called when the in-flight command was not proposed or will never be committed.
    pub fn on_dropped(&mut self, command: &Command) {
        self.proposal = None;
        if let Command::LaneLeader { broker, .. } = command {
            self.failures.leaders.retain(|id| id != broker);
        }
    }

    /// The current leader's latest progress report, unless the report is too old.
    pub fn progress(&self, lane: &LaneRecord, now: Monotonic) -> Option<&LaneProgress> {
        let (from, progress, at) = self.reports.progress.as_ref()?;
        let is_current = Leadership::of(lane) == Some(*from) && now < *at + PROGRESS_VALID_FOR;
        is_current.then_some(progress)
    }

    /// If the in-flight command starts a transfer, returns the transfer's leader and target.
    pub fn proposed_transfer(&self) -> Option<[BrokerId; 2]> {
        self.proposal?.transfer
    }

    /// Whether a command that was proposed for the lane's current state is still in flight.
    pub fn is_awaiting_command(&self, lane: &LaneRecord) -> bool {
        self.proposal.is_some_and(|proposal| proposal.basis == basis_of(lane))
    }

    /// Finds the command that is due for the lane.
    pub fn check(&mut self, lane: &LaneRecord, inputs: &mut CheckInputs<'_>) -> Check {
        self.proposal = None;
        let check = match Leadership::of(lane) {
            None => self.check_election(lane, inputs),
            Some(leader) => match self.check_leader(lane, leader, inputs) {
                Check { command: None, next } => {
                    let transfer = match lane.transfer {
                        None => self.start_transfer(lane, leader, inputs),
                        Some(transfer) => self.check_transfer(lane, leader, transfer, inputs),
                    };
                    Check { next: transfer.next.min(next), ..transfer }
                }
                replaced => replaced,
            },
        };
        if let Some(command) = &check.command {
            let transfer = match *command {
                Command::LaneSetTransfer { to: Some(to), .. } => {
                    lane.leader_id().map(|from| [from, to])
                }
                _ => None,
            };
            self.proposal = Some(Proposal { basis: basis_of(lane), transfer });
        }
        check
    }

    /// Replaces the leader if it has failed. See `failover.rs` for the reasons.
    fn check_leader(
        &mut self,
        lane: &LaneRecord,
        leader: Leadership,
        inputs: &CheckInputs<'_>,
    ) -> Check {
        self.fence.take_if(|fence| fence.epoch() <= lane.epoch);
        let mut served_at = self.led_since(leader, inputs.now);
        if let Some(at) = self.reports.served_at(leader) {
            self.failures.leaderships = 0;
            self.failures.leaders.clear();
            served_at = at;
        }
        let has_stepped_down = self.reports.stepped_down == Some(leader);
        if has_stepped_down || !inputs.could_lead(leader.broker) {
            return Check::propose(fence_next_epoch(lane), inputs.now);
        }
        self.failures.elections = 0;
        let must_serve_by = served_at + SERVE_BACKOFF.pause(self.failures.leaderships);
        if inputs.now >= must_serve_by {
            self.failures.leaderships = self.failures.leaderships.saturating_add(1);
            return Check::propose(fence_next_epoch(lane), inputs.now);
        }
        Check::wait(inputs.until_unreachable(leader.broker, must_serve_by))
    }

    /// When this broker first saw this leader.
    fn led_since(&mut self, leader: Leadership, now: Monotonic) -> Monotonic {
        match self.phase {
            Phase::Led { by, since, .. } if by == leader => since,
            _ => {
                self.phase = Phase::Led { by: leader, since: now, transfer: None };
                now
            }
        }
    }

    /// Starts a leadership transfer if the leader offers one.
    fn start_transfer(
        &mut self,
        lane: &LaneRecord,
        leader: Leadership,
        inputs: &mut CheckInputs<'_>,
    ) -> Check {
        let to = self.choose_transfer_target(lane, leader, inputs);
        let (lane, epoch) = (lane.id, lane.epoch);
        let command = to.map(|to| Command::LaneSetTransfer { lane, epoch, to: Some(to) });
        Check { command, next: NEVER }
    }

    /// Finishes or cancels a transfer or a reassignment in progress.
    fn check_transfer(
        &mut self,
        lane: &LaneRecord,
        leader: Leadership,
        transfer: LeaderTransfer,
        inputs: &mut CheckInputs<'_>,
    ) -> Check {
        let id = lane.id;
        let epoch = lane.epoch;
        let number = transfer.number;
        if self.reports.transfer_ready == Some((leader, number)) {
            let finish = Command::LaneFinishTransfer { lane: id, epoch, number };
            return Check::propose(finish, inputs.now);
        }

        let cancel = Command::LaneSetTransfer { lane: id, epoch, to: None };
        if lane.target_replicas.is_some() {
            let added = lane
                .adding_replicas()
                .filter_map(|replica| inputs.brokers.unreachable_at(replica.broker));
            let until = added.map(|at| at + REASSIGN_SILENCE_MAX).min().unwrap_or(NEVER);
            // During a reassignment, a leader offers a leadership transfer only if it is draining or its disk is full.
            // Such an offer cancels the reassignment. The leader keeps repeating the offer, so the transfer can start
            // afterwards.
            let is_over =
                inputs.now >= until || self.choose_transfer_target(lane, leader, inputs).is_some();
            return Check { command: is_over.then_some(cancel), next: until };
        }

        let until = self.transferring_since(number, inputs.now) + TRANSFER_TIMEOUT;
        if inputs.now >= until || !inputs.could_lead(transfer.to) {
            self.failures.transfer_at = Some(inputs.now);
            return Check::propose(cancel, inputs.now);
        }
        Check::wait(inputs.until_unreachable(transfer.to, until))
    }

    /// When this broker first saw the current leader's transfer with this number.
    fn transferring_since(&mut self, number: u64, now: Monotonic) -> Monotonic {
        match &mut self.phase {
            Phase::Led { transfer: Some((known, since)), .. } if *known == number => *since,
            Phase::Led { transfer, .. } => transfer.insert((number, now)).1,
            Phase::Electing => now,
        }
    }

    /// Chooses a transfer target from the leader's offer. A draining or unfit broker transfers all its lanes concurrently,
    /// whereas any other broker is involved in only one transfer at a time.
    fn choose_transfer_target(
        &mut self,
        lane: &LaneRecord,
        leader: Leadership,
        inputs: &mut CheckInputs<'_>,
    ) -> Option<BrokerId> {
        let offer = self.reports.offer.take().filter(|offer| offer.from == leader)?;
        let is_unfit = inputs.brokers.is_unfit(leader.broker);

        // Producers are paused for several metadata commits, each of which would wait for a slow controller's disk.
        if !offer.is_draining && inputs.brokers.is_awaiting_next_controller(inputs.now) {
            return None;
        }

        // The leader may not know that the preferred leader is flapping, for example if only its link to the controller is.
        let is_held_back = |to: BrokerId| {
            !offer.is_draining && to == lane.preferred_leader() && inputs.brokers.is_unfit(to)
        };
        let may_lead = |to: &BrokerId| {
            let is_able = inputs.could_lead(*to) && !inputs.should_not_lead(*to);
            *to != leader.broker && is_able && !is_held_back(*to)
        };
        let to = offer.to.iter().copied().find(may_lead)?;

        let is_target_unfit = inputs.brokers.is_unfit(to);
        let retry_after = match (offer.is_draining, is_unfit) {
            _ if is_target_unfit => TRANSFER_RETRY_AFTER,
            (true, _) => DRAIN_RETRY_AFTER,
            (false, true) => UNFIT_RETRY_AFTER,
            (false, false) => TRANSFER_RETRY_AFTER,
        };
        let is_too_early =
            self.failures.transfer_at.is_some_and(|at| inputs.now < at + retry_after);
        if inputs.now >= offer.at + OFFER_VALID_FOR || is_too_early {
            return None;
        }

        // An unfit target may be too slow to win the election or to keep the lane. Each attempt pauses the producers, so it
        // counts as a failure right away.
        if is_target_unfit {
            self.failures.transfer_at = Some(inputs.now);
        }
        if offer.is_draining || is_unfit {
            return Some(to);
        }
        let ends = [leader.broker, to];
        if ends.iter().any(|id| inputs.in_transfer.contains(id)) {
            return None;
        }
        inputs.in_transfer.extend(ends);
        Some(to)
    }

    /// Appoints a leader if the replicas' replies allow an election. If they will never allow one, begins another
    /// epoch.
    fn check_election(&mut self, lane: &LaneRecord, inputs: &CheckInputs<'_>) -> Check {
        self.phase = Phase::Electing;
        if lane.is_leaving_one_replica()
            && let Some(Leadership { epoch, .. }) =
                self.reports.stepped_down.filter(|leader| leader.epoch >= lane.epoch)
        {
            // The replica already used this epoch when it was the lane's only replica, so fence the lane with a later
            // epoch.
            return Check::propose(
                Command::LaneFence { lane: lane.id, epoch: epoch.next() },
                inputs.now,
            );
        }

        // The stored fence may have a later epoch than the lane. In that case the fence belongs to a command that has
        // not been applied here yet.
        let Some(fence) = self.fence.as_mut().filter(|fence| fence.epoch() >= lane.epoch) else {
            return Check::wait(NEVER);
        };
        let could_lead = |broker| inputs.could_lead(broker);
        let should_not_lead =
            |broker| inputs.should_not_lead(broker) || inputs.brokers.is_unfit(broker);
        let failed = &mut self.failures.leaders;
        if let Some(command) = fence.decide(lane, inputs.now, could_lead, should_not_lead, failed) {
            if let Command::LaneLeader { broker, .. } = command {
                // A new leader counts as failed until it starts serving.
                failed.retain(|id| *id != broker);
                failed.push(broker);
            }
            return Check::propose(command, inputs.now);
        }

        // Wait for the desired leader only until it would count as unreachable.
        let desired = inputs.brokers.unreachable_at(lane.desired_leader());
        let wait_until = fence.preferred_wait_until(lane).map_or(NEVER, |until| {
            desired.filter(|at| *at > inputs.now).map_or(until, |at| at.min(until))
        });

        // Another epoch helps only if a quorum has replied and there is still no replica eligible to lead.
        if fence.epoch() != lane.epoch || !fence.has_quorum(lane) {
            return Check::wait(wait_until);
        }
        let retry_at = fence.changed_at() + FENCE_BACKOFF.pause(self.failures.elections);
        if inputs.now < retry_at {
            return Check::wait(wait_until.min(retry_at));
        }

        if lane.is_leaving_one_replica() {
            // The lane was about to gain replicas, but its only existing replica is damaged and cannot be elected.
            // Cancel the reassignment, so that the lane resumes service with a single replica.
            let cancel = Command::LaneSetTransfer { lane: lane.id, epoch: lane.epoch, to: None };
            return Check::propose(cancel, inputs.now);
        }
        self.failures.elections = self.failures.elections.saturating_add(1);
        Check::propose(fence_next_epoch(lane), inputs.now)
    }

    /// The leaders appointed since the lane was last served, oldest first.
    #[cfg(test)]
    pub fn failed_leaders(&self) -> &[BrokerId] {
        &self.failures.leaders
    }
}

fn fence_next_epoch(lane: &LaneRecord) -> Command {
    Command::LaneFence { lane: lane.id, epoch: lane.epoch.next() }
}
