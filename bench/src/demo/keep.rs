//! `demo --keep`: restarts the cluster with its web console and Kafka ports, and runs the shop until interrupted.

use std::time::Duration;

use anyhow::{Result, ensure};
use corelog_broker::config::Listen;
use corelog_rig::brokers::Brokers;
use corelog_rig::brokers::network::Network;
use corelog_rig::interrupt::Interrupt;

use super::screen::LOOK_INTERVAL;
use super::shop;

/// How long the restarted brokers may take to serve a request.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);

/// `brokers` is the stopped cluster from the fault phase.
pub fn run(brokers: &mut Brokers, interrupt: &Interrupt) -> Result<()> {
    let consoles = Network::loopback(brokers.members().len())?;
    for at in brokers.members() {
        brokers.config_mut(at).admin.listen = Listen::At(consoles.address(at));
    }
    brokers.open_kafka_ports()?;
    brokers.start_all()?;
    let client = brokers.admin_client()?;
    let admin = client.admin().timeout(REQUEST_TIME_MAX);
    // Delete the verification topics. Their records are random bytes, and would only obscure the shop's records.
    for topic in admin.list_topics()?.iter().filter(|topic| topic.name.starts_with("bench-")) {
        admin.delete_and_purge_topic(&topic.name)?;
    }
    shop::create_topics(&admin)?;

    println!("\nThe cluster runs on, with the traffic of a small shop. Ctrl-C ends it.");
    println!("   console   http://{}/", consoles.address(0));
    println!("   Kafka     kcat -b {} -C -t {}", brokers.kafka_addresses()[0], shop::ORDERS);
    println!("   native    export CORELOG_BROKER={}", brokers.addresses()[0]);
    std::thread::scope(|scope| {
        scope.spawn(|| shop::run(&client, interrupt));
        let mut alive = Ok(());
        while alive.is_ok() && !interrupt.is_raised() {
            std::thread::sleep(LOOK_INTERVAL);
            alive = brokers.check();
        }
        interrupt.raise();
        alive
    })?;
    drop((admin, client));
    let failures = brokers.stop_all()?;
    ensure!(failures.is_empty(), failures.join("\n"));
    println!("\nThe brokers have stopped. Their data is removed.");
    Ok(())
}
