//! The `corelog cluster` commands that run multi-step plans. Each step is printed before it begins, followed by its
//! progress.

use std::time::{Duration, Instant};

use corelog::cluster::{
    BrokerStatus, ClusterStatusReply, NoPlan, Operation, PlanProgress, Standing, bytes_left,
    plan_balance, plan_disk_drain, plan_move_of_only_copy, plan_removal, plan_replicas,
};
use corelog::{BrokerId, LaneId};
use corelog_admin::cluster::previews;
use corelog_admin::units::{bytes, counted};
use corelog_admin::{DryRun, Preview};
use serde_json::{Value, json};

use super::progress::Meter;
use super::{Cluster, brokers_text, effect};
use crate::arguments::{OperationOptions, PlanOptions};
use crate::failure::{Exit, Failure, Result};
use crate::operation::Yes;

/// Brokers report their disks and loads within this time.
const REPORT_WAIT: Duration = Duration::from_secs(12);

/// Guards a plan that removes replicas. The other plans only move replicas.
struct Guard<'a> {
    preview: &'a dyn Fn(&ClusterStatusReply) -> Preview,
    yes: Yes,
}

impl Cluster<'_> {
    pub fn remove(
        &mut self,
        broker: BrokerId,
        onto: &[u32],
        how: &PlanOptions,
        yes: Yes,
    ) -> Result<()> {
        let onto: Vec<BrokerId> = onto.iter().copied().map(BrokerId).collect();
        let plan = |status: &ClusterStatusReply| plan_removal(status, broker, &onto);
        let done = format!(
            "broker {broker} is removed permanently: stop it if it is running; its data directory cannot be \
             reused; if the cluster is secured, its host still has the cluster key"
        );
        let guard = Guard { preview: &|status| previews::removal(status, broker), yes };
        self.run_plan(plan, &done, how, Some(guard))
    }

    pub fn balance(&mut self, how: &PlanOptions) -> Result<()> {
        let Some((steps, version)) = self.carry_out_plan(plan_balance, how, None)? else {
            return Ok(());
        };

        // Reading the health needs more permissions than balancing does, so ignore a failure. Without the health
        // report, the command just cannot name the partitions that cause an uneven load.
        let health = self.admin.health().ok();
        let uneven_load = health.map(|health| health.uneven_load).filter(|text| !text.is_empty());
        let result = json!({ "done": true, "version": version, "steps": steps_json(&steps), "uneven_load": uneven_load });
        self.output.result(&result, |_| match &uneven_load {
            None => "replicas and leaders are balanced".into(),
            Some(text) => {
                format!("replicas and leaders are spread, but the load is uneven: {text}")
            }
        })
    }

    pub fn set_replicas(&mut self, count: u8, how: &PlanOptions, yes: Yes) -> Result<()> {
        self.admin.check(&Operation::SetReplicas { count })?;
        let done = match count {
            1 => "every lane has one replica".into(),
            _ => format!(
                "every lane has {count} replicas; `corelog cluster balance` spreads their leaders"
            ),
        };
        let guard = Guard { preview: &|status| previews::replicas(status, count), yes };
        self.run_plan(|status| plan_replicas(status, count), &done, how, Some(guard))
    }

    pub fn drain_disk(&mut self, broker: BrokerId, disk: u16, how: &PlanOptions) -> Result<()> {
        // A mistyped number must not be reported as drained. A lost disk is known only through the replicas that refer
        // to it.
        let status = self.admin.cluster()?;
        let mut replicas = status.lanes.iter().filter_map(|lane| lane.replica(broker));
        let lacks_disk =
            |known: &BrokerStatus| known.disks.iter().all(|listed| listed.disk != disk);
        if status.broker(broker).is_some_and(lacks_disk)
            && replicas.all(|replica| replica.files.disk != disk)
        {
            let failure =
                Failure::new(Exit::NotFound, format!("broker {broker} has no disk {disk}"));
            return Err(
                failure.fix("disks are numbered from 0: see `corelog cluster status --all`")
            );
        }
        let done = format!(
            "disk {disk} of broker {broker} has no replicas: remove it from `data`, and restart the \
             broker. If it is the first one there, which has the metadata, first restart once with it \
             at the end"
        );
        self.run_plan(|status| plan_disk_drain(status, broker, disk), &done, how, None)
    }

    /// Reassigns a lane's replicas. The number of replicas must stay the same, so that an operator cannot lower the
    /// replication factor by forgetting a broker.
    pub fn move_lane(
        &mut self,
        lane: LaneId,
        replicas: Vec<BrokerId>,
        how: &OperationOptions,
        yes: Yes,
    ) -> Result<()> {
        let status = self.admin.cluster()?;
        let operation = Operation::Replace { lane, replicas: replicas.clone() };
        let Some(known) = status.lane(lane) else {
            return self.operate(&operation, how);
        };
        let count = known.replicas.len();
        let cancels =
            count == 1 && known.is_reassigning() && known.preferred() == replicas.first().copied();
        match replicas[..] {
            [to] if count <= 2 && !cancels => {
                if how.no_wait {
                    return Err(Failure::new(
                        Exit::Input,
                        format!("lane {lane} has one replica, and moves in several steps"),
                    )
                    .fix("leave out --no-wait"));
                }
                let plan = |status: &ClusterStatusReply| plan_move_of_only_copy(status, lane, to);
                let guard = Guard { preview: &|status| previews::only_copy(status, lane), yes };
                self.run_plan(plan, &effect(&operation), &(*how).into(), Some(guard))
            }
            _ if replicas.len() == count => self.operate(&operation, how),
            _ => Err(Failure::new(
                Exit::Refused,
                format!("not done: lane {lane} needs {count} replicas, each on a different broker"),
            )
            .fix("change the replication factor with `corelog cluster replicas`")),
        }
    }

    fn run_plan(
        &mut self,
        plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
        done: &str,
        how: &PlanOptions,
        guard: Option<Guard<'_>>,
    ) -> Result<()> {
        let Some((steps, version)) = self.carry_out_plan(plan, how, guard)? else { return Ok(()) };
        let result = json!({ "done": true, "version": version, "steps": steps_json(&steps) });
        self.output.result(&result, |_| done.into())
    }

    /// Returns the initially planned steps and the last metadata version, or `None` after a dry run.
    fn carry_out_plan(
        &mut self,
        plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
        how: &PlanOptions,
        guard: Option<Guard<'_>>,
    ) -> Result<Option<(Vec<Operation>, u64)>> {
        let until = Instant::now() + REPORT_WAIT;
        let (before, steps) = loop {
            let status = self.admin.cluster()?;
            match plan(&status) {
                Ok(steps) => break (status, steps),
                // These two obstacles clear within seconds of startup. The other temporary obstacles may last as long
                // as copying a replica takes.
                Err(NoPlan::SpaceNotKnown { .. } | NoPlan::VotersNotReady)
                    if Instant::now() < until =>
                {
                    std::thread::sleep(Duration::from_millis(200));
                }
                Err(why) => return Err(corelog::Error::NoPlan(why).into()),
            }
        };

        let preview = guard.as_ref().map(|guard| (guard.preview)(&before)).unwrap_or_default();
        if how.dry_run {
            return self.print_dry_run(&steps, &before, preview).map(|()| None);
        }
        if let Some(guard) = guard {
            guard.yes.consent().check(|| Ok(preview))?;
        }

        let mut left_said = usize::MAX;
        let mut out = Meter::new(self.output);
        let on_progress = |now: &PlanProgress<'_>| {
            let Some(step) = now.steps.first() else { return };
            if now.steps.len() != left_said {
                left_said = now.steps.len();
                let left = counted(left_said as u64, "step");
                out.say(format!("{} ({left} left)", step_text(step, now.status)));
            }
            if matches!(now.standing, Standing::InProgress { .. }) {
                out.show(now.steps, now.standing, now.status);
            }
        };
        let after = self.admin.carry_out_plan(plan, how.patience, on_progress)?;
        if !steps.is_empty() {
            // Wait for the next health evaluation, because a script may query the health next, and must not see a state
            // that dates from the last step.
            std::thread::sleep(corelog_admin::cluster::EVALUATION);
        }
        Ok(Some((steps, after.version)))
    }

    fn print_dry_run(
        &mut self,
        steps: &[Operation],
        before: &ClusterStatusReply,
        preview: Preview,
    ) -> Result<()> {
        if self.output.json {
            let mut object = json!(DryRun::of(preview));
            object["steps"] = steps_json(steps).into();
            return self.output.json(&object);
        }
        if steps.is_empty() {
            return self.output.line("nothing would change");
        }
        let copied = match steps.iter().map(|step| bytes_left(step, before)).sum() {
            0 => String::new(),
            sum => format!(", copying {}", bytes(sum)),
        };
        writeln!(self.output, "planned, in {}{copied}:", counted(steps.len() as u64, "step"))?;
        for step in steps {
            writeln!(self.output, "  {}", step_text(step, before))?;
        }
        self.output.result(&preview, Preview::to_string)
    }
}

