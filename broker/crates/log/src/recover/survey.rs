//! Second phase of recovery: finds all readable write groups and decides where the log ends. This phase does not change
//! the lane's state, because whether a write group survives is known only after the later ones have been seen.

use corelog_protocol::ids::Lsn;

use super::FoundSegment;
use super::decide::{Found, HeaderBounds, RecoveryDecision, decide, void_from};
use super::decide_replica::decide_replica;
use super::scan::{Item, ScannedWriteGroup};
use crate::format::WRITE_GROUPS_START;
use crate::format::footer::SegmentIndex;
use crate::format::manifest::Manifest;
use crate::step::{Disk, LogConfig, LogCounters, LogFailure, LostFile, RecoveryReport};
use crate::store::part_reader::read_part;

/// What recovery has found on the disk, and which entries survive.
#[derive(Default)]
pub(super) struct Survey {
    /// Empty if the log is new, or its manifest is lost.
    pub manifest: Manifest,
    /// Ordered by sequence number.
    pub segments: Vec<FoundSegment>,
    /// Obsolete segments: those before the start of the log, and those that the cleaner has replaced.
    pub voided: Vec<FoundSegment>,
    /// Files that are named like a segment but have no header that belongs to this log.
    pub unusable: Vec<FoundSegment>,
    pub lost_file: Option<LostFile>,
    /// The segment and position of each block that the scans could not read. These blocks are treated as zeros.
    pub bad_blocks: Vec<(usize, u64)>,

    /// All readable write groups, ordered by segment and position.
    pub write_groups: Vec<Found>,
    /// For each segment, the LSN from which its entries are truncated. The truncation comes from a later segment or
    /// from the requested start position.
    pub void_from: Vec<Lsn>,
    /// Like `void_from`, but ignoring the requested start position.
    pub superseded_from: Vec<Lsn>,
    /// Whether the last readable write group is followed by a completely unreadable one.
    pub has_unreadable_tail: bool,

    pub decision: RecoveryDecision,
    pub report: RecoveryReport,
    pub footers_unreadable: u64,
    /// Highest epoch of any segment header or entry.
    pub epoch_seen: u64,
}

impl Survey {
    /// Moves the segments that are no longer part of the log to `voided`, and works out where the others are truncated.
    /// `resume_at` is the LSN at which the log has to continue, if the caller has specified one.
    pub fn set_aside_obsolete(
        &mut self,
        config: &LogConfig,
        resume_at: Option<Lsn>,
        is_from_snapshot: bool,
    ) {
        self.find_missing_files();

        // If any segments start from a snapshot, the log begins with the last of them. If this recovery itself starts
        // from a snapshot, all segments are invalid.
        let is_first =
            |segment: &FoundSegment| segment.header.is_some_and(|header| header.is_from_snapshot);
        let voided = match is_from_snapshot {
            true => self.segments.len(),
            false => self.segments.iter().rposition(is_first).unwrap_or(0),
        };
        self.voided = self.segments.drain(..voided).collect();

        // A crash may have happened between a rewrite and the removal of the files it replaces.
        let mut replaced = None;
        self.voided.extend(self.segments.extract_if(.., |segment| {
            // `replaced` is the highest sequence number that an earlier, rewritten segment covers. If there has been no
            // rewrite, the value is `None`, which compares lower than every `Some`, so no segment counts as replaced.
            let is_replaced = Some(segment.sequence) <= replaced;
            replaced = replaced.max(segment.header.and_then(|header| header.replaces_through));
            is_replaced
        }));

        if config.replicated {
            // A truncation to LSN 0 also makes all earlier segments obsolete.
            let void_from = void_from(&self.header_bounds(), resume_at);
            let voided = void_from.partition_point(|lsn| *lsn == Lsn(0));
            self.voided.extend(self.segments.drain(..voided));
        }

        let bounds = self.header_bounds();
        self.superseded_from = void_from(&bounds, None);
        self.void_from = void_from(&bounds, resume_at);
    }

    fn header_bounds(&self) -> Vec<HeaderBounds> {
        let mut bounds: Vec<_> = self.segments.iter().map(FoundSegment::header_bounds).collect();
        if let Some(at) = self.attested_segment() {
            bounds[at].durable_end = bounds[at].durable_end.max(self.manifest.durable_end);
        }
        bounds
    }

