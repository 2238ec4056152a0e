//! Messages from one shard's executor to another's.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::task::{Context, Poll};

use corelog_runtime::{IoBackend, channel};
use corelog_shard::message::ShardMessage;

use super::waiting::WaitingTask;

/// A message to another shard.
#[derive(Debug)]
pub enum Mail {
    /// A client connection whose preamble names the other shard.
    Socket {
        descriptor: OwnedFd,
        peer: SocketAddr,
    },
    Message(Box<ShardMessage>),
}

/// Queue of the task that sends to one other shard.
#[derive(Debug, Default)]
pub struct Outbox {
    queue: VecDeque<Mail>,
    task: WaitingTask,
}

impl Outbox {
    /// Queues a message. No message is dropped while both shards run.
    pub fn push(&mut self, mail: Mail) {
        self.queue.push_back(mail);
        self.task.wake();
    }

    /// Ready with the next message.
    pub fn poll_next(&mut self, cx: &Context<'_>) -> Poll<Mail> {
        match self.queue.pop_front() {
            Some(mail) => Poll::Ready(mail),
            None => self.task.wait(cx),
        }
    }

    /// Wakes the sending task, so that it sees the end of the shard.
    pub fn wake(&mut self) {
        self.task.wake();
    }
}

/// The channels of one shard to and from each other shard. `None` at its own index.
pub struct ShardChannels {
    pub senders: Vec<Option<channel::Sender<Mail>>>,
    pub receivers: Vec<Option<channel::Receiver<Mail>>>,
}

impl ShardChannels {
    /// Connects all pairs of shards. The result has one entry per shard.
    pub fn connect_all(shards: usize, backend: IoBackend) -> Vec<Self> {
        let unconnected = |_| Self {
            senders: (0..shards).map(|_| None).collect(),
            receivers: (0..shards).map(|_| None).collect(),
        };
        let mut all: Vec<Self> = (0..shards).map(unconnected).collect();
        for from in 0..shards {
            for to in (0..shards).filter(|to| *to != from) {
                let (sender, receiver) = channel::new(backend);
                all[from].senders[to] = Some(sender);
                all[to].receivers[from] = Some(receiver);
            }
        }
        all
    }
}
