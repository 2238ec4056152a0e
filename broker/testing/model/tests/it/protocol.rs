//! Checks that the protocol keeps its invariants within all small bounds, and that every expected example occurs.

use corelog_model::config::Config;
use corelog_model::explorations::SMALL;
use corelog_model::search::{explore, shortest_counterexample};

/// Runs two explorations at a time, for machines with two cores.
#[test]
fn every_small_exploration_ends_without_a_counterexample() {
    let (left, right): (Vec<_>, Vec<_>) =
        SMALL.iter().enumerate().partition(|(index, _)| index % 2 == 0);
    std::thread::scope(|scope| {
        for half in [left, right] {
            scope.spawn(move || {
                for (_, (name, config)) in half {
                    let explored = explore(*config, 1).unwrap_or_else(|found| {
                        panic!("{name}: {}, by {:#?}", found.0, found.1.into_actions());
                    });
                    assert!(
                        explored.states > 10_000,
                        "{name} is too small to say anything: {explored:?}"
                    );
                    println!("{name}: {explored:?}");
                }
            });
        }
    });
}

#[test]
fn lane_that_shrinks_without_a_pause_can_be_left_without_a_leader() {
    let found = shortest_counterexample(Config::new(2, 2).resize(3, 1).torn(1));
    assert!(found.is_some_and(|(property, _)| property.starts_with("I14")));
}

#[test]
fn two_damaged_copies_of_three_can_lose_committed_entries() {
    assert!(shortest_counterexample(Config::new(1, 1).rots(1)).is_none());
    assert!(shortest_counterexample(Config::new(1, 1).rots(2)).is_some());
}
