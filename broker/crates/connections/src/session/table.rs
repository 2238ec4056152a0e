//! All of a shard's sessions, indexed by the driver's connection index. Also counts the clients from each IP address.
//!
//! [`Sessions`] issues the reads, sends and closes on the sessions' sockets. It never makes decisions about requests.

use std::collections::BTreeMap;

use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::memory::Piece;
use corelog_base::limits::SEND_BYTES_MAX;
use corelog_protocol::message::{AnyMessage, Encoder, Message};
use corelog_step::Cx;
use corelog_step::effect::Effect;
use corelog_step::turns::{Demand, Turn, Turns};

use super::outgoing::Outgoing;
use super::{Phase, Reading, Role, Session, Wait};

#[derive(Debug, Default)]
pub struct Sessions {
    slots: Vec<Option<Box<Session>>>,
    count: u32,
    /// Sessions that count against the connection limits: see [`Self::count_as_client`].
    clients: u32,
    by_address: BTreeMap<[u8; 16], u32>,
    /// Connections that wait for their turn.
    ready: Turns<Conn>,
    /// Connections with frames to send at the end of the step.
    dirty: Vec<Conn>,
    /// Connections whose timeout counters must advance on each tick.
    watched: Vec<Conn>,
    /// Connections that began to close in this step while they had open requests. They may stay open until their last
    /// sends complete.
    leaving: Vec<Conn>,
    /// The encoder is reused for each message, so that encoding allocates nothing.
    encoder: Encoder,
}

impl Sessions {
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Number of client sessions. Connection limits do not apply to brokers.
    pub(crate) fn client_count(&self) -> u32 {
        self.clients
    }

    pub(crate) fn count_from(&self, peer: RemoteAddr) -> u32 {
        self.by_address.get(&peer.address).copied().unwrap_or(0)
    }

    /// # Panics
    /// If the driver has given the index to two connections at once.
    pub(crate) fn insert(&mut self, session: Session) {
        let at = session.conn.index as usize;
        if self.slots.len() <= at {
            self.slots.resize_with(at + 1, || None);
        }
        assert!(self.slots[at].is_none(), "{:?} is in use", session.conn);
        self.count += 1;
        self.slots[at] = Some(Box::new(session));
    }

    /// Counts a session against the connection limits from now on. With a cluster key, a session is counted only after
    /// its login, so that unauthenticated clients cannot take users' connection slots.
    pub(crate) fn count_as_client(&mut self, conn: Conn) {
        let Some(session) = self.get_mut(conn).filter(|session| !session.is_counted) else {
            return;
        };
        session.is_counted = true;
        let address = session.peer.address;
        self.clients += 1;
        *self.by_address.entry(address).or_insert(0) += 1;
    }

    pub(crate) fn remove(&mut self, conn: Conn) -> Option<Box<Session>> {
        self.get(conn)?;
        let session = self.slots[conn.index as usize].take()?;
        self.count -= 1;
        if session.is_counted {
            self.forget_client(session.peer);
        }
        Some(session)
    }

    /// Marks a session as belonging to another broker, so that the client limits do not apply to it.
    pub(crate) fn set_role(&mut self, conn: Conn, role: Role) {
        let Some(session) = self.get_mut(conn) else { return };
        session.role = role;
        let peer = session.peer;
        if role != Role::Client && std::mem::take(&mut session.is_counted) {
            self.forget_client(peer);
        }
    }

    fn forget_client(&mut self, peer: RemoteAddr) {
        self.clients -= 1;
        let count = self.by_address.get_mut(&peer.address).expect("counted when it came");
        *count -= 1;
        if *count == 0 {
            self.by_address.remove(&peer.address);
        }
    }

    /// The session of this connection. `None` if the connection is closed, even if a new connection has the same index.
    #[inline]
    pub(crate) fn get(&self, conn: Conn) -> Option<&Session> {
        find(&self.slots, conn)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, conn: Conn) -> Option<&mut Session> {
        find_mut(&mut self.slots, conn)
    }

