//! Maintains the flag `Topic::has_ordered_queue` in the metadata. While a topic has a queue with order by key, the
//! controller refuses changes that move keys to other partitions.
//!
//! The leader of partition 0 maintains the flag: clients configure that partition first, so it has every queue. The flag is
//! set before an ordered queue is created, and cleared when the end of the last one is committed. If the leader crashes in
//! between, the flag stays set. The operator then has to force such a change.

use corelog_api::Refusal;
use corelog_api::refusal::RECOVERING;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::{Change, Topic};

/// Pause between two requests to the controller.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);
/// Time for which a client may repeat its configuration. Afterwards the flag is cleared again.
const CREATION_WAIT: Nanos = Nanos::from_secs(10);

const NOT_MARKED_YET: Refusal = Refusal {
    message: "the controller has not recorded the topic's order by key yet",
    ..RECOVERING
};

#[derive(Debug, Default)]
pub struct KeyOrder {
    need: Need,
    asked_at: Option<Monotonic>,
}

/// Why this leader has wanted the flag.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Need {
    /// This leader has seen no ordered queue. A set flag stays: this leader may be deposed, and may have missed a new queue.
    #[default]
    None,
    /// A client waits for the flag to create its queue.
    Creation { until: Monotonic },
    /// A queue has, or has had, order by key.
    Queue,
}

impl KeyOrder {
    /// Checks that a queue may get order by key now. Otherwise the next run asks for the flag.
    pub fn admit(&mut self, topic: &Topic, now: Monotonic) -> Result<(), Refusal> {
        if topic.has_ordered_queue {
            return Ok(());
        }
        self.need = Need::Creation { until: now + CREATION_WAIT };
        Err(NOT_MARKED_YET)
    }

    /// Notes whether a queue has order by key, so that the flag is cleared after its end.
    pub fn note(&mut self, has_ordered_queue: bool) {
        if has_ordered_queue {
            self.need = Need::Queue;
        }
    }

    /// Returns the change that corrects the flag, if one is due. `is_committed`: the queues' whole state is committed.
    pub fn next_change(
        &mut self,
        topic: &Topic,
        has_ordered_queue: bool,
        is_committed: bool,
        now: Monotonic,
    ) -> Option<Change> {
        self.note(has_ordered_queue);
        let is_ordered = match self.need {
            Need::None => return None,
            Need::Creation { until } => now < until,
            Need::Queue => has_ordered_queue || !is_committed,
        };
        if is_ordered == topic.has_ordered_queue {
            if !is_ordered {
                self.need = Need::None;
            }
            return None;
        }
        if self.asked_at.is_some_and(|at| now < at + ASK_PAUSE) {
            return None;
        }
        self.asked_at = Some(now);
        Some(Change::TopicSetOrdered { topic: topic.id, is_ordered })
    }

    /// True if there is no flag to set or to clear, unless a queue has order by key.
    pub fn is_idle(&self) -> bool {
        self.need == Need::None
    }
}
