//! Connects the links with the rest of the shard: when links change, and when frames arrive from other brokers.

use std::net::SocketAddr;

use corelog_base::io::connection::{Conn, DialId};
use corelog_base::io::memory::Piece;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameHeader, FrameKind};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::ErrorReply;
use corelog_protocol::peer::{PeerHello, PeerHelloReply, PeerRelation, common_peer_version};

use crate::parts::receive::Flow;
use crate::wire::links::PeerShard;
use crate::wire::session::{Phase, Role};
use crate::{Cx, Parts};

impl Parts {
    /// Computes the links again if the view has changed, and dials those that are due. A single broker has none.
    pub(crate) fn dial_due_links(&mut self, cx: &mut Cx<'_>) {
        if !cx.config.is_clustered() || !self.lifecycle.is_ready || self.lifecycle.is_stopping() {
            return;
        }
        let version = cx.view.version();
        if self.connections.links.view_version != Some(version) {
            self.connections.links.view_version = Some(version);
            self.refresh_links(cx);
        }
        self.connections.links.dial(cx);
    }

    /// Closes links that are no longer needed, and adds new ones.
    fn refresh_links(&mut self, cx: &mut Cx<'_>) {
        let has_left = self.has_left(cx);
        let wanted = self.connections.links.wanted(cx, |id| has_left || self.is_gone(cx, id));
        for (broker, shard) in self.connections.links.unwanted(&wanted) {
            if self.connections.remove_link(cx, (broker, shard)) {
                self.on_peer_down(cx, broker, shard);
            }
        }
        for conn in self.connections.links.outdated(cx, |id| self.is_gone(cx, id)) {
            self.connections.close(cx, conn, false);
        }
        self.connections.links.add_wanted(cx, wanted);
    }

    /// Host names in the configuration resolve to new addresses.
    pub(crate) fn on_located(&mut self, cx: &mut Cx<'_>, brokers: &[(BrokerId, SocketAddr)]) {
        if let Some((_, own)) = brokers.iter().find(|(id, _)| *id == cx.config.broker) {
            // The controller registers the changed record, and clients find it in the metadata.
            cx.config.advertise = *own;
        }
        for (id, address) in &mut cx.config.cluster_brokers {
            let found = brokers.iter().find(|(located, _)| located == id);
            *address = found.map(|(_, located)| *located).or(*address);
        }
        self.connections.links.invalidate_links();
        self.dial_due_links(cx);
    }

    /// Result of a connection attempt.
    pub(crate) fn on_dialed(&mut self, cx: &mut Cx<'_>, dial: DialId, conn: Option<Conn>) {
        self.connections.on_dialed(cx, dial, conn, self.lifecycle.is_stopping());
    }

    /// No process listens at the broker's address. If all connections with the broker have just ended as well, its
    /// process has exited. Then it can be replaced at once, without waiting for a timeout.
    pub(crate) fn on_dial_refused(&mut self, cx: &mut Cx<'_>, dial: DialId) {
        let lost = self.connections.links.lost_destination(dial);
        self.on_dialed(cx, dial, None);
        if let Some((broker, ShardId(0))) = lost
            && !self.connections.links.is_connected(broker)
        {
            self.on_broker_exited(cx, broker);
        }
    }

    /// A new process of this broker is running: dials its links at once. Only once per process, since two brokers that
    /// reject each other would otherwise dial without pause.
    fn on_broker_started(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        self.connections.links.redial_now(cx, broker);
        self.on_former_process_ended(cx, broker);
    }

    /// An inbound or outbound link is closed.
    pub(crate) fn on_peer_closed(&mut self, cx: &mut Cx<'_>, conn: Conn, role: Role) {
        if let Some((broker, shard)) = self.connections.links.on_closed(cx, conn, role) {
            self.on_peer_down(cx, broker, shard);
        }
    }

    /// A link is established. Messages sent over the previous one may be lost.
    fn on_peer_up(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        cx.counters.peer_links_made += 1;
        self.on_lanes_peer_up(cx, broker, shard);
        if shard == ShardId(0)
            && let Some(mut controller) = self.controller()
        {
            controller.announce_self(cx, broker);
        }
    }

