//! Table of the partitions that this shard serves.
//!
//! Partition ids are dense and never reused. So a lookup takes two array accesses: a page of 256 ids, then the entry in
//! the page.

use std::collections::{BTreeMap, VecDeque};

use corelog_base::io::jobs::JobId;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::{LocalRetention, State, Topic, TopicSettings};
use corelog_log::{Compaction, Log, Retention, Thinning, Tiering};
use corelog_protocol::ids::{Epoch, Offset, PartitionId};
use corelog_protocol::message::{Cleanup, CleanupPolicy, is_state_topic};
use corelog_replica::Traffic;
use corelog_step::LaneIndex;

use super::inspection::BatchRules;

/// How long a shard remembers a partition's move. It must outlast the requests that began before the move.
const MOVE_REMEMBERED_FOR: Nanos = Nanos::from_secs(120);

const PAGE: usize = 256;
const NONE: u32 = u32::MAX;

/// A waiter list is searched for invalid entries only once it has reached this length.
const WAITERS_MIN: usize = 16;

/// An entry in a partition's waiter list. Valid only while the fetch is in the long poll with this number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Waiter {
    pub fetch: JobId,
    pub wait_number: u32,
}

/// A partition whose lane has a replica on this shard.
#[derive(Debug)]
pub struct Partition {
    id: PartitionId,
    /// Traffic since the last observation.
    traffic: Traffic,
    /// Index of the partition's lane on this shard.
    lane: LaneIndex,
    /// Index of the partition in the log's own table, as of the last access. The index is only a hint.
    log_index: u32,
    rules: BatchRules,
    /// Long polls waiting for new records. May contain invalid entries, because a fetch does not search all lists when
    /// its long poll ends.
    waiters: Vec<Waiter>,
    /// Length of `waiters` at which invalid entries are removed.
    compact_at: usize,
    /// True if the partition has watches and has not been listed as touched yet.
    is_watched: bool,
    pub kafka_reads: KafkaReads,
}

/// What `data/kafka_readers.rs` keeps for each partition that Kafka clients fetch.
#[derive(Debug, Default)]
pub struct KafkaReads {
    /// When a fetch next checks that the metadata lists the topic as being read.
    pub check_at: Monotonic,
    /// `None` before the first fetch.
    pub observation: Option<Observation>,
}

/// A period in which this shard has seen every reset of a Kafka consumer's position in a partition.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The period ends when the lane's epoch changes, or when the shard's table of resets overflows.
    pub epoch: Epoch,
    pub overflows: u64,
    /// The time of its first fetch, and the partition's bounds at that time.
    pub since: Monotonic,
    pub log_start: Offset,
    pub high_watermark: Offset,
}

impl Partition {
    #[inline]
    pub fn lane(&self) -> LaneIndex {
        self.lane
    }

    #[inline]
    pub fn log_index(&self) -> u32 {
        self.log_index
    }

    #[inline]
    pub fn set_log_index(&mut self, log_index: u32) {
        self.log_index = log_index;
    }

    #[inline]
    pub fn rules(&self) -> &BatchRules {
        &self.rules
    }

    #[inline]
    pub fn count_appended(&mut self, bytes: u64, records: u64) {
        self.traffic.on_taken(bytes, records);
    }

    pub fn count_served(&mut self, bytes: u64) {
        self.traffic.on_served(bytes);
    }

    /// Whether a consumer may be waiting for the next record.
    #[inline]
    pub fn has_consumers(&self) -> bool {
        self.is_watched || !self.waiters.is_empty()
    }

    /// Length of the long poll list, including invalid entries.
    #[inline]
    pub fn waiter_count(&self) -> usize {
        self.waiters.len()
    }

    #[inline]
    pub fn retain_waiters(&mut self, keep: impl FnMut(&Waiter) -> bool) {
        self.waiters.retain(keep);
    }

    pub fn into_waiters(self) -> Vec<Waiter> {
        self.waiters
    }

    /// Adds a long poll. If the list has doubled since the last cleanup, removes the invalid entries first.
    pub fn push_waiter(&mut self, waiter: Waiter, waits: impl Fn(Waiter) -> bool) {
        if self.waiters.len() >= self.compact_at {
            self.waiters.retain(|&known| waits(known));
            self.compact_at = WAITERS_MIN.max(2 * self.waiters.len());
        }
        self.waiters.push(waiter);
    }
}

