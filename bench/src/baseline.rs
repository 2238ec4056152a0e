//! `baseline`: prints all measurements of [`corelog_rig::baseline`].

use std::path::Path;

use anyhow::Result;
use clap::Args;
use corelog_rig::baseline::{Mode, Options, disk, round_trip, run_loop};
use corelog_rig::conditions::{self, Conditions, Watch};
use corelog_rig::latency::Latencies;
use corelog_rig::load::{Outcome, Shape};
use corelog_rig::report::{Table, thousands};
use serde_json::{Value, json};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Number of bare servers that store each batch. A batch is acknowledged once a majority has it
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=9))]
    replicas: u8,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Measures everything once, and prints a table or JSON.
pub fn report(arguments: &Arguments, folder: &Path) -> Result<()> {
    let options =
        Options { replicas: arguments.replicas.into(), ..Options::seconds(arguments.seconds) };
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
    measure("echo of 1 B", "", &mut || Ok(one_at_a_time(&round_trip(&options)?, 1, &options)))?;
    let mut bandwidth = Vec::new();
    measure("4 KiB write + fdatasync", "", &mut || {
        let device = disk::run(folder, &options)?;
        bandwidth = device.bandwidth;
        Ok(one_at_a_time(&device.commit, 4096, &options))
    })?;
    for shape in &Shape::ALL {
        for mode in [Mode::Memory, Mode::Unflushed, Mode::Durable] {
            let work = &mut || run_loop(folder, mode, shape, &options);
            measure(shape.name, mode.into(), work)?;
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
