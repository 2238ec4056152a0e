//! Runs one partition's queues as a hosted state machine, and performs their work between requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use corelog_api::{Refusal, Reply, Rights, Subject, queue_reply_bytes};
use corelog_base::account::{Account, Charge, Use};
use corelog_base::io::task::Pending;
use corelog_base::io::time::{Monotonic, Nanos, Now};
use corelog_connections::Connections;
use corelog_controller::{Change, State, Topic};
use corelog_coordinator::queue::{
    Availability, Context, DeletedQueues, Grant, Journal, Progress, Queue, READ_BYTES_MAX, Record,
    Refused, Removal, Replay, WantedRead,
};
use corelog_health::report::Fault;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_log::Requester;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{
    QueueDescribeReply, QueueFetchReply, QueueRecord, QueueReply, QueueSettings,
};
use corelog_step::Cx;
use corelog_step::counters::ShardCounters;
use corelog_step::loan::Loan;
use corelog_step::offload::TaskOwner;

use super::bucket_read::BucketRead;
use super::charges::QueueCharges;
use super::dead_letters::{DeadLetters, Stall};
use super::feed::{BatchPart, NotFed, feed};
use super::key_order::KeyOrder;
use super::problems::Problems;
use super::requests::hide_dead_letter_topics;
use super::storage::Storage;
use super::usage::Usage;
use super::waiters::{Description, Fetch, Waiters, reader_of, writer_of};
use super::workers::Workers;
use crate::appender::Appender;
use crate::held_replies::{HeldReplies, Recipient};
use crate::host::StateMachine;
use crate::reader::{Found, Reader};

/// Minimum number of bytes that a queue requests in one read.
const READ_BYTES_MIN: usize = 16 << 10;
/// Longest normal time between two runs. Runs are scheduled at most 200 ms apart. A longer pause means that the process
/// was stopped, or that the journal accepted no changes.
const PAUSE_MAX: Nanos = Nanos::from_millis(250);

#[derive(Debug, Default)]
pub struct PartitionQueues {
    /// The queues' durable states, as rebuilt by the replay so far. Empty after the replay.
    replayed: Replay,
    pub queues: BTreeMap<Arc<str>, ActiveQueue>,
    pub deleted: DeletedQueues,
    pub removal: Removal,
    pub storage: Storage,
    /// When the lease deadlines were last checked. `None` during the replay.
    refreshed_at: Option<Monotonic>,
    /// Every queue creation and deletion is durable once the state partition is committed up to this offset.
    pub queues_changed_end: Offset,
    /// Reads the records of the partition, for one queue at a time.
    pub reader: Reader,
    /// Name of the queue that started the latest read.
    reading: Arc<str>,
    /// Set while the helper thread unpacks a costly batch from the latest read.
    opening: Option<Pending<BatchPart>>,
    /// The account that sent the latest request. This account pays for the runs.
    pub payer: Account,
    pub dead_letters: DeadLetters,
    pub key_order: KeyOrder,
    /// The queue whose unfinished jobs keep retention waiting, if any. The name is empty if this partition does not have
    /// all the queues of its topic yet.
    pub retention_holder: Option<Arc<str>>,
}

#[derive(Debug)]
pub struct ActiveQueue {
    pub queue: Queue,
    pub waiters: Waiters,
    pub workers: Workers,
    pub charges: QueueCharges,
    bucket_read: Option<BucketRead>,
    stall: Stall,
    problems: Problems,
    /// The metadata version from which the queue got its group configs. `None` means that the configs must be
    /// reapplied.
    configs_version: Option<u64>,
}

impl ActiveQueue {
    pub fn new(cx: &Cx<'_>, queue: Queue, owner: &Subject) -> Self {
        let (waiters, workers, stall) = Default::default();
        Self {
            problems: Problems::new(&queue),
            charges: QueueCharges::new(cx, owner),
            queue,
            waiters,
            workers,
            stall,
            bucket_read: None,
            configs_version: None,
        }
    }

    /// Estimated heap bytes, excluding records and requests.
    fn state_bytes(&self) -> usize {
        self.queue.charged_bytes() + self.workers.bytes() + self.queue.roster().bytes()
    }

