//! Handshake between brokers: both sides identify themselves before any other message.
//!
//! The handshake keeps out brokers of other clusters, removed brokers, and brokers whose disks are outdated, retired or
//! not admitted yet. Such disks may be missing votes that the broker has cast, so the broker could vote twice.
//! [`copies`](super::copies) keeps out a second process of a broker.

use corelog_api::refusal::REMOVED;
use corelog_api::{Refusal, Ticket};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Nanos;
use corelog_base::limits::{KNOWN_PEERS_MAX, REDIAL_MS_MAX, REDIAL_MS_MIN};
use corelog_controller::admission::AdmissionWait;
use corelog_controller::view::View;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, Incarnation};
use corelog_protocol::message::ErrorReply;
use corelog_protocol::peer::{
    PEER_VERSION, PEER_VERSION_MIN, PeerClaim, PeerHello, PeerHelloReply, PeerIdentity,
    PeerRelation, common_peer_version,
};
use corelog_step::Cx;
use corelog_step::effect::Effect;

use super::copies::{OUTDATED, STILL_RUNNING, says_original_runs};
use super::{Incoming, LinkState, Links, PeerShard};
use crate::connection_slots::ConnectionSlots;
use crate::native::encode::{refuse_and_close, send_error};
use crate::session::table::Sessions;
use crate::session::{Phase, Role};

/// Maximum number of rejection reasons that a process logs.
const REFUSALS_LOGGED_MAX: usize = 16;

const OTHER_DISKS: Refusal = Refusal::new(
    ErrorCode::WrongCluster,
    "another data directory has the place of this broker: put that one back, or empty this one so that it copies its \
     data again. `corelogd recover` still accepts its files",
);

/// After this broker's empty data directories are first rejected, it waits this long before asking to be admitted with
/// them. The other brokers respond within this time.
const CLAIM_DELAY: Nanos = Nanos::from_millis(REDIAL_MS_MAX);
/// When another broker reports that this broker's former process is still running, the request for admission is
/// postponed by this long. The other broker repeats its report within this time.
const CLAIM_PAUSE: Nanos = Nanos::from_millis(3 * REDIAL_MS_MAX);

fn identity(cx: &Cx<'_>) -> PeerIdentity {
    let config = &*cx.config;
    PeerIdentity {
        cluster: config.cluster,
        broker: config.broker,
        incarnation: config.incarnation,
        life: config.life,
        shard: config.shard,
        shards: config.shards,
        age: config.age,
        admitted_at: cx.view.state().admitted_at(config.broker, config.incarnation).unwrap_or(0),
    }
}

/// Whether the broker's disks are an old copy, according to the age recorded in the metadata.
pub(super) fn has_stale_disks(view: &View, from: &PeerIdentity) -> bool {
    let known = view.broker(from.broker).filter(|known| known.incarnation == from.incarnation);
    known.is_some_and(|known| known.is_disk_rollback(from.life, from.age))
}

impl Links {
    /// Checks a broker's identity against the metadata and against earlier handshakes, and remembers the identity.
    /// Returns true if the broker is running in a new process.
    fn check_identity(
        &mut self,
        cx: &Cx<'_>,
        from: &PeerIdentity,
        is_gone: bool,
    ) -> Result<bool, Refusal> {
        let refuse = |reason| Err(Refusal::new(ErrorCode::WrongCluster, reason));
        if !cx.config.is_clustered() {
            return refuse("this broker is not part of a cluster");
        }
        if from.cluster != cx.config.cluster {
            return refuse("the cluster id differs");
        }
        if from.broker == cx.config.broker {
            return refuse("the dialed broker has the same id");
        }
        if is_gone && from.admitted_at <= cx.view.version() {
            return Err(REMOVED);
        }
        if self.has_other_disks(cx, from) {
            return Err(OTHER_DISKS);
        }
        if has_stale_disks(cx.view, from) {
            return Err(OUTDATED);
        }
        if self.known_identities.len() >= KNOWN_PEERS_MAX
            && !self.known_identities.contains_key(&from.broker)
        {
            return refuse("too many brokers");
        }

        let before = self.known_identities.get(&from.broker).copied();
        let before = before.filter(|before| before.incarnation == from.incarnation);
        // Keep the highest value seen, because a remote shard that has no view yet reports an `admitted_at` of 0.
        let admitted_at = before.map_or(0, |before| before.admitted_at).max(from.admitted_at);
        self.known_identities.insert(from.broker, PeerIdentity { admitted_at, ..*from });
        if admitted_at > cx.view.version() {
            // This closes the links to the former incarnation, and redials a removed broker.
            self.invalidate_links();
        }

        // Handshakes can arrive out of order. A lower age indicates an earlier process.
        Ok(before.is_none_or(|before| before.life != from.life && before.age <= from.age))
    }

