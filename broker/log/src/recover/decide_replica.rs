//! Decides which entries survive on a replica: all entries below the first gap. A torn entry and a corrupt one look the
//! same, and another replica may have the missing entry. So nothing above the gap is served, nothing of it is dropped,
//! and the decision says how far it reached.

use corelog_protocol::ids::Lsn;

use super::decide::{
    Accepted, Found, HeaderBounds, MissingEntries, RecoveryDecision, durable_end, flushed_ends,
};
use crate::format::COMMITS_START;

/// The end of the unreadable entries is unknown.
pub const UNBOUNDED: Lsn = Lsn(u64::MAX);

/// Decides for a replica. `found` is in the order of segments and positions, and `limits` says from which LSN on each
/// segment is void. `has_unreadable_tail`: behind the last readable commit is another one, of which nothing is readable.
pub fn decide_replica(
    headers: &[HeaderBounds],
    limits: &[Lsn],
    found: &[Found],
    has_unreadable_tail: bool,
) -> RecoveryDecision {
    let durable_end = durable_end(headers, limits, found);
    let flushed_ends = flushed_ends(headers, limits, found);
    let mut decision = RecoveryDecision { durable_end, ..RecoveryDecision::default() };
    let first = headers.first().and_then(|header| header.supersedes);
    // The log may have been truncated below its first entry.
    let first = first.map(|first| limits.first().map_or(first, |limit| first.min(*limit)));
    let mut next = first.or(found.first().map(|found| found.commit.first_lsn)).unwrap_or_default();
    let mut epoch = 0;
    // LSN behind the last commit above the first gap.
    let mut end_of_unreadable: Option<Lsn> = None;
    // Segment of the gap, if the missing entries were durable.
    let mut gap_segment = None;
    let (mut expected_segment, mut expected_number) = (0, 0);
    for Found { segment, commit } in found {
        let limit = limits[*segment];
        let is_at_limit = commit.first_lsn == limit;
        let is_checkpoint_valid = commit.has_checkpoint && commit.is_whole();
        let number = if expected_segment == *segment { expected_number } else { 0 };
        (expected_segment, expected_number) = (*segment, number.max(commit.number) + 1);
        if commit.first_lsn > limit || is_at_limit && !is_checkpoint_valid {
            continue;
        }
        let end_lsn = commit.end_lsn.min(limit);
        if let Some(end_of_unreadable) = &mut end_of_unreadable {
            *end_of_unreadable = end_lsn.max(*end_of_unreadable);
            decision.commits_truncated += 1;
            continue;
        }
        let is_local = end_lsn == commit.first_lsn;
        if is_local && !commit.is_whole() {
            if end_lsn < flushed_ends[*segment] {
                decision.entries_corrupt += commit.lost + commit.damaged;
                decision.damaged_segments.push(*segment);
            }
            continue;
        }
        if commit.first_lsn < next {
            // A stale commit: its LSNs were found before.
            continue;
        }
        let epoch_decreases = commit.epoch_first != 0 && commit.epoch_first < epoch;
        let lacks_checkpoint =
            decision.accepted.is_empty() && !is_checkpoint_valid && commit.first_lsn > Lsn(0);
        if commit.first_lsn > next || epoch_decreases || lacks_checkpoint {
            // The first checkpoint is missing, so the state of all dropped entries is unknown.
            if !lacks_checkpoint && !epoch_decreases {
                let before = decision.accepted.last().map(|accepted| accepted.segment);
                // The entries are missing in the middle of a segment, or at the end of the one before.
                let is_first = commit.position == COMMITS_START;
                gap_segment = before.filter(|before| before == segment || is_first);
            }
            next = if lacks_checkpoint { Lsn(0) } else { next };
            end_of_unreadable = Some(end_lsn);
            decision.commits_truncated += 1;
            continue;
        }
        let mut kept_end = end_lsn;
        if !commit.is_whole() {
            // The commit is torn if no header attests it. Then not even its intact entries count.
            let whole_end =
                if end_lsn <= durable_end { commit.whole_end } else { commit.first_lsn };
            kept_end = whole_end.min(limit);
            if kept_end < end_lsn {
                end_of_unreadable = Some(end_lsn);
                gap_segment = (end_lsn <= durable_end).then_some(*segment);
                decision.commits_truncated += 1;
            }
        } else if commit.number > number && commit.first_lsn < flushed_ends[*segment] {
            // A commit with only local entries is missing.
            decision.entries_corrupt += 1;
            decision.damaged_segments.push(*segment);
        }
        if kept_end == commit.first_lsn && !is_local {
            continue;
        }
        if is_checkpoint_valid {
            decision.checkpoint = Some(*segment);
        }
        decision.accepted.push(Accepted {
            segment: *segment,
            position: commit.position,
            end_position: commit.end_position,
            first_lsn: commit.first_lsn,
            end_lsn: kept_end,
        });
        // If the commit is cut, its last epoch may be void.
        let epoch_kept =
            if kept_end < commit.end_lsn { commit.epoch_first } else { commit.epoch_last };
        epoch = epoch_kept.max(epoch);
        next = kept_end;
    }
    if decision.accepted.is_empty() && next > Lsn(0) {
        // The log began there, with a checkpoint that is lost. So the state of all entries below is unknown.
        end_of_unreadable = Some(end_of_unreadable.unwrap_or_default().max(next));
        next = Lsn(0);
    }
    if end_of_unreadable.is_none() && durable_end > next {
        gap_segment = decision.accepted.last().map(|accepted| accepted.segment);
    }
    let missing = gap_segment.and_then(|segment| missing_in(segment, durable_end, limits, found));
    decision.missing = missing.filter(|missing| next < missing.end);
    if durable_end > next {
        end_of_unreadable = Some(end_of_unreadable.unwrap_or_default().max(durable_end));
    }
    if has_unreadable_tail {
        end_of_unreadable = Some(UNBOUNDED);
    }
    decision.next_lsn = next;
    decision.unreadable_end = end_of_unreadable;
    decision
}

/// The durable entries that belong in this segment.
fn missing_in(
    segment: usize,
    durable_end: Lsn,
    limits: &[Lsn],
    found: &[Found],
) -> Option<MissingEntries> {
    let first = found.iter().find(|found| found.segment == segment)?.commit;
    if first.position != COMMITS_START {
        return None;
    }
    // The first commit of the next segment says where this one ends. If that commit is lost, only entries with a
    // successor in this segment count.
    let end = match found.iter().find(|found| found.segment > segment) {
        Some(after) if after.commit.position == COMMITS_START => after.commit.first_lsn,
        Some(_) => found.iter().rfind(|found| found.segment == segment)?.commit.end_lsn,
        None => durable_end,
    };
    let end = end.min(durable_end).min(limits[segment]);
    Some(MissingEntries { segment, first: first.first_lsn, end })
}
