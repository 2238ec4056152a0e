//! The connections of the workers that hold leases of one queue.
//!
//! A worker that dies closes its connection, and its leases end soon after, however long they are. A worker that is only
//! slow or stopped keeps its connection, and so keeps its leases until their deadlines. A new leader knows no connections
//! until the workers renew their leases.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::group::ConnectionId;
use corelog_coordinator::queue::{Context, Queue};
use corelog_protocol::message::WORKER_GRACE_MS;

/// Estimate of the heap bytes of one worker.
const WORKER_BYTES: usize = 48;

#[derive(Debug, Default)]
pub struct Workers {
    /// The connection of each worker's latest request. Includes workers whose leases have expired since.
    connected: BTreeMap<u64, ConnectionId>,
    /// The workers whose connection has closed, with the end of their grace.
    absent: BTreeMap<u64, Monotonic>,
}

impl Workers {
    /// A request of this worker has changed or renewed its leases.
    pub fn on_contact(&mut self, queue: &Queue, worker: u64, connection: ConnectionId) {
        self.absent.remove(&worker);
        if !queue.is_holder(worker) {
            self.connected.remove(&worker);
            return;
        }
        self.connected.insert(worker, connection);
        if self.connected.len() > 2 * queue.leased_count() {
            self.connected.retain(|worker, _| queue.is_holder(*worker));
        }
    }

    pub fn on_connection_closed(&mut self, now: Monotonic, closed: ConnectionId) {
        let grace_end = now + Nanos::from_millis(WORKER_GRACE_MS.into());
        let workers = self.connected.extract_if(.., |_, connection| *connection == closed);
        self.absent.extend(workers.map(|(worker, _)| (worker, grace_end)));
    }

    /// Ends the leases of the workers whose grace is over.
    pub fn end_graces(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        let now = context.now.monotonic;
        for (worker, _) in self.absent.extract_if(.., |_, grace_end| *grace_end <= now) {
            queue.on_worker_gone(context, worker);
        }
    }

    /// Postpones the ends of all graces by a time in which the leader could take no requests.
    pub fn prolong_graces(&mut self, time: Nanos) {
        self.absent.values_mut().for_each(|grace_end| *grace_end = *grace_end + time);
    }

    /// Estimate of heap bytes.
    pub fn bytes(&self) -> usize {
        WORKER_BYTES * (self.connected.len() + self.absent.len())
    }
}
