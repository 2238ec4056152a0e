//! Copies rejected records to their dead-letter topic.
//!
//! The copy goes to a partition in the queue's own lane, ahead of the journal's record that finishes the original. So one
//! commit covers both, and no crash leaves a finished record without its copy (decision 11).

use std::sync::Arc;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::RECEIVE_BYTES;
use corelog_controller::Change;
use corelog_coordinator::queue::{Context, Queue};

use crate::Cx;
use crate::hosted::appender::Appender;
use crate::lanes::lane::Lane;

/// Pause between two requests for a partition of a dead-letter topic.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);

/// Writes the dead letters of the queues of one partition.
#[derive(Debug, Default)]
pub struct DeadLetters {
    /// Changes of the metadata that dead letters wait for. The shard takes them after each run, and proposes them.
    pub changes: Vec<Change>,
    asked_at: Option<Monotonic>,
}

impl DeadLetters {
    /// Copies the next rejected records of a queue, and finishes them. Asks for a partition if the lane has none.
    pub fn write(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        appender: &mut Appender,
        context: &mut Context<'_>,
        queue: &mut Queue,
    ) {
        if !queue.is_rejecting() {
            return;
        }
        let view = Arc::clone(cx.view);
        let Some(source) = view.state().topic_of(context.partition) else { return };
        let name = queue.settings().dead_letter_topic.as_str();
        let target = view.topic(name).and_then(|topic| topic.partition_in(lane.id));
        if target.is_none() && !name.is_empty() {
            self.ask(cx.now.monotonic, Change::TopicExtend { name: name.into(), lane: lane.id });
        }
        let index = source.index_of(context.partition).unwrap_or_default();
        let mut bytes = 0;
        queue.finish_rejections(context, |letter| {
            let Some(target) = target else { return false };
            // The commit of these letters brings the run for the next ones.
            if bytes >= RECEIVE_BYTES || !appender.is_ready(lane) {
                return false;
            }
            let batch =
                letter.batch(&source.name, index, lane.log.config().body_bytes_max as usize);
            bytes += batch.len();
            let is_appended = appender.append(cx, lane, target, 1, &batch).is_some();
            cx.counters.queue_dead_letters += u64::from(is_appended);
            is_appended
        });
    }

    fn ask(&mut self, now: Monotonic, change: Change) {
        // All queues of the partition may ask within the same run.
        if !self.changes.is_empty() || self.asked_at.is_none_or(|at| at + ASK_PAUSE <= now) {
            self.asked_at = Some(now);
            self.changes.push(change);
        }
    }
}
