//! The requests that wait at one queue: fetches for a read of the log or for [`LOAD_WAIT`], watches for a due record.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::Callers;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_coordinator::queue::{Context, Queue, Supply};
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueFetchReply;

use super::Requester;
use super::prepared::{Grant, LOAD_WAIT, Pipelining, PreparedLeases};

const WATCH_MS_MAX: u32 = 5_000;
/// A fetch is answered without records if the log takes longer. Clients suspect a broker after 500 ms.
const READ_WAIT_MAX: Nanos = Nanos::from_millis(200);
const _: () =
    assert!(LOAD_WAIT.0 < READ_WAIT_MAX.0, "no fetch is overdue while it waits after a load");
/// Time that notified workers have to fetch, before further workers are notified.
const NOTICE: Nanos = Nanos::from_millis(2);
/// A queue counts as without workers after this time without a request.
const IDLE: Nanos = Nanos::from_secs(10);
/// A reply with several records has at most this size.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Estimate of the heap bytes of a waiting request.
const POLL_BYTES: usize = 128;

#[derive(Debug, Default)]
pub struct Polls {
    fetches: VecDeque<Fetch>,
    prepared: PreparedLeases,
    /// Fetches wait until then, since an earlier leader may have prepared leases.
    serves_from: Monotonic,
    /// Waiting watches by deadline and number.
    watches: BTreeMap<(Monotonic, u64), Requester>,
    watch_count: u64,
    notify_at: Monotonic,
    idle_at: Monotonic,
    refused_bytes: usize,
}

/// A fetch whose acknowledgments are applied.
#[derive(Debug)]
struct Fetch {
    from: Requester,
    refused: Vec<u32>,
    records_max: u32,
    pipelining: Pipelining,
    deadline: Monotonic,
}

impl Polls {
    /// Returns the empty polls of a queue that was just replayed.
    pub fn after_load(now: Monotonic, queue: &Queue) -> Self {
        Self {
            serves_from: if queue.has_attempts() { now + LOAD_WAIT } else { now },
            ..Self::default()
        }
    }

    pub fn add_fetch(
        &mut self,
        now: Monotonic,
        from: Requester,
        refused: Vec<u32>,
        records_max: u32,
        pipelining: Pipelining,
    ) {
        self.idle_at = now + IDLE;
        self.refused_bytes += size_of_val(&refused[..]);
        let deadline = now + READ_WAIT_MAX;
        self.fetches.push_back(Fetch { from, refused, records_max, pipelining, deadline });
    }

    pub fn add_watch(&mut self, now: Monotonic, from: Requester, wait_ms: u32) {
        self.idle_at = now + IDLE;
        self.watch_count += 1;
        self.watches.insert(
            (now + Nanos::from_millis(wait_ms.min(WATCH_MS_MAX).into()), self.watch_count),
            from,
        );
    }

    pub fn take_watches(&mut self, callers: Callers) -> impl Iterator<Item = Requester> {
        self.watches
            .extract_if(.., move |_, watch| callers.contains(watch.caller))
            .map(|(_, watch)| watch)
    }

    /// Prepares a lease for the next fetch, if the limits allow it.
    pub fn prepare_lease(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        self.prepared.prepare(context, queue);
    }

    pub fn prepared_count(&self) -> usize {
        self.prepared.count()
    }

    pub fn give_back_prepared(&mut self, context: &mut Context<'_>, queue: &mut Queue) {
        self.prepared.give_back_all(context, queue);
    }

