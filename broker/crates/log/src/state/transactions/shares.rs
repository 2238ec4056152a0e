//! Divides a lane's table of transactions among accounts and their topics.
//!
//! An *item* is an unfinished transaction, one of its partitions, or an aborted range. A range can stay for long: until
//! all replicas have purged its records. So an account that aborts must run out of room before the lane does.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::account::{Account, share};
use corelog_protocol::ids::PartitionId;

use crate::Log;
use crate::state::owners::{Owners, decrement};

/// The items of a lane, by owner.
#[derive(Debug, Default)]
pub(super) struct Items {
    owners: Owners,
    /// The items that stand for records: the partitions of unfinished transactions, and aborted ranges.
    by_partition: BTreeMap<(Account, PartitionId), usize>,
}

impl Items {
    pub fn add(&mut self, owner: &Account, partition: Option<PartitionId>, count: usize) {
        self.owners.add(owner, count);
        if let Some(partition) = partition {
            *self.by_partition.entry((owner.clone(), partition)).or_default() += count;
        }
    }

    pub fn remove_one(&mut self, owner: &Account, partition: Option<PartitionId>) {
        self.owners.remove_one(owner);
        if let Some(partition) = partition {
            decrement(&mut self.by_partition, &(owner.clone(), partition));
        }
    }

    pub fn owners(&self) -> &Owners {
        &self.owners
    }
}

impl Log {
    /// The owner that a new transaction of this account gets.
    pub fn transaction_owner(&self, account: Account) -> Account {
        let transactions = self.transactions();
        let tables = [&transactions.items.owners, transactions.atomic_outcomes.owners()];
        if tables.iter().all(|owners| owners.can_name(&account)) {
            account
        } else {
            Account::Unknown
        }
    }

    /// Whether `owner` may add so many items for the topic with these partitions.
    pub fn has_room_for_transaction_items(
        &self,
        owner: &Account,
        topic: impl Iterator<Item = Range<PartitionId>>,
        count: usize,
    ) -> bool {
        let owners = &self.transactions().items.owners;
        let capacity = self.common.config.transaction_items_max;
        let held = self.transactions().item_count();

        let held_by_tenant = owners.held_by_tenant(&owner.tenant());
        let held_by_other_tenants = held.saturating_sub(held_by_tenant);
        if held_by_tenant + count > share::tenant_ceiling(capacity, held_by_other_tenants) {
            return false;
        }

        let wanted = owners.held_by(owner) + count;
        let ceiling = self.transaction_ceiling(owner);
        if wanted <= ceiling {
            return true;
        }

        // Several programs may share an account. So it gets an eighth more, for topics that hold less than is left of that.
        let in_topic = topic.flat_map(|partitions| self.transaction_items_of(owner, partitions));
        let held_in_topic: usize = in_topic.map(|(_, held)| held).sum();
        wanted + held_in_topic <= ceiling + ceiling / 8
    }

    /// The items of an owner in each of these partitions that has any.
    pub fn transaction_items_of(
        &self,
        owner: &Account,
        partitions: Range<PartitionId>,
    ) -> impl Iterator<Item = (PartitionId, usize)> {
        let keys = (owner.clone(), partitions.start)..(owner.clone(), partitions.end);
        self.transactions()
            .items
            .by_partition
            .range(keys)
            .map(|((_, partition), held)| (*partition, *held))
    }

    /// The largest owner with the number of its items, if it has used seven eighths of its share.
    pub fn crowding_transaction_owner(&self) -> Option<(&Account, usize)> {
        let owners = &self.transactions().items.owners;
        let owner = owners.largest()?;
        let held = owners.held_by(owner);
        (8 * held >= 7 * self.transaction_ceiling(owner)).then_some((owner, held))
    }

    fn transaction_ceiling(&self, owner: &Account) -> usize {
        let transactions = self.transactions();
        let held_by_others =
            transactions.item_count().saturating_sub(transactions.items.owners.held_by(owner));
        share::ceiling(self.common.config.transaction_items_max, held_by_others)
    }
}
