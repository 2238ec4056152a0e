//! `corelog topic delete --erase` and `corelog cluster erase`: removes the bytes of deleted topics from all files.

use std::time::Duration;

use corelog::cluster::{ClusterStatusReply, Operation, Standing};
use corelog::{Admin, BrokerId, LaneId};
use corelog_admin::units::bytes;
use serde_json::json;

use super::progress::Meter;
use super::{brokers_text, listed};
use crate::arguments::OperationOptions;
use crate::context::Context;
use crate::failure::{Exit, Failure, warn};
use crate::output::Output;
use crate::topic::confirm;

/// The largest segment is rewritten within this time at any sensible rate.
const PATIENCE: Duration = Duration::from_secs(600);
const CONTINUE: &str = "the erasure goes on by itself once all replicas run and no cleaner is paused; `corelog cluster status --all` shows it";

/// The lanes of a topic, ascending.
fn lanes_of(context: &Context, admin: &Admin, topic: &str) -> Result<Vec<LaneId>, Failure> {
    let info = admin.describe_topic(topic).map_err(context.of_topic(topic))?;
    let mut lanes: Vec<LaneId> = info.places.iter().map(|place| place.lane).collect();
    lanes.sort();
    lanes.dedup();
    Ok(lanes)
}

/// Says what a deletion would do.
pub fn preview(
    context: &Context,
    output: &mut Output,
    topic: &str,
    erases: bool,
) -> Result<(), Failure> {
    let client = context.connect()?;
    let admin = context.admin(&client);
    let lanes = lanes_of(context, &admin, topic)?;
    let mut rewritten = 0;
    if erases {
        let status = admin.cluster().map_err(|error| context.of_broker(&error))?;
        rewritten = lanes.iter().filter_map(|lane| status.lane(*lane)?.bytes()).sum();
    }
    match (output.json, erases) {
        (true, _) => {
            output.json(&json!({ "dry-run": true, "topic": topic, "rewritten_bytes": rewritten }))
        }
        (false, false) => output.line(&format!("would delete topic {topic}")),
        (false, true) => output.line(&format!(
            "would delete topic {topic}, and rewrite up to {} in {} on each replica",
            bytes(Some(rewritten)),
            listed("lane", lanes)
        )),
    }
}

/// Deletes a topic, and erases its lanes.
pub fn delete(
    context: &Context,
    output: &mut Output,
    topic: &str,
    yes: bool,
) -> Result<(), Failure> {
    confirm(topic, "all records and the topic", yes)?;
    let client = context.connect()?;
    let admin = context.admin(&client);
    let lanes = lanes_of(context, &admin, topic).map_err(|failure| match failure.exit {
        Exit::NotFound => {
            failure.fix("if it is deleted already, erase its bytes with `corelog cluster erase`")
        }
        _ => failure,
    })?;
    let numbers: Vec<String> = lanes.iter().map(LaneId::to_string).collect();
    let erase = Operation::Erase { lanes };
    // A user who may delete the topic but not erase it should know that before it is gone.
    admin.check(&erase).map_err(|error| context.of_broker(&error))?;
    admin.delete_topic(topic).map_err(context.of_topic(topic))?;
    output.progress().say(format!(
        "deleted topic {topic}; if this command is interrupted, run `corelog cluster erase --lanes {}`", numbers.join(",")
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
) -> Result<(), Failure> {
    lanes.sort();
    lanes.dedup();
    let done = match lanes.is_empty() {
        true => "erased all deleted topics from all replicas".into(),
        false => format!("erased all deleted topics from {}", listed("lane", &lanes)),
    };
    // A new order for lanes that are being erased loses none of their progress.
    let erase = Operation::Erase { lanes };
    if how.dry_run || how.no_wait {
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
