//! Watches one queue for the problems that the health reports.

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::Topic;
use corelog_coordinator::queue::{Context, Queue};
use corelog_health::report::Fault;

/// A queue is often out of memory for a moment, until its workers have finished a few jobs.
const OUT_OF_MEMORY_AFTER: Nanos = Nanos::from_secs(10);
/// Time for which the health reports expired jobs.
const EXPIRY_REPORTED_FOR: Nanos = Nanos::from_secs(600);

#[derive(Debug)]
pub struct Problems {
    out_of_memory_since: Option<Monotonic>,
    /// The queue's total at the last look.
    expired_total: u64,
    recent_expiry: Option<Expiry>,
}

#[derive(Clone, Copy, Debug)]
struct Expiry {
    records: u64,
    reported_until: Monotonic,
}

impl Problems {
    pub fn new(queue: &Queue) -> Self {
        Self {
            out_of_memory_since: None,
            expired_total: queue.expired_total(),
            recent_expiry: None,
        }
    }

    pub fn observe(&mut self, context: &Context<'_>, queue: &Queue) {
        let now = context.now.monotonic;
        self.out_of_memory_since =
            queue.is_out_of_memory(context).then(|| self.out_of_memory_since.unwrap_or(now));
        self.recent_expiry.take_if(|expiry| expiry.reported_until <= now);
        let before = std::mem::replace(&mut self.expired_total, queue.expired_total());
        if before < self.expired_total {
            let earlier = self.recent_expiry.map_or(0, |expiry| expiry.records);
            let records = earlier + (self.expired_total - before);
            self.recent_expiry =
                Some(Expiry { records, reported_until: now + EXPIRY_REPORTED_FOR });
        }
    }

    /// Whether dropping the queue from memory would end a finding early.
    pub fn has_any(&self) -> bool {
        self.out_of_memory_since.is_some() || self.recent_expiry.is_some()
    }

    /// `index`: the number of the partition in its topic.
    pub fn faults(&self, now: Monotonic, topic: &Topic, index: u32, name: &str) -> Vec<Fault> {
        let mut faults = Vec::new();
        if self.out_of_memory_since.is_some_and(|since| since + OUT_OF_MEMORY_AFTER <= now) {
            let (name, topic) = (name.into(), topic.name.clone());
            faults.push(Fault::QueueOutOfMemory { name, topic, index });
        }
        // Compaction removes only jobs that a later one replaces, which is the purpose of such a topic.
        if let Some(Expiry { records, .. }) = self.recent_expiry
            && !topic.settings.cleanup.policy.compacts()
        {
            let (name, topic) = (name.into(), topic.name.clone());
            faults.push(Fault::QueueLostJobs { name, topic, index, records });
        }
        faults
    }
}
