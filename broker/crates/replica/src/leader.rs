//! A leader's view of its lane and followers: how much of the log each follower has, and which entries are committed.
//!
//! The commit rule is Raft's (Ongaro and Ousterhout, 2014, section 5.4.2). With three replicas, entries are committed
//! up to the second largest durable LSN:
//!
//! ```text
//! leader      has fsynced entries 0 to 8
//! follower B  has fsynced entries 0 to 6   → 0 to 6 are committed, if entry 6 is from the leader's own epoch
//! follower C  has fsynced entries 0 to 3
//! ```
//! The leader's disk has no special role. If both followers are ahead of it, they commit entries that the leader has only in
//! memory (Ongaro's dissertation, section 10.2.1).
//!
//! `is_planted` marks deliberate bugs for the simulator to catch. It is always false in a real broker.
//!
//! A [`Leader`] sends nothing and reads no log. [`super::Replica`] (`member.rs`) feeds it acknowledgments and ticks,
//! and turns its results into actions. The leader's per-follower state is in `follower_progress.rs`, and
//! `lanes/src/replication/sending.rs` sends the entries.

use corelog_base::io::disk::OpId;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::lane_log::DiskState;
use corelog_base::limits::{COMMITTED_REPEAT_NS, TRANSFER_CAUGHT_UP_NS};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::{BrokerId, Epoch, Lsn};

use super::append_pause::AppendPause;
use super::catch_up::{CatchUp, RecentEnds};
use super::confirmation::Confirmation;
use super::disk_stall::DiskStall;
use super::follower_progress::Progress;

/// State of the leader role, for one epoch.
#[derive(Debug)]
pub struct Leader {
    pub epoch: Epoch,
    /// LSN of the epoch-start entry, the first of this leader's epoch. `None` until it is appended.
    pub epoch_start: Option<Lsn>,
    service: Service,
    /// Number of replicas that count towards a quorum, including this leader.
    voter_count: usize,
    /// All replicas but this leader: voting followers and learners. Quorums are counted over [`Self::voting_followers`].
    pub followers: Vec<Progress>,
    /// Every entry below this LSN is committed. 0 until the epoch start is committed.
    pub committed: Lsn,
    /// Every entry below this LSN is in memory on a quorum. Used for producers that ask for the `quorum_memory`
    /// durability level. Without such producers, followers acknowledge only after their fsync, so this LSN lags behind
    /// what the followers actually have in memory.
    pub quorum_memory_end: Lsn,
    /// Producers wait for `quorum_memory` acknowledgments of entries below this LSN.
    pub awaited_memory_end: Lsn,
    /// Time of the last progress report to the controller, together with the followers that the report listed as caught
    /// up.
    pub last_report: Option<(Monotonic, Vec<BrokerId>)>,
    last_tick: Monotonic,
    recent_ends: RecentEnds,
    /// Whether this leader's own disk keeps up with its log.
    own_catch_up: CatchUp,
    disk_stall: DiskStall,
    /// Whether this leader's disk was rejecting records at the last tick.
    pub is_disk_full: bool,
    /// Whether batches are briefly rejected, so that new replicas can catch up at the end of a reassignment.
    pub append_pause: AppendPause,
    pub(crate) confirmation: Confirmation,
}

/// Whether a leader serves producers and consumers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Service {
    /// The epoch start is not committed yet, or no quorum is in contact.
    Waiting,
    Serving,
    /// The leader has asked the controller for a successor, because the leader has a damaged log or a stalled disk, or
    /// has been deposed. The leader keeps replicating, but does not serve again in this epoch.
    SteppedDown,
}

impl Leader {
    pub fn new(epoch: Epoch, me: BrokerId, members: &[BrokerId], now: Monotonic) -> Self {
        let others = members.iter().filter(|member| **member != me);
        Self {
            epoch,
            epoch_start: None,
            service: Service::Waiting,
            voter_count: members.len(),
            followers: others.map(|member| Progress::new(*member, false, now)).collect(),
            committed: Lsn(0),
            quorum_memory_end: Lsn(0),
            awaited_memory_end: Lsn(0),
            last_report: None,
            last_tick: now,
            recent_ends: RecentEnds::default(),
            own_catch_up: CatchUp::CaughtUp { since: now },
            disk_stall: DiskStall::default(),
            is_disk_full: false,
            append_pause: AppendPause::None,
            confirmation: Confirmation::default(),
        }
    }

