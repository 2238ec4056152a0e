//! Accepts connections. On the native port, the accept task reads only the preamble, and passes the socket to the shard
//! that the preamble names. That shard reads all later bytes. A Kafka client stays on the shard that accepted it.
//!
//! A broker with a cluster key instead passes each socket, unread, to the handshake thread (`gate`).

use std::future::poll_fn;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use corelog_protocol::preamble::{PREAMBLE_BYTES, PREAMBLE_MAGIC, Preamble, PreambleError};
use corelog_runtime::{SHORTAGE_PAUSE, Socket, sleep, spawn, yield_if_due};
use socket2::{SockRef, TcpKeepalive};

use super::gate::{Arrival, GateHandle};
use super::open_files::ConnectionLimits;
use crate::config::Config;
use crate::executor::clock;
use crate::executor::core::{Core, Life};
use crate::executor::mail::Mail;

/// TCP keepalive: the kernel probes a connection that has been idle for this long. A host that lost power sends no FIN,
/// and its connections would otherwise count against its address forever.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// The kernel drops a connection whose data or probes are not acknowledged for this long (`TCP_USER_TIMEOUT`).
const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_secs(60);

/// A socket accepts no more data while this many bytes are waiting for the peer's window (`TCP_NOTSENT_LOWAT`).
/// Otherwise the shard would copy up to 4 MiB into the kernel for each frozen consumer, and that memory would be
/// outside the shard's budget. Bytes in flight do not count.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// How long to wait before offering a socket to the handshake thread again, if that thread has fallen behind.
const GATE_PAUSE: Duration = Duration::from_millis(1);

const DISPLACED: &str = "too many connections without a preamble, and this address has the most: \
    see `network.preambles_per_address_max` and the open file limit";

/// The protocol of a listening socket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Native,
    Kafka,
}

/// Configuration of the accept loop.
#[derive(Clone, Copy, Debug)]
pub struct AcceptConfig {
    pub shard: usize,
    pub shards: usize,
    pub preambles_per_address_max: u32,
    pub preambles_max: usize,
    pub preamble_time_max: Duration,
}

impl AcceptConfig {
    pub fn new(shard: usize, shards: usize, config: &Config, limits: ConnectionLimits) -> Self {
        Self {
            shard,
            shards,
            preambles_per_address_max: config.network.preambles_per_address_max,
            preambles_max: limits.preambles,
            preamble_time_max: Duration::from_millis(config.network.preamble_ms_max),
        }
    }
}

/// Accepts connections until the shard exits.
pub async fn accept_loop(
    core: Rc<Core>,
    listener: std::net::TcpListener,
    protocol: Protocol,
    config: AcceptConfig,
) {
    let mut watched = loop {
        match listener.try_clone().and_then(|duplicate| Socket::new(duplicate.into())) {
            Ok(watched) => break watched,
            Err(error) => pause_after(&core, &error).await,
        }
    };
    core.with(|inner| inner.listeners.push(listener));

    let gate = core.with(|inner| inner.gate.clone());
    loop {
        let result = watched.accept().await;
        yield_if_due().await;
        if core.life() != Life::Ready {
            return;
        }
        match result {
            Ok((stream, peer)) => {
                let Some(peer) = peer else { continue };
                if let Some(gate) = &gate {
                    match take_socket(&stream) {
                        Ok(socket) => {
                            drop(stream);
                            pass_to_gate(gate, Arrival { socket, peer, protocol }).await;
                        }
                        Err(reason) => refuse(&core, peer, &reason),
                    }
                    continue;
                }
                if protocol == Protocol::Kafka {
                    // The shard applies its connection limits immediately.
                    match take_socket(&stream) {
                        Ok(socket) => core.with(|inner| inner.open_plain(socket, protocol, peer)),
                        Err(reason) => refuse(&core, peer, &reason),
                    }
                    continue;
                }
                let (per_address, total) = (config.preambles_per_address_max, config.preambles_max);
                let number =
                    core.with(|inner| inner.preambles.register(peer.ip(), per_address, total));
                let core = Rc::clone(&core);
                spawn(async move {
                    let preamble =
                        read_preamble(&core, number, peer, stream, config.preamble_time_max).await;
                    core.with(|inner| inner.preambles.unregister(number, peer.ip()));
                    match preamble {
                        Ok((preamble, socket)) => route(&core, preamble, socket, peer, config),
                        Err(PreambleFailure::Silent) => {
                            tracing::debug!(%peer, "connection closed without sending data")
                        }
                        Err(PreambleFailure::Refused(reason)) => refuse(&core, peer, &reason),
                    }
                });
            }
            Err(error) => pause_after(&core, &error).await,
        }
    }
}

