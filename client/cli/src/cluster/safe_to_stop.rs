//! `corelog cluster safe-to-stop`: waits until no quorum depends on a broker.
//!
//! The result is not a reservation: two brokers that ask at the same moment may both be reported as safe to stop.

use std::thread;
use std::time::{Duration, Instant};

use corelog::BrokerId;
use corelog::cluster::{ClusterStatusReply, LaneStatus};
use serde_json::json;

use super::Cluster;
use crate::degraded::degraded_brokers;
use crate::failure::{Exit, Failure, Result};

const POLL: Duration = Duration::from_millis(500);

impl Cluster<'_> {
    pub(super) fn await_safe_stop(&mut self, broker: BrokerId, patience: Duration) -> Result<()> {
        let deadline = Instant::now() + patience;
        let mut progress = self.output.progress();
        let status = loop {
            let failure = match self.admin.cluster() {
                Ok(status)
                    if status.broker(broker).is_none() && !status.voters.contains(&broker) =>
                {
                    return Err(Failure::new(
                        Exit::NotFound,
                        format!("broker {broker} does not exist"),
                    ));
                }
                Ok(status) => match objection(&status, broker, &[]) {
                    Some(failure) => failure,
                    None => break status,
                },
                Err(error) if error.may_retry() => error.into(),
                Err(error) => return Err(error.into()),
            };
            if Instant::now() >= deadline {
                return Err(failure);
            }
            progress.say(format!("waiting until broker {broker} can stop"));
            thread::sleep(POLL);
        };
        drop(progress);

        // Waiting does not fix a slow broker, and the stop loses no data, so this is only a warning.
        let degraded = degraded_brokers(self.admin);
        let ids: Vec<BrokerId> = degraded.iter().map(|(id, _)| *id).collect();
        let depends_on: Vec<u32> = match objection(&status, broker, &ids) {
            Some(_) => ids.iter().filter(|id| **id != broker).map(|id| id.0).collect(),
            None => Vec::new(),
        };
        for (id, finding) in degraded.iter().filter(|(id, _)| depends_on.contains(&id.0)) {
            self.output.warn(format!(
                "without broker {broker}, a quorum would depend on broker {id}: {}",
                finding.summary
            ));
        }

        let result =
            json!({ "broker": broker.0, "is_safe": true, "depends_on_degraded": depends_on });
        let verdict = match depends_on.is_empty() {
            true => "no quorum depends on it",
            false => "every quorum survives, but would then depend on a slow or flapping broker",
        };
        self.output.result(&result, |_| format!("broker {broker} can stop: {verdict}"))
    }
}

/// Why `broker` must not stop, if the brokers in `excluded` are not counted towards any quorum.
fn objection(
    status: &ClusterStatusReply,
    broker: BrokerId,
    excluded: &[BrokerId],
) -> Option<Failure> {
    let failure = |exit, what: String| {
        Failure::new(exit, what).fix("see the cluster with `corelog cluster status --all`")
    };
    if status.brokers.iter().any(|broker| broker.is_alive.is_none()) {
        return Some(failure(Exit::Unreachable, "the metadata leader is unknown".into()));
    }

    // A removed broker is not listed any more, but may still vote.
    let is_alive = |id| {
        let is_counted = id == broker || !excluded.contains(&id);
        is_counted && status.broker(id).map_or(id == broker, |listed| listed.is_alive == Some(true))
    };
    let voters = status.voters.iter().map(|voter| (*voter, is_alive(*voter)));
    if is_needed(broker, voters.collect()) {
        let what = format!("the metadata would lose its quorum without broker {broker}");
        return Some(failure(Exit::Refused, what));
    }

    let needs_broker = |lane: &&LaneStatus| {
        let replicas = lane.replicas.iter();
        let members = replicas.map(|replica| {
            // A quorum may need this broker even while it lags.
            let counts = replica.is_caught_up || replica.broker == broker;
            (replica.broker, is_alive(replica.broker) && counts)
        });
        // During the switch to new replicas, the previous replicas need a quorum too.
        is_needed(broker, members.collect()) || lane.before.contains(&broker)
    };
    let lane = status.lanes.iter().find(needs_broker)?.lane;
    let what =
        format!("lane {lane} would have no quorum that is caught up without broker {broker}");
    Some(failure(Exit::Refused, what))
}

/// True if the broker is a working member of this quorum group, and the other working members are too few for a
/// majority. `members` pairs each member with a flag that says whether it is working.
///
/// Waiting cannot help a group of one or two members, because such a group loses its majority whenever any member
/// stops.
fn is_needed(broker: BrokerId, members: Vec<(BrokerId, bool)>) -> bool {
    let others = members.iter().filter(|(id, works)| *works && *id != broker).count();
    members.len() > 2 && members.contains(&(broker, true)) && 2 * others <= members.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_working_member_of_a_bare_majority_is_needed() {
        for (working, needed) in [
            ("+++", false),
            ("++-", true),
            ("+--", true),
            ("-+-", false),
            ("++++-", false),
            ("+++--", true),
            ("+", false),
        ] {
            let members = (1..).map(BrokerId).zip(working.chars().map(|sign| sign == '+'));
            assert_eq!(is_needed(BrokerId(1), members.collect()), needed, "{working}");
        }
    }
}
