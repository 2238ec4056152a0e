//! Checks the consumer group guarantees, on the wire and in the members' applications.
//!
//! - [`Owners`]: a partition has one owner per epoch, and an earlier owner no longer reads it.
//! - [`Leases`]: a member stays in its group until its lease expires, unless it leaves or is evicted. In that case it
//!   stops reading by the time the lease expires.
//! - [`Offsets`]: I11. Committed offsets and lost record counts never decrease, and a stale member commits nothing.
//! - [`Processing`]: a group that commits after processing skips no record. Its starting position never moves.
//!
//! `workload/groups.rs` checks that no group is stuck after the faults.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    GroupCommit, GroupHeartbeat, GroupMember, GroupPartition, GroupReply, GroupRequest,
};

use crate::trace::{Checked, Violation};

/// The checkers of one group.
#[derive(Debug, Default)]
pub struct GroupCheck {
    pub owners: Owners,
    pub leases: Leases,
    offsets: Offsets,
    pub processing: Processing,
    /// The group's starting position (its time and first new partition), from the first response to a member.
    beginning: Option<(i64, PartitionId)>,
    /// Partition ids by topic and number, from assignments.
    pub ids: BTreeMap<(String, u32), PartitionId>,
}

/// A request, and the guarantees that were in force when it reached the broker.
#[derive(Debug)]
pub struct Asked {
    pub request: GroupRequest,
    pub at: u64,
    offsets: Offsets,
    is_stale: bool,
}

#[derive(Debug, Default)]
pub struct Owners {
    /// The member of each epoch, and the partitions of its first assignment in that epoch.
    epochs: BTreeMap<i32, (String, BTreeSet<PartitionId>)>,
    /// The latest epoch in which each partition was assigned.
    latest: BTreeMap<PartitionId, i32>,
}

/// The times until which members may read.
#[derive(Debug, Default)]
pub struct Leases {
    granted: BTreeMap<String, Lease>,
    /// Members that have asked to leave.
    left: BTreeSet<String>,
    /// Expiry time of each member's latest lease from a deposed coordinator, in ns.
    outdated_ends: BTreeMap<String, u64>,
    /// The members that have asked for each instance id.
    instances: BTreeMap<String, BTreeSet<String>>,
    /// Members whose removal was requested by an operator, or by a successor with the same instance id.
    evicted: BTreeSet<String>,
}

/// One member's leases, in ns. The latest one began between the arrival of its heartbeat and the response.
#[derive(Clone, Copy, Debug)]
struct Lease {
    unbroken_since: u64,
    end_min: u64,
    end_max: u64,
}

/// The highest acknowledged values of each partition.
#[derive(Clone, Debug, Default)]
pub struct Offsets(BTreeMap<PartitionId, Acknowledged>);

#[derive(Clone, Copy, Debug, Default)]
struct Acknowledged {
    offset: Offset,
    lost: u64,
}

/// For each partition, the offset below which every record is processed or gone.
#[derive(Debug, Default)]
pub struct Processing(BTreeMap<PartitionId, u64>);

pub(super) fn demand(holds: bool, promise: &'static str, text: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(Violation::new(promise, text())) }
}

impl GroupCheck {
    pub fn on_request(&mut self, now: u64, request: GroupRequest) -> Asked {
        self.leases.note_departures(&request);
        let is_stale = matches!(&request, GroupRequest::Commit(it) if self.owners.is_stale(it));
        Asked { request, at: now, offsets: self.offsets.clone(), is_stale }
    }

    /// `is_deposed` means that the lane has a later epoch than the responding broker knows of. Such a broker may still
    /// resend an assignment or offset that it committed earlier to its own members. Every other response must be
    /// current.
    pub fn on_reply(
        &mut self,
        now: u64,
        asked: &Asked,
        reply: &GroupReply,
        is_deposed: bool,
    ) -> Checked {
        // A join may have overtaken this request on its way to the coordinator's shard.
        self.leases.note_departures(&asked.request);
        let partitions = match (&asked.request, reply) {
            (GroupRequest::Heartbeat(request), GroupReply::Heartbeat(reply)) => {
                if reply.epoch > 0 {
                    self.leases.on_granted(
                        &request.member,
                        asked.at..now,
                        reply.lease_ms,
                        is_deposed,
                    );
                    let beginning = (reply.began_ms, reply.first_new_partition);
                    let first = *self.beginning.get_or_insert(beginning);
                    demand(beginning == first, "no skip", || {
                        format!("the group began at {first:?}, and now at {beginning:?}")
                    })?;
                }
                let Some(assignment) = &reply.assignment else { return Ok(()) };
                self.note_ids(assignment);
                self.owners.on_assigned(&request.member, reply.epoch, assignment)?;
                assignment
            }
            (GroupRequest::Commit(commit), _) => {
                self.offsets.on_acknowledged(commit);
                let text = || format!("the stale {commit:?} was accepted");
                return demand(!asked.is_stale || is_deposed, "I11", text);
            }
            (_, GroupReply::Describe(reply)) => {
                return self.leases.check_members(asked.at..now, &reply.members);
            }
            (_, GroupReply::Offsets(reply)) => {
                self.note_ids(&reply.partitions);
                &reply.partitions
            }
            _ => return Ok(()),
        };
        let is_repeated = is_deposed && matches!(reply, GroupReply::Heartbeat(_));
        partitions.iter().filter(|_| !is_repeated).try_for_each(|it| asked.offsets.check(it))
    }

    fn note_ids(&mut self, partitions: &[GroupPartition]) {
        self.ids.extend(partitions.iter().map(|it| ((it.topic.clone(), it.index), it.id)));
    }
}

