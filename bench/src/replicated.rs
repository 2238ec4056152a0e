//! `replicated`: what three copies cost. One broker and a cluster of three get the same load in turns, on the same disk
//! and the same cores. So the cluster does three times the work on one machine: the ratios are the cost of replication,
//! and not the speed of three machines.

use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::floor::Options;
use crate::load::Shape;
use crate::report::{Table, thousands};
use crate::rounds::{Sample, Samples, Subject, time};

#[derive(Args, Debug)]
pub struct Arguments {
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

const SHAPES: [Shape; 4] = [
    Shape::ONE_AT_A_TIME,
    Shape::open("open loop, 2,000/s over 4 connections, 100 B", 4, 2_000.0),
    Shape::SINGLES,
    Shape::BATCHES,
];

pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("One broker and three, on {}", conditions::machine());
    let watch = Watch::start();
    let options = Options::seconds(arguments.seconds);
    let mut config = base_config(1);
    config.log.lanes_per_shard = 1;
    config.memory.io_bytes = 4 << 20;
    let start = |name, count| {
        Subject::new(
            Brokers::running(Program::Linked, &folder.join(name), count, &config)?,
            1,
            None,
        )
    };
    let subjects = [start("one", 1)?, start("three", 3)?];
    let mut samples = SHAPES.map(|_| [Samples::default(), Samples::default()]);
    for _ in 0..arguments.rounds {
        for (shape, samples) in SHAPES.iter().zip(&mut samples) {
            for (subject, samples) in subjects.iter().zip(samples) {
                samples.0.push(subject.measure(shape, &options)?);
            }
        }
    }
    let mut table = Table::new(
        "load, quorum_durable | | p50 | p99 | records/s | CPU µs/record | disk B/record",
    );
    for (shape, [one, three]) in SHAPES.iter().zip(&samples) {
        let records = |sample: &Sample| {
            (sample.outcome.batches_in_all * shape.records_per_batch as u64) as f64
        };
        let figures = |samples: &Samples| {
            let written = ["log_bytes_data", "log_bytes_padding", "log_bytes_fill"];
            [
                samples.p50(),
                samples.p99(),
                samples.per_second(),
                samples.median(|sample| sample.cpu_seconds * 1e6 / records(sample)),
                samples.median(|sample| sample.grown(&written) as f64 / records(sample)),
            ]
        };
        let (one, three) = (figures(one), figures(three));
        for (load, name, [p50, p99, rate, cpu, disk]) in
            [(shape.name, "one broker", one), ("", "three", three)]
        {
            let (p50, p99, cpu) = (time(p50), time(p99), format!("{cpu:.1}"));
            table.row([load.into(), name.into(), p50, p99, thousands(rate), cpu, thousands(disk)]);
        }
        let ratio = |at: usize| format!("{:.2}", three[at] / one[at]);
        let [p50, p99, rate, cpu, disk] = [0, 1, 2, 3, 4].map(ratio);
        table.row([String::new(), "ratio".into(), p50, p99, rate, cpu, disk]);
    }
    println!("{table}");
    println!(
        "Medians of {} rounds of {} s. CPU is that of brokers and load. {}",
        arguments.rounds,
        arguments.seconds,
        watch.stop()
    );
    Ok(true)
}
