//! Runs the requests that copy a moving partition from its source lane (`export`) to its target lane (`import`).
//!
//! A shard keeps nothing about a move between two requests. The metadata has the move's phase, and the end of the
//! partition in the target's log says how far the copy has come. `lanes/src/seal.rs` pauses the writes at the end of a move.

mod chunk;
mod estimate;
mod export;
mod import;

use std::collections::{BTreeMap, BTreeSet};

use corelog_api::refusal::{NOT_LEADER, OVERLOADED};
use corelog_api::{Caller, Refusal, Reply};
use corelog_base::account::{Charge, Use};
use corelog_base::io::memory::Piece;
use corelog_base::io::time::{Monotonic, Nanos};
use corelog_connections::Connections;
use corelog_controller::moves::{Move, Phase};
use corelog_controller::{Change, View};
use corelog_health::report::Fault;
use corelog_hosts::Leadership;
use corelog_lanes::Lanes;
use corelog_log::{Read, ReadId};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{MoveExport, MoveReply, MoveRequest};
use corelog_step::loan::{Loan, Permits};
use corelog_step::{Cx, LaneIndex};

use self::estimate::Estimate;
use self::export::Export;
use self::import::Import;

/// The size of a chunk, which its last batch may exceed. An import delays the lane's other writes by one write of this size.
const CHUNK_BYTES: usize = 512 << 10;

/// The id in an export request that asks only for an estimate.
const NO_MOVE: u64 = 0;

const REQUEST_TIMEOUT: Nanos = Nanos::from_secs(20);

/// Interval at which waiting requests check their timeouts and retry their reads.
const TICK: Nanos = Nanos::from_millis(10);

/// A move counts as interrupted if no client has worked on it for this long.
const INTERRUPTED_AFTER: Nanos = Nanos::from_secs(30);

/// Maximum number of topics with interrupted moves that one shard reports.
const FAULTS_MAX: usize = 4;

const MOVE_CHANGED: Refusal =
    Refusal::new(ErrorCode::Fenced, "the move has ended, or is in another phase or attempt");

const TIMED_OUT: Refusal =
    Refusal::new(ErrorCode::DeadlineExceeded, "the lane has not finished the request in time");

#[derive(Debug, Default)]
pub(crate) struct MoveRequests {
    jobs: Vec<Job>,
    permits: Permits<32>,
    /// When each move from a lane that this shard leads was last worked on, or first seen.
    active_at: BTreeMap<u64, Monotonic>,
}

#[derive(Debug)]
struct Job {
    caller: Caller,
    leadership: Leadership,
    /// The version of the metadata that the client has seen.
    version: u64,
    deadline: Monotonic,
    work: Work,
    loan: Loan,
    _permit: Charge,
}

#[derive(Debug)]
enum Work {
    Estimate(Estimate),
    Export(Export),
    Import(Import),
}

/// Work that the requests leave to other parts of the shard.
#[derive(Debug, Default)]
pub(crate) struct FollowUp {
    /// Lanes in which a read has hit a corrupt entry.
    pub damaged_lanes: Vec<LaneIndex>,
    pub switches: Vec<Change>,
}

/// The lane whose leader handles a request.
pub(crate) fn lane_of(request: &MoveRequest) -> LaneId {
    match request {
        MoveRequest::Export(export) => export.lane,
        MoveRequest::Import(import) => import.lane,
    }
}

fn started_move(view: &View, id: u64) -> Result<&Move, Refusal> {
    view.state().moves().started().find(|unfinished| unfinished.id == id).ok_or(MOVE_CHANGED)
}

impl MoveRequests {
    #[inline]
    pub fn is_idle(&self) -> bool {
        self.jobs.is_empty()
    }

