//! One shard's outstanding disk requests and open files.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use corelog_base::io::disk::{DirectoryId, DiskError, DiskPath, DiskRequest, FileId, OpId};
use corelog_base::io::time::Monotonic;
use corelog_base::log_limit::OncePerSecond;
use corelog_runtime::DirectFile;

use super::devices::{Devices, is_in_journal_folder};
use super::directories::Directories;
use super::file_watch::NamedFile;
use super::pacing::{PacedFile, Pacing};
use super::reclaim::Reclaimer;
use crate::executor::clock;

/// Each path check covers the recently written files plus this many others. At this rate, 10,000 files are checked
/// within two minutes.
const FILES_PER_CHECK: usize = 256;

/// A file that the shard has open.
pub struct OpenFile {
    pub direct: DirectFile,
    pub path: PathBuf,
    /// Whether an fsync is needed. For a file opened with `O_DSYNC`, this becomes false after the first fsync, because
    /// each later write is durable when it completes. The first fsync is still needed, to persist the file's allocation
    /// and any writes by an earlier process.
    pub needs_flush: Cell<bool>,
    /// Whether the file was written since the last path check.
    pub was_written: Cell<bool>,
    pub paced: PacedFile,
}

impl OpenFile {
    pub fn new(direct: DirectFile, path: PathBuf, paced: PacedFile) -> Self {
        Self { direct, path, needs_flush: Cell::new(true), was_written: Cell::new(false), paced }
    }
}

/// The request queue and the open files.
pub struct Disks {
    directories: Directories,
    pub devices: Devices,
    pub files: BTreeMap<FileId, Rc<OpenFile>>,
    /// The open files that should currently be at their paths. A file is not listed while the shard is renaming or
    /// replacing it.
    named: BTreeMap<FileId, NamedFile>,
    /// Where the next path check resumes.
    next_checked: FileId,
    queue: VecDeque<(OpId, DiskRequest)>,
    pacing: Pacing,
    idle_workers: Vec<Waker>,
    in_flight: usize,
    /// The last file or folder that could not be opened or read.
    pub unreadable: Option<PathBuf>,
    pub reclaimer: Reclaimer,
    failure_log: OncePerSecond,
}

impl Disks {
    pub fn new(directories: Directories, devices: Devices, reclaimer: Reclaimer) -> Self {
        Self {
            directories,
            files: BTreeMap::new(),
            named: BTreeMap::new(),
            next_checked: FileId(0),
            queue: VecDeque::new(),
            pacing: Pacing::new(&devices),
            devices,
            idle_workers: Vec::new(),
            in_flight: 0,
            unreadable: None,
            reclaimer,
            failure_log: OncePerSecond::default(),
        }
    }

    pub fn push(&mut self, now: Monotonic, op: OpId, request: DiskRequest) {
        let open = match &request {
            DiskRequest::Read { file, .. }
            | DiskRequest::Write { file, .. }
            | DiskRequest::Flush { file } => self.files.get(file),
            _ => None,
        };
        let Some(open) = open else { return self.enqueue(op, request) };
        match self.pacing.admit(now, &open.paced, op, request) {
            Some(request) => self.enqueue(op, request),
            None => self.enqueue_paced(now),
        }
    }

    fn enqueue_paced(&mut self, now: Monotonic) {
        while let Some((op, request)) = self.pacing.next_request(now) {
            self.enqueue(op, request);
        }
    }

    fn enqueue(&mut self, op: OpId, request: DiskRequest) {
        self.queue.push_back((op, request));
        if let Some(waker) = self.idle_workers.pop() {
            waker.wake();
        }
    }

    /// Polls for the next request that a worker should execute.
    pub fn poll_next(&mut self, cx: &Context<'_>) -> Poll<(OpId, DiskRequest)> {
        match self.queue.pop_front() {
            Some(request) => {
                self.in_flight += 1;
                Poll::Ready(request)
            }
            None => {
                if !self.idle_workers.iter().any(|waker| waker.will_wake(cx.waker())) {
                    self.idle_workers.push(cx.waker().clone());
                }
                Poll::Pending
            }
        }
    }

    /// Called when a request completes. Returns the result of [`Pacing::on_done`].
    pub fn finish_request(&mut self, now: Monotonic, op: OpId) -> Option<(DirectoryId, Monotonic)> {
        self.in_flight -= 1;
        let paced = self.pacing.on_done(now, op);
        self.enqueue_paced(now);
        paced
    }

