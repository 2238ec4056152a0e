//! `corelogd` with a low open file limit.

use std::io::{BufRead, BufReader};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command};

use corelog::{Client, Record};
use corelog_broker::fatal::FatalReason;
use rustix::process::{Resource, Rlimit, setrlimit};

use super::{corelogd, refusal, write_config};
use crate::support::real_directory;

fn with_limit(directory: &Path, files: u64) -> Command {
    limited(corelogd(&write_config(directory, "log.segment_bytes = 65536")), files)
}

fn limited(mut command: Command, files: u64) -> Command {
    let limit = Rlimit { current: Some(files), maximum: Some(files) };
    // SAFETY: the closure makes one system call, and allocates nothing.
    unsafe { command.pre_exec(move || Ok(setrlimit(Resource::Nofile, limit)?)) };
    command
}

struct Running(Child);

impl Running {
    fn start(directory: &Path) -> (Self, Client) {
        let mut broker = Self(with_limit(directory, 96).spawn().unwrap());
        let mut line = String::new();
        BufReader::new(broker.0.stdout.as_mut().unwrap()).read_line(&mut line).unwrap();
        (broker, Client::builder().address(line.split(' ').nth(3).unwrap()).connect().unwrap())
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

#[test]
fn broker_with_more_segments_than_descriptors_serves_restarts_and_is_recovered() {
    let Some(directory) = real_directory() else { return };
    let values: Vec<_> = (0..200).map(|number| vec![number; 50_000]).collect();
    let read = |client: &Client| -> Vec<_> {
        let records = client.read_to_end("orders").unwrap();
        records.map(|record| record.unwrap().value().unwrap().to_vec()).collect()
    };

    let (broker, client) = Running::start(directory.path());
    client.admin().create_topic("orders", 1).unwrap();
    for value in &values {
        client.producer().send(&Record::to("orders").value(value)).unwrap().wait().unwrap();
    }
    assert!(read(&client) == values);
    drop((client, broker));

    let (broker, client) = Running::start(directory.path());
    assert!(read(&client) == values);
    drop((client, broker));

    let mut recover = limited(Command::new(env!("CARGO_BIN_EXE_corelogd")), 64);
    let output =
        recover.args(["recover", "--yes"]).arg(directory.path().join("data")).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let (_broker, client) = Running::start(directory.path());
    assert!(read(&client) == values);
}

#[test]
fn limit_that_is_too_low_for_a_shard_is_named() {
    let Some(directory) = real_directory() else { return };
    let output = with_limit(directory.path(), 24).output().unwrap();
    assert!(refusal(&output, FatalReason::Cores).contains("open file limit"));
}
