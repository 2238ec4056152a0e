//! Sends and retries transaction requests. A retried request takes effect at most once.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use corelog_protocol::backoff::Backoff;
use corelog_protocol::batch::PRODUCER_EPOCH_MAX;
use corelog_protocol::ids::{LaneId, NameTag, PartitionId, ProducerId};
use corelog_protocol::message::{
    TRANSACTIONS_TOPIC, TransactionMessage, TransactionReply, transaction_home,
};
use corelog_protocol::time::Nanos;

use super::{Driver, Identity};
use crate::engine::{AdminReply, AdminRequest, Monotonic, Wall};
use crate::error::WRONG_KIND;
use crate::{Error, ErrorCode, Refusal};

/// Timeout for one attempt. Brokers hold a request for up to 3 s. The next attempt goes to whichever leader is known by
/// then.
pub(super) const ATTEMPT_MAX: Duration = Duration::from_secs(5);
/// Extra time that an attempt gets for each byte of its batches. This is enough for a link of 80 kbit/s. Otherwise, a
/// large write over a slow link would be resent again and again, and never arrive in time.
const ATTEMPT_NANOS_PER_BYTE: u64 = 100_000;
/// Backoff between attempts.
const BACKOFF: Backoff =
    Backoff { first: Nanos::from_millis(10), longest: Nanos::from_millis(500) };

/// The partition whose leader a request is sent to.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub topic: String,
    pub partition: u32,
}

/// The last error of an abandoned request.
#[derive(Debug)]
pub(super) struct Failure {
    pub error: Error,
    /// Whether some attempt may have been executed, or may still be executed.
    pub is_in_doubt: bool,
}

/// Sends requests until a common deadline.
#[derive(Clone, Debug)]
pub(crate) struct Requests<D> {
    driver: D,
    deadline: Monotonic,
    /// A request that is in doubt is not retried after this time. Uses the wall clock, which is the only one that
    /// advances while the host is suspended.
    retry_until: Option<Wall>,
}

impl Route {
    pub fn to_coordinator(id: &str) -> Self {
        Self { topic: TRANSACTIONS_TOPIC.into(), partition: transaction_home(id) }
    }

    pub fn request(&self, message: TransactionMessage) -> AdminRequest {
        let Self { topic, partition } = self.clone();
        AdminRequest::Transaction { topic, partition, request: Box::new(message) }
    }
}

impl<D: Driver> Requests<D> {
    /// Creates a sender whose requests finish within the client's delivery timeout.
    pub fn new(driver: &D) -> Self {
        Self::within(driver, delivery_timeout(driver))
    }

    pub fn within(driver: &D, patience: Duration) -> Self {
        let patience_nanos = patience.as_nanos().try_into().unwrap_or(u64::MAX);
        let deadline = driver.now().monotonic.after(patience_nanos);
        Self { driver: driver.clone(), deadline, retry_until: None }
    }

    pub fn retry_until(self, time: Wall) -> Self {
        Self { retry_until: Some(time), ..self }
    }

    pub fn driver(&self) -> &D {
        &self.driver
    }

    fn time_left(&self) -> Duration {
        Duration::from_nanos(self.deadline.since(self.driver.now().monotonic))
    }

    /// Sends one attempt now. The attempt continues even if its future is dropped.
    pub fn attempt(
        &self,
        request: AdminRequest,
    ) -> impl Future<Output = Result<AdminReply, Error>> + use<D> {
        let mut time_max = ATTEMPT_MAX;
        if let AdminRequest::Transaction { request, .. } = &request
            && let TransactionMessage::Write(write) = &**request
        {
            let bytes: usize =
                write.batches.iter().flat_map(|batch| &batch.bytes).map(Vec::len).sum();
            time_max += Duration::from_nanos(bytes as u64 * ATTEMPT_NANOS_PER_BYTE);
        }
        self.driver.request(request, self.time_left().min(time_max))
    }

