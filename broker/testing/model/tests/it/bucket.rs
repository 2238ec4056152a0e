//! Checks the rules for a bucket that loses objects, and that each is needed.

use corelog_model::bucket::ownership::{self, Ownership};
use corelog_model::bucket::repair::{self, Repair};
use corelog_model::search::count_states;

#[test]
fn bucket_has_one_owner_unless_a_rule_is_broken() {
    let states = count_states(Ownership { losses: 4, planted: None }).expect("the rules hold");
    println!("{states} states");

    for error in ownership::Error::ALL {
        let found = count_states(Ownership { losses: 4, planted: Some(error) });
        assert!(found.is_err_and(|(_, steps)| !steps.is_empty()), "{error:?}");
    }
}

#[test]
fn repair_destroys_and_invents_nothing_unless_a_rule_is_broken() {
    let states = count_states(Repair { faults: 5, planted: None }).expect("the rules hold");
    println!("{states} states");

    for error in repair::Error::ALL {
        let found = count_states(Repair { faults: 5, planted: Some(error) });
        assert!(found.is_err_and(|(_, steps)| !steps.is_empty()), "{error:?}");
    }
}