fn step_text(step: &Operation, status: &ClusterStatusReply) -> String {
    match step {
        Operation::Transfer { lane, to } => {
            format!("lane {lane}: transfer leadership to broker {to}")
        }
        Operation::Replace { lane, replicas } => {
            let had = status.lane(*lane).map(|lane| &lane.replicas[..]).unwrap_or_default();
            let added: Vec<BrokerId> = replicas
                .iter()
                .copied()
                .filter(|id| had.iter().all(|it| it.broker != *id))
                .collect();
            let removed: Vec<BrokerId> =
                had.iter().map(|it| it.broker).filter(|id| !replicas.contains(id)).collect();
            match (&added[..], &removed[..]) {
                ([], []) if status.lane(*lane).is_some_and(|it| !it.adding.is_empty()) => {
                    format!("lane {lane}: cancel the current reassignment")
                }
                ([], []) => format!("lane {lane}: wait for the current reassignment"),
                (added, []) => format!("lane {lane}: add a replica on {}", brokers_text(added)),
                ([], removed) => {
                    format!("lane {lane}: drop the replica on {}", brokers_text(removed))
                }
                (added, removed) => format!(
                    "lane {lane}: move a replica to {} from {}",
                    brokers_text(added),
                    brokers_text(removed)
                ),
            }
        }
        Operation::MoveReplica { lane, broker, disk } => {
            format!("lane {lane}: move the replica on broker {broker} to disk {disk}")
        }
        Operation::SetReplicas { count } => format!("set the replication factor to {count}"),
        Operation::Erase { .. }
        | Operation::SetCopyRate { .. }
        | Operation::Upgrade { .. }
        | Operation::PauseHealing { .. } => effect(step),
        Operation::Drain { broker } => format!("drain broker {broker}"),
        Operation::Undrain { broker } => format!("undrain broker {broker}"),
        Operation::Remove { broker } => format!("remove broker {broker}"),
        Operation::AddLanes { broker, up_to } => match status.lanes.len() as u32 + 1 {
            first if first >= up_to.0 => format!("create lane {up_to}, led by broker {broker}"),
            first => format!("create lanes {first} to {up_to}, led by broker {broker}"),
        },
    }
}

