//! Connects the transaction coordinators with the lanes: routes requests, and carries the messages between the two.
//!
//! A message goes to a lane's leader, which may be on this shard, another shard, or another broker. Any message may be
//! lost.

use corelog_api::refusal::NOT_LEADER;
use corelog_api::transaction::{Addressee, CommitMessage, TransactionRequest};
use corelog_api::{Caller, Refusal, Subject};
use corelog_hosts::transactions::CoordinatorsHandler;
use corelog_protocol::ids::PartitionId;
use corelog_protocol::message::{group_home, producer_home, transaction_home};
use corelog_step::Cx;
use corelog_step::message::ShardMessage;

use super::ShardState;
use crate::data::transactions::{ParticipantHandler, check_one_lane};

/// Maximum number of rounds of shard-local messages in one step. A few are enough, because a message causes at most one
/// reply before the protocol has to wait for a commit.
const ROUNDS_MAX: usize = 4;

impl ShardState {
    pub(super) fn coordinators(&mut self) -> CoordinatorsHandler<'_> {
        let Self { coordinators, connections, lanes, partitions, .. } = self;
        CoordinatorsHandler { coordinators, connections, lanes, partitions }
    }

    fn participants(&mut self) -> ParticipantHandler<'_> {
        ParticipantHandler {
            participants: &mut self.participants,
            groups: &mut self.groups,
            queues: &mut self.queues,
            connections: &mut self.connections,
            lanes: &mut self.lanes,
            partitions: &mut self.partitions,
            fetches: &mut self.fetches,
            inspector: &mut self.inspector,
            recorder: &mut self.recorder,
            out: &mut self.commit_messages,
        }
    }

    /// The partition whose leader answers a request.
    pub(super) fn transaction_subject(
        &self,
        request: &TransactionRequest,
    ) -> Result<PartitionId, Refusal> {
        let partition = match request {
            TransactionRequest::Producers(producers) => Some(producers.partition),
            TransactionRequest::Coordinate(request) => {
                self.coordinators.coordinator_partition(transaction_home(&request.id))
            }
            TransactionRequest::List(list) => self.coordinators.coordinator_partition(list.home),
            TransactionRequest::Write(write) => write.partitions().next().or_else(|| {
                self.groups.coordinator_partition(group_home(&write.offsets.as_ref()?.group))
            }),
        };
        partition.ok_or(NOT_LEADER)
    }

    /// Refuses a write whose parts are in different lanes. After a move no broker may lead all of them, so `NotLeader`
    /// would send the client in circles.
    pub(super) fn split_write_refusal(
        &self,
        cx: &Cx<'_>,
        request: &TransactionRequest,
    ) -> Option<Refusal> {
        let TransactionRequest::Write(write) = request else { return None };
        let group = write.offsets.as_ref().map(|staged| group_home(&staged.group));
        let group_partition = group.and_then(|home| self.groups.coordinator_partition(home));
        check_one_lane(cx, write, group_partition).err()
    }

    #[inline(never)]
    pub(super) fn execute_transaction(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        subject: Subject,
        request: TransactionRequest,
    ) {
        match request {
            TransactionRequest::Coordinate(request) => {
                self.coordinators().on_request(cx, caller, &subject, request)
            }
            TransactionRequest::List(list) => {
                self.coordinators().on_list(cx, caller, &subject, &list)
            }
            TransactionRequest::Write(write) => {
                self.participants().on_write(cx, caller, subject, write)
            }
            TransactionRequest::Producers(producers) => {
                self.participants().on_producers(cx, caller, &producers)
            }
        }
    }

    pub(super) fn on_commit_message(&mut self, cx: &mut Cx<'_>, message: CommitMessage) {
        match message.addressee() {
            Addressee::Coordinator(producer) => {
                self.coordinators().on_message(cx, producer, message)
            }
            Addressee::Lane(lane) => self.participants().on_message(cx, lane, message),
        }
    }

    #[inline]
    pub(super) fn have_transactions_work(&self, cx: &Cx<'_>) -> bool {
        let now = cx.now.monotonic;
        self.coordinators.has_work(now)
            || self.participants.has_work(now, &self.lanes)
            || !self.commit_messages.is_empty()
    }

    /// Called at the end of a step. Lets coordinators and lanes run the work that is no longer blocked, and sends the
    /// resulting messages.
    #[inline(never)]
    pub(super) fn run_transactions(&mut self, cx: &mut Cx<'_>) {
        for _ in 0..ROUNDS_MAX {
            if self.coordinators.has_work(cx.now.monotonic) {
                let mut messages = std::mem::take(&mut self.commit_messages);
                self.coordinators().advance(cx, &mut messages);
                self.commit_messages = messages;
            }
            if self.participants.has_work(cx.now.monotonic, &self.lanes) {
                self.participants().advance(cx);
            }
            if self.commit_messages.is_empty() {
                break;
            }
            for message in std::mem::take(&mut self.commit_messages) {
                self.send_commit_message(cx, message);
            }
        }

        while let Some(lane) = self.coordinators.take_damaged_lane(cx.now.monotonic) {
            self.steps_down_for_damage(cx, lane);
        }
    }

    fn send_commit_message(&mut self, cx: &mut Cx<'_>, message: CommitMessage) {
        let lane = match message.addressee() {
            Addressee::Lane(lane) => Some(lane),
            Addressee::Coordinator(producer) => {
                let coordinator_partition =
                    self.coordinators.coordinator_partition(producer_home(producer));
                coordinator_partition
                    .and_then(|coordinator_partition| {
                        cx.view.locate(coordinator_partition, cx.config.layout())
                    })
                    .map(|location| location.assignment.lane)
            }
        };
        let Some(lane) = lane else { return };
        let Some(leader) = cx.view.lane(lane).and_then(|record| record.leader_id()) else { return };

        if leader == cx.view.me() {
            match cx.view.lane_shard(lane, cx.config.layout()) {
                shard if shard == cx.config.shard => self.on_commit_message(cx, message),
                shard => cx.send_to_shard(shard, ShardMessage::Commit(message)),
            }
        } else if let Some(broker) = cx.view.broker(leader) {
            let shard = cx.view.lane_shard(lane, broker.layout());
            self.links.send_commit_message(
                cx,
                self.connections.sessions_mut(),
                (leader, shard),
                &message,
            );
        }
    }
}
