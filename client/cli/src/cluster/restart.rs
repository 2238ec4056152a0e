//! `corelog cluster restart`: a rolling restart. Each broker is drained first, and the next one follows when the
//! cluster is healthy again.

use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{io, thread};

use corelog::cluster::{BrokerStatus, ClusterStatusReply, Operation};
use corelog::{Admin, BrokerId, Error};
use serde_json::json;

use super::{Cluster, brokers_text};
use crate::arguments::PlanOptions;
use crate::context::Context;
use crate::degraded::degraded_brokers;
use crate::failure::{Exit, Failure, Result};
use crate::output::Progress;

const POLL: Duration = Duration::from_millis(200);

struct Restart<'a> {
    context: &'a Context,
    admin: &'a Admin,
    /// Shell command that restarts a broker. If None, the operator restarts the broker by hand.
    run: Option<&'a str>,
    patience: Duration,
    progress: Progress,
}

pub(super) fn restart(
    context: &Context,
    Cluster { output, admin }: Cluster<'_>,
    numbers: &[u32],
    run: Option<&str>,
    how: &PlanOptions,
) -> Result<()> {
    if output.json && run.is_none() && !how.dry_run {
        let failure = Failure::new(
            Exit::Input,
            "--json needs --run: the request to restart a broker by hand cannot be shown",
        );
        return Err(failure.fix("set the restart command with --run"));
    }
    let status = admin.cluster()?;
    let order = order(&status, numbers)?;
    let ids: Vec<u32> = order.iter().map(|id| id.0).collect();
    // Check all brokers up front, so that a failed precondition on the last one is detected before the first restart.
    for broker in &order {
        match admin.check(&Operation::Drain { broker: *broker }) {
            Err(Error::FailedPrecondition(reason)) if reason.is_temporary() => {}
            checked => checked?,
        }
    }
    for (id, finding) in degraded_brokers(admin) {
        if order != [id] {
            let summary = finding.summary;
            output.warn(format!(
                "while another broker restarts, quorums may depend on broker {id}: {summary}"
            ));
        }
    }
    if how.dry_run {
        if output.json {
            return output.json(&json!({ "dry-run": true, "brokers": ids }));
        }
        output.line("would be restarted in this order:")?;
        return order.iter().try_for_each(|id| writeln!(output, "  broker {id}"));
    }
    let (patience, progress) = (how.patience, output.progress());
    let mut work = Restart { context, admin, run, patience, progress };
    for broker in &order {
        work.wait_until_healthy(Some(*broker), &format!("broker {broker} is not restarted"))?;
        work.one(*broker)?;
    }
    work.wait_until_healthy(None, &format!("{} restarted", are(&order)))?;
    // An earlier, interrupted run of this command may have left brokers drained.
    let status = admin.cluster().ok();
    let place = |id: u32| status.as_ref().and_then(|status| status.broker(BrokerId(id)));
    let drains = |id: &u32| place(*id).is_some_and(|it| it.is_draining);
    let draining: Vec<u32> = ids.iter().copied().filter(drains).collect();
    if output.json {
        return output.json(&json!({ "done": true, "brokers": ids, "draining": draining }));
    }
    writeln!(output, "{} restarted, and the cluster is healthy", are(&order))?;
    draining.iter().try_for_each(|id| {
        writeln!(
            output,
            "broker {id} was drained before; `corelog cluster undrain {id}` lets it lead again"
        )
    })
}

fn are(brokers: &[BrokerId]) -> String {
    format!("{} {}", brokers_text(brokers), if brokers.len() == 1 { "is" } else { "are" })
}

/// Returns the brokers in restart order: the given brokers, or else all of them. The metadata leader is last, so that
/// the metadata leadership moves only once.
fn order(status: &ClusterStatusReply, numbers: &[u32]) -> Result<Vec<BrokerId>> {
    let mut order: Vec<BrokerId> = Vec::new();
    for id in numbers.iter().copied().map(BrokerId) {
        if status.broker(id).is_none() {
            let failure = Failure::new(Exit::NotFound, format!("broker {id} does not exist"));
            return Err(failure.fix("see the brokers with `corelog cluster status --all`"));
        }
        if !order.contains(&id) {
            order.push(id);
        }
    }
    if numbers.is_empty() {
        order.extend(status.brokers.iter().map(|broker| broker.id));
        order.sort_by_key(|id| Some(*id) == status.metadata_leader);
    }
    Ok(order)
}

