//! The *cold* partitions of a fetch: those whose next batch is only on the disk.
//!
//! A pass takes the batches that the logs have prefetched, and waits for none. At its end each log gets all its cold
//! partitions at once, and reads them together. A fetch with records of live partitions is answered meanwhile, and its
//! successor finds the cold batches. Any other fetch waits for the disk, and makes a new pass.

use corelog_base::io::jobs::JobId;
use corelog_log::{ColdFetch, ColdPartition, Log, Prefetch, Read};
use corelog_protocol::ids::{Offset, PartitionId};

use super::bucket::BucketReads;
use super::{FetchHandler, FetchJob, FetchWait};
use crate::lanes::lane::ReadOwner;
use crate::{Cx, LaneIndex};

/// Passes in which a fetch starts reads and waits for them. More are needed only if their batches were dropped again.
const ROUNDS_MAX: u8 = 2;

/// The state of a fetch's cold reads.
#[derive(Debug, Default)]
pub(super) struct ColdReads {
    way: Way,
    /// Bytes that this pass has taken from prefetched batches.
    prefetched_bytes: usize,
    /// Passes that have started reads.
    rounds: u8,
    /// The fetch is a part of a request, and the part on another shard has found records.
    has_records_elsewhere: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum Way {
    /// The fetch has met no cold partition.
    #[default]
    Live,
    Prefetched,
    /// Prefetching has brought nothing, for lack of memory. The fetch reads one partition after another.
    OneByOne,
}

/// The cold partitions of a fetch in one lane.
struct ColdLane {
    lane: LaneIndex,
    partitions: Vec<ColdPartition>,
}

impl ColdReads {
    pub fn on_records_elsewhere(&mut self) {
        self.has_records_elsewhere = true;
    }

    pub fn has_records_elsewhere(&self) -> bool {
        self.has_records_elsewhere
    }

    /// True if the end of a read may bring the fetch batches.
    pub fn is_prefetching(&self) -> bool {
        self.way == Way::Prefetched
    }
}

impl FetchJob {
    /// Reads the current partition. A cold one that is not prefetched yet has no records in this pass.
    pub(super) fn read(
        &mut self,
        cx: &mut Cx<'_>,
        log: &mut Log,
        partition: (PartitionId, u32),
        offset: Offset,
        bytes_max: u32,
    ) -> Read {
        let io = &mut cx.io();
        if self.cold.way != Way::OneByOne
            && let Some(bytes) =
                log.read_prefetched(io, partition, offset, bytes_max, &mut self.pieces)
        {
            self.cold.way = Way::Prefetched;
            self.cold.prefetched_bytes += bytes as usize;
            return if bytes > 0 { Read::Ready { bytes } } else { Read::AtEnd };
        }
        log.read(io, partition, offset, bytes_max, &mut self.pieces)
    }

    /// Counts the batches of a read against the budget before they arrive.
    pub(super) fn reserve_for_read(&mut self, cx: &mut Cx<'_>, bytes: usize) {
        self.read_bytes += bytes;
        self.loan.set(self.loan.bytes() + bytes);
        cx.hold(bytes);
    }

    /// Ends the reservation. The buffer pool counts the batches from now on.
    pub(super) fn end_reservation(&mut self, cx: &mut Cx<'_>) {
        let bytes = std::mem::take(&mut self.read_bytes);
        self.loan.set(self.loan.bytes() - bytes);
        cx.release(bytes);
    }

    /// A waiting fetch holds no records, which would pin their buffers. The next pass takes them again.
    fn drop_records(&mut self, cx: &mut Cx<'_>) {
        for piece in self.pieces.drain(..) {
            cx.memory.release(piece.slot);
        }
        self.bytes = 0;
        self.range_bytes = 0;
    }