    pub fn is_serving(&self) -> bool {
        self.service == Service::Serving
    }

    pub fn has_stepped_down(&self) -> bool {
        self.service == Service::SteppedDown
    }

    /// Starts serving producers and consumers, if the epoch start is committed. Returns true if this call started
    /// serving.
    pub fn start_serving(&mut self) -> bool {
        let may_start = self.service == Service::Waiting && self.committed > Lsn(0);
        if may_start {
            self.service = Service::Serving;
        }
        may_start
    }

    /// Stops serving until [`Self::start_serving`]. Returns true if this leader was serving.
    pub fn stop_serving(&mut self) -> bool {
        let was_serving = self.is_serving();
        if was_serving {
            self.service = Service::Waiting;
        }
        was_serving
    }

    /// Stops serving for the rest of the epoch. Returns true if this leader was serving.
    pub fn step_down(&mut self) -> bool {
        std::mem::replace(&mut self.service, Service::SteppedDown) == Service::Serving
    }

    /// Replaces the learners, which receive all entries but do not count towards a quorum. There are no learners once a
    /// reassignment has ended.
    pub fn set_learners(&mut self, learners: &[BrokerId], now: Monotonic) {
        self.followers
            .retain(|follower| !follower.is_learner || learners.contains(&follower.broker));
        for &broker in learners {
            if self.follower(broker).is_none() {
                self.followers.push(Progress::new(broker, true, now));
            }
        }
    }

    /// Called on each tick to allow each learner this many more bytes.
    pub fn allow_learners(&mut self, bytes: u64) {
        for learner in self.followers.iter_mut().filter(|follower| follower.is_learner) {
            learner.allow(bytes);
        }
    }

    /// The followers that count towards a quorum.
    pub fn voting_followers(&self) -> impl Iterator<Item = &Progress> {
        self.followers.iter().filter(|follower| !follower.is_learner)
    }

    /// Number of followers that form a quorum together with this leader.
    pub fn followers_for_quorum(&self) -> usize {
        self.voter_count / 2
    }

    pub fn follower(&mut self, broker: BrokerId) -> Option<&mut Progress> {
        self.followers.iter_mut().find(|follower| follower.broker == broker)
    }

    /// The LSN that a quorum has reached. With n voters, this is the (n/2 + 1)-th largest value. `own` is the leader's
    /// value, and `lsn_of` reads a follower's value.
    fn quorum_lsn(&self, own: Lsn, lsn_of: impl Fn(&Progress) -> Lsn) -> Lsn {
        let quorum = if is_planted(Bug::MinorityCommits) { 1 } else { self.voter_count / 2 + 1 };

        // This runs for every acknowledgment. With at most seven voters, counting is cheaper than allocating and sorting.
        let ends = || self.voting_followers().map(&lsn_of).chain([own]);
        let has_quorum = |end: &Lsn| ends().filter(|other| other >= end).count() >= quorum;
        ends().filter(has_quorum).max().unwrap_or(Lsn(0))
    }

    /// Advances `quorum_memory_end` and `committed` as far as a quorum allows. Returns true if `committed` advanced.
    /// `durable` and `end` are the leader's own durable LSN and the end of its log.
    pub fn advance_commit(&mut self, durable: Lsn, end: Lsn) -> bool {
        let Some(epoch_start) = self.epoch_start else { return false };

        let in_memory = self.quorum_lsn(end, |follower| follower.received.max(follower.durable));
        self.quorum_memory_end = self.quorum_memory_end.max(in_memory);

        // An entry from an earlier epoch may still be replaced, even if a quorum has it. So such entries are committed
        // only together with this leader's epoch start.
        let flushed = self.quorum_lsn(durable, |follower| follower.durable);
        let has_own_entry = flushed > epoch_start;
        if !has_own_entry || flushed <= self.committed {
            return false;
        }

        self.committed = flushed;
        true
    }

    /// Every entry below this LSN was sent to enough followers for a quorum. Used only for the latency breakdown that a
    /// producer can request. `end` is the end of the leader's log.
    pub fn quorum_sent_end(&self, end: Lsn) -> Lsn {
        self.quorum_lsn(end, |follower| follower.sent)
    }

