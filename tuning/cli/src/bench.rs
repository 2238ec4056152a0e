//! Runs `corelog-bench`, which starts brokers, puts them under load and verifies every record.

use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::Deserialize;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use tempfile::TempDir;

use crate::error::{Error, Result};
use crate::files;
use crate::host::{Host, ids};

const NAME: &str = "corelog-bench";

/// The option that selects the benchmark program.
#[derive(clap::Args)]
pub struct BenchProgram {
    /// Path of corelog-bench [default: next to this program, or in PATH]
    #[arg(long, value_name = "PATH")]
    bench: Option<PathBuf>,
}

pub struct Bench {
    program: PathBuf,
    /// A temporary folder on the data disk that holds scenarios, results and the brokers' data.
    folder: TempDir,
    /// Set by a signal. The program then shuts down cleanly: it removes the folder and reverts the host settings.
    is_interrupted: Arc<AtomicBool>,
}

/// A workload with one producing and one consuming client.
#[derive(Clone, Copy)]
pub struct Load {
    pub pace: Pace,
    pub record_bytes: u64,
    pub partitions: u64,
}

#[derive(Clone, Copy)]
pub enum Pace {
    /// Sends durable records as fast as the broker accepts them.
    Saturating,
    /// Sends this many durable records per second.
    Durable(u64),
}

/// One line of output from `corelog-bench trial`.
#[derive(Deserialize)]
pub struct Trial {
    pub per_second: f64,
    pub response_p50_ns: u64,
    pub records: u64,
    pub broker_cpu_seconds: f64,
    pub load_cpu_seconds: f64,
}

impl BenchProgram {
    pub fn find(&self) -> Result<PathBuf> {
        self.bench.clone().or_else(|| files::find_program(NAME)).ok_or(Error::BenchMissing)
    }
}

impl Bench {
    /// Prepares runs in the first data directory of `host`. From now on a signal only interrupts [`Self::run`].
    pub fn new(program: PathBuf, host: &Host) -> Result<Self> {
        let is_interrupted = Arc::default();
        for signal in [SIGINT, SIGTERM, SIGHUP] {
            signal_hook::flag::register(signal, Arc::clone(&is_interrupted))
                .map_err(Error::measuring("the broker"))?;
        }
        if host.tree.is_live() {
            // The bench inherits this affinity, which includes isolated cores.
            corelog_tuning::pin_thread(&ids(&host.usable_cores()))
                .map_err(Error::measuring("the broker"))?;
        }
        let directory =
            host.volumes.first().filter(|_| host.tree.is_live()).map_or(".", |it| &it.path);
        Ok(Self { program, folder: files::temporary_folder(Path::new(directory))?, is_interrupted })
    }

    /// Returns a path in the temporary folder.
    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    pub fn command(&self, name: &str, seconds: f64) -> Command {
        let mut command = Command::new(&self.program);
        command.args([name, "--seconds", &seconds.to_string(), "--dir"]).arg(self.folder.path());
        command
    }

    /// Runs the bench to completion. `on_line` gets each line of the bench's output, and may write to the bench's
    /// input.
    pub fn run(
        &self,
        command: &mut Command,
        mut on_line: impl FnMut(&str, &mut dyn Write) -> Result<()>,
    ) -> Result<()> {
        let child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child = child.map_err(Error::file("run", &self.program))?;
        let (mut input, output) =
            child.stdin.take().zip(child.stdout.take()).expect("both are pipes");
        let mut lost_records = None;
        let outcome =
            BufReader::new(output).lines().map_while(|line| line.ok()).try_for_each(|line| {
                self.check_signal()?;
                if line.starts_with("FAILED") {
                    lost_records = Some(line.clone());
                }
                on_line(&line, &mut input)
            });
        if outcome.is_err() {
            // The brokers exit together with the bench.
            _ = child.kill();
        }
        let status = child.wait().map_err(Error::file("wait for", &self.program))?;
        self.check_signal().and(outcome)?;

        match (status.code(), lost_records) {
            (_, Some(line)) => Err(self.failure(line)),
            // Exit codes 1 and 3 are comparison verdicts, not errors.
            (Some(0 | 1 | 3), None) => Ok(()),
            _ => Err(self.failure(format!("{status}; its message is above."))),
        }
    }

    /// Measures each load `rounds` times, alternating between the loads. Returns the trials of each load.
    pub fn trials(
        &self,
        layout: &Path,
        loads: &[Load],
        rounds: usize,
        seconds: f64,
        on_trial: impl Fn(),
    ) -> Result<Vec<Vec<Trial>>> {
        let mut scenarios = Vec::new();
        for (index, load) in loads.iter().enumerate() {
            files::write(
                scenarios.push_mut(self.path(&format!("load-{index}.toml"))),
                &load.scenario(),
            )?;
        }
        let mut trials: Vec<Vec<Trial>> = loads.iter().map(|_| Vec::new()).collect();
        // Each round starts a new broker, so that the disk only holds one round's data.
        for _ in 0..rounds {
            let mut lists = trials.iter_mut();
            self.run(
                self.command("trial", seconds).arg("--layout").arg(layout).args(&scenarios),
                |line, _| {
                    let trial = serde_json::from_str(line).map_err(|error| self.failure(error))?;
                    lists
                        .next()
                        .ok_or_else(|| self.failure("it printed too many results."))?
                        .push(trial);
                    on_trial();
                    Ok(())
                },
            )?;
            if lists.next().is_some() {
                return Err(self.failure("it printed too few results."));
            }
        }
        Ok(trials)
    }

    fn check_signal(&self) -> Result<()> {
        if self.is_interrupted.load(Ordering::Relaxed) { Err(Error::Interrupted) } else { Ok(()) }
    }

    pub fn failure(&self, reason: impl ToString) -> Error {
        Error::Bench { program: self.program.clone(), reason: reason.to_string() }
    }
}

impl Load {
    /// Returns a saturating load. It uses four partitions, because a producer allows only five batches in flight per
    /// partition, and that limit must not be the bottleneck.
    pub fn saturating(record_bytes: u64) -> Self {
        Self { pace: Pace::Saturating, record_bytes, partitions: 4 }
    }

    fn scenario(&self) -> String {
        let Self { pace, record_bytes, partitions } = *self;
        let schedule = match pace {
            // Keep 8 MiB in flight, which fills the write pipelines of two lanes.
            Pace::Saturating => format!(
                "kind = 'closed', in_flight = {}",
                ((8 << 20) / record_bytes.max(1)).min(16_384)
            ),
            Pace::Durable(rate) => {
                format!("kind = 'poisson', per_second = {rate}")
            }
        };

        format!(
            "title = 'corelog-tune'\nseconds = 1\nschedule = {{ {schedule} }}\n\
             records = {{ bytes = {record_bytes} }}\ntopics.partitions = {partitions}\n"
        )
    }
}

/// Returns the median of a figure, rounded down.
pub fn median(trials: &[Trial], figure: impl Fn(&Trial) -> f64) -> u64 {
    crate::capacity::Latency::of(trials.iter().map(|trial| figure(trial) as u64).collect()).p50_ns
}
