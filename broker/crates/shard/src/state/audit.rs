//! Writes the audit log ahead of administrative changes.
//!
//! The line with a change's outcome is lost if the broker dies right after the change. So the change waits here until
//! the line that names its request is stored. The driver limits that wait, because an operator must still be able to
//! act while the audit topic is unavailable.

use corelog_api::refusal::STOPPING;
use corelog_api::{Allowed, Caller};
use corelog_connections::route::held_bytes;
use corelog_step::Cx;
use corelog_step::effect::Effect;

use super::ShardState;
use crate::admin::unconfirmed::Room;

/// A change that waits for `Event::AuditFlushed`.
pub(super) struct UnauditedChange {
    caller: Caller,
    request: Allowed,
    _room: Room,
}

impl ShardState {
    #[cold]
    pub(super) fn await_audit(&mut self, cx: &mut Cx<'_>, caller: Caller, request: Allowed) {
        match self.unconfirmed.take_room(cx, &request) {
            Ok(room) => {
                cx.hold(held_bytes(&request));
                cx.effects.push(Effect::FlushAudit);
                self.unaudited.push_back(UnauditedChange { caller, request, _room: room });
            }
            Err(refusal) => self.connections.refuse(cx, caller, refusal),
        }
    }

    /// Runs the oldest waiting change. It is routed again, because its partition may have moved.
    pub(super) fn on_audit_flushed(&mut self, cx: &mut Cx<'_>) {
        let Some((caller, request)) = self.take_unaudited(cx) else { return };
        self.name_payer(cx, caller, &request);
        let route = self.route(cx, caller, &request);
        _ = self.follow_route(cx, caller, request, route);
    }

    /// Called when the shard begins to stop.
    pub(super) fn refuse_unaudited(&mut self, cx: &mut Cx<'_>) {
        while let Some((caller, _)) = self.take_unaudited(cx) {
            self.connections.refuse(cx, caller, STOPPING);
        }
    }

    fn take_unaudited(&mut self, cx: &mut Cx<'_>) -> Option<(Caller, Allowed)> {
        let UnauditedChange { caller, request, .. } = self.unaudited.pop_front()?;
        cx.release(held_bytes(&request));
        Some((caller, request))
    }
}