    /// Applies the configs of the share group that has the same name as the queue, if those configs may have changed.
    pub fn follow_group_configs(&mut self, metadata: &State, partition: PartitionId) {
        if self.configs_version.replace(metadata.version()) != Some(metadata.version()) {
            let topic = metadata.stored_topic_of(partition).map_or("", |topic| &topic.name);
            self.queue.override_settings(metadata.group_configs(self.queue.name()), topic);
        }
    }

    pub fn configure(
        &mut self,
        context: &mut Context<'_>,
        settings: QueueSettings,
        owner: Subject,
    ) {
        self.queue.configure(context, settings, owner);
        self.configs_version = None;
    }

    /// While bucket reads are slow, lets the queue skip past the records in the bucket.
    fn follow_bucket(&mut self, context: &Context<'_>, lane: &Lane) {
        // An operator may have canceled the record whose object is missing.
        self.bucket_read.take_if(|read| self.queue.is_finished(read.offset()));

        let disk_start = lane.log().disk_start(context.partition).unwrap_or_default();
        let is_slow =
            self.bucket_read.as_ref().is_some_and(|read| read.is_slow(context.now.monotonic));
        self.queue.set_disk_start(disk_start);
        self.queue.set_reachable_start(if is_slow { disk_start } else { Offset(0) });
    }

    /// Returns the reader for the queue's next read, or `None` if the queue needs no read or is waiting for the bucket.
    fn start_read(
        &mut self,
        cx: &mut Cx<'_>,
        context: &Context<'_>,
        lane: &mut Lane,
        connections: &mut Connections,
    ) -> Option<Reader> {
        // Stop reading when the client that pays for the reads has disconnected. The exception is failed jobs: the
        // broker reads those on its own behalf, to copy them to the dead-letter topic.
        let is_needed = self.waiters.has_reader() || self.queue.is_rejecting();
        let wanted = self.queue.next_read(context, self.charges.may_read(cx)).filter(|_| is_needed);
        if wanted.is_none() && self.bucket_read.is_none() {
            return None;
        }

        // A read needs twice its size in memory: once for the raw entries, and once for the records in the queue's
        // window.
        let mut reader = Reader::Idle;
        if !cx.can_hold(2 * READ_BYTES_MAX) {
            reader.pause(cx.now.monotonic);
            return Some(reader);
        }

        // The other queues share the reader, so one client that is over its quota must not pause it. A later run tries
        // again.
        let is_cold = wanted.as_ref().is_some_and(|read| {
            lane.log().cold_source((context.partition, 0), read.from).is_some()
        });
        let requester = self.waiters.admit_read(cx, connections, &self.queue, is_cold)?;
        self.issue_read(cx, lane, context.partition, wanted, requester)
    }

    fn issue_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &mut Lane,
        partition: PartitionId,
        wanted: Option<WantedRead>,
        requester: Requester,
    ) -> Option<Reader> {
        let mut wanted = wanted.map(|read| WantedRead {
            bytes: read.bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX),
            ..read
        });
        if let Some(evicted) =
            wanted.take_if(|read| lane.log().is_in_bucket((partition, 0), read.from))
        {
            self.bucket_read
                .get_or_insert_with(|| BucketRead::new(evicted, &requester, cx.now.monotonic));
        }
        if let Some(done) =
            self.bucket_read.as_mut().and_then(|read| read.poll(cx, lane, partition))
        {
            self.bucket_read = None;
            return Some(done);
        }

        let WantedRead { from, bytes, extent } = wanted?;
        lane.read_for(requester, |lane| {
            if let Some(positions) = extent
                && let Some(started) = Reader::start_extent(cx, lane, partition, from, positions)
            {
                return Some(started);
            }
            let mut reader = Reader::Idle;
            reader.start(cx, lane, ReadOwner::Queues(partition), partition, from, bytes);
            Some(reader)
        })
    }

    pub fn restart(&mut self, context: &mut Context<'_>, start: Offset, removal: &Removal) {
        self.queue.restart(context, start);
        self.queue.skip_removed(context.journal, removal);
        self.problems = Problems::new(&self.queue);
        self.configs_version = None;
    }
}

/// A reply that the host is holding until a commit.
#[derive(Debug)]
pub enum PendingReply {
    /// A reply that leases records. The lease timer starts when the reply is sent.
    Lease {
        queue: Arc<str>,
        grant: Grant,
        refused: Refused,
        has_more: bool,
        arrived_at: Monotonic,
    },
    Other(QueueReply),
}

