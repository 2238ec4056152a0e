//! Measures cores: wake-ups, checksums, copies, and messages from one core to another.

use std::hint::{black_box, spin_loop};
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::{Duration, Instant};

use corelog_tuning::pin_thread;
use corelog_tuning::probe::{PAUSE, echo, nanos_since, per_second, repeat, round_trips};

use super::{Schedule, beside};
use crate::capacity::{CoreSpeed, Hop, Latency, Processor};

pub const STEPS: u64 = 3;

const CHECKSUM_BYTES: usize = 64 << 10;
const COPY_BYTES: usize = 64 << 20;
/// Number of operations that are timed together. Used when a single operation takes only about as long as reading the
/// clock.
const BATCH: u64 = 32;

/// Measures each core in `all`, and the core-to-core latency between those in `sample`.
pub fn measure(all: &[usize], sample: &[usize], schedule: &Schedule) -> io::Result<Processor> {
    let time =
        schedule.step("wake-ups of each core", (all.len() as f64).min(16.0)) / all.len() as u32;
    let cores = all.iter().map(|core| speed(*core, time)).collect::<io::Result<_>>()?;

    let pairs = sample.iter().flat_map(|a| sample.iter().map(move |b| [*a, *b]));
    let pairs: Vec<_> = pairs.filter(|[a, b]| a < b).collect();
    let time = schedule.step("hops between cores", (pairs.len() as f64 / 2.0).min(8.0));
    let hops = pairs
        .iter()
        .map(|pair| hop(*pair, time / pairs.len() as u32))
        .collect::<io::Result<_>>()?;

    pin_thread(&sample[..1])?;
    let time = schedule.step("copies and system calls", 0.6) / 3;
    let (source, mut target) = (vec![1_u8; COPY_BYTES], vec![2_u8; COPY_BYTES]);
    let copy_ns =
        median_ns(time, 1, || black_box(&mut target).copy_from_slice(black_box(&source)))?;
    Ok(Processor {
        copy_bytes_per_second: per_second(COPY_BYTES as u64, copy_ns),
        clock_read_ns: median_ns(time, BATCH, Instant::now)?,
        system_call_ns: median_ns(time, BATCH, rustix::process::getppid)?,
        cores,
        hops,
    })
}

fn median_ns<T>(time: Duration, batch: u64, mut act: impl FnMut() -> T) -> io::Result<u64> {
    let latency = repeat(time, || {
        (0..batch).for_each(|_| _ = black_box(act()));
        Ok(())
    });
    Ok(Latency::of(latency?).p50_ns / batch)
}

fn speed(core: usize, time: Duration) -> io::Result<CoreSpeed> {
    pin_thread(&[core])?;
    // By default the kernel may delay a timer by 50 µs.
    rustix::thread::set_current_timer_slack(std::num::NonZero::new(1))?;
    let bytes = vec![7; CHECKSUM_BYTES];
    let checksum = || black_box(crc32c::crc32c(black_box(&bytes)));
    let (mut delays, mut after_sleep) = (Vec::new(), Vec::new());
    repeat(time * 3 / 4, || {
        let due = Instant::now() + PAUSE;
        std::thread::sleep(PAUSE);
        delays.push(nanos_since(due));
        let begin = Instant::now();
        checksum();
        after_sleep.push(nanos_since(begin));
        Ok(())
    })?;
    let rate = |nanos| per_second(CHECKSUM_BYTES as u64, nanos);
    Ok(CoreSpeed {
        core,
        checksum_bytes_per_second: rate(median_ns(time / 4, 1, checksum)?),
        idle_checksum_bytes_per_second: rate(Latency::of(after_sleep).p50_ns),
        wake_up: Latency::of(delays),
    })
}

fn hop(cores: [usize; 2], time: Duration) -> io::Result<Hop> {
    const ANSWERED: u8 = 0;
    const ASKED: u8 = 1;
    const OVER: u8 = 2;
    let line = AtomicU8::new(ANSWERED);
    let answer = || loop {
        match line.load(Ordering::Acquire) {
            ASKED => line.store(ANSWERED, Ordering::Release),
            OVER => return Ok(()),
            _ => spin_loop(),
        }
    };
    let spinning = beside(cores, answer, || {
        let round_trip = median_ns(time / 2, BATCH, || {
            line.store(ASKED, Ordering::Release);
            while line.load(Ordering::Acquire) == ASKED {
                spin_loop();
            }
        });
        line.store(OVER, Ordering::Release);
        round_trip
    })?;
    let (near, far) = UnixStream::pair()?;
    let sleeping = beside(cores, || echo(far), || round_trips(near, time / 2))?;
    Ok(Hop { cores, spinning_ns: spinning / 2, sleeping_ns: Latency::of(sleeping).p50_ns / 2 })
}
