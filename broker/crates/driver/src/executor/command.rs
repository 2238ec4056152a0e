//! Commands from the thread that owns the broker to the shards' executors, and their reports.

use std::collections::VecDeque;
use std::io::{
    Write, {self},
};
use std::net::{SocketAddr, TcpListener};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError, mpsc};

use corelog_base::io::bucket::BucketResult;
use corelog_base::io::connection::{Conn, DialId, Transport};
use corelog_base::io::disk::{DirectoryId, FileId, OpId};
use corelog_base::io::verify::Verdict;
use corelog_controller::View;
use corelog_health::disk_quotas::DiskQuotas;
use corelog_health::observation::{Depth, Observation};
use corelog_health::report::OutOfSync;
use corelog_keys::Keyring;
use corelog_protocol::ids::BrokerId;
use corelog_protocol::message::HealthReply;

use super::counters::ShardCounters;
use crate::disk::file_watch::NamedFile;
use crate::net::accept::Protocol;
use crate::net::connections::Stream;

/// Commands from the thread that owns the [`Driver`](crate::Driver), and from its other threads.
#[derive(Debug)]
pub enum Command {
    /// All shards have recovered: accept connections.
    Serve(TcpListener, Protocol),
    /// Stop gracefully.
    Stop,
    /// All shards have stopped, or their time is up.
    Exit,
    Counters(mpsc::Sender<ShardCounters>),
    /// Asks for the counters of a status reply.
    Status(mpsc::SyncSender<Vec<(String, u64)>>),
    /// Collects a slice of the inventory, with at most so many groups. Answers whether the inventory is complete.
    PrepareInventory(usize, mpsc::SyncSender<bool>),
    Observe(Depth, mpsc::SyncSender<Observation>),
    /// Asks for the metadata that the shard has applied. `None` until it has caught up.
    View(mpsc::SyncSender<Option<Arc<View>>>),
    /// This broker's encoded report, for the other brokers.
    HealthReport(Vec<u8>),
    HealthEvaluated(Box<HealthReply>),
    DiskQuotasMeasured(Arc<DiskQuotas>),
    SyncMeasured(Arc<OutOfSync>),
    /// Host names of brokers have new addresses.
    Located(Vec<(BrokerId, SocketAddr)>),
    /// The age of the data directories has grown.
    Aged(u32),
    ClockAhead(std::time::Duration),
    Delays(crate::Delays),
    /// Free bytes of each data directory.
    SpaceMeasured(Vec<corelog_shard::event::DirectoryMeasure>),
    /// Asks for the open files whose names are due for a check. The answer repeats the number.
    ListFiles(usize, mpsc::Sender<(usize, Vec<(FileId, NamedFile)>)>),
    /// The name of a listed file does not lead to it. The shard itself may have changed that meanwhile.
    FileMissed(FileId, NamedFile),
    DirectoryLost(DirectoryId),
    /// From the gate: an accepted connection for this shard.
    Admit {
        stream: Stream,
        protocol: Protocol,
        peer: SocketAddr,
        transport: Transport,
        /// Time that the connection has spent at the gate.
        handshake: std::time::Duration,
    },
    /// From the gate: the end of this shard's connection attempt.
    Dialed(DialId, Option<Stream>),
    /// From the gate: the answer to `Effect::Verify`.
    Verified(Conn, Verdict),
    /// From the helper thread: the answer to `Effect::Offload`.
    Offloaded {
        has_panicked: bool,
    },
    /// From the thread of the bucket: the answer to `Effect::Bucket`.
    BucketDone(OpId, Box<BucketResult>),
    /// From the gate: it has rejected this many further connections.
    Rejected(u64),
    /// From the gate: authorities or revocations have changed, so the certificates of open connections need a check.
    TrustChanged(Arc<Keyring>),
}

/// Reports from a shard to that thread.
#[derive(Debug)]
pub enum ShardReport {
    Ready,
    Stopped,
    /// The executor cannot start its shard. The text continues "Shard N", and has the next step.
    Failed(String),
    /// A log has failed during recovery, because this file could not be read.
    Unreadable(PathBuf),
    /// The executor has ended. No I/O of it is in flight.
    Ended,
}

/// Queue of commands. A byte on a separate socket wakes the executor.
#[derive(Debug, Clone, Default)]
pub struct CommandQueue(Arc<Mutex<VecDeque<Command>>>);

impl CommandQueue {
    fn push(&self, command: Command) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back(command);
    }

    pub fn pop(&self) -> Option<Command> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}

/// Sends commands to a shard's executor, from any thread.
#[derive(Clone, Debug)]
pub struct ShardHandle {
    commands: CommandQueue,
    wake_socket: Arc<UnixStream>,
}

/// The executor's side of a [`ShardHandle`].
pub struct CommandReceiver {
    pub commands: CommandQueue,
    pub wake_socket: UnixStream,
}

impl ShardHandle {
    pub fn new() -> io::Result<(Self, CommandReceiver)> {
        let (ours, theirs) = UnixStream::pair()?;
        theirs.set_nonblocking(true)?;
        let commands = CommandQueue::default();
        let receiver = CommandReceiver { commands: commands.clone(), wake_socket: theirs };
        Ok((Self { commands, wake_socket: Arc::new(ours) }, receiver))
    }

    pub fn send(&self, command: Command) {
        self.commands.push(command);
        // Fails if the shard has already ended, which needs no action.
        _ = (&*self.wake_socket).write_all(&[1]);
    }
}
