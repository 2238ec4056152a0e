//! `check space`: giving disk space back. [`background`] measures the cost for producers, and [`full_disk`] checks that a full
//! disk frees itself.

mod background;
mod full_disk;

use std::path::Path;

use anyhow::Result;
use clap::Args;
use corelog::{Builder, Client};
use corelog_broker::config::Config;

use crate::brokers::{Brokers, base_config};
use crate::conditions;

#[derive(Args, Debug)]
pub struct Arguments {
    /// Rounds of measurements with and without background work; 0: none
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Length of each measurement
    #[arg(long, default_value_t = 10.0)]
    seconds: f64,
    /// How often the disk is filled and freed, which needs root; 0: never
    #[arg(long, default_value_t = 50)]
    cycles: usize,
    /// Brokers whose disks are filled
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=3))]
    brokers: u32,
}

pub fn run(arguments: &Arguments, folder: &Path) -> Result<bool> {
    println!("Giving space back, on {}", conditions::machine());
    let is_cheap = arguments.rounds == 0 || background::run(arguments, folder)?;
    if arguments.cycles > 0 {
        full_disk::run(arguments, folder)?;
    }
    Ok(is_cheap)
}

/// A broker with one lane, which all topics share.
fn config(segment_bytes: u64) -> Config {
    let mut config = base_config(1);
    (config.log.lanes_per_shard, config.log.segment_bytes) = (1, segment_bytes);
    config.memory.io_bytes = 4 << 20;
    config
}

fn client_of(brokers: &Brokers) -> Builder {
    brokers.addresses().into_iter().fold(Client::builder(), Builder::address)
}
