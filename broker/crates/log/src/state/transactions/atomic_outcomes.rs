//! [`AtomicOutcomes`] remembers the outcome of each producer's latest atomic write, in case the write is retried.
//!
//! Clients generate their own producer ids, so two accounts may use the same id. Outcomes are therefore stored per id
//! and owner (the account that sent the write), and one owner cannot overwrite another's outcome.
//!
//! Outcomes never expire. A full table evicts one outcome for each new one: `displaced_by` chooses an owner, and that
//! owner's oldest outcome is evicted. Age is measured by the ordinal, a running count of the lane's atomic writes, so
//! all replicas make the same choice.

use std::collections::BTreeMap;

use corelog_base::account::Account;
use corelog_base::producer::is_foreign;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::ProducerId;

use crate::format::transactions::AtomicOutcome;
use crate::state::owners::Owners;

/// Maximum number of outcomes that a lane remembers.
const COUNT_MAX: usize = 8_192;
/// A tenant with fewer outcomes than this does not have to evict one of its own outcomes when the table is full.
const SMALL_COUNT: usize = COUNT_MAX / 64;
/// Number of outcomes that travel with a moving partition. More would push out the target lane's own recent outcomes.
const MOVED_MAX: usize = COUNT_MAX / 8;

/// Number of ownerless outcomes that are evicted at a time. All replicas must evict the same ones.
const UNOWNED_EVICTED: usize = COUNT_MAX / 8;

#[derive(Debug, Default)]
pub struct AtomicOutcomes {
    by_producer: BTreeMap<(ProducerId, Account), AtomicOutcome>,
    /// The producer id of each outcome, by its owner and ordinal.
    by_age: BTreeMap<(Account, u64), ProducerId>,
    owners: Owners,
    last_ordinal: u64,
}

impl AtomicOutcomes {
    pub fn load(image: &[(ProducerId, AtomicOutcome)]) -> Self {
        let mut outcomes = Self::default();
        for (producer, latest) in image {
            outcomes.insert(*producer, latest.clone());
        }
        outcomes
    }

    pub fn image(&self) -> Vec<(ProducerId, AtomicOutcome)> {
        self.by_producer.iter().map(|((producer, _), latest)| (*producer, latest.clone())).collect()
    }

    pub fn writers(&self) -> impl Iterator<Item = (ProducerId, &Account)> {
        self.by_producer.keys().map(|(producer, owner)| (*producer, owner))
    }

    /// The outcomes that travel with a moving partition, oldest first.
    pub fn recent(&self) -> Vec<(ProducerId, AtomicOutcome)> {
        let mut outcomes = self.image();
        outcomes.sort_by_key(|(_, latest)| latest.ordinal);
        outcomes.split_off(outcomes.len().saturating_sub(MOVED_MAX))
    }

    /// Adds the [`Self::recent`] outcomes of another lane, unless this lane knows a later write of their producer.
    pub fn merge(&mut self, outcomes: &[(ProducerId, AtomicOutcome)]) {
        for (producer, AtomicOutcome { number, outcome, owner, .. }) in outcomes {
            if self.latest(*producer, owner).is_none_or(|known| known.number < *number) {
                let owner = if self.owners.can_name(owner) { owner } else { &Account::Unknown };
                self.record(*producer, *number, *outcome, owner);
            }
        }
    }

    pub fn len(&self) -> usize {
        self.by_producer.len()
    }

    pub fn owners(&self) -> &Owners {
        &self.owners
    }

    /// Whether any outcome may have been evicted so far. An eviction happens only in a full table, and removes at most
    /// `UNOWNED_EVICTED` outcomes. Nothing else shrinks the table. So if the table has more free space than that, it
    /// has never been full.
    pub fn may_have_evicted(&self) -> bool {
        self.len() > COUNT_MAX - UNOWNED_EVICTED
    }

    /// The latest outcome that may belong to this sender.
    pub fn latest(&self, producer: ProducerId, sender: &Account) -> Option<&AtomicOutcome> {
        self.visible_to(producer, sender).max_by_key(|latest| latest.ordinal)
    }

