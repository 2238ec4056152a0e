//! Members that use Kafka's KIP-848 consumer protocol. They converge on their target assignments like native members
//! (see `heartbeat`), and the two kinds can share a group. The differences are:
//!
//! | | native | KIP-848 |
//! | --- | --- | --- |
//! | a closed connection | shortens the session | has no effect |
//! | a join with the instance id of a running member | replaces that member | is refused |
//! | a new epoch | when the member gains partitions | also when it has released all revoked ones |
//! | rack, rebalance timeout, assignor | fixed at the join | may change with any heartbeat |
//!
//! Raising the epoch after a release fences any commits that the member sent earlier. Kafka does not otherwise check
//! ownership.

use std::sync::Arc;

use corelog_api::kafka_group::{
    Assignor, ConsumerGroup, ConsumerHeartbeat, ConsumerHeartbeatReply, ConsumerMember,
    ConsumerReply, ConsumerRequest, PartitionNumber,
};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{GroupHeartbeat, PATTERN_BYTES_MAX, Subscription};

use super::describe::METADATA_BEHIND;
use super::handler::{GroupHandler, UNKNOWN_GROUP, UNKNOWN_MEMBER};
use super::heartbeat::{FENCED_EPOCH, HAS_CLASSIC_MEMBERS};
use super::record::{KafkaClient, Ownership, Registration};
use super::room::NO_MEMORY;
use super::setbacks::Removal;
use super::share::IS_SHARE_GROUP;
use super::state::{Group, Rebalance};
use super::subscriptions::{self, INVALID_PATTERN};
use super::{Context, GroupError, topics};

/// Limit on the total size of the topic lists in a group description. The group stores a shared list only once, but a
/// description repeats it for every member.
const DESCRIBED_BYTES_MAX: usize = 12 << 20;

const INSTANCE_IN_USE: GroupError = GroupError::new(
    ErrorCode::FencedInstance,
    "another member has this instance id: stop that one, or give each its own id",
);
const NO_CONSUMER_GROUP: GroupError =
    GroupError::new(ErrorCode::UnknownGroup, "the group is a classic group, not a consumer group");

