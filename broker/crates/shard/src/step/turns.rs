//! [`Turns`]: runnable work of one kind, such as fetches. It gets one slice in each round, which the accounts share.
//!
//! A limit for each step would bound nothing: every reply that is sent causes another step before any socket is read.

use corelog_base::account::{Account, FairQueue};

use crate::Cx;

#[derive(Debug)]
pub(crate) struct Turns<T> {
    /// Items whose account was not looked up yet. A lone item never enters `queue`.
    arrived: Vec<T>,
    queue: FairQueue<T>,
    round: u64,
    /// Work of the items in that round.
    spent: u64,
}

/// The turn of one item. All work until [`Turns::end`] is charged to its account.
#[must_use]
pub(crate) struct Turn {
    account: Account,
    work_before: u64,
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { arrived: Vec::new(), queue: FairQueue::default(), round: 0, spent: 0 }
    }
}

impl<T> Turns<T> {
    /// Queues an item behind the others of its account.
    #[inline]
    pub fn push_back(&mut self, item: T) {
        self.arrived.push(item);
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.arrived.len() + self.queue.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Takes an item of the account that has caused the least work. `None` also if the slice of this round is used up.
    /// `account_of` returns `None` for an item that has ended meanwhile.
    #[inline]
    pub fn begin(
        &mut self,
        cx: &Cx<'_>,
        account_of: impl Fn(&T) -> Option<Account>,
    ) -> Option<(Turn, T)> {
        if self.round != cx.work.round() {
            self.round = cx.work.round();
            self.spent = 0;
        }
        if self.is_empty() || self.spent >= cx.work.slice(cx.now.monotonic) {
            return None;
        }

        let work_before = cx.work.total();
        let is_alone = self.len() == 1;
        for item in self.arrived.drain(..) {
            match account_of(&item) {
                Some(account) if is_alone => return Some((Turn { account, work_before }, item)),
                Some(account) => self.queue.push(&account, item),
                None => {}
            }
        }
        let (account, item) = self.queue.pop()?;
        Some((Turn { account, work_before }, item))
    }

    pub fn end(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        let work = cx.work.total() - turn.work_before;
        self.spent += work;
        cx.work.charge_account(cx.now.monotonic, &turn.account, work);

        // Work that delays no other item leaves no debt.
        if !self.is_empty() || self.spent >= cx.work.slice(cx.now.monotonic) {
            self.queue.spend(&turn.account, work);
        }
    }
}