    pub fn record(
        &mut self,
        producer: ProducerId,
        number: u64,
        outcome: TransactionOutcome,
        owner: &Account,
    ) {
        let ordinal = self.last_ordinal + 1;
        self.remove(producer, owner);

        if self.len() >= COUNT_MAX {
            // Entries from brokers that did not record owners yet have no owner. Those brokers evicted outcomes in
            // bulk, so a replay must do the same.
            let has_owners = *owner != Account::Unknown || self.owners.name_bytes() > 0;
            let count = if has_owners { 1 } else { UNOWNED_EVICTED };
            let displaced = self.displaced_by(owner);
            for _ in 0..count {
                self.evict_oldest_of(&displaced);
            }
        }
        self.insert(producer, AtomicOutcome { number, outcome, ordinal, owner: owner.clone() });
    }

    /// The owner that loses an outcome when `writer` adds one.
    fn displaced_by(&self, writer: &Account) -> Account {
        // Normally the loser is an owner with far more outcomes than the writer, or else the writer itself.
        let displaced = self.owners.displaced_by(writer);
        if displaced != *writer || self.owners.held_by_tenant(&writer.tenant()) >= SMALL_COUNT {
            return displaced;
        }

        // The table can fill up with outcomes of many small clients that are long gone. A newcomer would then keep
        // evicting its own outcomes, so let it evict the oldest outcome in the whole table instead.
        let oldest = self.by_age.keys().min_by_key(|(_, ordinal)| *ordinal);
        oldest.map_or(displaced, |(owner, _)| owner.clone())
    }

    /// The outcomes under this producer id that may belong to `sender`. An authenticated sender does not see those of
    /// other authenticated users. An unauthenticated sender sees them all, because its account changes whenever its
    /// address does.
    fn visible_to<'a>(
        &'a self,
        producer: ProducerId,
        sender: &Account,
    ) -> impl Iterator<Item = &'a AtomicOutcome> {
        // `Account::Unknown` sorts first.
        let from_producer = self.by_producer.range((producer, Account::Unknown)..);
        let of_producer = from_producer.take_while(move |((id, _), _)| *id == producer);
        of_producer
            .map(|(_, latest)| latest)
            .filter(move |latest| !is_foreign(&latest.owner, sender))
    }

    fn evict_oldest_of(&mut self, owner: &Account) {
        let Some((_, &producer)) = self.by_age.range((owner.clone(), 0)..).next() else { return };

        // Remove the earliest outcome first. Suppose that a producer made write 4 from its previous address and write 5
        // from its current address. If only the outcome of write 4 were kept, a retry of write 5 would look new.
        let earliest = self.visible_to(producer, owner).min_by_key(|latest| latest.ordinal);
        if let Some(owner) = earliest.map(|earliest| earliest.owner.clone()) {
            self.remove(producer, &owner);
        }
    }

    fn insert(&mut self, producer: ProducerId, latest: AtomicOutcome) {
        self.last_ordinal = self.last_ordinal.max(latest.ordinal);
        self.owners.add(&latest.owner, 1);
        self.by_age.insert((latest.owner.clone(), latest.ordinal), producer);
        self.by_producer.insert((producer, latest.owner.clone()), latest);
    }

    fn remove(&mut self, producer: ProducerId, owner: &Account) {
        if let Some(removed) = self.by_producer.remove(&(producer, owner.clone())) {
            self.owners.remove_one(owner);
            self.by_age.remove(&(removed.owner, removed.ordinal));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_of_many_departed_clients_make_room_for_a_new_one() {
        let mut outcomes = AtomicOutcomes::default();
        let mut record = |id: u64, address: u32| {
            let account = Account::of_client(address.to_be_bytes().into(), "pod");
            outcomes.record(ProducerId(id), 1, TransactionOutcome::Commit, &account);
            outcomes.owners().held_by(&account)
        };
        for id in 0..COUNT_MAX as u32 {
            record(id.into(), id / 8);
        }

        for count in 1..=50 {
            assert_eq!(record(100_000 + count as u64, u32::MAX), count);
        }
    }

    #[test]
    fn flood_of_atomic_writes_evicts_only_its_own_outcomes() {
        let [shop, flood] =
            ["shop", "flood"].map(|name| Account::of_client([10, 0, 0, 1].into(), name));
        let mut outcomes = AtomicOutcomes::default();
        outcomes.record(ProducerId(0), 1, TransactionOutcome::Commit, &shop);

        for id in 1..=2 * COUNT_MAX as u64 {
            outcomes.record(ProducerId(id), 1, TransactionOutcome::Commit, &flood);
        }

        assert_eq!(outcomes.len(), COUNT_MAX);
        assert!(outcomes.latest(ProducerId(0), &shop).is_some());
        assert!(outcomes.latest(ProducerId(1), &flood).is_none());
    }
}
