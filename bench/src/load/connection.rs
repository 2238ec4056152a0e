//! One connection of the bare loop: frames to send, requests without an answer, and received bytes.

use std::collections::VecDeque;
use std::io::{IoSlice, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Result, bail};
use corelog_protocol::ids::PartitionId;
use corelog_protocol::{Durability, ErrorCode};

use super::Target;
use super::wire::{self, Reply};
use crate::os::{Epoll, unless_blocked};

/// Frames up to this size are copied into one buffer, so that one system call sends many. Larger ones are sent without
/// a copy.
const GATHER_BYTES_MAX: usize = 4096;

pub struct Connection {
    pub socket: TcpStream,
    /// The frames to send, one per partition in turn. Only their correlation changes.
    frames: Vec<Vec<u8>>,
    turn: usize,
    level: Durability,
    /// Small frames to send, from `sent` on.
    gathered: Vec<u8>,
    sent: usize,
    /// Large frames to send: correlation and index in `frames`; and the bytes of the first one that are sent.
    large: VecDeque<(u64, usize)>,
    large_sent: usize,
    /// When each unanswered request was due. The first one has the correlation `oldest`.
    waiting: VecDeque<Option<Instant>>,
    oldest: u64,
    received: Vec<u8>,
    filled: usize,
    /// The socket was full.
    wants_write: bool,
}

impl Connection {
    /// Connects, and exchanges hellos. The socket is blocking.
    pub fn open(target: &Target, partitions: &[PartitionId], batch: &[u8]) -> Result<Self> {
        let frame = |&partition| wire::produce(partition, target.level, batch);
        Ok(Self {
            socket: wire::greet(TcpStream::connect(target.address)?, target.shard)?,
            frames: partitions.iter().map(frame).collect(),
            turn: 0,
            level: target.level,
            gathered: Vec::new(),
            sent: 0,
            large: VecDeque::new(),
            large_sent: 0,
            waiting: VecDeque::new(),
            oldest: 0,
            received: vec![0; 64 << 10],
            filled: 0,
            wants_write: false,
        })
    }

    pub fn in_flight(&self) -> usize {
        self.waiting.len()
    }

    /// Queues one request. Its latency counts from `due`.
    pub fn ask(&mut self, due: Instant) {
        let correlation = self.oldest + self.waiting.len() as u64;
        self.waiting.push_back(Some(due));
        let turn = self.turn;
        self.turn = if turn + 1 == self.frames.len() { 0 } else { turn + 1 };
        let frame = &mut self.frames[turn];
        if frame.len() <= GATHER_BYTES_MAX {
            wire::set_correlation(frame, correlation);
            self.gathered.extend_from_slice(frame);
        } else {
            self.large.push_back((correlation, turn));
        }
    }

    /// Whether bytes are left because the socket was full.
    pub fn wants_write(&self) -> bool {
        self.wants_write
    }

    /// Sends as much as the socket takes. For the rest, `epoll` reports `token` when the socket is writable.
    pub fn flush(&mut self, epoll: &Epoll, token: usize) -> Result<()> {
        let left = self.send()?;
        if left != self.wants_write {
            self.wants_write = left;
            epoll.want_write(&self.socket, token, left)?;
        }
        Ok(())
    }

    /// Returns whether bytes are left.
    fn send(&mut self) -> Result<bool> {
        while self.sent < self.gathered.len() {
            match unless_blocked(|| self.socket.write(&self.gathered[self.sent..]))? {
                Some(count) => self.sent += count,
                None => return Ok(true),
            }
        }
        self.gathered.clear();
        self.sent = 0;
        while let Some(&(correlation, at)) = self.large.front() {
            let frame = &mut self.frames[at];
            if self.large_sent == 0 {
                wire::set_correlation(frame, correlation);
            }
            let rest = [IoSlice::new(&frame[self.large_sent..])];
            match unless_blocked(|| self.socket.write_vectored(&rest))? {
                Some(count) => self.large_sent += count,
                None => return Ok(true),
            }
            if self.large_sent == frame.len() {
                self.large_sent = 0;
                self.large.pop_front();
            }
        }
        Ok(false)
    }

    /// Reads once. `answered` gets for each answer when its request was due, or why it was refused.
    pub fn receive(
        &mut self,
        mut answered: impl FnMut(Result<Instant, (ErrorCode, String)>) -> Result<()>,
    ) -> Result<()> {
        let count = match unless_blocked(|| self.socket.read(&mut self.received[self.filled..]))? {
            Some(0) => bail!("the broker closed the connection"),
            Some(count) => count,
            None => return Ok(()),
        };
        self.filled += count;
        let mut at = 0;
        while let Some((reply, len)) = wire::reply(&self.received[at..self.filled])? {
            at += len;
            let answer = self.settle(reply)?;
            answered(answer)?;
        }
        self.received.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(())
    }

    fn settle(&mut self, reply: Reply) -> Result<Result<Instant, (ErrorCode, String)>> {
        let (correlation, refused) = match reply {
            Reply::Ack { correlation, level } => {
                if level.to_wire() < self.level.to_wire() {
                    let asked = self.level;
                    bail!("asked for level {asked}, acknowledged {level}");
                }
                (correlation, None)
            }
            // Refusals are sent at once, acknowledgments in order: a refusal may overtake them.
            Reply::Refused { correlation, code, text } => (correlation, Some((code, text))),
        };
        let at = correlation.wrapping_sub(self.oldest);
        let is_next = at == 0;
        let due = usize::try_from(at).ok().and_then(|at| self.waiting.get_mut(at)?.take());
        let Some(due) = due else {
            bail!("an answer to {correlation}, which is not in flight");
        };
        if refused.is_none() && !is_next {
            let expected = self.oldest;
            bail!("ack of {correlation} instead of {expected}");
        }
        while self.waiting.front().is_some_and(Option::is_none) {
            self.waiting.pop_front();
            self.oldest += 1;
        }
        Ok(refused.map_or(Ok(due), Err))
    }
}
