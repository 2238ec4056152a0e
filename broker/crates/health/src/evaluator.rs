//! Keeps each broker's latest report, runs the health checks, and notes when a problem begins and ends.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_protocol::message::{
    BROKERS_MAX, BucketActivity, FINDINGS_MAX, Finding, HealingStatus, HealthReply, Peer,
};

use super::access_rules::AccessFindings;
use super::busy_lanes::{self, BusyLane};
use super::disk_quotas::{self, DiskQuotas};
use super::evaluation::{Evaluation, Findings};
use super::holds::Holds;
use super::observation::ClusterFacts;
use super::report::{BrokerReport, Fault, Membership, OutOfSync, SlowCause};
use super::wording::AffectedTopics;
use super::{
    Condition, broker_rules, bucket_rules, cluster_rules, degraded_rules, healing_rules,
    listener_rules, pool_rules, share_rules,
};

/// A linked broker counts as unreachable if it sends no report for this long plus `cluster.detect_ms`.
const SILENCE: Nanos = Nanos::from_secs(3);
/// The most that the evaluator's clock advances between two evaluations. Without this limit, a broker whose process was
/// paused would conclude that its peers had been silent.
const EVALUATION_MAX: Nanos = Nanos::from_millis(1_500);

#[derive(Debug, Default)]
pub struct Evaluator {
    pub brokers: BTreeMap<BrokerId, KnownBroker>,
    me: BrokerId,
    detect: Nanos,
    /// The time of the previous evaluation.
    evaluated_at: Monotonic,
    /// The clock for all timeouts here. It advances by at most `EVALUATION_MAX` per evaluation, so it skips pauses of this
    /// process.
    awake: Monotonic,
    holds: Holds,
    affected: AffectedTopics,
    findings: Findings,
    disk_quotas: Arc<DiskQuotas>,
    access: AccessFindings,
    unreachable: BTreeSet<BrokerId>,
    uneven_load: String,
    bucket: Option<BucketActivity>,
    catch_up: CatchUp,
}

/// Whether this broker's replicas have caught up since startup. A rollout must not stop the next broker until they
/// have.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum CatchUp {
    #[default]
    Pending,
    /// The replicas have caught up. This state is final, because lag under load must not take a serving broker out of
    /// its load balancer.
    Done,
}

#[derive(Clone, Debug, Default)]
pub struct KnownBroker {
    pub address: Option<SocketAddr>,
    /// The latest report, however old.
    pub report: Option<BrokerReport>,
    /// How far the broker's clock is ahead of this broker's clock, minus the report's transit time.
    pub clock_ahead_ms: i64,
    /// When the latest report arrived. `None` if the broker is unreachable.
    reported_at: Option<Monotonic>,
}

impl KnownBroker {
    /// The broker's latest report, or `None` if the broker is unreachable.
    pub fn current_report(&self) -> Option<&BrokerReport> {
        self.reported_at.and(self.report.as_ref())
    }
}

/// An event worth a log line.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    Began(Finding),
    Ended(Finding),
}

impl Evaluator {
    pub fn new(detect: Nanos) -> Self {
        Self { detect, ..Self::default() }
    }

    /// Why this broker is slow, according to its own current report.
    pub fn slow_cause(&self, broker: BrokerId) -> Option<SlowCause> {
        let faults = &self.brokers.get(&broker)?.current_report()?.faults;
        faults.iter().find_map(|fault| match fault {
            Fault::BrokerSlow { cause, .. } => Some(*cause),
            _ => None,
        })
    }

    /// Whether any broker currently reports this one as flapping.
    pub fn is_flapping(&self, broker: BrokerId) -> bool {
        let reports = self.brokers.values().filter_map(KnownBroker::current_report);
        let mut faults = reports.flat_map(|report| &report.faults);
        faults
            .any(|fault| matches!(fault, Fault::BrokerFlapping { broker: of, .. } if *of == broker))
    }

