//! Work queues at full size, through the command line.

use std::time::Instant;

use anyhow::{Result, ensure};
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::faults::{Fault, Injector};

use crate::support::shell::{Shell, elements};
use crate::support::{corelogd, in_folder, scaled, seed};

/// Each job consists of its number and its duration in seconds.
const WORKER: &str =
    "corelog queue work jobs -- sh -c 'read -r job seconds; echo $job >>runs; sleep $seconds'";

#[test]
fn each_job_runs_once_through_rolling_restarts_and_kills() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 3, &base_config(1))?;
        let shell = Shell::new(&brokers);
        shell.retry("corelog queue create jobs --deliveries-max 1")?;
        let _workers: Vec<_> =
            (0..20).map(|_| shell.spawn(WORKER, "workers.log")).collect::<Result<_>>()?;

        // Each set has job durations ranging from its maximum down to a millisecond or less.
        let mut sent = 0;
        let mut send_jobs = |seconds_max: f64| {
            let mut jobs = String::new();
            for halvings in 0..30 {
                sent += 1;
                jobs += &format!("{sent} {:.3}\n", seconds_max / 2_f64.powi(halvings));
            }
            shell.feed("corelog queue send jobs", &jobs)
        };

        let mut injector = Injector::new(seed());
        for _ in 0..scaled(1, 1, 10) {
            // The longest job outlasts the default lease.
            send_jobs(scaled(5.0, 40.0, 120.0))?;
            shell.rolling_restart("corelog cluster restart --run ssh", &mut brokers)?;
            for _ in 0..2 {
                send_jobs(10.0)?;
                let at = injector.random.below(3) as usize;
                injector.inflict(&mut brokers, Fault::Kill, at)?;
                shell.retry("corelog cluster status")?;
            }
        }

        await_count(&shell, "jobs", "accepted", sent)?;
        await_count(&shell, "jobs", "rejected", 0)?;
        shell.run(&format!("sort -n runs | diff - <(seq {sent})")).map(drop)
    })
}

#[test]
fn fresh_job_passes_those_that_wait_for_a_retry_a_time_or_their_key() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 1, &base_config(1))?;
        let shell = Shell::new(&brokers);
        let waiting = scaled(20_000, 300_000, 1_000_000);
        shell.retry("corelog queue create retries --leases-max 100000 --lease 10m")?;
        shell.run(&format!(
            "corelog queue create tomorrow
            corelog queue create one-key --order-by-key --lease 1h
            seq -f %0100.0f {waiting} >jobs
            corelog queue send retries --file jobs
            corelog queue send tomorrow --file jobs --delay 1d
            corelog queue send one-key --file jobs --key hot
            corelog queue receive one-key --wait 3m"
        ))?;
        for _ in 0..waiting / 20_000 {
            shell.run(
                "corelog queue receive retries --count 20000 --wait 3m | cut -f 1 |
                    xargs corelog queue ack retries --release=1h",
            )?;
        }
        await_count(&shell, "retries", "retrying", waiting)?;

        expect_fresh_jobs(&shell)?;
        brokers.kill(0)?;
        brokers.start(0)?;
        expect_fresh_jobs(&shell)
    })
}

#[test]
fn finished_jobs_free_their_space_behind_a_delayed_one() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(1);
        config.log.segment_bytes = 8 << 20;
        let brokers = Brokers::running(corelogd(), folder, 1, &config)?;
        let shell = Shell::new(&brokers);
        let jobs = scaled(30_000, 50_000, 200_000);

        shell.retry("corelog queue create jobs")?;
        shell.feed("corelog queue send jobs --delay 45d", "first")?;
        shell.run(&send_large_jobs(jobs))?;
        shell.accept_all_jobs("wc")?;
        await_count(&shell, "jobs", "accepted", jobs)?;

        shell.await_megabytes("1/data", 199)?;
        shell.run("corelog queue peek jobs | grep first").map(drop)
    })
}

/// Needs root.
#[test]
fn workers_free_a_full_disk() -> Result<()> {
    in_folder(|folder| {
        let mut config = base_config(1);
        config.log.segment_bytes = 8 << 20;
        config.free_bytes_min = 64 << 20;
        let mut brokers = Brokers::new(corelogd(), folder, 1, &config)?;
        brokers.separate_disks(500 << 20)?;
        brokers.start_all()?;
        let shell = Shell::new(&brokers);

        shell.retry("corelog queue create jobs")?;
        shell.expect_refusal(&format!("{} --timeout 5s", send_large_jobs(60_000)), "full")?;
        shell.accept_all_jobs("wc")?;

        shell.retry("echo one | corelog queue send jobs --timeout 2s")?;
        shell.run(&send_large_jobs(20_000)).map(drop)
    })
}

fn expect_fresh_jobs(shell: &Shell) -> Result<()> {
    for topic in ["retries", "tomorrow", "one-key"] {
        let began = Instant::now();
        shell.feed(&format!("corelog queue send {topic} --key other"), "fresh")?;
        let job = shell.run(&format!("corelog queue receive {topic} --accept --wait 3m"))?;
        ensure!(job == "fresh\n", "{topic} has delivered `{job}`");
        println!("{topic}: the fresh job came after {:.0?}", began.elapsed());
    }
    Ok(())
}

/// A command that sends 10 KB jobs.
fn send_large_jobs(count: u64) -> String {
    format!("seq -f %010000.0f {count} | corelog queue send jobs")
}

/// Waits until a counter of a single-partition topic's queue reaches `count`.
fn await_count(shell: &Shell, topic: &str, name: &str, count: u64) -> Result<()> {
    shell.await_json(&format!("corelog queue describe {topic}"), |queue| {
        elements(&queue["partitions"]).any(|partition| partition[name] == count)
    })
}
