//! One connection of the bare loop, with its frames to send, outstanding requests and received bytes.

use std::collections::VecDeque;
use std::io::{IoSlice, Read, Write};
use std::net::TcpStream;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use corelog_protocol::Durability;
use corelog_protocol::ids::PartitionId;

use super::wire::Ack;
use super::{Target, wire};
use crate::os::{Epoll, unless_blocked};

/// Frames up to this size are copied into one buffer, so that one system call can send many of them. Larger frames are
/// sent without being copied.
const SMALL_FRAME_BYTES_MAX: usize = 4096;

pub struct Connection {
    pub socket: TcpStream,
    /// The frame to send. Only its correlation id changes.
    frame: Vec<u8>,
    level: Durability,
    /// Small frames to send, starting at `small_sent`.
    small: Vec<u8>,
    small_sent: usize,
    /// The correlation ids of the large frames that are waiting to be sent. The next field counts the bytes of the
    /// first frame that have been sent.
    large: VecDeque<u64>,
    large_sent: usize,
    /// The due time of each outstanding request. The first one has the correlation id `oldest`.
    waiting: VecDeque<Instant>,
    oldest: u64,
    /// Receive buffer. Its first `filled` bytes are not decoded yet.
    received: Vec<u8>,
    filled: usize,
    /// Whether the last send found the socket buffer full.
    wants_write: bool,
}

impl Connection {
    /// Connects, and exchanges hellos. The socket is blocking.
    pub fn open(target: &Target, partition: PartitionId, batch: &[u8]) -> Result<Self> {
        Ok(Self {
            socket: wire::greet(TcpStream::connect(target.address)?, target.shard)?,
            frame: wire::produce(partition, target.level, batch),
            level: target.level,
            small: Vec::new(),
            small_sent: 0,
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

    /// Queues one request. Its latency is measured from `due`.
    pub fn ask(&mut self, due: Instant) {
        let correlation = self.oldest + self.waiting.len() as u64;
        self.waiting.push_back(due);
        if self.frame.len() <= SMALL_FRAME_BYTES_MAX {
            wire::set_correlation(&mut self.frame, correlation);
            self.small.extend_from_slice(&self.frame);
        } else {
            self.large.push_back(correlation);
        }
    }

    /// Whether unsent bytes remain because the socket buffer was full.
    pub fn wants_write(&self) -> bool {
        self.wants_write
    }

    /// Sends as much as the socket accepts. If bytes remain, `epoll` reports `token` once the socket is writable.
    pub fn flush(&mut self, epoll: &Epoll, token: usize) -> Result<()> {
        let left = self.send()?;
        if left != self.wants_write {
            self.wants_write = left;
            epoll.want_write(&self.socket, token, left)?;
        }
        Ok(())
    }

    /// Returns whether unsent bytes remain.
    fn send(&mut self) -> Result<bool> {
        while self.small_sent < self.small.len() {
            match unless_blocked(|| self.socket.write(&self.small[self.small_sent..]))? {
                Some(count) => self.small_sent += count,
                None => return Ok(true),
            }
        }
        self.small.clear();
        self.small_sent = 0;
        while let Some(&correlation) = self.large.front() {
            let frame = &mut self.frame;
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

    /// Reads once, and calls `acknowledged` with the due time of each acknowledged request. Fails if the broker
    /// rejected a request.
    pub fn receive(&mut self, mut acknowledged: impl FnMut(Instant)) -> Result<()> {
        let count = match unless_blocked(|| self.socket.read(&mut self.received[self.filled..]))? {
            Some(0) => bail!("the broker closed the connection"),
            Some(count) => count,
            None => return Ok(()),
        };
        self.filled += count;
        let mut at = 0;
        while let Some((ack, len)) = wire::reply(&self.received[at..self.filled])? {
            at += len;
            acknowledged(self.on_ack(ack)?);
        }
        self.received.copy_within(at..self.filled, 0);
        self.filled -= at;
        Ok(())
    }

    /// Returns when the acknowledged request was due.
    fn on_ack(&mut self, Ack { correlation, level }: Ack) -> Result<Instant> {
        let (asked, expected) = (self.level, self.oldest);
        ensure!(
            level.to_wire() >= asked.to_wire(),
            "asked for level {asked}, acknowledged {level}"
        );
        ensure!(correlation == expected, "ack of {correlation} instead of {expected}");
        self.oldest += 1;
        self.waiting
            .pop_front()
            .with_context(|| format!("ack of {correlation}, which is not in flight"))
    }
}
