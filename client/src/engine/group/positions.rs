//! Decides where a member begins in a partition that has no committed offset, and where the member continues if its
//! position is out of range.

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{CommittedOffset, GroupHeartbeatReply};

use super::TopicPartition;
use super::member::Member;
use crate::Error;
use crate::engine::{AssignmentId, OutOfRange, Position};

/// When the group started, as stored by its coordinator.
#[derive(Clone, Copy, Debug)]
pub(super) struct Beginning {
    at_ms: i64,
    first_new_partition: PartitionId,
}

impl Beginning {
    pub fn of(reply: &GroupHeartbeatReply) -> Self {
        Self { at_ms: reply.began_ms, first_new_partition: reply.first_new_partition }
    }

    /// Translates the configured start into a position that is the same for every member, no matter when the member
    /// gets the partition.
    pub fn start_in(self, partition: PartitionId, configured: Position) -> Position {
        match configured {
            Position::End | Position::Offset(_) if partition >= self.first_new_partition => {
                Position::Offset(Offset(0))
            }
            // Search by append time, not by timestamp, so that a record appended after the group started is never
            // skipped, however old its timestamp is.
            Position::End => Position::AppendTime(self.at_ms),
            _ => configured,
        }
    }
}

impl<T> Member<'_, T> {
    /// Called when the application has received all records before `offset`, and `offset` is out of range. Resets the
    /// position as configured, and notifies the application.
    pub(super) fn on_out_of_range(
        &mut self,
        reader: AssignmentId,
        name: TopicPartition,
        offset: Offset,
        log_start: Offset,
        committed_end: Offset,
    ) {
        let out_of_range = Error::OffsetOutOfRange { offset, log_start, committed_end };
        let target = match self.state.config.consumer.out_of_range {
            OutOfRange::Error => return self.report(Some(name), out_of_range),
            OutOfRange::Earliest => log_start,
            OutOfRange::Latest => committed_end,
        };
        let Some(owned) = self.state.owned.get_mut(&reader) else { return };
        owned.returned = Some(target);
        // After a backward seek, the group has already read some of the deleted records.
        let first_unread = owned.highest_commit().map_or(offset, |committed| committed.max(offset));
        let error = if first_unread < log_start {
            let jump_offsets = self.consumers.missed_jump_offsets(reader);
            let records = (log_start.0 - first_unread.0).saturating_sub(jump_offsets);
            owned.lost = owned.lost.saturating_add(records);
            // Commit the log start offset even in manual mode. The records below it are gone and can never be
            // processed, and without the commit the partition's next owner would count the same loss again.
            self.want(reader, CommittedOffset { offset: log_start, ..CommittedOffset::default() });
            self.cx.requests.wake_member(self.id);
            Error::RecordsLost { first: first_unread, end: log_start }
        } else {
            out_of_range
        };
        self.cx.counters.positions_moved += 1;
        self.consumers.seek(self.cx, reader, Position::Offset(target), self.effects);
        self.report(Some(name), error);
    }
}
