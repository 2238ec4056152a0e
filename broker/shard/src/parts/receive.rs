//! From received bytes to frames, and from frames to requests, for client and broker connections.
//!
//! Complete frames are handled in place, in the shared receive buffer. An incomplete frame moves to a buffer of the
//! session. A session that must wait is not read from, so the remote side feels TCP back-pressure.

use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_base::io::memory::Piece;
use corelog_base::limits::{
    FRAME_BYTES_HARD, FRAME_BYTES_PRE_HELLO, PEER_CONNECTIONS_RESERVED, RECEIVE_BYTES,
    REQUESTS_PER_SESSION_MAX, SEND_BYTES_MAX, SEND_BYTES_MAX_LOW_MEMORY, SESSION_QUANTUM_BYTES,
};
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::{FrameError, FrameHeader, FrameKind};
use corelog_protocol::message::{
    ClusterStatus, DeleteRecords, Fetch, GroupRequest, Health, Hello, Offsets, Operate,
    QueueRequest, SlowRequests, Space, Status, TopicAlter, TopicCreate, TopicDelete, TopicDescribe,
    TopicList,
};
use corelog_protocol::peer::PeerHello;
use corelog_protocol::produce::Produce;

use crate::admin::space::SpaceQuery;
use crate::admin::topics::LocalChange;
use crate::data::fetch::has_duplicates;
use crate::data::produce::{EXPIRED, KIND};
use crate::lanes::lane::ReplyTarget;
use crate::step::effect::Effect;
use crate::step::message::Refusal;
use crate::wire::replies::Requester;
use crate::wire::session::{Phase, Reading, Role, Session, Wait};
use crate::{Cx, Parts};

/// Result of handling a frame.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Flow {
    /// The frame is consumed: the request is answered or in flight.
    Done,
    /// The frame was not touched. It is handled again when the wait is over.
    Wait(Wait),
}

/// Why parsing stopped.
enum ParseEnd {
    /// All bytes are consumed.
    Empty,
    /// An incomplete frame is left. The number is its full size in bytes, as far as known.
    Partial(usize),
    Waiting(Wait),
    Closed,
}

/// Decodes the control part, or replies that it is malformed.
macro_rules! read {
    ($shard:ident, $cx:ident, $conn:ident, $header:ident, $type:ty, $control:expr) => {
        match <$type>::decode($control) {
            Ok(request) => request,
            Err(error) => return $shard.connections.on_malformed($cx, $conn, $header, error.reason),
        }
    };
}

impl Parts {
    pub(crate) fn on_opened(&mut self, cx: &mut Cx<'_>, conn: Conn, peer: RemoteAddr) {
        // Clients must not use up the connections that other brokers need. Hosts of brokers get a few more, until the
        // hello identifies the sender.
        let reserved = match self.connections.links.is_host_of_broker(cx, peer) {
            true => PEER_CONNECTIONS_RESERVED,
            false => 0,
        };
        // A few connections above the limit stay until their hello, whose answer tells the client the reason.
        let spare = (cx.config.connections_max / 16).clamp(2, 64);
        let is_full = self.connections.is_at_connection_limit(cx, peer, reserved + spare);
        if is_full {
            self.connections.report_connection_limit(cx, peer);
        }
        if is_full || self.lifecycle.is_stopping() {
            cx.counters.connections_refused += 1;
            cx.effects.push(Effect::Close { conn, after_sends: false });
            return;
        }
        cx.counters.connections_opened += 1;
        self.connections.sessions.insert(Session::new(conn, peer));
        self.connections.order_receive(cx, conn, None);
        self.connections.watch(conn);
    }

