//! The queues of one partition after their replay: executes requests, and feeds the queues from the log.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use corelog_api::refusal::{CANCELED, NOT_LEADER};
use corelog_api::{Callers, Refusal};
use corelog_base::io::time::{Monotonic, Now, Wall};
use corelog_coordinator::queue::{Context, Queue, Replay};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::{BatchView, Compression};
use corelog_protocol::compression::unpack_batch;
use corelog_protocol::entry::Entries;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    QUEUES_PER_TOPIC_MAX, QueueConfigure, QueueDescribeReply, QueueFetchReply, QueueReply,
    QueueRequest, QueueStatus,
};

use super::answers::{Answers, NOT_COMMITTED};
use super::store::Store;
use super::waiters::Polls;
use super::{Requester, Usage};
use crate::Cx;
use crate::hosted::reader::{Found, READ_BYTES_MAX, Reader};
use crate::lanes::lane::Lane;
use crate::wire::Connections;

const UNKNOWN_QUEUE: Refusal =
    Refusal::new(ErrorCode::UnknownQueue, "the partition has no queue of this name");
const TOO_MANY: Refusal = Refusal::new(ErrorCode::LimitReached, "a topic has at most 64 queues");
const OWN_TOPIC: Refusal =
    Refusal::new(ErrorCode::InvalidConfig, "a queue's own topic cannot take its dead letters");

#[derive(Debug, Default)]
pub struct Served {
    queues: BTreeMap<Arc<str>, (Queue, Polls)>,
    /// The creation of every queue is durable once the state partition is committed up to here.
    created_end: Offset,
    /// The queue that started the latest read. Queues take turns.
    reading: Arc<str>,
    answers: Answers,
    pub store: Store,
}

