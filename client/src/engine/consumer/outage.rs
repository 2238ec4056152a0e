//! While no broker is reachable, notifies the consumers once per delivery timeout. Their assignments keep retrying.

use std::collections::BTreeSet;

use super::consumers::{Consumer, Consumers};
use crate::Error;
use crate::engine::Effects;
use crate::engine::cluster::context::Context;
use crate::engine::step::time::{MILLIS, Monotonic};

/// Number of checks per delivery timeout. An outage is reported if every check detects it.
const CHECKS: u64 = 8;

impl Consumers {
    pub(crate) fn next_outage_check(&self, cx: &Context) -> Option<Monotonic> {
        let interval = (cx.config.producer.delivery_nanos_max / CHECKS).max(MILLIS);
        (!self.assignments.is_empty()).then(|| self.outages_checked_at.after(interval))
    }

    pub(crate) fn report_outages<T>(&mut self, cx: &Context, effects: &mut Effects<T>) {
        if self.next_outage_check(cx).is_none_or(|at| at > cx.now) {
            return;
        }
        self.outages_checked_at = cx.now;
        for consumer in self.assignments.values().map(|at| at.consumer).collect::<BTreeSet<_>>() {
            // Ignore partitions that have no reason to connect right now. Such a partition either still has buffered
            // records, or is waiting for budget while other partitions' buffered records hold that budget.
            let Consumer { readable, starved, .. } = &self[consumer];
            let unreachable = self.unreachable_assignment(cx, consumer, |id, at| {
                at.buffer.is_empty() && (readable.is_empty() || !starved.contains(&id))
            });
            let checks = &mut self[consumer].outage_checks;
            *checks = unreachable.map_or(0, |_| *checks + 1);
            if let Some(id) = unreachable.filter(|_| checks.is_multiple_of(CHECKS))
                && let Some(at) = self.assignments.get_mut(&id)
            {
                at.buffer.error = Some(Error::Unreachable(cx.failed_attempts()));
                self.note_readable(id, effects);
            }
        }
    }
}
