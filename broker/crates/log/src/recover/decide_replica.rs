//! Decides which entries survive on a replica: all entries below the first missing range. A torn entry and a corrupt
//! one look the same, and another replica may have the missing entry. So the entries above the missing range are kept
//! for now, but are not served. The decision reports the highest LSN that they reach.
//!
//! ```text
//! LSN   0 1 ~ 3 4      The log ends after 1, and the replica may have acknowledged up to 4.
//! ```

use corelog_protocol::ids::Lsn;

use super::decide::{
    Accepted, Found, HeaderBounds, MissingEntries, RecoveryDecision, durable_end, flushed_ends,
};
use super::scan::ScannedWriteGroup;
use crate::format::WRITE_GROUPS_START;

/// The value of `unreadable_end` if it is unknown how far the unreadable entries reach.
pub const UNBOUNDED: Lsn = Lsn(u64::MAX);

/// Decides which entries survive on a replica. `found` is ordered by segment and position, and `limits` gives the LSN
/// at which each segment is truncated. `has_unreadable_tail` means that the last readable write group is followed by a
/// completely unreadable one.
pub fn decide_replica(
    headers: &[HeaderBounds],
    limits: &[Lsn],
    found: &[Found],
    has_unreadable_tail: bool,
) -> RecoveryDecision {
    let mut scan = Scan::new(headers, limits, found);
    for Found { segment, write_group: group } in found {
        scan.on_write_group(*segment, group);
    }
    scan.finish(found, has_unreadable_tail)
}

/// The state of the single pass over the write groups.
struct Scan<'a> {
    limits: &'a [Lsn],
    flushed_ends: Vec<Lsn>,
    decision: RecoveryDecision,
    /// The LSN after the last accepted entry.
    next: Lsn,
    /// Highest epoch of the accepted entries.
    epoch: u64,
    /// The LSN after the last write group above the first missing range.
    end_of_unreadable: Option<Lsn>,
    /// The segment with the missing range, if the missing entries were durable.
    missing_range_segment: Option<usize>,
    /// The previous write group's segment, and the number expected for the next write group in that segment.
    expected_segment: usize,
    expected_number: u64,
}

impl<'a> Scan<'a> {
    fn new(headers: &[HeaderBounds], limits: &'a [Lsn], found: &[Found]) -> Self {
        let durable_end = durable_end(headers, limits, found);
        let first = headers.first().and_then(|header| header.supersedes);
        // The log may have been truncated below its first entry.
        let first = first.map(|first| limits.first().map_or(first, |limit| first.min(*limit)));
        Self {
            limits,
            flushed_ends: flushed_ends(headers, limits, found),
            decision: RecoveryDecision { durable_end, ..RecoveryDecision::default() },
            next: first
                .or(found.first().map(|found| found.write_group.first_lsn))
                .unwrap_or_default(),
            epoch: 0,
            end_of_unreadable: None,
            missing_range_segment: None,
            expected_segment: 0,
            expected_number: 0,
        }
    }

    /// Skips, truncates or accepts the next write group.
    fn on_write_group(&mut self, segment: usize, group: &ScannedWriteGroup) {
        let limit = self.limits[segment];
        let is_at_limit = group.first_lsn == limit;
        let number = if self.expected_segment == segment { self.expected_number } else { 0 };
        self.expected_segment = segment;
        self.expected_number = number.max(group.number) + 1;
        // Skip a truncated write group. A write group that starts exactly at the limit is kept if it has an intact
        // checkpoint, because the checkpoint describes only entries below the limit.
        if group.first_lsn > limit || is_at_limit && !has_valid_checkpoint(group) {
            return;
        }

        // Nothing is accepted after the first missing range. Later write groups serve only to determine the highest LSN
        // that this replica may have acknowledged.
        let end_lsn = group.end_lsn.min(limit);
        if let Some(end_of_unreadable) = &mut self.end_of_unreadable {
            *end_of_unreadable = end_lsn.max(*end_of_unreadable);
            self.decision.commits_truncated += 1;
            return;
        }

        // A damaged write group of local entries leaves no hole in the LSNs, so the log continues after it.
        let is_local = end_lsn == group.first_lsn;
        if is_local && !group.is_whole() {
            if end_lsn < self.flushed_ends[segment] {
                self.decision.entries_corrupt += group.lost + group.damaged;
                self.decision.damaged_segments.push(segment);
            }
            return;
        }
        if group.first_lsn < self.next {
            // Skip this stale write group, whose LSNs have already been seen.
            return;
        }
        if self.truncate_if_behind_missing_range(segment, group, end_lsn) {
            return;
        }

        let mut kept_end = end_lsn;
        if !group.is_whole() {
            kept_end = self.truncate_at_damage(segment, group, end_lsn);
        } else if group.number > number && group.first_lsn < self.flushed_ends[segment] {
            // A write group with only local entries is missing.
            self.decision.entries_corrupt += 1;
            self.decision.damaged_segments.push(segment);
        }
        // None of the write group's entries survived the damage.
        if kept_end == group.first_lsn && !is_local {
            return;
        }
        self.accept(segment, group, kept_end);
    }

