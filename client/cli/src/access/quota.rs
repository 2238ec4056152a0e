//! `corelog quota`.

use clap::Subcommand;
use corelog::access::{Quota, QuotaKind};
use corelog_admin::quota::{ChangedQuotas, ListQuotas, ListedQuota, RemoveQuotas, SetQuotas};
use corelog_admin::units;

use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::operation::{Guarded, Runner};
use crate::output::{Output, lines, row, table};

#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    Set(Guarded<SetQuotas>),
    List(ListQuotas),
    Remove(Guarded<RemoveQuotas>),
}

pub fn run(context: &Context, output: &mut Output, command: QuotaCommand) -> Result<()> {
    let runner = Runner { context, output };
    match command {
        QuotaCommand::Set(set) => {
            runner.change(&set, Failure::from, |changed| changed_text("set", changed))
        }
        QuotaCommand::List(list) => runner.report(&list, Failure::from, |quotas| {
            table(&["ENTITY", "QUOTA", "LIMIT", "USED"], quotas.iter().map(row_of))
        }),
        QuotaCommand::Remove(remove) => {
            runner.change(&remove, Failure::from, |changed| changed_text("removed", changed))
        }
    }
}

fn changed_text(verb: &str, changed: &ChangedQuotas) -> String {
    let quotas = changed.quotas.iter().map(|listed| &listed.source);
    lines(
        quotas
            .map(|quota| format!("{verb}: {} {} {}", quota.entity, quota.kind, limit_text(quota))),
    )
}

fn row_of(listed: &ListedQuota) -> Vec<String> {
    let used = listed.used.map(units::bytes).unwrap_or_default();
    row![listed.source.entity, listed.quota, limit_text(&listed.source), used]
}

fn limit_text(quota: &Quota) -> String {
    match quota.kind {
        QuotaKind::BytesIn | QuotaKind::BytesOut => units::rate(quota.limit),
        QuotaKind::Disk => units::bytes(quota.limit),
        QuotaKind::Requests => format!("{}/s", units::count(quota.limit)),
        QuotaKind::CpuPercent => format!("{} %", quota.limit),
        QuotaKind::ProducerIds => format!("{}/min", units::count(quota.limit)),
        QuotaKind::Connections | QuotaKind::Partitions => units::count(quota.limit),
    }
}
