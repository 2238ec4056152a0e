//! A session: the state of one connection, with its receive buffer ([`incoming`]), its send queue ([`outgoing`]), and
//! the counters that enforce its limits and timeouts. [`table`] holds all sessions of a shard.
//!
//! Invariant: a session knows frames and buffers. It knows nothing of topics, lanes or other sessions.

pub mod borrowed;
pub mod incoming;
pub mod outgoing;
pub mod table;

use borrowed::Borrowed;
use corelog_api::{Grants, RequestClass, Subject};
use corelog_base::account::Charge;
use corelog_base::io::connection::{Conn, ListenerName, RemoteAddr, Transport};
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::CLIENT_LABEL_BYTES_MAX;
use corelog_step::{Cx, LaneIndex};
use incoming::Incoming;
use outgoing::Outgoing;

use super::kafka::KafkaSession;
use super::login::SessionLogin;
use super::quotas::Meter;
use super::timeouts::Timeouts;
use super::turns::SessionWork;

/// Phase of the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Phase {
    /// Only a hello is accepted.
    BeforeHello,
    /// The first login is not complete, and only login messages are accepted. This phase occurs only on a broker with a
    /// cluster key.
    Authenticating,
    Open,
    /// `Effect::Close` was emitted. Received bytes are dropped until `Event::Closed`.
    Closing,
}

impl Phase {
    /// Whether the remote side is still unauthenticated. If so, its frames must be small and its time is limited.
    #[inline]
    pub(crate) fn is_before_login(self) -> bool {
        matches!(self, Self::BeforeHello | Self::Authenticating)
    }
}

/// The values from a client's hello that are needed again after the login.
#[derive(Clone, Copy, Debug, Default)]
pub struct Greeting {
    /// The protocol version of the connection.
    pub version: u16,
    /// Name of the connection that this one replaces, or 0 for none.
    pub replaces: u64,
}

/// Type of the remote side.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// A client, or a connection before its hello.
    Client,
    /// Inbound link: the remote broker sends messages, and this broker only answers the handshake.
    Peer { broker: BrokerId, shard: ShardId },
    /// Outbound link: this broker dialed and sends messages.
    Dialed { broker: BrokerId, shard: ShardId },
}

/// The buffer that the driver reads the connection's bytes into, according to the shard's last request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reading {
    /// The driver reads into the shared receive buffer until it is paused.
    Shared,
    /// The driver reads once into the session's own buffer.
    Own,
    /// The driver does not read.
    Paused,
}

/// Why a session cannot handle its next frame yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wait {
    /// Not waiting. The session handles frames as they arrive.
    No,
    /// The session used up its share of a step. Other sessions come first.
    Turn,
    /// A lane's log has no space.
    Lane(LaneIndex),
    /// The helper thread is inspecting the next batch, or that batch is parked in its lane.
    Inspection,
    /// The remote side has too many unread replies.
    Sends,
    /// A Kafka client's next request must wait for the results of its earlier ones.
    Results,
    /// The client exceeds a quota.
    Quota,
    /// The next request does not fit into the memory share of the client's account.
    Memory,
}

#[derive(Debug)]
pub struct Session {
    pub conn: Conn,
    pub peer: RemoteAddr,
    /// For an accepted connection, the identity that the TLS handshake proved. `Plain` for a connection that this
    /// broker dialed.
    pub transport: Transport,
    pub listener: ListenerName,
    pub role: Role,
    /// Whether the session counts against the connection limits. Only its [`table`] changes this.
    is_counted: bool,
    /// The client's subject, and the permissions that it has used.
    pub grants: Grants,
    /// The session's quota state. Present only while a quota limits the client.
    pub meter: Option<Box<Meter>>,
    /// Set if the quotas have not been looked up for the current client id. The lookup normally happens at the hello,
    /// but a Kafka client sends no hello.
    pub is_meter_outdated: bool,
    /// The Kafka-specific state. Present only if the client speaks Kafka's protocol.
    pub kafka: Option<Box<KafkaSession>>,
    pub phase: Phase,
    pub greeting: Greeting,
    pub login: SessionLogin,
    pub reading: Reading,
    pub wait: Wait,
    pub incoming: Incoming,
    pub outgoing: Outgoing,
    pub borrowed: Borrowed,
    /// Counts the connection against its account, once the account is known.
    pub slot: Option<Charge>,
    /// Whether the client has used a queue, in which case closing the connection may end leases.
    pub may_hold_leases: bool,
    pub work: SessionWork,
    pub bad_frames: BadFrames,
    pub open_requests: OpenRequests,
    pub timeouts: Timeouts,
    /// Whether the timers count ticks for this session. Only its [`table`] changes this.
    is_watched: bool,
    pub usage: Usage,
    /// Whether the session is listed as having frames to send at the end of the step.
    pub is_dirty: bool,
}