impl StateMachine for PartitionQueues {
    type Record = Record;
    type Reply = PendingReply;

    const NAME: &'static str = "work queues";

    fn replay(&mut self, _: &Cx<'_>, name: &str, record: Record) {
        self.replayed.apply(name, record);
    }

    fn snapshot_bytes(&self) -> usize {
        self.queues.values().map(|active| active.queue.snapshot_bytes()).sum::<usize>()
            + self.deleted.bytes()
            + self.removal.bytes()
    }

    fn write_snapshot(&mut self, journal: &mut Journal) -> bool {
        self.queues.values().for_each(|active| active.queue.write_snapshot(journal));
        self.deleted.write_snapshot(journal);
        self.removal.write_snapshot(journal);
        true
    }

    fn snapshot_counter(counters: &mut ShardCounters) -> &mut u64 {
        &mut counters.queue_snapshots
    }

    fn on_reply_sent(
        &mut self,
        cx: &mut Cx<'_>,
        reply: PendingReply,
        high_watermark: Offset,
    ) -> Reply {
        let (name, grant, refused, more, arrived_at) = match reply {
            PendingReply::Lease { queue, grant, refused, has_more, arrived_at } => {
                (queue, grant, refused, has_more, arrived_at)
            }
            PendingReply::Other(reply) => return reply.into(),
        };

        if let Some(ActiveQueue { queue, .. }) = self.queues.get_mut(&name) {
            queue.on_delivered(cx.now.monotonic, &grant);
            let redelivered = grant.records.iter().filter(|record| record.deliveries > 1);
            cx.counters.queue_redeliveries += redelivered.count() as u64;
            cx.counters.queue_deliveries += grant.records.len() as u64;
        }

        let reply = QueueFetchReply {
            refused: refused.positions,
            causes: refused.causes,
            lease: grant.id,
            lease_ms: grant.length_ms,
            is_isolated: grant.is_isolated,
            records: grant.records,
            more,
            committed_end: high_watermark.0,
            waited_ms: (cx.now.monotonic - arrived_at).as_millis().try_into().unwrap_or(u32::MAX),
            ..QueueFetchReply::default()
        };
        QueueReply::Fetch(reply).into()
    }

    fn on_reply_dropped(&mut self, cx: &Cx<'_>, journal: &mut Journal, reply: PendingReply) {
        if let PendingReply::Lease { queue: name, grant, .. } = reply
            && let Some(ActiveQueue { queue, .. }) = self.queues.get_mut(&name)
        {
            queue.give_back(cx.now.wall, journal, grant);
        }
    }
}

impl PartitionQueues {
    /// The earliest future time at which a queue or a waiting request needs a run.
    pub fn next_deadline(&self, now: Now) -> Option<Monotonic> {
        let deadlines = self.queues.values().flat_map(|active| {
            let poll_at =
                active.bucket_read.as_ref().and_then(|read| read.next_deadline(now.monotonic));
            [active.queue.next_deadline(now), active.waiters.next_deadline(now.monotonic), poll_at]
        });
        deadlines.flatten().filter(|at| *at > now.monotonic).min()
    }

    /// Whether the queues can safely be dropped from memory. Dropping them must not delay an expiry, delay a dead
    /// letter, or hide a problem.
    pub fn is_at_rest(&self) -> bool {
        self.queues.values().all(|ActiveQueue { queue, problems, .. }| {
            queue.leased_count() == 0 && !queue.is_rejecting() && !problems.has_any()
        }) && self.retention_holder.is_none()
    }

    /// True if no queue has workers and at least one account is out of capacity: either a queue's account or the `host`
    /// account.
    pub fn is_idle_beyond_share(&self, now: Monotonic, host: &Charge) -> bool {
        self.queues.values().all(|active| !active.waiters.interest(now).has_workers)
            && (host.room() == 0
                || self.queues.values().any(|active| active.charges.is_share_full()))
    }

    /// Charges each queue for its current size. Returns the total size of their state.
    pub fn update_charges(&mut self) -> usize {
        let mut sum = 0;
        for active in self.queues.values_mut() {
            let state_bytes = active.state_bytes();
            active.charges.set(state_bytes, active.queue.cached_bytes());
            sum += state_bytes;
        }
        sum
    }

