//! [`Allowances`]: tracks the usage of each user and client id that has a quota, and exchanges that usage with the other shards.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_controller::AccessTable;
use corelog_protocol::access::{QuotaEntity, QuotaKind};
use corelog_step::Cx;
use corelog_step::message::{QuotaUse, ShardMessage};

use super::bucket::Bucket;

/// An idle client can save up its unused byte and request quotas for at most this long.
pub(super) const BURST: Nanos = Nanos::from_millis(250);

/// A shard reports usage this long after it occurs, together with all usage since then.
const REPORT_DELAY: Nanos = Nanos::from_millis(50);

/// Two shards can each admit a connection before they see each other's report, and so exceed the limit. Connections up
/// to this age may have been admitted in such a race, and are closed if a report reveals an excess.
const LOGIN_RACE_WINDOW: Nanos = Nanos::from_millis(250);

/// Once there are this many allowances, a client id's debt is dropped when its last connection closes, because clients
/// can invent ids at will.
const ALLOWANCES_CROWDED: usize = 4_096;

/// The rate quotas. Each variant is an index into the arrays in an allowance and in [`QuotaUse`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Rate {
    BytesIn,
    BytesOut,
    Requests,
    ProducerIds,
    /// Estimated CPU time in ns, as counted by `step/src/work.rs`.
    Work,
    /// Bytes read from disk or the bucket. They have the same limit as `BytesOut`, see `readers`.
    BytesRead,
}

impl Rate {
    pub const ALL: [Self; 6] = [
        Self::BytesIn,
        Self::BytesOut,
        Self::Requests,
        Self::ProducerIds,
        Self::Work,
        Self::BytesRead,
    ];

    pub fn kind(self) -> QuotaKind {
        match self {
            Self::BytesIn => QuotaKind::BytesIn,
            Self::BytesOut | Self::BytesRead => QuotaKind::BytesOut,
            Self::Requests => QuotaKind::Requests,
            Self::ProducerIds => QuotaKind::ProducerIds,
            Self::Work => QuotaKind::CpuPercent,
        }
    }

    fn bucket(self, limit: u64) -> Bucket {
        const MINUTE: Nanos = Nanos::from_secs(60);
        match self {
            // Allow a whole minute's worth as a burst, because a producer that has just started is charged for all of
            // its partitions at once.
            Self::ProducerIds => Bucket::new(limit, MINUTE, MINUTE),
            // Each percent earns 1 ns of work per 100 ns.
            Self::Work => Bucket::new(limit, Nanos(100), BURST),
            _ => Bucket::new(limit, Nanos::from_secs(1), BURST),
        }
    }
}

/// One entity's broker-wide usage, as far as this shard knows. Under a default quota, each entity has its own
/// allowance.
#[derive(Debug)]
pub(super) struct Allowance {
    /// The entity, together with its usage on this shard since the last report.
    unreported: QuotaUse,
    /// Whether the allowance is in [`Allowances::changed`].
    is_changed: bool,
    /// The version of the access table that the limits come from.
    security_version: u64,
    buckets: [Option<Bucket>; Rate::ALL.len()],
    connections_max: Option<u64>,
    /// Number of references that this shard's meters hold.
    references: usize,
    /// Number of connections on all shards. Counted only if there is a connection limit.
    connections: i64,
    /// This shard's latest logins, oldest first. Tracked only if there is a connection limit.
    recent_logins: VecDeque<(Monotonic, Conn)>,
}

impl Allowance {
    fn new(entity: QuotaEntity) -> Self {
        Self {
            unreported: QuotaUse { entity, amounts: [0; Rate::ALL.len()], connections: 0 },
            is_changed: false,
            security_version: 0,
            buckets: [None; Rate::ALL.len()],
            connections_max: None,
            references: 0,
            connections: 0,
            recent_logins: VecDeque::new(),
        }
    }

    pub fn entity(&self) -> &QuotaEntity {
        &self.unreported.entity
    }

    /// Applies changed limits. A new limit forgives the debt, so that an operator can end a long wait.
    fn update_limits(&mut self, table: &AccessTable) {
        if std::mem::replace(&mut self.security_version, table.version()) == table.version() {
            return;
        }

        // Consider only quotas at this entity's own level. A quota for a whole user is enforced by the user's
        // allowance, not by the allowances of the user's client ids.
        let user = self.entity().user();
        let client_id = self.entity().client_id();
        let mut candidates = QuotaEntity::candidates(user, client_id);
        candidates.retain(|other| {
            other.user().is_some() == user.is_some()
                && other.client_id().is_some() == client_id.is_some()
        });
        let limit_of = |kind| candidates.iter().find_map(|entity| table.limit_of(entity, kind));

        for rate in Rate::ALL {
            let limit = limit_of(rate.kind());
            if limit != self.limit(rate) {
                self.buckets[rate as usize] = limit.map(|limit| rate.bucket(limit));
            }
        }
        self.connections_max = limit_of(QuotaKind::Connections);
    }

    #[inline]
    pub fn limit(&self, rate: Rate) -> Option<u64> {
        self.buckets[rate as usize].as_ref().map(Bucket::limit)
    }

    /// The time at which the debt for this rate is paid off. It is in the past if there is no debt.
    #[inline]
    pub fn paid_at(&self, rate: Rate) -> Monotonic {
        self.buckets[rate as usize].as_ref().map_or(Monotonic(0), Bucket::paid_at)
    }

    /// Returns how many connections would exceed the limit if `added` more were opened.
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

