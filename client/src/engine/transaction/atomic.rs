//! A whole transaction in one request to one lane, without a coordinator.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::TransactionMessage;

use super::frames::{Framer, Limits};
use super::outcome::{Commit, block_on_commit};
use super::parts::{Keyless, Parts};
use super::producer::Verdict;
use super::requests::{Requests, Route};
use super::{Identity, TransactionError};
use crate::engine::Wall;
use crate::thread::{AsyncClient, Client, Inner, Job};
use crate::{Error, ErrorCode, Record, Refusal, seed};

/// Brokers forget idle producers first, so a producer id is not used again after this time.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// A lane recognizes a retry for at least a day. Half of that is left for a jump of the broker's clock.
const RETRY_AGE_MAX: Duration = Duration::from_secs(12 * 3_600);
/// A producer id is retired once it has a sequence in so many partitions.
const PARTITIONS_MAX: usize = 4_096;

const NOT_ONE_LANE: &str = "the parts of the atomic write lie in different lanes: use a transactional id, or create the topics with the config `beside`";
const TOO_LARGE: Error = Error::InvalidArgument(
    "an atomic write must fit one frame of the broker, and accept at most 1,000 jobs: use a transactional id",
);

/// Records and acceptances of jobs that one lane commits together, with one flush. It needs no transactional id.
///
/// All parts must lie in one lane: create the topics [`beside`](crate::transaction::beside) each other. A record without
/// key and partition goes to the lane of the other parts. Dropping the write releases its jobs.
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
    inner: Arc<Inner>,
    parts: Parts,
    /// The first error of a part.
    failure: Option<Error>,
}

/// A write that may have been sent.
#[derive(Debug)]
pub(super) struct AtomicCommit {
    inner: Arc<Inner>,
    id: AtomicId,
    route: Route,
    write: TransactionMessage,
    jobs: Vec<Job>,
    retry_until: SystemTime,
}

/// The producer ids of a client that have no write in flight, the last used one last.
#[derive(Debug, Default)]
pub(in crate::thread) struct AtomicIds(Mutex<Vec<AtomicId>>);

/// A producer id whose writes have all committed. It is dropped after any other outcome, because a lane remembers only the latest.
#[derive(Debug)]
struct AtomicId {
    framer: Framer,
    /// Number of the last write.
    number: u64,
    used_at: Instant,
}

impl Client {
    /// Begins a transaction within one lane. Sends no request.
    pub fn atomic(&self) -> AtomicWrite {
        AtomicWrite { inner: Arc::clone(&self.inner), parts: Parts::default(), failure: None }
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
    pub fn send(mut self, record: &Record<'_>) -> Self {
        let added = self.parts.add_record(record, usize::MAX);
        self.failure = self.failure.or(added.err());
        self
    }

    /// Accepts a job if the write commits, and releases it otherwise. The commit fails if the job's lease has ended.
    pub fn accept(mut self, job: Job) -> Self {
        self.parts.add_job(job);
        self
    }

    /// Sends the write, and repeats it for at most the client's delivery timeout. A canceled call leaves the outcome unknown.
    ///
    /// # Errors
    /// Each variant of [`TransactionError`] says whether the write took effect. The cause of an abort may be a refusal
    /// with `NotOneLane` or `LeaseEnded`, or [`Error::InvalidArgument`] if the parts exceed one frame.
    pub async fn commit(self) -> Result<(), TransactionError> {
        match self.prepare().await.map_err(TransactionError::Aborted)? {
            Some(commit) => commit.run(false).await,
            None => Ok(()),
        }
    }

    /// Blocks for [`commit`](Self::commit).
    ///
    /// # Errors
    /// As for [`commit`](Self::commit).
    pub fn commit_blocking(self) -> Result<(), TransactionError> {
        block_on_commit(&Arc::clone(&self.inner), self.commit())
    }

    /// Builds the request. None: the write is empty.
    async fn prepare(self) -> Result<Option<AtomicCommit>, Error> {
        let Self { inner, mut parts, failure } = self;
        failure.map_or(Ok(()), Err)?;
        let mut lanes =
            parts.take_by_lane(&Requests::new(&inner), Keyless::SameLane).await?.into_parts();
        let Some(lane) = lanes.pop() else { return Ok(None) };
        if !lanes.is_empty() {
            let message = NOT_ONE_LANE.into();
            return Err(Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::NotOneLane) }));
        }
        let (mut id, route) = (inner.atomic_ids.take(), lane.route.clone());
        let writes = id.framer.cut(lane, Limits::of(&inner).with_largest_batches())?;
        let [mut write] = <[_; 1]>::try_from(writes).or(Err(TOO_LARGE))?;
        id.number += 1;
        write.atomic_number = id.number;
        let (write, jobs) = (TransactionMessage::Write(write), parts.take_jobs());
        let retry_until = SystemTime::now() + RETRY_AGE_MAX;
        Ok(Some(AtomicCommit { inner, id, route, write, jobs, retry_until }))
    }
}

