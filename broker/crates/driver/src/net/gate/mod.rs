//! The gate: the thread of a broker with a cluster key that does all expensive work for parties that have not logged in.
//!
//! A TLS handshake takes 0.2 ms or more, and a password hash several milliseconds. On a shard, a flood of them would
//! stall all requests.
//!
//! ```text
//! accept ── socket, unread ──▶ ┌──────┐ ── Command::Admit ────▶ the shard that the preamble names
//! dial ── connected socket ──▶ │ gate │ ── Command::Dialed ───▶ the shard that has dialed
//! Effect::Verify ────────────▶ └──────┘ ── Command::Verified ─▶ the shard that has asked
//! ```
//! A *job* is one of these three. `jobs` holds and bounds them, `turns` orders them, and `pace` limits their processor time.
//! `handshake` is the state of one connection, and `passwords` remembers right passwords.
//! The gate never decides who may do what: it only reports what was proved.

pub mod fuzz;
mod handshake;
mod jobs;
mod pace;
mod passwords;
#[cfg(test)]
mod tests;
mod turns;

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{
    Receiver, Sender, SyncSender, TrySendError, {self},
};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use corelog_base::io::connection::Conn;
use corelog_base::io::verify::Credential;
use corelog_keys::Keyring;
use corelog_runtime::SHORTAGE_PAUSE;
use rustix::event::{EventfdFlags, eventfd};

use self::jobs::Jobs;
pub use self::pace::Pace;
use super::accept::Protocol;
use super::dial_queue::Dial;
use crate::config::Config;
use crate::executor::command::ShardHandle;
use crate::process::periodic_thread::wait_finished;

/// Most jobs at a time. Each holds a descriptor, and at most 32 KiB of input.
pub const JOBS_MAX: usize = 1024;

/// Accepted sockets on their way to the gate. Further connections wait in the kernel.
const ARRIVALS_MAX: usize = 64;

/// Settings of the gate.
#[derive(Clone, Copy, Debug)]
pub struct GateConfig {
    /// [`JOBS_MAX`], or less on a host with few descriptors.
    pub jobs_max: usize,
    /// Timeout of the handshake of an accepted connection.
    pub time_max: Duration,
    /// Whether clients may connect without TLS.
    pub plaintext_clients: bool,
    /// Whether the gate runs on the cores of the shards, and so must limit itself.
    pub shares_cores: bool,
}

impl GateConfig {
    /// `descriptors`: how many the process can spare for connections that have no shard yet.
    pub fn new(config: &Config, descriptors: usize) -> Self {
        Self {
            jobs_max: JOBS_MAX.min(descriptors),
            time_max: Duration::from_millis(config.network.preamble_ms_max),
            plaintext_clients: config.security.plaintext_clients,
            shares_cores: config.runtime.housekeeping_cores.is_empty(),
        }
    }
}

/// A socket that a shard has accepted.
#[derive(Debug)]
pub struct Arrival {
    pub socket: OwnedFd,
    pub peer: SocketAddr,
    pub protocol: Protocol,
}

/// An order to the gate. A shard bounds the number of its orders itself.
#[derive(Debug)]
enum Order {
    Dial { shard: usize, socket: OwnedFd, dial: Dial },
    Verify { shard: usize, conn: Conn, peer: SocketAddr, credential: Box<Credential> },
    Stop,
}

/// Passes the jobs of one shard to the gate. Never blocks. Jobs are dropped once the gate has ended.
#[derive(Clone, Debug)]
pub struct GateHandle {
    shard: usize,
    arrivals: SyncSender<(usize, Arrival)>,
    orders: Sender<Order>,
    wake: Arc<OwnedFd>,
}

/// The gate's side of all [`GateHandle`]s.
#[derive(Debug)]
struct Inbox {
    arrivals: Receiver<(usize, Arrival)>,
    orders: Receiver<Order>,
    /// An eventfd that is written after each message.
    wake: Arc<OwnedFd>,
}

