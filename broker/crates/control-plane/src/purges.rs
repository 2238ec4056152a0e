//! Proposes the purges of deleted topics that `corelog_controller::purging` finds due, and tells the operator about those
//! that cut a grace period short.

use corelog_api::ChangeDescription;
use corelog_api::audit::AuditEvent;
use corelog_base::io::time::Monotonic;
use corelog_base::limits::FREED_EARLY_REPORT_TIME;
use corelog_controller::deleted::Purge;
use corelog_controller::purging::Purger;
use corelog_controller::usage::Usage;
use corelog_controller::{Command, State};
use corelog_coordinator::group::WallWatch;
use corelog_health::report::Fault;
use corelog_protocol::ids::BrokerId;
use corelog_replica::DeletedUsage;
use corelog_step::Cx;

#[derive(Debug, Default)]
pub(super) struct Purges {
    purger: Purger,
    wall: WallWatch,
    recent: Option<EarlyPurges>,
}

/// A series of early purges, with at most `FREED_EARLY_REPORT_TIME` between two of them.
#[derive(Debug)]
struct EarlyPurges {
    count: u64,
    last_topic: Box<str>,
    last_cause: &'static str,
    reported_until: Monotonic,
}

impl Purges {
    pub fn on_report(&mut self, from: BrokerId, usage: DeletedUsage) {
        self.purger.on_report(from, usage);
    }

    /// Returns the purge that is due after `broker` has reported its disks, if any.
    pub fn next_command(
        &mut self,
        cx: &Cx<'_>,
        state: &State,
        usage: &Usage,
        broker: BrokerId,
    ) -> Option<Command> {
        self.wall.observe(cx.now);
        let trusted_ms = self.wall.trusted_ms(cx.now, cx.fitness.is_clock_confirmed);
        let wall = (cx.fitness.is_clock_confirmed && trusted_ms >= cx.config.log.delete_grace_ms)
            .then_some(cx.now.wall);
        let purge = self.purger.next_command(state, usage, broker, cx.now.monotonic, wall);
        purge.or_else(|| {
            state.read_names_expiry(cx.now.wall).filter(|_| cx.fitness.is_clock_confirmed)
        })
    }

    /// Logs committed purges. Early ones also go to the audit log and the health check.
    pub fn announce(&mut self, cx: &mut Cx<'_>, purges: Vec<Purge>) {
        for Purge { deleted, reason } in purges {
            let (topic, id) = (&*deleted.topic.name, deleted.topic.id.0);
            let Some(cause) = reason.early_cause() else {
                tracing::info!(topic, id, ?reason, "purged a deleted topic");
                continue;
            };

            tracing::warn!(
                topic,
                id,
                "purged a deleted topic before its grace period ended: {cause}"
            );
            cx.counters.topics_purged_early += 1;
            if cx.config.security.is_some() {
                let change =
                    ChangeDescription::of_topic("purge deleted topic", topic).with("topic_id", id);
                cx.effects.audit(AuditEvent::of_controller(change, cause));
            }

            let now = cx.now.monotonic;
            let earlier = self.recent.take().filter(|recent| now < recent.reported_until);
            self.recent = Some(EarlyPurges {
                count: earlier.map_or(0, |earlier| earlier.count) + 1,
                last_topic: topic.into(),
                last_cause: cause,
                reported_until: now + FREED_EARLY_REPORT_TIME,
            });
        }
    }

    pub fn fault(&self, now: Monotonic) -> Option<Fault> {
        let recent = self.recent.as_ref().filter(|recent| now < recent.reported_until)?;
        Some(Fault::PurgedEarly {
            count: recent.count,
            topic: recent.last_topic.clone(),
            cause: recent.last_cause.into(),
        })
    }
}
