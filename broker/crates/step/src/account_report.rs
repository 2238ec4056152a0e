//! Snapshots the ledgers and work counts: by resource for health checks, and by account for tools and metrics.

use std::collections::BTreeSet;

use corelog_base::account::{Account, Ledger, Use, share};
use corelog_health::shares::{Holder, Resource, ResourceUse, share_percent};
use corelog_protocol::message::{AccountUse, CLIENT_ACCOUNTS_MAX};

use super::context::Cx;

impl Cx<'_> {
    pub fn resource_uses(&self) -> Vec<ResourceUse> {
        Resource::ALL.map(|resource| self.resource_use(resource)).into()
    }

    fn resource_use(&self, resource: Resource) -> ResourceUse {
        let refusals = self.counters.requests_overloaded;
        let mut used =
            ResourceUse::of(self.config.shard, resource, self.ledger_of(resource), refusals);
        if let Holder::Account { held, room, .. } = &mut used.largest {
            *room = self.room_in_budget(resource, *held as usize).min(*room);
        }
        used
    }

    /// Returns the amount of a resource that the memory budget still allows. The only resource that the budget limits
    /// is borrowed memory. Stored state and the logs' buffers use the same budget, but the ledger for borrowed memory
    /// does not count them.
    fn room_in_budget(&self, resource: Resource, held: usize) -> u64 {
        if resource != Resource::Borrowed {
            return u64::MAX;
        }
        let used_by_others = self.used_bytes().saturating_sub(held);
        share::ceiling(self.ledgers.borrowed.capacity(), used_by_others).saturating_sub(held) as u64
    }

    /// Returns the usage of the largest accounts. The candidates are the given `accounts`, plus the shard's top
    /// resource users whose name contains `filter`.
    pub fn account_uses(&self, filter: &str, mut accounts: BTreeSet<Account>) -> Vec<AccountUse> {
        let matches = |account: &Account| filter.is_empty() || account.to_string().contains(filter);
        for resource in Resource::ALL {
            let holdings = self.ledger_of(resource).leading_holdings(CLIENT_ACCOUNTS_MAX);
            accounts.extend(holdings.into_iter().map(|holding| holding.account).filter(matches));
        }

        let mut parts = Vec::new();
        for work in self.work.by_account(self.now.monotonic).into_iter().take(CLIENT_ACCOUNTS_MAX) {
            if matches(&work.account) || accounts.contains(&work.account) {
                // Ten milliseconds per second is one percent of a core.
                let work_percent = (work.per_second.as_millis() / 10) as u32;
                parts.push(AccountUse {
                    account: work.account.to_string(),
                    work_percent,
                    ..AccountUse::default()
                });
                accounts.insert(work.account);
            }
        }

        parts.extend(accounts.iter().map(|account| self.account_use(account)));
        AccountUse::join(parts)
    }

    fn account_use(&self, account: &Account) -> AccountUse {
        let mut used = AccountUse { account: account.to_string(), ..AccountUse::default() };
        for resource in Resource::ALL {
            let Some(holding) = self.ledger_of(resource).holding_of(account) else { continue };
            let room = self.room_in_budget(resource, holding.held).min(holding.room as u64);
            let percent = share_percent(holding.held as u64, room);
            used.share_percent = used.share_percent.max(percent);

            for (purpose, amount) in Use::ALL.into_iter().zip(holding.held_by_use) {
                let sum = match (resource, purpose) {
                    (Resource::Connections, _) => &mut used.connections,
                    (_, Use::Requests) => &mut used.request_bytes,
                    (_, Use::Replies) => &mut used.reply_bytes,
                    (_, Use::Sessions | Use::Connections) => &mut used.session_bytes,
                    (_, Use::Groups) => &mut used.group_bytes,
                    (_, Use::Queues) => &mut used.queue_bytes,
                    (_, Use::Transactions) => &mut used.transaction_bytes,
                };
                *sum += amount as u64;
            }
        }
        used
    }

    fn ledger_of(&self, resource: Resource) -> &Ledger {
        match resource {
            Resource::Stored => &self.ledgers.stored,
            Resource::Borrowed => &self.ledgers.borrowed,
            Resource::Connections => &self.ledgers.connections,
        }
    }
}
