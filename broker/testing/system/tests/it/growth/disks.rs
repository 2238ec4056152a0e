//! Disks that fill up, are added, drained and lost; and the erasure of a topic from all of them.

use anyhow::{Context, Result, ensure};
use corelog_rig::brokers::Volume;
use corelog_rig::os;

use super::{STATUS, edit_settings, grow_to_three, start_added, start_alone};
use crate::support::hosts::{Hosts, manual};
use crate::support::{in_folder, scaled};

#[test]
fn second_disk_relieves_a_full_one_and_replaces_it() -> Result<()> {
    in_folder(|folder| {
        os::keep_mounts()?;
        let _volume = Volume::mount(&folder.join("1/data"), 400 << 20)?;
        let mut hosts = start_alone(folder, &[])?;
        let operator = hosts.operator.clone();
        operator.run("corelog topic create orders --partitions 2")?;
        let fill = format!("{} | corelog produce orders --timeout 5s", records("order", 5_000));
        operator.expect_refusal(&fill, "full")?;
        let stored = count_orders(&hosts)?;

        edit_settings(&hosts, "1", |settings| settings["shards"] = 2.into())?;
        restart_with_disks(&mut hosts, 1, &["data", "second"])?;
        operator.retry("echo record | corelog produce orders --timeout 2s")?;
        hosts.follow("Add a disk", 1)?;
        operator.run("corelog cluster drain 1 --disk 0")?;
        operator.await_megabytes("1/data/lanes/[1-9]*", 1)?;

        restart_with_disks(&mut hosts, 1, &["second", "data"])?;
        restart_with_disks(&mut hosts, 1, &["second"])?;
        operator.retry(STATUS)?;
        ensure!(count_orders(&hosts)? > stored, "records are missing");
        Ok(())
    })
}

#[test]
fn erasure_and_moves_leave_no_bytes_behind() -> Result<()> {
    in_folder(|folder| {
        let mut hosts = start_alone(folder, &[])?;
        let operator = hosts.operator.clone();
        restart_with_disks(&mut hosts, 1, &["data", "second"])?;
        grow_to_three(&mut hosts)?;

        // The records of both topics alternate in the files of one lane.
        operator.run("corelog topic create orders --partitions 1")?;
        operator.run("corelog topic create customers --partitions 1 --beside orders")?;
        let portion = scaled(20, 50, 500);
        for topic in ["orders", "customers"].repeat(10) {
            let records = records(&format!("marked-{topic}"), portion);
            operator.run(&format!("{records} | corelog produce {topic}"))?;
        }
        operator.run("grep --recursive --quiet marked-customers 1")?;
        hosts.follow("Erase a topic", 1)?;
        operator.expect_nowhere("marked-customers", "[1-3]")?;

        println!("one disk is drained, and one is lost");
        let orders = operator.json("corelog topic describe orders")?;
        let lane = orders["places"][0]["lane"].as_u64().context("orders has no lane")?;
        operator.run(&format!("corelog cluster move --lane {lane} --disk 2/1"))?;
        hosts.follow("Remove or replace a disk", 1)?;
        operator.run(&format!("corelog cluster move --lane {lane} --disk 3/1"))?;
        hosts.kill(3)?;
        hosts.run_on(3, "rm -r second")?;
        restart_with_disks(&mut hosts, 3, &["data"])?;
        operator.await_json(STATUS, |status| status.to_string().contains("disk 1 of broker 3"))?;
        operator.run("corelog cluster drain 3 --disk 1")?;
        operator.retry(STATUS)?;

        println!("a replica moves to a new broker");
        hosts.run_on(1, &manual("Add a broker", 1)?)?;
        start_added(&mut hosts, 1, &[4])?;
        operator.run(&format!("corelog cluster transfer --lane {lane} --to 2"))?;
        let files = format!("1/*/lanes/{lane}");
        let megabytes = operator.megabytes(&files)?;
        operator.run(&format!("corelog cluster move --lane {lane} --replicas 2,3,4"))?;
        operator.await_megabytes(&files, megabytes / 20)?;
        operator.run(&format!("corelog cluster transfer --lane {lane} --to 3"))?;
        ensure!(count_orders(&hosts)? == 10 * portion, "records are missing");
        Ok(())
    })
}

/// A command that prints 100 KB records that start with `mark`.
fn records(mark: &str, count: u64) -> String {
    format!("printf '{mark}%0100000d\\n' $(seq {count})")
}

fn count_orders(hosts: &Hosts) -> Result<u64> {
    Ok(hosts.operator.run("corelog consume orders | wc --lines")?.trim().parse()?)
}

fn restart_with_disks(hosts: &mut Hosts, host: usize, disks: &[&str]) -> Result<()> {
    let folder = if host == 1 { "1".into() } else { format!("{host}/broker-{host}") };
    edit_settings(hosts, &folder, |settings| settings["data"] = disks.to_vec().into())?;
    hosts.restart(host)
}
