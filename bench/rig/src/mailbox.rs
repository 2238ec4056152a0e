//! Passes values from many threads to a single polling thread. The lock is held only while values are added or drained.

use std::sync::{Mutex, MutexGuard, PoisonError};

pub struct Mailbox<T> {
    list: Mutex<Vec<T>>,
}

impl<T> Default for Mailbox<T> {
    fn default() -> Self {
        Self { list: Mutex::new(Vec::new()) }
    }
}

impl<T> Mailbox<T> {
    pub fn push(&self, value: T) {
        self.lock().push(value);
    }

    pub fn append(&self, values: &mut Vec<T>) {
        self.lock().append(values);
    }

    /// Moves everything to the end of `taken`.
    pub fn take(&self, taken: &mut Vec<T>) {
        if taken.is_empty() {
            std::mem::swap(&mut *self.lock(), taken);
        } else {
            taken.append(&mut self.lock());
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<T>> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
