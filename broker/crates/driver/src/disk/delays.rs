//! Slows down a disk on purpose, to show that a measurement detects the slowdown. Also lets a test skew a clock. Both
//! features require debug assertions, so they are disabled in release builds.
//!
//! `CORELOG_DELAYS=write=50,flush=1000` adds these microseconds to each write and each fsync.

use std::cell::Cell;
use std::time::{Duration, Instant};

use corelog_base::io::disk::DiskRequest;
use corelog_runtime::sleep;

/// Whether this build applies delays and clock skew.
pub const IS_ENABLED: bool = corelog_base::IS_TEST_BUILD;

/// Delays shorter than this are implemented by spinning, because a timer would roughly double their length.
const SPIN_MAX: Duration = Duration::from_micros(200);

thread_local! {
    /// How far the wall clock of this thread's shard runs ahead.
    pub static CLOCK_AHEAD: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    pub static DELAYS: Cell<Delays> = {
        let text = std::env::var("CORELOG_DELAYS").unwrap_or_default();
        Cell::new(parse(&text).unwrap_or_else(|wrong| panic!("CORELOG_DELAYS: {wrong}")))
    };
    /// The time at which the device finishes the delayed request that currently occupies it.
    static OCCUPIED_UNTIL: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// The extra delay for each kind of disk request.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct Delays {
    pub write: Duration,
    pub flush: Duration,
    pub create: Duration,
    /// The delay for a read. Reads occupy the device, so writes have to wait for them.
    pub read: Duration,
}

/// Panics unless this build applies delays, so that a test cannot silently run without its injected fault.
pub fn assert_enabled() {
    if !IS_ENABLED {
        panic!("delays and wrong clocks need a build with debug assertions");
    }
}

/// Waits for the delay configured for this kind of request.
pub async fn before(request: &DiskRequest) {
    let delays = DELAYS.get();
    let occupy = |delay: Duration| {
        if !delay.is_zero() {
            OCCUPIED_UNTIL.set(Some(Instant::now() + delay));
        }
        delay
    };
    let occupied = || OCCUPIED_UNTIL.get().map_or(Duration::ZERO, |until| until - Instant::now());
    let delay = match request {
        DiskRequest::Read { .. } => occupy(delays.read),
        DiskRequest::Create { .. } => delays.create,
        DiskRequest::Write { .. } => delays.write + occupied(),
        DiskRequest::Flush { .. } => delays.flush,
        _ => return,
    };
    if delay > SPIN_MAX {
        return sleep(delay).await;
    }
    let start = Instant::now();
    while start.elapsed() < delay {
        std::hint::spin_loop();
    }
}

fn parse(text: &str) -> Result<Delays, String> {
    let mut delays = Delays::default();
    for entry in text.split(',').filter(|entry| !entry.trim().is_empty()) {
        let wrong = || format!("`{entry}` is not `write` or `flush` with microseconds: flush=1000");
        let (name, micros) = entry.split_once('=').ok_or_else(wrong)?;
        let delay = Duration::from_micros(micros.trim().parse().map_err(|_| wrong())?);
        match name.trim() {
            "write" => delays.write = delay,
            "flush" => delays.flush = delay,
            _ => return Err(wrong()),
        }
    }
    Ok(delays)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_and_flushes_have_their_own_delays() {
        let (write, flush) = (Duration::from_micros(50), Duration::from_millis(1));
        assert_eq!(parse("flush=1000, write=50"), Ok(Delays { write, flush, ..Delays::default() }));
        assert_eq!(parse(""), Ok(Delays::default()));
    }

    #[test]
    fn invalid_entry_is_quoted_in_the_error() {
        for wrong in ["flsh=1000", "flush", "flush=soon"] {
            assert!(parse(wrong).unwrap_err().contains(wrong));
        }
    }
}
