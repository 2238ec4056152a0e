//! `corelog group`: lists, describes, resets and deletes consumer groups, shows their lag, and removes members.

use std::time::Duration;

use clap::{ArgGroup, Args, Subcommand};
use corelog::group::{
    GroupLoss, GroupStandstill, GroupState, GroupSummary, PartitionLag, ResetTo, kind_name,
};
use corelog::{Admin, Error, ErrorCode, Position};
use serde_json::{Value, json};

use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::{Column, Output};
use corelog_admin::place::Place;
use crate::transaction::{HeldBack, warn_of_held_back};

/// Groups that `corelog status` shows.
const OVERVIEW_MAX: usize = 20;
/// Time in which `corelog status` looks up the lag of groups.
const OVERVIEW_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Subcommand, Debug)]
pub enum GroupCommand {
    /// List all groups.
    List,
    /// Show the state of a group, and its members.
    Describe {
        /// Name of the group.
        group: String,
    },
    /// Show the owner, the committed offset, the lag in records and in seconds, and the lost records of each partition.
    Lag {
        /// Name of the group.
        group: String,
    },
    Reset(Reset),
    /// Remove a member that hangs, so that other members get its partitions. A member that still works joins again.
    RemoveMember {
        /// Name of the group.
        group: String,
        /// Id or instance of the member, as `group describe` shows them.
        member: String,
    },
    /// Delete a group without members, and its committed offsets.
    Delete {
        /// Name of the group.
        group: String,
    },
}

/// Set the committed offsets of a group without members.
#[derive(Args, Debug)]
#[command(group(ArgGroup::new("target").required(true)))]
pub struct Reset {
    /// Name of the group. It is created if necessary.
    group: String,
    /// Topic whose offsets are set.
    topic: String,
    /// Set only this partition. Can be repeated.
    #[arg(long = "partition", value_name = "NUMBER")]
    partitions: Vec<u32>,
    /// New position: beginning, end, offset:42, time:2026-01-31T12:00:00Z or time:-10m (ten minutes ago).
    #[arg(long, value_name = "PLACE", group = "target")]
    to: Option<Place>,
    /// Skip so many records of each partition, or repeat them if negative.
    #[arg(long, value_name = "COUNT", group = "target", allow_negative_numbers = true)]
    shift: Option<i64>,
    /// Show what would change, without changing anything.
    #[arg(long)]
    dry_run: bool,
}

pub fn run(context: &Context, output: &mut Output, command: GroupCommand) -> Result<(), Failure> {
    let admin = context.admin(&context.connect()?);
    match command {
        GroupCommand::List => {
            let groups = admin.list_groups().map_err(|error| context.of_broker(&error))?;
            print(
                output,
                &["group", "state", "members", "kind"],
                groups.iter().map(summary).collect(),
            )
        }
        GroupCommand::Describe { group } => describe(context, output, &admin, &group),
        GroupCommand::Lag { group } => {
            let lags = admin.group_lag(&group).map_err(of_group(context, &group))?;
            for lag in &lags {
                let at = &lag.partition;
                if lag.is_beyond_end() {
                    let text = format!(
                        "{} partition {} is committed beyond its end: use `corelog group reset`",
                        at.topic, at.index
                    );
                    crate::failure::warn(output.json, &text);
                }
            }
            warn_of_held_back(output.json, &lags.iter().filter_map(held_back).collect::<Vec<_>>());
            let rows = lags.iter().map(|it| {
                let (at, committed) = (&it.partition, it.partition.committed.as_ref());
                json!({
                    "topic": at.topic, "partition": at.index, "committed": committed.map(|it| it.offset.0),
                    "end": it.end.0, "lag": it.lag, "lost": it.lost, "owner": at.owner, "text": committed.map(|it| &it.text),
                    "lag_seconds": it.lag_time.map(|time| time.as_secs()), "stable_end": it.stable_end.0,
                })
            });
            print(
                output,
                &[
                    "topic",
                    "partition",
                    "committed",
                    "end",
                    "lag",
                    "lag_seconds",
                    "lost",
                    "owner",
                    "text",
                ],
                rows.collect(),
            )
        }
        GroupCommand::Reset(command) => reset(context, output, &admin, &command),
        GroupCommand::RemoveMember { group, member } => {
            admin.remove_group_member(&group, &member).map_err(|error| match error {
                Error::Refused(refusal) if refusal.code == ErrorCode::UnknownMember => {
                    Failure::new(Exit::NotFound, format!("group {group} has no member {member}"))
                        .fix(format!("list the members with `corelog group describe {group}`"))
                }
                error => of_group(context, &group)(error),
            })?;
            match output.json {
                true => output.json(&json!({ "group": group, "removed": member })),
                false => output.line(&format!("removed member {member} from group {group}")),
            }
        }
        GroupCommand::Delete { group } => {
            admin.delete_group(&group).map_err(of_group(context, &group))?;
            match output.json {
                true => output.json(&json!({ "deleted": group })),
                false => output.line(&format!("deleted group {group}")),
            }
        }
    }
}

