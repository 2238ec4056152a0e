//! `corelog topic move`, on a real broker with a pool.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use corelog::moves::MovePlan;
use corelog::{LaneId, Record};
use corelog_broker::config::PoolSettings;

use crate::single::Single;
use crate::support::{PATIENCE, small_broker};

/// Starts a broker with one lane on each of two ordinary shards, and the pool `fast`.
fn start() -> Option<Single> {
    let (directory, mut config) = small_broker()?;
    (config.shards, config.log.lanes_per_shard) = (3, 1);
    (config.cores, config.runtime.share_cores) = (corelog_testhost::cores(3), true);
    config.pools.push(PoolSettings::new("fast", 1));
    let broker = Single::with(directory, &config);

    let until = Instant::now() + PATIENCE;
    while broker.client.admin().cluster().unwrap().lanes.len() < 3 {
        assert!(Instant::now() < until, "the pool gets no lane");
        std::thread::sleep(Duration::from_millis(20));
    }
    Some(broker)
}

impl Single {
    fn lanes_of(&self, topic: &str) -> Vec<u32> {
        self.client
            .admin()
            .describe_topic(topic)
            .unwrap()
            .places
            .iter()
            .map(|it| it.lane.0)
            .collect()
    }

    fn store(&self, topic: &str, partition: u32, value: &[u8]) {
        let record = Record::to(topic).partition(partition).value(value);
        self.client.producer().send(&record).unwrap().wait().unwrap();
    }
}

#[test]
fn one_topic_moves_into_a_pool_and_out_again_while_the_others_stay() {
    let Some(broker) = start() else { return };
    for topic in ["ticks", "bulk"] {
        broker.json(&format!("topic create {topic} --partitions 2"));
    }
    (0..2).for_each(|partition| broker.store("ticks", partition, &[7; 5_000]));
    let before = broker.lanes_of("bulk");

    let plan = broker.json("topic move ticks --pool fast --dry-run");
    assert!(plan["bytes"].as_u64() >= Some(10_000) && plan["new_lane"].is_null(), "{plan}");
    assert!(!broker.lanes_of("ticks").contains(&3));

    broker.json("topic move ticks --pool fast");
    broker.json("topic alter ticks --partitions 3 --force");
    assert_eq!((broker.lanes_of("ticks"), broker.lanes_of("bulk")), (vec![3; 3], before));

    // Each of the first two partitions takes the ordinary lane that it has not been in. After another round trip, they
    // have been in all lanes.
    broker.json("topic move ticks --no-pool");
    assert_eq!(broker.json("topic move ticks --pool fast --dry-run")["new_lane"], 4);
    broker.json("topic move ticks --pool fast");
    assert_eq!(broker.lanes_of("ticks"), [4; 3]);
    assert_eq!(broker.client.read_to_end("ticks").unwrap().count(), 2);
}

#[test]
fn status_prints_the_move_that_separates_two_hot_partitions() {
    let Some(broker) = start() else { return };
    broker.json("topic create hot --partitions 3");
    let lanes = broker.lanes_of("hot");
    assert_eq!(lanes[0], lanes[2]);

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let until = Instant::now() + PATIENCE;
        let (broker, is_over) = (&broker, &is_over);
        scope.spawn(move || {
            while !is_over.load(Ordering::Relaxed) && Instant::now() < until {
                [0, 2]
                    .into_iter()
                    .for_each(|partition| broker.store("hot", partition, &[7; 100_000]));
                std::thread::sleep(Duration::from_millis(50));
            }
        });

        let advice = loop {
            let status = broker.run("cluster status").stdout;
            if let Some((_, rest)) = status.split_once("separate them with `corelog ") {
                break rest.split('`').next().unwrap().to_owned();
            }
            assert!(Instant::now() < until, "{status}");
            std::thread::sleep(Duration::from_millis(200));
        };
        broker.json(&advice);
        is_over.store(true, Ordering::Relaxed);
    });
    let lanes = broker.lanes_of("hot");
    assert_eq!(BTreeSet::from([lanes[0], lanes[2]]), [1, 2].into());
}

#[test]
fn interrupted_move_blocks_another_until_it_is_resumed_or_canceled() {
    let Some(broker) = start() else { return };
    for (topic, option, is_moved) in
        [("resumed", "--resume", true), ("canceled", "--cancel", false)]
    {
        broker.json(&format!("topic create {topic} --partitions 1"));
        let plan = MovePlan { topics: vec![topic.into()], lane: LaneId(3), ..MovePlan::default() };
        broker.client.admin().plan_moves(plan).unwrap();

        broker.refused(&format!("topic move {topic} --pool fast"), 1, "--resume or --cancel");
        broker.json(&format!("topic move {option}"));
        assert_eq!(broker.lanes_of(topic) == [3], is_moved);
        assert!(broker.client.admin().list_moves().unwrap().moves.is_empty());
    }
}

#[test]
fn move_that_would_break_something_is_refused_with_the_way_out() {
    let Some(broker) = start() else { return };
    broker.json("topic create failures --partitions 2");
    broker.json("queue create mails --partitions 2 --dead-letter-topic failures");
    broker.refused("topic move mails --pool fast", 1, "move both topics in one command");
    broker.json("topic move mails failures --pool fast");

    broker.refused("topic move mails --partition 0 --to-lane 9", 1, "no lane has this number");
    broker.refused(
        "topic move mails failures --partition 0 --to-lane 1",
        1,
        "the next unused number",
    );
    broker.json("topic move mails failures --partition 0 --to-lane 5");
    assert_eq!(broker.lanes_of("mails")[0], 5);
    broker.json("topic create prices --policy compact,delete --retention-bytes 10MB");
    broker.refused("topic move prices --pool fast", 1, "--retention-bytes unlimited");
    broker.json("topic alter prices --retention-bytes unlimited");
    broker.json("topic move prices --pool fast");
    broker.refused("topic move mails --pool slow", 1, "slow");
    broker.client.admin().describe_topic("__groups").unwrap();
    broker.refused("topic move __groups --pool fast", 1, "internal topics cannot be moved");
}
