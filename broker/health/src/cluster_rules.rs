//! Rules that compare the reports of several brokers: reachability, quorums, replicas and clocks.

use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Nanos;
use corelog_protocol::ids::{BrokerId, LaneId};

use super::Condition;
use super::holds::Symptom;
use super::report::{Fault, Membership};
use super::round::Round;
use super::wording::duration;

/// Time for a first report, an election, or a report that was late in transit.
const GRACE: Nanos = Nanos::from_secs(5);
/// Time for a running broker to connect to a new one.
const DIAL: Nanos = Nanos::from_secs(1);
const MISSING: Nanos = Nanos::from_secs(10);
const CLOCK_OFF_MS: u64 = 2_000;

pub fn apply(round: &mut Round<'_>) {
    check_membership(round);
    if round.facts.view.state().lanes().is_empty() || round.facts.membership == Membership::Removed
    {
        return;
    }
    let unreachable = check_reachability(round);
    let absent = check_replicas(round, &unreachable);
    check_quorums(round, &absent);
    check_clocks(round);
}

fn check_membership(round: &mut Round<'_>) {
    let facts = round.facts;
    let ids = round.brokers.keys().copied();
    let awaited: Vec<_> = ids.filter(|id| *id != facts.me && !facts.linked.contains(id)).collect();
    for (id, report) in round.reports() {
        let (state, advice) = match report.membership {
            Membership::Member => continue,
            Membership::Removed => (
                "was removed from the cluster".into(),
                "stop it once its log says that it can be stopped",
            ),
            Membership::Starting if id == facts.me && !awaited.is_empty() => (
                format!("is starting, and waits for {}", round.name_brokers(awaited.clone())),
                "start the missing brokers: a first start needs all of `cluster.brokers`, a later one a majority",
            ),
            Membership::Starting
                if id == facts.me || round.holds.has_lasted(Symptom::Starting(id), MISSING) =>
            {
                (
                    "is starting, and has not caught up with the metadata".into(),
                    "if this lasts, read its log: the cluster may have refused it",
                )
            }
            Membership::Starting => continue,
        };
        round.add(Condition::BrokerNotReady, id, format!("{} {state}", round.broker(id)), advice);
    }
}

/// Returns the unreachable brokers.
fn check_reachability(round: &mut Round<'_>) -> BTreeSet<BrokerId> {
    let mut unreachable = BTreeSet::new();
    for (&id, broker) in round.brokers.iter().filter(|(_, it)| it.current_report().is_none()) {
        let is_expected =
            round.facts.membership == Membership::Starting || round.facts.linked.contains(&id);
        let patience = if is_expected { GRACE } else { DIAL };
        if broker.report.is_some() || round.holds.has_lasted(Symptom::NoReportYet(id), patience) {
            let summary = format!("{} is unreachable", round.broker(id));
            let advice = format!(
                "start it, or check its host and the network; if its disk is lost, replace it with `corelog cluster remove {id} --onto NEW`"
            );
            round.add(Condition::BrokerUnreachable, id, summary, &advice);
            unreachable.insert(id);
        }
    }
    unreachable
}

/// The members of each quorum: the metadata's voters, then each lane's replicas.
fn replica_sets(round: &Round<'_>) -> Vec<(LaneId, Vec<BrokerId>)> {
    let lanes = round.facts.view.state().lanes().iter();
    let lanes = lanes.map(|lane| (lane.id, lane.replicas.iter().map(|it| it.broker).collect()));
    [(LaneId::METADATA, round.facts.voters.clone())].into_iter().chain(lanes).collect()
}

