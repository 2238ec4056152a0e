//! Maintains the `Topic::has_ordered_queue` flag in the metadata. While a topic has a key-ordered queue, the controller
//! refuses changes that move keys to other partitions.
//!
//! Clients configure partition 0 first, so that partition has every queue. Its leader therefore maintains the flag. The
//! flag is set before an ordered queue is created, and cleared once the last ordered queue's removal is committed. If
//! the leader crashes in between, the flag stays set, and the operator has to force any change that moves keys.

use corelog_api::Refusal;
use corelog_api::refusal::RECOVERING;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::{Change, Topic};

/// Interval between requests to the controller.
const ASK_PAUSE: Nanos = Nanos::from_millis(200);
/// The time that a client is given to retry its configuration request. After that, the flag is cleared again.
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

/// Why this leader wanted the flag set.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Need {
    /// This leader has seen no ordered queue. If the flag is set, it stays set, because this leader may have been
    /// deposed, and may therefore have missed a new queue.
    #[default]
    None,
    /// A client is waiting for the flag so that it can create its queue.
    Creation { until: Monotonic },
    /// A queue is, or was, ordered by key.
    Queue,
}

impl KeyOrder {
    /// Checks that a queue may enable key ordering now. If not, the next run requests the flag.
    pub fn admit(&mut self, topic: &Topic, now: Monotonic) -> Result<(), Refusal> {
        if topic.has_ordered_queue {
            return Ok(());
        }
        self.need = Need::Creation { until: now + CREATION_WAIT };
        Err(NOT_MARKED_YET)
    }

    /// Records whether any queue is ordered by key, so that the flag is cleared once no ordered queue is left.
    pub fn note(&mut self, has_ordered_queue: bool) {
        if has_ordered_queue {
            self.need = Need::Queue;
        }
    }

    /// Returns the change that corrects the flag, if one is due. `is_committed` means that the queues' whole state is
    /// committed.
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

    /// Whether the flag needs no change, assuming that no queue is ordered by key.
    pub fn is_idle(&self) -> bool {
        self.need == Need::None
    }
}
