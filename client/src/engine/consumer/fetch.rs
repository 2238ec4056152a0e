//! Prefetching, within each consumer's fetch budget. An assignment is in at most one valid fetch at a time.
//!
//! Replies can arrive out of order, and compaction leaves holes in the offsets, so a reply's entries cannot show
//! whether the reply is stale. A reply is therefore accepted for an assignment only if the assignment is still at the
//! generation and offset that the reply's own request carried. `accept.rs` then validates the entries.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use corelog_protocol::ErrorCode;
use corelog_protocol::access::Operation;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::Offset;
use corelog_protocol::message::{
    FETCH_PARTITIONS_MAX, Fetch, FetchPartition, FetchReply, FetchedPartition,
};

use super::accept::{FetchedBatch, accept_entries};
use super::backlog::SMALL_BATCH_BYTES_MAX;
use super::consumers::Consumers;
use super::state::State;
use crate::engine::cluster::context::{Context, RETRY_NANOS, Retry};
use crate::engine::cluster::redirects::means_stale_metadata;
use crate::engine::connection::link::Frame;
use crate::engine::connection::request_table::{FetchItem, FetchRequest, Request};
use crate::engine::connection::wire::ProtocolViolation;
use crate::engine::step::ids::{AssignmentId, ConsumerId};
use crate::engine::step::time::{MILLIS, Monotonic};
use crate::engine::{Effects, Isolation, OutOfRange};
use crate::{Error, Refusal};

/// Maximum number of fetches in flight per connection. The last two fetches wait only briefly for data. Even at the
/// limit, another partition therefore does not have to wait long for its fetch.
const FETCHES_PER_LINK: usize = 8;
const FETCHES_LONG: usize = FETCHES_PER_LINK - 2;

/// Minimum time that a fetch waits if it finds no data, in ms. Without this minimum, the next fetch would follow
/// immediately. Available data is always returned immediately.
const WAIT_MS_MIN: u32 = 10;

/// Time charged to a connection for each partition in a fetch, in ns. It limits the rate of fetches with many
/// partitions.
///
/// Such a fetch returns as soon as one partition has a record, but the broker and the client still process every
/// partition in it. Each fetch is therefore charged for all its partitions, and the next fetch waits until the charged
/// time has elapsed. A burst of ten of the largest fetches is allowed without waiting.
///
/// A small number of partitions never reaches this limit. Ten thousand partitions are fetched at most fifty times a
/// second, which delays a record by up to 20 ms.
const PARTITION_COST_NANOS: u64 = 2_000;
const BURST_NANOS: u64 = 10 * FETCH_PARTITIONS_MAX as u64 * PARTITION_COST_NANOS;

/// Space reserved for the control part of a reply: 1,024 partitions of 48 bytes each, plus the header.
const REPLY_CONTROL_BYTES: usize = 64 << 10;

/// Assignments that are fetched together.
struct FetchGroup {
    consumer: ConsumerId,
    /// Whether the assignments are fetched from a follower.
    any_replica: bool,
    items: Vec<FetchItem>,
    partitions: Vec<FetchPartition>,
    /// Number of assignments that must wait for another fetch.
    skipped: usize,
}

