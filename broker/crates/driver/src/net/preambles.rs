//! Connections that have not sent their preamble yet. They are limited in total and by address, and an abort ends them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::task::Waker;

/// The pending preambles of one shard.
#[derive(Debug, Default)]
pub struct PendingPreambles {
    count: usize,
    by_address: BTreeMap<IpAddr, u32>,
    /// Wakers of the tasks that read a preamble, by the number of their connection.
    tasks: BTreeMap<u64, Waker>,
}

impl PendingPreambles {
    /// Counts a new connection. Returns false if it exceeds a limit.
    pub fn register(&mut self, address: IpAddr, per_address_max: u32, max: usize) -> bool {
        if self.count >= max {
            return false;
        }
        let count = self.by_address.entry(address).or_default();
        let is_allowed = *count < per_address_max;
        *count += u32::from(is_allowed);
        self.count += usize::from(is_allowed);
        is_allowed
    }

    /// Remembers the task that reads the preamble of a connection.
    pub fn set_task(&mut self, connection: u64, waker: &Waker) {
        self.tasks.insert(connection, waker.clone());
    }

    /// Called when the preamble has arrived, or the connection has ended.
    pub fn unregister(&mut self, connection: u64, address: IpAddr) {
        self.count -= 1;
        self.tasks.remove(&connection);
        if let Some(count) = self.by_address.get_mut(&address) {
            *count -= 1;
            if *count == 0 {
                self.by_address.remove(&address);
            }
        }
    }

    /// Wakes all tasks, so that they see the end of the shard.
    pub fn wake_all(&mut self) {
        for waker in std::mem::take(&mut self.tasks).into_values() {
            waker.wake();
        }
    }
}
