//! Offsets requests, which return partition bounds, search for a record by append time or timestamp, or compute a lag.
//! A search may read from disk, so the queries of a request run sequentially.
//!
//! A search pauses while its client is over its read quota, and is canceled when the client disconnects.

use std::collections::BTreeSet;

use corelog_api::{Caller, Callers, Reply};
use corelog_base::account::Use;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::io::memory::Piece;
use corelog_base::io::task::{Pending, Task};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_base::limits::SLICE_WORK;
use corelog_base::planted::{Bug, is_planted};
use corelog_connections::Connections;
use corelog_connections::route::{CallerIndex, refused_offsets, unknown_partition};
use corelog_lanes::Lanes;
use corelog_lanes::lane::{Lane, ReadOwner};
use corelog_lanes::partitions::Partitions;
use corelog_log::{LoadId, Lookup, Read, ReadId, TimestampFilter};
use corelog_protocol::ErrorCode;
use corelog_protocol::compression::Codec;
use corelog_protocol::ids::{Offset, PartitionId};
use corelog_protocol::message::{OffsetSearch, OffsetsAnswer, OffsetsQuery};
use corelog_step::lifecycle::Lifecycle;
use corelog_step::loan::Loan;
use corelog_step::offload::TaskOwner;
use corelog_step::turns::{Demand, Turns};
use corelog_step::work::cost;
use corelog_step::{Cx, LaneIndex};

use super::backlog_search::{self, BacklogSearch, EXACT_OFFSETS_MAX};
use super::kafka_readers::KafkaReaders;
use super::timestamp_search::{CostlyBatch, READ_BYTES, SearchStep, TimestampSearch};

/// Work budget of one request per turn. The last batch may exceed it.
const TURN_WORK: u64 = SLICE_WORK / 4;

/// After this time, a throttled request starts no more searches. The client then gets the finished results before it
/// times out, and retries only the rest.
const QUOTA_WAIT_MAX: Nanos = Nanos::from_secs(5);
/// A paused request rechecks its quota at this interval, so that it notices when the quota is raised.
const QUOTA_PAUSE_MAX: Nanos = Nanos::from_millis(500);

#[derive(Debug)]
struct OffsetsJob {
    caller: Caller,
    started_at: Monotonic,
    has_paused: bool,
    queries: Vec<OffsetsQuery>,
    answers: Vec<OffsetsAnswer>,
    /// The search for the first unanswered query, once that search has begun.
    searching: Option<Searching>,
    loan: Loan,
}

#[derive(Debug)]
struct Searching {
    /// The answer so far, including the partition's bounds at the start of the search. If the search finds no record,
    /// the client starts at the high watermark from these bounds.
    answer: OffsetsAnswer,
    search: Search,
    /// Whether the search has called the log. If so, the search is not abandoned at `QUOTA_WAIT_MAX`, because the
    /// client's retry would be charged for reading the same bytes again.
    is_begun: bool,
    /// Whether the next call must collect a result that the last call produced.
    awaits_result: bool,
}

#[derive(Debug)]
enum Search {
    AppendTime {
        start: Offset,
        time: i64,
    },
    Timestamp(TimestampSearch),
    /// The search is using the index to find the first batch of a long backlog.
    BacklogStart(Offset),
    Backlog(BacklogSearch),
    /// The timestamp search is running on the helper thread.
    Offloaded(Pending<TimestampSearch>),
    /// The answer is complete.
    Done,
}

/// The state of a search after a call to the log.
enum Progress {
    Continues,
    Waits(ReadId),
    Loading(LoadId),
    /// The log has too many reads in flight.
    Busy,
    Corrupt,
    Costly(CostlyBatch),
}

