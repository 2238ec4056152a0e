//! A single transaction under a transactional id.

use std::sync::Arc;

use super::driver::AcceptedJob;
use super::outcome::{TransactionError, block_on_commit, result_of};
use crate::engine::transaction as logic;
use crate::thread::{Inner, Job, Membership};
use crate::{Error, Record};

/// An open transaction. It is aborted when dropped. [`TransactionalProducer`](super::TransactionalProducer) has an
/// example.
///
/// Its parts stay in memory until [`flush`](Self::flush) or [`commit`](Self::commit) sends them. Records keep their
/// order within a partition, and are always stored at the `quorum_durable` level.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction<'a> {
    pub(super) logic: logic::Transaction<'a, Arc<Inner>>,
}

impl Transaction<'_> {
    /// Adds a copy of a record. If the topic is unknown or the record is refused, the next flush or the commit fails.
    ///
    /// # Errors
    /// [`Error::Full`] if the unsent records have reached the client's memory budget: flush, and send the record again.
    /// [`Error::InvalidRecord`]. In both cases the transaction is unchanged.
    pub fn send(&mut self, record: &Record<'_>) -> Result<&mut Self, Error> {
        self.logic.send(record)?;
        Ok(self)
    }

    /// Accepts a job if the transaction commits, and releases it otherwise. The commit fails if the job's lease has ended.
    pub fn accept(&mut self, job: Job) -> &mut Self {
        self.logic.accept(AcceptedJob::new(job));
        self
    }

    /// Adds a group consumer's offsets to the transaction. The offsets cover all records that the consumer has returned
    /// so far, whether or not the records are done, and are committed only if the transaction commits. A later call
    /// replaces the offsets of an earlier call. After any abort, call [`Membership::rewind_to_committed`] before the
    /// next transaction.
    ///
    /// The commit ends with [`TransactionError::Aborted`] if the consumer has returned records from a partition, and then
    /// lost or released the partition before they were committed. It ends with [`TransactionError::Failed`] in these
    /// cases:
    /// - The consumer does not use [`Commits::Manual`](crate::group::Commits::Manual).
    /// - A transaction with the consumer's offsets has failed, and the consumer has not been rewound since.
    /// - The transaction already contains another consumer's offsets.
    pub fn commit_offsets(&mut self, consumer: &Membership) -> &mut Self {
        self.logic.commit_offsets(&consumer.inner, consumer.id);
        self
    }

    /// Stores the records and job acceptances added so far, which frees their memory. The transaction's timeout starts
    /// with its first write. There is no need to flush before a commit.
    ///
    /// # Errors
    /// The error of the part that failed. After an error or a canceled call, the transaction can only abort.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.logic.flush().await
    }

    /// Blocking form of [`flush`](Self::flush).
    ///
    /// # Errors
    /// As for [`flush`](Self::flush).
    pub fn flush_blocking(&mut self) -> Result<(), Error> {
        Arc::clone(self.logic.driver()).block_on(self.flush())
    }

    /// Stores all parts, and commits them. Each of the two steps is retried for up to the client's delivery timeout, but
    /// not beyond the deadline of a [shutdown](crate::Client::begin_shutdown).
    ///
    /// A canceled call leaves the outcome unknown. The producer's next transaction first waits for that outcome.
    ///
    /// # Errors
    /// Each variant of [`TransactionError`] says whether the transaction took effect.
    pub async fn commit(self) -> Result<(), TransactionError> {
        result_of(self.logic.commit().await)
    }

    /// Blocking form of [`commit`](Self::commit).
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn commit_blocking(self) -> Result<(), TransactionError> {
        block_on_commit(&Arc::clone(self.logic.driver()), self.commit())
    }

    /// Aborts the transaction, and waits up to 5 s for the coordinator to store the abort.
    ///
    /// # Errors
    /// Fails if the coordinator does not respond. The transaction still has no effect, but it blocks consumers until it
    /// times out or the producer starts its next transaction.
    pub async fn abort(self) -> Result<(), Error> {
        self.logic.abort().await
    }

    /// Blocking form of [`abort`](Self::abort).
    ///
    /// # Errors
    /// As for [`abort`](Self::abort).
    pub fn abort_blocking(self) -> Result<(), Error> {
        Arc::clone(self.logic.driver()).block_on(self.abort())
    }
}
