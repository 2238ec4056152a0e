//! Tracks the connection of each worker that holds leases on a queue.
//!
//! When a worker dies, its connection closes and its leases end soon afterward, regardless of their duration. A worker
//! that is merely slow or stopped keeps its connection, so it keeps its leases until their deadlines. A new leader
//! knows of no connections until the workers renew their leases.

use std::collections::BTreeMap;

use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::group::ConnectionId;
use corelog_coordinator::queue::{Context, Queue};
use corelog_protocol::message::WORKER_GRACE_MS;

/// Estimated heap bytes of one worker.
const WORKER_BYTES: usize = 48;

#[derive(Debug, Default)]
pub struct Workers {
    /// The connection on which each worker sent its latest request. Includes workers whose leases have since expired.
    connected: BTreeMap<u64, ConnectionId>,
    /// The workers whose connection has closed, each with the end of its grace period.
    absent: BTreeMap<u64, Monotonic>,
}

impl Workers {
    /// Called when a request from this worker has changed or renewed its leases.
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

    /// Ends the leases of the workers whose grace period is over.
    pub fn end_graces(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        let now = context.now.monotonic;
        for (worker, _) in self.absent.extract_if(.., |_, grace_end| *grace_end <= now) {
            queue.on_worker_gone(context, worker);
        }
    }

    /// Extends all grace periods by `time`, the length of a period during which the leader could not accept requests.
    pub fn prolong_graces(&mut self, time: Nanos) {
        self.absent.values_mut().for_each(|grace_end| *grace_end = *grace_end + time);
    }

    /// Estimated heap bytes.
    pub fn bytes(&self) -> usize {
        WORKER_BYTES * (self.connected.len() + self.absent.len())
    }
}
