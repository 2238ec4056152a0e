//! Manages consumers, and delivers fetched batches to the user. A consumer is a set of assignments that share a fetch
//! budget. `assignment.rs` prepares a partition for fetching, and `fetch.rs` does the fetching.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use corelog_protocol::compression::Codec;

use super::accept::FetchedBatch;
use super::assignment::Assignment;
use super::state::State;
use super::unpacking::Unpacking;
use crate::Error;
use crate::engine::cluster::connections::ShardConnection;
use crate::engine::cluster::context::Context;
use crate::engine::step::ids::AssignmentId;
use crate::engine::step::time::Monotonic;
use crate::engine::{ConsumerConfig, ConsumerId, Effect, Effects};

/// Result of [`Engine::take`](crate::engine::Engine::take).
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum Fetched {
    /// The next records of one assignment.
    Batch(FetchedBatch),
    /// An error in one assignment. The assignment stops until the application seeks or unassigns it. After
    /// [`Error::Unreachable`], the assignment resumes automatically.
    Error { assignment: AssignmentId, topic: Arc<str>, partition: u32, error: Error },
}

/// Minimum number of parts into which the fetch budget is divided. While few fetches are in flight, one fetch may
/// therefore return up to an eighth of the budget.
const BUDGET_PARTS: usize = 8;

#[derive(Debug)]
pub(crate) struct Consumer {
    pub config: ConsumerConfig,
    pub assignment_count: usize,
    /// Bytes of the budget that are in use: batches that were fetched but not yet taken, plus reservations for fetches
    /// in flight.
    pub used: usize,
    reserved: usize,
    /// Number of fetches in flight.
    fetches: usize,
    /// Assignments that wait for free budget.
    pub starved: Vec<AssignmentId>,
    /// Assignments with a batch or error to take, served round-robin.
    pub readable: VecDeque<AssignmentId>,
    pub paused: BTreeSet<AssignmentId>,
    /// Consecutive checks that found a partition unreachable.
    pub outage_checks: u64,
    pub unpacking: Unpacking,
    /// Whether the user has dropped the consumer. The consumer's slot is reused once no fetch is in flight.
    is_ended: bool,
}

impl Consumer {
    fn new(config: ConsumerConfig) -> Self {
        Self {
            config,
            assignment_count: 0,
            used: 0,
            reserved: 0,
            fetches: 0,
            starved: Vec::new(),
            readable: VecDeque::new(),
            paused: BTreeSet::new(),
            outage_checks: 0,
            unpacking: Unpacking::default(),
            is_ended: false,
        }
    }

    /// The free budget, in bytes.
    fn room(&self) -> usize {
        self.config.ahead_bytes_max.saturating_sub(self.used + self.reserved)
    }

    /// Whether there is budget for another fetch.
    fn has_room(&self) -> bool {
        self.room() > self.config.ahead_bytes_max / self.parts()
    }

    /// Number of parts into which the budget is divided. A fetch holds its part while it waits for records, so there
    /// must be more parts than fetches. Otherwise, idle fetches would hold the whole budget, and no other partition
    /// could be fetched.
    fn parts(&self) -> usize {
        BUDGET_PARTS.max(self.fetches + 2)
    }

    /// Reserves at most `wanted` bytes for a fetch reply. Returns `None` if the budget is used up.
    pub(crate) fn reserve(&mut self, wanted: usize) -> Option<usize> {
        let mut part = self.config.ahead_bytes_max / self.parts();
        if self.parts() == BUDGET_PARTS {
            part = part.max(self.config.partition_bytes_max as usize);
        }
        let bytes = Some(self.room().min(part.max(1)).min(wanted)).filter(|bytes| *bytes > 0)?;
        self.reserved += bytes;
        self.fetches += 1;
        Some(bytes)
    }

    /// Releases a completed fetch's reserved bytes.
    pub(crate) fn release(&mut self, bytes: usize) {
        self.reserved -= bytes;
        self.fetches -= 1;
    }
}

/// All consumers and their assignments.
#[derive(Debug, Default)]
pub(crate) struct Consumers {
    list: Vec<Consumer>,
    /// Slots of `list` that are free for reuse.
    free: Vec<ConsumerId>,
    /// Whether the client is about to close, in which case slots are not reused.
    is_closing: bool,
    pub assignments: BTreeMap<AssignmentId, Assignment>,
    pub next_assignment: u64,
    /// Assignments by topic.
    pub readers: BTreeMap<usize, TopicReaders>,
    pub outages_checked_at: Monotonic,
    codec: Codec,
}

