//! The gate is the handshake thread of a broker with a cluster key. It does all the expensive work for unauthenticated
//! peers.
//!
//! A TLS handshake takes 0.2 ms or more, and a password hash takes several milliseconds. If a shard did this work, a
//! flood of connections would stall all its requests.
//!
//! ```text
//! accept ── socket, unread ──▶ ┌──────┐ ── Command::Admit ────▶ the shard that the preamble names
//! dial ── connected socket ──▶ │ gate │ ── Command::Dialed ───▶ the shard that has dialed
//! Effect::Verify ────────────▶ └──────┘ ── Command::Verified ─▶ the shard that has asked
//! ```
//! Each of these three is a job. `jobs` holds the jobs and limits their number, `turns` schedules them, and `pace`
//! limits their CPU time. `handshake` is the state of one connection, and `passwords` caches verified passwords. The
//! gate never decides who may do what: it only reports what was proved.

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
use std::sync::mpsc::{self, Receiver, Sender, SyncSender, TrySendError};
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

/// The maximum number of concurrent jobs. Each job holds a descriptor and at most 32 KiB of input.
pub const JOBS_MAX: usize = 1024;

/// The maximum number of accepted sockets that may be queued for the gate. Additional connections wait in the kernel.
const ARRIVALS_MAX: usize = 64;

/// Settings of the gate.
#[derive(Clone, Copy, Debug)]
pub struct GateConfig {
    /// The maximum number of concurrent jobs. This is [`JOBS_MAX`], or less on a host with few descriptors.
    pub jobs_max: usize,
    /// The handshake timeout for an accepted connection.
    pub time_max: Duration,
    /// Whether clients may connect without TLS.
    pub plaintext_clients: bool,
    /// Whether the gate runs on the shards' cores, and so must throttle itself.
    pub shares_cores: bool,
}

impl GateConfig {
    /// `descriptors` is the number of file descriptors that the process can spare for connections that are not on a
    /// shard yet.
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

/// A request to the gate. Each shard bounds the number of its own requests.
#[derive(Debug)]
enum Request {
    Dial { shard: usize, socket: OwnedFd, dial: Dial },
    Verify { shard: usize, conn: Conn, peer: SocketAddr, credential: Box<Credential> },
    Stop,
}

/// Passes one shard's jobs to the gate. Never blocks. Jobs are dropped once the gate has exited.
#[derive(Clone, Debug)]
pub struct GateHandle {
    shard: usize,
    arrivals: SyncSender<(usize, Arrival)>,
    requests: Sender<Request>,
    wake: Arc<OwnedFd>,
}

/// The gate's side of all [`GateHandle`]s.
#[derive(Debug)]
struct Inbox {
    arrivals: Receiver<(usize, Arrival)>,
    requests: Receiver<Request>,
    /// An eventfd that is written after each message.
    wake: Arc<OwnedFd>,
}

impl GateHandle {
    /// Returns a handle for shard 0, and the inbox that receives its messages.
    fn new() -> io::Result<(Self, Inbox)> {
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);
        let (arrivals, arrival_receiver) = mpsc::sync_channel(ARRIVALS_MAX);
        let (requests, request_receiver) = mpsc::channel();
        let inbox = Inbox {
            arrivals: arrival_receiver,
            requests: request_receiver,
            wake: Arc::clone(&wake),
        };
        Ok((Self { shard: 0, arrivals, requests, wake }, inbox))
    }

    /// Submits an accepted connection for its handshake.
    ///
    /// # Errors
    /// Returns the arrival if the gate has not taken the earlier arrivals yet.
    pub fn accept(&self, arrival: Arrival) -> Result<(), Arrival> {
        if let Err(TrySendError::Full((_, arrival))) = self.arrivals.try_send((self.shard, arrival))
        {
            return Err(arrival);
        }
        self.wake();
        Ok(())
    }

    /// Submits a connection to another broker for its handshake and preamble.
    pub fn dial(&self, socket: OwnedFd, dial: Dial) {
        self.request(Request::Dial { shard: self.shard, socket, dial });
    }

    /// Submits a password or token for verification.
    pub fn verify(&self, conn: Conn, peer: SocketAddr, credential: Box<Credential>) {
        self.request(Request::Verify { shard: self.shard, conn, peer, credential });
    }

    fn request(&self, request: Request) {
        _ = self.requests.send(request);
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
    /// Starts the thread. `shards` lists the recipients of the results, indexed by shard number.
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

    /// Closes all connections at the gate, and waits until `deadline` for the thread to exit.
    pub fn end(self, deadline: Instant) {
        self.handle.request(Request::Stop);
        wait_finished(&self.thread, deadline);
    }
}

/// Waits for work and runs one job. Returns false if the gate must exit.
fn take_turn(inbox: &Inbox, jobs: &mut Jobs) -> bool {
    if let Err(error) = jobs.wait() {
        tracing::error!(%error, "the TLS gate cannot wait for its sockets");
        std::thread::sleep(SHORTAGE_PAUSE);
    }
    let goes_on = take_messages(inbox, jobs);
    if goes_on {
        jobs.run_one();
    }
    goes_on
}

/// Turns the shards' messages into jobs. Returns false if the gate must exit.
fn take_messages(inbox: &Inbox, jobs: &mut Jobs) -> bool {
    // Reset the counter first, so that no message goes unnoticed.
    _ = rustix::io::read(&*inbox.wake, &mut [0; 8]);
    // Take a limited number of messages, so that a flood of them cannot starve the jobs. Leftover messages need no new
    // wake-up, because the gate does not sleep while it has jobs to run.
    for request in inbox.requests.try_iter().take(JOBS_MAX) {
        match request {
            Request::Dial { shard, socket, dial } => jobs.add_dial(shard, socket, dial),
            Request::Verify { shard, conn, peer, credential } => {
                jobs.add_verification(shard, conn, peer, credential);
            }
            Request::Stop => return false,
        }
    }
    for (shard, arrival) in inbox.arrivals.try_iter().take(ARRIVALS_MAX) {
        jobs.add_arrival(shard, arrival);
    }
    true
}
