//! [`Requester`] identifies the client on whose behalf the log reads from the disk or the bucket.

use std::cell::Cell;
use std::rc::{Rc, Weak};

/// The client on whose behalf a read runs. Loads and searches outlive the call that started them, so they store their
/// requester. This lets them charge the client for the bytes that they read, and stop when the client is gone.
///
/// The default is the broker itself, which is never charged and never goes away.
#[derive(Clone, Debug, Default)]
pub struct Requester {
    presence: Option<Weak<()>>,
    read_bytes: Option<Rc<Cell<u64>>>,
}

impl Requester {
    /// The client counts as gone once `presence` is dropped. The log adds the bytes that it reads to `read_bytes`,
    /// which may be `None` when no quota applies.
    pub fn new(presence: &Rc<()>, read_bytes: Option<Rc<Cell<u64>>>) -> Self {
        Self { presence: Some(Rc::downgrade(presence)), read_bytes }
    }

    /// Returns a requester that charges the same client. Its reads continue even after that client has left.
    pub fn detached(&self) -> Self {
        Self { presence: None, read_bytes: self.read_bytes.clone() }
    }

    pub fn has_left(&self) -> bool {
        self.presence.as_ref().is_some_and(|presence| presence.strong_count() == 0)
    }

    pub(crate) fn charge(&self, bytes: u64) {
        if let Some(read_bytes) = &self.read_bytes {
            read_bytes.set(read_bytes.get() + bytes);
        }
    }
}
