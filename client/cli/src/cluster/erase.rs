//! `corelog topic delete --erase` and `corelog cluster erase`: removes the bytes of deleted topics from all files.

use std::time::Duration;

use corelog::cluster::{ClusterStatusReply, Operation, Standing};
use corelog::{Admin, BrokerId, LaneId};
use corelog_admin::cluster::previews::erasure;
use corelog_admin::topic::DeleteTopic;
use corelog_admin::{Change, Preview};
use serde_json::json;

use super::progress::Meter;
use super::{brokers_text, listed};
use crate::arguments::OperationOptions;
use crate::context::Context;
use crate::failure::{Exit, Failure, warn};
use crate::operation::{Guarded, Runner, Subject, Yes, print_preview};
use crate::output::Output;

/// The largest segment is rewritten within this time at any sensible rate.
const PATIENCE: Duration = Duration::from_secs(600);
const CONTINUE: &str = "the erasure goes on by itself once all replicas run and no cleaner is \
    paused; `corelog cluster status --all` shows it";

/// The lanes of a topic, ascending.
fn lanes_of(context: &Context, admin: &Admin, topic: &str) -> Result<Vec<LaneId>, Failure> {
    let info = admin.describe_topic(topic).map_err(context.of_topic(topic))?;
    let mut lanes: Vec<LaneId> = info.places.iter().map(|place| place.lane).collect();
    lanes.sort();
    lanes.dedup();
    Ok(lanes)
}

/// Deletes a topic, and erases its lanes.
pub fn delete(
    Runner { context, output }: Runner<'_>,
    delete: &Guarded<DeleteTopic>,
) -> Result<(), Failure> {
    let topic = &delete.topic;
    let session = context.session()?;
    let admin = session.admin.clone();
    let lanes = lanes_of(context, &admin, topic).map_err(|failure| match failure.exit {
        Exit::NotFound => {
            failure.fix("if it is deleted already, erase its bytes with `corelog cluster erase`")
        }
        _ => failure,
    })?;
    let numbers: Vec<String> = lanes.iter().map(LaneId::to_string).collect();
    let erase = Operation::Erase { lanes: lanes.clone() };
    // A user who may delete the topic but not erase it should know that before it is gone.
    admin.check(&erase).map_err(|error| context.of_broker(&error))?;

    let preview = || Ok(erasure(delete.preview(&session)?, &admin.cluster()?, &lanes));
    let failed = |error| Subject::Topic(topic).failure(context, error);
    if delete.dry_run {
        return print_preview(output, preview().map_err(failed)?);
    }
    delete.yes.consent().check(preview).map_err(failed)?;

    admin.delete_topic(topic).map_err(context.of_topic(topic))?;
    output.progress().say(format!(
        "deleted topic {topic}; if this command is interrupted, run `corelog cluster erase \
         --lanes {}`",
        numbers.join(",")
    ));
    let after = carry_out(context, output, &admin, &erase, PATIENCE)?;
    finish(output, &after, &format!("erased topic {topic} from all replicas"))
}

/// Erases deleted topics from these lanes, or from all if none is named.
pub fn erase_lanes(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    mut lanes: Vec<LaneId>,
    how: &OperationOptions,
    yes: Yes,
) -> Result<(), Failure> {
    lanes.sort();
    lanes.dedup();
    let done = match lanes.is_empty() {
        true => "erased all deleted topics from all replicas".into(),
        false => format!("erased all deleted topics from {}", listed("lane", &lanes)),
    };
    let status = admin.cluster().map_err(|error| context.of_broker(&error))?;
    let preview = erasure(Preview::default(), &status, &lanes);

    // A new order for lanes that are being erased loses none of their progress.
    let erase = Operation::Erase { lanes };
    admin.check(&erase).map_err(|error| context.of_broker(&error))?;
    if how.dry_run {
        return print_preview(output, preview);
    }
    yes.confirm(context, preview)?;

    if how.no_wait {
        return super::operate(context, output, admin, &erase, how);
    }
    let after = carry_out(context, output, admin, &erase, how.patience)?;
    finish(output, &after, &done)
}

/// Orders the erasure, and shows its progress until all replicas are done.
fn carry_out(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    erase: &Operation,
    patience: Duration,
) -> Result<ClusterStatusReply, Failure> {
    let mut meter = Meter::new(output);
    let on_status =
        |status: &ClusterStatusReply, standing: &Standing| meter.show(erase, standing, status);
    admin
        .carry_out(erase, patience, on_status)
        .map_err(|error| context.of_broker(&error).fix(CONTINUE))
}

fn finish(output: &mut Output, status: &ClusterStatusReply, done: &str) -> Result<(), Failure> {
    let down: Vec<BrokerId> =
        status.brokers.iter().filter(|it| it.is_alive != Some(true)).map(|it| it.id).collect();
    if !down.is_empty() {
        warn(
            output.json,
            &format!(
                "not running: {}. Files of former replicas there are deleted at the next start",
                brokers_text(&down)
            ),
        );
    }
    match output.json {
        true => output.json(&json!({ "done": true, "version": status.version })),
        false => output.line(done),
    }
}
