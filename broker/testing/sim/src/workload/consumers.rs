//! The consumers. Each reads at its own speed, and checks every byte, the order and the offsets. Some of them also seek
//! and pause individual partitions, and must then receive every record from the new position on.

use std::collections::BTreeMap;

use corelog::Error;
use corelog::engine::{AssignmentId, ConsumerConfig, ConsumerId, Fetched, FetchedBatch, Position};
use corelog_protocol::ids::Offset;

use super::records::compacted_partition;
use crate::check::history::PartitionRef;
use crate::trace::Violation;
use crate::world::Cx;
use crate::world::plan::{ConsumerPlan, rack_name};

/// Bounds the work of a run, since each rewind makes a consumer read more.
const SEEKS_MAX: u32 = 300;
const PAUSE_NANOS_MAX: u64 = 30_000_000;

/// An application that reads every partition.
#[derive(Debug)]
pub struct Consumer {
    client: usize,
    plan: ConsumerPlan,
    id: Option<ConsumerId>,
    reads: BTreeMap<AssignmentId, Reader>,
    /// Number of seeks and pauses so far, excluding those after an error.
    seeks: u32,
}

/// The progress of an assignment.
#[derive(Debug)]
struct Reader {
    place: PartitionRef,
    next: Option<u64>,
    /// The offset after the highest record read. Seeks never go beyond it, so their target is known to have existed.
    reached: u64,
    is_paused: bool,
}

impl Consumer {
    pub fn new(client: usize, plan: ConsumerPlan) -> Self {
        Self { client, plan, id: None, reads: BTreeMap::new(), seeks: 0 }
    }

    pub fn work(&mut self, cx: &mut Cx) {
        let (client, plan) = (self.client, self.plan);
        let Some(consumer) = self.id else { return self.start(cx) };
        // A slow consumer takes one batch and then sleeps.
        for _ in 0..if plan.slowness > 0 { 1 } else { 64 } {
            let fetched =
                cx.with_client(client, |engine, now, effects| engine.take(now, consumer, effects));
            match fetched {
                None => return,
                Some(Fetched::Batch(batch)) => {
                    self.on_batch(cx, &batch);
                    if plan.seeks_one_in.is_some_and(|batches| cx.chance(1, batches)) {
                        self.seek_or_pause(cx);
                    }
                }
                Some(Fetched::Error { assignment, error, .. }) => {
                    self.on_fetch_error(cx, assignment, &error)
                }
            }
        }
        cx.plan_reading(client);
    }

    fn start(&mut self, cx: &mut Cx) {
        let (client, plan) = (self.client, self.plan);
        let rack = plan.rack.map(rack_name);
        let mut config = ConsumerConfig::default()
            .ahead_bytes_max(plan.ahead_bytes)
            .wait_ms_max(plan.wait_ms)
            .bytes_min(plan.bytes_min);
        config.rack = rack;
        config.partition_bytes_max = plan.partition_bytes.unwrap_or(config.partition_bytes_max);
        let consumer = cx.with_client(client, |engine, _, _| engine.consumer(config));
        for place in cx.places() {
            let position = if plan.from_end { Position::End } else { Position::Beginning };
            let assignment = cx.assign(client, consumer, place, position);
            let next = (!plan.from_end && !cx.may_expire(place)).then_some(0);
            self.reads.insert(assignment, Reader { place, next, reached: 0, is_paused: false });
        }
        self.id = Some(consumer);
        cx.plan_reading(client);
    }

