//! Checks the transaction rules within small bounds, and that each rule is necessary.

use corelog_model::search::count_states;
use corelog_model::transactions::compaction::{self, Compaction};
use corelog_model::transactions::one_lane::{self, OneLane};
use corelog_model::transactions::protocol::{self, Protocol, Version};
use corelog_model::transactions::restore::{Restore, Rule};

/// An example that never occurred has no steps, and is not a counterexample.
fn is_counterexample<Action>(found: Result<usize, (&str, Vec<Action>)>) -> bool {
    found.is_err_and(|(_, steps)| !steps.is_empty())
}

#[test]
fn transactions_have_no_counterexample() {
    for bounds in Protocol::SMALL {
        let states = count_states(bounds).expect("the rules hold");
        assert!(states > 10_000, "{states} states say too little: {bounds:?}");
    }
    count_states(OneLane::BOUNDS).expect("the rules hold");
    count_states(Compaction::SMALL).expect("the rules hold");
}

#[test]
fn every_planted_error_of_transactions_has_a_counterexample() {
    for error in protocol::Error::ALL {
        assert!(is_counterexample(count_states(error.bounds())), "{error:?}");
    }
    for error in one_lane::Error::ALL {
        let found = count_states(OneLane { planted: Some(error), ..OneLane::BOUNDS });
        assert!(is_counterexample(found), "{error:?}");
    }
    for error in compaction::Error::ALL {
        let found = count_states(Compaction { planted: Some(error), ..Compaction::SMALL });
        assert!(is_counterexample(found), "{error:?}");
    }
}

#[test]
fn abandoned_batch_of_version_1_can_enter_the_next_transaction() {
    let bounds = Protocol { version: Version::OneWithAbandonedBatches, ..Protocol::VERSION_ONE };
    let (property, _) = count_states(bounds).expect_err("no broker can prevent that");
    assert_eq!(property, "T1: nothing is committed without a request");
}

#[test]
fn restore_point_keeps_transactions_whole_and_each_simpler_rule_does_not() {
    let states = count_states(Restore::TWO_LANES).expect("the rule holds");
    assert!(states > 10_000, "{states} states say too little");

    for rule in Rule::SIMPLER {
        assert!(
            is_counterexample(count_states(Restore { rule, ..Restore::TWO_LANES })),
            "{rule:?}"
        );
    }
}
