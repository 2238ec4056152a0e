//! `probe`: measures the host. Each step has a time budget, so a slow disk or many cores cannot make the probe take a
//! long time.

mod broker;
mod disk;
mod disturbance;
mod network;
mod processor;
mod report;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use corelog_tuning::pin_thread;
use disturbance::ProcessorTimes;
use indicatif::ProgressBar;
pub use report::{Section, sections};

use crate::bench::{Bench, BenchProgram};
use crate::capacity::{self, Capacity};
use crate::error::{Error, Result};
use crate::host::{Core, Host, ids};
use crate::{files, plan, text};

/// Number of cores in the core-to-core latency matrix. This many cores form 120 pairs.
const SAMPLE_CORES_MAX: usize = 16;

#[derive(clap::Args)]
pub struct Arguments {
    /// Data directory of the broker. Its disk is put under full load
    #[arg(long, value_name = "DIRECTORY", default_value = ".")]
    data: PathBuf,
    /// Output file for the measurements
    #[arg(long, value_name = "FILE", default_value = capacity::FILE)]
    out: PathBuf,
    /// Scale the measurement time by this factor; 1 takes about a minute
    #[arg(long, default_value_t = 1.0, value_parser = text::number_within(0.001, 60.0))]
    scale: f64,
    /// Also measure the network to a host that runs `probe --listen`
    #[arg(long, value_name = "HOST:PORT")]
    peer: Option<String>,
    /// Only respond to `probe --peer`, without authentication [address: 127.0.0.1:7419]
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = "127.0.0.1:7419", exclusive = true)]
    listen: Option<String>,
    /// Measure only the hardware, without starting a broker
    #[arg(long, conflicts_with = "bench")]
    no_broker: bool,
    #[command(flatten)]
    bench: BenchProgram,
}

/// Announces the steps, and scales their times.
struct Schedule {
    scale: f64,
    progress: ProgressBar,
}

impl Schedule {
    /// Starts a step that takes `seconds` at scale 1, and returns its scaled duration.
    fn step(&self, name: &str, seconds: f64) -> Duration {
        if self.progress.is_hidden() && self.progress.message() != name {
            text::warn(&format!("measuring: {name}"));
        }
        self.progress.set_message(name.to_owned());
        self.progress.inc(1);
        Duration::from_secs_f64(seconds * self.scale)
    }
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if let Some(address) = &arguments.listen {
        return network::listen(address)
            .map_err(Error::measuring(format!("the network on {address}")));
    }
    let host = Host::read(Path::new("/"), std::slice::from_ref(&arguments.data))?;
    crate::apply::require_no_fence(&host)?;
    let volume = &host.volumes[0];
    if let Some(problem) = volume.access.iter().chain(&volume.direct_io).find(|it| *it != "works") {
        return Err(Error::content(
            &arguments.data,
            format!("{problem}. Name another directory with --data."),
        ));
    }
    if cfg!(debug_assertions) {
        text::warn(
            "This is a debug build, which measures rates that are too low: build with --release.",
        );
    }
    let facts = crate::inspect::facts(&host, None);
    let pressure =
        facts.iter().find(|it| it.id == "cpu.pressure" && it.is_finding()).map(|it| it.headline());
    if let Some(pressure) = &pressure {
        text::warn(&format!("Other programs may add noise to the probe ({pressure})."));
    }
    let before = ProcessorTimes::read();
    let mut capacity = measure(arguments, &host)?;
    let during = before
        .zip(ProcessorTimes::read())
        .and_then(|(before, after)| after.disturbance_since(before));
    if let Some(during) = &during {
        text::warn(&format!("The probe ran on a noisy host: {during}."));
    }
    capacity.disturbance = during.or(pressure);
    text::say_wrapped(&format!("{}\n", host.title()));
    for Section { title, header, rows } in sections(&host, &capacity) {
        text::say(&format!("{}\n{}\n", console::style(title).bold(), text::table(&header, rows)));
    }
    files::write_toml(&arguments.out, "Measured by `corelog-tune probe`.", &capacity)?;
    text::say(&format!(
        "Wrote {}. Next: `corelog-tune plan`, with the same --data.",
        arguments.out.display()
    ));
    Ok(())
}

fn measure(arguments: &Arguments, host: &Host) -> Result<Capacity> {
    let skip =
        |error: &Error| text::warn(&format!("{error} Until then `plan` gives only upper bounds."));
    let program =
        (!arguments.no_broker).then(|| arguments.bench.find().inspect_err(skip).ok()).flatten();
    let optional =
        u64::from(arguments.peer.is_some()) + program.as_ref().map_or(0, |_| broker::STEPS);
    let progress = text::progress(processor::STEPS + 1 + disk::STEPS + optional);
    let schedule = Schedule { scale: arguments.scale, progress };
    let (usable, directory) = (host.usable_cores(), &host.volumes[0].path);
    let pair = plan::shard_and_client(host)?;
    let sample = sample(&usable, pair[0]);
    // Do this first, so that a wrong address fails immediately.
    let peer = arguments.peer.as_ref().map(|address| {
        network::peer(address, schedule.step("the network to the peer", 4.0))
            .map_err(Error::measuring(format!("the network to {address}")))
    });
    let broker = |program| broker::measure(&Bench::new(program, host)?, pair, &schedule);
    Ok(Capacity {
        host: host.title(),
        disturbance: None,
        peer: peer.transpose()?,
        processor: processor::measure(&ids(&usable), &sample, &schedule)
            .map_err(Error::measuring("the cores"))?,
        loopback: network::loopback(pair, schedule.step("loopback", 1.0))
            .map_err(Error::measuring("the loopback"))?,
        disk: disk::measure(host.io_backend(), directory, &sample, &schedule)
            .map_err(Error::measuring(format!("the disk of {directory}")))?,
        broker: program.map(broker).transpose()?,
    })
}

/// Chooses cores at every distance from `first`: `first` itself, its SMT siblings, a neighbouring core, and then cores
/// on other nodes and caches.
fn sample(usable: &[&Core], first: usize) -> Vec<usize> {
    let group = |property| Core::grouped(usable, property).into_iter().map(|cores| ids(&cores));
    let own = |property| group(property).filter(|ids| ids.contains(&first)).flatten();
    let leaders = |property| group(property).map(|ids| ids[0]);
    let near = own(|core| core.physical).chain(own(Core::cache_group).take(3));
    let far = leaders(|core| core.node).chain(leaders(Core::cache_group));
    let mut sample = vec![first];
    for core in near.chain(far).chain(ids(usable).into_iter().rev()) {
        if sample.len() < SAMPLE_CORES_MAX && !sample.contains(&core) {
            sample.push(core);
        }
    }
    sample
}

/// Runs `near` on the first core while `far` runs on the second. `far` must return once `near` has returned.
fn beside<T>(
    cores: [usize; 2],
    far: impl FnOnce() -> io::Result<()> + Send,
    near: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    std::thread::scope(|scope| {
        pin_thread(&cores[1..])?;
        let far = scope.spawn(far);
        // Run `near` even if pinning fails, since only `near` can make `far` return.
        let result = pin_thread(&cores[..1]).and(near());
        join(far).and(result)
    })
}

/// Runs `act` on a new thread on `core`.
fn on_core<T: Send>(core: usize, act: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    std::thread::scope(|scope| join(scope.spawn(|| pin_thread(&[core]).and_then(|()| act()))))
}

fn join<T>(thread: std::thread::ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
