//! Files with direct I/O. Reads, writes and fsyncs take the reactor's ring, or the thread pool if there is no ring. All
//! other calls take the thread pool.
//!
//! glommio's files are not used, because they submit to a polled ring on kernels that ignore the polling flag, such as
//! Linux 6.1. The shard then spins while it waits for the disk, and can hang on a device-mapper volume.

use std::fs::File;
use std::io;
use std::mem::ManuallyDrop;
use std::ops::Range;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::fs::{FallocateFlags, OFlags};
use rustix::io::retry_on_intr;

use crate::buffer::ALIGNMENT_BYTES;
use crate::{Buffer, Reactor, sleep, spawn_blocking};

/// The pause before a request is issued for the third time or later.
const REISSUE_PAUSE: Duration = Duration::from_millis(1);

/// How a file is opened. The default opens an existing file.
#[derive(Clone, Copy, Debug, Default)]
pub struct OpenMode {
    /// If set, the file is created with these permissions, and opening fails if the file already exists.
    pub create: Option<u32>,
    /// `O_DSYNC`: a write is durable when it completes.
    pub is_dsync: bool,
}

/// A file whose reads and writes bypass the page cache, except on tmpfs. Positions and ranges are multiples of 4 KiB.
/// Clones share one descriptor.
///
/// A call must be awaited to completion, because dropping its future does not cancel it, and leaks its buffer.
#[derive(Clone)]
pub struct DirectFile {
    file: Arc<File>,
    inode: u64,
}

#[derive(Clone, Copy)]
enum Call {
    Read(Span),
    Write(Span),
    Fsync,
}

/// A part of a buffer, and its position in the file.
#[derive(Clone, Copy)]
struct Span {
    address: *mut u8,
    len: u32,
    position: u64,
    ring_index: Option<u16>,
}

// SAFETY: `DirectFile::transfer` keeps the memory valid, and leaves it to the thread that makes the call.
unsafe impl Send for Span {}

impl DirectFile {
    /// Opens a file for reading and writing.
    pub async fn open(path: &Path, mode: OpenMode) -> io::Result<Self> {
        let mut options = File::options();
        options.read(true).write(true).custom_flags(if mode.is_dsync { libc::O_DSYNC } else { 0 });
        options.create_new(mode.create.is_some()).mode(mode.create.unwrap_or(0));
        let path = path.to_owned();
        spawn_blocking(move || {
            let file = options.open(path)?;
            // Before Linux 6.6, tmpfs rejects the flag.
            if rustix::fs::fstatfs(&file)?.f_type != libc::TMPFS_MAGIC {
                rustix::fs::fcntl_setfl(&file, OFlags::DIRECT)?;
            }
            Ok(Self { inode: file.metadata()?.ino(), file: Arc::new(file) })
        })
        .await
    }

    pub fn inode(&self) -> u64 {
        self.inode
    }

    /// Returns the size in bytes.
    pub async fn size(&self) -> io::Result<u64> {
        self.on_pool(|file| Ok(file.metadata()?.len())).await
    }

    /// Reserves the first `bytes` on the disk, and extends the file to that size.
    pub async fn allocate(&self, bytes: u64) -> io::Result<()> {
        let flags = FallocateFlags::empty();
        self.on_pool(move |file| {
            Ok(retry_on_intr(|| rustix::fs::fallocate(file, flags, 0, bytes))?)
        })
        .await
    }

    /// Fills a range of the buffer, and gives the buffer back. Fails if the file ends first.
    pub async fn read_at(
        &self,
        buffer: Buffer,
        range: Range<usize>,
        position: u64,
    ) -> (Buffer, io::Result<()>) {
        assert!(!buffer.is_shared(), "a buffer is read into while a write of it is in flight");
        self.transfer(Call::Read, buffer, range, position).await
    }

    /// Writes a range of the buffer. After an error, any part of it may have been written.
    pub async fn write_at(
        &self,
        buffer: &Buffer,
        range: Range<usize>,
        position: u64,
    ) -> io::Result<()> {
        self.transfer(Call::Write, buffer.clone(), range, position).await.1
    }

    /// Calls `fdatasync`. All writes that completed before this call become durable.
    pub async fn flush(&self) -> io::Result<()> {
        // SAFETY: an fsync refers to no memory.
        unsafe { self.execute(Call::Fsync) }.await.map(drop)
    }

    /// Returns the file if this is its last handle. The caller can then choose the thread that closes it.
    pub fn into_file(self) -> Option<File> {
        Arc::into_inner(self.file)
    }

    async fn transfer(
        &self,
        call_of: fn(Span) -> Call,
        buffer: Buffer,
        range: Range<usize>,
        position: u64,
    ) -> (Buffer, io::Result<()>) {
        assert!(range.end <= buffer.len() && range.len() <= i32::MAX as usize);
        let ring_index = Reactor::current().ring().and_then(|ring| buffer.register(ring));
        let buffer = ManuallyDrop::new(buffer);
        let result = transfer_all(range.len(), async |done| {
            let address = buffer.start().wrapping_add(range.start + done);
            let (len, position) = ((range.len() - done) as u32, position + done as u64);
            // SAFETY: the span lies within the buffer, which leaks if this future is dropped.
            unsafe { self.execute(call_of(Span { address, len, position, ring_index })) }.await
        })
        .await;
        (ManuallyDrop::into_inner(buffer), result)
    }

