//! The consumer for blocking code, iterators, futures and streams.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::Inner;
use super::core::Core;
use super::signal::Signal;
use super::stream::{Batches, unless_closed};
use super::unpacker::Unpacker;
use crate::engine::{
    AssignmentId, BatchRecords, ConsumedRecord, ConsumerConfig, ConsumerId, Fetched, FetchedBatch,
    Now, Position, TopicPartition,
};
use crate::{Error, Offset};

/// Reads its assigned partitions, each in offset order, with prefetching.
///
/// It returns single records or whole batches, and you can mix the two without losing or repeating a record. Inside a
/// callback of the same client, the blocking calls do not wait: they return only records that are already fetched.
///
/// | | records | batches |
/// | --- | --- | --- |
/// | blocking, with a timeout | [`next_record`](Self::next_record) | [`poll`](Self::poll) |
/// | blocking, as an iterator | `for record in consumer`, [`records`](Self::records) | |
/// | as a future | | [`next_batch`](Self::next_batch) |
/// | as a `futures_core::Stream` | the consumer itself | [`batches`](Self::batches) |
///
/// ```no_run
/// # use corelog::{Client, Position};
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let mut consumer = client.consumer();
/// consumer.assign("orders", 0, Position::Beginning);
/// for record in consumer {
///     let record = record?;
///     println!("{}: {:?}", record.offset(), record.value());
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Guarantees
/// - **Committed records only,** in offset order and each once. The client verifies the checksum of every entry and
///   batch, and reports a repeated offset or a corrupt byte as a typed error.
/// - **Offsets have gaps** where there are transaction markers, aborted records or compacted ones, and a batch may be
///   empty. The last offset may have no record, so detect the end of a partition with
///   [`Client::read_to_end`](crate::Client::read_to_end) or a batch's `end_offset`.
/// - **Decompression** runs on the calling thread, outside the client's lock, so it does not delay producers. A batch
///   that is invalid or decompresses to more than 16 MiB fails with [`Error::Unpack`].
#[derive(Debug)]
pub struct Consumer {
    inner: Arc<Inner>,
    id: ConsumerId,
    signal: Arc<Signal<()>>,
    unpacker: Unpacker,
    assignments: BTreeMap<(Box<str>, u32), AssignmentId>,
    /// Batch that is being returned record by record.
    current: Option<BatchRecords>,
}

/// An error in one assigned partition. Other partitions are not affected. Reading from this partition stops until you
/// [seek](Consumer::seek) or [unassign](Consumer::unassign) it.
///
/// The exception is [`Error::Unreachable`], which is repeated once per delivery timeout: reading resumes automatically
/// when a broker responds again. [`Error::Closed`] applies to all partitions, and its topic name is empty.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub struct ConsumeError {
    /// Name of the topic.
    pub topic: Arc<str>,
    /// Partition number within the topic, starting at 0.
    pub partition: u32,
    /// The cause of the failure.
    #[source]
    pub error: Error,
}

impl ConsumeError {
    fn closed() -> Self {
        Self { topic: "".into(), partition: 0, error: Error::Closed }
    }
}

impl fmt::Display for ConsumeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.topic.is_empty() {
            true => self.error.fmt(f),
            false => write!(f, "{} partition {}: {}", self.topic, self.partition, self.error),
        }
    }
}

impl Consumer {
    pub(super) fn new(inner: Arc<Inner>, config: ConsumerConfig) -> Self {
        let signal = Arc::new(Signal::default());
        let mut core = inner.shared.lock();
        let id = core.engine.consumer(config);
        core.notifications.consumers.insert(id, Arc::clone(&signal));
        let unpacker = Unpacker::new(&mut core, id);
        drop(core);
        Self { inner, id, signal, unpacker, assignments: BTreeMap::new(), current: None }
    }

    fn step<R>(&self, act: impl FnOnce(&mut Core, Now) -> R) -> R {
        let mut step = self.inner.shared.step();
        let result = act(&mut step.core, step.now);
        step.finish();
        result
    }

    /// Starts reading a partition, or seeks if it is already assigned. Returns immediately, so a nonexistent topic or
    /// partition is reported later, as an error in place of a record.
    pub fn assign(&mut self, topic: &str, partition: u32, position: Position) {
        if self.assignment(topic, partition).is_some() {
            return self.seek(topic, partition, position);
        }
        let assignment = self.step(|core, now| {
            core.engine.assign(now, self.id, topic, partition, position, &mut core.effects)
        });
        self.assignments.insert((topic.into(), partition), assignment);
    }

    /// Reads all partitions of a topic, without a group: every consumer that subscribes this way gets every record.
    /// Partitions that are added later are discovered within 5 s and read from the beginning. Returns immediately, like
    /// [`assign`](Self::assign).
    pub fn subscribe(&mut self, topic: &str, position: Position) {
        self.step(|core, now| {
            core.engine.subscribe(now, self.id, topic, position, &mut core.effects);
        });
    }

