//! The outcomes of a commit.

use super::Driver;
use super::atomic::AtomicCommit;
use super::open::CoordinatedCommit;
use crate::Error;

/// The result of a commit. [`TransactionError`](crate::transaction::TransactionError) explains how an application
/// should proceed.
#[derive(Debug)]
#[must_use = "the commit may have failed"]
pub enum Outcome<D: Driver> {
    /// All parts take effect.
    Committed,
    /// No part takes effect.
    Aborted(Error),
    /// No part takes effect, and a successor has taken over the transactional id.
    Fenced,
    /// The commit may take effect, and retrying may reveal the outcome.
    Unknown(PendingCommit<D>),
    /// The commit may have taken effect, and retrying cannot reveal the outcome.
    Indeterminate(Error),
}

/// A commit that has not received a reply.
#[derive(Debug)]
pub struct PendingCommit<D: Driver> {
    commit: Box<Commit<D>>,
    /// The error of the last attempt.
    pub cause: Error,
}

#[derive(Debug)]
pub(super) enum Commit<D: Driver> {
    Coordinated(CoordinatedCommit<D>),
    Atomic(AtomicCommit<D>),
}

impl<D: Driver> Outcome<D> {
    pub(super) fn unknown(commit: Commit<D>, cause: Error) -> Self {
        Self::Unknown(PendingCommit { commit: Box::new(commit), cause })
    }
}

impl<D: Driver> PendingCommit<D> {
    /// Retries the commit, for at most the client's delivery timeout.
    pub async fn resolve(self) -> Outcome<D> {
        match *self.commit {
            Commit::Coordinated(commit) => commit.run(true).await,
            Commit::Atomic(commit) => commit.run(true).await,
        }
    }

    pub(crate) fn driver(&self) -> &D {
        match &*self.commit {
            Commit::Coordinated(commit) => commit.driver(),
            Commit::Atomic(commit) => commit.driver(),
        }
    }
}
