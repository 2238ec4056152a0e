//! Runs one lane's log without a broker, using blocking file I/O. The log recovers and appends just as a single-replica
//! lane does at startup, so `corelogd recover` does not need its own code for writing the log format.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest, FileId, ListedFile, OpId};
use corelog_base::io::memory::{Memory, Piece};
use corelog_base::io::random::Random;
use corelog_base::io::time::{Monotonic, Nanos, Now, Wall};
use corelog_log::{
    AppendError, Body, Io, Log, LogConfig, LogEvent, LogFailure, NewEntry, OpIds, PartitionBounds,
    Read, Retention,
};
use corelog_protocol::entry::{Entries, EntryHeader, EntryKind};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::secret::Secret;
use corelog_restore::{HeapMemory, NewBatch};

use crate::broker::random_u128;
use crate::disk::identity;

const READ_BYTES: u32 = 1 << 20;
/// If the log waits this long with no request outstanding, it is considered stuck. The log's clock advances only during
/// such waits.
const WAIT_MAX: Nanos = Nanos::from_secs(60);

#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    #[error("it has lost a file, which `corelogd inspect` names")]
    LostFile,
    #[error("its files are unreadable")]
    Unreadable,
    #[error("its disk is full, or cannot be written")]
    Unwritable,
}

pub struct OfflineLog {
    log: Log,
    now: Now,
    memory: HeapMemory,
    requests: VecDeque<(OpId, DiskRequest)>,
    ops: OpIds,
    directory: PathBuf,
    files: BTreeMap<FileId, (File, PathBuf)>,
}

impl OfflineLog {
    /// Recovers the log. No records are removed while the log is open.
    pub fn open(directory: &Path, config: LogConfig, wall: Wall) -> Result<Self, OfflineError> {
        let mut own = Self {
            log: Log::new(
                config,
                Random::new(random_u128() as u64),
                Secret::new(corelog_keys::random_bytes()),
            ),
            now: Now { monotonic: Monotonic(0), wall },
            memory: HeapMemory::default(),
            requests: VecDeque::new(),
            ops: OpIds::default(),
            directory: directory.to_owned(),
            files: BTreeMap::new(),
        };
        own.log.pause_cleaning(true);
        own.log.hold_own_appends(true);
        own.call(Log::start);
        while !matches!(own.next_event()?, LogEvent::Recovered(_)) {}
        Ok(own)
    }

    /// Adds the partition if the log lacks it. Returns `None` if the log knows that the partition was deleted.
    pub fn open_partition(&mut self, partition: PartitionId) -> Option<PartitionBounds> {
        self.log.open_partition(partition, Retention::default());
        self.log.partition(partition)
    }

    /// Visits a partition's intact batches. The partition must have no batches in the bucket.
    pub fn replay(
        &mut self,
        partition: PartitionId,
        mut visit: impl FnMut(&EntryHeader, &[u8]),
    ) -> Result<(), OfflineError> {
        let bounds = self.log.partition(partition).unwrap_or_default();
        let mut next = bounds.log_start;
        while next < bounds.next_offset {
            let from = next;
            let (answer, pieces) = self.read(partition, from)?;
            if let Read::Corrupt { to, .. } | Read::MarkedLost { to, .. } = answer {
                next = to;
            }
            for piece in pieces {
                for (header, body) in Entries::new(self.memory.piece(piece)).map_while(Result::ok) {
                    visit(&header, body);
                    next = header.next_offset();
                }
                self.memory.release(piece.slot);
            }
            if next <= from {
                return Err(OfflineError::Unreadable);
            }
        }
        Ok(())
    }

    fn read(
        &mut self,
        partition: PartitionId,
        from: Offset,
    ) -> Result<(Read, Vec<Piece>), OfflineError> {
        let mut pieces = Vec::new();
        let answer =
            self.call(|log, io| log.read(io, (partition, 0), from, READ_BYTES, &mut pieces));
        if !matches!(answer, Read::Waiting(_)) {
            return Ok((answer, pieces));
        }
        loop {
            if let LogEvent::ReadDone { answer, pieces, .. } = self.next_event()? {
                return Ok((answer, pieces));
            }
        }
    }

    /// Appends the batches, makes them durable, and closes the files.
    pub fn finish(mut self, batches: &[NewBatch]) -> Result<(), OfflineError> {
        for batch in batches {
            self.append(batch)?;
        }
        self.call(Log::stop);
        while !matches!(self.next_event()?, LogEvent::Stopped) {}
        Ok(())
    }

    pub fn append(&mut self, batch: &NewBatch) -> Result<(), OfflineError> {
        self.open_partition(batch.partition);
        let entry = NewEntry {
            kind: EntryKind::Batch.to_wire(),
            partition: batch.partition,
            partition_at: 0,
            record_count: batch.offsets,
            body: Body::Bytes(&batch.body),
            crc_checked: false,
            producer: None,
            awaited: true,
        };
        loop {
            match self.call(|log, io| log.append(io, entry)) {
                // The lane may know of a deletion that the surviving metadata lacks.
                Ok(_) | Err(AppendError::UnknownPartition) => return Ok(()),
                Err(AppendError::Busy) => _ = self.next_event()?,
                Err(_) => return Err(OfflineError::Unwritable),
            }
        }
    }

