//! Paces reads and bulk writes, so that the device is free for the write groups of all shards.
//!
//! A device serves its queue roughly in order. Fifty lagging consumers can request 32 MiB at once, and an fsync queued
//! after those reads would wait for tens of milliseconds. All shards on a device therefore share two budgets of bytes
//! in flight:
//!
//! | budget | counts | is enforced while any shard |
//! | --- | --- | --- |
//! | reads | consumers, followers that are catching up, uploads, the cleaner, the scrub | fsyncs on this device |
//! | bulk writes | large write groups, the cleaner, copies between disks | writes a redo journal on this device |
//!
//! Nothing starves, because a shard may always have one request in flight for each budget, and because it serves its
//! files round-robin. A shard thus never waits for another shard and needs no messages from other shards. A shard
//! renews a budget's deadline only ten times a second, so small write groups rarely touch shared memory.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use corelog_base::io::disk::{DirectoryId, DiskPath, DiskRequest, FileId, OpId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_runtime::DISK_CALLS_MAX;

use super::devices::{Device, Devices, is_in_journal_folder};

/// A larger write is a bulk write, unless it goes to a journal.
const SMALL_WRITE_BYTES_MAX: usize = 128 << 10;
/// The most paced requests that a shard may have in flight. The other workers stay free for small write groups and
/// fsyncs.
const REQUESTS_MAX: usize = DISK_CALLS_MAX * 3 / 4;
/// The number of bytes that may be in flight while a budget is enforced. This is about half a millisecond of work for
/// an SSD. The last request may push the total over this limit.
const BUDGET_BYTES: u64 = 512 << 10;
/// While the budget is enforced, a bulk write is made in consecutive parts that each take about this long. A device that
/// serves its queue in order then delays a journal write by one part instead of a whole write group.
const PART_DURATION: Nanos = Nanos::from_micros(750);
/// Smaller parts would cost a slow disk too much throughput.
const PART_BYTES_MIN: u64 = 256 << 10;
/// Each read counts as at least this many bytes, because a shorter read occupies the device for about as long.
const READ_BYTES_MIN: u32 = 32 << 10;
/// How many journal writes within [`ENFORCE_FOR`] indicate a low-volume producer. A single one is not enough,
/// because a bulk load also causes occasional small appends.
const JOURNAL_WRITES_MIN: u32 = 4;
/// A budget is enforced for this long after the write or fsync that needs it.
const ENFORCE_FOR: Nanos = Nanos::from_millis(500);
const RENEW_INTERVAL: Nanos = Nanos::from_millis(100);

/// The bytes that all shards have in flight on a device, for one kind of request.
#[derive(Debug, Default)]
pub struct ByteBudget {
    bytes_in_flight: AtomicU64,
    /// The [`Monotonic`] time until which the budget is enforced.
    in_force_until: AtomicU64,
}

/// The properties of an open file that determine how its requests are paced.
#[derive(Clone, Debug)]
pub struct PacedFile {
    pub directory: DirectoryId,
    is_journal: bool,
    /// Whether the file was opened with `O_DSYNC`.
    pub is_dsync: bool,
    /// Whether the latest write was a bulk write. The fsync that follows is then part of the bulk load too.
    is_bulk: Cell<bool>,
    /// Whether the budget for reads was enforced when the latest read was admitted.
    is_read_paced: Cell<bool>,
    /// The size of that bulk write's parts, if it was admitted while its budget was enforced.
    part_bytes: Cell<Option<usize>>,
}

impl PacedFile {
    pub fn new(path: &DiskPath, is_dsync: bool) -> Self {
        Self {
            directory: path.directory,
            is_journal: is_in_journal_folder(path),
            is_dsync,
            is_bulk: Cell::new(false),
            is_read_paced: Cell::new(false),
            part_bytes: Cell::new(None),
        }
    }

    /// The most bytes of a read that the device may get at once, if there is a limit.
    pub fn read_bytes_max(&self) -> Option<usize> {
        self.is_read_paced.get().then_some(BUDGET_BYTES as usize)
    }

    /// The most that one system call should write to this file now, if the write has to yield to a journal.
    pub fn write_bytes_max(&self) -> Option<usize> {
        self.part_bytes.get()
    }
}

/// One shard's paced requests.
#[derive(Debug)]
pub struct Pacing(BTreeMap<DirectoryId, DirectoryQueues>);

