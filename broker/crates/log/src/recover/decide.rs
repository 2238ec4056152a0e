//! Decides which entries survive in a single-replica lane. This is pure computation over the write groups found by the
//! scan.
//!
//! Every header and footer records the LSN up to which the log was durable when it was written. `D` is the highest such
//! LSN in any intact header or footer. Entries below D were durable, so damage there is corruption: it remains as a
//! missing range and is never truncated. Damage from D on is attributed to a write that a crash has torn. The log then
//! ends before the damage, and the next segment's header marks the rest as truncated (its `supersedes` field).
//!
//! ```text
//! LSN   0 1 ~ 3 4 │ 5 ~ 7      ~ unreadable
//!                 D            2 is corrupt. 6 is torn, so the log ends after 5.
//! ```

use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ids::Lsn;

use super::scan::ScannedWriteGroup;

/// The limits that a segment's header declares.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeaderBounds {
    pub supersedes: Option<Lsn>,
    pub durable_end: Lsn,
}

/// A write group found by the scan, or a whole segment with a footer. `segment` is the segment's index.
#[derive(Clone, Copy, Debug)]
pub struct Found {
    pub segment: usize,
    pub write_group: ScannedWriteGroup,
}

/// A surviving write group, with its entries up to `end_lsn` (exclusive).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    pub segment: usize,
    pub position: u64,
    pub end_position: u64,
    pub first_lsn: Lsn,
    pub end_lsn: Lsn,
}

/// A segment that should hold the entries from `first` up to `end`, but lacks some.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MissingEntries {
    pub segment: usize,
    pub first: Lsn,
    pub end: Lsn,
}

/// The decision about which entries survive.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecoveryDecision {
    /// The surviving write groups, in LSN order.
    pub accepted: Vec<Accepted>,
    /// The last segment with a readable checkpoint.
    pub checkpoint: Option<usize>,
    /// LSN of the next entry.
    pub next_lsn: Lsn,
    /// The durable end, called D in this module: every entry below this LSN was durable.
    pub durable_end: Lsn,
    /// Number of unreadable entries below the durable end (D).
    pub entries_corrupt: u64,
    /// Number of write groups that were dropped at or above the durable end (D).
    pub commits_truncated: u64,
    /// The segments with damaged or missing entries below the durable end (D).
    pub damaged_segments: Vec<usize>,
    /// Replicated lanes only: the LSN after the last entry that may be unreadable, or `None` if all are readable.
    pub unreadable_end: Option<Lsn>,
    /// Replicated lanes only: entries that a repair may restore. `None` if there are none or their location is unknown.
    pub missing: Option<MissingEntries>,
}

/// Returns, for each segment, the LSN from which its entries are truncated. A truncation comes either from a later
/// segment's header or from `at`, the LSN at which the caller wants the log to continue.
pub fn void_from(headers: &[HeaderBounds], at: Option<Lsn>) -> Vec<Lsn> {
    let mut limits = vec![Lsn(u64::MAX); headers.len()];
    if is_planted(Bug::SupersededResurrected) {
        return limits;
    }
    let mut limit = at.unwrap_or(Lsn(u64::MAX));
    // A header truncates all segments before its own, so the limit propagates backward.
    for (at, header) in headers.iter().enumerate().rev() {
        limits[at] = limit;
        limit = limit.min(header.supersedes.unwrap_or(limit));
    }
    limits
}

