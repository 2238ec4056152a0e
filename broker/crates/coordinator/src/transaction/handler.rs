//! The rules for one transactional id: who may open, extend and end its transactions.

use std::sync::Arc;

use corelog_api::Refusal;
use corelog_api::transaction::Action;
use corelog_base::account::{Account, Charge};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::planted::{Bug, is_planted};
use corelog_base::producer::{ProducerEpoch, is_foreign};
use corelog_protocol::ErrorCode;
use corelog_protocol::batch::TransactionOutcome;
use corelog_protocol::ids::{LaneId, Offset, PartitionId, ProducerId};
use corelog_protocol::message::{TRANSACTION_HOMES, TransactionChanged, transaction_home};

use super::state::{Cause, Ending, IdState, LastEnd, Record, Transaction};
use super::{Answer, Context};

/// The most lanes in one transaction. Even if an id has two transactions of this size, its record still fits in a
/// journal batch.
const LANES_MAX: usize = 768;

pub const FENCED: Refusal = Refusal::new(
    ErrorCode::ProducerFenced,
    "the producer is fenced: a later epoch has its transactional id",
);
pub const UNKNOWN_ID: Refusal = Refusal::new(
    ErrorCode::UnknownTransactionalId,
    "the coordinator does not know this transactional id with this producer id: initialize it again",
);
pub const ABORTED: Refusal = Refusal::new(
    ErrorCode::TransactionAborted,
    "the coordinator has aborted the transaction: its timeout has passed, or an operator has ended it",
);
pub const NOT_ADDED: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "the producer has not added this partition to an open transaction",
);
pub const TOO_MANY_LANES: Refusal =
    Refusal::new(ErrorCode::LimitReached, "a transaction writes to at most 768 lanes");
const NOTHING_TO_END: Refusal = Refusal::new(
    ErrorCode::InvalidTransactionState,
    "the producer has no open transaction that could end this way",
);
const STALE_CONNECTION: Refusal = Refusal::new(
    ErrorCode::StaleConnection,
    "the end of a transaction arrived on an old connection",
);

/// A transactional id in memory.
#[derive(Debug)]
pub struct Id {
    pub state: IdState,
    /// The state is durable once the journal is committed up to here.
    pub written_end: Offset,
    /// When the open transaction times out and is aborted.
    pub deadline: Monotonic,
    /// The time at which the decision will next be sent or resent to the lanes.
    pub decide_at: Monotonic,
    /// The time at which the broker accepted the newest connection that has used this id with this coordinator.
    pub newest_connection: Option<Monotonic>,
    /// The memory that the id is charged for in the shard's stored state. `None` during replay.
    pub charge: Option<Charge>,
}

impl Id {
    pub fn new(state: IdState) -> Self {
        Self {
            state,
            written_end: Offset(0),
            deadline: Monotonic(0),
            decide_at: Monotonic(0),
            newest_connection: None,
            charge: None,
        }
    }

    pub fn timeout(&self) -> Nanos {
        Nanos::from_millis(self.state.timeout_ms.into())
    }
}

/// Generates a producer id whose low bits identify the transactional id's coordinator partition.
pub fn new_producer(cx: &mut Context<'_>, name: &str) -> ProducerEpoch {
    let drawn = ProducerId::draw_evictable(cx.now.wall, cx.random.next_u64()).0;
    let id = drawn - drawn % u64::from(TRANSACTION_HOMES) + u64::from(transaction_home(name));
    ProducerEpoch { id: ProducerId(id), epoch: 0 }
}

pub fn changed(producer: ProducerEpoch) -> TransactionChanged {
    TransactionChanged { producer: producer.id, epoch: producer.epoch, aborted: false }
}

/// Borrows everything that a request for one id may change.
pub struct IdHandler<'a, 'c> {
    pub name: &'a Arc<str>,
    pub id: &'a mut Id,
    pub cx: &'a mut Context<'c>,
}

impl IdHandler<'_, '_> {
    /// Queues the changed state for the log.
    pub fn write(&mut self) {
        self.id.state.used_at = self.cx.now.wall.max(self.id.state.used_at);
        self.cx.journal.push(self.name, Record::State(self.id.state.clone()));
        self.id.written_end = self.cx.journal.end();
    }

    /// Assigns the id to an account. The assignment becomes durable with the id's next record.
    pub fn set_owner(&mut self, account: &Account) {
        if let Some(charge) = &mut self.id.charge {
            charge.transfer(account);
        }
        self.id.state.owner = account.clone();
    }