    /// An established link is lost. It is dialed again soon.
    fn on_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        cx.counters.peer_links_lost += 1;
        self.on_lanes_peer_down(cx, broker, shard);
        if shard == ShardId(0) {
            self.on_metadata_peer_down(cx, broker);
        }
    }

    /// An inbound connection claims to be from a broker of this cluster.
    pub(crate) fn on_peer_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        hello: &PeerHello,
    ) -> Flow {
        if common_peer_version(hello.version).is_none() {
            self.connections.refuse_version(cx, conn, header, hello);
            return Flow::Done;
        }
        let broker = hello.from.broker;
        let is_gone = self.is_gone(cx, broker);
        match self.connections.links.check_identity(cx, &hello.from, is_gone) {
            Ok(is_new) => {
                let relation = self.relation_to(broker);
                self.connections.accept_link(cx, conn, hello, relation);
                if is_new {
                    self.on_broker_started(cx, broker);
                }
            }
            Err(refusal) => {
                cx.counters.peer_hellos_refused += 1;
                let kind = header.kind.to_wire();
                self.connections.refuse_conn(cx, conn, header.correlation, kind, refusal);
                self.connections.close(cx, conn, true);
            }
        }
        Flow::Done
    }

    /// The dialed broker has answered with its identity.
    fn on_peer_hello_reply(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        place: PeerShard,
        reply: &PeerHelloReply,
    ) {
        let from = reply.from;
        let is_wanted = (from.broker, from.shard) == place
            && common_peer_version(reply.version) == Some(reply.version);
        let (is_gone, relation) = (self.is_gone(cx, from.broker), self.relation_to(from.broker));
        let links = &mut self.connections.links;
        let known = if is_wanted { links.check_identity(cx, &from, is_gone).ok() } else { None };
        let Some(is_new) = known.filter(|_| links.shares_metadata(relation, reply)) else {
            cx.counters.peer_hellos_refused += 1;
            return self.connections.close_refused(cx, conn, place);
        };
        if !self.connections.establish_link(conn, place, from) {
            return;
        }
        self.on_peer_up(cx, place.0, place.1);
        if is_new {
            self.on_broker_started(cx, from.broker);
        }
    }

    /// Shards other than 0 only have links to brokers in the view.
    fn relation_to(&self, broker: BrokerId) -> PeerRelation {
        self.controller.as_ref().map_or(PeerRelation::Known, |keeper| keeper.relation_to(broker))
    }

    /// The dialed broker rejected this one.
    fn on_hello_refused(&mut self, cx: &mut Cx<'_>, (by, shard): PeerShard, error: &ErrorReply) {
        // Only the answer of shard 0 to shard 0 counts: the other shards do not know whether a removed broker still has
        // to vote.
        if self.controller.is_none() || shard != ShardId(0) {
            return;
        }
        if error.code == ErrorCode::BrokerRemoved {
            return self.leave_cluster(cx);
        }
        self.connections.links.log_refusal(by, error);
    }

    /// Handles a complete frame on a link between brokers, in either direction.
    pub(crate) fn on_frame_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        role: Role,
        header: &FrameHeader,
        frame: Piece,
    ) -> Flow {
        match role {
            Role::Client => unreachable!("a client's frames are requests"),
            Role::Dialed { broker, shard } => {
                self.on_answer_of_peer(cx, conn, (broker, shard), header, frame);
                Flow::Done
            }
            Role::Peer { broker, shard } => {
                self.on_message_of_peer(cx, conn, (broker, shard), header, frame)
            }
        }
    }

    fn on_answer_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        place: PeerShard,
        header: &FrameHeader,
        frame: Piece,
    ) {
        let Some(session) = self.connections.sessions.answerable(conn) else { return };
        let is_greeted = session.phase == Phase::Open;
        let control = &cx.memory.piece(frame)[header.control_range()];
        let reply = match header.kind {
            FrameKind::PeerHelloReply => PeerHelloReply::decode(control).ok(),
            _ => None,
        };
        let refusal = match header.kind {
            FrameKind::Error => ErrorReply::decode(control).ok(),
            _ => None,
        };
        match reply {
            Some(reply) if !is_greeted && header.payload_len == 0 => {
                self.on_peer_hello_reply(cx, conn, place, &reply);
            }
            // An older broker may reply that it does not know a kind of message.
            _ if is_greeted && header.kind == FrameKind::Error => cx.counters.peer_errors += 1,
            _ => {
                if matches!(header.kind, FrameKind::PeerHelloReply | FrameKind::Error) {
                    cx.counters.peer_errors += 1;
                    if let Some(error) = refusal {
                        self.on_hello_refused(cx, place, &error);
                    }
                } else {
                    cx.counters.frames_malformed += 1;
                }
                self.connections.close_refused(cx, conn, place);
            }
        }
    }

    fn on_message_of_peer(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        (from, shard): PeerShard,
        header: &FrameHeader,
        frame: Piece,
    ) -> Flow {
        let payload = Piece {
            start: frame.start + header.payload_range().start as u32,
            len: header.payload_len,
            ..frame
        };
        let mut control = std::mem::take(&mut self.connections.links.control);
        control.clear();
        control.extend_from_slice(&cx.memory.piece(frame)[header.control_range()]);
        let mut is_known = true;
        let mut flow = Flow::Done;
        match header.kind {
            FrameKind::PeerLane => flow = self.on_lane_message(cx, from, shard, &control, payload),
            FrameKind::PeerHealth => self.health.on_peer_report(cx, from, &control),
            FrameKind::PeerMetadata
            | FrameKind::PeerFence
            | FrameKind::PeerChange
            | FrameKind::PeerChangeReply
            | FrameKind::PeerSurvey
            | FrameKind::PeerSurveyReply => {
                self.on_controller_message(cx, from, header.kind, &control);
            }
            // Requests of clients do not belong on a link between brokers.
            _ => is_known = false,
        }
        if !is_known {
            self.connections.on_malformed(
                cx,
                conn,
                header,
                "not allowed on a link between brokers",
            );
            self.connections.close(cx, conn, true);
        } else if flow == Flow::Done {
            cx.counters.peer_frames_in += 1;
        }
        self.connections.links.control = control;
        flow
    }
}