    /// Runs one evaluation. `own` is this broker's report.
    pub fn evaluate(&mut self, facts: &ClusterFacts, own: BrokerReport) -> Vec<Change> {
        self.awake = self.awake + (facts.now.monotonic - self.evaluated_at).min(EVALUATION_MAX);
        (self.me, self.evaluated_at) = (facts.me, facts.now.monotonic);
        self.update_brokers(facts, own);
        if self.catch_up == CatchUp::Pending && self.is_in_sync(facts) {
            self.catch_up = CatchUp::Done;
        }

        self.holds.begin_evaluation(self.awake);
        let Self { brokers, holds, affected, .. } = self;
        let mut evaluation = Evaluation {
            facts,
            brokers,
            holds,
            affected,
            findings: Findings::new(),
            unreachable: BTreeSet::new(),
        };
        self.disk_quotas = Arc::new(disk_quotas::apply(&mut evaluation));
        cluster_rules::apply(&mut evaluation);
        degraded_rules::apply(&mut evaluation);
        broker_rules::apply(&mut evaluation);
        self.bucket = bucket_rules::apply(&mut evaluation);
        healing_rules::apply(&mut evaluation);
        listener_rules::apply(&mut evaluation);
        pool_rules::apply(&mut evaluation);
        share_rules::apply(&mut evaluation);
        self.access.apply(&mut evaluation);

        let reports: Vec<&BrokerReport> = evaluation.reports().map(|(_, report)| report).collect();
        self.uneven_load = busy_lanes::remark(facts, &reports).unwrap_or_default();
        self.unreachable = evaluation.unreachable;
        let mut before = std::mem::replace(&mut self.findings, evaluation.findings);
        let mut changes = Vec::new();
        for (key, finding) in &mut self.findings {
            let known = before.remove(key);
            finding.since_ms = known.as_ref().map_or(finding.since_ms, |earlier| earlier.since_ms);
            // A starting broker waits for a list of other brokers, and logs each change to that list.
            if known.is_none_or(|earlier| key.0 == Condition::BrokerNotReady && earlier != *finding)
            {
                changes.push(Change::Began(finding.clone()));
            }
        }
        changes.extend(before.into_values().map(Change::Ended));
        changes
    }

    fn update_brokers(&mut self, facts: &ClusterFacts, own: BrokerReport) {
        self.brokers.retain(|id, _| facts.brokers.iter().any(|(known, _)| known == id));
        for &(id, address) in &facts.brokers {
            self.brokers.entry(id).or_default().address = address;
        }
        let received = facts.reports.iter().filter_map(|(id, (arrival, bytes))| {
            Some((*id, *arrival, BrokerReport::decode(bytes).ok()?))
        });
        for (id, arrival, report) in received.chain([(facts.me, facts.now.wall, own)]) {
            let Some(broker) = self.brokers.get_mut(&id) else { continue };
            broker.clock_ahead_ms = (report.wall_ms as i64).saturating_sub(arrival.0);
            // Ignore a report until the link to its sender is up. A starting peer would otherwise immediately count as
            // unreachable.
            if id == facts.me || facts.linked.contains(&id) {
                (broker.report, broker.reported_at) = (Some(report), Some(self.awake));
            }
        }
        for (id, broker) in self.brokers.iter_mut().filter(|(id, _)| **id != facts.me) {
            let is_linked = facts.linked.contains(id);
            broker.reported_at.take_if(|at| !is_linked || self.awake > *at + SILENCE + self.detect);
        }
    }

    pub fn reply(&self) -> HealthReply {
        let findings = self.findings.values().take(FINDINGS_MAX).cloned().collect();
        let others = self.brokers.iter().filter(|(id, _)| **id != self.me);
        let peers = others.take(BROKERS_MAX).map(|(id, known)| Peer {
            broker: *id,
            address: known.address.map(|address| address.to_string()).unwrap_or_default(),
            is_reachable: !self.unreachable.contains(id),
        });
        HealthReply {
            broker: self.me,
            findings,
            peers: peers.collect(),
            uneven_load: self.uneven_load.clone(),
            bucket: self.bucket.clone(),
            topic_loads: None,
            // The shard fills in the cluster id.
            cluster: String::new(),
        }
    }

