//! Each planted bug of the bucket fails a scenario that passes without it.

use std::panic::catch_unwind;

use corelog_base::planted::{self, Bug};

use super::{claims, compaction, deletion, points, reading};

fn scenario_of(bug: Bug) -> fn() {
    match bug {
        Bug::UploadsUncommitted => reading::leader_without_a_quorum_uploads_nothing,
        Bug::EvictsBeforeRoot => reading::absent_bucket_delays_no_acknowledgment_and_no_election_and_nothing_is_evicted,
        Bug::CatalogBeforeOutcome => reading::abort_across_packs_catalogs_and_the_local_start_is_hidden_from_every_offset,
        Bug::PurgeIgnoresBucket => compaction::tombstone_waits_for_an_absent_bucket,
        Bug::GapNewerThanPoint => points::point_has_the_records_that_are_deleted_between_its_cut_and_its_upload,
        Bug::TombstoneAboveBucket => compaction::tombstone_stays_while_an_old_value_of_a_newly_compacted_topic_is_in_the_bucket,
        Bug::PointAfterDrop => compaction::backup_is_renewed_after_a_detached_bucket_has_missed_a_tombstone,
        Bug::JournalChangeIgnored => points::transaction_that_is_decided_between_the_cuts_of_two_lanes_voids_the_attempt,
        Bug::BucketErrorIsCorruption => reading::missing_pack_stops_readers_and_queues_until_it_is_back,
        Bug::BytesCountedTwice => reading::retention_by_size_keeps_its_bytes_through_failed_uploads_and_a_new_leader,
        Bug::SweepIgnoresClaim => deletion::former_owner_deletes_nothing_once_a_restore_has_claimed_the_bucket,
        Bug::SweepByForeignPoint => deletion::successor_deletes_no_object_while_a_point_of_the_former_owner_is_kept,
        Bug::SweepAfterFailedRead => deletion::missing_catalog_stops_the_sweep_and_the_eviction_until_it_is_back,
        Bug::SweepsUnfinishedUpload => deletion::sweep_leaves_the_uploads_behind_the_newest_point,
        Bug::PointsExpireByClock => deletion::jump_of_the_clock_expires_no_point,
        Bug::RollbackKeepsGeneration => claims::recovered_metadata_only_reads_the_bucket,
        Bug::EmptyClusterAdoptsBucket => claims::empty_cluster_is_refused_a_used_bucket_and_is_told_of_restore,
        Bug::RestoreBesideLiveCluster => claims::restore_takes_the_bucket_of_a_running_cluster_only_on_demand,
        Bug::RestoreTrustsPoint => points::restore_refuses_a_point_that_lacks_an_object_and_names_its_records,
        Bug::RestoreKeepsProducer => points::surviving_producer_cannot_commit_the_rest_of_a_transaction_that_the_restore_has_cut,
        Bug::RestoreDropsTombstonesEarly => compaction::restored_tombstone_outlives_the_value_that_the_backup_has_brought_back,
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