#[derive(Debug, Default)]
pub struct Partitions {
    pages: Vec<Option<Box<Page>>>,
    slots: Vec<Option<Partition>>,
    free: Vec<u32>,
    /// Partitions with traffic since the last observation. Some may have been removed since.
    active: Vec<PartitionId>,
    /// Watched partitions that may have changed. `data/watch/` checks them at the end of the step.
    touched: VecDeque<PartitionId>,
    /// When each recently moved partition has left, or arrived in, a lane on this shard.
    moved_at: BTreeMap<PartitionId, Monotonic>,
}

#[derive(Debug)]
struct Page {
    slots: [u32; PAGE],
    used: u32,
}

impl Partitions {
    #[inline]
    fn slot(&self, id: PartitionId) -> Option<u32> {
        let page = self.pages.get(id.0 as usize / PAGE)?.as_deref()?;
        Some(page.slots[id.0 as usize % PAGE]).filter(|&slot| slot != NONE)
    }

    /// Number of partitions served.
    pub fn count(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    #[inline]
    pub fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.slots[self.slot(id)? as usize].as_ref()
    }

    #[inline]
    pub fn get_mut(&mut self, id: PartitionId) -> Option<&mut Partition> {
        let slot = self.slot(id)?;
        self.slots[slot as usize].as_mut()
    }

    /// Like [`Self::get_mut`], for a caller that counts traffic.
    #[inline]
    pub fn get_active(&mut self, id: PartitionId) -> Option<&mut Partition> {
        let slot = self.slot(id)?;
        let partition = self.slots[slot as usize].as_mut()?;
        if partition.traffic.requests == 0 {
            self.active.push(id);
        }
        Some(partition)
    }

    /// For each partition that has had traffic since the previous call, returns that traffic.
    pub fn take_traffic(&mut self) -> Vec<(PartitionId, Traffic)> {
        let mut taken = Vec::with_capacity(self.active.len());
        while let Some(id) = self.active.pop() {
            if let Some(partition) =
                self.get_mut(id).filter(|partition| partition.traffic.requests > 0)
            {
                taken.push((id, std::mem::take(&mut partition.traffic)));
            }
        }
        taken
    }

    /// Adds a partition unless it is served already, and applies its topic's rules.
    pub fn open(&mut self, id: PartitionId, lane: LaneIndex, rules: BatchRules) {
        if self.slot(id).is_none() {
            self.insert(id, lane);
        }
        self.get_mut(id).expect("inserted above").rules = rules;
    }

    fn insert(&mut self, id: PartitionId, lane: LaneIndex) {
        assert!(self.slot(id).is_none(), "{id:?} is served already");
        let partition = Partition {
            id,
            traffic: Traffic::default(),
            lane,
            log_index: 0,
            rules: BatchRules::default(),
            waiters: Vec::new(),
            compact_at: WAITERS_MIN,
            is_watched: false,
            kafka_reads: KafkaReads::default(),
        };
        let slot = match self.free.pop() {
            Some(slot) => {
                self.slots[slot as usize] = Some(partition);
                slot
            }
            None => {
                self.slots.push(Some(partition));
                self.slots.len() as u32 - 1
            }
        };
        let at = id.0 as usize / PAGE;
        if self.pages.len() <= at {
            self.pages.resize_with(at + 1, || None);
        }
        let page =
            self.pages[at].get_or_insert_with(|| Box::new(Page { slots: [NONE; PAGE], used: 0 }));
        page.slots[id.0 as usize % PAGE] = slot;
        page.used += 1;
    }

    /// Called when a partition has left, or arrived in, a lane on this shard.
    pub fn on_moved(&mut self, id: PartitionId, now: Monotonic) {
        self.moved_at.retain(|_, at| now < *at + MOVE_REMEMBERED_FOR);
        self.moved_at.insert(id, now);
    }

    pub fn moved_at(&self, id: PartitionId) -> Option<Monotonic> {
        self.moved_at.get(&id).copied()
    }

    /// Whether [`Self::on_moved`] was called for the partition within this time, which is at most two minutes.
    #[inline]
    pub fn has_moved_within(&self, id: PartitionId, time: Nanos, now: Monotonic) -> bool {
        self.moved_at(id).is_some_and(|at| now < at + time)
    }

    pub fn set_watched(&mut self, id: PartitionId, is_watched: bool) {
        if let Some(partition) = self.get_mut(id) {
            partition.is_watched = is_watched;
        }
    }

    /// Marks a partition as possibly changed, so that its watches are checked.
    #[inline]
    pub fn touch(&mut self, id: PartitionId) {
        if self.get_mut(id).is_some_and(|partition| std::mem::take(&mut partition.is_watched)) {
            self.touched.push_back(id);
        }
    }

    #[inline]
    pub fn has_touched(&self) -> bool {
        !self.touched.is_empty()
    }

