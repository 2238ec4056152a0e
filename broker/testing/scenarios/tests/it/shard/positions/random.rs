//! A Kafka consumer with default settings keeps its positions by name, while a seed recreates and trims its topic, kills
//! brokers, and pauses the consumer for weeks. It must get every record, or else the group's figures must count it.
//!
//! `CORELOG_SEEDS=FIRST..END` chooses the seeds.

use std::collections::BTreeSet;

use corelog_base::io::random::Random;
use corelog_kafka::KafkaError;

use super::{LATEST, NONE, Scene};

const STEPS: usize = 24;

/// The consumer's position in one partition, and what the checker knows about that partition.
#[derive(Default)]
struct Reader {
    position: i64,
    /// The acknowledged records that the consumer has not got yet.
    unread: BTreeSet<i64>,
    missed_count: u64,
}

impl Reader {
    /// Fetches once and commits.
    fn poll(&mut self, scene: &mut Scene, index: i32) {
        match scene.read(index, self.position) {
            Ok(batches) => {
                assert_eq!(
                    batches.is_empty(),
                    self.unread.is_empty(),
                    "a fetch at {}",
                    self.position
                );
                let from = self.position;
                for offset in batches.into_iter().flatten().filter(|offset| *offset >= from) {
                    assert_eq!(self.unread.pop_first(), Some(offset), "a fetch at {from}");
                    self.position = offset + 1;
                }
            }
            Err(error) => {
                assert_eq!(error, KafkaError::OFFSET_OUT_OF_RANGE);
                self.position = scene.reset(index, LATEST);
                self.missed_count += std::mem::take(&mut self.unread).len() as u64;
            }
        }

        let mut outcome = scene.commit(index, self.position);
        if outcome == KafkaError::NOT_COORDINATOR {
            scene.settle();
            outcome = scene.commit(index, self.position);
        }
        assert_eq!(outcome, NONE);
        let (lost, skipped_start, skipped_end) = scene.misses(index);
        assert_eq!(lost + skipped_end - skipped_start, self.missed_count);
    }
}

fn run(seed: u64) {
    println!("seed {seed}");
    let (mut scene, mut random) = (Scene::new(), Random::new(seed));
    let mut readers: [Reader; 3] = Default::default();
    let poll_all = |scene: &mut Scene, readers: &mut [Reader]| {
        (0..).zip(readers).for_each(|(index, reader)| reader.poll(scene, index));
    };
    poll_all(&mut scene, &mut readers);

    for _ in 0..STEPS {
        let index = random.below(3) as i32;
        let reader = &mut readers[index as usize];
        match random.below(12) {
            0..5 => {
                let count = 1 + random.below(20) as u32;
                let first = scene.produce(index, count);
                reader.unread.extend(first..first + i64::from(count));
            }
            5 | 6 => reader.poll(&mut scene, index),
            7 => {
                let before = reader.unread.iter().nth(random.below(10) as usize);
                before.into_iter().for_each(|before| scene.trim(index, before.cast_unsigned()));
            }
            8 | 9 => {
                scene.delete(random.chance(1, 2));
                scene.create();
                readers =
                    readers.map(|reader| Reader { position: reader.position, ..Reader::default() });
                poll_all(&mut scene, &mut readers);
            }
            10 => {
                let broker = random.below(3) as usize;
                scene.cluster.kill(broker);
                scene.settle_without(broker);
            }
            _ => {
                // Offsets outlast the topic's 30 days by a week.
                poll_all(&mut scene, &mut readers);
                scene.pause(8 + random.below(28));
                for (index, reader) in (0..).zip(&readers) {
                    assert_eq!(scene.committed(index), reader.position);
                }
                poll_all(&mut scene, &mut readers);
            }
        }
    }
    poll_all(&mut scene, &mut readers);
}

impl Scene {
    /// Lets the other brokers take over from a dead one, and then restarts it.
    fn settle_without(&mut self, broker: usize) {
        self.cluster.pass(super::SECOND);
        self.cluster.restart(broker);
        self.settle();

        // The consumer does not follow partition leaders. A broker that has failed repeatedly gets its lanes back late.
        while self
            .cluster
            .shard(0)
            .view()
            .state()
            .lanes()
            .iter()
            .any(|lane| lane.leader_id() != Some(lane.replicas[0].broker))
        {
            self.settle();
        }
    }
}

#[test]
fn consumer_gets_every_record_that_is_not_counted_as_missed() {
    let seeds = std::env::var("CORELOG_SEEDS").unwrap_or_else(|_| "0..4".into());
    let (first, end) = seeds.split_once("..").expect("FIRST..END");
    (first.parse().unwrap()..end.parse().unwrap()).for_each(run);
}
