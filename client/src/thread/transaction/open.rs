//! One transaction of a transactional id.

use std::sync::Arc;

use super::driver::AcceptedJob;
use super::outcome::{TransactionError, block_on_commit, result_of};
use crate::engine::transaction as logic;
use crate::thread::{Inner, Job, Membership};
use crate::{Error, Record};

/// An open transaction. Dropping it aborts it. [`TransactionalProducer`](super::TransactionalProducer) has an example.
///
/// Its parts stay in memory until [`flush`](Self::flush) or [`commit`](Self::commit) sends them. Records keep their order
/// within a partition, and are always stored at the level `quorum_durable`.
#[derive(Debug)]
#[must_use = "dropping a transaction aborts it"]
pub struct Transaction<'a> {
    pub(super) logic: logic::Transaction<'a, Arc<Inner>>,
}

impl Transaction<'_> {
    /// Adds a copy of a record. An unknown topic or a refused record fails the next flush, or the commit.
    ///
    /// # Errors
    /// [`Error::Full`] if the unsent records have reached the client's memory budget: flush, and send the record again.
    /// [`Error::InvalidRecord`]. In both cases the transaction stays as it was.
    pub fn send(&mut self, record: &Record<'_>) -> Result<&mut Self, Error> {
        self.logic.send(record)?;
        Ok(self)
    }

    /// Accepts a job if the transaction commits, and releases it otherwise. The commit fails if the job's lease has ended.
    pub fn accept(&mut self, job: Job) -> &mut Self {
        self.logic.accept(AcceptedJob::new(job));
        self
    }

    /// Commits all records that a group's consumer has returned so far, done or not, if the transaction commits. A later call replaces
    /// this one. After any abort, call [`Membership::rewind_to_committed`] before the next transaction.
    ///
    /// The commit fails with [`TransactionError::Aborted`] in these cases:
    /// - The consumer does not have [`Commits::Manual`](crate::group::Commits::Manual).
    /// - It has lost or released a partition with records that it has returned and not committed.
    /// - It has not been rewound since a transaction with its offsets has failed.
    /// - The transaction has the offsets of another consumer.
    pub fn commit_offsets(&mut self, consumer: &Membership) -> &mut Self {
        self.logic.commit_offsets(&consumer.inner, consumer.id);
        self
    }

    /// Stores the records and acceptances so far, which frees their memory. The transaction's timeout runs from its first
    /// write on. A commit needs no flush before it.
    ///
    /// # Errors
    /// The error of a part. The transaction can then only abort, as it can after a canceled call.
    pub async fn flush(&mut self) -> Result<(), Error> {
        self.logic.flush().await
    }

    /// Blocks for [`flush`](Self::flush).
    ///
    /// # Errors
    /// As for [`flush`](Self::flush).
    pub fn flush_blocking(&mut self) -> Result<(), Error> {
        Arc::clone(self.logic.driver()).block_on(self.flush())
    }

    /// Stores all parts, and commits them. Each of the two steps is repeated for at most the client's delivery timeout.
    ///
    /// A canceled call leaves the outcome unknown. The producer's next transaction first waits for it.
    ///
    /// # Errors
    /// Each variant of [`TransactionError`] says whether the transaction took effect.
    pub async fn commit(self) -> Result<(), TransactionError> {
        result_of(self.logic.commit().await)
    }

    /// Blocks for [`commit`](Self::commit).
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn commit_blocking(self) -> Result<(), TransactionError> {
        block_on_commit(&Arc::clone(self.logic.driver()), self.commit())
    }

    /// Aborts the transaction, and waits up to 5 s until the coordinator has stored that.
    ///
    /// # Errors
    /// The reason for which the coordinator has not answered. Nothing of the transaction takes effect all the same, but
    /// consumers wait for it until the producer's next transaction, or until its timeout.
    pub async fn abort(self) -> Result<(), Error> {
        self.logic.abort().await
    }

    /// Blocks for [`abort`](Self::abort).
    ///
    /// # Errors
    /// As for [`abort`](Self::abort).
    pub fn abort_blocking(self) -> Result<(), Error> {
        Arc::clone(self.logic.driver()).block_on(self.abort())
    }
}
