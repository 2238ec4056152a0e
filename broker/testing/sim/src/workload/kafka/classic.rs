//! Membership in a classic group: JoinGroup, SyncGroup, then heartbeats. A member revokes all its partitions before it
//! rejoins. The leader assigns the partitions round-robin.

use std::collections::BTreeSet;

use corelog_kafka::KafkaError;
use corelog_kafka::message::{
    Api, HeartbeatRequest, JoinGroupRequest, JoinGroupRequestProtocol, JoinGroupResponse,
    LeaveGroupRequest, LeaveGroupRequestMemberIdentity, SyncGroupRequest,
    SyncGroupRequestAssignment,
};

use super::MILLIS;
use super::client::{Age, Client, Reply, Route};
use super::member::{Change, GroupKind, Identity, check_unless_lost};
use crate::check::history::PartitionRef;
use crate::check::kafka_groups::{KafkaGroupCheck, Share};
use crate::world::Cx;

const GROUP: GroupKind = GroupKind::Classic;
const PROTOCOL_TYPE: &str = "simulated";
const PROTOCOL: &str = "in-turn";
const HEARTBEAT_INTERVAL: u64 = 100 * MILLIS;

#[derive(Debug)]
pub struct Classic {
    /// Empty until the coordinator has assigned a member id.
    member: String,
    instance: Option<String>,
    /// Length of the opaque subscription.
    metadata_bytes: usize,
    generation: i32,
    state: State,
}

#[derive(Debug)]
enum State {
    Joining,
    /// Only the leader has assignments.
    Syncing(Vec<SyncGroupRequestAssignment>),
    Stable {
        heartbeat_at: u64,
    },
}

impl Classic {
    pub fn new(cx: &mut Cx, age: Age) -> Self {
        let is_static = age == Age::Latest && cx.chance(1, 2);
        Self {
            member: String::new(),
            instance: is_static.then(|| format!("host-{}", cx.below(2))),
            // A large subscription spans several records in the coordinator's journal.
            metadata_bytes: if cx.chance(1, 32) { 15_000 } else { 20 },
            generation: -1,
            state: State::Joining,
        }
    }

    /// Returns `None` during a rebalance.
    pub fn identity(&self) -> Option<Identity> {
        matches!(self.state, State::Stable { .. }).then(|| Identity {
            member: self.member.clone(),
            instance: self.instance.clone(),
            generation: self.generation,
        })
    }

    /// Sends the next request, if one is due, and returns its correlation id.
    pub fn send_due(&self, cx: &mut Cx, client: &mut Client, route: Route) -> Option<i32> {
        if matches!(self.state, State::Stable { heartbeat_at } if cx.now() < heartbeat_at) {
            return None;
        }
        let (group_id, generation_id) = (GROUP.name().to_owned(), self.generation);
        let (member_id, group_instance_id) = (self.member.clone(), self.instance.clone());
        Some(match &self.state {
            State::Joining => {
                let metadata = vec![7; self.metadata_bytes];
                let request = JoinGroupRequest {
                    group_id,
                    session_timeout_ms: 600,
                    rebalance_timeout_ms: 800,
                    member_id,
                    group_instance_id,
                    protocol_type: PROTOCOL_TYPE.into(),
                    protocols: vec![JoinGroupRequestProtocol { name: PROTOCOL.into(), metadata }],
                    reason: None,
                };
                client.send(cx, route, &request)
            }
            State::Syncing(assignments) => {
                let request = SyncGroupRequest {
                    group_id,
                    generation_id,
                    member_id,
                    group_instance_id,
                    protocol_type: Some(PROTOCOL_TYPE.into()),
                    protocol_name: Some(PROTOCOL.into()),
                    assignments: assignments.clone(),
                };
                client.send(cx, route, &request)
            }
            State::Stable { .. } => client.send(
                cx,
                route,
                &HeartbeatRequest { group_id, generation_id, member_id, group_instance_id },
            ),
        })
    }

