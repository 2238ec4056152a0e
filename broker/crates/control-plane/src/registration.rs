//! Broker registration, both when a cluster starts and when it grows. Each broker keeps registering until the metadata
//! has its current record. When all configured initial brokers have registered, the leader creates the lanes.
//!
//! A joining broker does not know the leader, so it sends its record to the brokers that it knows, one after the other.
//! The receiver forwards the record to the leader and responds with the records of all other brokers. After the
//! registration all brokers connect to the new one, and the leader adds it as a learner.
//!
//! ```text
//! 4 → 1: record of 4      1 → 3 (leader): record of 4       3 registers 4; all connect to 4, which becomes a learner
//! 4 → 1: record of 4      1 → 4: records of 2 and 3         3 → 4: snapshot and log      4 → 3: ack
//! ```

use corelog_base::limits::{CLUSTER_VERSION, CLUSTER_VERSION_0_7, CLUSTER_VERSION_MIN};
use corelog_controller::boot::boot_command;
use corelog_controller::raft::RaftNode;
use corelog_controller::{BrokerOptions, BrokerRecord, Change, Command, Outcome};
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::PasswordVerifier;
use corelog_protocol::peer::PeerRelation;
use corelog_protocol::scram::Mechanism;
use corelog_step::ShardConfig;

use super::Controller;

/// Ticks to wait before retrying a registration that had no effect. This amounts to half a second.
const RETRY_TICKS: u32 = 10;

#[derive(Debug, Default)]
pub(super) struct Registration {
    /// Ticks until the next attempt.
    ticks_left: u32,
    /// Whether this broker, after registering, has announced its address to all connected brokers.
    has_announced: bool,
    /// Number of join requests so far. Each goes to the next known broker.
    join_requests: usize,
    /// The last state version at which the certificate naming needed no change. Cached because the check reads all ACL
    /// rules.
    naming_checked_at: Option<u64>,
}

/// Next step of the registration.
pub(super) enum RegistrationStep {
    /// Send the record to all connected brokers. A broker that was down during the registration has no other way to
    /// learn the address, and may be needed for a quorum.
    Announce,
    /// Propose the record: this broker is the leader.
    Propose(Box<Command>),
    /// Send the record to the leader.
    Send(BrokerId),
    /// Send the record to any broker of the cluster, see [`Registration::next_host`].
    AskToJoin,
}

impl Registration {
    /// Retries at the next tick, because there is a new leader.
    pub fn retry_now(&mut self) {
        self.ticks_left = 0;
    }

    /// Called when the record was sent.
    pub fn on_sent(&mut self) {
        self.ticks_left = RETRY_TICKS;
    }

    /// The broker that gets the next join request.
    pub fn next_host(&mut self, brokers: &[BrokerId]) -> Option<BrokerId> {
        let next = brokers.get(self.join_requests % brokers.len().max(1)).copied();
        self.join_requests += 1;
        next
    }
}

/// This broker's record, according to its configuration.
pub fn own_record(config: &ShardConfig) -> BrokerRecord {
    BrokerRecord {
        id: config.broker,
        incarnation: config.incarnation,
        life: config.life,
        address: config.advertise,
        rack: config.rack.clone(),
        kafka: config.kafka_endpoint.clone(),
        shards: config.shards,
        directories: config.present_directories().collect(),
        age: config.age,
        cluster_version: CLUSTER_VERSION,
        options: config.options.clone(),
    }
}

/// This broker's record without the shards and disks of its pools, so that the first lanes are not placed on those.
fn record_without_pools(config: &ShardConfig) -> BrokerRecord {
    let layout = config.layout();
    let directories =
        config.present_directories().filter(|id| layout.pool_of_disk(id.0).is_none()).collect();
    let mut record =
        BrokerRecord { shards: layout.ordinary_shards(), directories, ..own_record(config) };
    record.options.pools.clear();
    record
}

impl Controller {
    /// The record with which this broker registers.
    pub(super) fn record_to_register(&self, config: &ShardConfig) -> BrokerRecord {
        // The first lanes are placed by the first records, and an empty broker does not know the cluster's naming yet.
        if self.metadata.state().lanes().is_empty() {
            return BrokerRecord {
                options: BrokerOptions::default(),
                ..record_without_pools(config)
            };
        }
        let mut record = own_record(config);
        record.options.naming = self.metadata.state().naming_of(&config.options).cloned();
        record.options.has_default_naming = false;
        record
    }

    /// True if this record is registered and up to date.
    pub(super) fn is_registered(&self, record: &BrokerRecord) -> bool {
        self.metadata.state().broker(record.id) == Some(record)
    }

    /// Called at each tick with the current record of this broker.
    pub(super) fn next_registration_step(
        &mut self,
        record: &BrokerRecord,
    ) -> Option<RegistrationStep> {
        let is_registered = self.is_registered(record);
        if is_registered && !std::mem::replace(&mut self.registration.has_announced, true) {
            if self.metadata.state().is_too_old() {
                tracing::warn!(
                    version = self.metadata.state().settings().version,
                    "the data is from before release 0.6.0, so its lanes open once all brokers run this release"
                );
            }
            return Some(RegistrationStep::Announce);
        }

        let metadata = &self.metadata;
        if is_registered
            || metadata.is_failed()
            || metadata.is_removed()
            || metadata.state().is_removed(record.id)
        {
            return None;
        }

        if self.registration.ticks_left > 0 {
            self.registration.ticks_left -= 1;
            return None;
        }

        if self.is_leading() {
            self.registration.on_sent();
            let change = Change::BrokerRegister { record: record.clone() };
            // If the proposal fails, a later tick tries again.
            let command = change.command(metadata.state(), None).ok()?;
            return Some(RegistrationStep::Propose(command.into()));
        }
        if self.is_joining() {
            return Some(RegistrationStep::AskToJoin);
        }
        self.leader_elsewhere().map(RegistrationStep::Send)
    }

