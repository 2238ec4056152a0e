//! Keeps a fixed number of direct reads or writes in flight, as the broker and `fio` do.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::{Duration, Instant};

use rustix::io::ReadWriteFlags;

use super::nanos_since;
use super::queue::{Call, Queue};
use crate::IoBackend;

/// What a job does to each block of the file.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Operation {
    /// A read.
    Read,
    /// A write, without an fsync.
    Write,
    /// A write, and then an `fdatasync`.
    WriteAndSync,
    /// A write with `RWF_DSYNC`.
    WriteDsync,
}

/// The order of a job's positions in the file.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Pattern {
    /// Sequential access. The job ends early if it reaches the end of the range.
    Once,
    /// Sequential, wrapping around at the end of the range.
    Cyclic,
    /// Like `Cyclic`, with a sleep before each operation.
    Paced,
    /// Uniformly distributed.
    Random,
}

/// A workload for one file, which is open for direct I/O.
#[derive(Clone, Copy, Debug)]
pub struct Job {
    /// What is done.
    pub operation: Operation,
    /// Where it is done.
    pub pattern: Pattern,
    /// Size of one operation.
    pub bytes: u64,
    /// Operations in flight, at least 1.
    pub depth: u64,
}

/// The measurements of a job.
#[derive(Debug)]
pub struct Outcome {
    /// The latency of each operation, in ns.
    pub latencies: Vec<u64>,
    /// The latencies of the `fdatasync` calls alone, in ns.
    pub flushes: Vec<u64>,
    /// Bytes transferred in total.
    pub bytes: u64,
    /// The mean rate.
    pub bytes_per_second: u64,
}

#[derive(Clone, Copy)]
enum Slot {
    Free,
    Transferring { since: Instant },
    Flushing { since: Instant, written: Instant },
}

impl Job {
    /// Runs within the first `range` bytes of the file for `time`, and at least once per slot.
    pub fn run(
        self,
        backend: IoBackend,
        file: &File,
        range: u64,
        time: Duration,
    ) -> io::Result<Outcome> {
        std::thread::scope(|scope| {
            let queue = Queue::new(backend, scope, file, self.depth as usize, self.bytes as usize)?;
            self.run_on(queue, range, time)
        })
    }

    fn run_on(self, mut queue: Queue<'_>, range: u64, time: Duration) -> io::Result<Outcome> {
        let random = RandomState::new();
        let places = (range / self.bytes).max(1);
        let mut slots = vec![Slot::Free; self.depth as usize];
        let (mut latencies, mut flushes, mut started) = (Vec::new(), Vec::new(), 0);
        let begin = Instant::now();
        let mut free: Vec<usize> = (0..slots.len()).collect();
        loop {
            while (started < self.depth || begin.elapsed() < time)
                && (self.pattern != Pattern::Once || started < places)
                && let Some(index) = free.pop()
            {
                if self.pattern == Pattern::Paced {
                    std::thread::sleep(super::PAUSE);
                }
                let place = if self.pattern == Pattern::Random {
                    random.hash_one(started)
                } else {
                    started
                };
                slots[index] = Slot::Transferring { since: Instant::now() };
                queue.push(index, self.transfer(place % places * self.bytes))?;
                started += 1;
            }
            if free.len() == slots.len() {
                break;
            }
            for (index, result) in queue.completions()? {
                let bytes = result? as u64;
                let since = match std::mem::replace(&mut slots[index], Slot::Free) {
                    Slot::Transferring { .. } if bytes != self.bytes => {
                        return Err(io::Error::other("a transfer was cut short"));
                    }
                    Slot::Transferring { since } if self.operation == Operation::WriteAndSync => {
                        slots[index] = Slot::Flushing { since, written: Instant::now() };
                        queue.push(index, Call::Flush)?;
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
        let bytes = started * self.bytes;
        let bytes_per_second = super::per_second(bytes, nanos_since(begin));
        Ok(Outcome { latencies, flushes, bytes, bytes_per_second })
    }

    fn transfer(self, position: u64) -> Call {
        match self.operation {
            Operation::Read => Call::Read { position },
            Operation::WriteDsync => Call::Write { position, flags: ReadWriteFlags::DSYNC },
            _ => Call::Write { position, flags: ReadWriteFlags::empty() },
        }
    }
}
