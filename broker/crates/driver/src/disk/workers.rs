//! Executes disk requests. A fixed set of worker tasks takes them from a queue, so that writing a write group spawns no
//! task. Reads and writes use direct I/O and are at most 1 MiB each.
//!
//! Directory operations (creating folders, listing, removing) always run on the blocking pool. A request that has
//! started is always awaited, even during an abort, because a write's buffer must stay valid for as long as the kernel
//! reads it.

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, DiskError, DiskPath, DiskRequest, FileId, ListedFile};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_runtime::{
    Buffer, DISK_CALLS_MAX, DirectFile, OpenMode, SHORTAGE_PAUSE, sleep, spawn, spawn_blocking,
    yield_if_due,
};

use super::devices::is_in_journal_folder;
use super::identity;
use super::pacing::PacedFile;
use super::requests::OpenFile;
use crate::executor::core::{Core, Life};

/// The largest single read or write. Longer requests are split.
const IO_BYTES_MAX: usize = 1 << 20;

/// Reads of at least this size are not copied: the slot adopts the read's buffer instead. Smaller reads are cheap to
/// copy, and keeping their buffers would fragment glommio's registered memory.
const ADOPTED_BYTES_MIN: usize = 64 << 10;

type Outcome = Result<DiskDone, DiskError>;

/// One worker, which executes requests until the shard exits.
pub async fn work(core: Rc<Core>) {
    while let Some((op, request)) =
        std::future::poll_fn(|cx| core.with(|inner| inner.poll_disk_request(cx))).await
    {
        if super::delays::IS_ENABLED {
            super::delays::before(&request).await;
        }
        let done = match carry_out(&core, request.clone()).await {
            Ok(done) => done,
            Err(error) => {
                core.with(|inner| inner.disks.on_failed(&request, error));
                DiskDone::Failed(error)
            }
        };
        // Yield if needed before reporting a read. Dozens of reads may complete at once, and verifying all their bytes
        // in a row would hold up the shard's other work.
        if matches!(request, DiskRequest::Read { .. }) {
            yield_if_due().await;
        }
        core.with(|inner| inner.on_disk_done(op, done));
    }
}

