//! Tests I10 and I15 on a directory with several segments. No single bit flip makes the log serve wrong data, panic, or
//! lose more than the affected entry. `simulate --flips` tests every bit.

use corelog_sim::sweep::flips::{FlipCount, Target};
use corelog_sim::threads::add_up;

const SEED: u64 = 7;

/// Only every n-th bit inside bodies is tested.
const STRIDE: u64 = 997;

#[test]
fn single_bit_flips_are_detected_or_harmless() {
    println!("seed {SEED}");
    let target = Target::build(SEED).unwrap();
    let flip = |part| Target::build(SEED)?.flip(STRIDE, part, 2);
    let total = add_up(2, 2, flip, FlipCount::add, |_, _, _| ()).unwrap();
    println!("{total}, of a directory of {} bits", target.bits());
    assert!(total.harmless > 0);
    assert!(total.rebuilt > 0, "no flip hit a footer");
    assert!(total.marked > 100, "hardly a flip hit a batch");
}

#[test]
fn single_bit_flip_after_a_crash_with_a_journal_loses_at_most_its_entry() {
    let flip = |part| Target::build_with_journal(SEED)?.flip(STRIDE, part, 2);
    let total = add_up(2, 2, flip, FlipCount::add, |_, _, _| ()).unwrap();
    println!("{total}");
    assert!(total.harmless > 0 && total.marked > 0);
}
