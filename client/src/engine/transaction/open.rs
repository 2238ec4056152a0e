//! One transaction of a transactional id, from its first part to its commit.

use std::collections::VecDeque;
use std::sync::Arc;

use corelog_protocol::message::{TransactionMessage, TransactionWrite};

use super::frames::{Framer, Limits, split_by_partition};
use super::offsets::{GroupOffsets, Membership};
use super::outcome::Commit;
use super::parts::{Keyless, Parts, Routes};
use super::producer::{Decision, Verdict};
use super::requests::{Requests, run_all};
use super::{Driver, HeldJob, Identity, Outcome, TransactionalProducer};
use crate::engine::{ClaimEnd, ConsumerId};
use crate::{Error, ErrorCode, Record};

const CANCELED: Error = Error::InvalidArgument("a flush of the transaction was canceled");

/// An open transaction. Dropping this value aborts the transaction.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction<'a, D: Driver> {
    producer: &'a mut TransactionalProducer<D>,
    parts: Parts<D>,
    /// Limit on unsent records, equal to the client's memory budget.
    bytes_max: usize,
    offsets: Option<GroupOffsets<D>>,
    /// The transaction's identity and framer. `None` until the first write.
    epoch: Option<(Identity, Framer)>,
    /// The first error from any part. After an error, the transaction can only abort.
    failure: Option<Error>,
}

/// A transaction whose parts are all stored, and whose commit may have been sent.
#[derive(Debug)]
pub(super) struct CoordinatedCommit<D: Driver> {
    decision: Arc<Decision<D>>,
    offsets: Option<GroupOffsets<D>>,
}

impl<'a, D: Driver> Transaction<'a, D> {
    pub(super) fn new(producer: &'a mut TransactionalProducer<D>) -> Self {
        let bytes_max =
            producer.driver().with_engine(|engine, _, _| engine.producer_config().memory_bytes_max);
        Self { producer, parts: Parts::new(), bytes_max, offsets: None, epoch: None, failure: None }
    }

    pub(crate) fn driver(&self) -> &D {
        self.producer.driver()
    }

    /// Adds a copy of a record.
    ///
    /// # Errors
    /// As for [`crate::transaction::Transaction::send`].
    pub fn send(&mut self, record: &Record<'_>) -> Result<(), Error> {
        self.parts.add_record(self.producer.driver(), record, self.bytes_max)
    }

    /// Accepts a job if the transaction commits, and releases the job otherwise.
    pub fn accept(&mut self, job: D::Job) {
        self.parts.add_job(job);
    }

    /// If the transaction commits, also commits the offsets of all records that a group member has returned so far.
    /// `driver` is the member's driver.
    pub fn commit_offsets(&mut self, driver: &D, member: ConsumerId) {
        let consumer = Membership { driver: driver.clone(), id: member };
        let claimed = match &mut self.offsets {
            Some(offsets) => offsets.renew(&consumer),
            None => GroupOffsets::claim(consumer).map(|offsets| self.offsets = Some(offsets)),
        };
        self.failure = self.failure.take().or(claimed.err());
    }

