//! The requests waiting at one queue. Fetches and describe requests wait for a log read, and watches wait for a record
//! to become due.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use corelog_api::refusal::{CANCELED, NOT_LEADER};
use corelog_api::{Caller, Callers, Refusal, Subject};
use corelog_base::account::Charge;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::Connections;
use corelog_coordinator::group::ConnectionId;
use corelog_coordinator::queue::{Availability, Context, Fetcher, Grant, Interest, Queue, Refused};
use corelog_log::Requester;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::QueueFetchReply;
use corelog_step::Cx;

use crate::held_replies::Recipient;

const WATCH_MS_MAX: u32 = 60_000;
/// Maximum time that a fetch waits for a log read. After that, the fetch is answered without records. Clients suspect a
/// broker after 500 ms.
const READ_WAIT_MAX: Nanos = Nanos::from_millis(200);
/// The time that woken workers are given to fetch before more workers are woken.
const WAKE_PAUSE: Nanos = Nanos::from_millis(2);
/// A queue is considered to have no workers after this long without a request.
const IDLE: Nanos = Nanos::from_secs(10);
/// A queue keeps counting its delayed records for this long after a describe request. This time exceeds the interval
/// between two metrics scrapes.
const OBSERVED: Nanos = Nanos::from_secs(60);
/// Maximum size of a reply that has more than one record.
const REPLY_BYTES_MAX: usize = 1 << 20;
/// Estimated heap bytes of a waiting request.
const WAITER_BYTES: usize = 128;

const NOT_COMMITTED: Refusal = Refusal::new(
    ErrorCode::OutcomeUnknown,
    "the leader could not commit the queue's state: the request may or may not take effect",
);

/// The recipient for a request that may change a queue.
pub fn writer_of(caller: Caller) -> Recipient {
    Recipient { caller, if_uncommitted: &NOT_COMMITTED }
}

/// The recipient for a read-only request. Its client retries after `NotLeader`.
pub fn reader_of(caller: Caller) -> Recipient {
    Recipient { caller, if_uncommitted: &NOT_LEADER }
}

#[derive(Debug, Default)]
pub struct Waiters {
    /// The waiting fetches, oldest first.
    fetches: VecDeque<Fetch>,
    /// Heap bytes of all `Fetch::refused`.
    refused_bytes: usize,
    /// The waiting describe requests, oldest first.
    descriptions: VecDeque<Description>,
    watches: BTreeMap<WatchKey, Watch>,
    /// The keys of `watches`, by arrival number. Wait times differ, so the newest watch need not have the latest
    /// deadline.
    arrivals: BTreeMap<u64, WatchKey>,
    /// Number of watches so far.
    watch_count: u64,
    /// No watch is woken before this time.
    wake_at: Monotonic,
    /// From this time on, the queue is considered to have no workers.
    idle_at: Monotonic,
    observed_until: Monotonic,
    /// The client that pays for the queue's reads. This is the queue's latest worker or, if there are no workers, the
    /// latest client that described the queue.
    reader: Option<(Caller, Requester)>,
}

/// A fetch whose acknowledgments have already been applied.
#[derive(Debug)]
pub struct Fetch {
    pub caller: Caller,
    pub connection: Option<ConnectionId>,
    pub fetcher: Fetcher,
    pub refused: Refused,
    pub records_max: u32,
    /// The client's limit on the reply size, or 0 if it set no limit.
    pub bytes_max: u32,
    pub arrived_at: Monotonic,
}

impl Fetch {
    fn deadline(&self) -> Monotonic {
        self.arrived_at + READ_WAIT_MAX
    }

    fn heap_bytes(&self) -> usize {
        size_of_val(&self.refused.positions[..]) + size_of_val(&self.refused.causes[..])
    }
}

/// A status request, which waits until the queue has read the due times of its records.
#[derive(Debug)]
pub struct Description {
    pub caller: Caller,
    pub subject: Subject,
    pub oldest_max: u32,
    pub oldest_from: Offset,
    pub arrived_at: Monotonic,
}

#[derive(Debug)]
struct Watch {
    caller: Caller,
    _charge: Charge,
}

/// Orders watches by deadline, and then by arrival.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct WatchKey {
    deadline: Monotonic,
    number: u64,
}

