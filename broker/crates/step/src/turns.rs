//! [`Turns`]: runnable work of one kind, such as fetches.
//!
//! A few items from quiet accounts run in the same step that made them runnable. All others form the backlog, which
//! runs only in time slices. A per-step limit would not bound anything, because every reply causes another step before
//! the driver reads any socket.

use std::collections::VecDeque;
use std::rc::Rc;

use corelog_base::account::{Account, FairQueue};
use corelog_base::limits::SLICE_WORK;

use super::work::Payer;
use crate::Cx;

#[derive(Debug)]
pub struct Turns<T> {
    /// Items whose account has not been looked up yet.
    arrived: VecDeque<T>,
    backlog: FairQueue<(Rc<Payer>, T)>,
}

/// The turn of one item. All work until [`Turns::end`] is charged to the item's account.
#[must_use]
pub struct Turn {
    payer: Rc<Payer>,
    work_before: u64,
    is_in_slice: bool,
}

/// The condition under which work can proceed, in increasing order of urgency.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Demand {
    None,
    /// A backlog needs a slice, so it must wait until any pause has ended.
    Slice,
    /// The work needs no slice. It runs in this step or the next turn, even during a pause, and must make progress
    /// there.
    Prompt,
}

impl Demand {
    #[inline]
    pub fn slice_if(has_work: bool) -> Self {
        if has_work { Self::Slice } else { Self::None }
    }

    #[inline]
    pub fn prompt_if(has_work: bool) -> Self {
        if has_work { Self::Prompt } else { Self::None }
    }
}

impl<T> Default for Turns<T> {
    fn default() -> Self {
        Self { arrived: VecDeque::new(), backlog: FairQueue::default() }
    }
}

impl<T> Turns<T> {
    /// Queues an item after the other items of the same account.
    #[inline]
    pub fn push_back(&mut self, item: T) {
        self.arrived.push_back(item);
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.arrived.len() + self.backlog.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub fn demand(&self) -> Demand {
        if self.arrived.is_empty() {
            Demand::slice_if(!self.backlog.is_empty())
        } else {
            Demand::Prompt
        }
    }

    /// Takes the next item that may run in this step. During a slice, the item comes from the account that has caused
    /// the least work. `account_of` returns `None` for an item that has finished in the meantime.
    #[inline]
    pub fn begin(
        &mut self,
        cx: &mut Cx<'_>,
        account_of: impl Fn(&T) -> Option<Account>,
    ) -> Option<(Turn, T)> {
        let work_before = cx.work.total();
        let is_in_slice = cx.work.has_slice();

        while let Some(item) = self.arrived.pop_front() {
            let Some(account) = account_of(&item) else { continue };
            let payer = cx.work.payer(&account);

            // During a slice, a new item bypasses the fair queue only if no other item is waiting. Otherwise new
            // accounts could starve the backlog.
            let runs_now = if is_in_slice {
                self.is_empty()
            } else {
                cx.work.is_prompt(cx.now.monotonic, &payer)
            };
            if runs_now {
                return Some((Turn { payer, work_before, is_in_slice }, item));
            }
            payer.enter_backlog();
            self.backlog.push(&account, (payer, item));
        }

        if !is_in_slice {
            return None;
        }
        let (_, (payer, item)) = self.backlog.pop()?;
        payer.leave_backlog();
        Some((Turn { payer, work_before, is_in_slice }, item))
    }

    pub fn end(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        let work = cx.work.total() - turn.work_before;
        cx.work.charge(cx.now.monotonic, &turn.payer, work);
        if !turn.is_in_slice {
            cx.work.count_prompt(work);
        }

        // Count the work against the account's position in the fair queue only if other items are waiting, or if this
        // turn took a whole slice.
        if !self.is_empty() || work >= SLICE_WORK {
            self.backlog.spend(turn.payer.account(), work);
        }
    }
}