/// The partition, if the group has read all records in front of an open transaction.
fn held_back(lag: &PartitionLag) -> Option<HeldBack> {
    let PartitionLag { partition, end, stable_end, .. } = lag;
    let open_count = end.0.saturating_sub(stable_end.0);
    (open_count > 0 && lag.lag == Some(open_count)).then(|| HeldBack {
        topic: partition.topic.clone(),
        partition: partition.index,
        stable_end: *stable_end,
    })
}

fn describe(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    group: &str,
) -> Result<(), Failure> {
    let reply = admin.describe_group(group).map_err(of_group(context, group))?;
    let members = reply.members.into_iter().map(|it| {
        let subscription = it.subscription.unwrap_or_default();
        // The coordinator does not watch the connections of Kafka's clients.
        let is_kafka = !it.client_host.is_empty();
        let connection = if it.is_disconnected { Some("closed") } else { (!is_kafka).then_some("open") };
        json!({
            "member": it.id, "instance": it.instance, "rack": it.rack, "epoch": it.epoch, "assigned": it.assigned,
            "revoking": it.revoking, "target": it.target, "topics": subscription.topics, "pattern": subscription.pattern,
            "connection": connection, "session_timeout_ms": it.session_timeout_ms,
            "client_id": it.client_id, "host": it.client_host, "kind": if is_kafka { "kafka" } else { "native" },
        })
    });
    let (members, state, epoch): (Vec<_>, _, _) =
        (members.collect(), reply.state.to_string(), reply.epoch);
    let kind = kind_name(&reply.protocol_type);
    if output.json {
        let standstill = reply.standstill.map(|at| {
            json!({ "topic": at.topic, "partition": at.index, "offset": at.offset.0, "removals": at.removals, "reason": at.reason })
        });
        let loss = reply.loss.map(
            |loss| json!({ "topic": loss.topic, "partition": loss.index, "records": loss.records }),
        );
        return output.json(&json!({
            "group": group, "state": state, "epoch": epoch, "members": members, "kind": kind, "protocol": reply.protocol,
            "missing_topics": reply.missing_topics, "standstill": standstill, "loss": loss,
        }));
    }
    if reply.protocol_type == corelog_protocol::message::SHARE_PROTOCOL_TYPE {
        output.line(&format!(
            "group {group} is a share group: see its jobs with `corelog queue describe TOPIC --queue {group}`"
        ))?;
        return print(output, &["member", "client_id", "host", "rack", "topics"], members);
    }
    let is_classic = !reply.protocol_type.is_empty();
    output.line(&if is_classic {
        let (kind, protocol) = (cell(&json!(kind)), cell(&json!(reply.protocol)));
        format!("group {group} is {state}, in generation {epoch} ({kind}, protocol {protocol})")
    } else {
        format!("group {group} is {state}, in epoch {epoch}")
    })?;
    for topic in &reply.missing_topics {
        output.line(&format!("topic {topic} does not exist, and members wait for it"))?;
    }
    if let Some(GroupStandstill { topic, index, offset, removals, reason }) = &reply.standstill {
        output.line(&format!("{removals} members were removed at offset {offset} of topic {topic}, partition {index}: {reason}"))?;
    }
    if let Some(GroupLoss { topic, index, records }) = &reply.loss {
        output.line(&format!("{records} records were deleted before the group read them, most recently in topic {topic}, partition {index}"))?;
    }
    let mut fields = vec!["member", "instance"];
    // Only Kafka's clients have these two.
    if members.iter().any(|member| member["host"] != "") {
        fields.extend(["client_id", "host"]);
    }
    if is_classic {
        fields.extend(["assigned", "revoking", "topics"]);
    } else {
        if fields.contains(&"host") {
            fields.push("kind");
        }
        fields.extend([
            "rack",
            "connection",
            "assigned",
            "revoking",
            "target",
            "topics",
            "pattern",
        ]);
    }
    print(output, &fields, members)
}

fn reset(
    context: &Context,
    output: &mut Output,
    admin: &Admin,
    command: &Reset,
) -> Result<(), Failure> {
    let Reset { group, topic, partitions, .. } = command;
    let failure = of_group(context, group);
    let shift = ResetTo::Shift(command.shift.unwrap_or(0));
    let to = command.to.map_or(shift, |place| ResetTo::Position(place.position()));
    let mut plan = admin.plan_reset(group, topic, to).map_err(&failure)?;
    if let Some(&partition) = partitions.iter().find(|it| **it as usize >= plan.len()) {
        return Err(failure(Error::UnknownPartition { topic: topic.as_str().into(), partition }));
    }
    plan.retain(|it| partitions.is_empty() || partitions.contains(&it.partition.partition));
    if let ResetTo::Position(Position::Offset(wanted)) = to {
        for reset in plan.iter().filter(|it| it.to != wanted) {
            let (partition, nearest) = (reset.partition.partition, reset.to);
            let text = format!("partition {partition} has no offset {wanted}: using {nearest}");
            crate::failure::warn(output.json, &text);
        }
    }
    match command.dry_run {
        true => output.progress().say("dry run: nothing is changed".into()),
        false => admin.reset_group(group, &plan).map_err(failure)?,
    }
    let rows = plan.iter().map(|it| {
        json!({ "partition": it.partition.partition, "from": it.from.map(|it| it.0), "to": it.to.0 })
    });
    print(output, &["partition", "from", "to"], rows.collect())
}

