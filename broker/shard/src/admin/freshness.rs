//! Decides whether this broker knows enough to answer a question about topics or the cluster. After a refusal the client
//! asks the next broker.

use corelog_api::refusal::{METADATA_LOST, RECOVERING, REMOVED};
use corelog_api::{AdminRequest, Refusal};
use corelog_protocol::ErrorCode;

use crate::Cx;
use crate::cluster::Controller;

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

/// Checks that the view is good enough for this request.
pub(crate) fn check(
    cx: &Cx<'_>,
    controller: Option<&Controller>,
    request: &AdminRequest,
) -> Result<(), Refusal> {
    // Only a current view can say that a topic does not exist, or that its name is taken.
    let needs_current_view = match request {
        AdminRequest::TopicList(_) => true,
        AdminRequest::TopicDescribe(describe) => {
            let is_known = cx.view.topic(&describe.name).is_some();
            if is_known && !cx.config.is_clustered() {
                // A single broker has the only copy: topics that survive damaged metadata must stay readable.
                return Ok(());
            }
            !is_known
        }
        // The controller decides about a name that is not in the view.
        AdminRequest::TopicCreate(create)
            if cx.config.is_clustered()
                && cx.is_view_caught_up()
                && cx.view.topic(&create.name).is_some() =>
        {
            true
        }
        AdminRequest::ClusterStatus => false,
        // Counters that are asked for by name are true in any state, and help to find the cause.
        AdminRequest::Status(status) if status.prefix.is_empty() => false,
        _ => return Ok(()),
    };
    // Clients ask shard 0, which has the controller.
    let member = controller.filter(|_| cx.config.is_clustered());
    if cx.view.is_self_removed() {
        Err(REMOVED)
    } else if cx.view.is_incomplete() || member.is_some_and(Controller::has_failed) {
        Err(METADATA_LOST)
    } else if !cx.is_view_caught_up() {
        Err(NOT_CAUGHT_UP)
    } else if needs_current_view && member.is_some_and(|controller| !controller.knows_leader()) {
        Err(NO_CONTROLLER)
    } else {
        Ok(())
    }
}
