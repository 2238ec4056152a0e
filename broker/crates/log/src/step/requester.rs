//! [`Requester`]: the client for which the log reads the disk or the bucket.

use std::cell::Cell;
use std::rc::{Rc, Weak};

/// The client behind a read. Loads and searches outlast the call that has begun them, so each keeps its requester: it
/// counts its bytes for that client, and ends when the client has left.
///
/// The default is the broker itself, which pays nothing and never leaves.
#[derive(Clone, Debug, Default)]
pub struct Requester {
    presence: Option<Weak<()>>,
    read_bytes: Option<Rc<Cell<u64>>>,
}

impl Requester {
    /// The client has left when `presence` is dropped. The log adds to `read_bytes`, which only a quota needs.
    pub fn new(presence: &Rc<()>, read_bytes: Option<Rc<Cell<u64>>>) -> Self {
        Self { presence: Some(Rc::downgrade(presence)), read_bytes }
    }

    /// Returns a requester whose reads are charged to the same client, but continue after that client has left.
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