#[derive(Debug)]
struct DirectoryQueues {
    device: Arc<Device>,
    reads: Queue,
    bulk_writes: Queue,
    /// How much the device writes in [`PART_DURATION`], judging by the latest bulk write.
    part_bytes: usize,
    journal_writes: u32,
    journal_writes_since: Monotonic,
    /// The journal's request in flight, and when it was submitted.
    journal_request: Option<(OpId, Monotonic)>,
    /// The fsyncs in flight that follow small writes.
    small_flushes: Vec<OpId>,
}

impl DirectoryQueues {
    fn on_small_write(&mut self, now: Monotonic, paced: &PacedFile) {
        let is_flushed_too = paced.is_dsync && !self.device.facts.has_cheap_dsync();
        self.device.iops.on_small_operations(now, 1 + u64::from(is_flushed_too));
        if !paced.is_journal {
            return;
        }

        if now >= self.journal_writes_since + ENFORCE_FOR {
            (self.journal_writes_since, self.journal_writes) = (now, 0);
        }
        self.journal_writes += 1;
        if self.journal_writes >= JOURNAL_WRITES_MIN {
            self.bulk_writes.enforce(now);
        }
    }

    fn on_bulk_write_done(&mut self, bytes: u64, duration: Nanos) {
        let part_bytes = (bytes * PART_DURATION.0 / duration.0.max(1)).max(PART_BYTES_MIN);
        self.part_bytes = (part_bytes - part_bytes % PART_BYTES_MIN) as usize;
    }

    fn on_flush(&mut self, now: Monotonic, paced: &PacedFile, op: OpId) {
        self.reads.enforce(now);
        let reaches_device = !paced.is_dsync && self.device.facts.has_write_cache;
        if !paced.is_bulk.get() {
            self.device.iops.on_small_operations(now, reaches_device.into());
            self.small_flushes.push(op);
        } else if reaches_device {
            self.device.iops.on_large_operations(now, 1);
        }
    }
}

impl Pacing {
    pub fn new(devices: &Devices) -> Self {
        let queues = devices.iter().map(|(directory, device)| {
            let queues = DirectoryQueues {
                device: Arc::clone(device),
                reads: Queue::new(Arc::clone(&device.reads)),
                bulk_writes: Queue::new(Arc::clone(&device.bulk_writes)),
                part_bytes: PART_BYTES_MIN as usize,
                journal_writes: 0,
                journal_writes_since: Monotonic(0),
                journal_request: None,
                small_flushes: Vec::new(),
            };
            (directory, queues)
        });
        Self(queues.collect())
    }

    /// Returns the request if it can start immediately. Otherwise holds the request, and [`Self::next_request`] returns
    /// it later.
    pub fn admit(
        &mut self,
        now: Monotonic,
        paced: &PacedFile,
        op: OpId,
        request: DiskRequest,
    ) -> Option<DiskRequest> {
        let Some(queues) = self.0.get_mut(&paced.directory) else { return Some(request) };
        match request {
            DiskRequest::Read { file, len, .. } => {
                paced.is_read_paced.set(queues.reads.is_enforced(now));
                queues.reads.hold(
                    file,
                    Charge { op, bytes: len.max(READ_BYTES_MIN).into() },
                    request,
                );
                return None;
            }
            DiskRequest::Write { file, len, .. } => {
                paced.is_bulk.set(len as usize > SMALL_WRITE_BYTES_MAX && !paced.is_journal);
                let must_yield = paced.is_bulk.get() && queues.bulk_writes.is_enforced(now);
                paced.part_bytes.set(must_yield.then_some(queues.part_bytes));
                if paced.is_bulk.get() {
                    queues.device.iops.on_large_write(now, len);
                    queues.bulk_writes.hold(file, Charge { op, bytes: len.into() }, request);
                    return None;
                }
                queues.on_small_write(now, paced);
            }
            DiskRequest::Flush { .. } => queues.on_flush(now, paced, op),
            _ => {}
        }
        if paced.is_journal {
            queues.journal_request = Some((op, now));
        }
        Some(request)
    }

    /// Takes the next request that may start now.
    pub fn next_request(&mut self, now: Monotonic) -> Option<(OpId, DiskRequest)> {
        let in_flight: usize = self.queues().map(|queue| queue.started.len()).sum();
        let may_start = |queue: &&mut Queue| {
            !queue.held.is_empty()
                && (queue.started.is_empty() || in_flight < REQUESTS_MAX && queue.has_room(now))
        };
        self.queues().filter(may_start).min_by_key(|queue| queue.started.len())?.start_next(now)
    }

