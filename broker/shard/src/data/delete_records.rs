//! Requests to delete the records of a partition below an offset. The leader's log moves the log start; a request waits
//! here until that is committed.

use corelog_base::io::connection::Conn;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::ids::{Epoch, Offset};
use corelog_protocol::message::{DeleteRecords, DeleteRecordsReply};

use super::produce::append_refusal;
use crate::Cx;
use crate::hosted::groups::{Groups, INTERNAL_TOPIC};
use crate::lanes::Lanes;
use crate::lanes::lane::{LaneState, ReplyTarget};
use crate::lanes::partitions::Partitions;
use crate::route::forward::{Forward, ForwardKind, Forwards, NOT_LEADER};
use crate::step::message::{Answer, Refusal, ShardMessage};
use crate::wire::connections::Connections;
use crate::wire::replies::OVERLOADED;

/// Requests that may wait on one shard. Each step looks at all of them.
const WAITING_MAX: usize = 64;
const WAIT_MS_MAX: u32 = 60_000;

const NO_PARTITION: Refusal = Refusal::new(ErrorCode::UnknownPartition, "no such partition");

/// A request whose log start is not committed yet.
#[derive(Debug)]
pub(crate) struct Deletion {
    origin: ReplyTarget,
    request: DeleteRecords,
    lane: usize,
    /// The log forgets the request when this epoch ends.
    epoch: Epoch,
    pub deadline: Monotonic,
}

/// Handles requests to delete records.
pub(crate) struct DeletionHandler<'a> {
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
    pub groups: &'a Groups,
    pub forwards: &'a mut Forwards,
    pub waiting: &'a mut Vec<Deletion>,
}

impl DeletionHandler<'_> {
    /// Starts a client's request here, or forwards it to the shard that leads the partition.
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        conn: Conn,
        correlation: u64,
        request: DeleteRecords,
    ) {
        if let Some(session) = self.connections.sessions.answerable(conn) {
            session.requests += 1;
        }
        let origin = ReplyTarget::Conn { conn, correlation };
        if self.partitions.get(request.partition).is_some() {
            return self.start(cx, origin, request);
        }
        let sent = cx.forward_target(request.partition).and_then(|shard| {
            let forward =
                Forward { shard, kind: ForwardKind::DeleteRecords(origin), held_bytes: 512 };
            let message = |token| ShardMessage::DeleteRecords { token, request };
            self.forwards.send(cx, forward, message).ok_or(OVERLOADED)
        });
        match sent {
            Ok(_) => cx.counters.requests_forwarded += 1,
            Err(refusal) => self.connections.answer_deletion(cx, origin, Err(refusal)),
        }
    }

    pub fn start(&mut self, cx: &mut Cx<'_>, origin: ReplyTarget, request: DeleteRecords) {
        let lane = match self.check(cx, request) {
            Ok(lane) => lane,
            Err(refusal) => return self.connections.answer_deletion(cx, origin, Err(refusal)),
        };
        let log = &mut self.lanes[lane].log;
        log.delete_before(request.partition, request.before);
        log.on_wake(&mut cx.io());
        let wait_ms = match request.timeout_ms {
            0 => WAIT_MS_MAX,
            ms => ms.min(WAIT_MS_MAX),
        };
        let deadline = cx.now.monotonic + Nanos::from_millis(u64::from(wait_ms));
        self.waiting.push(Deletion { origin, request, lane, epoch: log.epoch(), deadline });
    }

    /// Returns the index of the partition's lane, if its log can take the request.
    fn check(&self, cx: &Cx<'_>, request: DeleteRecords) -> Result<usize, Refusal> {
        if self.groups.is_home(request.partition) {
            return Err(INTERNAL_TOPIC);
        }
        let found = self.partitions.get(request.partition);
        let at = usize::from(found.ok_or_else(|| cx.unknown_partition(request.partition))?.lane);
        let lane = &self.lanes[at];
        if lane.is_led_elsewhere() || lane.is_refusing_batches() {
            return Err(NOT_LEADER);
        }
        lane.log.check_open().map_err(append_refusal)?;
        if request.before > lane.log.partition(request.partition).ok_or(NO_PARTITION)?.committed_end
        {
            let message = "the offset is beyond the end of the partition; nothing was deleted";
            return Err(Refusal::new(ErrorCode::OffsetOutOfRange, message));
        }
        if self.waiting.len() < WAITING_MAX { Ok(at) } else { Err(OVERLOADED) }
    }

    /// Answers the requests that have an outcome.
    pub fn answer_finished(&mut self, cx: &mut Cx<'_>) {
        self.waiting.retain(|deletion| {
            let Some(outcome) = deletion.outcome(self.lanes, cx.now.monotonic) else { return true };
            self.connections.answer_deletion(cx, deletion.origin, outcome);
            false
        });
    }
}

impl Deletion {
    /// The new log start, or why the wait ends without it. `None` while the request has to wait.
    fn outcome(&self, lanes: &Lanes, now: Monotonic) -> Option<Result<Offset, Refusal>> {
        let lane = &lanes[self.lane];
        if lane.state != LaneState::Serving
            || lane.is_led_elsewhere()
            || lane.log.epoch() != self.epoch
        {
            let message = "the leader stepped down before the deletion was committed: repeat it";
            return Some(Err(Refusal::new(ErrorCode::OutcomeUnknown, message)));
        }
        let late = Refusal::new(ErrorCode::DeadlineExceeded, "the deletion is not committed yet");
        match lane.log.partition(self.request.partition) {
            None => Some(Err(NO_PARTITION)),
            Some(bounds) if bounds.log_start >= self.request.before => Some(Ok(bounds.log_start)),
            Some(_) => (now >= self.deadline).then_some(Err(late)),
        }
    }
}

impl Connections {
    pub(crate) fn answer_deletion(
        &mut self,
        cx: &mut Cx<'_>,
        origin: ReplyTarget,
        outcome: Result<Offset, Refusal>,
    ) {
        let ReplyTarget::Conn { conn, correlation } = origin else {
            return self.answer(cx, origin, Answer::RecordsDeleted(outcome));
        };
        self.end_request(conn);
        match outcome {
            Ok(log_start) => {
                self.send_message(cx, conn, correlation, &DeleteRecordsReply { log_start })
            }
            Err(refusal) => self.refuse(cx, origin, FrameKind::DeleteRecords.to_wire(), refusal),
        }
    }
}
