//! One short measurement without a baseline or a report, printed as JSON for `corelog-tune probe`.

use anyhow::{Context, Result};
use clap::Args;
use corelog_rig::os;

use super::outcome::is_noisy;
use super::scenario;
use super::target::{Session, Target};

#[derive(Args)]
pub struct Arguments {
    /// TOML files, or names of shipped scenarios. All scenarios run on the first scenario's brokers
    #[arg(required = true)]
    scenarios: Vec<String>,
    #[command(flatten)]
    target: Target,
    /// Length of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
}

/// Prints one line per scenario.
pub fn run(arguments: &Arguments) -> Result<()> {
    let mut scenarios = Vec::new();
    for name in &arguments.scenarios {
        let scenario = scenario::read(name)?.as_trial(arguments.seconds)?;
        scenario.check().context(name.clone())?;
        scenarios.push(scenario);
    }
    let mut session = Session::start(&arguments.target, &scenarios[0])?;
    let mut is_clean = true;
    for scenario in &scenarios {
        let cpu_before = os::cpu_seconds();
        let measured = session.measure(scenario)?;
        let load_cpu_seconds = os::cpu_seconds() - cpu_before;
        // Records, write groups and CPU times include the warm-up.
        let records: u64 = measured.shards.iter().map(|shard| shard.records).sum();
        let commits: u64 = measured.shards.iter().map(|shard| shard.commits).sum();
        let figures = serde_json::json!({
            "io_backend": session.io_backend.map(|backend| backend.name()),
            "per_second": measured.per_second(scenario),
            "response_p50_ns": measured.samples.totals.response.at(0.5),
            "response_p99_ns": measured.samples.totals.response.at(0.99),
            "service_p50_ns": measured.samples.totals.service.at(0.5),
            "records": records,
            "commits": commits,
            "seconds": measured.seconds,
            "broker_cpu_seconds": measured.broker_cpu_seconds,
            "load_cpu_seconds": load_cpu_seconds,
            "is_disturbed": is_noisy(scenario, &measured.conditions),
        });
        println!("{figures}");
        is_clean &= measured.is_clean();
    }
    anyhow::ensure!(is_clean, "records were lost, duplicated, reordered or changed");
    Ok(())
}
