//! Elects a lane's leader based on the responses from the lane's fenced replicas, following rule 6 of
//! `model/README.md`. This is pure logic without I/O.
//!
//! ```text
//! answers in epoch 3   readable end   acked bound
//!   A                  (2, 40)        (2, 40)       may lead: no replica acknowledged anything above (2, 40)
//!   B                  (2, 31)        (2, 35)       may not: A and B may have acknowledged more than (2, 31)
//!   C                  (1, 90)        (1, 90)       may not: A and B may have acknowledged more than (1, 90)
//! ```
//! A response stays valid for its epoch however late it arrives, because a replica that has promised this epoch never
//! acknowledges entries from an earlier epoch.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, Position};
use corelog_replica::{FenceAnswer, Loss};

use super::command::Command;
use super::lane::{LaneRecord, LaneReplica};

/// How long an election waits for the preferred leader when another candidate is available.
pub const PREFERRED_WAIT: Nanos = Nanos::from_millis(100);
/// How long an election waits for the target of a transfer, which was caught up a moment ago but may be far away.
const TARGET_WAIT: Nanos = Nanos::from_secs(1);

/// All responses from one replica in this epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ReplicaAnswers {
    newest: FenceAnswer,
    /// The lowest readable end across the replica's responses. Each response is an upper bound on what the replica had
    /// acknowledged before the fence, so the lowest is the tightest bound. Responses sent during a repair are ignored,
    /// because the entries under repair may have been acknowledged. `None` if all responses were sent during a repair.
    readable_end_min: Option<Position>,
    acked_bound_min: Position,
}

/// The responses of a lane's replicas in one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fence {
    epoch: Epoch,
    answers: BTreeMap<BrokerId, ReplicaAnswers>,
    /// The time at which the election first found a candidate other than the desired leader.
    candidate_found_at: Option<Monotonic>,
    /// The last time that a response brought new information. Initially, this is when the fence began.
    changed_at: Monotonic,
}

