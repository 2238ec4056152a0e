//! Tests replication with three or more brokers in one process, over real sockets and files: acknowledged records
//! survive restarts, failures and changes of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog::cluster::{
    ClusterStatusReply, FailedPrecondition, NoPlan, Operation, PlanProgress, plan_balance,
    plan_removal,
};
use corelog::{BrokerId, Client, Durability, Error, Position, Record};
use corelog_broker::{LocalCluster, Recovery, Survivors};

use crate::support::{builder, produce_steadily, real_directory, send_numbered, small_config};

const PARTITIONS: u32 = 6;
/// A leadership transfer that was canceled on a busy machine is retried after half a minute.
const PATIENCE: Duration = Duration::from_secs(120);

/// Starts the brokers. Without direct I/O, prints why the test is skipped and returns `None`.
fn start(brokers: usize) -> Option<(LocalCluster, tempfile::TempDir)> {
    let directory = real_directory()?;
    let mut settings = small_config(directory.path());
    // A broker on a machine that is busy with other tests may not respond for a while. With a short timeout it would be
    // replaced, and records acknowledged by it alone would be lost. That is correct, but not the subject of these
    // tests.
    settings.cluster.detect_ms = 3_000;
    // Only the tests move leaders.
    settings.cluster.balance_leaders = false;
    let cluster = LocalCluster::start(directory.path(), brokers, &settings).expect("it starts");
    Some((cluster, directory))
}

fn client(cluster: &LocalCluster) -> Client {
    builder(&cluster.addresses(), Durability::QuorumDurable).connect().expect("a client")
}

fn eventually<T, E: std::fmt::Debug>(attempt: impl FnMut() -> Result<T, E>) -> T {
    crate::support::eventually(PATIENCE, attempt)
}

#[test]
fn three_brokers_survive_the_failure_of_any_one() {
    if std::env::var_os("CORELOG_LOG").is_some() {
        tracing_subscriber::fmt().with_max_level(tracing::Level::INFO).init();
    }
    let Some((mut cluster, _directory)) = start(3) else { return };
    let client = client(&cluster);
    eventually(|| client.admin().create_topic("t", PARTITIONS));
    let mut sent = 0;
    for killed in 0..3 {
        produce(&client, &mut sent, 300);
        cluster.kill(killed);
        produce(&client, &mut sent, 300);
        cluster.restart(killed).expect("it starts again");
        produce(&client, &mut sent, 300);
    }
    assert_eq!(consume_topic(&client, "t", sent), sent);
    cluster.stop();
}

/// Waits until the broker with index `at` leads a partition of the topic. It then has all records.
fn wait_until_it_leads(client: &Client, topic: &str, at: usize) {
    eventually(|| {
        let info = client.admin().describe_topic(topic).map_err(|error| format!("{error:?}"))?;
        let leads = info.places.iter().any(|place| place.broker.0 == at as u32 + 1);
        if leads { Ok(()) } else { Err(String::from("it leads nothing yet")) }
    });
}

/// Waits until each lane is served by its preferred leader, so that no further transfer is due.
fn wait_for_preferred_leaders(client: &Client) -> ClusterStatusReply {
    eventually(|| {
        let status = client.admin().cluster().map_err(|error| format!("{error:?}"))?;
        let is_settled =
            status.lanes.iter().all(|lane| lane.is_serving && lane.leader == lane.preferred());
        if is_settled { Ok(status) } else { Err(format!("{status:?}")) }
    })
}

const LEVELS: [Durability; 4] = [
    Durability::LeaderMemory,
    Durability::LeaderDurable,
    Durability::QuorumMemory,
    Durability::QuorumDurable,
];