impl Waiters {
    pub fn add_fetch(&mut self, fetch: Fetch) {
        self.idle_at = fetch.arrived_at + IDLE;
        self.refused_bytes += fetch.heap_bytes();
        self.fetches.push_back(fetch);
    }

    /// Called when a worker has abandoned these fetches. If they are still waiting, they must not lease anything.
    pub fn on_replies_lost(&mut self, worker: u64, numbers: &Range<u64>) {
        for fetch in &mut self.fetches {
            if fetch.fetcher.worker == Some(worker) && numbers.contains(&fetch.fetcher.number) {
                fetch.records_max = 0;
            }
        }
    }

    /// Finds the client that pays for the reads from now on.
    pub fn follow_reader(&mut self, cx: &Cx<'_>, connections: &mut Connections) {
        self.reader.take_if(|(_, requester)| requester.has_left());

        // A worker may be busy between two fetches. A describe request must not take over that worker's reads.
        let has_worker = self.reader.is_some() && self.interest(cx.now.monotonic).has_workers;
        let description = self.descriptions.back().filter(|_| !has_worker);
        let fetch = self.fetches.back().map(|fetch| fetch.caller);
        let watch = self.arrivals.last_key_value().and_then(|(_, key)| self.watches.get(key));
        let worker = fetch.or(watch.map(|watch| watch.caller));
        if let Some(caller) = worker.or(description.map(|description| description.caller)) {
            self.reader = Some((caller, connections.metering().watch_reader(cx, caller)));
        }
    }

    /// Whether the client that pays for the reads is still connected.
    pub fn has_reader(&self) -> bool {
        self.reader.as_ref().is_some_and(|(_, requester)| !requester.has_left())
    }

    /// Returns the requester for the queue's next read, or `None` while every client that needs the read is over its
    /// quota. `is_cold` means that the read needs the disk or the bucket.
    pub fn admit_read(
        &self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        queue: &Queue,
        is_cold: bool,
    ) -> Option<Requester> {
        // If no client is connected, the queue reads only the jobs that become dead letters. It reads each of them
        // once, and no quota applies. A pending bucket read is still charged to the client that started it.
        let present = self.reader.as_ref().filter(|_| self.has_reader());
        let reader = present.map_or(Caller::Broker, |(caller, _)| *caller);

        // If the queue has no workers, its owner pays. The console and the metrics describe every queue and have no
        // quota. If they paid, anyone who can create a queue could make the broker read that queue's backlog for free.
        let sponsor = (!self.interest(cx.now.monotonic).has_workers).then(|| queue.owner());
        if !is_cold {
            return Some(connections.metering().continue_read(cx, reader, sponsor));
        }

        // A worker that is over its quota must not stall the others, so any waiting worker may pay for the read.
        let mut callers = [reader].into_iter().chain(self.fetches.iter().map(|fetch| fetch.caller));
        callers.find_map(|caller| connections.metering().admit_read(cx, caller, sponsor).ok())
    }

    pub fn add_description(&mut self, description: Description) {
        self.observed_until = description.arrived_at + OBSERVED;
        self.descriptions.push_back(description);
    }

    /// Dequeues the oldest describe request, unless that request has to wait.
    pub fn pop_description(&mut self, context: &Context<'_>, queue: &Queue) -> Option<Description> {
        self.descriptions.pop_front_if(|description| {
            description.arrived_at + READ_WAIT_MAX <= context.now.monotonic
                || !queue.is_counting(context)
        })
    }

    pub fn add_watch(&mut self, now: Monotonic, caller: Caller, wait_ms: u32, mut charge: Charge) {
        charge.set(WAITER_BYTES);
        self.idle_at = now + IDLE;
        self.watch_count += 1;
        let deadline = now + Nanos::from_millis(wait_ms.min(WATCH_MS_MAX).into());
        let key = WatchKey { deadline, number: self.watch_count };
        self.watches.insert(key, Watch { caller, _charge: charge });
        self.arrivals.insert(key.number, key);
    }

