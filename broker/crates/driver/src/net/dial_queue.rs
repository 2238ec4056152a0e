//! The connections to other brokers that a shard has requested.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use corelog_base::io::connection::DialId;
use corelog_protocol::ids::{BrokerId, ShardId};

use crate::executor::waiting::WaitingTask;

/// The most connection attempts that one shard may have in flight. Additional attempts are queued, so that a shard with
/// many links to open does not exhaust the process's descriptors.
const DIALS_MAX: usize = 64;

/// A requested connection.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    pub dial: DialId,
    pub address: SocketAddr,
    pub broker: BrokerId,
    pub shard: ShardId,
}

/// One shard's requested connections.
#[derive(Debug, Default)]
pub struct DialQueue {
    queue: VecDeque<Dial>,
    in_flight: usize,
    task: WaitingTask,
}

impl DialQueue {
    pub fn push(&mut self, dial: Dial) {
        self.queue.push_back(dial);
        self.task.wake();
    }

    /// Polls for the next connection to open. Ready only while fewer than `DIALS_MAX` attempts are in flight.
    pub fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Dial> {
        if self.in_flight < DIALS_MAX
            && let Some(dial) = self.queue.pop_front()
        {
            self.in_flight += 1;
            return Poll::Ready(dial);
        }
        self.task.wait(cx)
    }

    /// Called when a connection attempt has succeeded or failed. Lets the next attempt start.
    pub fn finish_attempt(&mut self) {
        self.in_flight -= 1;
        self.task.wake();
    }

    /// Drops the attempts that have not started, and wakes the task so that it notices the shard's shutdown.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.task.wake();
    }
}
