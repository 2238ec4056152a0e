//! A consumer group member, for blocking code, iterators, futures and streams.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use super::completion::Completion;
use super::delivery::Token;
use super::received::{GroupBatch, GroupRecord, Received};
use super::signal::Signal;
use super::unpacker::Unpacker;
use super::{Client, Inner};
use crate::engine::{
    Commits, ConsumerId, GroupConfig, GroupError, GroupEvent, Member, Rebalance, RequestId,
    TopicPartition,
};
use crate::{Error, Offset, Position};

/// Reads a share of its group's partitions, starting at the group's committed offsets.
///
/// Every record is processed at least once, since commits cover only records that are [done](Received::done). Records
/// may finish in any order and on any thread. After a crash, the records since the last commit are returned again. The
/// client's IO thread sends the heartbeats. Commits, seeks and pauses are methods of [`Membership`], to which the
/// consumer dereferences.
///
/// ```no_run
/// # use corelog::{Client, group::GroupConfig};
/// # let client = Client::builder().address("127.0.0.1:7420").connect()?;
/// let mut consumer = client.join(GroupConfig::new("billing", ["orders"]))?;
/// for record in consumer.iter_blocking() {
///     let record = record?;
///     println!("{:?}", record.value());
///     record.done();
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// Async code calls [`recv`](Self::recv), or uses the consumer as a `futures_core::Stream`. A dropped consumer commits
/// and leaves the group in the background, once the in-progress records are done or dropped. [`close`](Self::close)
/// does not wait for those records, and returns the outcome.
///
/// # Guarantees
/// - **One owner per partition.** A partition is reassigned only after its owner has released it or has been removed
///   from the group. A rebalance pauses only the partitions that move.
/// - **A record that is not done is committed only on request:** by [`Membership::commit_offset`], a seek past it, a
///   transaction's `commit_offsets`, or `assume_done_on_next_recv`. If it stays unfinished for a minute after a later
///   one is done, the client logs a warning, and the cluster's health checks report the group as stuck.
/// - **Committed offsets only advance.** A seek reads records again, but only
///   [`Admin::reset_group`](crate::Admin::reset_group) moves a committed offset back.
pub struct GroupConsumer {
    membership: Arc<Membership>,
    group: Arc<str>,
    readable: Arc<Signal<()>>,
    unpacker: Unpacker,
    listener: Box<Listener>,
}

