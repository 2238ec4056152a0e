//! [`Accounts`]: the use of each principal that has a quota, and its exchange between the shards of a broker.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::AccessTable;
use corelog_protocol::access::{Principal, QuotaKind};

use super::bucket::Bucket;
use crate::Cx;
use crate::step::message::{QuotaUse, ShardMessage};

/// An idle principal saves up the bytes and requests of this time.
pub(super) const BURST: Nanos = Nanos::from_millis(250);

/// A shard reports a use this long after it, together with all uses since then.
const REPORT_DELAY: Nanos = Nanos::from_millis(50);

/// A connection of at most this age may have been admitted before the report of another shard's connection arrived.
const LOGIN_RACE_WINDOW: Nanos = Nanos::from_millis(250);

/// The quotas that are rates. Each is an index into the arrays of an account and of [`QuotaUse`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rate {
    BytesIn,
    BytesOut,
    Requests,
    ProducerIds,
}

impl Rate {
    pub const ALL: [Self; 4] = [Self::BytesIn, Self::BytesOut, Self::Requests, Self::ProducerIds];

    pub fn kind(self) -> QuotaKind {
        match self {
            Self::BytesIn => QuotaKind::BytesIn,
            Self::BytesOut => QuotaKind::BytesOut,
            Self::Requests => QuotaKind::Requests,
            Self::ProducerIds => QuotaKind::ProducerIds,
        }
    }

    fn bucket(self, limit: u64) -> Bucket {
        const MINUTE: Nanos = Nanos::from_secs(60);
        match self {
            // A producer that starts needs an id for each of its partitions at once.
            Self::ProducerIds => Bucket::new(limit, MINUTE, MINUTE),
            _ => Bucket::new(limit, Nanos::from_secs(1), BURST),
        }
    }
}

/// The use of one principal on the whole broker, as far as this shard knows.
#[derive(Debug)]
pub(super) struct Account {
    /// The principal, and this shard's use since its last report.
    unreported: QuotaUse,
    /// The account is in [`Accounts::changed`].
    is_changed: bool,
    /// The limits are those of this version of the access table.
    security_version: u64,
    buckets: [Option<Bucket>; Rate::ALL.len()],
    connections_max: Option<u64>,
    /// Connections on all shards.
    connections: i64,
    /// This shard's latest logins, the oldest first. Only with a limit of connections.
    recent_logins: VecDeque<(Monotonic, Conn)>,
}

impl Account {
    fn new(principal: Principal) -> Self {
        Self {
            unreported: QuotaUse { principal, amounts: [0; Rate::ALL.len()], connections: 0 },
            is_changed: false,
            security_version: 0,
            buckets: [None; Rate::ALL.len()],
            connections_max: None,
            connections: 0,
            recent_logins: VecDeque::new(),
        }
    }

    pub fn principal(&self) -> &Principal {
        &self.unreported.principal
    }

    /// Takes over changed limits. A new limit forgives the debt, so that an operator can end a long wait.
    fn update_limits(&mut self, table: &AccessTable) {
        if std::mem::replace(&mut self.security_version, table.version()) == table.version() {
            return;
        }
        for rate in Rate::ALL {
            let limit = table.limit(self.principal(), rate.kind());
            if limit != self.limit(rate) {
                self.buckets[rate as usize] = limit.map(|limit| rate.bucket(limit));
            }
        }
        self.connections_max = table.limit(self.principal(), QuotaKind::Connections);
    }

    #[inline]
    pub fn limit(&self, rate: Rate) -> Option<u64> {
        self.buckets[rate as usize].as_ref().map(Bucket::limit)
    }

    /// The time at which the debt in this rate is paid. In the past if there is none.
    #[inline]
    pub fn paid_at(&self, rate: Rate) -> Monotonic {
        self.buckets[rate as usize].as_ref().map_or(Monotonic(0), Bucket::paid_at)
    }

    /// Number of connections above the limit, if `added` more were open.
    pub fn excess_connections(&self, added: i64) -> usize {
        let connections = u64::try_from(self.connections + added).unwrap_or(0);
        self.connections_max.map_or(0, |max| connections.saturating_sub(max) as usize)
    }

    pub fn add_recent_login(&mut self, now: Monotonic, conn: Conn) {
        if self.connections_max.is_some() {
            self.forget_old_logins(now);
            self.recent_logins.push_back((now, conn));
        }
    }

    fn forget_old_logins(&mut self, now: Monotonic) {
        while self
            .recent_logins
            .pop_front_if(|(login_at, _)| *login_at + LOGIN_RACE_WINDOW < now)
            .is_some()
        {}
    }

    /// Whether a new account would be the same. An account outlives its connections, so that reconnecting does not
    /// clear a debt.
    fn is_unused(&self, now: Monotonic) -> bool {
        self.connections == 0
            && !self.is_changed
            && self.buckets.iter().flatten().all(|bucket| bucket.is_full(now))
    }
}

