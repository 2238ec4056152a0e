//! Startup of a broker that has never had metadata. Such a broker cannot tell whether the cluster is new or its own
//! disk was lost.
//!
//! So the broker always asks to join, and does not participate until it has a snapshot that contains its registration
//! (`rejoin.rs`). It starts a new cluster only if every other configured broker agrees to do the same. So if even one
//! broker has data or is down, the empty brokers cannot start afresh, however many there are.
//!
//! Brokers that joined the cluster later may be missing from the configuration. However, they dial every member, and
//! send their address to any member that is empty. So an empty broker also waits for `founding_delay` before it starts
//! a new cluster. Once one of those later brokers has dialed in, the empty broker can only join the existing cluster.
//!
//! If the settings name a bucket, the driver must also permit the new cluster (`driver/src/process/empty_start.rs`).
//!
//! If the cluster has other data directories on record for this broker id, the broker's hello includes a claim to
//! replace them. The other brokers forward the claim to the controller leader, which decides (see
//! `corelog_controller::admission`).

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::Caller;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::REDIAL_MS_MAX;
use corelog_controller::Change;
use corelog_controller::admission::{AdmissionWait, is_every_replica_available};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::peer::{PeerClaim, PeerHello, PeerIdentity, PeerRelation};
use corelog_step::{Cx, ShardConfig};

use super::{Controller, ControllerHandler};

/// A waiting broker repeats its claim several times within this period.
const CLAIM_VALID_FOR: Nanos = Nanos::from_millis(4 * REDIAL_MS_MAX);

/// The state of this broker until it has metadata.
#[derive(Debug)]
pub(super) struct FirstStart {
    /// The other brokers with which this broker would start a new cluster. `None` if this broker can only join a
    /// cluster.
    founders: Option<BTreeSet<BrokerId>>,
    /// The brokers whose last response agreed to starting a new cluster.
    agreed: BTreeSet<BrokerId>,
}

impl FirstStart {
    pub fn new(config: &ShardConfig, may_found: bool) -> Self {
        let listed = config.cluster_brokers.iter().map(|(id, _)| *id);
        let founders = may_found.then(|| listed.filter(|id| *id != config.broker).collect());
        Self { founders, agreed: BTreeSet::new() }
    }

    pub fn relation_to(&self, other: BrokerId) -> PeerRelation {
        match self.founders.as_ref().is_some_and(|founders| founders.contains(&other)) {
            true => PeerRelation::Undecided,
            false => PeerRelation::Joining,
        }
    }

    /// Called when the link to a broker is lost. The broker's next process may have different disks.
    pub fn on_link_lost(&mut self, broker: BrokerId) {
        self.agreed.remove(&broker);
    }

    /// Records how another broker sees this one.
    fn on_answer(&mut self, from: BrokerId, relation: PeerRelation) {
        match relation {
            PeerRelation::Undecided | PeerRelation::Founder => self.agreed.insert(from),
            _ => self.agreed.remove(&from),
        };
    }

    /// True if all founders agree to start a new cluster.
    fn is_agreed(&self) -> bool {
        self.founders.as_ref().is_some_and(|founders| founders.is_subset(&self.agreed))
    }
}

/// The other brokers that are waiting with empty data directories, each with the time of its last claim.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<BrokerId, (Monotonic, AdmissionWait)>);

impl Controller {
    /// True if this broker has never had metadata. Such a broker has no replica and no vote.
    pub fn is_at_first_start(&self) -> bool {
        self.first_start.is_some()
    }

    /// The other brokers that are waiting with empty data directories, each with the reason for its wait.
    pub fn waiting_claims(&self, now: Monotonic) -> Vec<(BrokerId, AdmissionWait)> {
        let recent = self.claims.0.iter().filter(|(_, (at, _))| now < *at + CLAIM_VALID_FOR);
        recent.map(|(id, (_, wait))| (*id, *wait)).collect()
    }
}

