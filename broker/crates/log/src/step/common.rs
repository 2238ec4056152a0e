//! The part of a log that all others use: its settings, its counters, its events for the shard, its disk orders in
//! flight, and its open files.

use std::collections::{BTreeSet, VecDeque};

use corelog_base::io::disk::{DiskDone, DiskOrder, FileId, OpId};
use corelog_base::io::random::Random;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::secret::Secret;

use super::config::LogConfig;
use super::counters::LogCounters;
use super::event::{LogEvent, LogFailure, ReadId};
use super::io::Io;
use super::nonces::SegmentNonces;

/// Why a disk order was given. Decides which part of the log handles its completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Number of the commit.
    CommitWrite(u64),
    /// Number of the flush, from
    /// [`Pipeline::next_flush`](crate::write::flush::Pipeline::next_flush).
    CommitFlush(u64),
    ZeroFill,
    Prepare,
    Footer,
    Retention,
    Rewrite,
    Removal,
    Space,
    /// Sequence of the segment file, which is removed next.
    CloseSpare(u64),
    RemoveSpare,
    /// Makes the removal of a spare file durable, during an erasure.
    SyncSpareRemoval,
    Recover,
    Manifest,
    Read(ReadId),
    /// A planned read, and the number of the order within it.
    Gather(ReadId, usize),
    Repair,
    /// An order of the copy to another disk, and its read from the segment with this sequence.
    Copy,
    CopyRead(u64),
    Close,
}

/// A disk order in flight.
struct Ordered {
    op: OpId,
    purpose: Purpose,
    /// The file that is open if the order succeeds.
    opens: Option<FileId>,
}

pub struct Common {
    pub config: LogConfig,
    pub counters: LogCounters,
    pub events: VecDeque<LogEvent>,
    /// After a failure the log writes nothing more.
    pub failure: Option<LogFailure>,
    /// Free bytes of the disk at the last look.
    pub free_bytes: Option<u64>,
    pub segment_nonces: SegmentNonces,
    /// The client for which the current call reads.
    pub requester: super::Requester,
    /// Disk orders in flight. There are few, so a list is enough.
    orders: Vec<Ordered>,
    /// Follows the disk orders themselves. So a stop also closes the files of a task that it has cut short.
    open_files: BTreeSet<FileId>,
    random: Random,
}

impl Common {
    pub fn new(config: LogConfig, mut random: Random, secret: Secret) -> Self {
        Self {
            config,
            counters: LogCounters::default(),
            events: VecDeque::with_capacity(64),
            failure: None,
            free_bytes: None,
            segment_nonces: SegmentNonces::new(secret, random.next_u64()),
            requester: super::Requester::default(),
            orders: Vec::with_capacity(64),
            open_files: BTreeSet::new(),
            random,
        }
    }

    /// A random number that tells a new object in the bucket from all earlier ones. It is no secret.
    pub fn new_nonce(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// Gives an order to the disk.
    pub fn order(&mut self, io: &mut Io<'_>, purpose: Purpose, order: DiskOrder) {
        let opens = match order {
            DiskOrder::Open { file, .. } | DiskOrder::Create { file, .. } => Some(file),
            DiskOrder::Close { file } => {
                self.open_files.remove(&file);
                None
            }
            _ => None,
        };

        let op = io.disk(self.config.owner, order);
        self.orders.push(Ordered { op, purpose, opens });
    }

    /// An order is complete. Returns why it was given.
    pub fn on_order_done(&mut self, op: OpId, done: &DiskDone) -> Purpose {
        let Some(at) = self.orders.iter().position(|ordered| ordered.op == op) else {
            unreachable!("{op:?} is not an order of this log");
        };
        let Ordered { purpose, opens, .. } = self.orders.swap_remove(at);
        if !matches!(done, DiskDone::Failed(_)) {
            self.open_files.extend(opens);
        }
        purpose
    }

    /// Closes every file of the log. No order may be in flight.
    pub fn close_all_files(&mut self, io: &mut Io<'_>) {
        assert!(self.orders.is_empty());

        if is_planted(Bug::StoppedLogKeepsFile) {
            self.open_files.pop_last();
        }
        for file in std::mem::take(&mut self.open_files) {
            self.order(io, Purpose::Close, DiskOrder::Close { file });
        }
    }

    pub fn has_orders(&self) -> bool {
        !self.orders.is_empty()
    }

    pub fn has_order(&self, purpose: Purpose) -> bool {
        self.orders.iter().any(|ordered| ordered.purpose == purpose)
    }

    /// Purposes of the orders in flight.
    pub fn purposes(&self) -> impl Iterator<Item = Purpose> {
        self.orders.iter().map(|ordered| ordered.purpose)
    }

    /// An order in flight that a roll has to wait for.
    pub fn preparation(&self) -> Option<OpId> {
        let mut orders = self.orders.iter();
        orders
            .find(|ordered| matches!(ordered.purpose, Purpose::Prepare | Purpose::ZeroFill))
            .map(|ordered| ordered.op)
    }

    /// Notes the first failure, and reports it.
    pub fn fail(&mut self, failure: LogFailure) {
        if self.failure.is_none() {
            self.failure = Some(failure);
            self.counters.failures += 1;
            self.events.push_back(LogEvent::Failed(failure));
        }
    }
}
