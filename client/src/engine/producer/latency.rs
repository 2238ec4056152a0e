//! Connects the producer to its latency objective: feeds in measurements, and reports state changes.

use super::produce::Producer;
use crate::engine::cluster::context::Context;
use crate::engine::step::time::Monotonic;
use crate::engine::{Effect, Effects, ObjectiveReport, ObjectiveState};

impl<T> Producer<T> {
    /// Records the latency of a delivered batch.
    pub(crate) fn note_latency(&mut self, cx: &Context, records: u64, accepted_at: Monotonic) {
        let age = cx.now.since(accepted_at);
        self.latencies.add(age, records);
        if let Some(objective) = &mut self.objective {
            objective.on_delivered(records, age);
        }
    }

    /// Age of the oldest record in flight, ns.
    fn oldest_age(&self, cx: &Context) -> Option<u64> {
        let of_batches = self.queues.iter().filter_map(|queue| {
            let mut batches = queue.in_flight.iter().chain(&queue.waiting);
            Some(batches.find(|batch| !batch.tokens.is_empty())?.accepted_at)
        });
        let pending = self.pending.values().filter_map(|records| records.values().next());
        let oldest = pending.map(|record| record.timing.accepted_at).chain(of_batches).min()?;
        Some(cx.now.since(oldest))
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
