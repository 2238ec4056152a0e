//! `speed`: the broker beside the floor, under the same load and on the same disk. The ratio counts.
//!
//! Loads with commits above 16 KiB are measured twice. A lane whose retention removes as much as comes in overwrites
//! its own segments, as the floor overwrites its file. A lane that only grows gets new space from the file system; the
//! floor beside it does the same. The difference between the two floors is the cost of the file system.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use clap::Args;
use corelog_protocol::Durability;
use serde_json::{Value, json};

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::floor::{self, Mode, Options};
use crate::load::{self, Shape, Span};
use crate::os;
use crate::report::{Table, megabytes, thousands};
use crate::rounds::{Sample, Samples, Subject, TOPIC, time};

#[derive(Args, Debug)]
pub struct Arguments {
    /// Measurements of each line; their median counts
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Lanes of the broker's shard (the floor has one log)
    #[arg(long, default_value_t = 1)]
    lanes: u32,
    /// Partitions of the topic
    #[arg(long, default_value_t = 16)]
    partitions: u32,
    /// Measure only these lines of the table, counted from 1
    #[arg(long, value_delimiter = ',')]
    only: Vec<usize>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Retention of all partitions together in a recycling lane.
const RETENTION_BYTES: u64 = 64 << 20;

/// One line of the table: a load, and the bound of the ratio.
struct Comparison {
    shape: Shape,
    level: Durability,
    /// Retention removes as much as comes in, so segments are used again.
    is_recycling: bool,
    bound: Bound,
}

#[derive(Clone, Copy)]
enum Bound {
    /// The broker's p50 divided by the floor's.
    LatencyMax(f64),
    /// The broker's throughput divided by the floor's.
    ThroughputMin(f64),
}

fn comparisons() -> [Comparison; 6] {
    let of = |shape, level, is_recycling, bound| Comparison { shape, level, is_recycling, bound };
    let (durable, memory) = (Durability::LeaderDurable, Durability::LeaderMemory);
    [
        of(Shape::ONE_AT_A_TIME, durable, false, Bound::LatencyMax(1.4)),
        of(Shape::SINGLES, durable, true, Bound::ThroughputMin(0.67)),
        of(Shape::SINGLES, durable, false, Bound::ThroughputMin(0.67)),
        of(Shape::SINGLES, memory, false, Bound::ThroughputMin(0.5)),
        of(Shape::BATCHES, durable, true, Bound::ThroughputMin(0.75)),
        of(Shape::BATCHES, durable, false, Bound::ThroughputMin(0.75)),
    ]
}

/// A comparison with its own broker, which no other load has touched.
struct Line {
    comparison: Comparison,
    subject: Subject,
    floor: Samples,
    /// The broker under prepared frames, as the floor gets them.
    broker: Samples,
    /// The broker under the bundled client.
    client: Samples,
}

impl Line {
    fn start(comparison: Comparison, folder: &Path, arguments: &Arguments) -> Result<Self> {
        let mut config = base_config(1);
        config.log.lanes_per_shard = arguments.lanes;
        let written = arguments.partitions.min(comparison.shape.connections as u32).max(1);
        let retention = comparison.is_recycling.then_some(RETENTION_BYTES / u64::from(written));
        let brokers = Brokers::running(Program::Linked, folder, 1, &config)?;
        let mut subject = Subject::new(brokers, arguments.partitions, retention)?;
        subject.target.level = comparison.level;
        let line = Self {
            comparison,
            subject,
            floor: Samples::default(),
            broker: Samples::default(),
            client: Samples::default(),
        };
        if line.comparison.is_recycling {
            line.fill()?;
        }
        Ok(line)
    }

    /// Writes until segments are used again.
    fn fill(&self) -> Result<()> {
        let mut options = Options::seconds(1.0);
        options.span = Span { warm_up: Duration::ZERO, measured: Duration::from_secs(1) };
        for _ in 0..60 {
            if self.subject.counter("log_segments_recycled")? >= 3 {
                return Ok(());
            }
            self.subject.measure(&Shape::BATCHES, &options)?;
        }
        bail!("no segment was used again within a minute of load")
    }

    fn measure(&mut self, folder: &Path, options: &Options) -> Result<()> {
        let Comparison { shape, level, is_recycling, .. } = &self.comparison;
        let watch = Watch::start();
        let mode = if level.is_durable() { Mode::Durable } else { Mode::Memory };
        // A growing lane writes commits above 16 KiB into reserved space, without zeros first. All shapes but one have
        // such.
        let is_reserved = !is_recycling && *shape != Shape::ONE_AT_A_TIME;
        let of_floor = if is_reserved { options.reserved() } else { options.clone() };
        let outcome = floor::run_loop(folder, mode, shape, &of_floor)?;
        let steal_percent = watch.stop().steal_percent;
        self.floor.0.push(Sample { outcome, steal_percent, ..Sample::default() });
        self.broker.0.push(self.subject.measure(shape, options)?);
        let target = &self.subject.target;
        let outcome = load::beside(|| {
            os::pin_to(options.cores.load)?;
            load::client::run(shape, target, TOPIC, options.span)
        })?;
        self.client.0.push(Sample { outcome, ..Sample::default() });
        Ok(())
    }

    /// The figure that the bound applies to, in one round.
    fn of_round(&self, sample: &Sample) -> f64 {
        match self.comparison.bound {
            Bound::LatencyMax(_) => sample.outcome.latencies.at(0.5) as f64,
            Bound::ThroughputMin(_) => sample.outcome.records_per_second(),
        }
    }

