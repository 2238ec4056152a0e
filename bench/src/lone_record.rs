//! `latency`: one durable record at a time, through the default client and through a spinning one, beside the floor.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use corelog::Record;

use crate::brokers::{Brokers, Program, base_config};
use crate::floor::{self, Mode, Options};
use crate::load::{self, Outcome, Shape, Target};
use crate::report::{Bounds, Table};
use crate::rounds::{Sample, Samples, Subject, TOPIC, time};
use crate::{conditions, os};

const P50_RATIO_MAX: f64 = 1.3;
const P99_RATIO_MAX: f64 = 2.0;
const SHAPE: Shape =
    Shape { record_bytes: 1024, ..Shape::closed("one durable record of 1 KiB at a time", 1, 1) };

#[derive(Args, Debug)]
pub struct Arguments {
    /// Measurements of each line; their median counts
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Waiting {
    Sleeping,
    Spinning,
}

/// Returns whether the default client is within the bounds.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let options = &Options::seconds(arguments.seconds);
    floor::disk::prepare(folder, options.file_bytes)?;
    let brokers = Brokers::running(Program::Linked, &folder.join("broker"), 1, &base_config(1))?;
    let subject = Subject::new(brokers, 1, None)?;
    let target = &subject.target;
    let ways: [(&str, &dyn Fn() -> Result<Outcome>); 4] = [
        ("floor", &|| floor::run_loop(folder, Mode::Durable, &SHAPE, options)),
        ("prepared frames", &|| load::run_beside(&SHAPE, target, options.span, options.cores.load)),
        ("default client", &|| load::beside(|| send(target, options, Waiting::Sleeping))),
        ("spinning client", &|| load::beside(|| send(target, options, Waiting::Spinning))),
    ];
    let cpu_seconds = || os::cpu_seconds() + subject.brokers.cpu_seconds();
    let mut all: [Samples; 4] = Default::default();
    for _ in 0..arguments.rounds {
        for ((_, measure), samples) in ways.iter().zip(&mut all) {
            let before = cpu_seconds();
            samples.0.push(Sample {
                outcome: measure()?,
                cpu_seconds: cpu_seconds() - before,
                ..Sample::default()
            });
        }
    }
    let seconds = (options.span.warm_up + options.span.measured).as_secs_f64();
    let mut table = Table::new("sender | p50 | p99 | busy cores, both sides");
    for ((name, _), samples) in ways.iter().zip(&all) {
        let cores = samples.median(|it| it.cpu_seconds) / seconds;
        table.row([
            (*name).to_owned(),
            time(samples.p50()),
            time(samples.p99()),
            format!("{cores:.2}"),
        ]);
    }
    println!(
        "{}\n{}; medians of {} rounds\n\n{table}",
        conditions::machine(),
        SHAPE.name,
        arguments.rounds
    );
    let ([floor, _, client, _], mut bounds, ratio) = (&all, Bounds::new(), |it| format!("{it:.2}"));
    bounds.at_most("p50, default client / floor", client.p50() / floor.p50(), P50_RATIO_MAX, ratio);
    bounds.at_most("p99, default client / floor", client.p99() / floor.p99(), P99_RATIO_MAX, ratio);
    Ok(bounds.report())
}

fn send(target: &Target, options: &Options, waiting: Waiting) -> Result<Outcome> {
    os::pin_to(options.cores.load)?;
    let builder = match waiting {
        Waiting::Sleeping => load::client::builder(target),
        Waiting::Spinning => load::client::builder(target)
            .spin(Duration::from_millis(10))
            .io_core(options.cores.load),
    };
    let (producer, mut outcome) = (builder.connect()?.producer(), Outcome::default());
    let begin = Instant::now() + options.span.warm_up;
    while let sent = Instant::now()
        && sent < begin + options.span.measured
    {
        producer.send(&Record::to(TOPIC).value(&[7; SHAPE.record_bytes]))?.wait()?;
        if sent >= begin {
            outcome.latencies.record(sent.elapsed());
        }
    }
    Ok(outcome)
}
