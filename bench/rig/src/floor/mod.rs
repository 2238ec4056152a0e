//! The floor: the least that such a broker could cost on this machine. It uses the same runtime, the same pinning, and
//! a file in the same state. The broker's figures are given as ratios to it, measured in the same run.
//!
//! [`echo`] measures a round trip, [`disk`] the device. [`server`] is a bare loop on one core: it receives, checks,
//! copies once, commits in groups and acknowledges. It has no topics, offsets, limits, retention or recovery. The ratio
//! shows their cost.

mod commit;
pub mod disk;
pub mod echo;
pub mod server;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
pub use commit::Mode;
use corelog_runtime::IoBackend;
use serde_json::{Value, json};

use crate::brokers::{all_cores, io};
use crate::conditions::{self, Conditions, Watch};
use crate::latency::Latencies;
use crate::load::{self, Outcome, Shape, Span};
use crate::report::{Table, thousands};

/// The cores of the broker and of the load.
#[derive(Clone, Copy, Debug)]
pub struct Cores {
    pub broker: usize,
    pub load: usize,
}

impl Cores {
    /// The first and the last core that this process may use. The brokers of a cluster take theirs from the first on.
    pub fn choose() -> Self {
        let cores = all_cores();
        let core = |core: Option<&usize>| core.copied().unwrap_or(0);
        Self { broker: core(cores.first()), load: core(cores.last()) }
    }
}

/// Size of the zero-filled file: that of a full-grown segment.
pub const FILE_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub backend: IoBackend,
    /// Length of each measurement.
    pub span: Span,
    /// Size of the log file. At its end, the loop continues at its start.
    pub file_bytes: u64,
    pub cores: Cores,
}

impl Options {
    pub fn seconds(seconds: f64) -> Self {
        let measured = Duration::from_secs_f64(seconds);
        let warm_up = (measured / 4).min(Duration::from_millis(500));
        let span = Span { warm_up, measured };
        Self { backend: io::backend(), span, file_bytes: FILE_BYTES, cores: Cores::choose() }
    }
}

/// Runs the bare loop under a load.
pub fn run_loop(folder: &Path, mode: Mode, shape: &Shape, options: &Options) -> Result<Outcome> {
    let server = server::start(folder, mode, shape.connections, options)?;
    let target = server.target();
    let outcome = load::run_beside(shape, &target, options.span, options.cores.load)?;
    server.join()?;
    Ok(outcome)
}

