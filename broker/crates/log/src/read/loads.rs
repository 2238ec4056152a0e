//! Decides how much to load from disk for a fetch, and schedules a log's loads round-robin.
//!
//! A fetch that found nothing gets a small load that finishes quickly. If its consumer keeps reading, data for the next
//! fetches is loaded into the read-ahead cache, so the disk stays busy while the consumer receives or processes its
//! records.

use corelog_base::io::time::Monotonic;

use super::batched_read::{BatchedRead, BatchedReadResult, Receiver};
use super::load::{Load, NextBatchedRead, PartitionProgress};
use super::read_ahead::{ReadAheadCache, Stock};
use super::{ColdFetch, ColdPartition, ReadContext, Reads};
use crate::step::{ColdSource, LoadId, LogEvent};

/// Size of one batched read. The read is planned in a single step. With 1 KB batches, that planning takes about one
/// time slice.
const BATCHED_READ_BYTES_MAX: usize = 2 << 20;
/// Minimum size of a read-ahead load. Two consecutive loads may both read the 64 KiB at their boundary, so smaller
/// loads would waste too much disk bandwidth.
const REFILL_BYTES_MIN: usize = 512 << 10;
/// The log reads ahead enough data for eight fetches, within the byte limits below. One small fetch would not keep the
/// disk busy.
const AHEAD_FETCHES: usize = 8;
const AHEAD_BYTES_MIN: usize = 2 * REFILL_BYTES_MIN;
const AHEAD_BYTES_MAX: usize = 2 * BATCHED_READ_BYTES_MAX;
/// Limits on a log's total number of loads, and on the number that run at the same time. The total is limited because
/// each new load is compared with every existing load.
const LOADS_MAX: usize = 128;
const RUNNING_MAX: usize = 16;
/// The read-ahead cache keeps at most this many bytes of batches that were already fetched. The excess is dropped
/// before each batched read, so that the read can reuse those buffers instead of page-faulting new ones.
const FETCHED_BYTES_MAX: usize = 8 << 20;

/// The partitions of a fetch, each with the batches that are cached for the consumer's next fetch.
struct Supply {
    partitions: Vec<(ColdPartition, Stock)>,
    stock_bytes: usize,
    /// Sum of the partitions' limits.
    limit_bytes: usize,
}

impl Supply {
    fn after(fetch: &ColdFetch<'_>, read_ahead: &mut ReadAheadCache, now: Monotonic) -> Self {
        let mut supply = Self { partitions: Vec::new(), stock_bytes: 0, limit_bytes: 0 };
        for cold in fetch.partitions {
            let Some(stock) = read_ahead.on_fetched(now, cold) else { continue };
            supply.partitions.push((*cold, stock));
            supply.stock_bytes += stock.bytes;
            supply.limit_bytes += cold.bytes_max as usize;
        }
        supply
    }

    /// Bytes to load for the fetch itself.
    fn needed_bytes(&self, fetch: &ColdFetch<'_>) -> usize {
        // If the fetch has found a batch, or if its batches are already in the read-ahead cache, it makes progress
        // without a load. Otherwise the load is bounded by the reply size, one batched read, the partitions' limits,
        // and the memory that the fetch may use.
        if self.stock_bytes > 0 || self.partitions.iter().any(|(cold, _)| cold.found_bytes > 0) {
            return 0;
        }
        fetch.bytes_max.min(BATCHED_READ_BYTES_MAX).min(self.limit_bytes).min(fetch.room)
    }

    /// Size of one fetch by this consumer.
    fn fetch_bytes(&self, fetch: &ColdFetch<'_>) -> usize {
        fetch.bytes_max.min(self.limit_bytes)
    }

    /// The log reads ahead until this many bytes are cached.
    fn target_bytes(&self, fetch: &ColdFetch<'_>) -> usize {
        let fetch_bytes = self.fetch_bytes(fetch);
        (AHEAD_FETCHES * fetch_bytes).clamp(AHEAD_BYTES_MIN, AHEAD_BYTES_MAX).max(fetch_bytes)
    }

    /// Bytes to load for the next fetches.
    fn ahead_bytes(&self, fetch: &ColdFetch<'_>, read_ahead: &ReadAheadCache) -> usize {
        let target_bytes = self.target_bytes(fetch);
        let bytes = target_bytes.saturating_sub(self.stock_bytes).min(fetch.ahead_room);

        // Refill the cache in large steps, but do not wait until it is empty.
        let is_low = self.stock_bytes < self.fetch_bytes(fetch).max(target_bytes / 2);
        // Read ahead only for a sequential consumer. Either the consumer is known to be sequential (`is_sequential`),
        // or the batch just before one of the requested offsets is, or was, in the read-ahead cache.
        let continues = |cold: &ColdPartition| read_ahead.leads_to(cold.partition, cold.offset);
        let is_due = is_low
            && bytes >= REFILL_BYTES_MIN
            && (fetch.is_sequential || fetch.partitions.iter().any(continues));
        if is_due { bytes } else { 0 }
    }

