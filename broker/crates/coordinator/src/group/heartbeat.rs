//! The member lifecycle. Each member converges on its target assignment independently, one heartbeat at a time:
//!
//! 1. Partitions outside its target are marked as revoking, and the response omits them.
//! 2. The member releases them by omitting them from a later heartbeat.
//! 3. The member gains the unowned partitions in its target, together with a new epoch.
//!
//! A heartbeat's list of partitions counts only if the heartbeat carries the member's current epoch, so a delayed
//! heartbeat cannot release a partition that the member has gained since.

use std::collections::BTreeSet;
use std::sync::Arc;

use corelog_api::Subject;
use corelog_base::io::time::Nanos;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{
    ASSIGNED_PARTITION_BYTES, CommittedOffset, GROUP_MEMBERS_MAX, GroupHeartbeat,
    GroupHeartbeatReply, GroupPartition, MEMBER_PARTITIONS_MAX, MISSING_TOPICS_MAX,
    SMALL_ASSIGNMENT_PARTITIONS_MAX,
};

use super::handler::{GroupHandler, UNKNOWN_MEMBER};
use super::record::{KafkaClient, Ownership, Record, Registration};
use super::room::NO_MEMORY;
use super::setbacks::Removal;
use super::state::{Contact, MEMBER_BYTES, Member, OWNERSHIP_BYTES, Rebalance};
use super::timing::Timing;
use super::{GroupError, subscriptions, topics};

/// The factor by which heartbeats speed up during a rebalance.
const REBALANCE_SPEEDUP: u64 = 4;
/// How long a heartbeat may be overdue before unassigned partitions go to other members.
const LATE_AFTER: Nanos = Nanos::from_millis(500);
/// The most partitions that a member can gain in one heartbeat. Each partition needs a record, and the response waits
/// for those records to commit.
const GAINED_PARTITIONS_MAX: usize = 16_384;

pub const FENCED_EPOCH: GroupError =
    GroupError::new(ErrorCode::FencedMemberEpoch, "the epoch is outdated: join again");

/// Clients rejoin after this error code, so a member that returns as a different user is admitted once its old session
/// expires.
const OTHER_PRINCIPAL: GroupError = GroupError::new(
    ErrorCode::UnknownMember,
    "another user's member has this id or instance id: use another, or wait until its session ends",
);

pub const HAS_CLASSIC_MEMBERS: GroupError = GroupError::new(
    ErrorCode::UnsupportedAssigner,
    "the group has members with Kafka's classic protocol: stop them first, or use another group",
);