/// Backs off before accepting again, because descriptors or memory may have run out.
async fn pause_after(core: &Core, error: &std::io::Error) {
    if let Some(left_out) = core.with(|inner| inner.rejection_log.pass(clock::monotonic())) {
        tracing::warn!(%error, left_out, "cannot accept a connection");
    }
    sleep(SHORTAGE_PAUSE).await;
}

/// Waits while the handshake thread is behind. Meanwhile, new connections stay in the kernel's backlog.
async fn pass_to_gate(gate: &GateHandle, mut arrival: Arrival) {
    while let Err(returned) = gate.accept(arrival) {
        arrival = returned;
        sleep(GATE_PAUSE).await;
    }
}

fn route(core: &Core, preamble: Preamble, socket: OwnedFd, peer: SocketAddr, config: AcceptConfig) {
    let wanted = usize::from(preamble.shard.0);
    // A client may send `ShardId::ANY`, or a shard number that dates from a time when the broker had more shards. In
    // both cases this shard serves the client.
    if wanted == config.shard || wanted >= config.shards {
        return core.with(|inner| inner.open_plain(socket, Protocol::Native, peer));
    }
    core.with(|inner| {
        inner.counters.sockets_handed_over += 1;
        inner.mailbox.send(wanted, Mail::Socket { descriptor: socket, peer });
    });
}

/// Why a connection was not handed to a shard.
enum PreambleFailure {
    /// The peer closed the connection without sending a byte, as port scanners and health checks do.
    Silent,
    Refused(String),
}

impl From<String> for PreambleFailure {
    fn from(reason: String) -> Self {
        Self::Refused(reason)
    }
}

/// Reads the 16 bytes of the preamble and no more.
async fn read_preamble(
    core: &Core,
    number: u64,
    peer: SocketAddr,
    mut stream: Socket,
    time_max: Duration,
) -> Result<(Preamble, OwnedFd), PreambleFailure> {
    let mut bytes = [0; PREAMBLE_BYTES];
    let mut have = 0;
    let mut deadline = sleep(time_max);
    let refused = |reason: &str| Err(PreambleFailure::Refused(reason.into()));
    poll_fn(|cx| {
        let is_pending = core.with(|inner| inner.preambles.set_task(number, peer.ip(), cx.waker()));
        if core.life() == Life::Dead {
            return Poll::Ready(refused("the broker is stopping"));
        }
        while have < PREAMBLE_BYTES {
            match stream.poll_read(cx, &mut bytes[have..]) {
                Poll::Ready(Ok(0)) if have == 0 => {
                    return Poll::Ready(Err(PreambleFailure::Silent));
                }
                Poll::Ready(Ok(0)) => {
                    return Poll::Ready(refused("closed before the end of the preamble"));
                }
                Poll::Ready(Ok(count)) => have += count,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error.to_string().into())),
                Poll::Pending if !is_pending => return Poll::Ready(refused(DISPLACED)),
                Poll::Pending => {
                    return Pin::new(&mut deadline)
                        .poll(cx)
                        .map(|_| refused("no preamble in time"));
                }
            }
            // A wrong first byte indicates another protocol, whose client may never send 16 bytes.
            if !PREAMBLE_MAGIC.starts_with(&bytes[..have.min(PREAMBLE_MAGIC.len())]) {
                break;
            }
        }
        Poll::Ready(Ok(()))
    })
    .await?;
    let preamble = match Preamble::decode(&bytes[..have]) {
        Ok(preamble) => preamble,
        Err(PreambleError::Incomplete { .. }) => {
            return Err(PreambleError::Magic.to_string().into());
        }
        Err(error) => return Err(error.to_string().into()),
    };
    Ok((preamble, take_socket(&stream)?))
}

/// Sets the socket options on an accepted connection. Returns a duplicate descriptor that no task is waiting on.
fn take_socket(stream: &Socket) -> Result<OwnedFd, String> {
    let socket = stream.as_fd().try_clone_to_owned().map_err(|error| error.to_string())?;
    let keepalive = TcpKeepalive::new().with_time(IDLE_TIME_MAX).with_interval(PROBE_INTERVAL);
    let options = SockRef::from(&socket);
    options.set_tcp_nodelay(true).map_err(|error| error.to_string())?;
    options.set_tcp_keepalive(&keepalive).map_err(|error| error.to_string())?;
    options
        .set_tcp_user_timeout(Some(UNACKNOWLEDGED_TIME_MAX))
        .map_err(|error| error.to_string())?;

    // Ignore an error, because some sandboxes lack this option and connections work without it.
    _ = options.set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
    Ok(socket)
}

fn refuse(core: &Core, peer: SocketAddr, reason: &str) {
    let pass = core.with(|inner| {
        inner.counters.preambles_refused += 1;
        inner.rejection_log.pass(clock::monotonic())
    });
    if let Some(left_out) = pass {
        tracing::warn!(%peer, reason, left_out, "connection rejected");
    }
}