/// Assignments of one topic's partitions.
#[derive(Debug, Default)]
pub(crate) struct TopicReaders {
    /// All assignments of the topic, sorted by partition.
    pub all: BTreeSet<(u32, AssignmentId)>,
    /// Assignments that wait for the topic's metadata.
    pub waiting: Vec<AssignmentId>,
    pub subscribers: Vec<super::subscription::Subscriber>,
}

/// Result of one step of [`Consumers::take`].
pub(crate) enum Taken {
    Fetched(Fetched),
    /// A batch could not be decompressed. The next call returns the error.
    Damaged,
}

impl Index<ConsumerId> for Consumers {
    type Output = Consumer;

    fn index(&self, id: ConsumerId) -> &Consumer {
        &self.list[id.0 as usize]
    }
}

impl IndexMut<ConsumerId> for Consumers {
    fn index_mut(&mut self, id: ConsumerId) -> &mut Consumer {
        &mut self.list[id.0 as usize]
    }
}

impl Consumers {
    pub(crate) fn create(&mut self, mut config: ConsumerConfig) -> ConsumerId {
        // A fetch limited to 0 bytes would never make progress. A fetch that waits for 0 bytes would return
        // immediately, causing a busy loop.
        config.ahead_bytes_max = config.ahead_bytes_max.max(1);
        config.partition_bytes_max = config.partition_bytes_max.max(1);
        config.bytes_min = config.bytes_min.max(1);
        let consumer = Consumer::new(config);
        match self.free.pop_if(|_| !self.is_closing) {
            Some(id) => {
                self[id] = consumer;
                id
            }
            None => {
                self.list.push(consumer);
                ConsumerId(self.list.len() as u32 - 1)
            }
        }
    }

    pub(crate) fn stop_reusing_ids(&mut self) {
        self.is_closing = true;
    }

    /// Removes a consumer that has no assignments.
    pub(crate) fn end(&mut self, consumer: ConsumerId) {
        self[consumer].is_ended = true;
        self[consumer].unpacking = Unpacking::default();
        for readers in self.readers.values_mut() {
            readers.subscribers.retain(|it| it.consumer != consumer);
        }
        self.free_slot(consumer);
    }

    /// Frees the slot of a removed consumer, if no fetch is in flight.
    pub(crate) fn free_slot(&mut self, consumer: ConsumerId) {
        let at = &self[consumer];
        if at.is_ended && at.reserved == 0 && !self.free.contains(&consumer) {
            self.free.push(consumer);
        }
    }

    pub(crate) fn assignments_of(&self, consumer: ConsumerId) -> Vec<AssignmentId> {
        let own = self.assignments.iter().filter(|(_, at)| at.consumer == consumer);
        own.map(|(&id, _)| id).collect()
    }

    /// A topic's assignments, in partition order.
    pub(crate) fn readers_of(&self, topic: usize) -> Vec<AssignmentId> {
        let all = self.readers.get(&topic).into_iter().flat_map(|readers| &readers.all);
        all.map(|&(_, id)| id).collect()
    }

    /// Takes a consumer's next batch or error, visiting its assignments round-robin. The freed budget is used for the
    /// next fetches.
    pub(crate) fn take<T>(
        &mut self,
        cx: &mut Context,
        consumer: ConsumerId,
        effects: &mut Effects<T>,
    ) -> Option<Taken> {
        while let Some(id) = self[consumer].readable.pop_front() {
            let Some(at) = self.assignments.get_mut(&id) else { continue };
            at.buffer.is_listed = false;
            if at.is_paused {
                continue;
            }
            if let Some(batch) = at.buffer.take() {
                let Consumer { unpacking, readable, .. } = &mut self.list[consumer.0 as usize];
                let Some(unpacked) = unpacking.plain(&batch, &mut self.codec) else {
                    // The assignment stays at the front, so that the next call finds the same batch.
                    at.buffer.put_back(batch);
                    at.buffer.is_listed = true;
                    readable.push_front(id);
                    return None;
                };

                if !at.buffer.is_empty() {
                    at.buffer.is_listed = true;
                    self[consumer].readable.push_back(id);
                }
                self[consumer].used -= batch.bytes();
                if let Err(error) = &unpacked {
                    self.fail_damaged(cx, id, error.clone(), effects);
                }
                // Success and error both free budget.
                self.schedule_fetch(cx, id);
                self.resume_starved(cx, consumer);
                return Some(
                    unpacked.map_or(Taken::Damaged, |it| Taken::Fetched(Fetched::Batch(it))),
                );
            }
            if let Some(error) = at.buffer.error.take() {
                let (topic, partition) = (Arc::clone(&at.name), at.partition);
                let error = Fetched::Error { assignment: id, topic, partition, error };
                return Some(Taken::Fetched(error));
            }
        }
        None
    }

