//! Tests groups, queues, transactions, Kafka clients and access control in the simulator.
//! `simulate --groups --queues --kafka --secure` runs more seeds, and with `--planted` it tries the bugs from more
//! starting seeds.

use corelog_base::planted::Bug;
use corelog_sim::counts::Counts;
use corelog_sim::world::coverage;
use corelog_sim::world::plan::{Plan, length_default};
use corelog_sim::world::run::{KAFKA_BUGS, run_plan, seeds_until_caught};

#[test]
fn groups_keep_their_promises_under_faults() {
    run_seeds(Plan::with_groups, coverage::GROUPS);
}

#[test]
fn queues_keep_their_promises_under_faults() {
    run_seeds(Plan::with_queues, coverage::QUEUES);
}

#[test]
fn kafka_clients_lose_nothing_under_faults() {
    run_seeds(Plan::with_kafka, coverage::KAFKA);
}

#[test]
fn share_groups_keep_their_promises_under_faults() {
    run_seeds(|plan| plan.with_queues().with_kafka(), coverage::SHARE_GROUPS);
}

#[test]
fn transactions_keep_their_promises_under_faults() {
    run_seeds(Plan::with_transactions, coverage::TRANSACTIONS);
}

#[test]
fn pools_that_change_at_restarts_lose_nothing() {
    run_seeds(Plan::with_pools, coverage::POOLS);
}

#[test]
fn placement_that_ignores_pools_is_caught() {
    let (_, violation) = seeds_until_caught(Bug::PlacementIgnoresPools, 1, 1, 20).expect("caught");
    assert!(violation.to_string().contains("I32"), "{violation}");
}

#[test]
fn deadlines_of_records_hold_under_faults() {
    let covered = [
        "records with a deadline that never left",
        "records with a deadline and an unknown outcome",
    ];
    run_seeds(Plan::with_deadlines, &covered);
}

#[test]
fn consumers_that_seek_and_pause_skip_no_record() {
    run_seeds(Plan::with_seeks, coverage::SEEKS);
}

#[test]
fn intruder_gets_only_what_the_changing_rules_allow() {
    run_seeds(Plan::with_security, coverage::SECURITY);
}

fn run_seeds(extend: fn(Plan) -> Plan, covered: &[&str]) {
    let mut counts = Counts::default();
    for (seed, brokers) in (7_000_000..7_000_012).zip([1, 3].into_iter().cycle()) {
        let plan = extend(Plan::draw(seed, brokers, length_default(brokers)));
        let outcome = run_plan(plan, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        counts.merge(&outcome.counts);
    }
    covered.iter().for_each(|name| assert!(counts.get(name) > 0, "{name}"));
}

#[test]
fn planted_bugs_of_groups_are_caught() {
    catch_all(Bug::GROUPS);
}

#[test]
fn planted_bugs_of_queues_are_caught() {
    catch_all(Bug::QUEUES);
}

#[test]
fn planted_bugs_of_kafka_clients_are_caught() {
    catch_all(KAFKA_BUGS);
}

#[test]
fn planted_bugs_of_share_groups_are_caught() {
    catch_all(Bug::SHARE_GROUPS);
}

#[test]
fn planted_bugs_of_access_control_are_caught() {
    catch_all(Bug::ACCESS);
}

#[test]
fn planted_bugs_of_the_client_are_caught() {
    catch_all(Bug::CLIENT);
    catch_all(Bug::OUTCOMES);
}

fn catch_all(bugs: &[Bug]) {
    let is_missed = |bug: &&Bug| {
        let caught = seeds_until_caught(**bug, 1, 1, 150);
        caught
            .inspect(|(count, sign)| println!("{bug:?}, seed {count}: {:.150}", sign.to_string()))
            .is_none()
    };
    assert_eq!(bugs.iter().filter(is_missed).collect::<Vec<_>>(), [&Bug::None; 0]);
}
