//! Health checks that compare several brokers' reports: reachability, quorums, replicas and clocks.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use corelog_base::io::time::Nanos;
use corelog_base::limits::CLUSTER_VERSION;
use corelog_controller::admission::AdmissionWait;
use corelog_controller::state::Share;
use corelog_controller::{LaneRecord, replicas_possible};
use corelog_protocol::ids::{BrokerId, LaneId};

use super::Condition;
use super::evaluation::Evaluation;
use super::holds::Symptom;
use super::report::{Fault, Membership};
use super::wording::duration;

/// Time allowed for a first report, an election, or a report delayed in transit.
const GRACE: Nanos = Nanos::from_secs(5);
/// Time allowed for a running broker to connect to a new one.
const DIAL: Nanos = Nanos::from_secs(1);
const MISSING: Nanos = Nanos::from_secs(10);
const CLOCK_OFF_MS: u64 = 2_000;
/// An account is reported when it uses more than this percentage of its share. The threshold is high enough that an
/// account with 10,000 topics stays below it.
const METADATA_SHARE_PERCENT: usize = 90;

pub fn apply(cx: &mut Evaluation<'_>) {
    check_membership(cx);
    if cx.facts.view.state().lanes().is_empty() || cx.facts.membership == Membership::Removed {
        return;
    }
    // The usual advice about quorums and replicas cannot work while the lanes are closed.
    if check_old_data(cx) {
        return;
    }
    let unreachable = find_unreachable(cx);
    cx.unreachable.clone_from(&unreachable);
    if is_cut_off(cx) {
        // This broker is the one that is cut off, and the others may be healthy. Report only this broker's isolation,
        // because any problem reported about the other brokers or about quorums would be a guess.
        report_cut_off(cx);
    } else {
        report_unreachable(cx);
        report_twins(cx);
        let absent = check_replicas(cx, &unreachable);
        check_quorums(cx, &absent);
        check_replica_count(cx);
        check_lost_entries(cx);
    }
    check_clocks(cx);
    check_metadata_shares(cx);
}

/// Reports the brokers for which the data of an older release is waiting. Returns whether there are any.
fn check_old_data(cx: &mut Evaluation<'_>) -> bool {
    let state = cx.facts.view.state();
    let old = state.brokers().filter(|broker| broker.cluster_version < CLUSTER_VERSION);
    let awaited: Vec<_> = old.map(|broker| broker.id).filter(|_| state.is_too_old()).collect();
    if awaited.is_empty() {
        return false;
    }

    let summary = format!(
        "the data is from before release 0.6.0, so its lanes stay closed until {} can join with this release",
        cx.name_brokers(awaited)
    );
    let advice = "start all brokers with this release; if one is lost for good, stop the others and run \
        `corelogd recover` on their directories";
    cx.add(Condition::QuorumLost, "", summary, advice);
    true
}

/// Among the accounts that have nearly used up their share of topics, partitions or configs, reports the largest.
fn check_metadata_shares(cx: &mut Evaluation<'_>) {
    let shares = cx.facts.view.state().shares();
    let mut nearly_full: Vec<_> =
        shares.filter(|share| share.held * 100 > share.ceiling * METADATA_SHARE_PERCENT).collect();
    nearly_full.sort_by_key(|share| Reverse(share.held));

    // An evaluation keeps only the first problem for each resource, so the largest account is the one reported.
    for Share { account, resource, held, ceiling } in nearly_full {
        let name = resource.name();
        let summary =
            format!("account {:?} has {held} {name}, and may have {ceiling}", account.to_string());
        let advice = "remove its unused topics with `corelog topic delete`, or create new ones from another account";
        cx.add(Condition::ShareNearlyFull, name, summary, advice);
    }
}