    /// Returns the identity that the given broker presented in its last handshake, but only if that incarnation was
    /// admitted in a metadata version newer than this shard's view.
    ///
    /// Such an incarnation is trusted even though the view cannot confirm it. The incarnation may be the controller
    /// leader, which is this broker's only source of a newer view.
    pub fn unknown_successor(&self, cx: &Cx<'_>, broker: BrokerId) -> Option<&PeerIdentity> {
        self.known_identities.get(&broker).filter(|met| met.admitted_at > cx.view.version())
    }

    /// Whether a different incarnation currently represents the broker.
    pub(super) fn has_other_disks(&self, cx: &Cx<'_>, from: &PeerIdentity) -> bool {
        if let Some(met) = self.unknown_successor(cx, from.broker) {
            return from.incarnation != met.incarnation && from.admitted_at <= met.admitted_at;
        }
        if from.admitted_at > cx.view.version() {
            return false;
        }

        let state = cx.view.state();
        let admitted_at = state
            .incarnation_of(from.broker)
            .and_then(|known| state.admitted_at(from.broker, known));

        // A claim that arrives very late can admit an incarnation a second time, after that incarnation has already
        // stored data and been retired. The two admissions then have different versions.
        let is_admitted_twice =
            from.admitted_at > 0 && admitted_at.is_some_and(|at| at != from.admitted_at);
        is_admitted_twice
            || self
                .known_incarnation(cx, from.broker)
                .is_some_and(|known| known != from.incarnation)
    }

    /// Whether the hello comes from a broker whose data directories are empty, belong to this cluster, and must be
    /// admitted before the broker can participate.
    pub fn needs_admission(&self, cx: &Cx<'_>, hello: &PeerHello, is_gone: bool) -> bool {
        let from = &hello.from;
        let is_other_member = from.cluster == cx.config.cluster && from.broker != cx.config.broker;
        matches!(hello.claim, PeerClaim::Empty | PeerClaim::EmptyAcceptingLoss)
            && cx.config.is_clustered()
            && is_other_member
            && (is_gone || self.has_other_disks(cx, from))
    }

    /// Forgets an earlier handshake in which the given broker had different disks. Call this only if the shard has not
    /// counted a vote from those disks.
    pub fn forget_other_disks(&mut self, from: &PeerIdentity) {
        let met = self.known_identities.get(&from.broker);
        if met.is_some_and(|met| met.incarnation != from.incarnation && met.admitted_at == 0) {
            self.known_identities.remove(&from.broker);
        }
    }

    /// Called when another broker rejects this broker, and this broker has never had metadata. Lets later hellos ask
    /// for admission. Returns true if the only reason for the rejection is that this broker id previously had other
    /// data directories.
    ///
    /// The claim is postponed while any broker reports that it can still reach another process with this broker id. The
    /// controller leader cannot decide this alone, because the leader may be cut off from that process.
    pub fn plan_claim(&mut self, cx: &Cx<'_>, error: &ErrorReply) -> bool {
        let now = cx.now.monotonic;
        if says_original_runs(error) {
            self.claims_from = Some(now + CLAIM_PAUSE);
        } else if matches!(error.code, ErrorCode::BrokerRemoved | ErrorCode::WrongCluster) {
            self.claims_from.get_or_insert(now + CLAIM_DELAY);
        }
        error.code == ErrorCode::BrokerRemoved || error.message == OTHER_DISKS.message
    }

    /// Whether the dialed broker has empty data directories that are not admitted yet.
    pub fn is_unadmitted(&self, cx: &Cx<'_>, reply: &PeerHelloReply) -> bool {
        reply.relation == PeerRelation::Joining
            && reply.from.cluster == cx.config.cluster
            && self.has_other_disks(cx, &reply.from)
    }

    fn claim(&self, cx: &Cx<'_>) -> PeerClaim {
        let is_claiming = self.claims_from.is_some_and(|from| cx.now.monotonic >= from);
        match (is_claiming && cx.view.version() == 0, cx.config.accepts_lost_files) {
            (false, _) if !cx.view.state().lanes().is_empty() => PeerClaim::HasData,
            (false, _) => PeerClaim::None,
            (true, false) => PeerClaim::Empty,
            (true, true) => PeerClaim::EmptyAcceptingLoss,
        }
    }