/// Runs `act` while one producer per durability level sends to its own topic. No record may be lost, and no producer
/// may get an error.
fn under_load(
    cluster: &mut LocalCluster,
    levels: &[Durability],
    act: impl FnOnce(&mut LocalCluster, &Client),
) {
    let client = client(cluster);
    for at in 0..levels.len() {
        eventually(|| client.admin().create_topic(&format!("level-{at}"), PARTITIONS));
    }
    let addresses = cluster.addresses();
    let is_over = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = levels
        .iter()
        .enumerate()
        .map(|(at, &level)| {
            let (addresses, is_over) = (addresses.clone(), Arc::clone(&is_over));
            std::thread::spawn(move || {
                let client = builder(&addresses, level).connect().expect("a client");
                produce_steadily(&client, &format!("level-{at}"), &is_over)
            })
        })
        .collect();
    act(cluster, &client);
    is_over.store(true, Ordering::Relaxed);
    for (at, producer) in producers.into_iter().enumerate() {
        let sent = producer.join().expect("no error");
        let seen = consume_topic(&client, &format!("level-{at}"), sent);
        assert_eq!(seen, sent, "at {:?}", levels[at]);
        println!("{sent} records at {:?}", levels[at]);
    }
}

#[test]
fn rolling_restart_loses_no_records_and_causes_no_errors() {
    let Some((mut cluster, _directory)) = start(3) else { return };
    under_load(&mut cluster, &LEVELS, |cluster, client| {
        for at in 0..3 {
            wait_until_it_leads(client, "level-0", at);
            cluster.stop_one(at);
            std::thread::sleep(Duration::from_millis(300));
            cluster.restart(at).expect("it starts again");
        }
        wait_until_it_leads(client, "level-0", 2);
    });
    cluster.stop();
}

/// Executes an operation and prints its duration.
fn carry_out(client: &Client, operation: &Operation) -> ClusterStatusReply {
    let started = Instant::now();
    let status = client.admin().carry_out(operation, PATIENCE, |_, _| {}).expect("it is done");
    println!("{operation:?} in {:?}", started.elapsed());
    status
}

#[test]
fn transfers_and_drains_lose_no_records_and_cause_no_errors() {
    let Some((mut cluster, _directory)) = start(3) else { return };
    under_load(&mut cluster, &LEVELS, |_, client| {
        wait_for_preferred_leaders(client);
        for _ in 0..2 {
            for lane in eventually(|| client.admin().cluster()).lanes {
                let others = lane.replicas.iter().map(|replica| replica.broker);
                let to = others.rev().find(|id| lane.leader != Some(*id)).expect("three replicas");
                let status = carry_out(client, &Operation::Transfer { lane: lane.lane, to });
                let reported = status.lane(lane.lane).expect("it is there");
                assert_eq!((reported.leader, reported.preferred()), (Some(to), Some(to)));
                assert!(reported.epoch > lane.epoch && reported.is_serving);
            }
        }
        for broker in (1..=3).map(BrokerId) {
            let status = carry_out(client, &Operation::Drain { broker });
            assert_eq!(status.led_by(broker).count(), 0);
            assert!(status.metadata_leader != Some(broker));
            // At least one of three replicas must be able to lead.
            let next = BrokerId(broker.0 % 3 + 1);
            client.admin().check(&Operation::Drain { broker: next }).expect("the third can lead");
            carry_out(client, &Operation::Drain { broker: next });
            let last = Operation::Drain { broker: BrokerId(next.0 % 3 + 1) };
            let refused = client.admin().operate(&last).expect_err("nobody else could lead");
            assert!(
                matches!(
                    refused,
                    Error::FailedPrecondition(FailedPrecondition::NoOtherLeader { .. })
                ),
                "{refused}"
            );
            carry_out(client, &Operation::Undrain { broker });
            carry_out(client, &Operation::Undrain { broker: next });
        }
        // Lanes return to their preferred leaders.
        wait_for_preferred_leaders(client);
    });
    cluster.stop();
}