impl GroupHandler<'_> {
    pub fn on_consumer_request(
        &mut self,
        request: ConsumerRequest,
    ) -> Result<ConsumerReply, GroupError> {
        match request {
            ConsumerRequest::Share(request) => self.on_share_request(request),
            // When a group has a different type, this is the only error that Kafka clients recognize.
            _ if self.group.is_share_group() => {
                Err(GroupError { code: ErrorCode::UnknownGroup, ..IS_SHARE_GROUP })
            }
            ConsumerRequest::Commit(commit) => self.commit_kafka(commit),
            ConsumerRequest::FetchOffsets(fetch) => self.fetch_offsets(&fetch),
            ConsumerRequest::DeleteOffsets(partitions) => self.delete_offsets(partitions),
            ConsumerRequest::Heartbeat(heartbeat) => {
                self.consumer_heartbeat(&heartbeat).map(ConsumerReply::Heartbeat)
            }
            ConsumerRequest::Describe => {
                self.group.describe_consumers(self.cx).map(ConsumerReply::Described)
            }
        }
    }

    fn consumer_heartbeat(
        &mut self,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        let is_join = request.epoch == GroupHeartbeat::JOIN;
        // A group without offsets disappears when its last member's session expires. If that member sends another
        // heartbeat, it has to rejoin, and Kafka clients rejoin only after an unknown-member error.
        if self.group.is_void() && !is_join {
            return Err(UNKNOWN_MEMBER);
        }
        if self.group.classic.has_members() {
            return Err(if is_join { HAS_CLASSIC_MEMBERS } else { NO_CONSUMER_GROUP });
        }
        self.check_sender(&request.member)?;
        self.check_instance(request)?;

        let known = self.group.members.get_key_value(&*request.member);
        let known = known.map(|(id, member)| (Arc::clone(id), Arc::clone(&member.registration)));
        match known {
            Some((_, registration)) if registration.kafka.is_none() => Err(UNKNOWN_MEMBER),
            Some((id, registration)) if request.epoch < GroupHeartbeat::JOIN => {
                let leave = GroupHeartbeat { epoch: request.epoch, ..GroupHeartbeat::default() };
                self.leave(id, &registration, &leave);
                Ok(ConsumerHeartbeatReply {
                    epoch: request.epoch,
                    interval_ms: 0,
                    assignment: None,
                })
            }
            Some((id, registration)) if !registration.is_away => {
                self.continue_consumer(&id, &registration, request)
            }
            _ if is_join => self.join_consumer(request),
            _ => Err(UNKNOWN_MEMBER),
        }
    }

    /// A new member may take over an instance id only after the previous member has expired or has left in order to
    /// restart.
    fn check_instance(&self, request: &ConsumerHeartbeat) -> Result<(), GroupError> {
        let Some(instance) = &request.instance else { return Ok(()) };
        let members = &self.group.members;
        let sender = members.get(&*request.member);
        if sender.is_some_and(|sender| sender.registration.instance == *instance) {
            return Ok(());
        }
        let holder = members.values().find(|member| member.registration.instance == *instance);
        match holder {
            Some(old) if old.registration.is_away && request.epoch == GroupHeartbeat::JOIN => {
                Ok(())
            }
            Some(_) => Err(INSTANCE_IN_USE),
            None if request.epoch == GroupHeartbeat::JOIN => Ok(()),
            None => Err(UNKNOWN_MEMBER),
        }
    }

    fn join_consumer(
        &mut self,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        let id = self.add_consumer(request)?;
        self.reconcile(&id, &[]);
        Ok(self.consumer_reply(&id, false))
    }

    /// Registers the sender of a join request.
    pub fn add_consumer(&mut self, request: &ConsumerHeartbeat) -> Result<Arc<str>, GroupError> {
        let instance = request.instance.clone().unwrap_or_default();
        let join = GroupHeartbeat {
            member: request.member.clone(),
            rack: request.rack.clone().unwrap_or_default(),
            rebalance_timeout_ms: request.rebalance_timeout_ms.unwrap_or_default(),
            subscription: Some(changed_subscription(&Subscription::default(), request)?),
            instance,
            assigner: self.group.header.assigner,
            ..GroupHeartbeat::default()
        };
        // The id may belong to a static member that has left in order to restart. Its partitions may be handed over
        // only to the same instance.
        if let Some((id, away)) = self.group.members.get_key_value(&*request.member)
            && away.registration.instance != join.instance
        {
            self.remove_member(Arc::clone(id), Removal::Left);
        }
        let client = KafkaClient {
            client_id: request.client_id.clone(),
            host: request.client_host.clone(),
            assignor: request.assignor,
        };
        self.add_member(join, Some(client))
    }

    fn continue_consumer(
        &mut self,
        id: &Arc<str>,
        registration: &Registration,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatReply, GroupError> {
        let metadata = self.cx.metadata;
        let owned: Vec<_> = self.member(id).owned.keys().copied().collect();
        // The member owns partitions that this broker's metadata does not include yet. This broker could not resolve
        // those partitions in the member's heartbeat, and would wrongly conclude that the member had released them.
        if owned.last().is_some_and(|last| *last >= metadata.next_partition()) {
            return Err(METADATA_BEHIND);
        }
        let is_current = request.epoch == registration.epoch;
        let is_recent =
            [GroupHeartbeat::JOIN, registration.previous_epoch].contains(&request.epoch);
        if !(is_current || is_recent && self.may_catch_up(id)) {
            return Err(FENCED_EPOCH);
        }
        // A client sends each change only once, so apply it even if the epoch is stale.
        self.update_consumer(id, registration, request)?;
        if !is_current {
            // The member missed a response. A member that rejoins has already given up all its partitions and might not
            // report its partitions again, so release them now.
            if request.epoch == GroupHeartbeat::JOIN {
                self.release(id, &[]);
            }
            self.renew_session(id);
            return Ok(self.consumer_reply(id, false));
        }
        self.member(id).outdated_since = None;
        self.adopt_subject(id)?;

        let reported = match &request.owned {
            Some(numbers) => resolve_partitions(self.cx, numbers),
            None => owned.iter().copied().filter(|id| !metadata.is_deleted(*id)).collect(),
        };
        self.reconcile(id, &reported);
        let member = self.member(id);
        let has_released_all = member.owned.len() < owned.len() && member.revoke_deadline.is_none();
        if has_released_all && member.registration.epoch == request.epoch {
            self.raise_epoch(id);
        }

        // After an error, a client resends all its fields and expects its assignment in response.
        let is_full = request.rebalance_timeout_ms.is_some() && request.owned.is_some();
        let member = self.member(id);
        let is_known = !is_full
            && member.registration.epoch == request.epoch
            && member.partitions(Ownership::Assigned).eq(reported);
        Ok(self.consumer_reply(id, is_known))
    }

    /// Stores the values that a heartbeat changes.
    pub fn update_consumer(
        &mut self,
        id: &Arc<str>,
        old: &Registration,
        request: &ConsumerHeartbeat,
    ) -> Result<(), GroupError> {
        if !request.has_settings() {
            return Ok(());
        }

        let mut new = old.clone();
        if request.epoch == GroupHeartbeat::JOIN {
            new.subscription = Arc::default();
        }
        let has_new_pattern =
            request.pattern.as_ref().is_some_and(|pattern| *pattern != new.subscription.pattern);
        if has_new_pattern || request.topics.is_some() {
            new.subscription = Arc::new(changed_subscription(&new.subscription, request)?);
        }
        new.rack = request.rack.clone().unwrap_or(new.rack);
        new.rebalance_timeout_ms = request.rebalance_timeout_ms.unwrap_or(new.rebalance_timeout_ms);
        if let Some(client) = &mut new.kafka {
            client.assignor = request.assignor.or(client.assignor);
        }
        if new == *old {
            return Ok(());
        }

        // Memory is needed only if a setting changes. A member that resends the same settings keeps its session even
        // while memory is short.
        if !self.cx.may_grow {
            return Err(NO_MEMORY);
        }
        if new.subscription != old.subscription {
            if !self.may_grow(self.group.subscriptions.added_bytes(&new.subscription)) {
                return Err(NO_MEMORY);
            }
            self.admit_subscription(&new.subscription)?;
        }

        self.write_member(id, new);
        self.group.rebalance = Rebalance::Due;
        Ok(())
    }

    /// `is_known` means that the member already has its assignment, so the reply omits it.
    fn consumer_reply(&mut self, id: &str, is_known: bool) -> ConsumerHeartbeatReply {
        let (interval_ms, cx) = (self.schedule_heartbeat(id), self.cx);
        let member = self.member(id);
        let assigned = || topics::by_topic(cx, member.partitions(Ownership::Assigned));
        let assignment = (!is_known).then(assigned);
        ConsumerHeartbeatReply { epoch: member.registration.epoch, interval_ms, assignment }
    }
}

