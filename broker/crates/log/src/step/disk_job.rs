//! Runs a job: an `async` function that issues a sequence of disk requests.
//!
//! There is no runtime. The job's owner polls the future once when the job starts, and once for each completed request,
//! all within the shard's step. A job is therefore as deterministic as a hand-written state machine.
//!
//! A future cannot borrow the log or the memory pool across steps, so a job owns its inputs and copies the bytes that
//! it reads and writes. That suits background work.
//! The produce, fetch and replication paths do not use jobs for their records.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;

use corelog_base::io::disk::{
    DirectoryId, DiskDone, DiskError, DiskPath, DiskRequest, FileId, ListedFile,
};
use corelog_base::io::memory::{Memory, Piece};
use corelog_remote_log::Job;

use super::{Common, Io, LogFailure, OpIds, Purpose};

type Result<T, E = DiskError> = std::result::Result<T, E>;

/// A job's access to the disk. Each method submits one [`DiskRequest`] and waits for its completion. A job may have
/// only one request in flight.
#[derive(Clone, Debug)]
pub struct Disk {
    owner: u16,
    mailbox: Rc<RefCell<Mailbox>>,
}

#[derive(Debug, Default)]
struct Mailbox {
    call: Option<Call>,
    /// The result of the call. For a read, this includes the bytes.
    reply: Option<(DiskDone, Vec<u8>)>,
    /// The shard's id counter, which the job borrows while it is polled.
    ops: OpIds,
}

/// A request that the job is waiting for. Reads and writes get their slot when they are submitted.
#[derive(Debug)]
enum Call {
    Request(DiskRequest),
    Read { file: FileId, position: u64, len: u64 },
    Write { file: FileId, position: u64, bytes: Vec<u8> },
}

impl Disk {
    /// Returns the file and its size in bytes.
    pub async fn open(&self, path: DiskPath) -> Result<(FileId, u64)> {
        let file = self.next_file();
        match self.run(DiskRequest::Open { file, path }).await? {
            DiskDone::Opened { bytes } => Ok((file, bytes)),
            _ => Err(DiskError::Io),
        }
    }

    pub async fn create(&self, path: DiskPath, bytes: u64) -> Result<FileId> {
        let file = self.next_file();
        self.run(DiskRequest::Create { file, path, bytes }).await.and(Ok(file))
    }

    /// Creates an empty file in `folder`, in place of any earlier file at `path`. Creates the folder too. Returns `None`
    /// if disk space or file descriptors are short, which calls for a later attempt.
    pub async fn replace(
        &self,
        folder: DiskPath,
        path: DiskPath,
        bytes: u64,
    ) -> Result<Option<FileId>> {
        let created = async {
            self.make_folder(folder).await?;
            self.remove(path.clone()).await?;
            self.create(path, bytes).await
        };
        match created.await {
            Err(DiskError::Full | DiskError::Resources) => Ok(None),
            created => created.map(Some),
        }
    }

    /// Reads `len` bytes. Tries up to `attempts` times, because a read error may be transient.
    pub async fn read(&self, file: FileId, at: u64, len: u64, attempts: u8) -> Result<Vec<u8>> {
        for _ in 0..attempts {
            if let Ok((_, bytes)) = self.call(Call::Read { file, position: at, len }).await {
                return Ok(bytes);
            }
        }
        Err(DiskError::Io)
    }

    pub async fn write(&self, file: FileId, position: u64, bytes: Vec<u8>) -> Result<()> {
        self.call(Call::Write { file, position, bytes }).await.map(drop)
    }

    pub async fn fsync(&self, file: FileId) -> Result<()> {
        self.run(DiskRequest::Flush { file }).await.map(drop)
    }

    pub async fn rename(&self, file: FileId, to: DiskPath) -> Result<()> {
        self.run(DiskRequest::Rename { file, to }).await.map(drop)
    }