    /// Collects the write groups of all segments, scanning those without a footer.
    pub async fn scan_segments(&mut self, disk: &Disk, config: &LogConfig) {
        for at in 0..self.segments.len() {
            if self.is_behind_lost_file(config, at) {
                self.segments[at].index = None;
                continue;
            }
            let expected = self.write_groups.last().map(|found| found.write_group.end_lsn);
            let void_from = self.void_from[at];
            let segment = &mut self.segments[at];
            // If a segment truncates the older ones, its own entries start at the truncation LSN.
            segment.expected = segment.header_bounds().supersedes.or(expected);
            // Ignore a segment's footer if a later segment truncates some of the entries that the footer lists.
            segment.index = segment.index.take().filter(|index| index.end_lsn <= void_from.0);
            if let Some(index) = &segment.index {
                self.write_groups.push(Found { segment: at, write_group: whole(index) });
                self.has_unreadable_tail = false;
            } else {
                self.scan_segment(disk, config, at).await;
            }
        }
    }

    async fn scan_segment(&mut self, disk: &Disk, config: &LogConfig, at: usize) {
        self.report.segments_scanned += 1;
        let mut scanner = self.segments[at].scanner(config, false);
        while let Some((position, len)) = self.segments[at].next_part(&scanner) {
            self.report.bytes_read += len;
            let part = read_part(disk, self.segments[at].file, position, len).await;
            self.warn_of_bad_blocks(config, self.segments[at].sequence, &part);
            self.bad_blocks.extend(part.bad_blocks.iter().map(|position| (at, *position)));
            scanner.feed(position, &part.bytes, &mut |item| {
                if let Item::End(write_group) = item {
                    self.write_groups.push(Found { segment: at, write_group });
                }
            });
        }

        let has_unreadable_tail = scanner.has_unreadable_tail() || self.is_end_unreadable(at);
        self.segments[at].has_unreadable_tail = has_unreadable_tail;

        // A segment that was never used says nothing about the end of the log.
        let has_write_groups = self.write_groups.last().is_some_and(|found| found.segment == at);
        if has_write_groups || has_unreadable_tail {
            // An unreadable tail matters only if no later segment records where this one ends, that is, if
            // `superseded_from` is `u64::MAX`.
            self.has_unreadable_tail =
                has_unreadable_tail && self.superseded_from[at] == Lsn(u64::MAX);
        }
    }

    /// Decides which entries survive.
    pub fn decide(&mut self, config: &LogConfig, resume_at: Option<Lsn>) -> Result<(), LogFailure> {
        let is_replicated = config.replicated;
        if !is_replicated && self.may_have_lost_acked(config) {
            return Err(LogFailure::Recovery);
        }
        let bounds = self.header_bounds();
        self.decision = if is_replicated {
            self.decide_replica(&bounds, resume_at)
        } else {
            decide(&bounds, &self.write_groups)
        };
        self.decide_loss(is_replicated);

        // Truncated write groups count too, because a single-replica lane must not reuse their epoch.
        let epochs = self.write_groups.iter().map(|found| found.write_group.epoch_last);
        self.epoch_seen = self.epoch_seen.max(epochs.max().unwrap_or(0));

        self.report.commits_truncated = self.decision.commits_truncated;
        self.report.entries_corrupt = self.decision.entries_corrupt;
        self.report.next_lsn = self.decision.next_lsn;
        self.write_groups = Vec::new();
        Ok(())
    }

    /// Adds the survey's work and results to the log's counters.
    pub fn count(&self, counters: &mut LogCounters) {
        counters.recovery_read_bytes += self.report.bytes_read;
        counters.recoveries_scanned_segments += self.report.segments_scanned;
        counters.footers_unreadable += self.footers_unreadable;
        counters.commits_truncated += self.report.commits_truncated;
        counters.torn_tails += u64::from(self.report.commits_truncated > 0);
        counters.corrupt_entries += self.report.entries_corrupt;
    }

    /// Decides where a replica's log ends. If the log is not readable up to the requested resume position, it cannot
    /// resume there. The requested truncation then does not happen, so the unreadable entries beyond that position must
    /// be reported too.
    fn decide_replica(&self, bounds: &[HeaderBounds], resume_at: Option<Lsn>) -> RecoveryDecision {
        let Self { write_groups, void_from, superseded_from, has_unreadable_tail, .. } = self;
        let mut decision = decide_replica(bounds, void_from, write_groups, *has_unreadable_tail);
        if resume_at.is_some_and(|resume_at| decision.next_lsn < resume_at) {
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
