//! `corelog cluster remove` and `balance`: plans with several steps. Prints each step before it begins, and its
//! progress.

use corelog::cluster::{
    ClusterStatusReply, NoPlan, Operation, PlanProgress, plan_balance, plan_removal,
};
use corelog::{Admin, BrokerId};
use serde_json::{Value, json};

use super::{brokers_text, progress};
use crate::arguments::PlanOptions;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::Output;

pub fn remove(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    (number, onto): (u32, &[u32]),
    how: &PlanOptions,
) -> Result<(), Failure> {
    let broker = BrokerId(number);
    let onto: Vec<BrokerId> = onto.iter().copied().map(BrokerId).collect();
    let plan = |status: &ClusterStatusReply| plan_removal(status, broker, &onto);
    let done = format!(
        "broker {broker} is removed permanently: stop it if it is running; its number cannot be reused; if the cluster is secured, its host still has the cluster key"
    );
    carry_out(context, output, admin, plan, (&done, how))
}

pub fn balance(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    how: &PlanOptions,
) -> Result<(), Failure> {
    carry_out(context, output, admin, plan_balance, ("replicas and leaders are balanced", how))
}

fn carry_out(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
    (done, how): (&str, &PlanOptions),
) -> Result<(), Failure> {
    let failed = |error| context.of_broker(&error);
    let before = admin.cluster().map_err(failed)?;
    let steps = plan(&before).map_err(|why| context.of_broker(&corelog::Error::NoPlan(why)))?;
    if how.dry_run {
        if output.json {
            return output.json(&json!({ "dry-run": true, "steps": steps_json(&steps) }));
        }
        if steps.is_empty() {
            return output.line("nothing would change");
        }
        output.line(&format!("planned, in {}:", count_of(steps.len())))?;
        return steps
            .iter()
            .try_for_each(|step| output.line(&format!("  {}", step_text(step, &before))));
    }
    let mut left_said = usize::MAX;
    let mut out = output.progress();
    let on_progress = |now: &PlanProgress<'_>| {
        let Some(step) = now.steps.first() else { return };
        if now.steps.len() != left_said {
            left_said = now.steps.len();
            let left = count_of(left_said);
            out.say(format!("{} ({left} left)", step_text(step, now.status)));
        }
        if matches!(now.standing, corelog::cluster::Standing::InProgress { .. }) {
            out.say(progress(step, now.standing, now.status));
        }
    };
    let after = admin.carry_out_plan(plan, how.patience, on_progress).map_err(failed)?;
    if output.json {
        return output.json(&json!({
            "done": true, "version": after.version, "steps": steps_json(&steps),
        }));
    }
    output.line(done)
}

fn count_of(steps: usize) -> String {
    if steps == 1 { "1 step".into() } else { format!("{steps} steps") }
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
                ([], []) => format!("lane {lane}: wait for the current reassignment"),
                (added, removed) => format!(
                    "lane {lane}: move a replica to {} from {}",
                    brokers_text(added),
                    brokers_text(removed)
                ),
            }
        }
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
        Operation::Drain { broker } => json!({ "operation": "drain", "broker": broker.0 }),
        Operation::Undrain { broker } => json!({ "operation": "undrain", "broker": broker.0 }),
        Operation::Remove { broker } => json!({ "operation": "remove", "broker": broker.0 }),
        Operation::AddLanes { broker, up_to } => {
            json!({ "operation": "add-lanes", "broker": broker.0, "up-to": up_to.0 })
        }
    };
    steps.iter().map(step).collect()
}
