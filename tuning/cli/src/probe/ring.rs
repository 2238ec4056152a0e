//! Keeps a fixed number of direct reads or writes in flight through io_uring, as the broker and `fio` do.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use io_uring::{IoUring, opcode, types};
use rustix::io::ReadWriteFlags;

use super::nanos_since;
use crate::capacity::{BLOCK_BYTES, COMMIT_BYTES_MAX, DEPTH_MAX, FlushMethod, Latency};

const BUFFER_BYTES: u64 = DEPTH_MAX * COMMIT_BYTES_MAX;
pub const RING_DEPTH: u64 = 32;

#[derive(Clone, Copy, PartialEq)]
pub enum Operation {
    Read,
    Write,
    Commit(FlushMethod),
}

#[derive(Clone, Copy, PartialEq)]
pub enum Pattern {
    /// Sequential. The job ends early at the end of the range.
    Once,
    /// Sequential, from the start again at the end of the range.
    Cyclic,
    /// Like `Cyclic`, with a sleep before each operation.
    Paced,
    Random,
}

#[derive(Clone, Copy)]
pub struct Job {
    pub operation: Operation,
    pub pattern: Pattern,
    /// Size of one operation. `bytes` times `depth` is at most 4 MiB.
    pub bytes: u64,
    /// 1 to [`RING_DEPTH`].
    pub depth: u64,
}

pub struct Outcome {
    pub latency: Latency,
    /// Latency of the `fdatasync` calls alone.
    pub flush: Latency,
    pub bytes: u64,
    pub bytes_per_second: u64,
}

#[derive(Clone, Copy)]
enum Slot {
    Free,
    Transferring { since: Instant },
    Flushing { since: Instant, written: Instant },
}

/// Must not be used again after an error, since operations may still be in flight.
pub struct Ring {
    ring: IoUring,
    /// `BUFFER_BYTES`, aligned to a block. Never freed, and accessed only by the kernel.
    buffer: *mut u8,
    random: RandomState,
}

impl Ring {
    pub fn new() -> io::Result<Self> {
        let random = RandomState::new();
        // Random bytes, since some disks compress or skip zeros.
        let words: Vec<u64> =
            (0..(BUFFER_BYTES + BLOCK_BYTES) / 8).map(|it| random.hash_one(it)).collect();
        let start = words.leak().as_mut_ptr().cast::<u8>();
        let buffer = start.map_addr(|address| address.next_multiple_of(BLOCK_BYTES as usize));
        Ok(Self { ring: IoUring::new(RING_DEPTH as u32)?, buffer, random })
    }

    /// Runs `job` within the first `range` bytes of the file for `time`, and at least once per slot.
    pub fn run(
        &mut self,
        file: &File,
        range: u64,
        job: Job,
        time: Duration,
    ) -> io::Result<Outcome> {
        let places = (range / job.bytes).max(1);
        let mut slots = vec![Slot::Free; job.depth as usize];
        let (mut latencies, mut flushes, mut started) = (Vec::new(), Vec::new(), 0);
        let begin = Instant::now();
        let mut free: Vec<usize> = (0..slots.len()).collect();
        loop {
            while (started < job.depth || begin.elapsed() < time)
                && (job.pattern != Pattern::Once || started < places)
                && let Some(index) = free.pop()
            {
                if job.pattern == Pattern::Paced {
                    std::thread::sleep(super::PAUSE);
                }
                let place = if job.pattern == Pattern::Random {
                    self.random.hash_one(started)
                } else {
                    started
                };
                slots[index] = Slot::Transferring { since: Instant::now() };
                self.push(file, job, index, Some(place % places * job.bytes))?;
                started += 1;
            }
            if free.len() == slots.len() {
                break;
            }
            for (index, result) in self.completions()? {
                let bytes =
                    u64::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?;
                let since = match std::mem::replace(&mut slots[index], Slot::Free) {
                    Slot::Transferring { .. } if bytes != job.bytes => {
                        return Err(io::Error::other("a transfer was cut short"));
                    }
                    Slot::Transferring { since }
                        if job.operation == Operation::Commit(FlushMethod::Fdatasync) =>
                    {
                        slots[index] = Slot::Flushing { since, written: Instant::now() };
                        self.push(file, job, index, None)?;
                        continue;
                    }
                    Slot::Transferring { since } => since,
                    Slot::Flushing { since, written } => {
                        flushes.push(nanos_since(written));
                        since
                    }
                    Slot::Free => unreachable!("a free slot has no operation"),
                };
                latencies.push(nanos_since(since));
                free.push(index);
            }
        }
        let bytes = started * job.bytes;
        let bytes_per_second = super::per_second(bytes, nanos_since(begin));
        Ok(Outcome {
            latency: Latency::of(latencies),
            flush: Latency::of(flushes),
            bytes,
            bytes_per_second,
        })
    }

    /// Queues the transfer of a slot at `position`, or without a position its flush.
    fn push(
        &mut self,
        file: &File,
        job: Job,
        slot: usize,
        position: Option<u64>,
    ) -> io::Result<()> {
        assert!((slot as u64 + 1) * job.bytes <= BUFFER_BYTES);
        let buffer = self.buffer.wrapping_add(slot * job.bytes as usize);
        let (file, len) = (types::Fd(file.as_raw_fd()), job.bytes as u32);
        let write = |at| opcode::Write::new(file, buffer, len).offset(at);
        let entry = match (position, job.operation) {
            (None, _) => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
            (Some(at), Operation::Read) => opcode::Read::new(file, buffer, len).offset(at).build(),
            (Some(at), Operation::Commit(FlushMethod::Dsync)) => {
                write(at).rw_flags(ReadWriteFlags::DSYNC.bits() as _).build()
            }
            (Some(at), _) => write(at).build(),
        };
        // SAFETY: by the assertion, the entry points into the buffer. The buffer is leaked, so it outlives every
        // operation, and no reference to it exists.
        unsafe { self.ring.submission().push(&entry.user_data(slot as u64)) }
            .map_err(io::Error::other)
    }

    /// Submits and waits. Returns the slot and the result of each completion.
    fn completions(&mut self) -> io::Result<Vec<(usize, i32)>> {
        match self.ring.submit_and_wait(1) {
            Err(error) if error.kind() != io::ErrorKind::Interrupted => Err(error),
            _ => Ok(self
                .ring
                .completion()
                .map(|it| (it.user_data() as usize, it.result()))
                .collect()),
        }
    }
}
