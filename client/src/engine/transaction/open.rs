//! One transaction of a transactional id, from its first part to its commit.

use std::sync::Arc;

use corelog_protocol::message::{TransactionMessage, TransactionWrite};

use super::frames::{Framer, Limits};
use super::offsets::GroupOffsets;
use super::outcome::{Commit, block_on_commit};
use super::parts::{Keyless, Parts};
use super::producer::{Decision, Verdict};
use super::requests::{Requests, Route, code_of, run_all};
use super::{Identity, TransactionError, TransactionalProducer};
use crate::engine::ClaimEnd;
use crate::thread::{Inner, Job, Membership};
use crate::{Error, ErrorCode, Record};

const CANCELED: Error = Error::InvalidArgument("a flush of the transaction was canceled");

/// An open transaction. Dropping it aborts it. [`TransactionalProducer`] has an example.
///
/// Its parts stay in memory until [`flush`](Self::flush) or [`commit`](Self::commit) sends them. Records keep their order
/// within a partition, and are always stored at the level `quorum_durable`.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction<'a> {
    producer: &'a mut TransactionalProducer,
    parts: Parts,
    /// Bound of the unsent records: the client's memory budget.
    bytes_max: usize,
    offsets: Option<GroupOffsets>,
    /// None until the first write.
    epoch: Option<(Identity, Framer)>,
    /// The first error of a part. The transaction can then only abort.
    failure: Option<Error>,
}

/// A transaction whose parts are all stored, and whose commit may have been sent.
#[derive(Debug)]
pub(super) struct CoordinatedCommit {
    decision: Arc<Decision>,
    offsets: Option<GroupOffsets>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(producer: &'a mut TransactionalProducer) -> Self {
        let bytes_max = producer.inner().shared.lock().engine.producer_config().memory_bytes_max;
        Self {
            producer,
            parts: Parts::default(),
            bytes_max,
            offsets: None,
            epoch: None,
            failure: None,
        }
    }

    /// Adds a copy of a record. An unknown topic or a refused record fails the next flush, or the commit.
    ///
    /// # Errors
    /// [`Error::Full`] if the unsent records have reached the client's memory budget: flush, and send the record again.
    /// [`Error::InvalidRecord`]. In both cases the transaction stays as it was.
    pub fn send(&mut self, record: &Record<'_>) -> Result<&mut Self, Error> {
        self.parts.add_record(record, self.bytes_max)?;
        Ok(self)
    }

    /// Accepts a job if the transaction commits, and releases it otherwise. The commit fails if the job's lease has ended.
    pub fn accept(&mut self, job: Job) -> &mut Self {
        self.parts.add_job(job);
        self
    }

    /// Commits all records that a group's consumer has returned so far, if the transaction commits. A later call replaces
    /// this one. After any abort, call [`Membership::rewind_to_committed`] before the next transaction.
    ///
    /// The commit fails with [`TransactionError::Aborted`] in these cases:
    /// - The consumer does not have [`Commits::Manual`](crate::group::Commits::Manual).
    /// - It has lost or released a partition with records that it has returned and not committed.
    /// - It has not been rewound since a transaction with its offsets has failed.
    /// - The transaction has the offsets of another consumer.
    pub fn commit_offsets(&mut self, consumer: &Membership) -> &mut Self {
        let claimed = match &mut self.offsets {
            Some(offsets) => offsets.renew(consumer),
            None => GroupOffsets::claim(consumer).map(|offsets| self.offsets = Some(offsets)),
        };
        self.failure = self.failure.take().or(claimed.err());
        self
    }

