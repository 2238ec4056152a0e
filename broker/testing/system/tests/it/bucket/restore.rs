//! Clusters that lose all their disks, and are restored from their bucket.

use std::path::Path;

use anyhow::Result;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::faults::Injector;

use crate::support::bank::Bank;
use crate::support::minio::MinIo;
use crate::support::shell::Shell;
use crate::support::{corelogd, in_folder, scaled, seed};

const CHECKPOINT: &str = "corelog bucket checkpoint --wait 3m";

/// Needs kcat.
#[test]
fn minio_keeps_evicted_records_a_deleted_topic_and_a_lost_cluster() -> Result<()> {
    in_folder(|folder| {
        let mut store = MinIo::running(folder)?;
        let url = store.url("cluster");
        let (mut brokers, shell) = prepare(&folder.join("cluster"), 3, &store)?;
        brokers.start_all()?;
        shell.retry("corelog topic create orders --partitions 6 --if-missing")?;
        shell.run("corelog topic create prices --policy compact; corelog topic create mistake")?;
        produce(&shell, "orders", 1, 3_000)?;
        produce(&shell, "prices", 1, 50)?;
        produce(&shell, "mistake", 1, 50)?;

        let attach = "corelog bucket attach --local-retention 1s --yes --wait 3m";
        shell.expect_refusal(&format!("{attach} s3://no-such-bucket"), "no-such-bucket")?;
        shell.run(&format!("{attach} {url}; {CHECKPOINT}"))?;

        println!("producers go on without the bucket");
        store.kill()?;
        produce(&shell, "orders", 3_001, 6_000)?;
        store.start()?;
        shell.run(CHECKPOINT)?;

        println!("consumers read evicted records");
        await_activity(&shell, "evicted_partitions", 6)?;
        brokers.kill(0)?;
        brokers.start(0)?;
        verify(&shell, "orders", 6_000)?;
        await_activity(&shell, "get_bytes", 10_000_000)?;
        shell.run("corelog bucket verify --wait 3m")?;

        println!("a deleted topic comes back");
        shell.run(&format!("corelog topic delete mistake --yes; {CHECKPOINT}"))?;
        let (mut side, beside) = prepare(&folder.join("side"), 1, &store)?;
        beside.run(&format!("corelogd restore {url} --data 1/data --read-only --topic mistake"))?;
        side.start_all()?;
        beside.retry("corelog topic describe mistake")?;
        let source = side.addresses()[0];
        shell.run(&format!("corelog topic copy mistake --from {source}; {CHECKPOINT}"))?;

        println!("all brokers are lost");
        drop((brokers, side));
        let (mut restored, shell) = prepare(&folder.join("restored"), 1, &store)?;
        let with_wrong_key = format!("AWS_SECRET_ACCESS_KEY=wrong corelogd restore {url} --list");
        shell.expect_refusal(&with_wrong_key, "SignatureDoesNotMatch")?;
        // The search for secrets below covers this error too.
        shell.run(&format!("{with_wrong_key} 2>refusal.log || true"))?;
        shell.run(&format!("corelogd restore {url} --data 1/data --take-over"))?;
        restored.start_all()?;
        produce(&shell, "orders", 6_001, 6_100)?;
        shell.run(CHECKPOINT)?;
        for (topic, last) in [("orders", 6_100), ("prices", 50), ("mistake", 50)] {
            verify(&shell, topic, last)?;
        }

        for (_, secret) in store.variables().iter().filter(|(name, _)| name.contains("KEY")) {
            shell.expect_nowhere(secret, ". ../cluster ../side")?;
        }
        Ok(())
    })
}