#[test]
fn reassignment_loses_no_records_and_causes_no_errors() {
    let Some((mut cluster, _directory)) = start(4) else { return };
    under_load(&mut cluster, &LEVELS, |cluster, client| {
        wait_for_preferred_leaders(client);
        let mut changed = Vec::new();
        for lane in eventually(|| client.admin().cluster()).lanes {
            let mut replicas: Vec<_> = lane.replicas.iter().map(|it| it.broker).collect();
            let joins = (1..=4).map(BrokerId).find(|id| !replicas.contains(id)).expect("a fourth");
            let leaves = replicas.iter().rposition(|id| lane.leader != Some(*id));
            replicas[leaves.expect("a follower")] = joins;
            let operation = Operation::Replace { lane: lane.lane, replicas: replicas.clone() };
            let status = carry_out(client, &operation);
            let reported = status.lane(lane.lane).expect("it is there");
            let now: Vec<_> = reported.replicas.iter().map(|it| it.broker).collect();
            assert_eq!((now, &reported.before[..]), (replicas, &[][..]));
            assert!(reported.replicas.iter().all(|it| it.is_caught_up), "{reported:?}");
            changed.push((lane.lane, joins));
        }
        // The new replicas become leaders, and one broker restarts: the copied records must be complete.
        for &(lane, to) in &changed {
            carry_out(client, &Operation::Transfer { lane, to });
        }
        assert!(changed.len() >= 4);
        cluster.stop_one(0);
        std::thread::sleep(Duration::from_millis(300));
        cluster.restart(0).expect("it starts again");
        wait_until_it_leads(client, "level-0", 0);
    });
    cluster.stop();
}

/// Waits until a new broker is reachable and a member of the metadata group.
fn wait_until_it_has_joined(client: &Client, broker: BrokerId) {
    eventually(|| {
        let status = client.admin().cluster().map_err(|error| format!("{error:?}"))?;
        let is_there = status.broker(broker).is_some_and(|it| it.is_alive == Some(true));
        if is_there && status.is_member(broker) { Ok(()) } else { Err(format!("{status:?}")) }
    });
}

/// Executes a plan and prints its duration.
fn carry_out_plan(
    client: &Client,
    what: &str,
    plan: impl Fn(&ClusterStatusReply) -> Result<Vec<Operation>, NoPlan>,
) -> ClusterStatusReply {
    let (started, mut steps) = (Instant::now(), 0);
    let on_progress = |now: &PlanProgress<'_>| steps = now.steps.len().max(steps);
    let status = client.admin().carry_out_plan(plan, PATIENCE, on_progress);
    println!("{what}: {steps} steps in {:?}", started.elapsed());
    status.expect("it is done")
}

fn copies(status: &ClusterStatusReply) -> Vec<usize> {
    let has =
        |id| status.lanes.iter().filter(move |lane| lane.replicas.iter().any(|it| it.broker == id));
    status.brokers.iter().map(|broker| has(broker.id).count()).collect()
}

fn leads(status: &ClusterStatusReply) -> Vec<usize> {
    let leads = |id| status.lanes.iter().filter(move |lane| lane.preferred() == Some(id));
    status.brokers.iter().map(|broker| leads(broker.id).count()).collect()
}

#[test]
fn adding_and_removing_brokers_loses_no_records_and_causes_no_errors() {
    let Some((mut cluster, _directory)) = start(3) else { return };
    under_load(&mut cluster, &LEVELS, |cluster, client| {
        wait_for_preferred_leaders(client);
        assert_eq!(cluster.join().expect("it starts"), 3);
        let (first, fourth) = (BrokerId(1), BrokerId(4));
        wait_until_it_has_joined(client, fourth);
        let status = carry_out_plan(client, "balance", plan_balance);
        let (copies, leads) = (copies(&status), leads(&status));
        println!("copies {copies:?}, leads {leads:?}");
        let least = copies.iter().min().expect("four");
        assert!(copies.iter().all(|count| count - least <= 1), "{copies:?}");
        // Leaders are balanced by load, which is about equal in all lanes.
        assert!(leads.iter().all(|count| (1..=2).contains(count)), "{leads:?}");
        wait_until_it_leads(client, "level-0", 3);
        let refused = client.admin().operate(&Operation::Remove { broker: first });
        let refused = refused.expect_err("it has lanes");
        assert!(
            matches!(refused, Error::FailedPrecondition(FailedPrecondition::HasReplicas { .. })),
            "{refused}"
        );
        let status = carry_out_plan(client, "removal", |status| plan_removal(status, first, &[]));
        assert!(status.broker(first).is_none() && !status.is_member(first), "{status:?}");
        assert_eq!(status.brokers.len(), 3);
        // Clients that know only the removed broker are redirected while it still runs, and after its restart.
        std::thread::sleep(Duration::from_secs(1));
        cluster.stop_one(0);
        cluster.restart(0).expect("it starts again");
        std::thread::sleep(Duration::from_secs(1));
        let status = eventually(|| client.admin().cluster());
        assert_eq!((status.brokers.len(), status.voters.len()), (3, 3), "{status:?}");
        cluster.stop_one(0);
    });
    cluster.stop();
}

