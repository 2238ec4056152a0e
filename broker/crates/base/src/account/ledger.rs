//! [`Ledger`]: tracks how much of one bounded resource each account uses. [`Charge`]: one holder's entry in a ledger.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::rc::Rc;

use corelog_protocol::wire_enum;

use super::{Account, Tenant, share};
use crate::codec::numbered;

/// Number of small accounts that a report samples, in addition to the large accounts. Sampling is necessary because
/// clients can create any number of small accounts.
const SAMPLED_ACCOUNTS_MAX: usize = 512;
/// Number of tenants that a report samples. Tenants are users and addresses, so there are far fewer of them than
/// accounts.
const SAMPLED_TENANTS_MAX: usize = 8_192;

wire_enum! {
    /// The purpose of a charge. It tells the operator what an account holds, and has no effect on the share.
    #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
    pub enum Use {
        Connections = 0 => "connections",
        /// Requests that are being received or are waiting.
        Requests = 1 => "requests",
        /// Replies that the client has not read.
        Replies = 2 => "replies",
        /// Watches and fetch sessions.
        Sessions = 3 => "sessions",
        Groups = 4 => "groups",
        Queues = 5 => "queues",
        Transactions = 6 => "transactions",
    }
}

numbered!(Use);

/// Tracks how much of one bounded resource each account uses. Clones share the counts.
///
/// A ledger never rejects a charge, because replayed state must always fit. Check [`Self::room`] before growing the
/// state.
#[derive(Clone, Debug)]
pub struct Ledger(Rc<Balances>);

#[derive(Debug)]
struct Balances {
    capacity: usize,
    held: Cell<usize>,
    /// The balance of each account. This table and `tenants` keep an entry only as long as a charge refers to it.
    accounts: RefCell<BTreeMap<Account, Rc<Balance>>>,
    tenants: RefCell<BTreeMap<Tenant, Rc<Cell<usize>>>>,
    /// The accounts that were large at any time since the last report.
    large: RefCell<BTreeSet<Account>>,
}

#[derive(Debug)]
struct Balance {
    account: Account,
    held: Cell<usize>,
    held_by_use: [Cell<usize>; Use::ALL.len()],
    held_by_tenant: Rc<Cell<usize>>,
    released: Cell<u64>,
    /// Whether [`Balances::large`] contains this account.
    is_listed_as_large: Cell<bool>,
}

/// A snapshot of the amounts that one account holds.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holding {
    pub account: Account,
    pub held: usize,
    /// The amount held for each use, in the order of [`Use::ALL`].
    pub held_by_use: [usize; Use::ALL.len()],
    /// The amount that the account may still add.
    pub room: usize,
    /// The sum of all decreases. It distinguishes an account whose requests are making progress from one whose requests
    /// are stuck.
    pub released: u64,
}

impl Ledger {
    pub fn new(capacity: usize) -> Self {
        Self(Rc::new(Balances {
            capacity,
            held: Cell::new(0),
            accounts: RefCell::default(),
            tenants: RefCell::default(),
            large: RefCell::default(),
        }))
    }

    #[inline]
    pub fn capacity(&self) -> usize {
        self.0.capacity
    }

    /// The sum of all charges.
    #[inline]
    pub fn held(&self) -> usize {
        self.0.held.get()
    }

    /// Opens a charge of zero. This looks up the account once, so that the charge's methods do not have to.
    pub fn charge(&self, account: &Account, purpose: Use) -> Charge {
        let mut accounts = self.0.accounts.borrow_mut();
        let balance = accounts.entry(account.clone()).or_insert_with(|| {
            let mut tenants = self.0.tenants.borrow_mut();
            Rc::new(Balance {
                account: account.clone(),
                held: Cell::new(0),
                held_by_use: Default::default(),
                held_by_tenant: Rc::clone(tenants.entry(account.tenant()).or_default()),
                released: Cell::new(0),
                is_listed_as_large: Cell::new(false),
            })
        });
        Charge { ledger: self.clone(), balance: Rc::clone(balance), purpose, amount: 0 }
    }

