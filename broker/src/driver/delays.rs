//! Slows down a disk on purpose, to show that a measurement detects it. Also lets a test set a clock wrong.
//! Compiled only with the feature `delays`, which no release has.
//!
//! `CORELOG_DELAYS=write=50,flush=1000` adds these microseconds to each write and each flush.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use crate::io::disk::DiskOrder;

/// Shorter delays spin: a timer would add about as much again.
const SPIN_MAX: Duration = Duration::from_micros(200);

thread_local! {
    /// How far the wall clock of this thread's shard runs ahead.
    pub static CLOCK_AHEAD: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Additional time for each write and each flush.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
struct Delays {
    write: Duration,
    flush: Duration,
}

/// Waits for the configured delay of this kind of order.
pub async fn before(order: &DiskOrder) {
    static DELAYS: OnceLock<Delays> = OnceLock::new();
    let delays = DELAYS.get_or_init(|| {
        let text = std::env::var("CORELOG_DELAYS").unwrap_or_default();
        parse(&text).unwrap_or_else(|wrong| panic!("CORELOG_DELAYS: {wrong}"))
    });
    let delay = match order {
        DiskOrder::Write { .. } => delays.write,
        DiskOrder::Flush { .. } => delays.flush,
        _ => return,
    };
    if delay > SPIN_MAX {
        return glommio::timer::sleep(delay).await;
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
        assert_eq!(parse("flush=1000, write=50"), Ok(Delays { write, flush }));
        assert_eq!(parse(""), Ok(Delays::default()));
    }

    #[test]
    fn invalid_entry_is_quoted_in_the_error() {
        for wrong in ["flsh=1000", "flush", "flush=soon"] {
            assert!(parse(wrong).unwrap_err().contains(wrong));
        }
    }
}
