//! The addresses that connections use: the bootstrap addresses, the host names from which the bootstrap addresses were
//! resolved, and the addresses that have failed. The driver does the DNS lookups.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use super::connections::ShardConnection;
use super::context::Context;
use crate::engine::connection::link::LinkState;
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{Config, Connection, ConnectionState, Effect, Effects};
use crate::{FailedAttempt, Unreachable};

/// Intervals between DNS lookups of a name, in ns. The shorter interval applies while addresses are failing, and the
/// longer one otherwise.
pub(crate) const RESOLVE_NANOS_MIN: u64 = 500 * MILLIS;
const RESOLVE_NANOS_MAX: u64 = 30_000 * MILLIS;

/// The failure cause that is recorded when an attempt receives neither a response nor a refusal.
pub(crate) const NO_ANSWER: &str = "no answer";

#[derive(Debug)]
pub(crate) struct Addresses {
    /// The configured addresses, followed by those resolved from host names.
    pub bootstrap: Vec<SocketAddr>,
    /// Index of the bootstrap address to try next.
    next: usize,
    names: Vec<Name>,
    /// Earliest allowed time of the next lookup, and its scheduled time.
    resolve_not_before: Monotonic,
    resolve_at: Monotonic,
    /// For each failing address, the cause of its last failure. An entry is removed when the address responds.
    failed: BTreeMap<SocketAddr, String>,
    /// The addresses whose broker responded but asked the client to retry.
    not_ready: BTreeSet<SocketAddr>,
    /// Addresses at which a broker has responded at least once.
    answered: BTreeSet<SocketAddr>,
}

#[derive(Debug)]
struct Name {
    text: String,
    /// The most recently resolved addresses, or the reason why the name has never resolved.
    found: Result<Vec<SocketAddr>, String>,
    is_resolving: bool,
}

/// How a connection reaches a broker of the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Route {
    /// The connection uses the advertised address, at which no broker has responded yet.
    Unproven,
    Advertised,
    /// A bootstrap address, for example behind a forwarded port. The client uses the hello to verify that the right
    /// broker responds.
    Fallback(SocketAddr),
}

impl Addresses {
    pub(crate) fn new(config: &Config) -> Self {
        let name = |text: &String| Name {
            text: text.clone(),
            found: Err("the name is not resolved yet".into()),
            is_resolving: false,
        };
        Self {
            bootstrap: config.addresses.clone(),
            next: 0,
            names: config.names.iter().map(name).collect(),
            resolve_not_before: Monotonic(0),
            resolve_at: Monotonic(0),
            failed: BTreeMap::new(),
            not_ready: BTreeSet::new(),
            answered: BTreeSet::new(),
        }
    }

    fn current(&self) -> Option<SocketAddr> {
        self.bootstrap.get(self.next).copied()
    }

    /// Uses the next bootstrap address from now on.
    pub(crate) fn skip(&mut self) {
        self.next = (self.next + 1) % self.bootstrap.len().max(1);
    }

    pub(crate) fn prefer(&mut self, address: SocketAddr) {
        self.next = self.bootstrap.iter().position(|it| *it == address).unwrap_or(self.next);
    }

    /// True if every bootstrap address has been tried and no broker has ever responded.
    pub(crate) fn have_all_always_failed(&self) -> bool {
        self.answered.is_empty() && self.bootstrap.iter().all(|it| self.failed.contains_key(it))
    }

    /// Whether another bootstrap address is worth trying. An address qualifies if it has not failed yet, or has failed
    /// only because its broker was not ready.
    pub(crate) fn has_untried_beside(&self, address: SocketAddr) -> bool {
        let may_answer = |other| !self.failed.contains_key(other) || self.not_ready.contains(other);
        self.bootstrap.iter().any(|other| *other != address && may_answer(other))
    }

    /// Records that this address's last failure was a temporary refusal.
    pub(crate) fn on_not_ready(&mut self, address: SocketAddr) {
        self.not_ready.extend(self.bootstrap.contains(&address).then_some(address));
    }

