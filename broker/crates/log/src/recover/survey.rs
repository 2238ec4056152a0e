//! Second phase of recovery: finds all readable write groups and decides where the log ends. This phase does not change
//! the lane's state, because whether a write group survives is known only after the later ones have been seen.

use corelog_protocol::ids::Lsn;

use super::decide::{Found, HeaderBounds, RecoveryDecision, decide, void_from};
use super::decide_replica::decide_replica;
use super::scan::ScannedWriteGroup;
use super::{FoundSegment, Recovery, RecoveryContext, Step, Survey};
use crate::format::WRITE_GROUPS_START;
use crate::format::footer::SegmentIndex;
use crate::step::LogFailure;

impl Recovery {
    /// Called once all headers and footers are read. Determines which segments are invalid, and scans those without a
    /// footer.
    pub(super) fn begin_scans(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        self.find_missing_files();

        // The log starts with the last segment that starts from a snapshot. If this recovery itself starts from a
        // snapshot, all segments are invalid.
        let is_first =
            |segment: &FoundSegment| segment.header.is_some_and(|header| header.is_from_snapshot);
        let voided = match self.snapshot {
            Some(_) => self.segments.len(),
            None => self.segments.iter().rposition(is_first).unwrap_or(0),
        };
        self.voided = self.segments.drain(..voided).collect();

        // A crash may have happened between a rewrite and the removal of the files it replaces.
        let mut replaced = None;
        self.voided.extend(self.segments.extract_if(.., |segment| {
            // `replaced` is the highest sequence number that an earlier, rewritten segment covers. `None` is below
            // every `Some`, so without a rewrite no segment is replaced.
            let is_replaced = Some(segment.sequence) <= replaced;
            replaced = replaced.max(segment.header.and_then(|header| header.replaces_through));
            is_replaced
        }));

        let resume_at = self.resume.map(|resume| resume.at);
        if cx.common.config.replicated {
            // A truncation to LSN 0 also makes all earlier segments obsolete.
            let void_from = void_from(&self.header_bounds(), resume_at);
            let voided = void_from.partition_point(|lsn| *lsn == Lsn(0));
            self.voided.extend(self.segments.drain(..voided));
        }

        let bounds = self.header_bounds();
        self.survey.superseded_from = void_from(&bounds, None);
        self.survey.void_from = void_from(&bounds, resume_at);
        self.scan_next(cx, 0);
    }

    fn header_bounds(&self) -> Vec<HeaderBounds> {
        let mut bounds: Vec<_> = self.segments.iter().map(FoundSegment::header_bounds).collect();
        if let Some(at) = self.attested_segment() {
            bounds[at].durable_end = bounds[at].durable_end.max(self.manifest.durable_end);
        }
        bounds
    }

    /// Scans the next segment without a footer. After the last one, decides which entries survive.
    fn scan_next(&mut self, cx: &mut RecoveryContext<'_, '_>, from: usize) {
        for at in from..self.segments.len() {
            if self.is_behind_lost_file(cx, at) {
                self.segments[at].index = None;
                continue;
            }
            let expected = self.survey.write_groups.last().map(|found| found.write_group.end_lsn);
            let void_from = self.survey.void_from[at];
            let segment = &mut self.segments[at];
            // If a segment truncates the older ones, its own entries start at the truncation LSN.
            segment.expected = segment.header_bounds().supersedes.or(expected);
            // A footer is ignored if a later segment truncates some of its entries.
            segment.index = segment.index.take().filter(|index| index.end_lsn <= void_from.0);
            if let Some(index) = &segment.index {
                self.survey.write_groups.push(Found { segment: at, write_group: whole(index) });
                self.survey.has_unreadable_tail = false;
                continue;
            }

            cx.common.counters.recoveries_scanned_segments += 1;
            self.report.segments_scanned += 1;
            self.scanner = Some(segment.scanner(&cx.common.config, false));
            return self.request_step(cx, Step::Scan(at));
        }
        self.decide(cx);
    }