/// Number of requests that were dispatched and have no reply yet, per class.
#[derive(Debug, Default)]
pub struct OpenRequests([u32; RequestClass::ALL.len()]);

impl OpenRequests {
    /// Returns the new count for this class.
    #[inline]
    pub fn add(&mut self, class: RequestClass) -> usize {
        self.0[class as usize] += 1;
        self.0[class as usize] as usize
    }

    #[inline]
    pub fn remove(&mut self, class: RequestClass) {
        let count = &mut self.0[class as usize];
        *count = count.checked_sub(1).expect("a request gets only one reply");
    }

    pub fn has(&self, class: RequestClass) -> bool {
        self.0[class as usize] > 0
    }

    pub fn count(&self, class: RequestClass) -> u32 {
        self.0[class as usize]
    }

    pub fn total(&self) -> u32 {
        self.0.iter().sum()
    }
}

/// Counts of refused frames. If there are too many, the connection is closed.
#[derive(Debug, Default)]
pub struct BadFrames {
    /// Frames of unknown kinds or versions, and frames that violated a rule for their frame kind.
    pub unsupported: u32,
    pub malformed: u32,
}

/// The connection details that appear in the operator's client list.
#[derive(Debug, Default)]
pub struct Usage {
    pub opened_at: Monotonic,
    /// The name that the client supplied, truncated by [`label`].
    pub name: Box<str>,
    pub software: Box<str>,
    pub bytes_in: u64,
    pub bytes_out: u64,
}

/// Truncates client-supplied text to the length that a session keeps.
pub fn label(text: &str) -> Box<str> {
    text[..text.floor_char_boundary(CLIENT_LABEL_BYTES_MAX)].into()
}

impl Session {
    /// Records the name that a client gives itself. Without a login, that name determines its account.
    pub(crate) fn set_client_id(&mut self, client_id: &str) {
        self.usage.name = label(client_id);
        self.is_meter_outdated = true;
        if let Some(Subject::Unsecured(_)) = self.grants.subject() {
            self.grants =
                Grants::new(Subject::unsecured(self.peer.socket_address().ip(), client_id));
            self.follow_subject();
        }
    }

    pub fn new(cx: &Cx<'_>, conn: Conn, peer: RemoteAddr, transport: Transport) -> Self {
        Self {
            conn,
            peer,
            transport,
            listener: ListenerName::MAIN,
            role: Role::Client,
            is_counted: false,
            grants: Grants::default(),
            meter: None,
            is_meter_outdated: true,
            kafka: None,
            phase: Phase::BeforeHello,
            greeting: Greeting::default(),
            login: SessionLogin::default(),
            reading: Reading::Paused,
            wait: Wait::No,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
            borrowed: Borrowed::new(&cx.ledgers.borrowed),
            slot: None,
            may_hold_leases: false,
            work: SessionWork::default(),
            bad_frames: BadFrames::default(),
            open_requests: OpenRequests::default(),
            timeouts: Timeouts::default(),
            is_watched: false,
            usage: Usage { opened_at: cx.now.monotonic, ..Usage::default() },
            is_dirty: false,
        }
    }

    /// The session of a Kafka client, which sends no hello.
    pub(crate) fn for_kafka(
        cx: &Cx<'_>,
        conn: Conn,
        peer: RemoteAddr,
        transport: Transport,
    ) -> Self {
        Self {
            kafka: Some(Box::default()),
            phase: Phase::Open,
            ..Self::new(cx, conn, peer, transport)
        }
    }

    pub(crate) fn is_within_kafka_request(&self) -> bool {
        self.kafka.as_ref().is_some_and(|kafka| kafka.is_within_request())
    }

    /// Whether part of a frame or Kafka request has arrived and has not been consumed yet.
    pub(crate) fn is_within_frame(&self) -> bool {
        self.incoming.held_bytes() > 0 || self.incoming.skip > 0 || self.is_within_kafka_request()
    }

    /// Called when a frame has arrived in full. Restarts the stall timeout only if no replies are waiting to be sent.
    /// Otherwise a client that only sends pings could keep its unread replies in memory forever.
    #[inline]
    pub(crate) fn on_frame_complete(&mut self) {
        if !self.outgoing.has_sends() {
            self.timeouts.restart();
        }
    }

    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.phase == Phase::Closing
    }
}
