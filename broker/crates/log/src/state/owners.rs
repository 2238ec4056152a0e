//! [`Owners`] counts how many items each account and each tenant holds in one of a lane's tables.
//!
//! An item's owner is the account whose write created it. The counts are derived from the log alone, so they are the
//! same on all replicas, even after a restart.

use std::collections::BTreeMap;

use corelog_base::account::{Account, Tenant};
use corelog_base::producer::is_proved;

use crate::format::owners::name_bytes_bound;

/// Checkpoint space for the owner names of one table, in bytes: enough for about 5,000 users. Unauthenticated
/// applications may use half of it.
const NAME_BYTES_MAX: usize = 256 << 10;

#[derive(Debug, Default)]
pub struct Owners {
    accounts: BTreeMap<Account, usize>,
    tenants: BTreeMap<Tenant, usize>,
    name_bytes: usize,
}

impl Owners {
    pub fn add(&mut self, owner: &Account, count: usize) {
        let held = self.accounts.entry(owner.clone()).or_default();
        if *held == 0 {
            self.name_bytes += name_bytes_bound(owner);
        }
        *held += count;
        *self.tenants.entry(owner.tenant()).or_default() += count;
    }

    pub fn remove_one(&mut self, owner: &Account) {
        if decrement(&mut self.accounts, owner) {
            self.name_bytes -= name_bytes_bound(owner);
        }
        decrement(&mut self.tenants, &owner.tenant());
    }

    pub fn held_by(&self, owner: &Account) -> usize {
        self.accounts.get(owner).copied().unwrap_or(0)
    }

    pub fn held_by_tenant(&self, tenant: &Tenant) -> usize {
        self.tenants.get(tenant).copied().unwrap_or(0)
    }

    pub fn largest(&self) -> Option<&Account> {
        self.accounts.iter().max_by_key(|(_, held)| **held).map(|(owner, _)| owner)
    }

    /// Upper bound on the size of the owner names in a checkpoint, in bytes. It is 0 if no owner is known.
    pub fn name_bytes(&self) -> usize {
        self.name_bytes
    }

    /// Whether a checkpoint has space for this account's name. If not, the account's items are assigned to the unknown
    /// owner.
    pub fn can_name(&self, account: &Account) -> bool {
        let bytes_max = if is_proved(account) { NAME_BYTES_MAX } else { NAME_BYTES_MAX / 2 };
        self.name_bytes < bytes_max || self.accounts.contains_key(account)
    }

    /// The account that loses an item when `writer` adds one to a full table.
    ///
    /// Normally the writer loses one of its own items. But if another account holds more than twice as many items as
    /// the writer, that account loses one instead. Tenants are compared first, so that a client cannot displace more
    /// items by using more client ids.
    ///
    /// If Ann holds 700 items and Bob 300, a new item of Bob's displaces one of Ann's. At 600 and 400, it displaces one
    /// of his own.
    pub fn displaced_by(&self, writer: &Account) -> Account {
        let own_tenant = writer.tenant();
        let tenant = much_larger(self.tenants.iter(), self.held_by_tenant(&own_tenant));
        // If another tenant is much larger, that tenant's largest account must lose the item, so treat the writer's own
        // count as 0. Otherwise, compare the writer with the other accounts of its own tenant.
        let own_count = if tenant.is_some() { 0 } else { self.held_by(writer) };

        // A user has only one account, so that account loses the item. An address can have several accounts, one per
        // application, so apply the same rule again to choose among them.
        let address = match tenant.unwrap_or(&own_tenant) {
            Tenant::Whole(account) => return account.clone(),
            address @ Tenant::Address(_) => address,
        };
        let applications = self.accounts.iter().filter(|(account, _)| account.tenant() == *address);
        much_larger(applications, own_count).unwrap_or(writer).clone()
    }
}

/// Returns the holder with the most items, if that holder has more than twice `own_count` items.
fn much_larger<'a, K>(
    holders: impl Iterator<Item = (&'a K, &'a usize)>,
    own_count: usize,
) -> Option<&'a K> {
    let (largest, count) = holders.max_by_key(|(_, count)| **count)?;
    (*count > 2 * own_count).then_some(largest)
}

/// Decrements the count for `key`, and removes the key when its count reaches zero. Returns whether the key was
/// removed.
pub fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) -> bool {
    let Some(count) = counts.get_mut(key) else { return false };
    *count -= 1;
    *count == 0 && counts.remove(key).is_some()
}
