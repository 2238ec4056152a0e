//! Chooses when each of a scenario's faults happens, and which broker it hits.

use std::time::Duration;

use anyhow::{Context, Result};
use corelog::cluster::{ClusterStatusReply, NoPlan, plan_balance};

use super::Run;
use super::resources::{ResourceMeter, Resources};
use super::work::WorkMeter;
use crate::brokers::Brokers;
use crate::drivers::Driver;
use crate::faults::{Fault, Injector};
use crate::scenario::FaultKind;

/// Injects each fault at its scheduled time, for as long as the run lasts. Returns the brokers' resource usage.
pub fn inflict(
    run: &Run<'_>,
    driver: &dyn Driver,
    brokers: Option<&mut Brokers>,
    work: &mut WorkMeter,
) -> Result<Vec<Resources>> {
    let Some(brokers) = brokers else { return Ok(Vec::new()) };
    let mut meter = ResourceMeter::default();
    let mut injector = Injector::new(run.content.seed);
    for fault in &run.scenario.faults {
        if !meter.watch_until(run, brokers, fault.at_seconds) {
            break;
        }
        let length = Duration::from_secs_f64(fault.for_seconds);
        match fault.what {
            FaultKind::Freeze => {
                for at in brokers.members() {
                    injector.begin(brokers, Fault::Pause, at)?;
                }
            }
            FaultKind::FreezeFollower => {
                let leader = leader(driver, brokers)?;
                let follower = brokers.members().into_iter().find(|at| *at != leader);
                let follower = follower.context("the cluster has no follower")?;
                injector.begin(brokers, Fault::Pause, follower)?;
            }
            FaultKind::Kill => {
                let victim = leader(driver, brokers)?;
                work.add(driver.shards()?);
                injector.begin(brokers, Fault::Kill, victim)?;
                work.add(driver.shards()?);
            }
            FaultKind::Join => {
                let joined = brokers.add()?;
                let client = brokers.admin_client()?;
                // Wait until the controller sees the new broker as alive, because the balance plan would otherwise
                // leave that broker out.
                let plan = |status: &ClusterStatusReply| match status.broker(brokers.id(joined)) {
                    Some(broker) if broker.is_alive == Some(true) => plan_balance(status),
                    _ => Err(NoPlan::SpaceNotKnown { broker: brokers.id(joined) }),
                };
                let balanced =
                    client.admin().carry_out_plan(plan, length, |_| meter.sample(run, brokers));
                balanced.context("the balance after the join")?;
                continue;
            }
        }
        std::thread::sleep(length);
        injector.end_all(brokers)?;
    }
    Ok(meter.finish(run, brokers))
}

/// Index of the broker that leads the first partition. If there is no leader, returns the index of the first broker.
fn leader(driver: &dyn Driver, brokers: &Brokers) -> Result<usize> {
    Ok(driver.leader()?.and_then(|leader| brokers.index_of(leader)).unwrap_or(0))
}
