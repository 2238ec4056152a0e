//! [`Grants`]: the subject of a session, and the permissions that it has used.

use std::sync::Arc;

use corelog_controller::{State, Topic};
use corelog_protocol::access::{Operation, ResourceKind};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::GROUP_NAME_BYTES_MAX;

use super::pool::PoolShare;
use super::{Denial, DenyReason, GrantPool, Rights, Subject};

/// Maximum number of grants that a session caches, provided that the pool has space. The grants take at most 12 KiB for
/// topics and 8 KiB for groups. A permission that is not cached is evaluated on each use.
const RANGES_MAX: usize = 1_024;
const GROUPS_MAX: usize = 32;

/// Heap bytes of one grant, including the spare capacity of its list. A group's name is counted separately.
const RANGE_BYTES: usize = 2 * size_of::<GrantedRange>();
const GROUP_BYTES: usize = 2 * size_of::<Box<str>>();

/// The subject of a session, and the permissions that the session has used to write, read and join.
///
/// Caching these grants saves an ACL lookup per batch. Every request that can wait for a long time relies on one of
/// these permissions. So to determine whether an ACL change affects the session, [`Self::review`] needs to check only
/// the grants (I21). The default value has no subject, and denies everything.
#[derive(Debug, Default)]
pub struct Grants {
    subject: Subject,
    /// The version of the ACL rules under which all grants are valid.
    security_version: u64,
    /// Sorted and disjoint. Caching by partition id is safe, because a partition always belongs to the same topic, and
    /// ids are never reused.
    ranges: Vec<GrantedRange>,
    /// Groups and queues that the session may read.
    groups: Vec<Box<str>>,
    /// Whether the session has used a read permission that could not be cached for lack of space.
    is_incomplete: bool,
    share: PoolShare,
    /// The topic grants that the current request has used for the first time in this session.
    first_accesses: Vec<FirstAccess>,
}

/// A session's first use of its permission to read or write a topic.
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
    /// The Describe permission. It is tracked because a lookup by timestamp reads records but needs only Describe.
    describes: bool,
}

impl Grants {
    /// Creates empty grants for a subject. Until a pool is attached, only a few permissions are cached.
    pub fn new(subject: Subject) -> Self {
        Self { subject, ..Self::default() }
    }

    /// Lets the grants grow, provided that the pool holds no more than `pool_bytes_max`.
    #[must_use]
    pub fn with_pool(self, pool: &GrantPool, pool_bytes_max: usize) -> Self {
        Self { share: PoolShare::new(pool, pool_bytes_max), ..self }
    }

    /// The session's subject, or `None` before the login.
    pub fn subject(&self) -> Option<&Subject> {
        Some(&self.subject).filter(|subject| **subject != Subject::Unauthenticated)
    }

    pub(super) fn rights<'a>(&'a self, metadata: &'a State) -> Rights<'a> {
        Rights::new(&self.subject, metadata)
    }

    /// Whether the cached grants alone show that the session may write to a partition.
    #[inline(always)]
    pub(super) fn is_known_writer(&self, metadata: &State, partition: PartitionId) -> bool {
        self.subject.is_unchecked()
            || self.current_range(metadata, partition).is_some_and(|range| range.writes)
    }

    /// Checks permission to write to the named topic, which need not exist.
    ///
    /// # Errors
    /// If the permission is missing.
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
    /// If the permission is missing or the partition is unknown.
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
            // Report the topic only once. If its grant could not be cached, we get here for each of its partitions in
            // the request.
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

    /// Reserves memory for one more grant. Returns false if none is available.
    fn reserve(&mut self, bytes: usize) -> bool {
        let group_bytes: usize = self.groups.iter().map(|name| GROUP_BYTES + name.len()).sum();
        self.share.cover(self.ranges.len() * RANGE_BYTES + group_bytes + bytes)
    }

    /// Checks permission to be a member of a group or a worker of a queue.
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
            // Check the name's length, because the name has not been validated yet.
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

    /// Called before a grant is added. If the session has no grants yet, there is nothing to review, so it adopts the
    /// current ACL version. Once it has grants, only a review advances the version.
    fn adopt_version(&mut self, metadata: &State) {
        if self.ranges.is_empty() && self.groups.is_empty() && !self.is_incomplete {
            self.security_version = metadata.security_version();
        }
    }

    /// Re-evaluates all grants after an ACL change, and drops those that were revoked. Returns true if the session may
    /// have lost permission to read or to look up offsets. The session's waiting requests must then be canceled.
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
