//! Connects the links to other brokers with the rest of the shard, by handling link changes and incoming frames.

use std::net::SocketAddr;

use corelog_api::transaction::CommitMessage;
use corelog_base::io::connection::DialId;
use corelog_connections::{LinkInput, PeerMessage, PeerShard};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::ErrorReply;
use corelog_protocol::peer::{PeerClaim, PeerIdentity, PeerRelation};
use corelog_remote_log::cut::CutMessage;
use corelog_step::Cx;

use super::ShardState;

impl ShardState {
    /// Recomputes the links if the view has changed, and dials the links that are due. A standalone broker has no
    /// links.
    pub(super) fn dial_due_links(&mut self, cx: &mut Cx<'_>) {
        if !cx.config.is_clustered() || !self.lifecycle.is_ready() || self.lifecycle.is_stopping() {
            return;
        }
        if self.links.take_refresh(cx.view.version()) {
            self.refresh_links(cx);
        }
        self.links.dial(cx);
    }

    /// Closes links that are no longer needed, and adds new ones.
    fn refresh_links(&mut self, cx: &mut Cx<'_>) {
        let has_left = corelog_control_plane::has_left(cx, self.controller.as_ref());
        let wanted = self.links.wanted(cx, |id| has_left || self.is_gone(cx, id));
        for (broker, shard) in self.links.unwanted(&wanted) {
            if self.links.remove_link(cx, self.connections.sessions_mut(), (broker, shard)) {
                self.on_peer_down(cx, broker, shard);
            }
        }
        for conn in self.links.outdated(cx, |id| self.is_gone(cx, id)) {
            self.connections.sessions_mut().close(cx, conn, false);
        }
        self.links.add_wanted(cx, wanted);
    }

    fn is_gone(&self, cx: &Cx<'_>, broker: BrokerId) -> bool {
        corelog_control_plane::is_gone(cx, self.controller.as_ref(), broker)
            && self.links.unknown_successor(cx, broker).is_none()
    }

    /// Called when host names in the configuration or the metadata resolve to new addresses.
    pub(super) fn on_addresses_resolved(
        &mut self,
        cx: &mut Cx<'_>,
        brokers: &[(BrokerId, SocketAddr)],
    ) {
        if let Some((_, own)) = brokers.iter().find(|(id, _)| *id == cx.config.broker) {
            // The controller then registers the changed broker record, and clients find the new address in the
            // metadata.
            cx.config.advertise = *own;
        }
        for &(id, resolved) in brokers {
            match cx.config.cluster_brokers.iter_mut().find(|(listed, _)| *listed == id) {
                Some((_, address)) => *address = Some(resolved),
                None => self.links.learn_address(id, resolved),
            }
        }
        self.links.invalidate_links();
        self.dial_due_links(cx);
    }

    /// Called when no process is listening at a broker's address. If all connections to that broker have also just
    /// closed, the broker's process has exited, so the broker can be replaced immediately without waiting for a
    /// timeout.
    pub(super) fn on_dial_refused(&mut self, cx: &mut Cx<'_>, dial: DialId) {
        let lost = self.links.lost_destination(dial);
        self.links.note_dial_result(dial, true);
        self.links.on_dialed(
            cx,
            self.connections.sessions_mut(),
            dial,
            None,
            self.lifecycle.is_stopping(),
        );
        if let Some((broker, ShardId(0))) = lost
            && !self.links.is_connected(broker)
        {
            self.on_broker_exited(cx, broker);
        }
    }

    pub(super) fn on_link_input(&mut self, cx: &mut Cx<'_>, input: LinkInput) {
        match input {
            LinkInput::Hello { conn, ticket, hello } => {
                if let Some(mut handler) = self.controller() {
                    handler.on_greeting(cx, &hello.from, hello.claim);
                }
                let broker = hello.from.broker;
                let (is_gone, relation) = (self.is_gone(cx, broker), self.relation_to(broker));
                if self.links.needs_admission(cx, &hello, is_gone)
                    && let Some(wait) =
                        self.controller().map(|mut handler| handler.on_claim(cx, &hello))
                {
                    self.handshakes().defer_claim(cx, conn, ticket, wait);
                } else if self
                    .handshakes()
                    .on_peer_hello(cx, conn, ticket, &hello, is_gone, relation)
                {
                    self.on_broker_started(cx, broker);
                } else {
                    self.probe_registered_process(cx, &hello.from);
                }
            }
            LinkInput::HelloReply { conn, dialed, reply } => {
                if let Some(mut handler) = self.controller() {
                    handler.on_greeting(cx, &reply.from, PeerClaim::None);
                }
                if self.links.is_unadmitted(cx, &reply)
                    && let Some(mut handler) = self.controller()
                {
                    handler.announce_self_on(cx, conn);
                }
                let broker = reply.from.broker;
                let (is_gone, relation) = (self.is_gone(cx, broker), self.relation_to(broker));
                let established = self
                    .handshakes()
                    .on_peer_hello_reply(cx, conn, dialed, &reply, is_gone, relation);
                let Some(is_new_process) = established else { return };
                if dialed.1 == ShardId(0)
                    && self
                        .controller()
                        .is_some_and(|mut handler| handler.on_relation(cx, broker, reply.relation))
                {
                    self.process_group_work(cx);
                }
                self.on_peer_up(cx, dialed);
                if is_new_process {
                    self.on_broker_started(cx, broker);
                }
            }
            LinkInput::HelloFailed { conn, dialed, error } => {
                if let Some(error) = error {
                    self.on_hello_refused(cx, dialed, &error);
                }
                self.handshakes().close_refused(cx, conn, dialed);
            }
            LinkInput::Relayed { conn, ticket, relay } => {
                self.dispatch_relayed(cx, conn, ticket, *relay)
            }
            LinkInput::RelayResult { token, result } => {
                self.relays.on_result(cx, &mut self.connections, token, *result)
            }
            LinkInput::Message { from: (broker, shard), message, control } => {
                match message {
                    PeerMessage::Lane { payload } => {
                        self.on_lane_message(cx, broker, shard, &control, payload)
                    }
                    PeerMessage::Transaction => match CommitMessage::decode(&control) {
                        Ok(message) => self.on_commit_message(cx, message),
                        Err(_) => cx.counters.peer_frames_dropped += 1,
                    },
                    PeerMessage::Cut => match CutMessage::decode(&control) {
                        Ok((address, message)) => self.on_cut_message(cx, address, message),
                        Err(_) => cx.counters.peer_frames_dropped += 1,
                    },
                    PeerMessage::Health => self.on_peer_health(cx, broker, &control),
                    PeerMessage::Controller(kind) => {
                        let received = self
                            .controller()
                            .map(|mut handler| handler.on_peer_message(cx, broker, kind, &control));
                        self.after_controller_message(cx, received);
                    }
                }
                self.links.recycle(control);
            }
        }
    }