type Listener = dyn FnMut(&Membership, &Rebalance) + Send + Sync;
type Next<D> = fn(&mut Member<'_, Token>) -> Option<GroupEvent<D>>;

/// The partitions of a [`GroupConsumer`]. No method blocks.
#[derive(Debug)]
pub struct Membership {
    pub(super) inner: Arc<Inner>,
    pub(super) id: ConsumerId,
    pub(super) commits: Commits,
    has_left: AtomicBool,
}

impl Client {
    /// Joins a consumer group. Returns immediately: partitions are assigned in the background.
    ///
    /// Dropping the last handle of a blocking client waits up to the close timeout to commit and leave the group.
    /// Async programs use [`AsyncClient::join`](super::AsyncClient::join), whose handles never wait.
    ///
    /// # Errors
    /// [`Error::InvalidArgument`] if a name or the subscription is out of bounds.
    pub fn join(&self, config: GroupConfig) -> Result<GroupConsumer, Error> {
        let (group, readable) = (config.group.as_str().into(), Arc::new(Signal::default()));
        let commits = config.commits;
        let mut step = self.inner.shared.step();
        let core = &mut *step.core;
        let id = core.engine.join(step.now, config, &mut core.effects)?;
        core.notifications.consumers.insert(id, Arc::clone(&readable));
        let unpacker = Unpacker::new(core, id);
        step.finish();
        let membership = Arc::new(Membership {
            inner: Arc::clone(&self.inner),
            id,
            commits,
            has_left: false.into(),
        });
        Ok(GroupConsumer { membership, group, readable, unpacker, listener: Box::new(|_, _| {}) })
    }
}

impl GroupConsumer {
    /// Sets a callback for assigned, revoked and lost partitions. The callback runs inside the call that asks for the
    /// next record. If the callback starts a commit for revoked partitions, that commit completes before another member
    /// gets the partitions, even if the commit is not awaited.
    #[must_use]
    pub fn on_rebalance(
        mut self,
        callback: impl FnMut(&Membership, &Rebalance) + Send + Sync + 'static,
    ) -> Self {
        self.listener = Box::new(callback);
        self
    }

    /// Waits for the next record. Cancel-safe: no record is lost.
    ///
    /// # Errors
    /// The consumer stays usable after each of these:
    /// - [`Error::UnknownTopic`], once for a listed topic that does not exist. The topic is read as soon as it is
    ///   created.
    /// - [`Error::NotDone`], once for a partition: a record was dropped, and automatic commits do not advance past it.
    /// - [`Error::RecordsLost`]: retention or a trim deleted records before the group read them.
    /// - Any other partition error, a refusal by the coordinator, or a minute without contact with the coordinator.
    ///
    /// A refusal with `FencedInstance` means that another member has taken over the instance id. It is fatal, and every
    /// later call returns it.
    pub async fn recv(&mut self) -> Result<GroupRecord, GroupError> {
        poll_fn(|context| self.poll(context, |member| member.next_record())).await
    }

    /// Like [`recv`](Self::recv), but returns a whole batch, which is faster for small records.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub async fn recv_batch(&mut self) -> Result<GroupBatch, GroupError> {
        poll_fn(|context| self.poll(context, |member| member.next_batch())).await
    }

    /// Blocking form of [`recv`](Self::recv). Returns `None` if no record arrives within `timeout`.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub fn recv_blocking(&mut self, timeout: Duration) -> Result<Option<GroupRecord>, GroupError> {
        let shared = Arc::clone(&self.membership.inner.shared);
        let waited = shared.block_until(Instant::now().checked_add(timeout), self.recv());
        waited.map_err(|error| self.error(error))?.transpose()
    }

    /// Blocking form of [`recv_batch`](Self::recv_batch). Returns `None` if no batch arrives within `timeout`.
    ///
    /// # Errors
    /// As for [`recv`](Self::recv).
    pub fn recv_batch_blocking(
        &mut self,
        timeout: Duration,
    ) -> Result<Option<GroupBatch>, GroupError> {
        let shared = Arc::clone(&self.membership.inner.shared);
        let waited = shared.block_until(Instant::now().checked_add(timeout), self.recv_batch());
        waited.map_err(|error| self.error(error))?.transpose()
    }

    /// An iterator that blocks for each record. It ends only when the client shuts down.
    pub fn iter_blocking(&mut self) -> impl Iterator<Item = Result<GroupRecord, GroupError>> {
        std::iter::from_fn(|| self.recv_blocking(Duration::MAX).transpose().and_then(unless_closed))
    }

    /// Like [`close_within`](Self::close_within), but uses what is left of the
    /// [close timeout](crate::Builder::close_timeout), which defaults to 7 s.
    pub fn close(self) -> Completion {
        let closing = self.inner.shutdown.begin_close();
        self.close_within(closing.time_left()).part_of(closing)
    }

    /// Makes the last automatic commit and leaves the group, without calling the rebalance callback. If closing takes
    /// longer than `timeout`, the completion fails, and the records since the last commit are redelivered to the next
    /// member.
    pub fn close_within(self, timeout: Duration) -> Completion {
        self.act(|member| member.finish_event());
        self.leave(timeout)
    }

    fn poll<D>(
        &mut self,
        context: &mut Context<'_>,
        next: Next<D>,
    ) -> Poll<Result<Received<D>, GroupError>> {
        loop {
            if self.inner.shutdown.has_begun() {
                self.act(|member| member.finish_event());
                return Poll::Ready(Err(self.error(Error::Closed)));
            }
            match self.act(|member| Some(next(member)?.map(|content| (content, member.hold())))) {
                Some(Some(GroupEvent::Data((content, hold)))) => {
                    return Poll::Ready(Ok(Received::new(content, hold, &self.membership)));
                }
                Some(Some(GroupEvent::Error(error))) => return Poll::Ready(Err(error)),
                Some(Some(GroupEvent::Rebalance(change))) => {
                    (self.listener)(&self.membership, &change)
                }
                Some(None) if self.unpacker.unpack_next(&self.inner.shared) => {}
                Some(None) => ready!(self.readable.poll(context)),
                None => return Poll::Ready(Err(self.error(Error::Closed))),
            }
        }
    }

    fn error(&self, error: Error) -> GroupError {
        GroupError { group: Arc::clone(&self.group), partition: None, error }
    }
}

impl Membership {
    /// Commits each partition up to its first record that is not [done](Received::done). The completion fails with
    /// [`Error::NotDone`] if such a record was dropped.
    pub fn commit(&self) -> Completion {
        self.begin(|member| member.commit())
    }

