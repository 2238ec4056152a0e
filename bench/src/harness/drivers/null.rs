//! A server that only echoes. A run against it measures the harness itself.
//!
//! ```text
//! each message:  length u32 │ value      its echo is both the acknowledgment and the record that the reader gets
//! ```

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use socket2::SockRef;

use super::{
    About, Acknowledged, Deliveries, Delivery, Driver, Failure, Message, Producer, Reader, Record,
    TopicPlan,
};
use crate::harness::mailbox::Mailbox;
use crate::history::RecordId;
use crate::os::{self, Epoll};

const BUFFER_BYTES: usize = 256 << 10;

/// From this time on, waiting is a blocking read: one system call instead of two.
const BLOCKING_TIME_MIN: Duration = Duration::from_millis(20);

/// Starts the echo server, pinned to one core.
pub fn serve(cpu: usize) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    std::thread::spawn(move || {
        while let Ok((socket, _)) = listener.accept() {
            std::thread::spawn(move || echo(socket, cpu));
        }
    });
    Ok(address)
}

fn echo(mut socket: TcpStream, cpu: usize) -> Result<()> {
    os::pin_to(cpu)?;
    socket.set_nodelay(true)?;
    let mut bytes = vec![0; BUFFER_BYTES];
    loop {
        let count = socket.read(&mut bytes)?;
        if count == 0 {
            return Ok(());
        }
        socket.write_all(&bytes[..count])?;
    }
}

pub struct Null {
    address: SocketAddr,
    /// Echoes, for the reader.
    returned: Arc<Mailbox<Vec<u8>>>,
}

impl Null {
    pub fn connect(address: SocketAddr) -> Self {
        Self { address, returned: Arc::default() }
    }
}

impl Driver for Null {
    fn about(&self) -> About {
        About {
            name: "null".into(),
            version: env!("CARGO_PKG_VERSION").into(),
            ack: "nothing: another thread has echoed the bytes".into(),
        }
    }

    fn make_topics(&self, _: &TopicPlan) -> Result<()> {
        Ok(())
    }

    fn producer(&self, _: &TopicPlan, deliveries: Arc<Deliveries>) -> Result<Box<dyn Producer>> {
        let socket = TcpStream::connect(self.address)?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(BLOCKING_TIME_MIN))?;
        let epoll = Epoll::new()?;
        epoll.add(&socket, 0)?;
        Ok(Box::new(Line {
            socket,
            epoll,
            deliveries,
            returned: Arc::clone(&self.returned),
            waiting: Vec::new(),
            written: 0,
            wants_write: false,
            incoming: vec![0; BUFFER_BYTES],
            received: Vec::new(),
            offset: 0,
        }))
    }

    fn reader(&self, _: &TopicPlan) -> Result<Box<dyn Reader>> {
        Ok(Box::new(Returned { returned: Arc::clone(&self.returned), offset: 0 }))
    }
}

struct Line {
    socket: TcpStream,
    epoll: Epoll,
    deliveries: Arc<Deliveries>,
    returned: Arc<Mailbox<Vec<u8>>>,
    /// Messages to send, from `written` on.
    waiting: Vec<u8>,
    written: usize,
    wants_write: bool,
    /// Room for one read.
    incoming: Vec<u8>,
    /// The beginning of an echo that is not yet complete.
    received: Vec<u8>,
    offset: u64,
}

impl Producer for Line {
    fn send(&mut self, message: &Message<'_>) -> Result<(), Failure> {
        self.waiting.extend_from_slice(&(message.value.len() as u32).to_le_bytes());
        self.waiting.extend_from_slice(message.value);
        Ok(())
    }

    fn wait(&mut self, time: Duration) -> Result<()> {
        self.flush()?;
        if time >= BLOCKING_TIME_MIN && !self.wants_write {
            return self.receive();
        }
        let mut is_readable = false;
        self.epoll.wait(time, |event| is_readable |= event.readable)?;
        if is_readable { self.receive() } else { Ok(()) }
    }

    fn needs_polling(&self) -> bool {
        true
    }
}

impl Line {
    fn flush(&mut self) -> Result<()> {
        while self.written < self.waiting.len() {
            let (socket, rest) = (SockRef::from(&self.socket), &self.waiting[self.written..]);
            match os::unless_blocked(|| socket.send_with_flags(rest, libc::MSG_DONTWAIT))? {
                Some(count) => self.written += count,
                None => break,
            }
        }
        let left = self.written < self.waiting.len();
        if !left {
            self.waiting.clear();
            self.written = 0;
        }
        if left != self.wants_write {
            self.wants_write = left;
            self.epoll.want_write(&self.socket, 0, left)?;
        }
        Ok(())
    }

    /// Reads once, and reports the complete echoes: consecutive ones of a stream as one delivery.
    fn receive(&mut self) -> Result<()> {
        let count = match os::unless_blocked(|| self.socket.read(&mut self.incoming))? {
            Some(0) => bail!("the null server closed the connection"),
            Some(count) => count,
            None => return Ok(()),
        };
        let at = self.deliveries.clock.now();
        self.received.extend_from_slice(&self.incoming[..count]);
        let mut end = 0;
        let mut run: Option<Delivery> = None;
        for value in values(&self.received) {
            // The reader checks every byte.
            let id = RecordId::in_head(value).context("the null server echoed something else")?;
            match &mut run {
                Some(Delivery { first, count, .. })
                    if first.stream == id.stream
                        && first.sequence + u64::from(*count) == id.sequence =>
                {
                    *count += 1;
                }
                _ => {
                    let offset = Some(self.offset);
                    let result = Acknowledged { partition: 0, offset, core: 0, stages: None };
                    let next = Delivery { first: id, count: 1, at, result: Ok(result) };
                    run.replace(next).into_iter().for_each(|run| self.deliveries.push(run));
                }
            }
            self.offset += 1;
            end += size_of::<u32>() + value.len();
        }
        run.into_iter().for_each(|run| self.deliveries.push(run));
        let left = self.received.split_off(end);
        self.returned.push(std::mem::replace(&mut self.received, left));
        Ok(())
    }
}

/// The values of the complete messages at the start of `bytes`.
fn values(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let (length, rest) = bytes.split_first_chunk()?;
        let (value, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        bytes = rest;
        Some(value)
    })
}

struct Returned {
    returned: Arc<Mailbox<Vec<u8>>>,
    offset: u64,
}

impl Reader for Returned {
    fn poll(&mut self, timeout: Duration, take: &mut dyn FnMut(Record<'_>)) -> Result<()> {
        let mut lists = Vec::new();
        self.returned.take(&mut lists);
        if lists.is_empty() {
            std::thread::sleep(timeout.min(Duration::from_millis(5)));
        }
        for value in lists.iter().flat_map(|bytes| values(bytes)) {
            let offset = self.offset;
            take(Record { topic: 0, partition: 0, offset, key: None, value: Some(value) });
            self.offset += 1;
        }
        Ok(())
    }
}
