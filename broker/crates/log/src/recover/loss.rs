//! Compares the segments with the manifest, and finds files that are missing, unusable or stale copies.
//!
//! | Log | After a loss |
//! | --- | --- |
//! | one of several replicas | ends before the lost file. The replica may have acknowledged any later entry, so it does not count in any election |
//! | the only replica | refuses to start |
//! | the only replica, with `LogConfig::accepts_lost_files` | continues. The lost entries count as corrupt |

use corelog_protocol::ids::Lsn;

use super::FoundSegment;
use super::decide::{Found, RecoveryDecision};
use super::decide_replica::UNBOUNDED;
use super::survey::Survey;
use crate::format::WRITE_GROUPS_START;
use crate::step::{LogConfig, LossKind, LostFile};

impl Survey {
    /// Looks for segments that the manifest lists but that have no file. Must run before the truncated and replaced
    /// segments are set aside.
    pub(super) fn find_missing_files(&mut self) {
        let sequences = |segment: &FoundSegment| {
            let replaces_through = segment.header.and_then(|header| header.replaces_through);
            segment.sequence..=replaces_through.unwrap_or(segment.sequence)
        };
        let present: Vec<_> = self.segments.iter().map(sequences).collect();
        let missing = self.manifest.missing(&present);
        let Some(first) = missing.first() else { return };
        if self.lost_file.is_none_or(|unusable| *first.start() < unusable.sequence) {
            self.lost_file = Some(LostFile { sequence: *first.start(), kind: LossKind::Missing });
        }
    }

    /// Whether this segment comes after a lost one, in which case a replica must not use it. The lost segment's header
    /// may have recorded a truncation, so it is unknown which of the earlier entries precede this segment in the log.
    pub(super) fn is_behind_lost_file(&self, config: &LogConfig, at: usize) -> bool {
        config.replicated
            && self.lost_file.is_some_and(|lost| lost.sequence < self.segments[at].sequence)
    }

    /// Index of the segment that was active when the manifest was written. The manifest's durable end is treated as if
    /// it were in this segment's header.
    pub(super) fn attested_segment(&self) -> Option<usize> {
        let newest = self.manifest.newest_sequence()?;
        self.segments.iter().position(|segment| segment.sequence == newest)
    }

    /// Looks for stale copies, and adjusts the decision if anything was lost.
    pub(super) fn decide_loss(&mut self, is_replicated: bool) {
        if self.lost_file.is_none() {
            self.lost_file = self.loss_from_the_start();
            if self.lost_file.is_some() && is_replicated {
                // The replica keeps no entry, and will copy the whole log again. The footers are
                // dropped too, so that the replay takes no state from them.
                self.decision = RecoveryDecision::default();
                self.segments.iter_mut().for_each(|segment| segment.index = None);
            }
        }

        // A replay has cleared this flag if the journal was complete. A journal counts as a file after the last segment.
        let is_journal_lost = self.manifest.journal.is_needed;
        if is_journal_lost {
            self.lost_file.get_or_insert(LostFile { sequence: u64::MAX, kind: LossKind::Journal });
        }

        if self.lost_file.is_none() {
            let outdated = if is_replicated {
                self.outdated_segment_of_replica()
            } else {
                self.outdated_segment_of_only_replica()
            };
            let sequence = outdated.map(|at| self.segments[at].sequence);
            self.lost_file =
                sequence.map(|sequence| LostFile { sequence, kind: LossKind::Outdated });
        }

        self.report.has_lost_files = self.lost_file.is_some() || self.manifest.lost_end > Lsn(0);
        if self.lost_file.is_none() {
            return;
        }

        // The lost segment's header may have been the only place in the log that recorded the latest epoch, so take the
        // manifest's epoch into account.
        self.epoch_seen = self.epoch_seen.max(self.manifest.accepted.0);
        if is_replicated {
            self.report.accepted = self.report.accepted.max(self.manifest.accepted);
            // Do not attempt a repair. The lost file may have held acknowledged entries up to any LSN, so the end of
            // the unreadable entries is unknown.
            self.decision.missing = None;
            self.decision.unreadable_end = Some(UNBOUNDED);
            return;
        }

        // If the end of the log is lost, the log may have had entries beyond what the manifest records. Count one extra
        // lost LSN, which makes all partitions skip ahead in their offsets.
        let is_end_lost = is_journal_lost
            || self.attested_segment().is_none()
            || self.is_short(self.decision.durable_end);
        let next_lsn = self.decision.next_lsn.max(self.manifest.durable_end);
        self.decision.next_lsn = if is_end_lost { next_lsn.next() } else { next_lsn };
        self.decision.entries_corrupt = self.decision.entries_corrupt.max(1);
    }

