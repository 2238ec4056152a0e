//! The batches waiting for a lane's log. Accounts are scheduled fairly, based on their work.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use corelog_base::account::{Account, FairQueue};
use corelog_base::io::connection::Conn;
use corelog_base::io::time::Monotonic;
use corelog_protocol::ids::PartitionId;
use corelog_step::LaneIndex;
use corelog_step::loan::Loan;
use corelog_step::offload::TaskOwner;

use super::batch::NewBatch;

#[derive(Debug, Default)]
pub struct WaitingBatches {
    /// One queue for each variant of [`Awaited`].
    queues: [FairQueue<Source>; 2],
    /// The backlogs of forwarded batches. Each backlog is in one of the queues, unless it is waiting for an inspection.
    forwarded: BTreeMap<(PartitionId, Account), Backlog>,
    /// The batches that wait for something other than the log. They are tried again at each tick and each new view.
    parked: BTreeSet<(Account, TaskOwner)>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Awaited {
    /// Waiting for a turn in which the log is not busy.
    Space,
    /// Waiting for a turn in which the log is not busy and the lane's bulk window has space.
    Window,
}

/// A source of batches that must stay in order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Source {
    /// The receive buffer of this connection.
    Connection(Conn),
    /// The account's backlog for this partition.
    Forwarded(PartitionId),
}

/// The batches that other shards have forwarded for one account and one partition, oldest first.
#[derive(Debug, Default)]
struct Backlog {
    batches: VecDeque<(NewBatch, Loan)>,
    awaits_inspection: bool,
}

impl WaitingBatches {
    pub fn len(&self) -> usize {
        let forwarded: usize = self.forwarded.values().map(|backlog| backlog.batches.len()).sum();
        self.connections().count() + forwarded
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.queues.iter().all(FairQueue::is_empty)
            && self.forwarded.is_empty()
            && self.parked.is_empty()
    }

    pub fn park(&mut self, lane: LaneIndex, batch: &NewBatch) {
        self.parked.insert((batch.sender.clone(), batch.as_owner(lane)));
    }

    pub fn take_parked(&mut self) -> BTreeSet<(Account, TaskOwner)> {
        std::mem::take(&mut self.parked)
    }

    #[inline]
    pub fn has(&self, awaited: Awaited) -> bool {
        !self.queues[awaited as usize].is_empty()
    }

    pub fn push(&mut self, awaited: Awaited, account: &Account, source: Source) {
        self.queues[awaited as usize].push(account, source);
    }

    pub fn pop(&mut self, awaited: Awaited) -> Option<(Account, Source)> {
        self.queues[awaited as usize].pop()
    }

    pub fn spend(&mut self, awaited: Awaited, account: &Account, work: u64) {
        self.queues[awaited as usize].spend(account, work);
    }

    /// Called when a source had its turn but made no progress. If the source has queued up again, it stays first among
    /// its account's sources.
    pub fn keep_first(&mut self, awaited: Awaited, account: &Account, source: Source) {
        self.queues[awaited as usize].promote_last_if(account, |last| *last == source);
    }

    /// The waiting connections. Connections that belong to the same account are listed in queue order.
    pub fn connections(&self) -> impl Iterator<Item = Conn> {
        self.queues.iter().flat_map(FairQueue::items).filter_map(|source| match source {
            Source::Connection(conn) => Some(*conn),
            Source::Forwarded(_) => None,
        })
    }

    pub fn take_connections(&mut self) -> Vec<Conn> {
        let mut conns = Vec::new();
        for queue in &mut self.queues {
            let mut old = std::mem::take(queue);
            while let Some((account, source)) = old.pop() {
                match source {
                    Source::Connection(conn) => conns.push(conn),
                    Source::Forwarded(_) => queue.push(&account, source),
                }
            }
        }
        conns
    }

    /// Whether a new forwarded batch would overtake an earlier one.
    #[inline]
    pub fn has_backlog(&self, account: &Account, partition: PartitionId) -> bool {
        !self.forwarded.is_empty() && self.forwarded.contains_key(&(partition, account.clone()))
    }

    pub fn push_forwarded(&mut self, batch: NewBatch, loan: Loan) {
        let account = loan.account();
        let partition = batch.produce.partition;
        if !self.has_backlog(account, partition) {
            self.push(Awaited::Space, account, Source::Forwarded(partition));
        }
        self.forwarded
            .entry((partition, account.clone()))
            .or_default()
            .batches
            .push_back((batch, loan));
    }

    /// Returns the oldest batch of a backlog, or `None` if all batches in the backlog have expired.
    pub fn oldest_forwarded(&self, account: &Account, partition: PartitionId) -> Option<NewBatch> {
        self.forwarded
            .get(&(partition, account.clone()))?
            .batches
            .front()
            .map(|(batch, _)| batch.clone())
    }

    /// Ends a backlog's turn, and requeues the backlog for its next batch.
    pub fn remove_oldest_forwarded(&mut self, account: &Account, partition: PartitionId) {
        let key = (partition, account.clone());
        let Some(backlog) = self.forwarded.get_mut(&key) else { return };

        backlog.batches.pop_front();
        if backlog.batches.is_empty() {
            self.forwarded.remove(&key);
        } else {
            self.push(Awaited::Space, account, Source::Forwarded(partition));
        }
    }

    /// Ends a backlog's turn. The backlog gets no further turn until [`Self::on_inspected`] is called.
    pub fn await_inspection(&mut self, account: &Account, partition: PartitionId) {
        if let Some(backlog) = self.forwarded.get_mut(&(partition, account.clone())) {
            backlog.awaits_inspection = true;
        }
    }

    pub fn on_inspected(&mut self, account: &Account, partition: PartitionId) {
        if let Some(backlog) = self.forwarded.get_mut(&(partition, account.clone()))
            && std::mem::take(&mut backlog.awaits_inspection)
        {
            self.push(Awaited::Space, account, Source::Forwarded(partition));
        }
    }

    /// Removes the forwarded batches whose deadline has passed.
    pub fn take_expired_forwarded(&mut self, now: Monotonic) -> Vec<NewBatch> {
        let mut expired = Vec::new();
        for Backlog { batches, .. } in self.forwarded.values_mut() {
            expired.extend(
                batches
                    .iter()
                    .map(|(batch, _)| batch)
                    .filter(|batch| now > batch.deadline())
                    .cloned(),
            );
            batches.retain(|(batch, _)| now <= batch.deadline());
        }
        expired
    }
}
