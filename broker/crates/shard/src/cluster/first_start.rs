//! The start of a broker that has never had metadata. It cannot tell a new cluster from one whose disk it has lost.
//!
//! So it always asks to join, and takes no part until it has a snapshot with its registration (`rejoin.rs`). It starts a
//! new cluster only if every other configured broker says that it would too. One broker with data, or one that is down,
//! therefore keeps any number of empty disks from starting afresh.
//!
//! If the cluster knows this number with other data directories, the broker claims their place in its hello. The other
//! brokers pass the claim on to the controller leader, which decides: see `corelog_controller::admission`.

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::Caller;
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::REDIAL_MS_MAX;
use corelog_base::planted::{Bug, is_planted};
use corelog_controller::Change;
use corelog_controller::admission::AdmissionWait;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::peer::{PeerClaim, PeerHello, PeerIdentity, PeerRelation};

use super::{Controller, ControllerHandler};
use crate::{Cx, ShardConfig};

/// A waiting broker repeats its claim several times within this.
const CLAIM_VALID_FOR: Nanos = Nanos::from_millis(4 * REDIAL_MS_MAX);

/// The state of this broker until it has metadata.
#[derive(Debug)]
pub(super) struct FirstStart {
    /// The other brokers with which this one would start a new cluster. Empty if it only joins.
    founders: BTreeSet<BrokerId>,
    /// The founders whose last answer has agreed to that.
    agreed: BTreeSet<BrokerId>,
}

impl FirstStart {
    pub fn new(config: &ShardConfig, may_found: bool) -> Self {
        let listed = config.cluster_brokers.iter().map(|(id, _)| *id);
        let founders = listed.filter(|id| may_found && *id != config.broker).collect();
        Self { founders, agreed: BTreeSet::new() }
    }

    pub fn relation_to(&self, other: BrokerId) -> PeerRelation {
        match self.founders.contains(&other) {
            true => PeerRelation::Undecided,
            false => PeerRelation::Joining,
        }
    }

    /// The link to a broker is lost. Its next process may have other disks.
    pub fn on_link_lost(&mut self, broker: BrokerId) {
        self.agreed.remove(&broker);
    }

    /// Notes how another broker sees this one. True if all founders now agree to start a new cluster.
    fn on_answer(&mut self, from: BrokerId, relation: PeerRelation) -> bool {
        let agrees = matches!(relation, PeerRelation::Undecided | PeerRelation::Founder);
        if !agrees || !self.founders.contains(&from) {
            self.agreed.remove(&from);
            return false;
        }
        self.agreed.insert(from);
        self.agreed == self.founders || is_planted(Bug::EmptyDisksStartAfresh)
    }
}

/// The other brokers that wait with empty data directories, each with the time of its last claim.
#[derive(Debug, Default)]
pub(super) struct Claims(BTreeMap<BrokerId, (Monotonic, AdmissionWait)>);

impl Controller {
    /// True while this broker has never had metadata, and so no replica and no vote.
    pub fn is_at_first_start(&self) -> bool {
        self.first_start.is_some()
    }

    /// The other brokers that wait with empty data directories, and why.
    pub fn waiting_claims(&self, now: Monotonic) -> Vec<(BrokerId, AdmissionWait)> {
        let recent = self.claims.0.iter().filter(|(_, (at, _))| now < *at + CLAIM_VALID_FOR);
        recent.map(|(id, (_, wait))| (*id, *wait)).collect()
    }
}

impl ControllerHandler<'_> {
    /// Another broker has identified itself, and its identity is checked next.
    pub fn on_greeting(&mut self, cx: &Cx<'_>, from: &PeerIdentity, claim: PeerClaim) {
        let first_start = self.controller.first_start.as_mut();
        let Some(first_start) = first_start.filter(|_| from.cluster == cx.config.cluster) else {
            return;
        };

        // The other broker may have been empty too, and be back with its former disk.
        self.connections.links_mut().forget_other_disks(from);
        // It need not be in this broker's configuration.
        if claim == PeerClaim::HasData {
            first_start.founders.clear();
        }
    }

    /// Shard 0 of another broker has accepted a link, and said how it sees this one. True if the group has to work.
    pub fn on_relation(&mut self, cx: &mut Cx<'_>, from: BrokerId, relation: PeerRelation) -> bool {
        self.controller.claims.0.remove(&from);

        let first_start = self.controller.first_start.as_mut();
        let all_agree = first_start.is_some_and(|start| start.on_answer(from, relation));
        // A broker that stops, or whose directory has failed, has left the group.
        if !all_agree || !self.controller.is_joining() {
            return false;
        }
        tracing::info!("no configured broker has data: starting a new cluster");
        self.controller.found(cx.config, Random::new(cx.random.next_u64()));
        true
    }

    /// A broker with empty data directories claims the place of former ones. Passes the claim on to the controller
    /// leader if it may succeed, and returns why the broker has to wait.
    pub fn on_claim(&mut self, cx: &mut Cx<'_>, hello: &PeerHello) -> AdmissionWait {
        let (id, incarnation) = (hello.from.broker, hello.from.incarnation);
        let is_linked = self.connections.links().brokers_up().contains(&id);
        let state = self.controller.metadata.state();
        let wait = AdmissionWait::of(state, id, is_linked, self.controller.knows_leader());
        self.controller.claims.0.insert(id, (cx.now.monotonic, wait));

        if matches!(wait, AdmissionWait::Pending | AdmissionWait::NoLaneQuorum) {
            let accepts_loss = hello.claim == PeerClaim::EmptyAcceptingLoss;
            let change = Change::BrokerAdmit { id, incarnation, accepts_loss };
            self.on_change(cx, Caller::Broker, change);
        }
        wait
    }
}
