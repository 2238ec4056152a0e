//! A whole transaction in one request to one lane, without a coordinator.

use corelog_protocol::ids::ProducerId;
use corelog_protocol::message::TransactionMessage;
use corelog_protocol::time::{Monotonic, Nanos, Wall};

use super::frames::{Framer, Limits};
use super::outcome::Commit;
use super::parts::{Keyless, Parts};
use super::producer::Verdict;
use super::requests::{Requests, Route};
use super::{Driver, HeldJob, Identity, Outcome};
use crate::{Error, ErrorCode, Record, Refusal};

/// A producer id that has been idle for this long is not reused, because brokers forget idle producers first.
const IDLE_MAX: Nanos = Nanos::from_secs(60);
/// Maximum age up to which a write is retried. A lane deduplicates retries for at least a day, and half of that time is
/// left as a margin in case the broker's clock jumps.
const RETRY_AGE_MS_MAX: i64 = 12 * 3_600_000;
/// A producer id is retired once it has a sequence in this many partitions.
const PARTITIONS_MAX: usize = 4_096;

const NOT_ONE_LANE: &str = "the parts of the atomic write are in different lanes: use a \
    transactional id, or create the topics with the config `beside`";
const TOO_LARGE: Error = Error::InvalidArgument(
    "an atomic write must fit one frame of the broker, and accept at most 1,000 jobs: use a transactional id",
);

/// Records and job acceptances that one lane commits together.
#[derive(Debug)]
#[must_use = "nothing is sent before the commit"]
pub struct AtomicWrite<D: Driver> {
    driver: D,
    parts: Parts<D>,
    /// The first error from any part.
    failure: Option<Error>,
}

/// A write that may have been sent.
#[derive(Debug)]
pub(super) struct AtomicCommit<D: Driver> {
    driver: D,
    id: AtomicId,
    route: Route,
    write: TransactionMessage,
    jobs: Vec<D::Job>,
    retry_until: Wall,
}

/// A client's producer ids that have no write in flight. The most recently used id comes last.
#[derive(Debug, Default)]
pub(in crate::engine) struct AtomicIds(Vec<AtomicId>);

/// A producer id whose writes have all committed. A lane remembers only the outcome of an id's latest write, so the id
/// is never reused after a write that failed or whose outcome is unknown.
#[derive(Debug)]
struct AtomicId {
    framer: Framer,
    /// Number of the last write.
    number: u64,
    used_at: Monotonic,
}

impl<D: Driver> AtomicWrite<D> {
    /// Begins an empty write. Sends no request.
    pub fn new(driver: &D) -> Self {
        Self { driver: driver.clone(), parts: Parts::new(), failure: None }
    }

    pub(crate) fn driver(&self) -> &D {
        &self.driver
    }

    /// Adds a copy of a record. If the record is invalid, the commit fails.
    pub fn send(mut self, record: &Record<'_>) -> Self {
        let added = self.parts.add_record(&self.driver, record, usize::MAX);
        self.failure = self.failure.or(added.err());
        self
    }

    /// Accepts a job if the write commits, and releases the job otherwise.
    pub fn accept(mut self, job: D::Job) -> Self {
        self.parts.add_job(job);
        self
    }

    /// Sends the write, and retries it for at most the client's delivery timeout.
    pub async fn commit(self) -> Outcome<D> {
        match self.prepare().await {
            Ok(Some(commit)) => commit.run(false).await,
            Ok(None) => Outcome::Committed,
            Err(cause) => Outcome::Aborted(cause),
        }
    }

    /// Builds the request. Returns None if the write is empty.
    async fn prepare(self) -> Result<Option<AtomicCommit<D>>, Error> {
        let Self { driver, mut parts, failure } = self;
        failure.map_or(Ok(()), Err)?;

        let requests = Requests::new(&driver);
        let mut lanes = parts.take_by_lane(&requests, Keyless::SameLane).await?.into_parts();
        if lanes.len() > 1 {
            // The topics may have moved together, while the client knows of only some of those moves.
            parts.take_back(lanes, &requests).await;
            lanes = parts.take_by_lane(&requests, Keyless::SameLane).await?.into_parts();
        }
        let Some(lane) = lanes.pop() else { return Ok(None) };
        if !lanes.is_empty() {
            let message = NOT_ONE_LANE.into();
            return Err(Error::Refused(Refusal { message, ..Refusal::new(ErrorCode::NotOneLane) }));
        }

        let now = driver.now();
        let idle = driver.with_engine(|engine, _, _| engine.atomic_ids.take(now.monotonic));
        let mut id = idle.unwrap_or_else(|| AtomicId::draw(&driver));
        id.number += 1;

        let routes = lane.routes.clone();
        let limits = driver.with_engine(|engine, _, _| Limits::of(engine));
        let writes = id.framer.cut(lane, limits.with_largest_batches())?;
        let [mut write] = <[_; 1]>::try_from(writes).or(Err(TOO_LARGE))?;
        write.atomic_number = id.number;
        let route = routes.of(&write)?;

        Ok(Some(AtomicCommit {
            driver,
            id,
            route,
            write: TransactionMessage::Write(write),
            jobs: parts.take_jobs(),
            retry_until: Wall(now.wall.0 + RETRY_AGE_MS_MAX),
        }))
    }
}

impl<D: Driver> AtomicCommit<D> {
    pub fn driver(&self) -> &D {
        &self.driver
    }

    /// Sends the write and returns its outcome.
    ///
    /// If the write does not commit, its jobs are released when the write is dropped. This is safe even if the outcome
    /// is unknown: the release and the write both end a job's lease, so whichever arrives second finds that the lease
    /// has ended.
    pub async fn run(self, sent_before: bool) -> Outcome<D> {
        let requests = Requests::new(&self.driver).retry_until(self.retry_until);
        let answer = requests.change(&self.route, &self.write, sent_before).await;
        match answer.map(Verdict::Committed).or_else(Verdict::of_failure) {
            Ok(Verdict::Committed(_)) => {
                self.jobs.into_iter().for_each(HeldJob::forget);
                let id = AtomicId { used_at: self.driver.now().monotonic, ..self.id };
                self.driver.with_engine(|engine, _, _| engine.atomic_ids.give_back(id));
                Outcome::Committed
            }
            Ok(Verdict::Aborted(cause)) => Outcome::Aborted(cause),
            Ok(Verdict::Indeterminate(cause)) => Outcome::Indeterminate(cause),
            Err(cause) => Outcome::unknown(Commit::Atomic(self), cause),
        }
    }
}

impl AtomicIds {
    fn take(&mut self, now: Monotonic) -> Option<AtomicId> {
        let expired = self.0.partition_point(|id| now - id.used_at > IDLE_MAX);
        self.0.drain(..expired);
        self.0.pop()
    }

    fn give_back(&mut self, id: AtomicId) {
        if id.framer.partition_count() < PARTITIONS_MAX {
            self.0.push(id);
        }
    }
}

impl AtomicId {
    fn draw(driver: &impl Driver) -> Self {
        let now = driver.now();
        let producer = ProducerId::draw_evictable(now.wall, driver.random());
        // Start numbering the writes at a random 48-bit value. Even if two clients draw the same producer id, neither
        // client then gets the outcome of the other's write.
        let number = driver.random() >> 16;
        Self {
            framer: Framer::new(Identity { producer, epoch: 0 }),
            number,
            used_at: now.monotonic,
        }
    }
}
