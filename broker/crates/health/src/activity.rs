//! The part of a report that no health check depends on. Every broker uses this part to build the cluster's time series
//! for the console.

use corelog_base::codec::fields;
use corelog_base::limits::SHARDS_MAX;
use corelog_protocol::ids::TopicId;
use corelog_protocol::message::{SLOW_REQUESTS_MAX, SlowRequest};

/// The most groups that a report lists. The same limit applies to queues.
pub const BACKLOGS_MAX: usize = 100;
/// The upper bound of the first bucket in the produce latency histogram. Each subsequent bound is twice the previous
/// one.
pub const FIRST_BOUND_US: u64 = 8;
/// The number of bucket bounds. The last bound is 4.2 s, and one additional bucket has no upper bound.
pub const BOUNDS: usize = 20;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Activity {
    /// The broker's software version.
    pub version: Box<str>,
    /// The totals of each shard, in shard order.
    pub shards: Vec<ShardTotals>,
    /// Each shard's slowest produce request of the last two seconds, slowest first.
    pub slowest: Vec<SlowRequest>,
    pub backlogs: Backlogs,
}

/// Cumulative counts since the shard started. A reader subtracts two samples, so nothing is lost if the reader misses a
/// report.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ShardTotals {
    pub busy_us: u64,
    /// The total time over which `busy_us` was measured.
    pub sampled_us: u64,
    pub records_in: u64,
    pub bytes_in: u64,
    pub bytes_out: u64,
    /// A histogram of the time that acknowledged produce requests spent in the broker. See [`BOUNDS`].
    pub produce_buckets: Vec<u64>,
}

/// The groups that a broker coordinates, and the queues whose first partition that broker leads. The groups and queues
/// that are furthest behind come first.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Backlogs {
    pub groups: Vec<(Box<str>, Backlog)>,
    /// Each backlog with the queue's topic and name.
    pub queues: Vec<((TopicId, Box<str>), Backlog)>,
}

/// The lag of a group, or the due jobs of a queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Backlog {
    pub records: u64,
    /// How long the oldest record in the backlog has been waiting.
    pub seconds: u64,
}

impl Activity {
    pub(crate) fn truncate(&mut self) {
        self.shards.truncate(usize::from(SHARDS_MAX));
        self.slowest.truncate(SLOW_REQUESTS_MAX);
        self.backlogs.groups.truncate(BACKLOGS_MAX);
        self.backlogs.queues.truncate(BACKLOGS_MAX);
    }

    pub(crate) fn is_bounded(&self) -> bool {
        self.shards.len() <= usize::from(SHARDS_MAX)
            && self.shards.iter().all(|shard| shard.produce_buckets.len() <= BOUNDS + 1)
            && self.slowest.len() <= SLOW_REQUESTS_MAX
            && self.backlogs.groups.len() <= BACKLOGS_MAX
            && self.backlogs.queues.len() <= BACKLOGS_MAX
    }
}

fields!(Activity { version, shards, slowest, backlogs });
fields!(ShardTotals { busy_us, sampled_us, records_in, bytes_in, bytes_out, produce_buckets });
fields!(Backlogs { groups, queues });
fields!(Backlog { records, seconds });
