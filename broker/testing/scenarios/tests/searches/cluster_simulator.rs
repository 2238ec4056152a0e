//! Runs the multi-broker simulator: without planted bugs it finds no violation, and planted bugs are caught.
//!
//! The binary `simulate --brokers 3` runs many more seeds.

use corelog_base::planted::Bug;
use corelog_sim::counts::Counts;
use corelog_sim::world::plan::{Plan, length_default};
use corelog_sim::world::run::{CLUSTER_BUGS, run_plan, run_seed, seeds_until_caught};

/// Far from the binary's default seeds.
const FIRST: u64 = 7_000_000;

#[test]
fn twelve_seeds_violate_no_invariant() {
    for seed in FIRST + 100..FIRST + 112 {
        println!("seed {seed}");
        let brokers = if seed.is_multiple_of(4) { 5 } else { 3 };
        let outcome = run_seed(seed, brokers, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        assert_eq!(outcome.counts.get("checked I14 progress"), 1);
        assert!(outcome.counts.get("checked I2 acks against the disks") > 0, "seed {seed}");
    }
}

#[test]
fn corruption_loses_only_records_without_an_intact_replica() {
    let (mut damaged, mut lost) = (0, 0);
    for seed in FIRST + 208..FIRST + 220 {
        println!("seed {seed}");
        let outcome = run_plan(Plan::decay(seed, 3, length_default(3)), Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        damaged += outcome.counts.get("bytes spoilt on a disk");
        lost += outcome.counts.get("records damaged, with a typed error");
    }
    assert!(damaged > 8 && lost > 0, "{damaged} bytes damaged, {lost} records lost");
}

#[test]
fn empty_disks_lose_nothing_and_one_that_votes_is_caught() {
    let mut admitted = 0;
    for seed in FIRST + 300..FIRST + 304 {
        let outcome = run_plan(Plan::empty_disk(seed, 3, length_default(3)), Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        admitted += outcome.counts.get("empty disks admitted");
    }
    assert!(admitted > 0);
    assert!(seeds_until_caught(Bug::EmptyDiskVotes, 3, 1, 30).is_some());
}

/// `simulate --brokers 3 --planted` prints how many seeds it takes to catch each bug, and `--plant` accepts any bug.
#[test]
fn planted_bugs_are_caught() {
    for &bug in CLUSTER_BUGS {
        let caught = seeds_until_caught(bug, 3, 1, 12);
        let (count, violation) = caught.unwrap_or_else(|| panic!("{bug:?} is not noticed"));
        println!("{bug:?} is caught by seed {count}: {violation}");
    }
}

#[test]
fn reassignments_and_moves_between_disks_violate_no_invariant() {
    for (brokers, seeds) in [(1, 1..=12), (3, 1..=3)] {
        for seed in seeds {
            let plan = Plan::growth(seed, brokers, length_default(brokers));
            let outcome = run_plan(plan, Bug::None, false);
            assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        }
    }
}

#[test]
fn erasure_that_skips_the_journal_is_caught() {
    let (_, violation) = seeds_until_caught(Bug::ErasureSkipsJournal, 1, FIRST, 150).unwrap();
    assert!(violation.to_string().contains(".redo"), "{violation}");
}

#[test]
fn planted_bugs_of_healing_are_caught() {
    for &bug in Bug::HEALING {
        // Seed 4 loses a broker, and in seed 5 one flaps.
        let first = if bug == Bug::HealsWithoutWaiting { 5 } else { 4 };
        let (_, violation) = seeds_until_caught(bug, 3, first, 16).expect("it is caught");
        assert!(violation.to_string().contains("I26"), "{bug:?}: {violation}");
    }
}

/// In this run, a client first connects while there is only one broker, and then a lane moves.
#[test]
fn client_of_a_lone_broker_follows_its_partitions_into_the_cluster() {
    let outcome = run_plan(Plan::growth(283, 3, length_default(3)), Bug::None, false);
    assert_eq!(outcome.violation, None);
}

#[test]
fn records_that_imitate_the_log_are_never_taken_for_it() {
    let mut counts = Counts::default();
    let is_covered = |counts: &Counts| {
        corelog_sim::world::coverage::FORGER.iter().all(|name| counts.get(name) > 0)
    };
    // Some situations are rare, and any change to the workloads moves them to other seeds.
    for (run_count, seed) in (FIRST + 924..FIRST + 1_224).enumerate() {
        if run_count >= 12 && is_covered(&counts) {
            break;
        }
        let brokers = if seed.is_multiple_of(4) { 3 } else { 1 };
        let plan = Plan::draw(seed, brokers, length_default(brokers)).with_forger();
        let outcome = run_plan(plan, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
        counts.merge(&outcome.counts);
    }
    for name in corelog_sim::world::coverage::FORGER {
        assert!(counts.get(name) > 0, "{name}");
    }
}

#[test]
fn value_taken_for_a_journal_write_is_caught() {
    seeds_until_caught(Bug::JournalIdIgnored, 1, FIRST, 200).unwrap();
}

#[test]
fn value_taken_for_a_commit_is_caught() {
    let (_, violation) = seeds_until_caught(Bug::ValueTakenForWriteGroup, 1, FIRST, 100).unwrap();
    assert!(violation.to_string().contains("I34"), "{violation}");
}
