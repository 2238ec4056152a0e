//! Handles records larger than [`super::Budget::record_bytes`]. The queue cannot hold their contents, so it rejects
//! such records without delivering them.
//!
//! Such a record enters the rejecting stage with [`Rejection::Oversized`]. Its dead letter contains only the origin and
//! the reason, not the contents. The record is therefore finished as unreadable, so that the original stays in the log
//! until a trim.

use std::ops::Range;

use corelog_base::io::time::Wall;
use corelog_protocol::batch::Record;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueRecord;

use super::keys::{Hash, hash_of};
use super::record::{Attempt, Outcome, Rejection, Stage};
use super::{Context, Queue, is_foreign};

/// An oversized record without its contents.
#[derive(Clone, Copy, Debug)]
pub struct Oversized {
    offset: Offset,
    timestamp_ms: i64,
    key: Option<Hash>,
    heap_bytes: usize,
    /// The record is meant only for another queue.
    is_foreign: bool,
}

impl Oversized {
    /// Returns `None` if the record fits. `base` is the first offset of its batch.
    pub fn of(queue: &str, base: Offset, record: &Record<'_>, bytes_max: usize) -> Option<Self> {
        let offset = base.advance(record.offset_delta.into());
        let heap_bytes = QueueRecord::heap_bytes_of(record);
        (heap_bytes > bytes_max).then(|| Self {
            offset,
            timestamp_ms: record.timestamp,
            key: record.key.map(hash_of),
            heap_bytes,
            is_foreign: is_foreign(queue, record),
        })
    }

    fn empty_copy(self) -> QueueRecord {
        let Self { offset, timestamp_ms, .. } = self;
        QueueRecord { offset, timestamp_ms, ..QueueRecord::default() }
    }
}

impl Queue {
    /// Like [`Self::on_batch`], but for the case where `covered` contains a single, oversized record.
    pub fn on_oversized(
        &mut self,
        cx: &mut Context<'_>,
        covered: Range<Offset>,
        appended: Wall,
        record: Oversized,
    ) {
        self.pass_batch(covered.clone(), appended);
        self.drop_records(cx, Outcome::Expired, covered.start..record.offset);
        self.drop_records(cx, Outcome::Expired, record.offset.next()..covered.end);
        self.hold_key_if_leased(cx.now.wall, record);
        self.reject_oversized(cx, record);
    }

    /// If an oversized record is leased, keeps its key blocked. Such a lease can exist if an earlier leader had more
    /// memory. Call this before the window sees later records.
    pub(super) fn hold_key_if_leased(&mut self, now: Wall, record: Oversized) {
        if let Some(key) = record.key
            && let Some(attempt) = self.progress.attempts.get(record.offset)
            && matches!(attempt.stage, Stage::Held(_) | Stage::Staged(_))
        {
            self.window.hold_key(key, record.empty_copy(), now);
        }
    }

    /// Rejects an oversized record. Calling this twice is harmless, because the second call only reloads the record for
    /// its dead letter.
    pub(super) fn reject_oversized(&mut self, cx: &mut Context<'_>, record: Oversized) {
        let Oversized { offset, heap_bytes, .. } = record;
        if self.progress.finished.contains(offset) {
            return;
        }
        if record.is_foreign {
            return self.drop_records(cx, Outcome::Uncounted, offset..offset.next());
        }

        // An earlier leader with more memory may have delivered the record.
        match self.progress.attempts.get(offset) {
            Some(Attempt { stage: Stage::Held(_) | Stage::Staged(_), .. }) => return,
            Some(Attempt { stage: Stage::Rejecting { .. }, deliveries })
                if Rejection::from_deliveries(*deliveries) == Rejection::Oversized => {}
            earlier => {
                let was_scheduled = earlier.is_some();
                let bytes_max = cx.budget.record_bytes;
                let reason = format!(
                    "too large for a queue: needs {heap_bytes} bytes of memory, the limit is {bytes_max}"
                );
                tracing::error!(
                    partition_id = cx.partition.0,
                    queue = &*self.name,
                    offset = offset.0,
                    "a job is {reason}"
                );

                let deliveries = Rejection::Oversized.deliveries();
                let attempt = Attempt { deliveries, stage: Stage::Rejecting { reason } };
                self.write_attempts(cx.journal, &[(offset, attempt)], None);
                // Remove the record's pending retry, which would otherwise deliver the record without its contents.
                if was_scheduled {
                    self.reschedule_failed();
                }
            }
        }

        self.keep_failed(offset, || record.empty_copy());
    }
}
