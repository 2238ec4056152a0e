//! A disk that does a short write, or hangs. `broker/tests/it/backends.rs` covers failed writes and fsyncs.

use std::path::PathBuf;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use corelog_protocol::Durability;
use corelog_rig::brokers::Brokers;
use corelog_rig::os;
use corelog_rig::rounds::counter;

use super::{DataFiles, Producer, VOLUME_BYTES, on_both_backends, start, stored};

const BLOCK: u64 = 4096;

#[test]
fn short_write_of_a_small_commit_is_not_acknowledged() -> Result<()> {
    on_both_backends(|brokers| cut_a_write_short(brokers, 6_000))
}

#[test]
fn short_write_of_a_large_commit_is_not_acknowledged() -> Result<()> {
    on_both_backends(|brokers| cut_a_write_short(brokers, 600_000))
}

/// The kernel does a short write when it reaches the process's file size limit.
fn cut_a_write_short(brokers: &mut Brokers, value_bytes: usize) -> Result<()> {
    // The first startup leaves the configuration file behind. A write that begins beyond the limit also raises SIGXFSZ.
    start(brokers)?;
    brokers.stop(0)?;
    brokers.set_command_line(0, "env --ignore-signal=XFSZ corelogd --config corelogd.toml");
    let producer = Producer::connect(&start(brokers)?, 0)?;
    let data = brokers.config(0).data[0].clone();

    // This record is large enough to keep the broker's own log below the limit.
    let before = ".".repeat(50_000) + "the first record";
    producer.store(&before)?;
    // An idle lane appends an empty write group, which the limit would make fail.
    thread::sleep(Duration::from_secs(3));
    let segments = DataFiles::read(&data)?;
    let first = segments.find("the first record").context("no segment has the first record")?;
    let limit = segments.written_bytes(first.inode).next_multiple_of(BLOCK) + BLOCK;
    let process = brokers.process(0).context("the broker has exited")?;
    os::run(
        Command::new("prlimit").arg(format!("--pid={process}")).arg(format!("--fsize={limit}")),
    )?;

    let answer = producer.store(&format!("torn head{}torn tail", ".".repeat(value_bytes)));
    println!("{:#}", answer.err().context("a torn record is acknowledged")?);
    ensure!(counter(&brokers.addresses(), "log_failures")? > 0, "the log has not failed");
    brokers.kill(0)?;
    let segments = DataFiles::read(&data)?;
    ensure!(segments.find("torn head").is_some(), "the write has failed as a whole");
    ensure!(segments.find("torn tail").is_none(), "the write was complete");

    Producer::connect(&start(brokers)?, 0)?.store("after")?;
    ensure!(stored(brokers)? == [&before, "after"], "other records than the acknowledged ones");
    Ok(())
}

/// Needs root and Linux 6.12. On older kernels, a frozen file system blocks the thread that enters io_uring.
#[test]
fn hanging_disk_holds_back_acknowledgments_but_not_the_shard() -> Result<()> {
    on_both_backends(|brokers| {
        brokers.separate_disks(VOLUME_BYTES)?;
        let target = start(brokers)?;
        let producers: Vec<_> =
            (0..8).map(|number| Producer::connect(&target, number)).collect::<Result<_>>()?;
        producers.iter().try_for_each(|producer| producer.store("before"))?;

        // The shard starts with one write group in flight, and accumulates more and more. Each time, it must respond on
        // a new connection.
        let frozen = Frozen::new(brokers.folder(0).join("disk"))?;
        for (number, producer) in producers.iter().enumerate() {
            let bytes = if number % 3 == 2 { 600_000 } else { 100 };
            producer.send(Durability::QuorumDurable, &".".repeat(bytes))?;
            thread::sleep(Duration::from_millis(200));
            ensure!(counter(&brokers.addresses(), "log_failures")? == 0, "a log has failed");
        }
        for Producer { socket, .. } in &producers {
            socket.set_nonblocking(true)?;
            ensure!(
                os::unless_blocked(|| socket.peek(&mut [0]))?.is_none(),
                "an answer came while the disk hung"
            );
            socket.set_nonblocking(false)?;
        }

        drop(frozen);
        producers.iter().try_for_each(Producer::await_ack)?;
        ensure!(stored(brokers)?.len() == 2 * producers.len(), "records are lost or duplicated");
        brokers.stop(0)
    })
}

/// A file system whose writes hang until this value is dropped.
struct Frozen(PathBuf);

impl Frozen {
    fn new(mount_point: PathBuf) -> Result<Self> {
        // If the folder were not a mount point, `fsfreeze` would freeze the host's file system.
        os::run(Command::new("mountpoint").arg(&mount_point))?;
        os::run(Command::new("fsfreeze").arg("--freeze").arg(&mount_point))?;
        Ok(Self(mount_point))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        _ = os::run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0));
    }
}
