//! Describes partition moves for clients, and builds the replies to changes of moves.

use corelog_api::{Refusal, Reply};
use corelog_controller::Outcome;
use corelog_controller::moves::{Move, Phase};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::{BrokerId, LaneId, PartitionId};
use corelog_protocol::message::{
    AdminAnswer, LaneAddress, MoveAdvanceReply, MovePhase, MovePlanReply, MovingPartition,
    PartitionMove,
};
use corelog_step::Cx;

use super::topic_info::has_peers;

const NOT_PLANNED: Refusal = Refusal::new(
    ErrorCode::InvalidConfig,
    "the move could not be planned. If --dry-run says that it adds a lane, too few brokers are up or have disk space for \
     one: see `corelog cluster health`. Otherwise its topics have just changed: repeat the command",
);

const METADATA_FULL: Refusal = Refusal::new(
    ErrorCode::LimitReached,
    "the metadata has no room to record the move: delete some topics or configs, and resume it",
);

pub fn describe_move(cx: &Cx<'_>, unfinished: &Move) -> PartitionMove {
    let view = &cx.view;
    let address = |lane: LaneId| {
        let leader = view.lane(lane).and_then(|lane| view.broker(lane.leader_id()?));
        let leader = leader.filter(|_| has_peers(view));
        let layout = leader.map_or(cx.config.layout(), |leader| leader.layout());
        let broker = leader.map_or(BrokerId(0), |leader| leader.id);
        LaneAddress { lane, broker, shard: view.lane_shard(lane, layout) }
    };
    let named = |&id: &PartitionId| {
        let topic = view.state().topic_of(id)?;
        Some(MovingPartition { id, topic: topic.name.to_string(), number: topic.index_of(id)? })
    };
    PartitionMove {
        id: unfinished.id,
        phase: match unfinished.phase {
            Phase::Planned => MovePhase::Planned,
            Phase::Copying => MovePhase::Copying,
            Phase::Sealed { .. } => MovePhase::Sealed,
        },
        attempt: unfinished.attempt,
        source: address(unfinished.route.source),
        target: address(unfinished.route.target),
        partitions: unfinished.route.partitions.iter().filter_map(named).collect(),
    }
}

/// The reply to the plan that was decided in this version of the metadata.
pub(super) fn plan_reply(cx: &Cx<'_>, outcome: Outcome, version: u64) -> Result<Reply, Refusal> {
    if outcome != Outcome::Applied {
        return Err(NOT_PLANNED);
    }
    let planned = cx.view.state().moves().iter().filter(|it| it.is_planned_in(version));
    let moves = planned.map(|planned| describe_move(cx, planned)).collect();
    Ok(AdminAnswer::MovePlan(MovePlanReply { moves, new_lane: LaneId(0) }).into())
}

pub(super) fn step_reply(cx: &Cx<'_>, outcome: Outcome, id: u64) -> Result<Reply, Refusal> {
    if outcome == Outcome::LimitReached {
        return Err(METADATA_FULL);
    }
    let current = cx.view.state().moves().get(id).map(|unfinished| describe_move(cx, unfinished));
    Ok(AdminAnswer::MoveAdvance(MoveAdvanceReply { version: cx.view.version(), current }).into())
}
