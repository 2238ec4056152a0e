//! Commands that the broker's owning thread sends to the shards' executors, and the reports that the executors send
//! back.

use std::collections::VecDeque;
use std::io::{self, Write};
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
use super::spare_memory::Offer;
use crate::disk::file_watch::NamedFile;
use crate::net::accept::Protocol;
use crate::net::connections::Stream;

/// Commands from the thread that owns the [`Driver`](crate::Driver), and from the driver's other threads.
#[derive(Debug)]
pub enum Command {
    /// Accept connections, now that all shards have recovered.
    Serve(TcpListener, Protocol),
    /// Stop gracefully.
    Stop,
    /// All shards have stopped, or the shutdown has timed out.
    Exit,
    Counters(mpsc::Sender<ShardCounters>),
    /// Asks for the counters that go in a status reply.
    Status(mpsc::SyncSender<Vec<(String, u64)>>),
    /// Collects one slice of the inventory, covering at most this many groups. Replies with whether the inventory is
    /// complete.
    PrepareInventory(usize, mpsc::SyncSender<bool>),
    Observe(Depth, mpsc::SyncSender<Observation>),
    /// Asks for the metadata that the shard has applied. The reply is `None` until the shard has caught up.
    View(mpsc::SyncSender<Option<Arc<View>>>),
    /// This broker's encoded report, for the other brokers.
    HealthReport(Vec<u8>),
    HealthEvaluated(Box<HealthReply>),
    DiskQuotasMeasured(Arc<DiskQuotas>),
    SyncMeasured(Arc<OutOfSync>),
    /// Brokers' host names have resolved to new addresses.
    Located(Vec<(BrokerId, SocketAddr)>),
    /// The data directories' age counter has increased.
    Aged(u32),
    /// Brokers that are all empty may form a new cluster.
    PermitFounding,
    ClockAhead(std::time::Duration),
    Delays(crate::Delays),
    SpareMemoryMeasured(Offer),
    /// Free bytes of each data directory.
    SpaceMeasured(Vec<corelog_shard::event::DirectoryMeasure>),
    /// Asks for the open files whose paths are due for a check. The reply echoes the number in this command.
    ListFiles(usize, mpsc::Sender<(usize, Vec<(FileId, NamedFile)>)>),
    /// A listed file is no longer at its path. The shard itself may have moved the file in the meantime.
    FileMissed(FileId, NamedFile),
    DirectoryLost(DirectoryId),
    /// The handshake thread has admitted a connection for this shard.
    Admit {
        stream: Stream,
        protocol: Protocol,
        peer: SocketAddr,
        transport: Transport,
        /// The time that the connection spent on the handshake thread.
        handshake: std::time::Duration,
    },
    /// The result of this shard's connection attempt. The handshake thread sends this command.
    Dialed(DialId, Option<Stream>),
    /// The result of `Effect::Verify`, sent by the handshake thread.
    Verified(Conn, Verdict),
    /// The result of `Effect::Offload`, sent by the helper thread.
    Offloaded {
        has_panicked: bool,
    },
    /// The result of `Effect::FlushAudit`, sent by the audit log writer.
    AuditFlushed,
    /// The result of `Effect::Bucket`, sent by the bucket thread.
    BucketDone(OpId, Box<BucketResult>),
    /// The handshake thread has rejected this many more connections.
    Rejected(u64),
    /// The CAs or revocation lists have changed, so the certificates of open connections must be rechecked. Sent by the
    /// handshake thread.
    TrustChanged(Arc<Keyring>),
}

/// Reports from a shard to the thread that owns the broker.
#[derive(Debug)]
pub enum ShardReport {
    Ready,
    Stopped,
    /// The executor cannot start its shard. The text completes a sentence that begins "Shard N", and tells the operator
    /// what to do next.
    Failed(String),
    /// A log has failed during recovery, because this file could not be read.
    Unreadable(PathBuf),
    /// The executor has exited, and has no I/O in flight.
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
        // This fails if the shard has already exited, which needs no action.
        _ = (&*self.wake_socket).write_all(&[1]);
    }
}
