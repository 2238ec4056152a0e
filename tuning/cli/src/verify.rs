//! `verify`: measures the throughput and the latency that a layout predicts.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use crate::bench::{Bench, BenchProgram, Load, Pace, median};
use crate::error::{Error, Result};
use crate::layout::{self, Layout};
use crate::text;

/// Largest accepted error of a prediction, as a share of the measurement.
const ERROR_MAX: f64 = 0.25;
const ROUNDS: usize = 3;

#[derive(clap::Args)]
pub struct Arguments {
    /// Layout from `plan`
    #[arg(default_value = layout::FILE)]
    layout: PathBuf,
    /// Length of each of the six measurements
    #[arg(long, default_value_t = 2.0, value_parser = text::number_within(0.1, 3600.0))]
    seconds: f64,
    #[command(flatten)]
    bench: BenchProgram,
}

pub fn run(arguments: &Arguments) -> Result<ExitCode> {
    let path = &arguments.layout;
    let (Layout { sizing, .. }, host) = Layout::read_with_host(path, Path::new("/"), &[])?;
    let Some(most) = sizing.local_records_per_second_max else {
        return Err(Error::content(
            path,
            "it has no predictions. Run `corelog-tune probe`, then plan again.",
        ));
    };
    let (record_bytes, partitions) = (sizing.record_bytes, sizing.partitions_min);
    let planned = Load { pace: Pace::Durable(sizing.records_per_second), record_bytes, partitions };
    let mut predictions = Vec::from_iter(sizing.durable_p50_us.map(|us| (planned, us)));
    predictions.push((Load::saturating(record_bytes, partitions), most));
    let loads: Vec<_> = predictions.iter().map(|(load, _)| *load).collect();
    let bench = Bench::new(arguments.bench.find()?, &host)?;
    let progress = text::progress((ROUNDS * loads.len()) as u64);
    let trials = bench.trials(path, &loads, ROUNDS, arguments.seconds, move || progress.inc(1))?;
    let (mut rows, mut is_off) = (Vec::new(), false);
    for ((load, predicted), trials) in predictions.into_iter().zip(&trials) {
        let (name, measured) = match load.pace {
            Pace::Saturating => ("records/s", median(trials, |it| it.per_second)),
            Pace::Durable(_) => {
                ("durable p50, µs", median(trials, |it| it.response_p50_ns as f64 / 1e3))
            }
        };
        let error = predicted as f64 / measured.max(1) as f64 - 1.0;
        is_off |= error.abs() > ERROR_MAX;
        let [predicted, measured] = [predicted, measured].map(|it| text::count(it as f64));
        rows.push(vec![name.to_owned(), predicted, measured, format!("{:+.0} %", error * 100.0)]);
    }
    text::say(&text::table(&["", "predicted", "measured", "error"], rows));
    text::say(match is_off {
        true => "A prediction is off by more than 25 %: rely on the measurement.",
        false => "The predictions hold within 25 %.",
    });
    Ok(ExitCode::from(u8::from(is_off)))
}
