//! Checks the cleaning rules within small bounds, and that each rule is necessary.

use corelog_model::cleaning::{Cleaning, Error};
use corelog_model::search::count_states;

#[test]
fn cleaning_has_no_counterexample() {
    let states = count_states(Cleaning::SMALL).expect("the rules hold");
    assert!(states > 10_000, "{states} states say too little");
}

#[test]
fn every_planted_error_of_cleaning_has_a_counterexample() {
    for error in Error::ALL {
        let found = count_states(Cleaning { planted: Some(error), ..Cleaning::SMALL });
        assert!(found.is_err_and(|(_, steps)| !steps.is_empty()), "{error:?}");
    }
}