    /// Stores the records and job acceptances that have been added so far.
    ///
    /// # Errors
    /// As for [`crate::transaction::Transaction::flush`].
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.store(false).await
    }

    /// Stores all parts, and commits them. Each of the two steps is retried for at most the client's delivery timeout.
    pub async fn commit(mut self) -> Outcome<D> {
        let outcome = match self.prepare().await {
            Ok(Some(commit)) => commit.run(false).await,
            Ok(None) => Outcome::Committed,
            Err(cause) => Outcome::Aborted(cause),
        };
        if let Outcome::Aborted(_) = outcome {
            // The transaction can no longer commit, even if this abort fails. The reply to the abort shows whether the
            // transaction timed out or a successor fenced the producer.
            _ = self.producer.abort().await;
            if self.producer.is_fenced() {
                return Outcome::Fenced;
            }
        }
        outcome
    }

    /// Aborts the transaction, and waits up to 5 s until the coordinator has stored the abort.
    ///
    /// # Errors
    /// As for [`crate::transaction::Transaction::abort`].
    pub async fn abort(self) -> Result<(), Error> {
        self.producer.abort().await
    }

    /// Stores all parts. Returns None if the transaction is empty, so there is nothing to commit.
    async fn prepare(&mut self) -> Result<Option<CoordinatedCommit<D>>, Error> {
        self.store(true).await?;
        self.offsets.as_mut().map(GroupOffsets::begin_commit).transpose()?;
        let offsets = self.offsets.take();
        let Some((identity, _)) = self.epoch else {
            offsets.inspect(|offsets| offsets.end(ClaimEnd::Committed));
            return Ok(None);
        };
        // The queues have staged the jobs, and will finish or release them when the transaction ends.
        self.parts.take_jobs().into_iter().for_each(HeldJob::forget);
        Ok(Some(CoordinatedCommit { decision: self.producer.begin_commit(identity), offsets }))
    }

    async fn store(&mut self, with_offsets: bool) -> Result<(), Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        // If the future is dropped during the write, the parts that the write has taken are lost. Set an error in
        // advance, so that the transaction cannot commit without them.
        self.failure = Some(CANCELED);
        let result = self.write_parts(with_offsets).await;
        self.failure = result.clone().err();
        result
    }

    /// Writes to all lanes at the same time.
    async fn write_parts(&mut self, with_offsets: bool) -> Result<(), Error> {
        let requests = Requests::new(self.producer.driver());
        let mut lanes = self.parts.take_by_lane(&requests, Keyless::AnyLane).await?;
        if let Some(offsets) = self.offsets.as_mut().filter(|_| with_offsets) {
            offsets.add_to(&mut lanes, &requests).await?;
        }
        let lanes = lanes.into_parts();
        if lanes.is_empty() {
            return Ok(());
        }

        let (_, framer) = match &mut self.epoch {
            Some(epoch) => epoch,
            None => {
                let identity = self.producer.open(&requests).await?;
                self.epoch.insert((identity, Framer::new(identity)))
            }
        };

        let limits = requests.driver().with_engine(|engine, _, _| Limits::of(engine));
        let mut writers = Vec::new();
        for parts in lanes {
            let (routes, writes) = (parts.routes.clone(), framer.cut(parts, limits)?);
            writers.push(write_lane(&requests, routes, writes, self.offsets.as_ref()));
        }
        run_all(writers).await
    }
}

/// Sends one lane's writes, each after the reply to the previous one.
async fn write_lane<D: Driver>(
    requests: &Requests<D>,
    routes: Routes,
    writes: Vec<TransactionWrite>,
    offsets: Option<&GroupOffsets<D>>,
) -> Result<(), Error> {
    let mut writes: VecDeque<_> = writes.into_iter().map(|write| (write, false)).collect();
    while let Some((write, mut sent_before)) = writes.pop_front() {
        let route = routes.of(&write)?;
        let offsets = offsets.filter(|_| !write.offsets.is_empty());
        let mut message = TransactionMessage::Write(write);
        for attempts in 0.. {
            if let (TransactionMessage::Write(write), Some(offsets)) = (&mut message, offsets) {
                offsets.sign(write)?;
            }
            let Err(failure) = requests.change(&route, &message, sent_before).await else { break };
            // A partition has moved to another lane. An earlier attempt may have stored some parts before that.
            if failure.error.code() == Some(ErrorCode::NotOneLane)
                && let TransactionMessage::Write(write) = &message
                && let parts @ [_, _, ..] = &split_by_partition(write)[..]
            {
                routes.refresh(requests).await;
                parts.iter().rev().for_each(|part| writes.push_front((part.clone(), true)));
                break;
            }

            // A heartbeat has bumped the member's epoch in the meantime. That alone does not mean that the member has
            // lost a partition.
            let is_stale = failure.error.code() == Some(ErrorCode::StaleMemberEpoch);
            if !is_stale || !requests.pause(attempts).await {
                return Err(failure.error);
            }
            sent_before = failure.is_in_doubt;
        }
    }
    Ok(())
}

impl<D: Driver> Drop for Transaction<'_, D> {
    fn drop(&mut self) {
        self.producer.abort_in_background();
    }
}

impl<D: Driver> CoordinatedCommit<D> {
    pub fn driver(&self) -> &D {
        self.decision.driver()
    }

    pub async fn run(self, sent_before: bool) -> Outcome<D> {
        let verdict = self.decision.ask(&Requests::new(self.driver()), sent_before).await;
        let (end, outcome) = match verdict {
            Ok(Verdict::Committed(_)) => (ClaimEnd::Committed, Outcome::Committed),
            Ok(Verdict::Aborted(cause)) => (ClaimEnd::Aborted, Outcome::Aborted(cause)),
            Ok(Verdict::Indeterminate(cause)) => return Outcome::Indeterminate(cause),
            Err(cause) => return Outcome::unknown(Commit::Coordinated(self), cause),
        };
        self.offsets.inspect(|offsets| offsets.end(end));
        outcome
    }
}
