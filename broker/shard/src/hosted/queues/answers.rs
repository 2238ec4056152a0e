//! Answers that wait until the state behind them is committed.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_api::Refusal;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_coordinator::queue::{Context, record_bytes};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueReply;

use super::Requester;

/// Maximum time that an answer waits for a commit.
const COMMIT_WAIT_MAX: Nanos = Nanos::from_secs(3);

pub const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the leader could not commit the queue's state: the request may or may not take effect",
);

#[derive(Debug, Default)]
pub struct Answers {
    /// Oldest first.
    waiting: VecDeque<Answer>,
    bytes: usize,
}

#[derive(Debug)]
pub struct Answer {
    pub to: Requester,
    pub queue: Arc<str>,
    pub reply: Result<QueueReply, Refusal>,
    /// The answer may be sent once the state partition is committed up to here.
    end: Offset,
    deadline: Monotonic,
    bytes: usize,
}

impl Answer {
    pub fn is_true(&self, committed_end: Offset) -> bool {
        self.end <= committed_end || is_planted(Bug::QueueAnswerBeforeCommit)
    }
}

impl Answers {
    /// Adds an answer that waits until the journal is committed as far as it reaches now.
    pub fn push(
        &mut self,
        context: &Context<'_>,
        to: Requester,
        queue: Arc<str>,
        reply: Result<QueueReply, Refusal>,
    ) {
        let contents = match &reply {
            Ok(QueueReply::Fetch(it)) => {
                size_of_val(&it.refused[..]) + it.records.iter().map(record_bytes).sum::<usize>()
            }
            Ok(QueueReply::Describe(it)) => {
                it.queues.iter().map(|it| 1_024 + size_of_val(&it.oldest[..])).sum()
            }
            Err(_) => 0,
        };
        let bytes = size_of::<Answer>() + queue.len() + contents;
        self.bytes += bytes;
        let deadline = context.now.monotonic + COMMIT_WAIT_MAX;
        let end = context.journal.end();
        self.waiting.push_back(Answer { to, queue, reply, end, deadline, bytes });
    }

    /// Removes the first answer, if it is true or has waited too long.
    pub fn pop(&mut self, committed_end: Offset, now: Monotonic) -> Option<Answer> {
        let answer =
            self.waiting.pop_front_if(|it| it.is_true(committed_end) || it.deadline <= now)?;
        self.bytes -= answer.bytes;
        Some(answer)
    }

    pub fn requesters(&self) -> impl Iterator<Item = Requester> {
        self.waiting.iter().map(|it| it.to)
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