    pub(crate) fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let Some(mut session) = self.connections.sessions.remove(conn) else { return };
        cx.counters.connections_closed += 1;
        if !is_planted(Bug::SlotLeaked) {
            session.incoming.release(cx.memory);
        }
        session.outgoing.release(cx.memory);
        self.on_peer_closed(cx, conn, session.role);
        self.reads().abandon_requests(cx, session.fetches, session.fan_outs);
    }

    pub(crate) fn on_received(&mut self, cx: &mut Cx<'_>, conn: Conn, piece: Piece) {
        let Some(session) = self.connections.sessions.get_mut(conn) else { return };
        cx.counters.bytes_in += u64::from(piece.len);
        let now = cx.now.monotonic;
        let incoming = &mut session.incoming;
        if incoming.held_bytes() == 0 && incoming.skip == 0 {
            incoming.first_byte_at = now;
        }
        incoming.last_byte_at = now;
        incoming.last_bytes = piece.len as usize;
        session.timeouts.bytes_since_tick += u64::from(piece.len);
        if incoming.is_own(piece) {
            incoming.received_own(piece);
            session.reading = Reading::Paused;
        }
        if session.phase == Phase::Closing {
            return;
        }
        let own = session.incoming.is_own(piece);
        if session.wait != Wait::No {
            // The driver had read these bytes before it got the order to pause.
            if !own {
                session.incoming.hold(cx.memory, piece);
            }
            return;
        }
        session.credit = RECEIVE_BYTES as i64;
        if own {
            self.parse_held_frames(cx, conn);
        } else if session.incoming.held_bytes() > 0 {
            session.incoming.hold(cx.memory, piece);
            self.parse_held_frames(cx, conn);
        } else {
            let (used, stop) = self.parse_frames(cx, conn, piece);
            let rest = piece.len as usize - used;
            if let Some(session) = self.connections.sessions.get_mut(conn)
                && rest > 0
                && session.phase != Phase::Closing
            {
                let start = piece.start as usize + used;
                session.incoming.hold(cx.memory, Piece::new(piece.slot, start, rest));
            }
            self.after_parse(cx, conn, stop);
        }
    }

    /// Continues with the bytes in the session's own buffer.
    pub(crate) fn parse_held_frames(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let Some(session) = self.connections.sessions.get(conn) else { return };
        let Some(piece) = session.incoming.held() else {
            return self.after_parse(cx, conn, ParseEnd::Empty);
        };
        let (used, stop) = self.parse_frames(cx, conn, piece);
        if let Some(session) = self.connections.sessions.get_mut(conn) {
            session.incoming.use_up(cx.memory, used);
        }
        self.after_parse(cx, conn, stop);
    }

    /// Handles frames from the start of `piece` until one has to wait or is incomplete. Returns the number of bytes
    /// consumed.
    fn parse_frames(&mut self, cx: &mut Cx<'_>, conn: Conn, piece: Piece) -> (usize, ParseEnd) {
        let len = piece.len as usize;
        let mut used = 0;
        loop {
            let is_roomy = cx.can_hold(0);
            let Some(session) = self.connections.sessions.answerable(conn) else {
                return (used, ParseEnd::Closed);
            };
            if session.incoming.skip > 0 {
                let skipped = session.incoming.skip.min((len - used) as u64);
                session.incoming.skip -= skipped;
                used += skipped as usize;
            }
            if used == len {
                return (used, ParseEnd::Empty);
            }
            if session.credit <= 0 {
                return (used, ParseEnd::Waiting(Wait::Turn));
            }
            // When memory is short, a client that does not read its replies gets no more of them.
            let pending_max = if is_roomy { SEND_BYTES_MAX } else { SEND_BYTES_MAX_LOW_MEMORY };
            if session.outgoing.pending_bytes() > pending_max {
                return (used, ParseEnd::Waiting(Wait::Sends));
            }
            let role = session.role;
            let cap = match (session.phase, role) {
                (Phase::BeforeHello, _) | (_, Role::Dialed { .. }) => FRAME_BYTES_PRE_HELLO,
                (_, Role::Client) => cx.config.frame_bytes_max,
                (_, Role::Peer { .. }) => FRAME_BYTES_HARD,
            };
            let frame = Piece::new(piece.slot, piece.start as usize + used, len - used);
            let bytes = cx.memory.piece(frame);
            let header = match FrameHeader::decode(bytes, cap as u32) {
                Ok(header) => header,
                Err(FrameError::Incomplete { need, .. }) => {
                    return (used, ParseEnd::Partial(need as usize));
                }
                Err(error) => {
                    used += self.connections.on_bad_frame(cx, conn, error, len - used);
                    continue;
                }
            };
            let frame_bytes = header.frame_bytes();
            if frame_bytes > len - used {
                let granted = session.incoming.grant(len - used, frame_bytes);
                // Brokers are exempt: there are few of them, and their messages may be the ones that free memory.
                if role == Role::Client && !cx.can_hold(granted) {
                    // There is no memory for the whole frame: refuses the request now and drops the rest of the frame.
                    let session =
                        self.connections.sessions.answerable(conn).expect("looked up above");
                    session.incoming.skip = (frame_bytes - (len - used)) as u64;
                    if header.kind == FrameKind::Produce {
                        self.recorder.on_memory_refusal(cx, None, header.payload_len);
                    }
                    self.connections.refuse_overloaded(cx, conn, &header);
                    return (len, ParseEnd::Empty);
                }
                return (used, ParseEnd::Partial(frame_bytes));
            }
            if let Err(error) = header.control(bytes) {
                used += self.connections.on_bad_frame(cx, conn, error, len - used);
                continue;
            }
            session.incoming.frame_is_whole(frame_bytes);
            let frame = Piece { len: frame_bytes as u32, ..frame };
            let inflated_before = self.keys.inflated_bytes;
            match self.on_frame(cx, conn, &header, frame) {
                Flow::Done => {
                    cx.counters.frames_in += 1;
                    used += frame_bytes;
                    if let Some(session) = self.connections.sessions.get_mut(conn) {
                        let inflated = self.keys.inflated_bytes - inflated_before;
                        session.credit -= frame_bytes as i64 + inflated;
                        session.timeouts.ticks_frame = 0;
                        session.incoming.first_byte_at = session.incoming.last_byte_at;
                    }
                }
                Flow::Wait(wait) => return (used, ParseEnd::Waiting(wait)),
            }
        }
    }

    /// Orders the next read, or pauses the connection.
    fn after_parse(&mut self, cx: &mut Cx<'_>, conn: Conn, stop: ParseEnd) {
        let is_roomy = cx.can_hold(cx.config.memory_bytes / 4);
        let Some(session) = self.connections.sessions.answerable(conn) else { return };
        match stop {
            ParseEnd::Closed => {}
            ParseEnd::Empty => {
                session.wait = Wait::No;
                self.connections.order_receive(cx, conn, None);
                let session = self.connections.sessions.get(conn).expect("looked up above");
                if session.incoming.skip > 0 {
                    self.connections.watch(conn);
                }
            }
            ParseEnd::Partial(frame_bytes) => {
                session.wait = Wait::No;
                let target = session.incoming.target(cx.memory, frame_bytes, is_roomy);
                self.connections.order_receive(cx, conn, Some(target));
                self.connections.watch(conn);
            }
            ParseEnd::Waiting(wait) => {
                session.wait = wait;
                session.timeouts.ticks_frame = 0;
                if session.reading == Reading::Shared {
                    session.reading = Reading::Paused;
                    cx.effects.push(Effect::Pause { conn });
                }
                match wait {
                    Wait::Turn => self.connections.ready.push_back(conn),
                    Wait::Lane(lane) => self.lanes[usize::from(lane)].waiting.conns.push_back(conn),
                    Wait::No | Wait::Sends => {}
                }
            }
        }
    }

    /// Continues sessions and forwarded batches that wait for their turn or for space in a lane. In order, each with a
    /// bounded share, until the step has touched enough bytes.
    pub(crate) fn resume_waiting(&mut self, cx: &mut Cx<'_>) {
        let mut left = RECEIVE_BYTES as i64;
        for lane in 0..self.lanes.len() {
            while left > 0 && self.lanes[lane].can_serve_waiting() {
                // Local and forwarded batches alternate. Otherwise a busy client at the wrong shard would block all
                // local ones.
                let target = &mut self.lanes[lane];
                let is_turn = target.waiting.conns.is_empty() || !target.waiting.last_was_forwarded;
                target.waiting.last_was_forwarded =
                    target.waiting.forwarded.front().is_some() && is_turn;
                if target.waiting.last_was_forwarded {
                    left -= self.produce().append_next_forwarded(cx, lane);
                    continue;
                }
                let Some(conn) = self.lanes[lane].waiting.conns.pop_front() else { break };
                let (touched, has_moved) = self.resume(cx, conn, Wait::Lane(lane as u16));
                left -= touched;
                // The log had no space after all: the connection stays first in the queue.
                let waiting = &mut self.lanes[lane].waiting.conns;
                if !has_moved && waiting.back() == Some(&conn) {
                    waiting.rotate_right(1);
                }
            }
        }
        for _ in 0..self.connections.ready.len() {
            if left <= 0 {
                break;
            }
            let Some(conn) = self.connections.ready.pop_front() else { break };
            left -= self.resume(cx, conn, Wait::Turn).0;
        }
    }

    /// Continues a session with its share of bytes, if it still waits for `wait`. Returns the bytes touched, and
    /// whether a frame was consumed.
    pub(crate) fn resume(&mut self, cx: &mut Cx<'_>, conn: Conn, wait: Wait) -> (i64, bool) {
        let Some(session) = self.connections.sessions.answerable(conn) else { return (0, false) };
        if session.wait != wait {
            return (0, false);
        }
        // Deficit round robin: a frame larger than the share is paid back in later rounds.
        session.credit = session.credit.min(0) + SESSION_QUANTUM_BYTES as i64;
        if session.credit <= 0 {
            self.connections.ready.push_back(conn);
            session.wait = Wait::Turn;
            return (1, false);
        }
        session.wait = Wait::No;
        let before = session.incoming.held_bytes();
        let inflated_before = self.keys.inflated_bytes;
        self.parse_held_frames(cx, conn);
        let inflated = self.keys.inflated_bytes - inflated_before;
        let after =
            self.connections.sessions.get(conn).map_or(0, |session| session.incoming.held_bytes());
        // Reports at least 1 byte, so that a long list of sessions without progress ends the step, too.
        (before.saturating_sub(after).max(1) as i64 + inflated, after < before)
    }

    /// Handles a complete frame whose control part matches its checksum.
    pub(crate) fn on_frame(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        frame: Piece,
    ) -> Flow {
        let Some(session) = self.connections.sessions.answerable(conn) else { return Flow::Done };
        let role = session.role;
        if role != Role::Client {
            return self.on_frame_of_peer(cx, conn, role, header, frame);
        }
        let is_open = session.phase == Phase::Open;
        let requests = session.requests;
        let bytes = cx.memory.piece(frame);
        let control = &bytes[header.control_range()];
        if matches!(header.kind, FrameKind::Produce | FrameKind::ProduceQuery) && is_open {
            let produce = read!(self, cx, conn, header, Produce, control);
            return self.produce().on_produce(cx, conn, header, produce, frame);
        }
        if header.kind == FrameKind::PeerHello && !is_open && header.payload_len == 0 {
            let hello = read!(self, cx, conn, header, PeerHello, control);
            return self.on_peer_hello(cx, conn, header, &hello);
        }
        if (header.kind == FrameKind::Hello) == is_open {
            return self.on_frame_in_wrong_phase(cx, conn, header, is_open);
        }
        if header.kind.is_between_brokers() {
            // Only brokers send these kinds, and only after a broker handshake.
            cx.counters.frames_unsupported += 1;
            self.connections.refuse_unsupported(
                cx,
                conn,
                header.correlation,
                header.kind.to_wire(),
            );
            return Flow::Done;
        }
        if header.payload_len > 0 {
            return self.connections.on_malformed(cx, conn, header, "unexpected payload");
        }
        let origin = ReplyTarget::Conn { conn, correlation: header.correlation };
        let may_wait = requests < REQUESTS_PER_SESSION_MAX;
        if let Some(refusal) = crate::admin::freshness::stale_view_refusal(
            self.controller.as_ref(),
            cx,
            header.kind,
            control,
        ) {
            self.connections.refuse(cx, origin, header.kind.to_wire(), refusal);
            return Flow::Done;
        }
        match header.kind {
            FrameKind::Hello => {
                let hello = read!(self, cx, conn, header, Hello, control);
                return self.connections.on_hello(cx, conn, header, &hello);
            }
            FrameKind::Ping if control.is_empty() => {
                self.connections.pong(cx, conn, header.correlation)
            }
            FrameKind::Ping => {
                return self.connections.on_malformed(cx, conn, header, "ping: length of control");
            }
            FrameKind::Health => {
                let Health = read!(self, cx, conn, header, Health, control);
                self.health.on_request(cx, &mut self.connections, conn, header.correlation);
            }
            FrameKind::TopicList => {
                let list = read!(self, cx, conn, header, TopicList, control);
                self.admin().on_topic_list(cx, conn, header.correlation, &list);
            }
            FrameKind::TopicDescribe => {
                let describe = read!(self, cx, conn, header, TopicDescribe, control);
                let is_leading = self.is_leading_metadata();
                self.admin().on_topic_describe(cx, conn, header.correlation, &describe, is_leading);
                self.apply_local_change(
                    cx,
                    crate::hosted::groups::topic_on_demand(cx.view, &describe.name),
                );
            }
            _ if self.lifecycle.is_stopping() => {
                self.connections.refuse(
                    cx,
                    origin,
                    header.kind.to_wire(),
                    crate::wire::replies::STOPPING,
                );
            }
            _ if cx.view.is_self_removed() => {
                self.connections.refuse(cx, origin, header.kind.to_wire(), crate::cluster::REMOVED);
            }
            _ if !may_wait => self.connections.refuse_overloaded(cx, conn, header),
            FrameKind::Fetch => {
                let fetch = read!(self, cx, conn, header, Fetch, control);
                if has_duplicates(&fetch) {
                    return self.connections.on_malformed(cx, conn, header, "duplicate partition");
                }
                self.reads().on_fetch_request(cx, conn, header, fetch);
            }
            FrameKind::Offsets => {
                let offsets = read!(self, cx, conn, header, Offsets, control);
                self.reads().on_offsets_request(cx, conn, header, offsets.partitions);
            }
            FrameKind::TopicCreate => {
                let create = read!(self, cx, conn, header, TopicCreate, control);
                let change = self.admin().on_topic_create(cx, conn, header.correlation, create);
                self.apply_local_change(cx, change);
            }
            FrameKind::TopicDelete => {
                let delete = read!(self, cx, conn, header, TopicDelete, control);
                let change = self.admin().on_topic_delete(cx, conn, header.correlation, delete);
                self.apply_local_change(cx, change);
            }
            FrameKind::TopicAlter => {
                let alter = read!(self, cx, conn, header, TopicAlter, control);
                let change = self.admin().on_topic_alter(cx, conn, header.correlation, alter);
                self.apply_local_change(cx, change);
            }
            FrameKind::DeleteRecords => {
                let request = read!(self, cx, conn, header, DeleteRecords, control);
                self.deletions().on_request(cx, conn, header.correlation, request);
            }
            FrameKind::Space => {
                let request = read!(self, cx, conn, header, Space, control);
                let query = SpaceQuery::new(cx, request);
                let own = self.space.on_query(cx, &mut self.lanes, &query);
                self.reads().fan_out_space(cx, conn, header.correlation, &query, own);
            }
            FrameKind::Status => {
                let status = read!(self, cx, conn, header, Status, control);
                let counters = self.counters();
                let selection = counters.select(cx, &status.prefix);
                let own = counters.values(cx);
                self.reads().fan_out_status(cx, conn, header.correlation, selection, own);
            }
            FrameKind::SlowRequests => {
                let query = read!(self, cx, conn, header, SlowRequests, control);
                let own = self.recorder.slowest(cx, &query);
                self.reads().fan_out_slow_requests(cx, conn, header.correlation, &query, own);
            }
            FrameKind::ClusterStatus => {
                let ClusterStatus = read!(self, cx, conn, header, ClusterStatus, control);
                let reply_to = self.admin().on_cluster_status(cx, conn, header.correlation);
                if let Some(reply_to) = reply_to {
                    self.on_cluster_status_request(cx, reply_to);
                }
            }
            FrameKind::Operate => {
                let operate = read!(self, cx, conn, header, Operate, control);
                let change = self.admin().on_operate(cx, conn, header.correlation, operate);
                self.apply_local_change(cx, change);
            }
            FrameKind::GroupHeartbeat
            | FrameKind::GroupCommit
            | FrameKind::GroupReset
            | FrameKind::GroupDelete
            | FrameKind::GroupOffsets
            | FrameKind::GroupDescribe
            | FrameKind::GroupList => {
                let from = Requester { conn, correlation: header.correlation, kind: header.kind };
                match GroupRequest::decode(header.kind, control) {
                    Ok(request) => self.groups().on_request(cx, from, request),
                    Err(error) => {
                        return self.connections.on_malformed(cx, conn, header, error.reason);
                    }
                }
            }
            FrameKind::QueueFetch
            | FrameKind::QueueWatch
            | FrameKind::QueueConfigure
            | FrameKind::QueueDelete
            | FrameKind::QueueDescribe => {
                let from = Requester { conn, correlation: header.correlation, kind: header.kind };
                match QueueRequest::decode(header.kind, control) {
                    Ok(request) => self.queues().on_request(cx, from, request),
                    Err(error) => {
                        return self.connections.on_malformed(cx, conn, header, error.reason);
                    }
                }
            }
            // Replies are never sent to a broker by a client.
            FrameKind::HelloReply
            | FrameKind::Error
            | FrameKind::Produce
            | FrameKind::ProduceAck
            | FrameKind::ProduceQuery
            | FrameKind::Pong
            | FrameKind::FetchReply
            | FrameKind::OffsetsReply
            | FrameKind::TopicCreateReply
            | FrameKind::TopicListReply
            | FrameKind::TopicDescribeReply
            | FrameKind::TopicDeleteReply
            | FrameKind::TopicAlterReply
            | FrameKind::DeleteRecordsReply
            | FrameKind::SpaceReply
            | FrameKind::StatusReply
            | FrameKind::SlowRequestsReply
            | FrameKind::ClusterStatusReply
            | FrameKind::OperateReply
            | FrameKind::HealthReply
            | FrameKind::GroupHeartbeatReply
            | FrameKind::GroupChanged
            | FrameKind::GroupOffsetsReply
            | FrameKind::GroupDescribeReply
            | FrameKind::GroupListReply
            | FrameKind::QueueFetchReply
            | FrameKind::QueueDescribeReply
            | FrameKind::PeerHello
            | FrameKind::PeerHelloReply
            | FrameKind::PeerMetadata
            | FrameKind::PeerLane
            | FrameKind::PeerFence
            | FrameKind::PeerChange
            | FrameKind::PeerChangeReply
            | FrameKind::PeerSurvey
            | FrameKind::PeerHealth
            | FrameKind::PeerSurveyReply => {
                return self.connections.on_malformed(
                    cx,
                    conn,
                    header,
                    "a reply instead of a request",
                );
            }
        }
        Flow::Done
    }

    fn apply_local_change(&mut self, cx: &mut Cx<'_>, change: Option<LocalChange>) {
        if let Some((reply_to, change)) = change {
            self.on_change(cx, reply_to, change);
        }
    }

    /// A request before hello, or a second hello.
    fn on_frame_in_wrong_phase(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        is_open: bool,
    ) -> Flow {
        if is_open {
            return self.connections.on_malformed(cx, conn, header, "a second hello");
        }
        let refusal = Refusal::new(
            ErrorCode::HelloRequired,
            "the first request of a connection must be a hello",
        );
        self.connections.refuse_conn(cx, conn, header.correlation, header.kind.to_wire(), refusal);
        self.connections.close(cx, conn, true);
        Flow::Done
    }

    /// Refuses batches whose deadline passed while they waited for space.
    pub(crate) fn expire_waiting(&mut self, cx: &mut Cx<'_>, lane: usize) {
        if !self.lanes[lane].is_busy {
            return;
        }
        for _ in 0..self.lanes[lane].waiting.conns.len() {
            let Some(conn) = self.lanes[lane].waiting.conns.pop_front() else { break };
            // The lane is still busy: the connection waits again at the end of the queue, unless its deadline has
            // passed.
            self.resume(cx, conn, Wait::Lane(lane as u16));
        }
        let now = cx.now.monotonic;
        for _ in 0..self.lanes[lane].waiting.forwarded.len() {
            let Some(adopted) = self.lanes[lane].waiting.forwarded.pop_front() else { break };
            if now <= adopted.deadline() {
                self.lanes[lane].waiting.forwarded.push_back(adopted);
                continue;
            }
            cx.counters.requests_expired += 1;
            cx.memory.release(adopted.batch.slot);
            self.connections.refuse(cx, adopted.origin, KIND, EXPIRED);
        }
    }
}