    /// Brings the next lookup forward, since a broker may have moved.
    pub(crate) fn resolve_soon(&mut self) {
        self.resolve_at = self.resolve_not_before;
    }

    pub(crate) fn next_wake(&self) -> Option<Monotonic> {
        (!self.names.is_empty()).then_some(self.resolve_at)
    }

    pub(crate) fn resolve_if_due<T>(&mut self, now: Monotonic, effects: &mut Effects<T>) {
        if now < self.resolve_at {
            return;
        }
        self.resolve_not_before = now.after(RESOLVE_NANOS_MIN);
        self.resolve_at = now.after(RESOLVE_NANOS_MAX);
        for name in self.names.iter_mut().filter(|name| !name.is_resolving) {
            name.is_resolving = true;
            effects.push(Effect::Resolve { name: name.text.clone() });
        }
    }
}

impl Context {
    /// Stores the resolved addresses of a name. After a failed lookup, the name keeps its previous addresses.
    pub(crate) fn on_resolved(&mut self, text: &str, found: Result<Vec<SocketAddr>, String>) {
        let addresses = &mut self.addresses;
        for name in addresses.names.iter_mut().filter(|name| name.text == text) {
            name.is_resolving = false;
            if found.is_ok() || name.found.is_err() {
                if let Err(cause) = &found
                    && name.found != found
                {
                    tracing::warn!(name = text, cause, "cannot resolve the name of a broker");
                }
                name.found.clone_from(&found);
            }
        }
        let mut all = self.config.addresses.clone();
        for address in addresses.names.iter().flat_map(|name| name.found.iter().flatten()) {
            if !all.contains(address) {
                all.push(*address);
            }
        }
        if all.iter().any(|it| !addresses.bootstrap.contains(it)) {
            // The name has resolved to a new address. The current reconnect backoffs stem from failures of the old
            // addresses, so reset them.
            self.connections.iter_mut().for_each(|it| it.not_before = self.now);
        }
        addresses.next = all.iter().position(|it| Some(*it) == addresses.current()).unwrap_or(0);
        addresses.bootstrap = all;
    }

    /// Returns the address for a connection's next link, or None if no name has resolved.
    pub(crate) fn address_of(&self, connection: usize) -> Option<SocketAddr> {
        let at = &self.connections[connection];
        match at.route {
            Route::Fallback(address) => Some(address),
            Route::Unproven | Route::Advertised => at.address.or(self.addresses.current()),
        }
    }

    /// Whether the broker of a connection is known to have left this address.
    pub(crate) fn has_moved_from(&self, connection: usize, address: SocketAddr) -> bool {
        match self.connections[connection].address {
            Some(_) => self.address_of(connection) != Some(address),
            None => !self.addresses.bootstrap.contains(&address),
        }
    }

    /// Called when a broker has replied to a hello at this address.
    pub(crate) fn on_address_answered(&mut self, connection: usize, address: SocketAddr) {
        let Addresses { failed, answered, bootstrap, .. } = &mut self.addresses;
        if failed.remove(&address).is_some() {
            tracing::info!(%address, "the broker is responding again");
        }
        answered.retain(|it| bootstrap.contains(it) || self.cluster.advertiser_of(*it).is_some());
        answered.insert(address);
        let at = &mut self.connections[connection];
        if at.address == Some(address) {
            at.route = Route::Advertised;
        }
    }

    /// Records why an address failed, for use in error messages. Only the first failure of an outage is logged.
    pub(crate) fn note_failure(&mut self, address: SocketAddr, cause: &str) {
        let Addresses { failed, not_ready, bootstrap, .. } = &mut self.addresses;
        not_ready.remove(&address);
        let is_first = failed.insert(address, cause.to_owned()).is_none();
        failed.retain(|it, _| bootstrap.contains(it) || self.cluster.advertiser_of(*it).is_some());
        if is_first && failed.contains_key(&address) {
            tracing::warn!(%address, cause, "cannot reach a broker");
        }
    }

