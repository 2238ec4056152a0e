//! `corelog status`: state of a broker, by shard.

use std::time::Duration;

use corelog::{Admin, Brokers, StatusReply};
use corelog_admin::topic::BrokerAddress;
use corelog_admin::units::{bytes, count, duration};
use serde_json::{Map, Value, json};

use crate::arguments::Status;
use crate::context::Context;
use crate::failure::{Exit, Failure, Result};
use crate::output::Output;
use crate::space::{print_space, space_json};
use crate::topic::brokers_text;

pub fn run(context: &Context, output: &mut Output, command: &Status) -> Result<()> {
    let admin = context.connect_admin()?;
    let prefix = command.counters.as_deref().unwrap_or_default();
    let status = admin.status(prefix)?;
    if status.names.is_empty() {
        let what = format!("no counter name starts with {prefix}");
        return Err(Failure::new(Exit::NotFound, what)
            .fix("see all counters with `corelog status --counters`"));
    }
    let space = admin.space()?;

    // Without a quorum, brokers cannot list topics, and that must not delay the counters.
    let brokers = brokers(&admin.clone().timeout(context.timeout.min(Duration::from_secs(2))));
    let addresses: Vec<_> =
        brokers.iter().flat_map(|brokers| &brokers.places).map(BrokerAddress::of).collect();

    // Listing groups would create their internal topic, so list them only if that topic already exists.
    let has_groups = command.counters.is_none() && status.total("group_topic_exists") > Some(0);
    let groups = has_groups.then(|| crate::group::overview(&admin));
    if output.json {
        let mut reply = object(context, &status);
        reply["space"] = space_json(&space);
        if let Some(brokers) = brokers {
            reply["me"] = json!(brokers.me.0);
            reply["brokers"] = json!(addresses);
        }
        if let Some(groups) = groups {
            reply["groups"] = groups;
        }
        return output.json(&reply);
    }
    if command.counters.is_some() {
        counters(output, &status, prefix)
    } else {
        summary(context, output, &status)?;
        print_space(output, &space)?;
        groups.iter().try_for_each(|groups| crate::group::print_overview(output, groups))?;
        match brokers {
            None => Ok(()),
            Some(brokers) => {
                let me = format!("this is broker {} of {}", brokers.me, brokers.places.len());
                writeln!(output, "{me}; {}", brokers_text(&addresses))
            }
        }
    }
}

/// The cluster's brokers, taken from any topic's description. Returns None if there is no cluster, or if no topic
/// exists.
fn brokers(admin: &Admin) -> Option<Brokers> {
    let topics = admin.list_topics().ok()?;
    let brokers = admin.describe_topic(&topics.first()?.name).ok()?.brokers;
    (!brokers.places.is_empty()).then_some(brokers)
}

fn object(context: &Context, status: &StatusReply) -> Value {
    let shard = |shard: &corelog::ShardCounters| {
        let values = status.names.iter().cloned().zip(shard.values.iter().map(|&v| json!(v)));
        json!({ "shard": shard.shard.0, "counters": values.collect::<Map<String, Value>>() })
    };
    let shards: Vec<Value> = status.shards.iter().map(shard).collect();
    json!({ "broker": context.broker, "uptime_ms": status.uptime_ms, "io_backend": status.io_backend(), "shards": shards })
}

fn counters(output: &mut Output, status: &StatusReply, prefix: &str) -> Result<()> {
    let mut columns = vec!["COUNTER".to_owned()];
    columns.extend(status.shards.iter().map(|shard| format!(">SHARD {}", shard.shard.0)));
    // Hide the histogram buckets unless a prefix is given, because they would double the length of the list.
    let is_shown = |name: &str| !prefix.is_empty() || !name.contains("_le_");
    let rows =
        status.names.iter().enumerate().filter(|(_, name)| is_shown(name)).map(|(at, name)| {
            let mut row = vec![name.clone()];
            let values = status.shards.iter().map(|shard| shard.values.get(at).copied());
            row.extend(values.map(|value| count(value.unwrap_or(0))));
            row
        });
    output.table(&columns, rows)
}

fn summary(context: &Context, output: &mut Output, status: &StatusReply) -> Result<()> {
    // Rounded to seconds.
    let uptime = Duration::from_secs(status.uptime_ms / 1_000);
    writeln!(
        output,
        "broker {}, up {}, I/O by {}: connections {}, partitions {}, records in {}, requests forwarded {}",
        context.broker,
        duration(uptime),
        status.io_backend().unwrap_or("?"),
        count(status.total("connections").unwrap_or(0)),
        count(status.total("partitions").unwrap_or(0)),
        count(status.total("records_in").unwrap_or(0)),
        count(status.total("requests_forwarded").unwrap_or(0)),
    )?;
    output.line("disk latencies over the last one to two minutes")?;
    let columns = [
        ">SHARD",
        ">LANES",
        ">PARTITIONS",
        ">MEMORY",
        ">OF",
        ">WRITE P50",
        ">P99",
        ">FLUSH P50",
        ">P99",
        ">FORWARDED",
    ];
    let rows = status.shards.iter().map(|shard| {
        let value = |name: &str| {
            let at = status.names.iter().position(|known| known == name);
            at.and_then(|at| shard.values.get(at)).copied()
        };
        let number = |name: &str| value(name).map_or("?".to_owned(), count);
        let size = |name: &str| value(name).map_or("?".to_owned(), bytes);
        let time = |name: &str| value(name).map_or("?".to_owned(), micros);
        vec![
            shard.shard.to_string(),
            number("lanes"),
            number("partitions"),
            size("memory_used_bytes"),
            size("memory_budget_bytes"),
            time("commit_write_p50_us"),
            time("commit_write_p99_us"),
            time("commit_flush_p50_us"),
            time("commit_flush_p99_us"),
            number("requests_forwarded"),
        ]
    });
    output.table(&columns, rows)
}

/// Formats a latency: `87 µs`, `4.2 ms`; `-` if there was no commit.
pub fn micros(us: u64) -> String {
    match us {
        0 => "-".into(),
        1..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_formatted_in_a_fitting_unit() {
        let table = [(0, "-"), (87, "87 µs"), (4_213, "4.2 ms"), (2_000_000, "2.0 s")];
        for (us, text) in table {
            assert_eq!(micros(us), text);
        }
    }
}
