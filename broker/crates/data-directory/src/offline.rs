//! Executes disk requests with blocking file I/O, for the tools that work on a stopped broker's data directory.

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use corelog_base::io::disk::{DiskDone, DiskError, DiskRequest, FileId, ListedFile};
use corelog_base::io::memory::Memory;
use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_base::limits::BLOCK_BYTES;
use corelog_log::{Disk, DiskJob, Io, OpIds, ReplayConfig, ReplayError, replay};
use corelog_restore::HeapMemory;

use super::identity;

/// A data directory and the files that a log has opened in it.
pub struct OfflineDisk {
    directory: PathBuf,
    files: BTreeMap<FileId, LogFile>,
    /// If set, the directory stays unchanged, and the writes are collected here.
    overlay: Option<Overlay>,
}

/// A lane can have more segments than the process may open files, so a file is opened for each request.
struct LogFile {
    path: PathBuf,
    inode: u64,
    /// The descriptor of the writes since the last fsync. Only that one is certain to report their failure.
    unsynced: Option<File>,
}

impl LogFile {
    fn open(&self, options: &OpenOptions) -> io::Result<File> {
        let file = options.open(&self.path)?;
        if file.metadata()?.ino() == self.inode {
            Ok(file)
        } else {
            Err(io::ErrorKind::NotFound.into())
        }
    }

    fn take_writer(&mut self, options: &OpenOptions) -> io::Result<File> {
        self.unsynced.take().map_or_else(|| self.open(options), Ok)
    }
}

/// The blocks that a replay of the redo journals would write, by file.
pub type Overlay = BTreeMap<PathBuf, ChangedBlocks>;

/// Replacements for some blocks of a file, by position.
#[derive(Clone, Default, Debug)]
pub struct ChangedBlocks(BTreeMap<u64, Vec<u8>>);

impl ChangedBlocks {
    /// Reads from the file as if the blocks had been written.
    pub fn read(&self, file: &File, target: &mut [u8], position: u64) -> io::Result<()> {
        file.read_exact_at(target, position)?;
        let end = position + target.len() as u64;
        for (at, block) in self.0.range(position - position % BLOCK_BYTES as u64..end) {
            let (from, to) = (position.max(*at), end.min(at + BLOCK_BYTES as u64));
            let source = &block[(from - at) as usize..(to - at) as usize];
            target[(from - position) as usize..][..source.len()].copy_from_slice(source);
        }
        Ok(())
    }
}

impl OfflineDisk {
    pub fn new(directory: &Path) -> Self {
        Self { directory: directory.to_owned(), files: BTreeMap::new(), overlay: None }
    }

    /// Returns what a replay of the directory's redo journals would write, without changing the directory.
    pub fn preview_replay(directory: &Path, config: ReplayConfig) -> Result<Overlay, ReplayError> {
        let mut disk = Self { overlay: Some(Overlay::new()), ..Self::new(directory) };
        disk.replay(config)?;
        Ok(disk.overlay.unwrap_or_default())
    }

    /// Replays and removes the directory's redo journals, as a starting broker does.
    pub fn replay(&mut self, config: ReplayConfig) -> Result<(), ReplayError> {
        let (mut memory, mut requests, mut ops) =
            (HeapMemory::default(), VecDeque::new(), OpIds::default());
        let now = Now { monotonic: Monotonic(0), wall: Wall(0) };
        let io = &mut Io { now, memory: &mut memory, disk_queue: &mut requests, ops: &mut ops };
        let mut job = DiskJob::start(io, 0, async move |disk: Disk| replay(&disk, config).await);
        loop {
            let (_, request) = requests.pop_front().expect("an unfinished job waits for a request");
            let done = self.execute(request, &mut memory);
            let io = &mut Io { now, memory: &mut memory, disk_queue: &mut requests, ops: &mut ops };
            if let Some(result) = job.on_done(io, done) {
                return result.map(drop);
            }
        }
    }

    pub fn execute(&mut self, request: DiskRequest, memory: &mut HeapMemory) -> DiskDone {
        self.try_execute(request, memory).unwrap_or_else(|error| failure_of(&error))
    }

    fn try_execute(
        &mut self,
        request: DiskRequest,
        memory: &mut HeapMemory,
    ) -> io::Result<DiskDone> {
        let Self { directory, files, overlay } = self;
        let mut options = File::options();
        options.read(true).write(overlay.is_none()).mode(identity::FILE_MODE);
        let unknown = io::ErrorKind::InvalidInput;

        match request {
            // A replay reads each block before it writes that block, so its reads need not see the overlay.
            DiskRequest::Write { file, position, slot, len } if overlay.is_some() => {
                let LogFile { path, .. } = files.get(&file).ok_or(unknown)?;
                let changed = overlay.get_or_insert_default().entry(path.clone()).or_default();
                let blocks =
                    memory.bytes(slot)[..len as usize].chunks(BLOCK_BYTES).map(<[u8]>::to_vec);
                changed.0.extend((position..).step_by(BLOCK_BYTES).zip(blocks));
                memory.release(slot);
            }
            DiskRequest::Flush { .. }
            | DiskRequest::SyncFolder { .. }
            | DiskRequest::Remove { .. }
                if overlay.is_some() => {}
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
                let found = options.open(&path)?.metadata()?;
                files.insert(file, LogFile { path, inode: found.ino(), unsynced: None });
                return Ok(DiskDone::Opened { bytes: found.len() });
            }
            DiskRequest::Create { file, path: disk_path, bytes } => {
                let path = directory.join(&*disk_path.relative);
                let mut created = options.create_new(true).open(&path)?;
                // The broker may reuse the file, and assumes that the file's space is already allocated.
                io::copy(&mut io::Read::take(io::repeat(0), bytes), &mut created)?;
                files.insert(
                    file,
                    LogFile { path, inode: created.metadata()?.ino(), unsynced: Some(created) },
                );
            }
            DiskRequest::Read { file, position, slot, len } => {
                let opened = files.get(&file).ok_or(unknown)?.open(&options)?;
                opened.read_exact_at(&mut memory.bytes_mut(slot)[..len as usize], position)?;
            }
            DiskRequest::Write { file, position, slot, len } => {
                let file = files.get_mut(&file).ok_or(unknown)?;
                let written = file.take_writer(&options).and_then(|writer| {
                    file.unsynced
                        .insert(writer)
                        .write_all_at(&memory.bytes(slot)[..len as usize], position)
                });
                memory.release(slot);
                written?;
            }
            DiskRequest::Flush { file } => {
                files.get_mut(&file).ok_or(unknown)?.take_writer(&options)?.sync_data()?
            }
            DiskRequest::SyncFolder { path: disk_path } => {
                File::open(directory.join(&*disk_path.relative))?.sync_all()?
            }
            DiskRequest::Rename { file, to } => {
                let LogFile { path, .. } = files.get_mut(&file).ok_or(unknown)?;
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
