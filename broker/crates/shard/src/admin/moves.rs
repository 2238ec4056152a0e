//! Checks an operator's requests about partition moves, and turns them into changes of the metadata.

use std::collections::BTreeSet;

use corelog_api::Refusal;
use corelog_api::refusal::Detail;
use corelog_control_plane::moves::describe_move;
use corelog_controller::moves::{Destination, Move, MoveError, MoveStep, Phase, Selection};
use corelog_controller::{Change, State};
use corelog_protocol::ErrorCode;
use corelog_protocol::ids::LaneId;
use corelog_protocol::message::{
    MoveAction, MoveAdvance, MoveList, MoveListReply, MovePlan, MovePlanReply,
};
use corelog_step::Cx;

use super::topics::check_pool;

pub(crate) fn list(cx: &Cx<'_>, request: &MoveList) -> MoveListReply {
    let state = cx.view.state();
    let wanted =
        state.moves().iter().filter(|unfinished| request.id == 0 || request.id == unfinished.id);
    let other_lanes = state.topic(&request.topic).into_iter().flat_map(|topic| &topic.other_lanes);
    MoveListReply {
        other_lanes: BTreeSet::from_iter(other_lanes.map(|(_, lane)| lane.0)).into_iter().collect(),
        version: state.version(),
        copy_bytes_per_second: state.settings().copy_bytes_per_second,
        moves: wanted.map(|unfinished| describe_move(cx, unfinished)).collect(),
    }
}

/// Plans the moves with this broker's view. The controller leader plans them again when it makes the change.
pub(crate) fn plan(cx: &Cx<'_>, request: MovePlan) -> Result<(Change, MovePlanReply), Refusal> {
    let state = cx.view.state();
    let destination = match (request.lane, request.pool.as_str()) {
        (LaneId(0), "") => Destination::Ordinary,
        (LaneId(0), name) => {
            let about_pool = |refusal: Refusal| refusal.about(Detail::Pool(name.into()));
            let invalid = Refusal::new(ErrorCode::InvalidConfig, "this is not the name of a pool");
            let pool = name.parse().or(Err(about_pool(invalid)))?;
            check_pool(cx, pool).map_err(about_pool)?;
            Destination::Pool(pool)
        }
        (lane, _) => Destination::Lane(lane),
    };
    let id_of = |name: &String| {
        let unknown =
            refusal_of(state, MoveError::UnknownTopic).about(Detail::Topic(name[..].into()));
        state.topic(name).map(|topic| topic.id).ok_or(unknown)
    };
    let topics = request.topics.iter().map(id_of).collect::<Result<_, _>>()?;

    let selection = Selection { topics, numbers: request.partitions, destination };
    let routes = selection.plan(state).map_err(|error| refusal_of(state, error))?;
    let mut targets = routes.iter().map(|route| route.target);
    let new_lane = targets.find(|lane| state.lane(*lane).is_none()).unwrap_or_default();
    let planned =
        routes.into_iter().map(|route| Move { id: 0, route, phase: Phase::Planned, attempt: 0 });
    let moves = planned.map(|planned| describe_move(cx, &planned)).collect();
    Ok((Change::MovesPlan { selection }, MovePlanReply { moves, new_lane }))
}

pub(crate) fn advance(request: &MoveAdvance) -> Change {
    let &MoveAdvance { id, attempt, timeout_ms, .. } = request;
    let step = match request.action {
        MoveAction::Start => MoveStep::Start,
        MoveAction::Seal => MoveStep::Seal { attempt, timeout_ms },
        MoveAction::Unseal => MoveStep::Unseal { attempt },
        MoveAction::Cancel => MoveStep::Cancel,
    };
    Change::MoveStep { id, step }
}

fn refusal_of(state: &State, error: MoveError) -> Refusal {
    let invalid = |message| Refusal::new(ErrorCode::InvalidConfig, message);
    let about = |id, refusal: Refusal| match state.topic_with_id(id) {
        Some(topic) => refusal.about(Detail::Topic(topic.name[..].into())),
        None => refusal,
    };
    match error {
        MoveError::UnknownLane => {
            invalid("no lane has this number: see `corelog cluster status --all`")
        }
        MoveError::TooMany => Refusal::new(
            ErrorCode::LimitReached,
            "at most 10,000 partitions, in 1,024 moves, can be moving at once: move fewer topics in one command",
        ),
        MoveError::UnknownTopic => Refusal::new(ErrorCode::UnknownTopic, "unknown topic"),
        MoveError::UnknownPartition(id) => {
            about(id, invalid("it has no partition with this number"))
        }
        MoveError::Internal(id) => about(
            id,
            invalid(
                "internal topics cannot be moved: move the other topics out of their lanes instead",
            ),
        ),
        MoveError::AlreadyMoving(id) => about(
            id,
            invalid(
                "it has an unfinished move: run `corelog topic move` with --resume or --cancel",
            ),
        ),
        MoveError::SizeLimited(id) => about(
            id,
            invalid(
                "the copy of a compacted topic or a queue can be larger for a while, and its size limit would then delete \
                 live records: run `corelog topic alter` with `--retention-bytes unlimited` first, and restore the limit \
                 when the moved topic has shrunk",
            ),
        ),
        MoveError::FormerLane(id) => about(
            id,
            invalid(
                "a partition cannot return to a lane that it has left, or to which its move was canceled: choose \
                 another lane from `corelog cluster status --all`, or add one by naming the next unused number",
            ),
        ),
        MoveError::FewerReplicas(id) => about(
            id,
            invalid(
                "the target lane has fewer replicas than the current one: choose another lane, or run `corelog cluster replicas` first",
            ),
        ),
    }
}
