//! A producer on three secured brokers, during a storm of TLS handshakes and wrong passwords from [`strangers`]. No
//! send may fail, no leader may change, and a broker that restarts during the storm must catch up.

mod strangers;

use std::path::Path;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use corelog::cluster::ClusterStatusReply;
use corelog::{Client, Durability, ExposeSecret, Login, Record};
use corelog_protocol::message::Hello;
use corelog_rig::brokers::{Brokers, base_config};
use corelog_rig::latency::Latencies;
use corelog_rig::report::{Table, thousands};
use corelog_rig::{PATIENCE, os, until};
use strangers::{Connector, Storm, connect_from, greet};

use crate::support::{corelogd, in_folder, scaled};

/// Number of unauthenticated clients that connect to each broker concurrently.
const STRANGERS: usize = 32;
const BROKERS: usize = 3;
const TOPIC: &str = "load";
const RECORDS_PER_SECOND: f64 = 1_000.0;

/// Memory that TLS and a login add to an idle connection.
const TLS_BYTES_MAX: f64 = 10_000.0;
/// A broker may serve unauthenticated clients faster at first. The measurement begins after that burst.
const STORM_LEAD: Duration = Duration::from_millis(500);

#[test]
fn storm_of_logins_changes_no_leader() -> Result<()> {
    in_folder(produce_in_storm)
}

#[test]
fn tls_adds_little_memory_to_an_idle_connection() -> Result<()> {
    in_folder(|folder| {
        let count = scaled(1_000, 4_000, 4_000);
        os::demand_open_files(2 * u64::from(count) + 5_000)?;
        let plain = idle_connection_bytes(count, &folder.join("plain"), false)?;
        let secured = idle_connection_bytes(count, &folder.join("secured"), true)?;
        println!("an idle connection takes {plain:.0} B, and {secured:.0} B with TLS and a login");
        ensure!(secured - plain <= TLS_BYTES_MAX, "TLS adds more than {TLS_BYTES_MAX} B");
        Ok(())
    })
}

fn start(folder: &Path, count: usize, is_secure: bool) -> Result<Brokers> {
    let mut brokers = Brokers::new(corelogd(), folder, count, &base_config(1))?;
    if is_secure {
        brokers.secure()?;
    }
    brokers.start_all()?;
    Ok(brokers)
}

fn produce_in_storm(folder: &Path) -> Result<()> {
    let seconds = scaled(1.0, 3.0, 5.0);
    let mut brokers = start(folder, BROKERS, true)?;
    let (profile, addresses) = (brokers.add_load_user()?, brokers.addresses());
    let storm = Storm::new(profile.tls.as_ref().context("the profile has no TLS")?)?;
    let builder = Client::builder().address(addresses[0]).profile(&profile);
    let client = builder.durability(Durability::QuorumDurable).connect()?;
    wait_for_replicas(&client)?;
    client.admin().create_topic(TOPIC, 6)?;
    // Opens the producer's connections, and lets the leaders settle.
    produce(&client, seconds)?;

    let before = wait_for_replicas(&client)?;
    let mut table = Table::new("| records | p50 | p99 | p99.9 | max");
    let mut storm_time = Duration::ZERO;
    for _ in 0..scaled(1, 1, 3) {
        let calm = produce(&client, seconds)?;
        let begin = Instant::now();
        let stormy = storm.during(&addresses, STRANGERS, || {
            until("the storm to reach the brokers", || !storm.counts().contains(&0))?;
            std::thread::sleep(STORM_LEAD);
            produce(&client, seconds)
        })?;
        storm_time += begin.elapsed();
        for (name, latencies) in [("without", calm), ("in the storm", stormy)] {
            let [p50, p99, p999, max] = latencies.summary().cells();
            table.row([name.into(), thousands(latencies.count() as f64), p50, p99, p999, max]);
        }
    }
    let changes = leader_changes(&before, &client.admin().cluster()?);
    let [handshakes, passwords] =
        storm.counts().map(|count| count as f64 / storm_time.as_secs_f64());
    print!(
        "\nproducer (open loop, {}/s, 100 B, quorum_durable):\n{table}",
        thousands(RECORDS_PER_SECOND)
    );

    let linking = storm.during(&addresses, STRANGERS, || restart_last(&mut brokers, &client))?;
    println!("{handshakes:.0} handshakes and {passwords:.0} wrong passwords per second");
    println!("a broker that started in the storm has caught up after {linking:.1?}");
    ensure!(changes == 0, "the storm has changed {changes} leaders");
    brokers.check()
}

