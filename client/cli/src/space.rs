//! Disk space: `corelog cleaner`, and the sizes in `status`. Each broker knows only its own disks.

use corelog::{Admin, DirectorySpace, SpaceReply};
use corelog_admin::units::{bytes, count, rough_duration};
use serde_json::{Value, json};

use crate::arguments::CleanerAction;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::output::Output;

/// The cleaner's progress figures, as JSON key and column heading.
const PROGRESS: [(&str, &str); 5] = [
    ("dead_bytes", ">DEAD"),
    ("cleanable_bytes", ">FILES TO CLEAN"),
    ("rewritten_bytes", ">REWRITTEN"),
    ("reclaimed_bytes", ">RECLAIMED"),
    ("records_compacted", ">RECORDS COMPACTED"),
];

pub fn cleaner(context: &Context, output: &mut Output, action: CleanerAction) -> Result<()> {
    let ask = |admin: &Admin| {
        let space = match action {
            CleanerAction::Status => admin.space()?,
            CleanerAction::Pause => admin.pause_cleaner(true)?,
            CleanerAction::Resume => admin.pause_cleaner(false)?,
        };
        let sum = |of: fn(&DirectorySpace) -> u64| {
            space.directories.iter().map(of).fold(0, u64::saturating_add)
        };
        let counters = admin.status("log_")?;
        let total = |name| counters.total(name).unwrap_or(0);
        let figures = [
            sum(|directory| directory.dead),
            sum(|directory| directory.cleanable),
            total("log_bytes_rewritten"),
            total("log_bytes_reclaimed"),
            total("log_records_compacted"),
        ];
        Ok((cleaner_state(&space), figures))
    };
    let answers = context.in_session(output, Failure::from, |session| session.ask_each(ask))?;

    if output.json {
        let objects = answers.replies.iter().map(|(broker, (state, figures))| {
            let mut object = json!({ "broker": broker.0, "cleaner": state });
            PROGRESS.iter().zip(figures).for_each(|((key, _), figure)| object[key] = json!(figure));
            object
        });
        output.json(&objects.collect::<Value>())?;
    } else {
        let mut columns = vec![">BROKER", "CLEANER"];
        columns.extend(PROGRESS.map(|(_, name)| name));
        let rows = answers.replies.into_iter().map(|(broker, (state, [sizes @ .., records]))| {
            let sizes = sizes.map(bytes);
            [&[broker.to_string(), state.to_owned()][..], &sizes, &[count(records)]].concat()
        });
        output.table(&columns, rows)?;
    }
    output.flush()?;
    answers.failure.map_or(Ok(()), |error| Err(error.into()))
}

fn cleaner_state(space: &SpaceReply) -> &'static str {
    match space.directories.iter().any(|directory| directory.cleanable > 0) {
        _ if space.is_cleaner_paused => "paused",
        true => "working",
        false => "idle",
    }
}

/// One of the broker's data directories.
struct Directory<'a> {
    number: usize,
    path: &'a str,
    space: &'a DirectorySpace,
    /// Total size of the files that are not segments of this broker's replicas.
    other: u64,
}

fn directories(reply: &SpaceReply) -> impl Iterator<Item = Directory<'_>> {
    reply.directories.iter().enumerate().filter_map(|(number, space)| {
        let files = reply.files.get(number);
        let other = files.map_or(0, |files| {
            files.bytes.saturating_sub(space.live + space.dead + space.reserved)
        });
        let path = files.map_or("?", |files| &files.path);
        (!path.is_empty()).then_some(Directory { number, path, space, other })
    })
}

pub fn space_json(reply: &SpaceReply) -> Value {
    let directory = |Directory { number, path, space, other }: Directory<'_>| {
        json!({
            "disk": number, "path": path,
            "live_bytes": space.live, "dead_bytes": space.dead, "reserved_bytes": space.reserved, "other_bytes": other,
            "cleanable_bytes": space.cleanable, "free_bytes": space.free,
            "growth_bytes_per_hour": space.growth_per_hour, "seconds_until_full": space.seconds_until_full(),
        })
    };
    json!({ "cleaner": cleaner_state(reply), "directories": directories(reply).map(directory).collect::<Value>() })
}

pub fn print_space(output: &mut Output, reply: &SpaceReply) -> Result<()> {
    writeln!(output, "disk space by data directory; the cleaner is {}", cleaner_state(reply))?;
    let columns = [">DISK", ">LIVE", ">DEAD", ">RESERVED", ">OTHER", ">FREE", "FULL", "PATH"];
    let rows = directories(reply).map(|Directory { number, path, space, other }| {
        let sizes = [space.live, space.dead, space.reserved, other, space.free].map(bytes);
        [&[number.to_string()][..], &sizes, &[forecast(space), path.to_owned()]].concat()
    });
    output.table(&columns, rows)
}

/// Says when the disk will be full: `in 3 days at 1.0 GiB per hour`.
fn forecast(space: &DirectorySpace) -> String {
    let seconds = match space.seconds_until_full() {
        _ if space.free == 0 => return "now".to_owned(),
        None if space.growth_per_hour > 0 => {
            return "not expected: retention ends the growth".to_owned();
        }
        None => return "not growing".to_owned(),
        Some(seconds) => seconds,
    };
    let time = rough_duration(seconds);
    format!("in {time} at {} per hour", bytes(space.growth_per_hour.unsigned_abs()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_that_lasts_longer_than_the_retention_is_never_full() {
        let with_days = |days: u64| {
            let retention_ms = days * 86_400_000;
            forecast(&DirectorySpace {
                free: 72 * 24,
                growth_per_hour: 1,
                retention_ms,
                ..Default::default()
            })
        };
        assert_eq!(with_days(30), "not expected: retention ends the growth");
        assert_eq!(with_days(90), "in 72 days at 1 B per hour");
    }

    #[test]
    fn forecast_divides_free_space_by_growth() {
        let text = |free, growth_per_hour| {
            forecast(&DirectorySpace { free, growth_per_hour, ..Default::default() })
        };
        assert_eq!(text(80 << 30, 1 << 30), "in 3 days at 1.0 GiB per hour");
        assert_eq!([text(1, 0), text(1, -5), text(0, 0)], ["not growing", "not growing", "now"]);
    }
}
