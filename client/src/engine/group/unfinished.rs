//! Tracks the records that the application has received but not finished. A commit never advances past a partition's
//! first unfinished record.
//!
//! A record is held while the application has it, and is then either marked done or dropped. A dropped record stays
//! unfinished until it is redelivered, or until the application skips it with a seek or `commit_offset`.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_protocol::ids::Offset;
use corelog_protocol::message::CommittedOffset;

use super::member::{InProgress, Member, Owned, Stage};
use super::{Commits, TopicPartition};
use crate::Error;
use crate::engine::{AssignmentId, Monotonic, Position};

/// A record is reported once it has stayed unfinished for this long after a later one was finished, in ns.
const OVERTAKEN_NANOS_MAX: u64 = 60_000_000_000;

/// The unfinished records of one partition.
#[derive(Debug, Default)]
pub(super) struct Unfinished {
    /// Number of holds, keyed by first offset. After a seek, a record may be held twice.
    held: BTreeMap<Offset, u32>,
    /// One range that covers all dropped records, so memory use does not grow with their number.
    dropped: Option<Range<Offset>>,
    overtaken: Option<Overtaken>,
}

/// A partition's first unfinished record, after a later record has been finished. Slow processing alone does not count.
#[derive(Debug)]
struct Overtaken {
    offset: Offset,
    since: Monotonic,
    is_logged: bool,
}

/// A record or a batch that the application works on.
#[derive(Debug)]
pub struct Hold {
    reader: AssignmentId,
    offsets: Range<Offset>,
}

impl Owned {
    pub(super) fn first_unfinished(&self) -> Option<Offset> {
        self.first_held().into_iter().chain(self.dropped().map(|dropped| dropped.start)).min()
    }

    pub(super) fn first_held(&self) -> Option<Offset> {
        self.unfinished.held.keys().next().copied()
    }

    /// The error for the first dropped record, if there is one.
    pub(super) fn not_done(&self) -> Option<Error> {
        let offset = self.dropped()?.start;
        let TopicPartition { topic, partition } = self.name.clone();
        Some(Error::NotDone { topic, partition, offset })
    }

    /// Updates the range of dropped records for a seek. If the seek goes back before the dropped records, those that
    /// still exist are redelivered. If it goes past them, they are skipped deliberately. In both cases the range is
    /// cleared.
    pub(super) fn forget_dropped_for_seek(&mut self, position: Position) {
        self.unfinished.dropped = self.dropped().filter(|dropped| match position {
            Position::Beginning | Position::End => false,
            Position::Offset(target) => dropped.start < target && target < dropped.end,
            _ => true,
        });
    }

    /// The dropped records that no commit covers.
    fn dropped(&self) -> Option<Range<Offset>> {
        let Range { start, end } = self.unfinished.dropped.clone()?;
        let start = start.max(self.highest_commit().unwrap_or_default());
        (start < end).then_some(start..end)
    }
}

impl<T> Member<'_, T> {
    /// Holds the record or batch that was just returned, so that it does not count as processed until [`Self::on_done`]
    /// is called. Returns None if the member is configured to assume that records are done.
    pub fn hold(&mut self) -> Option<Hold> {
        let InProgress::Records(reader, first) = self.state.in_progress else { return None };
        if self.state.config.assumes_done_on_next_recv {
            return None;
        }
        let owned = self.state.owned.get_mut(&reader)?;
        let end = owned.returned?;

        // If this record is at or before the first dropped one, the application has seeked backward. All dropped
        // records will then be redelivered, so forget them.
        owned.unfinished.dropped = owned.dropped().filter(|dropped| dropped.start < first);
        *owned.unfinished.held.entry(first).or_default() += 1;
        Some(Hold { reader, offsets: first..end })
    }

    /// Called when the application has finished these records.
    pub fn on_done(&mut self, hold: Hold) {
        let Some(owned) = self.state.owned.get_mut(&hold.reader) else { return };
        let first = hold.offsets.start;
        if let Some(count @ 2..) = owned.unfinished.held.remove(&first) {
            owned.unfinished.held.insert(first, count - 1);
        }
        if self.state.in_progress == InProgress::Records(hold.reader, first) {
            self.state.in_progress = InProgress::Nothing;
        }

        if let Some(offset) = owned.first_unfinished().filter(|offset| *offset < first)
            && owned.unfinished.overtaken.as_ref().is_none_or(|known| known.offset != offset)
        {
            owned.unfinished.overtaken =
                Some(Overtaken { offset, since: self.cx.now, is_logged: false });
        }

        if matches!(owned.stage, Stage::Finishing(_)) && owned.first_held().is_none() {
            self.advance();
        }
    }

    /// Returns a record that has held back automatic commits for a long time, which suggests a hung task. Logs each such
    /// record once.
    pub(super) fn find_hung_record(&mut self) -> Option<CommittedOffset> {
        if self.state.config.commits == Commits::Manual {
            return None;
        }
        let mut found = None;
        for owned in self.state.owned.values_mut() {
            let first = owned.first_unfinished();
            owned.unfinished.overtaken.take_if(|record| Some(record.offset) != first);
            let Some(record) = &mut owned.unfinished.overtaken else { continue };
            if self.cx.now.since(record.since) < OVERTAKEN_NANOS_MAX {
                continue;
            }

            if !std::mem::replace(&mut record.is_logged, true) {
                tracing::warn!(
                    group = self.state.config.group,
                    topic = %owned.name.topic,
                    partition = owned.name.partition,
                    offset = record.offset.0,
                    "a record has been unfinished for 60 s while later ones completed, and holds back its partition's commits"
                );
            }
            let (partition, offset) = (owned.id, record.offset);
            found.get_or_insert(CommittedOffset {
                partition,
                offset,
                ..CommittedOffset::default()
            });
        }
        found
    }

    /// Called when the application has dropped these records.
    pub fn on_dropped(&mut self, hold: Hold) {
        let Some(owned) = self.state.owned.get_mut(&hold.reader) else { return };
        let Range { start, end } = hold.offsets;
        let earlier = owned.dropped();
        owned.unfinished.dropped = Some(
            earlier
                .as_ref()
                .map_or(start..end, |earlier| earlier.start.min(start)..earlier.end.max(end)),
        );

        // Report dropped records only with automatic commits. With manual commits, a transaction or `commit_offset` may
        // be about to commit them.
        let is_automatic = self.state.config.commits != Commits::Manual;
        if let Some(error) = owned.not_done().filter(|_| is_automatic && earlier.is_none()) {
            let partition = owned.name.clone();
            self.report(Some(partition), error);
        }
        self.on_done(hold);
    }

    /// Starts the final commit for a revoked partition once its records are finished, or the wait for those records has
    /// timed out. Returns the time of the next such timeout.
    pub(super) fn release_finished(&mut self) -> Option<Monotonic> {
        let mut next = None;
        let mut has_released = false;
        for owned in self.state.owned.values_mut() {
            let Stage::Finishing(until) = owned.stage else { continue };
            if owned.first_held().is_none() || until <= self.cx.now {
                owned.stage = Stage::Releasing;
                has_released = true;
            } else {
                next = Some(until.min(next.unwrap_or(until)));
            }
        }

        if has_released {
            self.commit_automatically();
        }
        next
    }
}