    /// Errors are ignored, because anything that has to be durable is fsynced before its file is closed.
    pub async fn close(&self, file: FileId) {
        _ = self.run(DiskRequest::Close { file }).await;
    }

    pub async fn remove(&self, path: DiskPath) -> Result<()> {
        self.run(DiskRequest::Remove { path }).await.map(drop)
    }

    pub async fn make_folder(&self, path: DiskPath) -> Result<()> {
        self.run(DiskRequest::MakeFolder { path }).await.map(drop)
    }

    pub async fn sync_folder(&self, path: DiskPath) -> Result<()> {
        self.run(DiskRequest::SyncFolder { path }).await.map(drop)
    }

    pub async fn list(&self, path: DiskPath) -> Result<Vec<ListedFile>> {
        match self.run(DiskRequest::List { path }).await? {
            DiskDone::Listed { files } => Ok(files),
            _ => Err(DiskError::Io),
        }
    }

    pub async fn free_bytes(&self, directory: DirectoryId) -> Result<u64> {
        match self.run(DiskRequest::Space { directory }).await? {
            DiskDone::Space { free_bytes } => Ok(free_bytes),
            _ => Err(DiskError::Io),
        }
    }

    /// Submits any request. A write of a pool slot must be the job's first request, because the slot would leak if the
    /// job ended before submitting it.
    pub async fn run(&self, request: DiskRequest) -> Result<DiskDone> {
        self.call(Call::Request(request)).await.map(|(done, _)| done)
    }

    fn next_file(&self) -> FileId {
        self.mailbox.borrow_mut().ops.next_file(self.owner)
    }

    async fn call(&self, call: Call) -> Result<(DiskDone, Vec<u8>)> {
        let earlier = self.mailbox.borrow_mut().call.replace(call);
        assert!(earlier.is_none(), "one request at a time");

        let reply = || self.mailbox.borrow_mut().reply.take();
        match poll_fn(|_| reply().map_or(Poll::Pending, Poll::Ready)).await {
            (DiskDone::Failed(error), _) => Err(error),
            reply => Ok(reply),
        }
    }
}

/// A running sequence of disk requests with the result `T`. Its owner must pass each completion to [`Self::on_done`], or
/// else cancel the job.
#[derive(Debug)]
pub struct DiskJob<T> {
    disk: Disk,
    future: Job<T>,
    /// The buffer for the read in flight.
    read: Option<Piece>,
}

enum Progress<T> {
    Request(DiskRequest),
    Done(T),
}

impl<T> DiskJob<T> {
    /// Starts `work`, which must submit at least one request. `owner` is put into the request ids (see [`OpIds`]).
    pub fn start(io: &mut Io<'_>, owner: u16, work: impl AsyncFnOnce(Disk) -> T + 'static) -> Self {
        let (job, request) = Self::new(io, Disk { owner, mailbox: Rc::default() }, work);
        io.disk(owner, request);
        job
    }

    /// Called when the request in flight completes. Submits the next one, or returns the job's result.
    pub fn on_done(&mut self, io: &mut Io<'_>, done: DiskDone) -> Option<T> {
        self.reply(io.memory, done);
        match self.poll(io) {
            Progress::Request(request) => _ = io.disk(self.disk.owner, request),
            Progress::Done(result) => return Some(result),
        }
        None
    }

    /// Stops the job and releases its buffer, but does not close its files. The request in flight must have completed.
    pub fn cancel(mut self, memory: &mut dyn Memory) {
        self.reply(memory, DiskDone::Failed(DiskError::Io));
    }

    fn new(
        io: &mut Io<'_>,
        disk: Disk,
        work: impl AsyncFnOnce(Disk) -> T + 'static,
    ) -> (Self, DiskRequest) {
        // A canceled job may have left its last reply behind.
        disk.mailbox.borrow_mut().reply = None;
        let for_work = disk.clone();
        let future = Job::new(async move { work(for_work).await });
        let mut job = Self { disk, future, read: None };
        let Progress::Request(request) = job.poll(io) else { unreachable!("a job uses the disk") };
        (job, request)
    }

