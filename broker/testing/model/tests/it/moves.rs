//! Checks the rules for moving a partition to another lane, and that each is needed.

use corelog_model::moves::{Error, Move};
use corelog_model::search::count_states;

#[test]
fn move_loses_and_repeats_nothing_unless_a_rule_is_broken() {
    for bounds in Move::SMALL {
        let states = count_states(bounds).expect("the rules hold");
        println!("{bounds:?}: {states} states");
    }

    for error in Error::ALL {
        let is_caught = |bounds| {
            let found = count_states(Move { planted: Some(error), ..bounds });
            found.is_err_and(|(_, steps)| !steps.is_empty())
        };
        assert!(Move::SMALL.into_iter().rev().any(is_caught), "{error:?}");
    }
}
