//! [`FairQueue`]: schedules accounts fairly, based on the work that each has caused.
//!
//! This is start-time fair queuing (Goyal, Vin and Cheng, 1996), which needs the cost of an item only after the item
//! has run. It has two levels: it first picks a tenant, and then one of the applications at that tenant's address.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Account, Tenant};

/// Maximum number of idle flows for which a level remembers the debt. A flow's debt is its start time minus the virtual
/// time. Beyond this limit, the flow with the smallest debt is dropped.
const IDLE_FLOWS_MAX: usize = 64;

/// Items waiting to be scheduled. Items of the same account stay in order.
///
/// Call [`Self::spend`] after an item has run. Otherwise, accounts are served round-robin.
#[derive(Debug)]
pub struct FairQueue<T> {
    tenants: Level<Tenant, Level<Account, VecDeque<T>>>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { tenants: Level::default(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    pub fn push(&mut self, account: &Account, item: T) {
        self.len += 1;
        self.update(account, 0, |items| items.push_back(item));
    }

    /// Takes the oldest item of the account that has caused the least work.
    pub fn pop(&mut self) -> Option<(Account, T)> {
        let (_, applications) = self.tenants.begin_turn()?;
        let account = applications.begin_turn()?.0.clone();

        let item = self.update(&account, 1, VecDeque::pop_front)?;
        self.len -= 1;
        Some((account, item))
    }

    /// Charges work to an account. The caller chooses the unit. Other accounts may do the same amount of work before
    /// this account runs again.
    pub fn spend(&mut self, account: &Account, work: u64) {
        self.update(account, work, |_| ());
    }

    /// If `is_wanted` accepts an account's newest item, moves that item to the front of the account's queue.
    pub fn promote_last_if(&mut self, account: &Account, is_wanted: impl FnOnce(&T) -> bool) {
        self.update(account, 0, |items| {
            if items.back().is_some_and(is_wanted) {
                items.rotate_right(1);
            }
        });
    }

    /// All items, grouped by account.
    pub fn items(&self) -> impl Iterator<Item = &T> {
        let accounts = self.tenants.flows.values().flat_map(|tenant| tenant.backlog.flows.values());
        accounts.flat_map(|account| &account.backlog)
    }

    /// Removes those of an account's items for which `keep` returns false.
    pub fn retain(&mut self, account: &Account, keep: impl FnMut(&T) -> bool) {
        let removed = self.update(account, 0, |items| {
            let before = items.len();
            items.retain(keep);
            before - items.len()
        });
        self.len -= removed;
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    fn update<R>(
        &mut self,
        account: &Account,
        work: u64,
        change: impl FnOnce(&mut VecDeque<T>) -> R,
    ) -> R {
        self.tenants.update(&account.tenant(), work, |applications| {
            applications.update(account, work, change)
        })
    }
}

/// The content of a flow: items, or the flows of the next level.
trait Backlog: Default {
    fn has_items(&self) -> bool;
}

impl<T> Backlog for VecDeque<T> {
    fn has_items(&self) -> bool {
        !self.is_empty()
    }
}

impl<K, B> Backlog for Level<K, B> {
    fn has_items(&self) -> bool {
        !self.waiting.is_empty()
    }
}

/// The flows that compete at one level. A flow is a tenant or an account.
#[derive(Debug)]
struct Level<K, B> {
    /// Start time of the most recently scheduled flow. A flow that was idle resumes from here, so it cannot build up
    /// credit while idle.
    virtual_time: u64,
    flows: BTreeMap<K, Flow<B>>,
    /// The flows with waiting items, keyed by start time. Every other flow is in `idle`.
    waiting: BTreeSet<(u64, K)>,
    idle: BTreeSet<(u64, K)>,
}

#[derive(Debug, Default)]
struct Flow<B> {
    /// Virtual time at which the flow runs next.
    start: u64,
    backlog: B,
}

impl<K, B> Default for Level<K, B> {
    fn default() -> Self {
        Self {
            virtual_time: 0,
            flows: BTreeMap::new(),
            waiting: BTreeSet::new(),
            idle: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone, B: Backlog> Level<K, B> {
    fn begin_turn(&mut self) -> Option<(&K, &mut B)> {
        let (start, key) = self.waiting.first()?;
        self.virtual_time = *start;
        Some((key, &mut self.flows.get_mut(key)?.backlog))
    }

    fn update<R>(&mut self, key: &K, work: u64, change: impl FnOnce(&mut B) -> R) -> R {
        let flow = self.flows.entry(key.clone()).or_default();
        let mut position = (flow.start, key.clone());
        let old_set = if flow.backlog.has_items() { &mut self.waiting } else { &mut self.idle };
        old_set.remove(&position);

        // If no other flow is waiting, this flow's earlier work has delayed nobody. Advance the virtual time past that
        // work, so that only the work charged now counts against the flow.
        if work > 0 && self.waiting.is_empty() {
            self.virtual_time = self.virtual_time.max(flow.start);
        }
        let result = change(&mut flow.backlog);
        flow.start = flow.start.max(self.virtual_time).saturating_add(work);

        position.0 = flow.start;
        let new_set = if flow.backlog.has_items() { &mut self.waiting } else { &mut self.idle };
        new_set.insert(position);

        if self.idle.len() > IDLE_FLOWS_MAX
            && let Some((_, forgiven)) = self.idle.pop_first()
        {
            self.flows.remove(&forgiven);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::client;
    use super::*;

    /// Runs `count` items, using each item's value as its cost, and returns them.
    fn run(queue: &mut FairQueue<u64>, count: usize) -> Vec<u64> {
        let mut costs = Vec::new();
        for _ in 0..count {
            let (account, cost) = queue.pop().unwrap();
            queue.spend(&account, cost);
            costs.push(cost);
        }
        costs
    }

    #[test]
    fn cheap_items_pass_the_costly_ones_of_another_application() {
        let mut queue = FairQueue::default();
        (0..50).for_each(|_| queue.push(&client(1, "loader"), 1_000));
        run(&mut queue, 20);

        (0..20).for_each(|_| queue.push(&client(1, "shop"), 99));
        assert_eq!(run(&mut queue, 12), [99, 99, 99, 99, 99, 99, 99, 99, 99, 99, 1_000, 99]);
        assert_eq!(queue.len(), 38);
    }

    #[test]
    fn more_client_ids_give_an_address_no_more_turns() {
        let mut queue = FairQueue::default();
        for name in 'a'..='z' {
            queue.push(&client(1, &name.to_string()), 100);
            queue.push(&client(2, "shop"), 101);
        }
        assert_eq!(run(&mut queue, 6), [100, 101, 100, 101, 100, 101]);
    }

    #[test]
    fn accounts_without_items_are_forgotten() {
        let mut queue = FairQueue::default();
        for host in 0..200 {
            queue.push(&client(host, "shop"), 1);
            queue.retain(&client(host, "shop"), |_| false);
        }
        assert_eq!(queue.pop(), None);
        assert_eq!(queue.tenants.flows.len(), IDLE_FLOWS_MAX);
    }
}
