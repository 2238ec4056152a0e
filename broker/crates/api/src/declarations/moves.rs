//! Requests that move partitions to another lane. They read and write records of any topic, so they need the permission
//! to alter the cluster, which the role `operator` lacks.

use corelog_controller::View;
use corelog_protocol::MalformedError;
use corelog_protocol::access::Operation::Alter;
use corelog_protocol::message::{
    MoveAction, MoveAdvance, MoveExport, MoveImport, MoveList, MovePlan,
};

use super::{AdminRoute, Cost, Freshness, Invalid, name_partition};
use crate::ChangeDescription;

declare!(MoveList {
    rights: |_, check| check.all_names(),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
    route: AdminRoute::View,
    freshness: |_, _| Freshness::Confirmed,
});

declare!(MovePlan {
    rights: |_, check| check.cluster(Alter),
    cost: |_| Cost::Request,
    validate: |plan| plan.check().map_err(malformed),
    audit: |plan, _| {
        let describe = |topic: &String| {
            ChangeDescription::of_topic("move topic", topic)
                .with_some("partitions", &plan.partitions)
                .with_some("pool", (!plan.pool.is_empty()).then_some(&plan.pool))
                .with_some("lane", (plan.lane.0 > 0).then_some(plan.lane))
        };
        plan.topics.iter().filter(|_| !plan.check_only).map(describe).collect::<Vec<_>>()
    },
    route: AdminRoute::Controller,
    freshness: |_, _| Freshness::Confirmed,
    heap_bytes: |plan| plan.topics.iter().map(String::len).sum::<usize>()
        + size_of_val(&plan.partitions[..]),
});

declare!(MoveAdvance {
    rights: |_, check| check.cluster(Alter),
    cost: |_| Cost::Request,
    validate: |advance| advance.check().map_err(malformed),
    audit: |advance, view| describe_action(advance, view),
    route: AdminRoute::Controller,
    // The controller decides whether the action is valid, so a confirmation would only delay the move.
    freshness: |_, _| Freshness::CaughtUp,
});

declare!(MoveExport {
    rights: |_, check| check.cluster(Alter),
    cost: |_| Cost::Request,
    validate: |export| export.check().map_err(malformed),
    audit: |_, _| None,
});

declare!(MoveImport {
    rights: |_, check| check.cluster(Alter),
    cost: |_| Cost::Request,
    validate: |_| Ok(()),
    audit: |_, _| None,
});

fn malformed(error: MalformedError) -> Invalid {
    Invalid::Malformed(error.reason)
}

fn describe_action(advance: &MoveAdvance, view: &View) -> Option<ChangeDescription> {
    let operation = match advance.action {
        MoveAction::Start => "start move",
        MoveAction::Seal => "seal move",
        MoveAction::Unseal => "unseal move",
        MoveAction::Cancel => "cancel move",
    };
    let route = view.state().moves().get(advance.id).map(|running| &running.route);
    let partitions = route.into_iter().flat_map(|route| &route.partitions);
    let change = ChangeDescription::of_cluster(operation)
        .with("move", advance.id)
        .with_some("to_lane", route.map(|route| route.target))
        .with_some("partitions", partitions.map(|id| name_partition(view, *id)));
    Some(change)
}