/// Returns the reason not to restart a broker now, if there is one. Ignores problems of `restarting` itself, because
/// the restart may fix them.
fn unhealthy_reason(status: &ClusterStatusReply, restarting: Option<BrokerId>) -> Option<String> {
    let is_missing = |it: &&BrokerStatus| it.is_alive != Some(true) && Some(it.id) != restarting;
    if let Some(broker) = status.brokers.iter().find(is_missing) {
        return Some(match broker.is_alive {
            None => "the metadata leader is unknown".into(),
            _ => format!("broker {} is unreachable", broker.id),
        });
    }
    // Another operator may be about to restart that broker.
    let is_other_draining = |it: &&BrokerStatus| {
        it.is_draining && restarting.is_some_and(|restarting| restarting != it.id)
    };
    if let Some(BrokerStatus { id, .. }) = status.brokers.iter().find(is_other_draining) {
        return Some(format!(
            "broker {id} is draining; `corelog cluster undrain {id}` cancels the drain"
        ));
    }
    status.lanes.iter().find_map(|lane| {
        let mut others = lane.replicas.iter().filter(|replica| Some(replica.broker) != restarting);
        let behind = others.find(|replica| !replica.is_caught_up);
        match behind {
            _ if !lane.is_serving => Some(format!("lane {} has no serving leader", lane.lane)),
            _ if lane.moving_to.is_some() || !lane.before.is_empty() => {
                Some(format!("lane {} is being reassigned", lane.lane))
            }
            Some(behind) => {
                Some(format!("broker {} is behind in lane {}", behind.broker, lane.lane))
            }
            None => None,
        }
    })
}

impl Restart<'_> {
    /// Waits until `restarting` can be stopped without interrupting a lane. If `restarting` is `None`, waits until that
    /// is true for every broker. `what` is the start of the error message on a timeout.
    fn wait_until_healthy(&mut self, restarting: Option<BrokerId>, what: &str) -> Result<()> {
        let until = Instant::now() + self.patience;
        loop {
            let why = match self.admin.cluster() {
                Ok(status) => unhealthy_reason(&status, restarting),
                Err(error) if error.may_retry() => Some(error.to_string()),
                Err(error) => return Err(error.into()),
            };
            let Some(why) = why else { return Ok(()) };
            if Instant::now() >= until {
                let failure = Failure::new(Exit::Refused, format!("{what}: {why}"));
                return Err(failure.fix("see the cluster with `corelog cluster status --all`"));
            }
            self.progress.say(format!("waiting: {why}"));
            thread::sleep(POLL);
        }
    }

    fn one(&mut self, broker: BrokerId) -> Result<()> {
        let before = self.admin.cluster()?;
        let place = before.broker(broker);
        let Some((address, was_draining)) = place.map(|it| (it.address, it.is_draining)) else {
            return Err(Failure::new(Exit::NotFound, format!("broker {broker} was removed")));
        };
        self.progress.say(format!("broker {broker}: draining"));
        let drained = self.admin.carry_out(&Operation::Drain { broker }, self.patience, |_, _| {});
        let restarted = drained.map_err(Failure::from).and_then(|_| {
            // The cluster may have changed in the meantime.
            self.wait_until_healthy(Some(broker), &format!("broker {broker} is not restarted"))?;
            self.restart_and_wait(broker, address)
        });
        if was_draining {
            return restarted;
        }
        // Undrain even after a timeout, or the drain would continue.
        let undrain = Operation::Undrain { broker };
        match self.admin.carry_out(&undrain, self.patience, |_, _| {}) {
            Ok(_) => restarted,
            Err(error) => {
                // If the restart failed too, report that error, because it is more useful than the error from the
                // undrain.
                let failure = restarted.err().unwrap_or_else(|| error.into());
                let fix = format!(
                    "broker {broker} may still be drained; `corelog cluster undrain {broker}` lets it lead again"
                );
                Err(failure.fix(fix))
            }
        }
    }

    /// Restarts a drained broker, and returns when it is back.
    fn restart_and_wait(&mut self, broker: BrokerId, address: SocketAddr) -> Result<()> {
        let begun = Instant::now();
        match self.run {
            None => self.progress.say(format!("broker {broker} at {address}: restart it now")),
            Some(command) => {
                self.progress.say(format!("broker {broker} at {address}: restarting"));
                let status = Command::new("sh")
                    .args(["-c", command])
                    .env("BROKER_NUMBER", broker.to_string())
                    .env("BROKER_HOST", address.ip().to_string())
                    .env("BROKER_ADDRESS", address.to_string())
                    // The command's output must not mix with the results on stdout.
                    .stdout(io::stderr())
                    .status();
                let why = match status {
                    Ok(status) if status.success() => None,
                    Ok(status) => Some(status.to_string()),
                    Err(error) => Some(error.to_string()),
                };
                if let Some(why) = why {
                    let what = format!("the command that restarts broker {broker} failed: {why}");
                    return Err(Failure::new(Exit::Refused, what));
                }
            }
        }
        while self.uptime(broker).is_none_or(|uptime| uptime >= begun.elapsed()) {
            if begun.elapsed() >= self.patience {
                let what = format!("broker {broker} has not come back from a restart");
                return Err(Failure::new(Exit::Refused, what).fix("look at its log"));
            }
            thread::sleep(POLL);
        }
        self.progress.say(format!("broker {broker}: running again"));
        Ok(())
    }

    /// Uptime that the broker reports.
    fn uptime(&self, broker: BrokerId) -> Option<Duration> {
        let status = self.admin.cluster().ok()?;
        let place = status.broker(broker)?;
        let client = self.context.at(place.address).builder().connect().ok()?;
        let admin = client.admin().timeout(Duration::from_secs(2));
        let uptime = Duration::from_millis(admin.status("uptime").ok()?.uptime_ms);
        // The client may have reached another broker instead.
        (admin.cluster().ok()?.me == broker).then_some(uptime)
    }
}