async fn carry_out(core: &Core, request: DiskRequest) -> Outcome {
    match request {
        // `Write` and `Flush` are listed first because they are the two requests on the append path.
        DiskRequest::Write { file, position, slot, len } => {
            let written = write(core, file, position, slot, len as usize).await;
            core.with(|inner| inner.memory.release(slot));
            written
        }
        DiskRequest::Flush { file } => {
            let file = file_of(core, file)?;
            if file.needs_flush.get() {
                file.direct.flush().await.map_err(disk_error)?;
                file.needs_flush.set(!file.paced.is_dsync);
            }
            Ok(DiskDone::Done)
        }
        DiskRequest::Read { file, position, slot, len } => {
            read(core, file, position, slot, len as usize).await
        }
        DiskRequest::Open { file, path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            let (direct, paced) = open(core, &disk_path, false).await?;
            let bytes = direct.size().await.map_err(disk_error)?;
            insert_file(core, file, OpenFile::new(direct, path, paced));
            core.with(|inner| inner.disks.on_named(file, &disk_path, bytes));
            Ok(DiskDone::Opened { bytes })
        }
        DiskRequest::Create { file, path: disk_path, bytes } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            let (direct, paced) = open(core, &disk_path, true).await?;
            if let Err(error) = direct.allocate(bytes).await {
                let error = disk_error(error);
                _ = direct.close().await;
                blocking(move || std::fs::remove_file(path)).await?;
                return Err(error);
            }
            insert_file(core, file, OpenFile::new(direct, path, paced));
            core.with(|inner| inner.disks.on_named(file, &disk_path, bytes));
            Ok(DiskDone::Done)
        }
        DiskRequest::Rename { file, to } => {
            let from = file_of(core, file)?.path.clone();
            let path = core.with(|inner| inner.disks.path(&to));
            let target = path.clone();
            core.with(|inner| inner.disks.forget_path(&target));
            let bytes = core.with(|inner| inner.disks.forget_name(file));
            blocking(move || std::fs::rename(from, target)).await?;
            rename_open(core, file, path)?;
            core.with(|inner| inner.disks.on_named(file, &to, bytes));
            Ok(DiskDone::Done)
        }
        DiskRequest::Close { file } => close(core, file).await,
        DiskRequest::Remove { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            let reclaimer = core.with(|inner| inner.disks.reclaimer.clone());
            core.with(|inner| inner.disks.forget_path(&path));
            blocking(move || reclaimer.remove(&path)).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::MakeFolder { path: disk_path } => {
            let root = core.with(|inner| inner.disks.directory(disk_path.directory));
            blocking(move || {
                // An older release would ignore a journal, so it must refuse the directory from now on.
                if is_in_journal_folder(&disk_path) {
                    identity::raise_format(&root)?;
                }
                make_folder(&root, &disk_path.relative)
            })
            .await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::SyncFolder { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            let folder = open_folder(core, &path).await?;
            blocking(move || folder.sync_all()).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::List { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            Ok(DiskDone::Listed { files: blocking(move || list(&path)).await? })
        }
        DiskRequest::Space { directory } => {
            let path = core.with(|inner| inner.disks.directory(directory));
            let free_bytes = blocking(move || corelog_tuning::free_bytes(&path)).await?;
            Ok(DiskDone::Space { free_bytes })
        }
    }
}

async fn open(
    core: &Core,
    disk_path: &DiskPath,
    is_new: bool,
) -> Result<(DirectFile, PacedFile), DiskError> {
    let (path, is_dsync) =
        core.with(|inner| (inner.disks.path(disk_path), inner.disks.devices.uses_dsync(disk_path)));
    let mode = OpenMode { create: is_new.then_some(identity::FILE_MODE), is_dsync };
    let direct = DirectFile::open(&path, mode).await.map_err(disk_error)?;
    Ok((direct, PacedFile::new(disk_path, is_dsync)))
}

async fn close(core: &Core, file: FileId) -> Outcome {
    core.with(|inner| inner.disks.forget_name(file));
    let open = core.with(|inner| inner.disks.files.remove(&file));
    let open = open.ok_or(DiskError::Missing)?;
    // The table must hold the only reference. Otherwise a request for this file is still in flight.
    let open = Rc::into_inner(open).ok_or(DiskError::Io)?;

    // The last close of a replaced file frees its blocks, which takes milliseconds, so that close must not run on the
    // shard's thread.
    let last = open.direct.as_fd().try_clone_to_owned();
    open.direct.close().await.map_err(disk_error)?;
    let (reclaimer, path) = (core.with(|inner| inner.disks.reclaimer.clone()), open.path);
    _ = blocking(move || last.map(|last| reclaimer.close(last.into(), &path))).await;
    Ok(DiskDone::Done)
}

async fn write(core: &Core, file: FileId, position: u64, slot: Slot, len: usize) -> Outcome {
    assert_aligned(position, len);
    let file = file_of(core, file)?;
    file.was_written.set(true);

    let part_bytes_max = file.paced.write_bytes_max().unwrap_or(usize::MAX).min(IO_BYTES_MAX);
    let first_len = len.min(part_bytes_max);
    let loan = Loan::new(core, slot);
    let buffer = core.with(|inner| inner.memory.prefix(slot, first_len));
    let written = file.direct.write_at(buffer, position).await.map_err(disk_error)?;
    check_full_length(written, first_len)?;

    for done in (first_len..len).step_by(part_bytes_max) {
        // Each part after the first is copied into its own buffer, because a write can borrow only the start of a slot.
        let part = (len - done).min(part_bytes_max);
        let mut buffer = Buffer::new(part);
        core.with(|inner| {
            buffer.copy_from_slice(&inner.memory.bytes(slot)[done..done + part]);
        });
        let written = file
            .direct
            .write_at(buffer.prefix(part), position + done as u64)
            .await
            .map_err(disk_error)?;
        check_full_length(written, part)?;
    }
    drop(loan);
    Ok(DiskDone::Done)
}

async fn read(core: &Core, file: FileId, position: u64, slot: Slot, len: usize) -> Outcome {
    assert_aligned(position, len);
    let file = file_of(core, file)?;
    for done in (0..len).step_by(IO_BYTES_MAX) {
        let part = (len - done).min(IO_BYTES_MAX);
        let result = file.direct.read_at(position + done as u64, part).await.map_err(disk_error)?;
        // For an aligned read, the length is the count that the kernel returned. A short read means that the file ends
        // early.
        check_full_length(result.len(), part)?;
        core.with(|inner| match part == len && len >= ADOPTED_BYTES_MIN {
            true => inner.memory.adopt(slot, result),
            false => inner.memory.bytes_mut(slot)[done..done + part].copy_from_slice(&result),
        });
    }
    Ok(DiskDone::Done)
}

/// Prevents changes to a slot while the kernel reads it.
struct Loan<'a> {
    core: &'a Core,
    slot: Slot,
}

impl<'a> Loan<'a> {
    fn new(core: &'a Core, slot: Slot) -> Self {
        core.with(|inner| inner.memory.lend(Piece::new(slot, 0, inner.memory.capacity(slot))));
        Self { core, slot }
    }
}

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.core.with(|inner| inner.memory.give_back(self.slot));
    }
}

