//! Hello: the first request of a client connection. Checks protocol version and cluster, starts the login if the
//! broker has a cluster key, and enforces connection limits.

use corelog_api::refusal::REMOVED;
use corelog_api::{Refusal, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_base::limits::RETRY_AFTER_MS;
use corelog_protocol::ErrorCode;
use corelog_protocol::message::{ErrorReply, Hello, HelloReply};
use corelog_step::Cx;
use corelog_step::config::ShardConfig;

use super::connection_slots::{ConnectionSlots, is_at_connection_limit};
use super::native::encode::{refuse_and_close, refuse_unsupported, send_error};
use super::quotas::Quotas;
use super::session::table::Sessions;
use crate::session::{Greeting, Phase, Role, Session, Wait, label};

const SOFTWARE: &str = concat!("corelogd ", env!("CARGO_PKG_VERSION"));

/// Checks that the client has reached the cluster and the broker that its offsets and partition ids belong to.
fn check_destination(cx: &Cx<'_>, hello: &Hello) -> Result<(), Refusal> {
    let state = cx.view.state();
    let has_metadata = !state.lanes().is_empty();
    if has_metadata && hello.founding.is_some_and(|founding| founding != state.founding()) {
        return Err(Refusal::new(
            ErrorCode::WrongCluster,
            "this is a new cluster, without the records that this client has seen: restart the client",
        ));
    }

    // A client that knew another incarnation of this broker may hold offsets that never existed here.
    let is_stranger = hello.cluster.is_some_and(|cluster| cluster != cx.config.cluster)
        || hello.incarnation.is_some_and(|incarnation| incarnation != cx.config.incarnation);
    if is_stranger {
        return Err(Refusal::new(
            ErrorCode::WrongCluster,
            "the cluster id or the incarnation differs: look up the topics again",
        ));
    }

    // An empty broker may be about to found a new cluster, and the connection would outlast that.
    if !has_metadata && hello.founding.is_some() {
        return Err(Refusal::new(ErrorCode::Recovering, "the broker has no metadata yet"));
    }
    Ok(())
}

/// The refusal for a hello that tries to replace a slow but live connection. This refusal carries no retry time, so
/// clients can distinguish it from the refusal for a connection limit.
const ONLY_SLOW: Refusal =
    Refusal::new(ErrorCode::Overloaded, "the connection to be replaced is slow, not dead: keep it");

/// A partial frame counts as still arriving for this long after its latest bytes, plus the time that the frame has
/// taken so far. The allowance grows because a slow link pauses for a long time during retransmissions and between TLS
/// records, and a new connection would have to start the frame over.
const ARRIVING: Nanos = Nanos::from_millis(500);
/// Cap on the added time, so that a dead connection is replaced well within a client's delivery timeout.
const SLOW_PAUSE_MAX: Nanos = Nanos::from_secs(10);

/// The bits of a connection's name that hold its index.
const INDEX_MASK: u64 = (1 << 24) - 1;

/// The name by which a client knows its connection. Never 0. Any client with the same principal can close the
/// connection if it knows the name, so the bits above the index are derived from the shard's secret.
fn name_of(config: &ShardConfig, conn: Conn) -> u64 {
    let [b0, b1, b2, b3, b4, b5, b6, b7, ..] = config.secret.derive(&[
        b"connection",
        &config.life.to_le_bytes(),
        &config.broker.0.to_le_bytes(),
        &config.shard.0.to_le_bytes(),
        &conn.index.to_le_bytes(),
        &conn.generation.to_le_bytes(),
    ]);
    let hash = u64::from_le_bytes([b0, b1, b2, b3, b4, b5, b6, b7]);
    (hash & !INDEX_MASK).max(INDEX_MASK + 1) | u64::from(conn.index)
}

/// Called when a ping on this connection has gone unanswered. Returns true if the connection is merely slow rather than
/// dead. That is the case if the batch before the ping is waiting for the disk or a quota, or is still arriving.
/// Replacing the connection would only make the client send the same bytes again.
fn is_only_slow(cx: &Cx<'_>, session: &Session) -> bool {
    let incoming = &session.incoming;
    let slow_pause = (incoming.last_byte_at - incoming.first_byte_at).min(SLOW_PAUSE_MAX);
    let is_arriving = incoming.held_bytes() > 0
        && cx.now.monotonic < incoming.last_byte_at + ARRIVING + slow_pause;
    is_arriving
        || matches!(
            session.wait,
            Wait::Lane(_) | Wait::Inspection | Wait::Turn | Wait::Quota | Wait::Memory
        )
}

/// Answers hellos.
pub(super) struct Greeter<'a> {
    pub(super) sessions: &'a mut Sessions,
    pub(super) slots: &'a mut ConnectionSlots,
    pub(super) quotas: &'a mut Quotas,
}