    /// Stores the records and acceptances so far, which frees their memory. The transaction's timeout runs from its first
    /// write on. A commit needs no flush before it.
    ///
    /// # Errors
    /// The error of a part. The transaction can then only abort, as it can after a canceled call.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.store(false).await
    }

    /// Blocks for [`flush`](Self::flush).
    ///
    /// # Errors
    /// As for [`flush`](Self::flush).
    pub fn flush_blocking(&mut self) -> Result<(), Error> {
        Arc::clone(self.producer.inner()).block_on(self.flush())
    }

    /// Stores all parts, and commits them. Each of the two steps is repeated for at most the client's delivery timeout.
    ///
    /// A canceled call leaves the outcome unknown. The producer's next transaction first waits for it.
    ///
    /// # Errors
    /// Each variant of [`TransactionError`] says whether the transaction took effect.
    pub async fn commit(mut self) -> Result<(), TransactionError> {
        let outcome = match self.prepare().await {
            Ok(Some(commit)) => commit.run(false).await,
            Ok(None) => Ok(()),
            Err(cause) => Err(TransactionError::Aborted(cause)),
        };
        if let Err(TransactionError::Aborted(_)) = outcome {
            // The transaction cannot commit any more, even if this fails. The answer tells a timeout from a successor.
            _ = self.producer.abort().await;
            if self.producer.is_fenced() {
                return Err(TransactionError::Fenced);
            }
        }
        outcome
    }

    /// Blocks for [`commit`](Self::commit).
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn commit_blocking(self) -> Result<(), TransactionError> {
        block_on_commit(&Arc::clone(self.producer.inner()), self.commit())
    }

    /// Aborts the transaction, and waits up to 5 s until the coordinator has stored that.
    ///
    /// # Errors
    /// The reason for which the coordinator has not answered. Nothing of the transaction takes effect all the same, but
    /// consumers wait for it until the producer's next transaction, or until its timeout.
    pub async fn abort(self) -> Result<(), Error> {
        self.producer.abort().await
    }

    /// Blocks for [`abort`](Self::abort).
    ///
    /// # Errors
    /// As for [`abort`](Self::abort).
    pub fn abort_blocking(self) -> Result<(), Error> {
        Arc::clone(self.producer.inner()).block_on(self.abort())
    }

    /// Stores all parts. None: the transaction is empty, so there is nothing to commit.
    async fn prepare(&mut self) -> Result<Option<CoordinatedCommit>, Error> {
        self.store(true).await?;
        self.offsets.as_mut().map(GroupOffsets::begin_commit).transpose()?;
        let offsets = self.offsets.take();
        let Some((identity, _)) = self.epoch else {
            offsets.inspect(|offsets| offsets.end(ClaimEnd::Committed));
            return Ok(None);
        };
        // The queues have staged the jobs, and finish or release them with the transaction.
        self.parts.take_jobs().into_iter().for_each(Job::forget);
        Ok(Some(CoordinatedCommit { decision: self.producer.begin_commit(identity), offsets }))
    }

    async fn store(&mut self, with_offsets: bool) -> Result<(), Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        // Stays if this future is dropped, since the parts that it has taken are then gone.
        self.failure = Some(CANCELED);
        let result = self.write_parts(with_offsets).await;
        self.failure = result.clone().err();
        result
    }

    /// Writes to all lanes at the same time.
    async fn write_parts(&mut self, with_offsets: bool) -> Result<(), Error> {
        let requests = Requests::new(self.producer.inner());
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
        let (limits, mut writers) = (Limits::of(requests.inner()), Vec::new());
        for parts in lanes {
            let (route, writes) = (parts.route.clone(), framer.cut(parts, limits)?);
            writers.push(write_lane(&requests, route, writes, self.offsets.as_ref()));
        }
        run_all(writers).await
    }
}

/// Sends the writes of one lane, each after the answer to the previous one.
async fn write_lane(
    requests: &Requests,
    route: Route,
    writes: Vec<TransactionWrite>,
    offsets: Option<&GroupOffsets>,
) -> Result<(), Error> {
    for write in writes {
        let offsets = offsets.filter(|_| !write.offsets.is_empty());
        let (mut message, mut sent_before) = (TransactionMessage::Write(write), false);
        for attempts in 0.. {
            if let (TransactionMessage::Write(write), Some(offsets)) = (&mut message, offsets) {
                offsets.sign(write)?;
            }
            let Err(failure) = requests.change(&route, &message, sent_before).await else { break };
            // A heartbeat has raised the member's epoch meanwhile. That alone has cost the member no partition.
            let is_stale = code_of(&failure.error) == Some(ErrorCode::StaleMemberEpoch);
            if !is_stale || !requests.pause(attempts).await {
                return Err(failure.error);
            }
            sent_before = failure.is_in_doubt;
        }
    }
    Ok(())
}

impl Drop for Transaction<'_> {
    fn drop(&mut self) {
        self.producer.abort_in_background();
    }
}

impl CoordinatedCommit {
    pub fn inner(&self) -> &Arc<Inner> {
        self.decision.inner()
    }

    pub async fn run(self, sent_before: bool) -> Result<(), TransactionError> {
        let (end, outcome) =
            match self.decision.ask(&Requests::new(self.inner()), sent_before).await {
                Ok(Verdict::Committed(_)) => (ClaimEnd::Committed, Ok(())),
                Ok(Verdict::Aborted(cause)) => {
                    (ClaimEnd::Aborted, Err(TransactionError::Aborted(cause)))
                }
                Ok(Verdict::Indeterminate(cause)) => {
                    return Err(TransactionError::Indeterminate(cause));
                }
                Err(cause) => {
                    return Err(TransactionError::unknown(Commit::Coordinated(self), cause));
                }
            };
        self.offsets.inspect(|offsets| offsets.end(end));
        outcome
    }
}
