//! Samples how the kernel schedules a shard's thread. Each sample costs one system call, regardless of the load. Also
//! passes the driver's counters to the shard, which serves status requests.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::time::{Duration, Instant};

use corelog_base::io::time::Nanos;
use corelog_runtime::sleep;
use corelog_shard::CoreSample;
use corelog_shard::event::Event;

use super::core::{Core, Life, Load};

const INTERVAL: Duration = Duration::from_millis(100);

/// Delivers `Event::CoreSampled` and `Event::DriverCounted` until the shard ends.
pub async fn sample_loop(core: Rc<Core>) {
    let file = File::open("/proc/thread-self/schedstat").ok();
    let read = || file.as_ref().and_then(read_schedstat).unwrap_or_else(|| [cpu_time_ns(), 0, 0]);
    let (mut before, mut sampled_at) = (read(), Instant::now());
    let mut reported = None;
    while core.life() != Life::Dead {
        // Report the counters before the first sleep, so that every shard knows the counter names before its first
        // request arrives.
        let counted = core.with(|inner| inner.counters);
        if reported.replace(counted) != Some(counted) {
            let mut counters = Vec::new();
            counted.each(|name, value| counters.push((name, value)));
            core.deliver(Event::DriverCounted { counters });
        }
        sleep(INTERVAL).await;
        let (sums, elapsed) = (read(), sampled_at.elapsed());
        let [busy, waited, wake_ups] = [0, 1, 2].map(|at| sums[at].saturating_sub(before[at]));
        (before, sampled_at) = (sums, sampled_at + elapsed);
        // A pause of the process or the virtual machine does not show up as run queue time, so detect it by measuring
        // how late the timer fired.
        let late = elapsed.saturating_sub(INTERVAL).as_nanos() as u64;
        // A shard that had to wait for its core shares it with other threads, so its own idle time is not free.
        let idle = INTERVAL.saturating_sub(Duration::from_nanos(busy + 4 * waited));
        core.with(|inner| {
            // An eighth of a core prepares 1 GB/s, unless a hypervisor must provide the pages.
            let of_busy = match inner.load() {
                Load::Quiet => Duration::ZERO,
                Load::OnlyBulk => Duration::from_nanos(busy / 8),
            };
            inner.memory.on_sample(of_busy.max(idle / 2));
        });
        core.deliver(Event::CoreSampled(CoreSample {
            elapsed: Nanos(elapsed.as_nanos() as u64),
            busy: Nanos(busy),
            stolen: Nanos(waited.max(late.saturating_sub(busy))),
            wake_ups,
        }));
    }
}

/// Returns the thread's nanoseconds on the core, its nanoseconds in the run queue, and its number of time slices.
/// Returns `None` if the kernel does not count them.
fn read_schedstat(file: &File) -> Option<[u64; 3]> {
    let mut bytes = [0; 64];
    let len = file.read_at(&mut bytes, 0).ok()?;
    let mut fields = str::from_utf8(&bytes[..len]).ok()?.split_ascii_whitespace();
    let mut next = || fields.next()?.parse().ok();
    Some([next()?, next()?, next()?]).filter(|sums| *sums != [0; 3])
}

/// The calling thread's CPU time.
pub fn cpu_time_ns() -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is large enough for the result.
    unsafe { libc::clock_gettime(libc::CLOCK_THREAD_CPUTIME_ID, &mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}
