//! The partitions that the broker watches for one link. `consumer/watch.rs` explains when and why.

use std::collections::BTreeMap;

use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{FETCH_PARTITIONS_MAX, Watch, WatchedPartition};

use super::request_table::FetchItem;
use crate::engine::step::time::{MILLIS, Monotonic};

/// Maximum wait of a watch request. The regular replies show that the broker is alive.
const WAIT_MS: u32 = 500;

/// Maximum number of requests in flight. The broker replies to each request as soon as the next one arrives.
const REQUESTS_MAX: usize = 4;

/// After a refusal, the consumers use long polls for this time.
const PAUSE_NANOS: u64 = 2_000 * MILLIS;

#[derive(Debug, Default)]
pub(crate) struct Watches {
    /// The time from which watches may be used. `None` if the broker does not support watches.
    usable_from: Option<Monotonic>,
    /// The assignments that wait for each partition. Some may have ended or moved since they were added.
    waiting: BTreeMap<PartitionId, Vec<FetchItem>>,
    unsent: BTreeMap<ReadMode, Vec<WatchedPartition>>,
    requests_in_flight: usize,
}

/// The flags that all partitions of one request share.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct ReadMode {
    pub any_replica: bool,
    pub read_committed: bool,
}

impl Watches {
    pub(crate) fn new(are_supported: bool) -> Self {
        Self { usable_from: are_supported.then_some(Monotonic(0)), ..Self::default() }
    }

    pub(crate) fn are_usable(&self, now: Monotonic) -> bool {
        self.usable_from.is_some_and(|from| from <= now)
    }

    /// Registers an assignment that is waiting for new records. Of the earlier entries for the same partition, keeps
    /// only those for which `is_current` returns true.
    pub(crate) fn add(
        &mut self,
        item: FetchItem,
        mode: ReadMode,
        is_current: impl Fn(&FetchItem) -> bool,
    ) {
        let items = self.waiting.entry(item.id).or_default();
        items.retain(is_current);
        items.push(item);
        let watched = WatchedPartition { partition: item.id, offset: item.offset };
        self.unsent.entry(mode).or_default().push(watched);
    }

    /// Returns the request to send now: one that adds partitions, or one that only continues the wait.
    pub(crate) fn next_request(
        &mut self,
        is_current: impl Fn(&FetchItem) -> bool,
    ) -> Option<Watch> {
        let requests_max = if self.unsent.is_empty() { 1 } else { REQUESTS_MAX };
        if self.requests_in_flight >= requests_max {
            return None;
        }

        // Drop obsolete entries from the front. We only need to know whether any assignment is still waiting, so stop
        // at the first waiting assignment.
        while let Some(first) = self.waiting.first_entry()
            && !first.get().iter().any(&is_current)
        {
            first.remove();
        }
        if self.waiting.is_empty() {
            self.unsent.clear();
            return None;
        }

        let mut watch = Watch { wait_max_ms: WAIT_MS, ..Watch::default() };
        if let Some((mode, mut partitions)) = self.unsent.pop_first() {
            if partitions.len() > FETCH_PARTITIONS_MAX {
                self.unsent.insert(mode, partitions.split_off(FETCH_PARTITIONS_MAX));
            }
            watch.partitions = partitions;
            watch.any_replica = mode.any_replica;
            watch.read_committed = mode.read_committed;
        }
        self.requests_in_flight += 1;
        Some(watch)
    }

    /// Returns the assignments that were waiting for the changed partitions.
    pub(crate) fn on_reply(&mut self, changed: &[PartitionId]) -> Vec<FetchItem> {
        self.requests_in_flight -= 1;
        changed.iter().filter_map(|partition| self.waiting.remove(partition)).flatten().collect()
    }

    /// Returns all waiting assignments.
    pub(crate) fn on_refused(&mut self, now: Monotonic) -> Vec<FetchItem> {
        self.requests_in_flight -= 1;
        self.usable_from = Some(now.after(PAUSE_NANOS));
        self.take_all()
    }

    pub(crate) fn take_all(&mut self) -> Vec<FetchItem> {
        self.unsent.clear();
        std::mem::take(&mut self.waiting).into_values().flatten().collect()
    }
}
