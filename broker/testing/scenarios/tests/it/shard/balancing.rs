//! Tests that the load on lane leaders is measured, reported, and balanced automatically.

use corelog_base::io::time::Nanos;
use corelog_base::limits::LOAD_NOISE;
use corelog_controller::balance::BalanceConfig;
use corelog_protocol::ids::{BrokerId, LaneId};
use corelog_sim::cluster::{Cluster, number};

use super::leadership_transfer::Story;

/// Creates six lanes, two led by each broker, and a partition in each. From then on only the two lanes of one broker
/// get batches. Returns that broker and its lanes.
fn two_busy_lanes(balance: Option<BalanceConfig>) -> (Story, usize, [LaneId; 2]) {
    let cluster = Cluster::with(&[1, 1, 1], move |config| config.balance = balance);
    let mut story = Story::with(cluster, 6);
    let busy = (story.metadata_leader() + 1) % 3;
    let leaders = story.leaders();
    assert!((0..3).all(|at| leaders.iter().filter(|id| **id == Some(at)).count() == 2));
    let mut at = 0..;
    story.partitions.retain(|_| leaders[at.next().expect("endless")] == Some(busy));
    let lanes = [story.partitions[0].1, story.partitions[1].1];
    (story, busy, lanes)
}

/// Balances often, to keep the tests short. The low noise threshold matches their low load.
const OFTEN: BalanceConfig = BalanceConfig { every: Nanos::from_secs(2), noise: LOAD_NOISE / 2 };

#[test]
fn every_broker_reports_the_load_that_leaders_measure() {
    let (mut story, busy, lanes) = two_busy_lanes(None);
    story.run_under_load(200);
    for broker in 0..3 {
        let status = story.status(broker);
        for lane in &status.lanes {
            let load = lane.load.expect("it is led, and has been for long");
            if !lanes.contains(&lane.lane) {
                assert_eq!(load, corelog_protocol::message::LaneLoad::default());
                continue;
            }
            assert_eq!(lane.leader, Some(number(busy)));
            // About one batch with one record every 50 ms. The average includes the idle time at the start.
            assert!((10..=20).contains(&load.requests), "{load:?}");
            assert!((10..=20).contains(&load.records_in), "{load:?}");
            assert!(load.bytes_in > 10 * load.records_in, "{load:?}");
            assert_eq!(load.bytes_out, 0);
            // Bytes are counted once per follower, plus a fixed cost per request.
            assert_eq!(load.load, 2 * load.bytes_in + 4_096 * load.requests);
        }
    }
    let before = story.status(0).lane(lanes[0]).and_then(|lane| lane.load).expect("measured");
    story.check();
    story.cluster.pass(Nanos::from_secs(2));
    let after = story.status(0).lane(lanes[0]).and_then(|lane| lane.load).expect("measured");
    assert!(after.bytes_out > 0 && after.requests < before.requests, "{after:?}");
}

#[test]
fn balancer_moves_one_of_two_busy_lanes_once_without_losing_records() {
    let (mut story, busy, lanes) = two_busy_lanes(Some(OFTEN));
    story.run_under_load(300);
    let led_by = |story: &Story, broker: usize| {
        lanes.iter().filter(|lane| story.leader(**lane) == Some(broker)).count()
    };
    assert_eq!(led_by(&story, busy), 1);
    let balanced = |story: &Story| -> u64 {
        (0..3).map(|at| story.cluster.counter(at, 0, "leaders_balanced")).sum()
    };
    assert_eq!(balanced(&story), 1);
    let preferred: Vec<BrokerId> =
        lanes.iter().map(|lane| story.lane(*lane).preferred_leader()).collect();
    let epochs = lanes.map(|lane| story.lane(lane).epoch);
    story.run_under_load(400);
    let leaders = lanes.map(|lane| story.lane(lane).leader_id());
    assert_eq!(leaders.to_vec(), preferred.into_iter().map(Some).collect::<Vec<_>>());
    assert_eq!(lanes.map(|lane| story.lane(lane).epoch), epochs);
    assert_eq!(balanced(&story), 1);
    story.check();
}

#[test]
fn balancer_moves_nothing_when_disabled_or_while_a_broker_drains() {
    let (mut story, busy, lanes) = two_busy_lanes(None);
    story.run_under_load(300);
    assert_eq!(lanes.map(|lane| story.leader(lane)), [Some(busy); 2]);
    let (mut story, busy, lanes) = two_busy_lanes(Some(OFTEN));
    // Drains one of the two other brokers.
    let drains = number(story.metadata_leader());
    story.operate(corelog_protocol::message::Operation::Drain { broker: drains });
    story.run_under_load(300);
    assert_eq!(lanes.map(|lane| story.leader(lane)), [Some(busy); 2]);
    story.check();
}
