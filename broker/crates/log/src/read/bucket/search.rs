//! Lookups by time below the local start offset. As with reads, the caller gets `Busy`, and receives the result when it
//! retries. A lookup that finds nothing in the bucket continues in the local segments.
//!
//! The catalogs list the latest times of each extent, so only a lookup by append time has to read packs.

use std::collections::BTreeMap;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{Lsn, Offset, PartitionId};
use corelog_remote_log::{Index, Job, Times, entries};

use super::read_ahead::FAILURE_LIFETIME;
use super::{BucketReads, ReadFailure, RecentFailure, charged_job};
use crate::read::ReadContext;
use crate::read::timestamps::TimestampFilter;
use crate::state::clock::{corrected_time, first_lsn_at};
use crate::step::{Located, Lookup, Requester};

/// Maximum number of concurrent lookups per lane.
const SEARCHES_MAX: usize = 64;
/// How long a lookup's result is kept. The caller may continue the lookup in the local segments, and may then ask for
/// this result several more times.
const ANSWER_LIFETIME: Nanos = Nanos::from_secs(5);

/// A query over a partition's offsets from `start` up to `end`, the local start offset.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Question {
    partition: PartitionId,
    start: Offset,
    end: Offset,
    goal: Goal,
}

/// The time that a lookup searches for. Times are in ms since the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Goal {
    /// A lookup by append time. Entries below the LSN `from` count as older than `time`, regardless of their append
    /// times.
    AppendTime {
        time: i64,
        from: Lsn,
    },
    Timestamp {
        time: i64,
        wants_highest: bool,
    },
}

impl Goal {
    fn is_later_than(self, times: Times) -> bool {
        match self {
            Self::AppendTime { time, .. } => time > times.append_time.0,
            Self::Timestamp { time, .. } => time > times.timestamp.0,
        }
    }
}

/// The offset that was found. A search by append time also returns the LSN and the time of the batch at that offset.
type Answer = Option<(Offset, Option<(Lsn, i64)>)>;

#[derive(Debug)]
struct RunningSearch {
    requester: Requester,
    job: Job<Result<Answer, BucketError>>,
}

#[derive(Debug, Default)]
pub struct Searches {
    running: BTreeMap<Question, RunningSearch>,
    /// Each result with its expiry time. `None` means that the lookup failed.
    answers: BTreeMap<Question, (Option<Answer>, Monotonic)>,
}

impl BucketReads {
    /// Like [`crate::Log::offset_at_time`], below the local start offset. `at` is the partition's index.
    pub fn find_time(
        &mut self,
        cx: &ReadContext<'_, '_>,
        at: u32,
        start: Offset,
        time: i64,
    ) -> Lookup {
        let from = first_lsn_at(&cx.tail.housekeeping.clock_steps, time);
        self.search_bucket(cx, at, start, Goal::AppendTime { time, from })
    }

    /// Like [`crate::Log::skip_by_timestamp`], below the local start offset.
    pub fn skip_by_timestamp(
        &mut self,
        cx: &ReadContext<'_, '_>,
        at: u32,
        filter: &TimestampFilter,
    ) -> Lookup {
        let goal =
            Goal::Timestamp { time: filter.timestamp_min, wants_highest: filter.wants_highest };
        self.search_bucket(cx, at, filter.offsets.start, goal)
    }

    fn search_bucket(
        &mut self,
        cx: &ReadContext<'_, '_>,
        at: u32,
        start: Offset,
        goal: Goal,
    ) -> Lookup {
        let partition = &cx.partitions.list[at as usize];
        let start = start.max(partition.log_start);
        if !partition.is_in_bucket(start) {
            return Lookup::Found(None);
        }

        // A lookup of a recent time must not wait for the bucket (I29).
        let image = cx.tail.housekeeping.tier.as_ref();
        let evicted = image.and_then(|image| image.partition(partition.id).evicted_times);
        // `evicted` holds upper bounds on the times of all evicted batches. If the requested time is later, no evicted
        // batch can match, and `Found(None)` tells the caller to continue in the local segments.
        if evicted.is_some_and(|times| goal.is_later_than(times)) {
            return Lookup::Found(None);
        }

        let question =
            Question { partition: partition.id, start, end: partition.local_start_announced, goal };

        let searches = &self.searches;
        let answer = match searches.answers.get(&question) {
            Some((answer, _)) => *answer,
            None if searches.running.contains_key(&question) => return Lookup::Busy,
            None if searches.running.len() >= SEARCHES_MAX => return Lookup::Busy,
            None => {
                let Some(index) = self.index_for_read(cx) else {
                    return Lookup::Failed;
                };
                let requester = cx.common.requester.clone();
                let mut job =
                    charged_job(index.bucket().clone(), requester.clone(), question.search(index));
                let Some(result) = job.poll() else {
                    self.searches.running.insert(question, RunningSearch { requester, job });
                    return Lookup::Busy;
                };
                let now = cx.io.now.monotonic;
                result.map_err(|error| self.recent.record(question.failure(error), now)).ok()
            }
        };

        let Some(answer) = answer else { return Lookup::Failed };
        let steps = &cx.tail.housekeeping.clock_steps;
        let corrected = |(lsn, time)| corrected_time(steps, lsn, time, cx.io.now.wall.0);
        Lookup::Found(
            answer.map(|(offset, batch)| Located { offset, append_time: batch.map(corrected) }),
        )
    }
}

