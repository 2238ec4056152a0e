//! The status of the cluster: its health, its brokers and its lanes.

mod healing;
mod pools;
pub mod previews;
mod survey;

use std::time::Duration;

use corelog::BrokerId;
use corelog::cluster::{
    self, BrokerStatus, ClusterStatusReply, DiskStatus, HealthReply, LaneLoad, LaneStatus,
    ReplicaStatus,
};
pub use healing::{Healing, HealingPause, PauseHealing, ResumeHealing, RunningCopy, ShowHealing};
pub use pools::{ListPools, Pool, PoolOnBroker};
pub use survey::{EVALUATION, Survey, survey};

use crate::{Operation, Result, Session, input, results};

/// Timeout for listing the brokers and lanes of an unhealthy cluster. A broker refuses this request until it has caught
/// up.
const UNWELL_PATIENCE: Duration = Duration::from_secs(3);

/// Returns the book page that explains a condition, as a path in the repository. An installation has the same
/// path below `share/doc/corelog`.
pub fn finding_page(condition: &str) -> String {
    format!("broker/docs/reference/health-checks.md#{condition}")
}

input! {
    /// Show the cluster's problems and the next step for each. Also show all brokers and lanes.
    pub struct ShowStatus {}
}

impl Operation for ShowStatus {
    type Output = ClusterStatus;

    fn run(&self, session: &Session) -> Result<Self::Output> {
        let survey = survey(session, "")?;
        Ok(ClusterStatus::of(&survey, survey.layout(session)?.as_ref()))
    }
}

impl Survey {
    /// Gets the brokers and lanes from the broker that reported the problems. Returns `None` if a problem prevents that
    /// broker from listing them.
    pub fn layout(&self, session: &Session) -> Result<Option<ClusterStatusReply>> {
        let admin = match &self.address {
            Some(address) => session.admin_at(address, session.timeout)?,
            None => session.admin.clone(),
        };
        if self.health.findings.is_empty() {
            return Ok(Some(admin.cluster()?));
        }
        let status = admin.timeout(session.timeout.min(UNWELL_PATIENCE)).cluster();
        Ok(status
            .inspect_err(|error| session.warn(format!("brokers and lanes are unknown: {error}")))
            .ok())
    }
}

