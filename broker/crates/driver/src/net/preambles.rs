//! Connections that have not sent their preamble yet. They are limited both in total and per address, and they are
//! closed when the shard is aborted.
//!
//! When a limit is reached, the oldest connection is evicted. A real client sends its preamble immediately, so slow
//! connections cannot lock real clients out.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::task::Waker;

/// The pending preambles of one shard.
#[derive(Debug, Default)]
pub struct PendingPreambles {
    count: usize,
    next_number: u64,
    /// The wakers of the tasks that read the preambles, keyed by connection number. No inner map is empty.
    by_address: BTreeMap<IpAddr, BTreeMap<u64, Waker>>,
}

impl PendingPreambles {
    /// Returns the number assigned to a new connection. If a limit has been reached, evicts the oldest connection of
    /// the address that has the most pending connections.
    pub fn register(&mut self, address: IpAddr, per_address_max: u32, max: usize) -> u64 {
        let own = self.by_address.get_key_value(&address);
        let mut crowded = own.filter(|(_, tasks)| tasks.len() >= per_address_max as usize);
        if crowded.is_none() && self.count >= max {
            let all = self.by_address.iter();
            crowded = all.max_by_key(|(_, tasks)| (tasks.len(), Reverse(tasks.keys().next())));
        }
        let oldest = crowded.and_then(|(address, tasks)| Some((*tasks.keys().next()?, *address)));
        if let Some(task) = oldest.and_then(|(number, address)| self.unregister(number, address)) {
            task.wake();
        }

        self.next_number += 1;
        self.count += 1;
        self.by_address.entry(address).or_default().insert(self.next_number, Waker::noop().clone());
        self.next_number
    }

    /// Remembers the task that reads a connection's preamble. Returns false if the connection was evicted.
    pub fn set_task(&mut self, number: u64, address: IpAddr, waker: &Waker) -> bool {
        let task = self.by_address.get_mut(&address).and_then(|tasks| tasks.get_mut(&number));
        task.map(|task| task.clone_from(waker)).is_some()
    }

    /// Called when the preamble has arrived or the connection has closed.
    pub fn unregister(&mut self, number: u64, address: IpAddr) -> Option<Waker> {
        let tasks = self.by_address.get_mut(&address)?;
        let task = tasks.remove(&number)?;
        self.count -= 1;
        if tasks.is_empty() {
            self.by_address.remove(&address);
        }
        Some(task)
    }

    /// Wakes all tasks, so that they notice the shard's shutdown.
    pub fn wake_all(&mut self) {
        for task in self.by_address.values_mut().flat_map(BTreeMap::values_mut) {
            std::mem::replace(task, Waker::noop().clone()).wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_table_displaces_the_oldest_connection_of_the_address_with_the_most() {
        let [quiet, flooding, new] = [1, 2, 3].map(|host| IpAddr::from([127, 0, 0, host]));
        let mut preambles = PendingPreambles::default();
        let all = [quiet, flooding, flooding, new]
            .map(|address| (preambles.register(address, 8, 3), address));

        let are_pending =
            all.map(|(number, address)| preambles.set_task(number, address, Waker::noop()));
        assert_eq!(are_pending, [true, false, true, true]);
    }
}
