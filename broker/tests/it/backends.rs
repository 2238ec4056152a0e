//! Tests that a broker behaves the same on the io_uring and thread backends: it writes the same files, and handles a
//! failing disk in the same way.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::time::Duration;

use corelog::{Client, Error, Record};
use corelog_broker::Broker;
use corelog_broker::config::{FlushMethod, IoChoice};

use crate::support::{PATIENCE, eventually, has_io_uring, real_directory, small_config};

fn start(directory: &Path, io: IoChoice) -> (Broker, Client) {
    let mut config = small_config(directory);
    config.runtime.io = io;
    // A descriptor that replaces one with `O_DSYNC` would get no fsync.
    config.log.flush = FlushMethod::Fdatasync;
    let broker = Broker::start(config).expect("it starts");
    let client = Client::builder().address(broker.address()).connect().expect("a client");

    let name = if io == IoChoice::Threads { "threads" } else { "io_uring" };
    assert_eq!(client.admin().status("").unwrap().io_backend(), Some(name));
    (broker, client)
}

fn send(client: &Client, value: &[u8]) -> Result<(), Error> {
    client.producer().send(&Record::to("orders").value(value))?.wait().map(drop)
}

fn read_all(client: &Client) -> Vec<Vec<u8>> {
    let records = client.read_to_end("orders").unwrap();
    records.map(|record| record.unwrap().value().unwrap().to_vec()).collect()
}

#[test]
fn each_backend_reads_what_the_other_has_written_before_a_crash() {
    let Some(directory) = real_directory().filter(|_| has_io_uring()) else { return };
    let mut sent: Vec<Vec<u8>> = Vec::new();
    for io in [IoChoice::IoUring, IoChoice::Threads, IoChoice::IoUring] {
        let (broker, client) = start(directory.path(), io);
        if sent.is_empty() {
            client.admin().create_topic("orders", 1).unwrap();
        }
        assert!(read_all(&client) == sent, "{io:?}");

        // More than a segment.
        for bytes in [10, 900_000].repeat(6) {
            let value = vec![sent.len() as u8; bytes];
            send(&client, &value).unwrap();
            sent.push(value);
        }
        broker.abort();
    }
}

/// Points the descriptors of all segments with records, and of the redo journals, at `device`, so that the kernel itself fails the broker's calls.
fn replace_segments(directory: &Path, device: &File) {
    let lanes = directory.canonicalize().unwrap().join("lanes");
    for entry in fs::read_dir("/proc/self/fd").unwrap().flatten() {
        let path = fs::read_link(entry.path()).unwrap_or_default();
        let is_segment = path.extension().is_some_and(|extension| extension == "seg");
        // Lane 0 has the metadata.
        let has_records =
            is_segment && path.starts_with(&lanes) && !path.starts_with(lanes.join("0"));
        if has_records || path.starts_with(lanes.with_file_name("redo")) {
            let number = entry.file_name().to_str().unwrap().parse().unwrap();
            // SAFETY: the broker keeps these files open until they are removed, so the number still has the same owner.
            assert_eq!(unsafe { libc::dup3(device.as_raw_fd(), number, libc::O_CLOEXEC) }, number);
        }
    }
}

fn assert_failure_is_never_acknowledged(device: &File) {
    for io in [IoChoice::Threads].into_iter().chain(has_io_uring().then_some(IoChoice::IoUring)) {
        let Some(directory) = real_directory() else { return };
        let (broker, client) = start(directory.path(), io);
        client.admin().create_topic("orders", 1).unwrap();
        send(&client, b"before").unwrap();

        replace_segments(directory.path(), device);
        let impatient =
            Client::builder().address(broker.address()).delivery_timeout(Duration::from_secs(1));
        let impatient = impatient.connect().unwrap();
        eventually(PATIENCE, || {
            send(&impatient, b"lost").expect_err("not durable");
            (broker.counters().total("failures") > 0).then_some(()).ok_or("the log has not failed")
        });
        send(&impatient, b"refused").expect_err("the log stays failed");
        broker.abort();

        let (_broker, client) = start(directory.path(), io);
        send(&client, b"after").unwrap();
        assert_eq!(read_all(&client), [&b"before"[..], b"after"], "{io:?}");
    }
}

#[test]
fn failed_write_fails_the_log_until_a_restart() {
    // The file is open read-only, so a write fails but an fsync would succeed.
    assert_failure_is_never_acknowledged(&File::open(std::env::current_exe().unwrap()).unwrap());
}

#[test]
fn failed_flush_fails_the_log_until_a_restart() {
    // This device accepts every write, but fails an fsync.
    assert_failure_is_never_acknowledged(&File::options().write(true).open("/dev/null").unwrap());
}
