//! The only place where the baseline server blocks: a single io_uring for both the sockets and the disk. The server
//! enters it once per wake-up.
//!
//! Without io_uring, writes and fsyncs block the thread, and `poll` waits for the sockets.

use std::collections::BTreeMap;
use std::fs::File;
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::{io, mem};

use corelog_tuning::IoBackend;
use corelog_tuning::probe::Buffer;
use io_uring::types::{Fd, FsyncFlags};
use io_uring::{IoUring, opcode};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::retry_on_intr;

use crate::os::uninterrupted;

const ENTRIES: u32 = 256;

/// An I/O request. [`Ring::wait`] returns each request once it has completed.
pub enum Order<'a> {
    /// Completes when the socket is readable.
    Poll {
        connection: usize,
        socket: &'a TcpStream,
    },
    Write {
        commit: u64,
        buffer: Buffer,
        bytes: usize,
        position: u64,
    },
    Flush {
        commit: u64,
    },
}

pub struct Ring<'a> {
    uring: Option<IoUring>,
    file: &'a File,
    in_flight: BTreeMap<u64, Order<'a>>,
    next_tag: u64,
}

impl<'a> Ring<'a> {
    pub fn new(backend: IoBackend, file: &'a File) -> io::Result<Self> {
        // Deferred task work needs Linux 6.1.
        let deferring =
            || IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(ENTRIES);
        let uring = match backend {
            IoBackend::IoUring => Some(deferring().or_else(|_| IoUring::new(ENTRIES))?),
            IoBackend::Threads => None,
        };
        Ok(Self { uring, file, in_flight: BTreeMap::new(), next_tag: 0 })
    }

    /// Queues a request. It is submitted with the next wait at the latest.
    pub fn push(&mut self, order: Order<'a>) -> io::Result<()> {
        let tag = self.next_tag;
        self.next_tag += 1;
        let order = self.in_flight.entry(tag).or_insert(order);
        let Some(uring) = &mut self.uring else { return Ok(()) };

        let file = Fd(self.file.as_raw_fd());
        let entry = match order {
            Order::Poll { socket, .. } => {
                opcode::PollAdd::new(Fd(socket.as_raw_fd()), libc::POLLIN as u32).build()
            }
            Order::Write { buffer, bytes, position, .. } => {
                opcode::Write::new(file, buffer[..*bytes].as_ptr(), *bytes as u32)
                    .offset(*position)
                    .build()
            }
            Order::Flush { .. } => opcode::Fsync::new(file).flags(FsyncFlags::DATASYNC).build(),
        };
        let entry = entry.user_data(tag);
        // SAFETY: the descriptors outlive the ring. A buffer's bytes are on the heap, and `in_flight` keeps them alive
        // until the request completes, even if the ring is dropped.
        while unsafe { uring.submission().push(&entry) }.is_err() {
            uring.submit()?;
        }
        Ok(())
    }

    /// Submits the queued requests, waits for a completion, and adds all completed requests to `complete`.
    pub fn wait(&mut self, complete: &mut Vec<Order<'a>>) -> io::Result<()> {
        let Some(uring) = &mut self.uring else { return self.wait_with_plain_calls(complete) };
        uninterrupted(|| uring.submit_and_wait(1))?;
        for completion in uring.completion() {
            let order = self.in_flight.remove(&completion.user_data());
            let result = completion.result();
            let count =
                usize::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?;
            if matches!(order, Some(Order::Write { bytes, .. }) if bytes != count) {
                return Err(io::ErrorKind::WriteZero.into());
            }
            complete.extend(order);
        }
        Ok(())
    }

    fn wait_with_plain_calls(&mut self, complete: &mut Vec<Order<'a>>) -> io::Result<()> {
        let mut sockets = Vec::new();
        for order in self.in_flight.values() {
            match order {
                Order::Poll { socket, .. } => sockets.push(PollFd::new(*socket, PollFlags::IN)),
                Order::Write { buffer, bytes, position, .. } => {
                    self.file.write_all_at(&buffer[..*bytes], *position)?
                }
                Order::Flush { .. } => self.file.sync_data()?,
            }
        }
        let is_disk_idle = sockets.len() == self.in_flight.len();
        if is_disk_idle {
            retry_on_intr(|| poll(&mut sockets, None))?;
        }

        let mut readable = sockets.iter().map(|socket| !socket.revents().is_empty());
        let finished = self.in_flight.extract_if(.., |_, order| match order {
            Order::Poll { .. } => readable.next() == Some(true),
            Order::Write { .. } | Order::Flush { .. } => true,
        });
        complete.extend(finished.map(|(_, order)| order));
        Ok(())
    }

    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }
}

impl Drop for Ring<'_> {
    fn drop(&mut self) {
        // Requests remain in flight only after an error. The kernel may still read their buffers.
        if !self.is_idle() {
            mem::forget(mem::take(&mut self.in_flight));
        }
    }
}
