//! Lets an otherwise idle shard wait for a small write or a flush without parking its executor.
//!
//! Parking costs glommio about eight system calls, and takes as long as a write to a fast disk. So the shard submits such
//! an order to an io_uring of its own, and sleeps in a single `ppoll`:
//!
//! ```text
//! submit ──▶ ppoll ── hit: the order is complete ─────────────────────────────────────────▶ result
//!              └───── miss: a request arrives, or the time is over ──▶ the executor awaits the result
//! ```
//! Timers, new connections and messages of other shards do not end the wait. Each order delays them by at
//! most `runtime.disk_wait_us_max`.
//!
//! Decision 14 has the measurements.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd};
use std::rc::Rc;
use std::time::Duration;

use glommio::io::{DmaBuffer, DmaFile};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::event::Timespec;

use crate::driver::readiness::Readiness;
use crate::driver::side_ring::SideRing;

/// Longest write for this ring. Longer ones gain more from glommio's registered buffers.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// Most orders that bypass the ring after a miss. A miss costs about as much as a hit saves.
const BYPASSED_MAX: u32 = 256;

/// An io_uring for one order at a time.
pub struct CommitRing {
    ring: SideRing,
    /// An event of any connection ends a wait: new input, or room for a blocked send.
    readiness: Rc<Readiness>,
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
    pub fn new(readiness: Rc<Readiness>, wait_max: Duration) -> io::Result<Self> {
        Ok(Self {
            ring: SideRing::new()?,
            readiness,
            wait_max: wait_max.try_into().map_err(io::Error::other)?,
            backoff: Backoff::default(),
        })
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
        unsafe { self.ring.submit(operation) }.await;
        let result = self.ring.block_for_result(self.readiness.as_fd(), &self.wait_max);
        self.backoff.on_wait(result.is_some());
        match result {
            Some(result) => result,
            None => self.ring.result().await,
        }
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
    use crate::io::connection::Conn;
    use std::io::Write;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn new_ring(wait_max: Duration) -> CommitRing {
        CommitRing::new(Rc::new(Readiness::new().unwrap()), wait_max).unwrap()
    }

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
            let ring = new_ring(Duration::from_micros(100));
            assert_eq!(read_stalled_pipe(&ring).await, 7);
            // The eventfd's counter is stale now.
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    #[test]
    fn request_ends_the_wait_for_the_disk() {
        glommio::LocalExecutor::default().run(async {
            let ring = new_ring(HOUR);
            let (mut client, connection) = std::os::unix::net::UnixStream::pair().unwrap();
            ring.readiness.watch(connection.as_fd(), Conn { index: 0, generation: 0 }).unwrap();
            ring.readiness.take_events(|_, input| assert_eq!(input, None));
            client.write_all(b"request").unwrap();
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    #[test]
    fn failed_operation_returns_its_error_number() {
        glommio::LocalExecutor::default().run(async {
            let ring = new_ring(HOUR);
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