fn check_membership(cx: &mut Evaluation<'_>) {
    let facts = cx.facts;
    let ids = cx.brokers.keys().copied();
    let awaited: Vec<_> = ids.filter(|id| *id != facts.me && !facts.linked.contains(id)).collect();
    for (id, report) in cx.reports() {
        let (state, advice) = match report.membership {
            Membership::Member => continue,
            Membership::Removed
                if id == facts.me
                    && let Some((by, reason)) = &facts.rejection =>
            {
                (
                    format!("has given up, as it is not accepted by {}", cx.broker(*by)),
                    reason.as_str(),
                )
            }
            Membership::Removed => (
                "was removed from the cluster".into(),
                "stop it once its log says that it can be stopped",
            ),
            Membership::Starting
                if id == facts.me
                    && let Some((by, reason)) = &facts.rejection =>
            {
                (format!("is not accepted by {}", cx.broker(*by)), reason.as_str())
            }
            Membership::Starting if id == facts.me && !awaited.is_empty() => (
                format!("is starting and waiting for {}", cx.name_brokers(awaited.clone())),
                "start the missing brokers: a first start needs all of `cluster.brokers`, a later one a majority",
            ),
            Membership::Starting
                if id == facts.me || cx.holds.has_lasted(Symptom::Starting(id), MISSING) =>
            {
                let may_await_restore =
                    !facts.bucket_url.is_empty() && facts.view.state().bucket().is_none();
                let advice = if may_await_restore {
                    "if this persists, read its log: if all brokers are empty and the bucket has restore points, they \
                     wait for a restore; see broker/docs/disaster-recovery.md"
                } else {
                    "if this persists, read its log: the cluster may have refused it"
                };
                ("is starting, and has not caught up with the metadata".into(), advice)
            }
            Membership::Starting => continue,
            Membership::OutOfDate if is_any_current(cx) => (
                "is out of date: it is not receiving or not storing metadata changes".into(),
                "check its disk, which may be hung, and its network; clients use the other brokers meanwhile",
            ),
            // Without a quorum all brokers are out of date, and another health check reports why.
            Membership::OutOfDate => continue,
        };
        cx.add(Condition::BrokerNotReady, id, format!("{} {state}", cx.broker(id)), advice);
    }
}

/// Whether a quorum has recently confirmed the metadata of a reachable broker.
fn is_any_current(cx: &Evaluation<'_>) -> bool {
    cx.reports().any(|(_, report)| report.membership == Membership::Member)
}

fn find_unreachable(cx: &mut Evaluation<'_>) -> BTreeSet<BrokerId> {
    let mut unreachable = BTreeSet::new();
    for (&id, broker) in cx.brokers.iter().filter(|(_, broker)| broker.current_report().is_none()) {
        let is_expected =
            cx.facts.membership == Membership::Starting || cx.facts.linked.contains(&id);
        let patience = if is_expected { GRACE } else { DIAL };
        if broker.report.is_some() || cx.holds.has_lasted(Symptom::NoReportYet(id), patience) {
            unreachable.insert(id);
        }
    }
    unreachable
}

/// Whether losing the voters for which `is_absent` holds would break the metadata quorum.
fn break_quorum(cx: &Evaluation<'_>, is_absent: impl Fn(&BrokerId) -> bool) -> bool {
    let voters = &cx.facts.voters;
    voters.iter().filter(|voter| is_absent(voter)).count() > voters.len().saturating_sub(1) / 2
}

/// True if this broker cannot reach a quorum, but the silent brokers may form one among themselves.
fn is_cut_off(cx: &Evaluation<'_>) -> bool {
    let voters = &cx.facts.voters;
    let may_serve =
        |id: &&BrokerId| !cx.facts.down.contains(id) && admission_wait(cx, **id).is_none();
    let silent = voters.iter().filter(|id| cx.unreachable.contains(id)).filter(may_serve);
    silent.count() > voters.len() / 2
}

/// If the broker is running with empty data directories, returns the reason why it has not been admitted yet.
fn admission_wait(cx: &Evaluation<'_>, id: BrokerId) -> Option<AdmissionWait> {
    cx.facts.waiting_empty.iter().find(|(waiting, _)| *waiting == id).map(|(_, wait)| *wait)
}

fn report_cut_off(cx: &mut Evaluation<'_>) {
    let (me, others) = (cx.facts.me, cx.name_brokers(cx.unreachable.iter().copied()));
    let summary = format!(
        "{} is cut off from {others}: it serves no clients, and cannot tell whether the others do",
        cx.broker(me)
    );
    let advice = "run `corelog cluster status`, which asks all brokers; then check the network, \
        or the hosts that do not answer";
    cx.add(Condition::BrokerCutOff, me, summary, advice);
}

fn report_unreachable(cx: &mut Evaluation<'_>) {
    for id in cx.unreachable.clone() {
        if let Some(wait) = admission_wait(cx, id) {
            let (broker, reason) = (cx.broker(id), wait.reason());
            let summary =
                format!("{broker} is back with an empty data directory, which waits {reason}");
            cx.add(Condition::BrokerNotReady, id, summary, wait.advice());
            continue;
        }

        let summary = format!("{} is unreachable", cx.broker(id));
        let replacement = replacement(cx, id).map(|how| format!("; if its disk is lost, {how}"));
        let advice = format!(
            "start it, or check its host and the network{}",
            replacement.unwrap_or_default()
        );
        cx.add(Condition::BrokerUnreachable, id, summary, &advice);
    }
}