impl Searches {
    pub fn is_searching(&self) -> bool {
        !self.running.is_empty()
    }

    /// Drives the lookups and drops expired results. Returns whether a lookup has finished.
    pub(super) fn advance(&mut self, now: Monotonic, recent: &mut RecentFailure) -> bool {
        self.answers.retain(|_, (_, until)| now < *until);

        let count_before = self.running.len();
        self.running.retain(|question, search| {
            // The client has disconnected, so cancel its lookup. Any other client with the same query is told to retry,
            // and then starts its own lookup.
            if search.requester.has_left() {
                return false;
            }
            let answer = match search.job.poll() {
                None => return true,
                Some(Ok(answer)) => (Some(answer), now + ANSWER_LIFETIME),
                Some(Err(error)) => {
                    recent.record(question.failure(error), now);
                    (None, now + FAILURE_LIFETIME)
                }
            };
            self.answers.insert(*question, answer);
            false
        });
        self.running.len() < count_before
    }
}

impl Question {
    fn failure(&self, error: BucketError) -> ReadFailure {
        ReadFailure { partition: self.partition, offset: self.start, error }
    }

    async fn search(self, index: Index) -> Result<Answer, BucketError> {
        match self.goal {
            Goal::AppendTime { time, from } => self.find_append_time(&index, time, from).await,
            Goal::Timestamp { time, wants_highest } => {
                let found = match wants_highest {
                    true => self.skip_to_highest(&index, time).await?,
                    false => self.skip_to_timestamp(&index, time).await?,
                };
                Ok(found.map(|offset| (offset, None)))
            }
        }
    }

    async fn find_append_time(
        &self,
        index: &Index,
        time: i64,
        from: Lsn,
    ) -> Result<Answer, BucketError> {
        let is_late = |times: Times| times.append_time.0 >= time;
        let mut start = self.start;

        while start < self.end
            && let Some(found) = index.find(self.partition, start, is_late).await?
        {
            let (extent, pack) = found.first();
            // Skip a pack whose entries are all below `from`. The clock has jumped back since they were written, so
            // those entries are older than their append times suggest. Also skip a pack whose loss an operator has
            // accepted.
            if pack.end_lsn > from && !index.bucket().is_given_up(pack.object) {
                let bytes =
                    pack.read(index.bucket(), index.folder(), self.partition, extent).await?;
                let batch = entries(&bytes).map(|(header, _)| header).find(|header| {
                    header.next_offset() > start && header.append_time >= time && header.lsn >= from
                });
                if let Some(header) = batch {
                    let offset = header.base_offset.max(start);
                    return Ok(Some((offset, Some((header.lsn, header.append_time)))));
                }
            }
            start = extent.next;
        }
        Ok(None)
    }

    /// The beginning of the first extent that may have a record with this timestamp or a later one.
    async fn skip_to_timestamp(
        &self,
        index: &Index,
        time: i64,
    ) -> Result<Option<Offset>, BucketError> {
        let found =
            index.find(self.partition, self.start, |times| times.timestamp.0 >= time).await?;
        let offset = found.map(|found| found.first().0.first.max(self.start));
        Ok(offset.filter(|offset| *offset < self.end))
    }

    /// Like `skip_to_timestamp`, but for a lookup of the highest timestamp. It skips further if the catalogs prove that
    /// a later record has a higher timestamp.
    async fn skip_to_highest(
        &self,
        index: &Index,
        time: i64,
    ) -> Result<Option<Offset>, BucketError> {
        // The partition's highest timestamp in the bucket may belong to an expired record. In that case, fall back to
        // the last extent's highest timestamp, which is a lower bound on the result.
        let of_all = index.latest(self.partition).await?;
        let last = index.find(self.partition, Offset(self.end.0 - 1), |_| true).await?;
        let of_last = last.map(|found| found.first().0.latest);

        // Try the higher bound first. An extent that begins below `start` proves nothing, since its highest timestamp
        // may belong to a record before `start`.
        for Times { timestamp, .. } in [of_all, of_last].into_iter().flatten() {
            let is_late = |times: Times| times.timestamp.0 >= timestamp.0.max(time);
            let found = index.find(self.partition, self.start, is_late).await?;
            let first = found.map(|found| found.first().0.first);
            if let Some(first) = first.filter(|first| *first >= self.start) {
                return Ok(Some(first));
            }
        }
        self.skip_to_timestamp(index, time).await
    }
}
