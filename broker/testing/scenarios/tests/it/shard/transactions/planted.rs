//! Each planted bug of transactions fails a scenario that passes without it.

use std::panic::catch_unwind;

use corelog_base::planted::{self, Bug};

use super::{atomic, basics, cleaning, failures, groups, kafka, queues};

fn scenario_of(bug: Bug) -> fn() {
    match bug {
        Bug::LateJoinAnswerAccepted | Bug::ConfirmedWithoutEnd => {
            failures::answer_to_a_join_that_arrives_after_the_abort_opens_nothing
        }
        Bug::DecisionEndsAnyTransaction => {
            failures::repeated_decision_is_confirmed_and_leaves_the_next_transaction_open
        }
        Bug::NextTransactionNotHeld => {
            kafka::next_transaction_of_version_1_waits_until_the_lane_has_ended_the_previous_one
        }
        Bug::NoConnectionFence => {
            kafka::delayed_end_of_version_1_closes_its_old_connection_and_ends_nothing
        }
        Bug::AppendBeforeJoin => {
            failures::batch_that_arrives_after_the_abort_is_refused_and_nothing_hangs
        }
        Bug::DecisionSentBeforeCommit | Bug::EndAnsweredBeforeCommit => {
            failures::decision_that_its_coordinator_cannot_commit_is_neither_answered_nor_sent
        }
        Bug::ConfirmedBeforeDone | Bug::StableOffsetMovedAtAppend => {
            failures::successor_ends_a_transaction_whose_marker_the_old_leader_could_not_commit
        }
        Bug::StableOffsetTooHigh => {
            basics::commit_shows_the_records_of_all_lanes_and_abort_shows_none
        }
        Bug::RangesMissingInCheckpoint => {
            cleaning::aborted_and_open_transactions_in_old_segments_survive_a_restart
        }
        Bug::RangeDroppedBeforeFollowers => {
            cleaning::storm_of_aborts_stops_at_the_limit_until_an_absent_replica_has_purged
        }
        Bug::AbortMarkerDroppedEarly => {
            cleaning::abort_marker_outlives_the_rewrite_of_its_segment_while_its_records_remain
        }
        Bug::AbortedRecordSupersedes => {
            cleaning::aborted_record_supersedes_nothing_and_leaves_the_disk
        }
        Bug::CompactionBeyondStableOffset => {
            cleaning::record_of_an_open_transaction_supersedes_nothing
        }
        Bug::ThinningDropsAttributes => cleaning::thinned_batch_stays_transactional,
        Bug::GrantDespiteStagedOffset => {
            groups::next_owner_gets_a_partition_only_with_the_outcome_of_its_staged_offset
        }
        Bug::StagedMissingInSnapshot => {
            groups::staged_offset_survives_snapshots_of_its_home_and_a_change_of_leaders
        }
        Bug::MarkerDeliveredAsJob => {
            queues::queue_delivers_committed_jobs_and_neither_aborted_ones_nor_markers
        }
        Bug::TornTransactionCommitted | Bug::RetryOfAbortedAcknowledged => {
            atomic::successor_aborts_or_finishes_each_prefix_of_an_atomic_write_and_tells_the_retry
        }
        _ => panic!("{bug:?} has no scenario"),
    }
}

#[test]
fn each_planted_bug_of_transactions_fails_its_scenario() {
    let is_missed = |bug: &&Bug| {
        let scenario = scenario_of(**bug);
        println!("planting {bug:?}");
        catch_unwind(|| planted::with(**bug, scenario)).is_ok()
    };
    let missed: Vec<_> = Bug::TRANSACTIONS.iter().filter(is_missed).collect();
    assert!(missed.is_empty(), "not caught: {missed:?}");
}
