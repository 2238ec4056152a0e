//! The cell through which one record's result reaches its [`Delivery`](super::Delivery).
//!
//! A fast producer has many thousands of records in flight, so their cells fall out of the CPU caches. Cells are
//! therefore small and allocated in pages, and all records of a batch refer to one result.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, Waker};

use super::core::Shared;
use super::delivery::Report;
use super::failures::Failure;
use crate::Error;

/// Cells per page. A single live cell keeps its whole 1 KiB page allocated, including results that were never taken.
const PAGE_CELLS: usize = 32;

/// The result of a batch. Here [`Report::offset`] is the offset of the batch's first record.
pub(super) type BatchResult = Arc<Result<Report, Failure>>;

/// A reference to one cell. The engine and the application each hold such a reference.
#[derive(Clone)]
pub(super) struct Cell {
    page: Arc<Page>,
    index: u8,
}

struct Page {
    client: Weak<Shared>,
    cells: [Mutex<State>; PAGE_CELLS],
}

enum State {
    InFlight(Option<Waker>),
    /// The batch's result, and the record's position in that batch.
    Done(BatchResult, u32),
    Taken,
}

/// Hands out the cells of one client. A cell serves at most one accepted record.
#[derive(Debug, Default)]
pub(super) struct CellAllocator {
    /// The next cell of the current page, or `None` if a new page is needed.
    next: Option<Cell>,
    /// The cell of a rejected record, kept for reuse. Otherwise, retries of `try_send` would use up pages.
    unused: Option<Cell>,
}

impl CellAllocator {
    pub fn allocate(&mut self, client: &Arc<Shared>) -> Cell {
        if let Some(cell) = self.unused.take() {
            return cell;
        }
        let cell = self.next.take().unwrap_or_else(|| {
            let cells = std::array::from_fn(|_| Mutex::new(State::InFlight(None)));
            Cell { page: Arc::new(Page { client: Arc::downgrade(client), cells }), index: 0 }
        });
        let index = cell.index + 1;
        self.next = (usize::from(index) < PAGE_CELLS).then(|| Cell { index, ..cell.clone() });
        cell
    }

    /// Takes back the cell of a record that was not accepted.
    pub fn give_back(&mut self, cell: Cell) {
        self.unused = Some(cell);
    }
}

impl Cell {
    /// Returns the client that allocated the cell, or `None` if the client is gone.
    pub fn client(&self) -> Option<Arc<Shared>> {
        self.page.client.upgrade()
    }

    /// Stores the batch's result and the record's `position` in that batch, and wakes the waiting task.
    pub fn complete(&self, result: &BatchResult, position: u32) {
        let before =
            std::mem::replace(&mut *self.lock(), State::Done(Arc::clone(result), position));
        if let State::InFlight(Some(waker)) = before {
            waker.wake();
        }
    }

    pub fn is_done(&self) -> bool {
        !matches!(*self.lock(), State::InFlight(_))
    }

    /// Returns the result of [`Self::take`] once the record is delivered or has failed.
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<Result<Report, Error>> {
        let mut state = self.lock();
        match &mut *state {
            State::InFlight(Some(waker)) => waker.clone_from(context.waker()),
            State::InFlight(none) => *none = Some(context.waker().clone()),
            State::Done(..) | State::Taken => return Poll::Ready(take_result(state)),
        }
        Poll::Pending
    }

    /// Takes the record's result. Returns [`Error::Closed`] if the cell has none.
    pub fn take(&self) -> Result<Report, Error> {
        take_result(self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.page.cells[usize::from(self.index)].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn take_result(mut state: MutexGuard<'_, State>) -> Result<Report, Error> {
    let before = std::mem::replace(&mut *state, State::Taken);
    // Release the lock before the old state is dropped, because dropping a waker runs the application's code.
    drop(state);
    let State::Done(result, position) = before else { return Err(Error::Closed) };
    Arc::unwrap_or_clone(result).map_err(Failure::receive).map(|first| Report {
        offset: first.offset.map(|base| base.advance(position.into())),
        ..first
    })
}

impl std::fmt::Debug for Cell {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cell").field("is_done", &self.is_done()).finish()
    }
}