    pub(crate) fn describe_connection(&self, connection: usize) -> Connection {
        let at = &self.connections[connection];
        let address = at.link.as_ref().map(|link| link.address).or(self.address_of(connection));
        let failure = match address {
            Some(address) => self.addresses.failed.get(&address),
            None => self.addresses.names.iter().find_map(|name| name.found.as_ref().err()),
        };

        let state = match (&at.link, failure) {
            (Some(link), _) if at.is_open() && link.liveness.is_silent() => ConnectionState::Silent,
            _ if at.is_open() => ConnectionState::Open,
            (None, _) if !at.wants_link() && at.rejection.is_none() => ConnectionState::Idle,
            (_, Some(cause)) => ConnectionState::Failed(cause.clone()),
            (_, None) => ConnectionState::Connecting,
        };
        Connection { address, shard: at.shard, state }
    }

    /// Records the cause if a connection's link is lost during its handshake.
    pub(crate) fn note_link_failure(&mut self, connection: usize, cause: &str) {
        if let Some(link) = &self.connections[connection].link
            && link.state != LinkState::Open
        {
            self.note_failure(link.address, cause);
        }
    }

    /// Chooses the address to try after a failed handshake.
    pub(crate) fn choose_next_address(&mut self, connection: usize, failed: SocketAddr) {
        self.addresses.resolve_soon();
        let at = &mut self.connections[connection];
        if at.address.is_none() {
            // Advance only if the failed address is still the current one. Otherwise, several connections that fail
            // together would each skip an address.
            if self.addresses.current() == Some(failed) {
                self.addresses.skip();
            }
            return;
        }
        let all = self.addresses.bootstrap.iter().copied();
        let mut unclaimed = all.filter(|it| self.cluster.advertiser_of(*it).is_none());
        let next = match at.route {
            Route::Advertised => return,
            Route::Unproven if at.address != Some(failed) => return,
            Route::Unproven => unclaimed.next(),
            Route::Fallback(last) => unclaimed.skip_while(|it| *it != last).find(|it| *it != last),
        };
        at.route = next.map_or(Route::Unproven, Route::Fallback);
    }

    /// Whether this advertised address is probably wrong. That is the case if the address has never responded, although
    /// its broker still leads a partition. A dead broker would soon lose its leaderships. Returns false if there is no
    /// quorum, because leaderships cannot move then.
    fn is_address_doubtful(&self, address: SocketAddr) -> bool {
        let is_there = |connection: &ShardConnection| connection.address == Some(address);
        let has_answered = self.addresses.answered.contains(&address);
        let mut leaders = self.topics.partitions.iter().filter_map(|partition| partition.leader());
        !has_answered
            && !self.is_quorum_lost()
            && leaders.any(|leader| is_there(&self.connections[leader]))
    }

    /// The addresses that have failed or have not responded yet, and the names that have not resolved.
    pub(crate) fn failed_attempts(&self) -> Unreachable {
        let mut failed = self.addresses.failed.clone();
        for at in self.connections.iter().filter(|at| !matches!(at.route, Route::Fallback(_))) {
            for link in at.link.iter().chain(&at.second).filter(|it| it.state != LinkState::Open) {
                failed.entry(link.address).or_insert_with(|| NO_ANSWER.into());
            }
        }
        let addresses = failed.into_iter().map(|(address, cause)| FailedAttempt {
            address: address.to_string(),
            advertised_by: self.cluster.advertiser_of(address),
            is_address_doubtful: self.is_address_doubtful(address),
            cause,
        });
        let names = self.addresses.names.iter().filter_map(|name| {
            let cause = name.found.clone().err()?;
            Some(FailedAttempt {
                address: name.text.clone(),
                advertised_by: None,
                is_address_doubtful: false,
                cause,
            })
        });
        Unreachable { attempts: addresses.chain(names).collect() }
    }
}
