//! Runs the manual's commands for growth, self-healing and recovery verbatim, on secured brokers. Needs root and kcat.

mod disks;
mod life;

use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use corelog_rig::faults::{Fault, Injector};
use corelog_rig::os;
use serde_json::Value;

use crate::support::hosts::{Hosts, manual};
use crate::support::mixed_load::MixedLoad;
use crate::support::shell::{elements, is_caught_up, replicas};
use crate::support::{in_folder, scaled, seed};

const GROW: &str = "Grow from one broker to three";
const STATUS: &str = "corelog cluster status --all";
const START: &str = "corelogd --config corelogd.toml";
const LOAD_PAUSE: Duration = Duration::from_millis(300);

const FIRST_SETTINGS: &str = "listen = '10.0.0.1:7420'
data = ['data']
shards = 1
free_bytes_min = 0
[log]
segment_bytes = 8388608
lanes_per_shard = 2
";

#[test]
fn copies_change_under_load_and_kills() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = start_alone(folder, &[])?;
        let load = MixedLoad::start(&hosts.operator, LOAD_PAUSE)?;
        grow_to_three(&mut hosts)?;

        println!("broker 1 loses its disk, and three brokers join");
        hosts.kill(1)?;
        hosts.run_on(1, "rm -r data")?;
        load.await_progress()?;
        unpack_settings(&mut hosts, 2)?;
        hosts.run_on(2, &manual("Add a broker", 1)?)?;
        hosts.run_on(2, "corelogd add-brokers 10.0.0.6")?;
        start_added(&mut hosts, 2, &[4, 5, 6])?;
        hosts.operator.run("corelog cluster remove 1 --yes")?;
        hosts.follow("Add a broker", 2)?;
        hosts.follow("Change the replication factor", 2)?;

        let to_five = manual("Change the replication factor", 1)?;
        let mut injector = Injector::new(seed());
        let mut kills = 0;
        while kills < scaled(1, 6, 50) {
            for (line, copies) in [(&*to_five, 5), ("corelog cluster replicas 3 --yes", 3)] {
                kills += retry_through_kills(&mut hosts, &mut injector, line)?;
                await_copies(&hosts, copies)?;
            }
        }
        println!("{kills} kills during the changes");

        load.stop()?.verify(&hosts.operator)?;
        hosts.operator.retry(STATUS)?;
        hosts.follow("Upgrade", 1)?;
        hosts.brokers.check()
    })
}

#[test]
fn cluster_heals_itself_under_load() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = start_alone(folder, &[("CORELOG_CLUSTER_REPLACE_AFTER_MS", "10000")])?;
        let load = MixedLoad::start(&hosts.operator, LOAD_PAUSE)?;
        grow_to_three(&mut hosts)?;
        hosts.run_on(1, &manual("Add a broker", 1)?)?;
        start_added(&mut hosts, 1, &[4, 5])?;
        await_healed(&hosts, &[1, 2, 3, 4, 5])?;
        hosts.follow("Let the cluster heal itself", 1)?;

        println!("brokers 1 and 2 die for good");
        hosts.kill(1)?;
        await_healed(&hosts, &[2, 3, 4, 5])?;
        hosts.kill(2)?;
        await_healed(&hosts, &[3, 4, 5])?;

        // A broker with an empty disk knows only the brokers in its config file. Broker 3's file lists only itself and
        // the two dead brokers.
        println!("broker 5 returns with an empty disk");
        hosts.kill(5)?;
        hosts.run_on(5, "rm -r data")?;
        hosts.restart(5)?;
        await_healed(&hosts, &[3, 4, 5])?;

        println!("broker 6 joins");
        unpack_settings(&mut hosts, 4)?;
        hosts.run_on(4, "corelogd add-brokers 10.0.0.6")?;
        start_added(&mut hosts, 4, &[6])?;
        await_healed(&hosts, &[3, 4, 5, 6])?;

        await_copies(&hosts, 3)?;
        load.stop()?.verify(&hosts.operator)?;
        hosts.brokers.check()
    })
}

