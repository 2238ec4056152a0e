//! The simplest group commit: batches are copied into an aligned buffer while another commit is in flight.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::task::{Poll, Waker};

use corelog_runtime::{Buffer, DirectFile, spawn};

/// Meaning of the bare loop's acknowledgments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The batch is in memory.
    Memory,
    /// The write is complete, and not flushed.
    Unflushed,
    /// The write is complete, and so is a flush that began after it.
    Durable,
}

impl Mode {
    pub fn name(self) -> &'static str {
        match self {
            Self::Memory => "in memory",
            Self::Unflushed => "O_DIRECT, no flush",
            Self::Durable => "durable",
        }
    }
}

const BLOCK: usize = 4096;
/// A commit takes no more batches from this size on. The buffer has room for one more frame.
const TARGET_BYTES: usize = 1 << 20;
const BUFFER_BYTES: usize = TARGET_BYTES + (128 << 10);
const IN_FLIGHT_MAX: usize = 4;
/// A commit of this size starts even while earlier commits are in flight.
const PIPELINE_BYTES: usize = 64 << 10;
/// Size of the broker's headers of a commit and of an entry.
const HEADER_BYTES: usize = 64;

/// A request: connection and correlation.
pub type Request = (usize, u64);

/// The commit that takes batches.
struct Open {
    buffer: Buffer,
    filled: usize,
    requests: Vec<Request>,
}

struct InFlight {
    number: u64,
    requests: Vec<Request>,
    complete: bool,
}

/// The log of the bare loop. The tasks of one core share it, and never borrow it across an await.
pub struct Commits {
    mode: Mode,
    file: Rc<DirectFile>,
    file_bytes: u64,
    position: Cell<u64>,
    open: RefCell<Option<Open>>,
    in_flight: RefCell<VecDeque<InFlight>>,
    number: Cell<u64>,
    waiting_for_room: RefCell<Vec<Waker>>,
    idle_buffers: RefCell<Vec<Buffer>>,
    lists: RefCell<Vec<Vec<Request>>>,
}

impl Commits {
    pub fn new(mode: Mode, file: Rc<DirectFile>, file_bytes: u64) -> Self {
        Self {
            mode,
            file,
            file_bytes,
            position: Cell::new(0),
            open: RefCell::default(),
            in_flight: RefCell::default(),
            number: Cell::new(0),
            waiting_for_room: RefCell::default(),
            idle_buffers: RefCell::default(),
            lists: RefCell::default(),
        }
    }

    /// Copies a batch into the open commit. Returns false if that is full: see [`Self::room`].
    pub fn append(&self, request: Request, batch: &[u8]) -> bool {
        let mut slot = self.open.borrow_mut();
        let open = slot.get_or_insert_with(|| Open {
            buffer: self
                .idle_buffers
                .borrow_mut()
                .pop()
                .unwrap_or_else(|| Buffer::new(BUFFER_BYTES)),
            filled: HEADER_BYTES,
            requests: self.lists.borrow_mut().pop().unwrap_or_default(),
        });
        let start = open.filled + HEADER_BYTES;
        let end = (start + batch.len()).next_multiple_of(8);
        if end > BUFFER_BYTES || (open.filled >= TARGET_BYTES) {
            return false;
        }
        let bytes = &mut *open.buffer;
        bytes[open.filled..start].fill(1);
        bytes[start..start + batch.len()].copy_from_slice(batch);
        open.filled = end;
        open.requests.push(request);
        if self.mode == Mode::Memory {
            // Nothing is written, so the buffer is used again.
            open.requests.clear();
            if open.filled >= TARGET_BYTES {
                open.filled = HEADER_BYTES;
            }
        }
        true
    }

    /// Waits until a full commit has started.
    pub async fn room(&self) {
        let mut has_waited = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_waited, true) {
                return Poll::Ready(());
            }
            self.waiting_for_room.borrow_mut().push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Starts the open commit if none is in flight, or if it has enough batches.
    pub fn start(self: &Rc<Self>, acknowledge: &Rc<impl Fn(&[Request]) + 'static>) {
        let mut in_flight = self.in_flight.borrow_mut();
        let mut slot = self.open.borrow_mut();
        let Some(open) = &*slot else { return };
        let pipelined = in_flight.len() < IN_FLIGHT_MAX && open.filled >= PIPELINE_BYTES;
        if self.mode == Mode::Memory || !(in_flight.is_empty() || pipelined) {
            return;
        }
        let Some(mut open) = slot.take() else { return };
        let bytes = open.filled.next_multiple_of(BLOCK);
        open.buffer[open.filled..bytes].fill(0);
        let mut position = self.position.get();
        if position + bytes as u64 > self.file_bytes {
            position = 0;
        }
        self.position.set(position + bytes as u64);
        let number = self.number.replace(self.number.get() + 1);
        in_flight.push_back(InFlight { number, requests: open.requests, complete: false });
        self.waiting_for_room.borrow_mut().drain(..).for_each(Waker::wake);
        let (commits, acknowledge) = (self.clone(), acknowledge.clone());
        let mut buffer = open.buffer;
        spawn(async move {
            if let Err(error) = commits.write(&mut buffer, bytes, position).await {
                panic!("the floor's disk failed: {error}");
            }
            commits.idle_buffers.borrow_mut().push(buffer);
            commits.finish(number, &*acknowledge);
            commits.start(&acknowledge);
        });
    }

    async fn write(&self, buffer: &mut Buffer, bytes: usize, position: u64) -> io::Result<()> {
        let written = self.file.write_at(buffer.prefix(bytes), position).await?;
        if written != bytes {
            return Err(io::Error::other("a short write"));
        }
        if self.mode == Mode::Durable {
            self.file.flush().await?;
        }
        Ok(())
    }

    /// Acknowledges in order: a complete commit waits for the ones before it.
    fn finish(&self, number: u64, acknowledge: &impl Fn(&[Request])) {
        let mut in_flight = self.in_flight.borrow_mut();
        if let Some(commit) = in_flight.iter_mut().find(|commit| commit.number == number) {
            commit.complete = true;
        }
        while in_flight.front().is_some_and(|commit| commit.complete) {
            if let Some(mut commit) = in_flight.pop_front() {
                acknowledge(&commit.requests);
                commit.requests.clear();
                self.lists.borrow_mut().push(commit.requests);
            }
        }
    }

    /// Whether no commit is open or in flight.
    pub fn is_idle(&self) -> bool {
        self.in_flight.borrow().is_empty()
            && (self.mode == Mode::Memory || self.open.borrow().is_none())
    }
}