impl Consumers {
    /// Handles a refused read: schedules a retry, or reports the error to the user. `least_nanos` is the minimum
    /// backoff.
    pub(crate) fn on_read_refused<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        refusal: Refusal,
        least_nanos: u64,
        effects: &mut Effects<T>,
    ) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let has_peers = cx.cluster.is_known();
        let is_stale = means_stale_metadata(refusal.code, has_peers);
        // Reads change nothing, so they are retried after indefinite errors too.
        let is_indefinite = !refusal.code.is_definite() && refusal.code != ErrorCode::Unrecognized;
        if !is_stale && !is_indefinite && !refusal.code.may_retry() {
            let error = cx.refused(refusal, Operation::Read, &at.name);
            return self.fail(cx, id, error, effects);
        }
        let redirects = at.leader.redirects.count;
        let wait = match is_stale && has_peers {
            true => least_nanos.max(cx.redirect_nanos(redirects)),
            false => least_nanos.max(RETRY_NANOS),
        };
        if is_stale {
            at.leader.redirects.add();
            if redirects > 0 {
                cx.switch_metadata_broker();
            }
            if let Some(topic) = at.topic {
                cx.describe_topic(topic);
            }
        }
        let (until, position) = (cx.now.after(wait), at.state().unresolved());
        self.enter(cx, id, State::BackingOff { until, position, is_redirect: is_stale });
    }

    /// Schedules an assignment for the next fetch, if it may be fetched.
    pub(crate) fn schedule_fetch(&mut self, cx: &mut Context, id: AssignmentId) {
        let Some(at) = self.assignments.get(&id) else { return };
        if at.state() != State::Idle
            || at.is_paused
            || at.buffer.bytes >= self[at.consumer].config.partition_bytes_max as usize
        {
            return;
        }
        let topic = at.topic;
        match self.select_source(cx, id) {
            Some(connection) => self.enter(cx, id, State::Queued { connection }),
            None => topic.into_iter().for_each(|topic| cx.describe_topic(topic)),
        }
    }

    /// Sends fetches for the listed assignments of a connection, while its window has space.
    pub(crate) fn send_fetches<T>(
        &mut self,
        cx: &mut Context,
        connection: usize,
        effects: &mut Effects<T>,
    ) {
        while !cx.connections[connection].fetchable.is_empty()
            && let Some(link) = cx.connections[connection].open_link()
            && link.fetches < FETCHES_PER_LINK
        {
            let is_brief = link.fetches >= FETCHES_LONG;
            if cx.is_throttled(connection) {
                return;
            }
            let Some(group) = self.next_group(cx, connection) else { return };
            if group.items.is_empty() {
                continue;
            }
            let Some(bytes_max) = self.reserve_budget(cx, &group) else { continue };
            let FetchGroup { consumer, any_replica, items, partitions, skipped } = group;
            // The skipped assignments need a separate fetch. Shorten the current fetch's wait, so that the separate
            // fetch can be sent soon.
            let turns = (1 + skipped as u32).max(if is_brief { 8 } else { 1 });
            let config = &self[consumer].config;
            // With watches, a fetch does not need to wait for data. A long poll would only delay the next fetch when a
            // watch reports new records.
            let wait_ms_max = match self.uses_watches(cx, consumer, connection) {
                true => WAIT_MS_MIN,
                false => config.wait_ms_max,
            };
            let message = Fetch {
                wait_max_ms: (wait_ms_max / turns).max(WAIT_MS_MIN),
                bytes_min: config.bytes_min,
                bytes_max: bytes_max as u32,
                partitions,
                any_replica,
                read_committed: config.isolation == Isolation::ReadCommitted,
            };
            for item in &items {
                if let Some(at) = self.assignments.get_mut(&item.assignment) {
                    at.progress.begin_fetch();
                }
            }
            cx.count_fetch(connection, items.len() as u64, any_replica);
            let answer_nanos = cx.config.request_nanos_max + u64::from(wait_ms_max) * MILLIS;
            let Some(link) = cx.connections[connection].open_link() else { return };
            link.fetches += 1;
            let request = Request::Fetch(FetchRequest::new(consumer, items, bytes_max));
            let correlation = link.begin(request, cx.now.after(answer_nanos));
            let mut bytes = Vec::new();
            message.encode(correlation, &mut bytes);
            cx.send_frames(connection, correlation, bytes, effects);
        }
    }

    /// Takes the assignments for the next fetch from a connection's list. Returns None if there are none.
    ///
    /// All assignments in one fetch belong to the same consumer. Follower fetches and leader fetches are never mixed,
    /// because a broker reports its loss of leadership only in the reply to a leader fetch. Skipped assignments keep
    /// their place in the list.
    fn next_group(&mut self, cx: &mut Context, connection: usize) -> Option<FetchGroup> {
        let fetchable = &mut cx.connections[connection].fetchable;
        let mut skipped: Vec<AssignmentId> = Vec::new();
        let mut group: Option<FetchGroup> = None;
        let mut ids = BTreeSet::new();
        while group.as_ref().is_none_or(|group| group.items.len() < FETCH_PARTITIONS_MAX)
            && let Some(id) = fetchable.pop_front()
        {
            let Some(consumer) = self.assignments.get(&id).map(|at| at.consumer) else { continue };
            let bytes_max = self[consumer].config.partition_bytes_max;
            let Some(at) = self.assignments.get_mut(&id) else { continue };
            let any_replica = at.follower_fetch.is_active;
            let group = group.get_or_insert_with(|| FetchGroup {
                consumer,
                any_replica,
                items: Vec::new(),
                partitions: Vec::new(),
                skipped: 0,
            });
            if (group.consumer, group.any_replica) != (consumer, any_replica) {
                skipped.push(id);
                continue;
            }
            let partition = at.partition_in(&cx.topics).filter(|_| !at.is_paused).map(|it| it.id);
            if partition.is_some_and(|partition| !ids.insert(partition)) {
                // Two assignments read the same partition. A fetch may name a partition only once, so the second
                // assignment waits for the next fetch.
                skipped.push(id);
                continue;
            }
            at.progress.end_wait();
            if let Some(partition) = partition {
                let (offset, generation) = (at.next_offset, at.progress.generation());
                group.items.push(FetchItem { assignment: id, generation, id: partition, offset });
                group.partitions.push(FetchPartition { partition, offset, bytes_max });
            }
        }
        if let Some(group) = &mut group {
            group.skipped = skipped.len();
        }
        skipped.into_iter().rev().for_each(|id| fetchable.push_front(id));
        group
    }

    /// Reserves budget for a fetch. Returns None if there is no budget, in which case the assignments wait until budget
    /// is freed.
    fn reserve_budget(&mut self, cx: &mut Context, group: &FetchGroup) -> Option<usize> {
        let frame_bytes_max = cx.config.frame_bytes_max.saturating_sub(REPLY_CONTROL_BYTES).max(1);
        let consumer = &mut self[group.consumer];
        let partition_bytes_max = consumer.config.partition_bytes_max as usize;
        let wanted = group.items.len().saturating_mul(partition_bytes_max).min(frame_bytes_max);
        if let Some(bytes_max) = consumer.reserve(wanted) {
            return Some(bytes_max);
        }
        for item in &group.items {
            self.enter(cx, item.assignment, State::Starved);
        }
        self.resume_starved(cx, group.consumer);
        None
    }

    /// Finishes a fetch, whatever its result: frees its reserved budget, and marks its assignments as not being
    /// fetched.
    fn end_fetch(&mut self, fetch: &FetchRequest) {
        self[fetch.consumer].release(fetch.bytes_max);
        self.free_slot(fetch.consumer);
        for item in fetch.items() {
            if let Some(at) = self.assignments.get_mut(&item.assignment) {
                at.progress.end_fetch(item.generation);
            }
        }
    }

    /// Called when the link was lost before the reply to a fetch arrived.
    pub(crate) fn on_fetch_lost(&mut self, cx: &mut Context, fetch: &FetchRequest) {
        self.end_fetch(fetch);
        for item in fetch.items() {
            self.schedule_fetch(cx, item.assignment);
        }
        self.resume_starved(cx, fetch.consumer);
    }

    /// Cancels a fetch in flight if its partitions are no longer needed. Otherwise, the fetch would occupy the budget
    /// until its reply arrives.
    pub(crate) fn cancel_obsolete_fetches(&mut self, cx: &mut Context, connection: usize) {
        let assignments = &self.assignments;
        let is_obsolete = |item: &FetchItem| {
            let at = assignments.get(&item.assignment);
            at.is_none_or(|at| at.progress.generation() != item.generation)
        };
        let Some(link) = &mut cx.connections[connection].link else { return };
        for fetch in link.take_fetches(|fetch| fetch.items().all(is_obsolete)) {
            self.end_fetch(&fetch);
            self.resume_starved(cx, fetch.consumer);
        }
    }

    pub(crate) fn on_fetch_refused<T>(
        &mut self,
        cx: &mut Context,
        fetch: &FetchRequest,
        refusal: &Refusal,
        effects: &mut Effects<T>,
    ) {
        self.end_fetch(fetch);
        // All partitions get the same backoff, so that the next fetch contains them together again.
        let hint = cx.hint_nanos(refusal);
        for item in fetch.requested() {
            let id = item.assignment;
            if self.awaits_reply(item) {
                let is_follower =
                    self.assignments.get(&id).is_some_and(|at| at.follower_fetch.is_active);
                // An exceeded quota is not the follower's fault, and the leader would enforce the same quota.
                match is_follower && refusal.code != ErrorCode::QuotaExceeded {
                    true => self.on_follower_refused(cx, id, refusal.code),
                    false => self.on_read_refused(cx, id, refusal.clone(), hint, effects),
                }
            }
        }
        for item in fetch.items() {
            self.schedule_fetch(cx, item.assignment);
        }
        self.resume_starved(cx, fetch.consumer);
    }

    pub(super) fn is_current(&self, item: &FetchItem) -> bool {
        let at = self.assignments.get(&item.assignment);
        at.is_some_and(|at| at.progress.generation() == item.generation && at.state().has_offset())
    }

    /// Whether the assignment still needs the records from the offset that this item requested.
    fn awaits_reply(&self, item: &FetchItem) -> bool {
        let at = self.assignments.get(&item.assignment);
        self.is_current(item) && at.is_some_and(|at| at.next_offset == item.offset)
    }

    pub(crate) fn on_fetch_reply<T>(
        &mut self,
        cx: &mut Context,
        connection: usize,
        fetch: &FetchRequest,
        frame: Frame<'_>,
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        self.end_fetch(fetch);
        let outcome = self.accept_reply(cx, fetch.requested(), frame, effects);
        self.merge_backlogs(cx, connection, fetch);

        // A broker fills its reply in request order. The next fetch therefore starts just after the last partition that
        // received records.
        let has_records = |item: &FetchItem| {
            self.assignments
                .get(&item.assignment)
                .is_some_and(|at| at.buffer.first_offset().is_some())
        };
        // The partitions in `fetch.waiting` were not part of this request. They got their records from an earlier
        // fetch.
        let requested = fetch.requested();
        let (served, rest) =
            requested.split_at(requested.iter().rposition(has_records).map_or(0, |last| last + 1));
        for item in rest.iter().chain(&fetch.waiting).chain(served) {
            self.schedule_fetch(cx, item.assignment);
        }
        self.resume_starved(cx, fetch.consumer);
        outcome
    }

    fn accept_reply<T>(
        &mut self,
        cx: &mut Context,
        items: &[FetchItem],
        frame: Frame<'_>,
        effects: &mut Effects<T>,
    ) -> Result<(), ProtocolViolation> {
        let header = *frame.header();
        if header.kind != FrameKind::FetchReply {
            return Err("answer of the wrong kind");
        }
        let control = header.control(frame.bytes()).map_err(|_| "corrupt control part")?;
        let reply = FetchReply::decode(control).map_err(|_| "malformed fetch reply")?;
        let total: usize = reply.partitions.iter().map(|fetched| fetched.bytes as usize).sum();
        if total != header.payload_len as usize {
            return Err("fetch reply with a wrong length");
        }
        let (buffer, mut start) = match frame {
            _ if total == 0 => (Arc::default(), 0),
            Frame::Owned(_, bytes) => (Arc::new(bytes), header.payload_range().start),
            Frame::Borrowed(_, bytes) => {
                let payload = bytes.get(header.payload_range()).unwrap_or_default();
                (Arc::new(payload.to_vec()), 0)
            }
        };
        // Partitions may be returned in any order or be missing, since the broker collects them from several shards.
        // Usually they arrive in request order.
        let mut requested: VecDeque<&FetchItem> = items.iter().collect();
        for fetched in &reply.partitions {
            let found = requested.iter().position(|item| item.id == fetched.partition);
            let Some(item) = found.and_then(|at| requested.remove(at)) else {
                return Err("fetch reply with a partition that was not requested");
            };
            let range = start..start + fetched.bytes as usize;
            start = range.end;
            if self.awaits_reply(item) {
                self.accept_partition(cx, item, fetched, &buffer, range, effects);
            }
        }
        Ok(())
    }

    /// Keeps the valid batches of a partition, and handles its error.
    fn accept_partition<T>(
        &mut self,
        cx: &mut Context,
        item: &FetchItem,
        fetched: &FetchedPartition,
        buffer: &Arc<Vec<u8>>,
        range: Range<usize>,
        effects: &mut Effects<T>,
    ) {
        let id = item.assignment;
        let Some(isolation) = self.isolation(id) else { return };
        let Some(at) = self.assignments.get_mut(&id) else { return };
        let mut batch = FetchedBatch::empty(item, &at.name, at.partition, buffer);
        let is_follower = at.follower_fetch.is_active;
        let before = at.buffer.bytes;
        let accepted =
            accept_entries(&mut batch, isolation, &mut at.next_offset, fetched, range, |batch| {
                cx.counters.records_fetched += batch.record_count();
                if is_follower {
                    cx.counters.records_of_followers += batch.record_count();
                }
                at.has_small_backlog = batch.bytes() <= SMALL_BATCH_BYTES_MAX;
                at.buffer.push(batch);
            });
        at.has_small_backlog &=
            at.next_offset < isolation.end(fetched.stable_end, fetched.committed_end);

        if fetched.error.is_none() {
            at.known_end = Some(isolation.end(fetched.stable_end, fetched.committed_end));
            at.leader.redirects.count = 0;
            // A follower with a shorter log cannot confirm the offset.
            at.offset_confirmed |= !is_follower || at.next_offset <= fetched.committed_end;
            if !is_follower {
                at.follower_fetch.on_leader_end(fetched.committed_end);
            }
        }
        let (consumer, next, bytes) = (at.consumer, at.next_offset, at.buffer.bytes - before);
        self[consumer].used += bytes;
        let error = match (accepted, fetched.error) {
            (Err(error), _) => Some(error),
            (Ok(()), None) => {
                if is_follower {
                    self.check_follower(cx, id, fetched.committed_end, fetched.bytes as usize);
                }
                self.watch_if_finished(cx, item, fetched);
                None
            }
            (Ok(()), Some(code)) if is_follower => {
                self.on_follower_refused(cx, id, code);
                None
            }
            (Ok(()), Some(ErrorCode::OffsetOutOfRange)) => self.on_out_of_range(cx, id, fetched),
            (Ok(()), Some(ErrorCode::RangeCorrupt)) => {
                let next = next..Offset(next.0.saturating_add(1));
                let Range { start: first, end } = fetched.corrupt.clone().unwrap_or(next);
                Some(Error::RangeCorrupt { first, end })
            }
            (Ok(()), Some(code)) => {
                self.on_read_refused(cx, id, Refusal::new(code), 0, effects);
                None
            }
        };
        match error {
            Some(error) => self.fail(cx, id, error, effects),
            None => self.note_readable(id, effects),
        }
    }

    /// Handles an offset outside the partition's range: resets the position as configured, or returns the error.
    fn on_out_of_range(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        fetched: &FetchedPartition,
    ) -> Option<Error> {
        let policy = self[self.assignments.get(&id)?.consumer].config.out_of_range;
        let committed_end = self.isolation(id)?.end(fetched.stable_end, fetched.committed_end);
        let at = self.assignments.get_mut(&id)?;
        let log_start = fetched.log_start;
        let offset = at.next_offset;
        at.missed_jump_offsets =
            fetched.corrupt.as_ref().map_or(0, |jump| jump.end.0 - jump.start.0);
        let target = match policy {
            OutOfRange::Error => {
                return Some(Error::OffsetOutOfRange { offset, log_start, committed_end });
            }
            OutOfRange::Earliest => log_start,
            OutOfRange::Latest => committed_end,
        };
        tracing::warn!(
            topic = %at.name, partition = at.partition, %offset, %target,
            "offset out of range: resetting the position"
        );
        at.next_offset = target;
        at.offset_confirmed = true;
        cx.counters.positions_moved += 1;
        // Back off, so that a broker that always gives this reply is not queried in a busy loop.
        let until = cx.now.after(RETRY_NANOS);
        self.enter(cx, id, State::BackingOff { until, position: None, is_redirect: false });
        None
    }
}

impl Context {
    /// Whether the next fetch on this connection must wait, because recent fetches contained too many partitions (see
    /// `PARTITION_COST_NANOS`). Schedules a retry if so.
    fn is_throttled(&mut self, connection: usize) -> bool {
        let at = &self.connections[connection];
        let may_at = Monotonic(at.fetches_free_at.0.saturating_sub(BURST_NANOS));
        if may_at <= self.now {
            return false;
        }
        self.retries.insert((may_at, Retry::Fetches(connection)));
        true
    }

    /// Counts a fetch of this many partitions, and charges its cost to the connection.
    fn count_fetch(&mut self, connection: usize, partitions: u64, any_replica: bool) {
        match any_replica {
            true => self.counters.fetches_of_followers += partitions,
            false => self.counters.fetches_of_leaders += partitions,
        }
        let at = &mut self.connections[connection];
        at.fetches_free_at =
            at.fetches_free_at.max(self.now).after(partitions * PARTITION_COST_NANOS);
    }
}
