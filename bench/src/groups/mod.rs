//! `check groups`: consumer groups on a cluster of three brokers. `churn` disturbs the members of one group, `many` measures
//! what thousands of idle groups cost.

mod churn;
mod many;
pub mod member;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::Args;
use corelog::Client;
use corelog_broker::config::Config;

use crate::brokers::{Brokers, Program, base_config};
use crate::conditions;
use crate::report::Bounds;

const TOPIC: &str = "work";
const GROUP: &str = "workers";
const PATIENCE: Duration = Duration::from_secs(180);

#[derive(Args, Debug)]
pub struct Arguments {
    /// Program of the broker (default: corelogd beside this program)
    #[arg(long)]
    broker: Option<PathBuf>,
    /// How long members join, leave, are killed and paused; 0 skips this part
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Members of the disturbed group, each a process
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(2..1_000))]
    members: u32,
    #[arg(long, default_value_t = 200)]
    partitions: u32,
    /// Session timeout of the disturbed group; its heartbeat interval is a third of it, and at most 1 s
    #[arg(long, default_value_t = 6_000)]
    session_ms: u32,
    /// Idle groups with a member each, with the default settings; 0 skips this part
    #[arg(long, default_value_t = 10_000)]
    groups: usize,
}

/// Returns whether every bound is met.
pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("{}", conditions::machine());
    let start = |name: &str, mut config: Config, partitions| -> Result<(Brokers, Client)> {
        config.cluster.balance_leaders = false;
        let program = Program::corelogd(arguments.broker.as_deref());
        let brokers = Brokers::running(program, &folder.join(name), 3, &config)?;
        let client = connect(&brokers.addresses())?;
        until("the topic", || client.admin().create_topic_if_missing(TOPIC, partitions).is_ok())?;
        until("the coordinators", || client.admin().list_groups().is_ok())?;
        Ok((brokers, client))
    };
    let mut bounds = Bounds::new();
    if arguments.seconds > 0 {
        let mut config = base_config(1);
        config.groups.session_timeout_ms = arguments.session_ms;
        let (brokers, client) = start("churn", config, arguments.partitions)?;
        churn::run(arguments, &brokers, &client, &mut bounds)?;
    }
    if arguments.groups > 0 {
        let (mut brokers, client) = start("many", base_config(1), 1)?;
        many::run(arguments.groups, &mut brokers, &client, &mut bounds)?;
    }
    Ok(bounds.report())
}

pub fn connect(addresses: &[SocketAddr]) -> Result<Client> {
    Ok(addresses.iter().fold(Client::builder(), |builder, it| builder.address(it)).connect()?)
}

pub fn until(awaited: &str, mut is_there: impl FnMut() -> bool) -> Result<()> {
    let begin = Instant::now();
    while !is_there() {
        ensure!(begin.elapsed() < PATIENCE, "waited {PATIENCE:?} for {awaited}");
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}