/// Sends records at a fixed rate. Each latency is measured from the time at which its record was due.
fn produce(client: &Client, seconds: f64) -> Result<Latencies> {
    let begin = Instant::now();
    let due =
        move |number: u64| begin + Duration::from_secs_f64(number as f64 / RECORDS_PER_SECOND);
    let (sender, results) = mpsc::channel();
    let producer = client.producer().on_delivery(move |number, result| {
        _ = sender.send(result.map(|_| due(number).elapsed()).map_err(Clone::clone));
    });
    let count = (seconds * RECORDS_PER_SECOND) as u64;
    for number in 0..count {
        std::thread::sleep(due(number).saturating_duration_since(Instant::now()));
        producer.send(&Record::to(TOPIC).key(&number.to_le_bytes()).value(&[0; 100]), number)?;
    }
    let mut latencies = Latencies::default();
    for _ in 0..count {
        latencies.record(results.recv()??);
    }
    Ok(latencies)
}

/// Number of lanes with a new epoch, plus one if the controller has changed.
fn leader_changes(before: &ClusterStatusReply, after: &ClusterStatusReply) -> usize {
    let changed = before
        .lanes
        .iter()
        .filter(|old| after.lane(old.lane).is_none_or(|new| new.epoch != old.epoch));
    changed.count() + usize::from(before.metadata_leader != after.metadata_leader)
}

/// Kills a broker, lets it miss some records, and starts it. Returns the time from its start until it has caught up.
fn restart_last(brokers: &mut Brokers, client: &Client) -> Result<Duration> {
    let (last, id) = (BROKERS - 1, brokers.id(BROKERS - 1));
    brokers.kill(last)?;
    produce(client, 1.0)?;
    wait_for_status(client, "the killed broker is missed", |status| {
        status.broker(id).is_some_and(|broker| broker.is_alive == Some(false))
    })?;
    let begin = Instant::now();
    brokers.launch(last)?;
    wait_for_replicas(client)?;
    Ok(begin.elapsed())
}

fn wait_for_replicas(client: &Client) -> Result<ClusterStatusReply> {
    wait_for_status(client, "all brokers have caught up", |status| {
        let alive = status.brokers.iter().filter(|broker| broker.is_alive == Some(true));
        let mut replicas = status.lanes.iter().flat_map(|lane| &lane.replicas);
        alive.count() == BROKERS
            && !status.lanes.is_empty()
            && status.lanes.iter().all(|lane| lane.is_serving && lane.moving_to.is_none())
            && replicas.all(|replica| replica.is_caught_up && replica.behind == Some(0))
    })
}

fn wait_for_status(
    client: &Client,
    goal: &str,
    is_reached: impl Fn(&ClusterStatusReply) -> bool,
) -> Result<ClusterStatusReply> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match client.admin().cluster() {
            Ok(status) if is_reached(&status) => return Ok(status),
            last => {
                ensure!(Instant::now() < deadline, "waited {PATIENCE:?} until {goal}: {last:?}")
            }
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Returns how much a broker's resident memory grows per connection that is idle after its hello.
fn idle_connection_bytes(count: u32, folder: &Path, is_secure: bool) -> Result<f64> {
    let brokers = start(folder, 1, is_secure)?;
    let (profile, address) = (brokers.add_load_user()?, brokers.addresses()[0]);
    let connector = profile.tls.as_ref().map(Connector::new).transpose()?;
    let open = |number: u32| {
        let mut socket = connect_from(number, address)?;
        let answer = match (&connector, &profile.login) {
            (Some(connector), Some(Login::Password { user, password })) => {
                connector.log_in(socket, user, password.expose_secret())?
            }
            (Some(_), _) => bail!("the profile has no password"),
            (None, _) => greet(&mut socket, &Hello::new("idle"))?.map(|()| socket),
        };
        answer.map_err(|code| anyhow!("the broker has refused idle connection {number}: {code:?}"))
    };
    // The first connections also touch the buffers and the code that all of them share.
    let _first = (0..100).map(open).collect::<Result<Vec<_>>>()?;
    let before = brokers.resident_bytes(0);
    let _idle = (100..100 + count).map(open).collect::<Result<Vec<_>>>()?;
    Ok(brokers.resident_bytes(0).saturating_sub(before) as f64 / f64::from(count.max(1)))
}