/// The groups of the cluster for `corelog status`: stuck ones first, then those that are furthest behind. The status is
/// shown even if this fails.
pub fn overview(admin: &Admin) -> Value {
    let ranked = admin.list_groups().and_then(|all| admin.rank_groups(&all, OVERVIEW_TIME_MAX));
    let groups = match ranked {
        Ok(groups) => groups,
        Err(error) => return json!({ "error": error.to_string() }),
    };
    let first = groups.iter().take(OVERVIEW_MAX).map(|ranked| {
        let (mut row, lag) = (summary(&ranked.group), ranked.lag());
        row["lag"] = json!(lag.map(|lag| lag.records));
        row["lag_seconds"] = json!(lag.map(|lag| lag.time.as_secs()));
        row
    });
    json!({
        "count": groups.len(),
        "stuck": groups.iter().filter(|it| it.group.state == GroupState::Stuck).count(),
        "behind": groups.iter().filter(|it| it.lag().is_some_and(|lag| lag.records > 0)).count(),
        "lag_unknown": groups.iter().filter(|it| it.topics.is_none()).count(),
        "omitted": groups.len().saturating_sub(OVERVIEW_MAX),
        "first": first.collect::<Value>(),
    })
}

pub fn print_overview(output: &mut Output, overview: &Value) -> Result<(), Failure> {
    let Some(first) = overview["first"].as_array() else {
        return output.line(&format!("groups cannot be listed: {}", cell(&overview["error"])));
    };
    let (count, stuck, behind) = (&overview["count"], &overview["stuck"], &overview["behind"]);
    let mut line = format!("groups of the cluster: {count}, stuck {stuck}, behind {behind}");
    for (field, label) in [("lag_unknown", "lag unknown"), ("omitted", "not shown")] {
        if overview[field] != 0 {
            line += &format!(", {label} {}", overview[field]);
        }
    }
    output.line(&line)?;
    print(output, &["group", "state", "members", "lag", "lag_seconds"], first.clone())
}

fn summary(group: &GroupSummary) -> Value {
    let kind = kind_name(&group.protocol_type);
    json!({ "group": group.name, "state": group.state.to_string(), "members": group.members, "kind": kind })
}

/// Prints objects as a JSON array, or some of their fields as a table.
pub fn print(output: &mut Output, fields: &[&str], rows: Vec<Value>) -> Result<(), Failure> {
    if output.json {
        return output.json(&rows);
    }
    if rows.is_empty() {
        return Ok(());
    }
    let titles: Vec<_> = fields.iter().map(|field| field.to_uppercase()).collect();
    let kind = |field| {
        if rows.iter().any(|row| row[field].is_number()) { Column::Number } else { Column::Text }
    };
    let columns: Vec<_> = titles.iter().map(String::as_str).zip(fields.iter().map(kind)).collect();
    output.table(
        &columns,
        rows.iter().map(|row| fields.iter().map(|field| cell(&row[field])).collect()),
    )
}

/// Names and texts come from other clients, so control characters are not passed to the terminal.
fn cell(value: &Value) -> String {
    match value {
        Value::String(text) if !text.is_empty() => text.replace(char::is_control, "?"),
        Value::Array(items) if !items.is_empty() => {
            items.iter().map(cell).collect::<Vec<_>>().join(",")
        }
        Value::Number(number) => number.to_string(),
        _ => "-".into(),
    }
}

/// Converts the error of a request about a group.
pub fn of_group(context: &Context, group: &str) -> impl Fn(Error) -> Failure {
    move |error| {
        match &error {
        Error::Refused(refusal) if refusal.code == ErrorCode::UnknownGroup => {
            Failure::new(Exit::NotFound, format!("group {group} does not exist"))
                .fix("list the groups with `corelog group list`")
        }
        Error::Refused(refusal) if refusal.code == ErrorCode::GroupNotEmpty => {
            Failure::new(Exit::Refused, format!("group {group} has members"))
                .fix(format!("stop them first; `corelog group describe {group}` lists them, and `corelog group remove-member` removes one that hangs"))
        }
        _ => {
            let failure = context.of_broker(&error);
            Failure { what: format!("group {group}: {}", failure.what), ..failure }
        }
    }
    }
}
