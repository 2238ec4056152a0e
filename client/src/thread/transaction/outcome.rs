//! The outcomes of a commit, as errors.

use std::sync::Arc;

use crate::engine::transaction::{self as logic, Outcome};
use crate::thread::Inner;
use crate::{Error, ErrorCode};

/// Why a commit did not succeed. Each variant says whether the transaction took effect.
#[derive(Debug, thiserror::Error)]
pub enum TransactionError {
    /// The transaction has no effect, regardless of what [`Error::is_definite`] says about the cause. Its jobs are
    /// released. The cause is temporary, such as an outage, a rebalance or a timeout, so rewind the consumer and begin
    /// the next transaction.
    #[error("the transaction was aborted: {0}")]
    Aborted(#[source] Error),
    /// The transaction has no effect, and trying it again would fail the same way. For example, a topic does not exist,
    /// a permission is missing, a record is too large, or the consumer does not use `Commits::Manual`. Stop, or fix the
    /// cause and then continue as after `Aborted`.
    #[error("the transaction has failed, and retrying cannot help: {0}")]
    Failed(#[source] Error),
    /// The transaction has no effect, and a newer producer has taken over the transactional id. Stop this producer.
    #[error("the transaction was aborted: another producer has taken over its transactional id")]
    Fenced,
    /// The commit may or may not take effect. [`PendingCommit::resolve`] retries it to find out.
    #[error("the outcome of the commit is not known yet: {}", .0.cause())]
    Unknown(PendingCommit),
    /// The commit may have taken effect, and retrying cannot determine whether it did. A reply was lost, and then
    /// either a newer producer took over the transactional id or the broker forgot the write. Committed offsets, queues
    /// and topics show the actual outcome.
    #[error("the commit may have taken effect, and its outcome can no longer be queried: {0}")]
    Indeterminate(#[source] Error),
}

/// A commit that has not received a reply. It can no longer be aborted, and dropping it leaves the outcome unknown.
#[derive(Debug)]
#[must_use = "the commit may or may not take effect"]
pub struct PendingCommit {
    logic: logic::PendingCommit<Arc<Inner>>,
}

impl TransactionError {
    /// Whether the transaction is guaranteed to have no effect.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        matches!(self, Self::Aborted(_) | Self::Failed(_) | Self::Fenced)
    }
}

impl PendingCommit {
    /// The error of the last attempt.
    #[must_use]
    pub fn cause(&self) -> &Error {
        &self.logic.cause
    }

    /// Retries the commit for up to the client's delivery timeout. The transaction takes effect at most once. An atomic
    /// write that is more than 12 hours old is not retried, since its lane may have forgotten it.
    ///
    /// # Errors
    /// Any [`TransactionError`], including [`TransactionError::Unknown`] again. Once the client is closed, or the deadline
    /// of its [shutdown](crate::Client::begin_shutdown) has passed, the error is [`TransactionError::Indeterminate`].
    pub async fn resolve(self) -> Result<(), TransactionError> {
        result_of(self.logic.resolve().await)
    }

    /// Blocking form of [`resolve`](Self::resolve).
    ///
    /// # Errors
    /// As for [`resolve`](Self::resolve).
    pub fn resolve_blocking(mut self) -> Result<(), TransactionError> {
        let inner = Arc::clone(self.logic.driver());
        if let Err(cause) = inner.shared.check_may_block() {
            self.logic.cause = cause;
            return Err(TransactionError::Unknown(self));
        }
        block_on_commit(&inner, self.resolve())
    }
}

pub(super) fn result_of(outcome: Outcome<Arc<Inner>>) -> Result<(), TransactionError> {
    match outcome {
        Outcome::Committed => Ok(()),
        Outcome::Aborted(cause) if may_commit_next_time(&cause) => {
            // Applications retry these, usually silently. If they keep failing, the log must say why.
            tracing::warn!(%cause, "a transaction was aborted");
            Err(TransactionError::Aborted(cause))
        }
        Outcome::Aborted(cause) => Err(TransactionError::Failed(cause)),
        Outcome::Fenced => Err(TransactionError::Fenced),
        Outcome::Unknown(logic) => Err(TransactionError::Unknown(PendingCommit { logic })),
        Outcome::Indeterminate(cause) => Err(TransactionError::Indeterminate(cause)),
    }
}

/// Whether a new transaction with the same contents may succeed after an abort with this cause. Causes that are not
/// listed count as permanent, because a loop that stops with an error is better than one that spins.
fn may_commit_next_time(cause: &Error) -> bool {
    use ErrorCode::*;
    let is_lost_ownership = matches!(cause, Error::NotAssigned { .. } | Error::LeaseEnded { .. });
    let is_outdated = |code| match code {
        // The transaction or its producer epoch has ended.
        TransactionAborted | InvalidTransactionState | UnknownTransactionalId | ProducerFenced => {
            true
        }
        UnknownProducer | OutOfOrder | DuplicateMismatch | Expired => true,
        // Its input now belongs to another member or worker.
        UnknownMember | FencedMemberEpoch | StaleMemberEpoch | PartitionNotOwned | LeaseEnded => {
            true
        }
        // The topic was recreated. If it is gone, the next transaction fails with `Error::UnknownTopic`.
        UnknownPartition => true,
        _ => false,
    };
    cause.is_temporary() || is_lost_ownership || cause.code().is_some_and(is_outdated)
}

/// Runs a commit on this thread. If the thread must not block, the commit is not started.
pub(super) fn block_on_commit(
    inner: &Inner,
    commit: impl Future<Output = Result<(), TransactionError>>,
) -> Result<(), TransactionError> {
    inner.shared.check_may_block().map_err(TransactionError::Failed)?;
    inner.block_on(async { Ok(commit.await) }).map_err(TransactionError::Indeterminate)?
}
