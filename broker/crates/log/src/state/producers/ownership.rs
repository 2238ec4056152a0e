//! Finds the producer entry that a batch belongs to. A producer entry holds one principal's sequences for a producer id
//! in a partition.
//!
//! Anyone who can read a partition can learn its producer ids. So each principal (authenticated user) that writes with
//! an id gets its own producer entry in the partition, and cannot change or block another principal's sequences. A
//! stored batch does not name its principal, so the leader announces the owner in a separate log entry. It does so
//! before a producer entry's first batch, and before every batch whose id has several producer entries.
//!
//! For example, if Ann and Bob both write with id 7:
//!
//! ```text
//! Owner(ann) ─ Ann's batch ─ Ann's batch ─ Owner(bob) ─ Bob's batch ─ Owner(ann) ─ Ann's batch
//! ```
//!
//! Applying the log's entries in order then builds the same table on every replica.

use corelog_base::account::Account;
use corelog_base::producer::{is_foreign, is_proved};
use corelog_protocol::ids::{PartitionId, ProducerId};

use super::Producers;
use crate::format::owners::PairOwner;
use crate::state::transactions::Transactions;
use crate::step::ProducerInfo;

impl Producers {
    /// The slots for an id in a partition. If there are several, their owners are different principals.
    fn slots_of(&self, partition: PartitionId, producer: ProducerId) -> impl Iterator<Item = u32> {
        let following = self.by_key.range((partition, producer, 0)..);
        following.map_while(move |&(of, id, at)| (of == partition && id == producer).then_some(at))
    }

    pub(super) fn is_used(&self, partition: PartitionId, producer: ProducerId) -> bool {
        self.slots_of(partition, producer).next().is_some()
    }

    /// The slot of the producer entry that this sender's batches belong to.
    pub(super) fn find(
        &self,
        partition: PartitionId,
        producer: ProducerId,
        sender: &Account,
    ) -> Option<u32> {
        // An unauthenticated sender can match several producer entries. Choose by owner rather than by slot index,
        // because slot indexes differ between replicas and all replicas must choose the same entry.
        self.slots_of(partition, producer)
            .filter(|at| !is_foreign(self.by_age.owner(*at), sender))
            .min_by_key(|at| self.by_age.owner(*at))
    }

    pub(super) fn on_owner(&mut self, announced: PairOwner) {
        // An unauthenticated owner could be any principal, so `find` matches every producer entry with this id. All
        // those entries are dropped, and the announced batch starts a new producer entry.
        while !is_proved(&announced.owner)
            && let Some(at) = self.find(announced.partition, announced.producer, &announced.owner)
        {
            self.forget(at);
        }
        self.announced = Some(announced);
    }

    pub(super) fn announced_owner(&self, batch: &ProducerInfo) -> Option<&Account> {
        let pair = self.announced.as_ref()?;
        (pair.partition == batch.partition && pair.producer == batch.producer)
            .then_some(&pair.owner)
    }

    /// The owner of the producer entry that this batch would create.
    pub(super) fn owner_of_new<'a>(
        &'a self,
        batch: &ProducerInfo,
        transactions: &'a Transactions,
    ) -> &'a Account {
        self.announced_owner(batch)
            .or_else(|| transactions.get(batch.producer).map(|open| &open.owner))
            .unwrap_or(&Account::Unknown)
    }

    /// The owner that must be announced before this batch. Returns `None` if replicas can find the right producer entry
    /// without an announcement.
    pub(crate) fn owner_to_announce<'a>(
        &'a self,
        batch: &ProducerInfo,
        sender: &'a Account,
        transactions: &Transactions,
    ) -> Option<&'a Account> {
        let own = self.find(batch.partition, batch.producer, sender);
        let owner = match own {
            Some(at) => self.by_age.owner(at),
            None if self.by_age.owners().can_name(sender) => sender,
            None => &Account::Unknown,
        };

        let announced = self.announced_owner(batch);
        let is_shared = self.slots_of(batch.partition, batch.producer).any(|at| Some(at) != own);
        let is_needed = match own {
            // Another principal uses the id too, so the id alone does not identify the producer entry.
            _ if is_shared => announced != Some(owner),
            // An `Owner` entry for another principal is still pending, because the batch that it announced was
            // rejected. Without a new announcement, replicas would attribute this batch to that principal.
            Some(_) => announced.is_some_and(|announced| is_foreign(owner, announced)),
            // The producer entry is new, but a transaction's `Join` may already have named its owner.
            None => self.owner_of_new(batch, transactions) != owner,
        };
        is_needed.then_some(owner)
    }

    /// A cheap check that needs no table lookup: whether another principal may be using this batch's producer id, or
    /// may have been announced as its owner. False positives are possible, but false negatives are not.
    #[inline]
    pub fn may_share_producer_id(&self, batch: &ProducerInfo) -> bool {
        self.shared_count > 0 || self.announced_owner(batch).is_some()
    }

    /// Whether this batch would replace another principal's producer entry. That happens if the table has no space for
    /// the sender's name.
    pub fn replaces_foreign_producer(&self, batch: &ProducerInfo, sender: &Account) -> bool {
        !self.by_age.owners().can_name(sender)
            && self.is_used(batch.partition, batch.producer)
            && !self.contains(batch.partition, batch.producer, sender)
    }

    /// The account that last lost a producer entry, or was refused one.
    pub fn crowded_owner(&self) -> &Account {
        &self.crowded_owner
    }
}
