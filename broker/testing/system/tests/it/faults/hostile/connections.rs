//! Connections that send almost nothing: idle ones, and slow ones that send one byte per second.

use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use corelog_protocol::Durability;
use corelog_protocol::ids::{PartitionId, ShardId};
use corelog_rig::load::wire;
use socket2::{Domain, Socket, Type};

/// The slow connections fall silent after this time, since the broker need not close one that makes progress.
const TRICKLE_SECONDS: u64 = 20;
/// The broker closes slow connections 30 s after they fall silent. The rest is slack for a slow host.
pub const SLOW_SECONDS_MAX: u64 = 90;

/// Connections per address, which is below the broker's limit.
const PER_ADDRESS: usize = 200;

/// A loopback address other than 127.0.0.1, by number.
pub fn source(number: usize) -> Ipv4Addr {
    let number = number % (250 * 250);
    Ipv4Addr::new(127, 1, (number / 250) as u8, (1 + number % 250) as u8)
}

/// Connects from the address `source`.
pub fn connect(source: Ipv4Addr, address: SocketAddr) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // Allows reusing a port whose last connection has just closed.
    socket.set_reuse_address(true)?;
    socket.bind(&SocketAddr::from((source, 0)).into())?;
    socket.connect(&address.into())?;
    socket.set_tcp_nodelay(true)?;
    Ok(socket.into())
}

pub struct QuietConnections {
    address: SocketAddr,
    idle: Vec<TcpStream>,
    /// Connections so far.
    count: usize,
    /// Returns the number of slow connections that were never closed.
    slow: Option<JoinHandle<usize>>,
}

impl QuietConnections {
    pub fn new(address: SocketAddr) -> Self {
        Self { address, idle: Vec::new(), count: 0, slow: None }
    }

    fn greet(&mut self) -> Result<TcpStream> {
        let stream = connect(source(self.count / PER_ADDRESS), self.address);
        let stream = stream.and_then(|stream| wire::greet(stream, ShardId::ANY));
        self.count += 1;
        let stream = stream.with_context(|| format!("connection {}", self.count))?;
        stream.set_nonblocking(true)?;
        Ok(stream)
    }

    pub fn add_idle(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            let stream = self.greet()?;
            self.idle.push(stream);
        }
        Ok(())
    }

    /// Sends the first byte of a frame on each connection. Then a thread sends one more byte per second.
    pub fn add_slow(&mut self, count: usize) -> Result<()> {
        let batch = wire::batch(64, 1024);
        let frame = wire::produce(PartitionId(1), Durability::QuorumDurable, &batch);
        let mut slow = Vec::with_capacity(count);
        for _ in 0..count {
            let mut stream = self.greet()?;
            stream.write_all(&frame[..1])?;
            slow.push(stream);
        }
        self.slow = Some(std::thread::spawn(move || trickle(slow, &frame)));
        // The broker allocates a connection's buffer after a few bytes.
        std::thread::sleep(Duration::from_millis(2_500));
        Ok(())
    }

    /// Number of idle connections that the broker has closed.
    pub fn lost_idle(&self) -> usize {
        self.idle.iter().filter(|stream| is_closed(stream)).count()
    }

    /// Waits until the broker has closed the slow connections. Returns how many it has left open.
    pub fn wait_for_slow(&mut self) -> Result<usize> {
        let Some(slow) = self.slow.take() else { return Ok(0) };
        slow.join().map_err(|_| anyhow!("the thread of the slow connections panicked"))
    }

    /// Closes all connections, and gives the broker time to notice.
    pub fn close(self) {
        drop(self.idle);
        std::thread::sleep(Duration::from_secs(1));
    }
}

fn is_closed(stream: &TcpStream) -> bool {
    match stream.peek(&mut [0]) {
        Ok(0) => true,
        Ok(_) => false,
        Err(error) => error.kind() != io::ErrorKind::WouldBlock,
    }
}

/// Returns the number of connections that are still open after [`SLOW_SECONDS_MAX`].
fn trickle(mut slow: Vec<TcpStream>, frame: &[u8]) -> usize {
    let start = Instant::now();
    for (second, byte) in (1..=SLOW_SECONDS_MAX).zip(&frame[1..]) {
        std::thread::sleep(Duration::from_secs(second).saturating_sub(start.elapsed()));
        let is_silent = second > TRICKLE_SECONDS;
        slow.retain_mut(|stream| {
            !is_closed(stream) && (is_silent || stream.write_all(&[*byte]).is_ok())
        });
        if slow.is_empty() {
            break;
        }
    }
    slow.len()
}