    /// Dials a broker's links immediately when a new process of that broker is running. This happens only once per
    /// process, because two brokers that reject each other would otherwise dial in a tight loop.
    fn on_broker_started(&mut self, cx: &mut Cx<'_>, broker: BrokerId) {
        self.links.redial_now(cx, broker);
        self.degraded.on_restarted(broker, cx.now.monotonic);
        self.on_former_process_ended(cx, broker);
    }

    /// Called when a broker has a new process. The new process is blocked as long as the registered process still has a
    /// link, so this function sends a frame over that link. If the registered process is dead, sending the frame causes
    /// the link to close.
    fn probe_registered_process(&mut self, cx: &mut Cx<'_>, new: &PeerIdentity) {
        if new.cluster == cx.config.cluster
            && self.links.would_displace(cx, (new.broker, ShardId(0)), new.life)
            && let Some(mut controller) = self.controller()
        {
            controller.announce_self(cx, new.broker);
            controller.on_second_process(cx, new);
        }
    }

    /// Called when a link is established. Messages sent over the previous link may have been lost.
    fn on_peer_up(&mut self, cx: &mut Cx<'_>, (broker, shard): PeerShard) {
        cx.counters.peer_links_made += 1;
        self.degraded.on_link_up();
        self.on_lanes_peer_up(cx, broker, shard);
        if shard == ShardId(0)
            && let Some(mut controller) = self.controller()
        {
            controller.announce_self(cx, broker);
        }
    }

    /// Called when an established link is lost. It is redialed soon.
    pub(super) fn on_peer_down(&mut self, cx: &mut Cx<'_>, broker: BrokerId, shard: ShardId) {
        cx.counters.peer_links_lost += 1;
        self.on_lanes_peer_down(cx, broker, shard);
        if shard == ShardId(0) {
            self.on_metadata_peer_down(cx, broker);
            self.relays.fail_unanswered(cx, &mut self.connections, Some(broker));
        }
    }

    /// Returns another broker's relation to this broker. On shards other than 0 the other broker is always known,
    /// because those shards only have links to brokers in the view.
    fn relation_to(&self, broker: BrokerId) -> PeerRelation {
        self.controller
            .as_ref()
            .map_or(PeerRelation::Known, |controller| controller.relation_to(broker))
    }

    /// Called when the dialed broker has rejected this one.
    fn on_hello_refused(&mut self, cx: &mut Cx<'_>, dialed: PeerShard, error: &ErrorReply) {
        // Act only if the rejected link connects the two brokers' shard 0. The other shards do not know whether a
        // removed broker still has to vote.
        let Some(controller) = self.controller.as_ref().filter(|_| dialed.1 == ShardId(0)) else {
            return;
        };

        // This broker's directories are empty, and the cluster may have different directories on record for this broker
        // id. In that case, ask to replace those directories, and let the reply to that claim decide what happens next.
        let is_empty = controller.is_at_first_start();
        if is_empty && self.links.plan_claim(cx, error) {
            return;
        }
        if error.code == ErrorCode::BrokerRemoved {
            return self.leave_cluster(cx);
        }
        self.links.on_rejected(dialed, error);
        if !self.links.count_refusal(dialed.0, error) {
            return;
        }
        let by = dialed.0;
        match is_empty {
            true => {
                tracing::error!(%by, "another broker runs under this number, so this one is giving up: give it \
                    another number")
            }
            false => tracing::error!(
                %by,
                "this broker is running on a copy of its data, and is giving up: `corelogd recover` makes a \
                 new cluster from a backup"
            ),
        }
        self.leave_cluster(cx);
    }
}
