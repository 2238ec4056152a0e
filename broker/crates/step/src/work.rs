//! [`Work`]: counts a shard's work per account, and decides when an account has to yield.
//!
//! A step has no clock, and a simulation must be reproducible from its seed, so work is estimated, in units of about a
//! nanosecond.
//!
//! A pass lasts from one `Event::Turn` to the next, and in each pass the driver reads ready sockets for a limited time.
//! A time slice limits two things: the total work that a turn does for the backlogs, and the work that one account's
//! new requests may cause in a pass. The last item may overrun the slice. Prompt work runs outside of any slice, in the
//! same step that made it runnable.
//!
//! An account is busy if it has recently used more than an eighth of the core. An account is quiet if it is not busy
//! and has no backlog. Each account's counters are in a `Payer`. A connection keeps a reference to its `Payer` to avoid
//! a lookup.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;

use corelog_base::account::Account;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::SLICE_WORK;
use corelog_base::planted::{Bug, is_planted};

use super::pause::{Pause, QuietWriteGroup};

/// Once a step has done this much prompt work, it defers the rest to a slice. The amount is enough for the fetches of a
/// few consumers.
const PROMPT_WORK: u64 = SLICE_WORK / 4;
/// Work that took time t counts as recent for t times this factor. An account is busy while its recent work exceeds one
/// slice.
const LOAD_FACTOR: u64 = 8;
const LOAD_BURST: Nanos = Nanos(LOAD_FACTOR * SLICE_WORK);
/// An account stops being busy once it has been idle for this long, regardless of how much work it did before.
const LOAD_MEMORY: Nanos = Nanos::from_millis(50);
/// Once all accounts together have done this much work in a pass, new requests wait for their turn.
const PASS_WORK: u64 = 8 * SLICE_WORK;
/// When two successive requests come from different accounts, slices stay short for this long.
const RIVAL_FOR: Nanos = Nanos::from_secs(1);
/// Each time this many new payers have been created, all payers without a connection are removed. Until then, such
/// payers are kept for the operator's reports.
const IDLE_PAYERS_MAX: usize = 256;
/// Reports cover the current period of this length, and the one before it.
const PERIOD: Nanos = Nanos::from_secs(5);

/// The cost estimates. Only their order of magnitude matters.
pub mod cost {
    /// Cost of handling a frame or a batch, excluding the per-byte cost.
    pub const FRAME: u64 = 400;
    /// Cost of a request other than a produce, or of one poll of an exchange.
    pub const REQUEST: u64 = 3_000;
    /// Cost of visiting one partition during a fetch pass.
    pub const PARTITION: u64 = 250;
    /// Cost of one call that a search makes to the log. The call scans the lane's segment list, which may have
    /// thousands of entries.
    pub const LOOKUP: u64 = 8_000;
    /// Cost of a producer's first batch in a partition. Covers creating the producer entry with its owner, inserting
    /// the entry into the table, and evicting another entry.
    pub const NEW_PRODUCER: u64 = 5_000;
    /// Cost of one offset that a group commits, including encoding its journal record.
    pub const COMMITTED_OFFSET: u64 = 800;
    /// Cost of running a partition's queues once, excluding the cost of the records.
    pub const QUEUE_RUN: u64 = 16_000;
    /// Cost of producing a report for the operator. A report visits all connections or all lanes.
    pub const REPORT: u64 = 100_000;
    /// Cost of accepting a connection and later closing it.
    pub const CONNECTION: u64 = 40_000;

    /// Cost of decoding, looking up or encoding a request or a response of this size.
    pub const fn message(bytes: usize) -> u64 {
        REQUEST + 8 * bytes as u64
    }

    /// Like [`message`], for the chunk of a partition move. That is one large field, which is only copied.
    pub const fn chunk(bytes: usize) -> u64 {
        REQUEST + 2 * copy(bytes as u64)
    }

    /// Cost of checksumming and copying this many bytes.
    pub const fn copy(bytes: u64) -> u64 {
        bytes / 2
    }