    /// # Safety
    /// The call's memory must stay valid until this returns, or forever if the future is dropped.
    async unsafe fn execute(&self, call: Call) -> io::Result<usize> {
        let reactor = Reactor::current();
        reissue(async |attempt| match reactor.ring() {
            Some(ring) => {
                // A first attempt must not block, which a stacked device can report as EAGAIN. A kernel worker may block.
                let flags = if attempt > 0 { squeue::Flags::ASYNC } else { squeue::Flags::empty() };
                // SAFETY: the caller keeps the memory valid.
                unsafe { ring.execute(call.entry(self.file.as_raw_fd()).flags(flags)) }.await
            }
            // SAFETY: as above.
            None => self.on_pool(move |file| unsafe { call.block_on(file.as_raw_fd()) }).await,
        })
        .await
    }

    /// The call holds a reference to the file, so the descriptor stays open until the call returns.
    async fn on_pool<T: Send + 'static>(
        &self,
        call: impl FnOnce(&File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let file = Arc::clone(&self.file);
        spawn_blocking(move || call(&file)).await
    }
}

impl Call {
    fn entry(self, file: RawFd) -> squeue::Entry {
        let file = Fd(file);
        match self {
            Self::Read(Span { address, len, position, ring_index }) => match ring_index {
                Some(at) => opcode::ReadFixed::new(file, address, len, at).offset(position).build(),
                None => opcode::Read::new(file, address, len).offset(position).build(),
            },
            Self::Write(Span { address, len, position, ring_index }) => match ring_index {
                Some(at) => {
                    opcode::WriteFixed::new(file, address, len, at).offset(position).build()
                }
                None => opcode::Write::new(file, address, len).offset(position).build(),
            },
            Self::Fsync => opcode::Fsync::new(file).flags(FsyncFlags::DATASYNC).build(),
        }
    }

    /// # Safety
    /// The call's memory must be valid.
    unsafe fn block_on(self, file: RawFd) -> io::Result<usize> {
        // SAFETY: the caller keeps the memory valid.
        let result = unsafe {
            match self {
                Self::Read(Span { address, len, position, .. }) => {
                    libc::pread(file, address.cast(), len as usize, position.cast_signed())
                }
                Self::Write(Span { address, len, position, .. }) => {
                    libc::pwrite(file, address.cast(), len as usize, position.cast_signed())
                }
                Self::Fsync => libc::fdatasync(file) as isize,
            }
        };
        usize::try_from(result).map_err(|_| io::Error::last_os_error())
    }
}

/// Issues a request until its result says something about the disk. `issue` gets the number of earlier attempts.
///
/// No other error is retried. After an fsync has failed with EIO, a second one would succeed without the lost writes.
async fn reissue(mut issue: impl AsyncFnMut(u64) -> io::Result<usize>) -> io::Result<usize> {
    let mut attempt = 0;
    loop {
        let result = issue(attempt).await;
        let errno = result.as_ref().err().and_then(io::Error::raw_os_error);
        if !matches!(errno, Some(libc::EAGAIN | libc::EINTR | libc::ECANCELED)) {
            return result;
        }
        if attempt > 0 {
            sleep(REISSUE_PAUSE).await;
        }
        attempt += 1;
    }
}

/// Goes on after a short count until `len` bytes are transferred. `transfer_rest` gets the number of bytes done so far.
async fn transfer_all(
    len: usize,
    mut transfer_rest: impl AsyncFnMut(usize) -> io::Result<usize>,
) -> io::Result<()> {
    let mut done = 0;
    while done < len {
        // Direct I/O can go on only at a block boundary.
        match transfer_rest(done).await? / ALIGNMENT_BYTES {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            blocks => done += blocks * ALIGNMENT_BYTES,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_lite::future::block_on;

    use super::*;

    #[test]
    fn request_is_reissued_only_if_the_disk_has_not_failed() {
        let outcomes = [libc::EAGAIN, libc::EINTR, libc::ECANCELED, libc::EIO, libc::ENOSPC];
        let is_reissued = outcomes.map(|errno| {
            let fail_once = async |attempt| match attempt {
                0 => Err(io::Error::from_raw_os_error(errno)),
                _ => Ok(0),
            };
            block_on(reissue(fail_once)).is_ok()
        });
        assert_eq!(is_reissued, [true, true, true, false, false]);
    }

    #[test]
    fn short_count_goes_on_at_the_last_whole_block_and_no_progress_is_an_error() {
        let starts_with = |counts: &[usize]| {
            let mut starts = Vec::new();
            let result = block_on(transfer_all(16_384, async |done| {
                starts.push(done);
                Ok(counts[starts.len() - 1])
            }));
            (starts, result.is_ok())
        };
        assert_eq!(starts_with(&[4_096, 4_608, 8_192]), (vec![0, 4_096, 8_192], true));
        assert_eq!(starts_with(&[8_192, 512]), (vec![0, 8_192], false));
    }
}