#[test]
fn balancing_separates_two_busy_lanes_of_one_leader() {
    let Some((cluster, _directory)) = start(3) else { return };
    let client = client(&cluster);
    eventually(|| client.admin().create_topic("t", PARTITIONS));
    // A broker that starts late gets its lanes one by one. Until then, the brokers lead different numbers of lanes.
    let status = wait_for_preferred_leaders(&client);
    let info = eventually(|| client.admin().describe_topic("t"));
    let lane_of = |partition: u32| info.places[partition as usize].lane;
    let leader_of = |partition| status.lane(lane_of(partition)).and_then(|lane| lane.leader);
    let busy: Vec<u32> =
        (0..PARTITIONS).filter(|&partition| leader_of(partition) == leader_of(0)).collect();
    let lanes: Vec<_> = busy.iter().copied().map(lane_of).collect();
    assert!(matches!(lanes[..], [first, second] if first != second), "{info:?} {status:?}");
    let is_over = Arc::new(AtomicBool::new(false));
    let producers: Vec<_> = busy
        .iter()
        .map(|&partition| {
            let (client, is_over) = (client.clone(), Arc::clone(&is_over));
            std::thread::spawn(move || {
                // The producer waits only at the end, so that its load does not depend on fsync latency.
                let producer = client.producer();
                let padding = "k".repeat(2_000);
                let to = Record::to("t").partition(partition).key(&padding);
                let mut deliveries = Vec::new();
                let mut sent = 0;
                while !is_over.load(Ordering::Relaxed) {
                    sent += 1;
                    let value = format!("record {}", 10 * sent + u64::from(partition));
                    deliveries.push(producer.send(&to.value(&value)).expect("room"));
                    std::thread::sleep(Duration::from_millis(2));
                }

                for delivery in deliveries {
                    delivery.wait().expect("acknowledged");
                }
                sent
            })
        })
        .collect();
    let loads = |status: &ClusterStatusReply| -> Vec<Option<u64>> {
        lanes.iter().map(|id| status.lane(*id)?.load.map(|load| load.load)).collect()
    };
    // Waits until the measured load is high enough to trigger balancing.
    eventually(|| {
        let status = client.admin().cluster().map_err(|error| format!("{error:?}"))?;
        let reported = loads(&status);
        let is_busy = reported.iter().all(|load| load.is_some_and(|load| load > 128 << 10));
        if is_busy { Ok(()) } else { Err(format!("{reported:?}")) }
    });
    let status = carry_out_plan(&client, "balance", plan_balance);
    println!("{:?}", loads(&status));
    let leaders: BTreeSet<_> =
        lanes.iter().map(|id| status.lane(*id).and_then(|lane| lane.leader)).collect();
    assert_eq!(leaders.len(), 2, "{status:?}");
    // Once the new leader has measured its lane, the next plan is empty.
    let plan = |status| plan_balance(&status).map_err(Error::NoPlan);
    assert_eq!(eventually(|| client.admin().cluster().and_then(plan)), []);
    is_over.store(true, Ordering::Relaxed);
    let sent = producers.into_iter().map(|producer| producer.join().expect("no error")).sum();
    assert_eq!(consume_topic(&client, "t", sent), sent);
    cluster.stop();
}

