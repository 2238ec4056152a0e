//! The baseline: the least that a broker of this kind could cost on this machine. It uses the same CPU pinning as the
//! broker and prepares its file the same way, but runs none of the broker's runtime. The broker's results are reported
//! as ratios to the baseline from the same run.
//!
//! [`round_trip`] measures the loopback, and [`disk`] measures the device. [`run_loop`] is a bare loop on one core that
//! receives batches, validates them, copies them once, writes them in groups and acknowledges them. It has no topics,
//! offsets, limits, retention or recovery, so the ratio shows what those cost. With [`Options::replicas`] above 1, it
//! also forwards the batches to bare followers, and waits for a majority.

pub mod disk;
mod ring;
mod server;
mod write_groups;

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_tuning::{IoBackend, probe};
pub use write_groups::Mode;

use crate::brokers::{all_cores, io};
use crate::latency::Latencies;
use crate::load::{Outcome, Shape, Span, Target};
use crate::{load, os};

/// The cores on which the broker and the load run.
#[derive(Clone, Copy, Debug)]
pub struct Cores {
    pub broker: usize,
    pub load: usize,
}

impl Cores {
    /// Picks the first and the last core that this process may use. The brokers of a cluster are assigned cores
    /// starting from the first.
    pub fn choose() -> Self {
        let cores = all_cores();
        let core = |core: Option<&usize>| core.copied().unwrap_or(0);
        Self { broker: core(cores.first()), load: core(cores.last()) }
    }
}

/// Size of the zero-filled file. A full-size segment has the same size.
pub const FILE_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy, Debug)]
pub struct Options {
    pub backend: IoBackend,
    /// Length of each measurement.
    pub span: Span,
    /// Size of the log file. The loop wraps around at its end.
    pub file_bytes: u64,
    pub cores: Cores,
    /// Number of servers that store each batch, including the leader. Each has its own thread and file.
    pub replicas: usize,
}

impl Options {
    pub fn seconds(seconds: f64) -> Self {
        let measured = Duration::from_secs_f64(seconds);
        let warm_up = (measured / 4).min(Duration::from_millis(500));
        let span = Span { warm_up, measured };
        let cores = Cores::choose();
        Self { backend: io::backend(), span, file_bytes: FILE_BYTES, cores, replicas: 1 }
    }
}

/// Runs the bare loop under a load.
pub fn run_loop(folder: &Path, mode: Mode, shape: &Shape, options: &Options) -> Result<Outcome> {
    let file = disk::open(folder, options.file_bytes)?;
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let target = Target {
        address: listener.local_addr()?,
        shard: ShardId(0),
        partitions: vec![PartitionId(1)],
        level: server::LEVEL,
    };
    let connections = shape.connections;
    let options = *options;
    let followers =
        (1..options.replicas).map(|number| start_follower(folder, number, mode, options));
    let (sockets, followers): (Vec<_>, Vec<_>) = followers.collect::<Result<_>>()?;
    let leader = Pinned::start(options.cores.broker, move || {
        server::lead(&listener, connections, &sockets, &file, mode, &options)
    });

    let outcome = load::run_beside(shape, &target, options.span, options.cores.load);
    if outcome.is_err() {
        // The leader may still be waiting for the load to connect. To stop it, open a connection and send no hello.
        _ = TcpStream::connect(target.address);
    }

    // When the load or one server fails, the others fail too, and any of the errors may be the cause. Report them all.
    let server_errors = [leader].into_iter().chain(followers).filter_map(|it| it.join().err());
    server_errors.fold(outcome, |result, error| match result {
        Ok(_) => Err(error.context("a server of the baseline")),
        Err(earlier) => Err(anyhow!("{earlier:#}; a server of the baseline: {error:#}")),
    })
}

/// Starts a follower on the core that the broker with this index would get. Returns the leader's connection to it.
fn start_follower(
    folder: &Path,
    number: usize,
    mode: Mode,
    options: Options,
) -> Result<(TcpStream, Pinned<()>)> {
    let folder = folder.join(format!("baseline-follower-{number}"));
    fs::create_dir_all(&folder)?;
    let file = disk::open(&folder, options.file_bytes)?;

    let (leader_end, follower_end) = socket_pair()?;
    let core = all_cores().iter().copied().cycle().nth(number).unwrap_or(0);
    let follower = Pinned::start(core, move || server::follow(follower_end, &file, mode, &options));
    Ok((leader_end, follower))
}

/// Both ends of a TCP connection over loopback, with Nagle's algorithm turned off.
fn socket_pair() -> Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let client = TcpStream::connect(listener.local_addr()?)?;
    let (server, _) = listener.accept()?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

