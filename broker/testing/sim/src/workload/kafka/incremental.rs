//! Membership in a KIP-848 group, which uses only heartbeats. The coordinator assigns partitions, and the member
//! reports what it owns.

use std::collections::BTreeSet;

use corelog_kafka::KafkaError;
use corelog_kafka::message::{ConsumerGroupHeartbeatRequest, TopicIdPartitions};

use super::MILLIS;
use super::client::{Client, Reply, Route};
use super::member::{Change, GroupKind, Identity, check_unless_lost};
use super::metadata::by_topic;
use crate::check::history::PartitionRef;
use crate::check::kafka_groups::KafkaGroupCheck;
use crate::workload::groups::SETTINGS;
use crate::workload::topic_name;
use crate::world::Cx;

const GROUP: GroupKind = GroupKind::Incremental;
const JOIN: i32 = 0;
const LEAVE: i32 = -1;

#[derive(Debug)]
pub struct Incremental {
    member: String,
    epoch: i32,
    owned: BTreeSet<PartitionRef>,
    heartbeat_at: u64,
    next: Report,
}

/// The fields to include in the next heartbeat. The Java client sends only those that have changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Report {
    Nothing,
    Partitions,
    /// Used when joining, and after a failure.
    Everything,
}

impl Incremental {
    pub fn new(cx: &mut Cx) -> Self {
        let member = format!("{:022x}", cx.random().next_u64());
        Self {
            member,
            epoch: JOIN,
            owned: BTreeSet::new(),
            heartbeat_at: 0,
            next: Report::Everything,
        }
    }

    /// Returns `None` until the member has joined.
    pub fn identity(&self) -> Option<Identity> {
        (self.epoch > JOIN).then(|| Identity {
            member: self.member.clone(),
            instance: None,
            generation: self.epoch,
        })
    }

    fn heartbeat(&self, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
        let (group_id, member_id) = (GROUP.name().into(), self.member.clone());
        ConsumerGroupHeartbeatRequest { group_id, member_id, member_epoch, ..Default::default() }
    }

    /// Sends a heartbeat, if one is due, and returns its correlation id.
    pub fn send_due(&mut self, cx: &mut Cx, client: &mut Client, route: Route) -> Option<i32> {
        if cx.now() < self.heartbeat_at {
            return None;
        }
        let mut request = self.heartbeat(self.epoch);
        // Unless this heartbeat succeeds, the next one reports everything.
        let report = std::mem::replace(&mut self.next, Report::Everything);
        if report != Report::Nothing {
            let topics = by_topic(self.owned.iter().map(|place| (*place, place.partition as i32)));
            let topics = topics.into_iter().map(|(topic, partitions)| TopicIdPartitions {
                topic_id: client.metadata.topic_id(topic),
                partitions,
            });
            request.topic_partitions = Some(topics.collect());
        }
        if report == Report::Everything {
            request.rebalance_timeout_ms = SETTINGS.member_timeout_ms_max as i32;
            request.subscribed_topic_names =
                Some((0..cx.plan().topics.len()).map(topic_name).collect());
        }
        Some(client.send(cx, route, &request))
    }

    pub fn send_leave(
        &self,
        cx: &mut Cx,
        client: &mut Client,
        check: &mut KafkaGroupCheck,
        route: Route,
    ) -> i32 {
        check.holders.on_released(&self.member);
        client.send(cx, route, &self.heartbeat(LEAVE))
    }

    /// Returns `None` if the connection has closed.
    pub fn on_reply(
        &mut self,
        cx: &mut Cx,
        client: &Client,
        check: &mut KafkaGroupCheck,
        reply: &Reply,
    ) -> Option<Change> {
        let response = reply.response::<ConsumerGroupHeartbeatRequest>()?;
        match response.error_code {
            KafkaError::NONE => {}
            KafkaError::FENCED_MEMBER_EPOCH | KafkaError::UNKNOWN_MEMBER_ID => {
                cx.count("Kafka memberships lost");
                check.holders.on_released(&self.member);
                (self.epoch, self.owned) = (JOIN, BTreeSet::new());
                return Some(Change::Owns(BTreeSet::new()));
            }
            error => return Some(Change::Failed(error)),
        }
        (self.epoch, self.next) = (response.member_epoch, Report::Nothing);
        self.heartbeat_at = cx.now() + response.heartbeat_interval_ms as u64 * MILLIS;
        if let Some(assignment) = response.assignment {
            cx.count("checked Kafka incremental assignments");
            let assigned = assignment.topic_partitions.iter().flat_map(|topic| {
                topic
                    .partitions
                    .iter()
                    .map(|index| client.metadata.place("", topic.topic_id, *index))
            });
            let assigned = assigned.collect();
            check_unless_lost(cx, check.holders.on_assigned(&self.member, self.epoch, &assigned));
            if assigned != self.owned {
                (self.owned, self.next, self.heartbeat_at) =
                    (assigned, Report::Partitions, cx.now());
            }
        }
        if cx.plan().brokers == 1 {
            let session = cx.now()..reply.sent_at + u64::from(SETTINGS.session_timeout_ms) * MILLIS;
            check_unless_lost(cx, check.holders.on_renewed(&self.member, &self.owned, session));
        }
        Some(Change::Owns(self.owned.clone()))
    }
}
