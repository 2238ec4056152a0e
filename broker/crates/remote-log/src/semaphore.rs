//! A FIFO semaphore shared by the jobs of one shard.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::Poll;

#[derive(Debug, Default)]
pub struct Semaphore {
    amount_max: usize,
    used: Cell<usize>,
    /// One ticket per waiting job. When a job is dropped, its ticket stays behind as a dead entry.
    waiting: RefCell<VecDeque<Weak<()>>>,
    /// Set when a waiting job may be able to proceed.
    has_changed: Cell<bool>,
}

/// An amount acquired from the semaphore, released on drop.
#[derive(Debug)]
pub struct Permit {
    semaphore: Rc<Semaphore>,
    amount: usize,
}

impl Semaphore {
    pub fn new(amount_max: usize) -> Rc<Self> {
        Rc::new(Self { amount_max, ..Self::default() })
    }

    pub fn amount_max(&self) -> usize {
        self.amount_max
    }

    pub fn used(&self) -> usize {
        self.used.get()
    }

    pub fn is_awaited(&self) -> bool {
        self.waiting.borrow().iter().any(|ticket| ticket.strong_count() > 0)
    }

    /// Whether the waiting jobs have to be polled again.
    #[inline]
    pub fn has_change(&self) -> bool {
        self.has_changed.get() && self.is_awaited()
    }

    /// Like [`Self::has_change`], but also clears the flag.
    #[inline]
    pub fn take_change(&self) -> bool {
        self.has_changed.take() && self.is_awaited()
    }

    /// Waits until the amount is available. An amount above the limit is granted when nothing else is in use.
    pub async fn acquire(self: Rc<Self>, amount: usize) -> Permit {
        let ticket = Rc::new(());
        self.waiting.borrow_mut().push_back(Rc::downgrade(&ticket));
        // Request another poll of the permit holders, because a holder may release its permit once it sees that a job
        // is waiting.
        self.has_changed.set(true);

        poll_fn(|_| {
            let mut waiting = self.waiting.borrow_mut();
            while waiting.pop_front_if(|first| first.strong_count() == 0).is_some() {}

            let is_first =
                waiting.front().is_some_and(|first| first.as_ptr() == Rc::as_ptr(&ticket));
            let has_room = self.used() == 0 || self.used() + amount <= self.amount_max;
            if is_first && has_room { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;

        self.used.set(self.used() + amount);
        self.has_changed.set(true);
        Permit { semaphore: self, amount }
    }
}

impl Permit {
    /// Whether other jobs are waiting on this permit's semaphore.
    pub fn is_awaited(&self) -> bool {
        self.semaphore.is_awaited()
    }

    /// Called when the holder is willing to release this permit to a waiting job. If a job is waiting, all jobs and
    /// holders are polled again.
    pub fn on_dispensable(&self) {
        self.semaphore.has_changed.set(true);
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.semaphore.used.set(self.semaphore.used() - self.amount);
        self.semaphore.has_changed.set(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Job;

    #[test]
    fn small_request_does_not_overtake_a_large_one_unless_that_is_dropped() {
        let semaphore = Semaphore::new(10);
        let ask = |amount| Job::new(Rc::clone(&semaphore).acquire(amount));
        let held = ask(6).poll().unwrap();

        let (mut large, mut small) = (ask(20), ask(1));
        assert!(large.poll().is_none());
        assert!(small.poll().is_none());

        assert!(semaphore.take_change(), "the holder learns that jobs wait");
        assert!(!semaphore.take_change());

        drop(held);
        assert!(semaphore.take_change());
        assert!(small.poll().is_none());

        drop(large);
        assert!(small.poll().is_some());
    }
}
