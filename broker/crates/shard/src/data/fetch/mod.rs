//! Fetch requests: return stored entries from the log without copying them.
//!
//! A fetch makes a pass over its partitions and reads each from its log. `cold.rs` handles those whose batches must be
//! loaded from the disk or the bucket. In the rare case that a partition needs a dedicated read, the pass resumes after
//! that read. If a pass covers thousands of partitions, `slices.rs` splits it across several turns.
//!
//! If the pass found less than `bytes_min`, the fetch becomes a long poll: it joins each partition's waiter list, and
//! costs nothing until a partition grows, a load delivers batches, or the deadline passes.
//!
//! ```text
//!       start ─▶ run_fetch ─▶ end_pass ─▶ finish_fetch
//!                  ▲  │ own read │ too little
//!                  │  ▼          ▼
//!              on_fetch_read   wake_waiters / on_loaded / force_complete_fetch ─▶ run_fetch
//! ```

mod admission;
mod cold;
mod committed;
mod damage;
mod slices;
mod sparse;
mod waking;

use std::collections::BTreeSet;
use std::ops::Range;

use corelog_api::{Caller, Callers, FetchDialect, Reply};
use corelog_base::account::Charge;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::FETCHES_MAX;
use corelog_connections::Connections;
use corelog_connections::route::{CallerIndex, unknown_partition};
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner, ReadRole};
use corelog_lanes::partitions::{Partitions, Waiter};
use corelog_log::{PartitionBounds, Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{Fetch, FetchPartition, FetchedPartition};
use corelog_step::lifecycle::Lifecycle;
use corelog_step::loan::{Loan, Permits};
use corelog_step::turns::{Demand, Turn, Turns};
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::kafka_readers::KafkaReaders;

/// Minimum size of a disk read, in bytes.
const READ_BYTES_MIN: usize = 256 << 10;

/// Upper bounds for the control part of a reply, in bytes. The first applies to each partition, and the second to the
/// rest of the control part.
const CONTROL_BYTES_PER_PARTITION: usize = 64;
const CONTROL_BYTES: usize = 256;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FetchWait {
    /// The fetch is not waiting, and runs in this step or the next turn.
    No,
    /// Waiting for a dedicated read. `None` means that the log had too many reads in flight, so the read must be
    /// retried.
    Disk(LaneIndex, Option<ReadId>),
    /// Waiting for new or loaded records (a long poll).
    Records,
}

/// The decision at the end of a pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PassEnd {
    Answer,
    Wait,
    Repeat,
}

#[derive(Debug)]
struct FetchJob {
    caller: Caller,
    fetch: Fetch,
    dialect: FetchDialect,
    deadline: Monotonic,
    waiting: FetchWait,
    /// Number of the current long poll. Waiter lists may still name an earlier long poll, which is then ignored.
    wait_number: u32,
    /// The current long poll is on the waiter lists of this many partitions, counted from the start of the request.
    awaited_count: usize,
    /// Role in which the current partition is read.
    read_role: ReadRole,
    /// Results of this pass, in the order of the request. The length is the index of the current partition.
    found: Vec<FetchedPartition>,
    /// Bytes that the aborted ranges in `found` occupy in a native reply.
    range_bytes: usize,
    pieces: Vec<Piece>,
    bytes: usize,
    has_error: bool,
    /// Set when an entry did not fit into the reply. The remaining partitions are skipped, because reading them could
    /// be wasted work.
    is_full: bool,
    /// Set if the pass has waited for the disk, in which case the partitions that it read earlier may have grown.
    is_stale: bool,
    /// Bytes that must be committed before the fetch runs again.
    missing_bytes: u64,
    is_forced: bool,
    loan: Loan,
    _permit: Charge,
    /// Limit on the record bytes in the reply. Set only while the client is down to its memory reserve.
    reserve_bytes: Option<usize>,
    /// Upper bound on the size of the read in flight, in bytes. These bytes are included in the loan.
    read_bytes: usize,
    cold: cold::ColdReads,
}

