//! Events: everything that can happen to a shard. The driver or the simulator delivers them to `Shard::step`.

use std::net::SocketAddr;
use std::sync::Arc;

use corelog_base::io::bucket::BucketResult;
use corelog_base::io::connection::{Conn, DialId, ListenerName, RemoteAddr, Transport};
use corelog_base::io::disk::{DirectoryId, DiskDone, OpId};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::io::verify::Verdict;
use corelog_health::disk_quotas::DiskQuotas;
use corelog_health::report::OutOfSync;
use corelog_protocol::ids::{BrokerId, ShardId};
use corelog_protocol::message::HealthReply;

use super::message::ShardMessage;

#[derive(Debug)]
pub enum Event {
    /// First event of a shard's life: recover, then serve.
    Start,
    /// A client or broker has connected to this shard. The driver has already read the preamble, which names the shard.
    Opened(Accepted),
    /// A client has connected to a Kafka protocol port, and this shard serves it. No bytes have been read yet.
    KafkaOpened(Accepted),
    /// Result of `Effect::Dial`; `conn` is `None` if it failed. The driver has sent the preamble and nothing else.
    Dialed { dial: DialId, conn: Option<Conn> },
    /// The remote host refused the connection: no process listens at the address.
    DialRefused { dial: DialId },
    /// Bytes from a connection. They are either in the target of the connection's last `Effect::Receive`, or in the
    /// shared receive buffer. The shard may read the shared buffer only during this step.
    Received { conn: Conn, piece: Piece },
    /// The connection's oldest `Effect::Send` was handed to the kernel in full.
    Sent { conn: Conn },
    /// Within the last few seconds, the kernel has accepted part of a send, or part of a TLS record has arrived.
    Progressed { conn: Conn },
    /// The remote side has closed a connection that the shard has paused. The connection's last bytes can still be
    /// read, and `Closed` follows them. This event may be delivered more than once.
    PeerClosed { conn: Conn },
    /// Last event of a connection: the remote side closed it, or `Effect::Close` was carried out. Incomplete sends
    /// never complete; the driver has released their memory.
    Closed { conn: Conn },
    /// Result of `Effect::Verify`. The connection may have closed meanwhile.
    Verified { conn: Conn, verdict: Verdict },
    /// The task of an `Effect::Offload` has finished.
    Offloaded,
    /// Result of the oldest open `Effect::FlushAudit`.
    AuditFlushed,
    /// A disk operation is complete.
    Disk { op: OpId, done: DiskDone },
    /// Result of `Effect::Bucket`.
    Bucket { op: OpId, result: Box<BucketResult> },
    /// A message from another shard of this broker.
    FromShard { from: ShardId, message: Box<ShardMessage> },
    /// Host names in the configuration resolve to new addresses. Brokers that are not listed keep their addresses.
    AddressesResolved { brokers: Vec<(BrokerId, SocketAddr)> },
    /// The driver has incremented the age stored in the data directories, and fsynced it. Only shard 0 gets this event.
    /// A directory with an outdated age was restored from an old copy.
    DirectoriesAged { age: u32 },
    /// The bucket has no restore points, so brokers that are all empty may bootstrap a new cluster.
    FoundingPermitted,
    /// A file in this data directory was removed or replaced while the broker was running. Nothing more may be written
    /// there.
    DirectoryLost { directory: DirectoryId },
    /// This shard's redo journal in this data directory was removed or truncated. The other files are still usable.
    JournalLost { directory: DirectoryId },
    /// The disk of this data directory has used up its IOPS budget, so small writes should not begin before `until`.
    DiskPaced { directory: DirectoryId, until: Monotonic },
    /// This broker has a new health report for the other brokers. Only shard 0 gets this event.
    HealthReported { report: Vec<u8> },
    /// The health evaluation has a new result for clients.
    HealthEvaluated { reply: Box<HealthReply> },
    /// The health evaluation has totaled the disk space quota usage.
    DiskQuotasMeasured { quotas: Arc<DiskQuotas> },
    /// The health evaluation has found that these followers are far behind. Only shard 0 gets this event.
    SyncMeasured { out_of_sync: Arc<OutOfSync> },
    /// Measurements of the data directories, indexed by directory number. They are taken every few seconds. Used in
    /// reports to the operator and to the controller.
    SpaceMeasured { directories: Vec<DirectoryMeasure> },
    /// The shard's CPU usage, sampled ten times per second. Used only in reports to the operator.
    CoreSampled(CoreSample),
    /// The driver's own counters have changed. The list always has the same names in the same order, and is used only
    /// in reports to the operator.
    DriverCounted { counters: Vec<(&'static str, u64)> },
    /// Response to `Effect::Turn`, at the end of a pass of the driver's loop. Under load, input may still be unread.
    Turn,
    /// The deadline of the last `Effect::Wake` has passed.
    Woken,
    /// Graceful shutdown: refuse new requests, make acknowledged batches durable, then report `Effect::Stopped`.
    Stop,
}

/// A connection that the driver has accepted.
#[derive(Debug)]
pub struct Accepted {
    pub conn: Conn,
    pub peer: RemoteAddr,
    pub transport: Transport,
    pub listener: ListenerName,
    /// Time that the TLS handshake took. This time counts toward the login deadline.
    pub handshake: Nanos,
}

impl Accepted {
    /// A connection to the main listener whose handshake took no time.
    pub fn new(conn: Conn, peer: RemoteAddr, transport: Transport) -> Self {
        Self { conn, peer, transport, listener: ListenerName::MAIN, handshake: Nanos(0) }
    }
}

/// A data directory as its file system sees it.
#[derive(Clone, Copy, Debug, Default)]
pub struct DirectoryMeasure {
    pub free_bytes: u64,
    /// Total size of all files in the directory.
    pub file_bytes: u64,
}

/// How the shard's thread was scheduled since the previous sample.
#[derive(Clone, Copy, Debug, Default)]
pub struct CoreSample {
    pub elapsed: Nanos,
    /// Time during which the thread was running on the core.
    pub busy: Nanos,
    /// Time during which the thread was runnable but not running.
    pub stolen: Nanos,
    /// Number of times that the thread was scheduled onto the core.
    pub wake_ups: u64,
}