/// Decides which entries survive in a single-replica lane. `found` is ordered by segment and position.
pub fn decide(headers: &[HeaderBounds], found: &[Found]) -> RecoveryDecision {
    let limits = void_from(headers, None);
    let durable_end = durable_end(headers, &limits, found);
    let flushed_ends = flushed_ends(headers, &limits, found);
    let mut decision = RecoveryDecision { durable_end, ..RecoveryDecision::default() };

    let first = headers.first().and_then(|header| header.supersedes);
    let mut next = first.or(found.first().map(|found| found.write_group.first_lsn));
    let mut epoch = 0;
    let mut has_ended = false;
    // The segment and number of the next write group, if none is lost.
    let mut expected_segment = 0;
    let mut expected_number = 0;
    for Found { segment, write_group } in found {
        let limit = limits[*segment];
        let next_lsn = next.unwrap_or(write_group.first_lsn);
        // A write group that starts exactly at the truncation limit is kept if it has an intact checkpoint, because the
        // checkpoint describes only entries below the limit.
        let is_at_limit = write_group.first_lsn == limit;
        let is_checkpoint_valid = write_group.has_checkpoint && write_group.is_whole();
        let number = if expected_segment == *segment { expected_number } else { 0 };
        expected_segment = *segment;
        expected_number = number.max(write_group.number) + 1;
        if write_group.first_lsn > limit || is_at_limit && !is_checkpoint_valid {
            continue;
        }

        // None of the write group's entries can be trusted, so the whole group counts as missing.
        if write_group.has_foreign_entries() {
            decision.commits_truncated += u64::from(write_group.first_lsn >= durable_end);
            continue;
        }

        // LSNs and epochs never decrease within a log, so a write group is not part of this log if its LSN or its epoch
        // goes backward.
        let is_stale = write_group.first_lsn < next_lsn;
        let epoch_decreases = write_group.epoch_first != 0 && write_group.epoch_first < epoch;
        if has_ended || is_stale || epoch_decreases {
            if write_group.first_lsn >= durable_end {
                decision.commits_truncated += 1;
            }
            // At or above the durable end, a decreasing epoch ends the log, just as missing entries would. Below the
            // durable end, the write group is only skipped, because durable entries are never truncated.
            has_ended |= epoch_decreases && !is_stale && write_group.first_lsn >= durable_end;
            continue;
        }

        let mut end_lsn = write_group.end_lsn.min(limit);
        if end_lsn == write_group.first_lsn && !write_group.is_whole() {
            // The damaged write group had only local entries, which take no LSN, so the log continues after it. If the
            // group held a checkpoint that recovery needs, an older checkpoint is used instead.
            if end_lsn < flushed_ends[*segment] {
                decision.entries_corrupt += write_group.lost + write_group.damaged;
                decision.damaged_segments.push(*segment);
            }
            continue;
        }

        // Entries are missing before this write group. Missing entries above the durable end are a torn tail, whereas
        // missing entries below the durable end are corruption.
        if write_group.first_lsn > next_lsn && write_group.first_lsn > durable_end {
            has_ended = true;
            decision.commits_truncated += 1;
            continue;
        }
        if write_group.first_lsn > next_lsn {
            decision.entries_corrupt += write_group.first_lsn.0 - next_lsn.0;
            decision.damaged_segments.push(*segment);
        }

        // Damage inside the write group is likewise a torn tail if it is above the durable end, and corruption if it is
        // below.
        let keeps_torn = is_planted(Bug::TornTailKept);
        if !write_group.is_whole() && end_lsn > durable_end && !keeps_torn {
            // End the log at the durable end.
            has_ended = true;
            decision.commits_truncated += 1;
            end_lsn = end_lsn.min(durable_end);
            if end_lsn <= write_group.first_lsn {
                next = Some(write_group.first_lsn);
                continue;
            }
        }

        // The redo journal makes a write group's first entries durable before the rest, so the log may end inside a torn
        // group, or may have been truncated there by an earlier recovery. Only damage before that point is corruption.
        let is_kept_part_intact = end_lsn < write_group.end_lsn && write_group.whole_end >= end_lsn;
        if !write_group.is_whole() && !is_kept_part_intact {
            decision.entries_corrupt += write_group.lost + write_group.damaged;
            decision.damaged_segments.push(*segment);
        }

        // Detect two more kinds of corruption. If a write group with only local entries is lost, the LSNs have no hole,
        // but the write group numbers do. And if the log's first write group has no checkpoint, the state at the start
        // of the log is unknown.
        let is_local_lost =
            write_group.number > number && write_group.first_lsn < flushed_ends[*segment];
        let lacks_checkpoint =
            decision.accepted.is_empty() && write_group.is_whole() && !is_checkpoint_valid;
        // A write group that follows missing LSNs was already counted as corruption above.
        if write_group.first_lsn <= next_lsn && (is_local_lost || lacks_checkpoint) {
            decision.entries_corrupt += 1;
            decision.damaged_segments.push(*segment);
        }

        if write_group.has_checkpoint {
            decision.checkpoint = Some(*segment);
        }
        decision.accepted.push(Accepted {
            segment: *segment,
            position: write_group.position,
            end_position: write_group.end_position,
            first_lsn: write_group.first_lsn,
            end_lsn,
        });
        epoch = write_group.epoch_last.max(epoch);
        next = Some(end_lsn);
    }

    // Durable entries may be missing at the very end. Their LSNs are not reused.
    let next_lsn = next.unwrap_or(durable_end);
    if next_lsn < durable_end {
        decision.entries_corrupt += durable_end.0 - next_lsn.0;
        decision.damaged_segments.push(headers.len().saturating_sub(1));
    }
    decision.next_lsn = next_lsn.max(durable_end);
    decision
}

