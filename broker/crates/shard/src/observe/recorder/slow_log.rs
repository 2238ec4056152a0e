//! Keeps the slowest request of each quarter second. A single stall delays thousands of requests, which would push
//! every other incident out of a plain list of the slowest requests.

use std::cmp::Reverse;
use std::collections::VecDeque;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{Disturbance, SLOW_REQUESTS_MAX, SlowOutcome, SlowRequest};
use corelog_protocol::produce::StageTimes;
use corelog_step::Cx;

const SLICE: Nanos = Nanos::from_millis(250);
/// Maximum number of entries. This covers 15 minutes of load, and takes about 350 KB.
const ENTRIES_MAX: usize = 3_600;

#[derive(Debug)]
pub struct SlowLog {
    /// One entry per slice, oldest first. Slices without requests have no entry.
    entries: VecDeque<SlowEntry>,
    /// End of the newest entry's slice.
    slice_end: Monotonic,
}

#[derive(Clone, Copy, Debug)]
pub struct SlowEntry {
    pub ended_at: Monotonic,
    total: Nanos,
    outcome: SlowOutcome,
    pub partition: Option<PartitionId>,
    pub bytes: u32,
    pub stages: StageTimes,
    coincided_us: [u32; Disturbance::COUNT],
}

impl Default for SlowLog {
    fn default() -> Self {
        Self { entries: VecDeque::with_capacity(ENTRIES_MAX), slice_end: Monotonic(0) }
    }
}

impl SlowLog {
    /// Whether a request that finishes now is the slowest in its slice.
    #[inline]
    pub fn admits(&self, now: Monotonic, total: Nanos) -> bool {
        now >= self.slice_end || self.entries.back().is_none_or(|slowest| total > slowest.total)
    }

    /// Keeps the entry if it is the slowest of its slice.
    pub fn insert(&mut self, entry: SlowEntry) {
        if !self.admits(entry.ended_at, entry.total) {
            return;
        }
        if entry.ended_at < self.slice_end {
            self.entries.pop_back();
        } else {
            self.slice_end = entry.ended_at + SLICE;
        }
        if self.entries.len() == ENTRIES_MAX {
            self.entries.pop_front();
        }
        self.entries.push_back(entry);
    }

    pub fn ended_after(&mut self, time: Monotonic) -> impl Iterator<Item = &mut SlowEntry> {
        self.entries.iter_mut().rev().take_while(move |entry| entry.ended_at > time)
    }

    /// Returns the slowest requests that finished in the last `within`, slowest first.
    pub fn report(&self, cx: &Cx<'_>, within: Nanos) -> Vec<SlowRequest> {
        let recent =
            self.entries.iter().rev().take_while(|it| cx.now.monotonic - it.ended_at <= within);
        let mut recent: Vec<_> = recent.collect();
        recent.sort_by_key(|entry| Reverse(entry.total));
        recent.iter().take(SLOW_REQUESTS_MAX).map(|entry| entry.describe(cx)).collect()
    }
}

impl SlowEntry {
    pub fn new(ended_at: Monotonic, total: Nanos, outcome: SlowOutcome) -> Self {
        let (stages, coincided_us) = Default::default();
        Self { ended_at, total, outcome, partition: None, bytes: 0, stages, coincided_us }
    }

    pub fn began_at(&self) -> Monotonic {
        Monotonic(self.ended_at.0.saturating_sub(self.total.0))
    }

    pub fn add(&mut self, disturbance: Disturbance, overlap: Nanos) {
        let sum = &mut self.coincided_us[disturbance as usize];
        *sum = sum.saturating_add(saturating_us(overlap)).min(saturating_us(self.total));
    }

    fn describe(&self, cx: &Cx<'_>) -> SlowRequest {
        let named = self.partition.and_then(|id| {
            let topic = cx.view.state().topic_of(id)?;
            Some((topic.name.to_string(), topic.index_of(id)?))
        });
        let (topic, partition) = named.unwrap_or_default();
        SlowRequest {
            age_ms: (cx.now.monotonic - self.ended_at).as_millis() as u32,
            shard: cx.config.shard,
            topic,
            partition,
            bytes: self.bytes,
            outcome: self.outcome,
            total_us: saturating_us(self.total),
            stages_us: self.stages.to_array().map(|ns| ns / 1_000).to_vec(),
            coincided_us: self.coincided_us.to_vec(),
        }
    }
}

fn saturating_us(time: Nanos) -> u32 {
    u32::try_from(time.0 / 1_000).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_slice_keeps_its_slowest_request_until_the_log_is_full() {
        let mut log = SlowLog::default();
        for slice in 0..=ENTRIES_MAX as u64 {
            for total in [2, 9, 5] {
                log.insert(SlowEntry::new(
                    Monotonic(slice * SLICE.0),
                    Nanos(total),
                    SlowOutcome::Acknowledged,
                ));
            }
        }
        assert_eq!((log.entries.len(), log.entries[0].ended_at.0), (ENTRIES_MAX, SLICE.0));
        assert!(log.entries.iter().all(|entry| entry.total == Nanos(9)));
    }
}
