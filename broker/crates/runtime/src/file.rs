//! Files with direct I/O. Both backends ask the kernel for the same operations, and return the kernel's counts and
//! error numbers.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;

use glommio::io::DmaFile;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::retry_on_intr;

use crate::buffer::{HeapBuffer, ReadKind, WriteKind};
use crate::reactor::in_glommio;
use crate::{IoBackend, Reactor, ReadBytes, WriteBytes, backend, io_error, spawn_blocking};

/// The largest write that goes to the reactor's ring. Such a write is a journal write or a small write group.
/// Larger writes gain more from glommio's registered buffers.
pub const RING_WRITE_BYTES_MAX: usize = 128 << 10;

/// How a file is opened. The default opens an existing file.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenMode {
    /// If set, the file is created with these permissions, and opening fails if the file already exists.
    pub create: Option<u32>,
    /// `O_DSYNC`: a write is durable when it completes.
    pub is_dsync: bool,
}

/// A file whose reads and writes bypass the page cache, except on tmpfs. Positions and lengths are multiples of 4 KiB.
///
/// A write or an fsync must be awaited to completion, because dropping its future does not cancel it.
pub struct DirectFile(Kind);

enum Kind {
    IoUring(DmaFile),
    /// A file of the threads backend. Each call on the thread pool holds a reference to the file, so the descriptor
    /// stays open until the call returns.
    Threads {
        file: Arc<File>,
        inode: u64,
    },
}

impl DirectFile {
    /// Opens a file for reading and writing.
    ///
    /// The first file that an executor opens on a device must be at least 4 KiB long. glommio reads that file to learn
    /// whether the device supports polled I/O, and reaches the wrong conclusion if the file is empty.
    pub async fn open(path: &Path, mode: OpenMode) -> io::Result<Self> {
        let flags = if mode.is_dsync { libc::O_DSYNC } else { 0 };
        let is_new = mode.create.is_some();
        let permissions = mode.create.unwrap_or(0);
        match backend() {
            IoBackend::IoUring => {
                let mut options = glommio::io::OpenOptions::new();
                options.read(true).write(true).custom_flags(flags);
                options.create_new(is_new).mode(permissions);
                Ok(Self(Kind::IoUring(in_glommio(options.dma_open(path)).await.map_err(io_error)?)))
            }
            IoBackend::Threads => {
                let mut options = File::options();
                options.read(true).write(true).custom_flags(flags);
                options.create_new(is_new).mode(permissions);
                let path = path.to_owned();
                let (file, inode) = spawn_blocking(move || open_direct(&options, &path)).await?;
                Ok(Self(Kind::Threads { file: Arc::new(file), inode }))
            }
        }
    }

    pub fn inode(&self) -> u64 {
        match &self.0 {
            Kind::IoUring(file) => file.inode(),
            Kind::Threads { inode, .. } => *inode,
        }
    }

    /// Returns the size in bytes.
    pub async fn size(&self) -> io::Result<u64> {
        match &self.0 {
            Kind::IoUring(file) => in_glommio(file.file_size()).await.map_err(io_error),
            Kind::Threads { file, .. } => on_pool(file, |file| Ok(file.metadata()?.len())).await,
        }
    }

    /// Reserves the first `bytes` on the disk, and extends the file to that size.
    pub async fn allocate(&self, bytes: u64) -> io::Result<()> {
        match &self.0 {
            Kind::IoUring(file) => {
                in_glommio(file.pre_allocate(bytes, false)).await.map_err(io_error)
            }
            Kind::Threads { file, .. } => {
                on_pool(file, move |file| {
                    let flags = FallocateFlags::empty();
                    Ok(retry_on_intr(|| rustix::fs::fallocate(file, flags, 0, bytes))?)
                })
                .await
            }
        }
    }

    /// Issues a single read. Returns fewer than `len` bytes if the file ends first.
    pub async fn read_at(&self, position: u64, len: usize) -> io::Result<ReadBytes> {
        Ok(ReadBytes(match &self.0 {
            Kind::IoUring(file) => ReadKind::IoUring(
                in_glommio(file.read_at_aligned(position, len)).await.map_err(io_error)?,
            ),
            Kind::Threads { file, .. } => {
                // Allocate the buffer on this thread, so that the allocator does not keep memory for each pool thread.
                let mut buffer = HeapBuffer::new(len);
                let (buffer, count) = on_pool(file, move |file| {
                    let count = retry_on_intr(|| rustix::io::pread(file, &mut *buffer, position))?;
                    Ok((buffer, count))
                })
                .await?;
                ReadKind::Threads(buffer, count)
            }
        }))
    }

