//! Finds the pair that a batch belongs to. A *pair* holds the sequences of one principal for a producer id in a partition.
//!
//! Every reader can learn a producer id. So each principal that writes with an id has its own pair in the partition, and
//! cannot change or block the sequences of another one. A stored batch does not name its principal. The leader therefore
//! *announces* the owner in an entry before the first batch of a pair, and before each batch of an id with several pairs.
//!
//! A *principal* is a user whom a login has proved. Take Ann and Bob, who both write with id 7:
//!
//! ```text
//! Owner(ann) ─ Ann's batch ─ Ann's batch ─ Owner(bob) ─ Bob's batch ─ Owner(ann) ─ Ann's batch
//! ```
//!
//! Two different principals are *foreign* to each other. A *slot* is a pair's index in the table.
//! The *fold* applies the log's entries in order, and so builds the same table on every replica.

use corelog_base::account::Account;
use corelog_base::producer::{is_foreign, is_proved};
use corelog_protocol::entry::{EntryHeader, EntryKind};
use corelog_protocol::ids::{PartitionId, ProducerId};

use super::Producers;
use crate::format::transactions::TransactionEntry;
use crate::state::transactions::Transactions;
use crate::step::ProducerInfo;

impl Producers {
    /// The slots of an id in a partition. Either there is one, or their owners are different principals.
    fn slots_of(&self, partition: PartitionId, producer: ProducerId) -> impl Iterator<Item = u32> {
        let following = self.by_key.range((partition, producer, 0)..);
        following.map_while(move |&(of, id, at)| (of == partition && id == producer).then_some(at))
    }

    pub(super) fn is_used(&self, partition: PartitionId, producer: ProducerId) -> bool {
        self.slots_of(partition, producer).next().is_some()
    }

    /// The slot of the pair that the batches of this sender continue.
    pub(super) fn find(
        &self,
        partition: PartitionId,
        producer: ProducerId,
        sender: &Account,
    ) -> Option<u32> {
        // Several pairs fit a sender without a login. The indexes of slots differ between replicas, and so must not decide.
        self.slots_of(partition, producer)
            .filter(|at| !is_foreign(self.by_age.owner(*at), sender))
            .min_by_key(|at| self.by_age.owner(*at))
    }

    /// Folds an entry other than a batch.
    pub fn on_entry(&mut self, header: &EntryHeader, body: &[u8]) {
        if header.kind != EntryKind::Transaction {
            return;
        }
        let Some(TransactionEntry::Owner(announced)) = TransactionEntry::decode(body) else {
            return;
        };

        // An owner without a login is foreign to no principal, so `find` matches every pair of this
        // id. All of them are dropped, and the announced batch begins a new one.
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

    /// The owner of the pair that this batch would create.
    pub(super) fn owner_of_new<'a>(
        &'a self,
        batch: &ProducerInfo,
        transactions: &'a Transactions,
    ) -> &'a Account {
        self.announced_owner(batch)
            .or_else(|| transactions.get(batch.producer).map(|open| &open.owner))
            .unwrap_or(&Account::Unknown)
    }

    /// The owner that must be announced before this batch. `None` if the fold finds the right pair without that.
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
            // Another principal uses the id too, so the id alone does not find the pair.
            _ if is_shared => announced != Some(owner),
            // Another principal's announcement is still pending, since its batch was refused. The
            // fold would take this batch for that principal's.
            Some(_) => announced.is_some_and(|announced| is_foreign(owner, announced)),
            // The pair is new. The `Join` of a transaction may have named its owner already.
            None => self.owner_of_new(batch, transactions) != owner,
        };
        is_needed.then_some(owner)
    }

    /// False if it is certain that no other principal uses or has announced the id of this batch. Needs no lookup.
    #[inline]
    pub fn may_share_producer_id(&self, batch: &ProducerInfo) -> bool {
        self.shared_count > 0 || self.announced_owner(batch).is_some()
    }

    /// Whether this batch would replace the pair of another principal, since the table has no room for its sender's name.
    pub fn replaces_foreign_producer(&self, batch: &ProducerInfo, sender: &Account) -> bool {
        !self.by_age.owners().can_name(sender)
            && self.is_used(batch.partition, batch.producer)
            && !self.contains(batch.partition, batch.producer, sender)
    }

    /// The account that has lost a pair in the latest eviction.
    pub fn last_evicted_owner(&self) -> &Account {
        &self.last_evicted_owner
    }
}
