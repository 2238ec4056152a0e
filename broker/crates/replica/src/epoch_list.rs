//! Finds the point at which two logs diverge, from their epoch lists alone.
//!
//! An entry is identified by its epoch and LSN, and each epoch has one leader with one log. So if two logs have the
//! same epoch at an LSN, they are equal up to there. An epoch list is a step function, given as (epoch, LSN of the
//! epoch's first entry) pairs. Kafka's leader epoch cache serves the same purpose.

use corelog_base::lane_log::EpochList;
use corelog_protocol::ids::{Epoch, Lsn};

/// Returns the epoch of the entry at this LSN, or `None` if the LSN is below the start of the epoch list.
pub fn epoch_at(epoch_list: &EpochList, lsn: Lsn) -> Option<Epoch> {
    let after = epoch_list.partition_point(|(_, first)| *first <= lsn);
    after.checked_sub(1).and_then(|at| epoch_list.get(at)).map(|(epoch, _)| *epoch)
}

/// Returns the LSN below which the logs `ours` and `theirs` are equal. `ours` ends at `end`. The last epoch of `theirs`
/// is treated as open-ended.
///
/// Retention shortens epoch lists. Entries below the start of either list count as equal only if the logs share a later
/// entry. Otherwise the result is 0, because those entries may be an uncommitted tail of any length.
pub fn common_end(ours: &EpochList, end: Lsn, theirs: &EpochList) -> Lsn {
    let Some(their_start) = theirs.first().map(|(_, first)| *first) else { return Lsn(0) };
    let Some(our_start) = ours.first().map(|(_, first)| *first) else { return Lsn(0) };
    let mut at = our_start.max(their_start);
    let is_first_shared = at < end && epoch_at(ours, at) == epoch_at(theirs, at);
    if !is_first_shared {
        return Lsn(0);
    }
    while at < end {
        if epoch_at(ours, at) != epoch_at(theirs, at) {
            return at;
        }
        // The epochs stay the same until the next step in either list.
        let next = |epoch_list: &EpochList| {
            let after = epoch_list.partition_point(|(_, first)| *first <= at);
            epoch_list.get(after).map_or(Lsn(u64::MAX), |(_, first)| *first)
        };
        at = next(ours).min(next(theirs)).min(end);
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch_list(steps: &[(u64, u64)]) -> Vec<(Epoch, Lsn)> {
        steps.iter().map(|&(epoch, first)| (Epoch(epoch), Lsn(first))).collect()
    }

    fn common(ours: &[(u64, u64)], end: u64, theirs: &[(u64, u64)]) -> u64 {
        common_end(&epoch_list(ours), Lsn(end), &epoch_list(theirs)).0
    }

    #[test]
    fn equal_histories_share_all_entries() {
        assert_eq!(common(&[(1, 0), (3, 7)], 9, &[(1, 0), (3, 7)]), 9);
        assert_eq!(common(&[(1, 0)], 5, &[(1, 0), (3, 7)]), 5);
        assert_eq!(common(&[], 0, &[(1, 0)]), 0);
    }

    #[test]
    fn logs_diverge_at_the_first_entry_of_another_epoch() {
        assert_eq!(
            common(&[(1, 0)], 9, &[(1, 0), (3, 7)]),
            7,
            "our entries 7 and 8 are of epoch 1"
        );
        assert_eq!(common(&[(1, 0), (2, 4)], 9, &[(1, 0), (3, 7)]), 4);
        assert_eq!(common(&[(2, 0)], 3, &[(1, 0), (3, 7)]), 0);
        assert_eq!(common(&[(1, 0), (2, 4)], 6, &[(1, 0), (2, 5)]), 4);
    }

    #[test]
    fn entries_below_a_shortened_epoch_list_count_only_if_a_later_entry_is_shared() {
        let theirs = [(4, 33), (5, 39)];
        assert_eq!(common(&[(2, 18), (4, 33)], 34, &theirs), 34);
        assert_eq!(common(&[(2, 18)], 33, &theirs), 0, "no entry can be compared");
        assert_eq!(common(&[(2, 18)], 35, &theirs), 0, "the first comparable entry differs");
    }

    #[test]
    fn common_end_of_all_small_logs_equals_entry_by_entry_comparison() {
        // All logs of up to 5 entries with ascending epochs from 1 to 3.
        let mut logs: Vec<Vec<u64>> = vec![vec![]];
        for at in 0.. {
            let Some(log) = logs.get(at).cloned() else { break };
            if log.len() < 5 {
                for epoch in log.last().copied().unwrap_or(1)..=3 {
                    logs.push(log.iter().copied().chain([epoch]).collect());
                }
            }
        }
        let steps = |log: &[u64]| {
            let mut steps: Vec<(u64, u64)> = Vec::new();
            for (lsn, epoch) in (0..).zip(log) {
                if steps.last().is_none_or(|(last, _)| last != epoch) {
                    steps.push((*epoch, lsn));
                }
            }
            steps
        };
        for ours in &logs {
            for theirs in logs.iter().filter(|log| !log.is_empty()) {
                let last = theirs[theirs.len() - 1];
                let their = |lsn: usize| theirs.get(lsn).copied().unwrap_or(last);
                let expected =
                    (0..ours.len()).find(|&lsn| ours[lsn] != their(lsn)).unwrap_or(ours.len());
                let found = common(&steps(ours), ours.len() as u64, &steps(theirs));
                assert_eq!(found, expected as u64, "{ours:?} {theirs:?}");
            }
        }
    }
}
