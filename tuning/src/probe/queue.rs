//! Passes the probe's reads, writes and fsyncs to the kernel as the broker would: through io_uring, or on threads.

use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::ops::{Deref, DerefMut, Range};
use std::os::fd::AsRawFd;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::Scope;

use io_uring::{IoUring, opcode, types};
use rustix::io::ReadWriteFlags;

use super::BLOCK_BYTES;
use crate::IoBackend;

/// One system call. A transfer has the size of its slot's buffer.
#[derive(Clone, Copy)]
pub enum Call {
    Read { position: u64 },
    Write { position: u64, flags: ReadWriteFlags },
    Flush,
}

/// A slot, and the number of bytes that its call has transferred.
type Completion = (usize, io::Result<usize>);

/// Slots for calls on one file. Each slot has a buffer, and takes one call at a time.
pub struct Queue<'a>(Kind<'a>);

enum Kind<'a> {
    IoUring { ring: Box<IoUring>, file: &'a File, buffers: Vec<Buffer>, in_flight: usize },
    Threads { calls: Vec<Sender<Call>>, completions: Receiver<Completion> },
}

impl<'a> Queue<'a> {
    pub fn new(
        backend: IoBackend,
        scope: &'a Scope<'a, '_>,
        file: &'a File,
        slots: usize,
        bytes: usize,
    ) -> io::Result<Self> {
        let buffers: Vec<_> = (0..slots).map(|_| Buffer::new(bytes)).collect();
        if backend == IoBackend::IoUring {
            let ring = Box::new(IoUring::new(slots as u32)?);
            return Ok(Self(Kind::IoUring { ring, file, buffers, in_flight: 0 }));
        }

        let (complete, completions) = mpsc::channel();
        let mut calls = Vec::new();
        for (slot, mut buffer) in buffers.into_iter().enumerate() {
            let (sender, receiver) = mpsc::channel::<Call>();
            calls.push(sender);
            let complete = complete.clone();
            scope.spawn(move || {
                for call in receiver {
                    _ = complete.send((slot, call.execute(file, &mut buffer)));
                }
            });
        }
        Ok(Self(Kind::Threads { calls, completions }))
    }

    /// Queues a call. The slot's previous call must be complete.
    pub fn push(&mut self, slot: usize, call: Call) -> io::Result<()> {
        match &mut self.0 {
            Kind::IoUring { ring, file, buffers, in_flight } => {
                let entry = call.entry(file, &mut buffers[slot]).user_data(slot as u64);
                *in_flight += 1;
                // SAFETY: the buffer is not freed while a call is in flight: see `drop`.
                unsafe { ring.submission().push(&entry) }.map_err(io::Error::other)
            }
            Kind::Threads { calls, .. } => calls[slot].send(call).map_err(io::Error::other),
        }
    }

    /// Waits until at least one call is complete, and returns all completed calls.
    pub fn completions(&mut self) -> io::Result<Vec<Completion>> {
        match &mut self.0 {
            Kind::IoUring { ring, in_flight, .. } => {
                if let Err(error) = ring.submit_and_wait(1)
                    && error.kind() != io::ErrorKind::Interrupted
                {
                    return Err(error);
                }
                let completions = ring.completion().map(|entry| {
                    *in_flight -= 1;
                    let error = |_| io::Error::from_raw_os_error(-entry.result());
                    (entry.user_data() as usize, usize::try_from(entry.result()).map_err(error))
                });
                Ok(completions.collect())
            }
            Kind::Threads { completions, .. } => {
                Ok(vec![completions.recv().map_err(io::Error::other)?])
            }
        }
    }
}

impl Drop for Queue<'_> {
    fn drop(&mut self) {
        // After an error the kernel may still be using the buffers.
        if let Kind::IoUring { buffers, in_flight: 1.., .. } = &mut self.0 {
            std::mem::take(buffers).leak();
        }
    }
}

impl Call {
    fn execute(self, file: &File, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(match self {
            Self::Read { position } => rustix::io::pread(file, buffer, position)?,
            Self::Write { position, flags } => {
                rustix::io::pwritev2(file, &[io::IoSlice::new(buffer)], position, flags)?
            }
            Self::Flush => file.sync_data().map(|()| 0)?,
        })
    }

    fn entry(self, file: &File, buffer: &mut [u8]) -> io_uring::squeue::Entry {
        let file = types::Fd(file.as_raw_fd());
        let len = buffer.len() as u32;
        match self {
            Self::Read { position } => {
                opcode::Read::new(file, buffer.as_mut_ptr(), len).offset(position).build()
            }
            Self::Write { position, flags } => opcode::Write::new(file, buffer.as_ptr(), len)
                .offset(position)
                .rw_flags(flags.bits() as _)
                .build(),
            Self::Flush => opcode::Fsync::new(file).flags(types::FsyncFlags::DATASYNC).build(),
        }
    }
}

/// A buffer for direct I/O. Each block starts with random bytes, because some disks compress or skip zeros.
#[derive(Debug)]
pub struct Buffer {
    memory: Vec<u8>,
    aligned: Range<usize>,
}

impl Buffer {
    /// Allocates `bytes`.
    pub fn new(bytes: usize) -> Self {
        let random = RandomState::new();
        let block: Vec<_> = (0..BLOCK_BYTES).map(|index| random.hash_one(index) as u8).collect();
        let memory = block.repeat(bytes.div_ceil(block.len()) + 1);
        let start = memory.as_ptr().align_offset(BLOCK_BYTES as usize);
        Self { memory, aligned: start..start + bytes }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[self.aligned.clone()]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.memory[self.aligned.clone()]
    }
}