    /// Cost of queuing stored batches for a socket. The batches are copied only if the response is small.
    pub fn queued_batches(count: usize, bytes: u64) -> u64 {
        30 * count as u64 + copy(bytes.min(1 << 20))
    }

    /// Cost of fetching this many bytes from the bucket. The bytes are copied out of the bucket's response,
    /// checksummed, and copied into the pool.
    pub const fn bucket_read(bytes: u64) -> u64 {
        2 * copy(bytes)
    }
}

/// The work that one account has caused on a shard, as reported to the operator.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AccountWork {
    pub account: Account,
    /// Estimated CPU time per second, over the last 5 to 10 seconds. A full second equals a full core.
    pub per_second: Nanos,
}

/// Tracks the estimated work of a shard, in total and per account.
#[derive(Debug, Default)]
pub struct Work {
    total: u64,
    pass: u64,
    total_before_pass: u64,
    payers: BTreeMap<Account, Rc<Payer>>,
    /// Number of payers that remained after idle payers were last removed.
    kept_payers: usize,
    /// The payer of the latest request.
    latest: Option<Rc<Payer>>,
    /// Until this time, the shard assumes that several accounts are competing for it.
    contested_until: Monotonic,
    /// The maximum `load_until` across all payers.
    load_until: Monotonic,
    /// The value of `total` at which this step's slice ends. 0 if the step has no slice.
    slice_end: u64,
    /// Prompt work of this step.
    prompt: u64,
    pause: Pause,
}

/// The counters of one account.
#[derive(Debug, Default)]
pub struct Payer {
    account: Account,
    by_pass: Cell<Recent>,
    by_period: Cell<Recent>,
    inflow: Inflow,
    /// The time at which the account's past work no longer counts as recent.
    load_until: Cell<Monotonic>,
    /// Number of items that the account has in the backlogs of all `Turns`.
    backlog_count: Cell<usize>,
}

/// Sums for the two most recent intervals in a numbered sequence.
#[derive(Clone, Copy, Debug, Default)]
struct Recent {
    interval: u64,
    current: u64,
    previous: u64,
}

/// Distinguishes a bulk sender from a quiet one, using a leaky bucket that drains at 4 MB/s.
#[derive(Debug, Default)]
pub struct Inflow {
    drained_at: Cell<Monotonic>,
}

impl Work {
    /// All work in the steps of this shard so far.
    #[inline]
    pub fn total(&self) -> u64 {
        self.total
    }

    /// The accounts with recent work, the busiest first.
    pub fn by_account(&self, now: Monotonic) -> Vec<AccountWork> {
        let covered_ms = Nanos(PERIOD.0 + now.0 % PERIOD.0).as_millis();
        let mut accounts = Vec::new();
        for payer in self.payers.values() {
            let recent = payer.by_period.get().at(now.0 / PERIOD.0);
            let per_second = Nanos((recent.current + recent.previous) * 1_000 / covered_ms);
            if per_second > Nanos(0) {
                accounts.push(AccountWork { account: payer.account.clone(), per_second });
            }
        }
        accounts.sort_by_key(|work| Reverse(work.per_second));
        accounts
    }

    /// Adds work to the current step. The code that granted the turn charges the work to an account afterwards.
    #[inline]
    pub fn add(&mut self, work: u64) {
        self.total += work;
    }

    pub fn begin_pass(&mut self) {
        self.pass += 1;
        self.total_before_pass = self.total;
    }

    /// Lets backlogs run in the rest of this step.
    pub fn begin_slice(&mut self, now: Monotonic) {
        self.slice_end = self.total.saturating_add(self.slice(now));
    }

    /// Gives the backlogs a whole pass's worth of work in this step, regardless of write groups in flight. Used at
    /// shutdown.
    pub fn begin_last_slice(&mut self) {
        self.pause = Pause::default();
        self.slice_end = self.total + PASS_WORK;
    }

