//! Tests I9 exhaustively by crashing short log runs after every step. `simulate --sweep` runs a longer version.

use corelog_sim::sweep::crash::{Count, Effort, sweep};
use corelog_sim::sweep::workloads::{self, Workload};

const SEED: u64 = 20_260;

/// Tests all subsets when up to 6 sectors are not fsynced, and 64 random subsets when there are more. Does not crash
/// during recovery.
const EFFORT: Effort = Effort { exhaustive_max: 6, samples: 64, nest_every: 0, nest_depth: 0 };

fn crash_everywhere(workload: Workload, effort: Effort) -> Count {
    println!("seed {SEED}");
    let trial = workload(SEED, 1).unwrap();
    let mut count = Count::default();
    if let Err(violation) = sweep(&trial, &effort, SEED, &mut count) {
        panic!("{violation}");
    }
    println!("{}: {count}", trial.name);
    assert!(count.images > 100, "hardly anything was tried");
    assert!(count.crashes > count.prefixes);
    count
}

#[test]
fn crash_during_appends_keeps_acknowledged_records() {
    let count = crash_everywhere(workloads::appends, EFFORT);
    assert!(count.truncated > 0, "no commit overtook another");
}

#[test]
fn crash_during_a_segment_roll_keeps_acknowledged_records() {
    crash_everywhere(workloads::rolls, EFFORT);
}

#[test]
fn crash_during_retention_keeps_retained_records() {
    crash_everywhere(workloads::retention, EFFORT);
}

#[test]
fn truncated_entries_do_not_reappear_after_a_crash() {
    crash_everywhere(workloads::truncation, EFFORT);
}

#[test]
fn crash_during_recovery_changes_nothing() {
    let nested = Effort { samples: 8, nest_every: 60, nest_depth: 2, ..EFFORT };
    let count = crash_everywhere(workloads::appends, nested);
    assert!(count.recoveries_crashed > 10);
}

#[test]
fn crash_after_a_full_disk_does_not_restore_rejected_batches() {
    crash_everywhere(workloads::full_disk, EFFORT);
}

#[test]
fn crash_during_idle_padding_keeps_acknowledged_records() {
    crash_everywhere(workloads::idle, EFFORT);
}

#[test]
fn crash_after_a_failed_write_or_flush_keeps_acknowledged_records() {
    crash_everywhere(workloads::write_refused, EFFORT);
    crash_everywhere(workloads::flush_refused, EFFORT);
}

#[test]
fn crash_with_a_shared_journal_keeps_acknowledged_records() {
    let effort = Effort { samples: 16, ..EFFORT };
    crash_everywhere(workloads::journal, effort);
    crash_everywhere(workloads::journal_quiet, effort);
    crash_everywhere(workloads::journal_stop, effort);
}

#[test]
fn crash_during_a_replay_changes_nothing() {
    let nested = Effort { samples: 8, nest_every: 60, nest_depth: 2, ..EFFORT };
    assert!(crash_everywhere(workloads::journal_killed, nested).recoveries_crashed > 10);
}

#[test]
fn crash_during_the_replay_of_a_torn_fragment_changes_nothing() {
    // With this seed, the fragment and its write group are torn in different places, and the replay is then torn too.
    let seed = 208_270_000;
    let effort = Effort { exhaustive_max: 5, samples: 16, nest_every: 64, nest_depth: 1 };
    sweep(&workloads::journal_stop(seed, 1).unwrap(), &effort, seed, &mut Count::default())
        .unwrap();
}