/// Offsets requests in flight on this shard.
#[derive(Debug, Default)]
pub(crate) struct OffsetsJobs {
    jobs: Jobs<OffsetsJob>,
    by_caller: CallerIndex,
    /// Requests that are waiting for quota, ordered by the end of their pause.
    paused: BTreeSet<(Monotonic, JobId)>,
    /// Requests that continue at the end of this step, or in the next turn.
    ready: Turns<JobId>,
    /// Requests whose search hit a corrupt record, each with the affected lane. They stay here until
    /// [`Self::end_at_corruption`] is called.
    damaged: Vec<(JobId, LaneIndex)>,
    codec: Codec,
}

impl OffsetsJobs {
    pub fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }

    #[inline]
    pub fn demand(&self) -> Demand {
        self.ready.demand()
    }

    /// Retries the log call on which a request was blocked.
    pub fn retry(&mut self, id: JobId) {
        self.ready.push_back(id);
    }

    #[inline]
    pub fn next_wake(&self) -> Option<Monotonic> {
        self.paused.first().map(|&(until, _)| until)
    }

    /// Continues the requests whose pause is over.
    pub fn wake(&mut self, now: Monotonic) {
        for (_, id) in self.paused.extract_if(..=(now, JobId::MAX), |_| true) {
            self.ready.push_back(id);
        }
    }

    /// Cancels the requests of these callers, whose client has disconnected. Returns the callers that still need a
    /// reply. The log finishes their reads on its own.
    pub fn abandon(&mut self, cx: &mut Cx<'_>, callers: Callers) -> Vec<Caller> {
        let ids = self.by_caller.jobs_of(callers);
        ids.into_iter().filter_map(|id| Some(self.remove(cx, id)?.caller)).collect()
    }

    fn remove(&mut self, cx: &mut Cx<'_>, id: JobId) -> Option<OffsetsJob> {
        let job = self.jobs.remove(id)?;
        self.by_caller.remove(job.caller, id);
        cx.release(job.loan.bytes());
        Some(job)
    }

    pub fn take_damaged(&mut self) -> Option<(JobId, LaneIndex)> {
        self.damaged.pop()
    }

    /// Ends a request's search at a corrupt record. See [`TimestampSearch::end_at_corruption`].
    pub fn end_at_corruption(&mut self, id: JobId, is_retriable: bool) {
        let searching = self.jobs.get_mut(id).and_then(|job| job.searching.as_mut());
        if let Some(Searching { search: Search::Timestamp(search), .. }) = searching {
            search.end_at_corruption(is_retriable);
            self.ready.push_back(id);
        }
    }

    /// Called when a lookup that read from disk completes.
    pub fn on_lookup(&mut self, cx: &Cx<'_>, id: JobId, lookup: Lookup) {
        if let Some(searching) = self.jobs.get_mut(id).and_then(|job| job.searching.as_mut()) {
            searching.on_lookup(cx, lookup);
            self.ready.push_back(id);
        }
    }

    /// Called when a disk read completes. Releases its pieces.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        lane: &Lane,
        id: JobId,
        read: Read,
        pieces: Vec<Piece>,
    ) {
        if let Some(OffsetsJob { searching: Some(searching), .. }) = self.jobs.get_mut(id)
            && let Search::Backlog(search) = &mut searching.search
        {
            search.on_read(cx, &searching.answer, lane.log(), read, &pieces);
            self.ready.push_back(id);
        }

        if let Some(OffsetsJob { loan, searching: Some(searching), .. }) = self.jobs.get_mut(id)
            && let Search::Timestamp(search) = &mut searching.search
        {
            let work_before = cx.work.total();
            let costly = search.on_read(cx, &mut self.codec, read, &pieces);
            let work = cx.work.total() - work_before;
            cx.work.charge_account(cx.now.monotonic, loan.account(), work);

            if let Some(batch) = costly {
                searching.offload(cx, loan, id, batch);
            }
            if !matches!(searching.search, Search::Offloaded(_)) {
                self.ready.push_back(id);
            }
        }
        pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
    }
}

