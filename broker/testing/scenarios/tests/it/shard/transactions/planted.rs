//! Each planted transaction bug fails a scenario that passes without it.

use std::panic::catch_unwind;

use corelog_base::planted::{self, Bug};

use super::{basics, cleaning, failures, groups, kafka};

fn scenario_of(bug: Bug) -> fn() {
    match bug {
        Bug::NoConnectionFence => {
            kafka::delayed_end_of_version_1_closes_its_old_connection_and_ends_nothing
        }
        Bug::AppendBeforeJoin => {
            failures::batch_that_arrives_after_the_abort_is_refused_and_nothing_hangs
        }
        Bug::StableOffsetTooHigh => {
            basics::commit_shows_the_records_of_all_lanes_and_abort_shows_none
        }
        Bug::AbortedRecordSupersedes => {
            cleaning::aborted_record_supersedes_nothing_and_leaves_the_disk
        }
        Bug::GrantDespiteStagedOffset => {
            groups::next_owner_gets_a_partition_only_with_the_outcome_of_its_staged_offset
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
