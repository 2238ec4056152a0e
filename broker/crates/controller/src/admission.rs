//! Decides when empty data directories may replace a broker's previous ones. This is pure logic without I/O.
//!
//! Admitting a new incarnation of a broker id permanently retires the previous incarnation. The previous incarnation
//! must therefore be unreachable, and no quorum may depend on it.
//!
//! ```text
//! hello with a claim ─► admitted ─► registered ─► gets a snapshot with that registration, and votes on the metadata
//!                                             └─► copies each lane, and then counts in that lane's elections
//! ```
//! Admission and registration are separate commands. A voter that stores the registration's log entry also records
//! durably that the admission is committed. So by the time the new incarnation can vote, a quorum already rejects the
//! previous one.
//!
//! The controller may be the only broker that is cut off from the previous incarnation. An empty broker therefore makes
//! no claim while any broker says that the previous one is running.

use corelog_base::io::time::Nanos;
use corelog_base::limits::REDIAL_MS_MAX;
use corelog_protocol::ids::{BrokerId, Incarnation};

use super::command::Command;
use super::lane::{LaneRecord, LaneReplica};
use super::membership::member_id;
use super::operation::LiveCluster;
use super::state::{Outcome, State};
use super::supervision::PROGRESS_VALID_FOR;

/// How long the previous incarnation must have been unreachable. By then, all progress reports from the time when it
/// was running have expired.
const SILENCE_MIN: Nanos = Nanos::from_secs(5);

/// How long empty brokers wait before founding a cluster. If a cluster already exists, its running members will dial
/// the empty brokers within this time, which allows for a failed attempt of one second plus the backoff after it.
pub const FOUNDING_DELAY: Nanos = Nanos::from_millis(REDIAL_MS_MAX + 1_500);

const _: () = assert!(SILENCE_MIN.0 > PROGRESS_VALID_FOR.0);

/// Why empty directories have not been admitted yet, based on information that every broker has.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdmissionWait {
    NoClusterVersion,
    FormerRuns,
    NoMetadataQuorum,
    NoLaneQuorum,
    /// A lane has no quorum, and the bucket may have records that the lane's other replicas lack. `--accept-loss`
    /// has no effect in this case.
    BucketMayHaveMore,
    /// Only the controller leader knows whether anything is blocking the admission.
    Pending,
}

impl AdmissionWait {
    /// Determines why the admission is waiting. `is_linked` is whether this broker has a link to the previous
    /// incarnation, and `has_leader` is whether this broker can reach a controller leader.
    pub fn of(state: &State, id: BrokerId, is_linked: bool, has_leader: bool) -> Self {
        if is_linked {
            Self::FormerRuns
        } else if !has_leader {
            Self::NoMetadataQuorum
        } else if !state.has_minimum_version() {
            Self::NoClusterVersion
        } else if state.lanes().iter().any(|lane| waits_for(lane, id)) {
            if has_restore_point(state) { Self::BucketMayHaveMore } else { Self::NoLaneQuorum }
        } else {
            Self::Pending
        }
    }

    /// Completes the sentence "the empty data directory waits".
    pub const fn reason(self) -> &'static str {
        match self {
            Self::NoClusterVersion => {
                "until the cluster has finished its first start or its upgrade"
            }
            Self::FormerRuns => "while another broker with its number runs",
            Self::NoMetadataQuorum => "because the metadata has no quorum without the former one",
            Self::NoLaneQuorum | Self::BucketMayHaveMore => {
                "because a lane has no quorum without the former one"
            }
            Self::Pending => {
                "until the former one has been silent for 5 s, and the other replicas have caught up"
            }
        }
    }

    pub const fn advice(self) -> &'static str {
        match self {
            Self::NoClusterVersion => {
                "start all brokers with this release, or give this one a new number"
            }
            Self::FormerRuns => "give this broker another number, or stop the other one",
            Self::NoMetadataQuorum => {
                "start the other brokers, or put the former disks back; if most are permanently lost, see \
                 `corelogd recover --help`"
            }
            Self::NoLaneQuorum => {
                "start the other brokers, or put the former disk back; to give up the records that only \
                 it had, start this broker once with --accept-loss, while the other brokers run"
            }
            Self::BucketMayHaveMore => {
                "start the other brokers, or put the former disk back; otherwise the bucket may have more \
                 than the other replicas: stop all brokers, and `corelogd recover --dry-run` compares them; \
                 --accept-loss takes effect only after `corelog bucket detach`"
            }
            Self::Pending => {
                "keep the other brokers running: it then copies its data automatically"
            }
        }
    }
}

fn has_restore_point(state: &State) -> bool {
    state.bucket().is_some_and(|record| record.has_own_point())
}

/// Whether the lane has a replica on this broker, and cannot be served without that replica.
fn waits_for(lane: &LaneRecord, id: BrokerId) -> bool {
    let is_there = voting_replicas(lane).any(|replica| replica.broker == id);
    is_there && (!lane.is_replicated() || lane.leader.is_none())
}

/// The replicas that count toward the lane's quorum.
fn voting_replicas(lane: &LaneRecord) -> impl Iterator<Item = &LaneReplica> {
    lane.replicas.iter().chain(lane.previous_replicas.as_deref().unwrap_or_default())
}

