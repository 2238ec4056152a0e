//! The live tail, which shows the records that arrive after it starts.

use std::collections::VecDeque;
use std::time::Instant;

use corelog::{Client, ConsumedRecord, Consumer, Position};
use corelog_admin::place::wall_ms;

use super::{Filter, STEP_TIME, ScanStep, ShownRecord, Throttle, consumer};
use crate::admin_port::http::HttpError;

/// Maximum number of records in one response. Equals `TAIL_RECORDS_MAX` of `records.js`.
const RECORDS_MAX: usize = 200;
/// A topic may grow faster than a scan can read. If this many consecutive steps each end on a batch that is at least
/// [`BEHIND_MS`] old, the tail skips to the end. One such step is not enough, because a long transaction could have
/// caused it.
const STEPS_BEHIND_MAX: u32 = 6;
const BEHIND_MS: i64 = 3_000;

pub struct Tail {
    topic: String,
    /// The partition to tail. `None` means all partitions.
    only: Option<u32>,
    /// The topic's partition count at the previous step.
    partitions: u32,
    filter: Filter,
    /// `None` before the first step, and when the tail is about to skip to the end.
    consumer: Option<Consumer>,
    steps_behind: u32,
}

impl Tail {
    pub fn new(topic: &str, only: Option<u32>, filter: Filter) -> Self {
        Self { topic: topic.into(), only, partitions: 0, filter, consumer: None, steps_behind: 0 }
    }

    /// Returns the newest matches of the step, oldest first, and the number of omitted matches.
    pub fn step(
        &mut self,
        client: &Client,
        throttle: &Throttle,
        partitions: u32,
    ) -> Result<ScanStep, HttpError> {
        // If a partition was added after the tail started, all of its records are new.
        let (first, from) = if self.consumer.is_some() {
            (self.partitions, Position::Beginning)
        } else {
            (0, Position::End)
        };
        let consumer =
            self.consumer.get_or_insert_with(|| consumer(client, STEP_TIME.as_millis() as u32));
        for partition in
            (first..partitions).filter(|partition| self.only.is_none_or(|only| only == *partition))
        {
            consumer.assign(&self.topic, partition, from);
        }
        self.partitions = partitions.max(self.partitions);
        let deadline = Instant::now() + STEP_TIME;
        let (mut newest, mut matches, mut is_behind) = (VecDeque::new(), 0, false);
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let Some(batch) = consumer.poll(left).map_err(|failed| failed.error)? else {
                is_behind = false;
                break;
            };
            throttle.spend(batch.as_bytes().len());
            is_behind = wall_ms().saturating_sub(batch.append_time_ms) > BEHIND_MS;
            let found: Vec<ConsumedRecord> =
                batch.into_iter().filter(|record| self.filter.matches(&record.get())).collect();
            matches += found.len();
            newest.extend(
                found[found.len().saturating_sub(RECORDS_MAX)..].iter().map(ShownRecord::of),
            );
            newest.drain(..newest.len().saturating_sub(RECORDS_MAX));
        }
        self.steps_behind = if is_behind { self.steps_behind + 1 } else { 0 };
        let has_jumped = self.steps_behind == STEPS_BEHIND_MAX;
        if has_jumped {
            (self.consumer, self.steps_behind) = (None, 0);
        }
        Ok(ScanStep {
            omitted: matches - newest.len(),
            records: newest.into(),
            has_jumped,
            ..ScanStep::default()
        })
    }
}
