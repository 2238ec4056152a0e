//! Connections to other brokers that a shard has ordered.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::task::{Context, Poll};

use corelog_base::io::connection::DialId;
use corelog_protocol::ids::{BrokerId, ShardId};

use crate::executor::waiting::WaitingTask;

/// Connection attempts of one shard in flight. Further ones are queued, so that a shard with many links to open does not
/// exhaust the process's descriptors.
const DIALS_MAX: usize = 64;

/// An ordered connection.
#[derive(Clone, Copy, Debug)]
pub struct Dial {
    pub dial: DialId,
    pub address: SocketAddr,
    pub broker: BrokerId,
    pub shard: ShardId,
}

/// The ordered connections of one shard.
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

    /// Ready with the next connection to open, when fewer than `DIALS_MAX` attempts are in flight.
    pub fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Dial> {
        if self.in_flight < DIALS_MAX
            && let Some(dial) = self.queue.pop_front()
        {
            self.in_flight += 1;
            return Poll::Ready(dial);
        }
        self.task.wait(cx)
    }

    /// Called when an attempt has ended, successful or not. Lets the next one start.
    pub fn finish_attempt(&mut self) {
        self.in_flight -= 1;
        self.task.wake();
    }

    /// Drops the connections that are not started yet, and wakes the task so that it sees the end of the shard.
    pub fn clear(&mut self) {
        self.queue.clear();
        self.task.wake();
    }
}