fn insert_file(core: &Core, file: FileId, open: OpenFile) {
    let before = core.with(|inner| inner.disks.files.insert(file, Rc::new(open)));
    assert!(before.is_none(), "a file number is used twice");
}

fn rename_open(core: &Core, file: FileId, path: PathBuf) -> Result<(), DiskError> {
    core.with(|inner| {
        let open = inner.disks.files.get_mut(&file).ok_or(DiskError::Missing)?;
        match Rc::get_mut(open) {
            Some(open) => open.path = path,
            // Another request for this file is in flight and shares this entry. Leave the old entry to that request,
            // and create a new one with the new path.
            None => {
                let direct = open.direct.try_clone().map_err(disk_error)?;
                *open = Rc::new(OpenFile::new(direct, path, open.paced.clone()));
            }
        }
        Ok(())
    })
}

fn file_of(core: &Core, file: FileId) -> Result<Rc<OpenFile>, DiskError> {
    core.with(|inner| inner.disks.files.get(&file).cloned()).ok_or(DiskError::Missing)
}

fn assert_aligned(position: u64, len: usize) {
    let block = BLOCK_BYTES as u64;
    assert!(position.is_multiple_of(block) && len.is_multiple_of(BLOCK_BYTES) && len > 0);
}

fn check_full_length(count: usize, expected: usize) -> Result<(), DiskError> {
    if count == expected { Ok(()) } else { Err(DiskError::Io) }
}

fn disk_error(error: io::Error) -> DiskError {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DiskError::Full,
        Some(libc::ENOENT) => DiskError::Missing,
        Some(libc::EEXIST) => DiskError::Exists,
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM) => DiskError::Resources,
        _ => DiskError::Io,
    }
}

async fn blocking<T: Send + 'static>(
    act: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, DiskError> {
    spawn_blocking(act).await.map_err(disk_error)
}

/// Opens a folder. Waits while the process is out of descriptors: a temporary shortage must not prevent a rename from
/// becoming durable.
async fn open_folder(core: &Core, path: &Path) -> Result<std::fs::File, DiskError> {
    loop {
        let path = path.to_owned();
        match blocking(move || std::fs::File::open(path)).await {
            Err(DiskError::Resources) if core.life() != Life::Dead => {
                sleep(SHORTAGE_PAUSE).await;
            }
            opened => return opened,
        }
    }
}

/// Creates a folder and any missing parents below `root`, and makes all their directory entries durable.
fn make_folder(root: &Path, path: &str) -> io::Result<()> {
    let full = root.join(path);
    identity::make_private_folder(&full)?;
    for folder in full.ancestors() {
        std::fs::File::open(folder)?.sync_all()?;
        if folder == root {
            break;
        }
    }
    Ok(())
}

fn list(path: &Path) -> io::Result<Vec<ListedFile>> {
    let entries = match std::fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut files = Vec::new();
    for entry in entries {
        let entry = entry?;
        let metadata = entry.metadata()?;
        if metadata.is_file() {
            let name = entry.file_name().to_string_lossy().into_owned().into_boxed_str();
            files.push(ListedFile { name, bytes: metadata.len() });
        }
    }
    files.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(files)
}

/// Closes the remaining open files when a shard exits.
pub async fn close_all(core: &Core) {
    for file in core.with(|inner| std::mem::take(&mut inner.disks.files)).into_values() {
        if let Some(file) = Rc::into_inner(file) {
            _ = file.direct.close().await;
        }
    }
}

/// Opens and reads a non-empty file in a data directory. Must run before any other file on that device is opened; see
/// [`DirectFile::open`] for the reason.
pub async fn probe(directory: &Path) -> io::Result<()> {
    let path = directory.join(identity::FILE);
    let file = DirectFile::open(&path, OpenMode::default()).await?;
    let [first, second] = identity::COPIES;
    // Fall back to the second copy of the identity, because one of the two copies may be unreadable.
    let read = match file.read_at(first, BLOCK_BYTES).await {
        Err(_) => file.read_at(second, BLOCK_BYTES).await,
        read => read,
    };
    let block = read?;
    if block.len() != BLOCK_BYTES {
        return Err(io::Error::other("the probe file is shorter than a block"));
    }
    file.close().await
}

/// Spawns [`DISK_CALLS_MAX`] workers. That is more concurrency than a device needs. Additional requests wait in the
/// queue.
pub fn spawn_workers(core: &Rc<Core>) {
    for _ in 0..DISK_CALLS_MAX {
        spawn(work(Rc::clone(core)));
    }
}
