//! Measures how late a sleeping thread wakes up during a run. This is the delay that the machine adds to every
//! measurement.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::latency::{Latencies, Quantiles};
use crate::os;

const PERIOD: Duration = Duration::from_millis(5);

pub struct Jitter {
    is_over: Arc<AtomicBool>,
    thread: JoinHandle<Latencies>,
}

impl Jitter {
    /// Starts the measuring thread, which runs on the same cores as the calling thread.
    pub fn start() -> Self {
        let is_over = Arc::new(AtomicBool::new(false));
        let ends = Arc::clone(&is_over);
        let thread = std::thread::spawn(move || {
            os::precise_timers();
            let mut latencies = Latencies::default();
            while !ends.load(Ordering::Relaxed) {
                let due = Instant::now() + PERIOD;
                std::thread::sleep(PERIOD);
                latencies.record(due.elapsed());
            }
            latencies
        });
        Self { is_over, thread }
    }

    pub fn stop(self) -> Quantiles {
        self.is_over.store(true, Ordering::Relaxed);
        self.thread.join().map_or_else(|_| Quantiles::default(), |latencies| latencies.summary())
    }
}
