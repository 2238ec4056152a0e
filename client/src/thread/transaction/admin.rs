//! Admin requests for transactions.

use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{
    PartitionProducer, TRANSACTION_HOMES, TRANSACTIONS_TOPIC, TransactionAbort, TransactionList,
    TransactionListReply, TransactionMessage, TransactionProducers, TransactionReply,
    TransactionStatus, transaction_home,
};

use crate::engine::AdminReply;
use crate::engine::transaction::{Requests, Route, check_id};
use crate::error::WRONG_KIND;
use crate::thread::AsyncAdmin;
use crate::{Error, ErrorCode, Refusal};

impl AsyncAdmin {
    /// Lists the transactional ids that this client may describe, sorted. With `unfinished_only`, lists only those
    /// whose transaction is open, committing or aborting.
    ///
    /// # Errors
    /// Fails if one of the coordinators cannot be reached.
    pub async fn list_transactions(
        &self,
        unfinished_only: bool,
    ) -> Result<Vec<TransactionStatus>, Error> {
        let mut all = Vec::new();
        for home in 0..TRANSACTION_HOMES {
            let mut next = Some(String::new());
            while let Some(after) = next {
                let list = TransactionList {
                    home,
                    after: after.clone(),
                    id: String::new(),
                    unfinished_only,
                };
                let page = self.transaction_page(list).await?;
                let last = page.transactions.last().map(|status| status.id.clone());
                next = last.filter(|last| page.more && *last > after);
                all.extend(page.transactions);
            }
        }
        all.sort_unstable_by(|left, right| left.id.cmp(&right.id));
        Ok(all)
    }

    /// Returns the state of a transactional id.
    ///
    /// # Errors
    /// Fails if the coordinator refuses with `UnknownTransactionalId`, or cannot be reached.
    pub async fn describe_transaction(&self, id: &str) -> Result<TransactionStatus, Error> {
        check_id(id)?;
        let list = TransactionList {
            home: transaction_home(id),
            id: id.into(),
            ..TransactionList::default()
        };
        self.transaction_page(list).await?.transactions.pop().ok_or_else(|| {
            let message = "the coordinator does not know this transactional id".into();
            Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::UnknownTransactionalId) })
        })
    }

    /// Aborts an id's open transaction, as if the transaction had timed out. Returns whether a transaction was open.
    /// The producer is not fenced.
    ///
    /// # Errors
    /// As for [`describe_transaction`](Self::describe_transaction).
    pub async fn abort_transaction(&self, id: &str) -> Result<bool, Error> {
        check_id(id)?;
        let abort = TransactionMessage::Abort(TransactionAbort { id: id.into() });
        match self.ask_transaction(&Route::to_coordinator(id), abort).await? {
            TransactionReply::Changed(changed) => Ok(changed.aborted),
            _ => Err(WRONG_KIND),
        }
    }

    /// Returns up to 1,024 producers of a partition. Those with an unfinished transaction come first, oldest first.
    ///
    /// # Errors
    /// Fails if the partition's leader refuses the request, or cannot be reached.
    pub async fn partition_producers(
        &self,
        topic: &str,
        partition: u32,
    ) -> Result<Vec<PartitionProducer>, Error> {
        self.ask_producers(topic, partition, ProducerId::NONE).await
    }

    /// Ends a producer's open transaction in a partition, and waits until the transaction's marker is in the partition.
    /// Returns whether a transaction was open. The transaction is aborted in all lanes, unless its commit has already
    /// been decided.
    ///
    /// # Errors
    /// [`Error::DeadlineExceeded`] if the transaction is still open after the timeout. Otherwise as for
    /// [`partition_producers`](Self::partition_producers).
    pub async fn abort_producer(
        &self,
        topic: &str,
        partition: u32,
        producer: ProducerId,
    ) -> Result<bool, Error> {
        let first_offset = |producers: Vec<PartitionProducer>| {
            let open =
                producers.iter().find(|listed| listed.producer == producer && listed.is_open);
            open.map(|open| open.first_offset)
        };
        let Some(first) = first_offset(self.partition_producers(topic, partition).await?) else {
            return Ok(false);
        };
        let (requests, mut attempts) = (Requests::within(&self.inner, self.timeout), 0);
        loop {
            self.ask_producers(topic, partition, producer).await?;
            if !requests.pause(attempts).await {
                return Err(Error::DeadlineExceeded { sent: true });
            }
            // Check whether the transaction has ended before sending the abort again. Otherwise the retry could abort
            // the producer's next transaction.
            if first_offset(self.partition_producers(topic, partition).await?) != Some(first) {
                return Ok(true);
            }
            attempts += 1;
        }
    }

    async fn ask_producers(
        &self,
        topic: &str,
        partition: u32,
        abort: ProducerId,
    ) -> Result<Vec<PartitionProducer>, Error> {
        let (layout, _) =
            Requests::within(&self.inner, self.timeout).layout(topic, partition).await?;
        let request = TransactionProducers { partition: layout[partition as usize].0, abort };
        let route = Route { topic: topic.into(), partition };
        match self.ask_transaction(&route, TransactionMessage::Producers(request)).await? {
            TransactionReply::Producers(reply) => Ok(reply.producers),
            _ => Err(WRONG_KIND),
        }
    }

    async fn transaction_page(&self, list: TransactionList) -> Result<TransactionListReply, Error> {
        let route = Route { topic: TRANSACTIONS_TOPIC.into(), partition: list.home };
        match self.ask_transaction(&route, TransactionMessage::List(list)).await? {
            TransactionReply::List(page) => Ok(page),
            _ => Err(WRONG_KIND),
        }
    }

    async fn ask_transaction(
        &self,
        route: &Route,
        message: TransactionMessage,
    ) -> Result<TransactionReply, Error> {
        match self.ask(route.request(message)).await? {
            AdminReply::Transaction(reply) => Ok(reply),
            _ => Err(WRONG_KIND),
        }
    }
}