/// Runs offsets requests.
pub(crate) struct OffsetsHandler<'a> {
    pub lifecycle: &'a Lifecycle,
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
    pub offsets: &'a mut OffsetsJobs,
    pub kafka_readers: &'a mut KafkaReaders,
}

impl OffsetsHandler<'_> {
    pub(crate) fn start(&mut self, cx: &mut Cx<'_>, caller: Caller, queries: Vec<OffsetsQuery>) {
        if !cx.can_hold(0) {
            let refused =
                queries.iter().map(|query| refused_offsets(query.partition, ErrorCode::Overloaded));
            return self.connections.reply(cx, caller, Ok(Reply::Offsets(refused.collect())));
        }
        let held_bytes =
            256 + queries.len() * (size_of::<OffsetsQuery>() + size_of::<OffsetsAnswer>());
        cx.hold(held_bytes);
        let answers = Vec::with_capacity(queries.len());
        let job = OffsetsJob {
            caller,
            started_at: cx.now.monotonic,
            has_paused: false,
            queries,
            answers,
            searching: None,
            loan: cx.loan(Use::Requests, held_bytes),
        };
        let id = self.offsets.jobs.insert(job);
        self.offsets.by_caller.insert(caller, id);
        // Run with a work budget of 0, so that any search is deferred to `run_ready`, which limits the combined work of
        // all requests.
        self.run(cx, id, 0);
    }

    /// Continues the requests that are ready, as far as this pass allows.
    pub(crate) fn run_ready(&mut self, cx: &mut Cx<'_>) {
        while let OffsetsJobs { jobs, ready, .. } = &mut *self.offsets
            && let Some((turn, id)) =
                ready.begin(cx, |id| jobs.get(*id).map(|job| job.loan.account().clone()))
        {
            self.run(cx, id, TURN_WORK);
            self.offsets.ready.end(cx, turn);
        }
    }

    /// Continues with the first unanswered query. `work` limits how much work the searches may do.
    fn run(&mut self, cx: &mut Cx<'_>, id: JobId, work: u64) {
        let stop_at = cx.work.total() + work;
        let OffsetsJobs { jobs, ready, paused, damaged, codec, .. } = &mut *self.offsets;
        let Some(job) = jobs.get_mut(id) else { return };
        while let Some(&query) = job.queries.get(job.answers.len()) {
            // If the partition has moved to another lane on this shard, the search has read from the wrong log.
            let has_moved = self.partitions.moved_at(query.partition) >= Some(job.started_at);
            let begun = job.searching.take();
            let lane = readable_lane(cx, self.lanes, self.partitions, query.partition);
            let found = lane.and_then(|lane| match begun {
                Some(_) if has_moved => Err(ErrorCode::NotLeader),
                Some(searching) => Ok((searching, lane)),
                None => Ok((
                    Searching::new(cx, lane, query, self.partitions, self.kafka_readers)?,
                    lane,
                )),
            });
            let (searching, lane) = match found {
                Ok(found) => found,
                Err(code) => {
                    job.answers.push(refused_offsets(query.partition, code));
                    continue;
                }
            };

            if let Some(mut answer) = searching.final_answer(cx) {
                // If records were deleted during the search, the search skipped them. Report the current log start
                // offset, which reflects that deletion.
                if let Some(bounds) = lane.log().partition(query.partition) {
                    answer.log_start = bounds.log_start.min(answer.committed_end);
                }
                if query.search.is_none() && answer.jumps.count(Offset(0)..answer.log_start) > 0 {
                    self.kafka_readers.on_bounds(
                        query.partition,
                        job.loan.account(),
                        answer.stable_end,
                    );
                }
                job.answers.push(answer);
                continue;
            }

            // The work of one step is bounded, so that a long search does not hold up other requests.
            let searching = job.searching.insert(searching);
            if cx.work.total() >= stop_at {
                return ready.push_back(id);
            }

            let now = cx.now.monotonic;
            let is_late = !searching.is_begun && now >= job.started_at + QUOTA_WAIT_MAX;
            if job.has_paused && (is_late || self.lifecycle.is_stopping()) {
                job.searching = None;
                job.answers.push(refused_offsets(query.partition, ErrorCode::QuotaExceeded));
                continue;
            }
            let admitted = match searching.awaits_result {
                true => Ok(self.connections.metering().continue_read(cx, job.caller, None)),
                false => self.connections.metering().admit_read(cx, job.caller, None),
            };
            let requester = match admitted {
                Ok(requester) => requester,
                Err(paid_at) => {
                    job.has_paused = true;
                    paused.insert((paid_at.min(now + QUOTA_PAUSE_MAX), id));
                    return;
                }
            };
            searching.is_begun = true;
            let progress = lane.read_for(requester, |lane| searching.call_log(cx, lane, codec));
            searching.awaits_result = matches!(progress, Progress::Loading(_) | Progress::Busy);
            match progress {
                Progress::Continues => continue,
                Progress::Costly(batch) => {
                    searching.offload(cx, &job.loan, id, batch);
                    if !matches!(searching.search, Search::Offloaded(_)) {
                        continue;
                    }
                }
                Progress::Waits(read) => lane.await_read(read, ReadOwner::Offsets(id)),
                Progress::Loading(load) => lane.await_load(load, ReadOwner::Offsets(id)),
                Progress::Busy => lane.postpone_read(ReadOwner::Offsets(id)),
                Progress::Corrupt => {
                    damaged.extend(
                        self.partitions.get(query.partition).map(|local| (id, local.lane())),
                    );
                }
            }
            return;
        }

        if let Some(job) = self.offsets.remove(cx, id) {
            self.connections.reply(cx, job.caller, Ok(Reply::Offsets(job.answers)));
        }
    }
}