    /// Takes back the unread remainder of a batch.
    pub(crate) fn give_back<T>(
        &mut self,
        cx: &Context,
        batch: FetchedBatch,
        effects: &mut Effects<T>,
    ) {
        let (id, bytes) = (batch.assignment, batch.bytes());
        let Some(at) = self.assignments.get_mut(&id) else { return };

        // The topic may have been recreated since the batch was taken. Drop the batch in that case, so that an offset
        // of the old topic does not become the assignment's position in the new one.
        let is_recreated =
            at.partition_in(&cx.topics).is_some_and(|it| it.id != batch.partition_id);
        if is_recreated && at.state() != State::Failed {
            return;
        }

        at.buffer.put_back(batch);
        let consumer = at.consumer;
        self[consumer].used += bytes;
        self.note_readable(id, effects);
    }

    /// Reports a batch that cannot be used, and drops the batches fetched after it.
    pub(crate) fn fail_damaged<T>(
        &mut self,
        cx: &mut Context,
        id: AssignmentId,
        error: Error,
        effects: &mut Effects<T>,
    ) {
        if let Some(at) = self.assignments.get_mut(&id) {
            let (consumer, bytes) = (at.consumer, at.buffer.clear());
            self[consumer].used -= bytes;
            self.fail(cx, id, error, effects);
        }
    }

    /// Lists an assignment as readable, if there is something to take.
    pub(crate) fn note_readable<T>(&mut self, id: AssignmentId, effects: &mut Effects<T>) {
        let Some(at) = self.assignments.get_mut(&id) else { return };
        if at.buffer.is_listed || at.is_paused || at.buffer.is_empty() {
            return;
        }
        at.buffer.is_listed = true;
        let consumer = at.consumer;
        let readable = &mut self[consumer].readable;
        readable.push_back(id);
        if readable.len() == 1 {
            effects.push(Effect::Readable { consumer });
        }
    }

    /// Resumes the assignments that wait for budget, if budget is available. Drops the batches of paused assignments if
    /// necessary to free budget.
    pub(crate) fn resume_starved(&mut self, cx: &mut Context, consumer: ConsumerId) {
        if self[consumer].starved.is_empty() {
            return;
        }
        if !self[consumer].has_room() {
            self.drop_paused(consumer);
        }
        if self[consumer].has_room() {
            for id in std::mem::take(&mut self[consumer].starved) {
                if let Some(at) = self.assignments.get_mut(&id) {
                    at.progress.end_wait();
                    self.schedule_fetch(cx, id);
                }
            }
        }
    }

    /// Drops the fetched batches of paused partitions, to free budget. The batches are fetched again after the pause.
    fn drop_paused(&mut self, consumer: ConsumerId) {
        let consumer = &mut self.list[consumer.0 as usize];
        for id in &consumer.paused {
            let Some(at) = self.assignments.get_mut(id) else { continue };
            // If the assignment has failed, keep its batches, because the broker may no longer be able to return them.
            if at.state().has_offset()
                && let Some(first) = at.buffer.first_offset()
            {
                at.next_offset = first;
                consumer.used -= at.drop_fetched();
            }
        }
    }

    /// Returns one of the consumer's partitions that cannot deliver records now. Either the partition's leader is
    /// unknown, or the broker that serves its fetches is not responding.
    pub(crate) fn unreachable_partition(
        &self,
        cx: &Context,
        consumer: ConsumerId,
    ) -> Option<(Arc<str>, u32)> {
        let at = self.assignments.get(&self.unreachable_assignment(cx, consumer, |_, _| true)?)?;
        Some((Arc::clone(&at.name), at.partition))
    }

    pub(crate) fn unreachable_assignment(
        &self,
        cx: &Context,
        consumer: ConsumerId,
        is_wanted: impl Fn(AssignmentId, &Assignment) -> bool,
    ) -> Option<AssignmentId> {
        let answers = |at: &ShardConnection| {
            at.is_open() && !at.is_suspect() && at.link.iter().all(|it| !it.liveness.is_silent())
        };
        let is_unreachable = |at: &Assignment| match at.state() {
            _ if at.consumer != consumer || at.is_paused => false,
            State::Failed => false,
            state if !state.has_offset() || state.is_redirected() => true,
            _ => !at.connection.is_some_and(|it| answers(&cx.connections[it])),
        };
        self.assignments
            .iter()
            .find(|&(&id, at)| is_unreachable(at) && is_wanted(id, at))
            .map(|(&id, _)| id)
    }
}
