//! [`Grants`]: the subject of a session, and the rights that it has used.

use std::sync::Arc;

use corelog_controller::{State, Topic};
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::GROUP_NAME_BYTES_MAX;

use super::pool::PoolShare;
use super::{Denial, DenyReason, GrantPool, Rights, Subject};

/// Grants that a session remembers: at most 12 KiB for topics, and 8 KiB for groups, while the pool has room.
/// Further rights are decided each time.
const RANGES_MAX: usize = 1_024;
const GROUPS_MAX: usize = 32;

/// Heap bytes of one grant, with the spare capacity of its list. A group has its name besides.
const RANGE_BYTES: usize = 2 * size_of::<GrantedRange>();
const GROUP_BYTES: usize = 2 * size_of::<Box<str>>();

/// The subject of a session, and the rights that it has used to write, read and join.
///
/// They save a batch the lookup in the rules. And only requests with such rights wait for long, so [`Self::review`] can
/// tell whether a change of the rules concerns the session (I21). The default has no subject, and denies everything.
#[derive(Debug, Default)]
pub struct Grants {
    subject: Subject,
    /// All grants hold under this version of the rules.
    security_version: u64,
    /// Sorted and disjoint. A partition never changes its topic, and ids are never used again.
    ranges: Vec<GrantedRange>,
    /// Groups and queues that the session may read.
    groups: Vec<Box<str>>,
    /// The session has used a right to read for which there was no room.
    is_incomplete: bool,
    share: PoolShare,
    /// New grants on topics, until the end of the request's check.
    first_accesses: Vec<FirstAccess>,
}

/// A session uses its right to read or write a topic for the first time.
#[derive(Debug)]
pub struct FirstAccess {
    pub operation: Operation,
    pub topic: Arc<Topic>,
}

/// Consecutive partitions of one topic.
#[derive(Clone, Copy, Debug)]
struct GrantedRange {
    first: PartitionId,
    count: u32,
    reads: bool,
    writes: bool,
    /// Lookups by time need only this right, and read records all the same.
    describes: bool,
}

impl Grants {
    /// Grants without a pool remember only a few rights.
    pub fn new(subject: Subject) -> Self {
        Self { subject, ..Self::default() }
    }

    /// Lets the grants grow while the pool has at most `pool_bytes_max`.
    #[must_use]
    pub fn with_pool(self, pool: &GrantPool, pool_bytes_max: usize) -> Self {
        Self { share: PoolShare::new(pool, pool_bytes_max), ..self }
    }

    /// `None` before the login.
    pub fn subject(&self) -> Option<&Subject> {
        Some(&self.subject).filter(|subject| **subject != Subject::Unauthenticated)
    }

    pub(super) fn rights<'a>(&'a self, metadata: &'a State) -> Rights<'a> {
        Rights::new(&self.subject, metadata)
    }

    /// Whether the session may write to a partition, as far as it can tell without the rules.
    #[inline(always)]
    pub(super) fn is_known_writer(&self, metadata: &State, partition: PartitionId) -> bool {
        self.subject.is_unchecked()
            || self.current_range(metadata, partition).is_some_and(|range| range.writes)
    }

    /// Checks the right to write to the topic with this name, which need not exist.
    ///
    /// # Errors
    /// The right is missing.
    pub fn require_write(&self, metadata: &State, name: &str) -> Result<(), Box<Denial>> {
        let first_partition = || metadata.topic(name)?.partition(0);
        if self.subject.is_unlimited()
            || first_partition().is_some_and(|first| self.is_known_writer(metadata, first))
        {
            return Ok(());
        }
        self.rights(metadata).require(Operation::Write, ResourceKind::Topic, name).map_err(Box::new)
    }

    #[inline(always)]
    fn current_range(&self, metadata: &State, partition: PartitionId) -> Option<&GrantedRange> {
        let behind = self.ranges.partition_point(|range| range.first <= partition);
        let range = self.ranges.get(behind.checked_sub(1)?)?;
        let is_current = self.security_version == metadata.security_version();
        (is_current && partition.0 - range.first.0 < range.count).then_some(range)
    }