    /// Sets each partition's limit on cached bytes, so that one lagging partition cannot use up the whole load. The
    /// limit is the partition's fetch size or its share of `target_bytes`, whichever is larger.
    fn into_progress(mut self, target_bytes: usize) -> Vec<PartitionProgress> {
        let share = target_bytes / self.partitions.len().max(1);

        // Put the partitions without any batches first, because the first partition determines where the load begins.
        self.partitions.sort_by_key(|(cold, stock)| (stock.bytes > 0, cold.found_bytes > 0));
        let progress_of = |(cold, stock): (ColdPartition, Stock)| {
            PartitionProgress::new(cold.partition, stock, share.max(cold.bytes_max as usize))
        };
        self.partitions.into_iter().map(progress_of).collect()
    }
}

impl Reads {
    /// See [`crate::Log::load`].
    pub fn load(&mut self, cx: &mut ReadContext<'_, '_>, fetch: &ColdFetch<'_>) -> Option<LoadId> {
        let supply = Supply::after(fetch, &mut self.read_ahead, cx.io.now.monotonic);
        let ahead_bytes = supply.ahead_bytes(fetch, &self.read_ahead);
        let bytes = supply.needed_bytes(fetch).max(ahead_bytes);
        if bytes == 0 {
            return None;
        }

        self.issued += 1;
        let mut id = LoadId { source: ColdSource::Disk, number: self.issued };
        let target_bytes = if ahead_bytes > 0 { supply.target_bytes(fetch) } else { 0 };
        let load =
            Load::new(cx, &mut self.read_ahead, id, supply.into_progress(target_bytes), bytes);

        // Several earlier loads may overlap this one, if the consumer has merged several fetches into one. Let one of
        // those loads take over the new partitions, and stop the others.
        let mut earlier: Vec<_> =
            self.loads.iter_mut().filter(|known| known.overlaps(&load)).collect();
        if let Some(last) = earlier.pop() {
            earlier.into_iter().for_each(Load::stop);
            id = last.id();
            last.take_over(load);
        } else if self.loads.len() < LOADS_MAX {
            self.loads.push(load);
        }

        self.run_loads(cx);
        // Return `None` if the load has already finished or was not admitted, because no event would wake the fetch.
        self.loads.iter().any(|load| load.id() == id).then_some(id)
    }

    /// Upper bound on the bytes that the loads have yet to add to the read-ahead cache.
    pub fn loading_bytes(&self) -> usize {
        self.loads.iter().map(Load::bytes_left).sum()
    }

    /// Starts batched reads for the loads that have waited longest. A load waits only while other loads have batched
    /// reads in flight.
    pub(super) fn run_loads(&mut self, cx: &mut ReadContext<'_, '_>) {
        let read_bytes_max = cx.common.config.read_bytes_max;
        let bytes_max = (read_bytes_max / 4).clamp(1, BATCHED_READ_BYTES_MAX);

        while let Some(at) = self.loads.iter().position(|load| !load.is_running()) {
            let running = self.batched_reads.iter().filter(|batched| batched.is_of_load());
            let reserved_bytes: usize = running.clone().map(BatchedRead::reserved_bytes).sum();
            if running.count() >= RUNNING_MAX || reserved_bytes > read_bytes_max / 2 {
                return;
            }

            // A load also ends when it reaches a segment that the cleaner is replacing. The fetch then issues its own
            // read, which waits for the replacement.
            let id = self.loads[at].id();
            let next = self.loads[at].next_batched_read(cx, &mut self.read_ahead, bytes_max);
            let next = next.filter(|next| !cx.is_closing && !self.is_held_back(cx, next.segment));
            let Some(NextBatchedRead { segment, wants, limits }) = next else {
                self.loads.remove(at);
                cx.common.events.push_back(LogEvent::Loaded(id));
                continue;
            };

            self.read_ahead.drop_fetched(cx.io.memory, FETCHED_BYTES_MAX.min(read_bytes_max / 2));
            let read = self.issue_id(cx);
            let requester = self.loads[at].requester().clone();
            self.start_batched_read(
                cx,
                BatchedRead::new(read, segment, wants, limits, Receiver::Load(id), requester),
            );
        }
    }

    /// Called when a load's batched read has finished. The load is queued to run again.
    pub(super) fn on_batched_read(
        &mut self,
        cx: &mut ReadContext<'_, '_>,
        id: LoadId,
        read_result: BatchedReadResult,
    ) {
        let at = self.loads.iter().position(|load| load.id() == id);
        let mut load = self.loads.remove(at.expect("a load ends only between its batched reads"));
        if load.on_batched_read(cx, &mut self.read_ahead, read_result) || load.is_complete() {
            cx.common.events.push_back(LogEvent::Loaded(id));
        }
        if !load.is_complete() {
            self.loads.push(load);
        }
    }
}
