//! Charges each queue to an account, and divides that account's share among its queues.
//!
//! A queue uses memory only while its partition is loaded. On loading, the queue is charged to the owner named in its
//! records. The first worker then takes over the charge, because workers cause the retries, and because an admin may
//! have created the queues for all teams.
//!
//! A queue may use as much memory as its account still has free, so an account's largest queue is the first to run out
//! of memory.

use corelog_api::Subject;
use corelog_base::account::{Account, Charge, Use, share};
use corelog_step::Cx;

/// Minimum size of a queue's window of cached records, so that the queue always makes progress.
const WINDOW_BYTES_MIN: usize = 16 << 10;

#[derive(Debug)]
pub struct QueueCharges {
    /// The charge for leases, retries, delays and keys, which count as stored state.
    state: Charge,
    /// The charge for cached records that could be read again, which count as borrowed memory.
    cache: Charge,
    payer: Payer,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Payer {
    Owner,
    FirstWorker,
}

impl QueueCharges {
    pub fn new(cx: &Cx<'_>, owner: &Subject) -> Self {
        let account = owner.account();
        Self {
            state: cx.ledgers.stored.charge(&account, Use::Queues),
            cache: cx.ledgers.borrowed.charge(&account, Use::Queues),
            payer: Payer::Owner,
        }
    }

    /// Called when a worker asks for jobs. The first worker's account takes over the queue's charges. The superuser is
    /// an exception, because it may use the memory reserve. If the superuser paid, no share would limit the queue's
    /// other workers.
    pub fn on_worker(&mut self, worker: &Subject) {
        if self.payer == Payer::FirstWorker || *worker == Subject::Superuser {
            return;
        }
        let account = worker.account();
        self.state.transfer(&account);
        self.cache.transfer(&account);
        self.payer = Payer::FirstWorker;
    }

    pub fn set(&mut self, state_bytes: usize, cached_bytes: usize) {
        self.state.set(state_bytes);
        self.cache.set(cached_bytes);
    }

    pub fn account(&self) -> &Account {
        self.state.account()
    }

    pub fn is_share_full(&self) -> bool {
        self.state.room() == 0
    }

    pub fn state_bytes_max(&self) -> usize {
        self.state.amount().midpoint(self.state.room())
    }

    /// Size limit for the queue's window of cached records. Half of the account's share is kept free for the account's
    /// requests.
    pub fn window_bytes_max(&self, cx: &Cx<'_>) -> usize {
        let spare = room_beyond(cx, &self.cache, 2);
        let bytes = self.cache.amount().midpoint(spare).max(WINDOW_BYTES_MIN);

        // Round down to a power of two. If the limit changed with each of the account's requests, records would keep
        // being evicted and reread.
        1 << bytes.ilog2()
    }

    /// Whether the queue may read more records. Large records can exceed the window's limit.
    pub fn may_read(&self, cx: &Cx<'_>) -> bool {
        let is_modest = self.cache.held_by_account() <= cx.ledgers.borrowed.capacity() / 32;
        is_modest || room_beyond(cx, &self.cache, 8) > 0
    }
}

/// Opens the charge for a watch that has to wait. Returns `None` if the account has too many watches.
pub fn admit_watch(cx: &Cx<'_>, worker: &Subject) -> Option<Charge> {
    let charge = cx.ledgers.borrowed.charge(&worker.account(), Use::Sessions);
    (room_beyond(cx, &charge, 4) > 0).then_some(charge)
}

/// The memory that an account may still borrow while keeping 1/`parts` of its share free.
fn room_beyond(cx: &Cx<'_>, charge: &Charge, parts: usize) -> usize {
    let held = charge.held_by_account();
    let ceiling =
        share::ceiling(cx.ledgers.borrowed.capacity(), cx.used_bytes().saturating_sub(held));
    (ceiling - ceiling / parts).saturating_sub(held)
}