    /// Checks an operation on a partition's topic.
    ///
    /// # Errors
    /// The right is missing, or the partition is unknown.
    pub fn require_partition(
        &mut self,
        metadata: &State,
        operation: Operation,
        partition: PartitionId,
    ) -> Result<(), DenyReason> {
        let (reads, writes) = (operation == Operation::Read, operation == Operation::Write);
        let describes = operation == Operation::Describe;
        let is_known = |range: &GrantedRange| {
            reads && range.reads || writes && range.writes || describes && range.describes
        };
        if self.subject.is_unchecked()
            || self.current_range(metadata, partition).is_some_and(is_known)
        {
            return Ok(());
        }
        let Some(topic) = metadata.topic_of(partition) else {
            return self
                .subject
                .is_unlimited()
                .then_some(())
                .ok_or(DenyReason::UnknownPartition(partition));
        };
        self.rights(metadata).require_topic_by_id(operation, &topic.name)?;
        if (reads || writes || describes)
            && let Some(range) =
                topic.ranges.iter().find(|range| range.index_of(partition).is_some())
        {
            self.adopt_version(metadata);
            let (first, count) = (range.first, range.count);
            self.add_range(GrantedRange { first, count, reads, writes, describes });
            // A grant for which there is no room arrives here for each partition of the request.
            let is_new = self.first_accesses.last().is_none_or(|last| last.topic.id != topic.id);
            if is_new && !describes {
                self.first_accesses.push(FirstAccess { operation, topic: Arc::clone(topic) });
            }
        }
        Ok(())
    }

    #[inline]
    pub(super) fn take_first_accesses(&mut self) -> Option<Vec<FirstAccess>> {
        (!self.first_accesses.is_empty()).then(|| std::mem::take(&mut self.first_accesses))
    }

    fn add_range(&mut self, new: GrantedRange) {
        match self.ranges.binary_search_by_key(&new.first, |range| range.first) {
            Ok(at) => {
                let range = &mut self.ranges[at];
                range.reads |= new.reads;
                range.writes |= new.writes;
                range.describes |= new.describes;
            }
            Err(at) => {
                if self.ranges.len() < RANGES_MAX && self.reserve(RANGE_BYTES) {
                    self.ranges.insert(at, new);
                } else {
                    self.is_incomplete |= new.reads || new.describes;
                }
            }
        }
    }

    /// Takes memory for one more grant. Returns false if there is none.
    fn reserve(&mut self, bytes: usize) -> bool {
        let group_bytes: usize = self.groups.iter().map(|name| GROUP_BYTES + name.len()).sum();
        self.share.cover(self.ranges.len() * RANGE_BYTES + group_bytes + bytes)
    }

    /// Checks the right to be a member of a group, or a worker of a queue.
    pub(super) fn require_membership(
        &mut self,
        metadata: &State,
        name: &str,
    ) -> Result<(), Denial> {
        let is_listed = self.groups.iter().any(|group| **group == *name);
        if is_listed && self.security_version == metadata.security_version() {
            return Ok(());
        }
        self.rights(metadata).require(Operation::Read, ResourceKind::Group, name)?;
        self.adopt_version(metadata);
        if !is_listed {
            // The name is not validated yet, so it may have any length.
            if self.groups.len() < GROUPS_MAX
                && name.len() <= GROUP_NAME_BYTES_MAX
                && self.reserve(GROUP_BYTES + name.len())
            {
                self.groups.push(name.into());
            } else {
                self.is_incomplete = true;
            }
        }
        Ok(())
    }

    /// A session's first grant needs no review. After that, only a review raises the version.
    fn adopt_version(&mut self, metadata: &State) {
        if self.ranges.is_empty() && self.groups.is_empty() && !self.is_incomplete {
            self.security_version = metadata.security_version();
        }
    }

    /// Decides all grants again after the rules have changed, and drops those that are gone. Returns whether the session
    /// may have lost a right to read or to look up. Its waiting requests must end then.
    #[must_use]
    pub fn review(&mut self, metadata: &State) -> bool {
        if self.security_version == metadata.security_version() {
            return false;
        }
        self.security_version = metadata.security_version();
        let rights = Rights::new(&self.subject, metadata);
        let mut has_lost = std::mem::take(&mut self.is_incomplete) && !self.subject.is_unlimited();
        self.ranges.retain_mut(|range| {
            let Some(topic) = metadata.topic_of(range.first) else { return false };
            if range.reads && !rights.on_topic(Operation::Read, &topic.name) {
                (range.reads, has_lost) = (false, true);
            }
            if range.describes && !rights.on_topic(Operation::Describe, &topic.name) {
                (range.describes, has_lost) = (false, true);
            }
            range.writes = range.writes && rights.on_topic(Operation::Write, &topic.name);
            range.reads || range.writes || range.describes
        });
        let group_count = self.groups.len();
        self.groups.retain(|group| rights.on_group(Operation::Read, group));
        has_lost || self.groups.len() < group_count
    }
}