impl ControllerHandler<'_> {
    /// Called when another broker has identified itself, before its identity is checked.
    pub fn on_greeting(&mut self, cx: &mut Cx<'_>, from: &PeerIdentity, claim: PeerClaim) {
        let first_start = self.controller.first_start.as_mut();
        let Some(first_start) = first_start.filter(|_| from.cluster == cx.config.cluster) else {
            return;
        };

        // The other broker may have been empty too, and may now be back with its previous disk.
        self.links.forget_other_disks(from);
        if claim == PeerClaim::HasData && first_start.founders.take().is_some() {
            // This broker may already have agreed to start a new cluster, and may not be able to dial the other
            // founders in time to tell them otherwise. Closing their links withdraws the agreement.
            self.links.close_inbound_links(cx, self.connections.sessions_mut());
        }
    }

    /// Called when another broker's shard 0 has accepted a link and reported how it sees this broker. Returns the
    /// result of [`Self::found_if_due`].
    pub fn on_relation(&mut self, cx: &mut Cx<'_>, from: BrokerId, relation: PeerRelation) -> bool {
        self.controller.claims.0.remove(&from);
        self.controller.on_link_up(from);

        if let Some(first_start) = &mut self.controller.first_start {
            first_start.on_answer(from, relation);
        }
        self.found_if_due(cx)
    }

    /// Starts a new cluster once all founders have agreed and `founding_delay` has passed. Returns true if it did, in
    /// which case the caller must process the metadata Raft group's work.
    pub fn found_if_due(&mut self, cx: &mut Cx<'_>) -> bool {
        let all_agree = self.controller.first_start.as_ref().is_some_and(FirstStart::is_agreed);
        let has_waited = self.controller.time() >= Monotonic(0) + cx.config.founding_delay;
        // A broker that is shutting down, or whose directory has failed, has left the group.
        let is_due = all_agree && has_waited && self.controller.is_joining();
        cx.counters.are_all_empty = u64::from(is_due);
        cx.counters.is_empty = u64::from(self.controller.is_at_first_start());
        if !is_due || !cx.config.may_found {
            return false;
        }
        tracing::info!("no broker has data: starting a new cluster");
        self.controller.found(cx.config, Random::new(cx.random.next_u64()));
        true
    }

    /// Called when a broker sends a claim to replace its previous data directories with empty ones. Forwards the claim
    /// to the controller leader if the claim may succeed, and returns why the broker has to wait.
    pub fn on_claim(&mut self, cx: &mut Cx<'_>, hello: &PeerHello) -> AdmissionWait {
        let (id, incarnation) = (hello.from.broker, hello.from.incarnation);
        let linked = self.links.brokers_up();
        let state = self.controller.metadata.state();
        // Also require a link to the leader. A learner never starts an election, so it would keep treating a dead
        // leader as current.
        let has_leader = self.controller.is_leading()
            || self.controller.leader_elsewhere().is_some_and(|leader| linked.contains(&leader));
        let wait = AdmissionWait::of(state, id, linked.contains(&id), has_leader);
        self.controller.claims.0.insert(id, (cx.now.monotonic, wait));

        if matches!(wait, AdmissionWait::Pending | AdmissionWait::NoLaneQuorum) {
            let empty = self.controller.waiting_claims(cx.now.monotonic);
            let answers = |other: BrokerId| {
                other == cx.config.broker
                    || linked.contains(&other)
                    || empty.iter().any(|(waiting, _)| *waiting == other)
            };
            let accepts_loss = hello.claim == PeerClaim::EmptyAcceptingLoss
                && is_every_replica_available(state, id, answers);
            let change = Change::BrokerAdmit { id, incarnation, accepts_loss };
            self.on_change(cx, Caller::Broker, change);
        }
        wait
    }

    /// Called when a process was rejected because another process is running under the same broker id. If the rejected
    /// process has different disks, the event is recorded for the health checks.
    pub fn on_second_process(&mut self, cx: &Cx<'_>, second: &PeerIdentity) {
        let known = self.controller.metadata.state().incarnation_of(second.broker);
        if known != Some(second.incarnation) {
            let claim = (cx.now.monotonic, AdmissionWait::FormerRuns);
            self.controller.claims.0.insert(second.broker, claim);
        }
    }
}
