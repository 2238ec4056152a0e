//! Runs the single-broker simulator: without planted bugs it finds no violation, and planted bugs are caught.
//!
//! The binary `simulate` runs many more seeds: `simulate --seeds 5000`, `simulate --planted`.

use corelog_base::planted::Bug;
use corelog_sim::world::plan::{Plan, length_default};
use corelog_sim::world::run::{run_seed, seeds_until_caught};

/// Far from the binary's default seeds.
const FIRST: u64 = 7_000_000;

#[test]
fn thirty_seeds_violate_no_invariant() {
    for seed in FIRST + 100..FIRST + 130 {
        println!("seed {seed}");
        let outcome = run_seed(seed, 1, Bug::None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        assert!(outcome.counts.get("checked I2 acks against the disks") > 0, "seed {seed}");
        assert!(outcome.counts.get("checked I1 records read back") > 0, "seed {seed}");
    }
}

#[test]
fn producers_pause_less_than_three_seconds_after_silent_deaths_and_new_addresses() {
    for brokers in [1, 3] {
        let (mut paused, mut moves) = (0, 0);
        // In seed 41, one of three brokers moves twice, so its peers know two dead addresses.
        for seed in (FIRST..FIRST + 7).chain([41]) {
            let plan = Plan::silence(seed, brokers, length_default(3));
            let outcome = corelog_sim::world::World::new(plan, false).run();
            assert_eq!(outcome.violation, None, "seed {seed}, {brokers} brokers");
            paused += outcome.counts.get("checked pauses after a silent death");
            moves += outcome.counts.get("fault new address");
        }
        assert!(paused > 0 && moves > 0, "{paused} records paused, {moves} moves");
    }
}

/// A bug must be caught within this many seeds. `simulate --planted` prints how many it actually takes.
const SEEDS_MAX: u64 = 150;

fn expect_caught(bug: Bug) {
    let (count, violation) = seeds_until_caught(bug, 1, 1, SEEDS_MAX).expect("no seed noticed");
    println!("caught after {count} seeds: {violation}");
}

macro_rules! caught {
    ($($test:ident: $bug:ident,)*) => {
        $(
            #[test]
            fn $test() {
                expect_caught(Bug::$bug);
            }
        )*
    };
}

caught! {
    duplicate_append_is_caught: DuplicateAppended,
    an_ack_before_the_flush_is_caught: AckBeforeFlush,
    a_body_checksum_that_is_not_checked_is_caught: BodyChecksumNotChecked,
    padding_that_is_not_zeroed_is_caught: PaddingNotZeroed,
    a_directory_that_is_not_synced_is_caught: DirectoryNotSynced,
    an_offset_given_again_after_a_crash_is_caught: OffsetReusedAfterCrash,
    corruption_that_is_truncated_is_caught: CorruptionTruncated,
    uncommitted_records_that_are_served_are_caught: UncommittedServed,
    retention_that_is_too_eager_is_caught: RetentionTooEager,
    a_torn_tail_that_is_kept_is_caught: TornTailKept,
    a_buffer_that_is_reused_too_early_is_caught: SlotReusedEarly,
    a_memory_budget_that_is_ignored_is_caught: BudgetIgnored,
    refusal_for_the_memory_of_another_account_is_caught: AccountsShareOneBound,
    a_buffer_that_leaks_is_caught: SlotLeaked,
    a_file_that_stays_open_is_caught: StoppedLogKeepsFile,
    a_refusal_that_is_dropped_is_caught: RefusalDropped,
    a_disk_that_stays_full_for_ever_is_caught: FullDiskNeverRetried,
}