/// Reports processes that claim a running broker's number but have different data directories.
fn report_twins(cx: &mut Evaluation<'_>) {
    for &(id, wait) in &cx.facts.waiting_empty {
        if wait == AdmissionWait::FormerRuns && !cx.unreachable.contains(&id) {
            let summary = format!(
                "a process with other data directories has the number of {}, and is refused",
                cx.broker(id)
            );
            let advice = "give the new process another number, or stop one of the two";
            cx.add(Condition::BrokerNotReady, format!("{id}/twin"), summary, advice);
        }
    }
}

/// Advice on how to copy a broker's replicas elsewhere. Returns `None` if there is no quorum, because the suggested
/// command requires one.
fn replacement(cx: &Evaluation<'_>, id: BrokerId) -> Option<String> {
    if break_quorum(cx, |voter| cx.unreachable.contains(voter)) {
        return None;
    }
    let state = cx.facts.view.state();
    let has_spare_broker = |lane: &LaneRecord| {
        cx.reports().any(|(other, _)| lane.replica(other).is_none() && !state.is_draining(other))
    };
    let mut lanes = state.lanes().iter().filter(|lane| lane.replica(id).is_some());
    if lanes.clone().any(|lane| !lane.is_replicated()) {
        return None;
    }
    if lanes.clone().next().is_none() {
        return Some(format!(
            "remove it with `corelog cluster remove {id}`, since it has no replicas"
        ));
    }
    if !lanes.all(has_spare_broker) {
        return Some("start it with an empty data directory".into());
    }
    Some(format!(
        "copy its replicas to the other brokers, and remove it permanently, with `corelog cluster remove {id}`"
    ))
}

/// The members of each quorum: the metadata's voters, then each lane's replicas.
fn replica_sets(cx: &Evaluation<'_>) -> Vec<(LaneId, Vec<BrokerId>)> {
    let lanes = cx.facts.view.state().lanes().iter();
    let lanes =
        lanes.map(|lane| (lane.id, lane.replicas.iter().map(|replica| replica.broker).collect()));
    [(LaneId::METADATA, cx.facts.voters.clone())].into_iter().chain(lanes).collect()
}