fn steps_json(steps: &[Operation]) -> Vec<Value> {
    let step = |step: &Operation| match step {
        Operation::Transfer { lane, to } => {
            json!({ "operation": "transfer", "lane": lane.0, "to": to.0 })
        }
        Operation::Replace { lane, replicas } => json!({
            "operation": "replace", "lane": lane.0,
            "replicas": replicas.iter().map(|id| id.0).collect::<Vec<_>>(),
        }),
        Operation::MoveReplica { lane, broker, disk } => {
            json!({ "operation": "move-replica", "lane": lane.0, "broker": broker.0, "disk": disk })
        }
        Operation::SetReplicas { count } => json!({ "operation": "set-replicas", "count": count }),
        // Plans never contain these operations.
        Operation::Erase { .. }
        | Operation::SetCopyRate { .. }
        | Operation::Upgrade { .. }
        | Operation::PauseHealing { .. } => {
            json!({ "operation": effect(step) })
        }
        Operation::Drain { broker } => json!({ "operation": "drain", "broker": broker.0 }),
        Operation::Undrain { broker } => json!({ "operation": "undrain", "broker": broker.0 }),
        Operation::Remove { broker } => json!({ "operation": "remove", "broker": broker.0 }),
        Operation::AddLanes { broker, up_to } => {
            json!({ "operation": "add-lanes", "broker": broker.0, "up-to": up_to.0 })
        }
    };
    steps.iter().map(step).collect()
}
