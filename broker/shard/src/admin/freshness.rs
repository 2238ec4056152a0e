//! Decides whether this broker knows enough to answer a question about topics or the cluster. After a refusal the client
//! asks the next broker.

use corelog_protocol::ErrorCode;
use corelog_protocol::frame::FrameKind;
use corelog_protocol::message::{Status, TopicCreate, TopicDescribe};

use crate::Cx;
use crate::cluster::{Controller, REMOVED};
use crate::route::forward::METADATA_LOST;
use crate::step::message::Refusal;
use crate::wire::replies::RECOVERING;

const NOT_CAUGHT_UP: Refusal = Refusal {
    message: "this broker has not caught up with the metadata: it is starting, the cluster has no quorum, or the \
              cluster has refused it (see its log)",
    ..RECOVERING
};

const NO_CONTROLLER: Refusal = Refusal {
    code: ErrorCode::NoQuorum,
    message: "this broker has no contact with a quorum, so its metadata may be outdated",
    ..RECOVERING
};

/// Why the view cannot answer this request. `None`: it can, or the request is malformed or needs no view.
pub(crate) fn stale_view_refusal(
    controller: Option<&Controller>,
    cx: &Cx<'_>,
    kind: FrameKind,
    control: &[u8],
) -> Option<Refusal> {
    // Only a current view can say that a topic does not exist, or that its name is taken.
    let needs_current_view = match kind {
        FrameKind::TopicList => true,
        FrameKind::TopicDescribe => {
            let is_known = cx.view.topic(&TopicDescribe::decode(control).ok()?.name).is_some();
            if is_known && !cx.config.is_clustered() {
                // A single broker has the only copy: topics that survive damaged metadata must stay readable.
                return None;
            }
            !is_known
        }
        FrameKind::TopicCreate if cx.config.is_clustered() && cx.is_view_caught_up() => {
            // The controller decides about a name that is not in the view.
            cx.view.topic(&TopicCreate::decode(control).ok()?.name)?;
            true
        }
        FrameKind::ClusterStatus => false,
        // Counters that are asked for by name are true in any state, and help to find the cause.
        FrameKind::Status if Status::decode(control).ok()?.prefix.is_empty() => false,
        _ => return None,
    };
    // Clients ask shard 0, which has the controller.
    let member = controller.filter(|_| cx.config.is_clustered());
    match () {
        () if cx.view.is_self_removed() => Some(REMOVED),
        () if cx.view.is_incomplete() || member.is_some_and(Controller::has_failed) => {
            Some(METADATA_LOST)
        }
        () if !cx.is_view_caught_up() => Some(NOT_CAUGHT_UP),
        () if needs_current_view && member.is_some_and(|it| !it.knows_leader()) => {
            Some(NO_CONTROLLER)
        }
        () => None,
    }
}