impl GateHandle {
    /// Returns a handle for shard 0, and its other side.
    fn new() -> io::Result<(Self, Inbox)> {
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (arrivals, arrival_receiver) = mpsc::sync_channel(ARRIVALS_MAX);
        let (orders, order_receiver) = mpsc::channel();
        let inbox =
            Inbox { arrivals: arrival_receiver, orders: order_receiver, wake: Arc::clone(&wake) };
        Ok((Self { shard: 0, arrivals, orders, wake }, inbox))
    }

    /// Orders the handshake of an accepted connection.
    ///
    /// # Errors
    /// Returns the arrival if the gate has not taken the earlier ones yet.
    pub fn accept(&self, arrival: Arrival) -> Result<(), Arrival> {
        if let Err(TrySendError::Full((_, arrival))) = self.arrivals.try_send((self.shard, arrival))
        {
            return Err(arrival);
        }
        self.wake();
        Ok(())
    }

    /// Orders the handshake and the preamble of a connection to another broker.
    pub fn dial(&self, socket: OwnedFd, dial: Dial) {
        self.order(Order::Dial { shard: self.shard, socket, dial });
    }

    /// Orders the check of a password or a token.
    pub fn verify(&self, conn: Conn, peer: SocketAddr, credential: Box<Credential>) {
        self.order(Order::Verify { shard: self.shard, conn, peer, credential });
    }

    fn order(&self, order: Order) {
        _ = self.orders.send(order);
        self.wake();
    }

    fn wake(&self) {
        // Fails only if the counter is full, and then the gate wakes anyway.
        _ = rustix::io::write(&*self.wake, &1_u64.to_ne_bytes());
    }
}

/// The running thread.
#[derive(Debug)]
pub struct Gate {
    handle: GateHandle,
    thread: JoinHandle<()>,
}

impl Gate {
    /// Starts the thread. `shards`: the receivers of the results, by shard number.
    pub fn start(
        config: GateConfig,
        keyring: Arc<Keyring>,
        shards: Vec<ShardHandle>,
    ) -> io::Result<Self> {
        let (handle, inbox) = GateHandle::new()?;
        let mut jobs = Jobs::new(config, keyring, shards, &inbox.wake)?;
        let thread = std::thread::Builder::new().name("corelog-gate".into()).spawn(move || {
            if config.shares_cores {
                pace::stop_preempting();
                let pace = Pace::default();
                while pace.run(|| take_turn(&inbox, &mut jobs)) {}
            } else {
                while take_turn(&inbox, &mut jobs) {}
            }
        })?;
        Ok(Self { handle, thread })
    }

    pub fn handle(&self, shard: usize) -> GateHandle {
        GateHandle { shard, ..self.handle.clone() }
    }

    /// Closes all connections at the gate, and waits until `deadline` for the end of the thread.
    pub fn end(self, deadline: Instant) {
        self.handle.order(Order::Stop);
        wait_finished(&self.thread, deadline);
    }
}

/// Waits for work, and runs one job. Returns false if the gate must end.
fn take_turn(inbox: &Inbox, jobs: &mut Jobs) -> bool {
    if let Err(error) = jobs.wait() {
        tracing::error!(%error, "the gate cannot wait for its sockets");
        std::thread::sleep(SHORTAGE_PAUSE);
    }
    let goes_on = take_messages(inbox, jobs);
    if goes_on {
        jobs.run_one();
    }
    goes_on
}

/// Turns the messages of the shards into jobs. Returns false if the gate must end.
fn take_messages(inbox: &Inbox, jobs: &mut Jobs) -> bool {
    // The counter is reset first, so that no message comes unnoticed.
    _ = rustix::io::read(&*inbox.wake, &mut [0; 8]);
    // The limits keep a flood of messages from starving the jobs. A gate with jobs to run does not sleep.
    for order in inbox.orders.try_iter().take(JOBS_MAX) {
        match order {
            Order::Dial { shard, socket, dial } => jobs.add_dial(shard, socket, dial),
            Order::Verify { shard, conn, peer, credential } => {
                jobs.add_verification(shard, conn, peer, credential);
            }
            Order::Stop => return false,
        }
    }
    for (shard, arrival) in inbox.arrivals.try_iter().take(ARRIVALS_MAX) {
        jobs.add_arrival(shard, arrival);
    }
    true
}
