//! Groups in the simulator. `simulate --groups` runs more seeds, `simulate --groups --planted` the bugs from more starts.

use corelog_broker::planted::Bug;
use corelog_broker::sim::tally::Tally;
use corelog_broker::sim::world::coverage;
use corelog_broker::sim::world::plan::{Plan, length_default};
use corelog_broker::sim::world::run::{run_plan, seeds_until_caught};

#[test]
fn groups_keep_their_promises_under_faults() {
    let mut tally = Tally::default();
    for (seed, brokers) in (7_000_000..7_000_012).zip([1, 3].into_iter().cycle()) {
        let plan = Plan::draw(seed, brokers, length_default(brokers)).with_groups();
        let outcome = run_plan(plan, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        tally.merge(&outcome.tally);
    }
    coverage::GROUPS.iter().for_each(|name| assert!(tally.get(name) > 0, "{name}"));
}

#[test]
fn planted_bugs_of_groups_are_caught() {
    let is_missed = |bug: &&Bug| {
        let caught = seeds_until_caught(**bug, 1, 1, 150);
        caught
            .inspect(|(count, sign)| println!("{bug:?}, seed {count}: {:.150}", sign.to_string()))
            .is_none()
    };
    assert_eq!(Bug::GROUPS.iter().filter(is_missed).collect::<Vec<_>>(), [&Bug::None; 0]);
}