    /// Logs an I/O error together with the affected file. The shard cannot do this, because it knows files only by
    /// number. The shard handles other errors by itself.
    pub fn on_failed(&mut self, request: &DiskRequest, error: DiskError) {
        if error != DiskError::Io {
            return;
        }
        let of = |file| self.files.get(file).map(|open| open.path.clone()).unwrap_or_default();
        let (action, path) = match request {
            DiskRequest::Read { file, .. } => ("read", of(file)),
            DiskRequest::Open { path: disk_path, .. } | DiskRequest::List { path: disk_path } => {
                ("open", self.path(disk_path))
            }
            DiskRequest::Write { file, .. } => ("write", of(file)),
            DiskRequest::Flush { file } | DiskRequest::Close { file } => ("flush", of(file)),
            DiskRequest::SyncFolder { path: disk_path } => ("flush", self.path(disk_path)),
            DiskRequest::Create { path: disk_path, .. }
            | DiskRequest::MakeFolder { path: disk_path } => ("create", self.path(disk_path)),
            DiskRequest::Rename { file, .. } => ("rename", of(file)),
            DiskRequest::Remove { path: disk_path } => ("remove", self.path(disk_path)),
            DiskRequest::Space { directory } => ("measure", self.directory(*directory)),
        };
        if let Some(left_out) = self.failure_log.pass(clock::monotonic()) {
            tracing::error!(
                left_out,
                "cannot {action} {}: check the disk and the permissions",
                path.display()
            );
        }
        if matches!(
            request,
            DiskRequest::Read { .. } | DiskRequest::Open { .. } | DiskRequest::List { .. }
        ) {
            self.unreadable = Some(path);
        }
    }

    /// Called when an open file has been given this path.
    pub fn on_named(&mut self, file: FileId, disk_path: &DiskPath, bytes: u64) {
        let Some(open) = self.files.get(&file) else { return };
        let (path, inode) = (open.path.clone(), open.direct.inode());
        let (directory, is_journal) = (disk_path.directory, is_in_journal_folder(disk_path));
        self.named.insert(file, NamedFile { path, directory, inode, bytes, is_journal });
    }

    /// Called before the shard closes or renames this file. Returns the file's size.
    pub fn forget_name(&mut self, file: FileId) -> u64 {
        self.named.remove(&file).map_or(0, |named| named.bytes)
    }

    /// Called before the shard removes or replaces the file at this path.
    pub fn forget_path(&mut self, path: &Path) {
        self.named.retain(|_, named| named.path.as_os_str() != path.as_os_str());
    }

    /// Returns the files written since the last call, plus the next [`FILES_PER_CHECK`] files in round-robin order.
    pub fn files_to_check(&mut self) -> Vec<(FileId, NamedFile)> {
        let mut in_turn = self.named.range(self.next_checked..).map(|(id, _)| *id);
        let mut ids: Vec<FileId> = in_turn.by_ref().take(FILES_PER_CHECK).collect();
        self.next_checked = in_turn.next().unwrap_or(FileId(0));
        ids.extend(
            self.files.iter().filter(|(_, open)| open.was_written.take()).map(|(id, _)| *id),
        );
        ids.into_iter().filter_map(|id| Some((id, self.named.get(&id)?.clone()))).collect()
    }

    /// Called when a check did not find this file. If the file should still be at that path, logs the loss once and
    /// returns true.
    pub fn confirm_loss(&mut self, id: FileId, missed: &NamedFile) -> bool {
        let is_lost = self.named.get(&id) == Some(missed);
        if is_lost {
            missed.log_loss();
            // A lost journal does not fail its directory, so keep watching the directory's other files in that case.
            self.named.retain(|_, named| match missed.is_journal {
                true => named != missed,
                false => named.directory != missed.directory,
            });
        }
        is_lost
    }

    /// The number of requests that have started but not completed.
    pub fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Drops the requests that have not started, and wakes the idle workers so that they exit.
    pub fn clear_queue(&mut self) {
        self.queue.clear();
        self.pacing.clear();
        for waker in self.idle_workers.drain(..) {
            waker.wake();
        }
    }

    pub fn directory(&self, id: DirectoryId) -> PathBuf {
        self.directories.path(id).to_owned()
    }

    pub fn path(&self, disk_path: &DiskPath) -> PathBuf {
        self.directories.path(disk_path.directory).join(&*disk_path.relative)
    }
}