impl Owners {
    fn on_assigned(&mut self, member: &str, epoch: i32, assignment: &[GroupPartition]) -> Checked {
        let ids: BTreeSet<_> = assignment.iter().map(|it| it.id).collect();
        for id in &ids {
            let latest = self.latest.entry(*id).or_default();
            *latest = epoch.max(*latest);
        }
        let first = self.epochs.entry(epoch).or_insert_with(|| (member.to_owned(), ids.clone()));
        let text = || format!("epoch {epoch} was {first:?}, and now gives {ids:?} to {member}");
        demand(first.0 == member && ids.is_subset(&first.1), "one owner", text)
    }

    /// The client has returned a record of the partition to this member's application.
    pub fn on_read(&self, member: &str, partition: PartitionId) -> Checked {
        let owner = self.latest.get(&partition).map(|epoch| &*self.epochs[epoch].0);
        let text = || format!("{member} reads {partition:?}, which belongs to {owner:?}");
        demand(owner == Some(member), "one owner", text)
    }

    /// Whether the member, or one of the partitions, has been given a later epoch.
    fn is_stale(&self, commit: &GroupCommit) -> bool {
        self.epochs.range(commit.epoch + 1..).any(|(_, (member, ids))| {
            *member == commit.member || commit.offsets.iter().any(|it| ids.contains(&it.partition))
        })
    }
}

impl Leases {
    fn note_departures(&mut self, request: &GroupRequest) {
        match request {
            GroupRequest::RemoveMember(removal) => _ = self.evicted.insert(removal.member.clone()),
            GroupRequest::Heartbeat(leave) if leave.epoch < GroupHeartbeat::JOIN => {
                _ = self.left.insert(leave.member.clone())
            }
            GroupRequest::Heartbeat(join)
                if join.epoch == GroupHeartbeat::JOIN && !join.instance.is_empty() =>
            {
                let members = self.instances.entry(join.instance.clone()).or_default();
                // Only a process's first join replaces another member.
                if join.previous_member.is_empty() {
                    self.evicted.extend(members.iter().filter(|id| **id != join.member).cloned());
                }
                self.left.insert(join.previous_member.clone());
                members.insert(join.member.clone());
            }
            _ => {}
        }
    }

    /// `request` is the interval from the heartbeat's arrival to its response.
    fn on_granted(&mut self, member: &str, request: Range<u64>, lease_ms: u32, is_deposed: bool) {
        let length = u64::from(lease_ms) * 1_000_000;
        if is_deposed {
            let end = self.outdated_ends.entry(member.to_owned()).or_default();
            *end = (request.end + length).max(*end);
            return;
        }
        let first = Lease { unbroken_since: request.end, end_min: 0, end_max: 0 };
        let lease = self.granted.entry(member.to_owned()).or_insert(first);
        // If the lease lapsed, the member may have been removed, and then rejoined through a retried request.
        if lease.end_min < request.end {
            lease.unbroken_since = request.end;
        }
        lease.end_min = lease.end_min.max(request.start + length);
        lease.end_max = lease.end_max.max(request.end + length);
    }

    /// A description must list every member whose lease was valid from the request's arrival to its response.
    fn check_members(&self, request: Range<u64>, members: &[GroupMember]) -> Checked {
        for (id, lease) in &self.granted {
            let must_stay = lease.unbroken_since < request.start
                && request.end < lease.end_min
                && !self.left.contains(id)
                && !self.evicted.contains(id);
            let is_listed = || members.iter().any(|member| member.id == *id);
            demand(!must_stay || is_listed(), "one owner", || {
                format!("{id} was removed during its {lease:?}")
            })?;
        }
        Ok(())
    }

    /// Whether the member cannot know yet that its partitions may have other owners.
    pub fn is_excused(&self, member: &str, now: u64) -> bool {
        let is_misled = self.outdated_ends.get(member).is_some_and(|end| now <= *end);
        let has_lease = self.granted.get(member).is_some_and(|lease| now <= lease.end_max);
        is_misled || has_lease && self.evicted.contains(member)
    }
}

impl Offsets {
    fn on_acknowledged(&mut self, commit: &GroupCommit) {
        for committed in &commit.offsets {
            let highest = self.0.entry(committed.partition).or_default();
            // A commit below the committed offset changes nothing, and an unacknowledged commit may have come first. So
            // only the commit with the highest offset guarantees its count.
            if committed.offset >= highest.offset {
                *highest = Acknowledged { offset: committed.offset, lost: committed.lost };
            }
        }
    }

    fn check(&self, partition: &GroupPartition) -> Checked {
        let Some(promised) = self.0.get(&partition.id) else { return Ok(()) };
        let is_kept = partition.committed.as_ref().is_some_and(|stored| {
            match stored.offset.cmp(&promised.offset) {
                Ordering::Less => false,
                Ordering::Equal => stored.lost >= promised.lost,
                Ordering::Greater => true,
            }
        });
        demand(is_kept, "I11", || {
            format!("{promised:?} was acknowledged, and now there is {partition:?}")
        })
    }
}

impl Processing {
    /// Called when an application has processed these offsets, or has learned that they are gone.
    pub fn on_processed(&mut self, partition: PartitionId, offsets: Range<u64>) -> Checked {
        let end = self.0.entry(partition).or_default();
        let before = std::mem::replace(end, offsets.end.max(*end));
        let text = || format!("{partition:?} was processed up to {before}, then at {offsets:?}");
        demand(offsets.start <= before, "no skip", text)
    }
}