impl Greeter<'_> {
    /// Checks a hello, and records what it says about the client. Returns false if the client was refused and the
    /// connection closed.
    pub(super) fn accept_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        hello: &Hello,
    ) -> bool {
        let Some(version) = hello.common_version() else {
            refuse_unsupported(cx, self.sessions, conn, ticket);
            self.sessions.close(cx, conn, true);
            return false;
        };
        if cx.view.is_self_removed() {
            refuse_and_close(cx, self.sessions, conn, ticket, REMOVED);
            return false;
        }
        if let Err(refusal) = check_destination(cx, hello) {
            refuse_and_close(cx, self.sessions, conn, ticket, refusal);
            return false;
        }
        let Some(session) = self.sessions.answerable(conn) else { return false };
        session.greeting = Greeting { version, replaces: hello.replaces };
        session.set_client_id(&hello.client_name);
        session.usage.software = label(&hello.client_software);
        true
    }

    /// Called once a client has logged in, or if it needs no login. Opens the session and sends the `HelloReply`. After
    /// a reauthentication, the session is already open. `proof` is the final SCRAM message.
    pub(super) fn complete_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        proof: Vec<u8>,
    ) {
        if self.sessions.answerable(conn).is_some_and(|session| session.phase.is_before_login()) {
            self.admit_client(cx, conn, ticket);
        }
        let Some(session) = self.sessions.answerable(conn) else { return };
        let reply = HelloReply {
            version: session.greeting.version,
            cluster: cx.config.cluster,
            incarnation: cx.config.incarnation,
            shard: cx.config.shard,
            shards: cx.config.shards,
            frame_bytes_max: cx.config.frame_bytes_max as u32,
            software: SOFTWARE.to_owned(),
            connection: name_of(cx.config, conn),
            proof,
            principal: session.login.principal_name().to_owned(),
            lifetime_ms: session.login.lifetime_ms(cx.now.monotonic),
            has_watches: true,
        };
        self.sessions.send_message(cx, conn, ticket.number, &reply);
    }

    /// Opens a client's session, and closes the session that it replaces. If a limit does not allow the new session,
    /// closes the new session instead.
    fn admit_client(&mut self, cx: &mut Cx<'_>, conn: Conn, ticket: Ticket) {
        let Some(new) = self.sessions.get(conn) else { return };
        let peer = new.peer;
        let replaced = self.named(cx.config, new.greeting.replaces);
        let replaced = replaced.filter(|old| old.login.has_principal_of(&new.login));
        if replaced.is_some_and(|session| is_only_slow(cx, session)) {
            return refuse_and_close(cx, self.sessions, conn, ticket, ONLY_SLOW);
        }
        // The connection counts include both this connection and the connection being replaced. A replacement from the
        // same address leaves the shard's total and the per-address count unchanged, so it skips the limit check.
        let is_exchange = replaced.is_some_and(|session| session.peer.address == peer.address);
        let replaced = replaced.map(|session| session.conn);
        let is_full = !is_exchange
            && is_at_connection_limit(cx, self.sessions, peer, 1 + u32::from(replaced.is_some()));
        let admitted = if is_full {
            cx.counters.connections_refused += 1;
            Err(self.slots.report_connection_limit(cx, self.sessions, peer))
        } else {
            self.slots.take_slot(cx, self.sessions, conn, replaced.is_some())
        };
        if let Err(reason) = admitted {
            let mut error = ErrorReply::new(ErrorCode::Overloaded, ticket.tag, &reason);
            error.retry_after_ms = RETRY_AFTER_MS;
            send_error(cx, self.sessions, conn, ticket.number, &error);
            self.sessions.close(cx, conn, true);
            return;
        }
        if let Some(replaced) = replaced {
            // Close the old connection immediately. Otherwise its delayed batches with durability level `none` could be
            // appended after newer batches from the new connection.
            self.sessions.close(cx, replaced, false);
        }
        if let Some(session) = self.sessions.answerable(conn) {
            session.phase = Phase::Open;
            self.quotas.review(cx, session);
        }
    }

    /// The open client session with this name.
    fn named(&self, config: &ShardConfig, name: u64) -> Option<&Session> {
        let session = self.sessions.at_index((name & INDEX_MASK) as usize)?;
        let is_open = session.role == Role::Client && session.phase == Phase::Open;
        (is_open && name_of(config, session.conn) == name).then_some(session)
    }
}
