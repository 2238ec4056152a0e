//! `kill -9` of one broker under load. It must recover from any instruction that its process had reached.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
use corelog_rig::PATIENCE;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::faults::{Fault, Injector, prove, wait_for_service};
use corelog_rig::load::{self, Shape, Span};
use corelog_rig::report::megabytes;
use corelog_rig::rounds::Subject;

use crate::support::{corelogd, in_folder, scaled, seed};

#[test]
fn durable_records_survive_kill_cycles() -> Result<()> {
    in_folder(|folder| {
        let mut brokers = Brokers::running(corelogd(), folder, 1, &base_config(1))?;
        let mut injector = Injector::new(seed());
        prove(
            &mut brokers,
            scaled(500.0, 500.0, 5_000.0),
            Durability::is_durable,
            |run, brokers, _| {
                for cycle in 1..=scaled(3, 30, 100) {
                    wait_for_service(run, brokers, &[((0, 0), Durability::QuorumDurable)])?;
                    injector.sleep(0..=600);
                    let in_flight = run.in_flight();
                    injector.begin(brokers, Fault::Kill, 0)?;

                    // The same data must open with one shard and with two.
                    brokers.config_mut(0).shards = 1 + cycle % 2;
                    let begin = Instant::now();
                    injector.end_all(brokers)?;
                    println!(
                        "cycle {cycle:>3}: {in_flight} records in flight; started in {:.0?}",
                        begin.elapsed()
                    );
                }
                Ok(())
            },
        )?;
        Ok(())
    })
}

#[test]
fn broker_with_a_long_log_acknowledges_again_after_a_kill() -> Result<()> {
    in_folder(|folder| {
        let brokers = Brokers::running(corelogd(), folder, 1, &base_config(1))?;
        let Subject { mut brokers, mut target } = Subject::new(brokers, 16)?;
        target.level = Durability::LeaderDurable;
        let span = |measured| Span { warm_up: Duration::ZERO, measured };

        let mut written = 0;
        while written < scaled(1 << 20, 1 << 30, 10 << 30) {
            written += load::run(&Shape::BATCHES, &target, span(Duration::from_secs(2)), None)?
                .value_bytes;
        }
        std::thread::scope(|scope| {
            let load = scope.spawn(|| load::run(&Shape::BATCHES, &target, span(PATIENCE), None));
            std::thread::sleep(Duration::from_millis(700));
            ensure!(!load.is_finished(), "the load has failed before the kill");
            brokers.kill(0)
        })?;

        let begin = Instant::now();
        brokers.start(0)?;
        target.partitions.truncate(1);
        load::run(&Shape::ONE_AT_A_TIME, &target, span(Duration::from_millis(1)), None)?;
        println!(
            "with {}, the first durable acknowledgment came {:.0?} after the start",
            megabytes(written),
            begin.elapsed()
        );
        Ok(())
    })
}
