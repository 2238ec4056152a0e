//! Admin requests: topics, partition offsets, status, and cluster operations. Each has a deadline. When a connection is
//! lost, read-only requests are resent. A change that was sent in full is not resent, because it may have been
//! executed.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::message::{
    AdminCall, DeleteRecords, LaneAddress, OffsetSearch, Offsets, OffsetsQuery, TopicList,
    TopicSummary,
};

use super::connections::ShardConnection;
use super::context::Context;
use crate::engine::connection::request_table::ControlRequest;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{AdminReply, AdminRequest, ConsumerId, Effect, Effects, Position, RequestId};
use crate::{Error, Offset, Refusal};

#[derive(Debug)]
pub(crate) struct PendingRequest {
    pub request: AdminRequest,
    pub deadline: Monotonic,
    /// If set, the reply goes to this group member or queue worker rather than to the driver.
    member: Option<ConsumerId>,
    /// The topic, if the request goes to a partition's leader. Such a request needs the topic's metadata first.
    pub topic: Option<usize>,
    /// Whether the request is waiting for its topic's next metadata response. Such a request is not queued, in flight
    /// or delayed.
    awaits_metadata: bool,
    /// Topics received so far, for `ListTopics`.
    pub listed: Vec<TopicSummary>,
    /// Consecutive retriable refusals.
    pub redirects: u32,
    /// Last retriable refusal, while the request waits for its retry.
    pub refusal: Option<Refusal>,
}

impl PendingRequest {
    fn is_for_any_broker(&self) -> bool {
        self.topic.is_none() && !matches!(self.request, AdminRequest::Move { .. })
    }
}

/// All outstanding admin requests.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    pending: BTreeMap<RequestId, PendingRequest>,
    last_id: u64,
    /// Group members that are due to run, because a reply has arrived or their timer has fired.
    pub for_members: VecDeque<(ConsumerId, Option<Answered>)>,
}

type Answered = (RequestId, Result<AdminReply, Error>);

impl Requests {
    pub(crate) fn next_id(&mut self) -> RequestId {
        self.last_id += 1;
        RequestId(self.last_id)
    }

    /// Schedules a consumer to run at the end of this event, if it is a group member.
    pub(crate) fn wake_member(&mut self, id: ConsumerId) {
        if self.for_members.back().is_none_or(|(last, _)| *last != id) {
            self.for_members.push_back((id, None));
        }
    }

    pub(crate) fn get_mut(&mut self, id: RequestId) -> Option<&mut PendingRequest> {
        self.pending.get_mut(&id)
    }

    /// Earliest deadline.
    pub(crate) fn next_deadline(&self) -> Option<Monotonic> {
        self.pending.values().map(|request| request.deadline).min()
    }

    /// Whether a group member is waiting for a reply from its coordinator.
    pub(crate) fn is_coordinator_awaited(&self) -> bool {
        let mut pending = self.pending.values();
        pending.any(|it| it.member.is_some() && matches!(it.request, AdminRequest::Group(_)))
    }

    /// Whether any broker can process the request.
    pub(crate) fn is_for_any_broker(&self, id: RequestId) -> bool {
        self.pending.get(&id).is_some_and(PendingRequest::is_for_any_broker)
    }

    /// Whether the request may be sent to a second broker as well.
    pub(crate) fn may_ask_any_broker(&self, id: RequestId) -> bool {
        let request = self.pending.get(&id);
        request.is_some_and(|it| it.is_for_any_broker() && it.request.is_read_only())
    }

    /// Whether the request must not be sent twice. Requests from group members are safe to retry.
    pub(crate) fn is_change(&self, id: RequestId) -> bool {
        self.pending.get(&id).is_some_and(|it| it.member.is_none() && !it.request.is_read_only())
    }

    /// Returns the requests that refer to a partition of this topic, each with its partition number.
    pub(crate) fn about(&self, topic: usize) -> Vec<(RequestId, u32)> {
        let about = self.pending.iter().filter(|(_, it)| it.topic == Some(topic));
        about.filter_map(|(&id, it)| Some((id, it.request.partition()?.1))).collect()
    }

    /// The topic and partition number of every partition that a request refers to.
    pub(crate) fn partitions(&self) -> BTreeSet<(usize, u32)> {
        self.pending
            .values()
            .filter_map(|pending| Some((pending.topic?, pending.request.partition()?.1)))
            .collect()
    }