/// Fetches in flight on this shard.
#[derive(Debug, Default)]
pub(crate) struct Fetches {
    jobs: Jobs<FetchJob>,
    /// Fetches to run in this step or the next.
    ready: Turns<JobId>,
    by_caller: CallerIndex,
    permits: Permits<FETCHES_MAX>,
    /// Long polls by deadline.
    deadlines: BTreeSet<(Monotonic, JobId)>,
    pub kafka_readers: KafkaReaders,
}

impl FetchJob {
    fn reply_bytes_max(&self, cx: &Cx<'_>) -> usize {
        self.dialect.reply_bytes_max(&self.fetch, cx.config.frame_bytes_max)
    }

    /// Whether the fetch has stopped waiting for further commits.
    fn is_due(&self, cx: &Cx<'_>) -> bool {
        self.is_forced || self.deadline <= cx.now.monotonic
    }

    /// Whether this lane's leader redirects the reader to a follower in the reader's rack. Only a follower that has
    /// kept up for a while is chosen, because the reader must come back to the leader if the follower refuses it.
    fn has_closer_follower(&self, cx: &Cx<'_>, lane: &Lane, partition: PartitionId) -> bool {
        let FetchDialect::Kafka { rack: Some(rack), .. } = &self.dialect else { return false };
        let follower = cx.view.follower_node_in_rack(partition, rack);
        lane.leader()
            .zip(follower)
            .is_some_and(|(leader, node)| leader.is_ready_to_lead(node.broker))
    }

    fn is_in_wait(&self, wait: u32) -> bool {
        self.awaited_count > 0 && self.wait_number == wait
    }

    /// Invalidates this fetch's entries in the waiter lists. They are removed later.
    fn leave_waiter_lists(&mut self) {
        self.wait_number = self.wait_number.wrapping_add(1);
        self.awaited_count = 0;
        self.missing_bytes = self.fetch.bytes_min.max(1).into();
    }
}

/// The error code to send to a reader. If only the leader can know the real state, a follower responds with
/// `NotLeader`.
fn code_for(role: ReadRole, code: ErrorCode) -> ErrorCode {
    match role {
        ReadRole::Leader => code,
        ReadRole::Follower => ErrorCode::NotLeader,
    }
}

/// The decision about the current partition of a fetch.
enum ReadPlan {
    /// Report these bounds or this error, and read nothing.
    Skip(Result<PartitionBounds, ErrorCode>),
    /// Report these bounds, and that a follower is closer to the reader.
    Redirect(PartitionBounds),
    Read(PlannedRead),
}

struct PlannedRead {
    lane: LaneIndex,
    /// Index of the partition in the log's own table.
    log_index: u32,
    bounds: PartitionBounds,
    bytes_max: u32,
    /// Upper bound on the memory that a disk read uses.
    buffer_bytes: usize,
}

enum ReadStep {
    /// The partition has its result, and the pass continues.
    Done,
    /// The pass continues when the disk read completes.
    Waiting,
    Damaged(DamagedRead),
}

/// A read that hit a corrupt entry. The caller decides whether another replica can serve the read, and starts repairing
/// this replica.
pub(crate) struct DamagedRead {
    pub fetch: JobId,
    pub lane: LaneIndex,
    pub role: ReadRole,
    bounds: PartitionBounds,
    range: Range<Offset>,
}

/// Runs fetches.
pub(crate) struct FetchHandler<'a> {
    pub lifecycle: &'a Lifecycle,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a mut Partitions,
    pub fetches: &'a mut Fetches,
}

