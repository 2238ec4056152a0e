//! The requests that wait at one queue: fetches for a read of the log, watches for a due record.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::Callers;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_coordinator::queue::{Context, Queue, Supply};
use corelog_protocol::message::QueueFetchReply;

use super::Requester;

const WATCH_MS_MAX: u32 = 5_000;
/// A fetch is answered without records if the log takes longer. Clients suspect a broker after 500 ms.
const READ_WAIT_MAX: Nanos = Nanos::from_millis(200);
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
    deadline: Monotonic,
}

impl Polls {
    pub fn add_fetch(
        &mut self,
        now: Monotonic,
        from: Requester,
        refused: Vec<u32>,
        records_max: u32,
    ) {
        self.idle_at = now + IDLE;
        self.refused_bytes += size_of_val(&refused[..]);
        self.fetches.push_back(Fetch { from, refused, records_max, deadline: now + READ_WAIT_MAX });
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

    /// Serves the oldest fetch, unless it has to wait. `lease`: an unused id, or `None` if nothing can be leased now.
    pub fn serve_fetch(
        &mut self,
        context: &mut Context<'_>,
        queue: &mut Queue,
        lease: Option<u64>,
    ) -> Option<(Requester, QueueFetchReply)> {
        let now = context.now.monotonic;
        let can_serve = || lease.is_some() && queue.supply(context) != Supply::Reading;
        let Fetch { from, refused, records_max, .. } =
            self.fetches.pop_front_if(|it| it.deadline <= now || can_serve())?;
        self.refused_bytes -= size_of_val(&refused[..]);
        let bytes_max = REPLY_BYTES_MAX.min(context.budget.record_bytes / 8);
        let records =
            lease.map_or_else(Vec::new, |id| queue.lease(context, id, records_max, bytes_max));
        if !records.is_empty() {
            self.notify_at = now;
        }
        let more = queue.supply(context) != Supply::Empty;
        Some((
            from,
            QueueFetchReply {
                refused,
                lease: lease.unwrap_or(0),
                records,
                more,
                ..QueueFetchReply::default()
            },
        ))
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
            more: queue.supply(context) == Supply::Ready,
            ..QueueFetchReply::default()
        };
        while let Some(watch) = self.watches.first_entry().filter(|it| it.key().0 <= now) {
            send(watch.remove(), &reply);
        }
        if reply.more && self.notify_at <= now {
            for (_, to) in queue.available(context.now.wall).map_while(|_| self.watches.pop_last())
            {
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
        [self.fetches.front().map(|it| it.deadline), watch, notice].into_iter().flatten().min()
    }

    pub fn requesters(&self) -> impl Iterator<Item = Requester> {
        self.fetches.iter().map(|it| it.from).chain(self.watches.values().copied())
    }

    pub fn bytes(&self) -> usize {
        POLL_BYTES * (self.fetches.len() + self.watches.len()) + self.refused_bytes
    }
}
