//! The holder of a transactional id. Every transaction has its own epoch, which the coordinator returns when the
//! previous transaction ends.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::{
    TRANSACTION_TIMEOUT_MS_MAX, TransactionEnd, TransactionInit, TransactionMessage,
    is_transactional_id,
};

use super::requests::{ATTEMPT_MAX, Failure, Requests, Route, delivery_timeout};
use super::{Driver, Identity, Transaction};
use crate::{Error, ErrorCode, Refusal};

/// A transactional id, and the timeout of its transactions.
///
/// ```
/// # use corelog::transaction::TransactionalConfig;
/// let config = TransactionalConfig::new("billing-3").timeout(std::time::Duration::from_secs(10));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TransactionalConfig {
    id: String,
    timeout: Duration,
}

/// Runs transactions under a transactional id, one after the other.
#[derive(Debug)]
pub struct TransactionalProducer<D> {
    coordinator: Coordinator<D>,
    state: State<D>,
}

#[derive(Debug)]
enum State<D> {
    /// Nothing has been written in this epoch.
    Ready(Identity),
    /// A write in this epoch may have reached a broker, but a commit cannot have.
    Written(Identity),
    /// The commit may have been sent.
    Committing(Arc<Decision<D>>),
    Fenced,
}

/// The route to one id's coordinator.
#[derive(Clone, Debug)]
struct Coordinator<D> {
    driver: D,
    config: TransactionalConfig,
}

/// The commit of one epoch, and its result once known. The coordinator remembers only the last outcome, so the producer
/// and a `PendingCommit` share this value. Whichever learns the result first stores it for the other.
#[derive(Debug)]
pub(super) struct Decision<D> {
    coordinator: Coordinator<D>,
    identity: Identity,
    verdict: OnceLock<Verdict>,
}

/// The final result of a commit.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// The transaction has committed. The value is the identity for the next transaction.
    Committed(Identity),
    Aborted(Error),
    Indeterminate(Error),
}

impl TransactionalConfig {
    /// Creates a config with the given id, which must be 1 to 1,024 bytes long. The id must stay the same when the
    /// process restarts, and must differ from the id of every other process.
    #[must_use]
    pub fn new(id: &str) -> Self {
        Self { id: id.into(), timeout: Duration::from_secs(60) }
    }

    /// Sets the time from a transaction's first write until the coordinator aborts it: 1 ms to one hour. Default: 60 s.
    /// If the producer dies without a successor, the consumers of the transaction's partitions are blocked for this
    /// long.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    fn check(&self) -> Result<(), Error> {
        check_id(&self.id)?;
        if !(1..=TRANSACTION_TIMEOUT_MS_MAX.into()).contains(&self.timeout.as_millis()) {
            return Err(Error::InvalidArgument("the timeout of a transaction is 1 ms to one hour"));
        }
        Ok(())
    }
}

/// Uses this id with the default timeout.
impl From<&str> for TransactionalConfig {
    fn from(id: &str) -> Self {
        Self::new(id)
    }
}

pub(crate) fn check_id(id: &str) -> Result<(), Error> {
    let invalid = Error::InvalidArgument("a transactional id has 1 to 1,024 bytes");
    is_transactional_id(id).then_some(()).ok_or(invalid)
}

impl<D: Driver> TransactionalProducer<D> {
    /// Takes over a transactional id, and fences its earlier producer.
    ///
    /// # Errors
    /// As for [`AsyncClient::transactional`](crate::AsyncClient::transactional).
    pub async fn new(driver: &D, config: TransactionalConfig) -> Result<Self, Error> {
        config.check()?;
        let coordinator = Coordinator { driver: driver.clone(), config };
        let none = Identity { producer: ProducerId::NONE, epoch: 0 };
        let identity = coordinator.init(&Requests::new(driver), none).await?;
        Ok(Self { coordinator, state: State::Ready(identity) })
    }

    /// The transactional id.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.coordinator.config.id
    }

    /// Begins a transaction. Sends no request.
    pub fn begin(&mut self) -> Transaction<'_, D> {
        Transaction::new(self)
    }

    pub(super) fn driver(&self) -> &D {
        &self.coordinator.driver
    }

    pub(super) fn is_fenced(&self) -> bool {
        matches!(self.state, State::Fenced)
    }

    /// Ends the previous transaction if that is still necessary, and returns the identity for the writes of a new one.
    pub(super) async fn open(&mut self, requests: &Requests<D>) -> Result<Identity, Error> {
        let identity = self.settle(requests).await?;
        self.state = State::Written(identity);
        Ok(identity)
    }

    /// Advances the producer to an epoch that has no writes.
    async fn settle(&mut self, requests: &Requests<D>) -> Result<Identity, Error> {
        loop {
            self.state = match &self.state {
                State::Ready(identity) => return Ok(*identity),
                State::Fenced => {
                    let message = "another producer has taken over the transactional id".into();
                    let refusal = Refusal { message, ..Refusal::new(ErrorCode::ProducerFenced) };
                    return Err(Error::Refused(refusal));
                }
                State::Written(identity) => self.coordinator.abort(requests, *identity).await?,
                State::Committing(decision) => {
                    decision.state_after(&decision.ask(requests, true).await?)
                }
            };
        }
    }

    /// Aborts the open transaction. If the coordinator does not reply quickly, the next transaction retries the abort.
    pub(super) async fn abort(&mut self) -> Result<(), Error> {
        if let State::Committing(decision) = &self.state
            && let Some(verdict) = decision.verdict.get()
        {
            self.state = decision.state_after(verdict);
        }
        if let State::Written(identity) = self.state {
            let requests =
                Requests::within(self.driver(), ATTEMPT_MAX.min(delivery_timeout(self.driver())));
            self.state = self.coordinator.abort(&requests, identity).await?;
        }
        Ok(())
    }

    /// Sends one abort without waiting for the reply. The next transaction resends the abort to obtain the next epoch.
    pub(super) fn abort_in_background(&self) {
        if let State::Written(identity) = self.state {
            let request = self.coordinator.route().request(self.coordinator.end(identity, false));
            drop(Requests::new(self.driver()).attempt(request));
        }
    }

    /// Notes that the commit may be sent. From now on the producer aborts this epoch only after the commit's verdict is
    /// known.
    pub(super) fn begin_commit(&mut self, identity: Identity) -> Arc<Decision<D>> {
        let coordinator = self.coordinator.clone();
        let decision = Arc::new(Decision { coordinator, identity, verdict: OnceLock::new() });
        self.state = State::Committing(Arc::clone(&decision));
        decision
    }
}