    /// Detects a segment file that was replaced by an older copy of itself, even though the LSNs have no hole. There
    /// are two cases. Either the oldest segment was copied before its first write group was written, or any segment was
    /// copied before it was rewritten. A replica cannot keep any part of such a log.
    fn loss_from_the_start(&self) -> Option<LostFile> {
        let sequence = self.manifest.oldest_sequence()?;
        // The segment is not found if a snapshot or a truncation has invalidated it.
        let oldest = self.segments.iter().position(|segment| segment.sequence == sequence)?;
        let first = self.write_groups.iter().find(|found| found.segment >= oldest);

        // The oldest segment is a stale copy if all of these hold:
        // - The first readable write group is in a later segment.
        // - The manifest proves that earlier entries were durable and have not been truncated.
        // - The oldest segment has no damaged write group that could have held those entries.
        let begins_later = |found: &Found| {
            found.segment > oldest && found.write_group.first_lsn > self.manifest.first_lsn
        };
        if first.is_some_and(begins_later)
            && self.manifest.durable_end.min(self.void_from[oldest]) > self.manifest.first_lsn
            && !self.segments[oldest].has_unreadable_tail
        {
            return Some(LostFile { sequence, kind: LossKind::Outdated });
        }

        // The sum of the rewrite counts never decreases while the manifest lists the same segments.
        let headers = self.segments[oldest..].iter().filter_map(|segment| segment.header);
        let rewrites: u64 = headers.map(|header| u64::from(header.rewrites)).sum();
        (rewrites < self.manifest.rewrites)
            .then_some(LostFile { sequence, kind: LossKind::Uncleaned })
    }

    /// Checks whether a replica's newest listed segment is a stale copy. Only the end of the log needs this check,
    /// because a missing range in the middle of the log is detected anyway, and is then repaired or truncated.
    fn outdated_segment_of_replica(&self) -> Option<usize> {
        let at = self.attested_segment()?;
        self.is_short(self.manifest.durable_end.min(self.void_from[at])).then_some(at)
    }

    /// Finds a stale copy of a segment in a single-replica lane: a segment whose last durable write groups are entirely
    /// absent. Write groups that are present but damaged count as corruption instead, which loses only their own
    /// entries.
    fn outdated_segment_of_only_replica(&self) -> Option<usize> {
        let durable_end = self.decision.durable_end;
        let lost_end = self.manifest.lost_end;
        let mut last: Option<(usize, Lsn)> = None;
        for (segment, position, lsns) in self.valid_write_groups() {
            // The previous segment is a stale copy if durable LSNs are missing between it and this segment's first
            // write group. There are two exceptions: an operator has accepted the loss (up to `lost_end`), or a damaged
            // write group could have held those LSNs.
            if let Some((before, end)) = last
                && position == WRITE_GROUPS_START
                && end.max(lost_end) < lsns.start.min(durable_end)
                && !self.segments[before..segment].iter().any(|found| found.has_unreadable_tail)
            {
                return Some(segment - 1);
            }
            last = Some((segment, last.map_or(lsns.end, |(_, end)| end.max(lsns.end))));
        }

        // Otherwise, check whether durable entries are missing after the last write group.
        let is_outdated = durable_end > lost_end && self.is_short(durable_end);
        is_outdated.then(|| self.attested_segment().or(last.map(|(at, _)| at)))?
    }

    /// Whether the write groups end before `durable_end`. Returns false if they are followed by an unreadable write
    /// group that could hold the remaining entries.
    fn is_short(&self, durable_end: Lsn) -> bool {
        let first = self.segments.first().and_then(|first| first.header_bounds().supersedes);
        let ends = self.valid_write_groups().map(|(segment, _, lsns)| (lsns.end, segment));
        let (end, at) = ends.max().unwrap_or((first.unwrap_or_default(), 0));
        end < durable_end && !self.segments[at..].iter().any(|found| found.has_unreadable_tail)
    }

    /// Segment, position and LSNs of the write groups that no later segment has superseded.
    fn valid_write_groups(&self) -> impl Iterator<Item = (usize, u64, std::ops::Range<Lsn>)> {
        self.write_groups.iter().filter_map(|Found { segment, write_group }| {
            let limit = self.void_from[*segment];
            let lsns = write_group.first_lsn..write_group.end_lsn.min(limit);
            (write_group.first_lsn <= limit).then_some((*segment, write_group.position, lsns))
        })
    }
}