    /// Leases records to the oldest fetch, unless that fetch has to wait. The caller must hold the fetch's reply until
    /// the commit.
    ///
    /// `may_lease` is false while the journal cannot be appended, or the clock is ahead. A fetch then gets an empty reply
    /// at its deadline.
    pub fn serve_fetch(
        &mut self,
        context: &mut Context<'_>,
        queue: &mut Queue,
        may_lease: bool,
    ) -> Option<(Fetch, Grant)> {
        let now = context.now.monotonic;
        let fetch = self.fetches.pop_front_if(|fetch| {
            fetch.deadline() <= now
                || may_lease
                    && queue.availability_for(context, fetch.fetcher) != Availability::Reading
        })?;
        self.refused_bytes -= fetch.heap_bytes();
        let records_max = if may_lease { fetch.records_max } else { 0 };
        let asked = if fetch.bytes_max > 0 { fetch.bytes_max as usize } else { usize::MAX };
        let bytes_max = asked.min(REPLY_BYTES_MAX).min(context.budget.record_bytes / 8);
        let grant = queue.lease(context, fetch.fetcher, records_max, bytes_max);
        if !grant.records.is_empty() {
            // A worker has fetched its records, so other workers may be woken immediately for the remaining records.
            self.wake_at = now;
        }
        Some((fetch, grant))
    }

    /// Completes the watches that have expired, and wakes workers for the available records.
    pub fn serve_watches(
        &mut self,
        context: &Context<'_>,
        queue: &Queue,
        mut send: impl FnMut(Caller, QueueFetchReply),
    ) {
        let now = context.now.monotonic;
        let more = queue.availability(context) == Availability::Ready;
        let reply = || QueueFetchReply { more, ..QueueFetchReply::default() };
        while let Some(watch) = self.watches.first_entry()
            && watch.key().deadline <= now
        {
            self.arrivals.remove(&watch.key().number);
            send(watch.remove().caller, reply());
        }
        if !more || now < self.wake_at {
            return;
        }
        // Wake one watch for each available record. Wake the newest watches first, because the worker behind an old
        // watch may have found work in another partition.
        for _ in queue.available(context.now.wall) {
            let newest = self.arrivals.pop_last();
            let Some(Watch { caller, .. }) = newest.and_then(|(_, key)| self.watches.remove(&key))
            else {
                break;
            };
            self.wake_at = now + WAKE_PAUSE;
            send(caller, reply());
        }
    }

    /// Takes the waiting requests of these callers.
    pub fn take(&mut self, callers: Callers) -> Vec<Recipient> {
        let watches = self.watches.extract_if(.., |_, watch| callers.contains(watch.caller));
        let mut taken = Vec::new();
        for (key, Watch { caller, .. }) in watches {
            self.arrivals.remove(&key.number);
            taken.push(Recipient { caller, if_uncommitted: &CANCELED });
        }

        self.fetches.retain(|fetch| {
            let is_taken = callers.contains(fetch.caller);
            if is_taken {
                self.refused_bytes -= fetch.heap_bytes();
                taken.push(writer_of(fetch.caller));
            }
            !is_taken
        });
        self.descriptions.retain(|description| {
            let is_taken = callers.contains(description.caller);
            taken.extend(is_taken.then(|| reader_of(description.caller)));
            !is_taken
        });
        taken
    }

    /// Removes all waiting requests. Called when the queue is deleted or the leadership ends.
    pub fn into_recipients(self) -> impl Iterator<Item = Recipient> {
        let fetches = self.fetches.into_iter().map(|fetch| writer_of(fetch.caller));
        let describers = self.descriptions.into_iter().map(|description| description.caller);
        let watchers = self.watches.into_values().map(|watch| watch.caller);
        fetches.chain(watchers.chain(describers).map(reader_of))
    }

    pub fn interest(&self, now: Monotonic) -> Interest {
        let has_idle_workers = !self.watches.is_empty();
        let has_workers = now < self.idle_at || has_idle_workers;
        Interest { has_workers, has_idle_workers, is_observed: now < self.observed_until }
    }

    /// The next time at which a request expires or more watches may be woken.
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        let fetch = self.fetches.front().map(Fetch::deadline);
        let description = self.descriptions.front().map(|first| first.arrived_at + READ_WAIT_MAX);
        let watch = self.watches.keys().next().map(|key| key.deadline);
        let pause_end = (watch.is_some() && self.wake_at > now).then_some(self.wake_at);
        [fetch, description, watch, pause_end].into_iter().flatten().min()
    }

    /// Estimated heap bytes.
    pub fn bytes(&self) -> usize {
        WAITER_BYTES * (self.fetches.len() + self.descriptions.len() + self.watches.len())
            + self.refused_bytes
    }
}
