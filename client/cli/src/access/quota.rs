//! `corelog quota`.

use bytesize::ByteSize;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use corelog::Admin;
use corelog::access::{AccessChangeReply, Principal, Quota, QuotaKind};
use corelog_admin::access::ListedQuota;
use corelog_admin::units;
use serde_json::json;

use super::report_brokers_behind;
use super::rules::warn_of_missing_users;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::output::{Output, row};

#[derive(Subcommand, Debug)]
pub enum QuotaCommand {
    /// Limit a user. Its other quotas stay as they are.
    ///
    /// Example: corelog quota set shop --bytes-in 10MiB --connections 100
    Set {
        /// A user, CN=NAME, URI=NAME or JWT=SUBJECT. '*' is the default for each user without such a quota of its own.
        #[arg(value_parser = super::principal)]
        principal: Principal,
        #[command(flatten)]
        limits: Limits,
    },
    /// List the quotas.
    List {
        /// Only the quotas that hold for this user: its own, and the defaults for the rest.
        #[arg(value_parser = super::principal)]
        principal: Option<Principal>,
    },
    /// Remove quotas of a user. The defaults then hold for it.
    Remove {
        /// A user, or '*' for the defaults.
        #[arg(value_parser = super::principal)]
        principal: Principal,
        /// The quotas to remove. Default: all.
        #[arg(value_name = "QUOTA", value_parser = kind_parser())]
        kinds: Vec<QuotaKind>,
    },
}

#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
pub struct Limits {
    /// Bytes that the user may produce per second, on each broker, as in 10MiB.
    #[arg(long, value_name = "SIZE")]
    bytes_in: Option<ByteSize>,
    /// Bytes that the user may fetch per second, on each broker.
    #[arg(long, value_name = "SIZE")]
    bytes_out: Option<ByteSize>,
    /// Requests per second, on each broker. Each batch is one. Heartbeats, commits and acknowledgments do not count.
    #[arg(long, value_name = "NUMBER")]
    requests: Option<u64>,
    /// Open connections, on each broker. A client has one for each shard that it uses.
    #[arg(long, value_name = "NUMBER")]
    connections: Option<u64>,
    /// New producer ids per minute, on each broker. A producer that starts needs one for each partition.
    #[arg(long, value_name = "NUMBER")]
    producer_ids: Option<u64>,
    /// Partitions of the topics that the user has created, in the whole cluster.
    #[arg(long, value_name = "NUMBER")]
    partitions: Option<u64>,
}

impl Limits {
    fn quotas_of(&self, principal: &Principal) -> Vec<Quota> {
        let limit_of = |kind| match kind {
            QuotaKind::BytesIn => self.bytes_in.map(|size| size.0),
            QuotaKind::BytesOut => self.bytes_out.map(|size| size.0),
            QuotaKind::Requests => self.requests,
            QuotaKind::Connections => self.connections,
            QuotaKind::ProducerIds => self.producer_ids,
            QuotaKind::Partitions => self.partitions,
        };
        let quota_of =
            |kind| Some(Quota { principal: principal.clone(), kind, limit: limit_of(kind)? });
        QuotaKind::ALL.into_iter().filter_map(quota_of).collect()
    }
}

fn kind_parser() -> impl TypedValueParser<Value = QuotaKind> {
    let kind_of = |name: String| QuotaKind::ALL.into_iter().find(|kind| kind.name() == name);
    PossibleValuesParser::new(QuotaKind::ALL.map(QuotaKind::name))
        .try_map(move |name| kind_of(name).ok_or("no quota has this name"))
}

pub fn run(context: &Context, output: &mut Output, command: QuotaCommand) -> Result<()> {
    match command {
        QuotaCommand::Set { principal, limits } => {
            let quotas = limits.quotas_of(&principal);
            quotas.iter().try_for_each(Quota::check)?;
            let admin = context.connect_admin()?;
            let reply = admin.set_quotas(&quotas)?;
            warn_of_missing_users(output, &admin, [&principal]);
            report(output, "set", &quotas, &reply)
        }
        QuotaCommand::List { principal } => {
            let quotas = context.connect_admin()?.list_quotas()?;
            match principal {
                Some(principal) => list(output, &in_force(&quotas, &principal)),
                None => list(output, &quotas),
            }
        }
        QuotaCommand::Remove { principal, kinds } => {
            remove(output, &context.connect_admin()?, &principal, &kinds)
        }
    }
}

/// The quotas that hold for a principal: of each kind its own, or else the default.
fn in_force(quotas: &[Quota], principal: &Principal) -> Vec<Quota> {
    let find = |principal: &Principal, kind| {
        quotas.iter().find(|quota| quota.principal == *principal && quota.kind == kind)
    };
    let of_kind = |kind| find(principal, kind).or_else(|| find(&Principal::everyone(), kind));
    QuotaKind::ALL.into_iter().filter_map(of_kind).cloned().collect()
}

/// The broker ignores the removal of a missing quota. The operator may have mistyped the name, so that is an error here.
fn remove(
    output: &mut Output,
    admin: &Admin,
    principal: &Principal,
    kinds: &[QuotaKind],
) -> Result<()> {
    let mut found = admin.list_quotas()?;
    found.retain(|quota| {
        quota.principal == *principal && (kinds.is_empty() || kinds.contains(&quota.kind))
    });
    if found.is_empty() {
        return Err(Failure::new(
            Exit::NotFound,
            format!("{principal} has no such quota of its own"),
        )
        .fix("see `corelog quota list`; the defaults belong to '*'"));
    }
    let kinds: Vec<_> = found.iter().map(|quota| quota.kind).collect();
    let reply = admin.remove_quotas(principal, &kinds)?;
    report(output, "removed", &found, &reply)
}

fn report(
    output: &mut Output,
    verb: &str,
    quotas: &[Quota],
    reply: &AccessChangeReply,
) -> Result<()> {
    let brokers_behind = report_brokers_behind(output.json, reply);
    if output.json {
        return output
            .json(&json!({ "quotas": json_of(quotas), "brokers_behind": brokers_behind }));
    }
    quotas.iter().try_for_each(|quota| {
        writeln!(output, "{verb}: {} {} {}", quota.principal, quota.kind, limit_text(quota))
    })
}

fn list(output: &mut Output, quotas: &[Quota]) -> Result<()> {
    if output.json {
        return output.json(&json_of(quotas));
    }
    let row = |quota: &Quota| row![quota.principal, quota.kind, limit_text(quota)];
    output.table(&["PRINCIPAL", "QUOTA", "LIMIT"], quotas.iter().map(row))
}

fn json_of(quotas: &[Quota]) -> Vec<ListedQuota> {
    quotas.iter().map(ListedQuota::of).collect()
}

fn limit_text(quota: &Quota) -> String {
    match quota.kind {
        QuotaKind::BytesIn | QuotaKind::BytesOut => units::rate(quota.limit),
        QuotaKind::Requests => format!("{}/s", units::count(quota.limit)),
        QuotaKind::ProducerIds => format!("{}/min", units::count(quota.limit)),
        QuotaKind::Connections | QuotaKind::Partitions => units::count(quota.limit),
    }
}