/// Returns a partition's lane, if this shard leads that lane.
fn readable_lane<'a>(
    cx: &Cx<'_>,
    lanes: &'a mut Lanes,
    partitions: &Partitions,
    partition: PartitionId,
) -> Result<&'a mut Lane, ErrorCode> {
    let local = partitions.get(partition).ok_or_else(|| unknown_partition(cx, partition).code)?;
    let lane = &mut lanes[local.lane()];
    if lane.is_closed_for_move(cx.view, partition) {
        return Err(ErrorCode::NotLeader);
    }
    lane.read_error().map_or(Ok(lane), Err)
}

impl Searching {
    fn new(
        cx: &Cx<'_>,
        lane: &Lane,
        query: OffsetsQuery,
        partitions: &Partitions,
        kafka_readers: &KafkaReaders,
    ) -> Result<Self, ErrorCode> {
        let OffsetsQuery { partition, search, search_start: start } = query;
        let bounds = lane.log().partition(partition).ok_or(ErrorCode::UnknownPartition)?;
        let offset_at = match search {
            Some(OffsetSearch::LogEnd) => Some(bounds.next_offset),
            Some(OffsetSearch::LocalStart) => lane.log().disk_start(partition),
            Some(OffsetSearch::ReaderStart(reader)) => {
                let local = partitions.get(partition).ok_or(ErrorCode::UnknownPartition)?;
                let state = (lane.log().epoch(), bounds);
                let observation =
                    kafka_readers.observation(cx.now.monotonic, &local.kafka_reads, state);
                kafka_readers.start_of((partition, reader), start, observation)
            }
            _ => None,
        };
        let mut answer = OffsetsAnswer {
            partition,
            error: None,
            log_start: bounds.log_start,
            committed_end: bounds.high_watermark,
            stable_end: lane.log().stable_end(partition, bounds.high_watermark),
            offset_at,
            age_ms: None,
            timestamp: None,
            jumps: lane.log().jumps(partition),
        };
        let by_timestamp = |timestamp_min, wants_highest| {
            let offsets = start.max(bounds.log_start)..bounds.high_watermark;
            let filter = TimestampFilter { partition, offsets, timestamp_min, wants_highest };
            Search::Timestamp(TimestampSearch::new(filter))
        };
        let search = match search {
            None
            | Some(
                OffsetSearch::LogEnd | OffsetSearch::LocalStart | OffsetSearch::ReaderStart(_),
            ) => Search::Done,
            Some(OffsetSearch::AppendTime(time)) => Search::AppendTime { start, time },
            Some(OffsetSearch::Timestamp(time)) if is_planted(Bug::LookupByAppendTime) => {
                Search::AppendTime { start, time }
            }
            Some(OffsetSearch::Timestamp(time)) => by_timestamp(time, false),
            Some(OffsetSearch::Backlog) => {
                let start = answer.jumps.skip(start.max(bounds.log_start));
                let is_far = answer.jumps.count(start..bounds.high_watermark) > EXACT_OFFSETS_MAX;
                if is_far && lane.log().is_in_bucket((partition, 0), start) {
                    // Do not search the bucket. Monitoring tools ask often, and must neither wait for the bucket nor
                    // incur bucket request costs.
                    answer.offset_at = Some(backlog_search::unread_from(&answer, start));
                    Search::Done
                } else if is_far && !lane.log().has_aborted(partition) {
                    Search::BacklogStart(start)
                } else {
                    Search::Backlog(BacklogSearch::new(start))
                }
            }
            Some(OffsetSearch::HighestTimestamp) => by_timestamp(i64::MIN, true),
        };
        Ok(Self { answer, search, is_begun: false, awaits_result: false })
    }