#[test]
fn permanently_lost_broker_is_replaced_without_loss_of_quorum_durable_records() {
    let Some((mut cluster, _directory)) = start(3) else { return };
    let levels = [Durability::QuorumDurable];
    under_load(&mut cluster, &levels, |cluster, client| {
        (0..3).for_each(|at| wait_until_it_leads(client, "level-0", at));
        let (lost, new) = (BrokerId(2), BrokerId(4));
        cluster.kill(1);
        assert_eq!(cluster.join().expect("it starts"), 3);
        wait_until_it_has_joined(client, new);
        let status =
            carry_out_plan(client, "replacement", |status| plan_removal(status, lost, &[new]));
        assert!(status.broker(lost).is_none() && !status.is_member(lost), "{status:?}");
        assert_eq!(status.voters, [1, 3, 4].map(BrokerId));
        // The removed broker restarts with its disk and must stay removed. After that another broker may fail.
        cluster.restart(1).expect("it starts");
        std::thread::sleep(Duration::from_secs(2));
        let status = eventually(|| client.admin().cluster());
        assert!(status.broker(lost).is_none() && !status.is_member(lost), "{status:?}");
        cluster.stop_one(1);
        cluster.kill(2);
        std::thread::sleep(Duration::from_secs(1));
        cluster.restart(2).expect("it starts again");
    });
    cluster.stop();
}

#[test]
fn all_disks_are_replaced_by_empty_ones_in_turn_with_no_command() {
    let Some((mut cluster, directory)) = start(3) else { return };
    under_load(&mut cluster, &[Durability::QuorumDurable], |cluster, client| {
        for at in 0..3 {
            let id = BrokerId(at as u32 + 1);
            let former =
                wait_for_preferred_leaders(client).broker(id).expect("registered").incarnation;
            cluster.kill(at);
            let retired = directory.path().join(format!("retired-{id}"));
            std::fs::rename(&cluster.config(at).data[0], retired).expect("its directory");
            cluster.restart(at).expect("it starts");

            eventually(|| {
                let status = client.admin().cluster().map_err(|error| format!("{error:?}"))?;
                let is_new = status.broker(id).is_some_and(|broker| broker.incarnation != former);
                if is_new { Ok(()) } else { Err(format!("{status:?}")) }
            });
            wait_until_it_leads(client, "level-0", at);
        }
    });
    cluster.stop();

    let retired = [directory.path().join("retired-1")];
    let survivors = Survivors::read(&retired, false).expect("it is readable");
    Recovery::prepare(survivors, Vec::new())
        .expect("the files of a retired disk are still accepted");
}

fn produce(client: &Client, sent: &mut u64, count: u64) {
    let started = Instant::now();
    send_numbered(&client.producer(), "t", sent, count);
    println!("{count} records in {:?}", started.elapsed());
}

pub fn consume_topic(client: &Client, topic: &str, wanted: u64) -> u64 {
    let mut consumer = client.consumer();
    for partition in 0..PARTITIONS {
        consumer.assign(topic, partition, Position::Beginning);
    }
    let mut seen = BTreeSet::new();
    let mut last = [0; PARTITIONS as usize];
    let limit = Instant::now() + PATIENCE;
    while (seen.len() as u64) < wanted && Instant::now() < limit {
        let Some(batch) = consumer.poll(Duration::from_millis(200)).expect("sound data") else {
            continue;
        };
        for record in batch.records() {
            let value = record.value.expect("a value").to_vec();
            let text = std::str::from_utf8(&value).expect("text");
            let number: u64 =
                text.strip_prefix("record ").expect("ours").parse().expect("a number");
            let last = &mut last[batch.partition as usize];
            assert!(number > *last, "{number} behind {last} in partition {}", batch.partition);
            *last = number;
            assert!(seen.insert(value), "a record comes twice");
        }
    }
    seen.len() as u64
}