/// Returns the replicas that do not count towards their quorum.
fn check_replicas(
    cx: &mut Evaluation<'_>,
    unreachable: &BTreeSet<BrokerId>,
) -> BTreeSet<(LaneId, BrokerId)> {
    let mut absent = BTreeSet::new();
    let mut silent = BTreeSet::new();
    for (lane, brokers) in replica_sets(cx) {
        absent.extend(
            brokers
                .into_iter()
                .filter(|broker| unreachable.contains(broker))
                .map(|broker| (lane, broker)),
        );
    }

    let mut behind: BTreeMap<BrokerId, (Vec<LaneId>, u64)> = BTreeMap::new();
    for (id, report) in cx.reports() {
        let (mut unflushed, mut copying) = (Vec::new(), Vec::new());
        for fault in &report.faults {
            match *fault {
                // Skip this fault, because the lost file is reported as its own problem, which includes the remedy.
                Fault::LogFailed { lane, .. } if report.has_lost_file(lane) => {}
                Fault::LogFailed { lane, .. } => _ = absent.insert((lane, id)),
                Fault::FirstCopy { lane } => copying.push(lane),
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
        if !copying.is_empty() {
            absent.extend(copying.iter().map(|lane| (*lane, id)));
            let summary = format!(
                "{} has a new data directory, and is copying {}",
                cx.broker(id),
                cx.lanes(&copying)
            );
            let advice = "keep the other replicas running: the new replicas do not count in elections until \
                they have caught up";
            cx.add(Condition::DataRepairing, format!("{id}/new"), summary, advice);
        }
        if !unflushed.is_empty() {
            let broker = cx.broker(id);
            let lanes = cx.lanes(&unflushed);
            let summary =
                format!("{broker} has waited more than 10 s for its disk to fsync {lanes}");
            let advice = "check that broker's disk: it is hung or overloaded";
            cx.add(Condition::ReplicaBehind, format!("{id}/disk"), summary, advice);
        }
    }

    // A replica is reported only after a delay, so that a quick restart raises no problem.
    let mut missing: BTreeMap<BrokerId, Vec<LaneId>> = BTreeMap::new();
    for (lane, broker) in &absent | &silent {
        if cx.holds.has_lasted(Symptom::NoReplica(lane, broker), MISSING) {
            absent.insert((lane, broker));
            // Leave out a replica whose disk has failed, because the disk is reported as its own problem, which
            // includes the remedy.
            if !has_failed_log(cx, broker, lane) {
                missing.entry(broker).or_default().push(lane);
            }
        }
    }

    for (id, lanes) in missing {
        let summary = format!("{} is missing as a replica of {}", cx.broker(id), cx.lanes(&lanes));
        let replacement = replacement(cx, id).map(|how| format!(", or {how}"));
        let advice = format!("bring the broker back{}", replacement.unwrap_or_default());
        cx.add(Condition::ReplicaMissing, id, summary, &advice);
    }
    for (id, (lanes, entries)) in behind {
        let broker = cx.broker(id);
        let lanes = cx.lanes(&lanes);
        let summary =
            format!("{broker} is more than 10 s behind in {lanes}; missing entries: {entries}");
        let advice = "if the number does not decrease, check that broker's disk and network";
        cx.add(Condition::ReplicaBehind, id, summary, advice);
    }
    absent
}

/// Whether a running broker reports that the disk holding this lane has failed.
fn has_failed_log(cx: &Evaluation<'_>, broker: BrokerId, lane: LaneId) -> bool {
    let report = cx.brokers.get(&broker).and_then(|known| known.current_report());
    let is_failure =
        |fault: &Fault| matches!(*fault, Fault::LogFailed { lane: of, .. } if of == lane);
    report.is_some_and(|report| report.faults.iter().any(is_failure) && !report.has_lost_file(lane))
}

/// Reports the lanes in which a quorum has entries that it cannot repair.
fn check_lost_entries(cx: &mut Evaluation<'_>) {
    let mut replicas: BTreeMap<LaneId, Vec<bool>> = BTreeMap::new();
    for fault in cx.reports().flat_map(|(_, report)| &report.faults) {
        if let Fault::EntriesLost { lane, is_blocked } = *fault {
            replicas.entry(lane).or_default().push(is_blocked);
        }
    }
    for (lane, blocked) in replicas {
        if cx.facts.view.lane(lane).is_none_or(|record| blocked.len() <= record.replicas.len() / 2)
        {
            continue;
        }
        let advice = if blocked.contains(&true) {
            "the lane has no leader, because it would drop all later records: keep them with `corelogd recover`, or \
             give them up by restarting its brokers once with `--accept-loss`; see broker/docs/failures.md"
        } else {
            "check the disks; the brokers' logs name the segment, and no new replica can copy the lane until all its \
             records have expired or been trimmed"
        };
        let summary = format!("no replica can read some entries of {}", cx.lanes(&[lane]));
        cx.add(Condition::DataLost, format!("lane/{lane}"), summary, advice);
    }
}

/// Reports lanes that have too few replicas although the cluster could provide more. This happens when brokers have
/// joined or a change was interrupted.
fn check_replica_count(cx: &mut Evaluation<'_>) {
    let state = cx.facts.view.state();
    let brokers = state.brokers().filter(|broker| !state.is_draining(broker.id)).count();
    let count = replicas_possible(usize::from(cx.facts.replicas_wanted), brokers);
    let short: Vec<&LaneRecord> =
        state.lanes().iter().filter(|lane| lane.replicas.len() < count).collect();
    let Some(fewest) = short.iter().map(|lane| lane.replicas.len()).min() else { return };
    let lanes: Vec<LaneId> = short.iter().map(|lane| lane.id).collect();
    let copies = if fewest == 1 { "1 replica".into() } else { format!("{fewest} replicas") };
    let summary = format!(
        "only {copies} of {}, although {brokers} brokers could keep {count}",
        cx.lanes(&lanes)
    );
    cx.add(
        Condition::TooFewReplicas,
        "",
        summary,
        &format!("run `corelog cluster replicas {count}`"),
    );
}

/// A set of lanes that are in the same state, together with the brokers whose replicas are missing.
#[derive(Default)]
struct Affected {
    lanes: Vec<LaneId>,
    lacking: BTreeSet<BrokerId>,
    /// Brokers that are running, but whose disk for one of these lanes has failed.
    with_failed_disk: BTreeSet<BrokerId>,
}

impl Affected {
    /// The steps that restore the lanes' replicas. Returns `None` if no replica is missing.
    fn cure(&self, cx: &Evaluation<'_>) -> Option<String> {
        let step = |verb: &str, brokers: &BTreeSet<BrokerId>| {
            let names = cx.name_brokers(brokers.iter().copied());
            (!brokers.is_empty()).then(|| format!("{verb} {names}"))
        };
        let return_brokers = step("bring back", &self.lacking);
        let repair_disks = step("repair the failed disk of", &self.with_failed_disk);
        return_brokers
            .into_iter()
            .chain(repair_disks)
            .reduce(|one, next| format!("{one} and {next}"))
    }
}

fn check_quorums(cx: &mut Evaluation<'_>, absent: &BTreeSet<(LaneId, BrokerId)>) {
    let mut served: BTreeSet<_> =
        cx.reports().flat_map(|(_, report)| &report.served).copied().collect();
    // A broker that is starting or out of date may not know the controller, and another check already reports such a
    // broker.
    let has_own_finding = match cx.facts.membership {
        Membership::Starting => true,
        Membership::OutOfDate => is_any_current(cx),
        Membership::Member | Membership::Removed => false,
    };
    served.extend((cx.facts.knows_controller || has_own_finding).then_some(LaneId::METADATA));

    let [mut metadata, mut lost, mut at_risk] = <[Affected; 3]>::default();
    // Skip empty sets, which occur when this broker's metadata has failed and it knows no voters.
    for (lane, mut brokers) in
        replica_sets(cx).into_iter().filter(|(_, brokers)| !brokers.is_empty())
    {
        let tolerated = (brokers.len() - 1) / 2;
        brokers.retain(|broker| absent.contains(&(lane, *broker)));
        let is_leaderless =
            !served.contains(&lane) && cx.holds.has_lasted(Symptom::NoLeader(lane), GRACE);
        let affected = match is_leaderless || brokers.len() > tolerated {
            true if lane == LaneId::METADATA => &mut metadata,
            true => &mut lost,
            false if tolerated > 0 && brokers.len() == tolerated => &mut at_risk,
            false => continue,
        };
        affected.lanes.push(lane);
        for broker in brokers {
            match has_failed_log(cx, broker, lane) {
                true => affected.with_failed_disk.insert(broker),
                false => affected.lacking.insert(broker),
            };
        }
    }

    let recover = "; if that will never be possible, see `corelogd recover --help`";
    for (affected, subject, consequence, last_resort) in [
        (
            metadata,
            LaneId::METADATA.to_string(),
            "topics and leaders cannot change, and clients may be refused in all lanes",
            recover,
        ),
        (lost, String::new(), "writes are not acknowledged", ""),
    ] {
        if affected.lanes.is_empty() {
            continue;
        }
        let summary = format!("no quorum for {}: {consequence}", cx.lanes(&affected.lanes));
        let advice = match affected.cure(cx) {
            Some(cure) => format!("{cure}{last_resort}"),
            None => {
                "the replicas are reachable, but no leader is serving: check their disks and logs"
                    .into()
            }
        };
        cx.add(Condition::QuorumLost, subject, summary, &advice);
    }

    if let Some(cure) = at_risk.cure(cx) {
        let summary = format!("one more failure would stop {}", cx.lanes(&at_risk.lanes));
        let advice = format!("{cure} before you stop another broker");
        cx.add(Condition::QuorumAtRisk, "", summary, &advice);
    }
}

/// Compares each clock with the median, so that all brokers blame the same clock.
fn check_clocks(cx: &mut Evaluation<'_>) {
    let mut clocks: Vec<_> =
        cx.reports().map(|(id, _)| (cx.brokers[&id].clock_ahead_ms, id)).collect();
    clocks.sort_unstable();
    let Some(&(median, _)) = clocks.get(clocks.len().saturating_sub(1) / 2) else { return };
    for (ahead_ms, id) in clocks {
        let off_ms = ahead_ms.abs_diff(median);
        if off_ms > CLOCK_OFF_MS && cx.holds.has_lasted(Symptom::ClockOff(id), GRACE) {
            let direction = if ahead_ms > median { "ahead of" } else { "behind" };
            let (broker, time) = (cx.broker(id), duration(off_ms.saturating_add(500) / 1_000));
            let summary = format!("the clock of {broker} is {time} {direction} the other brokers");
            let advice = "check the time synchronization (NTP): append times, retention and delays depend on it; \
                beyond 10 s the broker transfers its leaderships, and a clock that is ahead expires no records";
            cx.add(Condition::ClockOff, id, summary, advice);
        }
    }
}