    pub fn pop_touched(&mut self) -> Option<PartitionId> {
        self.touched.pop_front()
    }

    /// Removes and returns the long polls on all partitions of a lane, and touches those partitions.
    pub fn take_waiters_of(&mut self, lane: LaneIndex) -> Vec<Waiter> {
        let mut waiters = Vec::new();
        for partition in self.slots.iter_mut().flatten().filter(|found| found.lane == lane) {
            waiters.extend(std::mem::take(&mut partition.waiters));
            if std::mem::take(&mut partition.is_watched) {
                self.touched.push_back(partition.id);
            }
        }
        waiters
    }

    pub fn remove(&mut self, id: PartitionId) -> Option<Partition> {
        self.touch(id);
        let slot = self.slot(id)?;
        let at = id.0 as usize / PAGE;
        let page = self.pages[at].as_deref_mut()?;
        page.slots[id.0 as usize % PAGE] = NONE;
        page.used -= 1;
        if page.used == 0 {
            self.pages[at] = None;
        }
        self.free.push(slot);
        self.slots[slot as usize].take()
    }
}

/// Adds a partition to a log. If the log already has the partition, applies the topic's changed settings. If the
/// partition has left the log's lane, deletes it instead.
pub fn open_in_log(log: &mut Log, metadata: &State, partition: PartitionId, topic: &Topic) {
    if !topic.other_lanes.is_empty() && metadata.is_former_lane(partition, log.config().lane) {
        return log.retire_partition(partition);
    }

    let TopicSettings { retention_ms, retention_bytes, cleanup, .. } = topic.settings;
    let retention = Retention { age_ms: retention_ms, bytes: retention_bytes };
    // Retention pauses while a move is sealed. The target would not learn of it, so the log start offset would go back.
    let is_sealed = metadata.moves().started_for(partition).is_some_and(|it| it.is_sealed());
    let unlimited = Retention { age_ms: None, bytes: None };
    log.open_partition(partition, if is_sealed { unlimited } else { retention });
    log.set_first_offset(partition, topic.first_offset);
    log.set_has_queues(partition, topic.queues_digest != 0);
    if is_state_topic(&topic.name) {
        log.set_holds_state(partition);
    }
    let Cleanup { policy, lag_ms_min, lag_ms_max, tombstone_ms } = cleanup;
    // The target of a move may already have a value, so the source must keep the tombstone that deletes it.
    let is_moving = metadata.moves().started_for(partition).is_some();
    let tombstone_ms = if is_moving { i64::MAX as u64 } else { tombstone_ms };
    let dirty_permille_min = topic.dirty_permille_min();
    let compaction = Compaction {
        lag_ms_min,
        lag_ms_max,
        tombstone_ms,
        dirty_permille_min,
        rewrite_every_ms: topic.segment_ms(),
    };
    let thinning = match policy {
        CleanupPolicy::Delete => None,
        CleanupPolicy::Compact | CleanupPolicy::CompactDelete => Some(Thinning::ByKey(compaction)),
        CleanupPolicy::Queue => Some(Thinning::FinishedJobs),
    };
    log.set_thinning(partition, thinning);

    let tiering = match topic.local_retention() {
        _ if policy != CleanupPolicy::Delete || is_state_topic(&topic.name) => Tiering::Backup,
        Some(LocalRetention { age_ms, bytes }) => Tiering::Evicted { age_ms, bytes },
        None => Tiering::Copied,
    };
    log.set_tiering(partition, tiering);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inserted_and_removed_partitions_are_never_mixed_up() {
        let mut partitions = Partitions::default();
        for id in (1..2_000).step_by(3) {
            partitions.insert(PartitionId(id), LaneIndex(id as u16));
        }
        for id in (1..2_000).step_by(6) {
            assert_eq!(partitions.remove(PartitionId(id)).unwrap().lane, LaneIndex(id as u16));
            assert!(partitions.remove(PartitionId(id)).is_none());
        }
        for id in 2_000..2_100 {
            partitions.insert(PartitionId(id), LaneIndex(id as u16));
        }
        for id in 0..2_200 {
            let lives = (2_000..2_100).contains(&id) || (id < 2_000 && id % 6 == 4);
            let found = partitions.get(PartitionId(id)).map(|partition| partition.lane);
            assert_eq!(found, lives.then_some(LaneIndex(id as u16)), "{id}");
        }
        assert!(partitions.get(PartitionId(u32::MAX)).is_none());
        let living = (0..2_200).filter(|&id| partitions.get(PartitionId(id)).is_some()).count();
        assert_eq!(partitions.count(), living);
    }
}