    /// Issues a single write, and returns the number of bytes that the kernel accepted.
    pub async fn write_at(&self, bytes: WriteBytes, position: u64) -> io::Result<usize> {
        match (&self.0, bytes.0) {
            (Kind::IoUring(file), WriteKind::IoUring(buffer))
                if buffer.len() <= RING_WRITE_BYTES_MAX =>
            {
                let buffer = ManuallyDrop::new(buffer);
                let write =
                    opcode::Write::new(Fd(file.as_raw_fd()), buffer.as_ptr(), buffer.len() as u32);
                // SAFETY: the buffer is released only after the completion. If the future is dropped, the buffer leaks.
                let written = unsafe { on_ring(write.offset(position).build()) }.await;
                drop(ManuallyDrop::into_inner(buffer));
                written
            }
            (Kind::IoUring(file), WriteKind::IoUring(buffer)) => {
                in_glommio(file.write_rc_at(buffer, position)).await.map_err(io_error)
            }
            (Kind::Threads { file, .. }, WriteKind::Threads(buffer, len)) => {
                on_pool(file, move |file| {
                    Ok(retry_on_intr(|| rustix::io::pwrite(file, &buffer[..len], position))?)
                })
                .await
            }
            _ => unreachable!("neither a file nor a buffer can leave the thread of its executor"),
        }
    }

    /// Calls `fdatasync`. All writes that completed before this call become durable.
    pub async fn flush(&self) -> io::Result<()> {
        match &self.0 {
            Kind::IoUring(file) => {
                let flush = opcode::Fsync::new(Fd(file.as_raw_fd())).flags(FsyncFlags::DATASYNC);
                // SAFETY: an fsync refers to no memory.
                unsafe { on_ring(flush.build()) }.await.map(drop)
            }
            Kind::Threads { file, .. } => on_pool(file, File::sync_data).await,
        }
    }

    /// Returns a second handle to the same open file.
    pub fn try_clone(&self) -> io::Result<Self> {
        Ok(Self(match &self.0 {
            Kind::IoUring(file) => Kind::IoUring(file.dup().map_err(io_error)?),
            Kind::Threads { file, inode } => {
                Kind::Threads { file: Arc::clone(file), inode: *inode }
            }
        }))
    }

    /// Closes the file. A file that is merely dropped may stay open until the process exits.
    pub async fn close(self) -> io::Result<()> {
        match self.0 {
            Kind::IoUring(file) => in_glommio(file.close()).await.map_err(io_error)?,
            Kind::Threads { file, .. } => spawn_blocking(move || drop(file)).await,
        }
        Ok(())
    }
}

impl AsFd for DirectFile {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.0 {
            // SAFETY: the file keeps its descriptor open, and stays borrowed for as long as the result lives.
            Kind::IoUring(file) => unsafe { BorrowedFd::borrow_raw(file.as_raw_fd()) },
            Kind::Threads { file, .. } => file.as_fd(),
        }
    }
}

/// Returns the open file and its inode. Blocks.
fn open_direct(options: &std::fs::OpenOptions, path: &Path) -> io::Result<(File, u64)> {
    let file = options.open(path)?;
    // Before Linux 6.6, tmpfs rejects the flag.
    if rustix::fs::fstatfs(&file)?.f_type != libc::TMPFS_MAGIC {
        rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
    }
    let inode = file.metadata()?.ino();
    Ok((file, inode))
}

/// # Safety
/// As for [`Ring::execute`](crate::ring::Ring::execute).
async unsafe fn on_ring(operation: squeue::Entry) -> io::Result<usize> {
    let reactor = Reactor::current();
    let ring = reactor.ring().expect("a file cannot leave the thread of its executor");
    // SAFETY: the caller keeps the memory valid.
    unsafe { ring.execute(operation) }.await
}

async fn on_pool<T: Send + 'static>(
    file: &Arc<File>,
    call: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let file = Arc::clone(file);
    spawn_blocking(move || call(&file)).await
}
