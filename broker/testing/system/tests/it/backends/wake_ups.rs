//! A shard must never miss a wake-up, whether across SIGSTOP or with many connections.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use corelog_protocol::Durability;
use corelog_rig::brokers::Brokers;
use corelog_rig::faults::{Fault, Injector};
use corelog_rig::load::{self, Shape, Span};
use corelog_rig::os;

use super::{Producer, on_both_backends, start, stored};
use crate::support::{scaled, seed};

/// Suspends the broker for longer than glommio's 100 ms time slice, and leaves it suspended.
fn pause(injector: &mut Injector, brokers: &mut Brokers) -> Result<()> {
    injector.begin(brokers, Fault::Pause, 0)?;
    injector.sleep(110..=200);
    Ok(())
}

#[test]
fn busy_broker_answers_all_requests_after_each_pause() -> Result<()> {
    on_both_backends(|brokers| {
        let target = start(brokers)?;
        let mut injector = Injector::new(seed());
        let span = Span { warm_up: Duration::ZERO, measured: Duration::from_millis(100) };

        // Each load stops sending during the pause and then only waits for responses, so no later request wakes the
        // shard.
        let shapes = [Shape::ONE_AT_A_TIME, Shape::SINGLES, Shape::BATCHES];
        for shape in shapes.iter().cycle().take(scaled(9, 60, 600)) {
            thread::scope(|scope| {
                let load = scope.spawn(|| load::run(shape, &target, span, None));
                injector.sleep(10..=60);
                pause(&mut injector, brokers)?;
                injector.end_all(brokers)?;
                os::join(load)
            })?;
        }
        brokers.stop(0)
    })
}

#[test]
fn idle_broker_serves_after_each_pause() -> Result<()> {
    on_both_backends(|brokers| {
        let target = start(brokers)?;
        let producer = Producer::connect(&target, 0)?;
        let mut injector = Injector::new(seed());
        for round in 0..scaled(3, 15, 150) {
            injector.sleep(0..=50);
            pause(&mut injector, brokers)?;
            producer.send(Durability::QuorumDurable, "during a pause")?;
            injector.end_all(brokers)?;
            producer.await_ack()?;

            pause(&mut injector, brokers)?;
            injector.end_all(brokers)?;
            injector.sleep(0..=50);
            Producer::connect(&target, round)?.store("after a pause")?;
        }
        brokers.stop(0)
    })
}

#[test]
fn ten_thousand_connections_that_are_ready_at_once_are_all_served() -> Result<()> {
    const CONNECTIONS: usize = 10_000;
    os::demand_open_files(CONNECTIONS as u64 + 5_000)?;
    on_both_backends(|brokers| {
        brokers.config_mut(0).network.connections_max = 2 * CONNECTIONS as u32;
        let target = start(brokers)?;
        let producers: Vec<_> = (0..CONNECTIONS)
            .map(|number| Producer::connect(&target, number))
            .collect::<Result<_>>()?;
        let values: Vec<_> = (0..CONNECTIONS).map(|number| format!("{number:05}")).collect();

        brokers.freeze(0, true)?;
        for (producer, value) in producers.iter().zip(&values) {
            producer.send(Durability::QuorumDurable, value)?;
        }
        brokers.freeze(0, false)?;
        producers.iter().try_for_each(Producer::await_ack)?;

        let mut stored = stored(brokers)?;
        stored.sort();
        ensure!(stored == values, "other records than the acknowledged ones");
        brokers.stop(0)
    })
}