    /// The incarnation that a broker must have, if known.
    ///
    /// For a registered broker, this is the incarnation in the metadata. Unregistered founders, and removed brokers
    /// that are still voters, may already have voted. They must therefore keep the incarnation from their first
    /// handshake with this process. Joining brokers have not voted, so their disks may still be replaced.
    fn known_incarnation(&self, cx: &Cx<'_>, broker: BrokerId) -> Option<Incarnation> {
        let state = cx.view.state();
        if let Some(incarnation) = state.incarnation_of(broker) {
            return Some(incarnation);
        }
        let mut listed = cx.config.cluster_brokers.iter();
        // Lanes are created only after all founders have registered, so an unregistered broker can be a founder only
        // while there are no lanes.
        let begins = state.lanes().is_empty() && listed.any(|(id, _)| *id == broker);
        let may_vote = begins || state.is_removed(broker);
        self.known_identities.get(&broker).map(|met| met.incarnation).filter(|_| may_vote)
    }

    /// True if the metadata of the two brokers can belong to the same cluster. If not, this broker sends nothing,
    /// because a newly founded cluster could overwrite the data of an existing one. Both brokers detect the mismatch,
    /// since each dials the other.
    fn shares_metadata(&mut self, relation: PeerRelation, reply: &PeerHelloReply) -> bool {
        let broker = reply.from.broker;
        let can_share = relation.agrees_with(reply.relation);
        if !can_share && self.refusals.insert(format!("metadata of {broker}")) {
            tracing::error!(
                %broker,
                "the other broker is in a different cluster with the same `cluster.id`, so the two \
                 ignore each other: start the one that has no data yet with an empty \
                 data directory"
            );
        }
        can_share
    }

    /// Notes why another broker has rejected this broker, and logs each reason once.
    pub fn on_rejected(&mut self, peer_shard: PeerShard, error: &ErrorReply) {
        let (by, reason) = (peer_shard.0, &error.message);
        if let Some(link) = self.links.get_mut(&peer_shard) {
            link.rejection = Some(reason.clone());
        }

        if self.refusals.len() >= REFUSALS_LOGGED_MAX || !self.refusals.insert(reason.clone()) {
            return;
        }
        match error.code {
            ErrorCode::Recovering => {
                tracing::warn!(%by, %reason, "this broker is not admitted yet")
            }
            _ => tracing::error!(%by, %reason, "another broker rejected this one"),
        }
    }

    /// Sends this broker's identity to the broker that was dialed.
    pub(super) fn send_hello(&self, cx: &mut Cx<'_>, sessions: &mut Sessions, conn: Conn) {
        let hello = PeerHello { version: PEER_VERSION, from: identity(cx), claim: self.claim(cx) };
        sessions.send_bytes(cx, conn, &hello.encode_frame());
    }

    /// Closes all links from other brokers. Those brokers then dial again, and get a new reply to their hello.
    pub fn close_inbound_links(&self, cx: &mut Cx<'_>, sessions: &mut Sessions) {
        let inbound: Vec<Conn> = self.incoming.values().map(|link| link.conn).collect();
        for conn in inbound {
            sessions.close(cx, conn, false);
        }
    }
}

/// Refuses a broker whose version is too old or too new. That broker logs the reason.
pub(super) fn refuse_version(
    cx: &mut Cx<'_>,
    sessions: &mut Sessions,
    conn: Conn,
    ticket: Ticket,
    hello: &PeerHello,
) {
    cx.counters.peer_hellos_refused += 1;
    let reason = format!(
        "broker {} has version {} of the inter-broker protocol, and broker {} (corelogd {}) has version \
             {PEER_VERSION}: upgrade all brokers one release at a time",
        hello.from.broker,
        hello.version,
        cx.config.broker,
        env!("CARGO_PKG_VERSION"),
    );
    let mut error = ErrorReply::new(ErrorCode::Unsupported, ticket.tag, &reason);
    error.versions = (PEER_VERSION_MIN, PEER_VERSION);
    send_error(cx, sessions, conn, ticket.number, &error);
    sessions.close(cx, conn, true);
}

/// Turns connections into links, or refuses them.
pub struct Handshakes<'a> {
    pub(crate) sessions: &'a mut Sessions,
    pub(crate) slots: &'a mut ConnectionSlots,
    pub(crate) links: &'a mut Links,
}

