//! `corelog group`: lists, describes, resets, deletes and prunes consumer groups, shows their lag, and removes members.

use std::time::Duration;

use clap::Subcommand;
use corelog::group::GroupState;
use corelog::{Admin, Error, ErrorCode};
use corelog_admin::group::{
    DeleteGroup, DescribeGroup, GroupDescription, ListGroups, LostRecords, PruneGroups, Pruned,
    RankedGroup, RemoveMember, ResetGroup, ShowLag, Standstill,
};
use corelog_admin::units::counted;
use corelog_protocol::command;
use serde_json::{Value, json};

use crate::failure::{Exit, Failure, Result};
use crate::operation::{Guarded, Runner};
use crate::output::{Output, cell, lines, shown, table_of};

/// Maximum number of groups that `corelog status` shows.
const OVERVIEW_MAX: usize = 20;
/// Time limit for `corelog status` to look up group lag.
const OVERVIEW_TIME_MAX: Duration = Duration::from_secs(5);

#[derive(Subcommand, Debug)]
pub enum GroupCommand {
    List(ListGroups),
    Describe(DescribeGroup),
    Lag(ShowLag),
    Reset(Guarded<ResetGroup>),
    RemoveMember(Guarded<RemoveMember>),
    Delete(Guarded<DeleteGroup>),
    Prune(Guarded<PruneGroups>),
}

pub fn run(runner: Runner<'_>, command: &GroupCommand) -> Result<()> {
    match command {
        GroupCommand::List(list) => runner.report(list, Failure::from, |groups| {
            table_of("group state members kind account", groups)
        }),
        GroupCommand::Describe(describe) => {
            runner.report(describe, of_group(&describe.group), description_text)
        }
        GroupCommand::Lag(lag) => runner.report(lag, of_group(&lag.group), |partitions| {
            table_of(
                "topic partition committed end lag lag_seconds lost skipped owner text",
                partitions,
            )
        }),
        GroupCommand::Reset(reset) => runner.change(reset, of_group(&reset.group), |offsets| {
            table_of("partition from to", offsets)
        }),
        GroupCommand::RemoveMember(remove) => {
            runner.change(remove, of_group(&remove.group), |_| {
                format!("removed member {} from group {}", remove.member, remove.group)
            })
        }
        GroupCommand::Delete(delete) => runner
            .change(delete, of_group(&delete.group), |_| format!("deleted group {}", delete.group)),
        GroupCommand::Prune(prune) => runner
            .change(prune, Failure::from, |result| pruned_text(prune.topic.as_deref(), result)),
    }
}

fn pruned_text(topic: Option<&str>, result: &Pruned) -> String {
    let groups = counted(result.pruned.len() as u64, "group");
    let mut text = vec![match topic {
        Some(topic) => format!("deleted the offsets of topic {topic} in {groups}"),
        None => format!("deleted {groups}"),
    }];
    text.extend(
        result.kept.iter().map(|group| format!("kept group {}, which is in use", shown(group))),
    );
    lines(text)
}

fn description_text(description: &GroupDescription) -> String {
    let GroupDescription { group, state, epoch, kind, protocol, members, .. } = description;
    if kind == "share" {
        let describe = command!("corelog queue describe TOPIC --queue {}", group);
        return lines([
            format!("group {group} is a share group: see its jobs with {describe}"),
            table_of("member client_id host rack topics", members),
        ]);
    }

    let is_classic = kind != "incremental";
    let mut text = vec![if is_classic {
        let [kind, protocol] = [kind, protocol].map(|name| shown(name));
        format!("group {group} is {state}, in generation {epoch} ({kind}, protocol {protocol})")
    } else {
        format!("group {group} is {state}, in epoch {epoch}")
    }];
    for topic in &description.missing_topics {
        text.push(format!("topic {topic} does not exist, and members wait for it"));
    }
    if let Some(Standstill { topic, partition, offset, removals, reason }) = &description.standstill
    {
        let what = match removals {
            0 => "commits are held back".to_owned(),
            _ => format!("{removals} members were removed"),
        };
        text.push(format!(
            "{what} at offset {offset} of topic {topic}, partition {partition}: {reason}"
        ));
    }
    if let Some(LostRecords { topic, partition, records }) = &description.loss {
        text.push(format!(
            "{records} records were deleted before the group read them, most recently in topic {topic}, \
             partition {partition}"
        ));
    }

    // Only Kafka clients have a client id and a host.
    let fields = if is_classic {
        "member instance client_id host assigned revoking topics"
    } else if members.iter().any(|member| member.kind == "kafka") {
        "member instance client_id host kind rack connection assigned revoking target topics pattern"
    } else {
        "member instance rack connection assigned revoking target topics pattern"
    };
    text.push(table_of(fields, members));
    lines(text)
}

/// Lists the cluster's groups for `corelog status`. Stuck groups come first, followed by those that are furthest
/// behind. The status is shown even if this lookup fails.
pub fn overview(admin: &Admin) -> Value {
    let ranked = admin.list_groups().and_then(|all| admin.rank_groups(&all, OVERVIEW_TIME_MAX));
    let groups = match ranked {
        Ok(groups) => groups,
        Err(error) => return json!({ "error": error.to_string() }),
    };
    let first: Vec<_> = groups.iter().take(OVERVIEW_MAX).map(RankedGroup::of).collect();
    json!({
        "count": groups.len(),
        "stuck": groups.iter().filter(|it| it.group.state == GroupState::Stuck).count(),
        "behind": groups.iter().filter(|it| it.lag().is_some_and(|lag| lag.records > 0)).count(),
        "lag_unknown": groups.iter().filter(|it| it.topics.is_none()).count(),
        "omitted": groups.len().saturating_sub(OVERVIEW_MAX),
        "first": first,
    })
}

pub fn print_overview(output: &mut Output, overview: &Value) -> Result<()> {
    let Some(first) = overview["first"].as_array() else {
        return writeln!(output, "groups cannot be listed: {}", cell(&overview["error"]));
    };
    let (count, stuck, behind) = (&overview["count"], &overview["stuck"], &overview["behind"]);
    let mut line =
        format!("consumer groups in the cluster: {count} ({stuck} stuck, {behind} behind)");
    for (field, label) in [("lag_unknown", "lag unknown"), ("omitted", "not shown")] {
        if overview[field] != 0 {
            line += &format!(", {label} {}", overview[field]);
        }
    }
    output.line(&lines([line, table_of("group state members lag lag_seconds", first)]))
}

/// Converts the error of a request about a group.
pub fn of_group(group: &str) -> impl Fn(Error) -> Failure {
    move |error| match error.code() {
        Some(ErrorCode::UnknownGroup) => {
            Failure::new(Exit::NotFound, format!("group {group} does not exist"))
                .fix("list the groups with `corelog group list`")
        }
        Some(ErrorCode::GroupNotEmpty) => {
            Failure::new(Exit::Refused, format!("group {group} has members")).fix(format!(
                "stop them first; {command} lists them, and \
                 `corelog group remove-member` removes one that hangs",
                command = command!("corelog group describe {}", group)
            ))
        }
        _ => Failure::from(error).about(format!("group {group}")),
    }
}
