//! A few seeds of the simulator, including those that once found a bug. `tests/searches` runs hundreds more.

use corelog_base::planted::Bug;
use corelog_sim::counts::Counts;
use corelog_sim::stories;
use corelog_sim::world::plan::{Plan, length_default};
use corelog_sim::world::run::{run_plan, run_seed};

const FIRST: u64 = 7_000_000;

#[test]
fn same_seed_gives_the_same_trace() {
    let mut hashes = Vec::new();
    for seed in FIRST..FIRST + 4 {
        println!("seed {seed}");
        let once = run_seed(seed, 1, Bug::None, false);
        let twice = run_seed(seed, 1, Bug::None, true);
        assert!(once.events > 500, "seed {seed} did nothing");
        assert_eq!((once.hash, once.events), (twice.hash, twice.events), "seed {seed}");
        hashes.push(once.hash);
    }
    hashes.dedup();
    assert_eq!(hashes.len(), 4, "different seeds, different traces");
}

#[test]
fn same_seed_gives_the_same_trace_with_three_brokers() {
    let run = |keeps| run_seed(FIRST + 10, 3, Bug::None, keeps);
    let (once, twice) = (run(false), run(true));
    assert!(once.events > 5_000);
    assert_eq!((once.hash, once.events), (twice.hash, twice.events));
}

#[test]
fn one_seed_of_each_workload_violates_no_invariant() {
    let workloads: [fn(Plan) -> Plan; 6] = [
        Plan::with_groups,
        Plan::with_queues,
        Plan::with_kafka,
        Plan::with_transactions,
        Plan::with_security,
        Plan::with_forger,
    ];
    for ((seed, extend), brokers) in (FIRST..).zip(workloads).zip([3, 1].into_iter().cycle()) {
        let plan = extend(Plan::draw(seed, brokers, length_default(brokers)));
        let outcome = run_plan(plan, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        assert!(outcome.counts.get("checked I1 records read back") > 0, "seed {seed}");
    }
}

#[test]
fn clusters_without_faults_elect_leaders_and_serve() {
    let mut counts = Counts::default();
    for brokers in [3, 5] {
        let outcome =
            run_plan(Plan::calm(FIRST, brokers, length_default(brokers)), Bug::None, false);
        assert_eq!(outcome.violation, None);
        assert_eq!(outcome.counts.get("checked I5 failures never seen"), 0, "nothing fails");
        counts.merge(&outcome.counts);
    }
    for name in [
        "acked records",
        "checked I1 records read back",
        "checked I1 committed entries",
        "checked I3 entries served",
        "fetches served by followers",
        "checked I7 acknowledged entries",
        "checked I7 entries on disks at the end",
    ] {
        assert!(counts.get(name) > 100, "{name}: {}", counts.get(name));
    }
    assert!(counts.get("checked searches by timestamp") > 0);
}

#[test]
fn lookup_by_append_time_is_caught() {
    let outcome = run_plan(Plan::calm(FIRST, 3, length_default(3)), Bug::LookupByAppendTime, false);
    let violation = outcome.violation.expect("a violation").to_string();
    assert!(violation.contains("a search of"), "{violation}");
}

/// In this run, a client knows the first broker from the time when it was alone, and then a lane moves.
#[test]
fn client_of_a_lone_broker_follows_its_partitions_into_the_cluster() {
    let outcome = run_plan(Plan::growth(283, 3, length_default(3)), Bug::None, false);
    assert_eq!(outcome.violation, None);
}

#[test]
fn metadata_request_damaged_in_transit_fails_no_record() {
    let plan = Plan::draw(10_054, 1, length_default(1)).with_groups();
    assert_eq!(run_plan(plan, Bug::None, false).violation, None);
}

#[test]
fn topic_ids_are_the_same_in_a_response_of_a_shard_that_had_no_metadata_yet() {
    let plan = Plan::draw(208_273_606, 3, length_default(3)).with_queues().with_kafka();
    assert_eq!(run_plan(plan, Bug::None, false).violation, None);
}

#[test]
fn retried_batches_are_stored_once_and_in_order() {
    assert_eq!(stories::retries(), Ok(()));
}

#[test]
fn retry_of_a_forgotten_producer_is_not_taken_for_a_new_batch() {
    assert_eq!(stories::forgotten(), Ok(()));
}