/// Computes the log's durable end, D. The durable end recorded in a header counts only up to the LSN at which that
/// header's segment is truncated.
pub fn durable_end(headers: &[HeaderBounds], limits: &[Lsn], found: &[Found]) -> Lsn {
    if is_planted(Bug::CorruptionTruncated) {
        return Lsn(0);
    }
    let in_headers =
        headers.iter().zip(limits).map(|(header, limit)| header.durable_end.min(*limit));
    let in_write_groups =
        found.iter().map(|found| found.write_group.durable_end.min(limits[found.segment]));
    in_headers.chain(in_write_groups).max().unwrap_or_default()
}

/// Computes the durable end separately for each segment, using only the headers written before the next startup.
///
/// The result is used to decide whether a damaged write group of local entries was durable. Headers from a later run of
/// the broker are no proof, because even if a crash tore such a write group, recovery keeps the entries that follow it.
pub fn flushed_ends(headers: &[HeaderBounds], limits: &[Lsn], found: &[Found]) -> Vec<Lsn> {
    let mut ends: Vec<_> = headers.iter().map(|header| header.durable_end).collect();
    for Found { segment, write_group } in found {
        ends[*segment] = ends[*segment].max(write_group.durable_end);
    }

    // A later segment's durable end also applies to earlier segments, but only to those from the same run of the
    // broker. The first segment after a startup has `supersedes` set.
    let mut later = Lsn(0);
    for (at, header) in headers.iter().enumerate().rev() {
        ends[at] = ends[at].max(later).min(limits[at]);
        later = if header.supersedes.is_some() { Lsn(0) } else { ends[at] };
    }
    ends
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write_group(segment: usize, lsns: std::ops::Range<u64>, durable_end: u64) -> Found {
        Found {
            segment,
            write_group: ScannedWriteGroup {
                position: 8192 + lsns.start * 4096,
                number: 0,
                end_position: 8192 + lsns.end * 4096,
                first_lsn: Lsn(lsns.start),
                end_lsn: Lsn(lsns.end),
                whole_end: Lsn(lsns.end),
                durable_end: Lsn(durable_end),
                epoch_first: 1,
                epoch_last: 1,
                lost: 0,
                damaged: 0,
                has_checkpoint: lsns.start == 0,
                bound: true,
                header: None,
            },
        }
    }

    fn damaged(mut found: Found) -> Found {
        found.write_group.damaged = 1;
        found
    }

    fn accepted(decision: &RecoveryDecision) -> Vec<(u64, u64)> {
        decision
            .accepted
            .iter()
            .map(|write_group| (write_group.first_lsn.0, write_group.end_lsn.0))
            .collect()
    }

    const PLAIN: HeaderBounds = HeaderBounds { supersedes: None, durable_end: Lsn(0) };

    #[test]
    fn torn_write_group_before_valid_ones_is_truncated_with_all_after_it() {
        let found = [
            write_group(0, 0..2, 0),
            write_group(0, 2..3, 2),
            damaged(write_group(0, 3..5, 2)),
            write_group(0, 5..6, 3),
        ];
        let decision = decide(&[PLAIN], &found);
        assert_eq!(accepted(&decision), [(0, 2), (2, 3)]);
        assert_eq!((decision.next_lsn, decision.durable_end), (Lsn(3), Lsn(3)));
        assert_eq!((decision.commits_truncated, decision.entries_corrupt), (2, 0));
    }

    #[test]
    fn damage_below_a_later_durable_lsn_is_corruption_and_stays() {
        let found =
            [write_group(0, 0..2, 0), damaged(write_group(0, 2..4, 2)), write_group(0, 4..5, 4)];
        let decision = decide(&[PLAIN], &found);
        assert_eq!(accepted(&decision), [(0, 2), (2, 4), (4, 5)]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(5), 1));
        assert_eq!(decision.damaged_segments, [0]);
    }

    #[test]
    fn missing_write_group_is_a_missing_range_below_the_durable_end_and_ends_the_log_above_it() {
        let hole = [write_group(0, 0..2, 0), write_group(0, 4..5, 4)];
        let decision = decide(&[PLAIN], &hole);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(5), 2));
        let torn = [write_group(0, 0..2, 0), write_group(0, 4..5, 2)];
        let decision = decide(&[PLAIN], &torn);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(2), 0));
        let both = [write_group(0, 0..2, 0), write_group(0, 5..6, 3)];
        let decision = decide(&[PLAIN], &both);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(3), 1));
        assert_eq!(accepted(&decision), [(0, 2)]);
    }

    #[test]
    fn lost_durable_tail_is_a_missing_range_and_its_lsns_are_not_reused() {
        let later = HeaderBounds { supersedes: Some(Lsn(9)), durable_end: Lsn(9) };
        let decision = decide(&[PLAIN, later], &[write_group(0, 0..4, 0)]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(9), 5));
    }

    #[test]
    fn superseded_entries_stay_void() {
        let later = HeaderBounds { supersedes: Some(Lsn(3)), durable_end: Lsn(3) };
        let found = [write_group(0, 0..3, 0), write_group(0, 3..6, 3), write_group(1, 3..4, 3)];
        let decision = decide(&[PLAIN, later], &found);
        assert_eq!(accepted(&decision), [(0, 3), (3, 4)]);
        assert_eq!(decision.accepted[1].segment, 1);
        assert_eq!(decision.next_lsn, Lsn(4));
    }

    /// A write group with only local entries.
    fn local(segment: usize, lsn: u64, durable_end: u64, number: u64) -> Found {
        let mut found = write_group(segment, lsn..lsn, durable_end);
        found.write_group.number = number;
        found
    }

    fn with_checkpoint(mut found: Found) -> Found {
        found.write_group.has_checkpoint = true;
        found
    }

    #[test]
    fn damaged_write_group_of_local_entries_does_not_end_the_log() {
        let padding = damaged(local(0, 2, 2, 1));
        // The damaged write group may be torn. But the next write group continues with the next LSN, and may have been
        // acknowledged.
        let found = [write_group(0, 0..2, 0), padding, write_group(0, 2..3, 2)];
        let decision = decide(&[PLAIN], &found);
        assert_eq!(accepted(&decision), [(0, 2), (2, 3)]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(3), 0));
        let found = [&found[..], &[write_group(0, 3..4, 3)]].concat();
        let decision = decide(&[PLAIN], &found);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(4), 1));
    }

    #[test]
    fn missing_write_group_of_local_entries_is_detected_by_write_group_numbers() {
        let numbered = |lsns: std::ops::Range<u64>, durable_end, number| {
            let mut found = write_group(0, lsns, durable_end);
            found.write_group.number = number;
            found
        };
        let whole = [write_group(0, 0..2, 0), local(0, 2, 2, 1), numbered(2..3, 2, 2)];
        let later = numbered(3..4, 3, 3);
        let decision = decide(&[PLAIN], &[&whole[..], &[later]].concat());
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(4), 0));
        let decision = decide(&[PLAIN], &[whole[0], whole[2], later]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(4), 1));
        // No header proves that the missing write group was durable.
        let decision = decide(&[PLAIN], &[whole[0], whole[2]]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(3), 0));
    }

    #[test]
    fn checkpoint_lost_in_a_crash_is_no_corruption_at_the_second_restart() {
        let mut survivor = write_group(1, 2..3, 2);
        survivor.write_group.number = 1;
        let first = write_group(0, 0..2, 0);
        let torn = damaged(local(1, 2, 2, 0));
        let roll = HeaderBounds { supersedes: None, durable_end: Lsn(3) };
        let restart = HeaderBounds { supersedes: Some(Lsn(3)), ..roll };
        for found in [&[first, survivor][..], &[first, torn, survivor]] {
            for (next, corrupt) in [(restart, 0), (roll, 1)] {
                let decision = decide(&[PLAIN, PLAIN, next], found);
                assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(3), corrupt));
            }
        }
    }

    #[test]
    fn checkpoint_at_the_void_limit_is_kept_and_entries_behind_it_are_void() {
        let later = HeaderBounds { supersedes: Some(Lsn(3)), durable_end: Lsn(3) };
        let shared = with_checkpoint(write_group(1, 3..5, 3));
        let decision = decide(&[PLAIN, PLAIN, later], &[write_group(0, 0..3, 0), shared]);
        assert_eq!(accepted(&decision), [(0, 3), (3, 3)]);
        assert_eq!((decision.next_lsn, decision.checkpoint), (Lsn(3), Some(1)));
        // A damaged checkpoint is ignored. It was superseded, so this is not corruption.
        let found = [
            write_group(0, 0..3, 0),
            damaged(shared),
            write_group(2, 3..9, 3),
            write_group(2, 9..10, 9),
        ];
        let decision = decide(&[PLAIN, PLAIN, later], &found);
        assert_eq!(accepted(&decision), [(0, 3), (3, 9), (9, 10)]);
        assert_eq!((decision.checkpoint, decision.entries_corrupt), (Some(0), 0));
    }

    #[test]
    fn log_without_its_first_checkpoint_is_reported_as_corrupt() {
        let first = HeaderBounds { supersedes: Some(Lsn(7)), durable_end: Lsn(7) };
        let decision = decide(&[first], &[with_checkpoint(write_group(0, 7..9, 7))]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(9), 0));
        let decision = decide(&[first], &[write_group(0, 7..9, 7)]);
        assert_eq!((decision.next_lsn, decision.entries_corrupt), (Lsn(9), 1));
    }

    #[test]
    fn no_segments_give_an_empty_log() {
        assert_eq!(decide(&[], &[]), RecoveryDecision::default());
    }
}
