//! Lets an otherwise idle shard wait for a small write, a flush and the next request without parking its executor.
//!
//! Parking costs glommio about eight system calls, and takes as long as a write to a fast disk. So the shard submits such
//! an order to an io_uring of its own, and sleeps in a single `ppoll`:
//!
//! ```text
//!              ┌───── requests arrive, and the shard is idle again after them ──┐
//! submit ──▶ ppoll ◀────────────────────────────────────────────────────────────┘
//!              ├───── hit: the order is complete ──────────────────────────────────▶ result
//!              └───── miss: the shard is busy, or the time is over ──▶ the executor awaits the result
//! ```
//! An acknowledged client often sends again at once. So after a flush or a request, the shard waits for the next request in the same way.
//!
//! Only glommio's reactor sees timers and new connections. It runs again when requests have bypassed it
//! for `runtime.disk_wait_us_max`. With the waits before and after, that delays those events by at most four times this setting.
//! A message of another shard counts as a request.
//!
//! A shard is *undisturbed* after a second without a new connection. Its waits are then up
//! to ten times as long, but end at its next timer. So records that come every few milliseconds need no parking either.
//!
//! Decision 14 has the measurements.

use std::cell::Cell;
use std::io;
use std::mem::ManuallyDrop;
use std::os::fd::{AsFd, AsRawFd};
use std::rc::Rc;
use std::time::{Duration, Instant};

use corelog_runtime::{DirectFile, SideRing, WriteBytes, yield_to_io};
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{opcode, squeue};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::net::readiness::Readiness;

/// Longest write for this ring. Longer ones gain more from glommio's registered buffers.
pub const WRITE_BYTES_MAX: usize = 64 << 10;

/// Most waits that are skipped after a miss. A miss costs about as much as a hit saves.
const SKIPS_MAX: u32 = 256;

/// After this time without a disturbance, waits may be longer by this factor.
const UNDISTURBED_AFTER: Duration = Duration::from_secs(1);
const LONG_WAIT_FACTOR: u32 = 10;

/// An io_uring for one order at a time.
pub struct CommitRing {
    ring: SideRing,
    /// An event of any connection interrupts a wait: new input, or room for a blocked send.
    readiness: Rc<Readiness>,
    /// `runtime.disk_wait_us_max`.
    short_wait: Duration,
    /// The current limit of a wait, and of the time without the reactor. See [`Self::plan_waits`].
    wait_max: Cell<Duration>,
    disturbed_at: Cell<Instant>,
    order_backoff: Backoff,
    request_backoff: Backoff,
    /// Start of the first wait that a request has ended, since this ring last let glommio's reactor run.
    bypassed_since: Cell<Option<Instant>>,
}

/// Skips waits while they keep missing, as on a busy shard or a slow disk.
#[derive(Debug, Default)]
struct Backoff {
    /// Waits to skip after the next miss. Each miss doubles it, and each hit takes a quarter off.
    next_skips: Cell<u32>,
    skips_left: Cell<u32>,
}

impl CommitRing {
    /// Must be called on the shard's executor, which must use io_uring.
    pub fn new(readiness: Rc<Readiness>, wait_max: Duration) -> io::Result<Self> {
        Ok(Self {
            ring: SideRing::new()?,
            readiness,
            short_wait: wait_max,
            wait_max: Cell::new(wait_max),
            disturbed_at: Cell::new(Instant::now()),
            order_backoff: Backoff::default(),
            request_backoff: Backoff::default(),
            bypassed_since: Cell::new(None),
        })
    }

    /// Sets the length of the next waits. `until_timer`: the time until the shard's deadline.
    pub fn plan_waits(&self, now: Instant, until_timer: Duration) {
        let is_undisturbed = now >= self.disturbed_at.get() + UNDISTURBED_AFTER;
        let factor = if is_undisturbed { LONG_WAIT_FACTOR } else { 1 };
        self.wait_max.set(until_timer.clamp(self.short_wait, self.short_wait * factor));
    }