/// Looks at the lanes that are waiting for this broker, and returns whether all their other voting replicas are on
/// running brokers. If not, an unreachable replica may still have the records that the operator is about to give up.
/// `answers` returns whether a broker is running, either with its data or with an empty disk.
pub fn is_every_replica_available(
    state: &State,
    id: BrokerId,
    answers: impl Fn(BrokerId) -> bool,
) -> bool {
    let waiting = state.lanes().iter().filter(|lane| waits_for(lane, id));
    waiting.flat_map(voting_replicas).all(|replica| replica.broker == id || answers(replica.broker))
}

/// Returns the command that admits this incarnation, if the controller leader finds that admission is possible now.
/// `accepts_loss` applies to the lanes that are waiting for the previous incarnation. It means that the operator
/// accepts losing the records that only that incarnation had.
pub(super) fn command(
    state: &State,
    id: BrokerId,
    incarnation: Incarnation,
    accepts_loss: bool,
    cluster: LiveCluster<'_>,
) -> Result<Command, Outcome> {
    // The incarnation may already be admitted, because the broker resends its claim until its hello is accepted.
    if state.incarnation_of(id) == Some(incarnation) {
        return Err(Outcome::Applied);
    }

    // Only the lanes' quorums need checking, not the metadata group's quorum. If this command commits while the
    // previous incarnation is unreachable, then the metadata group evidently has a quorum without that incarnation.
    let is_possible = if state.is_removed(id) {
        !cluster.members.all().contains(&member_id(id))
    } else {
        let accepts_loss = accepts_loss && !has_restore_point(state);
        let is_unneeded =
            |lane| has_quorum_without(lane, id, cluster) || accepts_loss && waits_for(lane, id);
        state.incarnation_of(id).is_some()
            && cluster.failover.brokers.is_unreachable_for(id, SILENCE_MIN, cluster.now)
            && state.lanes().iter().all(is_unneeded)
    };
    if is_possible && state.has_minimum_version() {
        Ok(Command::BrokerAdmit { id, incarnation })
    } else {
        Err(Outcome::Invalid)
    }
}

/// True if the broker does not count toward any of the lane's quorums, or if enough other replicas have caught up to
/// form a quorum.
fn has_quorum_without(lane: &LaneRecord, id: BrokerId, cluster: LiveCluster<'_>) -> bool {
    let LiveCluster { failover, now, .. } = cluster;
    let previous = lane.previous_replicas.as_deref().unwrap_or_default();
    if voting_replicas(lane).all(|replica| replica.broker != id) {
        return true;
    }
    let Some(progress) = failover.progress(lane, now) else { return false };
    // `needed` is the log end that the leader gave in its previous progress report. The previous incarnation was
    // already unreachable at that time, so it cannot have acknowledged anything above `needed`.
    let Some(needed) = failover.earlier_end(lane.id) else { return false };

    let has_caught_up = |replica: &&LaneReplica| {
        let broker = replica.broker;
        let has_entries =
            progress.follower(broker).is_some_and(|it| it.is_caught_up && it.durable >= needed);
        broker != id && failover.brokers.is_reachable(broker, now) && has_entries
    };
    previous.is_empty()
        && lane.replicas.iter().filter(has_caught_up).count() > lane.replicas.len() / 2
}

#[cfg(test)]
mod tests {
    use corelog_base::io::time::Monotonic;
    use corelog_protocol::ids::{Lsn, Position};
    use corelog_replica::{FollowerProgress, LaneProgress, LaneReport};

    use super::*;
    use crate::BrokerRecord;
    use crate::boot::boot_command;
    use crate::failover::Failover;
    use crate::raft::Members;

    /// Whether broker 3's disk may be retired, if broker 1 leads a log of 9 entries and has fsynced this many of them.
    fn is_third_disk_unneeded(leader_durable: u64) -> bool {
        let ids = [1, 2, 3].map(BrokerId);
        let mut state = State::default();
        for id in ids {
            state.apply(&Command::BrokerRegister { record: BrokerRecord::for_test(id, 1) });
        }
        state.apply(&boot_command(&state.brokers().collect::<Vec<_>>(), 1, 3));
        let (lane, epoch) = (state.lanes()[0].id, state.lanes()[0].epoch);
        let position = Position::default();
        state.apply(&Command::LaneLeader { lane, epoch, broker: ids[0], position });

        let mut now = Monotonic(0) + Nanos::from_secs(100);
        let mut failover = Failover::new(ids[0], Nanos::from_millis(500));
        failover.reset(now, None);
        _ = failover.tick(now, &state);
        for _ in 0..3 {
            now = now + Nanos::from_secs(1);
            let followers = [(ids[0], leader_durable), (ids[1], 9)].map(|(broker, durable)| {
                failover.brokers.on_contact(broker, now);
                FollowerProgress { broker, durable: Lsn(durable), is_caught_up: true }
            });
            let progress = LaneProgress { lane, epoch, end: Lsn(9), followers: followers.into() };
            failover.on_report(ids[0], LaneReport::Progress(progress), now);
        }
        let cluster = LiveCluster { failover: &failover, now, members: &Members::default() };
        has_quorum_without(&state.lanes()[0], ids[2], cluster)
    }

    #[test]
    fn disk_is_needed_until_the_leader_has_fsynced_what_the_followers_committed() {
        assert!(!is_third_disk_unneeded(8));
        assert!(is_third_disk_unneeded(9));
    }
}