    /// Whether another item of a backlog may begin.
    #[inline]
    pub fn has_slice(&self) -> bool {
        self.total < self.slice_end && self.pause.awaited().is_none()
    }

    /// Whether a new item from this account may run immediately, without waiting for a slice.
    #[inline]
    pub(crate) fn is_prompt(&self, now: Monotonic, payer: &Payer) -> bool {
        // If no other account is competing, even a busy account may run promptly, because it delays only itself.
        // However, the account must have no backlog, or the new item would overtake older items.
        let is_contested = now < self.contested_until;
        let may_pass = if is_contested { payer.is_quiet(now) } else { !payer.has_backlog() };
        let spent = payer.by_pass.get().at(self.pass).current;
        may_pass && self.has_prompt_room() && spent < self.slice(now)
    }

    #[inline]
    pub fn has_prompt_room(&self) -> bool {
        self.prompt < PROMPT_WORK
    }

    #[inline]
    pub fn count_prompt(&mut self, work: u64) {
        self.prompt += work;
    }

    #[inline]
    pub fn end_step(&mut self) {
        self.slice_end = 0;
        self.prompt = 0;
    }

    #[inline]
    pub fn has_busy_account(&self, now: Monotonic) -> bool {
        self.load_until > now + LOAD_BURST
    }

    /// Pauses the slices on behalf of a write group, if the write group's producer is quiet and another account is
    /// busy.
    pub fn pause_for(&mut self, now: Monotonic, commit: QuietWriteGroup) {
        if self.has_busy_account(now) && self.gains_from_pause(now, &commit) {
            // A follower does not see the producers' requests, so this is the only place where the follower learns that
            // another account competes with the busy one.
            self.contested_until = now + RIVAL_FOR;
            self.pause.begin(now, commit);
        }
    }

    fn gains_from_pause(&self, now: Monotonic, commit: &QuietWriteGroup) -> bool {
        // The commit may depend on a message that is waiting on the link to another broker.
        let are_links_waiting =
            self.payers.get(&Account::Reserve).is_some_and(|payer| payer.has_backlog());
        !are_links_waiting && commit.producer.as_ref().is_none_or(|payer| payer.is_quiet(now))
    }

    /// Ends a pause that is no longer useful. Returns the deadline if the pause continues.
    #[inline]
    pub fn review_pause(
        &mut self,
        now: Monotonic,
        is_complete: impl FnOnce(&QuietWriteGroup) -> bool,
    ) -> Option<Monotonic> {
        let commit = self.pause.awaited()?;
        let is_late = self.pause.deadline()? <= now;
        if is_late || is_complete(commit) || !self.gains_from_pause(now, commit) {
            self.pause.end(now);
        }
        self.pause.deadline()
    }

    pub fn payer(&mut self, account: &Account) -> Rc<Payer> {
        let latest = self.latest.as_ref().filter(|latest| latest.account == *account);
        if let Some(payer) = latest.or_else(|| self.payers.get(account)) {
            return Rc::clone(payer);
        }
        if self.payers.len() >= self.kept_payers + IDLE_PAYERS_MAX {
            self.payers.retain(|_, payer| Rc::strong_count(payer) > 1);
            self.kept_payers = self.payers.len();
        }

        let payer = Rc::new(Payer { account: account.clone(), ..Payer::default() });
        self.payers.insert(account.clone(), Rc::clone(&payer));
        payer
    }

    #[inline]
    pub fn charge(&mut self, now: Monotonic, payer: &Payer, work: u64) {
        payer.by_pass.update(|recent| recent.at(self.pass).plus(work));
        payer.by_period.update(|recent| recent.at(now.0 / PERIOD.0).plus(work));

        // The links to other brokers carry the writes of all accounts, so they never count as busy.
        if !matches!(payer.account, Account::Reserve) {
            let load = Nanos(LOAD_FACTOR * work);
            payer.load_until.update(|until| (until.max(now) + load).min(now + LOAD_MEMORY));
            self.load_until = self.load_until.max(payer.load_until.get());
        }
    }

