//! Decides whether this broker's metadata is fresh enough to answer a request about topics or the cluster. After a
//! rejection, the client tries the next broker.

use corelog_api::refusal::{MAJORITY_DOWN, METADATA_LOST, NOT_CAUGHT_UP, RECOVERING, REMOVED};
use corelog_api::{AdminRequest, Freshness, Refusal};
use corelog_connections::Links;
use corelog_control_plane::Controller;
use corelog_protocol::ErrorCode;
use corelog_step::Cx;

const NO_QUORUM: Refusal = Refusal {
    code: ErrorCode::NoQuorum,
    message: "this broker has no contact with a quorum, so its metadata may be out of date: it is cut off, or too many \
              brokers are down",
    ..RECOVERING
};

const BEHIND: Refusal = Refusal {
    message: "this broker is out of date: it has not stored the latest metadata, perhaps because its disk is hung",
    ..RECOVERING
};

/// Whether the response depends on metadata that other brokers may have changed. Such a request runs on shard 0, after
/// a quorum has confirmed the view.
pub(crate) fn needs_confirmed_view(cx: &Cx<'_>, request: &AdminRequest) -> bool {
    cx.config.is_clustered()
        && matches!(
            request.freshness(cx.view),
            Freshness::Confirmed | Freshness::ConfirmedUnlessAlone
        )
}

/// Checks that the view is good enough for this request, or can be confirmed soon.
pub(crate) fn check(
    cx: &Cx<'_>,
    controller: Option<&Controller>,
    links: &Links,
    request: &AdminRequest,
) -> Result<(), Refusal> {
    let needs_confirmation = needs_confirmed_view(cx, request);
    let needs_view = match request.freshness(cx.view) {
        Freshness::Any => false,
        Freshness::CaughtUp | Freshness::Confirmed => true,
        Freshness::ConfirmedUnlessAlone => needs_confirmation,
    };
    if !needs_view {
        return Ok(());
    }

    let member = controller.filter(|_| cx.config.is_clustered());
    if cx.view.is_self_removed() {
        Err(REMOVED)
    } else if cx.view.is_incomplete() || member.is_some_and(Controller::has_failed) {
        Err(METADATA_LOST)
    } else if !cx.is_view_caught_up() {
        Err(NOT_CAUGHT_UP)
    } else if needs_confirmation && member.is_some_and(|member| member.view_check().is_overdue()) {
        Err(unconfirmed(cx, member, links))
    } else {
        Ok(())
    }
}

/// Returns the refusal that explains why the view is not confirmed.
pub(crate) fn unconfirmed(cx: &Cx<'_>, controller: Option<&Controller>, links: &Links) -> Refusal {
    if controller.is_some_and(Controller::is_behind) {
        BEHIND
    } else if 2 * links.brokers_down().len() >= cx.view.state().brokers().count() {
        MAJORITY_DOWN
    } else {
        NO_QUORUM
    }
}
