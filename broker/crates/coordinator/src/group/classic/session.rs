//! A member's requests within its generation: sync, heartbeat, commit and leave.

use std::sync::Arc;

use corelog_api::Caller;
use corelog_api::kafka_group::classic::{
    ClassicError, ClassicReply, MemberData, MemberName, Membership, SyncAssignments, Synced,
};

use super::{Answer, Classic, ClassicHandler, Phase, Step};
use crate::group::setbacks::Removal;

/// Limit on the total size of all members' assignments. Unlike subscriptions, the assignments list each partition only
/// once.
const ASSIGNMENTS_BYTES_MAX: usize = 4 << 20;
/// The size of an assignment of about 40 partitions.
const SMALL_ASSIGNMENT_BYTES: usize = 192;

impl ClassicHandler<'_> {
    /// Returns `Ok(None)` if the request is parked.
    pub(super) fn sync(
        &mut self,
        caller: Caller,
        sync: SyncAssignments,
    ) -> Result<Option<ClassicReply>, ClassicError> {
        let classic = &mut self.group.classic;
        let id = classic.check_membership(&sync.membership)?;
        if sync.protocol_type.is_some_and(|stated| stated != classic.protocol_type)
            || sync.protocol.is_some_and(|stated| stated != classic.protocol)
        {
            return Err(ClassicError::InconsistentProtocol);
        }
        if classic.phase.awaits_joins() {
            return Err(ClassicError::RebalanceInProgress);
        }

        if classic.phase == Phase::Stable {
            let member = classic.member(&id);
            member.step = Step::Working;
            member.renew_session(self.cx.now.monotonic);
            return Ok(Some(classic.synced(&id)));
        }

        // Every member waits for the leader's assignments. The leader is parked first, so that it gets its response
        // along with the others.
        let is_leader = id == classic.leader;
        if is_leader {
            self.check_assignments(&sync.assignments)?;
        }
        self.group.classic.set_step(&id, Step::Syncing(caller), ClassicError::RebalanceInProgress);
        if is_leader {
            self.complete_generation(sync.assignments);
        }
        Ok(None)
    }

    fn check_assignments(&mut self, assignments: &[MemberData]) -> Result<(), ClassicError> {
        let bytes: usize = assignments.iter().map(|assignment| assignment.data.len()).sum();
        if bytes > ASSIGNMENTS_BYTES_MAX {
            return Err(ClassicError::GroupFull);
        }
        // Once a group's members have been admitted, the group must be able to finish its rebalance, so small
        // assignments are exempt from the memory check.
        let is_small = bytes <= self.group.classic.member_count() * SMALL_ASSIGNMENT_BYTES;
        let added_bytes = bytes.saturating_sub(self.group.classic.assignments_bytes);
        if !is_small && added_bytes > self.shared().room_for_members() {
            return Err(ClassicError::NoMemory);
        }
        Ok(())
    }

    /// The responses are held until the group's state is committed, so every later coordinator has the same
    /// assignments.
    fn complete_generation(&mut self, assignments: Vec<MemberData>) {
        let classic = &mut self.group.classic;
        for MemberData { member, data } in assignments {
            if let Some(member) = classic.members.get_mut(&*member.id) {
                member.assignment = data;
            }
        }
        classic.phase = Phase::Stable;
        classic.unstable_since = None;
        let ids: Vec<_> = classic.members.keys().cloned().collect();
        for id in ids {
            let member = classic.member(&id);
            if let Step::Syncing(caller) = member.step {
                member.step = Step::Working;
                member.renew_session(self.cx.now.monotonic);
                let reply = classic.synced(&id);
                classic.answers.push(Answer { caller, reply });
            }
        }
        self.write_image();
    }

    pub(super) fn heartbeat(&mut self, membership: &Membership) -> Result<(), ClassicError> {
        let id = self.group.classic.check_membership(membership)?;
        self.renew_session(&id);
        if self.group.classic.phase.awaits_joins() {
            return Err(ClassicError::RebalanceInProgress);
        }
        Ok(())
    }

    /// Checks that a member may commit offsets. Any partition is allowed, because the coordinator cannot know which
    /// member owns a partition. A member that has yet to rejoin during a rebalance may still commit.
    pub fn admit_commit(&mut self, membership: &Membership) -> Result<(), ClassicError> {
        let id = self.group.classic.check_membership(membership)?;
        if self.group.classic.phase == Phase::Completing {
            return Err(ClassicError::RebalanceInProgress);
        }
        self.renew_session(&id);
        Ok(())
    }

    fn renew_session(&mut self, id: &str) {
        let classic = &mut self.group.classic;
        if classic.phase != Phase::Overdue {
            let member = classic.member(id);
            // Never move the deadline earlier. After a failover the deadline includes a grace period, so a plain
            // renewal could bring it forward, and `deadline_min` would no longer be a lower bound.
            let renewed = self.cx.now.monotonic + member.session_timeout();
            member.session_deadline = member.session_deadline.max(renewed);
        }
    }

    /// Kafka tools also use this request to remove members that use server-side assignment.
    pub(super) fn leave(&mut self, name: &MemberName) -> Result<(), ClassicError> {
        if !self.group.members.is_empty() {
            let name = name.instance.as_deref().unwrap_or(&name.id);
            if name.is_empty() {
                return Err(ClassicError::UnknownMember);
            }
            return self.shared().remove_by_name(name).or(Err(ClassicError::UnknownMember));
        }
        let classic = &mut self.group.classic;
        if classic.reserved_ids.remove(&*name.id).is_some() {
            return Ok(());
        }
        match name.instance.as_deref() {
            Some(instance) if name.id.is_empty() => {
                let id = classic.member_of_instance(instance).ok_or(ClassicError::UnknownMember)?;
                self.remove(id, Removal::ByOperator);
            }
            _ => {
                let id = classic.find(name)?;
                self.remove(id, Removal::Left);
            }
        }
        Ok(())
    }
}

impl Classic {
    /// Returns the member's id if it belongs to the current generation.
    fn check_membership(&self, membership: &Membership) -> Result<Arc<str>, ClassicError> {
        let id = self.find(&membership.member)?;
        if membership.generation != self.generation {
            return Err(ClassicError::IllegalGeneration);
        }
        Ok(id)
    }

    fn synced(&mut self, id: &str) -> ClassicReply {
        ClassicReply::Synced(Synced {
            assignment: Arc::clone(&self.member(id).assignment),
            protocol_type: self.protocol_type.clone(),
            protocol: self.protocol.clone(),
        })
    }
}
