//! Offsets requests: bounds of partitions, and the offset of the first record at or after a timestamp. Such a lookup
//! may read the disk, so the queries of a request run one after the other.

use std::collections::VecDeque;

use corelog_base::io::connection::Conn;
use corelog_base::io::jobs::{JobId, Jobs};
use corelog_base::limits::FETCHES_MAX;
use corelog_log::Lookup;
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameHeader;
use corelog_protocol::message::{OffsetsAnswer, OffsetsQuery, OffsetsReply};

use super::fetch::FetchHandler;
use crate::Cx;
use crate::lanes::lane::{ReadOwner, ReplyTarget};
use crate::route::fan_out::refused_offsets;
use crate::step::message::Answer;
use crate::wire::replies::{OVERLOADED, STOPPING};

/// Lookups by timestamp that one step does for a request. Each walks the list of the lane's segments, which may be
/// thousands.
const TIMES_PER_STEP: usize = 32;

#[derive(Debug)]
pub(crate) struct OffsetsJob {
    origin: ReplyTarget,
    queries: Vec<OffsetsQuery>,
    answers: Vec<OffsetsAnswer>,
    held_bytes: usize,
}

/// Offsets requests in flight on this shard.
#[derive(Debug, Default)]
pub(crate) struct OffsetsJobs {
    pub jobs: Jobs<OffsetsJob>,
    /// Requests that continue in the next turn.
    pub ready: VecDeque<JobId>,
}

impl FetchHandler<'_> {
    pub(crate) fn on_offsets_request(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        header: &FrameHeader,
        queries: Vec<OffsetsQuery>,
    ) {
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.requests += 1;
        }
        let elsewhere = queries.iter().any(|query| self.partitions.get(query.partition).is_none());
        if elsewhere {
            self.fan_out_offsets(cx, conn, header.correlation, queries);
        } else {
            let origin = ReplyTarget::Conn { conn, correlation: header.correlation };
            self.start_offsets(cx, origin, queries);
        }
    }

    pub(crate) fn start_offsets(
        &mut self,
        cx: &mut Cx<'_>,
        origin: ReplyTarget,
        queries: Vec<OffsetsQuery>,
    ) {
        let refusal = if self.lifecycle.is_stopping() {
            Some(STOPPING)
        } else if self.offsets.jobs.len() >= FETCHES_MAX || !cx.can_hold(0) {
            Some(OVERLOADED)
        } else {
            None
        };
        let held_bytes = 256 + queries.len() * 64;
        *cx.held_bytes += held_bytes;
        let answers = Vec::with_capacity(queries.len());
        let mut job = OffsetsJob { origin, queries, answers, held_bytes };
        if let Some(refusal) = refusal {
            let refused = job.queries.iter().map(|&query| refused_offsets(query, refusal.code));
            job.answers = refused.collect();
        }
        let id = self.offsets.jobs.insert(job);
        self.run_offsets(cx, id);
    }

    /// Continues with the first unanswered query.
    pub(crate) fn run_offsets(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let mut left = TIMES_PER_STEP;
        loop {
            let Some(job) = self.offsets.jobs.get_mut(id) else { return };
            let Some(&query) = job.queries.get(job.answers.len()) else { break };
            let local = self.partitions.get(query.partition).map(|found| usize::from(found.lane));
            let Some(lane) = local else {
                let code = cx.unknown_partition(query.partition).code;
                self.add_answer(id, refused_offsets(query, code));
                continue;
            };
            let target = &mut self.lanes[lane];
            if let Some(code) = target.read_error() {
                self.add_answer(id, refused_offsets(query, code));
                continue;
            }
            let Some(bounds) = target.log.partition(query.partition) else {
                self.add_answer(id, refused_offsets(query, ErrorCode::UnknownPartition));
                continue;
            };
            let mut answer = OffsetsAnswer {
                partition: query.partition,
                error: None,
                log_start: bounds.log_start,
                committed_end: bounds.committed_end,
                offset_at: None,
            };
            if let Some(time) = query.timestamp {
                if left == 0 {
                    return self.offsets.ready.push_back(id);
                }
                left -= 1;
                let io = &mut cx.io();
                match target.log.offset_at_time(io, query.partition, time) {
                    Lookup::Found(offset) => answer.offset_at = offset,
                    Lookup::Waiting(read) => {
                        target.reads.insert(read, ReadOwner::Offsets(id));
                        return;
                    }
                    Lookup::Busy => {
                        target.reads_to_retry.push_back(ReadOwner::Offsets(id));
                        return;
                    }
                    Lookup::UnknownPartition => answer.error = Some(ErrorCode::UnknownPartition),
                    Lookup::Failed => answer.error = Some(ErrorCode::StorageUnavailable),
                }
            }
            self.add_answer(id, answer);
        }
        self.finish_offsets(cx, id);
    }

    fn add_answer(&mut self, id: JobId, answer: OffsetsAnswer) {
        if let Some(job) = self.offsets.jobs.get_mut(id) {
            job.answers.push(answer);
        }
    }

    /// A lookup that read the disk is complete.
    pub(crate) fn on_offsets_lookup(&mut self, cx: &mut Cx<'_>, id: JobId, lookup: Lookup) {
        let Some(job) = self.offsets.jobs.get_mut(id) else { return };
        let query = job.queries[job.answers.len()];
        let lane = self.partitions.get(query.partition).map(|local| usize::from(local.lane));
        let bounds = lane.and_then(|lane| self.lanes[lane].log.partition(query.partition));
        let answer = match (bounds, lookup) {
            (None, _) | (_, Lookup::UnknownPartition) => {
                refused_offsets(query, ErrorCode::UnknownPartition)
            }
            (Some(bounds), lookup) => OffsetsAnswer {
                partition: query.partition,
                error: (!matches!(lookup, Lookup::Found(_)))
                    .then_some(ErrorCode::StorageUnavailable),
                log_start: bounds.log_start,
                committed_end: bounds.committed_end,
                offset_at: if let Lookup::Found(offset) = lookup { offset } else { None },
            },
        };
        self.add_answer(id, answer);
        self.run_offsets(cx, id);
    }

    fn finish_offsets(&mut self, cx: &mut Cx<'_>, id: JobId) {
        let Some(job) = self.offsets.jobs.remove(id) else { return };
        *cx.held_bytes -= job.held_bytes;
        match job.origin {
            ReplyTarget::Conn { conn, correlation } => {
                self.connections.end_request(conn);
                let reply = OffsetsReply { partitions: job.answers };
                self.connections.send_message(cx, conn, correlation, &reply);
            }
            ReplyTarget::FanOut(gather) => self.on_own_offsets_part(cx, gather, job.answers),
            origin => self.connections.answer(cx, origin, Answer::Offsets(job.answers)),
        }
    }
}
