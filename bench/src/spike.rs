//! `spike`: normal load, far more than the broker can take, normal load again. Batches that the client has no room for
//! are dropped at once and counted, as the bundled client does with `Full`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;
use clap::Args;

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions::{self, Watch};
use crate::floor::{Cores, Options};
use crate::latency::{Latencies, median, show};
use crate::load::admin::Admin;
use crate::load::{self, OpenLoop, Outcome, Second, Shape, Span};
use crate::report::{Bounds, Table, thousands};
use crate::rounds::Subject;
use crate::schedule::Plan;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// Length of a record; each batch has one
    #[arg(long, default_value_t = 100)]
    record_bytes: usize,
    /// Normal load, records per second (default: the spike is 1.5 times the broker's capacity)
    #[arg(long)]
    per_second: Option<f64>,
    /// The spike as a multiple of the normal load
    #[arg(long, default_value_t = 20.0)]
    times: f64,
    /// Length of the normal load before the spike, and after it
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u64).range(RECOVERY_SECONDS_MAX as u64 + 1..))]
    normal_seconds: u64,
    /// Length of the spike
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..))]
    spike_seconds: u64,
    /// Retention of each of the topic's 16 partitions
    #[arg(long, default_value_t = 64)]
    kept_mib: u64,
}

const CONNECTIONS: usize = 16;
/// Unanswered bytes that a connection has room for.
const ROOM_BYTES: usize = 1 << 20;
/// And batches. With many more, the figures would be those of the load.
const ROOM_BATCHES: usize = 64;

/// Batches are sent in bursts at this distance, since single ones would cost the load more than the broker. The time is
/// part of each latency.
const TICK: Duration = Duration::from_micros(250);

/// Steps of the ramp that finds the capacity, and the length of each.
const STEPS: u32 = 13;
const STEP_SECONDS: usize = 3;

/// Acknowledged records during the spike, as a share of the offered load or the capacity, whichever is less.
const GOODPUT_MIN: f64 = 0.9;
/// Time after the spike within which the p99 must be normal again.
const RECOVERY_SECONDS_MAX: usize = 10;
/// The p99 is normal if it is at most this multiple of the median before the spike, for two seconds in a row.
const NORMAL_RATIO_MAX: f64 = 2.0;

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    let config = base_config(1);
    let retention = Some(arguments.kept_mib << 20);
    let program = Program::corelogd(arguments.broker.as_deref());
    let brokers = Brokers::running(program, folder, 1, &config)?;
    let mut subject = Subject::new(brokers, CONNECTIONS as u32, retention)?;
    let watch = Watch::start();
    let room = (ROOM_BYTES / (arguments.record_bytes + 200)).clamp(4, ROOM_BATCHES);
    let shape =
        Shape { record_bytes: arguments.record_bytes, ..Shape::closed("spike", CONNECTIONS, room) };
    let target = subject.target.clone();
    let open_loop = |plan: &Plan, seconds: usize| {
        let schedule = plan.schedule(seconds as f64, 0, &[]);
        let open = schedule.map(|schedule| OpenLoop { schedule, room, drops: true, tick: TICK });
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_secs(seconds as u64) };
        load::beside(|| load::run_open(&shape, &target, span, Some(Cores::choose().load), open))
    };
    let closed = subject.measure(&shape, &Options::seconds(2.0))?.outcome.records_per_second();
    // A closed loop sends larger bursts, which cost less. So the capacity is the best step of an open loop.
    let (from_per_second, to_per_second) = (closed * 0.2, closed * 1.4);
    let ramp = Plan::Step { from_per_second, to_per_second, steps: STEPS };
    let ramp = open_loop(&ramp, STEPS as usize * STEP_SECONDS)?;
    let acknowledged = ramp.by_second.chunks(STEP_SECONDS).map(|step| rates(step)[1]);
    let capacity = acknowledged.fold(0.0, f64::max);

    let per_second = arguments.per_second.unwrap_or(capacity * 1.5 / arguments.times);
    println!("{}", conditions::machine());
    println!(
        "records of {} B, durable, {CONNECTIONS} connections; capacity {}/s; normal load {}/s, spike of {} times that",
        thousands(arguments.record_bytes as f64),
        thousands(capacity),
        thousands(per_second),
        arguments.times
    );
    let ends = || Admin::connect(target.address)?.committed_end(&target.partitions);
    let before = ends()?;
    let spike = Plan::Spike {
        per_second,
        times: arguments.times,
        at_seconds: arguments.normal_seconds as f64,
        for_seconds: arguments.spike_seconds as f64,
    };
    let seconds = (2 * arguments.normal_seconds + arguments.spike_seconds) as usize;
    let outcome = open_loop(&spike, seconds)?;
    let held = ends()? - before;
    subject.brokers.kill(0)?;
    subject.brokers.start(0)?;
    let held_after_kill = ends()? - before;
    println!("{}\n", watch.stop());
    Ok(report(arguments, &outcome, capacity, [held, held_after_kill]))
}

/// `held`: records that the broker has of this run, before and after it was killed.
fn report(arguments: &Arguments, outcome: &Outcome, capacity: f64, held: [u64; 2]) -> bool {
    let (normal, spike) = (arguments.normal_seconds as usize, arguments.spike_seconds as usize);
    let (before, rest) = outcome.by_second.split_at(normal);
    let (during, after) = rest.split_at(spike);
    let (recovery, later) = after.split_at(RECOVERY_SECONDS_MAX);
    let mut table = Table::new(
        "phase | offered/s | acknowledged/s | dropped by the client/s | refused/s | p50 | p99 | max",
    );
    for (name, seconds) in
        [("before", before), ("spike", during), ("first 10 s after", recovery), ("later", later)]
    {
        let mut latencies = Latencies::default();
        seconds.iter().for_each(|second| latencies.add(&second.latencies));
        let [offered, acknowledged, dropped, refused] = rates(seconds).map(thousands);
        let [p50, p99, _, max] = latencies.summary().cells();
        table.row([name.into(), offered, acknowledged, dropped, refused, p50, p99, max]);
    }
    println!("{table}");
    let p99 = |second: &Second| second.latencies.at(0.99) as f64;
    let usual = median(before.iter().map(p99).collect());
    let is_normal = |second: &Second| p99(second) <= NORMAL_RATIO_MAX * usual;
    let recovered = after.windows(2).position(|pair| pair.iter().all(is_normal));
    let recovered = recovered.unwrap_or(after.len());
    let [offered, acknowledged, ..] = rates(during);

    let mut bounds = Bounds::new();
    let name = "goodput during the spike, of what is offered or possible";
    let goodput = acknowledged / capacity.min(offered);
    bounds.at_least(name, goodput, GOODPUT_MIN, |it| format!("{it:.2}"));
    let name = format!("seconds until the p99 is normal again ({})", show(usual as u64));
    bounds.at_most(&name, recovered, RECOVERY_SECONDS_MAX, |it| it.to_string());
    let acknowledged = outcome.batches_in_all as f64;
    bounds.at_least("records held, of those acknowledged", held[0] as f64, acknowledged, thousands);
    bounds.at_least("the same after a kill -9", held[1] as f64, acknowledged, thousands);
    bounds.report()
}

/// Batches per second: offered, acknowledged, dropped and refused.
fn rates(seconds: &[Second]) -> [f64; 4] {
    let counts = seconds.iter().map(|it| [it.offered, it.acknowledged, it.dropped, it.refused]);
    let sum = |at: usize| counts.clone().map(|counts| counts[at]).sum::<u64>();
    std::array::from_fn(|at| sum(at) as f64 / seconds.len().max(1) as f64)
}