    /// True if this broker may announce itself: it is registered, or was removed and may still be needed as a voter.
    pub(super) fn may_announce(&self) -> bool {
        let metadata = &self.metadata;
        let still_votes = metadata.state().is_removed(self.me) && self.is_member(self.me);
        let is_known = metadata.state().broker(self.me).is_some() || still_votes;
        !metadata.is_failed() && !metadata.is_removed() && is_known
    }

    /// Another broker's relation to this one, for the handshake between brokers. If this broker is not in the Raft
    /// group, it treats every broker as known.
    pub fn relation_to(&self, other: BrokerId) -> PeerRelation {
        if let Some(first_start) = &self.first_start {
            return first_start.relation_to(other);
        }

        let state = self.metadata.state();
        let is_known = state.broker(other).is_some() || state.is_removed(other);
        let begins = state.lanes().is_empty();
        match self.group.node() {
            _ if is_known => PeerRelation::Known,
            None => PeerRelation::Known,
            Some(node) if node.is_joining() => PeerRelation::Joining,
            Some(_) if begins && self.is_member(other) => PeerRelation::Founder,
            Some(_) => PeerRelation::UnknownBroker,
        }
    }

    pub(super) fn is_joining(&self) -> bool {
        self.group.node().is_some_and(RaftNode::is_joining)
    }

    /// Builds the command that raises an older release's data to the lowest version that is served, once all its brokers
    /// run this release.
    pub(super) fn minimum_version(&self) -> Option<Command> {
        let state = self.metadata.state();
        let is_due = state.is_too_old()
            && state.check_upgrade(CLUSTER_VERSION).is_ok()
            && !self.group.has_proposals()
            && self.is_leading();
        is_due.then_some(Command::Upgrade { version: CLUSTER_VERSION_MIN })
    }

    /// Builds the command that stores the cluster key's first admin. Returns `None` if there is no key, the first lanes
    /// do not exist yet, or the cluster has already had an admin.
    pub(super) fn first_admin(&self, config: &ShardConfig) -> Option<Command> {
        let (admin, state) = (&config.security.as_ref()?.first_admin, self.metadata.state());
        let is_due = !state.access().is_initialized()
            && !state.lanes().is_empty()
            && !self.group.has_proposals()
            && self.is_leading();
        let command = is_due.then(|| Command::FirstAdmin {
            name: admin.user.as_str().into(),
            verifiers: vec![
                PasswordVerifier { mechanism: Mechanism::Sha256, verifier: admin.sha256.clone() },
                PasswordVerifier { mechanism: Mechanism::Sha512, verifier: admin.sha512.clone() },
            ],
        })?;
        // A command that is bound to fail would be proposed again and again, and would fill the log.
        (state.clone().apply(&command) == Outcome::Applied).then_some(command)
    }

    /// Builds the command that puts the brokers' `tls.principal` into effect, if that is due.
    pub(super) fn next_naming(&mut self, config: &ShardConfig) -> Option<Command> {
        let state = self.metadata.state();
        if config.security.is_none()
            || self.registration.naming_checked_at == Some(state.version())
            || self.group.has_proposals()
            || !self.is_leading()
        {
            return None;
        }

        let single = (!config.is_clustered()).then(|| self.record_to_register(config));
        let command = state.naming_command(single.as_ref());
        self.registration.naming_checked_at = command.is_none().then(|| state.version());
        command
    }

    /// Builds the next command needed to create the first lanes. Returns `None` if lanes exist, or if a configured
    /// broker has not registered yet.
    pub(super) fn first_lanes(&self, config: &ShardConfig) -> Option<Command> {
        let state = self.metadata.state();
        let first = &config.cluster_brokers;
        let is_due = state.lanes().is_empty()
            && !self.group.has_proposals()
            && (!config.is_clustered() || self.is_leading())
            && first.iter().all(|(id, _)| state.broker(*id).is_some());
        if !is_due {
            return None;
        }
        if !config.is_clustered() && state.settings().version < CLUSTER_VERSION {
            // A new cluster adopts the version that its registered brokers support. A standalone broker is not
            // registered, so it has to set the version explicitly.
            return Some(Command::Upgrade { version: CLUSTER_VERSION });
        }
        let own = record_without_pools(config);
        let is_first = |broker: &&BrokerRecord| first.iter().any(|(id, _)| *id == broker.id);
        let brokers: Vec<&BrokerRecord> = match config.is_clustered() {
            // A standalone broker is not registered.
            false => vec![&own],
            // Brokers that join this early are not members yet, so they get no lanes.
            true => state.brokers().filter(is_first).collect(),
        };
        let replicas = usize::from(config.replicas_default);
        let boot = boot_command(&brokers, config.log.lanes_per_shard as u16, replicas);
        let are_all_new =
            state.brokers().all(|broker| broker.cluster_version >= CLUSTER_VERSION_0_7);
        Some(if are_all_new { boot.with_founding(config.life) } else { boot })
    }
}
