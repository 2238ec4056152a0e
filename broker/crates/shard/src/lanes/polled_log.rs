//! [`PolledLog`]: a log that remembers its deadline. The end of each step asks every lane for it, but a step changes few lanes.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

use corelog_base::io::time::Monotonic;
use corelog_log::{Log, LogEvent};

/// Every mutable use of the log forgets the deadline, so it cannot be out of date.
pub(super) struct PolledLog {
    log: Log,
    deadline: OnceCell<Option<Monotonic>>,
}

impl PolledLog {
    pub fn new(log: Log) -> Self {
        Self { log, deadline: OnceCell::new() }
    }

    #[inline]
    pub fn next_deadline(&self) -> Option<Monotonic> {
        *self.deadline.get_or_init(|| self.log.next_deadline())
    }

    /// Taking an event changes no deadline.
    #[inline]
    pub fn poll_event(&mut self) -> Option<LogEvent> {
        self.log.poll_event()
    }
}

impl Deref for PolledLog {
    type Target = Log;

    #[inline]
    fn deref(&self) -> &Log {
        &self.log
    }
}

impl DerefMut for PolledLog {
    #[inline]
    fn deref_mut(&mut self) -> &mut Log {
        self.deadline.take();
        &mut self.log
    }
}