    /// Commits `offset` for one partition, together with up to 4 KiB of metadata text. `offset` identifies the next
    /// record to process. An offset below the committed one has no effect, because only
    /// [`Admin::reset_group`](crate::Admin::reset_group) can rewind. An offset beyond the partition's end fails with
    /// [`Error::OffsetOutOfRange`]. This call also commits records that are not done.
    pub fn commit_offset(
        &self,
        topic: &str,
        partition: u32,
        offset: Offset,
        text: &str,
    ) -> Completion {
        self.begin(|member| member.commit_offset(topic, partition, offset, text))
    }

    /// The partitions currently assigned to the member, sorted.
    #[must_use]
    pub fn assignment(&self) -> Vec<TopicPartition> {
        self.act(|member| member.assignment()).unwrap_or_default()
    }

    /// Like [`Consumer::lag`](crate::Consumer::lag), for the member's partitions.
    #[must_use]
    pub fn lag(&self) -> BTreeMap<TopicPartition, u64> {
        self.inner.shared.lock().engine.lag(self.id, None)
    }

    /// The id under which the member appears in its group. It changes when the member joins again.
    #[must_use]
    pub fn member_id(&self) -> String {
        self.act(|member| member.id().to_owned()).unwrap_or_default()
    }

    /// Continues a partition from `position`, and clears its error.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn seek(&self, topic: &str, partition: u32, position: Position) -> Result<(), Error> {
        self.act(|member| member.seek(topic, partition, position)).ok_or(Error::Closed)?
    }

    /// Stops returning a partition's records until the partition is resumed or revoked.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn pause(&self, topic: &str, partition: u32) -> Result<(), Error> {
        self.act(|member| member.pause(topic, partition, true)).ok_or(Error::Closed)?
    }

    /// Resumes a paused partition.
    ///
    /// # Errors
    /// [`Error::NotAssigned`].
    pub fn resume(&self, topic: &str, partition: u32) -> Result<(), Error> {
        self.act(|member| member.pause(topic, partition, false)).ok_or(Error::Closed)?
    }

    /// Rewinds each partition to its committed offset, so that records are returned again if they were dropped or their
    /// transaction was aborted.
    ///
    /// If the outcome of the last commit is unknown, the member rejoins its group. Once that commit's transaction has
    /// ended, the member gets its partitions back, with the offsets that were actually committed.
    pub fn rewind_to_committed(&self) {
        self.act(|member| member.rewind_to_committed());
    }

    fn leave(&self, timeout: Duration) -> Completion {
        self.has_left.store(true, Ordering::Relaxed);
        self.inner.shared.lock().notifications.consumers.remove(&self.id);
        self.begin(|member| member.leave_within(timeout))
    }

    fn act<R>(&self, act: impl FnOnce(&mut Member<'_, Token>) -> R) -> Option<R> {
        let mut step = self.inner.shared.step();
        let core = &mut *step.core;
        let result = core.engine.member(step.now, self.id, &mut core.effects, act);
        step.finish();
        result
    }

    fn begin(&self, begin: impl FnOnce(&mut Member<'_, Token>) -> RequestId) -> Completion {
        Completion::begin(&self.inner, |engine, now, effects| {
            engine.member(now, self.id, effects, begin)
        })
    }
}

impl std::ops::Deref for GroupConsumer {
    type Target = Membership;

    fn deref(&self) -> &Membership {
        &self.membership
    }
}

/// A stream of records, which ends only when the client shuts down. Any stream adapter is normally safe, even one that
/// reads ahead. However, transactions and `assume_done_on_next_recv` commit records without waiting for `done`, so use
/// a plain loop with those.
impl futures_core::Stream for GroupConsumer {
    type Item = Result<GroupRecord, GroupError>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll(context, |member| member.next_record()).map(unless_closed)
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        if !*self.has_left.get_mut() {
            self.leave(self.inner.shutdown.begin_close().time_left());
        }
    }
}

impl std::fmt::Debug for GroupConsumer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GroupConsumer").field("group", &self.group).finish_non_exhaustive()
    }
}

/// Turns the error of a closed client into the end of a stream.
fn unless_closed<D>(item: Result<D, GroupError>) -> Option<Result<D, GroupError>> {
    let is_closed = item.as_ref().is_err_and(|failure| failure.error == Error::Closed);
    (!is_closed).then_some(item)
}
