//! Replies to requests that the ACL rules do not allow.

use corelog_api::refusal::NOT_LEADER;
use corelog_api::{Caller, Denied, DenyReason, Invalid, Refusal, Request};
use corelog_connections::route::unknown_partition;
use corelog_protocol::ErrorCode;
use corelog_step::Cx;

use super::ShardState;

impl ShardState {
    /// Refuses a request. A multi-partition request is answered per partition, so its allowed partitions are still
    /// served.
    #[cold]
    #[inline(never)]
    pub(super) fn on_denied(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        denied: Denied,
        within_limit: Result<(), Refusal>,
    ) {
        let Denied { request, reason } = denied;
        if let DenyReason::Missing(denial) = &reason {
            self.connections.note_denial(cx, caller.conn(), denial);
        }
        let refusal = match (&request, &reason) {
            (Request::Fetch(..) | Request::Offsets(_), _) => {
                let admit =
                    |()| self.admit(cx, caller, &request, within_limit).map_err(Invalid::Refused);
                match request.validate().and_then(admit) {
                    Ok(()) => return self.fan_out(cx, caller, request),
                    Err(Invalid::Refused(refusal)) => refusal,
                    Err(Invalid::Malformed(reason)) => {
                        return self.connections.refuse_malformed(cx, caller, reason);
                    }
                }
            }
            (_, DenyReason::Missing(denial)) => return self.connections.deny(cx, caller, denial),
            // Workers look up the metadata again after `NotLeader`, whatever the reason was. `route` uses this error in
            // the same way.
            (Request::Queue(_), _) => NOT_LEADER,
            _ => refusal_of(cx, &reason),
        };
        self.connections.refuse(cx, caller, refusal);
    }
}

/// Converts a deny reason into a refusal. For an unknown topic or partition id, the error is the same as in a cluster
/// that has no cluster key.
pub(super) fn refusal_of(cx: &Cx<'_>, objection: &DenyReason) -> Refusal {
    match objection {
        DenyReason::Missing(denial) => denial.refusal(),
        DenyReason::UnknownPartition(partition) => unknown_partition(cx, *partition),
        DenyReason::UnknownTopic => Refusal::new(ErrorCode::UnknownTopic, "no topic has this id"),
    }
}
