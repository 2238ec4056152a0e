//! `corelog why-slow`: ranks the causes of the slowest produce requests of all brokers.

use std::cmp::Reverse;
use std::time::Duration;

use clap::Args;
use corelog::cluster::Finding;
use corelog::{Admin, BrokerId, SlowOutcome, SlowRequest};
use corelog_admin::Operation;
use corelog_admin::causes::{
    ExplainedRequest, RankedCause, SHARE_MIN, WorstCost, causes_of, longest_stage, outcome_name,
    rank, slow_from_us,
};
use corelog_admin::clients::{Account, ListAccounts};
use corelog_admin::units::{duration, span};
use corelog_protocol::message::SlowRequestsReply;
use serde_json::json;

use crate::clients::account_table;
use crate::context::Context;
use crate::degraded::degraded_brokers;
use crate::failure::{Exit, Failure, Result};
use crate::output::{Output, table};
use crate::status::micros;

const TEXT_WIDTH: usize = 80;
const ACCOUNTS_SHOWN: usize = 5;

/// Rank the causes of the slowest produce requests, and suggest fixes.
///
/// Each shard keeps the slowest request from every quarter second. This covers 15 minutes under load.
#[derive(Args, Debug)]
pub struct WhySlow {
    /// Look this far back.
    #[arg(long, value_name = "TIME", value_parser = span, default_value = "5m")]
    last: Duration,
    /// Count requests that took at least this long. Default: a quarter of the slowest request, and at least 2ms.
    #[arg(long, value_name = "TIME", value_parser = span)]
    over: Option<Duration>,
    /// Number of requests to list.
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    requests: usize,
}

pub fn run(context: &Context, output: &mut Output, command: &WhySlow) -> Result<()> {
    let ask = |admin: &Admin| admin.slow_requests(command.last);
    let answers = context.in_session(output, Failure::from, |session| session.ask_each(ask))?;
    explain(context, output, command, slowest_first(output, answers.replies)?)?;
    answers.failure.map_or(Ok(()), |error| Err(error.into()))
}

fn explain(
    context: &Context,
    output: &mut Output,
    command: &WhySlow,
    mut requests: Vec<(BrokerId, SlowRequest)>,
) -> Result<()> {
    let slowest_us = requests.first().map(|(_, request)| u64::from(request.total_us));
    let over_us = match command.over {
        Some(over) => over.as_micros() as u64,
        None => slow_from_us(slowest_us.unwrap_or(0)),
    };
    requests.retain(|(_, request)| u64::from(request.total_us) >= over_us);
    let ranking = rank(&requests);
    requests.truncate(command.requests);
    let accounts = largest_accounts(context, output);
    let degraded = context
        .in_session(output, Failure::from, |session| Ok(degraded_brokers(&session.admin)))
        .unwrap_or_default();

    if output.json {
        let requests: Vec<_> = requests
            .iter()
            .map(|(broker, request)| ExplainedRequest::of(*broker, request))
            .collect();
        let degraded = degraded.iter().map(|(broker, finding)| {
            let Finding { condition, summary, advice, .. } = finding;
            json!({ "broker": broker.0, "condition": condition, "summary": summary, "advice": advice })
        });
        return output.json(&json!({
            "slowest_us": slowest_us, "over_us": over_us, "causes": ranking, "requests": requests,
            "accounts": accounts, "degraded_brokers": Vec::from_iter(degraded),
        }));
    }

    // A slow broker comes first, because it may be what is behind any of the causes below.
    for (_, Finding { summary, advice, .. }) in &degraded {
        let options =
            textwrap::Options::new(TEXT_WIDTH).word_splitter(textwrap::WordSplitter::NoHyphenation);
        writeln!(
            output,
            "{}\n",
            textwrap::fill(&format!("Warning: {summary}.\nCure: {advice}."), options)
        )?;
    }

    // Also list the largest accounts. When an account has used up its share, the broker delays reading its requests,
    // and that delay may not appear among the causes below.
    if !accounts.is_empty() && slowest_us.is_some() {
        writeln!(
            output,
            "The largest accounts now:\n{}\n",
            account_table(&accounts, ACCOUNTS_SHOWN)
        )?;
    }

    let last = duration(command.last);
    let Some(slowest_us) = slowest_us else {
        return writeln!(output, "No produce request was answered in the last {last}.");
    };
    let (slowest, over) = (micros(slowest_us.max(1)), micros(over_us.max(1)));
    writeln!(output, "The slowest produce request of the last {last} took {slowest}.")?;
    if ranking.is_empty() {
        return writeln!(
            output,
            "None took {over} or more: look at the clients and the network, or lower --over."
        );
    }
    writeln!(output, "Causes, by their share of the requests of {over} or more:\n")?;
    let indented = textwrap::Options::new(TEXT_WIDTH)
        .initial_indent("   ")
        .subsequent_indent("   ")
        .word_splitter(textwrap::WordSplitter::NoHyphenation);
    for (number, ranked) in (1..).zip(ranking.iter().filter(|it| it.share >= SHARE_MIN)) {
        let RankedCause { cause, share, worst: WorstCost { us, broker, shard }, meaning, cure } =
            ranked;
        let (percent, worst) = (share * 100.0, micros(*us));
        writeln!(
            output,
            "{number}. {cause}: {percent:.0} %, up to {worst} on broker {broker} shard {shard}"
        )?;
        output.line(&textwrap::fill(&format!("{meaning}\nCure: {cure}"), &indented))?;
        output.line("")?;
    }
    output.line(&request_table(requests.iter().map(|(broker, request)| (*broker, request))))
}