    pub fn send_leave(&self, cx: &mut Cx, client: &mut Client, route: Route) -> i32 {
        let (member_id, group_instance_id) = (self.member.clone(), self.instance.clone());
        let members = vec![LeaveGroupRequestMemberIdentity {
            member_id: member_id.clone(),
            group_instance_id,
            reason: None,
        }];
        client.send(
            cx,
            route,
            &LeaveGroupRequest { group_id: GROUP.name().into(), member_id, members },
        )
    }

    /// Returns `None` if the connection has closed.
    pub fn on_reply(
        &mut self,
        cx: &mut Cx,
        check: &mut KafkaGroupCheck,
        reply: &Reply,
    ) -> Option<Change> {
        let stable = State::Stable { heartbeat_at: cx.now() + HEARTBEAT_INTERVAL };
        let error = match reply.key {
            JoinGroupRequest::KEY => {
                let response = reply.response::<JoinGroupRequest>()?;
                match response.error_code {
                    KafkaError::NONE => self.on_joined(cx, check, response),
                    KafkaError::MEMBER_ID_REQUIRED => self.member = response.member_id,
                    error => return Some(self.on_error(error)),
                }
                return Some(Change::None);
            }
            SyncGroupRequest::KEY => {
                // The Java client rejoins after any SyncGroup failure.
                self.state = State::Joining;
                let response = reply.response::<SyncGroupRequest>()?;
                if response.error_code == KafkaError::NONE {
                    self.state = stable;
                    return Some(Change::Owns(self.on_synced(cx, check, &response.assignment)));
                }
                response.error_code
            }
            _ => reply.response::<HeartbeatRequest>()?.error_code,
        };
        if error == KafkaError::NONE {
            self.state = stable;
            return Some(Change::None);
        }
        Some(self.on_error(error))
    }

    fn on_joined(&mut self, cx: &Cx, check: &mut KafkaGroupCheck, response: JoinGroupResponse) {
        let is_assigner = response.leader == response.member_id && !response.skip_assignment;
        (self.member, self.generation) = (response.member_id, response.generation_id);
        self.state = State::Syncing(Vec::new());
        if !is_assigner {
            return;
        }
        let count = response.members.len();
        assert!(count > 0, "the leader is told no members");
        let members = response.members.iter().map(|member| member.member_id.clone());
        let mut shares: Vec<_> =
            members.clone().map(|member| Share { member, partitions: BTreeSet::new() }).collect();
        for (index, place) in cx.places().into_iter().enumerate() {
            shares[(index + self.generation as usize) % count].partitions.insert(place);
        }
        let assignments = members.zip(check.generations.on_proposed(self.generation, shares));
        let assignments = assignments
            .map(|(member_id, assignment)| SyncGroupRequestAssignment { member_id, assignment });
        self.state = State::Syncing(assignments.collect());
    }

    fn on_synced(
        &self,
        cx: &mut Cx,
        check: &mut KafkaGroupCheck,
        assignment: &[u8],
    ) -> BTreeSet<PartitionRef> {
        cx.count("checked Kafka classic assignments");
        let is_static = self.instance.is_some();
        check
            .generations
            .on_received(self.generation, &self.member, is_static, assignment)
            .unwrap_or_else(|violation| {
                // If a disk has lost a group's records, the group's generations start over. A real member would accept
                // the assignment.
                check_unless_lost(cx, Err(violation));
                check.generations.partitions_in(assignment)
            })
    }

    fn on_error(&mut self, error: KafkaError) -> Change {
        match error {
            KafkaError::FENCED_INSTANCE_ID => return Change::Fenced,
            KafkaError::UNKNOWN_MEMBER_ID => self.member.clear(),
            KafkaError::REBALANCE_IN_PROGRESS | KafkaError::ILLEGAL_GENERATION => {}
            error => return Change::Failed(error),
        }
        self.state = State::Joining;
        Change::Owns(BTreeSet::new())
    }
}