impl Group {
    /// Whether the group uses server-side assignment. If a group has never had anything but offsets, Kafka treats it as
    /// classic.
    pub fn is_consumer_group(&self) -> bool {
        self.header.epoch != 0 && !self.classic.is_in_use()
    }

    /// The assignor that most members ask for. `range` wins a tie, because the members that ask for `range` depend on
    /// it.
    pub fn assignor(&self) -> Assignor {
        let clients = self.members.values().filter_map(|member| member.registration.kafka.as_ref());
        let votes =
            |assignor| clients.clone().filter(|client| client.assignor == Some(assignor)).count();
        if votes(Assignor::Range) >= votes(Assignor::Uniform).max(1) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// Kafka's name for the state of a group with server-side assignment.
    pub fn consumer_state(&self) -> &'static str {
        match self.rebalance {
            _ if self.members.is_empty() => "Empty",
            _ if self.is_share_group() => "Stable",
            Rebalance::Done => "Stable",
            Rebalance::Due | Rebalance::Running => "Reconciling",
        }
    }

    fn describe_consumers(&self, cx: &Context<'_>) -> Result<ConsumerGroup, GroupError> {
        if !self.is_consumer_group() {
            return Err(if self.is_void() { UNKNOWN_GROUP } else { NO_CONSUMER_GROUP });
        }
        Ok(self.describe_members(cx))
    }

    /// The size to which each member's topic list is truncated in a description.
    pub fn described_bytes_per_member(&self) -> usize {
        DESCRIBED_BYTES_MAX / self.members.len().max(1)
    }

    pub fn describe_members(&self, cx: &Context<'_>) -> ConsumerGroup {
        let members = self.members.iter().map(|(id, member)| {
            let registration = &member.registration;
            let client = registration.kafka.clone().unwrap_or_default();
            let is_away = registration.is_away;
            ConsumerMember {
                id: id.to_string(),
                instance: registration.instance.clone(),
                rack: registration.rack.clone(),
                epoch: if is_away { GroupHeartbeat::RESTART } else { registration.epoch },
                client_id: client.client_id,
                client_host: client.host,
                subscription: topics::visible(cx, registration, self.described_bytes_per_member()),
                assigned: topics::by_topic(cx, member.partitions(Ownership::Assigned)),
                target: topics::by_topic(cx, member.target.iter().copied()),
            }
        });
        ConsumerGroup {
            state: self.consumer_state(),
            epoch: self.header.epoch,
            assignor: self.assignor(),
            members: members.collect(),
        }
    }
}

/// The subscription after a heartbeat, which may replace the names, the pattern or both.
fn changed_subscription(
    old: &Subscription,
    request: &ConsumerHeartbeat,
) -> Result<Subscription, GroupError> {
    if request.pattern.as_ref().is_some_and(|pattern| pattern.len() > PATTERN_BYTES_MAX) {
        return Err(INVALID_PATTERN);
    }
    let mut new = Subscription {
        topics: request.topics.as_ref().unwrap_or(&old.topics).clone(),
        pattern: request.pattern.as_ref().unwrap_or(&old.pattern).clone(),
    };
    // Kafka accepts any name. We drop invalid topic names, because native descriptions must not contain them.
    new.topics.retain(|name| corelog_controller::topic::is_valid_name(name));
    match new.check() {
        Ok(()) => Ok(subscriptions::sorted(new)),
        Err(error) => Err(GroupError::new(ErrorCode::Malformed, error.reason)),
    }
}

/// The ids of the partitions that exist, ascending.
fn resolve_partitions(cx: &Context<'_>, numbers: &[PartitionNumber]) -> Vec<PartitionId> {
    let resolve =
        |number: &PartitionNumber| cx.metadata.topic_with_id(number.topic)?.partition(number.index);
    let mut ids: Vec<_> = numbers.iter().filter_map(resolve).collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}
