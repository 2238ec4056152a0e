//! The controller's communication with other brokers: Raft messages and registrations.

use corelog_base::io::connection::Conn;
use corelog_controller::membership::{broker_of, member_id};
use corelog_controller::raft::{PeerBody, PeerMessage, Refused};
use corelog_controller::status::AppliedMessage;
use corelog_controller::{BrokerRecord, Change, ChangeRequest, Command};
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_replica::LaneReport;
use corelog_step::Cx;

use super::handler::ControllerHandler;
use super::registration::RegistrationStep;
use super::rejoin::RejoinStep;

/// The work that remains after a message from another broker's controller.
pub enum Received {
    Done,
    /// The Raft group has work to process.
    GroupInput,
    /// A replica's report calls for this command.
    Propose(Box<Command>),
    /// This member's disk was lost or is a stale copy, so it must no longer vote.
    LostLog,
}

impl ControllerHandler<'_> {
    /// Handles a message from another broker's controller.
    pub fn on_peer_message(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        kind: FrameKind,
        control: &[u8],
    ) -> Received {
        match kind {
            FrameKind::PeerChange => self.on_peer_change(cx, from, control),
            FrameKind::PeerChangeReply => self.on_peer_change_reply(cx, from, control),
            FrameKind::PeerSurvey | FrameKind::PeerSurveyReply
                if let Ok(message) = AppliedMessage::decode(control) =>
            {
                self.on_applied_message(cx, from, message);
            }
            FrameKind::PeerSurvey => self.on_peer_status_request(cx, from, control),
            FrameKind::PeerSurveyReply => self.on_peer_status_reply(cx, from, control),
            FrameKind::PeerMetadata => return self.on_group_message(cx, from, control),
            FrameKind::PeerFence => match LaneReport::decode(control) {
                Ok(report) if self.controller.is_leading() => {
                    return self
                        .controller
                        .on_lane_report(cx, from, report)
                        .map_or(Received::Done, |command| Received::Propose(command.into()));
                }
                Ok(_) => {}
                Err(_) => cx.counters.frames_malformed += 1,
            },
            kind => unreachable!("{kind} is for another handler"),
        }
        Received::Done
    }

    /// Sends a message from this broker's Raft member, and notifies the group if the send fails.
    pub(super) fn send_group_message(&mut self, cx: &mut Cx<'_>, message: &PeerMessage) {
        // Every member id is a broker id.
        let Some(to) = broker_of(message.to) else { return };
        if !self.send(cx, to, FrameKind::PeerMetadata, &message.encode()) {
            let has_snapshot = matches!(message.body, PeerBody::Snapshot(_));
            self.controller.on_send_failed(message.to, has_snapshot);
        }
    }

    /// Handles a message from another Raft member.
    fn on_group_message(&mut self, cx: &mut Cx<'_>, from: BrokerId, control: &[u8]) -> Received {
        let message = PeerMessage::decode(control).ok();
        let Some(message) = message.filter(|message| message.from == member_id(from)) else {
            cx.counters.frames_malformed += 1;
            return Received::Done;
        };

        match self.controller.rejoin.as_mut().map(|rejoin| rejoin.on_message(cx.config, &message)) {
            None => {}
            Some(RejoinStep::Ignore) => return Received::Done,
            Some(RejoinStep::Request(request)) => {
                self.send_group_message(cx, &request);
                return Received::Done;
            }
            Some(RejoinStep::Complete) => {
                tracing::info!(%from, "received the metadata: this broker now participates in the cluster");
                (self.controller.rejoin, self.controller.first_start) = (None, None);
            }
        }

        // Read index messages do not count as contact. A broker whose disk hangs still sends them, and must not be
        // mistaken for one that can lead.
        if !matches!(message.body, PeerBody::ReadIndex { .. } | PeerBody::ReadIndexReply { .. }) {
            self.controller.on_contact(from);
        }

        // There is no Raft node if this broker is still recovering, or if its metadata has failed.
        let Some(node) = self.controller.group.node_mut() else {
            cx.counters.peer_frames_dropped += 1;
            return Received::Done;
        };
        match node.on_message(&message) {
            Ok(()) => {}
            Err(Refused::LostLog { .. }) => return Received::LostLog,
            Err(_) => cx.counters.peer_frames_dropped += 1,
        }
        Received::GroupInput
    }

    /// Registers this broker if its record in the metadata is missing or outdated. Returns a command to propose if this
    /// broker is the leader.
    pub fn register_broker(&mut self, cx: &mut Cx<'_>) -> Option<Command> {
        if !cx.config.is_clustered() || self.lifecycle.is_stopping() {
            return None;
        }

        let record = self.controller.record_to_register(cx.config);
        match self.controller.next_registration_step(&record)? {
            RegistrationStep::Propose(command) => return Some(*command),
            RegistrationStep::Announce => {
                for broker in self.links.brokers_up() {
                    self.announce_self(cx, broker);
                }
            }
            RegistrationStep::Send(leader) => {
                self.send_own_record(cx, leader, record);
            }
            RegistrationStep::AskToJoin => {
                // Try every connected broker in turn, because the configured list of brokers may be out of date.
                let others = self.links.brokers_up();
                for _ in 0..others.len() {
                    let next = self.controller.registration.next_host(&others);
                    if next.is_none_or(|to| self.send_own_record(cx, to, record.clone())) {
                        break;
                    }
                }
            }
        }
        None
    }

    /// Sends this broker's record to another broker. Returns true if the record was sent, in which case it is resent
    /// only after a delay.
    fn send_own_record(&mut self, cx: &mut Cx<'_>, to: BrokerId, record: BrokerRecord) -> bool {
        let is_sent = self.send_record(cx, to, record);
        if is_sent {
            self.controller.registration.on_sent();
        }
        is_sent
    }

    fn send_record(&mut self, cx: &mut Cx<'_>, to: BrokerId, record: BrokerRecord) -> bool {
        self.send(cx, to, FrameKind::PeerChange, &encode_record(record))
    }

    /// Sends this broker's record to another broker when a connection to that broker's shard 0 comes up. The other
    /// broker may have been down when this broker joined, and its configuration might not list this broker.
    pub fn announce_self(&mut self, cx: &mut Cx<'_>, to: BrokerId) {
        if self.controller.may_announce() {
            let record = self.controller.record_to_register(cx.config);
            self.send_record(cx, to, record);
        }
    }

    /// Sends this broker's record to a broker with an empty disk, on a connection that is about to be closed. The empty
    /// broker needs the address for its claim, because its configuration might not list any running broker.
    pub fn announce_self_on(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        if self.controller.may_announce() {
            let body = encode_record(self.controller.record_to_register(cx.config));
            self.links.sender(self.connections).send_on_link(
                cx,
                Some(conn),
                FrameKind::PeerChange,
                &body,
                &[],
            );
        }
    }

    /// Handles a broker's record. A broker sends its own record, and a joining broker also receives the records of
    /// other brokers. Returns true if nothing is left to do. That is the case if this broker is not the leader, if it
    /// already knows the record, or if the record came from a clone of a broker.
    pub(super) fn on_registration(
        &mut self,
        cx: &mut Cx<'_>,
        from: BrokerId,
        record: &BrokerRecord,
    ) -> bool {
        let is_leading = self.controller.is_leading();
        let links = &mut *self.links;
        // The record belongs to a clone of a running broker. The clone was admitted by a broker that is cut off from
        // the original.
        if links.would_displace(cx, (record.id, ShardId(0)), record.life) {
            return true;
        }
        if record.id != from {
            if self.controller.is_joining() {
                links.learn_address(record.id, record.address);
            }
            return !is_leading;
        }

        // The sender may have joined or moved while this broker was down. This broker needs the sender's address to
        // respond, and the sender learns of the leader only from that response.
        links.learn_address(from, record.address);

        let state = self.controller.metadata.state();
        let is_registered = self.controller.is_registered(record);
        let leader = self.controller.leader_elsewhere().filter(|leader| *leader != from);
        // If the sender is joining, send it all brokers' addresses, even if it is already a learner. A voter already
        // has the addresses. Leave out this broker's own record, because the joining broker would respond to that
        // record with more records, causing an endless loop.
        let members = self.controller.members();
        if !members.is_some_and(|members| members.is_voter(member_id(from))) {
            let is_other = |other: &&BrokerRecord| other.id != from && other.id != cx.config.broker;
            let others: Vec<BrokerRecord> = state.brokers().filter(is_other).cloned().collect();
            for other in others {
                self.send_record(cx, from, other);
            }
        }

        // Forward a record only if it is the sender's own, so that each record is forwarded only once.
        if let Some(leader) = leader.filter(|_| !is_leading && !is_registered) {
            self.send_record(cx, leader, record.clone());
        }
        is_registered || !is_leading
    }
}

fn encode_record(record: BrokerRecord) -> Vec<u8> {
    ChangeRequest { token: 0, change: Change::BrokerRegister { record } }.encode()
}
