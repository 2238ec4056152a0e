//! Writes the journal, the snapshots and the dead letters of a partition's queues to its lane.

use std::ops::Range;
use std::sync::Arc;

use corelog_api::Refusal;
use corelog_api::refusal::OVERLOADED;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::Change;
use corelog_coordinator::queue::{Context, Journal, Queue};
use corelog_log::Appended;
use corelog_protocol::Durability;
use corelog_protocol::entry::entry_bytes;
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Cx;
use crate::lanes::lane::{Lane, PendingAck};
use crate::lanes::own_batch;
use crate::lanes::own_batch::append_refusal;

/// Requests are refused while so many records wait for the log.
const BACKLOG_MAX: usize = 1_024;
/// Pause after a failed append, and between two requests for a partition of a dead-letter topic.
const RETRY: Nanos = Nanos::from_millis(200);

#[derive(Debug, Default)]
pub struct Store {
    /// Why the log takes no batches, and when to try again.
    blocked: Option<(Refusal, Monotonic)>,
    /// Offsets of a snapshot that is not committed yet.
    snapshot: Option<Range<Offset>>,
    /// Changes of the metadata that dead letters wait for.
    pub changes: Vec<Change>,
    changes_asked_at: Option<Monotonic>,
}

impl Store {
    /// Why the queues must not add to the journal now.
    pub fn refusal(&self, journal: &Journal) -> Option<Refusal> {
        self.blocked.map(|it| it.0).or((journal.backlog() >= BACKLOG_MAX).then_some(OVERLOADED))
    }

    /// Appends one batch of the journal. Its commit wakes the queues, which append the next one.
    pub fn append_journal(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        journal: &mut Journal,
    ) {
        self.blocked.take_if(|it| it.1 <= cx.now.monotonic);
        if journal.backlog() == 0 || !self.can_append(lane) {
            return;
        }
        let mut batch = journal
            .next_batch(cx.now.wall, RECEIVE_BYTES.min(lane.log.config().body_bytes_max as usize));
        if let Some(offset) =
            self.append(cx, lane, partition.queue_state(), batch.record_count(), batch.finish())
        {
            journal.on_appended(&batch, offset);
        }
    }

    /// Writes a snapshot when one is due. Once it is committed, deletes the records before it.
    pub fn advance_snapshot<'a>(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        context: &mut Context<'_>,
        queues: impl Iterator<Item = &'a Queue> + Clone,
    ) {
        let (state, journal) = (context.partition.queue_state(), &mut *context.journal);
        if let Some(snapshot) = self.snapshot.take_if(|it| it.end <= context.committed_end) {
            cx.counters.queue_snapshots += 1;
            lane.log.delete_before(state, snapshot.start);
            journal.log_bytes = 0;
        }
        if self.snapshot.is_none()
            && journal.log_bytes > cx.config.groups.snapshot_bytes as usize
            && journal.log_bytes > queues.clone().map(Queue::snapshot_bytes).sum()
        {
            let start = journal.end();
            queues.for_each(|queue| queue.write_snapshot(journal));
            self.snapshot = Some(start..journal.end());
        }
    }

    /// Copies rejected records to a partition of the dead-letter topic in the same lane. Asks for one if there is none.
    pub fn append_dead_letters(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        context: &mut Context<'_>,
        queue: &mut Queue,
    ) {
        let (view, now, partition) = (Arc::clone(cx.view), cx.now.monotonic, context.partition);
        let Some(topic) = view.state().topic_of(partition) else { return };
        let name = queue.settings().dead_letter_topic.as_str();
        let target = view.topic(name).and_then(|it| it.partition_in(lane.id));
        // All queues of the partition may ask within the same step.
        let may_ask =
            !self.changes.is_empty() || self.changes_asked_at.is_none_or(|at| at + RETRY <= now);
        if target.is_none() && !name.is_empty() && may_ask {
            self.changes_asked_at = Some(now);
            self.changes.push(Change::TopicExtend { name: name.into(), lane: lane.id });
        }
        let (index, mut bytes) = (topic.index_of(partition).unwrap_or_default(), 0);
        queue.finish_rejections(context, |letter| {
            let Some(target) = target.filter(|_| bytes < RECEIVE_BYTES && self.can_append(lane))
            else {
                return false;
            };
            let batch = letter.batch(&topic.name, index, lane.log.config().body_bytes_max as usize);
            bytes += batch.len();
            let is_appended = self.append(cx, lane, target, 1, &batch).is_some();
            cx.counters.queue_dead_letters += u64::from(is_appended);
            is_appended
        });
    }

    fn can_append(&self, lane: &Lane) -> bool {
        self.blocked.is_none() && !own_batch::must_wait(lane)
    }

    /// Appends a batch whose commit wakes the consumers and queues of its partition. Returns its offset.
    fn append(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        record_count: u32,
        batch: &[u8],
    ) -> Option<Offset> {
        let appended = own_batch::append(cx, lane, partition, record_count, batch);
        self.blocked =
            appended.err().map(|error| (append_refusal(error), cx.now.monotonic + RETRY));
        let Appended { lsn, base_offset, epoch, append_time, .. } = appended.ok()??;
        lane.push_pending(PendingAck {
            lsn,
            caller: None,
            base_offset,
            epoch,
            append_time,
            partition,
            level: Durability::QuorumDurable,
            record_count,
            bytes: entry_bytes(batch.len()) as u32,
            socket_ns: 0,
            queue_ns: 0,
            want_stages: false,
            appended_at: cx.now.monotonic,
            deadline: Monotonic::NEVER,
        });
        Some(base_offset)
    }
}