    /// Estimated heap bytes of all due-time indexes.
    pub fn index_bytes(&self) -> usize {
        self.queues.values().map(|active| active.queue.index_bytes()).sum()
    }

    pub fn has_problems(&self) -> bool {
        self.retention_holder.is_some()
            || self.queues.values().any(|active| active.problems.has_any())
    }

    /// The problems of the queues, for the health check. `index` is the partition's number within its topic.
    pub fn faults(&self, cx: &Cx<'_>, topic: &Topic, index: u32) -> Vec<Fault> {
        let now = cx.now.monotonic;
        let holds = |name: &str| Fault::QueueHoldsRetention {
            name: name.into(),
            topic: topic.name.clone(),
            index,
        };
        let mut faults = Vec::from_iter(self.retention_holder.as_deref().map(holds));
        for (name, ActiveQueue { queue, stall, problems, .. }) in &self.queues {
            faults.extend(problems.faults(cx, topic, index, name));
            if stall.is_reported() {
                let (name, topic) = (Box::from(&**name), topic.name.clone());
                faults.push(Fault::DeadLettersStalled { name, topic, index });
            }

            if let Some(worker) = queue.roster().worst(now) {
                faults.push(Fault::WorkerFailing {
                    name: Box::from(&**name),
                    topic: topic.name.clone(),
                    worker: worker.id,
                    account: worker.account.to_string().into(),
                    records: worker.records,
                });
            }
        }
        faults
    }

    pub fn usage(&self) -> Usage {
        let mut usage = Usage {
            queues: self.queues.len(),
            state_bytes: self.replayed.queues.values().map(Progress::bytes).sum::<usize>()
                + self.deleted.bytes()
                + self.removal.bytes(),
            cached_bytes: self.reader.bytes(),
            ..Usage::default()
        };
        for active @ ActiveQueue { queue, waiters, stall, .. } in self.queues.values() {
            usage.stalled_queues += usize::from(stall.is_reported());
            usage.held_back_records += active.problems.held_back_records();
            usage.state_bytes += active.state_bytes();
            usage.cached_bytes += queue.cached_bytes();
            usage.request_bytes += waiters.bytes();
        }
        usage
    }
}

impl PendingReply {
    /// Estimated heap bytes.
    fn bytes(&self) -> usize {
        match self {
            Self::Lease { grant, refused, .. } => {
                let records: usize = grant.records.iter().map(QueueRecord::heap_bytes).sum();
                records + size_of_val(&refused.positions[..]) + size_of_val(&refused.causes[..])
            }
            Self::Other(reply) => queue_reply_bytes(reply),
        }
    }
}

/// Borrows the state that one partition's queues may change. Available once the replay is complete. The methods that
/// execute requests are in `requests`.
pub struct PartitionQueuesHandler<'a> {
    pub state: &'a mut PartitionQueues,
    pub context: Context<'a>,
    pub appender: &'a mut Appender,
    pub replies: &'a mut HeldReplies<PendingReply>,
}