impl GroupHandler<'_> {
    pub fn heartbeat(
        &mut self,
        request: GroupHeartbeat,
    ) -> Result<GroupHeartbeatReply, GroupError> {
        self.check_sender(&request.member)?;
        let known = self.group.members.get_key_value(&*request.member);
        let known = known.map(|(id, member)| (Arc::clone(id), Arc::clone(&member.registration)));

        // A leave succeeds for an unknown member too, since it may be a retry.
        if request.epoch < GroupHeartbeat::JOIN {
            if let Some((id, registration)) = known {
                self.leave(id, &registration, &request);
            }
            return Ok(GroupHeartbeatReply { epoch: request.epoch, ..Default::default() });
        }

        let (id, registration) = match known {
            None if request.epoch == GroupHeartbeat::JOIN => return self.join(request),
            Some((id, registration)) if !registration.is_away => (id, registration),
            _ => return Err(UNKNOWN_MEMBER),
        };
        if request.epoch != registration.epoch {
            if ![GroupHeartbeat::JOIN, registration.previous_epoch].contains(&request.epoch)
                || !self.may_catch_up(&id)
            {
                return Err(FENCED_EPOCH);
            }
            // The member missed a response.
            self.renew_session(&id);
            return Ok(self.reply(&id, None));
        }

        self.member(&id).outdated_since = None;
        self.member(&id).assignment_bytes_max = request.assignment_bytes_max;
        self.adopt_subject(&id)?;
        if let Some(subscription) = request.subscription.map(subscriptions::sorted)
            && subscription != *registration.subscription
        {
            if !self.may_grow(self.group.subscriptions.added_bytes(&subscription)) {
                return Err(NO_MEMORY);
            }
            self.admit_subscription(&subscription)?;
            self.amend(&id, |registration| registration.subscription = Arc::new(subscription));
            self.group.rebalance = Rebalance::Due;
        }

        if let Some(record) = request.stalled_at
            && self.member(&id).owned.contains_key(&record.partition)
        {
            self.group.setbacks.on_unfinished(
                self.cx.now.monotonic,
                record.partition,
                record.offset,
            );
        }

        // A heartbeat that omits the list of partitions releases nothing.
        let reported =
            request.owned.unwrap_or_else(|| self.member(&id).owned.keys().copied().collect());
        self.reconcile(&id, &reported);
        Ok(self.reply(&id, Some(&reported)))
    }

    /// Rejects a request if its member id belongs to another principal. A member that joined before the cluster had a
    /// key has no principal yet.
    pub fn check_sender(&self, id: &str) -> Result<(), GroupError> {
        let Some(member) = self.group.members.get(id) else { return Ok(()) };
        let owner = &member.registration.subject;
        let is_own =
            *owner == Subject::UNSECURED || owner.principal() == self.cx.subject.principal();
        // If the cluster key was removed, there are no principals to distinguish.
        if is_own || *self.cx.subject == Subject::UNSECURED { Ok(()) } else { Err(OTHER_PRINCIPAL) }
    }

    /// A member has the permissions of whoever sends its heartbeats, and the sender's address may change on a new
    /// connection.
    pub fn adopt_subject(&mut self, id: &Arc<str>) -> Result<(), GroupError> {
        let subject = self.cx.subject;
        if self.member(id).registration.subject == *subject {
            return Ok(());
        }
        if !self.cx.may_grow {
            return Err(NO_MEMORY);
        }
        self.amend(id, |registration| registration.subject = subject.clone());
        self.group.rebalance = Rebalance::Due;
        Ok(())
    }

    /// Whether a member with a stale epoch may still renew its session. This is allowed for only one session timeout,
    /// because such heartbeats release no partitions and could otherwise block a rebalance forever.
    pub fn may_catch_up(&mut self, id: &str) -> bool {
        let now = self.cx.now.monotonic;
        let since = *self.member(id).outdated_since.get_or_insert(now);
        now - since <= self.timing(id).session
    }

    fn join(&mut self, request: GroupHeartbeat) -> Result<GroupHeartbeatReply, GroupError> {
        let id = self.add_member(request, None)?;
        self.reconcile(&id, &[]);
        Ok(self.reply(&id, None))
    }

    /// Registers a new member. If an existing member has the same instance id, the new member replaces that member and
    /// inherits its partitions.
    pub fn add_member(
        &mut self,
        request: GroupHeartbeat,
        kafka: Option<KafkaClient>,
    ) -> Result<Arc<str>, GroupError> {
        let GroupHeartbeat {
            instance,
            rack,
            rebalance_timeout_ms,
            session_timeout_ms,
            reconnect_grace_ms,
            ..
        } = request;
        if ![session_timeout_ms, reconnect_grace_ms]
            .into_iter()
            .all(|ms| self.cx.settings.allows_timeout(ms))
        {
            return Err(GroupError::new(
                ErrorCode::InvalidConfig,
                "the session timeout or the reconnect grace is outside the broker's groups.member_timeout_ms_min and \
                 groups.member_timeout_ms_max",
            ));
        }
        if self.group.classic.has_members() {
            return Err(HAS_CLASSIC_MEMBERS);
        }
        if request.assigner != self.group.header.assigner {
            return Err(GroupError::new(
                ErrorCode::UnsupportedAssigner,
                "only the broker assigns partitions",
            ));
        }
        let subscription =
            Arc::new(subscriptions::sorted(request.subscription.unwrap_or_default()));
        self.admit_subscription(&subscription)?;
        let has_room =
            self.may_grow(MEMBER_BYTES + self.group.subscriptions.added_bytes(&subscription));

        let mut members = self.group.members.iter().filter(|_| !instance.is_empty());
        let mut inherited = Vec::new();
        match members.find(|(_, member)| member.registration.instance == instance) {
            Some((id, old)) => {
                self.check_sender(id)?;
                // A replaced member rejoins as soon as it notices the replacement, but it must not take the instance id
                // back from its successor.
                let may_replace =
                    request.previous_member.is_empty() || request.previous_member == **id;
                if !may_replace {
                    return Err(GroupError::new(
                        ErrorCode::FencedInstance,
                        "a newer member has taken over this instance id: stop this one, or give each its own id",
                    ));
                }
                if !has_room && subscription != old.registration.subscription {
                    return Err(NO_MEMORY);
                }
                inherited.extend(old.partitions(Ownership::Assigned));
                let removal =
                    if old.registration.is_away { Removal::Restarted } else { Removal::Replaced };
                self.remove_member(Arc::clone(id), removal);
            }
            None if self.group.members.len() >= GROUP_MEMBERS_MAX => {
                return Err(GroupError::new(
                    ErrorCode::LimitReached,
                    "a group has at most 1,000 members",
                ));
            }
            None if !has_room => return Err(NO_MEMORY),
            None => {}
        }

        let id: Arc<str> = request.member.into();
        let registration = Registration {
            epoch: self.next_epoch(),
            instance,
            rack,
            rebalance_timeout_ms,
            session_timeout_ms,
            reconnect_grace_ms,
            subscription,
            kafka,
            subject: self.cx.subject.clone(),
            ..Registration::default()
        };
        self.write_member(&id, registration);
        self.member(&id).assignment_bytes_max = request.assignment_bytes_max;

        // The instance may have restarted with a client that can hold fewer partitions.
        inherited.truncate(self.partitions_max(&id, &inherited));
        self.set_ownership(&id, inherited, Some(Ownership::Assigned));
        Ok(id)
    }

    pub fn leave(&mut self, id: Arc<str>, registration: &Registration, request: &GroupHeartbeat) {
        if request.epoch == GroupHeartbeat::STALLED {
            self.remove_member_at(id, Removal::Stalled, request.stalled_at.as_ref());
        } else if request.epoch == GroupHeartbeat::LEAVE || registration.instance.is_empty() {
            self.remove_member(id, Removal::Left);
        } else if !registration.is_away {
            self.amend(&id, |registration| registration.is_away = true);
            self.release(&id, &[]);
            self.renew_session(&id);
            // The member's process is about to exit, which will close its connection.
            self.member(&id).contact = Contact::None;
        }
    }

    fn timing(&self, id: &str) -> Timing {
        Timing::of(&self.group.members[id].registration, self.cx)
    }

    pub fn renew_session(&mut self, id: &str) {
        let (now, Timing { session, lease, .. }) = (self.cx.now.monotonic, self.timing(id));
        let deadline = now + session;
        let contact = self
            .cx
            .connection
            .map_or(Contact::None, |connection| Contact::Open { connection, lease });
        let earliest = self.group.deadline_min.map_or(deadline, |other| other.min(deadline));
        self.group.deadline_min = Some(earliest);
        let known_since = *self.member(id).known_since.get_or_insert(now);
        if now - known_since >= session {
            let owned = &self.group.members[id].owned;
            self.group.setbacks.on_survived(owned.keys().copied());
        }
        let member = self.member(id);
        member.session_deadline = deadline;
        member.contact = contact;
        if member.late_at.replace(now).is_none() {
            // The member is new, or was left out of the targets.
            self.group.rebalance = Rebalance::Due;
        }
    }

    /// Moves a member toward its target. `reported` lists the partitions that the member has not released.
    pub fn reconcile(&mut self, id: &Arc<str>, reported: &[PartitionId]) {
        self.renew_session(id);
        self.rebalance();
        if self.group.rebalance == Rebalance::Due {
            // The targets are stale (and empty after a replay), so the member neither gains nor loses partitions.
            return self.release(id, reported);
        }

        let member = self.member(id);
        if member.is_at_target() {
            return;
        }
        let assigned = member.partitions(Ownership::Assigned);
        let surplus =
            assigned.filter(|partition| member.target.binary_search(partition).is_err()).collect();
        self.set_ownership(id, surplus, Some(Ownership::Revoking));
        self.release(id, reported);
        // A member gains partitions only after it has released all revoked ones. Gaining partitions raises the member's
        // epoch, so a heartbeat that reported the release under the old epoch would be ignored.
        if self.member(id).revoke_deadline.is_none() && self.cx.may_grow {
            self.assign_free_partitions(id);
        }
        // This member may have been the last one to reach its target.
        self.rebalance();
    }

    /// Releases the revoked partitions that a member no longer reports, and sets the deadline for the rest.
    pub fn release(&mut self, id: &Arc<str>, reported: &[PartitionId]) {
        let (now, session) = (self.cx.now.monotonic, self.timing(id).session);
        let member = self.member(id);
        let (kept, released): (Vec<_>, Vec<_>) = member
            .partitions(Ownership::Revoking)
            .partition(|partition| reported.binary_search(partition).is_ok());
        // Allow at least one session timeout, because a member that receives no responses may keep reading for that
        // long.
        let timeout = Nanos::from_millis(member.registration.rebalance_timeout_ms.into());
        let deadline = member.revoke_deadline.unwrap_or(now + timeout.max(session));
        member.revoke_deadline = (!kept.is_empty()).then_some(deadline);
        self.set_ownership(id, released, None);
    }

    /// Gives a member the unowned partitions in its target.
    fn assign_free_partitions(&mut self, id: &Arc<str>) {
        let Some(member) = self.group.members.get(id) else { return };
        let room = self
            .partitions_max(id, &member.target)
            .saturating_sub(member.owned.len())
            .min(self.room_for_members() / OWNERSHIP_BYTES)
            .min(GAINED_PARTITIONS_MAX);
        let missing =
            member.target.iter().filter(|partition| !member.owned.contains_key(partition));
        let mut free: BTreeSet<_> = missing.copied().collect();
        if !is_planted(Bug::OwnedPartitionGranted) {
            let owned = self.group.members.values().flat_map(|other| other.owned.keys());
            owned.for_each(|partition| _ = free.remove(partition));
        }
        if free.is_empty() || room == 0 {
            return;
        }
        self.raise_epoch(id);
        self.set_ownership(id, free.into_iter().take(room).collect(), Some(Ownership::Assigned));
    }

    /// How many of the partitions in `wanted` a member is able to own.
    fn partitions_max(&self, id: &str, wanted: &[PartitionId]) -> usize {
        let Some(member) = self.group.members.get(id) else { return 0 };
        if wanted.len() <= SMALL_ASSIGNMENT_PARTITIONS_MAX {
            return SMALL_ASSIGNMENT_PARTITIONS_MAX;
        }
        if member.registration.kafka.is_some() {
            return MEMBER_PARTITIONS_MAX;
        }

        // A native assignment must fit in one frame, and includes each partition's topic name.
        let topics = wanted.iter().filter_map(|partition| self.cx.metadata.topic_of(*partition));
        let name_bytes_max = topics.map(|topic| topic.name.len()).max().unwrap_or(0);
        let fitting =
            member.assignment_bytes_max as usize / (ASSIGNED_PARTITION_BYTES + name_bytes_max);
        fitting.clamp(SMALL_ASSIGNMENT_PARTITIONS_MAX, MEMBER_PARTITIONS_MAX)
    }

    /// Gives a member a new epoch. Call this at most once per heartbeat: a member that misses the response keeps
    /// sending its old epoch, and only one previous epoch is remembered.
    pub fn raise_epoch(&mut self, id: &Arc<str>) {
        let epoch = self.next_epoch();
        self.amend(id, |registration| {
            registration.previous_epoch = registration.epoch;
            registration.epoch = epoch;
        });
    }

    /// Decides when a member's next heartbeat is due. Returns the time until then, in milliseconds.
    pub fn schedule_heartbeat(&mut self, id: &str) -> u32 {
        let now = self.cx.now.monotonic;
        let timing = self.timing(id);
        let short = Nanos(timing.interval.0 / REBALANCE_SPEEDUP);
        // If any member's deadline falls within the interval, schedule the sender's next heartbeat at that deadline.
        // The sender can then take over the expired member's partitions without delay.
        let interval = match self.group.rebalance {
            Rebalance::Done => match self.group.deadline_min {
                Some(deadline) => (deadline - now).clamp(short, timing.interval),
                None => timing.interval,
            },
            Rebalance::Due | Rebalance::Running => short,
        };
        self.member(id).late_at = Some(now + interval + LATE_AFTER);
        interval.0.div_ceil(1_000_000) as u32
    }

    /// Builds the response. It includes the assignment unless the member reported exactly that assignment.
    fn reply(&mut self, id: &str, reported: Option<&[PartitionId]>) -> GroupHeartbeatReply {
        let now = self.cx.now.monotonic;
        let timing = self.timing(id);
        let mut interval_ms = self.schedule_heartbeat(id);
        let member = &self.group.members[id];

        // T4: withhold a newly assigned partition while a transaction has staged an offset for it. The committed offset
        // may be about to change, so the member must not start reading from that offset yet.
        let is_held_back = |partition: &PartitionId| {
            self.group.has_staged(*partition)
                && reported.is_none_or(|reported| reported.binary_search(partition).is_err())
                && !is_planted(Bug::GrantDespiteStagedOffset)
        };
        if !self.group.staged.is_empty()
            && member.partitions(Ownership::Assigned).any(|partition| is_held_back(&partition))
        {
            interval_ms =
                interval_ms.min((timing.interval.as_millis() / REBALANCE_SPEEDUP).max(1) as u32);
        }

        let assigned =
            || member.partitions(Ownership::Assigned).filter(|partition| !is_held_back(partition));
        let is_known = reported.is_some_and(|reported| assigned().eq(reported.iter().copied()));
        let describe = |partition| {
            let committed = self.group.offsets.get(&partition);
            let committed =
                committed.map(|offset| CommittedOffset { text: String::new(), ..**offset });
            let named = topics::name_partition(self.cx.metadata, partition)?;
            self.cx.may_see_topic(&named.topic).then_some(GroupPartition { committed, ..named })
        };

        // Cap the lease at the member's deadline, so that the member stops reading before the coordinator is allowed to
        // reassign its partitions.
        let session = member.deadline() - now;
        let lease = timing.lease.min(session);

        let missing = self.group.selections.missing_of(member).take(MISSING_TOPICS_MAX);
        let missing_topics = missing.filter(|name| self.cx.may_see_topic(name)).cloned().collect();
        GroupHeartbeatReply {
            epoch: member.registration.epoch,
            interval_ms,
            session_timeout_ms: session.as_millis() as u32,
            lease_ms: lease.as_millis() as u32,
            began_ms: self.group.header.beginning.at.0,
            first_new_partition: self.group.header.beginning.first_new_partition,
            missing_topics,
            assignment: (!is_known).then(|| assigned().filter_map(describe).collect()),
        }
    }

    /// Epochs are only compared for equality, so they can wrap around after 2^31.
    fn next_epoch(&mut self) -> i32 {
        let epoch = self.group.header.epoch.checked_add(1).unwrap_or(1);
        self.write_header(epoch);
        epoch
    }

    /// Writes a changed copy of a member's registration.
    fn amend(&mut self, id: &Arc<str>, change: impl FnOnce(&mut Registration)) {
        let mut registration = Registration::clone(&self.member(id).registration);
        change(&mut registration);
        self.write_member(id, registration);
    }

    fn set_ownership(&mut self, id: &Arc<str>, all: Vec<PartitionId>, to: Option<Ownership>) {
        for partition in all {
            self.write(Record::Ownership(Arc::clone(id), partition, to));
            if let Some(progress_at) = &mut self.group.progress_at {
                *progress_at = self.cx.now.monotonic;
            }
        }
    }

    pub fn member(&mut self, id: &str) -> &mut Member {
        self.group.members.get_mut(id).expect("the heartbeat has found or added the member")
    }
}
