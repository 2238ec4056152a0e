//! The disk orders of one shard that are not complete yet, and its open files.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use corelog_base::io::disk::{DirectoryId, DiskError, DiskOrder, DiskPath, FileId, OpId};
use glommio::io::{DmaBuffer, DmaFile};

use crate::commit_ring::CommitRing;
use crate::config::FlushMethod;
use crate::log_limit::LogLimit;
use crate::reclaim::Reclaimer;

/// A file that the shard has open.
pub struct OpenFile {
    pub dma: DmaFile,
    pub path: PathBuf,
    /// False once a file with `O_DSYNC` was flushed: each later write is durable when it completes. The first flush is
    /// needed for the file's allocation, and for writes of an earlier process.
    pub needs_flush: Cell<bool>,
}

impl OpenFile {
    pub fn new(dma: DmaFile, path: PathBuf) -> Self {
        Self { dma, path, needs_flush: Cell::new(true) }
    }
}

/// The queue of orders, and the open files.
pub struct Disks {
    directories: Vec<PathBuf>,
    pub flush: FlushMethod,
    /// None if the operator has turned it off, or the kernel has refused it.
    pub commit_ring: Option<Rc<CommitRing>>,
    pub files: BTreeMap<FileId, Rc<OpenFile>>,
    queue: VecDeque<(OpId, DiskOrder)>,
    idle_workers: Vec<Waker>,
    in_flight: usize,
    /// Buffer of zeros for `DiskOrder::Zero`, allocated on first use.
    pub zeros: Option<Rc<DmaBuffer>>,
    /// The last file or folder that could not be opened or read.
    pub unreadable: Option<PathBuf>,
    pub reclaimer: Reclaimer,
    failure_log: LogLimit,
}

impl Disks {
    pub fn new(
        directories: Vec<PathBuf>,
        flush: FlushMethod,
        reclaimer: Reclaimer,
        commit_ring: Option<CommitRing>,
    ) -> Self {
        Self {
            directories,
            flush,
            commit_ring: commit_ring.map(Rc::new),
            files: BTreeMap::new(),
            queue: VecDeque::new(),
            idle_workers: Vec::new(),
            in_flight: 0,
            zeros: None,
            unreadable: None,
            reclaimer,
            failure_log: LogLimit::default(),
        }
    }

    pub fn push(&mut self, op: OpId, order: DiskOrder) {
        self.queue.push_back((op, order));
        if let Some(waker) = self.idle_workers.pop() {
            waker.wake();
        }
    }

    /// Ready with the next order for a worker.
    pub fn poll_next(&mut self, cx: &Context<'_>) -> Poll<(OpId, DiskOrder)> {
        match self.queue.pop_front() {
            Some(order) => {
                self.in_flight += 1;
                Poll::Ready(order)
            }
            None => {
                if !self.idle_workers.iter().any(|waker| waker.will_wake(cx.waker())) {
                    self.idle_workers.push(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }

    pub fn finish_order(&mut self) {
        self.in_flight -= 1;
    }

    /// Logs an I/O error with its file, which the shard knows only by number. The shard handles other errors by itself.
    pub fn on_failed(&mut self, order: &DiskOrder, error: DiskError) {
        if error != DiskError::Io {
            return;
        }
        let of = |file| self.files.get(file).map(|open| open.path.clone()).unwrap_or_default();
        let (action, path) = match order {
            DiskOrder::Read { file, .. } => ("read", of(file)),
            DiskOrder::Open { place, .. } | DiskOrder::List { place } => ("open", self.path(place)),
            DiskOrder::Write { file, .. } | DiskOrder::Zero { file, .. } => ("write", of(file)),
            DiskOrder::Flush { file } | DiskOrder::Close { file } => ("flush", of(file)),
            DiskOrder::SyncFolder { place } => ("flush", self.path(place)),
            DiskOrder::Create { place, .. } | DiskOrder::MakeFolder { place } => {
                ("create", self.path(place))
            }
            DiskOrder::Rename { file, .. } => ("rename", of(file)),
            DiskOrder::Remove { place } => ("remove", self.path(place)),
            DiskOrder::Space { directory } => ("measure", self.directory(*directory)),
        };
        if let Some(left_out) = self.failure_log.pass() {
            tracing::error!(
                left_out,
                "cannot {action} {}: check the disk and the permissions",
                path.display()
            );
        }
        if matches!(order, DiskOrder::Read { .. } | DiskOrder::Open { .. } | DiskOrder::List { .. })
        {
            self.unreadable = Some(path);
        }
    }

    /// Number of orders that have started and not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Number of orders that are queued or in flight.
    pub fn orders(&self) -> usize {
        self.in_flight + self.queue.len()
    }

    /// Returns the commit ring if the caller's `own_orders` are the only orders.
    pub fn commit_ring_for(&self, own_orders: usize) -> Option<Rc<CommitRing>> {
        self.commit_ring.as_ref().filter(|_| self.orders() == own_orders).cloned()
    }

    /// Drops the orders that have not started, and wakes the idle workers so that they end.
    pub fn clear_queue(&mut self) {
        self.queue.clear();
        for waker in self.idle_workers.drain(..) {
            waker.wake();
        }
    }

    pub fn directory(&self, id: DirectoryId) -> PathBuf {
        self.directories[usize::from(id.0)].clone()
    }

    pub fn path(&self, place: &DiskPath) -> PathBuf {
        self.directories[usize::from(place.directory.0)].join(&*place.path)
    }
}
