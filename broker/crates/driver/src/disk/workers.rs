//! Executes disk requests. A fixed set of worker tasks takes them from a queue, so that writing a write group spawns no
//! task. Reads and writes use direct I/O and are at most 1 MiB each.
//!
//! Directory operations (creating folders, listing, removing) always run on the blocking pool. A request that has
//! started is always awaited, even during an abort, because a write's buffer must stay valid for as long as the kernel
//! reads it.

use std::io;
use std::path::Path;
use std::rc::Rc;

use corelog_base::io::disk::{DiskDone, DiskError, DiskPath, DiskRequest, FileId, ListedFile};
use corelog_base::io::memory::{Memory, Piece, Slot};
use corelog_base::limits::BLOCK_BYTES;
use corelog_data_directory::identity;
use corelog_runtime::{
    DISK_CALLS_MAX, DirectFile, OpenMode, SHORTAGE_PAUSE, sleep, spawn, spawn_blocking,
    yield_if_due,
};
use rustix::io::Errno;

use super::open_file::OpenFile;
use super::pacing::PacedFile;
use crate::executor::core::{Core, Life};

/// The largest single read or write. Longer requests are split.
const IO_BYTES_MAX: usize = 1 << 20;

type Outcome = io::Result<DiskDone>;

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
                // The shard handles the other errors by itself.
                let kind = disk_error(&error);
                if kind == DiskError::Io {
                    core.with(|inner| inner.disks.on_failed(&request, &error));
                }
                DiskDone::Failed(kind)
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
            let (open, direct) = file_of(core, file).await?;
            let writes = open.writes.get();
            if open.needs_flush.get() {
                direct.flush().await?;
                open.needs_flush.set(!open.paced.is_dsync);
            }
            open.flushed_writes.update(|flushed| flushed.max(writes));
            Ok(DiskDone::Done)
        }
        DiskRequest::Read { file, position, slot, len } => {
            read(core, file, position, slot, len as usize).await
        }
        DiskRequest::Open { file, path } => {
            Ok(DiskDone::Opened { bytes: open(core, file, &path, None).await? })
        }
        DiskRequest::Create { file, path, bytes } => {
            open(core, file, &path, Some(bytes)).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::Rename { file, to } => rename(core, file, &to).await,
        DiskRequest::Close { file } => close(core, file).await,
        DiskRequest::Remove { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            let reclaimer = core.with(|inner| inner.disks.reclaimer.clone());
            pin_files_at(core, &path).await;
            blocking(core, move || reclaimer.remove(&path)).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::MakeFolder { path: disk_path } => {
            let root = core.with(|inner| inner.disks.directory(disk_path.directory));
            blocking(core, move || make_folder(&root, &disk_path.relative)).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::SyncFolder { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            blocking(core, move || std::fs::File::open(&path)?.sync_all()).await?;
            Ok(DiskDone::Done)
        }
        DiskRequest::List { path: disk_path } => {
            let path = core.with(|inner| inner.disks.path(&disk_path));
            Ok(DiskDone::Listed { files: blocking(core, move || list(&path)).await? })
        }
        DiskRequest::Space { directory } => {
            let path = core.with(|inner| inner.disks.directory(directory));
            let free_bytes = blocking(core, move || corelog_tuning::free_bytes(&path)).await?;
            Ok(DiskDone::Space { free_bytes })
        }
    }
}

/// Opens a file, or creates it with `new_bytes`. Returns its size.
async fn open(
    core: &Core,
    file: FileId,
    disk_path: &DiskPath,
    new_bytes: Option<u64>,
) -> io::Result<u64> {
    let (path, is_dsync) =
        core.with(|inner| (inner.disks.path(disk_path), inner.disks.devices.uses_dsync(disk_path)));
    let mode = OpenMode { create: new_bytes.map(|_| identity::FILE_MODE), is_dsync };
    let direct = await_descriptor(core, async || DirectFile::open(&path, mode).await).await?;
    if let Some(bytes) = new_bytes
        && let Err(error) = direct.allocate(bytes).await
    {
        drop(direct);
        spawn_blocking(move || std::fs::remove_file(path)).await?;
        return Err(error);
    }
    let bytes = if let Some(bytes) = new_bytes { bytes } else { direct.size().await? };

    let open = Rc::new(OpenFile::new(direct, path, PacedFile::new(disk_path, is_dsync)));
    core.with(|inner| {
        assert!(inner.disks.files.insert(file, open).is_none(), "a file number is used twice");
        inner.disks.on_descriptor(file);
        inner.disks.on_named(file, disk_path, bytes);
    });
    Ok(bytes)
}

async fn rename(core: &Core, file: FileId, to: &DiskPath) -> Outcome {
    let (open, _) = file_of(core, file).await?;
    let (from, path) = (open.path.borrow().clone(), core.with(|inner| inner.disks.path(to)));
    pin_files_at(core, &path).await;
    let bytes = core.with(|inner| inner.disks.forget_name(file));
    let target = path.clone();
    spawn_blocking(move || std::fs::rename(from, target)).await?;
    open.path.replace(path);
    core.with(|inner| inner.disks.on_named(file, to, bytes));
    Ok(DiskDone::Done)
}

/// Called before the file at this path loses its name. It cannot be reopened afterwards, so it gets a descriptor for good.
async fn pin_files_at(core: &Core, path: &Path) {
    for file in core.with(|inner| inner.disks.forget_path(path)) {
        _ = file_of(core, file).await;
    }
}

async fn close(core: &Core, file: FileId) -> Outcome {
    let open = core.with(|inner| inner.disks.remove(file)).ok_or(Errno::NOENT)?;

    // The last close of a replaced file frees its blocks, which takes milliseconds, so that close must not run on the
    // shard's thread.
    if let Some(last) = open.descriptor.take().and_then(DirectFile::into_file) {
        let (reclaimer, path) =
            (core.with(|inner| inner.disks.reclaimer.clone()), open.path.take());
        spawn_blocking(move || reclaimer.close(last, &path)).await;
    }
    Ok(DiskDone::Done)
}

async fn write(core: &Core, file: FileId, position: u64, slot: Slot, len: usize) -> Outcome {
    assert_aligned(position, len);
    let (open, direct) = file_of(core, file).await?;
    open.was_written.set(true);

    let _loan = Loan::new(core, slot);
    let buffer = core.with(|inner| inner.memory.share(slot));
    let part_bytes = open.paced.write_bytes_max().unwrap_or(usize::MAX).min(IO_BYTES_MAX);
    for done in (0..len).step_by(part_bytes) {
        direct.write_at(&buffer, done..len.min(done + part_bytes), position + done as u64).await?;
        open.writes.update(|writes| writes + 1);
    }
    Ok(DiskDone::Done)
}

async fn read(core: &Core, file: FileId, position: u64, slot: Slot, len: usize) -> Outcome {
    assert_aligned(position, len);
    let (open, direct) = file_of(core, file).await?;
    let part_bytes = open.paced.read_bytes_max().unwrap_or(IO_BYTES_MAX);
    for done in (0..len).step_by(part_bytes) {
        let block = core.with(|inner| inner.memory.take_block(slot));
        let range = done..len.min(done + part_bytes);
        let (block, result) = direct.read_at(block, range, position + done as u64).await;
        core.with(|inner| inner.memory.put_block(slot, block));
        result?;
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

/// Returns an open file with its descriptor. The file keeps that descriptor for as long as the caller holds the file.
async fn file_of(core: &Core, file: FileId) -> io::Result<(Rc<OpenFile>, DirectFile)> {
    let open = core.with(|inner| inner.disks.files.get(&file).cloned()).ok_or(Errno::NOENT)?;
    if open.descriptor.borrow().is_none() {
        // Boxed, so that this rare case does not enlarge the future of every request.
        Box::pin(reopen(core, file, &open)).await?;
    }
    let direct = open.descriptor.borrow().clone().ok_or(Errno::NOENT)?;
    Ok((open, direct))
}

async fn reopen(core: &Core, file: FileId, open: &OpenFile) -> io::Result<()> {
    let path = open.path.borrow().clone();
    let mode = OpenMode { create: None, is_dsync: open.paced.is_dsync };
    let reopened = await_descriptor(core, async || DirectFile::open(&path, mode).await).await;

    // Another request may have opened or closed the file meanwhile. It may even have renamed or replaced it since.
    if open.descriptor.borrow().is_some()
        || core.with(|inner| !inner.disks.files.contains_key(&file))
    {
        return Ok(());
    }
    match reopened {
        Ok(direct) if direct.inode() == open.inode => _ = open.descriptor.replace(Some(direct)),
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => return Err(io::Error::other("the file was removed or replaced")),
    }
    core.with(|inner| inner.disks.on_descriptor(file));
    Ok(())
}

fn assert_aligned(position: u64, len: usize) {
    let block = BLOCK_BYTES as u64;
    assert!(position.is_multiple_of(block) && len.is_multiple_of(BLOCK_BYTES) && len > 0);
}

fn disk_error(error: &io::Error) -> DiskError {
    match error.raw_os_error() {
        Some(libc::ENOSPC | libc::EDQUOT) => DiskError::Full,
        Some(libc::ENOENT) => DiskError::Missing,
        Some(libc::EEXIST) => DiskError::Exists,
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM) => DiskError::Resources,
        _ => DiskError::Io,
    }
}

async fn blocking<T: Send + 'static>(
    core: &Core,
    act: impl Fn() -> io::Result<T> + Clone + Send + 'static,
) -> io::Result<T> {
    await_descriptor(core, async || spawn_blocking(act.clone()).await).await
}

/// Repeats a call while the process is out of descriptors, because a shortage says nothing about the disk.
async fn await_descriptor<T>(core: &Core, call: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call().await {
            Err(error)
                if matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
                    && core.life() != Life::Dead =>
            {
                core.with(|inner| inner.disks.on_no_descriptor(&error));
                sleep(SHORTAGE_PAUSE).await;
            }
            result => return result,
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

/// Spawns [`DISK_CALLS_MAX`] workers. That is more concurrency than a device needs. Additional requests wait in the
/// queue.
pub fn spawn_workers(core: &Rc<Core>) {
    for _ in 0..DISK_CALLS_MAX {
        spawn(work(Rc::clone(core)));
    }
}
