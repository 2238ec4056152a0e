//! Divides a lane's transaction table among accounts and their topics.
//!
//! An unfinished transaction counts as one item, plus one for each of its partitions. An aborted range also counts as
//! one item. An aborted range can stay for a long time, until all replicas have purged its records. So an account that
//! keeps aborting must run out of space before the lane does.
//!
//! Each account may hold items up to a ceiling. The ceiling falls as other accounts hold more items.

use std::collections::BTreeMap;
use std::ops::Range;

use corelog_base::account::{Account, share};
use corelog_protocol::ids::PartitionId;

use super::Transactions;
use crate::state::owners::{Owners, decrement};
use crate::step::LogConfig;

/// The items of a lane, by owner.
#[derive(Debug, Default)]
pub(super) struct Items {
    owners: Owners,
    /// Item counts by owner and partition. Covers only the items that refer to records: the spans of unfinished
    /// transactions, and aborted ranges.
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

impl Transactions {
    /// The owner to record for a new transaction of this account. This is the account itself, or the unknown owner if a
    /// checkpoint has no space for the account's name.
    pub fn owner_for(&self, account: Account) -> Account {
        let tables = [&self.items.owners, self.atomic_outcomes.owners()];
        if tables.iter().all(|owners| owners.can_name(&account)) {
            account
        } else {
            Account::Unknown
        }
    }

    /// Whether `owner` may add this many items for a topic, which is identified by its partitions.
    pub fn has_room_for(
        &self,
        config: &LogConfig,
        owner: &Account,
        topic: impl Iterator<Item = Range<PartitionId>>,
        count: usize,
    ) -> bool {
        let owners = &self.items.owners;
        let capacity = config.transaction_items_max;
        let held = self.item_count();

        // A client can create more accounts by changing its client id, so its tenant has a limit too.
        let held_by_tenant = owners.held_by_tenant(&owner.tenant());
        let held_by_other_tenants = held.saturating_sub(held_by_tenant);
        if held_by_tenant + count > share::tenant_ceiling(capacity, held_by_other_tenants) {
            return false;
        }

        let wanted = owners.held_by(owner) + count;
        let ceiling = self.ceiling(config, owner);
        if wanted <= ceiling {
            return true;
        }

        // Several programs may share an account, and a program that fills the account's share must not block the topics
        // of the other programs. So the account may exceed its ceiling by an eighth. This check counts the requested
        // topic's items twice, so that the topic that filled the share cannot use the extra space as well.
        let in_topic = topic.flat_map(|partitions| self.items_of(owner, partitions));
        let held_in_topic: usize = in_topic.map(|(_, held)| held).sum();
        wanted + held_in_topic <= ceiling + ceiling / 8
    }

    /// An owner's item count in each of these partitions, skipping the partitions in which the owner has no items.
    pub fn items_of(
        &self,
        owner: &Account,
        partitions: Range<PartitionId>,
    ) -> impl Iterator<Item = (PartitionId, usize)> {
        let keys = (owner.clone(), partitions.start)..(owner.clone(), partitions.end);
        self.items.by_partition.range(keys).map(|((_, partition), held)| (*partition, *held))
    }

    /// The owner with the most items, and its item count. Returns `None` unless that owner has used seven eighths of
    /// its share.
    pub fn crowding_owner(&self, config: &LogConfig) -> Option<(&Account, usize)> {
        let owners = &self.items.owners;
        let owner = owners.largest()?;
        let held = owners.held_by(owner);
        (8 * held >= 7 * self.ceiling(config, owner)).then_some((owner, held))
    }

    fn ceiling(&self, config: &LogConfig, owner: &Account) -> usize {
        let held_by_others = self.item_count().saturating_sub(self.items.owners.held_by(owner));
        share::ceiling(config.transaction_items_max, held_by_others)
    }
}
