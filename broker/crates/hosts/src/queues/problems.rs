//! Monitors one queue for the problems that the health check reports.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::Topic;
use corelog_coordinator::queue::{Context, Queue};
use corelog_health::report::Fault;
use corelog_step::Cx;

/// A queue is reported only after it has been out of memory for this long. Queues often run out of memory briefly,
/// until their workers finish a few jobs.
const OUT_OF_MEMORY_AFTER: Nanos = Nanos::from_secs(10);
/// How long the health check reports lost jobs.
const LOSS_REPORTED_FOR: Nanos = Nanos::from_secs(600);

#[derive(Debug)]
pub struct Problems {
    out_of_memory_since: Option<Monotonic>,
    unread_count: u64,
    expired: Losses,
    unreadable: Losses,
}

/// Tracks one of the queue's lost-job totals.
#[derive(Debug)]
struct Losses {
    /// The total at the last check.
    total: u64,
    recent: u64,
    reported_until: Monotonic,
}

impl Problems {
    pub fn new(queue: &Queue) -> Self {
        Self {
            out_of_memory_since: None,
            unread_count: 0,
            expired: Losses::new(queue.expired_total()),
            unreadable: Losses::new(queue.unreadable_total()),
        }
    }

    pub fn observe(&mut self, context: &Context<'_>, queue: &Queue) {
        let now = context.now.monotonic;
        self.out_of_memory_since =
            queue.is_out_of_memory(context).then(|| self.out_of_memory_since.unwrap_or(now));
        self.unread_count = queue.unread_count(context);
        self.expired.observe(now, queue.expired_total());
        self.unreadable.observe(now, queue.unreadable_total());
    }

    /// Number of records that the queue has left unread because it is out of memory.
    pub fn held_back_records(&self) -> u64 {
        if self.out_of_memory_since.is_some() { self.unread_count } else { 0 }
    }

    /// Whether dropping the queue from memory would clear a reported problem prematurely.
    pub fn has_any(&self) -> bool {
        self.out_of_memory_since.is_some() || self.expired.recent + self.unreadable.recent > 0
    }

    /// Returns the queue's problems. `index` is the partition's number within its topic.
    pub fn faults(&self, cx: &Cx<'_>, topic: &Topic, index: u32, name: &str) -> Vec<Fault> {
        let now = cx.now.monotonic;
        let mut faults = Vec::new();
        if self.out_of_memory_since.is_some_and(|since| since + OUT_OF_MEMORY_AFTER <= now) {
            let (name, topic) = (name.into(), topic.name.clone());
            let records = self.unread_count;
            if records > 0 {
                faults.push(Fault::QueueHoldsBack { name, topic, index, records });
            } else {
                faults.push(Fault::QueueOutOfMemory { name, topic, index });
            }
        }

        // In a compacted topic, removed jobs do not count as lost. Compaction removes a job only if a later job
        // replaces it, and that is the intended behavior.
        let expired =
            if topic.settings.cleanup.policy.compacts() { 0 } else { self.expired.recent };
        let records = expired + self.unreadable.recent;
        if records > 0 {
            let (name, topic) = (name.into(), topic.name.clone());
            faults.push(Fault::QueueLostJobs { name, topic, index, records });
        }
        faults
    }
}

impl Losses {
    fn new(total: u64) -> Self {
        Self { total, recent: 0, reported_until: Monotonic(0) }
    }

    fn observe(&mut self, now: Monotonic, total: u64) {
        if self.reported_until <= now {
            self.recent = 0;
        }
        if self.total < total {
            self.recent += total - self.total;
            self.reported_until = now + LOSS_REPORTED_FOR;
        }
        self.total = total;
    }
}