impl Fence {
    pub fn new(epoch: Epoch, now: Monotonic) -> Self {
        Self { epoch, answers: BTreeMap::new(), candidate_found_at: None, changed_at: now }
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The last time that a response brought new information. Initially, this is when the fence began.
    pub fn changed_at(&self) -> Monotonic {
        self.changed_at
    }

    /// When to stop waiting for a better candidate. `None` if no candidate has been found yet.
    pub fn preferred_wait_until(&self, lane: &LaneRecord) -> Option<Monotonic> {
        self.candidate_found_at.map(|found_at| found_at + wait_for_desired(lane))
    }

    /// Stores a replica's response. Responses for other epochs are ignored.
    pub fn on_answer(&mut self, from: BrokerId, answer: &FenceAnswer, now: Monotonic) {
        if answer.epoch != self.epoch {
            return;
        }
        let new = ReplicaAnswers {
            newest: *answer,
            readable_end_min: (!answer.is_repairing).then_some(answer.readable_end),
            // The acknowledged bound is never below the readable end, whatever the sender says.
            acked_bound_min: answer.acked_bound.max(answer.readable_end),
        };
        let known = self.answers.get(&from).copied();
        let merged = known.map_or(new, |known| ReplicaAnswers {
            readable_end_min: known.readable_end_min.into_iter().chain(new.readable_end_min).min(),
            acked_bound_min: known.acked_bound_min.min(new.acked_bound_min),
            ..new
        });
        if known != Some(merged) {
            self.answers.insert(from, merged);
            self.changed_at = now;
        }
    }

    /// Whether a quorum of each relevant replica set has responded.
    pub fn has_quorum(&self, lane: &LaneRecord) -> bool {
        counting_sets(lane).all(|set| {
            let answered = set.iter().filter(|one| self.answers.contains_key(&one.broker));
            answered.count() >= quorum(set)
        })
    }

    /// True if a log that is readable through `position` must contain every committed entry.
    pub fn has_all_committed(&self, lane: &LaneRecord, position: Position) -> bool {
        counting_sets(lane).all(|set| self.has_all_committed_of(set, position))
    }

    fn has_all_committed_of(&self, set: &[LaneReplica], position: Position) -> bool {
        let answers = |one: &LaneReplica| self.answers.get(&one.broker);
        let is_covered = |answered: &ReplicaAnswers| answered.acked_bound_min <= position;
        let decided = set.iter().filter(|one| answers(one).is_some_and(is_covered));
        // The log also qualifies if all replicas have responded, none has a readable entry above `position`, and none
        // is still repairing its log. In that case, a committed entry could exist above `position` only if it were
        // corrupt on a whole quorum.
        let has_no_more = |one: &LaneReplica| {
            let is_whole = |answered: &ReplicaAnswers| {
                !answered.newest.is_repairing
                    && answered.readable_end_min.is_some_and(|end| end <= position)
            };
            answers(one).is_some_and(is_whole)
        };
        // Responses from all replicas are not enough if a quorum has lost entries that were durable, rather than torn.
        let is_quorum_lost = self.has_quorum_lost(set, position, &[Loss::Unaccepted]);
        decided.count() >= quorum(set) || set.iter().all(has_no_more) && !is_quorum_lost
    }

    /// Whether a quorum of `set` reports one of these losses above `position`.
    fn has_quorum_lost(&self, set: &[LaneReplica], position: Position, losses: &[Loss]) -> bool {
        let answers = set.iter().filter_map(|one| self.answers.get(&one.broker));
        let has_lost = |answered: &&ReplicaAnswers| {
            let bound = answered.acked_bound_min;
            losses.contains(&answered.newest.loss) && bound > position && bound.end > position.end
        };
        answers.filter(has_lost).count() >= quorum(set)
    }

    /// Elects a leader among the replicas that are reachable and have every committed entry. Returns the command that
    /// appoints the winner.
    ///
    /// The desired leader is the target of a transfer if there is one, and otherwise the preferred leader. It wins if
    /// it qualifies within [`PREFERRED_WAIT`] or `TARGET_WAIT`. Otherwise the candidates are ranked by these criteria:
    ///
    /// 1. not being in `failed_leaders`, which lists the replicas that were appointed before but never served (the most
    ///    recent one ranks last);
    /// 2. having the highest readable end;
    /// 3. being on a broker that is neither draining nor unfit, according to `should_not_lead`.
    pub fn decide(
        &mut self,
        lane: &LaneRecord,
        now: Monotonic,
        could_lead: impl Fn(BrokerId) -> bool,
        should_not_lead: impl Fn(BrokerId) -> bool,
        failed_leaders: &[BrokerId],
    ) -> Option<Command> {
        if lane.epoch != self.epoch || lane.leader.is_some() {
            return None;
        }

        let candidate = |one: &LaneReplica| {
            let position = self.answers.get(&one.broker)?.newest.readable_end;
            let may_lead = could_lead(one.broker) && self.has_all_committed(lane, position);
            may_lead.then_some((one.broker, position))
        };

        // If a leader is appointed but never serves, it still appends an epoch start on each attempt, so its log is
        // always the longest. It would keep winning if it were not explicitly ranked last.
        let failure = |id: BrokerId| {
            failed_leaders.iter().position(|failed| *failed == id).map_or(0, |at| at + 1)
        };
        // `max_by_key` returns the last maximum, so reversing makes ties go to the first replica.
        let candidates = lane.replicas.iter().rev().filter_map(candidate);
        let best = candidates
            .max_by_key(|(id, position)| (Reverse(failure(*id)), *position, !should_not_lead(*id)));

        let is_first = |id: BrokerId| failure(id) == 0 && !should_not_lead(id);
        let is_desired_first = lane.transfer.is_some() || is_first(lane.desired_leader());
        let desired =
            lane.replica(lane.desired_leader()).filter(|_| is_desired_first).and_then(candidate);
        let chosen = match (desired, best) {
            (Some(preferred), _) => Some(preferred),
            (None, None) => {
                self.candidate_found_at = None;
                None
            }
            (None, Some(other)) => {
                // Waiting is worthwhile only while a better candidate could still respond.
                let found_at = *self.candidate_found_at.get_or_insert(now);
                let is_over = now >= found_at + wait_for_desired(lane);
                let comes_first = |id: BrokerId| {
                    is_desired_first && id == lane.desired_leader()
                        || failure(id) < failure(other.0)
                };
                let mut able = lane.replicas.iter().filter(|one| could_lead(one.broker));
                (is_over || !able.any(|one| comes_first(one.broker))).then_some(other)
            }
        };

        // An accepted loss is recorded first, so that every later leader knows of it until its offsets are skipped.
        let (broker, position) = chosen?;
        let is_lost =
            |set| self.has_quorum_lost(set, position, &[Loss::Unaccepted, Loss::Accepted]);
        if !lane.has_loss && counting_sets(lane).any(is_lost) {
            return Some(Command::LaneSetLoss { lane: lane.id, epoch: self.epoch, has_loss: true });
        }
        Some(Command::LaneLeader { lane: lane.id, epoch: self.epoch, broker, position })
    }
}

fn wait_for_desired(lane: &LaneRecord) -> Nanos {
    if lane.transfer.is_some() { TARGET_WAIT } else { PREFERRED_WAIT }
}

/// Replica sets that count in an election: the current one, and the previous one until the reassignment is complete.
fn counting_sets(lane: &LaneRecord) -> impl Iterator<Item = &[LaneReplica]> {
    let before =
        lane.previous_replicas.as_deref().filter(|_| !is_planted(Bug::PreviousReplicasNotAsked));
    std::iter::once(&lane.replicas[..]).chain(before)
}

fn quorum(set: &[LaneReplica]) -> usize {
    set.len() / 2 + 1
}

#[cfg(test)]
mod tests;