    pub fn held_by(&self, account: &Account) -> usize {
        self.0.accounts.borrow().get(account).map_or(0, |balance| balance.held.get())
    }

    /// The amount that an account may still add.
    pub fn room(&self, account: &Account) -> usize {
        let tenants = self.0.tenants.borrow();
        let held_by_tenant = tenants.get(&account.tenant()).map_or(0, |held| held.get());
        self.room_at(account, self.held_by(account), held_by_tenant)
    }

    #[inline]
    fn room_of(&self, balance: &Balance) -> usize {
        self.room_at(&balance.account, balance.held.get(), balance.held_by_tenant.get())
    }

    #[inline]
    fn room_at(&self, account: &Account, held: usize, held_by_tenant: usize) -> usize {
        let capacity = self.capacity();
        if matches!(account, Account::Reserve) {
            return capacity.saturating_sub(self.held());
        }
        let own_ceiling = share::ceiling(capacity, self.held() - held);
        let tenant_ceiling = share::tenant_ceiling(capacity, self.held() - held_by_tenant);
        own_ceiling.saturating_sub(held).min(tenant_ceiling.saturating_sub(held_by_tenant))
    }

    /// All accounts that hold something, largest first.
    pub fn holdings(&self) -> Vec<Holding> {
        let accounts = self.0.accounts.borrow();
        let holders = accounts.values().filter(|balance| balance.held.get() > 0);
        let mut holdings: Vec<Holding> = holders.map(|balance| self.holding(balance)).collect();
        holdings.sort_by_key(|holding| Reverse(holding.held));
        holdings
    }

    /// The largest holders, for reports. To bound the work, only a sample of the small accounts is considered.
    pub fn leading_holdings(&self, count_max: usize) -> Vec<Holding> {
        let accounts = self.0.accounts.borrow();
        let small = share::small(self.capacity());

        let mut found: Vec<&Rc<Balance>> = Vec::new();
        self.0.large.borrow_mut().retain(|account| {
            let Some(balance) = accounts.get(account) else { return false };
            let is_large = balance.held.get() > small;
            balance.is_listed_as_large.set(is_large);
            if is_large {
                found.push(balance);
            }
            is_large
        });

        let sample = accounts.values().take(SAMPLED_ACCOUNTS_MAX);
        found.extend(
            sample.filter(|balance| balance.held.get() > 0 && !balance.is_listed_as_large.get()),
        );
        found.sort_by_key(|balance| Reverse(balance.held.get()));
        found.into_iter().take(count_max).map(|balance| self.holding(balance)).collect()
    }

    /// The tenant that holds the most, together with the amount that it holds.
    pub fn leading_tenant(&self) -> Option<(Tenant, usize)> {
        let tenants = self.0.tenants.borrow();
        let (tenant, held) =
            tenants.iter().take(SAMPLED_TENANTS_MAX).max_by_key(|(_, held)| held.get())?;
        Some((tenant.clone(), held.get()))
    }

    pub fn holding_of(&self, account: &Account) -> Option<Holding> {
        self.0.accounts.borrow().get(account).map(|balance| self.holding(balance))
    }

    fn holding(&self, balance: &Balance) -> Holding {
        Holding {
            account: balance.account.clone(),
            held: balance.held.get(),
            held_by_use: balance.held_by_use.each_ref().map(Cell::get),
            room: self.room_of(balance),
            released: balance.released.get(),
        }
    }
}

/// An amount that an account holds. It is stored alongside the state that it accounts for, and is released when that
/// state is dropped.
pub struct Charge {
    ledger: Ledger,
    balance: Rc<Balance>,
    purpose: Use,
    amount: usize,
}

impl Charge {
    /// Opens another charge of zero for the same account, without a lookup.
    #[inline]
    #[must_use]
    pub fn sibling(&self, purpose: Use) -> Self {
        Self { ledger: self.ledger.clone(), balance: Rc::clone(&self.balance), purpose, amount: 0 }
    }

    #[inline]
    pub fn account(&self) -> &Account {
        &self.balance.account
    }

    #[inline]
    pub fn amount(&self) -> usize {
        self.amount
    }