    /// Called when any message arrives from a follower's shard.
    ///
    /// A follower that is being probed may have promised a later epoch, so it must not keep this leader serving. It does
    /// count until the epoch start is committed, because a slow disk can take seconds to accept an epoch, and giving up
    /// would only repeat that wait. The controller replaces a leader that never starts serving.
    pub fn on_contact(&mut self, broker: BrokerId, now: Monotonic) {
        let is_starting = self.committed == Lsn(0);
        if let Some(follower) = self.follower(broker)
            && (is_starting || !follower.is_probing())
        {
            follower.last_contact = now;
        }
    }

    /// Whether there is a quorum, counting this leader and the followers that were in contact at or after `time`.
    pub fn has_quorum_since(&self, time: Monotonic) -> bool {
        let in_contact =
            self.voting_followers().filter(|follower| follower.last_contact >= time).count();
        in_contact + 1 > self.voter_count / 2
    }

    /// True if this leader's own disk has space, but so many followers' disks are full that a batch cannot be
    /// committed.
    pub fn quorum_lacks_disk_space(&self) -> bool {
        let reachable = || self.voting_followers().filter(|follower| !follower.is_probing());
        let with_room = reachable().filter(|follower| !follower.disk.is_full()).count();
        with_room < self.voter_count / 2 && reachable().any(|follower| follower.disk.is_full())
    }

    pub fn has_full_follower(&self) -> bool {
        self.followers.iter().any(|follower| follower.disk.is_full())
    }

    /// True if too few followers have space to commit group and queue state, even when they use their disk reserves.
    pub fn quorum_lacks_reserve(&self) -> bool {
        let takes_state = |follower: &&Progress| match follower.disk {
            DiskState::HasRoom => !follower.is_probing(),
            DiskState::Full => self.is_in_most_advanced_quorum(follower.broker),
            DiskState::ReserveSpent => false,
        };
        self.quorum_lacks_disk_space()
            && self.voting_followers().filter(takes_state).count() < self.voter_count / 2
    }

    /// Whether this follower may store the next entries in its disk reserve. When the cluster's disks are full, the
    /// reserve makes it possible to commit group and queue state, as well as the entry that frees disk space. Batches
    /// that precede those entries in the log may use the reserve too, but new records never do.
    ///
    /// The parameter `is_disk_full` says whether the leader's own disk is out of space for records right now. The field
    /// with the same name holds the value from the last tick.
    pub fn may_use_reserve(&self, broker: BrokerId, is_disk_full: bool) -> bool {
        (is_disk_full || self.quorum_lacks_disk_space()) && self.is_in_most_advanced_quorum(broker)
    }

    /// Whether this follower is in the most advanced quorum, which consists of the leader and the followers with the
    /// longest logs. These followers need the least disk space to catch up to the entry that frees space.
    fn is_in_most_advanced_quorum(&self, broker: BrokerId) -> bool {
        let rank = |follower: &Progress| {
            (follower.received.max(follower.durable), std::cmp::Reverse(follower.broker))
        };
        let reachable = || self.voting_followers().filter(|follower| !follower.is_probing());
        let Some(own) = reachable().find(|follower| follower.broker == broker).map(rank) else {
            return false;
        };
        reachable().filter(|follower| rank(follower) > own).count() < self.voter_count / 2
    }

    /// The followers that should be sent the commit index, each with the LSN of the next entry to send. An update is
    /// due for a follower if:
    ///
    /// - the commit index has advanced since the last message to it,
    /// - that message is older than `COMMITTED_REPEAT_NS` and this leader is serving, because a follower that serves
    ///   readers must know that it is up to date, or
    /// - its permission to use the disk reserve changes. For `is_disk_full`, see [`Self::may_use_reserve`].
    pub fn due_commit_updates(&self, is_disk_full: bool, now: Monotonic) -> Vec<(BrokerId, Lsn)> {
        let is_old = |at: Monotonic| self.is_serving() && at + Nanos(COMMITTED_REPEAT_NS) <= now;
        let is_due = |follower: &&Progress| {
            follower.last_append.committed < self.committed
                || is_old(follower.last_append.sent_at)
                || follower.last_append.may_use_reserve
                    != self.may_use_reserve(follower.broker, is_disk_full)
        };
        let reachable = self.followers.iter().filter(|follower| !follower.is_probing());
        reachable.filter(is_due).map(|follower| (follower.broker, follower.sent)).collect()
    }

