//! Sending frames to other brokers.

use corelog_api::Relay;
use corelog_api::transaction::CommitMessage;
use corelog_base::io::connection::Conn;
use corelog_base::io::memory::Piece;
use corelog_base::limits::{FRAME_BYTES_HARD, PEER_SEND_BYTES_MAX, REPLICATION_FRAME_BYTES};
use corelog_protocol::frame::{FRAME_HEADER_BYTES, FrameHeader, FrameKind};
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_step::Cx;

use super::{Links, PeerShard};
use crate::Connections;
use crate::session::table::Sessions;

/// A link stops accepting entries once it has this many incomplete sends. Even a small send holds 8 KiB of slots.
const PEER_SENDS_MAX: usize = 64;

/// Queues frames on existing links. It cannot modify a link.
pub struct LinkSender<'a> {
    sessions: &'a mut Sessions,
    links: &'a Links,
}

impl LinkSender<'_> {
    /// Sends a lane replication message, like [`Self::send_peer`].
    pub fn send_lane_message(
        &mut self,
        cx: &mut Cx<'_>,
        to: BrokerId,
        shard: ShardId,
        control: &[u8],
        payload: &[Piece],
    ) -> bool {
        self.send_peer(cx, to, shard, FrameKind::PeerLane, control, payload)
    }

    /// Sends an encoded restore point message.
    pub fn send_cut_message(&mut self, cx: &mut Cx<'_>, to: BrokerId, message: &[u8]) {
        self.send_peer(cx, to, ShardId(0), FrameKind::PeerCut, message, &[]);
    }

    /// Sends this broker's health report to every broker that it has a link to.
    pub fn broadcast_health(&mut self, cx: &mut Cx<'_>, report: &[u8]) {
        for broker in self.links.brokers_up() {
            self.send_health(cx, broker, report);
        }
    }

    pub fn send_health(&mut self, cx: &mut Cx<'_>, to: BrokerId, message: &[u8]) {
        self.send_peer(cx, to, ShardId(0), FrameKind::PeerHealth, message, &[]);
    }

    /// Sends a client's request to shard 0 of the partition's leader. Like [`Self::send_peer`], returns false if there
    /// is no link or its queue is full.
    pub(crate) fn send_relay(&mut self, cx: &mut Cx<'_>, leader: BrokerId, relay: &Relay) -> bool {
        self.send_peer(cx, leader, ShardId(0), FrameKind::PeerRelay, &relay.encode(), &[])
    }

    /// Sends a frame to a shard of another broker, and retains the payload's buffers until the frame has been sent.
    /// Returns false if there is no link or its queue is full. The message is then lost, just as if the network had
    /// dropped it.
    ///
    /// # Panics
    /// If control and payload are longer than `FRAME_BYTES_HARD`.
    pub fn send_peer(
        &mut self,
        cx: &mut Cx<'_>,
        to: BrokerId,
        shard: ShardId,
        kind: FrameKind,
        control: &[u8],
        payload: &[Piece],
    ) -> bool {
        self.send_on_link(cx, self.links.conn_to((to, shard)), kind, control, payload)
    }

    /// Like [`Self::send_peer`], but also works on a connection whose handshake is incomplete.
    pub fn send_on_link(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Option<Conn>,
        kind: FrameKind,
        control: &[u8],
        payload: &[Piece],
    ) -> bool {
        let payload_bytes: usize = payload.iter().map(|piece| piece.len as usize).sum();
        assert!(control.len() + payload_bytes <= FRAME_BYTES_HARD, "{kind} is too long");
        let has_room = |conn: &Conn| {
            self.sessions
                .get(*conn)
                .is_some_and(|session| session.outgoing.pending_bytes() <= PEER_SEND_BYTES_MAX)
        };
        let Some(outgoing) =
            conn.filter(has_room).and_then(|conn| self.sessions.outgoing(cx, conn))
        else {
            cx.counters.peer_frames_lost += 1;
            return false;
        };
        let header = FrameHeader::new(kind, 0, control, payload_bytes);
        let head = outgoing.frame(cx.memory, header.payload_range().start);
        let (first, rest) = head.split_at_mut(FRAME_HEADER_BYTES);
        first.copy_from_slice(&header.encode());
        let (filled, padding) = rest.split_at_mut(control.len());
        filled.copy_from_slice(control);
        padding.fill(0);
        for &piece in payload {
            cx.memory.retain(piece.slot);
            outgoing.payload(cx.memory, piece);
        }
        cx.counters.peer_frames_out += 1;
        true
    }

    /// Whether the link's queue has space for a full replication frame.
    pub fn has_peer_room(&self, to: BrokerId, shard: ShardId) -> bool {
        let conn = self.links.conn_to((to, shard));
        let session = conn.and_then(|conn| self.sessions.get(conn));
        session.is_some_and(|session| {
            session.outgoing.pending_bytes() + REPLICATION_FRAME_BYTES <= PEER_SEND_BYTES_MAX
                && session.outgoing.send_count() < PEER_SENDS_MAX
        })
    }
}

impl Links {
    /// Sends a transaction message. The first message to a given shard is dropped, and only triggers dialing the link.
    pub fn send_commit_message(
        &mut self,
        cx: &mut Cx<'_>,
        sessions: &mut Sessions,
        to: PeerShard,
        message: &CommitMessage,
    ) {
        if self.demanded.insert(to) {
            self.invalidate_links();
        }
        LinkSender { links: self, sessions }.send_peer(
            cx,
            to.0,
            to.1,
            FrameKind::PeerTransaction,
            &message.encode(),
            &[],
        );
    }

    #[inline]
    pub fn sender<'a>(&'a self, connections: &'a mut Connections) -> LinkSender<'a> {
        LinkSender { sessions: connections.sessions_mut(), links: self }
    }
}