    pub(super) fn drop_pass(&mut self, cx: &mut Cx<'_>) {
        self.bucket = BucketReads::default();
        self.drop_records(cx);
        self.leave_waiter_lists();
        self.found.clear();
        self.has_error = false;
        self.is_full = false;
    }
}

impl FetchHandler<'_> {
    /// Starts the reads for the cold partitions of a complete pass. False if the pass is void, and will be made again.
    pub(super) fn read_cold_partitions(&mut self, cx: &mut Cx<'_>, id: JobId) -> bool {
        let Some(job) = self.fetches.jobs.get(id).filter(|job| job.cold.is_prefetching()) else {
            return true;
        };
        let cold_lanes = self.cold_lanes(job);
        let Some(job) = self.fetches.jobs.get_mut(id) else { return true };
        let prefetched_bytes = std::mem::take(&mut job.cold.prefetched_bytes);
        if cold_lanes.is_empty() || job.reserve_bytes.is_some() {
            return true;
        }

        // Each lane gets an equal share, so that the reply has room for all batches that are read.
        let reply_bytes = job.reply_bytes_max(cx).min(job.fetch.bytes_max as usize);
        let bytes_max = reply_bytes.div_ceil(cold_lanes.len()) as u32;
        let room = cx.room_for(&job.loan) / 2 / cold_lanes.len();

        let mut awaited = None;
        let mut has_started = false;
        let mut is_overdue = false;
        for ColdLane { lane, partitions } in &cold_lanes {
            let log = self.lanes[*lane].log_mut();
            let answer = log.prefetch(&mut cx.io(), &ColdFetch { partitions, bytes_max, room });
            let is_lane_overdue = partitions.iter().any(|cold| log.is_overdue(cold.partition));
            let is_worth_waiting = match answer {
                Prefetch::Idle => false,
                Prefetch::Started => job.cold.rounds < ROUNDS_MAX,
                Prefetch::Reading => job.bytes == 0 || job.cold.rounds < ROUNDS_MAX,
                Prefetch::Busy => job.bytes == 0 || is_lane_overdue,
            };
            awaited = awaited.or(is_worth_waiting.then_some(*lane));
            has_started |= answer == Prefetch::Started;
            is_overdue |= is_lane_overdue && partitions.iter().all(|cold| cold.found_bytes == 0);
        }
        job.cold.rounds = job.cold.rounds.saturating_add(has_started.into());

        let live_bytes = job.bytes.saturating_sub(prefetched_bytes);
        let has_live_records =
            live_bytes >= job.fetch.bytes_min.max(1) as usize || job.cold.has_records_elsewhere;
        let has_room = !job.is_full && 4 * job.bytes < 3 * reply_bytes;

        if has_room && !has_live_records || is_overdue {
            if let Some(lane) = awaited {
                self.lanes[lane].postpone_read(ReadOwner::Fetch(id));
                if has_started {
                    job.reserve_for_read(cx, reply_bytes.min(room / 2));
                }

                // As a long poll, the fetch also wakes for new records of its live partitions.
                let is_early = cx.now.monotonic < job.deadline && !job.is_forced;
                let may_poll = is_early
                    && has_room
                    && job.fetch.bytes_min > 0
                    && !has_live_records
                    && !job.has_error;
                if may_poll {
                    job.drop_records(cx);
                } else {
                    job.drop_pass(cx);
                    job.waiting = FetchWait::Disk(lane, None);
                }
                return may_poll;
            }
            if prefetched_bytes == 0 && !job.is_full {
                job.cold.way = Way::OneByOne;
                job.drop_pass(cx);
                self.fetches.ready.push_back(id);
                return false;
            }
        }

        // A client that reads from the disk is behind, so it does not wait for new records.
        job.is_forced = true;
        for ColdLane { lane, partitions } in &cold_lanes {
            self.lanes[*lane]
                .log_mut()
                .read_ahead(&mut cx.io(), &ColdFetch { partitions, bytes_max, room });
        }
        true
    }

    /// Lists the cold partitions of a complete pass, with those for which the reply had no more room.
    fn cold_lanes(&self, job: &FetchJob) -> Vec<ColdLane> {
        let mut cold_lanes = Vec::<ColdLane>::new();
        for (wanted, found) in job.fetch.partitions.iter().zip(&job.found) {
            let end = if job.fetch.read_committed { found.stable_end } else { found.committed_end };
            if found.error.is_some() || wanted.offset >= end {
                continue;
            }
            let Some(local) = self.partitions.get(wanted.partition) else { continue };
            let lane = local.lane();
            if !self.lanes[lane].log().is_cold((wanted.partition, local.log_index()), wanted.offset)
            {
                continue;
            }

            let cold = ColdPartition {
                partition: wanted.partition,
                offset: wanted.offset,
                bytes_max: wanted.bytes_max.clamp(1, job.fetch.bytes_max),
                found_bytes: found.bytes,
            };
            match cold_lanes.iter_mut().find(|known| known.lane == lane) {
                Some(known) => known.partitions.push(cold),
                None => cold_lanes.push(ColdLane { lane, partitions: vec![cold] }),
            }
        }
        cold_lanes
    }
}