    /// Removes all requests. Returns the ids of those that came from the driver, not from group members.
    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = RequestId> {
        std::mem::take(&mut self.pending)
            .into_iter()
            .filter(|(_, it)| it.member.is_none())
            .map(|(id, _)| id)
    }
}

impl Context {
    /// Starts an admin request, on behalf of the driver or of a group member.
    pub(crate) fn request<T>(
        &mut self,
        member: Option<ConsumerId>,
        request: AdminRequest,
        deadline: Monotonic,
        effects: &mut Effects<T>,
    ) -> RequestId {
        let id = self.requests.next_id();
        let mut topic = None;
        if let Some((name, _)) = request.partition() {
            match self.topic(name) {
                Ok(found) => topic = Some(found),
                Err(error) => {
                    effects.push(Effect::Answered { request: id, answer: Err(error) });
                    return id;
                }
            }
        }
        let (listed, redirects, refusal) = (Vec::new(), 0, None);
        let pending = PendingRequest {
            request,
            deadline,
            member,
            topic,
            awaits_metadata: false,
            listed,
            redirects,
            refusal,
        };
        self.requests.pending.insert(id, pending);
        self.enqueue_request(id, effects);
        id
    }

    /// Minimum retry backoff, in ns. The backoff grows with the number of outstanding requests, up to about a second,
    /// so that the members of many groups do not flood a new coordinator.
    pub(crate) fn crowd_nanos(&mut self) -> u64 {
        match self.requests.pending.len().min(64) as u64 {
            ..8 => 0,
            open => open * 10 * MILLIS + self.random.below(open * 10 * MILLIS),
        }
    }

    /// Queues a request on the connection to the right broker, or waits for metadata.
    pub(crate) fn enqueue_request<T>(&mut self, id: RequestId, effects: &mut Effects<T>) {
        let Some(request) = self.requests.pending.get_mut(&id) else { return };
        if matches!(request.request, AdminRequest::Sleep) {
            return;
        }
        if let AdminRequest::Move { leader: LaneAddress { broker, shard, .. }, .. } =
            request.request
        {
            if self.cluster.is_known() && self.cluster.get(broker).is_none() {
                return self.answer(
                    id,
                    Err(Error::Refused(Refusal::new(ErrorCode::NotLeader))),
                    effects,
                );
            }
            let connection = self.connection_to(broker, shard);
            return self.connections[connection]
                .control_requests
                .push_back(ControlRequest::Admin(id));
        }
        let Some(topic) = request.topic else {
            let connection = self.metadata_connection();
            self.connections[connection].control_requests.push_back(ControlRequest::Admin(id));
            return;
        };
        let Some((_, mut partition)) = request.request.partition() else { return };
        request.awaits_metadata = true;
        if self.topics[topic].must_wait_for(Some(partition)) {
            return self.describe_topic(topic);
        }
        if partition >= self.topics[topic].partition_count {
            let topic = Arc::clone(&self.topics[topic].name);
            return self.answer(id, Err(Error::UnknownPartition { topic, partition }), effects);
        }
        if matches!(request.request, AdminRequest::Layout { .. }) {
            let layout = self.layout(topic);
            return self.answer(id, Ok(layout), effects);
        }
        if let AdminRequest::Prepare { partition: awaited, .. } = &mut request.request {
            let Some(unconnected) = self.connections.open_to_leaders(&self.topics, topic) else {
                return self.answer(id, Ok(AdminReply::Done), effects);
            };
            (*awaited, partition) = (unconnected, unconnected);
        }
        match self.topics.partition(topic, partition).and_then(|it| it.leader()) {
            Some(leader) => {
                request.awaits_metadata = false;
                self.connections[leader].control_requests.push_back(ControlRequest::Admin(id));
            }
            None => self.describe_topic(topic),
        }
    }

    /// Returns the known layout of a topic. Stale metadata is still used, and refreshed in the background.
    fn layout(&mut self, topic: usize) -> AdminReply {
        if self.topics[topic].is_stale(self.now, self.config.topic_nanos_max) {
            self.describe_topic(topic);
        }
        let numbers = 0..self.topics[topic].partition_count;
        let partitions = numbers.filter_map(|number| self.topics.partition(topic, number));
        let layout = partitions.map(|partition| (partition.id, partition.lane)).collect();
        AdminReply::Layout(layout, self.topics[topic].name_tag)
    }