    /// Called when a request completes. If it has made a small write durable and the disk's IOPS budget is used up, returns
    /// the data directory and the time before which its next small write should not begin.
    pub fn on_done(&mut self, now: Monotonic, op: OpId) -> Option<(DirectoryId, Monotonic)> {
        let mut paced = None;
        for (directory, queues) in &mut self.0 {
            queues.reads.on_done(op);
            if let Some((charge, since)) = queues.bulk_writes.on_done(op) {
                queues.on_bulk_write_done(charge.bytes, now - since);
            }
            if let Some((_, since)) = queues.journal_request.take_if(|(own, _)| *own == op) {
                queues.device.iops.on_journal_request_done(since, now);
            }
            if let Some(index) = queues.small_flushes.iter().position(|flush| *flush == op) {
                queues.small_flushes.swap_remove(index);
                paced = queues.device.iops.used_until(now).map(|until| (*directory, until));
            }
        }
        paced
    }

    /// Drops the held requests.
    pub fn clear(&mut self) {
        self.queues().for_each(|queue| queue.held.clear());
    }

    fn queues(&mut self) -> impl Iterator<Item = &mut Queue> {
        self.0.values_mut().flat_map(|queues| [&mut queues.bulk_writes, &mut queues.reads])
    }
}

/// One shard's requests for one budget.
#[derive(Debug)]
struct Queue {
    budget: Arc<ByteBudget>,
    /// The held requests, grouped by file. Files are served round-robin, so that a reader of recent records does not
    /// wait for all readers of old records.
    held: VecDeque<HeldRequests>,
    /// The requests in flight, and when they started.
    started: Vec<(Charge, Monotonic)>,
    renew_at: Monotonic,
}

/// The requests for one file, oldest first. Never empty.
#[derive(Debug)]
struct HeldRequests {
    file: FileId,
    requests: VecDeque<(Charge, DiskRequest)>,
}

#[derive(Clone, Copy, Debug)]
struct Charge {
    op: OpId,
    bytes: u64,
}

impl Queue {
    fn new(budget: Arc<ByteBudget>) -> Self {
        Self { budget, held: VecDeque::new(), started: Vec::new(), renew_at: Monotonic(0) }
    }

    /// Starts enforcing the budget on all shards.
    fn enforce(&mut self, now: Monotonic) {
        if now >= self.renew_at {
            self.renew_at = now + RENEW_INTERVAL;
            self.budget.in_force_until.fetch_max((now + ENFORCE_FOR).0, Relaxed);
        }
    }

    fn hold(&mut self, file: FileId, charge: Charge, request: DiskRequest) {
        match self.held.iter_mut().find(|held| held.file == file) {
            Some(held) => held.requests.push_back((charge, request)),
            None => {
                self.held.push_back(HeldRequests { file, requests: [(charge, request)].into() })
            }
        }
    }

    fn is_enforced(&self, now: Monotonic) -> bool {
        now.0 < self.budget.in_force_until.load(Relaxed)
    }

    /// Whether the budget allows another request. Two shards may both see the same free capacity, but that only lets
    /// one extra request start.
    fn has_room(&self, now: Monotonic) -> bool {
        !self.is_enforced(now) || self.budget.bytes_in_flight.load(Relaxed) < BUDGET_BYTES
    }

    fn start_next(&mut self, now: Monotonic) -> Option<(OpId, DiskRequest)> {
        let mut held = self.held.pop_front()?;
        let (charge, request) = held.requests.pop_front()?;
        if !held.requests.is_empty() {
            self.held.push_back(held);
        }
        self.budget.bytes_in_flight.fetch_add(charge.bytes, Relaxed);
        self.started.push((charge, now));
        Some((charge.op, request))
    }