impl<D: Driver> Coordinator<D> {
    fn route(&self) -> Route {
        Route::to_coordinator(&self.config.id)
    }

    fn end(&self, Identity { producer, epoch }: Identity, commit: bool) -> TransactionMessage {
        TransactionMessage::End(TransactionEnd {
            id: self.config.id.clone(),
            producer,
            epoch,
            commit,
        })
    }

    async fn init(&self, requests: &Requests<D>, current: Identity) -> Result<Identity, Error> {
        let (id, timeout_ms) = (self.config.id.clone(), self.config.timeout.as_millis() as u32);
        let Identity { producer, epoch } = current;
        let init = TransactionMessage::Init(TransactionInit { id, timeout_ms, producer, epoch });
        requests.change(&self.route(), &init, false).await.map_err(|failure| failure.error)
    }

    /// Aborts an epoch, and returns the producer's next state.
    async fn abort(&self, requests: &Requests<D>, identity: Identity) -> Result<State<D>, Error> {
        let ended = requests.change(&self.route(), &self.end(identity, false), false).await;
        let mut next = ended.map_err(|failure| failure.error);
        // The id has expired, or the epoch has ended with a commit whose reply was lost. Unless the id has another
        // producer, this request returns the next epoch.
        let code = next.as_ref().err().and_then(Error::code);
        if matches!(
            code,
            Some(ErrorCode::UnknownTransactionalId | ErrorCode::InvalidTransactionState)
        ) {
            next = self.init(requests, identity).await;
        }
        next.map(State::Ready).or_else(|error| match error.code() {
            Some(ErrorCode::ProducerFenced) => Ok(State::Fenced),
            _ => Err(error),
        })
    }
}

impl<D: Driver> Decision<D> {
    pub fn driver(&self) -> &D {
        &self.coordinator.driver
    }

    /// Sends the commit, unless its verdict is known. An error leaves the outcome open.
    pub async fn ask(&self, requests: &Requests<D>, sent_before: bool) -> Result<Verdict, Error> {
        if let Some(verdict) = self.verdict.get() {
            return Ok(verdict.clone());
        }
        let (route, commit) = (self.coordinator.route(), self.coordinator.end(self.identity, true));
        let verdict = match requests.change(&route, &commit, sent_before).await {
            Ok(next) => Verdict::Committed(next),
            Err(failure) => Verdict::of_failure(failure)?,
        };
        Ok(self.verdict.get_or_init(|| verdict).clone())
    }

    fn state_after(&self, verdict: &Verdict) -> State<D> {
        match verdict {
            Verdict::Committed(next) => State::Ready(*next),
            // Keep the epoch marked as written, so that the next transaction begins by aborting it. The reply to that
            // abort either carries the next epoch, or shows that the producer is fenced.
            Verdict::Aborted(_) | Verdict::Indeterminate(_) => State::Written(self.identity),
        }
    }
}

impl Verdict {
    /// Classifies the failed commit of a transaction or an atomic write. Returns the error if a retry may still reveal
    /// the outcome.
    pub fn of_failure(Failure { error, is_in_doubt }: Failure) -> Result<Self, Error> {
        match error.code() {
            _ if !is_in_doubt => Ok(Self::Aborted(error)),
            Some(ErrorCode::TransactionAborted) => Ok(Self::Aborted(error)),
            Some(ErrorCode::DuplicateForgotten) => Ok(Self::Indeterminate(error)),
            // A permanent error, such as `ProducerFenced`, does not reveal whether the earlier attempt took effect, and
            // a retry would only get the same error.
            _ if !error.is_temporary() => Ok(Self::Indeterminate(error)),
            _ => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(code: ErrorCode, is_in_doubt: bool) -> Result<Verdict, Error> {
        Verdict::of_failure(Failure { error: Error::Refused(Refusal::new(code)), is_in_doubt })
    }

    #[test]
    fn after_a_lost_answer_only_transaction_aborted_proves_an_abort() {
        assert!(matches!(judge(ErrorCode::TransactionAborted, true), Ok(Verdict::Aborted(_))));
        for code in [ErrorCode::ProducerFenced, ErrorCode::LeaseEnded, ErrorCode::AccessDenied] {
            assert!(matches!(judge(code, true), Ok(Verdict::Indeterminate(_))));
            assert!(matches!(judge(code, false), Ok(Verdict::Aborted(_))));
        }
        assert!(judge(ErrorCode::NotLeader, true).is_err());
        assert!(judge(ErrorCode::OutcomeUnknown, true).is_err());
    }
}
