//! [`FairQueue`]: accounts take turns by the work that they have caused.
//!
//! This is start-time fair queuing (Goyal, Vin and Cheng, 1996), which needs the cost of an item only after the item has
//! run. It has two levels: tenants take turns, and the applications of one address share its turns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::{Account, Tenant};

/// Flows without items whose debt a level remembers. Beyond that, the smallest debt is forgiven.
const IDLE_FLOWS_MAX: usize = 64;

/// Items that wait for a turn. Those of one account keep their order.
///
/// Call [`Self::spend`] after an item has run. Without that, accounts alternate item by item.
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

    /// Counts work of an account, in a unit of the caller's choice. Other accounts may do as much before its next turn.
    pub fn spend(&mut self, account: &Account, work: u64) {
        self.update(account, work, |_| ());
    }

    /// Makes the newest item of an account its next one, if `is_wanted` accepts it.
    pub fn promote_last_if(&mut self, account: &Account, is_wanted: impl FnOnce(&T) -> bool) {
        self.update(account, 0, |items| {
            if items.back().is_some_and(is_wanted) {
                items.rotate_right(1);
            }
        });
    }

    /// All items, account by account.
    pub fn items(&self) -> impl Iterator<Item = &T> {
        let accounts = self.tenants.flows.values().flat_map(|tenant| tenant.backlog.flows.values());
        accounts.flat_map(|account| &account.backlog)
    }

    /// Removes the items of one account for which `keep` is false.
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

/// The flows that compete at one level. A *flow* is a tenant or an account.
#[derive(Debug)]
struct Level<K, B> {
    /// The start of the latest turn. A flow that was idle begins here, so idleness saves up no turns.
    virtual_time: u64,
    flows: BTreeMap<K, Flow<B>>,
    /// Each flow is in one of these sets, under its start.
    waiting: BTreeSet<(u64, K)>,
    idle: BTreeSet<(u64, K)>,
}

#[derive(Debug, Default)]
struct Flow<B> {
    /// Virtual time of the flow's next turn.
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

        // Work without a rival has delayed no other flow. Only its last piece remains as a debt.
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

    /// Runs `count` items, each of which is its own cost, and returns them.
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