    /// Returns the request's charge and start time, if it was one of this queue's.
    fn on_done(&mut self, op: OpId) -> Option<(Charge, Monotonic)> {
        let index = self.started.iter().position(|(charge, _)| charge.op == op)?;
        let (charge, since) = self.started.swap_remove(index);
        self.budget.bytes_in_flight.fetch_sub(charge.bytes, Relaxed);
        Some((charge, since))
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::memory::Slot;
    use corelog_log::format::name;
    use corelog_tuning::BlockDevice;

    use super::*;
    use crate::config::FlushMethod;

    const NOW: Monotonic = Monotonic(1);
    const SLOT: Slot = Slot { index: 0, generation: 0 };
    const FILE: FileId = FileId(1);
    const FLUSH: DiskRequest = DiskRequest::Flush { file: FILE };

    /// Creates the pacing state for each shard of a broker with two devices.
    fn shards<const COUNT: usize>() -> [Pacing; COUNT] {
        let device = |number| (DirectoryId(number), Arc::new(Device::new(BlockDevice::of(0))));
        let devices = Devices::new([0, 1].map(device).into(), FlushMethod::Auto);
        [(); COUNT].map(|()| Pacing::new(&devices))
    }

    fn file_on(device: u16) -> PacedFile {
        PacedFile::new(&name::manifests(DirectoryId(device)), false)
    }

    fn read(file: FileId, len: u32) -> DiskRequest {
        DiskRequest::Read { file, position: 0, slot: SLOT, len }
    }

    fn write(position: u64, len: u32) -> DiskRequest {
        DiskRequest::Write { file: FILE, position, slot: SLOT, len }
    }

    fn hold_100(pacing: &mut Pacing, request: &DiskRequest) {
        for op in 0..100 {
            assert_eq!(pacing.admit(NOW, &file_on(0), OpId(op), request.clone()), None);
        }
    }

    fn start_all(pacing: &mut Pacing, now: Monotonic) -> usize {
        std::iter::from_fn(|| pacing.next_request(now)).count()
    }

    #[test]
    fn flush_of_one_shard_limits_the_reads_of_all_and_each_keeps_one() {
        let [mut producer, mut first, mut second] = shards();
        assert!(producer.admit(NOW, &file_on(0), OpId(0), FLUSH).is_some());
        hold_100(&mut first, &read(FILE, 128 << 10));
        hold_100(&mut second, &read(FILE, 128 << 10));
        assert_eq!(start_all(&mut first, NOW), 4);
        assert_eq!(start_all(&mut second, NOW), 1);

        first.on_done(NOW, OpId(2));
        assert_eq!(start_all(&mut first, NOW), 0);
        first.on_done(NOW, OpId(3));
        assert_eq!(start_all(&mut first, NOW), 1);
        assert_eq!(start_all(&mut first, NOW + ENFORCE_FOR), REQUESTS_MAX - 3);
    }

    #[test]
    fn bulk_writes_yield_only_to_a_series_of_journal_writes_on_their_device() {
        let started_beside = |file: PacedFile, writes| {
            let [mut quiet, mut bulk] = shards();
            for _ in 0..writes {
                assert!(quiet.admit(NOW, &file, OpId(0), write(0, 4096)).is_some());
            }
            hold_100(&mut bulk, &write(0, 256 << 10));
            start_all(&mut bulk, NOW)
        };
        let journal_on = |device| PacedFile::new(&name::journals(DirectoryId(device)), false);
        assert_eq!(started_beside(journal_on(0), 5), 2);
        assert_eq!(started_beside(journal_on(0), 1), REQUESTS_MAX);
        assert_eq!(started_beside(journal_on(1), 5), REQUESTS_MAX);
        assert_eq!(started_beside(file_on(0), 5), REQUESTS_MAX);
    }

    #[test]
    fn bulk_write_is_split_only_on_a_slow_disk_with_a_busy_journal() {
        let [mut quiet, mut bulk] = shards();
        let mut part_kib = |now, duration_us| {
            let segment = file_on(0);
            bulk.admit(now, &segment, OpId(0), write(0, 1 << 20));
            start_all(&mut bulk, now);
            bulk.on_done(now + Nanos::from_micros(duration_us), OpId(0));
            segment.write_bytes_max().map(|bytes| bytes >> 10)
        };
        assert_eq!(part_kib(NOW, 3_000), None);

        // Each write is split according to the duration of the previous one.
        let journal = PacedFile::new(&name::journals(DirectoryId(0)), false);
        (0..5).for_each(|op| _ = quiet.admit(NOW, &journal, OpId(op), write(0, 4096)));
        let parts = [1_400, 400, 3_000].map(|duration_us| part_kib(NOW, duration_us));
        assert_eq!(parts, [256, 512, 1792].map(Some));
        assert_eq!(part_kib(NOW + ENFORCE_FOR, 3_000), None);
    }

    #[test]
    fn read_of_another_file_and_a_bulk_write_pass_a_backlog_of_reads() {
        let [mut pacing] = shards();
        hold_100(&mut pacing, &read(FILE, 1 << 20));
        pacing.admit(NOW, &file_on(0), OpId(100), FLUSH);
        pacing.admit(NOW, &file_on(0), OpId(101), read(FileId(2), 1 << 20));
        for expected in [0, 101, 1] {
            let (op, _) = pacing.next_request(NOW).unwrap();
            assert_eq!(op, OpId(expected));
            assert!(pacing.next_request(NOW).is_none());
            pacing.on_done(NOW, op);
        }

        assert_eq!(start_all(&mut pacing, NOW + ENFORCE_FOR), REQUESTS_MAX);
        pacing.admit(NOW, &file_on(0), OpId(102), write(0, 1 << 20));
        assert_eq!(pacing.next_request(NOW).unwrap().0, OpId(102));
    }
}