#[derive(Args, Debug)]
pub struct Arguments {
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Measures everything once, and prints a table or JSON.
pub fn report(arguments: &Arguments, folder: &Path) -> Result<()> {
    let options = Options::seconds(arguments.seconds);
    let all = Watch::start();
    if !arguments.json {
        println!("{}", conditions::machine());
        println!("data in {}, {} MiB zero-filled", folder.display(), options.file_bytes >> 20);
    }
    let mut lines = Vec::new();
    let mut measure = |load, mode, work: &mut dyn FnMut() -> Result<Outcome>| {
        let watch = Watch::start();
        let outcome = work()?;
        lines.push(Line { load, mode, outcome, conditions: watch.stop() });
        anyhow::Ok(())
    };
    measure("echo of 100 B", "", &mut || Ok(one_at_a_time(&echo::run(&options)?, 100, &options)))?;
    let mut bandwidth = Vec::new();
    measure("4 KiB write + fdatasync", "", &mut || {
        let device = disk::run(folder, &options)?;
        bandwidth = device.bandwidth;
        Ok(one_at_a_time(&device.commit, 4096, &options))
    })?;
    for shape in &Shape::ALL {
        for mode in [Mode::Memory, Mode::Unflushed, Mode::Durable] {
            let work = &mut || run_loop(folder, mode, shape, &options);
            measure(shape.name, mode.name(), work)?;
        }
    }
    let conditions = all.stop();
    if arguments.json {
        println!("{}", to_json(&lines, &bandwidth, conditions));
    } else {
        print!("\n{}", to_table(&lines));
        println!("\nsequential writes at depth {}:", disk::DEPTH);
        for (bytes, rate) in &bandwidth {
            println!("  {:>5} KiB  {:>6.0} MB/s", bytes >> 10, rate / 1e6);
        }
        println!("whole run: {conditions}");
    }
    Ok(())
}

struct Line {
    load: &'static str,
    mode: &'static str,
    outcome: Outcome,
    conditions: Conditions,
}

fn one_at_a_time(latencies: &Latencies, bytes: u64, options: &Options) -> Outcome {
    let batches = latencies.count();
    Outcome {
        batches,
        records: batches,
        value_bytes: batches * bytes,
        seconds: options.span.measured.as_secs_f64(),
        latencies: latencies.clone(),
        ..Outcome::default()
    }
}

fn to_table(lines: &[Line]) -> Table {
    let mut table = Table::new("load | mode | records/s | MB/s | p50 | p99 | p99.9 | max | steal");
    for Line { load, mode, outcome, conditions } in lines {
        let [p50, p99, p999, max] = outcome.latencies.summary().cells();
        let rate = thousands(outcome.records_per_second());
        let megabytes = format!("{:.1}", outcome.megabytes_per_second());
        let steal = format!("{:.1} %", conditions.steal_percent);
        let (load, mode) = (load.to_string(), mode.to_string());
        table.row([load, mode, rate, megabytes, p50, p99, p999, max, steal]);
    }
    table
}

fn to_json(lines: &[Line], bandwidth: &[(usize, f64)], conditions: Conditions) -> Value {
    let line = |Line { load, mode, outcome, conditions }: &Line| {
        let summary = outcome.latencies.summary();
        json!({
            "load": load,
            "mode": mode,
            "records_per_second": outcome.records_per_second(),
            "megabytes_per_second": outcome.megabytes_per_second(),
            "p50_ns": summary.p50,
            "p99_ns": summary.p99,
            "p999_ns": summary.p999,
            "max_ns": summary.max,
            "count": outcome.latencies.count(),
            "steal_percent": conditions.steal_percent,
        })
    };
    let write =
        |(bytes, rate): &(usize, f64)| json!({"write_bytes": bytes, "bytes_per_second": rate});
    json!({
        "machine": conditions::machine(),
        "steal_percent": conditions.steal_percent,
        "busy_percent": conditions.busy_percent,
        "load": conditions.load,
        "loops": lines.iter().map(line).collect::<Vec<_>>(),
        "sequential_writes": bandwidth.iter().map(write).collect::<Vec<_>>(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place;

    #[test]
    fn the_bare_loop_acknowledges_everything_in_every_mode_and_shape() {
        let folder = place::temporary_folder(None).unwrap();
        let mut options = Options::seconds(0.1);
        options.file_bytes = 8 << 20;
        for mode in [Mode::Memory, Mode::Unflushed, Mode::Durable] {
            for shape in Shape::ALL {
                // The load checks that no acknowledgment is missing or out of order.
                let outcome = run_loop(folder.path(), mode, &shape, &options).unwrap();
                assert!(outcome.batches_in_all > 0, "{mode:?} {shape:?}");
                assert!(outcome.batches <= outcome.batches_in_all);
                assert_eq!(outcome.latencies.count(), outcome.batches);
            }
        }
    }

    #[test]
    fn the_device_and_the_echo_answer() {
        let folder = place::temporary_folder(None).unwrap();
        let mut options = Options::seconds(0.1);
        options.file_bytes = 8 << 20;
        let device = disk::run(folder.path(), &options).unwrap();
        assert!(device.commit.count() > 0);
        assert!(device.bandwidth.iter().all(|(_, rate)| *rate > 0.0));
        assert!(disk::new_file_rate(folder.path(), 8 << 20, &options).unwrap() > 0.0);
        assert!(echo::run(&options).unwrap().count() > 0);
    }
}