    /// Whether the allowance may be dropped. An allowance outlives its connections, so that reconnecting does not clear
    /// a debt.
    fn is_unused(&self, now: Monotonic, is_crowded: bool) -> bool {
        let is_forgiven = is_crowded && self.entity().client_id().is_some();
        let is_paid = self.buckets.iter().flatten().all(|bucket| bucket.is_full(now));
        self.references == 0
            && self.connections == 0
            && !self.is_changed
            && (is_paid || is_forgiven)
    }
}

/// The allowances of a shard. An allowance's id stays valid as long as a meter refers to the allowance.
#[derive(Debug, Default)]
pub(super) struct Allowances {
    allowances: Jobs<Allowance>,
    by_entity: BTreeMap<QuotaEntity, JobId>,
    /// Allowances with usage that has not been reported to the other shards yet.
    changed: Vec<JobId>,
    /// When the changed allowances are reported.
    report_at: Option<Monotonic>,
    /// Unused allowances are dropped when the total number of allowances reaches this value.
    sweep_at_count: usize,
}

impl Allowances {
    /// Like [`Self::open`], but takes a reference for a meter. The allowance is kept until [`Self::release`].
    pub fn acquire(&mut self, cx: &Cx<'_>, entity: &QuotaEntity) -> JobId {
        let id = self.open(cx, entity);
        self.get_mut(id).references += 1;
        id
    }

    pub fn release(&mut self, id: JobId) {
        self.get_mut(id).references -= 1;
    }

    /// Returns the allowance of an entity, with its current limits. Creates the allowance if necessary.
    pub fn open(&mut self, cx: &Cx<'_>, entity: &QuotaEntity) -> JobId {
        let id = match self.by_entity.get(entity) {
            Some(id) => *id,
            None => {
                self.sweep(cx.now.monotonic);
                let id = self.allowances.insert(Allowance::new(entity.clone()));
                self.by_entity.insert(entity.clone(), id);
                id
            }
        };
        self.get_mut(id).update_limits(cx.view.access());
        id
    }

    /// Drops the unused allowances whenever the number of allowances has doubled.
    fn sweep(&mut self, now: Monotonic) {
        if self.by_entity.len() < self.sweep_at_count {
            return;
        }
        let is_crowded = self.by_entity.len() >= ALLOWANCES_CROWDED;
        self.by_entity.retain(|_, id| {
            let is_unused = self
                .allowances
                .get(*id)
                .is_none_or(|allowance| allowance.is_unused(now, is_crowded));
            if is_unused {
                self.allowances.remove(*id);
            }
            !is_unused
        });
        self.sweep_at_count = 2 * self.by_entity.len();
    }

    #[inline]
    pub fn get(&self, id: JobId) -> &Allowance {
        self.allowances.get(id).expect("an allowance in use is never dropped")
    }

    #[inline]
    pub fn get_mut(&mut self, id: JobId) -> &mut Allowance {
        self.allowances.get_mut(id).expect("an allowance in use is never dropped")
    }

    /// Records usage on this shard.
    #[inline]
    pub fn charge(&mut self, cx: &Cx<'_>, id: JobId, rate: Rate, units: u64) {
        let allowance = self.get_mut(id);
        let Some(bucket) = allowance.buckets[rate as usize].as_mut().filter(|_| units > 0) else {
            return;
        };
        bucket.charge(cx.now.monotonic, units);
        let unreported = &mut allowance.unreported.amounts[rate as usize];
        *unreported = unreported.saturating_add(units);
        if !allowance.is_changed {
            self.report_by(cx, id, cx.now.monotonic + REPORT_DELAY);
        }
    }

    /// Counts a connection on this shard as opened (1) or closed (-1). If there is a limit, the other shards are
    /// notified immediately.
    pub fn count_connection(&mut self, cx: &Cx<'_>, id: JobId, change: i64) {
        let allowance = self.get_mut(id);
        allowance.connections += change;
        allowance.unreported.connections += change;
        let delay = if allowance.connections_max.is_some() { Nanos(0) } else { REPORT_DELAY };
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

    /// Sends the usage since the last report to all other shards, if a report is due.
    pub fn report(&mut self, cx: &mut Cx<'_>) {
        if self.report_at.take_if(|at| *at <= cx.now.monotonic).is_none() {
            return;
        }
        let mut uses = Vec::with_capacity(self.changed.len());
        while let Some(id) = self.changed.pop() {
            let allowance = self.get_mut(id);
            uses.push(allowance.unreported.clone());
            allowance.unreported.amounts.fill(0);
            allowance.unreported.connections = 0;
            allowance.is_changed = false;
        }
        let uses: Arc<[QuotaUse]> = uses.into();
        for shard in cx.other_shards() {
            cx.send_to_shard(shard, ShardMessage::QuotaUses(Arc::clone(&uses)));
        }
    }

    /// Applies another shard's usage report. Returns this shard's newest connections if they turn out to exceed the
    /// limit.
    pub fn on_report(&mut self, cx: &Cx<'_>, used: &QuotaUse) -> Vec<Conn> {
        let (id, now) = (self.open(cx, &used.entity), cx.now.monotonic);
        let allowance = self.get_mut(id);
        for (bucket, units) in allowance.buckets.iter_mut().zip(used.amounts) {
            if let Some(bucket) = bucket {
                bucket.charge(now, units);
            }
        }
        allowance.connections += used.connections;
        allowance.forget_old_logins(now);
        let excess = if used.connections > 0 { allowance.excess_connections(0) } else { 0 };
        let first = allowance.recent_logins.len().saturating_sub(excess);
        allowance.recent_logins.drain(first..).map(|(_, conn)| conn).collect()
    }
}
