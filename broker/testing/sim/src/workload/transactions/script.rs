//! One transaction of an application. It is drawn in advance, and then run through the real client API.

use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;

use corelog::Record;
use corelog::engine::ConsumerId;
use corelog::engine::transaction::{AtomicWrite, HeldJob, Outcome, TransactionalProducer};

use super::driver::{Job, SimDriver};
use super::{DrawnRecord, KEYED, MILLIS, PARTITIONS, PLAIN, draw_records, partition_id};
use crate::check::transactions::{Input, TransactionCheck};
use crate::world::Cx;

#[derive(Debug)]
pub struct Script {
    /// The transaction's number in the checker.
    pub number: u32,
    pub end: End,
    jobs: Vec<Job>,
    steps: Vec<Step>,
}

#[derive(Debug)]
enum Step {
    Send {
        topic: &'static str,
        partition: u32,
        record: DrawnRecord,
    },
    Flush,
    /// Waits this many ns, possibly long enough for the transaction, a lease or a membership to expire.
    Stall(u64),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum End {
    Commit,
    /// Drops the commit's future after this many ns.
    CancelCommit(u64),
    Abort,
    Drop,
}

impl Script {
    /// Draws a transaction that accepts these jobs, and writes to their lane.
    pub fn in_one_lane(cx: &mut Cx, check: &mut TransactionCheck, jobs: Vec<Job>) -> Self {
        let number = check.begin();
        for receipt in jobs.iter().map(Job::receipt) {
            let partition = partition_id(cx, PLAIN, receipt.partition);
            check.add_input(number, Input::Job { partition, offset: receipt.offset.0 });
        }

        let partition = match jobs.first() {
            Some(job) => job.receipt().partition,
            None => cx.below(PARTITIONS.into()) as u32,
        };
        let mut script = Self { number, end: End::Commit, jobs, steps: Vec::new() };
        script.add_records(cx, check, partition);
        script
    }

    /// Draws a transaction that needs a coordinator.
    pub fn coordinated(cx: &mut Cx, check: &mut TransactionCheck, jobs: Vec<Job>) -> Self {
        let mut script = Self::in_one_lane(cx, check, jobs);
        for _ in 0..cx.below(4) {
            script.steps.extend(cx.chance(1, 2).then_some(Step::Flush));
            let partition = cx.below(PARTITIONS.into()) as u32;
            script.add_records(cx, check, partition);
        }

        script.end = match cx.below(16) {
            0..=2 => End::Abort,
            3 => End::Drop,
            4 | 5 => End::CancelCommit(cx.draw_delay(80 * MILLIS)),
            _ => End::Commit,
        };
        // Brokers only notice an abort or a stall if they have received part of the transaction.
        if cx.chance(1, 16) {
            script.steps.extend([Step::Flush, Step::Stall(cx.below(700 * MILLIS))]);
        } else if script.end.is_abort() {
            script.steps.push(Step::Flush);
        }
        script
    }

    fn add_records(&mut self, cx: &mut Cx, check: &mut TransactionCheck, partition: u32) {
        for topic in [PLAIN, KEYED].into_iter().take(1 + cx.below(2) as usize) {
            for record in draw_records(cx, check, self.number, topic, partition) {
                self.steps.push(Step::Send { topic, partition, record });
            }
        }
    }

    pub async fn run_atomic(self, driver: &SimDriver) -> Outcome<SimDriver> {
        let mut write = self.jobs.into_iter().fold(AtomicWrite::new(driver), AtomicWrite::accept);
        for step in self.steps {
            if let Step::Send { topic, partition, record } = step {
                write = write.send(&record.to(topic, partition));
            }
        }
        write.commit().await
    }

    /// If `member` is set, the transaction also commits that member's offsets. Returns `None` if no commit call
    /// returned.
    pub async fn run_coordinated(
        self,
        driver: &SimDriver,
        producer: &mut TransactionalProducer<SimDriver>,
        member: Option<ConsumerId>,
    ) -> Option<Outcome<SimDriver>> {
        let mut transaction = producer.begin();
        self.jobs.into_iter().for_each(|job| transaction.accept(job));
        if let Some(member) = member {
            transaction.commit_offsets(driver, member);
        }

        for step in self.steps {
            match step {
                Step::Send { topic, partition, record } => {
                    transaction.send(&record.to(topic, partition)).expect("the record is valid")
                }
                // The client must remember an error, and refuse the commit.
                Step::Flush => _ = transaction.flush().await,
                Step::Stall(nanos) => driver.sleep(nanos).await,
            }
        }

        match self.end {
            End::Commit => Some(transaction.commit().await),
            End::CancelCommit(nanos) => within(driver, nanos, transaction.commit()).await,
            End::Abort => {
                _ = transaction.abort().await;
                None
            }
            End::Drop => None,
        }
    }
}

impl End {
    pub fn is_abort(self) -> bool {
        matches!(self, Self::Abort | Self::Drop)
    }
}

impl DrawnRecord {
    fn to(&self, topic: &'static str, partition: u32) -> Record<'_> {
        Record::to(topic).partition(partition).key(&self.key).value(&self.value)
    }
}

/// Cancels a future that takes longer than `nanos`.
async fn within<R>(driver: &SimDriver, nanos: u64, work: impl Future<Output = R>) -> Option<R> {
    let mut work = pin!(work);
    let mut timer = pin!(driver.sleep(nanos));
    poll_fn(|context| match work.as_mut().poll(context) {
        Poll::Ready(result) => Poll::Ready(Some(result)),
        Poll::Pending => timer.as_mut().poll(context).map(|()| None),
    })
    .await
}