#[test]
fn last_copy_becomes_a_cluster_of_its_own() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = start_alone(folder, &[])?;
        let load = MixedLoad::start(&hosts.operator, LOAD_PAUSE)?;
        grow_to_three(&mut hosts)?;
        let acknowledged = load.stop()?;

        // The last records are only guaranteed to be on a quorum, and the status is up to a second old.
        thread::sleep(Duration::from_secs(2));
        let has_everything = |status: &Value| replicas(status).all(|copy| copy["behind"] == 0);
        hosts.operator.await_json(STATUS, has_everything)?;
        (1..=3).try_for_each(|host| hosts.kill(host))?;

        hosts.run_on(1, &manual("Inspect the files of a stopped broker", 2)?)?;
        hosts.run_on(1, &manual("Some disks are left", 1)?)?;
        edit_settings(&hosts, "1", |settings| _ = settings.remove("cluster"))?;
        hosts.restart(1)?;
        let mut operator = hosts.operator.clone();
        operator.set("CORELOG_BROKER", &hosts.localize("10.0.0.1:7420"));
        operator.retry(STATUS)?;
        acknowledged.verify(&operator)?;

        operator.run("corelog topic create copy --partitions 6")?;
        operator.run("corelog produce copy --format json --keep-partition --file 1/orders.json")?;
        let read = |topic| {
            operator.run(&format!("corelog consume {topic} --with partition,offset | sort"))
        };
        ensure!(read("copy")? == read("orders")?, "the export differs from the topic");

        hosts.launch(2, &manual(GROW, 2)?)?;
        operator.retry("grep 'not part of a cluster' 2/corelogd.log")?;
        let status = operator.run(STATUS)?;
        ensure!(!status.contains(&hosts.localize("10.0.0.2")), "an old broker joined: {status}");
        Ok(())
    })
}

/// Starts a secured broker without a cluster on host 1.
fn start_alone(folder: &Path, variables: &[(&str, &str)]) -> Result<Hosts> {
    let mut hosts = Hosts::new(folder, variables)?;
    std::fs::write(folder.join("1/corelogd.toml"), hosts.localize(FIRST_SETTINGS))?;
    hosts.run_on(1, &manual("Secure an existing cluster", 1)?)?;
    hosts.log_in("1/admin.profile")?;
    hosts.launch(1, START)?;
    hosts.await_service(1)?;
    Ok(hosts)
}

fn grow_to_three(hosts: &mut Hosts) -> Result<()> {
    hosts.run_on(1, &manual(GROW, 1)?)?;
    hosts.restart(1)?;
    start_added(hosts, 1, &[2, 3])?;
    hosts.operator.await_json(STATUS, |status| {
        let alive = elements(&status["brokers"]).filter(|broker| broker["alive"] == true);
        alive.count() == 3 && status.to_string().contains("too_few_replicas")
    })?;
    hosts.follow(GROW, 3)?;
    hosts.operator.retry(STATUS).map(drop)
}

/// Starts the brokers whose folders `corelogd add-brokers` has written on the host `from`.
fn start_added(hosts: &mut Hosts, from: usize, added: &[usize]) -> Result<()> {
    for &host in added {
        hosts.operator.run(&format!("mv {from}/broker-{host} {host}/"))?;
        hosts.launch(host, &manual(GROW, 2)?.replace("broker-2", &format!("broker-{host}")))?;
    }
    added.iter().try_for_each(|&host| hosts.await_service(host))
}

/// Copies the files of an added broker to the path where the manual's later commands expect them.
fn unpack_settings(hosts: &mut Hosts, host: usize) -> Result<()> {
    hosts.brokers.set_command_line(host - 1, START);
    hosts.run_on(host, &format!("cp -a broker-{host}/* .")).map(drop)
}

/// Edits `corelogd.toml` in one of the operator's folders.
fn edit_settings(hosts: &Hosts, folder: &str, edit: impl FnOnce(&mut toml::Table)) -> Result<()> {
    let path = hosts.operator.path(folder).join("corelogd.toml");
    let mut settings = std::fs::read_to_string(&path)?.parse()?;
    edit(&mut settings);
    Ok(std::fs::write(path, settings.to_string())?)
}

/// Retries a command line until it succeeds, while brokers 2 to 6 are killed at random. Returns the number of kills.
fn retry_through_kills(hosts: &mut Hosts, injector: &mut Injector, line: &str) -> Result<u32> {
    let operator = hosts.operator.clone();
    thread::scope(|scope| {
        let command = scope.spawn(|| operator.retry(line));
        let mut kills = 0;
        while kills == 0 || !command.is_finished() {
            let host = 2 + injector.random.below(5) as usize;
            injector.sleep(0..=3000);
            injector.inflict(&mut hosts.brokers, Fault::Kill, host - 1)?;
            hosts.await_service(host)?;
            kills += 1;
        }
        os::join(command).map(|_| kills)
    })
}

fn await_copies(hosts: &Hosts, copies: u64) -> Result<()> {
    hosts.operator.await_json("corelog topic describe orders", |topic| topic["replicas"] == copies)
}

/// Waits until exactly these brokers have replicas, all are caught up, and self-healing has nothing left to do.
fn await_healed(hosts: &Hosts, brokers: &[u64]) -> Result<()> {
    hosts.operator.await_json(STATUS, |status| {
        let mut holders: Vec<_> =
            replicas(status).filter_map(|replica| replica["broker"].as_u64()).collect();
        holders.sort_unstable();
        holders.dedup();

        let is_moving =
            elements(&status["lanes"]).any(|lane| elements(&lane["adding"]).count() > 0);
        let is_idle = status["healing"]["state"] == "idle";
        holders == brokers && is_caught_up(status) && is_idle && !is_moving
    })
}