    /// Handles a request for this id. `loaded_at` is the time at which this coordinator began serving.
    pub fn handle(
        &mut self,
        action: &Action,
        sender: &Account,
        connected_at: Option<Monotonic>,
        loaded_at: Monotonic,
    ) -> Result<Answer, Refusal> {
        // In version 1 of the transaction protocol, all of a producer's transactions share one epoch, so a delayed end
        // request could end the next transaction by mistake. A client retries a request only on a new connection, so a
        // delayed request can be recognized by its older connection and rejected. Connections from before this
        // coordinator was loaded count as old too, because an earlier coordinator may have seen a newer connection.
        if let (Action::End { raises_epoch: false, .. }, Some(connection)) = (action, connected_at)
            && Some(connection) != self.id.newest_connection
            && connection < self.id.newest_connection.unwrap_or(loaded_at).max(loaded_at)
            && !is_planted(Bug::NoConnectionFence)
        {
            return Err(STALE_CONNECTION);
        }
        let answer = match *action {
            Action::Init { timeout_ms, current } => self.init(timeout_ms, current, sender),
            Action::Add { producer, ref partitions } => self.add(producer, partitions),
            Action::End { producer, outcome, raises_epoch } => {
                self.end(producer, outcome, raises_epoch)
            }
            Action::Abort => Ok(self.abort()),
        }?;

        // An id created before cluster version 3 has no owner. When a sender ends a transaction, make that sender the
        // owner, so that the producer does not have to reinitialize.
        if self.id.state.owner == Account::Unknown && matches!(action, Action::End { .. }) {
            self.set_owner(sender);
        }
        self.id.newest_connection = self.id.newest_connection.max(connected_at);
        Ok(answer)
    }

    /// Initializes a producer. The response is delayed until earlier transactions have ended in all lanes, so that the
    /// new producer sees their results.
    fn init(
        &mut self,
        timeout_ms: u32,
        current: Option<ProducerEpoch>,
        sender: &Account,
    ) -> Result<Answer, Refusal> {
        let IdState { producer, previous, .. } = self.id.state;
        let is_repeated = current.is_some() && current == previous;
        if current.is_some_and(|current| current != producer) && !is_repeated {
            return Err(FENCED);
        }
        if self.id.state.ending.is_some() {
            return Ok(Answer::Later);
        }
        // A retry receives the current epoch again, unless the retry comes from a different principal. That principal
        // needs a new epoch, because lanes may associate the current epoch with the previous owner.
        if is_repeated && !is_foreign(&self.id.state.owner, sender) {
            return Ok(Answer::AfterCommit(changed(producer)));
        }
        if self.id.state.open.is_some() {
            self.id.state.timeout_ms = timeout_ms;
            self.decide(
                TransactionOutcome::Abort,
                if current.is_some() { Cause::Timeout } else { Cause::Successor },
                true,
            );
            return Ok(Answer::Later);
        }
        self.set_owner(sender);
        self.id.state.producer = self.next_producer();
        self.id.state.previous = current;
        self.id.state.timeout_ms = timeout_ms;
        self.write();
        Ok(Answer::AfterCommit(changed(self.id.state.producer)))
    }

    fn add(
        &mut self,
        producer: ProducerEpoch,
        partitions: &[PartitionId],
    ) -> Result<Answer, Refusal> {
        self.check_producer(producer)?;
        let metadata = self.cx.metadata;
        let lane_of = |partition: &PartitionId| {
            Some((metadata.topic_of(*partition)?.assignment(*partition)?.lane, *partition))
        };
        self.add_lanes(partitions.iter().filter_map(lane_of))?;
        // It is safe for a deposed coordinator to send this response, because the lanes check again before they append.
        Ok(if self.is_ready_for_writes() { Answer::Now(changed(producer)) } else { Answer::Later })
    }

    /// Fails unless this producer may write now.
    pub fn check_producer(&self, producer: ProducerEpoch) -> Result<(), Refusal> {
        let state = &self.id.state;
        let last_end = state.last_end.filter(|last| last.producer == producer);
        match last_end.map(|last| last.cause) {
            _ if producer == state.producer => Ok(()),
            Some(Cause::Timeout) => Err(ABORTED),
            None if producer.id != state.producer.id && state.previous != Some(producer) => {
                Err(UNKNOWN_ID)
            }
            _ => Err(FENCED),
        }
    }