    /// Serves the oldest fetch, unless it has to wait. The reply may be sent once the state partition is committed up to
    /// the returned offset. `may_lease` is false while the journal cannot be appended.
    pub fn serve_fetch(
        &mut self,
        context: &mut Context<'_>,
        queue: &mut Queue,
        may_lease: bool,
    ) -> Option<(Requester, QueueFetchReply, Offset)> {
        let now = context.now.monotonic;
        self.prepared.expire(context, queue);
        let oldest = self.fetches.front()?;
        if oldest.records_max > 1 {
            // The batch begins with these records, which keeps the order.
            self.prepared.give_back_all(context, queue);
        }
        let can_serve =
            may_lease && self.serves_from <= now && self.supply(context, queue) != Supply::Reading;
        if !can_serve && oldest.deadline > now {
            return None;
        }
        let fetch = self.fetches.pop_front()?;
        self.refused_bytes -= size_of_val(&fetch.refused[..]);
        let acks_end = context.journal.end();
        let grant = if may_lease { self.grant(context, queue, &fetch) } else { Grant::default() };
        if !grant.records.is_empty() {
            self.notify_at = now;
        }
        let may_precede_acks = fetch.pipelining != Pipelining::Off && may_lease;
        let end = if may_precede_acks { grant.end } else { grant.end.max(acks_end) };
        let reply = QueueFetchReply {
            refused: fetch.refused,
            lease: grant.id,
            records: grant.records,
            more: self.supply(context, queue) != Supply::Empty,
            acks_end: if is_planted(Bug::PipelinedAckConfirmedEarly) { 0 } else { acks_end.0 },
            ..QueueFetchReply::default()
        };
        Some((fetch.from, reply, end))
    }

    /// Takes the oldest prepared lease, or grants a new one.
    fn grant(&mut self, context: &mut Context<'_>, queue: &mut Queue, fetch: &Fetch) -> Grant {
        let bytes_max = REPLY_BYTES_MAX.min(context.budget.record_bytes / 8);
        let grant = (self.prepared.take())
            .unwrap_or_else(|| Grant::new(context, queue, fetch.records_max, bytes_max));
        if fetch.pipelining == Pipelining::Preparing {
            self.prepared.prepare(context, queue);
            // The number of prepared leases grows until fetches no longer wait for their commit.
            if grant.end > context.committed_end {
                self.prepared.prepare(context, queue);
            }
        }
        grant
    }

    fn supply(&self, context: &Context<'_>, queue: &Queue) -> Supply {
        if self.prepared_count() > 0 { Supply::Ready } else { queue.supply(context) }
    }

    /// Ends the watches that have expired, and one watch for each available record. The newest go first, since the worker
    /// of an old one may have found work in another partition.
    pub fn serve_watches(
        &mut self,
        context: &Context<'_>,
        queue: &Queue,
        mut send: impl FnMut(Requester, &QueueFetchReply),
    ) {
        let now = context.now.monotonic;
        let reply = QueueFetchReply {
            more: self.supply(context, queue) == Supply::Ready,
            ..QueueFetchReply::default()
        };
        while let Some(watch) = self.watches.first_entry().filter(|it| it.key().0 <= now) {
            send(watch.remove(), &reply);
        }
        if reply.more && self.notify_at <= now {
            let prepared = std::iter::repeat_n((), self.prepared_count());
            let records = prepared.chain(queue.available(context.now.wall).map(drop));
            for (_, to) in records.map_while(|()| self.watches.pop_last()) {
                self.notify_at = now + NOTICE;
                send(to, &reply);
            }
        }
    }

    pub fn has_workers(&self, now: Monotonic) -> bool {
        now < self.idle_at
    }

    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        let watch = self.watches.keys().next().map(|it| it.0);
        let notice = watch.and(Some(self.notify_at)).filter(|at| *at > now);
        let fetch = self.fetches.front().map(|it| it.deadline);
        let load_wait = fetch.and(Some(self.serves_from)).filter(|at| *at > now);
        [fetch, load_wait, watch, notice, self.prepared.next_expiry()].into_iter().flatten().min()
    }

    pub fn requesters(&self) -> impl Iterator<Item = Requester> {
        self.fetches.iter().map(|it| it.from).chain(self.watches.values().copied())
    }

    pub fn bytes(&self) -> usize {
        POLL_BYTES * (self.fetches.len() + self.watches.len())
            + self.refused_bytes
            + self.prepared.bytes()
    }
}
