//! Tests that the crash sweep and the bit flips detect each planted log bug.

use corelog_base::planted::{self, Bug};
use corelog_sim::sweep::flips::Target;
use corelog_sim::sweep::long::lives_until_caught;
use corelog_sim::sweep::workloads::{self, Workload};

/// Returns the violation that the crash sweep finds within a few seeds.
fn found_by_the_sweep(bug: Bug, workload: Workload) -> String {
    let found = lives_until_caught(bug, workload, 1, 16);
    let (_, violation) = found.unwrap_or_else(|| panic!("{bug:?} was not found"));
    println!("{bug:?}: {violation}");
    violation
}

fn found_by_a_flip(bug: Bug) -> String {
    let target = Target::build(7).unwrap();
    let Err(violation) = planted::with(bug, || target.flip(61, 0, 1)) else {
        panic!("{bug:?} was not found")
    };
    println!("{bug:?}: {violation}");
    violation
}

#[test]
fn retention_that_deletes_needed_segments_is_found() {
    assert!(found_by_the_sweep(Bug::RetentionTooEager, workloads::retention).contains("I1"));
}

#[test]
fn a_body_checksum_that_is_not_checked_is_found() {
    assert!(found_by_a_flip(Bug::BodyChecksumNotChecked).contains("served"));
}

#[test]
fn corruption_that_is_truncated_is_found() {
    found_by_a_flip(Bug::CorruptionTruncated);
}

macro_rules! found_by_the_sweep {
    ($($test:ident: $bug:ident in $workload:ident,)*) => {$(
        #[test]
        fn $test() {
            found_by_the_sweep(Bug::$bug, workloads::$workload);
        }
    )*};
}

found_by_the_sweep! {
    an_ack_before_the_flush_is_found: AckBeforeFlush in appends,
    padding_that_is_not_zeroed_is_found: PaddingNotZeroed in appends,
    a_segment_whose_directory_entry_is_not_durable_is_found: DirectoryNotSynced in rolls,
    fragment_that_overtakes_a_write_group_is_found: FragmentAfterUnstoredWriteGroup in journal,
    reused_offset_is_found: OffsetReusedAfterCrash in appends,
    truncated_entries_that_reappear_are_found: SupersededResurrected in truncation,
    uncommitted_records_that_are_served_are_found: UncommittedServed in appends,
    a_torn_tail_that_is_kept_is_found: TornTailKept in appends,
    a_full_disk_that_is_never_tried_again_is_found: FullDiskNeverRetried in full_disk,
}