    /// Called when the first scan of a segment has reached the end.
    pub(super) fn on_surveyed(&mut self, cx: &mut RecoveryContext<'_, '_>, at: usize) {
        let scanner = self.scanner.take();
        let has_unreadable_tail = scanner.is_some_and(|scanner| scanner.has_unreadable_tail())
            || self.is_end_unreadable(at);
        self.segments[at].has_unreadable_tail = has_unreadable_tail;

        // A segment that was never used says nothing about the end of the log.
        let survey = &mut self.survey;
        let has_write_groups = survey.write_groups.last().is_some_and(|found| found.segment == at);
        if has_write_groups || has_unreadable_tail {
            // An unreadable tail matters only if no later segment records where this one ends, that is, if
            // `superseded_from` is `u64::MAX`.
            survey.has_unreadable_tail =
                has_unreadable_tail && survey.superseded_from[at] == Lsn(u64::MAX);
        }
        self.scan_next(cx, at + 1);
    }

    /// Decides which entries survive, and starts replaying them.
    fn decide(&mut self, cx: &mut RecoveryContext<'_, '_>) {
        let is_replicated = cx.common.config.replicated;
        if !is_replicated && self.may_have_lost_acked(&cx.common.config) {
            return cx.common.fail(LogFailure::Recovery);
        }
        let bounds = self.header_bounds();
        self.decision = if is_replicated {
            self.decide_replica(&bounds)
        } else {
            decide(&bounds, &self.survey.write_groups)
        };
        self.decide_loss(is_replicated);

        // Truncated write groups count too, because a single-replica lane must not reuse their epoch.
        let epochs = self.survey.write_groups.iter().map(|found| found.write_group.epoch_last);
        self.epoch_seen = self.epoch_seen.max(epochs.max().unwrap_or(0));

        let RecoveryDecision { commits_truncated, entries_corrupt, next_lsn, .. } = self.decision;
        cx.common.counters.commits_truncated += commits_truncated;
        cx.common.counters.torn_tails += u64::from(commits_truncated > 0);
        cx.common.counters.corrupt_entries += entries_corrupt;
        self.report.commits_truncated = commits_truncated;
        self.report.entries_corrupt = entries_corrupt;
        self.report.next_lsn = next_lsn;
        self.survey.write_groups = Vec::new();
        self.replay_next(cx, 0);
    }

    /// Decides where a replica's log ends. If the log is not readable up to the requested resume position, it cannot
    /// resume there. The requested truncation then does not happen, so the unreadable entries beyond that position must
    /// be reported too.
    fn decide_replica(&self, bounds: &[HeaderBounds]) -> RecoveryDecision {
        let Survey { write_groups, void_from, superseded_from, has_unreadable_tail } = &self.survey;
        let mut decision = decide_replica(bounds, void_from, write_groups, *has_unreadable_tail);
        if self.resume.is_some_and(|resume| decision.next_lsn < resume.at) {
            // Decide again without the requested truncation, only to learn how far the unreadable
            // entries reach.
            let all = decide_replica(bounds, superseded_from, write_groups, *has_unreadable_tail);
            decision.unreadable_end = all.unreadable_end;
        }
        decision
    }
}

/// Describes a segment with a footer as a single intact write group.
fn whole(index: &SegmentIndex) -> ScannedWriteGroup {
    ScannedWriteGroup {
        position: WRITE_GROUPS_START,
        number: 0,
        end_position: index.write_groups_end,
        first_lsn: Lsn(index.first_lsn),
        end_lsn: Lsn(index.end_lsn),
        whole_end: Lsn(index.end_lsn),
        durable_end: Lsn(index.end_lsn),
        epoch_first: index.epoch_last,
        epoch_last: index.epoch_last,
        lost: 0,
        damaged: 0,
        has_checkpoint: true,
        bound: true,
        header: None,
    }
}