    /// Returns `None` while the search is still running.
    fn final_answer(&self, cx: &Cx<'_>) -> Option<OffsetsAnswer> {
        match &self.search {
            Search::Done => Some(self.answer),
            Search::AppendTime { .. } | Search::BacklogStart(_) | Search::Offloaded(_) => None,
            Search::Backlog(search) => {
                let is_over = search.next_read(&self.answer).is_none();
                is_over.then(|| search.answer(&self.answer, cx.now.wall.0))
            }
            Search::Timestamp(search) => match search.step() {
                SearchStep::Skip | SearchStep::Read | SearchStep::Corrupt(_) => None,
                SearchStep::Done(Err(code)) => {
                    Some(OffsetsAnswer { error: Some(code), ..self.answer })
                }
                SearchStep::Done(Ok(found)) => Some(OffsetsAnswer {
                    offset_at: found.map(|found| found.offset),
                    timestamp: found.and_then(|found| found.timestamp),
                    ..self.answer
                }),
            },
        }
    }

    /// Copies a batch and asks the helper thread to search the copy. Ends the search if the client's account has no
    /// memory left for the copy.
    fn offload(&mut self, cx: &mut Cx<'_>, loan: &Loan, id: JobId, batch: CostlyBatch) {
        let bytes = batch.body.len();
        match std::mem::replace(&mut self.search, Search::Done) {
            Search::Timestamp(mut search) if bytes < cx.room_for(loan) => {
                let (task, pending) = Task::new(move |effort| {
                    search.search_batch(&mut Codec::default(), &batch.entry, &batch.body, effort);
                    search
                });
                cx.offload(loan.account(), TaskOwner::Offsets(id), bytes, task);
                self.search = Search::Offloaded(pending);
            }
            _ => self.answer.error = Some(ErrorCode::Overloaded),
        }
    }