#[test]
fn bank_outlives_repeated_losses_of_all_disks() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(1);
        config.log.segment_bytes = 4 << 20;
        let mut brokers = Brokers::running(corelogd(), folder, 3, &config)?;
        let shell = Shell::new(&brokers);
        let mut banks = Bank::open_both(&shell)?;
        shell.run(
            "corelog bucket attach file://$PWD/bucket --local-retention 1s --point-interval 2s \
             --keep-points 20s --yes --wait 3m",
        )?;

        let mut injector = Injector::new(seed());
        for round in 0..scaled(1, 2, 20) {
            println!("round {round}");
            banks.iter_mut().try_for_each(|bank| bank.send(20))?;
            shell.run(CHECKPOINT)?;
            banks.iter_mut().try_for_each(|bank| bank.send_without_promise(20))?;
            injector.sleep(0..=3000);

            (0..3).try_for_each(|at| brokers.kill(at))?;
            shell.run("rm -rf [1-3]/data joining")?;
            shell.run("corelogd restore file://$PWD/bucket --data 1/data --take-over")?;
            grow_restored_broker(&mut brokers, &shell)?;

            // The old workers have had their chance to commit half a transfer.
            banks.iter_mut().try_for_each(Bank::replace_worker)?;
            banks.iter_mut().try_for_each(Bank::verify)?;
        }
        shell.run(&format!("{CHECKPOINT}; corelog bucket verify --wait 3m")).map(drop)
    })
}

/// Starts the first broker on its restored directory, and lets the other two join it.
fn grow_restored_broker(brokers: &mut Brokers, shell: &Shell) -> Result<()> {
    let [first, second, third] = [0, 1, 2].map(|at| brokers.network.address(at));
    let settings = format!(
        "listen = '{first}'\ndata = ['data']\nshards = 1\n\
         [admin]\nlisten = 'off'\n[kafka]\nlisten = 'off'\n[log]\nsegment_bytes = 4194304\n"
    );
    std::fs::write(shell.path("1/corelogd.toml"), settings)?;
    shell.run(&format!("cd 1; corelogd add-brokers {second} {third} --folder ../joining"))?;

    for (at, folder) in [".", "../joining/broker-2", "../joining/broker-3"].iter().enumerate() {
        brokers.set_command_line(at, &format!("corelogd --config {folder}/corelogd.toml"));
    }
    brokers.start_all()?;
    shell.retry("corelog cluster replicas 3 --yes").map(drop)
}

/// Prepares brokers with small segments, and a terminal. Both have the keys of the store.
pub fn prepare(folder: &Path, count: usize, store: &MinIo) -> Result<(Brokers, Shell)> {
    std::fs::create_dir_all(folder)?;
    let mut config = base_config(1);
    config.log.segment_bytes = 4 << 20;
    let mut brokers = Brokers::new(corelogd(), folder, count, &config)?;
    brokers.open_kafka_ports()?;
    (0..count).for_each(|at| brokers.set_variables(at, &store.variables()));

    let mut shell = Shell::new(&brokers);
    store.variables().iter().for_each(|(name, value)| shell.set(name, value));
    Ok((brokers, shell))
}

/// Sends numbered 10 KB records, with their numbers as keys.
fn produce(shell: &Shell, topic: &str, first: u32, last: u32) -> Result<()> {
    shell.run(&format!(
        "paste -d : <(seq {first} {last}) <(seq -f %-10000.0f {first} {last}) |
            corelog produce {topic} --key-separator :"
    ))?;
    Ok(())
}

fn verify(shell: &Shell, topic: &str, last: u32) -> Result<()> {
    shell.retry(&format!("corelog topic describe {topic}"))?;
    for reader in ["corelog consume --timeout 3m", "kcat -b $KAFKA -C -o beginning -e -q -t"] {
        shell.run(&format!("{reader} {topic} | sort -n | cmp - <(seq -f %-10000.0f {last})"))?;
    }
    Ok(())
}

fn await_activity(shell: &Shell, counter: &str, least: u64) -> Result<()> {
    shell.await_json("corelog bucket status", |status| {
        status["activity"][counter].as_u64().is_some_and(|value| value >= least)
    })
}