impl AtomicCommit {
    pub fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }

    /// Dropped jobs are released. That is safe with an unknown outcome too: the release or the write finds the lease ended.
    pub async fn run(self, sent_before: bool) -> Result<(), TransactionError> {
        let requests = Requests::new(&self.inner).retry_until(self.retry_until);
        let answer = requests.change(&self.route, &self.write, sent_before).await;
        match answer.map(Verdict::Committed).or_else(Verdict::of_failure) {
            Ok(Verdict::Committed(_)) => {
                self.jobs.into_iter().for_each(Job::forget);
                self.inner.atomic_ids.give_back(self.id);
                Ok(())
            }
            Ok(Verdict::Aborted(cause)) => Err(TransactionError::Aborted(cause)),
            Ok(Verdict::Indeterminate(cause)) => Err(TransactionError::Indeterminate(cause)),
            Err(cause) => Err(TransactionError::unknown(Commit::Atomic(self), cause)),
        }
    }
}

impl AtomicIds {
    fn lock(&self) -> MutexGuard<'_, Vec<AtomicId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&self) -> AtomicId {
        let mut idle = self.lock();
        let expired = idle.partition_point(|id| id.used_at.elapsed() > IDLE_MAX);
        idle.drain(..expired);
        idle.pop().unwrap_or_else(AtomicId::draw)
    }

    fn give_back(&self, id: AtomicId) {
        if id.framer.partition_count() < PARTITIONS_MAX {
            self.lock().push(AtomicId { used_at: Instant::now(), ..id });
        }
    }
}

impl AtomicId {
    fn draw() -> Self {
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let producer = ProducerId::draw(Wall(since_epoch.as_millis() as i64), seed::fresh());
        // 48 random bits keep two clients that have drawn the same id from sharing an outcome.
        let number = seed::fresh() >> 16;
        Self {
            framer: Framer::new(Identity { producer, epoch: 0 }),
            number,
            used_at: Instant::now(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_that_a_lane_may_have_forgotten_is_not_sent_again() {
        let builder = Client::builder().address("127.0.0.1:1");
        let client = builder.delivery_timeout(Duration::from_millis(50)).connect_lazy().unwrap();
        let resolve = |retry_until| {
            let (inner, id) = (Arc::clone(&client.inner), AtomicId::draw());
            let route = Route { topic: "orders".into(), partition: 0 };
            let write = TransactionMessage::Write(Default::default());
            let commit = AtomicCommit { inner, id, route, write, jobs: Vec::new(), retry_until };
            block_on_commit(&client.inner, commit.run(true))
        };
        let now = SystemTime::now();
        assert!(matches!(resolve(now + RETRY_AGE_MAX), Err(TransactionError::Unknown(_))));
        assert!(matches!(resolve(now - IDLE_MAX), Err(TransactionError::Indeterminate(_))));
    }
}
