//! State shared by all parts of a log: its settings, counters, events for the shard, in-flight disk requests and open
//! files.

use std::collections::{BTreeSet, VecDeque};

use corelog_base::io::disk::{DiskDone, DiskRequest, FileId, OpId};
use corelog_base::io::random::Random;
use corelog_base::planted::{Bug, is_planted};
use corelog_protocol::secret::Secret;

use super::config::LogConfig;
use super::counters::LogCounters;
use super::event::{LogEvent, LogFailure, ReadId};
use super::io::Io;
use super::nonces::SegmentNonces;

/// Why a disk request was issued. Determines which part of the log handles its completion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    /// Writes the write group that has this number.
    WriteGroupWrite(u64),
    /// The fsync with this number, which comes from
    /// [`Pipeline::next_flush`](crate::write::flush::Pipeline::next_flush).
    WriteGroupFlush(u64),
    Prepare,
    Footer,
    Retention,
    Rewrite,
    Removal,
    Space,
    /// Closes the spare file with this sequence, before the file is removed.
    CloseSpare(u64),
    RemoveSpare,
    /// Makes the removal of a spare file durable, during an erasure.
    SyncSpareRemoval,
    Recover,
    Manifest,
    Read(ReadId),
    /// One of the disk requests of a batched read, identified by its number within that read.
    BatchedRead(ReadId, usize),
    Repair,
    /// A request that is part of copying the log to another disk. `CopyRead` is a read for that copy, from the segment
    /// with the given sequence.
    Copy,
    CopyRead(u64),
    Close,
}

/// A disk request in flight.
struct InFlight {
    op: OpId,
    purpose: Purpose,
    /// The file that the request opens or creates, if any.
    opens: Option<FileId>,
}

pub struct Common {
    pub config: LogConfig,
    pub counters: LogCounters,
    pub events: VecDeque<LogEvent>,
    /// Why the log has failed, if it has. After a failure the log writes nothing more.
    pub failure: Option<LogFailure>,
    /// Free bytes on the disk at the last check.
    pub free_bytes: Option<u64>,
    pub segment_nonces: SegmentNonces,
    /// The client on whose behalf the current call reads.
    pub requester: super::Requester,
    /// Disk requests in flight. There are few, so a list is enough.
    requests: Vec<InFlight>,
    /// The log's open files. They are tracked here, based on the disk requests, so that shutdown can also close the
    /// files of an interrupted task.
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
            requests: Vec::with_capacity(64),
            open_files: BTreeSet::new(),
            random,
        }
    }

    /// A random number that distinguishes a new object in the bucket from all earlier ones. It is not a secret.
    pub fn new_nonce(&mut self) -> u64 {
        self.random.next_u64()
    }

    /// Submits a disk request.
    pub fn request(&mut self, io: &mut Io<'_>, purpose: Purpose, request: DiskRequest) {
        let opens = match request {
            DiskRequest::Open { file, .. } | DiskRequest::Create { file, .. } => Some(file),
            DiskRequest::Close { file } => {
                self.open_files.remove(&file);
                None
            }
            _ => None,
        };

        let op = io.disk(self.config.owner, request);
        self.requests.push(InFlight { op, purpose, opens });
    }

    /// Called when a request completes. Returns why it was issued.
    pub fn on_request_done(&mut self, op: OpId, done: &DiskDone) -> Purpose {
        let Some(at) = self.requests.iter().position(|in_flight| in_flight.op == op) else {
            unreachable!("{op:?} is not a request of this log");
        };
        let InFlight { purpose, opens, .. } = self.requests.swap_remove(at);
        if !matches!(done, DiskDone::Failed(_)) {
            self.open_files.extend(opens);
        }
        purpose
    }

    /// Closes all of the log's files. No request may be in flight.
    pub fn close_all_files(&mut self, io: &mut Io<'_>) {
        assert!(self.requests.is_empty());

        if is_planted(Bug::StoppedLogKeepsFile) {
            self.open_files.pop_last();
        }
        for file in std::mem::take(&mut self.open_files) {
            self.request(io, Purpose::Close, DiskRequest::Close { file });
        }
    }

    pub fn has_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    pub fn has_request(&self, purpose: Purpose) -> bool {
        self.requests.iter().any(|in_flight| in_flight.purpose == purpose)
    }

    /// Purposes of the requests in flight.
    pub fn purposes(&self) -> impl Iterator<Item = Purpose> {
        self.requests.iter().map(|in_flight| in_flight.purpose)
    }

    /// The oldest in-flight request that prepares a segment or stores a write group.
    pub fn oldest_write_request(&self) -> Option<OpId> {
        let is_write = |purpose| {
            matches!(
                purpose,
                Purpose::Prepare | Purpose::WriteGroupWrite(_) | Purpose::WriteGroupFlush(_)
            )
        };
        self.requests
            .iter()
            .filter(|in_flight| is_write(in_flight.purpose))
            .map(|in_flight| in_flight.op)
            .min()
    }

    /// Records the first failure, and reports it.
    pub fn fail(&mut self, failure: LogFailure) {
        if self.failure.is_none() {
            self.failure = Some(failure);
            self.counters.failures += 1;
            self.events.push_back(LogEvent::Failed(failure));
        }
    }
}