    /// If the write group does not continue the accepted entries, truncates it and returns true.
    fn truncate_if_behind_missing_range(
        &mut self,
        segment: usize,
        group: &ScannedWriteGroup,
        end_lsn: Lsn,
    ) -> bool {
        // A write group does not continue the log if LSNs are missing before it, or if its epoch decreases (0 means
        // that no entry was readable). In addition, a log that starts above LSN 0 must start with a checkpoint.
        let epoch_decreases = group.epoch_first != 0 && group.epoch_first < self.epoch;
        let lacks_checkpoint = self.decision.accepted.is_empty()
            && !has_valid_checkpoint(group)
            && group.first_lsn > Lsn(0);
        let is_behind_missing_range =
            group.first_lsn > self.next || epoch_decreases || lacks_checkpoint;
        if !is_behind_missing_range {
            return false;
        }
        if lacks_checkpoint {
            // The log's first checkpoint is missing, so the state that resulted from the earlier, deleted segments is
            // unknown. The replica starts over at LSN 0.
            self.next = Lsn(0);
        } else if !epoch_decreases {
            let before = self.decision.accepted.last().map(|accepted| accepted.segment);
            // The entries are missing in the middle of a segment, or at the end of the previous segment.
            let is_first = group.position == WRITE_GROUPS_START;
            self.missing_range_segment = before.filter(|before| *before == segment || is_first);
        }
        self.end_of_unreadable = Some(end_lsn);
        self.decision.commits_truncated += 1;
        true
    }

    /// Truncates a damaged write group. Returns the end of the entries that are kept.
    fn truncate_at_damage(
        &mut self,
        segment: usize,
        group: &ScannedWriteGroup,
        end_lsn: Lsn,
    ) -> Lsn {
        let was_durable = end_lsn <= self.decision.durable_end;
        // Drop even the intact entries of a torn write group, except those that a header proves to be durable. The redo
        // journal makes a group's first entries durable before the rest.
        let durable_part_end = self.decision.durable_end.max(group.first_lsn);
        let kept_end = group.whole_end.min(durable_part_end).min(self.limits[segment]);
        if kept_end < end_lsn {
            self.end_of_unreadable = Some(end_lsn);
            self.missing_range_segment = was_durable.then_some(segment);
            self.decision.commits_truncated += 1;
        }
        kept_end
    }

    /// Accepts the write group's entries below `kept_end`.
    fn accept(&mut self, segment: usize, group: &ScannedWriteGroup, kept_end: Lsn) {
        if has_valid_checkpoint(group) {
            self.decision.checkpoint = Some(segment);
        }
        self.decision.accepted.push(Accepted {
            segment,
            position: group.position,
            end_position: group.end_position,
            first_lsn: group.first_lsn,
            end_lsn: kept_end,
        });
        // If the write group is cut short, the entries of its last epoch may all have been truncated.
        let epoch_kept =
            if kept_end < group.end_lsn { group.epoch_first } else { group.epoch_last };
        self.epoch = epoch_kept.max(self.epoch);
        self.next = kept_end;
    }

    /// Decides where the log ends, how far the unreadable entries reach, and which of them can be repaired.
    fn finish(self, found: &[Found], has_unreadable_tail: bool) -> RecoveryDecision {
        let Self {
            limits,
            mut decision,
            mut next,
            mut end_of_unreadable,
            mut missing_range_segment,
            ..
        } = self;
        let durable_end = decision.durable_end;
        if decision.accepted.is_empty() && next > Lsn(0) {
            // The log began at `next` with a checkpoint, which is lost. Without that checkpoint, the state that
            // resulted from the earlier entries is unknown, so the replica starts over at LSN 0.
            end_of_unreadable = Some(end_of_unreadable.unwrap_or_default().max(next));
            next = Lsn(0);
        }

        // No write group follows the missing range, but a header proves that more entries were durable. So the last
        // segment has lost its final entries.
        if end_of_unreadable.is_none() && durable_end > next {
            missing_range_segment = decision.accepted.last().map(|accepted| accepted.segment);
        }
        let missing = missing_range_segment
            .and_then(|segment| missing_in(segment, durable_end, limits, found));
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
}

fn has_valid_checkpoint(group: &ScannedWriteGroup) -> bool {
    group.has_checkpoint && group.is_whole()
}

/// Returns the range of durable LSNs that this segment should hold, or `None` if its first write group is lost.
fn missing_in(
    segment: usize,
    durable_end: Lsn,
    limits: &[Lsn],
    found: &[Found],
) -> Option<MissingEntries> {
    let first = found.iter().find(|found| found.segment == segment)?.write_group;
    if first.position != WRITE_GROUPS_START {
        return None;
    }
    // This segment ends where the next segment's first write group begins. If that write group is lost too, the true
    // end is unknown, so use the end of the last write group found in this segment.
    let end = match found.iter().find(|found| found.segment > segment) {
        Some(after) if after.write_group.position == WRITE_GROUPS_START => {
            after.write_group.first_lsn
        }
        Some(_) => found.iter().rfind(|found| found.segment == segment)?.write_group.end_lsn,
        None => durable_end,
    };
    let end = end.min(durable_end).min(limits[segment]);
    Some(MissingEntries { segment, first: first.first_lsn, end })
}
