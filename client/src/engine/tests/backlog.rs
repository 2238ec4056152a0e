//! A consumer whose two partitions started out in separate fetches.

use super::peer::{Scene, config, entry};
use crate::engine::ConsumerConfig;

/// Responds to each fetch with one record of this size, and returns the number of partitions in the following fetches.
fn next_fetches(value_bytes: usize, ends: [u64; 2]) -> Vec<usize> {
    let mut scene = Scene::with_topic(config(), &[0; 2]);
    scene.consume(ConsumerConfig::default(), 0..2, 0);
    let value = "x".repeat(value_bytes);

    let [first, second] = scene.requests().try_into().unwrap();
    scene.answer_fetch(&first, ends[0], &[(100, entry(100, 0, &[&value]))]);
    let [first] = scene.requests().try_into().unwrap();
    scene.answer_fetch(&second, ends[1], &[(101, entry(101, 0, &[&value]))]);
    scene.answer_fetch(&first, ends[0].max(2), &[(100, entry(100, 1, &[&value]))]);

    scene.requests().iter().map(|request| request.fetch().partitions.len()).collect()
}

#[test]
fn backlogs_of_small_batches_are_fetched_together() {
    assert_eq!(next_fetches(200, [9, 9]), [2]);
}

#[test]
fn backlogs_of_large_batches_are_fetched_in_parallel() {
    assert_eq!(next_fetches(20_000, [9, 9]), [1, 1]);
}

#[test]
fn backlog_and_live_partition_do_not_wait_for_each_other() {
    assert_eq!(next_fetches(200, [1, 9]), [1, 1]);
    assert_eq!(next_fetches(200, [9, 1]), [1, 1]);
}
