//! Requests to delete a partition's records below an offset. The leader's log advances the log start offset, and the
//! request waits here until that change is committed.

use corelog_api::refusal::{INTERNAL_TOPIC, MOVING, NOT_LEADER, UNKNOWN_PARTITION};
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::{Charge, Use};
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::Connections;
use corelog_connections::route::unknown_partition;
use corelog_hosts::groups::Groups;
use corelog_lanes::Lanes;
use corelog_lanes::lane::LaneState;
use corelog_lanes::own_batch::append_refusal;
use corelog_lanes::partitions::Partitions;
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{Epoch, Offset};
use corelog_protocol::message::DeleteRecords;
use corelog_step::loan::Permits;
use corelog_step::{Cx, LaneIndex};

/// Limits the number of deletion requests that may wait on one shard, because each step checks all of them.
pub(crate) type DeletionPermits = Permits<128>;
const WAIT_MS_MAX: u32 = 60_000;

/// A request whose new log start offset is not committed yet.
#[derive(Debug)]
pub(crate) struct Deletion {
    caller: Caller,
    request: DeleteRecords,
    lane: LaneIndex,
    /// The leader epoch in which the request was accepted. The log forgets the request when this epoch ends.
    epoch: Epoch,
    deadline: Monotonic,
    _permit: Charge,
}

/// Handles requests to delete records.
pub(crate) struct DeletionHandler<'a> {
    pub connections: &'a mut Connections,
    pub lanes: &'a mut Lanes,
    pub partitions: &'a Partitions,
    pub groups: &'a Groups,
    pub waiting: &'a mut Vec<Deletion>,
    pub permits: &'a DeletionPermits,
}

impl DeletionHandler<'_> {
    pub fn start(&mut self, cx: &mut Cx<'_>, caller: Caller, request: DeleteRecords) {
        let lane = match self.check(cx, request) {
            Ok(lane) => lane,
            Err(refusal) => return self.connections.refuse(cx, caller, refusal),
        };
        let permit = match self.permits.take(&cx.loan(Use::Requests, 0)) {
            Ok(permit) => permit,
            Err(refusal) => return self.connections.refuse(cx, caller, refusal),
        };

        let log = self.lanes[lane].log_mut();
        log.delete_before(request.partition, request.before);
        log.on_wake(&mut cx.io());
        let wait_ms = match request.timeout_ms {
            0 => WAIT_MS_MAX,
            ms => ms.min(WAIT_MS_MAX),
        };
        let deadline = cx.now.monotonic + Nanos::from_millis(u64::from(wait_ms));
        self.waiting.push(Deletion {
            caller,
            request,
            lane,
            epoch: log.epoch(),
            deadline,
            _permit: permit,
        });
    }

    /// Returns the index of the partition's lane, if its log can accept the request.
    fn check(&self, cx: &Cx<'_>, request: DeleteRecords) -> Result<LaneIndex, Refusal> {
        if self.groups.is_coordinator_partition(request.partition) {
            return Err(INTERNAL_TOPIC);
        }
        let found = self.partitions.get(request.partition);
        let at = found.ok_or_else(|| unknown_partition(cx, request.partition))?.lane();
        let lane = &self.lanes[at];
        if lane.is_led_elsewhere() || lane.is_refusing_batches() {
            return Err(NOT_LEADER);
        }
        if lane.is_closed_for_move(cx.view, request.partition) {
            return Err(MOVING);
        }
        lane.log().check_open().map_err(append_refusal)?;
        if request.before
            > lane.log().partition(request.partition).ok_or(UNKNOWN_PARTITION)?.high_watermark
        {
            let message = "the offset is beyond the end of the partition; nothing was deleted";
            return Err(Refusal::new(ErrorCode::OffsetOutOfRange, message));
        }
        Ok(at)
    }

    /// Replies to the requests that have an outcome.
    pub fn answer_finished(&mut self, cx: &mut Cx<'_>) {
        self.waiting.retain(|deletion| {
            let Some(outcome) = deletion.outcome(cx, self.lanes) else { return true };
            self.connections.reply(cx, deletion.caller, outcome.map(Reply::RecordsDeleted));
            false
        });
    }
}

impl Deletion {
    pub fn deadline(&self) -> Monotonic {
        self.deadline
    }

    /// Returns the new log start offset, or the reason why the request failed. Returns `None` while the request still
    /// has to wait.
    fn outcome(&self, cx: &Cx<'_>, lanes: &Lanes) -> Option<Result<Offset, Refusal>> {
        let lane = &lanes[self.lane];
        if lane.state() != LaneState::Serving
            || lane.is_led_elsewhere()
            || lane.log().epoch() != self.epoch
            || lane.is_closed_for_move(cx.view, self.request.partition)
            || cx.view.state().is_former_lane(self.request.partition, lane.id())
        {
            let message =
                "the partition's leader changed before the deletion was committed: repeat it";
            return Some(Err(Refusal::new(ErrorCode::OutcomeUnknown, message)));
        }
        let late = Refusal::new(ErrorCode::DeadlineExceeded, "the deletion is not committed yet");
        match lane.log().partition(self.request.partition) {
            None => Some(Err(UNKNOWN_PARTITION)),
            Some(bounds) if bounds.log_start >= self.request.before => Some(Ok(bounds.log_start)),
            Some(_) => (cx.now.monotonic >= self.deadline).then_some(Err(late)),
        }
    }
}
