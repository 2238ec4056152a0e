//! An io_uring beside those of glommio, for operations that glommio does not offer. It runs one operation at a time.
//!
//! The ring counts its completions in an eventfd. The executor awaits a completion by reading that eventfd.

use std::cell::RefCell;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd};

use glommio::io::BufferedFile;
use io_uring::{IoUring, squeue};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

use crate::{SHORTAGE_PAUSE, sleep};

pub struct SideRing {
    ring: RefCell<IoUring>,
    /// The eventfd that counts completions.
    completions: BufferedFile,
}

impl SideRing {
    /// Must be called on an executor with io_uring.
    pub fn new() -> io::Result<Self> {
        let ring = IoUring::new(1)?;
        let completions = eventfd(0, EventfdFlags::CLOEXEC)?;
        ring.submitter().register_eventfd(completions.as_raw_fd())?;
        // SAFETY: a descriptor that was just given up by its owner.
        let completions = unsafe { BufferedFile::from_raw_fd(completions.into_raw_fd()) };
        Ok(Self { ring: RefCell::new(ring), completions })
    }

    /// Starts an operation. The result of the previous one must have been taken.
    ///
    /// # Safety
    /// The memory that the operation refers to must stay valid until its result is taken.
    pub async unsafe fn submit(&self, operation: squeue::Entry) {
        // SAFETY: the caller keeps the memory valid.
        let pushed = unsafe { self.ring.borrow_mut().submission().push(&operation) };
        pushed.expect("the previous operation has left the ring");
        while !self.try_submit() {
            sleep(SHORTAGE_PAUSE).await;
        }
    }

    /// Returns false if the kernel cannot take the operation yet.
    ///
    /// # Panics
    /// If the kernel never will. The operation cannot be taken back, so it cannot fail instead.
    fn try_submit(&self) -> bool {
        match self.ring.borrow().submit() {
            Ok(count) => count == 1,
            Err(error) => match error.raw_os_error() {
                Some(libc::EAGAIN | libc::ENOMEM | libc::EINTR | libc::EBUSY) => false,
                _ => panic!("cannot submit to an io_uring: {error}"),
            },
        }
    }

    /// Blocks the thread until the operation is complete, `other` is readable, or `timeout` is over. Returns the
    /// result, if there is one.
    pub fn block_for_result(
        &self,
        other: BorrowedFd<'_>,
        timeout: &Timespec,
    ) -> Option<io::Result<usize>> {
        self.take_result().or_else(|| {
            let ring = self.ring.borrow();
            let mut sources =
                [ring.as_fd(), other].map(|it| PollFd::from_borrowed_fd(it, PollFlags::IN));
            // An interrupted wait ends without a result, like one that times out.
            _ = poll(&mut sources, Some(timeout));
            drop(ring);
            self.take_result()
        })
    }

    /// Awaits the result. The executor processes its other completions first, even if the result is there already.
    pub async fn result(&self) -> io::Result<usize> {
        loop {
            // The eventfd's counter may include earlier operations, so a read may return before the completion.
            if self.completions.read_at(0, size_of::<u64>()).await.is_err() {
                sleep(SHORTAGE_PAUSE).await;
            }
            if let Some(result) = self.take_result() {
                return result;
            }
        }
    }

    fn take_result(&self) -> Option<io::Result<usize>> {
        let result = self.ring.borrow_mut().completion().next()?.result();
        Some(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)))
    }
}