    fn figure(&self, samples: &Samples) -> f64 {
        samples.median(|sample| self.of_round(sample))
    }

    fn ratio(&self) -> f64 {
        self.figure(&self.broker) / self.figure(&self.floor)
    }

    /// Lowest and highest ratio of a round.
    fn range(&self) -> (f64, f64) {
        let of = |sample| self.of_round(sample);
        let ratios = self.floor.0.iter().zip(&self.broker.0).map(|(floor, it)| of(it) / of(floor));
        ratios.fold((f64::INFINITY, 0.0), |(low, high), it| (it.min(low), it.max(high)))
    }

    fn is_met(&self) -> bool {
        match self.comparison.bound {
            Bound::LatencyMax(most) => self.ratio() <= most,
            Bound::ThroughputMin(least) => self.ratio() >= least,
        }
    }

    /// Name of the figure, how to show it, and the bound.
    fn labels(&self) -> (&'static str, fn(f64) -> String, String) {
        match self.comparison.bound {
            Bound::LatencyMax(most) => ("p50", time, format!("<= {most}")),
            Bound::ThroughputMin(least) => ("records/s", thousands, format!(">= {least}")),
        }
    }

    fn lane(&self) -> &'static str {
        if self.comparison.is_recycling { "recycling" } else { "growing" }
    }

    fn json(&self) -> Value {
        let (figure, _, bound) = self.labels();
        let (ratio_min, ratio_max) = self.range();
        json!({
            "load": self.comparison.shape.name,
            "lane": self.lane(),
            "level": self.comparison.level.name(),
            "figure": figure,
            "floor": self.figure(&self.floor),
            "broker": self.figure(&self.broker),
            "client": self.figure(&self.client),
            "ratio": self.ratio(),
            "ratio_min": ratio_min,
            "ratio_max": ratio_max,
            "bar": bound,
            "reached": if self.is_met() { "yes" } else { "no" },
        })
    }
}

/// Returns whether every ratio is within its bound.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let options = Options::seconds(arguments.seconds);
    let watch = Watch::start();
    floor::disk::prepare(folder, options.file_bytes)?;
    let is_wanted = |number| arguments.only.is_empty() || arguments.only.contains(&number);
    let mut lines = Vec::new();
    for (number, comparison) in (1..).zip(comparisons()).filter(|(number, _)| is_wanted(*number)) {
        let own = folder.join(format!("broker-{number}"));
        lines.push(Line::start(comparison, &own, arguments)?);
    }
    for round in 1..=arguments.rounds {
        lines.iter_mut().try_for_each(|line| line.measure(folder, &options))?;
        if !arguments.json {
            eprintln!("round {round} of {}", arguments.rounds);
        }
    }
    let conditions = watch.stop();
    if arguments.json {
        let json = json!({
            "machine": conditions::machine(),
            "steal_percent": conditions.steal_percent,
            "rounds": arguments.rounds,
            "comparisons": lines.iter().map(Line::json).collect::<Vec<_>>(),
        });
        println!("{json}");
    } else {
        println!("{}", conditions::machine());
        println!(
            "medians of {} rounds of {} s; one shard, {} lane(s), {} partitions; {conditions}\n",
            arguments.rounds, arguments.seconds, arguments.lanes, arguments.partitions
        );
        print!("{}\n{}", ratios(&lines), written(&lines));
    }
    Ok(lines.iter().all(Line::is_met))
}

fn ratios(lines: &[Line]) -> Table {
    let mut table = Table::new(
        "load | lane | level | figure | client | frames | floor | frames / floor | rounds | bound | met | steal",
    );
    for line in lines {
        let (figure, show, bound) = line.labels();
        let (low, high) = line.range();
        let steal = |samples: &Samples| samples.median(|sample| sample.steal_percent);
        table.row([
            line.comparison.shape.name.to_owned(),
            line.lane().to_owned(),
            line.comparison.level.to_string(),
            figure.to_owned(),
            show(line.figure(&line.client)),
            show(line.figure(&line.broker)),
            show(line.figure(&line.floor)),
            format!("{:.2}", line.ratio()),
            format!("{low:.2} to {high:.2}"),
            bound,
            if line.is_met() { "yes" } else { "NO" }.to_owned(),
            format!("{:.0} / {:.0} %", steal(&line.floor), steal(&line.broker)),
        ]);
    }
    table
}

/// Bytes that the broker wrote in all rounds, by purpose.
fn written(lines: &[Line]) -> Table {
    let mut table = Table::new(
        "written by the broker, all rounds | lane | level | data | padding | zero-filling | headers | whole disk \
         | zero-filling's share | rolls that waited",
    );
    for line in lines {
        let sum = |names: &[&str]| line.broker.0.iter().map(|it| it.grown(names)).sum::<u64>();
        let (data, padding, fill) =
            (sum(&["log_bytes_data"]), sum(&["log_bytes_padding"]), sum(&["log_bytes_fill"]));
        let headers = sum(&["log_bytes_header", "log_bytes_footer"]);
        let all = (data + padding + fill + headers).max(1);
        table.row([
            line.comparison.shape.name.to_owned(),
            line.lane().to_owned(),
            line.comparison.level.to_string(),
            megabytes(data),
            megabytes(padding),
            megabytes(fill),
            megabytes(headers),
            megabytes(line.broker.0.iter().map(|sample| sample.device_bytes).sum()),
            format!("{:.1} %", fill as f64 * 100.0 / all as f64),
            sum(&["log_rolls_waited"]).to_string(),
        ]);
    }
    table
}