    fn call<T>(&mut self, call: impl FnOnce(&mut Log, &mut Io<'_>) -> T) -> T {
        let Self { log, now, memory, requests, ops, .. } = self;
        call(log, &mut Io { now: *now, memory, disk_queue: requests, ops })
    }

    /// Executes the log's I/O requests until it produces an event.
    fn next_event(&mut self) -> Result<LogEvent, OfflineError> {
        let deadline = self.now.monotonic + WAIT_MAX;
        loop {
            match self.log.poll_event() {
                Some(LogEvent::Failed(LogFailure::LostFile)) => return Err(OfflineError::LostFile),
                Some(LogEvent::Failed(LogFailure::Recovery | LogFailure::NewerFormat)) => {
                    return Err(OfflineError::Unreadable);
                }
                Some(LogEvent::Failed(_)) => return Err(OfflineError::Unwritable),
                Some(event) => return Ok(event),
                None => {}
            }

            if let Some((op, request)) = self.requests.pop_front() {
                let done = self.execute(request).unwrap_or_else(|error| failure_of(&error));
                self.call(|log, io| log.on_disk(io, op, done));
            } else if self.log.wants_turn() {
                self.call(Log::on_turn);
            } else if self.now.monotonic < deadline {
                self.now.monotonic = self.now.monotonic + Nanos::from_millis(1);
                self.now.wall.0 += 1;
                self.call(Log::on_wake);
            } else {
                return Err(OfflineError::Unwritable);
            }
        }
    }

    fn execute(&mut self, request: DiskRequest) -> io::Result<DiskDone> {
        let Self { directory, files, memory, .. } = self;
        let mut options = File::options();
        options.read(true).write(true).mode(identity::FILE_MODE);
        let open = |id| files.get(&id).map(|(file, _)| file).ok_or(io::ErrorKind::InvalidInput);

        match request {
            DiskRequest::MakeFolder { path: disk_path } => {
                let path = directory.join(&*disk_path.relative);
                identity::make_private_folder(&path)?;
                for folder in path.ancestors().take_while(|folder| folder.starts_with(&directory)) {
                    File::open(folder)?.sync_all()?;
                }
            }
            DiskRequest::List { path: disk_path } => {
                return list(&directory.join(&*disk_path.relative));
            }
            DiskRequest::Open { file, path: disk_path } => {
                let path = directory.join(&*disk_path.relative);
                let opened = options.open(&path)?;
                let bytes = opened.metadata()?.len();
                files.insert(file, (opened, path));
                return Ok(DiskDone::Opened { bytes });
            }
            DiskRequest::Create { file, path: disk_path, bytes } => {
                let path = directory.join(&*disk_path.relative);
                let mut created = options.create_new(true).open(&path)?;
                // The broker may reuse the file, and assumes that the file's space is already allocated.
                io::copy(&mut io::Read::take(io::repeat(0), bytes), &mut created)?;
                files.insert(file, (created, path));
            }
            DiskRequest::Read { file, position, slot, len } => {
                open(file)?.read_exact_at(&mut memory.bytes_mut(slot)[..len as usize], position)?;
            }
            DiskRequest::Write { file, position, slot, len } => {
                let written =
                    open(file)?.write_all_at(&memory.bytes(slot)[..len as usize], position);
                memory.release(slot);
                written?;
            }
            DiskRequest::Zero { file, position, len } => {
                open(file)?.write_all_at(&vec![0; len as usize], position)?;
            }
            DiskRequest::Flush { file } => open(file)?.sync_data()?,
            DiskRequest::SyncFolder { path: disk_path } => {
                File::open(directory.join(&*disk_path.relative))?.sync_all()?
            }
            DiskRequest::Rename { file, to } => {
                let (_, path) = files.get_mut(&file).ok_or(io::ErrorKind::InvalidInput)?;
                let new = directory.join(&*to.relative);
                fs::rename(&path, &new)?;
                *path = new;
            }
            DiskRequest::Close { file } => _ = files.remove(&file),
            DiskRequest::Remove { path: disk_path } => {
                match fs::remove_file(directory.join(&*disk_path.relative)) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    removed => removed?,
                }
            }
            DiskRequest::Space { .. } => {
                return Ok(DiskDone::Space {
                    free_bytes: corelog_tuning::free_bytes(directory).unwrap_or(0),
                });
            }
        }
        Ok(DiskDone::Done)
    }
}

fn list(folder: &Path) -> io::Result<DiskDone> {
    let mut files = Vec::new();
    if folder.try_exists()? {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into();
            files.push(ListedFile { name, bytes: entry.metadata()?.len() });
        }
    }
    files.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(DiskDone::Listed { files })
}

fn failure_of(error: &io::Error) -> DiskDone {
    DiskDone::Failed(match error.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => DiskError::Full,
        io::ErrorKind::NotFound => DiskError::Missing,
        io::ErrorKind::AlreadyExists => DiskError::Exists,
        _ => DiskError::Io,
    })
}
