//! Assertions about the broker's own state, which cost nothing in a release build.

/// Like `debug_assert!`, but disabled while any bug is planted.
///
/// A bug is planted in order to prove that a checker detects the bug's consequences. If an assertion stopped the run
/// first, the checker would go untested.
///
/// The condition must be cheap and free of side effects. It must hold regardless of any input from a client, a peer or
/// a disk.
#[macro_export]
macro_rules! invariant {
    ($($assertion:tt)+) => {
        if $crate::planted::are_invariants_checked() {
            assert!($($assertion)+);
        }
    };
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use crate::planted::{self, Bug};

    fn check(flushed: u64, written: u64) {
        invariant!(flushed <= written, "an fsync follows its write");
    }

    #[test]
    #[should_panic(expected = "an fsync follows its write")]
    fn violated_invariant_panics() {
        check(2, 1);
    }

    #[test]
    fn violation_is_left_to_the_checkers_while_a_bug_is_planted() {
        planted::with(Bug::AckBeforeFlush, || check(2, 1));
    }
}
