//! Counts the records that a Kafka consumer misses when retention or a trim overtakes it.
//!
//! ```text
//!  committed        log start               where the consumer began to fetch
//!      │─── lost ───────│─────── skipped ───────────│──── read ────│ new commit
//! ```
//! A Kafka client resets its position by itself, by default to the partition's end, and tells no coordinator. Its next
//! commit would erase the evidence. So the coordinator adds the lost records to the offset's count, and keeps the range
//! of the skipped ones until the group goes back to them, or until they are deleted too.

use std::ops::Range;

use corelog_api::kafka_group::CommitBounds;
use corelog_controller::State;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{CommittedOffset, GroupLoss, OffsetsAnswer};

use super::handler::GroupHandler;
use super::state::Group;
use super::topics;

impl GroupHandler<'_> {
    /// Completes a Kafka client's new offset with the records that the group has lost and skipped.
    pub fn with_misses(&mut self, new: CommittedOffset, bounds: &CommitBounds) -> CommittedOffset {
        let Some(old) = self.group.offsets.get(&new.partition) else { return new };
        // A rewind gives the consumer the skipped records again.
        let mut skipped = old.skipped_start..old.skipped_end.min(new.offset);
        let mut lost_now = 0;

        if let Some(OffsetsAnswer { log_start, offset_at, mut jumps, .. }) =
            bounds.get(&new.partition).copied()
        {
            // A reply from another broker may lack the jumps.
            jumps.push(Offset(0)..self.first_offset(new.partition));
            let deleted =
                |range: &Range<Offset>| jumps.count(range.start..range.end.min(log_start));
            lost_now = deleted(&skipped);

            // Without a recorded start, the consumer never reset its position: it had read the deleted records, but not
            // committed them.
            let missed = old.offset..offset_at.unwrap_or_default();
            if deleted(&missed) > 0 {
                lost_now += deleted(&missed);
                skipped = missed;
            }
            skipped.start = skipped.start.max(log_start);
        }

        let lost = old.lost.saturating_add(lost_now);
        self.report_loss(new.partition, lost_now);
        let Range { start, end } = if skipped.is_empty() { Range::default() } else { skipped };
        CommittedOffset { lost, skipped_start: start, skipped_end: end, ..new }
    }

    /// Turns a member's reset of a deleted position into the commit of its new position, so that the misses are counted.
    pub fn reset_after_loss(
        &self,
        partition: PartitionId,
        means_end: bool,
        bounds: &mut CommitBounds,
    ) -> Option<CommittedOffset> {
        let (old, known) = (self.group.offsets.get(&partition)?, bounds.get_mut(&partition)?);
        let offset = if means_end { known.stable_end } else { known.log_start };
        known.offset_at = Some(offset);
        let is_overtaken = self.group.has_members() && old.offset < known.log_start;
        is_overtaken.then(|| CommittedOffset { partition, offset, ..CommittedOffset::default() })
    }

    pub fn report_loss(&mut self, partition: PartitionId, records: u64) {
        if records == 0 {
            return;
        }
        let named = topics::name_partition(self.cx.metadata, partition).unwrap_or_default();
        tracing::warn!(
            group = &*self.group.name,
            topic = named.topic,
            partition = named.index,
            records,
            "records were deleted before a group read them"
        );
        self.group.setbacks.on_records_lost(self.cx.now.monotonic, partition, records);
    }

    fn first_offset(&self, partition: PartitionId) -> Offset {
        self.cx.metadata.stored_topic_of(partition).map_or(Offset(0), |topic| topic.first_offset)
    }
}

impl Group {
    /// The number of skipped records that the group can still go back to, and the first partition that has some.
    pub fn skipped(&self, metadata: &State) -> Option<GroupLoss> {
        let live =
            || self.skipping.iter().filter(|partition| metadata.topic_of(**partition).is_some());
        let named = topics::name_partition(metadata, *live().next()?)?;
        let offsets = live().filter_map(|partition| self.offsets.get(partition));
        let counts = offsets.map(|offset| offset.skipped_end.0 - offset.skipped_start.0);
        Some(GroupLoss {
            topic: named.topic,
            index: named.index,
            records: counts.fold(0, u64::saturating_add),
        })
    }
}

/// Replaces the skipped range that a native client has sent with that of the stored offset, if there is one.
pub fn with_skip_of(new: CommittedOffset, old: Option<&CommittedOffset>) -> CommittedOffset {
    let (skipped_start, skipped_end) =
        old.map(|old| (old.skipped_start, old.skipped_end)).unwrap_or_default();
    CommittedOffset { skipped_start, skipped_end, ..new }
}
