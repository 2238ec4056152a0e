//! Retention below the local starts. `retention.rs` sees only segments, so the leader also searches the catalogs, from
//! time to time. Both only ask for log starts, and each counts its own bytes, so no byte counts twice.

use corelog_base::io::bucket::BucketError;
use corelog_base::io::time::Monotonic;
use corelog_history::{Expiring, Job, find_log_starts};
use corelog_protocol::ids::{Offset, PartitionId};

use crate::Log;
use crate::state::clock::corrected_time_max;
use crate::state::partitions::Partition;
use crate::step::Io;

type FoundStarts = Result<Vec<(PartitionId, Offset)>, BucketError>;

#[derive(Debug, Default)]
pub struct Expiry {
    search: Option<Job<FoundStarts>>,
    due_at: Monotonic,
}

impl Log {
    pub(super) fn advance_bucket_expiry(&mut self, io: &Io<'_>) {
        if self.leadership().is_none() {
            self.tier.expiry = Expiry::default();
            return;
        }
        if self.tier.expiry.search.is_none() && io.now.monotonic >= self.tier.expiry.due_at {
            self.begin_bucket_expiry(io);
        }

        let Some(result) = self.tier.expiry.search.as_mut().and_then(Job::poll) else { return };
        self.tier.expiry.search = None;
        let starts = match result {
            Ok(starts) => starts,
            Err(error) => {
                let lane = self.common.config.lane.0;
                return tracing::warn!(lane, "retention in the bucket is postponed: {error}");
            }
        };

        for (id, start) in starts {
            self.delete_before_at_next_tick(id, start);
        }
    }

    fn begin_bucket_expiry(&mut self, io: &Io<'_>) {
        let Some(access) = &self.common.config.bucket else { return };
        self.tier.expiry.due_at = io.now.monotonic + access.upkeep_every;

        // After a jump of the clock, ages are right only once the jump is recorded.
        let now = self.tail.clock.read(io.now, self.tail.append_time);
        let partitions: Vec<Expiring> = self.partitions.list.iter().filter_map(expiring).collect();
        if partitions.is_empty() {
            return;
        }
        let Some(index) =
            self.bucket_reads.index(&self.common.config, &self.tail, io.now.monotonic)
        else {
            return;
        };

        let steps = self.tail.upkeep.clock_steps.clone();
        self.tier.expiry.search = Some(Job::new(async move {
            let is_older = |lsns, append_time, age_ms| {
                corrected_time_max(&steps, lsns, append_time, now)
                    < now.saturating_sub_unsigned(age_ms)
            };
            let starts = find_log_starts(&index, &partitions, &is_older).await?;
            Ok(partitions.iter().map(|expiring| expiring.partition).zip(starts).collect())
        }));
    }

    /// Cancels a search, which has used the former retention of a partition. A longer one must hold at once.
    pub(crate) fn on_retention_changed(&mut self) {
        if self.tier.expiry.search.is_some() {
            self.tier.expiry = Expiry::default();
        }
    }
}

/// `None` if the partition has no retention, or no live records below its local start.
fn expiring(partition: &Partition) -> Option<Expiring> {
    let retention = partition.retention.filter(|_| partition.has_evicted())?;

    let log_start = partition.log_start;
    let age_ms = retention.age_ms;
    let bytes = retention.bytes;
    age_ms.or(bytes).map(|_| Expiring { partition: partition.id, log_start, age_ms, bytes })
}