    /// Queues the requests that waited for this topic's metadata.
    pub(crate) fn enqueue_waiting_requests<T>(&mut self, topic: usize, effects: &mut Effects<T>) {
        for id in self.requests_waiting(topic) {
            self.enqueue_request(id, effects);
        }
    }

    /// Fails the requests that wait for this topic's metadata.
    pub(crate) fn fail_requests<T>(
        &mut self,
        topic: usize,
        error: &Error,
        effects: &mut Effects<T>,
    ) {
        for id in self.requests_waiting(topic) {
            self.answer(id, Err(error.clone()), effects);
        }
    }

    fn requests_waiting(&self, topic: usize) -> Vec<RequestId> {
        let pending = self.requests.pending.iter();
        let waiting = pending.filter(|(_, it)| it.topic == Some(topic) && it.awaits_metadata);
        waiting.map(|(&id, _)| id).collect()
    }

    /// Reroutes the waiting requests about partitions from the old leaders to the new ones.
    pub(crate) fn move_requests<T>(&mut self, topic: usize, effects: &mut Effects<T>) {
        let leader_of = |id| {
            let pending = self.requests.pending.get(&id).filter(|it| it.topic == Some(topic))?;
            Some(self.topics.partition(topic, pending.request.partition()?.1)?.connection)
        };
        let waits_long = |id| {
            let pending = self.requests.pending.get(&id);
            pending
                .and_then(|pending| pending.request.long_wait_nanos(self.config.suspect_nanos))
                .is_some()
        };

        let mut moved = BTreeSet::new();
        for (at, connection) in self.connections.iter_mut().enumerate() {
            // The broker is unresponsive, so it will not reply to the long-running queue watches that are in flight.
            // Move those watches to the new leader now instead of waiting for their distant deadlines.
            if let Some(link) = connection.link.as_mut().filter(|link| link.is_suspect()) {
                let must_move = |request: &ControlRequest| match *request {
                    ControlRequest::Admin(id) => {
                        waits_long(id) && leader_of(id).is_some_and(|leader| leader != at)
                    }
                    _ => false,
                };
                connection.control_requests.extend(link.take_control_requests(must_move));
            }
            connection.control_requests.retain(|request| match *request {
                ControlRequest::Admin(id) if leader_of(id).is_some_and(|leader| leader != at) => {
                    moved.insert(id);
                    false
                }
                _ => true,
            });
        }
        moved.into_iter().for_each(|id| self.enqueue_request(id, effects));
    }

    /// Encodes a request. Returns false if the request has already finished.
    pub(crate) fn encode_request(
        &mut self,
        correlation: u64,
        id: RequestId,
        out: &mut Vec<u8>,
    ) -> bool {
        let Some(pending) = self.requests.pending.get_mut(&id) else { return false };
        let remaining_ms = pending.deadline.since(self.now) / MILLIS;
        let timeout_ms = remaining_ms.clamp(1, u64::from(u32::MAX)) as u32;
        let id_of = |partition| Some(self.topics.partition(pending.topic?, partition)?.id);
        match &mut pending.request {
            AdminRequest::Call(call) => {
                match call {
                    AdminCall::TopicCreate(create) => create.timeout_ms = timeout_ms,
                    AdminCall::TopicAlter(alter) => alter.timeout_ms = timeout_ms,
                    AdminCall::TopicDelete(delete) => delete.timeout_ms = timeout_ms,
                    AdminCall::Operate(operate) => operate.timeout_ms = timeout_ms,
                    _ => {}
                }
                call.encode(correlation, out);
            }
            AdminRequest::ListTopics => {
                let after = pending.listed.last().map_or(String::new(), |last| last.name.clone());
                TopicList { after, count_max: 0 }.encode(correlation, out);
            }
            AdminRequest::Offsets { partition, at, .. } => {
                let Some(partition) = id_of(*partition) else { return false };
                let (search, search_start) = match *at {
                    Position::Offset(offset) => (Some(OffsetSearch::Backlog), offset),
                    at => (at.search(), Offset(0)),
                };
                Offsets { partitions: vec![OffsetsQuery { partition, search, search_start }] }
                    .encode(correlation, out);
            }
            AdminRequest::DeleteRecords { partition, before, .. } => {
                let Some(partition) = id_of(*partition) else { return false };
                DeleteRecords { partition, before: *before, timeout_ms }.encode(correlation, out);
            }
            AdminRequest::Group(request) => {
                self.encoder.append_any(request.as_any(), correlation, out)
            }
            AdminRequest::Queue { partition, request, .. } => {
                let Some(partition) = id_of(*partition) else { return false };
                *request.partition_mut() = partition;
                self.encoder.append_any(request.as_any(), correlation, out);
            }
            AdminRequest::Transaction { request, .. } => {
                self.encoder.append_any(request.as_any(), correlation, out)
            }
            AdminRequest::Move { request, .. } => request.encode(correlation, out),
            AdminRequest::Layout { .. } | AdminRequest::Sleep => return false,
            AdminRequest::Session | AdminRequest::Prepare { .. } => {
                out.extend(FrameHeader::new(FrameKind::Ping, correlation, &[], 0).encode());
            }
        }
        true
    }

