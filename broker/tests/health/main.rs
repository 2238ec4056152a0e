//! Health, metrics and the console, on real `corelogd` processes.
//!
//! Needs the built `corelog`, and Debian's `chromium-driver`, `prometheus` and `libfaketime`, and `npm` to fetch axe-core. The test of full disks needs root.
//!
//! ```sh
//! cargo build && cargo test --test health -- --test-threads 6 --skip healthy_load
//! HEALTHY_SECONDS=1800 cargo test --test health healthy_load
//! SCREENSHOTS=folder cargo test --test health console -- --nocapture
//! ```

mod browser;
mod changes;
mod cluster;
mod conditions;
mod console;
mod http;
mod load;
mod metrics;
mod port;

use std::fmt::Display;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::{Duration, Instant};

use corelog_testhost::TestProcess;

const PATIENCE: Duration = Duration::from_secs(90);

/// Calls `look` until `is_wanted` accepts its result, and returns that result.
#[track_caller]
fn until<T: Display>(mut look: impl FnMut() -> T, is_wanted: impl Fn(&T) -> bool) -> T {
    let begun = Instant::now();
    loop {
        let found = look();
        if is_wanted(&found) {
            return found;
        }
        assert!(begun.elapsed() < PATIENCE, "gave up waiting; last seen:\n{found}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

/// Returns a free port below the ephemeral range, so that it stays free while its broker is down.
fn free_address() -> SocketAddr {
    static TAKEN: AtomicU16 = AtomicU16::new(0);
    let first = 10_000 + (std::process::id() % 100) as u16 * 200;
    let ports = std::iter::repeat_with(|| first + TAKEN.fetch_add(1, Ordering::Relaxed));
    // Probes by connecting, because a child forked by another test could inherit a listener and keep the port bound.
    ports
        .map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
        .find(|it| TcpStream::connect(it).is_err())
        .unwrap()
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let [out, errors] = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it));
    assert!(output.status.success(), "{command:?}: {out}{errors}");
}