/// Returns the replicas that do not count towards their quorum.
fn check_replicas(
    round: &mut Round<'_>,
    unreachable: &BTreeSet<BrokerId>,
) -> BTreeSet<(LaneId, BrokerId)> {
    let (mut absent, mut silent) = (BTreeSet::new(), BTreeSet::new());
    for (lane, brokers) in replica_sets(round) {
        absent
            .extend(brokers.into_iter().filter(|it| unreachable.contains(it)).map(|it| (lane, it)));
    }
    let mut behind: BTreeMap<BrokerId, (Vec<LaneId>, u64)> = BTreeMap::new();
    for (id, report) in round.reports() {
        let mut unflushed = Vec::new();
        for fault in &report.faults {
            match *fault {
                Fault::LogFailed { lane, .. } => _ = absent.insert((lane, id)),
                Fault::FollowerSilent { lane, broker } => _ = silent.insert((lane, broker)),
                Fault::FollowerBehind { lane, broker, .. } if broker == id => unflushed.push(lane),
                Fault::FollowerBehind { lane, broker, entries } => {
                    let (lanes, sum) = behind.entry(broker).or_default();
                    lanes.push(lane);
                    *sum = sum.saturating_add(entries);
                }
                _ => {}
            }
        }
        if !unflushed.is_empty() {
            let (broker, lanes) = (round.broker(id), round.lanes(&unflushed));
            let summary =
                format!("{broker} has waited more than 10 s for its disk to flush {lanes}");
            let advice = "check that broker's disk: it hangs or is overloaded";
            round.add(Condition::ReplicaBehind, format!("{id}/disk"), summary, advice);
        }
    }
    let mut missing: BTreeMap<BrokerId, Vec<LaneId>> = BTreeMap::new();
    for (lane, broker) in &absent | &silent {
        if round.holds.has_lasted(Symptom::NoReplica(lane, broker), MISSING) {
            missing.entry(broker).or_default().push(lane);
            absent.insert((lane, broker));
        }
    }
    for (id, lanes) in missing {
        let summary =
            format!("{} is missing as a replica of {}", round.broker(id), round.lanes(&lanes));
        let advice = format!(
            "bring the broker back, or copy its replicas elsewhere with `corelog cluster remove {id}`"
        );
        round.add(Condition::ReplicaMissing, id, summary, &advice);
    }
    for (id, (lanes, entries)) in behind {
        let (broker, lanes) = (round.broker(id), round.lanes(&lanes));
        let summary =
            format!("{broker} is more than 10 s behind in {lanes}; missing entries: {entries}");
        let advice = "if the number does not fall, check that broker's disk and network";
        round.add(Condition::ReplicaBehind, id, summary, advice);
    }
    absent
}

/// Lanes in the same state, and the brokers that they lack.
#[derive(Default)]
struct Affected {
    lanes: Vec<LaneId>,
    lacking: BTreeSet<BrokerId>,
}

fn check_quorums(round: &mut Round<'_>, absent: &BTreeSet<(LaneId, BrokerId)>) {
    let mut served: BTreeSet<_> = round.reports().flat_map(|(_, it)| &it.served).copied().collect();
    // A starting broker may not know the controller yet, and has a finding of its own.
    let is_starting = round.facts.membership == Membership::Starting;
    served.extend((round.facts.knows_controller || is_starting).then_some(LaneId::METADATA));
    let [mut metadata, mut lost, mut at_risk] = <[Affected; 3]>::default();
    // A broker whose metadata has failed knows no voters.
    for (lane, mut brokers) in replica_sets(round).into_iter().filter(|(_, it)| !it.is_empty()) {
        let tolerated = (brokers.len() - 1) / 2;
        brokers.retain(|it| absent.contains(&(lane, *it)));
        let is_leaderless =
            !served.contains(&lane) && round.holds.has_lasted(Symptom::NoLeader(lane), GRACE);
        let affected = match is_leaderless || brokers.len() > tolerated {
            true if lane == LaneId::METADATA => &mut metadata,
            true => &mut lost,
            false if tolerated > 0 && brokers.len() == tolerated => &mut at_risk,
            false => continue,
        };
        affected.lanes.push(lane);
        affected.lacking.extend(brokers);
    }
    for (affected, subject, consequence) in [
        (metadata, LaneId::METADATA.to_string(), "topics and leaders cannot change"),
        (lost, String::new(), "writes are not acknowledged"),
    ] {
        if affected.lanes.is_empty() {
            continue;
        }
        let summary = format!("no quorum for {}: {consequence}", round.lanes(&affected.lanes));
        let advice = match affected.lacking.is_empty() {
            true => "the replicas are reachable, but no leader serves: check their disks and logs"
                .into(),
            false => format!("bring back {}", round.name_brokers(affected.lacking)),
        };
        round.add(Condition::QuorumLost, subject, summary, &advice);
    }
    if !at_risk.lanes.is_empty() {
        let summary = format!("one more failure stops {}", round.lanes(&at_risk.lanes));
        let advice = format!(
            "bring back {} before you stop another broker",
            round.name_brokers(at_risk.lacking)
        );
        round.add(Condition::QuorumAtRisk, "", summary, &advice);
    }
}

/// Compares each clock with the median, so that all brokers name the same one.
fn check_clocks(round: &mut Round<'_>) {
    let mut clocks: Vec<_> =
        round.reports().map(|(id, _)| (round.brokers[&id].clock_ahead_ms, id)).collect();
    clocks.sort_unstable();
    let Some(&(median, _)) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return };
    for (ahead_ms, id) in clocks {
        let off_ms = ahead_ms.abs_diff(median);
        if off_ms > CLOCK_OFF_MS && round.holds.has_lasted(Symptom::ClockOff(id), GRACE) {
            let direction = if ahead_ms > median { "ahead of" } else { "behind" };
            let (broker, time) = (round.broker(id), duration(off_ms.saturating_add(500) / 1_000));
            let summary = format!("the clock of {broker} is {time} {direction} the other brokers");
            let advice = "check the time synchronization (NTP): append times, retention and delays depend on it";
            round.add(Condition::ClockOff, id, summary, advice);
        }
    }
}