/// The accounts of a shard. The id of an account stays valid while the account has a connection.
#[derive(Debug, Default)]
pub(super) struct Accounts {
    accounts: Jobs<Account>,
    by_principal: BTreeMap<Principal, JobId>,
    /// Accounts with a use that the other shards do not know yet.
    changed: Vec<JobId>,
    /// When the changed accounts are reported.
    report_at: Option<Monotonic>,
    /// Unused accounts are dropped when there are this many in all.
    sweep_at_count: usize,
}

impl Accounts {
    /// Returns the account of a principal, with its current limits. Creates it if necessary.
    pub fn open(&mut self, cx: &Cx<'_>, principal: &Principal) -> JobId {
        let id = match self.by_principal.get(principal) {
            Some(id) => *id,
            None => {
                self.sweep(cx.now.monotonic);
                let id = self.accounts.insert(Account::new(principal.clone()));
                self.by_principal.insert(principal.clone(), id);
                id
            }
        };
        self.get_mut(id).update_limits(cx.view.access());
        id
    }

    /// Drops the unused accounts whenever the number of accounts has doubled.
    fn sweep(&mut self, now: Monotonic) {
        if self.by_principal.len() < self.sweep_at_count {
            return;
        }
        self.by_principal.retain(|_, id| {
            let is_unused = self.accounts.get(*id).is_none_or(|account| account.is_unused(now));
            if is_unused {
                self.accounts.remove(*id);
            }
            !is_unused
        });
        self.sweep_at_count = 2 * self.by_principal.len();
    }

    #[inline]
    pub fn get(&self, id: JobId) -> &Account {
        self.accounts.get(id).expect("an account in use is never dropped")
    }

    #[inline]
    pub fn get_mut(&mut self, id: JobId) -> &mut Account {
        self.accounts.get_mut(id).expect("an account in use is never dropped")
    }

    /// Counts a use on this shard.
    #[inline]
    pub fn charge(&mut self, cx: &Cx<'_>, id: JobId, rate: Rate, units: u64) {
        let account = self.get_mut(id);
        let Some(bucket) = account.buckets[rate as usize].as_mut().filter(|_| units > 0) else {
            return;
        };
        bucket.charge(cx.now.monotonic, units);
        let unreported = &mut account.unreported.amounts[rate as usize];
        *unreported = unreported.saturating_add(units);
        if !account.is_changed {
            self.report_by(cx, id, cx.now.monotonic + REPORT_DELAY);
        }
    }

    /// Counts a connection of this shard that comes (1) or goes (-1). With a limit, the other shards learn of it at once.
    pub fn count_connection(&mut self, cx: &Cx<'_>, id: JobId, change: i64) {
        let account = self.get_mut(id);
        account.connections += change;
        account.unreported.connections += change;
        let delay = if account.connections_max.is_some() { Nanos(0) } else { REPORT_DELAY };
        self.report_by(cx, id, cx.now.monotonic + delay);
    }

    fn report_by(&mut self, cx: &Cx<'_>, id: JobId, at: Monotonic) {
        if cx.config.shards == 1 {
            return;
        }
        if !std::mem::replace(&mut self.get_mut(id).is_changed, true) {
            self.changed.push(id);
        }
        self.report_at = Some(self.report_at.map_or(at, |planned| planned.min(at)));
    }

    #[inline]
    pub fn report_at(&self) -> Option<Monotonic> {
        self.report_at
    }

    /// Sends the use since the last report to all other shards, if that is due.
    pub fn report(&mut self, cx: &mut Cx<'_>) {
        if self.report_at.take_if(|at| *at <= cx.now.monotonic).is_none() {
            return;
        }
        let mut uses = Vec::with_capacity(self.changed.len());
        while let Some(id) = self.changed.pop() {
            let account = self.get_mut(id);
            uses.push(account.unreported.clone());
            account.unreported.amounts.fill(0);
            account.unreported.connections = 0;
            account.is_changed = false;
        }
        let uses: Arc<[QuotaUse]> = uses.into();
        for shard in cx.other_shards() {
            cx.send_to_shard(shard, ShardMessage::QuotaUses(Arc::clone(&uses)));
        }
    }

    /// Counts the use of another shard. Returns the newest connections of this shard if they prove to be above the limit.
    pub fn on_report(&mut self, cx: &Cx<'_>, used: &QuotaUse) -> Vec<Conn> {
        let (id, now) = (self.open(cx, &used.principal), cx.now.monotonic);
        let account = self.get_mut(id);
        for (bucket, units) in account.buckets.iter_mut().zip(used.amounts) {
            if let Some(bucket) = bucket {
                bucket.charge(now, units);
            }
        }
        account.connections += used.connections;
        account.forget_old_logins(now);
        let excess = if used.connections > 0 { account.excess_connections(0) } else { 0 };
        let first = account.recent_logins.len().saturating_sub(excess);
        account.recent_logins.drain(first..).map(|(_, conn)| conn).collect()
    }
}
