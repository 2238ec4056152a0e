//! [`Payers`]: the allowances that pay for one session.
//!
//! As in Kafka, the most specific quota is chosen separately for each rate. A session may therefore share its bytes-in
//! quota with the sessions that have the same client id, and its bytes-out quota with all clients of the same user.

use corelog_base::io::jobs::JobId;
use corelog_base::io::time::Monotonic;
use corelog_protocol::access::{Principal, QuotaEntity, QuotaKind};
use corelog_step::Cx;

use super::allowances::{Allowance, Allowances, Rate};

/// For each quota of a session, the allowance that is charged. `None` means unlimited.
#[derive(PartialEq, Eq, Debug, Default)]
pub(super) struct Payers {
    rates: [Option<JobId>; Rate::ALL.len()],
    connections: Option<JobId>,
}

impl Payers {
    /// Finds the allowances of a client, and counts its connection. The allowances are kept until [`Self::release`].
    pub fn acquire(
        cx: &Cx<'_>,
        allowances: &mut Allowances,
        user: Option<&Principal>,
        client_id: &str,
    ) -> Self {
        if !cx.view.access().has_quotas() {
            return Self::default();
        }

        let mut payer_of = |kind| {
            let entity = paying_entity(cx, user, client_id, kind)?;
            Some(allowances.acquire(cx, &entity))
        };
        let rates = Rate::ALL.map(|rate| payer_of(rate.kind()));
        let connections = payer_of(QuotaKind::Connections);

        if let Some(id) = connections {
            allowances.count_connection(cx, id, 1);
        }
        Self { rates, connections }
    }

    pub fn release(self, cx: &Cx<'_>, allowances: &mut Allowances) {
        if let Some(id) = self.connections {
            allowances.count_connection(cx, id, -1);
        }
        for id in self.rates.into_iter().flatten().chain(self.connections) {
            allowances.release(id);
        }
    }

    pub fn is_unlimited(&self) -> bool {
        *self == Self::default()
    }

    #[inline]
    pub fn charge(&self, cx: &Cx<'_>, allowances: &mut Allowances, rate: Rate, units: u64) {
        if let Some(id) = self.rates[rate as usize] {
            allowances.charge(cx, id, rate, units);
        }
    }

    #[inline]
    pub fn balance<'a>(&self, allowances: &'a Allowances) -> Balance<'a> {
        Balance(self.rates.map(|id| Some(allowances.get(id?))))
    }
}

/// Returns the entity whose allowance pays for this client under one kind of quota, or `None` if no quota applies.
pub(super) fn paying_entity(
    cx: &Cx<'_>,
    user: Option<&Principal>,
    client_id: &str,
    kind: QuotaKind,
) -> Option<QuotaEntity> {
    let has_limit = |entity: &QuotaEntity| cx.view.access().limit_of(entity, kind).is_some();
    let found = QuotaEntity::candidates(user, Some(client_id)).into_iter().find(has_limit)?;

    // If the quota is a default, substitute the client's own user and client id, so that each user and client id gets a
    // separate allowance.
    let user = found.user().and(user).cloned();
    Some(match found.client_id() {
        Some(_) => QuotaEntity::Client { user, id: client_id.into() },
        None => QuotaEntity::User(user?),
    })
}

/// The limits and debts of one session, by [`Rate`].
pub(super) struct Balance<'a>([Option<&'a Allowance>; Rate::ALL.len()]);

impl Balance<'_> {
    #[inline]
    pub fn limit(&self, rate: Rate) -> Option<u64> {
        self.0[rate as usize]?.limit(rate)
    }

    /// The time at which the debt for this rate is paid off. It is in the past if there is no debt.
    #[inline]
    pub fn paid_at(&self, rate: Rate) -> Monotonic {
        self.0[rate as usize].map_or(Monotonic(0), |allowance| allowance.paid_at(rate))
    }

    pub fn entity(&self, rate: Rate) -> Option<&QuotaEntity> {
        self.0[rate as usize].map(Allowance::entity)
    }
}