    /// An event has come that no wait of this ring sees, and more of its kind may follow.
    pub fn on_disturbed(&self, now: Instant) {
        self.disturbed_at.set(now);
    }

    /// Returns whether an order may use this ring. Otherwise counts its wait as skipped.
    pub fn try_admit_order(&self) -> bool {
        self.order_backoff.try_admit()
    }

    /// Writes the buffer at `position`. Returns the number of bytes written. `serve`: see [`Self::execute`].
    pub async fn write(
        &self,
        file: &DirectFile,
        buffer: WriteBytes,
        position: u64,
        serve: impl AsyncFn() -> bool,
    ) -> io::Result<usize> {
        // If the task is dropped, the buffer leaks, since the kernel may still read it.
        let buffer = ManuallyDrop::new(buffer);
        let bytes = buffer.as_ptr();
        let write =
            opcode::Write::new(Fd(file.as_fd().as_raw_fd()), bytes.cast(), bytes.len() as u32);
        // SAFETY: the buffer is released only after the completion.
        let written = unsafe { self.execute(write.offset(position).build(), serve) }.await;
        drop(ManuallyDrop::into_inner(buffer));
        written
    }

    /// Does what `fdatasync` does.
    pub async fn flush(&self, file: &DirectFile, serve: impl AsyncFn() -> bool) -> io::Result<()> {
        let flush = opcode::Fsync::new(Fd(file.as_fd().as_raw_fd())).flags(FsyncFlags::DATASYNC);
        // SAFETY: a flush refers to no memory.
        unsafe { self.execute(flush.build(), serve) }.await.map(drop)
    }

    /// Returns the result of an operation. No other one may be in flight on this ring. `serve` handles the requests that
    /// arrive meanwhile, and returns whether the shard is idle again.
    ///
    /// # Safety
    /// The memory that the operation refers to must stay valid until this returns.
    async unsafe fn execute(
        &self,
        operation: squeue::Entry,
        serve: impl AsyncFn() -> bool,
    ) -> io::Result<usize> {
        // SAFETY: the caller keeps the memory valid.
        unsafe { self.ring.submit(operation) }.await;
        let result = self.wait_for_result(serve).await;
        self.order_backoff.on_wait(result.is_some());
        match result {
            Some(result) => result,
            None => {
                self.bypassed_since.set(None);
                self.ring.result().await
            }
        }
    }

    /// `None`: the wait has missed.
    async fn wait_for_result(&self, serve: impl AsyncFn() -> bool) -> Option<io::Result<usize>> {
        let mut now = Instant::now();
        let mut until = now + self.wait_max.get();
        while now < until {
            if self.take_reactor_due(now) {
                // Timers and new connections have their turn while the disk works.
                yield_to_io().await;
            } else if let Some(result) =
                self.ring.block_for_result(self.readiness.as_fd(), &timeout(until - now))
            {
                return Some(result);
            } else {
                self.on_reactor_bypassed(now);
            }
            if !serve().await {
                break;
            }
            now = Instant::now();
            // A request may have set an earlier timer.
            until = until.min(now + self.wait_max.get());
        }
        None
    }

    /// Returns whether the shard may wait for a request. Otherwise its executor parks.
    pub fn try_begin_request_wait(&self) -> bool {
        !self.take_reactor_due(Instant::now()) && self.request_backoff.try_admit()
    }

    /// Blocks the thread until a connection has an event, or the time is over. Returns whether there is an event.
    pub fn block_for_request(&self) -> bool {
        self.on_reactor_bypassed(Instant::now());
        let mut connections = [PollFd::new(&*self.readiness, PollFlags::IN)];
        let is_hit = poll(&mut connections, Some(&timeout(self.wait_max.get()))) == Ok(1);
        self.request_backoff.on_wait(is_hit);
        if !is_hit {
            self.bypassed_since.set(None);
        }
        is_hit
    }

