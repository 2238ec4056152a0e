//! The batches that wait for space in a lane's log.

use std::collections::VecDeque;

use corelog_base::io::connection::Conn;
use corelog_base::io::time::Monotonic;

use super::batch::NewBatch;

/// Batches that wait for space in a lane's log.
#[derive(Debug, Default)]
pub struct WaitingBatches {
    /// Connections with a batch for this lane that wait for space, oldest first.
    conns: VecDeque<Conn>,
    /// Batches from other shards that wait for space.
    forwarded: VecDeque<NewBatch>,
    /// Whether the last batch that got space came from another shard. Local and forwarded batches take turns.
    last_was_forwarded: bool,
}

impl WaitingBatches {
    pub fn len(&self) -> usize {
        self.conns.len() + self.forwarded.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.conns.is_empty() && self.forwarded.is_empty()
    }

    /// A connection has a batch for this lane in its own buffer.
    pub fn push_connection(&mut self, conn: Conn) {
        self.conns.push_back(conn);
    }

    /// The connections that wait, first in line first.
    pub fn connections(&self) -> impl Iterator<Item = Conn> {
        self.conns.iter().copied()
    }

    pub fn take_connections(&mut self) -> VecDeque<Conn> {
        std::mem::take(&mut self.conns)
    }

    pub fn push_forwarded(&mut self, batch: NewBatch) {
        self.forwarded.push_back(batch);
    }

    pub fn oldest_forwarded(&self) -> Option<NewBatch> {
        self.forwarded.front().copied()
    }

    pub fn remove_oldest_forwarded(&mut self) {
        self.forwarded.pop_front();
    }

    /// Removes the forwarded batches whose deadline has passed.
    pub fn take_expired_forwarded(&mut self, now: Monotonic) -> VecDeque<NewBatch> {
        let (expired, kept) = self.forwarded.drain(..).partition(|batch| now > batch.deadline());
        self.forwarded = kept;
        expired
    }

    /// Takes the connection that is next. `None` if a forwarded batch is next. The two kinds alternate: otherwise a busy
    /// client at the wrong shard would block all local ones.
    pub fn next_connection(&mut self) -> Option<Conn> {
        let is_turn_of_forwarded = self.conns.is_empty() || !self.last_was_forwarded;
        self.last_was_forwarded = is_turn_of_forwarded && !self.forwarded.is_empty();
        if self.last_was_forwarded { None } else { self.conns.pop_front() }
    }

    /// A connection was served without progress, and has queued up again: it stays first.
    pub fn keep_first(&mut self, conn: Conn) {
        if self.conns.back() == Some(&conn) {
            self.conns.rotate_right(1);
        }
    }
}
