//! The holder of a transactional id.

use std::sync::Arc;

use super::Transaction;
use crate::Error;
use crate::engine::transaction::{self as logic, TransactionalConfig};
use crate::thread::{AsyncClient, Client, Inner};

/// Runs transactions under a transactional id, one after the other.
///
/// This loop turns each order into exactly one invoice, despite crashes and rebalances. It rides out outages, ends with an
/// error that no retry can cure, and returns within the close timeout of Ctrl-C:
///
/// ```no_run
/// use corelog::group::{Commits, GroupConfig};
/// use corelog::transaction::TransactionError;
/// use corelog::{Builder, Error, Record};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Builder::from_env().connect_async().await?;
/// tokio::spawn(client.begin_shutdown_on(tokio::signal::ctrl_c()));
///
/// let mut producer = client.transactional("billing-3").await?;
/// let config = GroupConfig::new("billing", ["orders"]).commits(Commits::Manual);
/// let mut consumer = client.join(config)?;
/// loop {
///     let orders = match consumer.recv_batch().await {
///         Err(end) if end.error == Error::Closed => break,
///         Err(outage) if outage.error.may_retry() => continue,
///         orders => orders?,
///     };
///     let mut transaction = producer.begin();
///     for order in orders.records() {
///         transaction.send(&Record::to("invoices").value(order.value.unwrap_or_default()))?;
///     }
///     transaction.commit_offsets(&consumer);
///     let mut outcome = transaction.commit().await;
///     while let Err(TransactionError::Unknown(pending)) = outcome {
///         outcome = pending.resolve().await;
///     }
///     match outcome {
///         Err(TransactionError::Aborted(_)) => consumer.rewind_to_committed(),
///         outcome => outcome?,
///     }
/// }
/// Ok(client.close().await?)
/// # }
/// ```
#[derive(Debug)]
pub struct TransactionalProducer {
    logic: logic::TransactionalProducer<Arc<Inner>>,
}

impl Client {
    /// Blocking form of [`AsyncClient::transactional`].
    ///
    /// # Errors
    /// As for [`AsyncClient::transactional`].
    pub fn transactional(
        &self,
        config: impl Into<TransactionalConfig>,
    ) -> Result<TransactionalProducer, Error> {
        self.inner.block_on(TransactionalProducer::new(&self.inner, config.into()))
    }
}

impl AsyncClient {
    /// Takes over a transactional id, and fences its previous producer. Returns once that producer's last transaction
    /// has ended in all lanes. If that transaction is still open, it is aborted.
    ///
    /// # Errors
    /// - [`Error::InvalidArgument`] if the id or the timeout is out of bounds.
    /// - A refusal with `AccessDenied` if the client lacks the Write permission on the id.
    /// - The underlying error if the coordinator did not respond within the client's delivery timeout.
    pub async fn transactional(
        &self,
        config: impl Into<TransactionalConfig>,
    ) -> Result<TransactionalProducer, Error> {
        TransactionalProducer::new(&self.client.inner, config.into()).await
    }
}

impl TransactionalProducer {
    async fn new(inner: &Arc<Inner>, config: TransactionalConfig) -> Result<Self, Error> {
        Ok(Self { logic: logic::TransactionalProducer::new(inner, config).await? })
    }

    /// The transactional id.
    #[must_use]
    pub fn id(&self) -> &str {
        self.logic.id()
    }

    /// Begins a transaction. Sends no request.
    pub fn begin(&mut self) -> Transaction<'_> {
        Transaction { logic: self.logic.begin() }
    }
}