    fn on_reactor_bypassed(&self, wait_began: Instant) {
        self.bypassed_since.update(|since| since.or(Some(wait_began)));
    }

    /// Returns whether the caller must let the reactor run now.
    fn take_reactor_due(&self, now: Instant) -> bool {
        let is_due =
            self.bypassed_since.get().is_some_and(|since| now >= since + self.wait_max.get());
        if is_due {
            self.bypassed_since.set(None);
        }
        is_due
    }
}

fn timeout(time: Duration) -> Timespec {
    time.try_into().expect("the settings limit a wait to 10 ms")
}

impl Backoff {
    fn try_admit(&self) -> bool {
        self.skips_left.replace(self.skips_left.get().saturating_sub(1)) == 0
    }

    fn on_wait(&self, is_hit: bool) {
        let skips = self.next_skips.get();
        if is_hit {
            self.next_skips.set(skips * 3 / 4);
        } else {
            self.skips_left.set(skips);
            self.next_skips.set((2 * skips + 2).min(SKIPS_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::OnceCell;
    use std::io::{PipeWriter, Write};

    use corelog_base::io::connection::Conn;
    use corelog_runtime::{sleep, spawn};

    use super::*;
    use crate::tests::on_io_uring;

    /// Longer than any wait that is meant to hit, also on a busy machine.
    const PATIENCE: Duration = Duration::from_secs(20);

    fn new_ring(wait_max: Duration) -> CommitRing {
        CommitRing::new(Rc::new(Readiness::new().unwrap()), wait_max).unwrap()
    }

    /// Stands for a stalled disk: reads a pipe that only another task of the same executor fills.
    async fn read_stalled_pipe(ring: &CommitRing) -> u8 {
        let (reader, mut writer) = io::pipe().unwrap();
        spawn(async move {
            sleep(Duration::from_millis(1)).await;
            writer.write_all(&[7]).unwrap();
        });
        let mut byte = 0;
        let read = opcode::Read::new(Fd(reader.as_raw_fd()), &raw mut byte, 1).build();
        // SAFETY: `byte` outlives the call.
        assert_eq!(unsafe { ring.execute(read, async || false) }.await.unwrap(), 1);
        byte
    }

    #[test]
    fn other_tasks_run_when_the_disk_stalls() {
        on_io_uring(async || {
            let ring = new_ring(Duration::from_micros(100));
            assert_eq!(read_stalled_pipe(&ring).await, 7);
            // The eventfd's counter is stale now.
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    #[test]
    fn request_that_keeps_the_shard_busy_ends_the_wait_for_the_disk() {
        on_io_uring(async || {
            let ((ring, _connection), rounds) = (flooded_ring(PATIENCE), Cell::new(0));
            let serve = |_: &Rc<PipeWriter>| {
                rounds.update(|count| count + 1);
                false
            };
            let timeout_at = Instant::now() + PATIENCE;
            assert!(!wait_for_pipe(&ring, serve).await);
            assert!(Instant::now() < timeout_at, "the request has not interrupted the wait");
            assert_eq!(rounds.get(), 1);
            let (ring, _connection) = flooded_ring(PATIENCE);
            assert_eq!(read_stalled_pipe(&ring).await, 7);
        });
    }

    /// A ring whose shard always has a request.
    fn flooded_ring(wait_max: Duration) -> (CommitRing, impl Sized) {
        let ring = new_ring(wait_max);
        let (mut client, connection) = std::os::unix::net::UnixStream::pair().unwrap();
        ring.readiness.watch(connection.as_fd(), Conn { index: 0, generation: 0 }).unwrap();
        // A new socket is writable. That event must not be mistaken for a request.
        ring.readiness.take_events(|_, input| assert_eq!(input, None));
        client.write_all(b"request").unwrap();
        (ring, (client, connection))
    }

    /// Lets the ring read a pipe, which stands for a disk. Returns whether the wait has hit. `serve` gets the pipe's other end.
    async fn wait_for_pipe(ring: &CommitRing, serve: impl Fn(&Rc<PipeWriter>) -> bool) -> bool {
        let (reader, writer) = io::pipe().unwrap();
        let (writer, byte) = (Rc::new(writer), Box::into_raw(Box::new(0_u8)));
        // SAFETY: the byte is never freed.
        unsafe { ring.ring.submit(opcode::Read::new(Fd(reader.as_raw_fd()), byte, 1).build()) }
            .await;
        let Some(result) = ring.wait_for_result(async || serve(&writer)).await else {
            return false;
        };
        assert_eq!(result.unwrap(), 1);
        // SAFETY: the read is complete.
        assert_eq!(unsafe { *byte }, 7);
        true
    }

    fn complete_read(mut writer: &PipeWriter) {
        writer.write_all(&[7]).unwrap();
    }

    #[test]
    fn requests_are_served_during_the_wait_for_the_disk() {
        on_io_uring(async || {
            let ((ring, _connection), rounds) = (flooded_ring(PATIENCE), Cell::new(0));
            let serve = |writer: &Rc<PipeWriter>| {
                rounds.update(|count| count + 1);
                if rounds.get() == 3 {
                    complete_read(writer);
                }
                true
            };
            assert!(wait_for_pipe(&ring, serve).await);
        });
    }

    #[test]
    fn timers_fire_during_the_wait_for_the_disk_once_the_reactor_is_due() {
        on_io_uring(async || {
            let ((ring, _connection), timer) = (flooded_ring(PATIENCE), OnceCell::new());
            let serve = |writer: &Rc<PipeWriter>| {
                let writer = Rc::clone(writer);
                timer.get_or_init(|| {
                    spawn(async move {
                        sleep(Duration::from_millis(1)).await;
                        complete_read(&writer);
                    })
                });
                // Makes the reactor due after each bypass.
                ring.bypassed_since.update(|since| since?.checked_sub(PATIENCE));
                true
            };
            assert!(wait_for_pipe(&ring, serve).await);
        });
    }

    #[test]
    fn executor_parks_after_a_while_although_every_wait_for_a_request_hits() {
        on_io_uring(async || {
            let wait_max = Duration::from_millis(1);
            let (ring, _connection) = flooded_ring(wait_max);
            for _ in 0..2 {
                assert!(ring.try_begin_request_wait());
                assert!(ring.block_for_request());
                std::thread::sleep(wait_max);
                assert!(!ring.try_begin_request_wait());
            }
        });
    }

    #[test]
    fn waits_are_long_only_while_the_shard_is_undisturbed_and_has_no_near_timer() {
        on_io_uring(async || {
            let ring = new_ring(Duration::from_millis(1));
            let start = Instant::now();
            let wait_ms = |after_ms, timer_ms| {
                ring.plan_waits(
                    start + Duration::from_millis(after_ms),
                    Duration::from_millis(timer_ms),
                );
                ring.wait_max.get().as_millis()
            };
            assert_eq!([50, 3, 0].map(|timer_ms| wait_ms(1_000, timer_ms)), [10, 3, 1]);
            ring.on_disturbed(start + Duration::from_secs(1));
            assert_eq!([1_999, 2_000].map(|after_ms| wait_ms(after_ms, 50)), [1, 10]);
        });
    }

    #[test]
    fn failed_operation_returns_its_error_number() {
        on_io_uring(async || {
            let ring = new_ring(PATIENCE);
            // SAFETY: a flush refers to no memory.
            let flushed =
                unsafe { ring.execute(opcode::Fsync::new(Fd(-1)).build(), async || true) }.await;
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
        assert!(admitted_of_1000(&[true]) >= 1_000 - SKIPS_MAX as usize);
        assert!(admitted_of_1000(&[[true; 9].as_slice(), &[false]].concat()) > 950);
    }
}
