//! Decides how recovery handles a block that the device cannot read.
//!
//! An unreadable block counts as missing, like a corrupt one. A power failure often leaves the block that was being
//! written unreadable. That block will never be written again, so it must not keep the log from starting.
//!
//! Recovery must still decide whether such a block could have held acknowledged entries. Write groups are contiguous
//! and are acknowledged in order. So if the block right after the last write group is readable and holds no write
//! group, no later entry was acknowledged. Otherwise acknowledged entries may be lost. A replica then reports that the
//! end of its log is unknown, and the other replicas decide. A single-replica lane refuses to start.

use corelog_protocol::ids::Lsn;

use super::survey::Survey;
use crate::format::{WRITE_GROUPS_START, name};
use crate::step::LogConfig;
use crate::store::part_reader::Part;

impl Survey {
    /// Logs the part's first bad block, unless the scans have already reported one.
    pub(super) fn warn_of_bad_blocks(&self, config: &LogConfig, sequence: u64, part: &Part) {
        if let Some(position) = part.bad_blocks.first().filter(|_| self.bad_blocks.is_empty()) {
            let file = &*name::segment(config.directory, config.lane, sequence).relative;
            tracing::warn!(
                lane = config.lane.0,
                file,
                position,
                "unreadable block: treated as missing"
            );
        }
    }

    /// Whether an unreadable block in a single-replica lane may have held acknowledged entries. Returns false if a
    /// later segment proves that the log ended before that block.
    pub(super) fn may_have_lost_acked(&self, config: &LogConfig) -> bool {
        let Some((at, position)) = self.doubtful_block() else { return false };
        let sequence = self.segments[at].sequence;
        tracing::error!(
            lane = config.lane.0,
            file = &*name::segment(config.directory, config.lane, sequence).relative,
            position,
            "lane not started: an unreadable block may have contained acknowledged entries"
        );
        true
    }

    /// Whether the block where this segment's next write group would start is unreadable. If so, a write group may
    /// start in that block, and more write groups may follow it.
    pub(super) fn is_end_unreadable(&self, at: usize) -> bool {
        let last = self.write_groups.last().filter(|found| found.segment == at);
        let next = last.map_or(WRITE_GROUPS_START, |found| found.write_group.end_position);
        self.bad_blocks.contains(&(at, next))
    }

    /// Returns an unreadable block that is among the latest write groups or at the position where the next write group
    /// would start.
    fn doubtful_block(&self) -> Option<(usize, u64)> {
        let is_doubtful = |(at, position): &(usize, u64)| {
            let (before, behind) = self
                .write_groups
                .split_at(self.write_groups.partition_point(|found| found.segment <= *at));
            let last = before.last().map(|found| found.write_group);
            let here = before.last().filter(|found| found.segment == *at);
            let next = here.map_or(WRITE_GROUPS_START, |found| found.write_group.end_position);
            // If the next segment continues at the LSN where this one ends, no write group is missing in between.
            let is_followed = behind
                .first()
                .zip(last)
                .is_some_and(|(behind, last)| behind.write_group.first_lsn <= last.end_lsn);
            let is_among_write_groups = (WRITE_GROUPS_START..next).contains(position);
            is_among_write_groups || *position == next && !is_followed
        };
        // Ignore a segment if a later startup has already recorded where the segment ends. `u64::MAX` means that no end
        // was recorded.
        let latest =
            self.bad_blocks.iter().filter(|(at, _)| self.superseded_from[*at] == Lsn(u64::MAX));
        latest.copied().find(is_doubtful)
    }
}
