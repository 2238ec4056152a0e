//! The toolkit for running real brokers, shared by the bench and the system tests.
//!
//! - [`brokers`] starts and stops processes, and [`bucket`] attaches an object store to them.
//! - [`run`] sends a [`scenario`]'s load through one of the [`drivers`], and [`history`] checks every record.
//! - [`verdict`] compares the samples of two runs.
//! - [`faults`] kills, freezes and isolates brokers. Safety tests start from [`faults::prove`].
//! - [`load`] and [`kafka`] speak the protocols without a client library, and [`baseline`] measures the bare machine.
//!
//! This crate is optimized in every build, so code that runs for each record belongs here. Commands and pages do not.

pub mod baseline;
pub mod brokers;
pub mod bucket;
pub mod clock;
pub mod conditions;
pub mod drivers;
pub mod faults;
pub mod history;
pub mod interrupt;
pub mod kafka;
pub mod latency;
pub mod load;
pub mod mailbox;
pub mod os;
pub mod report;
pub mod results;
pub mod rounds;
pub mod run;
pub mod scenario;
pub mod schedule;
pub mod verdict;

use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Result, ensure};

/// Timeout for detecting hangs. No single test step takes this long, even on the slowest host.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// Polls a condition until it holds. After [`PATIENCE`], fails with an error that mentions `awaited`.
pub fn until(awaited: &str, mut is_there: impl FnMut() -> bool) -> Result<()> {
    retry(PATIENCE, Duration::from_millis(20), || {
        ensure!(is_there(), "waited too long for {awaited}");
        Ok(())
    })
}

/// Retries an expensive operation, such as a command, until it succeeds. Returns the last error on a timeout.
pub fn eventually<T>(attempt: impl FnMut() -> Result<T>) -> Result<T> {
    // The cleaner may leave dead records for five minutes (I16).
    retry(2 * PATIENCE, Duration::from_millis(250), attempt)
}

fn retry<T>(
    timeout: Duration,
    pause: Duration,
    mut attempt: impl FnMut() -> Result<T>,
) -> Result<T> {
    let begin = Instant::now();
    let mut is_reported = false;
    loop {
        let error = match attempt() {
            Err(error) if begin.elapsed() < timeout => error,
            result => return result,
        };
        // Report the failure early. Otherwise an attempt that can never succeed would look like a hang for several
        // minutes.
        if !is_reported && begin.elapsed() > timeout / 6 {
            eprintln!("still trying after {:.0?}: {error:#}", begin.elapsed());
            is_reported = true;
        }
        std::thread::sleep(pause);
    }
}

/// The time on a clock that all processes share. Also serves as a seed that differs in each run.
pub fn unix_nanos() -> u64 {
    UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64
}

pub fn unix_seconds() -> u64 {
    unix_nanos() / 1_000_000_000
}