impl Served {
    pub fn new(context: &mut Context<'_>, replay: Replay) -> Self {
        let resume = |(name, progress)| {
            let queue = Queue::resume(context, Arc::clone(&name), progress);
            (name, (queue, Polls::default()))
        };
        let queues = replay.queues.into_iter().map(resume).collect();
        Self { queues, ..Self::default() }
    }

    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        context: &mut Context<'_>,
        from: Requester,
        request: QueueRequest,
    ) {
        if let Some(refusal) = self.store.refusal(context.journal) {
            return from.refuse(cx, connections, refusal);
        }
        self.refresh(context);
        let (now, end) = (cx.now.monotonic, context.readable.end);
        let described = |queues| QueueReply::Describe(QueueDescribeReply { queues });
        let reply = match request {
            QueueRequest::Fetch(fetch) => match self.queues.get_mut(&*fetch.queue) {
                Some((queue, polls)) => {
                    let refused = queue.acknowledge(context, &fetch.acks);
                    cx.counters.queue_acks_refused += refused.len() as u64;
                    if fetch.records_max > 0 {
                        return polls.add_fetch(now, from, refused, fetch.records_max);
                    }
                    Ok(QueueReply::Fetch(QueueFetchReply { refused, ..QueueFetchReply::default() }))
                }
                None => Err(UNKNOWN_QUEUE),
            },
            QueueRequest::Watch(watch) => match self.queues.get_mut(&*watch.queue) {
                // The reply tells the worker that the queue exists, so it waits until all creations are committed.
                Some(_) if self.created_end > context.committed_end => {
                    Ok(QueueReply::Fetch(QueueFetchReply::default()))
                }
                Some((_, polls)) => return polls.add_watch(now, from, watch.wait_ms),
                None => Err(UNKNOWN_QUEUE),
            },
            QueueRequest::Configure(request) => {
                self.configure(cx, context, request).map(|it| described(vec![it]))
            }
            QueueRequest::Delete(request) => {
                let deleted = self.queues.remove(&*request.queue).map(|(queue, polls)| {
                    let status = queue.status(end, 0);
                    queue.delete(context.journal);
                    polls.requesters().for_each(|to| {
                        self.answers.push(context, to, Arc::default(), Err(UNKNOWN_QUEUE))
                    });
                    status
                });
                Ok(described(deleted.into_iter().collect()))
            }
            QueueRequest::Describe(request) => Ok(described(match &*request.queue {
                "" => self.queues.values().map(|it| it.0.status(end, 0)).collect(),
                name => self
                    .queues
                    .get(name)
                    .iter()
                    .map(|it| it.0.status(end, request.oldest_max))
                    .collect(),
            })),
        };
        // A deposed leader may have missed the creation of the queue.
        if reply.is_err() || matches!(&reply, Ok(QueueReply::Describe(it)) if it.queues.is_empty())
        {
            context.write_barrier();
        }
        self.answers.push(context, from, Arc::default(), reply);
    }

    fn configure(
        &mut self,
        cx: &Cx<'_>,
        context: &mut Context<'_>,
        request: QueueConfigure,
    ) -> Result<QueueStatus, Refusal> {
        let (settings, Range { start, end }) =
            (request.settings.unwrap_or_default(), context.readable.clone());
        if cx
            .view
            .state()
            .topic_of(context.partition)
            .is_some_and(|it| *it.name == settings.dead_letter_topic)
        {
            return Err(OWN_TOPIC);
        }
        if let Some((queue, _)) = self.queues.get_mut(&*request.queue) {
            if request.replace {
                queue.configure(context, settings);
            }
            return Ok(queue.status(end, 0));
        }
        if self.queues.len() >= QUEUES_PER_TOPIC_MAX {
            return Err(TOO_MANY);
        }
        let name: Arc<str> = request.queue.into();
        let queue = Queue::create(
            context,
            Arc::clone(&name),
            settings,
            if request.start_at_end { end } else { start },
        );
        let (queue, _) = self.queues.entry(name).or_insert((queue, Polls::default()));
        self.created_end = context.journal.end();
        Ok(queue.status(end, 0))
    }

    fn refresh(&mut self, context: &mut Context<'_>) {
        for (queue, polls) in self.queues.values_mut() {
            queue.refresh(context, polls.has_workers(context.now.monotonic));
        }
    }

    /// Does the work that is possible now. `may_grow`: the shard has memory for further records.
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lane: &mut Lane,
        reader: &mut Reader,
        context: &mut Context<'_>,
        may_grow: bool,
    ) {
        self.send_answers(cx, connections, context);
        // A journal that cannot be appended must not grow.
        let is_writable = self.store.refusal(context.journal).is_none();
        let found = reader.take();
        if is_writable {
            self.refresh(context);
            if let Some(found) = found {
                self.on_found(cx, context, found);
            }
        }
        for (name, (queue, polls)) in &mut self.queues {
            if is_writable && queue.is_rejecting() {
                self.store.append_dead_letters(cx, lane, context, queue);
            }
            // Ends a complete sweep, whose records are available from then on.
            queue.next_read(cx.now.wall, may_grow);
            while let Some((to, reply)) =
                polls.serve_fetch(context, queue, is_writable.then(|| context.next_lease_id()))
            {
                self.answers.push(context, to, Arc::clone(name), Ok(QueueReply::Fetch(reply)));
            }
            polls.serve_watches(context, queue, |to, reply| {
                connections.reply(cx, to.caller, Ok(QueueReply::Fetch(reply.clone()).into()))
            });
        }
        if is_writable && reader.is_free(cx.now.monotonic) {
            let wanted = self
                .queues
                .iter_mut()
                .filter_map(|(name, it)| Some((name, it.0.next_read(cx.now.wall, may_grow)?)));
            if let Some((name, (from, bytes))) =
                wanted.min_by_key(|(name, _)| **name <= self.reading)
            {
                self.reading = Arc::clone(name);
                reader.start(cx, lane, context.partition, from, bytes);
            }
        }
        self.send_answers(cx, connections, context);
        self.store.advance_snapshot(cx, lane, context, self.queues.values().map(|it| &it.0));
        self.store.append_journal(cx, lane, context.partition, context.journal);
    }

    fn on_found(&mut self, cx: &mut Cx<'_>, context: &mut Context<'_>, found: Found) {
        let Some((queue, _)) = self.queues.get_mut(&self.reading) else { return };
        let unreadable = match found {
            Found::Entries { from, bytes } => feed(context, queue, from, &bytes).err(),
            Found::Lost(offsets) => Some(offsets.start..offsets.end.min(context.readable.end)),
        };
        if let Some(offsets) = unreadable {
            let topic = cx.view.state().topic_of(context.partition);
            let (topic, partition) =
                (topic.map(|it| &*it.name), topic.and_then(|it| it.index_of(context.partition)));
            tracing::error!(
                topic,
                partition,
                queue = &*self.reading,
                ?offsets,
                "a queue skips unreadable records"
            );
            cx.counters.queue_losses += 1;
            queue.on_unreadable(context, offsets);
        }
    }

    fn send_answers(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        context: &mut Context<'_>,
    ) {
        let committed_end = context.committed_end;
        while let Some(mut answer) = self.answers.pop(committed_end, cx.now.monotonic) {
            let (to, is_true) = (answer.to, answer.is_true(committed_end));
            if let (Ok(QueueReply::Fetch(reply)), Some((queue, _))) =
                (&mut answer.reply, self.queues.get_mut(&answer.queue))
            {
                if is_true && connections.is_reachable(to.caller) {
                    reply.lease_ms =
                        queue.on_delivered(cx.now.monotonic, reply.lease, &reply.records);
                    cx.counters.queue_deliveries += reply.records.len() as u64;
                    cx.counters.queue_redeliveries +=
                        reply.records.iter().filter(|it| it.deliveries > 1).count() as u64;
                } else {
                    queue.give_back(context, reply.lease, std::mem::take(&mut reply.records));
                }
            }
            match answer.reply {
                _ if !is_true => to.refuse(cx, connections, unanswered(to)),
                Ok(QueueReply::Fetch(mut it)) => {
                    it.committed_end = committed_end.0;
                    connections.reply(cx, to.caller, Ok(QueueReply::Fetch(it).into()))
                }
                Ok(QueueReply::Describe(it)) => {
                    connections.reply(cx, to.caller, Ok(QueueReply::Describe(it).into()))
                }
                Err(refusal) => to.refuse(cx, connections, refusal),
            }
        }
    }

    pub fn cancel_watches(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        callers: Callers,
    ) {
        for (_, polls) in self.queues.values_mut() {
            polls.take_watches(callers).for_each(|watch| watch.refuse(cx, connections, CANCELED));
        }
    }

    /// The leadership has ended.
    pub fn fail_requests(self, cx: &mut Cx<'_>, connections: &mut Connections) {
        for to in
            self.answers.requesters().chain(self.queues.values().flat_map(|it| it.1.requesters()))
        {
            to.refuse(cx, connections, unanswered(to));
        }
    }

    pub fn next_deadline(&self, now: Now) -> Option<Monotonic> {
        let all = self.queues.values().flat_map(|(queue, polls)| {
            [queue.next_deadline(now), polls.next_deadline(now.monotonic)]
        });
        all.flatten().filter(|at| *at > now.monotonic).min()
    }

    /// Whether dropping the queues from memory would end no lease, and delay no dead letter.
    pub fn is_at_rest(&self) -> bool {
        self.queues.values().all(|(queue, _)| !queue.has_leases() && !queue.is_rejecting())
    }

    pub fn usage(&self) -> Usage {
        let mut usage = Usage {
            queues: self.queues.len(),
            request_bytes: self.answers.bytes(),
            ..Usage::default()
        };
        for (queue, polls) in self.queues.values() {
            usage.state_bytes += queue.state_bytes();
            usage.cached_bytes += queue.cached_bytes();
            usage.request_bytes += polls.bytes();
        }
        usage
    }
}

/// The error for a request whose answer was not committed. Clients repeat a request that only reads.
fn unanswered(to: Requester) -> Refusal {
    if to.is_read_only { NOT_LEADER } else { NOT_COMMITTED }
}

/// Passes the entries of a read to a queue. Stops at a batch that cannot be decoded, and returns its offsets.
fn feed(
    context: &mut Context<'_>,
    queue: &mut Queue,
    mut next: Offset,
    entries: &[u8],
) -> Result<(), Range<Offset>> {
    let mut unpacked_bytes = 0;
    for (header, body) in Entries::new(entries).map_while(Result::ok) {
        let covered = next..header.next_offset();
        let (plain, mut batch);
        batch = BatchView::check_header(body).map_err(|_| covered.clone())?;
        if batch.header().compression != Compression::None {
            plain = unpack_batch(body).map_err(|_| covered.clone())?;
            batch = BatchView::check_header(&plain).map_err(|_| covered.clone())?;
            unpacked_bytes += plain.len();
        }
        next = covered.end;
        queue.on_batch(context, covered, header.base_offset, Wall(header.append_time), &batch);
        if unpacked_bytes > 4 * READ_BYTES_MAX {
            break;
        }
    }
    Ok(())
}
