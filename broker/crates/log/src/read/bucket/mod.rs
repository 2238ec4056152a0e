//! Reads below a partition's local start offset, where the records exist only in the bucket. `read_ahead` loads batches, and
//! `search` does lookups by time. The objects themselves are defined in the `remote-log` crate.

mod read_ahead;
mod search;

use std::future::poll_fn;

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_remote_log::cut::Alarm;
use corelog_remote_log::{Bucket, Index, Job};
use read_ahead::ReadAheadCache;
use search::Searches;

use super::ReadContext;
use crate::state::tail::Tail;
use crate::step::{Common, LogConfig, LogEvent, Requester};

/// How long a read failure continues to be reported, and how long an unused index stays cached.
const READ_MEMORY: Nanos = Nanos::from_secs(60);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReadFailure {
    pub partition: PartitionId,
    pub offset: Offset,
    pub error: BucketError,
}

/// The latest failed read or lookup, for the health report and for the controller.
#[derive(Debug, Default)]
struct RecentFailure {
    failure: Option<(ReadFailure, Monotonic)>,
    /// An alarm for the controller about a missing or damaged object, with the time of the read. It is raised only
    /// after two consecutive failures of the same kind, and never if the bucket is merely unavailable.
    alarm: Option<(Alarm, Monotonic)>,
}

impl RecentFailure {
    fn record(&mut self, failure: ReadFailure, now: Monotonic) {
        // If this failure raises no alarm, any previous alarm is cleared.
        let is_repeated = self
            .failure
            .as_ref()
            .is_some_and(|(before, _)| before.error.kind == failure.error.kind);
        self.alarm = Alarm::of(&failure.error).filter(|_| is_repeated).map(|alarm| (alarm, now));
        self.failure = Some((failure, now));
    }

    fn expire(&mut self, now: Monotonic) {
        if self.failure.as_ref().is_some_and(|(_, failed_at)| now >= *failed_at + READ_MEMORY) {
            *self = Self::default();
        }
    }
}

/// The reads and lookups that wait for the bucket, and their results.
#[derive(Debug, Default)]
pub struct BucketReads {
    read_ahead: ReadAheadCache,
    searches: Searches,
    /// The index used by the last read, with the time of that read. The index holds the cached tables and pages.
    index: Option<(Index, Monotonic)>,
    recent: RecentFailure,
}

impl BucketReads {
    /// The next time at which [`Self::advance`] has work to do, if no other event occurs.
    pub fn deadline(&self) -> Option<Monotonic> {
        self.read_ahead.deadline()
    }

    /// Returns the latest failed read, if it failed within the last minute and not before `time`.
    pub fn failure_since(&self, time: Monotonic) -> Option<&ReadFailure> {
        self.recent.failure.as_ref().and_then(|(failure, at)| (*at >= time).then_some(failure))
    }

    pub fn alarm(&self) -> Option<(Alarm, Monotonic)> {
        self.recent.alarm
    }

    pub fn advance(&mut self, common: &mut Common, now: Monotonic, is_closing: bool) {
        let Self { read_ahead, searches, index, recent } = self;

        read_ahead.advance(now, &mut common.events, recent);
        let mut has_ended = searches.advance(now, recent);
        if is_closing {
            read_ahead.clear(&mut common.events);
            has_ended |= std::mem::take(searches).is_searching();
        }
        if has_ended {
            common.events.push_back(LogEvent::ReadRoom);
        }

        index.take_if(|(_, used_at)| now >= *used_at + READ_MEMORY);
        recent.expire(now);
    }

    /// Returns the remote log index for the latest root, or `None` if the log has no bucket.
    pub fn index(&mut self, config: &LogConfig, tail: &Tail, now: Monotonic) -> Option<Index> {
        let bucket = config.bucket.as_ref()?.bucket.clone();
        let image = tail.housekeeping.tier.as_ref()?;
        let (folder, root) = (image.folder(config.lane), image.root?);

        let index = match &self.index {
            Some((earlier, _)) => earlier.with_root(bucket, folder, root),
            None => Index::new(bucket, folder, root, config.read_bytes_max / 2),
        };
        self.index = Some((index.clone(), now));
        Some(index)
    }

    /// Like [`Self::index`], but returns `None` if the log is closing.
    fn index_for_read(&mut self, cx: &ReadContext<'_, '_>) -> Option<Index> {
        if cx.is_closing {
            return None;
        }
        self.index(&cx.common.config, cx.tail, cx.io.now.monotonic)
    }
}

/// Creates a job whose bucket reads, including catalog reads, are charged to `requester`.
fn charged_job<T>(
    bucket: Bucket,
    requester: Requester,
    work: impl Future<Output = T> + 'static,
) -> Job<T> {
    let mut work = Box::pin(work);
    Job::new(poll_fn(move |context| {
        let bytes_before = bucket.wanted_bytes();
        let result = work.as_mut().poll(context);
        requester.charge(bucket.wanted_bytes() - bytes_before);
        result
    }))
}
