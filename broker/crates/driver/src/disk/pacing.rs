//! Throttles reads and bulk writes, so that the device is free for the write groups of all shards.
//!
//! A device serves its queue roughly in order. Fifty lagging consumers can request 32 MiB at once, and an fsync queued
//! after those reads would wait for tens of milliseconds. All shards on a device therefore share two budgets of bytes
//! in flight:
//!
//! | budget | counts | is enforced while any shard |
//! | --- | --- | --- |
//! | reads | consumers, followers that are catching up, uploads, the cleaner, the scrub | fsyncs on this device |
//! | bulk writes | large write groups, the cleaner, copies between disks | appends small write groups to this device |
//!
//! Nothing starves, because a shard may always have one request in flight for each budget, and because it serves its
//! files round-robin. A shard thus never waits for another shard and needs no messages from other shards. A shard
//! renews a budget's deadline only ten times a second, so small write groups rarely touch shared memory.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use corelog_base::io::disk::{DirectoryId, DiskRequest, FileId, OpId};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_runtime::{DISK_CALLS_MAX, RING_WRITE_BYTES_MAX};

use super::directories::Directories;

/// The most throttled requests that a shard may have in flight. The other workers stay free for small write groups and
/// fsyncs.
const REQUESTS_MAX: usize = DISK_CALLS_MAX * 3 / 4;
/// The number of bytes that may be in flight while a budget is enforced. This is about half a millisecond of work for
/// an SSD. The last request may push the total over this limit.
const BUDGET_BYTES: u64 = 512 << 10;
/// Each read counts as at least this many bytes, because a shorter read occupies the device for about as long.
const READ_BYTES_MIN: u32 = 32 << 10;
/// Appends up to this size suggest a low-volume producer.
const SMALL_WRITE_GROUP_BYTES_MAX: u32 = 16 << 10;
/// How many consecutive small appends indicate a low-volume producer. A single one is not enough, because a bulk load
/// also causes occasional small appends.
const SMALL_APPENDS_MIN: u32 = 4;
/// After each write group, another one is expected for this long.
const WRITE_GROUPS_EXPECTED_FOR: Nanos = Nanos::from_millis(500);
const ANNOUNCE_INTERVAL: Nanos = Nanos::from_millis(100);

/// The devices of a broker's data directories. Each shard gets a clone.
#[derive(Clone, Debug)]
pub struct Devices(BTreeMap<DirectoryId, Device>);

#[derive(Clone, Debug, Default)]
struct Device {
    reads: Arc<Budget>,
    bulk_writes: Arc<Budget>,
}

#[derive(Debug, Default)]
struct Budget {
    bytes_in_flight: AtomicU64,
    /// The [`Monotonic`] time until which the budget is enforced.
    in_force_until: AtomicU64,
}

impl Devices {
    /// Determines the device of each directory. Directories in the same file system share a device.
    pub fn of(directories: &Directories) -> Self {
        let mut by_number: BTreeMap<_, Device> = BTreeMap::new();
        let devices = directories.iter().map(|(directory, path)| {
            let number = path.metadata().ok().map(|metadata| metadata.dev());
            (directory, by_number.entry(number).or_default().clone())
        });
        Self(devices.collect())
    }
}

/// An open file's directory, together with the file's recent writes.
#[derive(Clone, Debug)]
pub struct PacedFile {
    directory: DirectoryId,
    /// The end of the last write. A manifest is overwritten in place, so its writes never count as appends.
    written_end: Cell<u64>,
    small_appends: Cell<u32>,
}

impl PacedFile {
    pub fn new(directory: DirectoryId) -> Self {
        Self { directory, written_end: Cell::new(0), small_appends: Cell::new(0) }
    }

    /// Returns true if this write continues a series of small write groups.
    fn count_write(&self, position: u64, len: u32) -> bool {
        let is_append = self.written_end.replace(position + u64::from(len)) == position;
        if is_append && len <= SMALL_WRITE_GROUP_BYTES_MAX {
            self.small_appends.update(|count| count.saturating_add(1));
        } else {
            self.small_appends.set(0);
        }
        self.small_appends.get() >= SMALL_APPENDS_MIN
    }
}

/// One shard's throttled requests.
#[derive(Debug)]
pub struct Pacing(BTreeMap<DirectoryId, DirectoryQueues>);

#[derive(Debug)]
struct DirectoryQueues {
    reads: Queue,
    bulk_writes: Queue,
}

