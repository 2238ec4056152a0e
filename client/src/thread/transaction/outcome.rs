//! The outcomes of a commit, as errors.

use std::sync::Arc;

use crate::Error;
use crate::engine::transaction::{self as logic, Outcome};
use crate::thread::Inner;

/// The reason for which a commit has not succeeded. Each variant says whether the transaction took effect.
#[derive(Debug, thiserror::Error)]
pub enum TransactionError {
    /// Nothing of the transaction takes effect, whatever [`Error::is_definite`] says of the cause. Its jobs are released.
    /// Rewind its consumer, and begin the next transaction.
    #[error("the transaction was aborted: {0}")]
    Aborted(#[source] Error),
    /// Nothing of the transaction takes effect, and a successor has the transactional id. Stop this producer.
    #[error("the transaction was aborted: another producer has taken over its transactional id")]
    Fenced,
    /// The commit may take effect. [`PendingCommit::resolve`] asks again.
    #[error("the outcome of the commit is not known yet: {}", .0.cause())]
    Unknown(PendingCommit),
    /// The commit may have taken effect, and asking again cannot tell. An answer was lost, and then a successor took over
    /// the transactional id, or the broker forgot the write. Committed offsets, queues and topics show the true outcome.
    #[error("the commit may have taken effect, and its outcome can no longer be asked for: {0}")]
    Indeterminate(#[source] Error),
}

/// A commit without an answer. It cannot be aborted any more, and dropping it leaves the outcome open.
#[derive(Debug)]
#[must_use = "the commit may or may not take effect"]
pub struct PendingCommit {
    logic: logic::PendingCommit<Arc<Inner>>,
}

impl TransactionError {
    /// Whether it is certain that nothing of the transaction takes effect.
    #[must_use]
    pub fn is_definite(&self) -> bool {
        matches!(self, Self::Aborted(_) | Self::Fenced)
    }
}

impl PendingCommit {
    /// The error of the last attempt.
    #[must_use]
    pub fn cause(&self) -> &Error {
        &self.logic.cause
    }

    /// Repeats the commit, for at most the client's delivery timeout. The transaction takes effect at most once.
    /// An atomic write is not repeated after 12 hours, since its lane may have forgotten it.
    ///
    /// # Errors
    /// [`TransactionError::Aborted`], [`TransactionError::Indeterminate`], or [`TransactionError::Unknown`] again.
    pub async fn resolve(self) -> Result<(), TransactionError> {
        result_of(self.logic.resolve().await)
    }

    /// Blocks for [`resolve`](Self::resolve).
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
        Outcome::Aborted(cause) => Err(TransactionError::Aborted(cause)),
        Outcome::Fenced => Err(TransactionError::Fenced),
        Outcome::Unknown(logic) => Err(TransactionError::Unknown(PendingCommit { logic })),
        Outcome::Indeterminate(cause) => Err(TransactionError::Indeterminate(cause)),
    }
}

/// Runs a commit on this thread. If the thread must not block, the commit is not begun.
pub(super) fn block_on_commit(
    inner: &Inner,
    commit: impl Future<Output = Result<(), TransactionError>>,
) -> Result<(), TransactionError> {
    inner.shared.check_may_block().map_err(TransactionError::Aborted)?;
    inner.block_on(async { Ok(commit.await) }).map_err(TransactionError::Indeterminate)?
}
