//! `check harness`: measures the harness against a server that only echoes: how many messages it can send and verify,
//! and how much time it adds to a single one.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail};

use super::drivers::null::{Null, serve};
use super::run::{self, Measured, Processes, Progress};
use super::scenario::Scenario;
use super::target::Cores;
use crate::conditions::{self, Watch};
use crate::floor::echo::round_trips;
use crate::interrupt::Interrupt;
use crate::latency::{median, show};
use crate::load::Span;
use crate::os;
use crate::report::thousands;
use crate::schedule::Plan;

/// Messages per second, in batches.
const RATE_MIN: f64 = 2e6;
/// Time that the harness may add to a round trip at the median, ns.
const ADDED_MAX: f64 = 5_000.0;

const BYTES: usize = 100;
const ROUNDS: usize = 5;

/// Returns whether both bounds are met.
pub fn run(seconds: f64) -> Result<bool> {
    let cores = Cores::divide(1, 0);
    let (server, load) = (cores.broker[0], cores.load[0]);
    let address = serve(server)?;
    os::pin_to(load)?;
    println!("{}", conditions::machine());
    println!("echo server on core {server}; sender, results and consumer on core {load}");
    let watch = Watch::start();

    let mut rates = Vec::new();
    for _ in 0..ROUNDS {
        // Enough messages to fill batches of 256 KiB.
        let measured = closed_loop(address, 16_000, seconds)?;
        rates.push(measured.totals.acknowledged as f64 / (seconds * 0.8));
    }
    let (mut added, mut bare, mut with) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..ROUNDS {
        // The same bytes, with their length in front, without a harness.
        let measured = Duration::from_secs_f64(seconds / 2.0);
        let span = Span { warm_up: Duration::ZERO, measured };
        let alone = round_trips(address, BYTES + 4, span)?.at(0.5) as f64;
        let through = closed_loop(address, 1, seconds / 2.0)?.totals.service.at(0.5) as f64;
        added.push(through - alone);
        bare.push(alone);
        with.push(through);
    }
    let (rate, added) = (median(rates), median(added));
    let met = |is_met| if is_met { "within the bound" } else { "NOT within the bound" };
    println!(
        "\nin batches: {} messages of {BYTES} B per second, {}",
        thousands(rate),
        met(rate >= RATE_MIN)
    );
    println!(
        "one message at a time: p50 {} through the harness, {} in a bare loop: it adds {:.1} µs, {}",
        show(median(with) as u64),
        show(median(bare) as u64),
        added / 1e3,
        met(added <= ADDED_MAX)
    );
    println!("medians of {ROUNDS} rounds; {}", watch.stop());
    Ok(rate >= RATE_MIN && added <= ADDED_MAX)
}

fn closed_loop(address: SocketAddr, in_flight: u32, seconds: f64) -> Result<Measured> {
    let mut scenario = Scenario::new(Plan::Closed { in_flight }, seconds);
    scenario.warm_up_seconds = seconds * 0.2;
    scenario.messages.bytes = BYTES;
    let driver = Null::connect(address);
    let measured = run::measure(
        &scenario,
        &driver,
        Processes::Given(&[]),
        1,
        Progress::Hidden,
        &Interrupt::default(),
    )?;
    let (result, counts) = (&measured.checked, measured.checked.total());
    if !result.is_clean() || counts.acknowledged == 0 || counts.unknown > 0 {
        bail!("the echoes differ: {result:?}");
    }
    Ok(measured)
}
