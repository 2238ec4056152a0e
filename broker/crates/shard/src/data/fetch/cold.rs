//! Handles the cold partitions of a fetch, whose next batch is only on disk or only in the bucket.
//!
//! A pass takes the batches that the logs have already loaded, and never waits for one. At the end of the pass, each
//! log receives all of its cold partitions together and starts loads for them. A fetch that already has records is
//! answered while the loads run, and the next fetch finds the loaded batches. A fetch without records becomes a long
//! poll, which wakes up when a load finishes or a new record arrives.

use corelog_api::{FetchDialect, SubFetchKind};
use corelog_base::io::jobs::JobId;
use corelog_connections::Connections;
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_log::{ColdFetch, ColdPartition, ColdSource, LoadId, Read, Requester};
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::{FetchHandler, FetchJob, PassEnd, READ_BYTES_MIN};

/// After this many attempts, a fetch issues its own disk read. A fetch reaches this limit only when memory is very
/// short.
const ATTEMPTS_MAX: u8 = 3;

/// The state of a fetch's cold reads.
#[derive(Debug, Default)]
pub(super) struct ColdReads {
    /// Whether a pass has encountered a cold partition.
    is_behind: bool,
    /// The loads that wake the fetch.
    awaited: Vec<AwaitedLoad>,
    /// Number of passes that expected to find loaded batches.
    attempts: u8,
    /// Whether the fetch skips waiting for loads, because another part of its request has records or the shard needs
    /// the fetch's memory.
    is_hurried: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AwaitedLoad {
    lane: LaneIndex,
    load: LoadId,
}

/// The cold partitions of a fetch that share a lane and a source.
struct ColdLane {
    lane: LaneIndex,
    source: ColdSource,
    partitions: Vec<ColdPartition>,
}

impl ColdReads {
    pub fn hurry(&mut self) {
        self.is_hurried = true;
    }

    /// Returns whether the fetch should run again now.
    pub fn on_loaded(&mut self, lane: LaneIndex, load: LoadId) -> bool {
        self.awaited.retain(|awaited| *awaited != AwaitedLoad { lane, load });

        // Disk loads finish at about the same time, so wait until one pass can serve them all.
        if self.awaits_disk() {
            return false;
        }
        if load.source == ColdSource::Disk {
            self.attempts = self.attempts.saturating_add(1);
        }
        true
    }

    /// Detaches this fetch from its loads. The loads continue, but no longer wake the fetch.
    #[inline]
    pub fn leave_loads(&mut self, lanes: &mut Lanes, fetch: JobId) {
        while let Some(AwaitedLoad { lane, load }) = self.awaited.pop() {
            lanes[lane].leave_load(load, ReadOwner::Fetch(fetch));
        }
    }

    fn awaits_disk(&self) -> bool {
        self.awaited.iter().any(|awaited| awaited.load.source == ColdSource::Disk)
    }
}

impl FetchJob {
    /// Reads the current partition. Returns `None` if it is cold and its batches are not loaded yet.
    pub(super) fn read(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lane: &mut Lane,
        partition: (PartitionId, u32),
        offset: Offset,
        bytes_max: u32,
    ) -> Option<Read> {
        let log = lane.log_mut();
        let Some(source) = log.cold_source(partition, offset) else {
            return Some(log.read(&mut cx.io(), partition, offset, bytes_max, &mut self.pieces));
        };
        self.cold.is_behind = true;

        let (id, _) = partition;
        let loaded = log.read_loaded(&mut cx.io(), source, id, offset, bytes_max, &mut self.pieces);
        if let (ColdSource::Bucket, Some(Read::Ready { bytes })) = (source, loaded) {
            // One load may serve several accounts, so each account is charged only when its own fetch takes the loaded
            // bytes.
            cx.work.add(cost::bucket_read(bytes.into()));
        }

        // A dedicated read needs neither the index nor space in the read-ahead cache, and only a dedicated read reports
        // damage.
        let needs_own_read = loaded.is_none()
            && source == ColdSource::Disk
            && self.dialect.sub_fetch() == SubFetchKind::First
            && (log.take_miss(id, offset) || self.cold.attempts >= ATTEMPTS_MAX);
        if needs_own_read {
            let requester = connections.metering().continue_read(cx, self.caller, None);
            let read = |lane: &mut Lane| {
                lane.log_mut().read(&mut cx.io(), partition, offset, bytes_max, &mut self.pieces)
            };
            return Some(lane.read_for(requester, read));
        }
        loaded
    }

