//! Each planted tiered storage bug fails a scenario that passes without it.

use std::panic::catch_unwind;

use corelog_base::planted::{self, Bug};

use super::{deletion, points, read_back, reading, repair};

fn scenario_of(bug: Bug) -> fn() {
    match bug {
        Bug::UploadsUncommitted => reading::leader_without_a_quorum_uploads_nothing,
        Bug::SweepsUnfinishedUpload => deletion::sweep_leaves_the_uploads_behind_the_newest_point,
        Bug::RepairListsForeignPack => repair::repair_never_lists_a_pack_of_the_superseded_cluster,
        Bug::RestoreKeepsProducer => points::surviving_producer_cannot_commit_the_rest_of_a_transaction_that_the_restore_has_cut,
        Bug::EvictsUnverified => read_back::damaged_object_is_uploaded_again_before_its_records_are_evicted,
        _ => panic!("{bug:?} has no scenario"),
    }
}

#[test]
fn each_planted_bug_of_the_bucket_fails_its_scenario() {
    let is_missed = |bug: &&Bug| {
        let scenario = scenario_of(**bug);
        println!("planting {bug:?}");
        catch_unwind(|| planted::with(**bug, scenario)).is_ok()
    };
    let missed: Vec<_> = Bug::BUCKET.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
