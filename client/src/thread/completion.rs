//! Requests in flight as futures.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use super::Inner;
use super::delivery::Token;
use super::shutdown::Closing;
use super::signal::Signal;
use super::worker::with_worker;
use crate::Error;
use crate::engine::{AdminReply, ConsumerId, Effects, Engine, Now, RequestId};

/// A commit, group leave or job acknowledgment in progress. Await it, [`wait`](Self::wait) for it, or drop it: the
/// request proceeds either way.
#[derive(Debug)]
pub struct Completion {
    inner: Arc<Inner>,
    answer: Arc<Signal<Result<AdminReply, Error>>>,
    /// The worker in which this ack is lingering, if any. The first poll of this future makes the worker send the ack
    /// immediately.
    lingers_in: Option<ConsumerId>,
    /// Set if the request closes a member or worker within the client's close timeout.
    closing: Option<Closing>,
}

impl Completion {
    /// Begins a request. `begin` returns None if the client is closed.
    pub(super) fn begin(
        inner: &Arc<Inner>,
        begin: impl FnOnce(&mut Engine<Token>, Now, &mut Effects<Token>) -> Option<RequestId>,
    ) -> Self {
        let answer = Arc::new(Signal::default());
        let mut step = inner.shared.step();
        let core = &mut *step.core;
        match begin(&mut core.engine, step.now, &mut core.effects) {
            Some(id) => drop(core.notifications.requests.insert(id, Arc::clone(&answer))),
            None => answer.set(Err(Error::Closed)),
        }
        step.finish();
        Self { inner: Arc::clone(inner), answer, lingers_in: None, closing: None }
    }

    pub(super) fn lingering_in(self, worker: ConsumerId) -> Self {
        Self { lingers_in: Some(worker), ..self }
    }

    pub(super) fn part_of(self, closing: Closing) -> Self {
        Self { closing: Some(closing), ..self }
    }

    pub(super) async fn answer(self) -> Result<AdminReply, Error> {
        std::future::poll_fn(|context| self.answer.poll(context)).await
    }

    /// Blocks until the request is durable on a quorum or has failed. This takes at most about 30 s. The exception is
    /// a job's final acknowledgment, which waits out an outage of any length unless its worker is closed or dropped.
    ///
    /// # Errors
    /// [`Error::NotAssigned`] or a refusal with `UnknownMember` if the partitions now belong to another member. Also
    /// fails if the coordinator cannot be reached. For a job: [`Error::LeaseEnded`], or an error that is not
    /// [definite](Error::is_definite) if the acknowledgment may have taken effect. [`Error::WouldDeadlock`] inside a
    /// callback.
    pub fn wait(self) -> Result<(), Error> {
        Arc::clone(&self.inner).block_on(self)
    }
}

impl Future for Completion {
    type Output = Result<(), Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = self.answer.poll(context).map_ok(drop);
        if let Some(id) = self.lingers_in.take().filter(|_| answer.is_pending()) {
            with_worker(&self.inner, id, |worker| worker.flush());
        }
        self.closing.take_if(|_| answer.is_ready());
        answer
    }
}

impl Inner {
    /// Runs requests to completion on this thread.
    pub(super) fn block_on<R>(
        &self,
        requests: impl Future<Output = Result<R, Error>>,
    ) -> Result<R, Error> {
        // Check this before the first poll, so that a call that must not block sends no request.
        self.shared.check_may_block()?;
        self.shared.block_until(None, requests)?.unwrap_or(Err(Error::Closed))
    }
}
