//! One shard's outstanding disk requests and open files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use corelog_base::io::disk::{DirectoryId, DiskPath, DiskRequest, FileId, OpId};
use corelog_base::io::time::Monotonic;
use corelog_base::log_limit::OncePerSecond;
use corelog_data_directory::directories::Directories;

use super::devices::{Devices, is_in_journal_folder};
use super::file_watch::NamedFile;
use super::open_file::OpenFile;
use super::pacing::Pacing;
use super::reclaim::Reclaimer;
use crate::executor::clock;

/// Each path check covers the recently written files plus this many others. At this rate, 10,000 files are checked
/// within two minutes.
const FILES_PER_CHECK: usize = 256;

/// The request queue and the open files.
pub struct Disks {
    directories: Directories,
    pub devices: Devices,
    pub files: BTreeMap<FileId, Rc<OpenFile>>,
    /// The files that have a descriptor. Beyond `descriptors_max` of them, idle files lose theirs in round-robin order.
    with_descriptor: BTreeSet<FileId>,
    descriptors_max: usize,
    last_closed: FileId,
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
    pub fn new(
        directories: Directories,
        devices: Devices,
        reclaimer: Reclaimer,
        descriptors_max: usize,
    ) -> Self {
        Self {
            directories,
            files: BTreeMap::new(),
            with_descriptor: BTreeSet::new(),
            descriptors_max,
            last_closed: FileId(0),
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
    /// number.
    pub fn on_failed(&mut self, request: &DiskRequest, error: &io::Error) {
        let of =
            |file| self.files.get(file).map(|open| open.path.borrow().clone()).unwrap_or_default();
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
                "cannot {action} {} ({error}): check the disk and the permissions",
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

    /// Called when a file has got a descriptor.
    pub fn on_descriptor(&mut self, file: FileId) {
        self.close_descriptors_above(self.descriptors_max - 1);
        self.with_descriptor.insert(file);
    }

    /// Called when the process has no descriptor left.
    pub fn on_no_descriptor(&mut self, error: &io::Error) {
        self.close_descriptors_above(0);
        if let Some(left_out) = self.failure_log.pass(clock::monotonic()) {
            tracing::warn!(
                left_out,
                "a disk request waits ({error}): raise the open file limit (`LimitNOFILE`, `ulimit -n`)"
            );
        }
    }

    /// Closes only descriptors that can be replaced: of a clean file that is at its path, and that no request is using.
    fn close_descriptors_above(&mut self, count: usize) {
        while self.with_descriptor.len() > count {
            let later =
                self.with_descriptor.range((Bound::Excluded(self.last_closed), Bound::Unbounded));
            let idle = later.chain(self.with_descriptor.range(..=self.last_closed)).find(|id| {
                let open = &self.files[*id];
                Rc::strong_count(open) == 1 && open.is_clean() && self.named.contains_key(*id)
            });
            let Some(&id) = idle else { return };
            self.files[&id].descriptor.take();
            self.with_descriptor.remove(&id);
            self.last_closed = id;
        }
    }

    /// Called when the shard closes a file.
    pub fn remove(&mut self, file: FileId) -> Option<Rc<OpenFile>> {
        self.named.remove(&file);
        self.with_descriptor.remove(&file);
        self.files.remove(&file)
    }

    /// Called when the shard exits.
    pub fn close_all(&mut self) {
        self.with_descriptor.clear();
        self.files.clear();
    }

    /// Called when an open file has been given this path.
    pub fn on_named(&mut self, file: FileId, disk_path: &DiskPath, bytes: u64) {
        let Some(open) = self.files.get(&file) else { return };
        let (path, inode) = (open.path.borrow().clone(), open.inode);
        let (directory, is_journal) = (disk_path.directory, is_in_journal_folder(disk_path));
        self.named.insert(file, NamedFile { path, directory, inode, bytes, is_journal });
    }

    /// Called before the shard renames this file. Returns the file's size.
    pub fn forget_name(&mut self, file: FileId) -> u64 {
        self.named.remove(&file).map_or(0, |named| named.bytes)
    }

    /// Called before the shard removes or replaces the file at this path. Returns the open files that were there.
    pub fn forget_path(&mut self, path: &Path) -> Vec<FileId> {
        let forgotten =
            self.named.extract_if(.., |_, named| named.path.as_os_str() == path.as_os_str());
        forgotten.map(|(id, _)| id).collect()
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
