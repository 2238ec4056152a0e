//! Tracks the age of the records in a journal, and decides when to wipe it.
//!
//! A busy journal overwrites its records within seconds, but a quiet one would keep deleted records indefinitely (I16). A
//! wipe pads every write to the maximum size, and adds empty writes, until the whole file has been overwritten.

use corelog_base::io::time::{Monotonic, Nanos};

use super::ring::Ring;

/// A wipe begins when the journal may have a fragment of this age.
const FRAGMENT_AGE_MAX: Nanos = Nanos::from_secs(300);

#[derive(Debug)]
pub struct Wiper {
    /// No fragment in the file is older than this. `None` if the file has no fragments.
    oldest_at: Option<Monotonic>,
    /// Fragments from this time or before must be overwritten as soon as possible.
    unwanted_through: Option<Monotonic>,
    /// A pass overwrites the whole file once, by ordinary writes or by a wipe. The current pass is complete when the
    /// journal is durable up to this position.
    pass_end: u64,
    /// Time of the first fragment in the current pass.
    pass_first_at: Option<Monotonic>,
    is_wiping: bool,
}

impl Wiper {
    /// A new journal begins with a wipe, so that later writes are plain overwrites that change no file system metadata.
    pub fn new(ring: &Ring) -> Self {
        Self {
            oldest_at: None,
            unwanted_through: None,
            pass_end: ring.bytes(),
            pass_first_at: None,
            is_wiping: true,
        }
    }

    pub fn is_wiping(&self) -> bool {
        self.is_wiping
    }

    /// When the journal should write even if no log has a fragment.
    #[inline]
    pub fn due_at(&self) -> Monotonic {
        match self.oldest_at {
            _ if self.is_wiping => Monotonic(0),
            None => Monotonic::NEVER,
            oldest_at if oldest_at <= self.unwanted_through => Monotonic(0),
            Some(oldest_at) => oldest_at + FRAGMENT_AGE_MAX,
        }
    }

    /// Whether the file may have a fragment from this time or before.
    pub fn has_fragments_through(&self, time: Monotonic) -> bool {
        self.oldest_at.is_some_and(|oldest_at| oldest_at <= time)
    }

    pub fn request(&mut self, through: Monotonic) {
        self.unwanted_through = self.unwanted_through.max(Some(through));
    }

    /// Called before each write. Returns true if the write begins a wipe.
    pub fn on_write(&mut self, ring: &Ring, now: Monotonic, has_fragments: bool) -> bool {
        let begins_wipe = !self.is_wiping && self.due_at() <= now;
        if begins_wipe {
            self.is_wiping = true;
            self.pass_end = ring.head() + ring.bytes();
            self.pass_first_at = None;
        }
        if has_fragments {
            self.oldest_at.get_or_insert(now);
            self.pass_first_at.get_or_insert(now);
        }
        begins_wipe
    }

    /// Called when all writes so far are durable.
    pub fn on_durable(&mut self, ring: &Ring) {
        if ring.head() >= self.pass_end {
            self.oldest_at = self.pass_first_at.take();
            self.pass_end = ring.head() + ring.bytes();
            self.is_wiping = false;
        }
    }
}