    /// All connection indexes in use are below this number.
    pub(crate) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// The session that has this connection index now.
    pub(crate) fn at_index(&self, index: usize) -> Option<&Session> {
        self.slots.get(index)?.as_deref()
    }

    /// The session, unless it is closing.
    #[inline]
    pub(crate) fn answerable(&mut self, conn: Conn) -> Option<&mut Session> {
        self.get_mut(conn).filter(|session| session.phase != Phase::Closing)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Session> {
        self.slots.iter().flatten().map(|session| &**session)
    }
}

/// Reads, sends, turns and ticks.
impl Sessions {
    pub(crate) fn set_phase(&mut self, conn: Conn, phase: Phase) {
        if let Some(session) = self.answerable(conn) {
            session.phase = phase;
        }
    }

    pub(crate) fn request_receive(&mut self, cx: &mut Cx<'_>, conn: Conn, target: Option<Piece>) {
        let Some(session) = self.answerable(conn) else { return };
        let reading = if target.is_some() { Reading::Own } else { Reading::Shared };
        if reading == Reading::Shared && session.reading == Reading::Shared {
            return;
        }
        session.reading = reading;
        cx.effects.push(Effect::Receive { conn, target });
    }

    /// Returns a connection's send queue, so that the caller can add a frame. The frame is sent at the end of the step.
    /// Returns `None` if the connection is closing.
    #[inline]
    pub(crate) fn outgoing(&mut self, cx: &mut Cx<'_>, conn: Conn) -> Option<&mut Outgoing> {
        let session = find_mut(&mut self.slots, conn).filter(|session| !session.is_closing())?;
        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty.push(conn);
        }
        cx.counters.frames_out += 1;
        Some(&mut session.outgoing)
    }

    /// Sends a complete frame.
    pub(crate) fn send_bytes(&mut self, cx: &mut Cx<'_>, conn: Conn, frame: &[u8]) {
        if let Some(outgoing) = self.outgoing(cx, conn) {
            outgoing.copy_in(cx.memory, frame);
        }
    }

    /// Sends a message that has no payload.
    pub(crate) fn send_message(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: &impl Message,
    ) {
        self.send_with_payload(cx, conn, correlation, message.as_any(), Vec::new());
    }

    /// Sends a message with its payload. Takes over the references of the payload's pieces.
    pub(crate) fn send_with_payload(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        message: AnyMessage<'_>,
        pieces: Vec<Piece>,
    ) {
        // Take the encoder out temporarily, because the send queue borrows all sessions.
        let mut encoder = std::mem::take(&mut self.encoder);
        match self.outgoing(cx, conn) {
            Some(outgoing) => {
                let bytes = encoder.encode_any(message, correlation);
                outgoing.frame(cx.memory, bytes.len()).copy_from_slice(bytes);
                pieces.into_iter().for_each(|piece| outgoing.payload(cx.memory, piece));
            }
            None => cx.memory.release_all(pieces),
        }
        self.encoder = encoder;
    }

    pub fn flush_dirty(&mut self, cx: &mut Cx<'_>) {
        let mut dirty: Vec<Conn> = std::mem::take(&mut self.dirty);
        for &conn in &dirty {
            let Some(session) = self.get_mut(conn) else { continue };
            session.is_dirty = false;
            let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
            if bytes > 0 {
                session.recount_requests();
                session.usage.bytes_out += bytes as u64;
                cx.counters.bytes_out += bytes as u64;
                cx.counters.sends += 1;
                self.watch(conn);
            }
        }
        dirty.clear();
        self.dirty = dirty;
    }

    pub fn on_sent(&mut self, conn: Conn) {
        let Some(session) = self.get_mut(conn) else { return };
        session.outgoing.sent();
        session.recount_requests();
        session.timeouts.restart();
        if session.wait == Wait::Sends && session.outgoing.pending_bytes() <= SEND_BYTES_MAX / 2 {
            session.wait = Wait::Turn;
            self.ready.push_back(conn);
        }
    }