/// A thread pinned to one core.
struct Pinned<T>(JoinHandle<Result<T>>);

impl<T: Send + 'static> Pinned<T> {
    fn start(core: usize, work: impl FnOnce() -> Result<T> + Send + 'static) -> Self {
        Self(thread::spawn(move || {
            os::pin_to(core)?;
            work()
        }))
    }

    fn join(self) -> Result<T> {
        self.0.join().unwrap_or_else(|_| bail!("a thread of the baseline panicked"))
    }
}

/// Times round trips over loopback to the broker's core. No request can be faster than this.
pub fn round_trip(options: &Options) -> Result<Latencies> {
    let ((client, server), span) = (socket_pair()?, options.span);
    let echo = Pinned::start(options.cores.broker, move || Ok(probe::echo(server)?));
    let load = Pinned::start(options.cores.load, move || {
        after_warm_up(span, |time| probe::round_trips(&client, time))
    });
    echo.join().and(load.join())
}

/// Runs `measure` for the span's warm-up, and then for its measured time. Returns the second run's samples.
fn after_warm_up(
    span: Span,
    mut measure: impl FnMut(Duration) -> std::io::Result<Vec<u64>>,
) -> Result<Latencies> {
    measure(span.warm_up)?;
    let mut latencies = Latencies::default();
    measure(span.measured)?.into_iter().for_each(|ns| latencies.record(Duration::from_nanos(ns)));
    Ok(latencies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bare_loop_acknowledges_everything_in_every_mode_and_shape() {
        run_every_mode_and_shape(io::backend(), 1);
    }

    #[test]
    fn the_replicated_bare_loop_acknowledges_everything_in_every_mode_and_shape() {
        run_every_mode_and_shape(io::backend(), 3);
    }

    #[test]
    fn record_that_is_larger_than_one_socket_read_is_acknowledged() {
        let Some(folder) = corelog_testhost::real_directory() else { return };
        let options = Options { replicas: 3, file_bytes: 8 << 20, ..Options::seconds(0.1) };
        let shape = Shape { record_bytes: 900_000, ..Shape::closed("the largest records", 2, 3) };
        assert!(
            run_loop(folder.path(), Mode::Durable, &shape, &options).unwrap().batches_in_all > 0
        );
    }

    #[test]
    fn every_follower_writes_the_batches_to_its_own_file() {
        let Some(folder) = corelog_testhost::real_directory() else { return };
        let options = Options { replicas: 3, file_bytes: 8 << 20, ..Options::seconds(0.1) };
        run_loop(folder.path(), Mode::Durable, &Shape::ONE_AT_A_TIME, &options).unwrap();

        let batch = load::wire::batch(1, Shape::ONE_AT_A_TIME.record_bytes);
        for replica in [".", "baseline-follower-1", "baseline-follower-2"] {
            let log = fs::read(folder.path().join(replica).join("baseline.data")).unwrap();
            assert!(log[..4096].windows(batch.len()).any(|bytes| bytes == batch), "{replica}");
        }
    }

    #[test]
    fn the_bare_loop_works_without_io_uring() {
        run_every_mode_and_shape(IoBackend::Threads, 1);
        run_every_mode_and_shape(IoBackend::Threads, 3);
    }

    fn run_every_mode_and_shape(backend: IoBackend, replicas: usize) {
        let Some(folder) = corelog_testhost::real_directory() else { return };
        let options = Options { backend, replicas, file_bytes: 8 << 20, ..Options::seconds(0.1) };
        for mode in [Mode::Memory, Mode::Unflushed, Mode::Durable] {
            for shape in Shape::ALL {
                // The load checks that no acknowledgment is missing or out of order.
                let outcome = run_loop(folder.path(), mode, &shape, &options).unwrap();
                assert!(outcome.batches_in_all > 0, "{mode:?} {shape:?}");
                assert!(outcome.batches <= outcome.batches_in_all);
                assert_eq!(outcome.latencies.count(), outcome.batches);
            }
        }
    }

    #[test]
    fn the_device_and_the_echo_answer() {
        let Some(folder) = corelog_testhost::real_directory() else { return };
        let mut options = Options::seconds(0.1);
        options.file_bytes = 8 << 20;
        let device = disk::run(folder.path(), &options).unwrap();
        assert!(device.commit.count() > 0);
        assert!(device.bandwidth.iter().all(|(_, rate)| *rate > 0.0));
        assert!(disk::new_file_rate(folder.path(), 8 << 20, &options).unwrap() > 0.0);
        assert!(round_trip(&options).unwrap().count() > 0);
    }
}
