//! Connects the producer with its latency objective: feeds it measurements, and reports when its state changes.

use std::collections::VecDeque;

use super::deadlines::Due;
use super::produce::Producer;
use crate::engine::cluster::context::Context;
use crate::engine::step::time::Monotonic;
use crate::engine::{Effect, Effects, ObjectiveReport, ObjectiveState};

impl<T> Producer<T> {
    /// Records the latency of a delivered batch.
    pub(crate) fn note_latency(&mut self, cx: &Context, records: u64, deadline: Monotonic) {
        if let Some(objective) = &mut self.objective {
            objective.on_delivered(records, age(cx, deadline));
        }
    }

    /// Age of the oldest record in flight, ns.
    fn oldest_age(&mut self, cx: &Context) -> Option<u64> {
        let (deadline, due) = self.next_deadline()?;
        let oldest = match due {
            Due::Batch { .. } => deadline,
            Due::Pending { topic } => {
                let pending = self.pending.get(&topic).and_then(VecDeque::front);
                pending.map_or(deadline, |pending| pending.deadline)
            }
        };
        Some(age(cx, oldest))
    }

    pub(crate) fn evaluate_objective(&mut self, cx: &Context, effects: &mut Effects<T>) {
        let due = self.objective.as_ref().and_then(|objective| objective.due());
        if due.is_none_or(|due| due > cx.now) {
            return;
        }
        let oldest = self.oldest_age(cx);
        let Some(objective) = &mut self.objective else { return };
        if !objective.evaluate(cx.now, oldest) {
            return;
        }
        let report = objective.report();
        let ObjectiveReport { state, goal, p99, records_per_second } = report;
        if state == ObjectiveState::Missed {
            tracing::warn!(
                ?goal,
                ?p99,
                rate = records_per_second,
                "the latency objective is missed"
            );
        } else {
            tracing::info!(?goal, ?p99, "the latency objective is met again");
        }
        effects.push(Effect::Objective(report));
    }
}

/// Age of a record with this delivery deadline, ns.
fn age(cx: &Context, deadline: Monotonic) -> u64 {
    cx.config.producer.delivery_nanos_max.saturating_sub(deadline.since(cx.now))
}
