//! Generates one load from several machines. The benches share only a start time, and `merge` combines their results.
//!
//! Each bench has its own topics and reads its own records, so no latency is measured across two clocks.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use serde::{Deserialize, Serialize};

use super::folder::Stored;
use super::gate::{Check, Gate, Status};
use super::results_folder;

/// The `run` options for a load shared between machines.
#[derive(Args, Default)]
#[command(next_help_heading = "Several machines")]
pub struct Together {
    /// Send the first record at this time: UTC as in 2027-01-31T12:00:00Z, or seconds since the Unix epoch
    #[arg(long, value_name = "TIME", requires = "running", value_parser = parse_time)]
    pub start_at: Option<SystemTime>,
    /// This bench's position among several, such as 2/3. Each bench sends at the full rate, and `merge` reports any
    /// missing parts
    #[arg(long, value_name = "N/ALL", requires = "start_at")]
    part: Option<Part>,
}

/// Marks a result as part of a shared load.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Membership {
    start: String,
    part: Option<Part>,
    /// A nonce that distinguishes a copy of this result from a different result.
    nonce: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
struct Part {
    number: u16,
    count: u16,
}

impl FromStr for Part {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let part = text.split_once('/').and_then(|(number, count)| {
            Some(Self { number: number.parse().ok()?, count: count.parse().ok()? })
        });
        part.filter(|part| (1..=part.count).contains(&part.number))
            .ok_or("write 2/3 for the second of three benches")
    }
}

fn parse_time(text: &str) -> Result<SystemTime, &'static str> {
    // A smaller number is no time of this century, but may be a date such as 20270109.
    match text.parse::<u32>() {
        Ok(seconds @ 1_000_000_000..) => Ok(UNIX_EPOCH + Duration::from_secs(seconds.into())),
        _ => humantime::parse_rfc3339_weak(text)
            .or(Err("write 2027-01-31T12:00:00Z, or seconds since 1970, which have 10 digits")),
    }
}

impl Together {
    pub fn membership(&self) -> Option<Membership> {
        let start = humantime::format_rfc3339(self.start_at?).to_string();
        Some(Membership { start, part: self.part, nonce: corelog_rig::unix_nanos() })
    }
}

#[derive(Args)]
pub struct Arguments {
    /// Folders of runs with the same load and the same --start-at
    #[arg(required = true)]
    results: Vec<PathBuf>,
    #[command(flatten)]
    gate: Gate,
    /// Folder for the result (default: bench-results/merged)
    #[arg(long)]
    out: Option<PathBuf>,
}

pub fn run(arguments: &Arguments) -> Result<Status> {
    let folders = &arguments.results;
    let mut parts =
        folders.iter().map(|folder| Stored::read(folder)).collect::<Result<Vec<_>>>()?;
    check_parts(folders, &parts)?;

    // The individual parts may have had objectives, but those are not evaluated again for the merged result. So unless
    // a new objective is given, the merged result passes only if every part passed.
    let worst_part = parts.iter().map(|part| part.outcome.status()).enumerate();
    let worst_part = worst_part.max_by_key(|(_, status)| *status);
    let failed_part = worst_part
        .filter(|(_, status)| *status != Status::Passed && !arguments.gate.has_objectives());

    let mut sum = parts.remove(0);
    arguments.gate.admit(&sum.outcome.scenario, folders.len())?;
    for part in parts {
        sum.samples.add(part.samples);
        sum.outcome.add(part.outcome, &sum.samples);
    }
    sum.outcome.notes.push(format!(
        "The sum of {} benches, each with topics of its own. Every time was taken on one clock. Only the curves \
         over time assume that the clocks agree. The description of the machine is that of the first bench.",
        folders.len()
    ));
    sum.outcome.checks = arguments.gate.judge(&sum.outcome, &sum.samples.totals);
    if let Some((at, status)) = failed_part {
        let finding = format!(
            "{} has not passed by itself. To judge only the sum, give `merge` an --objective",
            folders[at].display()
        );
        sum.outcome.checks.push(Check::new(status, &finding));
    }

    sum.publish(&arguments.out.clone().unwrap_or_else(|| results_folder("merged")))?;
    Ok(sum.outcome.status())
}

/// Fails if a folder belongs to a different load or is given twice, or if a part is missing.
fn check_parts(folders: &[PathBuf], parts: &[Stored]) -> Result<()> {
    let mut known: Vec<(&Path, &Membership)> = Vec::new();
    for (folder, Stored { outcome, .. }) in folders.iter().zip(parts) {
        let name = folder.display();
        let member = outcome.membership.as_ref().with_context(|| {
            format!("{name} is not part of a common load: it has not run with --start-at")
        })?;

        let (first_folder, first) = known.first().copied().unwrap_or((folder, member));
        let foreign = format!("{name} does not belong to {}", first_folder.display());
        let count_of = |member: &Membership| member.part.map(|part| part.count);
        ensure!(
            member.start == first.start,
            "{foreign}: it began at {}, not at {}",
            member.start,
            first.start
        );
        ensure!(
            outcome.fingerprint == parts[0].outcome.fingerprint,
            "{foreign}: their scenario.toml differs"
        );
        ensure!(
            outcome.about == parts[0].outcome.about,
            "{foreign}: it has another driver, version or kind of cluster"
        );
        ensure!(
            count_of(member) == count_of(first),
            "{foreign}: its --part counts another number of benches"
        );

        let is_same = |other: &Membership| {
            other.nonce == member.nonce || other.part.is_some() && other.part == member.part
        };
        if let Some((earlier, _)) = known.iter().find(|(_, other)| is_same(other)) {
            bail!("{name} and {} are the same part: name each bench once", earlier.display());
        }
        known.push((folder, member));
    }

    let numbered: Vec<_> = known.iter().filter_map(|(_, member)| member.part).collect();
    let count = numbered.first().map_or(0, |part| part.count);
    for number in 1..=count {
        ensure!(
            numbered.contains(&Part { number, count }),
            "the folder of --part {number}/{count} is missing"
        );
    }
    Ok(())
}