    /// Adds lanes to the open transaction, and opens one if there is none.
    pub fn add_lanes(
        &mut self,
        lanes: impl Iterator<Item = (LaneId, PartitionId)>,
    ) -> Result<(), Refusal> {
        let new = || Transaction {
            number: self.cx.journal.end(),
            began_at: self.cx.now.wall,
            lanes: Vec::new(),
        };
        let mut open = self.id.state.open.clone().unwrap_or_else(new);
        let count_before = open.lanes.len();
        for (lane, partition) in lanes {
            if !open.has_lane(lane) {
                open.lanes.push((lane, partition));
            }
        }
        if open.lanes.len() > LANES_MAX {
            return Err(TOO_MANY_LANES);
        }
        if open.lanes.len() > count_before {
            if self.id.state.open.replace(open).is_none() {
                self.id.deadline = self.cx.now.monotonic + self.id.timeout();
                let producer = self.id.state.producer;
                self.id.state.last_end.take_if(|last| last.producer == producer);
            }
            self.write();
        }
        Ok(())
    }

    /// Whether lanes may append records for the open transaction. They may do so once the transaction is durable and
    /// the previous transaction has ended in every lane.
    pub fn is_ready_for_writes(&self) -> bool {
        self.id.written_end <= self.cx.high_watermark && self.id.state.ending.is_none()
    }

    fn end(
        &mut self,
        producer: ProducerEpoch,
        outcome: TransactionOutcome,
        raises_epoch: bool,
    ) -> Result<Answer, Refusal> {
        // The transaction has already ended. A retry gets the same response as the original request.
        if let Some(last) = self.id.state.last_end.filter(|last| last.producer == producer) {
            return match last.cause {
                Cause::Request if last.outcome == outcome => {
                    Ok(Answer::AfterCommit(changed(last.next)))
                }
                Cause::Request => Err(NOTHING_TO_END),
                // Report success only if the producer takes its new epoch from the response. A version 1 producer
                // ignores that epoch, and would continue with its old epoch.
                Cause::Timeout if last.outcome == outcome && raises_epoch => {
                    Ok(Answer::AfterCommit(changed(last.next)))
                }
                Cause::Timeout => Err(ABORTED),
                Cause::Successor => Err(FENCED),
            };
        }

        self.check_producer(producer)?;
        match self.id.state.open {
            Some(_) if self.id.state.ending.is_some() => return Ok(Answer::Later),
            Some(_) => {}
            // Allow an abort even though no transaction is open. The producer cannot know whether one of its writes has
            // opened a transaction, and if such a write arrives late, the new epoch fences it.
            None if raises_epoch && outcome == TransactionOutcome::Abort => {}
            None => return Err(NOTHING_TO_END),
        }
        self.decide(outcome, Cause::Request, raises_epoch);
        Ok(Answer::AfterCommit(changed(self.id.state.producer)))
    }

    /// Aborts the open transaction without a request from its producer.
    pub fn abort(&mut self) -> Answer {
        let aborted = self.id.state.open.is_some();
        if aborted && self.id.state.ending.is_some() {
            return Answer::Later;
        }
        if aborted {
            self.decide(TransactionOutcome::Abort, Cause::Timeout, true);
        }
        Answer::AfterCommit(TransactionChanged { aborted, ..changed(self.id.state.producer) })
    }

    /// Writes the decision to commit or abort. If a transaction is open, the previous transaction must have ended
    /// completely.
    fn decide(&mut self, outcome: TransactionOutcome, cause: Cause, raises_epoch: bool) {
        let producer = self.id.state.producer;
        let next = if raises_epoch { self.next_producer() } else { producer };
        let state = &mut self.id.state;
        let counts = &mut *self.cx.counts;
        if let Some(transaction) = state.open.take() {
            assert!(state.ending.is_none(), "a decision is never replaced");
            state.ending = Some(Ending {
                transaction,
                producer,
                outcome,
                decided_end: self.cx.journal.end().next(),
            });
            self.id.decide_at = Monotonic(0);
            match outcome {
                TransactionOutcome::Commit => counts.committed += 1,
                TransactionOutcome::Abort => counts.aborted += 1,
            }
        }
        if raises_epoch {
            state.previous = (cause != Cause::Successor).then_some(producer);
        }
        state.producer = next;
        state.last_end = Some(LastEnd { producer, outcome, cause, next });
        self.write();
    }

    /// The next epoch, or a new producer id if the epochs have run out.
    fn next_producer(&mut self) -> ProducerEpoch {
        let producer = self.id.state.producer;
        match producer.epoch < self.cx.epoch_max {
            true => ProducerEpoch { epoch: producer.epoch + 1, ..producer },
            false => new_producer(self.cx, self.name),
        }
    }
}