    /// Stops reading a partition and drops its fetched records.
    pub fn unassign(&mut self, topic: &str, partition: u32) {
        self.give_back();
        if let Some(assignment) = self.assignment(topic, partition) {
            self.assignments.remove(&(topic.into(), partition));
            self.step(|core, now| {
                core.engine.unassign(now, assignment, &mut core.effects);
            });
        }
    }

    /// Continues from `position`. Drops fetched records and clears an error.
    pub fn seek(&mut self, topic: &str, partition: u32, position: Position) {
        self.give_back();
        if let Some(assignment) = self.assignment(topic, partition) {
            self.step(|core, now| {
                core.engine.seek(now, assignment, position, &mut core.effects);
            });
        }
    }

    /// Stops fetching and returning a partition's records until the partition is [resumed](Self::resume).
    pub fn pause(&mut self, topic: &str, partition: u32) {
        self.set_paused(topic, partition, true);
    }

    /// Resumes a paused partition.
    pub fn resume(&mut self, topic: &str, partition: u32) {
        self.set_paused(topic, partition, false);
    }

    fn set_paused(&mut self, topic: &str, partition: u32, paused: bool) {
        self.give_back();
        if let Some(assignment) = self.assignment(topic, partition) {
            self.step(|core, now| {
                core.engine.pause(now, assignment, paused, &mut core.effects);
            });
        }
    }

    /// Offset of the next record to be returned from a partition, once known.
    #[must_use]
    pub fn position(&self, topic: &str, partition: u32) -> Option<Offset> {
        let assignment = self.assignment(topic, partition)?;
        match &self.current {
            Some(records) if records.batch().assignment == assignment && records.len() > 0 => {
                Some(records.offset())
            }
            _ => self.inner.shared.lock().engine.position(assignment),
        }
    }

    /// For each partition, the number of offsets between the consumer's position and the partition's end, as of the
    /// latest fetch. Sends no request. A partition is omitted until its first fetch completes.
    #[must_use]
    pub fn lag(&self) -> BTreeMap<TopicPartition, u64> {
        self.inner.shared.lock().engine.lag(self.id, self.current.as_ref())
    }

    fn assignment(&self, topic: &str, partition: u32) -> Option<AssignmentId> {
        let named = self.assignments.get(&(topic.into(), partition)).copied();
        named.or_else(|| self.inner.shared.lock().engine.assignment(self.id, topic, partition))
    }

    /// Returns the next batch, or `None` if none arrives within `timeout`.
    ///
    /// The batch is validated and shares the receive buffer, so records are not copied. It may be kept or sent to
    /// another thread.
    ///
    /// # Errors
    /// An error in a single partition. Other partitions are not affected.
    pub fn poll(&mut self, timeout: Duration) -> Result<Option<FetchedBatch>, ConsumeError> {
        self.give_back();
        self.wait(Instant::now().checked_add(timeout))
    }

    /// Returns the next record, or `None` if none arrives within `timeout`.
    ///
    /// # Errors
    /// An error in a single partition. Other partitions are not affected.
    pub fn next_record(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<ConsumedRecord>, ConsumeError> {
        self.record_until(Instant::now().checked_add(timeout))
    }

    /// Returns an iterator that waits indefinitely for each record.
    pub fn records(&mut self) -> Records<&mut Self> {
        Records { consumer: self, patience: None }
    }

    /// Returns a future that waits indefinitely for the next batch.
    ///
    /// # Errors
    /// An error in a single partition. Other partitions are not affected.
    pub async fn next_batch(&mut self) -> Result<FetchedBatch, ConsumeError> {
        poll_fn(|context| self.poll_next_batch(context)).await
    }

    /// Returns a stream of batches. The consumer itself is a stream of records.
    pub fn batches(&mut self) -> Batches<'_> {
        Batches { consumer: self }
    }