    /// The sum of all charges of this account.
    #[inline]
    pub fn held_by_account(&self) -> usize {
        self.balance.held.get()
    }

    /// The sum of all charges of this account's tenant.
    #[inline]
    pub fn held_by_tenant(&self) -> usize {
        self.balance.held_by_tenant.get()
    }

    /// The amount that the account may still add.
    #[inline]
    pub fn room(&self) -> usize {
        self.ledger.room_of(&self.balance)
    }

    /// Changes the amount, even if the account then exceeds its share.
    #[inline]
    pub fn set(&mut self, amount: usize) {
        let Balance { held, held_by_use, held_by_tenant, .. } = &*self.balance;
        for sum in [held, &held_by_use[self.purpose as usize], held_by_tenant, &self.ledger.0.held]
        {
            sum.set(sum.get() - self.amount + amount);
        }

        let Balance { released, is_listed_as_large, .. } = &*self.balance;
        released.set(released.get().wrapping_add(self.amount.saturating_sub(amount) as u64));
        if !is_listed_as_large.get() && held.get() > share::small(self.ledger.capacity()) {
            self.list_as_large();
        }
        self.amount = amount;
    }

    #[cold]
    fn list_as_large(&self) {
        self.balance.is_listed_as_large.set(true);
        self.ledger.0.large.borrow_mut().insert(self.account().clone());
    }

    /// Moves the charge to another account.
    pub fn transfer(&mut self, account: &Account) {
        let mut moved = self.ledger.charge(account, self.purpose);
        moved.set(self.amount);
        *self = moved;
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);

        // One reference belongs to the table, and the other is being dropped.
        if Rc::strong_count(&self.balance) == 2 {
            self.ledger.0.accounts.borrow_mut().remove(self.account());
            self.ledger.0.large.borrow_mut().remove(self.account());
            if Rc::strong_count(&self.balance.held_by_tenant) == 2 {
                self.ledger.0.tenants.borrow_mut().remove(&self.account().tenant());
            }
        }
    }
}

impl fmt::Debug for Charge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} for {} of {}", self.amount, self.purpose.name(), self.account())
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::client;
    use super::*;

    const CAPACITY: usize = 1 << 20;

    fn fill(ledger: &Ledger, account: &Account) -> Charge {
        let mut charge = ledger.charge(account, Use::Groups);
        charge.set(charge.room());
        charge
    }

    #[test]
    fn full_application_leaves_room_for_its_neighbour_on_the_same_host() {
        let ledger = Ledger::new(CAPACITY);
        let full = fill(&ledger, &client(1, "loader"));

        assert_eq!((full.amount(), full.room()), (CAPACITY / 32 * 21, 0));
        assert!(ledger.room(&client(1, "billing")) > CAPACITY / 8);
        assert_eq!(ledger.holdings()[0].account, client(1, "loader"));
    }

    #[test]
    fn many_client_ids_leave_room_for_another_address() {
        let ledger = Ledger::new(CAPACITY);
        let names =
            ('a'..='z').flat_map(|first| ('a'..='z').map(move |last| format!("{first}{last}")));
        let _flood: Vec<Charge> = names.map(|name| fill(&ledger, &client(1, &name))).collect();

        assert_eq!(ledger.room(&client(1, "another")), 0);
        assert_eq!(ledger.room(&client(2, "billing")), share::small(CAPACITY));
        assert_eq!(ledger.room(&Account::Reserve), CAPACITY / 16);
    }

    #[test]
    fn dropped_charges_leave_nothing_behind() {
        let ledger = Ledger::new(CAPACITY);
        let mut first = fill(&ledger, &client(1, "loader"));
        let mut second = first.sibling(Use::Queues);
        second.set(7);
        first.transfer(&client(1, "billing"));
        assert_eq!(ledger.held_by(&client(1, "loader")), 7);

        drop((first, second));
        assert_eq!(ledger.held(), 0);
        assert!(ledger.0.accounts.borrow().is_empty());
        assert!(ledger.0.tenants.borrow().is_empty());
    }
}