/// Looks up the largest accounts. The causes are useful even without the accounts, so a failure is only a warning.
fn largest_accounts(context: &Context, output: &Output) -> Vec<Account> {
    let listed =
        context.in_session(output, Failure::from, |session| ListAccounts::default().run(session));
    let Ok(mut accounts) = listed else {
        output.warn("the result lacks the accounts: try `corelog clients --accounts`");
        return Vec::new();
    };
    accounts.truncate(ACCOUNTS_SHOWN);
    accounts
}

fn slowest_first(
    output: &Output,
    replies: Vec<(BrokerId, SlowRequestsReply)>,
) -> Result<Vec<(BrokerId, SlowRequest)>> {
    if replies.iter().all(|(_, reply)| !reply.is_recording) {
        return Err(Failure::new(Exit::Refused, "no broker records requests")
            .fix("set `runtime.record_requests = true`, and restart the brokers"));
    }

    let mut requests = Vec::new();
    for (broker, reply) in replies {
        if !reply.is_recording {
            output.warn(format!("the result lacks broker {broker}, which records no requests"));
        }
        requests.extend(reply.requests.into_iter().map(|request| (broker, request)));
    }
    requests.sort_by_key(|(_, request)| Reverse(request.total_us));
    Ok(requests)
}

/// One line per request, with its longest stage and its main cause.
pub fn request_table<'a>(requests: impl Iterator<Item = (BrokerId, &'a SlowRequest)>) -> String {
    let columns = [">AGO", "SHARD", "PARTITION", ">TOOK", "LONGEST STAGE", "CAUSE"];
    let row = |(broker, request): (BrokerId, &SlowRequest)| {
        let longest = longest_stage(request);
        let cause = causes_of(request).first().map_or("-", |(cause, _)| cause.advice().name);
        vec![
            format!("{} s", request.age_ms / 1_000),
            format!("{broker}/{}", request.shard),
            match request.topic.as_str() {
                "" => "-".into(),
                topic => format!("{topic}/{}", request.partition),
            },
            micros(request.total_us.into()),
            longest.map_or("-".into(), |(name, us)| format!("{name} {}", micros(us.into()))),
            match request.outcome {
                SlowOutcome::Acknowledged => cause.into(),
                outcome => format!("{cause} ({})", outcome_name(outcome)),
            },
        ]
    };
    table(&columns, requests.map(row))
}