    pub(crate) fn on_request_retry<T>(&mut self, id: RequestId, effects: &mut Effects<T>) {
        if let Some(request) = self.requests.pending.get_mut(&id)
            && request.refusal.take().is_some()
        {
            self.enqueue_request(id, effects);
        }
    }

    /// Called when a request's link is lost. `was_sent` is true if the request was sent in full.
    pub(crate) fn on_request_lost<T>(
        &mut self,
        id: RequestId,
        was_sent: bool,
        effects: &mut Effects<T>,
    ) {
        let Some(pending) = self.requests.pending.get(&id) else { return };
        if was_sent && !pending.request.is_read_only() {
            self.answer(id, Err(Error::ConnectionLost), effects);
        } else {
            self.enqueue_request(id, effects);
        }
    }

    /// Fails the requests whose deadline has passed.
    pub(crate) fn expire_requests<T>(&mut self, effects: &mut Effects<T>) {
        let late = self.requests.pending.iter().filter(|(_, it)| it.deadline <= self.now);
        for id in late.map(|(&id, _)| id).collect::<Vec<_>>() {
            let was_sent = self.connections.iter().any(|it| it.carries_request(id));
            let waits_at = self
                .connections
                .iter()
                .find(|it| it.control_requests.contains(&ControlRequest::Admin(id)));
            let is_connected = match waits_at {
                Some(connection) => connection.is_open(),
                None => self.connections.iter().any(ShardConnection::is_open),
            };
            let Some(pending) = self.requests.pending.get_mut(&id) else { continue };
            if matches!(pending.request, AdminRequest::Sleep) {
                self.answer(id, Ok(AdminReply::Done), effects);
                continue;
            }
            let is_repeated =
                pending.member.is_some() || matches!(pending.request, AdminRequest::Move { .. });
            let may_be_done = was_sent && !pending.request.is_read_only();
            let error = match pending.refusal.take() {
                Some(refusal) => Error::Refused(refusal),
                None if was_sent || is_connected => Error::DeadlineExceeded { sent: may_be_done },
                None => self.unreachable(),
            };
            if is_repeated {
                // Remove the expired request from the send queues. Members and movers retry, so their expired requests
                // would otherwise pile up there, and keep the client reconnecting to a dead broker.
                for connection in self.connections.iter_mut() {
                    connection.control_requests.retain(|it| *it != ControlRequest::Admin(id));
                }
            }
            self.answer(id, Err(error), effects);
        }
    }

    /// Whether the refusing broker has left the cluster, and the client may know another broker that is still a member.
    pub(crate) fn must_ask_another_broker(&self, refusal: &Refusal) -> bool {
        refusal.code == ErrorCode::BrokerRemoved
            && (self.cluster.is_known() || self.addresses.bootstrap.len() > 1)
    }

    /// Completes a request.
    pub(crate) fn answer<T>(
        &mut self,
        id: RequestId,
        answer: Result<AdminReply, Error>,
        effects: &mut Effects<T>,
    ) {
        let Some(pending) = self.requests.pending.remove(&id) else { return };
        match pending.member {
            Some(member) => self.requests.for_members.push_back((member, Some((id, answer)))),
            None => {
                let answer = answer.map_err(|error| self.with_cause(error));
                effects.push(Effect::Answered { request: id, answer });
            }
        }
    }
}
