//! A group's recent failures, which appear in its description and in the health checks. The failures are not durable,
//! so a new coordinator starts with none.
//!
//! A standstill is an offset at which a partition's owners keep getting removed, or whose record the owner does not
//! finish. It ends when a commit moves past that offset.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::State;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{GroupLoss, GroupStandstill};

use super::topics;

/// A failure is forgotten after this long without another one.
const REMEMBERED: Nanos = Nanos::from_secs(600);
/// The interval between scans for old failures. A scan can take a long time, because a group may have a failure for
/// each of its partitions.
const FORGET_INTERVAL: Nanos = Nanos::from_secs(1);
/// An unfinished record is forgotten once its member has not reported it for this long.
const UNFINISHED_REMEMBERED: Nanos = Nanos::from_secs(15);
/// Estimated heap bytes for the failures in one partition.
const FAILURES_BYTES: usize = 64;

/// Why a member is removed from its group.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Removal {
    Left,
    /// The member has left because its application exceeded its processing time.
    Stalled,
    SessionTimeout,
    ConnectionClosed,
    RebalanceTimeout,
    /// A static member left, and its instance has returned.
    Restarted,
    /// A static member left, and its instance did not return in time.
    NotRestarted,
    /// A static member's instance joined again without having left.
    Replaced,
    /// A classic member missed the rebalance timeout, either before or after the new generation began.
    NotRejoined,
    NotSynced,
    ByOperator,
    /// Records in the group's coordinator partition are corrupt.
    StateLost,
}

impl Removal {
    pub fn reason(self) -> &'static str {
        match self {
            Self::Left => "left the group",
            Self::Stalled => "processing exceeded processing_max",
            Self::SessionTimeout => "session timeout",
            Self::ConnectionClosed => "connection closed",
            Self::RebalanceTimeout => "revoked partitions were not released in time",
            Self::Restarted => "restarted",
            Self::NotRestarted => "did not return from its restart",
            Self::Replaced => "replaced by a member with the same instance id",
            Self::NotRejoined => "did not join the rebalance in time",
            Self::NotSynced => "did not ask for its assignment in time",
            Self::ByOperator => "removed by an operator",
            Self::StateLost => "the group's state is corrupt",
        }
    }

    /// Whether the removal indicates that the member failed, possibly because of a record that it was processing.
    pub fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Stalled
                | Self::SessionTimeout
                | Self::ConnectionClosed
                | Self::RebalanceTimeout
                | Self::Replaced
        )
    }

    /// How many removals at one offset count as a standstill. This depends on the reason: a stalled member reports the
    /// exact record that it was processing, whereas a crash may have nothing to do with the record.
    fn standstill_after(self) -> u32 {
        if self == Self::Stalled { 2 } else { 3 }
    }
}

#[derive(Debug, Default)]
pub struct Setbacks {
    failures: BTreeMap<PartitionId, Failures>,
    unfinished: Option<Unfinished>,
    loss: Option<Loss>,
    next_search_at: Monotonic,
}

/// Consecutive failures of a partition's owners at one offset.
#[derive(Clone, Copy, Debug)]
struct Failures {
    offset: Offset,
    count: u32,
    latest: Removal,
    forget_at: Monotonic,
}

/// A record that holds back its partition's commits, according to the partition's owner.
#[derive(Clone, Copy, Debug)]
struct Unfinished {
    partition: PartitionId,
    offset: Offset,
    forget_at: Monotonic,
}

#[derive(Clone, Copy, Debug)]
struct Loss {
    latest: PartitionId,
    records: u64,
    forget_at: Monotonic,
}

impl Setbacks {
    /// Estimated heap usage in bytes.
    pub fn bytes(&self) -> usize {
        self.failures.len() * FAILURES_BYTES
    }