    #[inline]
    pub fn next_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        (!self.is_idle()).then(|| now + TICK)
    }

    /// Accepts a request. [`Self::advance`] replies to it.
    pub fn start(
        &mut self,
        cx: &mut Cx<'_>,
        lanes: &Lanes,
        caller: Caller,
        request: MoveRequest,
    ) -> Result<(), Refusal> {
        let lane =
            lanes.index_of(lane_of(&request)).filter(|_| lane_of(&request) != LaneId::METADATA);
        let leadership =
            lane.and_then(|lane| Leadership::of_lane(lane, lanes)).ok_or(NOT_LEADER)?;
        let chunk_bytes = CHUNK_BYTES.min(cx.config.memory_bytes / 64);
        let held_bytes = match &request {
            MoveRequest::Export(_) => 2 * chunk_bytes,
            MoveRequest::Import(import) => import.chunk.as_ref().map_or(0, Vec::len),
        };
        if !cx.can_hold(held_bytes) {
            return Err(OVERLOADED);
        }
        let _permit = self.permits.take(&cx.loan(Use::Requests, 0))?;

        let now = cx.now.monotonic;
        let (version, work) = match request {
            MoveRequest::Export(MoveExport { id: NO_MOVE, version, positions, .. }) => {
                (version, Work::Estimate(Estimate::new(positions, now)))
            }
            MoveRequest::Export(export) => {
                self.active_at.entry(export.id).and_modify(|at| *at = now);
                (export.version, Work::Export(Export::new(export, now, chunk_bytes)))
            }
            MoveRequest::Import(import) => {
                (import.version, Work::Import(Import::new(cx, &import)?))
            }
        };
        cx.hold(held_bytes);
        let (deadline, loan) = (now + REQUEST_TIMEOUT, cx.loan(Use::Requests, held_bytes));
        self.jobs.push(Job { caller, leadership, version, deadline, work, loan, _permit });
        Ok(())
    }

    /// Continues all requests, and replies to those that are done.
    #[inline(never)]
    pub fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        connections: &mut Connections,
        lanes: &mut Lanes,
    ) -> FollowUp {
        let mut follow_up = FollowUp::default();
        self.jobs.retain_mut(|job| {
            let Some(result) = job.advance(cx, lanes, &mut follow_up).transpose() else {
                return true;
            };
            cx.release(job.loan.bytes());
            connections.reply(cx, job.caller, result.map(|reply| Reply::Move(Box::new(reply))));
            false
        });
        follow_up
    }

    /// Called when a disk read for an export completes. Releases its pieces.
    pub fn on_read(
        &mut self,
        cx: &mut Cx<'_>,
        lanes: &mut Lanes,
        (lane, id): (LaneIndex, ReadId),
        read: Read,
        pieces: Vec<Piece>,
    ) {
        for job in self.jobs.iter_mut().filter(|job| job.leadership.lane == lane) {
            if let Work::Export(export) = &mut job.work {
                export.on_read(cx, &mut lanes[lane], id, read, &pieces);
            }
        }
        cx.memory.release_all(pieces);
    }

    /// Reports the moves from this shard's lanes that no client is working on.
    pub fn faults(&mut self, cx: &Cx<'_>, lanes: &Lanes) -> Vec<Fault> {
        let (now, state) = (cx.now.monotonic, cx.view.state());
        let is_led = |unfinished: &Move| {
            lanes
                .index_of(unfinished.route.source)
                .is_some_and(|lane| lanes[lane].serves_as_leader())
        };
        self.active_at.retain(|id, _| state.moves().get(*id).is_some_and(is_led));

        // A planned move is just waiting for its turn while any other move is running.
        let has_started = state.moves().started().next().is_some();
        let mut topics = BTreeSet::new();
        for unfinished in state.moves().iter().filter(|unfinished| is_led(unfinished)) {
            let active_at = self.active_at.entry(unfinished.id).or_insert(now);
            if unfinished.phase == Phase::Planned && has_started {
                *active_at = now;
            }
            if *active_at + INTERRUPTED_AFTER <= now {
                let partitions = unfinished.route.partitions.iter();
                topics.extend(partitions.filter_map(|id| Some(&state.topic_of(*id)?.name)));
            }
        }
        let reported = topics.into_iter().take(FAULTS_MAX).cloned();
        reported.map(|topic| Fault::MoveInterrupted { topic }).collect()
    }
}

impl Job {
    fn advance(
        &mut self,
        cx: &mut Cx<'_>,
        lanes: &mut Lanes,
        follow_up: &mut FollowUp,
    ) -> Result<Option<MoveReply>, Refusal> {
        let index = self.leadership.lane;
        if Leadership::of_lane(index, lanes) != Some(self.leadership) || lanes.is_removed(index) {
            return Err(NOT_LEADER);
        }
        if cx.now.monotonic >= self.deadline {
            return Err(TIMED_OUT);
        }
        if cx.view.version() < self.version {
            return Ok(None);
        }

        Ok(match &mut self.work {
            Work::Estimate(estimate) => {
                estimate.advance(cx, &mut lanes[index]).map(MoveReply::Export)
            }
            Work::Export(export) => {
                let reply = export.advance(cx, &mut lanes[index])?;
                follow_up
                    .damaged_lanes
                    .extend(export.take_damage(cx.now.monotonic).then_some(index));
                reply.map(MoveReply::Export)
            }
            Work::Import(import) => {
                import.advance(cx, &mut lanes[index])?.map(|(reply, switch)| {
                    follow_up.switches.extend(switch);
                    MoveReply::Import(reply)
                })
            }
        })
    }
}