    pub fn on_progressed(&mut self, conn: Conn) {
        if let Some(session) = self.get_mut(conn) {
            session.timeouts.on_progress(1);
        }
    }

    /// The demand of the connections that wait for their turn.
    #[inline]
    pub fn demand(&self) -> Demand {
        self.ready.demand()
    }

    /// Takes the next connection to be served.
    pub fn begin_turn(&mut self, cx: &mut Cx<'_>) -> Option<(Turn, Conn)> {
        self.ready.begin(cx, |conn| find(&self.slots, *conn).map(Session::paying_account))
    }

    pub fn end_turn(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        self.ready.end(cx, turn);
    }

    /// Counts ticks for this connection for as long as any of its timeouts is running.
    pub(crate) fn watch(&mut self, conn: Conn) {
        if let Some(session) = self.get_mut(conn)
            && !session.is_watched
        {
            session.is_watched = true;
            self.watched.push(conn);
        }
    }

    /// Requests that the connection be closed. The session and its buffers stay until `Event::Closed`.
    pub fn close(&mut self, cx: &mut Cx<'_>, conn: Conn, after_sends: bool) {
        let Some(session) = self.answerable(conn) else { return };
        // Replies written in this step are sent before the close.
        let bytes = session.outgoing.flush(cx.memory, cx.effects, conn);
        session.phase = Phase::Closing;
        session.wait = Wait::No;
        session.timeouts.restart();
        cx.counters.bytes_out += bytes as u64;
        cx.counters.sends += u64::from(bytes > 0);
        cx.effects.push(Effect::Close { conn, after_sends });
        if after_sends {
            let has_requests = session.open_requests.total() > 0;
            self.leaving.extend(has_requests.then_some(conn));
            self.watch(conn);
        }
    }

    /// Takes a closing connection whose reads have to be canceled.
    #[inline]
    pub fn take_leaving(&mut self) -> Option<Conn> {
        self.leaving.pop()
    }

    pub fn contains(&self, conn: Conn) -> bool {
        self.get(conn).is_some()
    }

    pub(crate) fn close_where(&mut self, cx: &mut Cx<'_>, is_chosen: impl Fn(Role) -> bool) {
        let chosen = self.iter().filter(|session| is_chosen(session.role));
        for conn in chosen.map(|session| session.conn).collect::<Vec<_>>() {
            self.close(cx, conn, true);
        }
    }

    /// Queues a connection whose session has just begun to wait with [`Wait::Turn`].
    #[inline]
    pub(crate) fn queue_turn(&mut self, conn: Conn) {
        self.ready.push_back(conn);
    }

    /// Whether any connection has a running timeout.
    #[inline]
    pub(crate) fn wants_ticks(&self) -> bool {
        !self.watched.is_empty()
    }

    /// Calls `tick` for each watched connection. If `tick` returns false, stops watching that connection.
    pub(crate) fn tick_watched(&mut self, mut tick: impl FnMut(&mut Self, Conn) -> bool) {
        let mut watched = std::mem::take(&mut self.watched);
        watched.retain(|&conn| {
            let stays = tick(self, conn);
            if !stays && let Some(session) = self.get_mut(conn) {
                session.is_watched = false;
            }
            stays
        });
        // Closing a connection may have added other connections to the watch list.
        watched.append(&mut self.watched);
        self.watched = watched;
    }
}

#[inline]
fn find(slots: &[Option<Box<Session>>], conn: Conn) -> Option<&Session> {
    let session = slots.get(conn.index as usize)?.as_deref()?;
    (session.conn == conn).then_some(session)
}

#[inline]
fn find_mut(slots: &mut [Option<Box<Session>>], conn: Conn) -> Option<&mut Session> {
    let session = slots.get_mut(conn.index as usize)?.as_deref_mut()?;
    (session.conn == conn).then_some(session)
}
