//! `corelog audit`: prints the audit log, which the brokers write to an internal topic.

use std::time::{Duration, Instant};

use clap::Args;
use clap::builder::PossibleValuesParser;
use corelog::access::NameError;
use corelog::{ConsumerConfig, Error, OutOfRange, Position};
use corelog_admin::place::time_of;
use serde_json::Value;

use crate::context::Context;
use crate::failure::{Exit, Failure, Result, of_topic};
use crate::output::Output;

/// The audit log topic. The brokers write to its first partition.
pub const AUDIT_TOPIC: &str = "__audit";

const RESULTS: [&str; 9] =
    ["allowed", "denied", "failed", "revoked", "requested", "done", "begun", "refused", "unknown"];

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Show the audit log of a secured cluster: logins, denials, revocations, changes, and first accesses to topics.
#[derive(Args, Debug)]
pub struct Audit {
    /// Show only this principal, such as shop, CN=shop, JWT=shop or superuser. Can be repeated.
    #[arg(long = "principal", value_name = "NAME", value_parser = principal)]
    principals: Vec<String>,
    /// Show only these results, separated by commas.
    #[arg(long = "result", value_name = "RESULT", value_delimiter = ',', value_parser = PossibleValuesParser::new(RESULTS))]
    results: Vec<String>,
    /// Begin at this time: 2026-01-31T12:00:00Z, or -10m for ten minutes ago. Default: the oldest line.
    #[arg(long, value_name = "TIME", value_parser = time_of, allow_hyphen_values = true)]
    since: Option<i64>,
    /// Omit lines written at or after this time.
    #[arg(long, value_name = "TIME", value_parser = time_of, allow_hyphen_values = true)]
    until: Option<i64>,
    /// Wait for new lines until Ctrl-C is pressed.
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,
}

fn principal(text: &str) -> Result<String, NameError> {
    match text {
        "superuser" => Ok(text.into()),
        _ => Ok(crate::access::principal(text)?.to_string()),
    }
}

pub fn run(context: &Context, output: &mut Output, command: &Audit) -> Result<()> {
    let client = context.connect_with(|builder| builder.delivery_timeout(context.timeout))?;
    let from = command.since.map_or(Position::Beginning, Position::Time);
    let bounds =
        context.admin(&client).offsets(AUDIT_TOPIC, 0, from).map_err(|error| match error {
            Error::UnknownTopic(_) => {
                Failure::new(Exit::Input, "this cluster has no key, so it has no audit log")
                    .fix("secure it with `corelogd init`")
            }
            error => of_topic(AUDIT_TOPIC)(error),
        })?;
    let config = ConsumerConfig::default().out_of_range(OutOfRange::Earliest);
    let mut consumer = client.consumer_with(config);
    consumer.assign(AUDIT_TOPIC, 0, Position::Offset(bounds.found));
    let (mut next, mut last_batch_at) = (bounds.found.0, Instant::now());
    while command.follow || next < bounds.committed_end.0 {
        match consumer.poll(POLL_INTERVAL) {
            Ok(Some(batch)) => {
                for record in batch.records() {
                    command.print(output, record.timestamp_ms, record.value.unwrap_or_default())?;
                    next = record.offset.0 + 1;
                }
                output.flush()?;
                last_batch_at = Instant::now();
            }
            Ok(None) if command.follow || last_batch_at.elapsed() < context.timeout => {}
            Ok(None) => {
                let what = format!("topic {AUDIT_TOPIC}: no data at offset {next}");
                return Err(
                    Failure::new(Exit::Unreachable, what).fix("see `corelog cluster status`")
                );
            }
            Err(outage) if command.follow && matches!(outage.error, Error::Unreachable(_)) => {
                output.warn(format!("{outage}; still trying"));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

impl Audit {
    /// Prints a line if it passes the filters. Lines from different brokers are not sorted by time, so every line must
    /// be checked.
    fn print(&self, output: &mut Output, time_ms: i64, json: &[u8]) -> Result<()> {
        let Ok(line @ Value::Object(_)) = serde_json::from_slice(json) else {
            output.warn(format!("skipping a record of {AUDIT_TOPIC} that is not an audit line"));
            return Ok(());
        };
        let is_among = |wanted: &[String], field: &str| {
            wanted.is_empty() || wanted.iter().any(|value| line[field] == **value)
        };
        let is_wanted = self.since.is_none_or(|since| time_ms >= since)
            && self.until.is_none_or(|until| time_ms < until)
            && is_among(&self.principals, "principal")
            && is_among(&self.results, "result");
        match is_wanted {
            false => Ok(()),
            true if output.json => output.line(&String::from_utf8_lossy(json)),
            true => output.line(&to_text(&line)),
        }
    }
}

/// Formats an audit line as text. Names come from clients, so control characters are escaped before they reach the
/// terminal.
fn to_text(line: &Value) -> String {
    let field = |name: &str| line[name].as_str().filter(|text| !text.is_empty());
    let [time, result, principal, address, port, operation] =
        ["time", "result", "principal", "address", "port", "operation"]
            .map(|name| field(name).unwrap_or("-"));
    let mut text = format!("{time}  {result:7}  {principal}  {operation}");
    text.extend(field("resource").map(|resource| format!(" {resource}")));
    for (name, value) in line["details"].as_object().into_iter().flatten() {
        text += &format!(" {name}={value}");
    }
    text += &format!("  (from {address} at the {port} port of broker {}", line["broker"]);
    text.extend(field("mechanism").map(|mechanism| format!(", {mechanism}")));
    text.extend(field("rule").map(|rule| format!("; rule: {rule}")));
    text.extend(field("reason").map(|reason| format!("; {reason}")));
    text.extend(
        line["count"].as_u64().filter(|count| *count > 1).map(|count| format!("; {count} times")),
    );
    text.push(')');
    let escape = |character: char| match character {
        '"' | '\'' | '\\' => character.to_string(),
        _ => character.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_has_all_fields_and_no_control_character() {
        let line = serde_json::json!({
            "time": "T", "broker": 2, "port": "kafka", "address": "::1", "principal": "User:a", "mechanism": "PLAIN",
            "operation": "Read", "resource": "Group:a\n\u{1b}[2J", "result": "denied", "rule": "R", "reason": "", "count": 7,
        });
        assert_eq!(
            to_text(&line),
            r"T  denied   User:a  Read Group:a\n\u{1b}[2J  (from ::1 at the kafka port of broker 2, PLAIN; rule: R; 7 times)"
        );
    }
}