impl FetchHandler<'_> {
    /// Runs a fetch until it has to wait, is answered, or hits damaged entries. In the last case the caller passes the
    /// damage to `add_damaged` and calls again.
    pub(crate) fn run_fetch(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<DamagedRead> {
        let job = self.fetches.jobs.get_mut(id)?;
        match job.waiting {
            FetchWait::Disk(..) => return None,
            FetchWait::Records => self.fetches.unpark(id),
            FetchWait::No => {}
        }
        let job = self.fetches.jobs.get_mut(id)?;
        job.end_reservation(cx);
        job.cold.leave_loads(self.lanes, id);

        for visited_count in 0.. {
            let job = self.fetches.jobs.get(id)?;
            let Some(mut wanted) = job.fetch.partitions.get(job.found.len()).copied() else {
                break;
            };
            if visited_count >= slices::SLICE_PARTITIONS {
                self.yield_pass(cx, id);
                return None;
            }

            cx.work.add(cost::PARTITION);
            match self.plan_read(cx, id, &mut wanted)? {
                ReadPlan::Skip(bounds) => self.add_result(id, wanted.partition, bounds, 0, None),
                ReadPlan::Redirect(bounds) => {
                    self.add_error(id, wanted.partition, ErrorCode::Moved, bounds, None)
                }
                ReadPlan::Read(planned) => match self.start_read(cx, id, wanted, &planned)? {
                    ReadStep::Done => {}
                    ReadStep::Waiting => return None,
                    ReadStep::Damaged(damaged) => return Some(damaged),
                },
            }
        }
        self.end_pass(cx, id);
        None
    }

    /// Decides whether and how much to read of the current partition. Returns `None` if the fetch has finished.
    fn plan_read(
        &mut self,
        cx: &Cx<'_>,
        id: JobId,
        wanted: &mut FetchPartition,
    ) -> Option<ReadPlan> {
        let job = self.fetches.jobs.get_mut(id)?;
        let Some(local) = self.partitions.get_mut(wanted.partition) else {
            return Some(ReadPlan::Skip(Err(unknown_partition(cx, wanted.partition).code)));
        };
        let lane = local.lane();
        job.read_role = match self.lanes[lane].read_role(job.fetch.any_replica, cx.now.monotonic) {
            Ok(role) => role,
            Err(code) => return Some(ReadPlan::Skip(Err(code))),
        };
        let Some((log_index, bounds)) =
            self.lanes[lane].log().partition_at(wanted.partition, local.log_index())
        else {
            return Some(ReadPlan::Skip(Err(code_for(job.read_role, ErrorCode::UnknownPartition))));
        };
        local.set_log_index(log_index);
        if wanted.offset > bounds.high_watermark
            && self.lanes[lane].is_closed_for_move(cx.view, wanted.partition)
        {
            return Some(ReadPlan::Skip(Err(ErrorCode::NotLeader)));
        }

        // A consumer that has waited inside an offset jump has missed no record when that jump expires.
        if wanted.offset < bounds.log_start {
            let jumps = self.lanes[lane].log().jumps(wanted.partition);
            wanted.offset = jumps.resume_at(wanted.offset, bounds.log_start);
            job.fetch.partitions[job.found.len()] = *wanted;
        }

        let is_in_range = (bounds.log_start..=bounds.high_watermark).contains(&wanted.offset);
        if is_in_range && job.dialect != FetchDialect::Native {
            let (reads, state) = (&mut local.kafka_reads, (self.lanes[lane].log().epoch(), bounds));
            self.fetches.kafka_readers.on_fetch(cx, job.loan.account(), wanted, reads, state);
        }
        if is_in_range && job.has_closer_follower(cx, &self.lanes[lane], wanted.partition) {
            return Some(ReadPlan::Redirect(bounds));
        }

        // This follower may be lagging, and the client may already have read past the follower's end from the leader.
        let is_beyond_follower =
            job.read_role == ReadRole::Follower && wanted.offset > bounds.high_watermark;

        // The control part shares the frame with the records, so reserve its space first.
        let control = CONTROL_BYTES
            + job.fetch.partitions.len() * CONTROL_BYTES_PER_PARTITION
            + job.range_bytes;
        let reply_bytes_max =
            (job.fetch.bytes_max as usize).min(job.reply_bytes_max(cx).saturating_sub(control));
        let room_in_reply = reply_bytes_max.saturating_sub(job.bytes);
        let unstable = self.lanes[lane].log().stable_end(wanted.partition, bounds.high_watermark)
            ..bounds.high_watermark;
        if is_beyond_follower
            || job.fetch.read_committed && unstable.contains(&wanted.offset)
            || job.is_full
            || room_in_reply == 0 && job.bytes > 0
        {
            return Some(ReadPlan::Skip(Ok(bounds)));
        }

        let mut bytes_max = wanted.bytes_max.clamp(1, room_in_reply.max(1) as u32);
        if wanted.offset < bounds.high_watermark {
            let (log, partition) = (self.lanes[lane].log(), (wanted.partition, log_index));
            let is_cold = || log.cold_source(partition, wanted.offset).is_some();
            let room = job.room_for_read(cx, is_cold);
            if room == 0 {
                return Some(ReadPlan::Skip(job.without_room(bounds)));
            }
            bytes_max = (bytes_max as usize).min(room) as u32;
        }
        let buffer_bytes = (bytes_max as usize).max(READ_BYTES_MIN);
        Some(ReadPlan::Read(PlannedRead { lane, log_index, bounds, bytes_max, buffer_bytes }))
    }

    /// Reads the current partition from the log's memory, or submits a disk read. Returns `None` if the fetch has
    /// finished.
    fn start_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        wanted: FetchPartition,
        planned: &PlannedRead,
    ) -> Option<ReadStep> {
        let &PlannedRead { lane, log_index, bounds, bytes_max, buffer_bytes } = planned;
        let job = self.fetches.jobs.get_mut(id)?;
        let target = &mut self.lanes[lane];
        let first_piece = job.pieces.len();
        let partition = (wanted.partition, log_index);
        let Some(read) =
            job.read(cx, self.connections, target, partition, wanted.offset, bytes_max)
        else {
            self.add_result(id, wanted.partition, Ok(bounds), 0, None);
            return Some(ReadStep::Done);
        };

        match read {
            Read::Waiting(read) => {
                target.await_read(read, ReadOwner::Fetch(id));
                job.waiting = FetchWait::Disk(lane, Some(read));
                job.reserve_for_read(cx, buffer_bytes);
            }
            Read::Busy => {
                target.postpone_read(ReadOwner::Fetch(id));
                job.waiting = FetchWait::Disk(lane, None);
            }
            read => {
                return Some(
                    self.take_read(cx, id, read, first_piece, bounds)
                        .map_or(ReadStep::Done, ReadStep::Damaged),
                );
            }
        }

        // Partitions that this pass has already read may grow during the wait. `end_pass` checks for that.
        job.is_stale = true;
        Some(ReadStep::Waiting)
    }

    /// Adds a completed read to the result of the current partition. The read's pieces start at index `before`.
    fn take_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        read: Read,
        before: usize,
        bounds: PartitionBounds,
    ) -> Option<DamagedRead> {
        let job = self.fetches.jobs.get_mut(id)?;
        let FetchPartition { partition, offset, .. } = job.fetch.partitions[job.found.len()];
        let role = job.read_role;

        let read = match (&read, self.partitions.get(partition)) {
            (Read::Corrupt { .. } | Read::MarkedLost { .. }, Some(local)) => {
                self.lanes[local.lane()].fall_back_to_bucket(partition, read)
            }
            _ => read,
        };
        match read {
            Read::Ready { bytes } => {
                let listed: u32 = job.pieces[before..].iter().map(|piece| piece.len).sum();
                assert!(listed == bytes, "pieces hold what was announced");
                let log =
                    self.partitions.get(partition).map(|local| self.lanes[local.lane()].log());
                let (bytes, aborted) = match log.filter(|_| job.fetch.read_committed) {
                    Some(log) => committed::select(
                        cx.memory,
                        log,
                        partition,
                        bounds,
                        &mut job.pieces,
                        before,
                        bytes,
                    ),
                    None => (bytes, Vec::new()),
                };

                let range_bytes = job.range_bytes + aborted.len() * committed::RANGE_BYTES;
                let partitions = job.fetch.partitions.len().min(job.found.len() + 1);
                let control = CONTROL_BYTES + partitions * CONTROL_BYTES_PER_PARTITION;
                let whole = job.bytes + bytes as usize + control + range_bytes;
                let exceeds_reserve =
                    job.reserve_bytes.is_some_and(|reserve| job.bytes + bytes as usize > reserve);
                if exceeds_reserve || job.bytes > 0 && whole > job.reply_bytes_max(cx) {
                    // The entry is too large for the rest of this reply. The next fetch starts with it.
                    job.is_full = true;
                    cx.memory.release_all(job.pieces.drain(before..));
                    let result =
                        if exceeds_reserve { job.without_room(bounds) } else { Ok(bounds) };
                    self.add_result(id, partition, result, 0, None);
                    return None;
                }

                job.bytes += bytes as usize;
                job.range_bytes = range_bytes;
                cx.counters.follower_reads += u64::from(role == ReadRole::Follower);
                self.add_result(id, partition, Ok(bounds), bytes, None);
                if let Some(found) =
                    self.fetches.jobs.get_mut(id).and_then(|job| job.found.last_mut())
                {
                    found.aborted = aborted;
                }
            }
            Read::AtEnd => self.add_result(id, partition, Ok(bounds), 0, None),
            Read::OutOfRange { .. } => {
                let code = code_for(role, ErrorCode::OffsetOutOfRange);
                let missed_jump = self.last_jump_within(partition, offset..bounds.log_start);
                self.add_error(id, partition, code, bounds, missed_jump);
            }
            Read::Corrupt { from, to } => {
                let lane = self.partitions.get(partition)?.lane();
                if !self.lanes[lane].is_replicated() {
                    self.lanes[lane].add_lost_range(partition, from..to);
                }
                return Some(DamagedRead { fetch: id, lane, role, bounds, range: from..to });
            }
            // Only the leader reports lost ranges.
            Read::MarkedLost { .. } if role == ReadRole::Follower => {
                self.add_error(id, partition, ErrorCode::NotLeader, bounds, None);
            }
            Read::MarkedLost { from, to } => {
                if let Some(local) = self.partitions.get(partition) {
                    self.lanes[local.lane()].add_lost_range(partition, from..to);
                }
                self.add_lost_range(id, bounds, from..to);
            }
            Read::UnknownPartition => {
                let code = code_for(role, ErrorCode::UnknownPartition);
                self.add_result(id, partition, Err(code), 0, None);
            }
            Read::Failed => {
                let code = code_for(role, ErrorCode::StorageUnavailable);
                self.add_error(id, partition, code, bounds, None);
            }
            Read::Waiting(_) | Read::Loading(_) | Read::Busy => {
                unreachable!("handled where the lane is known")
            }
        }
        None
    }

    fn add_error(
        &mut self,
        id: JobId,
        partition: PartitionId,
        code: ErrorCode,
        bounds: PartitionBounds,
        corrupt: Option<Range<Offset>>,
    ) {
        self.add_result(id, partition, Ok(bounds), 0, corrupt);
        if let Some(job) = self.fetches.jobs.get_mut(id) {
            job.has_error = true;
            job.found.last_mut().expect("just added").error = Some(code);
        }
    }

    fn last_jump_within(&self, id: PartitionId, offsets: Range<Offset>) -> Option<Range<Offset>> {
        let lane = self.partitions.get(id)?.lane();
        self.lanes[lane].log().jumps(id).last_within(offsets)
    }

    /// Adds the result of the current partition and advances the pass.
    fn add_result(
        &mut self,
        id: JobId,
        partition: PartitionId,
        bounds: Result<PartitionBounds, ErrorCode>,
        bytes: u32,
        corrupt: Option<Range<Offset>>,
    ) {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return };
        let (log_start, high_watermark) =
            bounds.map_or_else(|_| Default::default(), |b| (b.log_start, b.high_watermark));
        job.has_error |= bounds.is_err();
        let error = bounds.err();
        let log = self.partitions.get(partition).map(|local| self.lanes[local.lane()].log());
        let stable_end =
            log.map_or(high_watermark, |log| log.stable_end(partition, high_watermark));
        job.found.push(FetchedPartition {
            partition,
            error,
            log_start,
            committed_end: high_watermark,
            stable_end,
            aborted: Vec::new(),
            bytes,
            corrupt,
        });
    }

    /// Finishes a complete pass by replying to the client or starting a long poll.
    fn end_pass(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let cold_end = self.end_cold_pass(cx, id);
        let Some(job) = self.fetches.jobs.get_mut(id) else { return };
        let is_enough = job.bytes >= job.fetch.bytes_min as usize
            || job.has_error
            || job.is_full
            || job.is_due(cx)
            || self.lifecycle.is_stopping();
        let end = cold_end.unwrap_or(if is_enough { PassEnd::Answer } else { PassEnd::Wait });
        if end == PassEnd::Answer {
            return self.finish_fetch(cx, id);
        }

        // The fetch was on no waiter list while it waited for the disk, so it may have missed a commit.
        let grew = job.is_stale
            && job.found.iter().any(|found| {
                let lane = self.partitions.get(found.partition).map(|local| local.lane());
                let log = lane.map(|lane| self.lanes[lane].log());
                let bounds = log.and_then(|log| log.partition(found.partition));
                bounds.is_none_or(|bounds| bounds.high_watermark != found.committed_end)
            });

        // A long poll holds no records, because records pin their buffers. The next pass reads the records again.
        cx.memory.release_all(job.pieces.drain(..));
        // Bytes that were committed between the slices of this pass have already been subtracted.
        job.missing_bytes = job.missing_bytes.saturating_sub(job.bytes as u64);
        job.bytes = 0;
        job.range_bytes = 0;
        job.is_stale = false;
        job.found.clear();
        if end == PassEnd::Repeat || grew || job.missing_bytes == 0 {
            job.leave_waiter_lists();
            self.fetches.ready.push_back(id);
            return;
        }

        cx.counters.fetch_waits += 1;
        job.waiting = FetchWait::Records;
        if !job.is_due(cx) {
            self.fetches.deadlines.insert((job.deadline, id));
        }
        let count = job.fetch.partitions.len();
        self.enter_waiter_lists(id, count);
    }

    /// Adds a fetch to the waiter lists of its first `count` partitions, so that commits to them count towards
    /// `bytes_min`.
    fn enter_waiter_lists(&mut self, id: JobId, count: usize) {
        let Some(job) = self.fetches.jobs.get_mut(id) else { return };
        let waiter = Waiter { fetch: id, wait_number: job.wait_number };
        let first = std::mem::replace(&mut job.awaited_count, count);

        let fetches = &self.fetches.jobs;
        let waits = |known: Waiter| {
            fetches.get(known.fetch).is_some_and(|job| job.is_in_wait(known.wait_number))
        };
        let Some(job) = fetches.get(id) else { return };
        for wanted in &job.fetch.partitions[first..count] {
            if let Some(partition) = self.partitions.get_mut(wanted.partition) {
                partition.push_waiter(waiter, waits);
                let log = self.lanes[partition.lane()].log_mut();
                // A consumer is now waiting, so the open write group must not linger.
                log.flush_now();
                log.watch_commits();
            }
        }
    }

    /// Called when a disk read completes.
    pub(crate) fn on_fetch_read(
        &mut self,
        cx: &mut Cx<'_>,
        id: JobId,
        read: Read,
        pieces: Vec<Piece>,
    ) -> Option<DamagedRead> {
        let Some(job) = self.fetches.jobs.get_mut(id) else {
            cx.memory.release_all(pieces);
            return None;
        };

        let waited = std::mem::replace(&mut job.waiting, FetchWait::No);
        // A client that reads from the disk is behind, so it gets this data now instead of waiting for new records.
        job.is_forced |= matches!(read, Read::Ready { bytes: 1.. });
        job.end_reservation(cx);

        let before = job.pieces.len();
        job.pieces.extend(pieces);

        // The role and the bounds are looked up again, since both may have changed during the read.
        let partition = job.fetch.partitions[job.found.len()].partition;
        let lane = self.partitions.get(partition).map(|local| local.lane());
        let now = cx.now.monotonic;
        let serves = |lane: &LaneIndex| {
            job.read_role == ReadRole::Leader || self.lanes[*lane].read_role(true, now).is_ok()
        };
        let has_moved =
            |lane: &LaneIndex| matches!(waited, FetchWait::Disk(read, _) if read != *lane);
        let lane = lane.filter(serves).filter(|lane| !has_moved(lane));
        let bounds = lane.and_then(|lane| self.lanes[lane].log().partition(partition));
        match bounds {
            Some(bounds) if !matches!(read, Read::Busy | Read::Waiting(_)) => {
                let damaged = self.take_read(cx, id, read, before, bounds);
                if damaged.is_some() {
                    return damaged;
                }
            }
            _ => {
                // The partition was deleted or moved meanwhile, or this replica stopped serving reads.
                let job = self.fetches.jobs.get_mut(id).expect("looked up above");
                cx.memory.release_all(job.pieces.drain(before..));
                let code = match cx.view.state().topic_of(partition) {
                    Some(_) => ErrorCode::NotLeader,
                    None => code_for(job.read_role, ErrorCode::UnknownPartition),
                };
                self.add_result(id, partition, Err(code), 0, None);
            }
        }

        self.fetches.ready.push_back(id);
        None
    }

    fn finish_fetch(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(job) = self.fetches.remove(cx, id) else { return };
        cx.work.add(cost::copy(job.bytes as u64));
        cx.counters.fetch_bytes_out += job.bytes as u64;
        for found in job.found.iter().filter(|found| found.bytes > 0) {
            if let Some(local) = self.partitions.get_active(found.partition) {
                local.count_served(u64::from(found.bytes));
                self.lanes[local.lane()].count_served(cx.now.monotonic, u64::from(found.bytes));
            }
        }
        let payload = sparse::payload_of(cx.memory, job.pieces, job.bytes);
        let reply = Reply::Fetched { partitions: job.found, payload };
        self.connections.reply(cx, job.caller, Ok(reply));
    }

    /// Cancels the fetches of these callers, whose client has disconnected. Returns the callers that still need a
    /// reply.
    pub fn abandon(&mut self, cx: &mut Cx<'_>, callers: Callers) -> Vec<Caller> {
        let ids = self.fetches.by_caller.jobs_of(callers);
        ids.into_iter().filter_map(|id| self.abandon_fetch(cx, id)).collect()
    }

    /// Releases everything that the fetch holds.
    fn abandon_fetch(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<Caller> {
        let job = self.fetches.jobs.get_mut(id)?;
        job.cold.leave_loads(self.lanes, id);
        match job.waiting {
            FetchWait::Records => self.fetches.unpark(id),
            FetchWait::Disk(lane, Some(read)) => self.lanes[lane].cancel_read(read),
            FetchWait::Disk(_, None) | FetchWait::No => {}
        }
        let job = self.fetches.remove(cx, id)?;
        cx.memory.release_all(job.pieces);
        Some(job.caller)
    }
}

impl Fetches {
    pub fn len(&self) -> usize {
        self.jobs.len()
    }

    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    #[inline]
    pub fn demand(&self) -> Demand {
        self.ready.demand()
    }

    /// Dequeues the next fetch to run.
    #[inline]
    pub fn begin_turn(&mut self, cx: &mut Cx<'_>) -> Option<(Turn, JobId)> {
        self.ready.begin(cx, |id| self.jobs.get(*id).map(|job| job.loan.account().clone()))
    }

    pub fn end_turn(&mut self, cx: &mut Cx<'_>, turn: Turn) {
        self.ready.end(cx, turn);
    }

    pub fn push_ready(&mut self, id: JobId) {
        self.ready.push_back(id);
    }

    fn remove(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<FetchJob> {
        let job = self.jobs.remove(id)?;
        self.by_caller.remove(job.caller, id);
        cx.release(job.loan.bytes());
        Some(job)
    }
}