    /// Backs off before another attempt. Returns false if the deadline or the client's shutdown rules out another
    /// attempt.
    pub async fn pause(&self, attempts: u32) -> bool {
        let pause = BACKOFF.pause(attempts).as_duration();
        2 * pause < self.time_left()
            && self.driver.request(AdminRequest::Sleep, pause).await.is_ok()
    }

    /// Retries a request while its error is temporary or indefinite. The argument of `build` is true if an earlier
    /// attempt is in doubt.
    async fn repeat(
        &self,
        mut is_in_doubt: bool,
        build: impl Fn(bool) -> AdminRequest,
    ) -> Result<AdminReply, Failure> {
        let mut attempts = 0;
        loop {
            if is_in_doubt && self.retry_until.is_some_and(|end| self.driver.now().wall > end) {
                let message = "the write is too old to be repeated safely".into();
                let refusal = Refusal { message, ..Refusal::new(ErrorCode::DuplicateForgotten) };
                return Err(Failure { error: Error::Refused(refusal), is_in_doubt });
            }

            let mut request = build(is_in_doubt);
            if attempts > 0 {
                request.on_refused();
            }
            let error = match self.attempt(request).await {
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };

            // A definite error applies only to its own attempt, so an earlier attempt remains in doubt.
            is_in_doubt |= !error.is_definite();
            if self.driver.is_retry_bug_planted() {
                is_in_doubt = !error.is_definite();
            }

            let is_forgotten = error.code() == Some(ErrorCode::DuplicateForgotten);
            if !error.is_temporary() || is_forgotten || !self.pause(attempts).await {
                return Err(Failure { error, is_in_doubt });
            }
            attempts += 1;
        }
    }

    /// Sends a request that changes a transaction, and returns the identity for further writes.
    pub(super) async fn change(
        &self,
        route: &Route,
        message: &TransactionMessage,
        sent_before: bool,
    ) -> Result<Identity, Failure> {
        let build = |is_in_doubt| {
            let mut message = message.clone();
            if let TransactionMessage::Write(write) = &mut message {
                write.sent_before = is_in_doubt;
            }
            route.request(message)
        };
        match self.repeat(sent_before, build).await? {
            // Reject an identity that is out of range, because batches cannot be built with it.
            AdminReply::Transaction(TransactionReply::Changed(changed))
                if changed.producer <= ProducerId::MAX && changed.epoch <= PRODUCER_EPOCH_MAX =>
            {
                Ok(Identity { producer: changed.producer, epoch: changed.epoch })
            }
            _ => Err(Failure { error: WRONG_KIND, is_in_doubt: true }),
        }
    }

    /// Returns the id and lane of every partition of a topic, and its name tag. The list includes this partition.
    pub async fn layout(
        &self,
        topic: &str,
        partition: u32,
    ) -> Result<(Vec<(PartitionId, LaneId)>, NameTag), Error> {
        let build = |_| AdminRequest::Layout { topic: topic.into(), partition };
        match self.repeat(false, build).await.map_err(|failure| failure.error)? {
            AdminReply::Layout(layout, tag) if layout.len() > partition as usize => {
                Ok((layout, tag))
            }
            _ => Err(WRONG_KIND),
        }
    }
}

pub(super) fn delivery_timeout(driver: &impl Driver) -> Duration {
    let nanos = driver.with_engine(|engine, _, _| engine.producer_config().delivery_nanos_max);
    Duration::from_nanos(nanos)
}

/// Runs futures concurrently, until all have succeeded or one has failed.
pub(super) async fn run_all<F: Future<Output = Result<(), Error>>>(
    futures: Vec<F>,
) -> Result<(), Error> {
    let mut running: Vec<_> = futures.into_iter().map(Box::pin).collect();
    poll_fn(|context| {
        let mut index = 0;
        while let Some(future) = running.get_mut(index) {
            match future.as_mut().poll(context)? {
                Poll::Ready(()) => drop(running.swap_remove(index)),
                Poll::Pending => index += 1,
            }
        }
        if running.is_empty() { Poll::Ready(Ok(())) } else { Poll::Pending }
    })
    .await
}
