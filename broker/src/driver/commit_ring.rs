//! Lets an otherwise idle shard wait for a small write or a flush without parking its executor.
//!
//! Parking costs glommio about eight system calls, and takes as long as a write to a fast disk. So the shard submits such
//! an order to an io_uring of its own, and sleeps in a single `ppoll`:
//!
//! ```text
//! submit ──▶ ppoll ── hit: the order is complete ─────────────────────────────────────────▶ result
//!              └───── miss: a socket is readable, or the time is over ──▶ the executor awaits the result
//! ```
//! Timers, new connections, blocked sends and messages of other shards do not end the wait. Each order delays them by at
//! most `runtime.disk_wait_us_max`. A paused connection with unread bytes makes every wait miss.
//!
//! Decision 14 has the measurements.

use std::cell::{Cell, RefCell};
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, IntoRawFd, OwnedFd};
use std::rc::Rc;
use std::time::Duration;

use glommio::io::{BufferedFile, DmaBuffer, DmaFile};
use glommio::net::TcpStream;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{IoUring, opcode, squeue};
use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, epoll, eventfd, poll};

use crate::driver::open_files::SHORTAGE_PAUSE;

/// Longest write for this ring. Longer ones gain more from glommio's registered buffers.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// Most orders that bypass the ring after a miss. A miss costs about as much as a hit saves.
const BYPASSED_MAX: u32 = 256;

/// An io_uring for one order at a time.
pub struct CommitRing {
    ring: RefCell<IoUring>,
    /// An eventfd that counts completions. The executor reads it after a miss.
    completions: BufferedFile,
    /// An epoll instance that is readable while any connection of the shard is.
    connections: OwnedFd,
    wait_max: Timespec,
    backoff: Backoff,
}

/// Keeps orders away from the ring while waits keep missing, as on a busy shard or a slow disk.
#[derive(Debug, Default)]
struct Backoff {
    /// Orders that bypass the ring after the next miss. Each miss doubles it, and each hit takes a quarter off.
    next_bypass_orders: Cell<u32>,
    /// Orders that still have to bypass the ring.
    bypass_orders_left: Cell<u32>,
}

impl CommitRing {
    /// Must be called on the shard's executor.
    pub fn new(wait_max: Duration) -> io::Result<Self> {
        let ring = IoUring::new(1)?;
        let completions = eventfd(0, EventfdFlags::CLOEXEC)?;
        ring.submitter().register_eventfd(completions.as_raw_fd())?;
        Ok(Self {
            ring: RefCell::new(ring),
            connections: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            wait_max: wait_max.try_into().map_err(io::Error::other)?,
            // SAFETY: a descriptor that was just given up by its owner.
            completions: unsafe { BufferedFile::from_raw_fd(completions.into_raw_fd()) },
            backoff: Backoff::default(),
        })
    }

    /// Makes a wait end when this socket is readable. Closing the socket undoes that.
    pub fn watch(&self, stream: &TcpStream) {
        // SAFETY: the stream owns this descriptor, and outlives the call.
        let socket = unsafe { BorrowedFd::borrow_raw(stream.as_raw_fd()) };
        // If the kernel refuses, the connection's requests wait for at most `wait_max` per order.
        _ = epoll::add(
            &self.connections,
            socket,
            epoll::EventData::new_u64(0),
            epoll::EventFlags::IN,
        );
    }

    /// Returns whether an order may use this ring. Otherwise counts it as bypassed.
    pub fn try_admit(&self) -> bool {
        self.backoff.try_admit()
    }

    /// Writes the buffer at `position`. Returns the number of bytes written.
    pub async fn write(
        &self,
        file: &DmaFile,
        buffer: Rc<DmaBuffer>,
        position: u64,
    ) -> io::Result<usize> {
        // If the task is dropped, the buffer leaks, since the kernel may still read it.
        let buffer = ManuallyDrop::new(buffer);
        let write = opcode::Write::new(Fd(file.as_raw_fd()), buffer.as_ptr(), buffer.len() as u32);
        // SAFETY: the buffer is released only after the completion.
        let written = unsafe { self.execute(write.offset(position).build()) }.await;
        drop(ManuallyDrop::into_inner(buffer));
        written
    }

    /// Does what `fdatasync` does.
    pub async fn flush(&self, file: &DmaFile) -> io::Result<()> {
        let flush = opcode::Fsync::new(Fd(file.as_raw_fd())).flags(FsyncFlags::DATASYNC);
        // SAFETY: a flush refers to no memory.
        unsafe { self.execute(flush.build()) }.await.map(drop)
    }