    pub fn charge_account(&mut self, now: Monotonic, account: &Account, work: u64) {
        let payer = self.payer(account);
        self.charge(now, &payer, work);
    }

    /// Records that an account's requests have arrived. Returns the amount of work that the requests may cause without
    /// waiting for a turn.
    #[inline]
    pub fn admit(&mut self, now: Monotonic, payer: &Rc<Payer>) -> u64 {
        if !self.latest.as_ref().is_some_and(|latest| Rc::ptr_eq(latest, payer)) {
            self.latest = Some(Rc::clone(payer));
            self.contested_until = now + RIVAL_FOR;
        }

        // A request that has to wait must be copied out of the receive buffer. To avoid that cost, an account without
        // competition may use the whole pass.
        let is_contested = now < self.contested_until;
        let spent = if is_contested { payer.by_pass.get().at(self.pass).current } else { 0 };

        // A busy account's requests must wait for a turn. The driver reads sockets in event order, so if those requests
        // ran immediately, a quiet account would wait for one request on each of the busy account's connections.
        if is_contested && payer.is_busy(now) {
            return 0;
        }
        let left_in_pass = PASS_WORK.saturating_sub(self.total - self.total_before_pass);
        left_in_pass.min(self.slice(now).saturating_sub(spent))
    }

    /// Whether an account may continue beyond its slice. The account may continue until its own work amounts to a whole
    /// pass.
    pub fn may_overdraw(&self, payer: &Payer) -> bool {
        payer.by_pass.get().at(self.pass).current < PASS_WORK
    }

    /// The amount of work in a slice. Each pass costs the driver a poll, so an account without competition gets longer
    /// slices.
    #[inline]
    pub fn slice(&self, now: Monotonic) -> u64 {
        if is_planted(Bug::SliceNeverEnds) {
            return u64::MAX;
        }
        if now < self.contested_until { SLICE_WORK } else { 3 * SLICE_WORK }
    }
}

impl Payer {
    #[inline]
    pub fn account(&self) -> &Account {
        &self.account
    }

    #[inline]
    pub fn inflow(&self) -> &Inflow {
        &self.inflow
    }

    pub(super) fn enter_backlog(&self) {
        self.backlog_count.update(|count| count + 1);
    }

    pub(super) fn leave_backlog(&self) {
        self.backlog_count.update(|count| count - 1);
    }

    #[inline]
    fn has_backlog(&self) -> bool {
        self.backlog_count.get() > 0
    }

    #[inline]
    fn is_busy(&self, now: Monotonic) -> bool {
        self.load_until.get() > now + LOAD_BURST
    }

    #[inline]
    fn is_quiet(&self, now: Monotonic) -> bool {
        !self.is_busy(now) && !self.has_backlog()
    }
}

impl Recent {
    #[inline]
    fn at(self, interval: u64) -> Self {
        match interval.saturating_sub(self.interval) {
            0 => self,
            1 => Self { interval, current: 0, previous: self.current },
            _ => Self { interval, current: 0, previous: 0 },
        }
    }

    #[inline]
    fn plus(self, work: u64) -> Self {
        Self { current: self.current + work, ..self }
    }
}

impl Inflow {
    const NANOS_PER_BYTE: u64 = 250;
    /// A sender may send a burst of 256 KB without counting as a bulk sender.
    const BURST: Nanos = Nanos::from_millis(64);
    /// A sender counts as quiet again after a pause of this length, regardless of how much it sent before.
    const MEMORY: Nanos = Nanos::from_secs(1);

    #[inline]
    pub fn add(&self, now: Monotonic, bytes: u32) {
        let drain_time = Nanos(u64::from(bytes) * Self::NANOS_PER_BYTE);
        self.drained_at.update(|at| (at.max(now) + drain_time).min(now + Self::MEMORY));
    }

    #[inline]
    pub fn is_bulk(&self, now: Monotonic) -> bool {
        self.drained_at.get() > now + Self::BURST
    }
}
