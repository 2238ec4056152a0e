//! Makes room in a full producer table, without evicting an entry that a retry may still need.
//!
//! A Kafka client's retry is stored twice once its entry is gone. So a leader admits a new entry only if the table has
//! space, an idle entry, or one that its id marks as evictable. Accounts that hold few entries may also use the
//! overdraft, so that a flood of producers delays only its own account.

use corelog_base::account::Account;
use corelog_base::io::time::Monotonic;

use super::Producers;
use crate::format::producers::{Pair, with_overdraft};
use crate::state::transactions::Transactions;

/// A batch up to this age, in ms, may still be retried. Clients time out after 2 to 5 minutes by default.
pub const PRODUCER_RETRY_MS: i64 = 5 * 60_000;

/// An eviction skips entries that have an open transaction or that a retry may need, but no more than this many.
const SPARED_MAX: usize = 64;

impl Producers {
    /// Whether `writer` may add `count` entries at the lane's time `time`, without evicting any that a retry within
    /// `retry_ms` needs.
    pub(crate) fn admit(
        &mut self,
        writer: &Account,
        count: usize,
        time: i64,
        retry_ms: i64,
        transactions: &Transactions,
    ) -> bool {
        // The more entries an account holds, the less it gets of the overdraft.
        let held = self.by_age.owners().held_by(writer);
        let limit = self.hard_limit(writer).saturating_sub(held).max(self.count_max);
        let missing = count.saturating_sub(limit.saturating_sub(self.len()));

        // `make_room` takes the idle entries first, and then the marked ones.
        let cutoff = self.clock_at(time).saturating_sub(retry_ms);
        let is_idle = |at: &u32| self.slots[*at].time <= cutoff;
        let idle_count = self.by_age.oldest_first().take(missing).take_while(is_idle).count();
        let is_admitted = idle_count == missing.min(self.len()) || {
            let displaced = self.by_age.owners().displaced_by(writer);
            let marked = self.evictable_of(&displaced, missing, transactions);
            idle_count + marked.filter(|at| !is_idle(at)).count() >= missing
        };
        if !is_admitted {
            (self.last_full, self.crowded_owner) = (Some(time), writer.clone());
        }
        is_admitted
    }

    /// The size limit for a leader that would like `wanted`. The table keeps its present limit if the lower one would
    /// evict an entry that a retry may still need. This replica has coped with that limit as a follower.
    pub(crate) fn count_max_for(&self, wanted: usize, time: i64) -> usize {
        let evicts_needed = self.len() > wanted && self.has_needed_entry(time, PRODUCER_RETRY_MS);
        if evicts_needed { self.count_max.max(wanted) } else { wanted }
    }

    /// Whether the eviction of some entry could let a retry within `retry_ms` be stored twice.
    pub(crate) fn has_needed_entry(&self, time: i64, retry_ms: i64) -> bool {
        let cutoff = self.clock_at(time).saturating_sub(retry_ms);
        let mut entries = self.by_age.oldest_first().map(|at| &self.slots[at]);
        entries.any(|entry| entry.time > cutoff && !entry.pair.producer.is_evictable())
    }

    /// Evicts from a full table, so that `writer` can add a new producer entry.
    pub(super) fn make_room(&mut self, writer: &Account, transactions: &Transactions) {
        // One eviction makes space for the new producer entry. A second eviction repays the overdraft.
        for _ in 0..2 {
            if self.len() >= self.count_max {
                let displaced = self.by_age.owners().displaced_by(writer);
                self.evict_first(SPARED_MAX, transactions, |table| {
                    table.evictable(&displaced, transactions)
                });
            }
        }

        // Always enforce the limit, even if that evicts a recent entry or one with an open transaction. A follower,
        // for example, cannot wait for room.
        let limit = self.hard_limit(writer);
        if self.len() >= limit {
            self.evict_first(self.len(), transactions, |table| table.by_age.oldest());
        }
        self.evict_down_to(limit - 1);
    }

    /// Called at each tick. Rebuilds a table that has shrunk, in order to return its memory. Only batches advance the
    /// table's clock, so the entries of a lane without batches expire here, by a clock that cannot jump.
    pub(crate) fn release_idle(&mut self, now: Monotonic) {
        if self.quiet_since.0 != self.last_append {
            self.quiet_since = (self.last_append, now);
        }
        let is_expired =
            self.len() > 0 && (now - self.quiet_since.1).as_millis() > self.idle_ms_max as u64;
        if is_expired || self.slots.is_sparse() {
            self.load(&self.image_of(|_| !is_expired));
        }
    }

    /// A table has no overdraft unless some of its entries have known owners.
    fn hard_limit(&self, writer: &Account) -> usize {
        let has_owners = *writer != Account::Unknown || self.by_age.owners().name_bytes() > 0;
        if has_owners { with_overdraft(self.count_max) } else { self.count_max }
    }

    /// An entry that no retry needs: an idle one, preferably this owner's, or else one of its marked ones.
    fn evictable(&self, owner: &Account, transactions: &Transactions) -> Option<u32> {
        let is_idle = |at: &u32| self.now.saturating_sub(self.slots[*at].time) >= PRODUCER_RETRY_MS;
        let idle =
            self.by_age.oldest_of(owner).filter(is_idle).or(self.by_age.oldest().filter(is_idle));
        idle.or_else(|| self.evictable_of(owner, 1, transactions).next())
    }

    /// Up to `count` of the owner's oldest entries that are marked as evictable, and have no open transaction.
    fn evictable_of(
        &self,
        owner: &Account,
        count: usize,
        transactions: &Transactions,
    ) -> impl Iterator<Item = u32> {
        let is_evictable = move |at: &u32| {
            let producer = self.slots[*at].pair.producer;
            producer.is_evictable() && transactions.get(producer).is_none()
        };
        self.by_age.oldest_first_of(owner).take(count + SPARED_MAX).filter(is_evictable).take(count)
    }

    /// Evicts the first of the `next` entries that has no open transaction. If such an entry were evicted and the
    /// producer then retried a batch within the transaction, the batch would be stored twice.
    fn evict_first(
        &mut self,
        spared_max: usize,
        transactions: &Transactions,
        next: impl Fn(&Self) -> Option<u32>,
    ) {
        for _ in 0..spared_max {
            let Some(at) = next(self) else { return };
            let Pair { partition, producer, .. } = self.slots[at].pair;
            if transactions.get(producer).and_then(|open| open.first_offset(partition)).is_none() {
                return self.evict(at);
            }
            self.touch(at);
        }
    }
}