    /// Called when a partition's owner has failed at this offset. The failure is remembered for an extra
    /// `processing_max`, because the next owner may spend that much time on the record before failing too.
    pub fn on_failure(
        &mut self,
        now: Monotonic,
        partition: PartitionId,
        offset: Offset,
        removal: Removal,
        processing_max: Nanos,
    ) {
        let earlier = self.failures.get(&partition).filter(|earlier| earlier.offset == offset);
        let count = earlier.map_or(1, |earlier| earlier.count.saturating_add(1));
        let forget_at = now + REMEMBERED + processing_max;
        self.failures.insert(partition, Failures { offset, count, latest: removal, forget_at });
    }

    /// Called for each heartbeat that reports an unfinished record. If several members do, the first one is kept.
    pub fn on_unfinished(&mut self, now: Monotonic, partition: PartitionId, offset: Offset) {
        if self.unfinished.is_none_or(|known| known.partition == partition) {
            let forget_at = now + UNFINISHED_REMEMBERED;
            self.unfinished = Some(Unfinished { partition, offset, forget_at });
        }
    }

    pub fn on_committed(&mut self, partition: PartitionId, offset: Offset) {
        self.unfinished.take_if(|record| record.partition == partition && record.offset < offset);
        if self.failures.get(&partition).is_some_and(|failures| failures.offset < offset) {
            self.failures.remove(&partition);
        }
    }

    /// Forgets a partition's failures. Called when the group's offset was lowered or removed, because the failures then
    /// no longer apply to the group's position.
    pub fn on_reset(&mut self, partition: PartitionId) {
        self.failures.remove(&partition);
    }

    /// Called when a member has survived a full session. Clears the crash counts of the member's partitions. A commit
    /// would also clear them, but members do not commit for a partition that has no new records.
    pub fn on_survived(&mut self, owned: impl Iterator<Item = PartitionId>) {
        if self.failures.is_empty() {
            return;
        }
        for partition in owned {
            if self
                .failures
                .get(&partition)
                .is_some_and(|failures| failures.latest != Removal::Stalled)
            {
                self.failures.remove(&partition);
            }
        }
    }

    pub fn on_records_lost(&mut self, now: Monotonic, partition: PartitionId, records: u64) {
        let records = self.loss.map_or(records, |earlier| earlier.records.saturating_add(records));
        self.loss = Some(Loss { latest: partition, records, forget_at: now + REMEMBERED });
    }

    pub fn forget_old(&mut self, now: Monotonic, metadata: &State) {
        if now < self.next_search_at {
            return;
        }
        self.next_search_at = now + FORGET_INTERVAL;
        self.failures.retain(|partition, failures| {
            now < failures.forget_at && !metadata.is_deleted(*partition)
        });
        self.unfinished.take_if(|record| record.forget_at <= now);
        self.loss.take_if(|loss| loss.forget_at <= now);
    }

    /// The standstill with the most removals, or else an unfinished record.
    pub fn standstill(&self, metadata: &State) -> Option<GroupStandstill> {
        self.repeated_removals(metadata).or_else(|| {
            let Unfinished { partition, offset, .. } = self.unfinished?;
            let named = topics::name_partition(metadata, partition)?;
            let reason = "the application has finished later records, but not this one".into();
            Some(GroupStandstill {
                topic: named.topic,
                index: named.index,
                offset,
                removals: 0,
                reason,
            })
        })
    }

    fn repeated_removals(&self, metadata: &State) -> Option<GroupStandstill> {
        let repeated = self
            .failures
            .iter()
            .filter(|(_, failures)| failures.count >= failures.latest.standstill_after());
        // On a tie, `max_by_key` returns the last element. After `rev`, that is the lowest partition.
        let (partition, failures) = repeated.rev().max_by_key(|(_, failures)| failures.count)?;
        let named = topics::name_partition(metadata, *partition)?;
        Some(GroupStandstill {
            topic: named.topic,
            index: named.index,
            offset: failures.offset,
            removals: failures.count,
            reason: failures.latest.reason().into(),
        })
    }

    pub fn loss(&self, metadata: &State) -> Option<GroupLoss> {
        let loss = self.loss?;
        let named = topics::name_partition(metadata, loss.latest)?;
        Some(GroupLoss { topic: named.topic, index: named.index, records: loss.records })
    }
}
