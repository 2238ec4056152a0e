//! A single broker becomes a cluster when others join it.

use std::cell::Cell;
use std::rc::Rc;

use corelog_base::io::time::Nanos;
use corelog_shard::ShardConfig;
use corelog_sim::cluster::{Cluster, address, number};

use super::leadership_transfer::Story;
use super::members::ids;

/// Configuration changes for the brokers that start from now on. By default the first broker lists itself, and later
/// ones join.
type Settings = Rc<Cell<fn(&mut ShardConfig)>>;

/// Starts a single broker with a topic.
fn alone() -> (Story, Settings) {
    let settings: Settings = Rc::new(Cell::new(|config| config.cluster_brokers.clear()));
    let of_start = Rc::clone(&settings);
    let cluster = Cluster::with(&[1], move |config| (of_start.get())(config));
    let mut story = Story::with(cluster, 3);
    story.run_under_load(20);
    (story, settings)
}

fn lists_three(config: &mut ShardConfig) {
    config.cluster_brokers = (0..3).map(|at| (number(at), Some(address(at)))).collect();
    config.join = false;
}

#[test]
fn brokers_can_join_a_former_single_broker_that_lists_itself() {
    let (mut story, settings) = alone();
    story.cluster.kill(0);
    settings.set(|_| {});
    story.cluster.restart(0);
    story.run_under_load(60);
    for joins in [1, 2] {
        assert_eq!(story.cluster.join(&[0]), joins);
        story.run_under_load(60);
    }
    assert_eq!(story.members(0), (ids(&[1, 2, 3]), vec![]));
    story.cluster.kill(1);
    story.run_under_load(40);
    story.check();
}

#[test]
fn brokers_set_up_to_found_a_cluster_with_a_former_single_broker_join_it() {
    let (mut story, settings) = alone();
    story.cluster.kill(0);
    settings.set(lists_three);
    // The two new brokers are a majority of three, but wait for the first broker's response.
    story.cluster.join(&[0]);
    story.cluster.join(&[0]);
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.cluster.metadata_leader(), None);

    story.cluster.restart(0);
    story.cluster.pass(Nanos::from_secs(5));
    assert_eq!(story.members(0), (ids(&[1, 2, 3]), vec![]));
    story.cluster.kill(2);
    story.run_under_load(40);
    story.check();
}
