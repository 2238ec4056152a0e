//! Actions on consumer groups.

use corelog::access::{Operation, ResourceKind};
use corelog::group::{Reset, ResetTo};
use corelog::{Admin, Offset, Position};
use serde::Deserialize;
use serde_json::json;

use super::{Action, CommandLine, Context, Preview, counted, parse};
use crate::admin::clients::OpenClient;
use crate::admin::http::HttpError;

/// A preview lists so many partitions. Its sentences count all.
const ROWS_MAX: usize = 100;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ResetGroup {
    group: String,
    topic: String,
    partition: String,
    /// `beginning`, `end`, or the field that has the target: `offset`, `time` in Unix ms, or `shift`.
    to: String,
    offset: String,
    time: String,
    shift: String,
}

impl ResetGroup {
    fn target(&self) -> Result<ResetTo, HttpError> {
        let target = match self.to.as_str() {
            "beginning" => Some(ResetTo::Position(Position::Beginning)),
            "end" => Some(ResetTo::Position(Position::End)),
            "offset" => parse("offset", &self.offset)?
                .map(|offset| ResetTo::Position(Position::Offset(Offset(offset)))),
            "time" => parse("time", &self.time)?.map(|ms| ResetTo::Position(Position::Time(ms))),
            "shift" => parse("shift", &self.shift)?.map(ResetTo::Shift),
            _ => None,
        };
        target
            .filter(|_| !self.topic.is_empty())
            .ok_or_else(|| HttpError::Input("give a topic and the new position".into()))
    }

    fn plan(&self, admin: &Admin) -> Result<Vec<Reset>, HttpError> {
        let mut plan = admin.plan_reset(&self.group, &self.topic, self.target()?)?;
        if let Some(partition) = parse("partition", &self.partition)? {
            plan.retain(|reset| reset.partition.partition == partition);
            if plan.is_empty() {
                return Err(corelog::Error::UnknownPartition {
                    topic: self.topic.as_str().into(),
                    partition,
                }
                .into());
            }
        }
        Ok(plan)
    }
}

impl Action for ResetGroup {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        let command = CommandLine::new("group reset", &[&self.group, &self.topic])
            .option("partition", &self.partition);
        let mut preview = Preview::from(match self.target()? {
            ResetTo::Shift(_) => command.option("shift", &self.shift),
            ResetTo::Position(Position::Offset(offset)) => {
                command.option("to", &format!("offset:{offset}"))
            }
            ResetTo::Position(Position::Time(ms)) => command.option("to", &format!("time:{ms}")),
            ResetTo::Position(_) => command.option("to", &self.to),
        });
        let session = context.open()?;
        let plan = self.plan(&session.admin)?;
        let (mut skipped, mut repeated) = (0, 0);
        for Reset { from, to, .. } in &plan {
            skipped += from.map_or(0, |from| to.0.saturating_sub(from.0));
            repeated += from.map_or(0, |from| from.0.saturating_sub(to.0));
        }
        let overwritten =
            plan.iter().filter(|reset| reset.from.is_some_and(|from| from != reset.to)).count();
        if overwritten > 0 {
            preview.destroys.push(format!(
                "Overwrites {}. The group skips {}, and reads {} again.",
                counted(overwritten as u64, "committed offset"),
                counted(skipped, "record"),
                counted(repeated, "record"),
            ));
        }
        if self.to == "end" {
            preview
                .destroys
                .push("The group also skips all records that arrive until you confirm.".into());
        }
        if let members @ 1.. = session.admin.describe_group(&self.group)?.members.len() {
            let members = counted(members as u64, "member");
            preview.refusal = Some(format!(
                "The group has {members}. Stop its consumers first. Remove only members that have crashed: the others join again."
            ));
        }
        let row = |reset: &Reset| json!({ "partition": reset.partition.partition, "from": reset.from.map(|from| from.0), "to": reset.to.0 });
        preview.rows = plan.iter().take(ROWS_MAX).map(row).collect();
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        let plan = self.plan(admin)?;
        admin.reset_group(&self.group, &plan)?;
        Ok(format!("Set {} of group {}.", counted(plan.len() as u64, "offset"), self.group))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveMember {
    group: String,
    member: String,
}

impl Action for RemoveMember {
    fn preview(&self, _: &Context<'_>) -> Result<Preview, HttpError> {
        let mut preview =
            Preview::from(CommandLine::new("group remove-member", &[&self.group, &self.member]));
        preview.destroys.push("The member loses its partitions. Their next owners repeat the records that it has not committed.".into());
        preview.notes.push("A member that still runs joins again.".into());
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        admin.remove_group_member(&self.group, &self.member)?;
        Ok(format!("Removed member {}.", self.member))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteGroup {
    group: String,
}

impl Action for DeleteGroup {
    fn preview(&self, context: &Context<'_>) -> Result<Preview, HttpError> {
        let partitions = context.open()?.admin.group_offsets(&self.group)?;
        let committed = partitions.iter().filter(|partition| partition.committed.is_some()).count();
        let sees_all = context.viewer.rights().on_every(Operation::Describe, ResourceKind::Topic);
        let hidden = if sees_all { "" } else { ", and any in topics that you may not see" };
        let mut preview = Preview::from(CommandLine::new("group delete", &[&self.group]));
        preview.destroys.push(format!(
            "Deletes the group and {}{hidden}. The records stay.",
            counted(committed as u64, "committed offset")
        ));
        Ok(preview)
    }

    fn run(&self, OpenClient { admin, .. }: &OpenClient) -> Result<String, HttpError> {
        admin.delete_group(&self.group)?;
        Ok(format!("Deleted group {}.", self.group))
    }
}