results! {
    /// The cluster's status. Contains only `health` if a problem prevents the brokers from listing the rest.
    struct ClusterStatus(survey: &Survey, status: Option<&ClusterStatusReply>) {
        health: Health = Health::of(&survey.health, &survey.silent),
        #[serde(flatten)]
        layout: Option<Layout> = status.map(Layout::of),
    }

    struct Health(health: &HealthReply, silent: &[BrokerId]) {
        /// `healthy`, `degraded` or `critical`.
        state: &'static str = health.state(),
        /// The broker that reported this health state.
        broker: u32 = health.broker.0,
        findings: Vec<Finding> = health.findings.iter().cloned().map(Finding::of).collect(),
        /// Names hot partitions that share a lane. This does not affect the health state, because nothing is failing.
        uneven_load: Option<String> = Some(health.uneven_load.clone()).filter(|text| !text.is_empty()),
        /// The brokers that did not respond.
        silent: Vec<u32> = numbers(silent),
    }

    struct Finding(finding: cluster::Finding) {
        condition: String = finding.condition.clone(),
        severity: &'static str = finding.severity.name(),
        summary: String = finding.summary,
        advice: String = finding.advice,
        /// The page of the book that explains this condition.
        page: String = finding_page(&finding.condition),
        since_ms: i64 = finding.since_ms,
    }

    struct Layout(status: &ClusterStatusReply) {
        /// Version of the metadata.
        version: u64 = status.version,
        /// The broker that responded.
        me: u32 = status.me.0,
        cluster_version: u16 = status.cluster_version,
        replicas_wanted: u8 = status.replicas_wanted,
        /// The self-healing status. Absent for a standalone broker, or if the controller could not be queried.
        healing: Option<Healing> = status.healing.map(|healing| Healing::of(healing, status)),
        metadata_leader: Option<u32> = status.metadata_leader.map(|id| id.0),
        voters: Vec<u32> = numbers(&status.voters),
        learners: Vec<u32> = numbers(&status.learners),
        brokers: Vec<Broker> = status.brokers.iter().map(|broker| Broker::of(broker, status)).collect(),
        lanes: Vec<Lane> = status.lanes.iter().map(Lane::of).collect(),
    }

    struct Broker(broker: &BrokerStatus, status: &ClusterStatusReply) {
        id: u32 = broker.id.0,
        address: String = broker.address.to_string(),
        rack: String = broker.rack.clone(),
        kafka: Option<String> = Some(broker.kafka.clone()).filter(|addresses| !addresses.is_empty()),
        shards: u16 = broker.shards,
        alive: Option<bool> = broker.is_alive,
        draining: bool = broker.is_draining,
        cluster_version: u16 = broker.cluster_version,
        disks: Vec<Disk> = broker.disks.iter().map(Disk::of).collect(),
        /// The lanes that this broker leads.
        leads: Vec<u32> = status.led_by(broker.id).map(|lane| lane.lane.0).collect(),
        load: Option<LeaderLoad> = load_of_broker(status, broker.id).map(LeaderLoad::of),
    }

    struct Disk(disk: &DiskStatus) {
        disk: u16 = disk.disk,
        free_bytes: Option<u64> = disk.free_bytes,
        failed: bool = disk.has_failed,
    }

    struct Lane(lane: &LaneStatus) {
        lane: u32 = lane.lane.0,
        pool: Option<String> = lane.class.purpose.pool().map(|pool| pool.to_string()),
        epoch: u64 = lane.epoch.0,
        leader: Option<u32> = lane.leader.map(|id| id.0),
        serving: bool = lane.is_serving,
        moving_to: Option<u32> = lane.moving_to.map(|id| id.0),
        replicas: Vec<Replica> = lane.replicas.iter().map(Replica::of).collect(),
        /// The previous replicas, during a reassignment.
        before: Vec<u32> = numbers(&lane.before),
        adding: Vec<Replica> = lane.adding.iter().map(Replica::of).collect(),
        erasing: bool = lane.is_erasing,
        load: Option<LeaderLoad> = lane.load.map(LeaderLoad::of),
    }

    struct Replica(replica: &ReplicaStatus) {
        broker: u32 = replica.broker.0,
        /// Number of entries that this replica is behind.
        behind: Option<u64> = replica.behind,
        caught_up: bool = replica.is_caught_up,
        disk: u16 = replica.files.disk,
        bytes: Option<u64> = replica.files.bytes,
        moving_to_disk: Option<u16> = replica.files.moving_to_disk,
    }

    struct LeaderLoad(load: LaneLoad) {
        bytes_per_second: u64 = load.load,
        bytes_in_per_second: u64 = load.bytes_in,
        records_in_per_second: u64 = load.records_in,
        bytes_out_per_second: u64 = load.bytes_out,
        requests_per_second: u64 = load.requests,
    }
}

fn numbers(brokers: &[BrokerId]) -> Vec<u32> {
    brokers.iter().map(|id| id.0).collect()
}

/// Total load of the lanes that a broker leads. `None` if any of these lanes has an unknown load.
pub fn load_of_broker(status: &ClusterStatusReply, id: BrokerId) -> Option<LaneLoad> {
    status.led_by(id).try_fold(LaneLoad::default(), |sum, lane| {
        let load = lane.load?;
        Some(LaneLoad {
            load: sum.load.saturating_add(load.load),
            bytes_in: sum.bytes_in.saturating_add(load.bytes_in),
            records_in: sum.records_in.saturating_add(load.records_in),
            bytes_out: sum.bytes_out.saturating_add(load.bytes_out),
            requests: sum.requests.saturating_add(load.requests),
        })
    })
}