impl PartitionQueuesHandler<'_> {
    /// Turns the durable states into queues once the replay is complete.
    pub fn resume(&mut self, cx: &Cx<'_>) {
        let Replay { queues, removal } = std::mem::take(&mut self.state.replayed);
        self.state.removal = removal;
        for (name, progress) in queues {
            if progress.is_deleted() {
                self.state.deleted.insert(self.context.journal, name, progress);
                continue;
            }
            let queue = Queue::resume(&mut self.context, Arc::clone(&name), progress);
            self.state.key_order.note(queue.settings().order_by_key);
            let owner = queue.owner().clone();
            self.state.queues.insert(name, ActiveQueue::new(cx, queue, &owner));
        }
    }

    /// Does the work that is possible now.
    pub fn run(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, lane: &mut Lane) {
        let is_deleted = cx.view.state().topic_of(self.context.partition).is_none();
        for active in self.state.queues.values_mut() {
            active.waiters.follow_reader(cx, connections);
            if is_deleted {
                let waiters = std::mem::take(&mut active.waiters).into_recipients();
                waiters.for_each(|recipient| recipient.fail(cx, connections));
            }
        }

        // If the journal cannot be appended to the log, it must not grow. A completed read is then dropped and retried
        // later.
        let is_writable = self.appender.refusal(self.context.journal).is_none();
        let found = self.state.reader.take();
        let part = self.state.opening.as_mut().and_then(Pending::take);
        self.state.opening.take_if(|_| part.is_some());

        // Expired leases, the completed read and finished rejections can all make records available, so handle them
        // first.
        if is_writable {
            self.refresh(cx);
            for active in self.state.queues.values_mut() {
                active.follow_bucket(&self.context, lane);
            }
            self.on_found(cx, lane, found, part);
            for ActiveQueue { queue, workers, stall, .. } in self.state.queues.values_mut() {
                workers.end_graces(&mut self.context, queue);
                self.state.dead_letters.write(
                    cx,
                    lane,
                    self.appender,
                    &mut self.context,
                    queue,
                    stall,
                );
            }
        }

        // A clock that is ahead would deliver delayed jobs early. Another replica takes over if it stays ahead.
        let is_early = lane.is_replicated() && cx.fitness.clock_bound.may_be_ahead(cx.now);
        self.serve_waiters(cx, connections, is_writable && !is_early);
        for ActiveQueue { queue, problems, .. } in self.state.queues.values_mut() {
            problems.observe(&self.context, queue);
        }

        // Start the next read last, because the new leases have freed space in the windows.
        if is_writable
            && self.state.opening.is_none()
            && self.state.reader.is_free(cx.now.monotonic)
        {
            self.start_read(cx, lane, connections);
        }
    }

    /// Returns the metadata change that reports key ordering as enabled or disabled, if such a change is due.
    pub fn key_order_change(&mut self, cx: &Cx<'_>) -> Option<Change> {
        let PartitionQueues { queues, key_order, .. } = &mut *self.state;
        let is_ordered = queues.values().any(|active| active.queue.settings().order_by_key);
        if !is_ordered && key_order.is_idle() {
            return None;
        }
        let partition = self.context.partition;
        let topic = cx.view.state().topic_of(partition);
        let topic = topic.filter(|topic| topic.index_of(partition) == Some(0))?;
        let is_committed = self.context.journal.end() <= self.context.high_watermark;
        key_order.next_change(topic, is_ordered, is_committed, cx.now.monotonic)
    }

    /// Brings all queues up to date with the metadata, the clock, and retention.
    pub fn refresh(&mut self, cx: &Cx<'_>) {
        let now = self.context.now.monotonic;
        let pause = self.state.refreshed_at.replace(now).map_or(Nanos(0), |before| now - before);
        for active in self.state.queues.values_mut() {
            active.follow_group_configs(cx.view.state(), self.context.partition);
            let ActiveQueue { queue, waiters, workers, charges, .. } = active;
            // No worker could renew its leases during the pause, so the pause must not count against the workers' jobs.
            if pause > PAUSE_MAX {
                let lost = Nanos(pause.0 - PAUSE_MAX.0);
                queue.prolong_leases(lost);
                workers.prolong_graces(lost);
            }

            queue.limit_state(charges.state_bytes_max());
            self.context.budget.window_bytes = charges.window_bytes_max(cx);
            queue.refresh(&mut self.context, waiters.interest(now));
        }
    }

    /// Passes a completed read to the queue that requested it. For a costly batch, passes the extracted part instead.
    fn on_found(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &Lane,
        found: Option<Found>,
        part: Option<BatchPart>,
    ) {
        let (name, context) = (&self.state.reading, &mut self.context);
        let Some(ActiveQueue { queue, .. }) = self.state.queues.get_mut(name) else { return };
        let fed = match (found, part) {
            (Some(Found::Entries { from, bytes, notes }), _) => {
                feed(cx, context, queue, lane.log(), from, &bytes, &notes)
            }
            (Some(Found::Extent { from, extent }), _) => {
                cx.work.add(extent.bytes.len() as u64);
                return queue.on_extent(context, from, &extent);
            }
            (Some(Found::Lost(offsets)), _) => {
                Err(NotFed::Unreadable(offsets.start..offsets.end.min(context.readable.end)))
            }
            (None, Some(part)) => part.feed(cx, context, queue),
            (None, None) => return,
        };

        let offsets = match fed {
            Ok(()) => return,
            Err(NotFed::Unreadable(offsets)) => offsets,
            // The read's result is dropped here, so its memory budget passes to the helper thread's copy of the batch.
            Err(NotFed::Costly(batch)) => {
                let bytes = batch.bytes();
                let (task, opening) =
                    batch.into_task(queue.name().into(), context.budget.record_bytes);
                self.state.opening = Some(opening);
                return cx.offload(
                    &self.state.payer,
                    TaskOwner::Queues(context.partition),
                    bytes,
                    task,
                );
            }
        };

        let topic = cx.view.state().topic_of(context.partition);
        tracing::error!(
            topic = topic.map(|topic| &*topic.name),
            partition = topic.and_then(|topic| topic.index_of(context.partition)),
            queue = &**name,
            ?offsets,
            "a queue is skipping unreadable records"
        );
        cx.counters.queue_losses += 1;
        queue.on_unreadable(context, offsets);
    }

    /// Leases records to the waiting fetches, and notifies watches of the remaining records.
    fn serve_waiters(&mut self, cx: &mut Cx<'_>, connections: &mut Connections, may_lease: bool) {
        let context = &mut self.context;
        for (name, ActiveQueue { queue, waiters, workers, charges, .. }) in &mut self.state.queues {
            queue.advance_window();
            while let Some((fetch, grant)) = waiters.serve_fetch(context, queue, may_lease) {
                let Fetch { caller, connection, fetcher, refused, arrived_at, .. } = fetch;
                if let Some((worker, connection)) = fetcher.worker.zip(connection) {
                    workers.on_contact(queue, worker, connection);
                }
                let has_more = queue.availability(context) != Availability::Empty;
                let queue = Arc::clone(name);
                let reply = PendingReply::Lease { queue, grant, refused, has_more, arrived_at };
                let bytes = reply.bytes();

                // The leased records leave the queue's window, but stay charged to the queue's account until the reply
                // is sent.
                let payer = Loan::of_account(&cx.ledgers.borrowed, charges.account(), Use::Replies);
                cx.set_payer(Some(payer));
                self.replies.hold(cx, context.journal.end(), writer_of(caller), Ok(reply), bytes);
                cx.set_payer(None);
            }

            while let Some(description) = waiters.pop_description(context, queue) {
                let Description { caller, subject, oldest_max, oldest_from, .. } = description;
                let queues = vec![queue.status_from(context, oldest_from, oldest_max)];
                let mut reply = QueueDescribeReply { queues, ..QueueDescribeReply::default() };
                hide_dead_letter_topics(Rights::new(&subject, cx.view.state()), &mut reply);
                let reply = PendingReply::Other(QueueReply::Describe(reply));
                let bytes = reply.bytes();
                self.replies.hold(cx, context.journal.end(), reader_of(caller), Ok(reply), bytes);
            }

            // The reply to a watch is only a hint, so it waits for no commit.
            waiters.serve_watches(context, queue, |caller, hint| {
                connections.reply(cx, caller, Ok(QueueReply::Fetch(hint).into()));
            });
        }
    }

    /// Starts a read for the next queue that needs one. Queues are served round-robin, in name order.
    fn start_read(&mut self, cx: &mut Cx<'_>, lane: &mut Lane, connections: &mut Connections) {
        let PartitionQueues { queues, reader, reading, .. } = &mut *self.state;

        // Round robin: start with the queues whose names sort after the queue that read last, and then try the rest.
        for is_after_latest in [true, false] {
            for (name, active) in queues.iter_mut() {
                if (*name > *reading) == is_after_latest
                    && let Some(started) = active.start_read(cx, &self.context, lane, connections)
                {
                    *reader = started;
                    *reading = Arc::clone(name);
                    return;
                }
            }
        }
    }

    /// Holds a reply until the journal is committed up to its current end. The reply must carry no lease.
    pub fn hold(
        &mut self,
        cx: &mut Cx<'_>,
        recipient: Recipient,
        result: Result<QueueReply, Refusal>,
    ) {
        let result = result.map(PendingReply::Other);
        let bytes = result.as_ref().map_or(0, PendingReply::bytes);
        self.replies.hold(cx, self.context.journal.end(), recipient, result, bytes);
    }
}