    /// Called on each tick to check for a stalled disk. `durable` and `end` refer to this leader's log. For
    /// `awaited_request`, see `DiskStall::on_tick`.
    pub fn detect_disk_stall(&mut self, durable: Lsn, end: Lsn, awaited_request: Option<OpId>) {
        let voting_followers = self.followers.iter().filter(|follower| !follower.is_learner);
        self.disk_stall.on_tick(durable, end, awaited_request, voting_followers);
    }

    /// Whether this leader's disk is stalled while a follower's is not, so that another replica should lead.
    pub fn is_disk_stalled(&self) -> bool {
        self.disk_stall.is_detected
    }

    /// Called on each tick to record which replicas are caught up. A follower that has been silent since `contact_since`
    /// is not. `durable` and `end` refer to this leader's log.
    pub fn update_caught_up(
        &mut self,
        durable: Lsn,
        end: Lsn,
        contact_since: Monotonic,
        now: Monotonic,
    ) {
        for follower in &mut self.followers {
            let is_in_contact = !follower.is_probing() && follower.last_contact >= contact_since;
            let lag_ticks = self.recent_ends.lag_ticks(follower.durable).filter(|_| is_in_contact);
            follower.catch_up.on_tick(lag_ticks, now);
        }
        if self.recent_ends.is_complete() {
            self.own_catch_up.on_tick(self.recent_ends.lag_ticks(durable), now);
        }
        self.recent_ends.on_tick(end);
        self.last_tick = now;
    }

    /// Whether this leader's own disk was caught up at the last tick.
    pub fn is_own_disk_caught_up(&self) -> bool {
        self.own_catch_up.since().is_some()
    }

    /// How many ticks this follower is behind, if it is caught up.
    pub fn lag_ticks(&self, broker: BrokerId) -> Option<usize> {
        let follower = self.followers.iter().find(|follower| follower.broker == broker)?;
        // The newest end was recorded during this tick, so no follower can be expected to have it.
        let lag_ticks = self.recent_ends.lag_ticks(follower.durable).unwrap_or(usize::MAX);
        follower.is_caught_up().then_some(lag_ticks.saturating_sub(1))
    }

    /// Whether this follower has kept up for long enough (`TRANSFER_CAUGHT_UP_NS`) to take over leadership.
    pub fn is_ready_to_lead(&self, broker: BrokerId) -> bool {
        let follower = self.followers.iter().find(|follower| follower.broker == broker);
        let since = follower.and_then(|follower| follower.catch_up.since());
        since.is_some_and(|since| self.last_tick >= since + Nanos(TRANSFER_CAUGHT_UP_NS))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn learner_acks_do_not_count_towards_quorum() {
        let members = [1, 2, 3].map(BrokerId);
        let mut leader = Leader::new(Epoch(4), members[0], &members, Monotonic(0));
        leader.epoch_start = Some(Lsn(2));
        let voter = leader.follower(members[1]).expect("a member");
        voter.become_replicating(Lsn(5), Lsn(5), DiskState::HasRoom, Monotonic(0));
        leader.set_learners(&[BrokerId(4), BrokerId(5)], Monotonic(7));
        for id in [4, 5].map(BrokerId) {
            let learner = leader.follower(id).expect("a learner");
            learner.become_replicating(Lsn(9), Lsn(9), DiskState::Full, Monotonic(7));
            learner.on_ack(Lsn(9), Lsn(9), DiskState::Full, Monotonic(7));
        }
        assert!(leader.advance_commit(Lsn(9), Lsn(9)));
        assert_eq!((leader.committed, leader.quorum_memory_end), (Lsn(5), Lsn(5)));
        assert!(!leader.quorum_lacks_disk_space() && !leader.may_use_reserve(BrokerId(4), true));
        assert!(!leader.has_quorum_since(Monotonic(7)), "both voters had contact before that");
        leader.set_learners(&[], Monotonic(8));
        assert_eq!(leader.followers.len(), 2);
    }
}