    /// Returns the result of an operation. No other one may be in flight on this ring.
    ///
    /// # Safety
    /// The memory that the operation refers to must stay valid until this returns.
    async unsafe fn execute(&self, operation: squeue::Entry) -> io::Result<usize> {
        // SAFETY: the caller keeps the memory valid.
        let pushed = unsafe { self.ring.borrow_mut().submission().push(&operation) };
        pushed.expect("the previous operation has left the ring");
        while !self.submit() {
            glommio::timer::sleep(SHORTAGE_PAUSE).await;
        }
        let mut result = self.take_result().or_else(|| self.wait_briefly());
        self.backoff.on_wait(result.is_some());
        loop {
            match result {
                Some(result) => return result,
                // The eventfd's counter includes earlier operations, so a read may return before the completion.
                None if self.completions.read_at(0, size_of::<u64>()).await.is_ok() => {}
                None => glommio::timer::sleep(SHORTAGE_PAUSE).await,
            }
            result = self.take_result();
        }
    }

    /// Returns false if the kernel cannot take the operation yet.
    ///
    /// # Panics
    /// If the kernel never will. The operation cannot be taken back, so it cannot fail instead.
    fn submit(&self) -> bool {
        match self.ring.borrow().submit() {
            Ok(count) => count == 1,
            Err(error) => match error.raw_os_error() {
                Some(libc::EAGAIN | libc::ENOMEM | libc::EINTR | libc::EBUSY) => false,
                _ => panic!("cannot submit to the commit ring: {error}"),
            },
        }
    }

    fn wait_briefly(&self) -> Option<io::Result<usize>> {
        let ring = self.ring.borrow();
        let mut sources = [ring.as_fd(), self.connections.as_fd()]
            .map(|source| PollFd::from_borrowed_fd(source, PollFlags::IN));
        // An interrupted wait is a miss like any other.
        _ = poll(&mut sources, Some(&self.wait_max));
        drop(ring);
        self.take_result()
    }

    fn take_result(&self) -> Option<io::Result<usize>> {
        let result = self.ring.borrow_mut().completion().next()?.result();
        Some(usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result)))
    }
}

impl Backoff {
    fn try_admit(&self) -> bool {
        self.bypass_orders_left.replace(self.bypass_orders_left.get().saturating_sub(1)) == 0
    }

    fn on_wait(&self, is_hit: bool) {
        let orders = self.next_bypass_orders.get();
        if is_hit {
            self.next_bypass_orders.set(orders * 3 / 4);
        } else {
            self.bypass_orders_left.set(orders);
            self.next_bypass_orders.set((2 * orders + 2).min(BYPASSED_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    const HOUR: Duration = Duration::from_secs(3_600);

    /// Stands for a stalled disk: reads a pipe that only another task of the same executor fills.
    async fn read_stalled_pipe(ring: &CommitRing) -> u8 {
        let (reader, mut writer) = io::pipe().unwrap();
        glommio::spawn_local(async move {
            glommio::timer::sleep(Duration::from_millis(1)).await;
            writer.write_all(&[7]).unwrap();
        })
        .detach();
        let mut byte = 0;
        let read = opcode::Read::new(Fd(reader.as_raw_fd()), &raw mut byte, 1).build();
        // SAFETY: `byte` outlives the call.
        assert_eq!(unsafe { ring.execute(read) }.await.unwrap(), 1);
        byte
    }

    #[test]
    fn other_tasks_run_when_the_disk_stalls() {
        glommio::LocalExecutor::default().run(async {
            let ring = CommitRing::new(Duration::from_micros(100)).unwrap();
            assert_eq!(read_stalled_pipe(&ring).await, 7);
            // The eventfd's counter is stale now.
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    #[test]
    fn request_ends_the_wait_for_the_disk() {
        glommio::LocalExecutor::default().run(async {
            let ring = CommitRing::new(HOUR).unwrap();
            let listener = glommio::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
            let connection = listener.accept().await.unwrap();
            ring.watch(&connection);
            client.write_all(b"request").unwrap();
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    #[test]
    fn failed_operation_returns_its_error_number() {
        glommio::LocalExecutor::default().run(async {
            let ring = CommitRing::new(HOUR).unwrap();
            // SAFETY: a flush refers to no memory.
            let flushed = unsafe { ring.execute(opcode::Fsync::new(Fd(-1)).build()) }.await;
            assert_eq!(flushed.unwrap_err().raw_os_error(), Some(libc::EBADF));
        });
    }

    #[test]
    fn ring_is_bypassed_while_waits_miss_and_used_again_when_they_hit() {
        let backoff = Backoff::default();
        let admitted_of_1000 = |hits: &[bool]| {
            let admitted = (0..1_000).filter(|_| backoff.try_admit());
            admitted.zip(hits.iter().cycle()).map(|(_, is_hit)| backoff.on_wait(*is_hit)).count()
        };
        assert!(admitted_of_1000(&[false]) < 20);
        assert!(admitted_of_1000(&[true, false]) < 20, "writes hit, but flushes are slow");
        assert!(admitted_of_1000(&[true]) >= 1_000 - BYPASSED_MAX as usize);
        assert!(admitted_of_1000(&[[true; 9].as_slice(), &[false]].concat()) > 950);
    }
}