    fn reply(&mut self, memory: &mut dyn Memory, done: DiskDone) {
        let mut bytes = Vec::new();
        if let Some(piece) = self.read.take() {
            if done == DiskDone::Done {
                bytes.extend_from_slice(memory.piece(piece));
            }
            memory.release(piece.slot);
        }
        self.disk.mailbox.borrow_mut().reply = Some((done, bytes));
    }

    fn poll(&mut self, io: &mut Io<'_>) -> Progress<T> {
        std::mem::swap(io.ops, &mut self.disk.mailbox.borrow_mut().ops);
        let result = self.future.poll();
        let mut mailbox = self.disk.mailbox.borrow_mut();
        std::mem::swap(io.ops, &mut mailbox.ops);
        if let Some(result) = result {
            return Progress::Done(result);
        }

        Progress::Request(match mailbox.call.take().expect("a job waits only for the disk") {
            Call::Request(request) => request,
            Call::Read { file, position, len } => {
                let len = len as usize;
                let piece = self.read.insert(Piece::new(io.memory.allocate(len), 0, len));
                DiskRequest::Read { file, position, slot: piece.slot, len: piece.len }
            }
            Call::Write { file, position, bytes } => {
                let Piece { slot, len, .. } = io.memory.copy_in(&bytes);
                DiskRequest::Write { file, position, slot, len }
            }
        })
    }
}

/// Holds the [`DiskJob`] of one part of the log, if that part has one. An error in the job fails the log. Once the log has
/// failed, [`Self::on_done`] cancels the job, so that nothing more is written. The log closes a canceled job's files when
/// it stops.
#[derive(Debug)]
pub struct LogJob<T> {
    running: Option<(Purpose, DiskJob<Result<T, LogFailure>>)>,
    /// Reused by each job, which saves an allocation.
    mailbox: Rc<RefCell<Mailbox>>,
}

impl<T> Default for LogJob<T> {
    fn default() -> Self {
        Self { running: None, mailbox: Rc::default() }
    }
}

impl<T> LogJob<T> {
    pub fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn start(
        &mut self,
        common: &mut Common,
        io: &mut Io<'_>,
        purpose: Purpose,
        work: impl AsyncFnOnce(Disk) -> Result<T, LogFailure> + 'static,
    ) {
        assert!(!self.is_running(), "one job at a time");
        let disk = Disk { owner: common.config.owner, mailbox: Rc::clone(&self.mailbox) };
        let (job, request) = DiskJob::new(io, disk, work);
        common.request(io, purpose, request);
        self.running = Some((purpose, job));
    }

    /// Called when the request in flight completes. Returns the result if the job has succeeded.
    pub fn on_done(&mut self, common: &mut Common, io: &mut Io<'_>, done: DiskDone) -> Option<T> {
        if common.failure.is_some() {
            self.cancel(io.memory);
        }
        self.resume(common, io, done)
    }

    /// Like [`Self::on_done`], but the job continues even if the log has failed.
    pub fn resume(&mut self, common: &mut Common, io: &mut Io<'_>, done: DiskDone) -> Option<T> {
        let (purpose, mut job) = self.running.take()?;
        job.reply(io.memory, done);
        match job.poll(io) {
            Progress::Request(request) => {
                common.request(io, purpose, request);
                self.running = Some((purpose, job));
            }
            Progress::Done(Ok(result)) => return Some(result),
            Progress::Done(Err(failure)) => common.fail(failure),
        }
        None
    }

    /// See [`DiskJob::cancel`].
    pub fn cancel(&mut self, memory: &mut dyn Memory) {
        if let Some((_, job)) = self.running.take() {
            job.cancel(memory);
        }
    }
}

/// Lets a job use `?` on requests that change the disk.
impl From<DiskError> for LogFailure {
    fn from(_: DiskError) -> Self {
        Self::Write
    }
}