    /// Whether the fetch should reply after a complete pass, regardless of what its loads may still deliver.
    fn has_answer(&self, cx: &Cx<'_>, cold_lanes: &[ColdLane]) -> bool {
        // A client with cold records is behind, so it does not wait for `bytes_min`.
        let mut partitions = cold_lanes.iter().flat_map(|cold| &cold.partitions);
        let takes_any_records = self.is_due(cx) || partitions.any(|cold| cold.found_bytes > 0);
        let bytes_min = if takes_any_records { 1 } else { self.fetch.bytes_min as usize };

        self.bytes >= bytes_min
            || self.has_error
            || self.is_full
            || self.reserve_bytes.is_some()
            || self.cold.is_hurried
            || self.dialect.sub_fetch() != SubFetchKind::First
    }

    /// Whether the fetch waits for the bucket even though its reply is due.
    ///
    /// Without this wait, a polling native client would ask over and over until the load has finished. Such a client
    /// waits only if all partitions in its fetch are cold. A Kafka client never waits, because its session may have
    /// partitions that this fetch does not name (I29).
    fn polls_only_the_bucket(&self, cold_lanes: &[ColdLane]) -> bool {
        let is_polling = self.fetch.wait_max_ms == 0 || self.fetch.bytes_min == 0;
        is_polling
            && self.dialect == FetchDialect::Native
            && partition_count(cold_lanes) == self.fetch.partitions.len()
    }
}

impl FetchHandler<'_> {
    /// Starts the loads for a complete pass, and decides how the pass ends. Returns `None` if the fetch has no cold
    /// partition.
    #[inline]
    pub(super) fn end_cold_pass(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<PassEnd> {
        let job = self.fetches.jobs.get(id)?;
        let may_be_cold = job.cold.is_behind || job.dialect.sub_fetch() == SubFetchKind::Ahead;
        if may_be_cold && !self.lifecycle.is_stopping() { self.await_loads(cx, id) } else { None }
    }

    fn await_loads(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<PassEnd> {
        let cold_lanes = self.cold_lanes(self.fetches.jobs.get(id)?);
        if cold_lanes.is_empty() {
            return None;
        }

        let job = self.fetches.jobs.get_mut(id)?;
        let admitted = self.connections.metering().admit_read(cx, job.caller, None);
        let loads = start_loads(cx, self.lanes, job, &cold_lanes, admitted.as_ref().ok());
        if job.has_answer(cx, &cold_lanes) {
            return Some(PassEnd::Answer);
        }

        // If the client has exceeded its read quota, the fetch becomes a long poll that lasts at most until the
        // throttling ends. If the client is then back within its quota, the fetch's last pass starts the loads.
        if let Err(paid_at) = admitted {
            job.deadline = job.deadline.min(paid_at);
            return Some(if job.is_due(cx) { PassEnd::Answer } else { PassEnd::Wait });
        }

        // A load may have finished immediately, or between two slices of the pass.
        if loads.is_empty() {
            job.cold.attempts = job.cold.attempts.saturating_add(1);
            return (job.cold.attempts <= ATTEMPTS_MAX).then_some(PassEnd::Repeat);
        }

        // The deadline limits the wait for new records and for the bucket. As in Kafka, the deadline does not apply to
        // a disk read.
        job.cold.awaited = loads;
        if job.cold.awaits_disk() {
            let bytes = (job.fetch.bytes_max as usize).min(cx.room_for(&job.loan) / 4);
            job.reserve_for_read(cx, bytes);
        } else if job.is_due(cx) && !job.polls_only_the_bucket(&cold_lanes) {
            return Some(PassEnd::Answer);
        }

        for awaited in &job.cold.awaited {
            self.lanes[awaited.lane].await_load(awaited.load, ReadOwner::Fetch(id));
        }
        Some(PassEnd::Wait)
    }

    /// Lists the cold partitions of a complete pass, including those that no longer fit into the reply.
    fn cold_lanes(&self, job: &FetchJob) -> Vec<ColdLane> {
        let mut cold_lanes = Vec::<ColdLane>::new();
        for (wanted, found) in job.fetch.partitions.iter().zip(&job.found) {
            let end = if job.fetch.read_committed { found.stable_end } else { found.committed_end };
            if found.error.is_some() || wanted.offset >= end {
                continue;
            }
            let Some(local) = self.partitions.get(wanted.partition) else { continue };
            let lane = local.lane();
            let partition = (wanted.partition, local.log_index());
            let Some(source) = self.lanes[lane].log().cold_source(partition, wanted.offset) else {
                continue;
            };

            let cold = ColdPartition {
                partition: wanted.partition,
                offset: wanted.offset,
                bytes_max: wanted.bytes_max.clamp(1, job.fetch.bytes_max),
                found_bytes: found.bytes,
            };
            match cold_lanes.iter_mut().find(|known| known.lane == lane && known.source == source) {
                Some(known) => known.partitions.push(cold),
                None => cold_lanes.push(ColdLane { lane, source, partitions: vec![cold] }),
            }
        }
        cold_lanes
    }
}

/// Reports the fetch's progress to each log. Returns the loads that will deliver the fetch's next batches.
///
/// If there is no `requester`, the client has exceeded its read quota, so no load is started.
fn start_loads(
    cx: &mut Cx<'_>,
    lanes: &mut Lanes,
    job: &FetchJob,
    cold_lanes: &[ColdLane],
    requester: Option<&Requester>,
) -> Vec<AwaitedLoad> {
    let sub_fetch = job.dialect.sub_fetch();
    let reply_bytes = job.fetch.bytes_max as usize;
    let partitions = cold_lanes.iter().flat_map(|cold| &cold.partitions);
    lanes.on_cold_fetch(cx, partitions.map(|cold| cold.found_bytes as usize).sum());

    // Use only half of the account's free memory, because a load also needs memory for its blocks.
    let may_load = job.reserve_bytes.is_none() && requester.is_some();
    let account_room = if may_load { cx.room_for(&job.loan) / 2 } else { 0 };
    let mut room = if sub_fetch == SubFetchKind::First { account_room } else { 0 };

    // A fetch that is answered now does not pay for the load's memory, so the load must not evict other data from the cache.
    if job.has_answer(cx, cold_lanes) {
        room = room.min(lanes.read_ahead_room(cx).max(READ_BYTES_MIN));
    }

    // A native client's next fetch can be predicted from its current one, so the logs can read ahead. That does not
    // work for the sub-fetches of a Kafka fetch, so the last sub-fetch describes the next fetch explicitly.
    let mut ahead_room = 0;
    if job.dialect == FetchDialect::Native || sub_fetch == SubFetchKind::Ahead {
        for cold in cold_lanes {
            lanes.make_room_for_read_ahead(cx, cold.source);
        }
        ahead_room = lanes.read_ahead_room(cx).min(account_room);
    }

    let count = partition_count(cold_lanes);
    let mut loads = Vec::new();
    for &ColdLane { lane, source, ref partitions } in cold_lanes {
        let share_of = |bytes: usize| (bytes * partitions.len()).div_ceil(count);
        let fetch = ColdFetch {
            partitions,
            bytes_max: share_of(reply_bytes),
            room: share_of(room),
            ahead_room: share_of(ahead_room),
            is_sequential: sub_fetch == SubFetchKind::Ahead && requester.is_some(),
        };
        let started = lanes[lane].read_for(requester.cloned().unwrap_or_default(), |lane| {
            lane.log_mut().load(&mut cx.io(), source, &fetch)
        });
        loads.extend(started.into_iter().map(|load| AwaitedLoad { lane, load }));
    }
    loads
}

fn partition_count(cold_lanes: &[ColdLane]) -> usize {
    cold_lanes.iter().map(|cold| cold.partitions.len()).sum()
}