    /// Polls for the next batch. Useful for implementing a stream.
    pub fn poll_next_batch(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<FetchedBatch, ConsumeError>> {
        self.give_back();
        loop {
            if let Some(taken) = self.take() {
                return Poll::Ready(taken);
            }
            if self.inner.shared.lock().is_stopping {
                return Poll::Ready(Err(ConsumeError::closed()));
            }
            if self.signal.poll(context).is_pending() {
                return Poll::Pending;
            }
        }
    }

    pub(super) fn poll_next_record(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<ConsumedRecord, ConsumeError>> {
        loop {
            if let Some(record) = self.current.as_mut().and_then(Iterator::next) {
                return Poll::Ready(Ok(record));
            }
            match self.poll_next_batch(context) {
                Poll::Ready(Ok(batch)) => self.current = Some(batch.into_iter()),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
        }
    }

    fn record_until(
        &mut self,
        until: Option<Instant>,
    ) -> Result<Option<ConsumedRecord>, ConsumeError> {
        loop {
            if let Some(record) = self.current.as_mut().and_then(Iterator::next) {
                return Ok(Some(record));
            }
            self.current = None;
            match self.wait(until)? {
                Some(batch) => self.current = Some(batch.into_iter()),
                None => return Ok(None),
            }
        }
    }

    /// Returns the next batch, or `None` if none arrives by `until`.
    fn wait(&self, until: Option<Instant>) -> Result<Option<FetchedBatch>, ConsumeError> {
        loop {
            if let Some(taken) = self.take() {
                return taken.map(Some);
            }
            if !self.inner.shared.may_wait() || self.signal.wait_until(until).is_none() {
                let is_closed = self.inner.shared.lock().is_stopping;
                return self
                    .take()
                    .or_else(|| is_closed.then(|| Err(ConsumeError::closed())))
                    .transpose();
            }
        }
    }

    /// Returns a partition that cannot deliver records right now. Returns `None` if waiting is pointless, because the
    /// client is closed or the caller is the IO thread.
    fn unreachable_partition(&self) -> Option<(Arc<str>, u32)> {
        let partition = self.inner.shared.lock().engine.unreachable_partition(self.id);
        partition.filter(|_| self.inner.shared.may_wait())
    }

    /// Returns the unread remainder of the current batch to the engine, which applies pauses and seeks.
    fn give_back(&mut self) {
        if let Some(records) = self.current.take()
            && records.len() > 0
        {
            self.step(|core, _| {
                core.engine.give_back(records.into_batch(), &mut core.effects);
            });
        }
    }

    fn take(&self) -> Option<Result<FetchedBatch, ConsumeError>> {
        if self.inner.shutdown.has_begun() {
            return Some(Err(ConsumeError::closed()));
        }
        let fetched = loop {
            let taken = self.step(|core, now| core.engine.take(now, self.id, &mut core.effects));
            if taken.is_some() || !self.unpacker.unpack_next(&self.inner.shared) {
                break taken?;
            }
        };
        Some(match fetched {
            Fetched::Batch(batch) => Ok(batch),
            Fetched::Error { topic, partition, error, .. } => {
                Err(ConsumeError { topic, partition, error })
            }
        })
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.step(|core, now| {
            core.engine.end_consumer(now, self.id, &mut core.effects);
            core.notifications.consumers.remove(&self.id);
        });
    }
}

/// Minimum interval between checks of whether the brokers can be reached.
const IDLE_CHECK_MIN: Duration = Duration::from_millis(10);

/// Blocking iterator over records. A partition's error is yielded as an item, and the other partitions continue to be
/// read.
#[derive(Debug)]
pub struct Records<C = Consumer> {
    consumer: C,
    patience: Option<Duration>,
}

impl<C> Records<C> {
    /// Ends the iteration when no record has arrived for this long, provided that the brokers could have sent one. If a
    /// partition remains unreachable for the client's delivery timeout, [`Error::Unreachable`] is returned as an item.
    /// Without this setting the iterator ends only when the client shuts down.
    #[must_use]
    pub fn until_idle(self, patience: Duration) -> Self {
        Self { patience: Some(patience), ..self }
    }
}

impl Records {
    /// Returns the consumer, which still has the unread records.
    #[must_use]
    pub fn into_consumer(self) -> Consumer {
        self.consumer
    }
}

impl<C: std::borrow::BorrowMut<Consumer>> Iterator for Records<C> {
    type Item = Result<ConsumedRecord, ConsumeError>;

    fn next(&mut self) -> Option<Self::Item> {
        let consumer = self.consumer.borrow_mut();
        let Some(patience) = self.patience else {
            return consumer.record_until(None).transpose().and_then(unless_closed);
        };
        let mut until = Instant::now().checked_add(patience);
        let mut was_reachable = consumer.unreachable_partition().is_none();
        loop {
            match consumer.record_until(until) {
                Ok(None) => {}
                other => return other.transpose().and_then(unless_closed),
            }
            // Silence means "no more records" only if the partitions were reachable for the whole time.
            let unreachable = consumer.unreachable_partition();
            if unreachable.is_none() && was_reachable {
                return None;
            }
            was_reachable = unreachable.is_none();
            until = Instant::now().checked_add(patience.max(IDLE_CHECK_MIN));
        }
    }
}

impl IntoIterator for Consumer {
    type Item = Result<ConsumedRecord, ConsumeError>;
    type IntoIter = Records;

    fn into_iter(self) -> Records {
        Records { consumer: self, patience: None }
    }
}

impl<'a> IntoIterator for &'a mut Consumer {
    type Item = Result<ConsumedRecord, ConsumeError>;
    type IntoIter = Records<&'a mut Consumer>;

    fn into_iter(self) -> Self::IntoIter {
        self.records()
    }
}