    /// Seeks or pauses one partition, while the fetches of the others stay in flight.
    fn seek_or_pause(&mut self, cx: &mut Cx) {
        if self.seeks == SEEKS_MAX || cx.is_ending() {
            return;
        }
        self.seeks += 1;
        let client = self.client;
        let chosen = cx.below(self.reads.len() as u64) as usize;
        let Some((&assignment, reader)) = self.reads.iter_mut().nth(chosen) else { return };
        let Some(next) = reader.next else { return };

        let target = match cx.below(8) {
            0 if reader.is_paused => return,
            0 => {
                cx.count("partitions paused");
                reader.is_paused = true;
                cx.pause(client, assignment, true);
                let length = 1 + cx.below(PAUSE_NANOS_MAX);
                return cx.plan_seek(client, assignment, length);
            }
            1 => {
                cx.count("seeks to the beginning");
                reader.next = (!cx.may_expire(reader.place)).then_some(0);
                return cx.seek(client, assignment, Position::Beginning);
            }
            2..=4 => next.saturating_sub(1 + cx.below(40)),
            _ => cx.below(reader.reached + 1),
        };
        cx.count(if target > next { "seeks forward" } else { "seeks backward" });
        cx.line(|| format!("client {client}: {assignment:?} seeks from {next} to {target}"));
        reader.next = Some(target);
        cx.seek(client, assignment, Position::Offset(Offset(target)));
    }

    /// Resumes after a pause, or seeks to the next offset after an error.
    pub fn seek_next(&mut self, cx: &mut Cx, assignment: AssignmentId) {
        let client = self.client;
        if let Some(reader) = self.reads.get_mut(&assignment)
            && std::mem::take(&mut reader.is_paused)
        {
            return cx.pause(client, assignment, false);
        }
        let next = self.reads.get_mut(&assignment).and_then(|reader| reader.next);
        cx.seek(client, assignment, Position::Offset(Offset(next.unwrap_or_default())));
    }

    fn on_batch(&mut self, cx: &mut Cx, batch: &FetchedBatch) {
        let client = self.client;
        let Some(reader) = self.reads.get_mut(&batch.assignment) else { return };
        let (place, mut next) = (reader.place, reader.next);
        if reader.is_paused {
            let text = format!("client {client} read {place:?} while it was paused");
            cx.violated(Violation::new("client", text));
        }
        for (offset, _) in cx.read_batch(place, batch) {
            let expired = &cx.checks().commits.expired;
            let is_compacted = |skipped| {
                compacted_partition(expired, place)
                    .is_some_and(|id| expired.may_be_compacted(id, skipped))
            };
            if next.is_some_and(|next| next > offset || !(next..offset).all(is_compacted)) {
                let text =
                    format!("client {client} read {place:?} offset {offset} and expected {next:?}");
                cx.violated(Violation::new("I3", text));
            }
            next = Some(offset + 1);
            reader.reached = reader.reached.max(offset + 1);
        }
        reader.next = next;
    }

    fn on_fetch_error(&mut self, cx: &mut Cx, assignment: AssignmentId, error: &Error) {
        let client = self.client;
        cx.line(|| format!("client {client}: {assignment:?} fails: {error}"));
        let Some(Reader { place, next, .. }) = self.reads.get_mut(&assignment) else { return };
        let (place, known) = (*place, *next);
        match error {
            Error::OffsetOutOfRange { .. } => {
                *next = None;
                let checked = cx.check_out_of_range(place, error);
                cx.check(checked);
                cx.seek(client, assignment, Position::Beginning);
            }
            Error::RangeCorrupt { first, end } => {
                *next = Some(end.0);
                let next = known.unwrap_or(first.0);
                let checked = cx.check_corrupt(place, next, first.0..end.0);
                cx.check(checked);
                cx.seek(client, assignment, Position::Offset(*end));
            }
            Error::CorruptEntry { .. } | Error::NotDense { .. } | Error::Protocol(_) => {
                let text = format!("a consumer was served nonsense: {error}");
                cx.violated(Violation::new("I10", text));
            }
            // Consumers only start once all topics exist.
            Error::UnknownTopic(_) if !cx.is_damaged() => {
                cx.violated(Violation::new("I19", format!("a consumer was told: {error}")));
            }
            // The consumer recovers on its own.
            Error::Unreachable(_) => {}
            // The partition may not exist yet.
            _ => {
                let pause = 1 + cx.below(50_000_000);
                cx.plan_seek(client, assignment, pause);
            }
        }
    }
}
