//! Chooses when each of a scenario's faults happens, and which broker it hits.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use corelog::BrokerId;
use corelog::cluster::{ClusterStatusReply, NoPlan, plan_balance};

use super::disks::Disks;
use super::resources::{ResourceMeter, Resources};
use super::work::WorkMeter;
use super::{Processes, Run};
use crate::brokers::{Brokers, WriteLimit};
use crate::drivers::Driver;
use crate::faults::{Fault, Injector};
use crate::scenario::FaultKind;

/// Observations of the brokers during the faults. Empty for brokers that the bench did not start.
#[derive(Default)]
pub struct Inflicted {
    pub resources: Vec<Resources>,
    pub degraded_broker: Option<BrokerId>,
}

/// Injects each fault at its scheduled time, for as long as the run lasts.
pub fn inflict(
    run: &Run<'_>,
    driver: &dyn Driver,
    processes: &mut Processes<'_>,
    disks: &mut Disks,
    work: &mut WorkMeter,
) -> Result<Inflicted> {
    let mut meter = ResourceMeter::default();
    let mut injector = Injector::new(run.content.seed);
    let mut degraded_broker = None;
    for fault in &run.scenario.faults {
        let has_begun = match processes.started() {
            Some(brokers) => meter.watch_until(run, brokers, fault.at_seconds),
            None => run.lasts_until(fault.at_seconds),
        };
        if !has_begun {
            break;
        }

        match (fault.what, processes.started()) {
            (FaultKind::SlowDisk | FaultKind::StallDisk, _) => {
                // All disk faults of a run hit the same broker, even after it has lost its leaderships.
                let at = degraded_broker.map_or_else(|| disk_victim(driver, processes), Ok)?;
                degraded_broker = Some(at);
                let process = processes.id(at).context("the broker's process id is unknown")?;
                let limit = fault.write_iops.map_or(WriteLimit::Stalled, WriteLimit::Iops);
                disks.limit(process, limit)?;
            }
            (_, None) => bail!("this fault needs brokers that the bench has started"),
            (FaultKind::Freeze, Some(brokers)) => {
                for at in brokers.members() {
                    injector.begin(brokers, Fault::Pause, at)?;
                }
            }
            (FaultKind::FreezeFollower, Some(brokers)) => {
                let leader = leader(driver, brokers)?;
                let follower = brokers.members().into_iter().find(|at| *at != leader);
                let follower = follower.context("the cluster has no follower")?;
                injector.begin(brokers, Fault::Pause, follower)?;
            }
            (FaultKind::Kill, Some(brokers)) => {
                let victim = leader(driver, brokers)?;
                work.add(driver.shards()?);
                injector.begin(brokers, Fault::Kill, victim)?;
                work.add(driver.shards()?);
            }
            (FaultKind::Join, Some(brokers)) => {
                let joined = brokers.add()?;
                disks.reset(&brokers.processes())?;
                let timeout = Duration::from_secs_f64(fault.for_seconds);
                rebalance(brokers, joined, timeout, || meter.sample(run, brokers))?;
                continue;
            }
        }

        // Ctrl-C ends the fault early.
        run.lasts_until(run.now() as f64 / 1e9 + fault.for_seconds);
        if let Some(brokers) = processes.started() {
            injector.end_all(brokers)?;
        }
        disks.reset(&processes.ids().unwrap_or_default())?;
    }

    let Some(brokers) = processes.started() else { return Ok(Inflicted::default()) };
    let degraded_broker = degraded_broker.map(|at| brokers.id(at));
    Ok(Inflicted { resources: meter.finish(run, brokers), degraded_broker })
}

/// Gives a broker that has just joined its share of the replicas. Fails after `timeout` without progress.
fn rebalance(
    brokers: &Brokers,
    joined: usize,
    timeout: Duration,
    mut on_progress: impl FnMut(),
) -> Result<()> {
    // Wait until the controller sees the new broker as alive, because the balance plan would otherwise leave that
    // broker out.
    let id = brokers.id(joined);
    let plan = |status: &ClusterStatusReply| match status.broker(id) {
        Some(broker) if broker.is_alive == Some(true) => plan_balance(status),
        _ => Err(NoPlan::SpaceNotKnown { broker: id }),
    };
    let balanced = brokers.admin_client()?.admin().carry_out_plan(plan, timeout, |_| on_progress());
    balanced.map(drop).context("the balance after the join")
}

/// Index of the broker that the disk faults hit: the leader of the first partition. The bench cannot tell which given
/// process is that leader, so it takes the first one.
fn disk_victim(driver: &dyn Driver, processes: &mut Processes<'_>) -> Result<usize> {
    processes.started().map_or(Ok(0), |brokers| leader(driver, brokers))
}

/// Index of the broker that leads the first partition. If there is no leader, returns the index of the first broker.
fn leader(driver: &dyn Driver, brokers: &Brokers) -> Result<usize> {
    Ok(driver.leader()?.and_then(|leader| brokers.index_of(leader)).unwrap_or(0))
}
