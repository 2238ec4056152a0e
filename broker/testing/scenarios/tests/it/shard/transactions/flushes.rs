//! Counts the sequential fsyncs that a transaction waits for. Here every fsync takes the same time, and nothing else
//! takes any time.
//!
//! The protocol needs three. By default, a small write also waits for the one in flight in its shard's redo journal, as
//! any batch does. That happens when two lanes join at the same time, or when the next transaction directly follows the
//! previous one's markers.

use corelog_base::io::time::Nanos;
use corelog_base::limits::GATHER_BYTES_DEFAULT;
use corelog_protocol::message::{TopicSettings, TransactionWrite};
use corelog_sim::scene::topic_create;

use super::producer::Producer;
use super::scene::{MOMENT, Scene};

const FLUSH_MS: u64 = 20;

/// If `gather_bytes` is 0, the journal is disabled too, because it also makes a write wait for the one in flight.
fn scene_with_slow_disks(gather_bytes: usize) -> Scene {
    let mut scene = Scene::with(TopicSettings::unlimited(3), move |config| {
        config.gather_bytes = gather_bytes;
        config.journal_bytes = config.journal_bytes.filter(|_| gather_bytes > 0);
    });
    for broker in 0..3 {
        scene.cluster.world(broker).flush_time = Nanos::from_millis(FLUSH_MS);
    }
    scene
}

/// Returns the duration of `work`, measured in fsyncs. The scene's 1 ms steps stay below half an fsync.
fn count_flushes(scene: &mut Scene, work: impl FnOnce(&mut Scene)) -> u64 {
    let began_at = scene.cluster.now();
    work(scene);
    ((scene.cluster.now() - began_at).as_millis() + FLUSH_MS / 2) / FLUSH_MS
}

/// Sends the writes concurrently, each to its broker, and commits once all have been acknowledged.
fn commit(scene: &mut Scene, producer: &mut Producer, writes: &[(usize, TransactionWrite)]) -> u64 {
    count_flushes(scene, |scene| {
        let sent: Vec<_> = writes.iter().map(|(broker, write)| scene.ask(*broker, write)).collect();
        sent.into_iter().for_each(|write| _ = scene.wait(write).unwrap());
        scene.commit(producer);
    })
}

/// Returns the fsync counts for four back-to-back transactions that write records in these brokers' lanes. The
/// coordinator is broker 0.
fn counts_with_records_at(brokers: &[usize], gather_bytes: usize) -> [u64; 4] {
    let mut scene = scene_with_slow_disks(gather_bytes);
    let (mut producer, partitions) = (scene.producer(), scene.partitions);
    scene.pass(MOMENT);
    let counts = [(); 4].map(|()| {
        let write = |&broker: &usize| (broker, producer.write(&[(partitions[broker], "record")]));
        let writes: Vec<_> = brokers.iter().map(write).collect();
        commit(&mut scene, &mut producer, &writes)
    });
    println!(
        "flushes with records at the brokers {brokers:?}, gathering {gather_bytes} bytes: {counts:?}"
    );
    counts
}

const PLACES: [&[usize]; 4] = [&[1], &[0], &[1, 2], &[0, 1, 2]];

#[test]
fn commit_returns_after_three_flushes_also_back_to_back() {
    assert_eq!(PLACES.map(|brokers| counts_with_records_at(brokers, 0)), [[3; 4]; 4]);
}

#[test]
fn each_of_the_three_flushes_waits_for_at_most_one_that_is_in_flight() {
    let counts = PLACES.map(|brokers| counts_with_records_at(brokers, GATHER_BYTES_DEFAULT));
    assert_eq!([counts[0][0], counts[1][0]], [3; 2], "one lane of an idle cluster");
    assert!(counts.as_flattened().iter().all(|count| *count <= 6), "{counts:?}");
}

#[test]
fn commit_with_offsets_and_jobs_returns_after_three_flushes_also_back_to_back() {
    let mut scene = scene_with_slow_disks(0);
    let (mut producer, group, [_, output, input]) =
        (scene.producer(), scene.group_at(1), scene.partitions);
    scene.create_queue(input);
    (0..4).for_each(|_| scene.produce(input, "job"));
    let jobs = scene.lease(input);
    scene.pass(MOMENT);
    let counts = [0, 1, 2, 3].map(|number| {
        let (mut result, mut acceptance) =
            (producer.write(&[(output, "result")]), producer.write(&[]));
        group.add_offset(&mut result, input, number as u64 + 1);
        acceptance.acceptances.push(jobs[number].1.clone());
        commit(&mut scene, &mut producer, &[(1, result), (2, acceptance)])
    });
    println!("flushes with records, an offset and a job: {counts:?}");
    assert_eq!(counts, [3; 4]);
}

#[test]
fn atomic_write_returns_and_is_readable_after_one_flush_also_with_a_job_and_an_offset() {
    let mut scene = scene_with_slow_disks(GATHER_BYTES_DEFAULT);
    let (mut producer, group, partition) =
        (Producer::atomic(7), scene.group_at(1), scene.partitions[1]);
    let input = scene.create(&topic_create("jobs", 3))[1];
    let job = scene.lease_new_job(input);
    scene.pass(MOMENT);
    let counts = [1, 2, 3].map(|atomic_number| {
        let mut write =
            TransactionWrite { atomic_number, ..producer.write(&[(partition, "result")]) };
        match atomic_number {
            2 => write.acceptances.push(job.clone()),
            3 => group.add_offset(&mut write, partition, 1),
            _ => {}
        }
        count_flushes(&mut scene, |scene| {
            scene.call(partition, &write).unwrap();
            assert_eq!(scene.read_at(1, partition).values.len() as u64, atomic_number);
        })
    });
    println!("flushes of an atomic write alone, with a job, and with an offset: {counts:?}");
    assert_eq!(counts, [1; 3]);
}
