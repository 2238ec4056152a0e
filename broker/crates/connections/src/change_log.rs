//! Writes one log line for each administrative change: what was requested, by which client, and with what outcome. If
//! the cluster has a key, the change also goes to the audit log, once before it runs and once with its outcome.
//!
//! The shard that owns the client's connection writes the line when it sends the reply, so the origin is known no
//! matter which shard or broker executed the change.

use std::collections::{BTreeMap, VecDeque};

use corelog_api::audit::{Actor, AuditEvent};
use corelog_api::{Caller, Callers, ChangeDescription, ChangeOutcome, Refusal, Reply};
use corelog_base::io::connection::{Conn, RemoteAddr};
use corelog_step::Cx;

use super::session::Session;

/// Estimated heap bytes of an open change, excluding its description.
const CHANGE_BYTES: usize = 512;

/// The changes that have no reply yet.
#[derive(Debug, Default)]
pub(super) struct ChangeLog {
    /// Each caller's open changes, oldest first. There can be several, because a client may give several requests the
    /// same correlation id.
    open: BTreeMap<Caller, VecDeque<OpenChange>>,
}

#[derive(Debug)]
struct OpenChange {
    origin: RemoteAddr,
    /// The client, as the audit log names it. `None` if the cluster has no key.
    actor: Option<Actor>,
    /// One log line is written for each part. A change to users and ACL rules has one part per edit.
    parts: Vec<ChangeDescription>,
    /// Whether another open change had the same correlation id, in which case a result may belong to either change.
    is_ambiguous: bool,
}

impl ChangeLog {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    /// Whether a connection waits for the reply to a change.
    pub fn has_open(&self, conn: Conn) -> bool {
        self.open.range(Callers::OfConnection(conn).range()).next().is_some()
    }

    /// `may_run` is false if the change is about to be refused.
    pub fn on_request(
        &mut self,
        cx: &mut Cx<'_>,
        caller: Caller,
        session: &Session,
        parts: Vec<ChangeDescription>,
        may_run: bool,
    ) {
        cx.hold(held_bytes(&parts));
        let changes = self.open.entry(caller).or_default();
        // Only the last of the earlier changes still has to be marked as ambiguous. The others are marked already.
        if let Some(earlier) = changes.back_mut() {
            earlier.is_ambiguous = true;
        }
        let is_ambiguous = !changes.is_empty();
        let actor = cx.config.security.is_some().then(|| session.actor());
        if let Some(actor) = actor.as_ref().filter(|_| may_run) {
            for part in &parts {
                cx.effects.audit(AuditEvent::request(actor.clone(), part.clone()));
            }
        }
        changes.push_back(OpenChange { origin: session.peer, actor, parts, is_ambiguous });
    }

    /// Writes the log line for a change. If the result belongs to any other kind of request, does nothing.
    #[inline(never)]
    pub fn on_result(&mut self, cx: &mut Cx<'_>, caller: Caller, result: &Result<Reply, Refusal>) {
        let Some(changes) = self.open.get_mut(&caller) else { return };
        if let Some(change) = changes.pop_front() {
            let outcome = if change.is_ambiguous {
                ChangeOutcome::Unknown("another open request has the same correlation id")
            } else {
                ChangeOutcome::of(result)
            };
            change.finish(cx, outcome);
        }
        if changes.is_empty() {
            self.open.remove(&caller);
        }
    }

    /// Writes the log lines for the changes that were still open when a connection closed. The changes still proceed,
    /// but their results may never reach this shard.
    pub fn on_closed(&mut self, cx: &mut Cx<'_>, conn: Conn) {
        let closed = self.open.extract_if(Callers::OfConnection(conn).range(), |_, _| true);
        for change in closed.flat_map(|(_, changes)| changes) {
            change.finish(cx, ChangeOutcome::Unknown("the connection closed before the reply"));
        }
    }
}

fn held_bytes(parts: &[ChangeDescription]) -> usize {
    CHANGE_BYTES + parts.iter().map(ChangeDescription::bytes).sum::<usize>()
}

impl OpenChange {
    fn finish(mut self, cx: &mut Cx<'_>, outcome: ChangeOutcome) {
        cx.release(held_bytes(&self.parts));

        // A refusal changes nothing, so one line is enough.
        if matches!(outcome, ChangeOutcome::Refused(_)) {
            self.parts.truncate(1);
        }
        for part in std::mem::take(&mut self.parts) {
            self.log(&part, &outcome);
            if let Some(event) =
                self.actor.clone().and_then(|actor| AuditEvent::change(actor, part, &outcome))
            {
                cx.effects.audit(event);
            }
        }
    }

    fn log(&self, description: &ChangeDescription, outcome: &ChangeOutcome) {
        let principal = self.actor.as_ref().map(|actor| actor.principal.as_str());
        let client = self.origin.socket_address();
        let (outcome, reason) = match outcome {
            ChangeOutcome::Done => ("done", None),
            ChangeOutcome::Begun => ("begun", None),
            ChangeOutcome::Refused(reason) => ("refused", Some(reason.as_str())),
            ChangeOutcome::Unknown(reason) => ("unknown", Some(*reason)),
            ChangeOutcome::Routine => {
                return tracing::debug!(target: "admin", %client, principal, outcome = "unchanged", "{description}");
            }
        };
        tracing::info!(target: "admin", %client, principal, outcome, reason, "{description}");
    }
}
