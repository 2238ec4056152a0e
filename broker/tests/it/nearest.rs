//! Tests follower fetch with three brokers in three racks, over real sockets and files. Consumers with a rack read from
//! the broker in that rack. They receive each record once and in order, while leaders change and brokers restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use corelog::cluster::Operation;
use corelog::{Client, Counters, Durability, Position};
use corelog_broker::LocalCluster;
use corelog_broker::config::Config;

use crate::support::{PATIENCE, builder, produce_steadily, real_directory, small_config};

const PARTITIONS: u32 = 6;
const RACKS: [&str; 3] = ["a", "b", "c"];

/// Starts the cluster. Without direct I/O, prints why the test is skipped and returns `None`.
fn start() -> Option<(LocalCluster, tempfile::TempDir)> {
    let directory = real_directory()?;
    let settings = small_config(directory.path());
    let in_rack = |at: usize, config: &mut Config| config.cluster.rack = RACKS[at].into();
    let cluster = LocalCluster::start_each(directory.path(), 3, &settings, in_rack);
    Some((cluster.expect("it starts"), directory))
}

fn client(addresses: &[SocketAddr], rack: &str) -> Client {
    builder(addresses, Durability::QuorumDurable).rack(rack).connect().expect("a client")
}

fn eventually<T, E: std::fmt::Debug>(attempt: impl FnMut() -> Result<T, E>) -> T {
    crate::support::eventually(PATIENCE, attempt)
}

/// Reads all records from a rack until `wanted` are seen. Checks that each comes once and in order.
fn consume(addresses: &[SocketAddr], rack: &str, wanted: &AtomicU64) -> (Counters, u64) {
    let client = client(addresses, rack);
    let mut consumer = client.consumer();
    for partition in 0..PARTITIONS {
        consumer.assign("t", partition, Position::Beginning);
    }
    let mut next: BTreeMap<u32, u64> = BTreeMap::new();
    let mut seen = BTreeSet::new();
    let mut received_at = Instant::now();
    while (seen.len() as u64) < wanted.load(Ordering::Relaxed) {
        assert!(
            received_at.elapsed() < PATIENCE,
            "{rack}: nothing comes after {} records",
            seen.len()
        );
        let polled = consumer.poll(Duration::from_millis(200)).expect("sound data");
        let Some(batch) = polled else { continue };
        received_at = Instant::now();
        for record in batch.records() {
            let next = next.entry(batch.partition).or_default();
            assert_eq!(record.offset.0, *next, "{rack}: partition {}", batch.partition);
            *next += 1;
            assert!(seen.insert(record.value.expect("a value").to_vec()), "a record comes twice");
        }
    }
    (client.counters(), seen.len() as u64)
}

/// Transfers the leadership of each lane to another replica.
fn move_leaders(client: &Client) {
    for lane in eventually(|| client.admin().cluster()).lanes {
        let others = lane.replicas.iter().map(|replica| replica.broker);
        let to = others.rev().find(|id| lane.leader != Some(*id)).expect("three replicas");
        let operation = Operation::Transfer { lane: lane.lane, to };
        eventually(|| client.admin().carry_out(&operation, PATIENCE, |_, _| {}));
    }
}

/// Returns how many fetches the brokers have served as followers.
fn follower_reads(addresses: &[SocketAddr]) -> u64 {
    let of = |address: &SocketAddr| {
        let client = client(&[*address], "");
        let status = eventually(|| client.admin().status("follower_reads"));
        status.shards.iter().flat_map(|shard| shard.values.iter()).sum::<u64>()
    };
    addresses.iter().map(of).sum()
}

#[test]
fn consumers_read_from_their_own_rack_while_leaders_change() {
    let Some((mut cluster, _directory)) = start() else { return };
    let addresses = cluster.addresses();
    let admin = client(&addresses, "");
    let topic = eventually(|| admin.admin().create_topic("t", PARTITIONS));
    let racks: Vec<&str> = topic.brokers.places.iter().map(|place| place.rack.as_str()).collect();
    assert_eq!(racks, RACKS);
    let (is_over, wanted) = (AtomicBool::new(false), AtomicU64::new(u64::MAX));
    std::thread::scope(|scope| {
        let readers = RACKS.map(|rack| {
            let (addresses, wanted) = (&addresses, &wanted);
            scope.spawn(move || consume(addresses, rack, wanted))
        });
        let producer = scope.spawn(|| produce_steadily(&client(&addresses, ""), "t", &is_over));
        std::thread::sleep(Duration::from_secs(3));
        move_leaders(&admin);
        std::thread::sleep(Duration::from_secs(6));
        cluster.kill(1);
        std::thread::sleep(Duration::from_secs(2));
        cluster.restart(1).expect("it starts again");
        std::thread::sleep(Duration::from_secs(7));
        move_leaders(&admin);
        std::thread::sleep(Duration::from_secs(6));
        is_over.store(true, Ordering::Relaxed);
        let sent = producer.join().expect("it ends");
        wanted.store(sent, Ordering::Relaxed);
        for (rack, reader) in RACKS.iter().zip(readers) {
            let (counters, seen) = reader.join().expect("it ends");
            println!("{rack}: {seen} records, {counters:?}");
            assert_eq!(seen, sent);
            assert!(counters.records_of_followers > 0, "{rack}: {counters:?}");
            assert!(counters.fetches_of_followers > 0 && counters.fetches_of_leaders > 0);
        }
    });
    assert!(follower_reads(&addresses) > 0);
    cluster.stop();
}