impl Handshakes<'_> {
    /// Temporarily refuses a broker whose data directories are empty. That broker logs the reason, and dials again.
    pub fn defer_claim(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        wait: AdmissionWait,
    ) {
        cx.counters.peer_hellos_refused += 1;
        let reason = format!("the empty data directory waits {}: {}", wait.reason(), wait.advice());
        let error = ErrorReply::new(ErrorCode::Recovering, ticket.tag, &reason);
        send_error(cx, self.sessions, conn, ticket.number, &error);
        self.sessions.close(cx, conn, true);
    }

    /// Accepts or refuses an inbound connection that claims to be from a broker of this cluster. Returns whether the
    /// connection comes from a new process of that broker. `is_gone` means that the broker was removed and its vote is
    /// not needed.
    pub fn on_peer_hello(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        ticket: Ticket,
        hello: &PeerHello,
        is_gone: bool,
        relation: PeerRelation,
    ) -> bool {
        let from = &hello.from;
        let is_second = from.cluster == cx.config.cluster
            && from.admitted_at <= cx.view.version()
            && self.links.would_displace(cx, (from.broker, from.shard), from.life);
        let checked = if is_second {
            Err(STILL_RUNNING)
        } else {
            self.links.check_identity(cx, from, is_gone)
        };

        match checked {
            Ok(is_new_process) => {
                self.accept_link(cx, conn, hello, relation);
                is_new_process
            }
            Err(refusal) => {
                cx.counters.peer_hellos_refused += 1;
                refuse_and_close(cx, self.sessions, conn, ticket, refusal);
                false
            }
        }
    }

    /// Called when the dialed broker has replied with its identity. If the reply establishes the link, returns whether
    /// the broker is running in a new process.
    pub fn on_peer_hello_reply(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        dialed: PeerShard,
        reply: &PeerHelloReply,
        is_gone: bool,
        relation: PeerRelation,
    ) -> Option<bool> {
        let from = reply.from;
        let is_wanted = (from.broker, from.shard) == dialed
            && common_peer_version(reply.version) == Some(reply.version);
        let checked =
            if is_wanted { self.links.check_identity(cx, &from, is_gone).ok() } else { None };
        let Some(is_new_process) = checked.filter(|_| self.links.shares_metadata(relation, reply))
        else {
            cx.counters.peer_hellos_refused += 1;
            self.close_refused(cx, conn, dialed);
            return None;
        };
        self.establish_link(conn, dialed, from).then_some(is_new_process)
    }

    /// Accepts an inbound link whose handshake was correct.
    fn accept_link(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        hello: &PeerHello,
        relation: PeerRelation,
    ) {
        let from = hello.from;
        // Links to the broker's former process are dead, even if the network has not noticed yet.
        self.links.close_links_to_former_process(cx, self.sessions, from.broker, from.life);
        let peer_shard = (from.broker, from.shard);
        if let Some(older) = self.links.incoming.insert(peer_shard, Incoming { conn, other: from })
        {
            // Messages in flight on the older link must not arrive after messages on the new link.
            self.sessions.close(cx, older.conn, false);
        }
        self.sessions.set_role(conn, Role::Peer { broker: from.broker, shard: from.shard });
        cx.effects.push(Effect::Prioritize { conn });
        if let Some(session) = self.sessions.get(conn) {
            self.slots.forget_stranger(session);
        }
        self.sessions.set_phase(conn, Phase::Open);
        let version = hello.version.min(PEER_VERSION);
        let reply = PeerHelloReply { version, from: identity(cx), relation };
        self.sessions.send_bytes(cx, conn, &reply.encode_frame());
    }

    /// Establishes an outbound link, unless it has been replaced in the meantime. Returns whether the link was
    /// established.
    fn establish_link(&mut self, conn: Conn, peer_shard: PeerShard, other: PeerIdentity) -> bool {
        let Some(link) = self.links.links.get_mut(&peer_shard) else { return false };
        if link.state != (LinkState::Handshake { conn }) {
            return false;
        }
        link.state = LinkState::Up { conn, other };
        link.was_up = false;
        link.refusals_as_copy = 0;
        link.rejection = None;
        link.backoff = Nanos::from_millis(REDIAL_MS_MIN);
        self.sessions.set_phase(conn, Phase::Open);
        true
    }

    /// Handles a failed handshake: closes the connection after its last frame, and uses a long backoff before the next
    /// attempt.
    pub fn close_refused(&mut self, cx: &mut Cx<'_>, conn: Conn, peer_shard: super::PeerShard) {
        if let Some(link) = self.links.links.get_mut(&peer_shard) {
            link.backoff = Nanos::from_millis(REDIAL_MS_MAX);
        }
        self.sessions.close(cx, conn, true);
    }
}
