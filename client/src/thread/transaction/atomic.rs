//! A whole transaction in one request to one lane, without a coordinator.

use std::sync::Arc;

use super::driver::AcceptedJob;
use super::outcome::{TransactionError, block_on_commit, result_of};
use crate::Record;
use crate::engine::transaction as logic;
use crate::thread::{AsyncClient, Client, Inner, Job};

/// Records and job acceptances that one lane commits together, with a single fsync. It needs no transactional id.
///
/// All parts must be in the same lane: create the topics [`beside`](crate::transaction::beside) each other. A record
/// with neither a key nor a partition goes to the lane of the other parts. Dropping the write releases its jobs.
///
/// ```no_run
/// # use corelog::{Builder, Record};
/// let client = Builder::from_env().connect()?;
/// for job in client.queue("orders".into())?.iter_blocking() {
///     let job = job?;
///     let invoice = format!("invoice for {:?}", job.value());
///     client.atomic().send(&Record::to("invoices").value(&invoice)).accept(job).commit_blocking()?;
/// }
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
#[must_use = "nothing is sent before the commit"]
pub struct AtomicWrite {
    logic: logic::AtomicWrite<Arc<Inner>>,
}

impl Client {
    /// Begins a transaction within one lane. Sends no request.
    pub fn atomic(&self) -> AtomicWrite {
        AtomicWrite { logic: logic::AtomicWrite::new(&self.inner) }
    }
}

impl AsyncClient {
    /// Begins a transaction within one lane. Sends no request.
    pub fn atomic(&self) -> AtomicWrite {
        self.client.atomic()
    }
}

impl AtomicWrite {
    /// Adds a copy of a record. If the record is invalid, the commit fails.
    pub fn send(self, record: &Record<'_>) -> Self {
        Self { logic: self.logic.send(record) }
    }

    /// Accepts a job if the write commits, and releases it otherwise. The commit fails if the job's lease has ended.
    pub fn accept(self, job: Job) -> Self {
        Self { logic: self.logic.accept(AcceptedJob::new(job)) }
    }

    /// Sends the write, and retries for up to the client's delivery timeout. A canceled call leaves the outcome
    /// unknown.
    ///
    /// # Errors
    /// Each variant of [`TransactionError`] says whether the write took effect. The cause may be a refusal
    /// with `NotOneLane` or `LeaseEnded`, or [`InvalidArgument`](crate::Error::InvalidArgument) if the parts exceed one
    /// frame.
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
}