    /// The usage of the disk space quotas, which the shards enforce.
    pub fn disk_quotas(&self) -> &Arc<DiskQuotas> {
        &self.disk_quotas
    }

    /// The followers that are out of sync according to their leaders.
    ///
    /// A broker that has just started may be far behind, so its own replicas also count as out of sync until their
    /// leaders have reported.
    pub fn out_of_sync(&self, facts: &ClusterFacts) -> OutOfSync {
        let reports = self.brokers.values().filter_map(KnownBroker::current_report);
        let mut replicas: OutOfSync =
            reports.flat_map(|report| report.out_of_sync.iter().copied()).collect();

        for lane in facts.view.state().lanes() {
            let leader = lane.leader_id().and_then(|leader| self.brokers.get(&leader));
            let is_own = lane.replica(self.me).is_some();
            if is_own && leader.is_some_and(|leader| leader.report.is_none()) {
                replicas.insert((lane.id, self.me));
            }
        }
        replicas
    }

    /// Whether every replica on this broker is in sync according to its leader.
    fn is_in_sync(&self, facts: &ClusterFacts) -> bool {
        let is_behind = self.out_of_sync(facts).iter().any(|(_, broker)| *broker == self.me);

        // Also require that every lane is being served. A lane without a leader reports no follower as out of sync, so
        // its followers would wrongly appear to be in sync.
        let reports = self.brokers.values().filter_map(KnownBroker::current_report);
        let served: BTreeSet<LaneId> =
            reports.flat_map(|report| report.served.iter().copied()).collect();
        let lanes = facts.view.state().lanes().iter();
        let mut own = lanes.filter(|lane| lane.is_replicated() && lane.replica(self.me).is_some());
        let are_served = own.all(|lane| served.contains(&lane.id));

        facts.membership == Membership::Member && are_served && !is_behind
    }

    /// The self-healing state, as reported by the controller leader.
    pub fn healing(&self) -> Option<HealingStatus> {
        self.brokers.values().find_map(|broker| broker.current_report()?.healing)
    }

    /// The traffic of a lane on all reachable brokers, and its busiest partitions.
    pub fn busy_lane(&self, lane: LaneId) -> BusyLane {
        busy_lanes::sum_of(lane, self.brokers.values().filter_map(KnownBroker::current_report))
    }

    /// The number of current problems with this condition.
    pub fn count(&self, condition: Condition) -> usize {
        self.findings.keys().filter(|key| key.0 == condition).count()
    }

    /// The reason, if any, why new clients should avoid this broker and a rollout should wait for it.
    pub fn unready(&self) -> Option<&str> {
        let is_catching_up = self.catch_up == CatchUp::Pending;
        let finding = self.disqualifying_finding().map(|finding| finding.summary.as_str());
        finding.or(is_catching_up.then_some("its replicas have not caught up since its start"))
    }

    fn disqualifying_finding(&self) -> Option<&Finding> {
        let find = |condition, subject: String| self.findings.get(&(condition, subject));
        let faults = self.brokers.get(&self.me)?.report.iter().flat_map(|report| &report.faults);
        let mut failed = faults.filter_map(|fault| match fault {
            Fault::LogFailed { directory, .. } => {
                find(Condition::DirectoryFailed, format!("{}/{directory}", self.me))
            }
            _ => None,
        });
        failed
            .next()
            .or_else(|| find(Condition::BrokerCutOff, self.me.to_string()))
            .or_else(|| find(Condition::BrokerNotReady, self.me.to_string()))
            .or_else(|| find(Condition::QuorumLost, LaneId::METADATA.to_string()))
            .or_else(|| find(Condition::ReplicaBehind, format!("{}/disk", self.me)))
    }
}