impl Pacing {
    pub fn new(devices: Devices) -> Self {
        let queues = devices.0.into_iter().map(|(directory, device)| {
            let reads = Queue::new(device.reads);
            (directory, DirectoryQueues { reads, bulk_writes: Queue::new(device.bulk_writes) })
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
                queues.reads.hold(
                    file,
                    Charge { op, bytes: len.max(READ_BYTES_MIN).into() },
                    request,
                );
                return None;
            }
            DiskRequest::Write { file, position, len, .. } => {
                if paced.count_write(position, len) {
                    queues.bulk_writes.announce_write_group(now);
                }
                if len as usize > RING_WRITE_BYTES_MAX {
                    queues.bulk_writes.hold(file, Charge { op, bytes: len.into() }, request);
                    return None;
                }
            }
            DiskRequest::Flush { .. } => queues.reads.announce_write_group(now),
            _ => {}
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
        self.queues().filter(may_start).min_by_key(|queue| queue.started.len())?.start_next()
    }

    pub fn on_done(&mut self, op: OpId) {
        self.queues().for_each(|queue| queue.on_done(op));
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
    budget: Arc<Budget>,
    /// The held requests, grouped by file. Files are served round-robin, so that a reader of recent records does not
    /// wait for all readers of old records.
    held: VecDeque<HeldRequests>,
    started: Vec<Charge>,
    next_announcement: Monotonic,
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
    fn new(budget: Arc<Budget>) -> Self {
        Self { budget, held: VecDeque::new(), started: Vec::new(), next_announcement: Monotonic(0) }
    }

    /// Starts enforcing the budget on all shards.
    fn announce_write_group(&mut self, now: Monotonic) {
        if now >= self.next_announcement {
            self.next_announcement = now + ANNOUNCE_INTERVAL;
            self.budget.in_force_until.fetch_max((now + WRITE_GROUPS_EXPECTED_FOR).0, Relaxed);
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

    /// Whether the budget allows another request. Two shards may both see the same free capacity, but that only lets
    /// one extra request start.
    fn has_room(&self, now: Monotonic) -> bool {
        now.0 >= self.budget.in_force_until.load(Relaxed)
            || self.budget.bytes_in_flight.load(Relaxed) < BUDGET_BYTES
    }

    fn start_next(&mut self) -> Option<(OpId, DiskRequest)> {
        let mut held = self.held.pop_front()?;
        let (charge, request) = held.requests.pop_front()?;
        if !held.requests.is_empty() {
            self.held.push_back(held);
        }
        self.budget.bytes_in_flight.fetch_add(charge.bytes, Relaxed);
        self.started.push(charge);
        Some((charge.op, request))
    }

    fn on_done(&mut self, op: OpId) {
        if let Some(index) = self.started.iter().position(|charge| charge.op == op) {
            self.budget.bytes_in_flight.fetch_sub(self.started.swap_remove(index).bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use corelog_base::io::memory::Slot;

    use super::*;

    const NOW: Monotonic = Monotonic(1);
    const SLOT: Slot = Slot { index: 0, generation: 0 };
    const FILE: FileId = FileId(1);
    const FLUSH: DiskRequest = DiskRequest::Flush { file: FILE };

    /// Creates the pacing state for each shard of a broker with two devices.
    fn shards<const COUNT: usize>() -> [Pacing; COUNT] {
        let devices = Devices([0, 1].map(|number| (DirectoryId(number), Device::default())).into());
        [(); COUNT].map(|()| Pacing::new(devices.clone()))
    }

    fn file_on(device: u16) -> PacedFile {
        PacedFile::new(DirectoryId(device))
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

        first.on_done(OpId(2));
        assert_eq!(start_all(&mut first, NOW), 0);
        first.on_done(OpId(3));
        assert_eq!(start_all(&mut first, NOW), 1);
        assert_eq!(start_all(&mut first, NOW + WRITE_GROUPS_EXPECTED_FOR), REQUESTS_MAX - 3);
    }

    #[test]
    fn bulk_writes_yield_only_to_a_series_of_small_appends_on_their_device() {
        let started_beside = |device, blocks: &[u64]| {
            let [mut quiet, mut bulk] = shards();
            let file = file_on(device);
            for block in blocks {
                assert!(quiet.admit(NOW, &file, OpId(0), write(block * 4096, 4096)).is_some());
            }
            hold_100(&mut bulk, &write(0, 256 << 10));
            start_all(&mut bulk, NOW)
        };
        assert_eq!(started_beside(0, &[1, 2, 3, 4, 5]), 2);
        assert_eq!(started_beside(1, &[1, 2, 3, 4, 5]), REQUESTS_MAX);
        assert_eq!(started_beside(0, &[0, 1, 0, 1, 0, 1]), REQUESTS_MAX, "a manifest");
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
            pacing.on_done(op);
        }

        assert_eq!(start_all(&mut pacing, NOW + WRITE_GROUPS_EXPECTED_FOR), REQUESTS_MAX);
        pacing.admit(NOW, &file_on(0), OpId(102), write(0, 1 << 20));
        assert_eq!(pacing.next_request(NOW).unwrap().0, OpId(102));
    }
}
