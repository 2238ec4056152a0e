//! The life cycle of one cluster, starting from the README's first broker, which has no config file.

use anyhow::{Context, Result, ensure};

use super::{STATUS, await_healed, grow_to_three, start_added};
use crate::support::hosts::{Hosts, manual};
use crate::support::in_folder;
use crate::support::shell::Shell;

/// The hosts share one machine, and the test cannot wait a quarter of an hour for a dead broker.
const SETTINGS: [(&str, &str); 3] = [
    ("CORELOG_SHARDS", "1"),
    ("CORELOG_LOG_SEGMENT_BYTES", "8MiB"),
    ("CORELOG_CLUSTER_REPLACE_AFTER_MS", "15000"),
];

#[test]
fn first_broker_is_secured_grown_healed_and_upgraded() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = Hosts::new(folder, &SETTINGS)?;
        let mut terminal = Shell::on_host(&hosts.brokers, 0);
        let readme = manual("Quick start", 1)?;
        let start = &readme[readme.find("corelogd ").context("the README starts no broker")?..];
        hosts.launch(1, start)?;
        terminal.retry("corelog topic create orders --partitions 4")?;
        write_and_verify(&terminal, 0)?;

        terminal.run(&manual("Secure an existing cluster", 1)?)?;
        terminal.set("CORELOG_PROFILE", "admin.profile");
        hosts.log_in("1/admin.profile")?;
        hosts.launch(1, &format!("{start} --config corelogd.toml"))?;
        terminal.retry("corelog topic list")?;
        write_and_verify(&terminal, 1)?;

        grow_to_three(&mut hosts)?;
        write_and_verify(&terminal, 2)?;

        // An application on another host has nothing but its profile.
        terminal.run("corelog user add shop --consume orders >../6/shop.profile")?;
        let records = hosts.run_on(6, "corelog --profile shop.profile consume orders")?;
        ensure!(records.lines().count() == 300, "the application misses records");

        hosts.run_on(1, &manual("Add a broker", 1)?)?;
        start_added(&mut hosts, 1, &[4])?;
        await_healed(&hosts, &[1, 2, 3, 4])?;
        write_and_verify(&terminal, 3)?;

        hosts.kill(2)?;
        await_healed(&hosts, &[1, 3, 4])?;
        terminal.run(&manual("Let the cluster heal itself", 1)?)?;
        terminal.run("corelog cluster remove 2 --yes")?;
        write_and_verify(&terminal, 4)?;

        terminal.rolling_restart(&manual("Restart brokers", 1)?, &mut hosts.brokers)?;
        terminal.run(&manual("Upgrade", 1)?)?;
        write_and_verify(&terminal, 5)?;
        terminal.retry(STATUS).map(drop)
    })
}

/// Produces 100 more numbers, and checks that every number so far is present exactly once.
fn write_and_verify(terminal: &Shell, stage: u32) -> Result<()> {
    let first = 100 * stage;
    let last = first + 99;
    terminal.run(&format!("seq {first} {last} | corelog produce orders"))?;
    terminal.run(&format!("corelog consume orders | sort -n | diff - <(seq 0 {last})")).map(drop)
}
