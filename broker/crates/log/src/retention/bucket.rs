//! Applies retention to the records that exist only in the bucket, below the local start offsets. The [`Retainer`] sees
//! only local segments, so the leader also searches the bucket's catalogs periodically. Both searches merely request
//! new log start offsets. Each search counts only the bytes in its own tier, so no byte is counted twice.

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::{Monotonic, Now};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_remote_log::{Expiring, Job, find_log_starts};

use super::Retainer;
use crate::read::BucketReads;
use crate::state::clock::corrected_time_max;
use crate::state::partitions::{Partition, Partitions};
use crate::state::tail::Tail;
use crate::step::{Common, LogConfig, Startup};

type FoundStarts = Result<Vec<(PartitionId, Offset)>, BucketError>;

#[derive(Debug, Default)]
pub struct BucketExpiry {
    search: Option<Job<FoundStarts>>,
    due_at: Monotonic,
}

impl BucketExpiry {
    /// Starts a search of the catalogs if one is due. Call this only on the leader.
    pub fn begin_if_due(
        &mut self,
        config: &LogConfig,
        now: Now,
        tail: &mut Tail,
        partitions: &Partitions,
        bucket_reads: &mut BucketReads,
    ) {
        let Some(access) = &config.bucket else { return };
        if self.search.is_some() || now.monotonic < self.due_at {
            return;
        }
        self.due_at = now.monotonic + access.housekeeping_every;

        // After the wall clock jumps, the lane's time differs from it until the jump is recorded. The earlier of the
        // two times is used, so that no record looks older than it is. If this broker's clock may be ahead of the other
        // brokers' clocks (`is_clock_confirmed`), nothing expires by age.
        let time = tail.read_clock(now).min(now.wall.0);
        let is_clock_confirmed = config.is_clock_confirmed;
        let partitions: Vec<Expiring> = partitions.list.iter().filter_map(expiring).collect();
        if partitions.is_empty() {
            return;
        }
        let Some(index) = bucket_reads.index(config, tail, now.monotonic) else { return };

        let steps = tail.housekeeping.clock_steps.clone();
        let startup = config.startup;
        self.search = Some(Job::new(async move {
            let is_older = |lsns, append_time, age_ms| {
                let age_ms = Startup::safe_age_ms(startup, age_ms, now.monotonic);
                is_clock_confirmed
                    && corrected_time_max(&steps, lsns, append_time, time)
                        < time.saturating_sub_unsigned(age_ms)
            };
            let starts = find_log_starts(&index, &partitions, &is_older).await?;
            Ok(partitions.iter().map(|expiring| expiring.partition).zip(starts).collect())
        }));
    }

    /// Continues the search. When it finishes, requests the log start offsets that it found.
    pub fn advance(
        &mut self,
        common: &mut Common,
        partitions: &Partitions,
        retention: &mut Retainer,
    ) {
        let Some(result) = self.search.as_mut().and_then(Job::poll) else { return };
        self.search = None;

        match result {
            Ok(starts) => {
                for (id, start) in starts {
                    retention.expire(common, partitions, id, start);
                }
            }
            Err(error) => {
                tracing::warn!(
                    lane = common.config.lane.0,
                    "retention in the bucket is postponed: {error}"
                )
            }
        }
    }

    /// Cancels any running search, because the search uses a partition's previous retention settings. A longer
    /// retention must take effect immediately.
    pub fn on_retention_changed(&mut self) {
        if self.search.is_some() {
            *self = Self::default();
        }
    }
}

/// Returns the input for the search in one partition. Returns `None` if the partition has no retention limit, or if
/// none of its live records are below its local start offset.
fn expiring(partition: &Partition) -> Option<Expiring> {
    let retention = partition.retention.filter(|_| partition.has_evicted())?;

    let log_start = partition.log_start;
    let age_ms = retention.age_ms;
    let bytes = retention.bytes;
    age_ms.or(bytes).map(|_| Expiring { partition: partition.id, log_start, age_ms, bytes })
}