    /// Runs the next step of the search.
    fn call_log(&mut self, cx: &mut Cx<'_>, lane: &mut Lane, codec: &mut Codec) -> Progress {
        cx.work.add(cost::LOOKUP);
        let log = lane.log_mut();
        let partition = self.answer.partition;
        let lookup = match &mut self.search {
            Search::Done => return Progress::Continues,
            Search::Offloaded(pending) => {
                let search =
                    pending.take().expect("only the end of its task makes the request ready");
                self.search = Search::Timestamp(search);
                return Progress::Continues;
            }
            Search::AppendTime { start, time } => {
                log.offset_at_time(&mut cx.io(), partition, *start, *time)
            }
            Search::BacklogStart(start) => {
                log.offset_at_time(&mut cx.io(), partition, *start, i64::MIN)
            }
            Search::Backlog(search) => {
                let Some(start) = search.next_read(&self.answer) else {
                    return Progress::Continues;
                };
                let (bytes_max, mut pieces) = (backlog_search::READ_BYTES, Vec::new());
                let read = log.read(&mut cx.io(), (partition, 0), start, bytes_max, &mut pieces);
                search.on_read(cx, &self.answer, log, read, &pieces);
                pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
                return match read {
                    Read::Waiting(read) => Progress::Waits(read),
                    Read::Loading(load) => Progress::Loading(load),
                    Read::Busy => Progress::Busy,
                    _ => Progress::Continues,
                };
            }
            Search::Timestamp(search) if search.step() == SearchStep::Skip => {
                log.skip_by_timestamp(&mut cx.io(), search.filter().clone())
            }
            Search::Timestamp(search) if matches!(search.step(), SearchStep::Corrupt(_)) => {
                return Progress::Corrupt;
            }
            Search::Timestamp(search) => {
                let start = search.filter().offsets.start;
                let mut pieces = Vec::new();
                let read = log.read(&mut cx.io(), (partition, 0), start, READ_BYTES, &mut pieces);
                let costly = search.on_read(cx, codec, read, &pieces);
                pieces.into_iter().for_each(|piece| cx.memory.release(piece.slot));
                return match read {
                    Read::Waiting(read) => Progress::Waits(read),
                    Read::Loading(load) => Progress::Loading(load),
                    Read::Busy => Progress::Busy,
                    _ => costly.map_or(Progress::Continues, Progress::Costly),
                };
            }
        };

        self.on_lookup(cx, lookup);
        match lookup {
            Lookup::Waiting(read) => Progress::Waits(read),
            Lookup::Busy => Progress::Busy,
            _ => Progress::Continues,
        }
    }

    fn on_lookup(&mut self, cx: &Cx<'_>, lookup: Lookup) {
        if let Search::Timestamp(search) = &mut self.search {
            return search.on_skipped(lookup);
        }
        match lookup {
            Lookup::Waiting(_) | Lookup::Busy => return,
            // The cleaner has removed most of the backlog, and what is left may be only a marker. The remainder is
            // short, so count it exactly.
            Lookup::Found(Some(found))
                if matches!(self.search, Search::BacklogStart(_))
                    && self.answer.jumps.count(found.offset..self.answer.committed_end)
                        <= EXACT_OFFSETS_MAX =>
            {
                self.search = Search::Backlog(BacklogSearch::new(found.offset));
                return;
            }
            // Ignore a record that was committed during the search, because it is past the high watermark that the
            // reply reports.
            Lookup::Found(Some(found)) if found.offset < self.answer.committed_end => {
                // If a record was appended by a leader whose clock was ahead, its age is reported as 0.
                let age_ms = |time| cx.now.wall.0.saturating_sub(time).max(0).cast_unsigned();
                self.answer.offset_at = Some(match self.search {
                    Search::BacklogStart(_) => {
                        backlog_search::unread_from(&self.answer, found.offset)
                    }
                    _ => found.offset,
                });
                self.answer.age_ms = found.append_time.map(age_ms);
            }
            Lookup::Found(_) => {}
            Lookup::UnknownPartition => self.answer.error = Some(ErrorCode::UnknownPartition),
            Lookup::Failed => self.answer.error = Some(ErrorCode::StorageUnavailable),
        }
        self.search = Search::Done;
    }
}
